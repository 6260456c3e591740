//! Serves health checks and the cluster's certificate to clients that do not use TLS. Any other
//! request gets an error that says to use TLS.
//!
//! These requests must work without TLS, because health probes often cannot verify a certificate,
//! and a new client does not have the cluster's certificate yet. Nothing that needs authentication
//! is served here.

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;

use arc_swap::ArcSwap;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use tokio::net::TcpStream;
use tonic::Status;
use tonic::body::Body;

use crate::ClusterKey;

/// Response to every plaintext request other than `/livez`, `/readyz` and `/trust`.
const TLS_REQUIRED_MESSAGE: &str =
    "this port requires TLS: use schedcli, an SDK or https://; GET /trust returns the certificate";

/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// Returns the response body of a probe: in `Ok` if it passes, and in `Err` otherwise.
type Probe = Arc<dyn Fn() -> Result<String, String> + Send + Sync>;

/// The three paths that are served without TLS. They need no authentication and reveal nothing
/// secret.
///
/// | path | response |
/// |---|---|
/// | `/livez` | 200 or 503, with the reason |
/// | `/readyz` | 200 or 503, with the reason |
/// | `/trust` | the cluster's certificate, which clients compare with their trusted fingerprint |
///
/// Clones of this handler share the certificate.
#[derive(Clone)]
pub struct PlaintextHandler {
    certificates: Arc<ArcSwap<String>>,
    alive: Probe,
    ready: Probe,
}

impl PlaintextHandler {
    /// Creates the handler for a cluster. `ready` returns the response body for `/readyz`: in `Ok`
    /// if the node is ready, and in `Err` otherwise.
    pub fn new(
        cluster: &ClusterKey,
        ready: impl Fn() -> Result<String, String> + Send + Sync + 'static,
    ) -> Self {
        Self {
            certificates: Arc::new(ArcSwap::from_pointee(cluster.certificates())),
            alive: Arc::new(|| Ok("alive\n".to_owned())),
            ready: Arc::new(ready),
        }
    }

    /// Lets `alive` decide the response to `/livez`, which otherwise passes while the process runs.
    #[must_use]
    pub fn with_liveness(
        self,
        alive: impl Fn() -> Result<String, String> + Send + Sync + 'static,
    ) -> Self {
        Self { alive: Arc::new(alive), ..self }
    }

    /// Replaces the certificate that `/trust` serves. Call this after the cluster key has changed.
    pub fn replace_certificate(&self, cluster: &ClusterKey) {
        self.certificates.store(Arc::new(cluster.certificates()));
    }

    /// Serves a connection until the client closes it. The caller must apply a timeout.
    pub(crate) async fn serve(
        &self,
        stream: TcpStream,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let service = service_fn(|request| {
            let response = self.respond(&request);
            async move { Ok::<_, Infallible>(response) }
        });

        let mut server = auto::Builder::new(TokioExecutor::new());
        server.http1().keep_alive(false).max_buf_size(HEADER_BYTES_MAX as usize);
        server.http2().max_header_list_size(HEADER_BYTES_MAX);

        server.serve_connection(TokioIo::new(stream), service).await
    }

    fn respond<B>(&self, request: &Request<B>) -> Response<Body> {
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let (status, text) = match request.uri().path() {
            "/livez" if is_read => run_probe(&self.alive),
            "/readyz" if is_read => run_probe(&self.ready),
            "/trust" if is_read => (StatusCode::OK, self.certificates.load().to_string()),
            _ => return tls_required_response(request),
        };
        plain_text_response(status, Body::new(text))
    }
}

fn run_probe(probe: &Probe) -> (StatusCode, String) {
    match probe() {
        Ok(text) => (StatusCode::OK, text),
        Err(text) => (StatusCode::SERVICE_UNAVAILABLE, text),
    }
}

/// Returns the response that tells a client to use TLS, as a gRPC status or as plain text.
fn tls_required_response<B>(request: &Request<B>) -> Response<Body> {
    if is_grpc(request) {
        return Status::unauthenticated(TLS_REQUIRED_MESSAGE).into_http();
    }

    let text = format!("{TLS_REQUIRED_MESSAGE}\n");
    plain_text_response(StatusCode::BAD_REQUEST, Body::new(text))
}

/// Returns a response whose body is declared as plain text in UTF-8.
pub fn plain_text_response<B>(status: StatusCode, body: B) -> Response<B> {
    let mut response = Response::new(body);
    *response.status_mut() = status;

    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// Whether a gRPC client sent the request. Such a client needs a gRPC status, because it would
/// report a plain HTTP response as a broken connection.
fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}
