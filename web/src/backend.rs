//! The interface through which the HTTP API and the dashboard reach their node.
//!
//! The node implements [`Backend`], so this crate does not depend on the node's crate. The trait
//! gives no access to the tables. Instead, [`InProcessTransport`] sends ordinary gRPC requests
//! without a network, so HTTP requests pass the same checks as all other clients.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, Request, Response, Uri, header};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use sched_core::Timestamp;
use sched_core::access::{Access, Principal};
use sched_core::api_method::ApiMethod;
use sched_core::schedule::Zones;
use sched_proto::metadata::TRACEPARENT;
use sched_proto::rpc::{Rpc, Stub, UnaryRpc};
use sched_trust::{Fingerprint, Token};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tonic::body::Body;
use tonic::{Status, Streaming};
use tower::Service;

use crate::error::HttpError;

/// Maximum memory for one request body and the values parsed from it.
pub(crate) const BODY_MEMORY_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The node that serves HTTP. This crate accesses the node's state only through gRPC methods, so
/// HTTP requests get the same authentication, limits and leader forwarding as gRPC clients.
#[tonic::async_trait]
pub trait Backend: Send + Sync {
    /// Serves a gRPC request as if it had arrived on the client port.
    async fn call(&self, request: Request<Body>) -> Response<Body>;

    /// Whether a request for this method may have its message in an [`Unencoded`] extension
    /// instead of its body. The reply then has one too.
    fn takes_unencoded(&self, method: ApiMethod) -> bool;

    /// Authenticates the caller of a request before its body is read. If the request changes state,
    /// the caller needs permission for all `api_methods`, and the request counts against the
    /// token's rate limit.
    async fn authenticate(
        &self,
        request: &Parts,
        api_methods: &[ApiMethod],
    ) -> Result<Access, Status>;

    /// Waits until a caller's token has expired or was revoked.
    async fn wait_for_token_end(&self, caller: Principal);

    /// Waits until the node begins to stop.
    async fn wait_for_shutdown(&self);

    /// Brings the node's tables up to date. Returns whether a quorum has confirmed that they are
    /// current.
    async fn sync_with_quorum(&self) -> bool;

    /// Returns a stream that yields an item whenever the cluster's state or its leader changes.
    fn subscribe_to_changes(&self) -> BoxStream<'static, ()>;

    /// Runs blocking work on another thread, with fair queuing among callers. Fails if the work
    /// panics.
    async fn run_blocking(
        &self,
        caller: Principal,
        work: Box<dyn FnOnce() + Send>,
    ) -> Result<(), Status>;

    /// Reserves memory until the permit is dropped. Fails if other requests have already reserved
    /// too much memory.
    fn reserve_memory(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status>;

    /// Returns the leader's client address, if the node knows it.
    fn leader_address(&self) -> Option<String>;

    /// Returns the time of the node's clock.
    fn now(&self) -> Timestamp;

    /// Returns the node's time zone data.
    fn time_zones(&self) -> Arc<dyn Zones + Send + Sync>;

    /// Returns the fingerprint of the cluster key, which is needed to create new tokens.
    fn fingerprint(&self) -> Fingerprint;

    /// Returns the public URL of the dashboard; empty if none is configured.
    fn public_url(&self) -> &str;

    /// Returns the service that signs people on with identity providers.
    fn sign_on(&self) -> &dyn SignOn;
}

/// A message that stays in this process, and so needs no encoding. Its request passes the same
/// checks as any other.
#[derive(Clone)]
pub struct Unencoded<T>(pub T);

/// The purpose for which a person signs on with an identity provider.
#[derive(PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SignOnGoal {
    /// The person wants a dashboard session. The string names the page to open after the sign-on.
    Page(String),
    /// The person wants a one-time token for `schedcli login`.
    CommandLine,
}

/// The steps of a sign-on. They are not gRPC methods, because the person has no token yet.
#[tonic::async_trait]
pub trait SignOn: Send + Sync {
    /// Returns the names of the identity providers.
    fn providers(&self) -> Vec<String>;

    /// Returns the URL of the provider's login page, and a ticket that the browser must bring back
    /// to `redirect_url`.
    async fn begin(
        &self,
        request: &Parts,
        provider: &str,
        redirect_url: String,
        goal: SignOnGoal,
    ) -> Result<(String, String), Status>;

    /// Completes a sign-on by exchanging the ticket from `begin` for an access token. `answer`
    /// holds what the identity provider sent back: the `state` parameter, and either a `code` or an
    /// error.
    async fn finish(
        &self,
        request: &Parts,
        provider: &str,
        ticket: &str,
        answer: (&str, Result<&str, String>),
    ) -> Result<(Token, SignOnGoal), Status>;

    /// Returns the address at which `schedcli` reaches the node.
    fn client_address(&self) -> &str;
}

/// Runs expensive work, such as parsing a large body, on another thread, and returns its result.
pub(crate) async fn run_blocking_with_result<T: Send + 'static>(
    node: &dyn Backend,
    caller: Principal,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, HttpError> {
    let (sender, receiver) = oneshot::channel();
    let work_and_send = move || {
        let _ = sender.send(work());
    };

    node.run_blocking(caller, Box::new(work_and_send)).await?;
    receiver.await.map_err(|_| HttpError::internal("the work has no result"))
}

/// Passes gRPC requests to the node that runs in this process. Each of them carries the token,
/// trace and connection details of the original HTTP request.
#[derive(Clone)]
pub(crate) struct InProcessTransport {
    pub(crate) node: Arc<dyn Backend>,
    headers: HeaderMap,
    extensions: Extensions,
}

impl InProcessTransport {
    pub(crate) fn new(node: &Arc<dyn Backend>, request: &Parts) -> Self {
        let headers = request
            .headers
            .iter()
            .filter(|&(name, _)| name == header::AUTHORIZATION || name == TRACEPARENT)
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        Self { node: node.clone(), headers, extensions: request.extensions.clone() }
    }

    /// Sends a request, and returns its stream of replies.
    pub(crate) async fn stream<R: Rpc>(self, message: R) -> Result<Streaming<R::Reply>, HttpError> {
        let response = Stub::new(self).stream(tonic::Request::new(message)).await?;
        Ok(response.into_inner())
    }

    /// Sends a request, and returns its reply.
    pub(crate) async fn unary<R: UnaryRpc>(self, message: R) -> Result<R::Reply, HttpError> {
        if !self.node.takes_unencoded(R::METHOD) {
            let response = Stub::new(self).unary(tonic::Request::new(message)).await?;
            return Ok(response.into_inner());
        }

        // Skip the encoding: the message and its reply travel in extensions.
        let mut request = Request::new(Body::empty());
        *request.uri_mut() = Uri::from_static(R::PATH);
        *request.headers_mut() = self.headers;
        *request.extensions_mut() = self.extensions;
        request.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
        request.extensions_mut().insert(Unencoded(message));

        let mut response = self.node.call(request).await;
        match response.extensions_mut().remove() {
            Some(Unencoded(reply)) => Ok(reply),
            None => {
                let status = Status::from_header_map(response.headers())
                    .unwrap_or_else(|| Status::internal("no reply"));
                Err(status.into())
            }
        }
    }
}

impl Service<Request<Body>> for InProcessTransport {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let Self { node, headers, extensions } = self.clone();
        request.headers_mut().extend(headers);
        request.extensions_mut().extend(extensions);
        Box::pin(async move { Ok(node.call(request).await) })
    }
}
