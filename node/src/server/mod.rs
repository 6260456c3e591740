//! The client port: gRPC for clients and workers, and `/livez`, `/readyz` and `/metrics` over HTTP.
//! Everything is served over TLS. Only the health checks and the cluster's certificate are also
//! available without TLS.
//!
//! The same port also serves the HTTP API and the dashboard, so operators have only one port to
//! open and secure. This layer limits connections and request bodies before a caller is known.
//! Tokens are checked in `auth`, and requests are handled in `api`.

mod body_limits;
mod connections;
mod health;
mod sign_on;
mod web;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::Router;
use body_limits::{LimitedBody, MemoryBudget};
pub(crate) use health::plaintext_responder;
use http::{HeaderValue, Request, Response, Version, header};
use http_body_util::BodyExt;
use sched_trust::Listener;
use sched_web::Backend;
use tonic::body::Body;
use tonic::transport::Server;
use tower::{ServiceExt, service_fn};

use crate::api::{ApiContext, AuthMode, GrpcServices, Service, has_one_message};
use crate::auth;
use crate::auth::cross_site::{self, AllowedHosts};
use crate::auth::origin::{Connection, RequestGuard};

/// HTTP/2 window, large enough for a whole batch.
const WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// Maximum number of requests in progress per connection.
const STREAMS_MAX: u32 = 1024;
/// Interval between HTTP/2 keepalive pings. A dead connection is closed after this interval plus
/// `KEEPALIVE_TIMEOUT`.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request's metadata.
const HEADER_BYTES_MAX: u32 = 32 * 1024;

/// Everything that the client port serves.
struct ClientPort {
    hosts: AllowedHosts,
    memory: Arc<MemoryBudget>,
    grpc: Arc<GrpcServices>,
    /// Health checks, metrics, the HTTP API and the dashboard.
    web: Router,
}

impl ClientPort {
    /// Runs the checks that apply to every request, then passes the request to its handler.
    async fn handle(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, Infallible> {
        let connection = request.extensions().get::<Arc<Connection>>().cloned();
        let in_progress = connection.map(RequestGuard::new);

        let (parts, body) = request.into_parts();
        let body = if cross_site::is_grpc(&parts.headers) {
            let is_single = has_one_message(parts.uri.path());
            LimitedBody::new(body, is_single, self.memory.clone())
        } else {
            LimitedBody::new_non_grpc(body, self.memory.clone())
        };
        let version = parts.version;
        let is_read = body.fully_read_flag();

        let mut response = if let Some(rejection) = self.hosts.rejection_response(&parts) {
            rejection.map(Body::new)
        } else if let Some(service) = Service::from_path(parts.uri.path()) {
            let request = Request::from_parts(parts, Body::new(body));
            self.grpc.handle(service, request).await
        } else {
            let request = Request::from_parts(parts, body);
            self.web.clone().oneshot(request).await?.map(Body::new)
        };

        if version < Version::HTTP_2 && !is_read.load(Ordering::Acquire) {
            // Tell the client that the connection will close. The server closes an HTTP/1
            // connection if the body was not fully read, because the unread bytes block the next
            // request. Without this header, the client might send another request, which would
            // fail.
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }

        // Keep the request counted until the response is complete.
        Ok(response.map(|body| attach_guard(body, in_progress)))
    }
}

/// Returns a body that holds `guard` until the body is dropped.
fn attach_guard(body: Body, guard: Option<RequestGuard>) -> Body {
    Body::new(body.map_frame(move |frame| {
        // Mentioning the guard moves it into the closure, which lives as long as the body.
        let _ = &guard;
        frame
    }))
}

/// Serves the client port until `stop`, then finishes the requests in progress.
pub(crate) async fn serve(
    api: Arc<ApiContext>,
    listener: Listener,
    stop: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let shared = api.shared.clone();
    let grpc = GrpcServices::new(&api, AuthMode::WithToken);

    // The dashboard and the HTTP API need no authenticator of their own, because their requests go
    // through the gRPC authenticator.
    let node: Arc<dyn Backend> = Arc::new(web::WebBackend {
        sign_on: sign_on::SignOnService::new(api.clone(), grpc.clone()),
        api: api.clone(),
        grpc: grpc.clone(),
    });
    let web = auth::require_authentication(&api.auth, health::router(api.clone()))
        .merge(sched_web::routes(&node))
        .fallback(health::unknown_path)
        // `with_state` prepares the routes once. Without it, they would be prepared again for every
        // request.
        .with_state(());

    let port = Arc::new(ClientPort {
        hosts: AllowedHosts::new(&shared.config),
        memory: MemoryBudget::new(body_limits::MEMORY_BYTES_MAX),
        grpc,
        web,
    });
    // Box the future right away, because the server moves it several times and a box is cheap to
    // move.
    let service = service_fn(move |request| Box::pin(port.clone().handle(request)));

    Server::builder()
        .accept_http1(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(4 * WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .serve_with_incoming_shutdown(service, connections::accept(listener, shared), stop)
        .await
}
