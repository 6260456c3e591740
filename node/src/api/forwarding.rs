//! Admits client requests, and forwards them to the leader if this node is not the leader.
//!
//! To *admit* a request is to count it against the node's limit on requests in progress. A request
//! beyond that limit is rejected as overload. The caller is already authenticated at this point.
//!
//! A request is forwarded at most once. The forwarding node does not decode the request, and passes
//! on the caller's token. Every response names the leader, so that the client can call the leader
//! directly next time.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Request, Response};
use sched_core::api_method::{AnsweredBy, ApiMethod, ExpectedDuration};
use sched_proto::metadata::{CLIENT_ORIGIN_KEY, FORWARDED_FOR, LOCAL_READ};
use sched_proto::v1::FailureKind;
use sched_raft::{CommandOrigin, Leader, Role};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Body as _, BoxFuture};
use tower::ServiceExt;

use super::ApiContext;
use crate::auth::Caller;
use crate::auth::origin::{self, RequestSource};
use crate::status;

/// How long a request waits for an election. The client's deadline may be shorter.
const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Retry delay for requests rejected because of overload.
const RETRY_AFTER_MS: u64 = 250;

/// Whether the request of the method at `path` is a single message.
pub(crate) fn has_one_message(path: &str) -> bool {
    let method = path.rsplit('/').next().and_then(ApiMethod::from_name);
    method.is_none_or(|method| method.length() != ExpectedDuration::Stream)
}

/// Admits a request, then passes it to `service` or forwards it to the leader. The semaphore
/// `permits` limits the number of concurrent short requests across all services.
pub(crate) async fn dispatch(
    api: &ApiContext,
    permits: &Arc<Semaphore>,
    request: Request<Body>,
    service: impl FnOnce(Request<Body>) -> BoxFuture<Response<Body>, Infallible>,
) -> Result<Response<Body>, Status> {
    api.counters.requests.add(1);
    let extensions = request.extensions();
    let (Some(method), Some(caller)) = (extensions.get::<ApiMethod>(), extensions.get::<Caller>())
    else {
        return Err(status::internal_error("a request that has not passed the authenticator"));
    };

    let source = RequestSource::from_request(request.headers(), request.extensions().get());
    let token_connection = api.auth.token_connections.shared_connection_for_caller(caller);
    let source = source.with_token_connection(token_connection);
    let origin = source.origin();

    // Only `Short` and `Slow` requests take a permit here. `Long` requests are limited by the node
    // that handles them.
    let _permit = match method.length() {
        ExpectedDuration::Short | ExpectedDuration::Slow => match source.admit(permits) {
            Ok(permit) => Some(permit),
            Err(message) => {
                api.counters.overloaded.add(1);
                return Err(status::overloaded(message, RETRY_AFTER_MS));
            }
        },
        ExpectedDuration::Long | ExpectedDuration::Stream => None,
    };

    let remote_leader = match answered_by(*method, request.headers()) {
        AnsweredBy::AnyNode => None,
        AnsweredBy::Leader if api.is_leading() => None,
        // Box the futures of rarely used steps. This function's own future is copied several times
        // for every request, so it should stay small.
        AnsweredBy::Leader => {
            let is_forwarded = request.headers().contains_key(FORWARDED_FOR);
            Box::pin(find_leader(api, is_forwarded)).await?
        }
    };

    match remote_leader {
        None => origin::with_origin(origin, service(request)).await.map_err(|never| match never {}),
        // While this node leads, its HTTP API passes some messages beside an empty body, without
        // encoding them (`Unencoded`). If it has just lost the lead, such a request cannot be
        // forwarded, so the caller must try again.
        Some(leader) if request.body().is_end_stream() => {
            Err(status::not_leader(Some(&leader.client_address)))
        }
        Some(leader) => Box::pin(forward(api, request, leader, origin)).await,
    }
}

/// Returns which node answers a request. For some reads, a header can ask for a local reply.
fn answered_by(method: ApiMethod, headers: &HeaderMap) -> AnsweredBy {
    let can_be_local =
        matches!(method, ApiMethod::GetRun | ApiMethod::ListRuns | ApiMethod::Workers);
    if can_be_local && headers.contains_key(LOCAL_READ) {
        AnsweredBy::AnyNode
    } else {
        method.answered_by()
    }
}

/// Returns the leader to forward the request to, or `None` if this node leads. If an election is in
/// progress, waits for it to end.
async fn find_leader(api: &ApiContext, is_forwarded: bool) -> Result<Option<Leader>, Status> {
    let this_node = api.replica.node();
    // Keep waiting if this node has won an election and is still applying entries. It will lead
    // soon.
    let is_decided = |role: &Role| {
        role.leading || role.leader.as_ref().is_some_and(|leader| leader.node != this_node)
    };

    let mut roles = api.replica.watch_role();
    let election = timeout(ELECTION_WAIT_TIMEOUT, roles.wait_for(is_decided)).await;
    let role = match election {
        Ok(Ok(role)) => role.clone(),
        Ok(Err(_)) => return Err(status::node_stopping()),
        Err(_) => {
            let text =
                "no leader is known: the cluster has no quorum, or an election is in progress";
            return Err(status::failure(FailureKind::NoQuorum, text));
        }
    };

    if role.leading {
        return Ok(None);
    }
    if is_forwarded {
        let address = role.leader.as_ref().map(|leader| leader.client_address.as_str());
        return Err(status::not_leader(address));
    }
    Ok(role.leader)
}

/// Sends a request to the leader and returns its response. Gives up when another node takes over.
async fn forward(
    api: &ApiContext,
    mut request: Request<Body>,
    leader: Leader,
    origin: CommandOrigin,
) -> Result<Response<Body>, Status> {
    api.counters.forwarded.add(1);
    let outcome_unknown = |text: String| status::failure(FailureKind::OutcomeUnknown, text);

    let address = leader.client_address;
    let channel = match request.extensions().get::<ApiMethod>() {
        // A worker's stream is long-lived, so it gets its own connection. The shared connection
        // allows only a limited number of streams.
        Some(ApiMethod::Connect) => api.channels.connect_dedicated(&address),
        Some(ApiMethod::Poll) => api.channels.get_for_poll(&address),
        _ => api.channels.get(&address),
    };
    let Some(channel) = channel else {
        let text = format!("the leader's address {address:?} cannot be dialled");
        return Err(outcome_unknown(text));
    };

    let term = api.replica.watch_role().borrow().term;
    let mark = format!("{},{term}", api.replica.node());
    if let Ok(mark) = HeaderValue::try_from(mark) {
        request.headers_mut().insert(FORWARDED_FOR, mark);
    }
    request.headers_mut().insert(CLIENT_ORIGIN_KEY, origin.0.into());

    let response = channel.oneshot(request);
    tokio::select! {
        response = response => response.map_err(|error| {
            outcome_unknown(format!("the leader at {address} did not answer: {}", error.message()))
        }),
        () = wait_for_other_leader(api.replica.watch_role(), &address) => {
            Err(outcome_unknown(format!("the leader at {address} was deposed before it answered")))
        }
    }
}

/// Waits until a node other than the one at `address` becomes the leader. If the roles are no
/// longer reported, it never returns, so that [`forward`] goes on waiting for the response.
async fn wait_for_other_leader(mut roles: watch::Receiver<Role>, address: &str) {
    let has_other_leader =
        |role: &Role| role.leader.as_ref().is_some_and(|leader| leader.client_address != address);
    if roles.wait_for(has_other_leader).await.is_err() {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_streams_have_several_messages() {
        for (method, expected) in [
            ("/sched.worker.v1.WorkerGateway/Connect", false),
            ("/sched.v1.Scheduler/Submit", true),
            ("/sched.v1.Scheduler/Logs", true),
            ("/sched.v1.Scheduler/Unknown", true),
            ("/metrics", true),
        ] {
            assert_eq!(has_one_message(method), expected, "{method}");
        }
    }
}
