//! The TLS settings that all servers and clients share.
//!
//! They are in one place so that every connection gets the same settings: TLS 1.3 only, with the
//! cryptography of `ring`.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::crypto::{WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;

/// Protocols offered by ALPN. gRPC clients reject a server that does not use ALPN.
const ALPN_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Returns the cryptography of all TLS connections. It has no post-quantum key exchange.
#[expect(
    deprecated,
    reason = "signatures and secrets use ring too; aws-lc-rs would be a second library"
)]
pub fn crypto_provider() -> rustls::crypto::CryptoProvider {
    ring::default_provider()
}

pub(crate) fn signature_algorithms() -> WebPkiSupportedAlgorithms {
    crypto_provider().signature_verification_algorithms
}

/// Returns the error with which certificate verifiers reject TLS 1.2. Servers in this crate offer
/// only TLS 1.3.
pub(crate) fn tls13_required_error() -> rustls::Error {
    rustls::Error::General("TLS 1.3 is required".to_owned())
}

/// Returns the TLS server configuration for one certificate. Fails if the key does not belong to
/// the certificate.
pub(crate) fn build_server_config(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    client_verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let provider = Arc::new(crypto_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(client_verifier)
        .with_single_cert(chain, key)?;

    config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
    // Disable session resumption, because a removed node could resume an old session and still be
    // authenticated. Doing without resumption costs little, because clients connect rarely.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}
