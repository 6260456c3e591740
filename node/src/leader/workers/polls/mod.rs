//! Workers that poll. To the rest of the leader, a polling worker looks like a streaming worker.
//!
//! Each poll lists all attempts that the worker currently has. This module keeps the polls of each
//! worker in order, and ends the connection of a worker that has stopped polling. [`connection`]
//! turns a poll into the messages of a stream, and the leader's messages into the reply.
//!
//! The worker does not remember past attempt tokens. Two rules keep it from starting an attempt
//! twice. First, it uses only the reply to its newest poll. Second, that reply is checked against
//! the tables after a quorum has confirmed this leader. `tests/tests/model/polls.rs` shows that
//! both rules are needed.

mod connection;
mod readers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use connection::{Poll, PolledConnection};
use parking_lot::Mutex;
use sched_core::access::Principal;
use sched_proto::v1::FailureKind;
use sched_proto::worker::{PollReply, PollRequest};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::link::AttemptKey;
use crate::auth::{Caller, origin};
use crate::leader::{LeaderTerm, Leadership};
use crate::shared::shares::{Permit, Pool, QuotaKey};
use crate::status;

/// Interval between checks for workers that have stopped polling. After one to two intervals
/// without a poll, a worker gets no more runs, but its session stays open.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for answering a poll. It is below the 4 s after which the worker abandons the poll.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(3500);

/// Retry delay for a worker that is rejected because too many workers are polling.
const RETRY_AFTER_MS: u64 = 1000;

/// Identifies a polling worker by its principal and journal id. Because the key includes the
/// principal, a worker that switches to another access token must reopen its session. `apply` then
/// checks the worker's rights again.
type PollerKey = (Principal, u128);

/// A polling worker's connection. The mutex lets only one poll use it at a time.
type SharedConnection = Arc<tokio::sync::Mutex<Option<PolledConnection>>>;

/// The workers that poll the leader during one leader term.
pub(crate) struct Pollers {
    newest: Mutex<BTreeMap<PollerKey, Poller>>,
    /// Limits the number of polling workers. Each access token may use only a share of the limit.
    permits: Pool,
}

impl Pollers {
    pub(crate) fn new(workers_max: u32) -> Self {
        Self { newest: Mutex::default(), permits: Pool::new(workers_max as usize) }
    }
}

struct Poller {
    /// Sequence number of the worker's newest poll.
    seq: u64,
    /// Cancelled when the newest poll is answered, replaced or abandoned.
    ended: CancellationToken,
    connection: SharedConnection,
}

/// Answers a poll.
pub(crate) async fn answer(
    leadership: &Leadership,
    caller: Caller,
    request: PollRequest,
) -> Result<PollReply, Status> {
    let poll = Poll::read(request)?;
    let term = leadership.term().ok_or_else(|| status::not_leader(None))?;

    let ended = CancellationToken::new();
    let _ends_with_this_request = ended.clone().drop_guard();
    let key = (caller.principal, poll.journal());
    let shared_connection = register_poll(&term, key, poll.seq(), &ended)?;

    // Do the work in a separate tokio task, so that cancelling the request cannot leave a session
    // half opened. Such a session would be missing from the registry, and so would never expire.
    let work = tokio::spawn(async move {
        let mut current =
            ended.run_until_cancelled(shared_connection.lock()).await.ok_or_else(replaced_error)?;
        let connection = match current.take().filter(|connection| connection.can_serve(&poll)) {
            Some(connection) => connection,
            None => PolledConnection::open(term, &caller, &poll).await?,
        };
        let connection = current.insert(connection);

        let reply = ended.run_until_cancelled(connection.answer(poll)).await;
        reply.ok_or_else(replaced_error)?
    });

    match timeout(ANSWER_TIMEOUT, work).await {
        Ok(Ok(reply)) => reply,
        Ok(Err(error)) => Err(status::internal_error(&error.to_string())),
        Err(_) => {
            Err(status::failure(FailureKind::NoQuorum, "no quorum has confirmed the poll in time"))
        }
    }
}

fn replaced_error() -> Status {
    status::failure(
        FailureKind::WrongState,
        "another poll of this instance has the same or a higher seq",
    )
}

/// Registers a poll as its worker's newest poll, and cancels the previous poll. Returns the
/// worker's connection.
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
            let quota_key = QuotaKey(origin::current().0);
            let Some(permit) = term.pollers.permits.try_take(quota_key) else {
                let message = "too many workers poll; raise connections_max";
                return Err(status::overloaded(message, RETRY_AFTER_MS));
            };
            tokio::spawn(remove_when_idle(term.clone(), key, permit));
            SharedConnection::default()
        }
    };

    pollers.insert(key, Poller { seq, ended: ended.clone(), connection: connection.clone() });
    Ok(connection)
}

/// Drops a worker's connection once the worker has stopped polling. This function checks
/// periodically. The worker counts as stopped if one check finds that its newest poll has finished,
/// and the next check finds no newer poll.
async fn remove_when_idle(term: Arc<LeaderTerm>, key: PollerKey, _permit: Permit) {
    let mut previous_idle_seq = None;
    loop {
        term.clock.tick(IDLE_CHECK_INTERVAL).await;

        let mut pollers = term.pollers.newest.lock();
        let is_idle =
            |poller: &&Poller| poller.ended.is_cancelled() && poller.connection.try_lock().is_ok();
        let idle_seq = pollers.get(&key).filter(is_idle).map(|poller| poller.seq);
        if idle_seq.is_some() && idle_seq == previous_idle_seq {
            pollers.remove(&key);
            return;
        }

        previous_idle_seq = idle_seq;
    }
}
