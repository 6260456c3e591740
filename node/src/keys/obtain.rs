//! Obtains the cluster key for a node that does not have it.

use std::sync::Arc;
use std::time::Duration;

use sched_raft::{EnrollError, enroll};
use sched_trust::{ClusterKey, NodeCertificate, Token, TokenError, TrustAnchor, TrustError, paths};
use tokio::time::sleep;

use super::KeysByEpoch;
use super::files::KeyFolder;
use crate::config::Config;
use crate::stateful_set::StatefulSet;

/// Pause before the members are asked again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of retries between two logged warnings while this node waits for a member to provide the
/// cluster key.
const RETRIES_PER_LOG_LINE: u32 = 10;
/// After this many retries, a node that has lost the cluster key stops asking the other members,
/// and tries other ways to get the key. The other members may have lost the key too, if they all
/// run on this machine.
const RETRIES_BEFORE_FALLBACK: u32 = 5;

/// Why a node has no keys.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// No source of the cluster key is configured.
    #[error(
        "this node has no cluster key, and not all of its addresses are on this machine. For a \
         new cluster, run `schednode key > cluster.key` once, copy the file to each node, and \
         start it with --cluster-key-file cluster.key. For a new node of an existing cluster, \
         run `schedcli token create NAME --role node` there, and start the node with the command \
         that it prints"
    )]
    Missing,
    /// The user's shared cluster key cannot be located, because no home or state folder is set.
    #[error(
        "neither HOME nor XDG_STATE_HOME is set, so the nodes on this machine have no common \
         cluster key; set one of them, or use --cluster-key-file"
    )]
    NoHome,
    /// `stateful_set` is set, but the node is not running in a Kubernetes pod.
    #[error("stateful_set works only in a pod with the token of a service account: {0}")]
    Kubernetes(String),
    /// The join token is malformed.
    #[error("token: {0}")]
    Token(#[from] TokenError),
    /// The cluster rejected this node's request for the key.
    #[error("the cluster key was refused: {0}")]
    Refused(#[from] EnrollError),
    /// A file or key cannot be used.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

/// Gets the cluster keys from the first available source, in this order:
///
/// 1. The file that `cluster_key_file` names.
/// 2. The Secret of the StatefulSet.
/// 3. The other members, if this node is a member (`is_member`) that has lost its key.
/// 4. The members in `join`, in exchange for the join token.
/// 5. The key that this user's nodes share, if the whole cluster is on this machine.
///
/// Sources 2 to 4 are on the network, and the wait for them has no time limit, except as described
/// at [`from_members`]. `certificate` is self-signed, and proves that this node holds its node key.
pub(super) async fn cluster_keys(
    config: &Config,
    folder: &KeyFolder,
    certificate: &NodeCertificate,
    is_member: bool,
) -> Result<KeysByEpoch, KeyError> {
    if !config.cluster_key_file.as_os_str().is_empty() {
        let key = from_file(config)?;
        return Ok(single_key_map(key));
    }

    if let Some(set) = StatefulSet::from_config(config).map_err(KeyError::Kubernetes)? {
        let key = set.wait_for_key().await;
        return Ok(single_key_map(key));
    }

    if is_member && let Some(keys) = from_members(config, folder, certificate).await? {
        return Ok(keys);
    }

    if let Some(token) = &config.token
        && !config.join.is_empty()
    {
        let token = token.parse()?;
        return from_join_token(config, &token, certificate).await;
    }

    if !config.is_local() {
        return Err(KeyError::Missing);
    }
    let key = load_user_key(config)?;
    Ok(single_key_map(key))
}

/// Gives a key that came without an epoch the provisional epoch 0.
fn single_key_map(key: ClusterKey) -> KeysByEpoch {
    KeysByEpoch::from([(0, Arc::new(key))])
}

fn from_file(config: &Config) -> Result<ClusterKey, TrustError> {
    let path = &config.cluster_key_file;
    ClusterKey::read(path)?.ok_or_else(|| TrustError::File {
        path: path.clone(),
        problem: "does not exist; `schednode key` prints a new cluster key".to_owned(),
    })
}

/// Asks the other members for the cluster keys after this node has lost them. The members recognize
/// this node by its node key. Returns `None` if the caller should try another source.
///
/// Each round asks all members. If none of them hands out the keys, the outcome depends on whether
/// there is another source, that is, a join token or the user's key:
///
/// ```text
/// Members              With another source          Without
/// one is unavailable   a few retries, then `None`   retries without end
/// all refuse           `None`                       fails
/// none is known        `None`                       `None`
/// ```
async fn from_members(
    config: &Config,
    folder: &KeyFolder,
    certificate: &NodeCertificate,
) -> Result<Option<KeysByEpoch>, KeyError> {
    let members = folder.members();
    let has_other_source = config.token.is_some() || config.is_local();
    let no_token = "";

    let mut round = 0;
    loop {
        let mut unavailable = None;
        let mut refused = None;
        for (address, key) in &members {
            match enroll(address, TrustAnchor::Node(*key), certificate, no_token).await {
                Ok(keys) => return Ok(Some(parse_pem_keys(&keys)?)),
                Err(error @ EnrollError::Unavailable(_)) => unavailable = Some(error),
                Err(error) => refused = Some(error),
            }
        }

        // Only a member that was unavailable is worth asking again.
        let is_hopeless = unavailable.is_none() || round >= RETRIES_BEFORE_FALLBACK;
        if is_hopeless && has_other_source {
            return Ok(None);
        }
        match (unavailable, refused) {
            (Some(error), _) => log_waiting(round, &error),
            (None, Some(error)) => return Err(error.into()),
            // This node knows no other member.
            (None, None) => return Ok(None),
        }

        round += 1;
        sleep(RETRY_DELAY).await;
    }
}

/// Exchanges the join token for the keys. The token contains the fingerprint that identifies the
/// cluster.
async fn from_join_token(
    config: &Config,
    token: &Token,
    certificate: &NodeCertificate,
) -> Result<KeysByEpoch, KeyError> {
    let trusted = TrustAnchor::Cluster(token.cluster);
    let token_text = token.to_text();

    let mut round = 0;
    loop {
        for address in &config.join {
            match enroll(address, trusted, certificate, &token_text).await {
                Ok(keys) => return Ok(parse_pem_keys(&keys)?),
                Err(error @ EnrollError::Unavailable(_)) => log_waiting(round, &error),
                Err(refused) => return Err(refused.into()),
            }
        }
        round += 1;
        sleep(RETRY_DELAY).await;
    }
}

pub(super) fn parse_pem_keys(keys: &[(u32, String)]) -> Result<KeysByEpoch, TrustError> {
    let mut parsed = KeysByEpoch::new();
    for (epoch, pem) in keys {
        let key = ClusterKey::from_pem(pem)?;
        parsed.insert(*epoch, Arc::new(key));
    }
    Ok(parsed)
}

fn log_waiting(round: u32, error: &EnrollError) {
    if round.is_multiple_of(RETRIES_PER_LOG_LINE) {
        tracing::warn!(
            %error,
            "waiting for the cluster key; --cluster-key-file FILE can also provide it"
        );
    }
}

/// Returns the cluster key that all of this user's nodes and clients on this machine share. If
/// there is no home folder, a single-node cluster generates its own key instead.
fn load_user_key(config: &Config) -> Result<ClusterKey, KeyError> {
    let is_alone = config.join.is_empty() && config.initial_cluster.len() <= 1;
    let Some(path) = paths::user_cluster_key_path(&|name| std::env::var_os(name)) else {
        if is_alone {
            return Ok(ClusterKey::generate()?);
        }
        return Err(KeyError::NoHome);
    };

    match ClusterKey::read_or_create(&path) {
        Ok(key) => Ok(key),
        Err(error) if is_alone && !path.exists() => {
            tracing::warn!(
                %error,
                "no cluster key for this user, the node gets one of its own; clients need \
                 SCHED_DATA_DIR"
            );
            Ok(ClusterKey::generate()?)
        }
        Err(error) => Err(error.into()),
    }
}
