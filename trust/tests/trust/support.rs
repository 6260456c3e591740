//! Servers and clients over loopback.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use sched_trust::{
    CLUSTER_TLS_SERVER_NAME, ClusterKey, NodeCertificate, NodeKey, Peer, ServerTls, TrustAnchor,
};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub(crate) const YEAR_S: u64 = 365 * 24 * 60 * 60;

pub(crate) fn now_unix_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// A cluster with one node.
pub(crate) struct Cluster {
    pub(crate) key: Arc<ClusterKey>,
    pub(crate) node_key: NodeKey,
    pub(crate) certificate: NodeCertificate,
}

impl Cluster {
    pub(crate) fn new() -> Self {
        Self::with_key(ClusterKey::generate().unwrap())
    }

    pub(crate) fn with_key(key: ClusterKey) -> Self {
        let node_key = NodeKey::generate().unwrap();
        Self {
            certificate: key.issue_node_certificate(&node_key, 7).unwrap(),
            key: Arc::new(key),
            node_key,
        }
    }

    pub(crate) fn anchor(&self) -> TrustAnchor {
        TrustAnchor::Cluster(self.key.fingerprint())
    }

    pub(crate) fn tls(&self) -> ServerTls {
        ServerTls::new(&self.certificate).unwrap()
    }
}

/// Accepts one connection, and returns the node that has connected.
pub(crate) async fn serve_one(
    tls: ServerTls,
    cluster: &Cluster,
) -> (SocketAddr, JoinHandle<io::Result<Option<Peer>>>) {
    let listener = listen().await;
    let fingerprint = cluster.key.fingerprint();
    let address = listener.local_addr().unwrap();
    let served = tokio::spawn(async move {
        let (stream, _) = listener.accept().await?;
        Ok(Peer::from_tls_stream(&tls.accept(stream).await?, fingerprint))
    });
    (address, served)
}

/// Accepts one connection with a server that is not ours.
pub(crate) async fn serve_foreign(config: ServerConfig) -> SocketAddr {
    let listener = listen().await;
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await?;
        TlsAcceptor::from(Arc::new(config)).accept(stream).await
    });
    address
}

pub(crate) async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

/// A client whose clock can be wrong.
pub(crate) struct Client {
    pub(crate) name: &'static str,
    pub(crate) now_unix_s: u64,
}

impl Default for Client {
    fn default() -> Self {
        Self::for_host(CLUSTER_TLS_SERVER_NAME)
    }
}

#[derive(Debug)]
struct Clock(u64);

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0)))
    }
}

impl Client {
    pub(crate) fn for_host(name: &'static str) -> Self {
        let now_unix_s = now_unix_s();
        Self { name, now_unix_s }
    }

    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        trusted: TrustAnchor,
    ) -> io::Result<TlsStream<TcpStream>> {
        self.connect_with(address, Arc::new(trusted)).await
    }

    pub(crate) async fn connect_with(
        &self,
        address: SocketAddr,
        verifier: Arc<dyn ServerCertVerifier>,
    ) -> io::Result<TlsStream<TcpStream>> {
        self.handshake(TcpStream::connect(address).await?, verifier).await
    }

    pub(crate) async fn handshake(
        &self,
        stream: TcpStream,
        verifier: Arc<dyn ServerCertVerifier>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let provider = Arc::new(sched_trust::crypto_provider());
        let config = ClientConfig::builder_with_details(provider, Arc::new(Clock(self.now_unix_s)));
        let config = config.with_safe_default_protocol_versions().unwrap();
        let mut config =
            config.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let name = ServerName::try_from(self.name).unwrap();
        TlsConnector::from(Arc::new(config)).connect(name, stream).await
    }
}

/// Returns the certificates that a server has sent.
pub(crate) fn certificates(stream: &TlsStream<TcpStream>) -> Vec<CertificateDer<'static>> {
    let sent = stream.get_ref().1.peer_certificates().unwrap();
    sent.iter().map(|der| der.clone().into_owned()).collect()
}

/// Checks certificates as browsers and monitoring do: by dates, names and a known authority.
pub(crate) fn browser_verifier(root: CertificateDer<'static>) -> Arc<dyn ServerCertVerifier> {
    let mut store = RootCertStore::empty();
    store.add(root).unwrap();
    let provider = Arc::new(sched_trust::crypto_provider());
    WebPkiServerVerifier::builder_with_provider(Arc::new(store), provider).build().unwrap()
}
