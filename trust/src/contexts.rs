//! The clusters that a user has logged in to.
//!
//! Each login is a named *context* with addresses and a token. The contexts are stored in
//! `contexts.toml`. That file contains secrets, so only its owner may read it.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::error::{Result, TrustError};
use crate::{Token, files};

/// A cluster and the user's token for it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterLogin {
    /// Addresses of nodes.
    pub endpoints: Vec<String>,
    /// The user's token.
    pub token: Token,
}

/// The file `contexts.toml`. See [`paths::contexts_file_path`](crate::paths::contexts_file_path).
///
/// ```toml
/// current = "shop"
///
/// [contexts.shop]
/// endpoints = ["node1:7400", "node2:7400"]
/// token = "sched_…"
/// ```
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
// Reject unknown fields, because an older release would otherwise drop them silently when it
// rewrites the file.
#[serde(deny_unknown_fields)]
pub struct SavedClusterLogins {
    /// Name of the context to use by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// Contexts by name.
    #[serde(default)]
    pub contexts: BTreeMap<String, ClusterLogin>,
}

impl SavedClusterLogins {
    /// Reads the file. If it does not exist, there are no contexts.
    ///
    /// # Errors
    /// Fails if the file cannot be read, other users can read it, or it has an unknown field or a
    /// damaged token.
    pub fn read(path: &Path) -> Result<Self> {
        let Some(text) = files::read_private(path)? else {
            return Ok(Self::default());
        };
        Self::parse(&text).map_err(|message| TrustError::invalid_file(path, message))
    }

    /// Reads the file, applies `change`, and writes the file back. A lock serializes concurrent
    /// updates from several processes.
    ///
    /// # Errors
    /// Fails in the same cases as [`read`](Self::read), or if the file cannot be written.
    pub fn update(path: &Path, change: impl FnOnce(&mut Self)) -> Result<()> {
        let _lock = files::lock_folder(path)?;
        let mut contexts = Self::read(path)?;
        change(&mut contexts);

        let text = toml::to_string(&contexts).map(Zeroizing::new).map_err(|error| {
            let message = format!("cannot be written: {error}");
            TrustError::invalid_file(path, message)
        })?;
        files::replace_private_file(path, &text, None)
    }

    fn parse(text: &str) -> Result<Self, String> {
        toml::from_str(text).map_err(|error| {
            // Report only the line number and the message, because the full error quotes the line,
            // which may contain a token.
            let text_before_error =
                error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            let line = text_before_error.matches('\n').count() + 1;
            format!("line {line}: {}", error.message())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fingerprint, Secret};

    fn token(id: u64) -> Token {
        Token::new(Fingerprint([7; 16]), id, Secret::generate().unwrap())
    }

    #[test]
    fn contexts_are_kept_in_a_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sched/contexts.toml");
        assert!(SavedClusterLogins::read(&path).unwrap().contexts.is_empty());

        let log_in = |name: &str, id| {
            SavedClusterLogins::update(&path, |contexts| {
                let endpoints = vec!["node1:7400".to_owned()];
                let context = ClusterLogin { endpoints, token: token(id) };
                contexts.contexts.insert(name.to_owned(), context);
                contexts.current = Some(name.to_owned());
            })
        };
        std::thread::scope(|scope| {
            for id in 1..=8 {
                scope.spawn(move || log_in(&format!("c{id}"), id).unwrap());
            }
        });

        let contexts = SavedClusterLogins::read(&path).unwrap();
        assert_eq!(contexts.contexts.len(), 8, "no login is lost");
        assert_eq!(contexts.contexts["c3"].token.id, 3);
        let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&path).unwrap());
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_damaged_file_is_refused_without_showing_tokens() {
        let secret = "a".repeat(52);
        let good = format!("sched_{}_1_{secret}", Fingerprint([7; 16]));
        for (text, expected) in [
            ("current = 1".to_owned(), "line 1: invalid type: integer `1`, expected a string"),
            (
                format!("\n[contexts.a]\nendpoints = []\ntoken = '{good}'\nuser = 'x'"),
                "line 5: unknown field `user`",
            ),
            (
                format!("\n[contexts.a]\nendpoints = []\ntoken = '{good}x'"),
                "line 4: the token's secret has 53 characters",
            ),
            (format!("\n[contexts.a]\nendpoints = []\ntoken = {good}"), "line 4: "),
        ] {
            let error = SavedClusterLogins::parse(&text).unwrap_err();
            assert!(error.starts_with(expected) && !error.contains(&secret), "{error}");
        }
    }
}
