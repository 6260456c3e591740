//! The gRPC services, and the steps that each request passes through: authentication, leader
//! forwarding, and the service itself.
//!
//! After authentication, [`GrpcServices::handle`] picks one of three ways:
//!
//! * A worker's stream is answered here, with a redirect if this node does not lead.
//! * A worker that cannot reach the leader itself asks for a *relay*. This node then passes its
//!   stream on to the leader, up to a limit on such streams.
//! * Any other request, including a stream that another node relays, goes through `forwarding.rs`,
//!   which decides whether this node or the leader answers.
//!
//! These steps are plain function calls. If they were router layers, each layer would clone and box
//! the inner services and futures on every request.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use http::{HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use sched_core::api_method::ApiMethod;
use sched_proto::limits::{MESSAGE_BYTES_MAX, REPLY_BYTES_MAX};
use sched_proto::metadata::{FORWARDED_FOR, LEADER_ADDRESS_KEY, WORKER_RELAY_KEY};
use sched_proto::rpc::Rpc;
use sched_proto::v1::access_server::{self, AccessServer};
use sched_proto::v1::maintenance_server::{self, MaintenanceServer};
use sched_proto::v1::scheduler_server::{self, Scheduler as _, SchedulerServer};
use sched_proto::worker::worker_gateway_server::{self, WorkerGateway as _, WorkerGatewayServer};
use sched_web::Unencoded;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tower::Service as _;

use super::service::{Handlers, RpcResult};
use super::{ApiContext, forwarding};
use crate::auth;
use crate::shared::shares::Pool;

/// Maximum size of a message to or from a worker. It must fit a batch of results with their output
/// tails.
const WORKER_MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Retry delay for a worker whose stream is rejected because this node already relays too many
/// streams to the leader.
const RELAY_RETRY_AFTER_MS: u64 = 1000;

type Handler<R> = fn(
    &Handlers,
    tonic::Request<R>,
) -> futures::future::BoxFuture<'_, RpcResult<<R as Rpc>::Reply>>;

/// A gRPC service of the client port.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Service {
    Scheduler,
    Access,
    Maintenance,
    Workers,
}

impl Service {
    /// Returns the service that a path names.
    pub(crate) fn from_path(path: &str) -> Option<Self> {
        let (name, _method) = path.strip_prefix('/')?.split_once('/')?;
        match name {
            scheduler_server::SERVICE_NAME => Some(Self::Scheduler),
            access_server::SERVICE_NAME => Some(Self::Access),
            maintenance_server::SERVICE_NAME => Some(Self::Maintenance),
            worker_gateway_server::SERVICE_NAME => Some(Self::Workers),
            _ => None,
        }
    }
}

/// How the callers of a service are authenticated.
#[derive(Clone, Copy)]
pub(crate) enum AuthMode {
    /// Each request is authenticated by its token.
    WithToken,
    /// Only this process can call the service, and its requests have admin rights.
    WithinProcess,
}

/// The services for clients and workers.
pub(crate) struct GrpcServices {
    api: Arc<ApiContext>,
    callers: AuthMode,

    /// Limits the number of concurrent short requests across all services.
    short: Arc<Semaphore>,
    /// Limits the number of worker streams that this node relays to the leader. Each stream uses a
    /// connection on both nodes.
    relays: Arc<Semaphore>,

    handlers: Arc<Handlers>,
    scheduler: SchedulerServer<Handlers>,
    access: AccessServer<Handlers>,
    maintenance: MaintenanceServer<Handlers>,
    workers: WorkerGatewayServer<Handlers>,
}

impl GrpcServices {
    pub(crate) fn new(api: &Arc<ApiContext>, callers: AuthMode) -> Arc<Self> {
        let long = Pool::new(api.config.requests_max as usize);
        let handlers =
            Arc::new(Handlers { api: api.clone(), long, backups: Arc::new(Semaphore::new(1)) });

        Arc::new(Self {
            api: api.clone(),
            callers,
            short: Arc::new(Semaphore::new(api.config.requests_max as usize)),
            relays: Arc::new(Semaphore::new(api.config.connections_max.div_ceil(4) as usize)),
            handlers: handlers.clone(),
            scheduler: SchedulerServer::from_arc(handlers.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(REPLY_BYTES_MAX),
            access: AccessServer::from_arc(handlers.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX)
                .max_encoding_message_size(MESSAGE_BYTES_MAX),
            maintenance: MaintenanceServer::from_arc(handlers.clone()),
            workers: WorkerGatewayServer::from_arc(handlers)
                .max_decoding_message_size(WORKER_MESSAGE_BYTES_MAX)
                .max_encoding_message_size(WORKER_MESSAGE_BYTES_MAX),
        })
    }

    /// Authenticates a request, and answers it here or forwards it to the leader.
    pub(crate) async fn handle(
        &self,
        service: Service,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let serve = |request: Request<Body>| async move {
            let is_stream = request.extensions().get() == Some(&ApiMethod::Connect);
            let headers = request.headers();
            if is_stream && !headers.contains_key(WORKER_RELAY_KEY) {
                // The worker did not ask to be relayed to the leader, so this node answers the
                // stream itself, with a redirect if necessary.
                self.call(service, request).await.unwrap_or_else(|never| match never {})
            } else if is_stream && !headers.contains_key(FORWARDED_FOR) {
                Box::pin(self.relay(request)).await
            } else {
                self.answer_or_forward(service, request).await
            }
        };

        match self.callers {
            AuthMode::WithToken => auth::authenticate_request(&self.api.auth, request, serve).await,
            AuthMode::WithinProcess => {
                match auth::attach_internal_admin_caller(&self.api, &mut request) {
                    Ok(()) => Box::pin(serve(request)).await,
                    Err(status) => status.into_http(),
                }
            }
        }
    }

    /// Passes a request to the service, or to the leader if the leader must answer it. The response
    /// names the leader.
    async fn answer_or_forward(&self, service: Service, request: Request<Body>) -> Response<Body> {
        let serve_here = |request: Request<Body>| self.call(service, request);
        let routed = forwarding::dispatch(&self.api, &self.short, request, serve_here).await;
        let mut response = routed.unwrap_or_else(Status::into_http);

        if let Some(leader) = self.api.leader_address()
            && let Ok(value) = HeaderValue::try_from(leader)
        {
            response.headers_mut().insert(LEADER_ADDRESS_KEY, value);
        }
        response
    }

    /// Forwards a worker's stream to the leader. The stream counts against this node's limit on
    /// forwarded streams until the leader's response ends.
    async fn relay(&self, request: Request<Body>) -> Response<Body> {
        let Ok(permit) = self.relays.clone().try_acquire_owned() else {
            let message = "this node passes on too many workers; let them reach the leader, or \
                           raise connections_max";
            return crate::status::overloaded(message, RELAY_RETRY_AFTER_MS).into_http();
        };

        // The closure owns the permit, and the response body owns the closure.
        let hold_permit = move |frame| {
            let _held = &permit;
            frame
        };
        let response = self.answer_or_forward(Service::Workers, request).await;
        response.map(|body| Body::new(body.map_frame(hold_permit)))
    }

    /// Passes a request to a service. There is no `poll_ready`, because the generated services are
    /// always ready.
    fn call(
        &self,
        service: Service,
        mut request: Request<Body>,
    ) -> BoxFuture<Response<Body>, Infallible> {
        // This node's own HTTP API can hand over the messages of these four methods as they are,
        // which saves encoding and decoding them. `call_unencoded` leaves any other request
        // untouched.
        let unencoded = self
            .call_unencoded(&mut request, |handlers, request| handlers.poll(request))
            .or_else(|| {
                self.call_unencoded(&mut request, |handlers, request| handlers.enqueue(request))
            })
            .or_else(|| {
                self.call_unencoded(&mut request, |handlers, request| {
                    handlers.finish_steps(request)
                })
            })
            .or_else(|| {
                self.call_unencoded(&mut request, |handlers, request| handlers.write_step(request))
            });
        if let Some(response) = unencoded {
            return response;
        }

        match service {
            Service::Scheduler => self.scheduler.clone().call(request),
            Service::Access => self.access.clone().call(request),
            Service::Maintenance => self.maintenance.clone().call(request),
            Service::Workers => self.workers.clone().call(request),
        }
    }

    /// Takes the request and calls `handler`, if the request has an [`Unencoded`] message of the
    /// handler's type.
    fn call_unencoded<R: Rpc>(
        &self,
        request: &mut Request<Body>,
        handler: Handler<R>,
    ) -> Option<BoxFuture<Response<Body>, Infallible>> {
        let Unencoded(message) = request.extensions_mut().remove()?;
        let request = std::mem::take(request).map(|_| message);
        let handlers = self.handlers.clone();

        Some(Box::pin(async move {
            match handler(&handlers, tonic::Request::from_http(request)).await {
                Ok(reply) => {
                    let mut response: Response<Body> = Response::default();
                    response.extensions_mut().insert(Unencoded(reply.into_inner()));
                    Ok(response)
                }
                Err(status) => Ok(status.into_http()),
            }
        }))
    }

    /// Passes a gRPC request to the service that its path names. The request can come from the
    /// network, or from this node's own HTTP API or dashboard.
    pub(crate) async fn route(&self, request: Request<Body>) -> Response<Body> {
        match Service::from_path(request.uri().path()) {
            Some(service) => self.handle(service, request).await,
            None => {
                let message = format!("unknown method {}", request.uri().path());
                Status::unimplemented(message).into_http()
            }
        }
    }

    /// Returns the services as a router.
    pub(crate) fn into_router(self: Arc<Self>) -> Router {
        Router::new().fallback(move |request: axum::extract::Request| async move {
            self.route(request.map(Body::new)).await
        })
    }
}
