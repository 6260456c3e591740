//! Workers that poll. To the rest of the leader, each looks like a worker with a stream.
//!
//! A poll states all that its worker holds. This module keeps the polls of each worker in order, and ends the connection of a worker that
//! has stopped polling. [`connection`] turns a poll into the messages of a stream, and the leader's messages into the reply.
//!
//! The worker remembers no tokens. It starts none twice because it uses only the reply to its newest poll, and because that reply is
//! checked against the tables after a quorum has confirmed this leader. `tests/tests/model/polls.rs` shows that both are needed.

mod connection;
mod readers;

use crate::auth::{Caller, origin};
use crate::leader::{LeaderTerm, Leadership};
use crate::shared::shares::{Permit, Pool, QuotaKey};
use crate::status;
use connection::{Poll, PolledConnection};
use parking_lot::Mutex;
use sched_core::access::Principal;
use sched_core::ids::{AttemptToken, RunId};
use sched_proto::v1::FailureKind;
use sched_proto::worker::{PollReply, PollRequest};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

/// A worker gets no more runs after one to two such intervals without a poll. Its session stays.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Longest poll. Its worker gives it up after 4 s.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(3500);
/// Retry delay for a worker beyond the limit.
const RETRY_AFTER_MS: u64 = 1000;

/// An attempt. The token comes first, so that attempts are sorted in the order of their assignment.
type AttemptKey = (AttemptToken, RunId);
/// Identifies a polling worker by caller and journal. With another token it must open its session again, so that `apply` checks its rights.
type PollerKey = (Principal, u128);
/// The connection of a worker. One poll at a time has it.
type SharedConnection = Arc<tokio::sync::Mutex<Option<PolledConnection>>>;

/// The polling workers of a term.
pub(crate) struct Pollers {
    newest: Mutex<BTreeMap<PollerKey, Poller>>,
    /// Limits the number of polling workers. Each token has a share.
    permits: Pool,
}

impl Pollers {
    pub(crate) fn new(workers_max: u32) -> Self {
        Self { newest: Mutex::default(), permits: Pool::new(workers_max as usize) }
    }
}

struct Poller {
    /// Number of the newest poll.
    seq: u64,
    /// Cancelled when that poll is answered, replaced or abandoned.
    ended: CancellationToken,
    connection: SharedConnection,
}

/// Answers a poll.
pub(crate) async fn answer(leadership: &Leadership, caller: Caller, request: PollRequest) -> Result<PollReply, Status> {
    let poll = Poll::read(request)?;
    let term = leadership.term().ok_or_else(|| status::not_leader(None))?;
    let ended = CancellationToken::new();
    let _ends_with_this_call = ended.clone().drop_guard();
    let connection = register_poll(&term, (caller.principal, poll.journal()), poll.seq(), &ended)?;
    // Spawn a task, so that a cancelled call cannot interrupt the opening of a session: a session that is not in the registry would never
    // expire.
    let answered = tokio::spawn(async move {
        let mut slot = ended.run_until_cancelled(connection.lock()).await.ok_or_else(replaced_error)?;
        let connection = match slot.take().filter(|connection| connection.can_serve(&poll)) {
            Some(connection) => connection,
            None => PolledConnection::open(term, &caller, &poll).await?,
        };
        let answer = ended.run_until_cancelled(slot.insert(connection).answer(poll)).await;
        answer.ok_or_else(replaced_error)?
    });
    match timeout(ANSWER_TIMEOUT, answered).await {
        Ok(answer) => answer.map_err(|error| status::internal_error(&error.to_string()))?,
        Err(_) => Err(status::failure(FailureKind::NoQuorum, "no quorum has confirmed the poll in time")),
    }
}

fn replaced_error() -> Status {
    status::failure(FailureKind::WrongState, "another poll of this instance has the same or a higher seq")
}

/// Makes a poll the newest of its worker, and ends the one before.
fn register_poll(
    term: &Arc<LeaderTerm>,
    key: PollerKey,
    seq: u64,
    ended: &CancellationToken,
) -> Result<SharedConnection, Status> {
    let mut pollers = term.pollers.newest.lock();
    let connection = match pollers.get(&key) {
        Some(newest) if newest.seq >= seq => return Err(replaced_error()),
        Some(older) => {
            older.ended.cancel();
            older.connection.clone()
        }
        None => {
            let permit = term.pollers.permits.try_take(QuotaKey(origin::current().0));
            let permit = permit
                .ok_or_else(|| status::overloaded("too many workers poll; raise connections_max", RETRY_AFTER_MS))?;
            tokio::spawn(remove_when_idle(term.clone(), key, permit));
            SharedConnection::default()
        }
    };
    pollers.insert(key, Poller { seq, ended: ended.clone(), connection: connection.clone() });
    Ok(connection)
}

/// Drops a worker's connection once two checks have found the same ended poll.
async fn remove_when_idle(term: Arc<LeaderTerm>, key: PollerKey, _permit: Permit) {
    let mut last_ended = None;
    loop {
        sleep(IDLE_CHECK_INTERVAL).await;
        let mut pollers = term.pollers.newest.lock();
        let is_idle = |poller: &&Poller| poller.ended.is_cancelled() && poller.connection.try_lock().is_ok();
        let ended = pollers.get(&key).filter(is_idle).map(|poller| poller.seq);
        if ended.is_some() && ended == last_ended {
            pollers.remove(&key);
            return;
        }
        last_ended = ended;
    }
}
