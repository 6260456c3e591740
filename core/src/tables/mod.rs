//! The state as ordered key-value tables: their names, their keys, and staged changes.
//!
//! `core` defines what the tables contain. [`View`] hides where they are stored: tests use memory,
//! and a node uses RocksDB.
//!
//! A *record* is a key with an encoded value, such as a task or a run. An *index entry* is a key
//! without a value, which follows from a record. Index keys sort in the order in which the leader
//! needs them, so the leader finds work with a short range scan. [`Key`] lists both.
//!
//! Nothing here writes to a disk: `apply` *stages* its changes, which means that it collects them
//! in a [`StagedView`], and the store writes them as one batch.

mod audit;
pub mod codec;
mod disks;
mod inline_key;
mod key;
pub mod level;
mod memory;
mod record;
mod staged;

use std::ops::Deref;

pub use audit::{AuditLogPart, AuditLogPosition};
pub use disks::{DiskLevel, DiskState};
pub use inline_key::InlineKey;
pub use key::{
    Key, KeyPart, KeyPrefix, KeyRange, LinePosition, ReadyPosition, TaskList, WaitingEntry,
    decode_run, decode_trailing_number, decode_trailing_task_id, decode_waiting_queue_key, keys,
    scan_waiting_queue,
};
pub(crate) use key::{KeyKind, record_kind};
pub use memory::MemTables;
pub use record::{LastRead, decode_record, read_record};
use serde::{Deserialize, Serialize};
pub use staged::{Change, Changes, StagedView};
use strum::{IntoStaticStr, VariantArray};

use crate::error::StorageFault;
use crate::hash::stable_hash;
use crate::history::lineage::Epoch;
use crate::history::minute::MinuteTotals;
use crate::limits::{
    BACKLOG_WAIT_MS_MAX, COMPARE_INTERVAL_ENTRIES, HASH_CHECKPOINTS_KEPT, MISSED_THRESHOLD_MS,
};
use crate::tables::codec::{CHECKSUM_BYTES, Kind, encode};
use crate::time::Timestamp;

/// An ordered table: a column family in RocksDB. The names and their order are part of the disk
/// format.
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
    /// Several indexes of unfinished runs: assigned and running runs by session, lost runs, and all
    /// unfinished runs by due time.
    Running,
    /// Several indexes of ended work. Ended runs are indexed by outcome and due time, and also by
    /// task. Ended tasks are indexed by end time. The table also holds an index of failed tasks,
    /// and an index of tasks by their next expiry time.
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
    /// Group capacity in use, recent starts, blocked runs, counters of queues, and tasks that wait
    /// for other tasks.
    Groups,
    /// Replies that are stored in case a request is repeated. They are keyed by expiry time, or by
    /// a request key that the caller supplied. The table also holds the number of caller-supplied
    /// keys in each namespace.
    Requests,
    /// Counters, switches and cluster settings; totals per minute.
    Meta,
    /// Calendars by namespace and name, their number per namespace, the tasks that use them, and
    /// the status of their sources.
    Calendars,
    /// Holds access tokens, secrets, the record of cluster keys, and each namespace's rules,
    /// task count and account.
    Access,
    /// The audit log.
    Audit,
    /// Several lists of tasks that need attention, each sorted by time.
    Lists,
    /// Holds the queue of unsent notifications, the open problems, and the notification channels.
    Notices,
    /// Earlier definitions of tasks, by task and number.
    Revisions,
    /// Small records of jobs: lanes, causes of failures, totals per minute, and keys of calls.
    Jobs,
    /// Calls, by job and stage.
    Calls,
    /// Calls that wait for admission, by job, lane and due time.
    Backlog,
    /// Large arguments and results of calls.
    Payloads,
    /// Steps of runs, and the outcomes of their subtasks.
    Steps,
}

impl Table {
    /// All tables, in the order of their numbers.
    pub const ALL: [Table; Table::VARIANTS.len()] =
        *Self::VARIANTS.first_chunk().expect("the length is that of the list");

    /// Returns the name under which the table is stored on disk.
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
    /// Fails if the table cannot be read. Such a fault stops the node.
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault>;

    /// Returns up to `limit` pairs with `from <= key < to`, ascending.
    ///
    /// # Errors
    /// Fails if the table cannot be read. Such a fault stops the node.
    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault>;

    /// Returns up to `limit` pairs with `from <= key < to`, descending.
    ///
    /// # Errors
    /// Fails if the table cannot be read. Such a fault stops the node.
    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault>;
}

/// Lets a reference or smart pointer to a view be used wherever a `View` is expected.
impl<P: Deref<Target: View>> View for P {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
        (**self).get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        (**self).scan(table, from, to, limit)
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        (**self).scan_back(table, from, to, limit)
    }
}

/// Counts the runs that use a concurrency group's capacity or wait for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct GroupCapacity {
    /// Number of runs that occupy a slot in the group: ready, assigned and running runs.
    pub taken: u64,
    /// Blocked runs.
    pub blocked: u64,
    /// Number of ready runs that have a rate limit. Each of these runs has reserved one of the
    /// starts that the limit allows.
    pub reserved: u64,
}

/// Counters and switches of the whole scheduler: one record, written at most once per batch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SchedulerMetadata {
    /// Timestamp of the newest log entry, according to the leader's clock. It never decreases,
    /// unless an operator resets the clock.
    pub now: Timestamp,
    /// Id of the newest task.
    pub last_task: u64,
    /// The operator's message while the scheduler is shut down.
    pub shutdown: Option<String>,
    /// Number of the oldest operation in the spool.
    pub spool_head: u64,
    /// Sequence number that the next spooled operation will get.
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
    /// Number of runs in the index of finished runs.
    pub finished: u64,
    /// Number of runs in the index of failed runs, which also includes terminated runs.
    pub failed: u64,
    /// Total missed occurrences.
    pub missed: u64,
    /// Total skipped occurrences.
    pub skipped: u64,
    /// Total number of worker reports that came with an outdated attempt token.
    pub stale_reports: u64,
    /// Tasks in the tables.
    pub tasks: u64,
    /// Number of replies that are stored under request keys generated by a client library.
    pub requests: u64,
    /// Ended tasks that retention may delete.
    pub ended_tasks: u64,
    /// Number of ended tasks that are exempt from automatic deletion because they have a name.
    pub named_ended_tasks: u64,

    /// Calendars in the tables.
    pub calendars: u64,
    /// Newest generation of any calendar.
    pub calendar_generation: u64,
    /// Version of the time zone data with which all tasks' run times were computed. An empty string
    /// means that the run times must be recomputed. The string is empty before the first leader is
    /// elected, and after the clock was set back.
    pub zone_data: String,

    /// Id of the newest access token.
    pub last_access_token: u64,
    /// Access tokens in the tables.
    pub access_tokens: u64,
    /// Number of namespaces that have their own rules.
    pub namespaces: u64,
    /// Secrets in the tables.
    pub secrets: u64,
    /// Line range and size of each part of the audit log, indexed by [`AuditLogPart`].
    pub audit: [AuditLogPosition; 2],
    /// Whether counts of calls from an earlier minute may still lack their audit lines.
    pub has_due_call_counts: bool,

    /// Number of worker sessions.
    pub sessions: u64,
    /// Total number of slots that the worker sessions offer.
    pub slots: u64,
    /// Tasks in the list of failing tasks.
    pub failing: u64,
    /// Number of tasks in the list of paused tasks.
    pub paused: u64,

    /// Beginning of the current minute.
    pub minute_began: Timestamp,
    /// Totals of the current minute.
    pub minute: MinuteTotals,

    /// Sequence number of the oldest notification that may still be unsent.
    pub notice_head: u64,
    /// Number of the next notification.
    pub notice_tail: u64,
    /// Open problems of each kind.
    pub problems: [u64; 8],

    /// Feature level that the cluster uses, see [`crate::tables::level`]. 0 before the first leader
    /// has set it.
    pub level: u32,
    /// A higher feature level that the cluster does not use yet, and the time since which all
    /// members have supported that level.
    pub next_level: Option<(u32, Timestamp)>,

    /// Time of the backup from which the cluster was restored. It is cleared when the scheduler is
    /// started. While it is set, the cluster sends no notifications, because the original cluster
    /// may still be running.
    pub restored_from: Option<Timestamp>,
    /// Number of task ids that were skipped when restoring from backups, because the original
    /// cluster may have used those ids after the backup. Each task that existed then skips as many
    /// run numbers.
    pub skipped_task_ids: u64,

    /// Set while more tasks are due than the leader can fire in one round.
    pub burst: Option<BacklogPeriod>,

    /// The newest epoch of the state's [lineage](crate::history::lineage).
    pub epoch: Epoch,
    /// End of the history that the cluster has lost, if it knows of any.
    pub lost_until: Option<Timestamp>,

    /// The state of the disks, as the leader has last reported it.
    pub disks: DiskState,
    /// Size of the replies that `requests` counts, with their keys.
    pub reply_bytes: u64,

    /// Running hash over all changes made to the tables since the cluster was created.
    pub history: u64,
    /// The latest checkpoints at which replicas compare their [`history`](Self::history) hash,
    /// oldest first. An unused element has the log index 0.
    pub compare: [HashCheckpoint; HASH_CHECKPOINTS_KEPT],
}

/// The hash of all changes up to a log index. It is the same on every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HashCheckpoint {
    /// Log index.
    pub index: u64,
    /// The value of [`SchedulerMetadata::history`] at `index`.
    pub hash: u64,
}

/// A period in which more tasks were due than the leader could fire in one round, so the leader ran
/// rounds back to back. An occurrence that is only waiting for its turn in this backlog does not
/// count as missed. This backlog of due tasks is unrelated to the backlog of a job's calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BacklogPeriod {
    /// Time at which the leader ran the first round of this backlog period.
    pub since: Timestamp,
    /// Time of the latest round in which the leader fired due tasks from this backlog.
    pub last: Timestamp,
}

impl SchedulerMetadata {
    /// Returns the time at which the leader began to work through the current backlog of due tasks,
    /// or `now` if there is no backlog. The result is at most [`BACKLOG_WAIT_MS_MAX`] in the past.
    ///
    /// The leader fires due tasks in rounds. If [`MISSED_THRESHOLD_MS`] passes without a new round,
    /// the backlog counts as ended. A leader change that is faster than this does not end the
    /// backlog.
    pub fn backlog_start_or_now(&self, now: Timestamp) -> Timestamp {
        let Some(backlog) = self.burst else { return now };
        let has_ended = now.millis_since(backlog.last).abs() >= MISSED_THRESHOLD_MS;
        if has_ended {
            return now;
        }

        let earliest = now.plus_millis(-BACKLOG_WAIT_MS_MAX);
        backlog.since.max(earliest).min(now)
    }

    /// Returns the number of operations in the spool.
    pub fn spool_len(&self) -> u64 {
        self.spool_tail - self.spool_head
    }

    /// Mixes the hash of one log entry's changes into the `history` hash. Also stores a checkpoint
    /// in `compare` once every `COMPARE_INTERVAL_ENTRIES` entries, and in the first entry of each
    /// minute and of each epoch, because a quiet cluster takes days to write that many. `before` is
    /// the metadata before the entry.
    pub(crate) fn update_history_hash(&mut self, before: &Self, index: u64, changes_hash: u64) {
        if self.now > self.epoch.last_at {
            self.epoch.first_at.get_or_insert(self.now);
        }
        self.epoch.last_index = index;
        self.epoch.last_at = self.now;

        // Also hash this metadata record's checksum, which is the last four bytes of the encoded
        // record. The record contains the previous `history` hash, so each hash depends on the one
        // before it.
        let record = encode(Kind::Meta, &*self);
        let checksum = &record[record.len() - CHECKSUM_BYTES..];
        let hash_input = [&changes_hash.to_be_bytes()[..], checksum].concat();
        self.history = stable_hash(&hash_input);

        let checkpoint_index = self.compare[HASH_CHECKPOINTS_KEPT - 1].index;
        let is_due_by_entries =
            index / COMPARE_INTERVAL_ENTRIES > checkpoint_index / COMPARE_INTERVAL_ENTRIES;
        let is_new_period =
            self.minute_began != before.minute_began || self.epoch.id != before.epoch.id;
        if is_due_by_entries || is_new_period {
            self.compare.rotate_left(1);
            self.compare[HASH_CHECKPOINTS_KEPT - 1] = HashCheckpoint { index, hash: self.history };
        }
    }
}
