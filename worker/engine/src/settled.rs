//! Remembers the tokens of *settled* attempts, which are over and need no more reports, so that a
//! repeated message cannot start such an attempt again.
//!
//! To bound memory, the oldest tokens are dropped. The worker then refuses any attempt whose token
//! is at least as old as a dropped token.

use std::collections::BTreeSet;

use sched_core::AttemptToken;

/// Maximum number of attempt tokens to remember. At a few thousand runs per second, this covers
/// half a minute, which is far longer than any message is in flight.
const COMPLETED_TOKENS_MAX: usize = 100_000;

/// Tokens of settled attempts, which must not start again.
#[derive(Debug, Default)]
pub(crate) struct SettledTokens {
    tokens: BTreeSet<AttemptToken>,
    /// The highest token that was dropped from `tokens` to save memory.
    forgotten: Option<AttemptToken>,
}

impl SettledTokens {
    /// Restores the set from the values that were read from the journal.
    pub(crate) fn recover(tokens: BTreeSet<AttemptToken>, forgotten: Option<AttemptToken>) -> Self {
        Self { tokens, forgotten }
    }

    /// Remembers a token.
    pub(crate) fn insert(&mut self, token: AttemptToken) {
        self.tokens.insert(token);
        if self.tokens.len() > COMPLETED_TOKENS_MAX {
            let oldest = self.tokens.pop_first();
            self.forgotten = self.forgotten.max(oldest);
        }
    }

    /// Whether the attempt with this token is known to be settled.
    pub(crate) fn contains(&self, token: AttemptToken) -> bool {
        self.tokens.contains(&token)
    }

    /// Whether the token is so old that it may have been dropped from the set.
    pub(crate) fn may_have_forgotten(&self, token: AttemptToken) -> bool {
        self.forgotten.is_some_and(|forgotten| token <= forgotten)
    }

    /// Returns the highest token.
    pub(crate) fn newest(&self) -> Option<AttemptToken> {
        self.tokens.last().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_token_is_never_treated_as_new() {
        let mut settled = SettledTokens::default();
        let token = |index| AttemptToken { index, position: 0 };
        assert!(!settled.may_have_forgotten(token(0)));
        for index in 0..COMPLETED_TOKENS_MAX as u64 + 10 {
            settled.insert(token(index * 2));
        }
        assert!(settled.contains(token(20)) && !settled.contains(token(18)));
        assert!(settled.may_have_forgotten(token(18)) && settled.may_have_forgotten(token(17)));
        assert!(
            !settled.may_have_forgotten(token(19)),
            "never seen, and above all that was forgotten"
        );
    }
}
