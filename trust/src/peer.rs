//! The node at the other end of a connection.
//!
//! The handshake accepts any certificate. This module reads what the certificate proves, and the caller decides what that node may do.

use crate::fingerprint::{Fingerprint, KeyHash};
use crate::node_key::parse_node_id;
use crate::trusted::verify_chain;
use tokio_rustls::server::TlsStream;
use webpki::EndEntityCert;

/// The identity that a client has presented in its certificate.
///
/// The handshake proves that the client holds the key whose hash is `key`. It does not prove `node`, so check both fields against the
/// cluster's membership. Any program can claim any node id, because self-signed certificates are accepted: a node without the cluster key,
/// such as a joining node, has only a self-signed certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The node id that the certificate claims.
    pub node: u64,
    /// Hash of the node's public key.
    pub key: KeyHash,
    /// Whether the cluster key has certified this node id and key. Until the cluster has a membership, this decides whether a node counts
    /// as a member.
    pub is_certified: bool,
}

impl Peer {
    /// Returns the node that has connected, or `None` for clients without a node's certificate.
    ///
    /// `cluster` is the fingerprint of this cluster.
    pub fn from_tls_stream<IO>(stream: &TlsStream<IO>, cluster: Fingerprint) -> Option<Self> {
        let (certificate, above) = stream.get_ref().1.peer_certificates()?.split_first()?;
        let parsed = EndEntityCert::try_from(certificate).ok()?;
        Some(Self {
            node: parse_node_id(parsed.valid_dns_names())?,
            key: KeyHash::from_public_key(&parsed.subject_public_key_info()),
            is_certified: verify_chain(certificate, above, cluster).is_ok(),
        })
    }
}
