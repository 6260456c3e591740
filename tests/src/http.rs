//! Minimal HTTP/1.1 client, as used by probes and scrapers.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use sched_trust::{CLUSTER_TLS_SERVER_NAME, Fingerprint, Token, TrustAnchor};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{self, ClientConfig};

/// Timeout.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a request that may wait.
const CALL_LIMIT: Duration = Duration::from_secs(60);
/// Maximum response size.
const BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Sends a GET request without TLS, like a kubelet, and returns status and body.
///
/// # Errors
/// No connection, no response within 5 s, or an invalid response.
pub async fn get(address: &str, path: &str) -> Result<(u16, String)> {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let exchange = async { send(TcpStream::connect(address).await?, &request).await };
    await_response(&format!("{address}{path}"), exchange).await
}

/// Opens a TLS connection for HTTP/1.1 to a node of a cluster.
///
/// # Errors
/// No connection, or the server does not belong to the cluster.
pub async fn connect(address: &str, cluster: Fingerprint) -> std::io::Result<TlsStream<TcpStream>> {
    let config = config(cluster).map_err(std::io::Error::other)?;
    let name = ServerName::try_from(CLUSTER_TLS_SERVER_NAME).map_err(std::io::Error::other)?;
    let stream = TcpStream::connect(address).await?;
    // As curl and Prometheus do. Otherwise the request waits 40 ms for the delayed ACK of the
    // handshake's last message.
    stream.set_nodelay(true)?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

fn config(cluster: Fingerprint) -> Result<ClientConfig, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(Arc::new(sched_trust::crypto_provider()));
    let builder = builder.with_protocol_versions(&[&TLS13])?.dangerous();
    let builder = builder.with_custom_certificate_verifier(Arc::new(TrustAnchor::Cluster(cluster)));
    let mut config = builder.with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

/// Sends a request and returns everything that the server sends until it closes the connection.
///
/// # Errors
/// The connection breaks before an answer.
pub async fn send(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
) -> std::io::Result<Vec<u8>> {
    stream.write_all(request.as_bytes()).await?;
    // TLS keeps the end of a large request in its buffer if the socket is full, and reading does
    // not send it.
    stream.flush().await?;
    let mut answer = Vec::new();
    match stream.take(BYTES_MAX).read_to_end(&mut answer).await {
        // Some servers do not end the TLS session before they close the connection.
        Err(error) if error.kind() != ErrorKind::UnexpectedEof || answer.is_empty() => Err(error),
        _ => Ok(answer),
    }
}

/// A response.
#[derive(Clone, Debug)]
pub struct Response {
    /// Status code.
    pub status: u16,
    /// Headers in lower case, one per line.
    pub headers: String,
    /// Body.
    pub body: String,
}

impl Response {
    /// Returns a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut values = self.headers.lines().filter_map(|line| line.split_once(": "));
        values.find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Returns the body of a successful response.
    ///
    /// # Errors
    /// The status is another one, or the body is not JSON.
    pub fn json(&self) -> Result<serde_json::Value> {
        ensure!((200..300).contains(&self.status), "{} {}", self.status, self.body);
        serde_json::from_str(&self.body).with_context(|| self.body.clone())
    }
}

/// Sends a request of the HTTP API, and returns the response. `headers` have the form
/// `name: value`.
///
/// # Errors
/// No connection, or no response within a minute.
pub async fn call(
    address: &str,
    token: Option<&Token>,
    cluster: Fingerprint,
    (method, path): (&str, &str),
    headers: &[&str],
    body: &str,
) -> Result<Response> {
    let request = request(token, (method, path), headers, body);
    let exchange = async { send(connect(address, cluster).await?, &request).await };
    let answer = timeout(CALL_LIMIT, exchange).await;
    let answer =
        answer.with_context(|| format!("{method} {path}: no answer within {CALL_LIMIT:?}"))??;
    let text = String::from_utf8_lossy(&answer);
    let (status, body) = parse(&answer)?;
    let headers = text.split("\r\n\r\n").next().unwrap_or_default();
    let lower = |line: &str| match line.split_once(": ") {
        Some((name, value)) => format!("{}: {value}\n", name.to_ascii_lowercase()),
        None => String::new(),
    };
    Ok(Response { status, headers: headers.lines().map(lower).collect(), body })
}

/// Returns the text of a request. The host is the name that all nodes share, unless `headers` have
/// another one. In HTTP/1.0 the body of the response ends with the connection, so it needs no
/// decoding.
pub fn request(
    token: Option<&Token>,
    (method, path): (&str, &str),
    headers: &[&str],
    body: &str,
) -> String {
    let mut text = format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n", body.len());
    if !headers.iter().any(|header| header.starts_with("host:")) {
        text.push_str(&format!("Host: {CLUSTER_TLS_SERVER_NAME}\r\n"));
    }
    if let Some(token) = token {
        text.push_str(&format!("Authorization: Bearer {}\r\n", *token.to_text()));
    }
    for header in headers {
        text.push_str(&format!("{header}\r\n"));
    }
    format!("{text}\r\n{body}")
}

async fn await_response(
    what: &str,
    exchange: impl Future<Output = std::io::Result<Vec<u8>>>,
) -> Result<(u16, String)> {
    let answer = timeout(PROBE_TIMEOUT, exchange).await;
    let answer = answer.with_context(|| format!("{what}: no answer within {PROBE_TIMEOUT:?}"))?;
    parse(&answer.with_context(|| what.to_owned())?).with_context(|| what.to_owned())
}

/// Returns status and body of an HTTP response.
///
/// # Errors
/// It is not one.
pub fn parse(answer: &[u8]) -> Result<(u16, String)> {
    let text = String::from_utf8_lossy(answer);
    let (head, body) =
        text.split_once("\r\n\r\n").with_context(|| format!("not HTTP: {text:.100?}"))?;
    let status = head.split_whitespace().nth(1).and_then(|code| code.parse().ok());
    let status = status.with_context(|| format!("no status in {head:.100?}"))?;
    Ok((status, body.to_owned()))
}

/// An HTTP server on the loopback interface that records its requests.
#[derive(Debug)]
pub struct Server {
    /// Address, without a path.
    pub url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// Starts to listen. `respond` returns status and body for a request.
    ///
    /// # Errors
    /// There is no free port.
    pub async fn start(respond: fn(&str) -> (&'static str, String)) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let requests = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut bytes = vec![0; 16 * 1024];
                // The requests of the tests fit into one segment.
                let length = stream.read(&mut bytes).await.unwrap_or(0);
                let request = String::from_utf8_lossy(&bytes[..length]).into_owned();
                let (status, body) = respond(&request);
                kept.lock().push(request);
                let length = body.len();
                let answer = format!(
                    "HTTP/1.1 {status}\r\n\
                     Content-Length: {length}\r\n\
                     Connection: close\r\n\
                     \r\n\
                     {body}"
                );
                // The client may have disconnected.
                let _ = stream.write_all(answer.as_bytes()).await;
            }
        });
        Ok(Self { url, requests })
    }

    /// Returns all requests so far.
    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().clone()
    }
}
