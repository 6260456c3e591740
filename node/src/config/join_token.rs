//! The type of the `token` setting, with which a new node joins a cluster.

use std::fmt;

use sched_trust::{Token, TokenError};
use serde::Deserialize;

/// Text of a join token. It is never printed.
#[derive(Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(transparent)]
pub struct JoinToken(String);

impl From<String> for JoinToken {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinToken(…)")
    }
}

impl JoinToken {
    /// Parses the token.
    ///
    /// # Errors
    /// Fails if the string is not a valid token.
    pub fn parse(&self) -> Result<Token, TokenError> {
        self.0.parse()
    }

    /// Whether the string is blank, as happens if the environment variable is set but empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.trim().is_empty()
    }
}
