//! Where a client finds its token.
//!
//! All clients search the same places in the same order: see [`Credentials::find`]. Files are read
//! again for each connection, so a token can be replaced without a restart.

use std::path::{Path, PathBuf};

use crate::error::TrustError;
use crate::paths::{self, Environment};
use crate::{
    ClusterKey, Fingerprint, ParseFingerprintError, SavedClusterLogins, Token, TokenError, files,
};

const TOKEN_ENV_VAR: &str = "SCHED_TOKEN";
const TOKEN_FILE_ENV_VAR: &str = "SCHED_TOKEN_FILE";
const DATA_DIR_ENV_VAR: &str = "SCHED_DATA_DIR";
const TRUST_ENV_VAR: &str = "SCHED_TRUST";

/// The source of a client's token.
#[derive(Clone, Debug)]
pub struct Credentials {
    source: Source,
    /// If set, overrides the cluster fingerprint that the token contains.
    trust: Option<Fingerprint>,
    endpoints: Vec<String>,
}

#[derive(Clone, Debug)]
enum Source {
    Token(Token),
    /// A file with a token.
    File(PathBuf),
    /// A file with a cluster key, from which the admin token is derived.
    Key(PathBuf),
}

/// Why a client has no token.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// No token or cluster key was found in any of the places searched.
    #[error(
        "no credentials found; run `schedcli login`, or set {TOKEN_ENV_VAR} or \
         {TOKEN_FILE_ENV_VAR}, or on a node's machine {DATA_DIR_ENV_VAR}"
    )]
    Missing,
    /// The environment variable `SCHED_TOKEN` does not contain a valid token.
    #[error("{TOKEN_ENV_VAR}: {0}")]
    Variable(TokenError),
    /// The environment variable `SCHED_TRUST` does not contain a valid fingerprint.
    #[error("{TRUST_ENV_VAR}: {0}")]
    Trust(ParseFingerprintError),
    /// The requested context (saved login) does not exist.
    #[error("there is no context {name:?}; known contexts: {}", known.join(", "))]
    Context {
        /// The requested context.
        name: String,
        /// Names of the existing contexts.
        known: Vec<String>,
    },
    /// A file cannot be used.
    #[error(transparent)]
    File(#[from] TrustError),
}

impl From<Token> for Credentials {
    fn from(token: Token) -> Self {
        Self::new(Source::Token(token))
    }
}

impl Credentials {
    fn new(source: Source) -> Self {
        Self { source, trust: None, endpoints: Vec::new() }
    }

    /// Returns admin credentials that are derived from the cluster key in the file `path`.
    pub fn from_cluster_key_file(path: &Path) -> Self {
        Self::new(Source::Key(path.to_owned()))
    }

    /// Whether these credentials come from the user's own cluster key file. That file holds the key
    /// for the clusters that the user starts on this machine.
    pub fn is_own_cluster_key(&self, environment: Environment<'_>) -> bool {
        let Source::Key(path) = &self.source else {
            return false;
        };
        paths::user_cluster_key_path(environment).as_ref() == Some(path)
    }

    /// Finds the credentials. It uses the first of these sources that exists:
    ///
    /// 1. `context`, which the user has named explicitly
    /// 2. the token in `SCHED_TOKEN`
    /// 3. the token in the file `SCHED_TOKEN_FILE`
    /// 4. the current context
    /// 5. the cluster key in `SCHED_DATA_DIR`, for the admin of a node
    /// 6. the user's own cluster key, for clusters on this machine
    ///
    /// `SCHED_TRUST` replaces the fingerprint in the token.
    ///
    /// # Errors
    /// Fails if no source exists, or if the first existing source is unusable. It does not fall
    /// back to a later source, because that source may grant different rights.
    pub fn find(
        environment: Environment<'_>,
        context: Option<&str>,
    ) -> Result<Self, CredentialsError> {
        let mut credentials = Self::find_token(environment, context)?;

        if let Some(text) = environment(TRUST_ENV_VAR) {
            let fingerprint: Fingerprint =
                text.to_string_lossy().parse().map_err(CredentialsError::Trust)?;
            credentials.trust = Some(fingerprint);
        }
        Ok(credentials)
    }

    /// Returns the first source that exists, in the order that [`find`](Self::find) lists.
    fn find_token(
        environment: Environment<'_>,
        context: Option<&str>,
    ) -> Result<Self, CredentialsError> {
        // A named context takes precedence over the token variables.
        if context.is_none() {
            if let Some(text) = environment(TOKEN_ENV_VAR) {
                let token: Token =
                    text.to_string_lossy().parse().map_err(CredentialsError::Variable)?;
                return Ok(Self::from(token));
            }
            if let Some(file) = environment(TOKEN_FILE_ENV_VAR) {
                return Ok(Self::new(Source::File(file.into())));
            }
        }

        // Use the named context, or else the current one.
        let mut logins = match paths::contexts_file_path(environment) {
            Some(path) => SavedClusterLogins::read(&path)?,
            None => SavedClusterLogins::default(),
        };
        let context_name = context.map(str::to_owned).or(logins.current);
        if let Some(name) = context_name {
            let Some(login) = logins.contexts.remove(&name) else {
                let known = logins.contexts.into_keys().collect();
                return Err(CredentialsError::Context { name, known });
            };
            return Ok(Self { endpoints: login.endpoints, ..Self::from(login.token) });
        }

        // Fall back to a cluster key: that of the node's data folder, or else the user's own.
        let data_dir_key =
            environment(DATA_DIR_ENV_VAR).map(|data| paths::cluster_key_path(Path::new(&data)));
        let user_key = paths::user_cluster_key_path(environment);
        for path in [data_dir_key, user_key].into_iter().flatten() {
            if files::exists(&path) {
                return Ok(Self::new(Source::Key(path)));
            }
        }

        Err(CredentialsError::Missing)
    }

    /// Finds credentials for a cluster on this machine. If there are none, creates a cluster key
    /// for the current user. Normally the first node creates this key. Creating it here too allows
    /// a client to start before the nodes.
    ///
    /// # Errors
    /// Fails if [`find`](Self::find) finds unusable credentials, or if the key cannot be created.
    pub fn find_or_create(
        environment: Environment<'_>,
        context: Option<&str>,
    ) -> Result<Self, CredentialsError> {
        let result = Self::find(environment, context);
        if let Err(CredentialsError::Missing) = result
            && let Some(path) = paths::user_cluster_key_path(environment)
        {
            ClusterKey::read_or_create(&path)?;
            return Self::find(environment, context);
        }

        result
    }

    /// Whether these credentials come from a cluster key, which is the fallback if the user has no
    /// token.
    pub fn is_cluster_key(&self) -> bool {
        matches!(self.source, Source::Key(_))
    }

    /// Returns the node addresses from the saved login (context). The list is empty if the
    /// credentials come from another source.
    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns the token. If the token comes from a file, each call reads the file again. Call this
    /// for each connection, so that a replaced token takes effect.
    ///
    /// The client must verify that the server belongs to [`Token::cluster`] before it sends the
    /// token.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no token.
    pub fn token(&self) -> Result<Token, TrustError> {
        let mut token = match &self.source {
            Source::Token(token) => token.clone(),
            Source::File(path) => {
                let text = files::read(path)?;
                text.parse::<Token>()
                    .map_err(|error| TrustError::invalid_file(path, error.to_string()))?
            }
            Source::Key(path) => match ClusterKey::read(path)? {
                Some(key) => key.admin_token(),
                None => return Err(TrustError::invalid_file(path, "does not exist")),
            },
        };

        if let Some(trust) = self.trust {
            token.cluster = trust;
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::OsString;
    use std::fs;

    use super::*;
    use crate::{ClusterLogin, Secret};

    fn token(id: u64) -> Token {
        Token::new(Fingerprint([id as u8; 16]), id, Secret::generate().unwrap())
    }

    #[test]
    fn credential_sources_are_tried_in_priority_order() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| OsString::from(dir.path().join(path));
        let mut variables: BTreeMap<&str, OsString> = BTreeMap::new();
        let find = |variables: &BTreeMap<&str, OsString>, context: Option<&str>| {
            Credentials::find(&|name| variables.get(name).cloned(), context)
        };
        assert!(matches!(find(&variables, None), Err(CredentialsError::Missing)));

        variables.insert("HOME", at("home"));
        assert!(matches!(find(&variables, None), Err(CredentialsError::Missing)));
        let environment = variables.clone();
        let environment: Environment<'_> = &|name| environment.get(name).cloned();
        let own = ClusterKey::read_or_create(&paths::user_cluster_key_path(environment).unwrap())
            .unwrap();
        let found = find(&variables, None).unwrap().token().unwrap();
        assert_eq!((found.id, found.cluster), (0, own.fingerprint()));

        // A data folder without a key, as that of a stand-alone worker, does not count.
        variables.insert(DATA_DIR_ENV_VAR, at("data"));
        assert_eq!(find(&variables, None).unwrap().token().unwrap().cluster, own.fingerprint());
        let node = ClusterKey::generate().unwrap();
        node.save(&dir.path().join("data/keys/cluster.key")).unwrap();
        let found = find(&variables, None).unwrap().token().unwrap();
        assert!(found.is_admin() && found.cluster == node.fingerprint());

        SavedClusterLogins::update(&paths::contexts_file_path(environment).unwrap(), |contexts| {
            for id in [1, 2] {
                let endpoints = vec![format!("node{id}:7400")];
                contexts
                    .contexts
                    .insert(format!("c{id}"), ClusterLogin { endpoints, token: token(id) });
            }
            contexts.current = Some("c1".to_owned());
        })
        .unwrap();
        let found = find(&variables, None).unwrap();
        assert_eq!(
            (found.token().unwrap().id, found.endpoints()),
            (1, &["node1:7400".to_owned()][..])
        );

        variables.insert(TOKEN_FILE_ENV_VAR, at("token"));
        let credentials = find(&variables, None).unwrap();
        let error = credentials.token().unwrap_err().to_string();
        assert!(error.ends_with("token: does not exist"), "{error}");
        for id in [3, 4] {
            fs::write(at("token"), format!("{}\n", *token(id).to_text())).unwrap();
            assert_eq!(credentials.token().unwrap().id, id, "the file is read each time");
        }

        variables.insert(TOKEN_ENV_VAR, OsString::from(token(5).to_text().as_str()));
        assert_eq!(find(&variables, None).unwrap().token().unwrap().id, 5);
        assert_eq!(find(&variables, Some("c2")).unwrap().token().unwrap().id, 2);
        let error = find(&variables, Some("c3")).unwrap_err().to_string();
        assert_eq!(error, "there is no context \"c3\"; known contexts: c1, c2");

        variables.insert(TRUST_ENV_VAR, OsString::from(own.fingerprint().to_string()));
        let found = find(&variables, None).unwrap().token().unwrap();
        assert_eq!((found.id, found.cluster), (5, own.fingerprint()));
    }

    #[test]
    fn invalid_credentials_fail_without_fallback() {
        for (name, value, expected) in [
            (TOKEN_ENV_VAR, "", "SCHED_TOKEN: the token is empty"),
            (
                TOKEN_ENV_VAR,
                "3.0",
                "SCHED_TOKEN: this is not a token; a token begins with `sched_`",
            ),
            (
                TRUST_ENV_VAR,
                "x",
                "SCHED_TRUST: \"x\" is not a fingerprint; expected 26 characters from a to z and \
                 2 to 7",
            ),
        ] {
            let token = token(1).to_text();
            let environment = |wanted: &str| match wanted {
                _ if wanted == name => Some(value.into()),
                TOKEN_ENV_VAR => Some(token.as_str().into()),
                _ => None,
            };
            let error = Credentials::find(&environment, None).unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
    }
}
