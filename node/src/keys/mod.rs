//! A node's keys: its own node key, and the cluster keys.
//!
//! The *node key* identifies one node. A *cluster key* is the secret that all nodes share. It signs
//! the certificates for their node keys, encrypts secrets, and yields the admin token.
//!
//! A *rotation* adds a new cluster key with the next *epoch*, which is a key's sequence number. The
//! older keys normally stay valid, because clients and some nodes still know only those. An
//! *emergency rotation* (`schedcli cluster rotate-key --now`) invalidates them instead. So a node
//! can hold several keys, in three roles:
//!
//! ```text
//! Role      Which key                                  Purpose
//! newest    the one with the highest epoch             encrypts new secrets
//! trusted   the oldest one                             recognizes the other nodes
//! issuer    the newest one whose chain of              signs this node's certificate
//!           certificates leads to the trusted key
//! ```
//!
//! The *record* ([`ClusterKeyRecord`]) in the replicated state lists the epochs and fingerprints of
//! the valid keys, and `node/key_upkeep.rs` updates this node's keys to match. The keys themselves
//! are stored only in files (`keys/files.rs`).

mod files;
mod obtain;
pub(crate) mod secrets;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use files::KeyFolder;
pub use obtain::KeyError;
use parking_lot::RwLock;
use sched_core::NodeId;
use sched_core::access::ClusterKeyRecord;
use sched_raft::Identity;
use sched_trust::{
    ClusterKey, Fingerprint, KeyHash, NodeCertificate, NodeKey, ServerTls, Token, TrustAnchor,
    TrustError,
};

use crate::config::Config;

/// Creates the node's own key in a restored data folder, and stores the cluster keys, which are
/// given as (epoch, PEM string) pairs. Returns the hash of the node's key.
///
/// # Errors
/// Fails if a cluster key is invalid, or a file cannot be written.
pub(crate) fn restore(data: &Path, keys: &[(u32, String)]) -> Result<KeyHash, TrustError> {
    let folder = KeyFolder::new(data);
    let node_key = folder.node_key()?;
    let cluster_keys = obtain::parse_pem_keys(keys)?;
    folder.store(&cluster_keys)?;
    Ok(node_key.hash())
}

/// Cluster keys by epoch. Until a key is recorded in the replicated state, its epoch is provisional
/// and only serves to order the keys.
type KeysByEpoch = BTreeMap<u32, Arc<ClusterKey>>;

/// The keys of a node.
pub struct Keys {
    /// The folder in which the keys are stored. `None` in the simulation, which stores no keys.
    pub(crate) folder: Option<KeyFolder>,
    node: u64,
    node_key: NodeKey,
    ring: RwLock<KeyRing>,
    /// TLS identity for connections on the peer port.
    pub(crate) identity: Identity,
    /// TLS configuration for the client port.
    pub(crate) tls: ServerTls,
}

/// The cluster keys that this node holds. There is always at least one key.
struct KeyRing {
    keys: KeysByEpoch,
    newest: Arc<ClusterKey>,
    /// The cluster key that signs this node's certificate.
    issuer: Arc<ClusterKey>,
    certificate: Arc<NodeCertificate>,
    /// Fingerprint of the oldest valid key, which nodes use to authenticate each other. They cannot
    /// use the newest key, because during a rotation some nodes do not have it yet.
    trusted: Fingerprint,
}

impl KeyRing {
    /// Chooses the issuer among `keys`, and lets it sign a certificate for this node.
    fn new(keys: KeysByEpoch, node_key: &NodeKey, node: u64) -> Result<Self, TrustError> {
        let Some(oldest) = keys.values().next() else {
            return Err(TrustError::Key("the node would have no cluster key".to_owned()));
        };
        let newest = keys.values().next_back().unwrap_or(oldest);

        // Choose the key that signs this node's certificate. Clients trust the oldest valid key, so
        // take the newest key whose certificate chain leads to the oldest key. A key from an
        // emergency rotation has no such chain.
        let oldest_chain = oldest.certificates();
        let leads_to_oldest = |key: &&Arc<ClusterKey>| key.certificates().ends_with(&oldest_chain);
        let issuer = keys.values().rev().find(leads_to_oldest).unwrap_or(oldest).clone();
        let certificate = issuer.issue_node_certificate(node_key, node)?;

        Ok(Self {
            newest: newest.clone(),
            certificate: Arc::new(certificate),
            issuer,
            trusted: oldest.fingerprint(),
            keys,
        })
    }
}

impl Keys {
    /// Reads the keys in the data folder. A new node creates its own key, and gets the cluster key
    /// as configured. `is_member` says that the data folder already belongs to a cluster, whose
    /// other members can replace lost cluster keys.
    ///
    /// # Errors
    /// Fails if no cluster key is available, or a file cannot be used.
    pub(crate) async fn load(
        config: &Config,
        node: NodeId,
        is_member: bool,
    ) -> Result<Self, KeyError> {
        let folder = KeyFolder::new(&config.data_dir);
        let node_key = folder.node_key()?;

        let mut keys = folder.cluster_keys()?;
        if keys.is_empty() {
            let certificate = node_key.self_signed_certificate(node.0)?;
            keys = obtain::cluster_keys(config, &folder, &certificate, is_member).await?;
            folder.store(&keys)?;
        }

        Ok(Self::new(Some(folder), node, node_key, keys)?)
    }

    /// Creates a node's keys in memory only, without writing any files.
    ///
    /// # Errors
    /// Fails if the system's random number generator fails.
    pub fn in_memory(cluster: ClusterKey, node: NodeId) -> Result<Self, TrustError> {
        let keys = BTreeMap::from([(0, Arc::new(cluster))]);
        Self::new(None, node, NodeKey::generate()?, keys)
    }

    fn new(
        folder: Option<KeyFolder>,
        node: NodeId,
        node_key: NodeKey,
        keys: KeysByEpoch,
    ) -> Result<Self, TrustError> {
        let ring = KeyRing::new(keys, &node_key, node.0)?;
        let identity =
            Identity::new(node_key.hash(), ring.certificate.clone(), &ring.issuer, ring.trusted)?;
        let tls = ServerTls::new(&ring.certificate)?;

        Ok(Self { folder, node: node.0, node_key, ring: RwLock::new(ring), identity, tls })
    }

    /// Returns the newest cluster key.
    pub(crate) fn newest_cluster_key(&self) -> Arc<ClusterKey> {
        self.ring.read().newest.clone()
    }

    /// Returns the fingerprint of the newest cluster key.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.ring.read().newest.fingerprint()
    }

    /// Returns the cluster key that has signed this node's certificate.
    pub(crate) fn issuer(&self) -> Arc<ClusterKey> {
        self.ring.read().issuer.clone()
    }

    /// Returns the certificate that this node presents in TLS handshakes.
    pub(crate) fn certificate(&self) -> Arc<NodeCertificate> {
        self.ring.read().certificate.clone()
    }

    /// Returns the trust anchor for verifying that a server is a node of this cluster. The anchor
    /// is the oldest valid cluster key, because some nodes still use that key during a rotation.
    pub(crate) fn trusted_servers(&self) -> TrustAnchor {
        TrustAnchor::Cluster(self.ring.read().trusted)
    }

    /// Returns the admin token. The token carries the fingerprint of the oldest valid cluster key.
    /// A client with this token therefore accepts all [`trusted`](Self::trusted_servers) servers.
    pub(crate) fn admin_token(&self) -> Token {
        let ring = self.ring.read();
        let mut token = ring.newest.admin_token();
        token.cluster = ring.trusted;
        token
    }

    /// Returns all cluster keys by epoch.
    pub(crate) fn all_cluster_keys(&self) -> Vec<(u32, Arc<ClusterKey>)> {
        let ring = self.ring.read();
        ring.keys.iter().map(|(epoch, key)| (*epoch, key.clone())).collect()
    }

    /// Returns all cluster keys as PEM, by epoch.
    pub(crate) fn to_pem(&self) -> Vec<(u32, String)> {
        let ring = self.ring.read();
        ring.keys.iter().map(|(epoch, key)| (*epoch, key.to_pem().to_string())).collect()
    }

    /// Adds a cluster key and stores it. Blocks while it writes.
    ///
    /// # Errors
    /// Fails if the key cannot be stored or used. In that case nothing changes.
    pub(crate) fn add(&self, epoch: u32, key: ClusterKey) -> io::Result<()> {
        self.update_keys(|keys| {
            keys.retain(|_, known| known.fingerprint() != key.fingerprint());
            keys.insert(epoch, Arc::new(key));
        })
    }

    /// Updates this node's keys to match the replicated record of valid keys. It gives each key the
    /// epoch (sequence number) from that record, and drops keys that are no longer valid. Returns
    /// whether this node lacks the newest key. Blocks while it writes.
    ///
    /// # Errors
    /// Fails in the same cases as [`add`](Self::add).
    pub(crate) fn sync_with_valid_keys_record(
        &self,
        record: &ClusterKeyRecord,
    ) -> io::Result<bool> {
        let Some(newest) = record.keys.get(&record.epoch()) else {
            return Ok(false);
        };

        self.update_keys(|keys| *keys = assign_recorded_epochs(keys, record))?;
        let has_newest = self.ring.read().keys.values().any(|key| key.fingerprint().0 == *newest);
        Ok(!has_newest)
    }

    /// Applies `change` to a copy of the cluster keys. If the result differs, stores it and
    /// switches both ports to a new node certificate.
    fn update_keys(&self, change: impl FnOnce(&mut KeysByEpoch)) -> io::Result<()> {
        let mut ring = self.ring.write();
        let mut keys = ring.keys.clone();
        change(&mut keys);
        if fingerprints(&keys) == fingerprints(&ring.keys) {
            return Ok(());
        }

        let next = KeyRing::new(keys, &self.node_key, self.node).map_err(io::Error::other)?;
        if let Some(folder) = &self.folder {
            folder.store(&next.keys).map_err(io::Error::other)?;
        }

        self.tls.replace_certificate(&next.certificate).map_err(io::Error::other)?;
        self.identity
            .replace_certificate(next.certificate.clone(), &next.issuer, next.trusted)
            .map_err(io::Error::other)?;

        if next.newest.fingerprint() != ring.newest.fingerprint() {
            tracing::info!(fingerprint = %next.newest.fingerprint(), "using a new cluster key");
        }
        *ring = next;
        Ok(())
    }
}

fn fingerprints(keys: &KeysByEpoch) -> Vec<(u32, Fingerprint)> {
    keys.iter().map(|(epoch, key)| (*epoch, key.fingerprint())).collect()
}

/// Renumbers the keys with the epochs that `record` gives them.
///
/// A key that is missing from `record` is either invalid or about to be recorded. Such a key is
/// kept if its epoch is above all recorded epochs, or if this node lacks the newest recorded key.
fn assign_recorded_epochs(keys: &KeysByEpoch, record: &ClusterKeyRecord) -> KeysByEpoch {
    let recorded_epoch = |key: &ClusterKey| record.find_epoch(&key.fingerprint().0);
    let mut renumbered: KeysByEpoch =
        keys.values().filter_map(|key| Some((recorded_epoch(key)?, key.clone()))).collect();

    let newest_epoch = record.epoch();
    let has_newest = renumbered.contains_key(&newest_epoch);
    let unrecorded = keys.iter().filter(|(_, key)| recorded_epoch(key).is_none());
    for (epoch, key) in unrecorded {
        if *epoch > newest_epoch || !has_newest {
            renumbered.entry(*epoch).or_insert_with(|| key.clone());
        }
    }
    renumbered
}

#[cfg(test)]
mod tests;
