//! The node at the other end of a connection.
//!
//! The handshake accepts any certificate. This module only reads the peer's identity from the
//! certificate. The caller decides what the peer may do.

use tokio_rustls::server::TlsStream;
use webpki::EndEntityCert;

use crate::fingerprint::{Fingerprint, KeyHash};
use crate::node_key::parse_node_id;
use crate::trusted::verify_chain;

/// The identity that a client has presented in its certificate.
///
/// The handshake proves that the client holds the key whose hash is `key`. It does not prove that
/// the id in `node` is genuine, so check both fields against the cluster's membership. Any program
/// can claim any node id, because the handshake accepts self-signed certificates. It has to accept
/// them, because a node without the cluster key, such as a joining node, has no other certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The node id that the certificate claims.
    pub node: u64,
    /// Hash of the node's public key.
    pub key: KeyHash,
    /// Whether the cluster key has certified the peer's node id and key. Until the cluster has a
    /// list of members, this flag decides whether the peer counts as a member.
    pub is_certified: bool,
}

impl Peer {
    /// Returns the node that has connected, or `None` for clients without a node's certificate.
    ///
    /// `cluster` is the fingerprint of this cluster.
    pub fn from_tls_stream<IO>(stream: &TlsStream<IO>, cluster: Fingerprint) -> Option<Self> {
        let (_, connection) = stream.get_ref();
        let (certificate, issuers) = connection.peer_certificates()?.split_first()?;
        let parsed = EndEntityCert::try_from(certificate).ok()?;

        Some(Self {
            node: parse_node_id(parsed.valid_dns_names())?,
            key: KeyHash::from_public_key(&parsed.subject_public_key_info()),
            is_certified: verify_chain(certificate, issuers, cluster).is_ok(),
        })
    }
}
