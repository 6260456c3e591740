//! The state as ordered key-value tables: their names, their keys, and staged changes.
//!
//! `core` defines the contents. [`View`] hides the storage: memory in tests, RocksDB in a node.
//!
//! Beside records, the tables hold indexes whose keys sort in the order in which the leader needs them, so finding work is a short range
//! scan. Nothing here writes to a disk: `apply` stages its changes, and the store writes them as one batch.

mod audit;
pub mod codec;
mod inline_key;
mod key;
pub mod level;
mod memory;
mod record;
mod staged;

pub use audit::{AuditLogPart, AuditLogPosition};
pub use inline_key::InlineKey;
pub(crate) use key::record_kind;
pub use key::{
    Key, KeyPart, KeyPrefix, KeyRange, ReadyPosition, TaskList, WaitingEntry, decode_run, decode_trailing_number,
    decode_trailing_task_id, decode_waiting_queue_key, keys, scan_waiting_queue,
};
pub use memory::MemTables;
pub use record::{decode_record, read_record};
pub use staged::{Change, Changes, StagedView};

use crate::error::StorageFault;
use crate::hash::Fnv;
use crate::history::minute::MinuteTotals;
use crate::limits::{BACKLOG_WAIT_MS_MAX, COMPARE_INTERVAL_ENTRIES, HASH_CHECKPOINTS_KEPT, MISSED_THRESHOLD_MS};
use crate::tables::codec::{Kind, encode};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::ops::Deref;
use strum::{IntoStaticStr, VariantArray};

/// An ordered table: a column family in RocksDB. The names and their order are part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Table {
    /// Task definitions, by id.
    Tasks,
    /// Task status, by id.
    Status,
    /// Runs, by task and number.
    Runs,
    /// Accepted operations that are not in the waiting queue yet, in order.
    Spool,
    /// Tasks and delayed runs, by priority and due time.
    Waiting,
    /// Due runs, by priority and due time.
    Ready,
    /// Assigned and running runs, by session; lost runs; all runs that have not ended, by due time.
    Running,
    /// Ended runs, by outcome and due time, and by task; ended tasks, by end time; tasks by their next expiry; failed jobs.
    Ended,
    /// Ledger lines, by task.
    Ledger,
    /// Outcomes of occurrences, by task and time.
    Outcomes,
    /// Tasks by namespace and name.
    Names,
    /// Tasks by label.
    Labels,
    /// Sessions by id, and the current session of each worker.
    Sessions,
    /// Group capacity in use, recent starts, blocked runs, unique tasks, counters of queues, and tasks that wait for other tasks.
    Groups,
    /// Remembered replies, by time or by the caller's key, and the number of such keys per namespace.
    Requests,
    /// Counters, switches and cluster settings; totals per minute.
    Meta,
    /// Calendars by namespace and name, their number per namespace, the tasks that use them, and the status of their sources.
    Calendars,
    /// Access tokens, rules and task counts of namespaces, secrets, and the record of cluster keys.
    Access,
    /// The audit log.
    Audit,
    /// Tasks that need attention, in several lists by time.
    Lists,
    /// Notifications that wait to be sent, in order; open problems; channels.
    Notices,
    /// Earlier definitions of tasks, by task and number.
    Revisions,
}

impl Table {
    /// All tables, in the order of their numbers.
    pub const ALL: [Table; Table::VARIANTS.len()] =
        *Self::VARIANTS.first_chunk().expect("the length is that of the list");

    /// Returns the name on disk.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the fault for a key of this table that cannot be decoded.
    pub(crate) fn invalid_key(self) -> StorageFault {
        StorageFault::Inconsistent(format!("invalid key in table {}", self.name()))
    }
}

/// A stored key and value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// Read access to a consistent state of the tables.
pub trait View {
    /// Returns the value of a key.
    ///
    /// # Errors
    /// A fault, which stops the node.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault>;

    /// Returns up to `limit` pairs with `from <= key < to`, ascending.
    ///
    /// # Errors
    /// A fault, which stops the node.
    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, StorageFault>;

    /// Returns up to `limit` pairs with `from <= key < to`, descending.
    ///
    /// # Errors
    /// A fault, which stops the node.
    fn scan_back(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, StorageFault>;
}

/// A reference or a smart pointer to a view is a view.
impl<P: Deref<Target: View>> View for P {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
        (**self).get(table, key)
    }
    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, StorageFault> {
        (**self).scan(table, from, to, limit)
    }
    fn scan_back(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, StorageFault> {
        (**self).scan_back(table, from, to, limit)
    }
}

/// Capacity in use of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupCapacity {
    /// Ready, assigned and running runs.
    pub taken: u64,
    /// Blocked runs.
    pub blocked: u64,
    /// Ready runs with a rate.
    pub reserved: u64,
}

/// Counters and switches of the whole scheduler: one record, written at most once per batch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SchedulerMetadata {
    /// Leader time of the newest entry. Only an operator's reset moves it back.
    pub now: Timestamp,
    /// Id of the newest task.
    pub last_task: u64,
    /// The operator's message while the scheduler is shut down.
    pub shutdown: Option<String>,
    /// Number of the oldest operation in the spool.
    pub spool_head: u64,
    /// Number of the next operation in the spool.
    pub spool_tail: u64,
    /// Tasks that wait for a due time or a trigger.
    pub waiting: u64,
    /// Runs that are ready to start.
    pub ready: u64,
    /// Assigned and running runs.
    pub running: u64,
    /// Delayed, deferred and blocked runs.
    pub delayed: u64,
    /// Runs whose outcome is unknown.
    pub lost: u64,
    /// Runs in the finished index.
    pub finished: u64,
    /// Runs in the failed index: failed and terminated.
    pub failed: u64,
    /// Total missed occurrences.
    pub missed: u64,
    /// Total skipped occurrences.
    pub skipped: u64,
    /// Total reports with an outdated token.
    pub stale_reports: u64,
    /// Tasks in the tables.
    pub tasks: u64,
    /// Remembered replies to the client library.
    pub requests: u64,
    /// Ended tasks that retention may delete.
    pub ended_tasks: u64,
    /// Ended tasks that stay because of their names.
    pub named_ended_tasks: u64,
    /// Calendars in the tables.
    pub calendars: u64,
    /// Newest generation of any calendar.
    pub calendar_generation: u64,
    /// The latest reset of `now` by an operator.
    pub clock_reset: Option<ClockReset>,
    /// Version of the time zone data used for the run times of all tasks. Empty if they must be computed again: before the first leader,
    /// and after the time was set back.
    pub zone_data: String,
    /// Id of the newest access token.
    pub last_access_token: u64,
    /// Access tokens in the tables.
    pub access_tokens: u64,
    /// Namespaces with rules.
    pub namespaces: u64,
    /// Secrets in the tables.
    pub secrets: u64,
    /// Positions of the parts of the audit log, in the order of [`AuditLogPart`].
    pub audit: [AuditLogPosition; 2],
    /// Sessions of workers.
    pub sessions: u64,
    /// Slots of those sessions.
    pub slots: u64,
    /// Tasks in the list of failing tasks.
    pub failing: u64,
    /// Tasks in the list of paused tasks.
    pub paused: u64,
    /// Beginning of the current minute.
    pub minute_began: Timestamp,
    /// Totals of the current minute.
    pub minute: MinuteTotals,
    /// Number of the oldest notification that may still wait.
    pub notice_head: u64,
    /// Number of the next notification.
    pub notice_tail: u64,
    /// Open problems of each kind.
    pub problems: [u64; 7],
    /// Feature level that the cluster uses, see [`crate::tables::level`]. 0 before the first leader has set it.
    pub level: u32,
    /// A higher feature level that all members support, and since when.
    pub next_level: Option<(u32, Timestamp)>,
    /// Time of the backup from which the cluster was restored. Set until the scheduler is started: until then the cluster sends no
    /// notifications, because the original cluster may still be running.
    pub restored_from: Option<Timestamp>,
    /// Number of task ids that restores have skipped, because the original cluster may have used them after the backup.
    pub skipped_task_ids: u64,
    /// Set while more tasks are due than the leader can fire in one round.
    pub burst: Option<BacklogPeriod>,
    /// Hash of all changes of the tables since the beginning of the cluster.
    pub history: u64,
    /// Newest points at which replicas compare their [`history`](Self::history), the oldest first. Unused ones have index 0.
    pub compare: [HashCheckpoint; HASH_CHECKPOINTS_KEPT],
}

/// The hash of all changes up to a log index. It is the same on every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HashCheckpoint {
    /// Log index.
    pub index: u64,
    /// [`SchedulerMetadata::history`] at that index.
    pub hash: u64,
}

/// A time in which leaders have fired one round after the other, because more was due. An occurrence that waits for its turn is not missed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BacklogPeriod {
    /// Time of the first round.
    pub since: Timestamp,
    /// Time of the newest round.
    pub last: Timestamp,
}

impl SchedulerMetadata {
    /// Returns the time up to which occurrences have waited for a leader: the start of the current burst, or else `now`. A break of
    /// [`MISSED_THRESHOLD_MS`] ends a burst; a quicker change of the leader does not. It is at most [`BACKLOG_WAIT_MS_MAX`] ago.
    pub fn backlog_start_or_now(&self, now: Timestamp) -> Timestamp {
        let is_unbroken = |burst: &BacklogPeriod| now.millis_since(burst.last).abs() < MISSED_THRESHOLD_MS;
        self.burst
            .filter(is_unbroken)
            .map_or(now, |burst| burst.since.max(now.plus_millis(-BACKLOG_WAIT_MS_MAX)).min(now))
    }
}

/// A reset of the state's time by an operator.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClockReset {
    /// The time before.
    pub from: Timestamp,
    /// The time after.
    pub to: Timestamp,
    /// The user who asked for it.
    pub principal: String,
}

impl SchedulerMetadata {
    /// Returns the number of operations in the spool.
    pub fn spool_len(&self) -> u64 {
        self.spool_tail - self.spool_head
    }

    /// Continues the history with the changes of an entry, and remembers it at the first entry of each interval.
    pub(crate) fn update_history_hash(&mut self, index: u64, written: u64) {
        let mut hash = Fnv::default();
        hash.add(&written.to_be_bytes());
        // Every record ends with its checksum. The checksum of this record covers the previous history hash, too.
        let counters = encode(Kind::Meta, &*self);
        hash.add(&counters[counters.len() - 4..]);
        self.history = hash.finish();
        let newest = self.compare[HASH_CHECKPOINTS_KEPT - 1].index;
        if index / COMPARE_INTERVAL_ENTRIES > newest / COMPARE_INTERVAL_ENTRIES {
            self.compare.rotate_left(1);
            self.compare[HASH_CHECKPOINTS_KEPT - 1] = HashCheckpoint { index, hash: self.history };
        }
    }
}
