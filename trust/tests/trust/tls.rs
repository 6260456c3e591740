//! Who accepts whom.

use std::sync::Arc;
use std::time::Duration;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::ring::sign::any_ecdsa_type;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, HandshakeKind, NamedGroup, ServerConfig};
use sched_trust::{NodeKey, Peer, TrustAnchor, UntrustedServerError, endpoint};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::support::{Client, Cluster, YEAR_S, certificates, now_unix_s, serve_foreign, serve_one};

const TIMEOUT: Duration = Duration::from_secs(10);

#[tokio::test]
async fn handshake_succeeds_with_any_client_clock() {
    let cluster = Cluster::new();
    let now = now_unix_s();
    for now_unix_s in [0, now - 30 * YEAR_S, now, now + 30 * YEAR_S, 3000 * YEAR_S] {
        let client = Client { now_unix_s, ..Client::default() };
        for trusted in [cluster.anchor(), TrustAnchor::Node(cluster.node_key.hash())] {
            let (address, served) = serve_one(cluster.tls(), &cluster).await;
            let stream = client.connect(address, trusted).await.unwrap();
            assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"h2"[..]));
            assert_eq!(served.await.unwrap().unwrap(), None);
        }
    }
}

#[tokio::test]
async fn server_with_wrong_cluster_or_node_key_is_refused() {
    let cluster = Cluster::new();
    let other = Cluster::new();
    let here = cluster.key.fingerprint();
    let there = other.key.fingerprint();
    let this_key = cluster.node_key.hash();
    let other_key = other.node_key.hash();
    for (trusted, expected) in [
        (
            TrustAnchor::Cluster(there),
            UntrustedServerError::Cluster { expected: there, found: here },
        ),
        (
            TrustAnchor::Node(other_key),
            UntrustedServerError::Node { expected: other_key, found: this_key },
        ),
    ] {
        let (address, served) = serve_one(cluster.tls(), &cluster).await;
        let error = Client::default().connect(address, trusted).await.unwrap_err();
        assert_eq!(UntrustedServerError::find_in_error_chain(&error), Some(&expected));
        assert!(served.await.unwrap().is_err(), "the server learns of the refusal");

        // The same through tonic, which wraps the error.
        let (address, _) = serve_one(cluster.tls(), &cluster).await;
        let endpoint = endpoint(&address.to_string(), trusted, None, TIMEOUT).unwrap();
        let error = endpoint.connect().await.unwrap_err();
        assert_eq!(UntrustedServerError::find_in_error_chain(&error), Some(&expected));
    }
}

/// Sends certificates to which it does not have the key.
#[derive(Debug)]
struct Impostor(Arc<CertifiedKey>);

impl ResolvesServerCert for Impostor {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}

#[tokio::test]
async fn copied_certificate_without_private_key_is_refused() {
    let cluster = Cluster::new();
    let trusted = cluster.anchor();
    let (address, _) = serve_one(cluster.tls(), &cluster).await;
    let copied = certificates(&Client::default().connect(address, trusted).await.unwrap());

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let key = any_ecdsa_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into())).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(sched_trust::crypto_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let impostor =
        config.with_cert_resolver(Arc::new(Impostor(Arc::new(CertifiedKey::new(copied, key)))));
    for trusted in [trusted, TrustAnchor::Node(cluster.node_key.hash())] {
        let address = serve_foreign(impostor.clone()).await;
        let error = Client::default().connect(address, trusted).await.unwrap_err().to_string();
        assert!(error.contains("BadSignature"), "{error}");
    }
}

#[tokio::test]
async fn server_identifies_peer_by_client_certificate() {
    let cluster = Cluster::new();
    let other = Cluster::new();
    let joining = NodeKey::generate().unwrap();
    let itself = joining.self_signed_certificate(9).unwrap();
    let trusted = cluster.anchor();
    let key = cluster.node_key.hash();
    let other_key = other.node_key.hash();
    let peer = |node, key, is_certified| Some(Peer { node, key, is_certified });
    for (certificate, expected) in [
        (None, None),
        (Some(&cluster.certificate), peer(7, key, true)),
        (Some(&other.certificate), peer(7, other_key, false)),
        (Some(&itself), peer(9, joining.hash(), false)),
    ] {
        let (address, served) = serve_one(cluster.tls(), &cluster).await;
        let endpoint = endpoint(&address.to_string(), trusted, certificate, TIMEOUT).unwrap();
        let _channel = endpoint.connect().await.unwrap();
        assert_eq!(served.await.unwrap().unwrap(), expected);
    }
}

#[tokio::test]
async fn older_versions_of_tls_are_refused() {
    let cluster = Cluster::new();
    let (address, served) = serve_one(cluster.tls(), &cluster).await;
    let config = ClientConfig::builder_with_provider(Arc::new(sched_trust::crypto_provider()));
    let config = config.with_protocol_versions(&[&rustls::version::TLS12]).unwrap().dangerous();
    let verifier = Arc::new(cluster.anchor());
    let config = config.with_custom_certificate_verifier(verifier).with_no_client_auth();
    let stream = TcpStream::connect(address).await.unwrap();
    let name = "sched.internal".try_into().unwrap();
    let error = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap_err();
    assert!(error.to_string().contains("ProtocolVersion"), "{error}");
    assert!(served.await.unwrap().is_err());
}

/// Returns the key exchange on which a node and a client agree, and whether the client had to
/// repeat its hello. A client sends a key share only for its first group.
async fn negotiate(cluster: &Cluster, provider: CryptoProvider) -> (NamedGroup, HandshakeKind) {
    let config = ClientConfig::builder_with_provider(Arc::new(provider));
    let config = config.with_safe_default_protocol_versions().unwrap().dangerous();
    let verifier = Arc::new(cluster.anchor());
    let config = config.with_custom_certificate_verifier(verifier).with_no_client_auth();

    let (address, _served) = serve_one(cluster.tls(), cluster).await;
    let stream = TcpStream::connect(address).await.unwrap();
    let name = "sched.internal".try_into().unwrap();
    let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await.unwrap();

    let (_, connection) = stream.get_ref();
    let group = connection.negotiated_key_exchange_group().unwrap();
    (group.name(), connection.handshake_kind().unwrap())
}

#[tokio::test]
async fn key_exchange_is_fast_and_takes_one_round_trip() {
    let cluster = Cluster::new();
    let offering = |kx_groups| CryptoProvider { kx_groups, ..sched_trust::crypto_provider() };

    for (client, provider, group) in [
        ("our own", sched_trust::crypto_provider(), NamedGroup::X25519),
        ("like OpenSSL", offering(vec![X25519, SECP256R1, SECP384R1]), NamedGroup::X25519),
        ("the least that TLS 1.3 requires", offering(vec![SECP256R1]), NamedGroup::secp256r1),
    ] {
        assert_eq!(negotiate(&cluster, provider).await, (group, HandshakeKind::Full), "{client}");
    }
}

#[tokio::test]
async fn connect_to_unresponsive_server_times_out() {
    // The system accepts the connection for a process that is stopped.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let trusted = Cluster::new().anchor();
    let endpoint = endpoint(&address, trusted, None, Duration::from_millis(100)).unwrap();
    let error = tokio::time::timeout(TIMEOUT, endpoint.connect()).await.unwrap().unwrap_err();
    let cause = std::error::Error::source(&error).unwrap().to_string();
    assert!(cause.contains("timeout"), "{cause}");
}
