//! TLS for fake nodes, with the key of a cluster that exists only in this process.

use std::io;
use std::sync::LazyLock;

use futures::Stream;
use sched_trust::{ClusterKey, Credentials, Listener, NodeKey, PlaintextHandler, ServerTls, Token};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tonic::transport::server::Connected;

static CLUSTER_KEY: LazyLock<ClusterKey> =
    LazyLock::new(|| ClusterKey::generate().expect("random numbers"));

static TLS: LazyLock<ServerTls> = LazyLock::new(|| {
    let node = NodeKey::generate().expect("random numbers");
    let certificate =
        CLUSTER_KEY.issue_node_certificate(&node, 1).expect("a certificate of the fake cluster");
    ServerTls::new(&certificate).expect("a certificate for TLS")
});

/// Returns the key of the fake clusters.
pub fn cluster_key() -> &'static ClusterKey {
    &CLUSTER_KEY
}

/// Returns the admin token of the fake clusters.
pub fn admin_token() -> Token {
    CLUSTER_KEY.admin_token()
}

/// Returns the credentials of an admin of the fake clusters.
pub fn credentials() -> Credentials {
    admin_token().into()
}

/// Accepts TLS connections on `listener`, and returns them as a stream for tonic's
/// `serve_with_incoming`. Needs a tokio runtime.
pub fn accept_tls_connections(
    listener: TcpListener,
) -> impl Stream<
    Item = Result<impl AsyncRead + AsyncWrite + Connected + Send + Unpin + 'static, io::Error>,
> + Send {
    let plain = PlaintextHandler::new(&CLUSTER_KEY, || Ok("ready\n".to_owned()));
    let listener = Listener::new(listener, TLS.clone(), plain);

    futures::stream::unfold(listener, |mut listener| async move {
        let (connection, _) = listener.accept().await?;
        Some((io::Result::Ok(connection), listener))
    })
}
