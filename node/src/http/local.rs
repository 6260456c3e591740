//! Calls of the node's own gRPC services, for requests that arrive over HTTP.
//!
//! The HTTP API and the pages of the dashboard make every call with the generated clients. Their transport is the node's own gate, so tokens,
//! fair queuing, leader forwarding, limits and errors are the same as for gRPC.

use crate::auth::origin::Connection;
use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, Response, header};
use axum::routing::future::RouteFuture;
use sched_proto::limits::MESSAGE_BYTES_MAX;
use sched_proto::metadata::TRACEPARENT;
use sched_proto::v1::access_client::AccessClient;
use sched_proto::v1::scheduler_client::SchedulerClient;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use tower::Service;

/// The node's own gRPC services, behind the gate.
#[derive(Clone)]
pub(crate) struct Local {
    services: Router,
}

impl Local {
    /// `services` are the gRPC services with the gate in front.
    pub(crate) fn new(services: Router) -> Self {
        Self { services }
    }

    /// Returns a client that calls with the rights of a request: those of the token in its `authorization` header. Without one, each call is
    /// refused as unauthenticated.
    pub(crate) fn scheduler(&self, parts: &Parts) -> SchedulerClient<Transport> {
        SchedulerClient::new(self.transport(parts)).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Returns the same for tokens, namespaces, secrets, cluster keys and the audit log.
    pub(crate) fn access(&self, parts: &Parts) -> AccessClient<Transport> {
        AccessClient::new(self.transport(parts)).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn transport(&self, parts: &Parts) -> Transport {
        Transport {
            services: self.services.clone(),
            authorization: parts.headers.get(header::AUTHORIZATION).cloned(),
            trace: parts.headers.get(TRACEPARENT).cloned(),
            connection: parts.extensions.get().cloned(),
        }
    }
}

/// Passes calls to the gate, as if they had arrived on the connection of the request.
#[derive(Clone)]
pub(crate) struct Transport {
    services: Router,
    authorization: Option<HeaderValue>,
    /// The trace to which the request belongs.
    trace: Option<HeaderValue>,
    /// For fair queuing, and for the address in the audit log.
    connection: Option<Arc<Connection>>,
}

impl Service<Request<tonic::body::Body>> for Transport {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = RouteFuture<Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<tonic::body::Body>) -> Self::Future {
        if let Some(authorization) = &self.authorization {
            request
                .headers_mut()
                .insert(header::AUTHORIZATION, authorization.clone());
        }
        if let Some(trace) = &self.trace {
            request.headers_mut().insert(TRACEPARENT, trace.clone());
        }
        if let Some(connection) = &self.connection {
            request.extensions_mut().insert(connection.clone());
        }
        self.services.call(request)
    }
}
