//! Worker sessions in the replicated state.
//!
//! A *session* owns the attempts of one worker. It is tied to the worker's *journal*, the worker's
//! own record of its attempts, and not to a connection. So it survives reconnects and changes of
//! the leader: the worker just opens it again.
//!
//! A journal that was restored or copied may not know of attempts that have started. To detect such
//! a journal, the session stores the journal's length, and a random number (*nonce*) that the
//! worker wrote to the journal before it last opened the session. An older copy is shorter, or
//! lacks that nonce.
//!
//! Heartbeats are not replicated: only the leader sees them. The state learns of a worker's silence
//! only when the session's [lease](crate::workers::lease) has expired ([`Session::silence`]).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::access::{AllowList, Principal};
use crate::ids::{AttemptToken, NodeId, RunId};
use crate::run::queue::NODE_QUEUE;
use crate::time::Timestamp;

/// The end of a worker's journal. The session keeps the highest position that the worker reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JournalPosition {
    /// Total number of records ever written to the journal.
    pub length: u64,
    /// Hash over all records ever written.
    pub head: [u8; 16],
}

/// The record of a worker's session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Worker name.
    pub worker: String,
    /// Id of the worker's journal. If the worker returns with a different journal, it gets a new
    /// session.
    pub journal: u128,
    /// Node that the worker is part of, if any.
    pub node: Option<NodeId>,
    /// Maximum number of concurrent runs.
    pub slots: u32,
    /// The worker's labels, which determine the runs that it may take.
    pub labels: BTreeMap<String, String>,
    /// Leader time at which the session was opened.
    pub opened_at: Timestamp,
    /// Log position of the newest `SessionOpen`. A command to end the session is rejected if it
    /// refers to an earlier `SessionOpen`.
    pub opened_at_position: AttemptToken,
    /// Whether the session is closing or expiring. It gets no new runs.
    pub closing: bool,
    /// Set once the session's lease has expired. Attempts have their own leases, which can be
    /// longer. The session is kept as long as it has such attempts.
    pub silence: Option<WorkerContactLoss>,
    /// Queues that the worker serves: see [`serves_queue`].
    pub queues: BTreeSet<String>,
    /// Highest journal position that the worker reported; absent if it keeps no journal on disk.
    pub position: Option<JournalPosition>,
    /// Nonce that the worker wrote to its journal before its newest `SessionOpen`. It is 0 if the
    /// worker keeps no journal on disk.
    pub opening: u64,
    /// The caller that last opened the session. While that caller's token is not valid, the worker
    /// gets no new runs.
    pub principal: Principal,
    /// Namespaces whose runs the worker may get.
    pub namespaces: AllowList,
    /// Whether the worker takes only runs that require at least one of its labels.
    pub dedicated: bool,
    /// Whether the cluster forgets the worker when its session ends, so that tasks with the policy
    /// `each_worker` do not wait for it.
    pub temporary: bool,
}

/// Tracks how long a worker has been out of contact, once its session lease has expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkerContactLoss {
    /// Time of the last contact with the worker, according to the leader's clock. It is meant for
    /// display.
    pub since: Timestamp,
    /// How long the worker has been out of contact so far, in milliseconds. If the leader changes,
    /// the new leader continues counting from this value.
    pub ms: u64,
    /// When `ms` reaches this value, the next lease among the worker's attempts expires.
    pub next_ms: u64,
    /// The run at which the next `SessionExpire` continues. It is set if the previous
    /// `SessionExpire` did not get through all runs of the session.
    pub resume: Option<RunId>,
}

impl Session {
    /// Whether the cluster remembers the worker after this session ends. It forgets temporary
    /// workers. It also forgets workers without a journal on disk, because they are not tied to a
    /// machine.
    pub fn is_remembered(&self) -> bool {
        self.position.is_some() && !self.temporary
    }

    /// Returns the message that is shown on the worker's runs while there is no contact with the
    /// worker.
    pub fn no_contact_message(&self) -> Option<String> {
        let since = self.silence?.since;
        Some(format!("no contact with worker {} since {since}", self.worker))
    }
}

/// Special queue name that stands for runs without a queue. A worker adds it to its list of queues
/// if it wants to take those runs too.
pub const ANY_QUEUE: &str = "@any";

/// Whether a worker that serves `queues` takes a run from `queue`. A run with a queue needs a
/// worker that lists that queue. A run without a queue (`None`) needs a worker that lists
/// [`ANY_QUEUE`] or has an empty list.
pub fn serves_queue(queues: &BTreeSet<String>, queue: Option<&str>) -> bool {
    match queue {
        Some(queue) => queues.contains(queue),
        None => queues.contains(ANY_QUEUE) || queues.is_empty(),
    }
}

/// Whether a worker with these queues takes users' runs. This is false only if [`NODE_QUEUE`] is
/// its only queue.
pub fn serves_users(queues: &BTreeSet<String>) -> bool {
    !queues.iter().eq([NODE_QUEUE])
}

impl Session {
    /// Returns the number of slots that the worker offers for users' runs.
    pub fn user_slots(&self) -> u64 {
        if serves_users(&self.queues) { self.slots.into() } else { 0 }
    }
}

/// A worker whose session has ended. Tasks with the policy `each_worker` still create child runs
/// for this worker, because otherwise they would silently skip a machine that is down.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AbsentWorker {
    /// Time of the last contact with the worker, by the leader's clock.
    pub since: Timestamp,
    /// Its last session.
    pub session: Session,
}

/// A drained worker: it gets no new runs. This record is kept when the worker's session ends.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DrainedWorker {
    /// Worker name.
    pub worker: String,
    /// Time at which the worker was drained, according to the leader's clock.
    pub since: Timestamp,
    /// Name of the operator who drained the worker.
    pub by: String,
    /// Note for operators.
    pub note: String,
}

/// What a worker must do with an attempt that it still holds when it reopens its session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HeldAttemptAction {
    /// Continue: the attempt is current.
    Continue,
    /// Kill the attempt. It is the run's current attempt, but it is being cancelled.
    Kill,
    /// Forget the attempt, because the cluster has recorded its result.
    Recorded,
    /// Kill the attempt and forget it, because it is no longer the run's current attempt.
    Stale,
}
