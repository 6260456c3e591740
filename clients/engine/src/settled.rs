//! Remembers the tokens of completed attempts, so that a repeated message cannot start one again.
//!
//! Memory is bounded: the lowest tokens are dropped, and the worker refuses any attempt that is as old as a dropped one.

use sched_core::AttemptToken;
use std::collections::BTreeSet;

/// Maximum number of tokens. At some thousand runs a second they cover half a minute, far longer than any message is in flight.
const COMPLETED_TOKENS_MAX: usize = 100_000;

/// Tokens that must not be started again.
#[derive(Debug, Default)]
pub(crate) struct CompletedTokens {
    tokens: BTreeSet<AttemptToken>,
    /// The highest that was forgotten.
    forgotten: Option<AttemptToken>,
}

impl CompletedTokens {
    /// Returns what a journal remembers.
    pub(crate) fn recover(tokens: BTreeSet<AttemptToken>, forgotten: Option<AttemptToken>) -> Self {
        Self { tokens, forgotten }
    }

    /// Remembers a token.
    pub(crate) fn insert(&mut self, token: AttemptToken) {
        self.tokens.insert(token);
        if self.tokens.len() > COMPLETED_TOKENS_MAX {
            self.forgotten = self.forgotten.max(self.tokens.pop_first());
        }
    }

    /// Whether the token is over for certain.
    pub(crate) fn contains(&self, token: AttemptToken) -> bool {
        self.tokens.contains(&token)
    }

    /// Whether the token may have been forgotten.
    pub(crate) fn may_have_forgotten(&self, token: AttemptToken) -> bool {
        self.forgotten.is_some_and(|forgotten| token <= forgotten)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_token_is_never_treated_as_new() {
        let mut settled = CompletedTokens::default();
        let token = |index| AttemptToken { index, position: 0 };
        assert!(!settled.may_have_forgotten(token(0)));
        for index in 0..COMPLETED_TOKENS_MAX as u64 + 10 {
            settled.insert(token(index * 2));
        }
        assert!(settled.contains(token(20)) && !settled.contains(token(18)));
        assert!(settled.may_have_forgotten(token(18)) && settled.may_have_forgotten(token(17)));
        assert!(!settled.may_have_forgotten(token(19)), "never seen, and above all that was forgotten");
    }
}
