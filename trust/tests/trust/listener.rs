//! A port with all kinds of clients.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use sched_trust::{Listener, PlaintextHandler, endpoint};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::Service;

use crate::support::{Client, Cluster, listen};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Begins a TLS record, and announces more than ever follows.
const PARTIAL_CLIENT_HELLO: [u8; 6] = [22, 3, 1, 2, 0, 1];

/// Returns a listener, its address, and whether the node says that it is ready.
async fn open(cluster: &Cluster) -> (Listener, SocketAddr, Arc<AtomicBool>) {
    let socket = listen().await;
    let is_ready = Arc::new(AtomicBool::new(true));
    let address = socket.local_addr().unwrap();
    let ready = is_ready.clone();
    let plain = PlaintextHandler::new(&cluster.key, move || {
        if ready.load(Ordering::Relaxed) {
            Ok("ready\n".to_owned())
        } else {
            Err("no leader is known\n".to_owned())
        }
    });
    (Listener::new(socket, cluster.tls(), plain), address, is_ready)
}

async fn http(address: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("{request} HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn plaintext_serves_only_livez_readyz_and_trust() {
    let cluster = Cluster::new();
    let (_listener, address, is_ready) = open(&cluster).await;

    let certificate = cluster.key.certificates();
    let refusal = "this port requires TLS: use schedcli, an SDK or https://";
    for (request, status, text) in [
        ("GET /livez", 200, "alive\n"),
        ("GET /readyz", 200, "ready\n"),
        ("GET /trust", 200, certificate.as_str()),
        ("GET /metrics", 400, refusal),
        ("POST /livez", 400, refusal),
        ("GET /", 400, refusal),
    ] {
        let response = http(address, request).await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{request}: {response}");
        assert!(response.contains(text), "{request}: {response}");
    }
    assert!(!http(address, "HEAD /livez").await.contains("alive"));

    is_ready.store(false, Ordering::Relaxed);
    let response = http(address, "GET /readyz").await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.ends_with("no leader is known\n"),
        "{response}"
    );
}

/// Returns its request.
#[derive(Clone)]
struct Echo;

impl NamedService for Echo {
    const NAME: &'static str = "test.Echo";
}

impl Service<http::Request<Body>> for Echo {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            let echo = tower::service_fn(async |request: Request<String>| {
                Ok::<_, Status>(Response::new(request.into_inner()))
            });
            let mut server = tonic::server::Grpc::new(ProstCodec::<String, String>::default());
            Ok(server.unary(echo, request).await)
        })
    }
}

async fn call(channel: Channel, text: &str) -> Result<String, Status> {
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.map_err(|error| Status::from_error(error.into()))?;
    let path = http::uri::PathAndQuery::from_static("/test.Echo/Say");
    let codec = ProstCodec::<String, String>::default();
    let response = client.unary(Request::new(text.to_owned()), path, codec).await?;
    Ok(response.into_inner())
}

#[tokio::test]
async fn grpc_works_over_tls_and_plaintext_gets_tls_required_error() {
    let cluster = Cluster::new();
    let (listener, address, _) = open(&cluster).await;
    let incoming = stream::unfold(listener, async |mut listener| {
        let (connection, _) = listener.accept().await?;
        Some((Ok::<_, std::io::Error>(connection), listener))
    });
    let server = tokio::spawn(Server::builder().add_service(Echo).serve_with_incoming(incoming));

    let trusted = cluster.anchor();
    let endpoint = endpoint(&address.to_string(), trusted, None, TIMEOUT).unwrap();
    let channel = endpoint.connect_lazy();
    for text in ["one", "two"] {
        assert_eq!(call(channel.clone(), text).await.unwrap(), text);
    }

    let plain = Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy();
    for _ in 0..2 {
        let status = call(plain.clone(), "x").await.unwrap_err();
        assert_eq!(status.code(), Code::Unauthenticated);
        assert!(status.message().starts_with("this port requires TLS"), "{status}");
    }
    server.abort();
}

/// Waits until the server closes a connection.
async fn wait_until_closed(mut stream: TcpStream) {
    let mut rest = Vec::new();
    // A reset also ends it.
    let _ = stream.read_to_end(&mut rest).await;
}

// Time passes at once when all tasks wait.
#[tokio::test(start_paused = true)]
async fn silent_connections_are_closed() {
    let cluster = Cluster::new();
    let (_listener, address, _) = open(&cluster).await;
    for sent in [
        &[][..],
        &PARTIAL_CLIENT_HELLO,
        b"G",
        b"GET /livez HTTP/1.1\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    ] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(sent).await.unwrap();
        wait_until_closed(stream).await;
    }
}

/// Completes handshakes that the server does not accept yet.
async fn connect_clients(cluster: &Cluster, address: SocketAddr, count: usize) -> Vec<impl Send> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(Client::default().connect(address, cluster.anchor()).await.unwrap());
    }

    // The listener has read all that was sent before this request.
    assert!(http(address, "GET /livez").await.ends_with("alive\n"));
    clients
}

#[tokio::test]
async fn server_takes_many_connections_in_one_turn() {
    const CLIENTS: usize = 20;

    let cluster = Cluster::new();
    let (mut listener, address, _) = open(&cluster).await;
    let _clients = connect_clients(&cluster, address, CLIENTS).await;

    let taken = std::iter::from_fn(|| listener.accept().now_or_never()?).count();
    assert_eq!(taken, CLIENTS);
}

#[tokio::test]
async fn half_open_connections_do_not_block_other_clients() {
    // One after the other, because each needs 600 open files.
    assert_flood_evicts_only_own_connections().await;
    assert_no_eviction_within_limit().await;
    assert_waiting_connections_count_towards_limit().await;
}

async fn create_half_open_connections(address: SocketAddr) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for _ in 0..300 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&PARTIAL_CLIENT_HELLO).await.unwrap();
        streams.push(stream);
    }
    streams
}

async fn assert_no_eviction_within_limit() {
    let cluster = Cluster::new();
    let socket = listen().await;
    let address = socket.local_addr().unwrap();
    let plain = PlaintextHandler::new(&cluster.key, || Ok(String::new()));
    let mut listener = Listener::with_handshake_limit(400, socket, cluster.tls(), plain);
    let first = TcpStream::connect(address).await.unwrap();
    let _crowd = create_half_open_connections(address).await;
    // All before it are accepted by then.
    assert!(http(address, "GET /livez").await.ends_with("alive\n"));
    let trusted = Arc::new(cluster.anchor());
    Client::default().handshake(first, trusted).await.unwrap();
    assert!(listener.accept().await.is_some());
}

async fn assert_waiting_connections_count_towards_limit() {
    let cluster = Cluster::new();
    let socket = listen().await;
    let address = socket.local_addr().unwrap();
    let plain = PlaintextHandler::new(&cluster.key, || Ok(String::new()));
    let mut listener = Listener::with_handshake_limit(305, socket, cluster.tls(), plain);
    let _waiting = connect_clients(&cluster, address, 10).await;

    let oldest = TcpStream::connect(address).await.unwrap();
    let _crowd = create_half_open_connections(address).await;
    assert!(http(address, "GET /livez").await.ends_with("alive\n"));

    let trusted = Arc::new(cluster.anchor());
    assert!(Client::default().handshake(oldest, trusted).await.is_err());
    assert!(listener.accept().await.is_some());
}

async fn assert_flood_evicts_only_own_connections() {
    let cluster = Cluster::new();
    let (mut listener, address, _) = open(&cluster).await;
    let elsewhere = TcpSocket::new_v4().unwrap();
    elsewhere.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let elsewhere = elsewhere.connect(address).await.unwrap();

    let mut flood = create_half_open_connections(address).await;
    wait_until_closed(flood.remove(0)).await;
    let trusted = Arc::new(cluster.anchor());
    Client::default().handshake(elsewhere, trusted.clone()).await.unwrap();
    assert!(listener.accept().await.is_some());
    assert!(http(address, "GET /livez").await.ends_with("alive\n"));
    // Also from the address of the flood.
    Client::default().connect_with(address, trusted).await.unwrap();
    assert!(listener.accept().await.is_some());
}
