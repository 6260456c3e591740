//! Worker sessions in the replicated state.
//!
//! A session owns the attempts of one worker. It belongs to the worker's journal, not to a connection, so it survives reconnects and
//! changes of the leader. It remembers how far the journal has grown, and a random number from each opening, which exposes a restored or
//! copied journal. Heartbeats are not replicated: only the leader sees them.

use crate::access::{AllowList, Principal};
use crate::ids::{AttemptToken, NodeId, RunId};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The end of a worker's journal. The session keeps the highest position that the worker reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct JournalPosition {
    /// Number of records ever written.
    pub length: u64,
    /// Hash over all records ever written.
    pub head: [u8; 16],
}

/// The record of a worker's session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Worker name.
    pub worker: String,
    /// Journal id. A worker with another journal gets another session.
    pub journal: u128,
    /// Node that the worker is part of, if any.
    pub node: Option<NodeId>,
    /// Maximum number of concurrent runs.
    pub slots: u32,
    /// Labels for placement.
    pub labels: BTreeMap<String, String>,
    /// Leader time at which the session was opened.
    pub opened_at: Timestamp,
    /// Log position of the newest `SessionOpen`. Commands that end an earlier opening are rejected.
    pub opened_at_position: AttemptToken,
    /// Whether the session is closing or expiring. It gets no new runs.
    pub closing: bool,
    /// Set once the session's lease has expired. The session stays for the attempts that have longer leases.
    pub silence: Option<WorkerContactLoss>,
    /// Queues that the worker serves: see [`serves_queue`].
    pub queues: BTreeSet<String>,
    /// Highest journal position that the worker reported; absent if it keeps no journal on disk.
    pub position: Option<JournalPosition>,
    /// Random number that the worker wrote to its journal before its newest `SessionOpen`; 0 without a journal on disk.
    pub opening: u64,
    /// Caller that opened it last. While its token is not valid, the worker gets no new runs.
    pub principal: Principal,
    /// Namespaces whose runs the worker may get.
    pub namespaces: AllowList,
    /// Whether the worker takes only runs that require at least one of its labels.
    pub dedicated: bool,
    /// Whether the cluster forgets the worker when its session ends, so that tasks for each worker do not wait for it.
    pub temporary: bool,
}

/// The silence of a worker whose session's lease has expired.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkerContactLoss {
    /// Leader time of the last contact, for people.
    pub since: Timestamp,
    /// Length of the silence as leaders have measured it, in milliseconds. A new leader continues from here.
    pub ms: u64,
    /// Length of the silence at which the next lease of an attempt ends, in milliseconds.
    pub next_ms: u64,
    /// Run at which the next `SessionExpire` continues, if the last one has not seen all.
    pub resume: Option<RunId>,
}

impl Session {
    /// Whether the cluster remembers the worker after this session. A worker without a journal on disk does not belong to a machine.
    pub fn is_remembered(&self) -> bool {
        self.position.is_some() && !self.temporary
    }

    /// Returns the text that the runs of a silent worker show.
    pub fn no_contact_message(&self) -> Option<String> {
        let since = self.silence?.since;
        Some(format!("no contact with worker {} since {since}", self.worker))
    }
}

/// Queue for the work of the cluster itself, such as backups. The workers of nodes serve it in addition to their other runs. Only admins
/// can submit tasks to it.
pub const NODE_QUEUE: &str = "sched.node";
/// Prefix of the queues for kinds of actions that not all workers can run, such as `@container`.
pub const ACTION_KIND_QUEUE_PREFIX: &str = "@";
/// Queue of workers that take runs without a queue, although they serve others.
pub const ANY_QUEUE: &str = "@any";

/// Whether a worker with these queues takes runs of the given queue, or runs without one for `None`. A worker with queues takes only their
/// runs, unless [`ANY_QUEUE`] is one of them; one without takes only runs without a queue.
pub fn serves_queue(queues: &BTreeSet<String>, queue: Option<&str>) -> bool {
    match queue {
        Some(queue) => queues.contains(queue),
        None => queues.contains(ANY_QUEUE) || queues.is_empty(),
    }
}

/// Whether a worker with these queues takes runs of users, and not only those of [`NODE_QUEUE`].
pub fn serves_users(queues: &BTreeSet<String>) -> bool {
    !queues.iter().eq([NODE_QUEUE])
}

impl Session {
    /// Returns its slots for runs of users.
    pub fn user_slots(&self) -> u64 {
        if serves_users(&self.queues) { self.slots.into() } else { 0 }
    }
}

/// A worker whose session has ended. It still gets children, so that a machine that is down does not drop out unnoticed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AbsentWorker {
    /// Leader time of the last contact.
    pub since: Timestamp,
    /// Its last session.
    pub session: Session,
}

/// A drained worker: it gets no new runs. The record survives the worker's sessions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DrainedWorker {
    /// Worker name.
    pub worker: String,
    /// Leader time of the drain.
    pub since: Timestamp,
    /// The operator.
    pub by: String,
    /// Note for operators.
    pub note: String,
}

/// What a worker must do with an attempt it holds when it reopens its session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HeldAttemptAction {
    /// Continue: the attempt is current.
    Continue,
    /// Kill: the attempt is current but being cancelled.
    Kill,
    /// Forget: the result is recorded.
    Recorded,
    /// Kill and forget: the attempt is no longer current.
    Stale,
}
