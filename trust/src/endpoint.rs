//! Dialling a node.
//!
//! Every connection uses TLS. The server is recognized by a [`TrustAnchor`] instead of its address,
//! so nodes can move without new certificates.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use tonic::transport::{ClientTlsConfig, Endpoint, Error};

use crate::node_key::NodeCertificate;
use crate::{CLUSTER_TLS_SERVER_NAME, TrustAnchor};

/// Returns the endpoint for an address, `host:port`, ready to [`connect`](Endpoint::connect) after
/// further options are set.
///
/// A node that dials another node passes its own `certificate`. All other callers pass `None`. The
/// timeout applies to the TCP connection and again to the TLS handshake, because a suspended
/// process still accepts connections, but never answers.
///
/// The connection uses the default cryptography of the process. In a process without one, each
/// handshake takes a round trip more: see [`crate::install_crypto_provider`].
///
/// # Errors
/// Fails if the address is invalid.
pub fn endpoint(
    address: &str,
    trusted: TrustAnchor,
    certificate: Option<&NodeCertificate>,
    connect_timeout: Duration,
) -> Result<Endpoint, Error> {
    let mut tls =
        ClientTlsConfig::new().domain_name(CLUSTER_TLS_SERVER_NAME).timeout(connect_timeout);
    if let Some(certificate) = certificate {
        tls = tls.identity(certificate.to_tonic_identity());
    }

    Endpoint::from_shared(format!("https://{address}"))?
        .origin(Uri::from_static("https://sched.internal"))
        .connect_timeout(connect_timeout)
        .tls_config_with_verifier(tls, Arc::new(trusted))
}

/// Whether an address, `host:port`, can be reached from this machine only. Returns `false` for all
/// host names except `localhost`, because they may resolve to another machine.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}
