//! Admission of client calls, and leader forwarding: passing a call to the leader if another node leads.
//!
//! A call is forwarded at most once, without decoding it, and with the caller's token. Every response names the leader, so that the client
//! calls it directly next time.

use super::errors;
use super::gate::Caller;
use super::origin::{self, Source};
use crate::shared::Shared;
use http::{HeaderValue, Request, Response};
use sched_core::call::Call;
use sched_proto::convert;
use sched_proto::metadata::{FORWARDED_FOR, HERE, LEADER, ORIGIN, UNCONFIRMED};
use sched_proto::v1::FailureKind;
use sched_raft::{Leader, Origin, Role};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tower::ServiceExt;

/// How long a call waits for an election. The client's deadline may be shorter.
const LEADER_WAIT: Duration = Duration::from_secs(2);
/// Retry delay for calls rejected because of overload.
const RETRY_AFTER_MS: u64 = 250;

/// Node that answers a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    /// The node that received it.
    Here,
    Leader,
}

/// Expected duration of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Length {
    /// A proposal or a read. Limited here.
    Short,
    /// Lasts as long as the caller wants. Limited where it is answered.
    Long,
    /// The same, and its request is a stream.
    Stream,
}

/// The only table of where calls are answered, and how long they take. A call without an entry does not compile.
fn class(call: Call) -> (Place, Length) {
    use Call::*;
    match call {
        Status | Nodes | Check | Metrics => (Place::Here, Length::Short),
        GetTask | ListTasks | ShowSpool | GetConfig | GetCalendar | ListCalendars => (Place::Here, Length::Short),
        Minutes | Timeline | ListGroups => (Place::Here, Length::Short),
        ListTokens | ListNamespaces | ListSecrets | GetTrust => (Place::Here, Length::Short),
        Wait | Audit | Watch | Backup => (Place::Here, Length::Long),

        // Only the leader knows the progress of runs, and which workers are connected.
        GetRun | ListRuns | Explain | Workers => (Place::Leader, Length::Short),
        Logs => (Place::Leader, Length::Long),
        SubmitStream => (Place::Leader, Length::Stream),
        // Only for a worker that cannot reach the leader. Any node answers the others, with a redirect.
        Connect => (Place::Leader, Length::Stream),
        Submit | SubmitMany | Update | Dequeue | Move | Pause | Resume => (Place::Leader, Length::Short),
        Trigger | Retry | Cancel | Resolve | Backfill | DeleteHistory => (Place::Leader, Length::Short),
        SetCalendar | DeleteCalendar | SetConfig => (Place::Leader, Length::Short),
        ClearSpool | Shutdown | Start | DrainWorker | UndrainWorker => (Place::Leader, Length::Short),
        ChangeMembers | ResetClock | Upgrade => (Place::Leader, Length::Short),
        CreateToken | RevokeToken | Login | Logout => (Place::Leader, Length::Short),
        SetNamespace | DeleteNamespace => (Place::Leader, Length::Short),
        SetSecret | DeleteSecret | RotateKey | Report => (Place::Leader, Length::Short),
        // On the peer port, or nowhere.
        Enter | Internal => (Place::Leader, Length::Short),
    }
}

/// Whether the request of a call is a single message.
pub(super) fn has_one_message(path: &str) -> bool {
    let call = path.rsplit('/').next().and_then(Call::of);
    call.is_none_or(|call| class(call).1 != Length::Stream)
}

/// Admits a call, and has it answered by `service` or by the leader. `calls` limits the short calls of all services together.
pub(super) async fn answer(
    shared: &Shared,
    calls: &Arc<Semaphore>,
    request: Request<Body>,
    service: impl FnOnce(Request<Body>) -> BoxFuture<Response<Body>, Infallible>,
) -> Response<Body> {
    let mut response = handle(shared, calls, request, service)
        .await
        .unwrap_or_else(Status::into_http);
    if let Some(leader) = shared.leader_address()
        && let Ok(value) = HeaderValue::try_from(leader)
    {
        response.headers_mut().insert(LEADER, value);
    }
    response
}

async fn handle(
    shared: &Shared,
    calls: &Arc<Semaphore>,
    request: Request<Body>,
    service: impl FnOnce(Request<Body>) -> BoxFuture<Response<Body>, Infallible>,
) -> Result<Response<Body>, Status> {
    shared.counters.calls.add(1);
    let extensions = request.extensions();
    let (Some(call), Some(caller)) = (extensions.get::<Call>(), extensions.get::<Caller>()) else {
        return Err(errors::internal("a call that has not passed the gate"));
    };
    let (mut place, length) = class(*call);
    if matches!(call, Call::GetRun | Call::ListRuns | Call::Workers) && request.headers().contains_key(HERE) {
        place = Place::Here;
    }
    let unconfirmed = request.headers().contains_key(UNCONFIRMED);
    let source = Source::of(request.headers(), request.extensions().get());
    let source = source.of_flow(shared.gate.flow(caller));
    let origin = source.origin();
    let _admitted = match length {
        Length::Short => Some(source.admit(calls).map_err(|problem| {
            shared.counters.overloaded.add(1);
            errors::overloaded(problem, RETRY_AFTER_MS)
        })?),
        Length::Long | Length::Stream => None,
    };
    let elsewhere = match place {
        Place::Here => None,
        Place::Leader if shared.replica.roles().borrow().leading => None,
        // Rare steps are boxed, because the state of each call is copied several times.
        Place::Leader => Box::pin(find_leader(shared, request.headers().contains_key(FORWARDED_FOR))).await?,
    };
    match elsewhere {
        None => origin::reading(unconfirmed, origin::answering(origin, service(request)))
            .await
            .map_err(|never| match never {}),
        Some(leader) => Box::pin(forward(shared, request, leader, origin)).await,
    }
}

/// Returns the leader to forward the call to, or `None` if this node leads. Waits for an election to end.
async fn find_leader(shared: &Shared, forwarded: bool) -> Result<Option<Leader>, Status> {
    let this = shared.replica.node();
    let mut roles = shared.replica.roles();
    let decided = |role: &Role| {
        // This node won an election and is still applying entries. It will lead soon.
        let soon = !role.leading && role.leader.as_ref().is_some_and(|leader| leader.node == this);
        role.leading || (role.leader.is_some() && !soon)
    };
    let known = timeout(LEADER_WAIT, roles.wait_for(decided)).await;
    let role = match known {
        Ok(Ok(role)) => role.clone(),
        Ok(Err(_)) => return Err(errors::stopping()),
        Err(_) => {
            let text = "no leader is known: the cluster has no quorum, or an election is in progress";
            return Err(convert::status(&convert::failure(FailureKind::NoQuorum, text)));
        }
    };
    if role.leading {
        return Ok(None);
    }
    if forwarded {
        let address = role.leader.as_ref().map(|leader| leader.client_address.as_str());
        return Err(convert::status(&convert::not_leader(address)));
    }
    Ok(role.leader)
}

async fn forward(
    shared: &Shared,
    mut request: Request<Body>,
    leader: Leader,
    origin: Origin,
) -> Result<Response<Body>, Status> {
    shared.counters.forwarded.add(1);
    let unknown = |text: String| convert::status(&convert::failure(FailureKind::OutcomeUnknown, text));
    let address = leader.client_address;
    let channel = match request.extensions().get::<Call>() {
        // Streams of workers last, and would use up those of the shared connection.
        Some(Call::Connect) => shared.channels.separate(&address),
        _ => shared.channels.get(&address),
    };
    let Some(channel) = channel else {
        return Err(unknown(format!("the leader's address {address:?} cannot be dialled")));
    };
    let term = shared.replica.roles().borrow().term;
    let mark = format!("{},{term}", shared.replica.node());
    if let Ok(mark) = HeaderValue::try_from(mark) {
        request.headers_mut().insert(FORWARDED_FOR, mark);
    }
    request.headers_mut().insert(ORIGIN, origin.0.into());
    let answer = channel.oneshot(request);
    tokio::select! {
        answer = answer => answer.map_err(|e| unknown(format!("the leader at {address} did not answer: {}", e.message()))),
        () = deposed(shared.replica.roles(), &address) => {
            Err(unknown(format!("the leader at {address} was deposed before it answered")))
        }
    }
}

/// Waits until another node leads.
async fn deposed(mut roles: watch::Receiver<Role>, address: &str) {
    let other = |role: &Role| {
        role.leader
            .as_ref()
            .is_some_and(|leader| leader.client_address != address)
    };
    if roles.wait_for(other).await.is_err() {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use sched_core::access;

    #[test]
    fn the_leader_answers_calls_that_change_state() {
        for call in Call::ALL {
            let is_change = call
                .permission()
                .is_some_and(|needed| needed.role != access::Role::Viewer);
            let reads = [
                Call::ListSecrets,
                Call::ListTokens,
                Call::ListNamespaces,
                Call::GetTrust,
                Call::Audit,
                Call::Backup,
            ];
            if is_change && !reads.contains(call) {
                assert_eq!(class(*call).0, Place::Leader, "{call:?}");
            }
        }
        for call in [Call::Login, Call::Logout] {
            assert_eq!(class(call).0, Place::Leader);
        }
        assert_eq!(class(Call::ListTasks), (Place::Here, Length::Short));
    }

    #[test]
    fn only_streams_have_several_messages() {
        for (method, expected) in [
            ("/sched.v1.Scheduler/SubmitStream", false),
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
