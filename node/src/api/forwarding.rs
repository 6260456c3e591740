//! Admits client calls, and forwards them to the leader if this node is not the leader.
//!
//! A call is forwarded at most once. The forwarding node does not decode the call, and passes on
//! the caller's token. Every response names the leader, so that the client can call the leader
//! directly next time.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response};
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

/// How long a call waits for an election. The client's deadline may be shorter.
const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Retry delay for calls rejected because of overload.
const RETRY_AFTER_MS: u64 = 250;

/// Whether the request of a call is a single message.
pub(crate) fn has_one_message(path: &str) -> bool {
    let method = path.rsplit('/').next().and_then(ApiMethod::from_name);
    method.is_none_or(|method| method.length() != ExpectedDuration::Stream)
}

/// Admits a call, then passes it to `service` or forwards it to the leader. The semaphore `calls`
/// limits the number of concurrent short calls across all services.
pub(crate) async fn dispatch(
    api: &ApiContext,
    calls: &Arc<Semaphore>,
    request: Request<Body>,
    service: impl FnOnce(Request<Body>) -> BoxFuture<Response<Body>, Infallible>,
) -> Result<Response<Body>, Status> {
    api.counters.requests.add(1);
    let extensions = request.extensions();
    let (Some(call), Some(caller)) = (extensions.get::<ApiMethod>(), extensions.get::<Caller>())
    else {
        return Err(status::internal_error("a call that has not passed the authenticator"));
    };
    let mut place = call.answered_by();
    if matches!(call, ApiMethod::GetRun | ApiMethod::ListRuns | ApiMethod::Workers)
        && request.headers().contains_key(LOCAL_READ)
    {
        place = AnsweredBy::AnyNode;
    }
    let source = RequestSource::from_request(request.headers(), request.extensions().get());
    let source = source.with_token_connection(api.auth.flows.shared_connection_for_caller(caller));
    let origin = source.origin();
    let _admitted = match call.length() {
        // Only `Short` and `Slow` calls take a permit here. `Long` calls are limited by the node
        // that handles them.
        ExpectedDuration::Short | ExpectedDuration::Slow => {
            Some(source.admit(calls).map_err(|problem| {
                api.counters.overloaded.add(1);
                status::overloaded(problem, RETRY_AFTER_MS)
            })?)
        }
        ExpectedDuration::Long | ExpectedDuration::Stream => None,
    };
    let elsewhere = match place {
        AnsweredBy::AnyNode => None,
        AnsweredBy::Leader if api.is_leading() => None,
        // Box the futures of rarely used steps. This function's own future is copied several times
        // for every call, so it should stay small.
        AnsweredBy::Leader => {
            Box::pin(find_leader(api, request.headers().contains_key(FORWARDED_FOR))).await?
        }
    };
    match elsewhere {
        None => origin::with_origin(origin, service(request)).await.map_err(|never| match never {}),
        // The message is unencoded, because this node was the leader a moment ago. The caller tries
        // again.
        Some(leader) if request.body().is_end_stream() => {
            Err(status::not_leader(Some(&leader.client_address)))
        }
        Some(leader) => Box::pin(forward(api, request, leader, origin)).await,
    }
}

/// Returns the leader to forward the call to, or `None` if this node leads. If an election is in
/// progress, waits for it to end.
async fn find_leader(api: &ApiContext, forwarded: bool) -> Result<Option<Leader>, Status> {
    let this = api.replica.node();
    let mut roles = api.replica.watch_role();
    let decided = |role: &Role| {
        // This node won an election and is still applying entries. It will lead soon.
        let soon = !role.leading && role.leader.as_ref().is_some_and(|leader| leader.node == this);
        role.leading || (role.leader.is_some() && !soon)
    };
    let known = timeout(ELECTION_WAIT_TIMEOUT, roles.wait_for(decided)).await;
    let role = match known {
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
    if forwarded {
        let address = role.leader.as_ref().map(|leader| leader.client_address.as_str());
        return Err(status::not_leader(address));
    }
    Ok(role.leader)
}

async fn forward(
    api: &ApiContext,
    mut request: Request<Body>,
    leader: Leader,
    origin: CommandOrigin,
) -> Result<Response<Body>, Status> {
    api.counters.forwarded.add(1);
    let unknown = |text: String| status::failure(FailureKind::OutcomeUnknown, text);
    let address = leader.client_address;
    let channel = match request.extensions().get::<ApiMethod>() {
        // A worker's stream is long-lived, so it gets its own connection. The shared connection
        // allows only a limited number of streams.
        Some(ApiMethod::Connect) => api.channels.connect_dedicated(&address),
        Some(ApiMethod::Poll) => api.channels.get_for_poll(&address),
        _ => api.channels.get(&address),
    };
    let Some(channel) = channel else {
        return Err(unknown(format!("the leader's address {address:?} cannot be dialled")));
    };
    let term = api.replica.watch_role().borrow().term;
    let mark = format!("{},{term}", api.replica.node());
    if let Ok(mark) = HeaderValue::try_from(mark) {
        request.headers_mut().insert(FORWARDED_FOR, mark);
    }
    request.headers_mut().insert(CLIENT_ORIGIN_KEY, origin.0.into());
    let answer = channel.oneshot(request);
    tokio::select! {
        answer = answer => answer.map_err(
            |e| unknown(format!("the leader at {address} did not answer: {}", e.message()))
        ),
        () = wait_for_other_leader(api.replica.watch_role(), &address) => {
            Err(unknown(format!("the leader at {address} was deposed before it answered")))
        }
    }
}

/// Waits until a different node becomes the leader.
async fn wait_for_other_leader(mut roles: watch::Receiver<Role>, address: &str) {
    let other =
        |role: &Role| role.leader.as_ref().is_some_and(|leader| leader.client_address != address);
    if roles.wait_for(other).await.is_err() {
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
