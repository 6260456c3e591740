//! The server side of TLS, for the client port and the peer port.
//!
//! The server name that a client asks for (SNI) selects the certificate. The cluster's internal
//! name selects the node certificate. Any other name selects the web certificate, if the port has
//! one. Both certificates can be replaced while the port is open.

use std::io;
use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::Acceptor;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::error::Result;
use crate::node_key::NodeCertificate;
use crate::tls::{build_server_config, signature_algorithms, tls13_required_error};
use crate::{CLUSTER_TLS_SERVER_NAME, WebCertificate};

/// The TLS certificates that a port presents. All clones of this value share the same certificates.
#[derive(Clone)]
pub struct ServerTls {
    node: Arc<ArcSwap<ServerConfig>>,
    web: Option<Arc<WebCertificate>>,
}

impl ServerTls {
    /// Creates TLS settings that present the node's certificate to every client. Other nodes can
    /// present a client certificate: see [`Peer`](crate::Peer).
    ///
    /// # Errors
    /// Fails if the certificate cannot be used.
    pub fn new(certificate: &NodeCertificate) -> Result<Self> {
        let config = node_config(certificate)?;
        let node = Arc::new(ArcSwap::new(config));
        Ok(Self { node, web: None })
    }

    /// Replaces the certificate that new connections get. Call this after the cluster key has
    /// changed.
    ///
    /// # Errors
    /// Fails if the certificate cannot be used. The old certificate then stays in use.
    pub fn replace_certificate(&self, certificate: &NodeCertificate) -> Result<()> {
        self.node.store(node_config(certificate)?);
        Ok(())
    }

    /// Adds a certificate for browsers, monitoring systems and load balancers. The server presents
    /// it to every client that does not ask for the cluster's internal server name.
    #[must_use]
    pub fn with_web_certificate(self, web: Arc<WebCertificate>) -> Self {
        Self { web: Some(web), ..self }
    }

    /// Does the handshake with a client. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if the client is not compatible, does not trust this server, or has closed the
    /// connection.
    pub async fn accept<IO: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: IO,
    ) -> io::Result<TlsStream<IO>> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), io).await?;
        let config = match &self.web {
            Some(web) if !is_cluster_name(handshake.client_hello().server_name()) => web.config(),
            _ => self.node.load_full(),
        };
        handshake.into_stream(config).await
    }
}

fn node_config(certificate: &NodeCertificate) -> Result<Arc<ServerConfig>, rustls::Error> {
    build_server_config(certificate.chain(), certificate.key(), Arc::new(AnyClientVerifier))
}

/// Whether a client asks for the cluster's internal server name, or for a subdomain of it.
fn is_cluster_name(name: Option<&str>) -> bool {
    let prefix = name.and_then(|name| name.strip_suffix(CLUSTER_TLS_SERVER_NAME));
    prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// Accepts any client certificate, and also clients without a certificate. rustls still verifies
/// that a client holds its certificate's private key. [`Peer`](crate::Peer) then determines the
/// client's identity.
#[derive(Debug)]
struct AnyClientVerifier;

impl ClientCertVerifier for AnyClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls13_required_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &signature_algorithms())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cluster_name_selects_the_certificate() {
        for (name, expected) in [
            (Some("sched.internal"), true),
            (Some("7.node.sched.internal"), true),
            (Some("localhost"), false),
            (Some("notsched.internal"), false),
            (Some("sched.internal.example.org"), false),
            (None, false),
        ] {
            assert_eq!(is_cluster_name(name), expected, "{name:?}");
        }
    }
}
