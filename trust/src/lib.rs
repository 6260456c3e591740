//! Keys, certificates, fingerprints and tokens: authentication of callers, and of the cluster to
//! its clients.
//!
//! - The [`ClusterKey`] creates a cluster. It is a certificate authority, and the [`Fingerprint`]
//!   of its certificate identifies the cluster.
//! - Each node has a [`NodeKey`]. The cluster key certifies it at every start
//!   ([`NodeCertificate`]).
//! - Everyone else has a [`Token`], which contains the fingerprint. [`Credentials`] finds the token
//!   that a client should use.
//!
//! [`Listener`] serves a port with TLS, and [`Peer`] identifies the node that has connected.
//! [`endpoint()`] dials a port, and [`TrustAnchor`] decides whether the server may be trusted.
//!
//! **Nothing that the cluster depends on expires.** Its certificates are valid from 1970 to 4096,
//! and [`TrustAnchor`] checks them at a fixed time. The only other certificate is the
//! [`WebCertificate`], for browsers and monitoring.
//!
//! **Addresses do not matter.** Every node's certificate has the name [`CLUSTER_TLS_SERVER_NAME`],
//! and clients expect it whatever address they dialled.
//!
//! This crate knows no membership and no token records: its callers decide what a node or a token
//! may do.
#![forbid(unsafe_code)]

mod cluster_key;
mod contexts;
mod credentials;
mod endpoint;
mod error;
mod files;
mod fingerprint;
mod listener;
mod node_key;
mod passphrase;
pub mod paths;
mod peer;
mod pkcs8;
mod plain;
mod server;
mod tls;
mod token;
mod trusted;
mod web;

pub use cluster_key::{ClusterKey, SIGNATURE_BYTES};
pub use contexts::{ClusterLogin, SavedClusterLogins};
pub use credentials::{Credentials, CredentialsError};
pub use endpoint::{endpoint, is_loopback};
pub use error::TrustError;
pub use files::replace_private_file;
pub use fingerprint::{Fingerprint, KeyHash, ParseFingerprintError};
pub use listener::Listener;
pub use node_key::{NodeCertificate, NodeKey};
pub use passphrase::{EncryptedValue, SingleUseKey};
pub use peer::Peer;
pub use plain::{PlaintextHandler, plain_text_response};
pub use server::ServerTls;
pub use tls::{crypto_provider, install_crypto_provider};
pub use token::{Secret, SecretHash, Token, TokenError};
pub use trusted::{TrustAnchor, UntrustedServerError};
pub use web::{WebCertificate, WebCertificateFiles};

/// TLS server name that every node's certificate contains. Clients ask for this name, whatever
/// address they dial.
pub const CLUSTER_TLS_SERVER_NAME: &str = "sched.internal";
