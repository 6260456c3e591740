//! The TLS settings that all servers and clients share.
//!
//! They are in one place so that every connection gets the same settings: TLS 1.3 only, with the
//! cryptography of `ring`.

use std::sync::Arc;

use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::{NamedGroup, ServerConfig};

/// Protocols offered by ALPN. gRPC clients reject a server that does not use ALPN.
const ALPN_PROTOCOLS: [&[u8]; 2] = [b"h2", b"http/1.1"];

/// Returns the cryptography of all TLS connections. It has no post-quantum key exchange.
///
/// X25519 comes first, because a client computes a key share for its first group. rustls 0.23.49
/// begins with P-384, which ring computes many times slower. It stays in the list for servers of
/// others that have nothing else.
#[expect(
    deprecated,
    reason = "signatures and secrets use ring too; aws-lc-rs would be a second library"
)]
pub fn crypto_provider() -> CryptoProvider {
    CryptoProvider { kx_groups: vec![X25519, SECP256R1, SECP384R1], ..ring::default_provider() }
}

/// Makes [`crypto_provider`] the default of this process, unless it has one. A program calls this
/// before it dials, because tonic and reqwest use the default.
pub fn install_crypto_provider() {
    // The only error says that there is a default already.
    let _ = crypto_provider().install_default();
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
    // A server of rustls 0.23.49 chooses P-384 whenever both sides know it, whatever their order
    // (`NamedGroup::rank`). That costs most clients a round trip, and slows the leader when all
    // workers reconnect. No client is locked out, because TLS 1.3 requires P-256 (RFC 8446, 9.1).
    let mut provider = crypto_provider();
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);

    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(client_verifier)
        .with_single_cert(chain, key)?;

    config.alpn_protocols = ALPN_PROTOCOLS.map(<[u8]>::to_vec).to_vec();
    // Disable session resumption, because a removed node could resume an old session and still be
    // authenticated. Doing without resumption costs little, because clients connect rarely.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}
