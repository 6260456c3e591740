//! A node's TLS identity: the certificate that it presents to its peers, and the fingerprint that
//! it uses to verify the peers' certificates.
//!
//! Each node has its own *node key*. The *cluster key* is the certificate authority that certifies
//! the node keys, and the *fingerprint* of its certificate identifies the cluster. The cluster key
//! can be replaced while the node runs, and the node key stays the same.

use std::sync::Arc;

use parking_lot::RwLock;
use sched_trust::{
    ClusterKey, Fingerprint, KeyHash, NodeCertificate, PlaintextHandler, ServerTls, TrustAnchor,
    TrustError,
};

/// Response body for `/readyz` on the peer port. Only the client port reports readiness.
const READYZ_TEXT: &str = "this is the peer port; ask the client port\n";

/// The keys that a node uses on the peer port. Clones share the keys, so that a new cluster key
/// takes effect without restarting the server.
#[derive(Clone)]
pub struct Identity(Arc<Inner>);

struct Inner {
    /// Hash of this node's public key.
    key: KeyHash,
    tls: ServerTls,
    /// Answers the requests that arrive without TLS, such as `/trust` and `/readyz`.
    plain: PlaintextHandler,
    current: RwLock<CurrentCredentials>,
}

#[derive(Clone)]
struct CurrentCredentials {
    /// Fingerprint of the trusted cluster key. It authenticates nodes that are not members yet.
    cluster: Fingerprint,
    certificate: Arc<NodeCertificate>,
}

impl Identity {
    /// Creates a node's identity from its `key` and `certificate`. Other nodes must have a
    /// certificate issued by the cluster whose fingerprint is `trusted`. The certificates of
    /// `cluster` are served at `/trust`.
    ///
    /// # Errors
    /// Fails if the certificate cannot be used.
    pub fn new(
        key: KeyHash,
        certificate: Arc<NodeCertificate>,
        cluster: &ClusterKey,
        trusted: Fingerprint,
    ) -> Result<Self, TrustError> {
        let inner = Inner {
            key,
            tls: ServerTls::new(&certificate)?,
            plain: PlaintextHandler::new(cluster, || Err(READYZ_TEXT.to_owned())),
            current: RwLock::new(CurrentCredentials { cluster: trusted, certificate }),
        };
        Ok(Self(Arc::new(inner)))
    }

    /// Replaces the certificate after the cluster key has changed. Existing connections stay open.
    ///
    /// # Errors
    /// Fails without changing anything if the certificate cannot be used.
    pub fn replace_certificate(
        &self,
        certificate: Arc<NodeCertificate>,
        cluster: &ClusterKey,
        trusted: Fingerprint,
    ) -> Result<(), TrustError> {
        self.0.tls.replace_certificate(&certificate)?;
        self.0.plain.replace_certificate(cluster);
        *self.0.current.write() = CurrentCredentials { cluster: trusted, certificate };
        Ok(())
    }

    pub(super) fn key(&self) -> KeyHash {
        self.0.key
    }

    pub(super) fn tls(&self) -> (ServerTls, PlaintextHandler) {
        (self.0.tls.clone(), self.0.plain.clone())
    }

    pub(super) fn cluster_fingerprint(&self) -> Fingerprint {
        self.0.current.read().cluster
    }

    /// Returns the trust anchor for verifying the server, and the client certificate to present to
    /// the server. The server must have the public key whose hash is `key`. If `key` is `None`, it
    /// may be any node that the cluster key has certified.
    pub(super) fn dial_credentials(
        &self,
        key: Option<KeyHash>,
    ) -> (TrustAnchor, Arc<NodeCertificate>) {
        let CurrentCredentials { cluster, certificate } = self.0.current.read().clone();
        let anchor = match key {
            Some(key) => TrustAnchor::Node(key),
            None => TrustAnchor::Cluster(cluster),
        };
        (anchor, certificate)
    }
}
