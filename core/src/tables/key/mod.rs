//! Keys of the tables. Only this module knows how keys are encoded.
//!
//! Each kind of key is declared once, with its typed parts and its table. If several kinds share a
//! table, each kind also has a tag, which becomes the key's first byte. A declaration generates a
//! variant of [`Key`], which identifies one entry. It also generates a type in [`keys`], which
//! builds scan ranges and decodes scanned keys. The tags and the order of the parts belong to the
//! disk format.
//!
//! The declaration of a record's key also gives the [`Kind`] of its value, so readers and writers
//! need not specify the kind. An index entry has no value.
//!
//! For example, `Session(session: SessionId) in Sessions = 1 => Session;` declares a key in the
//! table `Sessions` that consists of the tag 1 and a session id, and whose value is a
//! `Kind::Session`. A row without `=>` declares an index entry.

mod part;

use part::{KEY_CAPACITY, end_of_prefix};
pub use part::{KeyPart, KeyPrefix, KeyRange, LinePosition, ReadyPosition, TaskList, WaitingEntry};

use super::{AuditLogPart, Pair, Table, View};
use crate::error::StorageFault;
use crate::ids::{RequestKey, RotationId, RunId, SessionId, TaskId};
use crate::jobs::CallStage;
use crate::run::RunOutcome;
use crate::tables::codec::Kind;
use crate::time::Timestamp;

/// Size of an encoded [`Timestamp`].
const TIME_BYTES: usize = 8;

/// Size of an encoded [`TaskId`].
const TASK_ID_BYTES: usize = 8;

/// Size of an encoded [`RunId`].
const RUN_ID_BYTES: usize = 16;

/// Turns `A, B` into `(A, (B, ()))`, the form in which [`KeyPrefix`] lists types.
macro_rules! nested {
    () => { () };
    ($first:ty $(, $rest:ty)*) => { ($first, nested!($($rest),*)) };
}

/// Defines the type in [`keys`] for one kind of key. No type is defined for a key that has no
/// parts.
macro_rules! key_kind {
    ($kind:ident $table:ident $tag:tt) => {};
    ($kind:ident $table:ident $tag:tt $first:ty $(, $rest:ty)*) => {
        #[doc = concat!(
            "The keys [`Key::", stringify!($kind), "`](super::Key::", stringify!($kind), ")."
        )]
        #[derive(Debug)]
        pub struct $kind;

        impl<'a> $kind {
            /// Returns the prefix that all keys of this kind share.
            pub fn prefix() -> KeyPrefix<nested!($first $(, $rest)*)> {
                KeyPrefix::new(Table::$table, &$tag)
            }

            /// Returns the range of all keys of this kind.
            pub fn all() -> KeyRange {
                Self::prefix().all()
            }

            /// Returns the prefix shared by all keys whose first part is `part`.
            pub fn with(part: $first) -> KeyPrefix<nested!($($rest),*)> {
                Self::prefix().with(part)
            }

            /// Applies [`KeyPrefix::matching`] to the first part of the key.
            pub fn matching(part: Option<$first>) -> KeyRange {
                Self::prefix().matching(part)
            }

            /// Applies [`KeyPrefix::starting_at`] to the first part of the key.
            pub fn starting_at(first: $first) -> KeyRange {
                Self::prefix().starting_at(first)
            }

            /// Returns the range of keys whose first part is less than or equal to `last`. See
            /// [`KeyPrefix::until`].
            pub fn until(last: $first) -> KeyRange {
                Self::prefix().until(last)
            }

            /// Returns the parts of a key, or `None` if it is of another kind or damaged.
            #[allow(
                unused_parens,
                clippy::double_parens,
                reason = "a single part is returned without a tuple"
            )]
            pub fn decode(key: &'a [u8]) -> Option<($first $(, $rest)*)> {
                let mut rest = key.strip_prefix(&$tag)?;
                let parts = (<$first>::read(&mut rest)? $(, <$rest>::read(&mut rest)?)*);
                rest.is_empty().then_some(parts)
            }

            /// Returns the parts of a key that must be of this kind.
            ///
            /// # Errors
            /// Fails if the key is damaged or of another kind.
            #[allow(unused_parens, reason = "as for `decode`")]
            pub fn parts(key: &'a [u8]) -> Result<($first $(, $rest)*), StorageFault> {
                Self::decode(key).ok_or_else(|| Table::$table.invalid_key())
            }
        }
    };
}

/// Defines all keys, from rows of the form `Name(parts) in Table = tag => Kind;`.
macro_rules! define_keys {
    ($(
        $(#[$doc:meta])*
        $kind:ident $(($($part:ident: $type:ty),*))?
        in $table:ident $(= $tag:literal)? $(=> $record:ident)?;
    )*) => {
        /// The key of a record or of an index entry.
        #[derive(Clone, PartialEq, Debug)]
        pub enum Key<'a> {
            $($(#[$doc])* $kind $(($($type),*))?,)*
        }

        impl Key<'_> {
            /// Returns the table the key belongs to.
            pub fn table(&self) -> Table {
                match self {
                    $(Key::$kind { .. } => Table::$table,)*
                }
            }

            /// Returns the encoded key. Encoded keys of one kind sort by their first part, then by
            /// their second part, and so on.
            pub fn encode(&self) -> Vec<u8> {
                let mut bytes = Vec::with_capacity(KEY_CAPACITY);
                match *self {
                    $(Key::$kind $(($($part),*))? => {
                        $(bytes.push($tag);)?
                        $($($part.write(&mut bytes);)*)?
                    })*
                }
                bytes
            }
        }

        /// The variants of [`Key`] without their parts.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum KeyKind {
            $($kind,)*
        }

        impl KeyKind {
            /// Returns the kind of an encoded key.
            pub(crate) fn of(table: Table, key: &[u8]) -> Option<Self> {
                match (table, key) {
                    $((Table::$table, [$($tag,)? ..]) => Some(Self::$kind),)*
                    _ => None,
                }
            }
        }

        /// Returns the kind of the record under an encoded key, or `None` for an index entry.
        pub(crate) fn record_kind(table: Table, key: &[u8]) -> Option<Kind> {
            match (table, key) {
                $((Table::$table, [$($tag,)? ..]) => [$(Kind::$record)?].first().copied(),)*
                _ => None,
            }
        }

        /// Ranges and decoding for each kind of [`Key`]. For example,
        /// `keys::Blocked::with(namespace).with(group).all()` is the range of a group's blocked
        /// runs.
        pub mod keys {
            use super::*;

            $(key_kind!($kind $table [$($tag)?] $($($type),*)?);)*
        }

        #[cfg(test)]
        const TAGS: &[(Table, &[u8])] = &[$((Table::$table, &[$($tag)?])),*];
    };
}

define_keys! {
    /// A task definition.
    Task(task: TaskId) in Tasks => Task;
    /// An earlier definition of a task, by number.
    Revision(task: TaskId, number: u64) in Revisions => Task;
    /// A task status.
    Status(task: TaskId) in Status => TaskStatus;
    /// A run.
    Run(run: RunId) in Runs => Run;
    /// An operation in the spool.
    Spool(number: u64) in Spool => SpoolOp;
    /// An entry of the waiting queue, by priority (highest first) and due time.
    /// [`scan_waiting_queue`] merges the entries of all priorities into one list by due time.
    Waiting(priority: i8, due: Timestamp, entry: WaitingEntry) in Waiting;
    /// A ready run.
    Ready(position: ReadyPosition) in Ready;

    /// A run assigned to a session.
    Running(session: SessionId, run: RunId) in Running = 1;
    /// A lost run.
    Lost(run: RunId) in Running = 2;
    /// A run that has not ended, by due time.
    Unfinished(due: Timestamp, run: RunId) in Running = 3;
    /// A parent run that waits for its child runs to end.
    Expanded(run: RunId) in Running = 4;
    /// A child run that has not ended.
    UnfinishedChild(run: RunId) in Running = 5;
    /// A child run that has not ended and is not LOST, indexed by the worker that it is bound to.
    WorkerChild(worker: &'a str, run: RunId) in Running = 6;
    /// A ready run that uses group capacity, and that only some workers can take.
    Selective(run: RunId) in Running = 27;
    /// A task of which workers need a [local copy](crate::task::TaskStatus::is_local).
    LocalTask(task: TaskId, generation: u64) in Running = 28;
    /// A run that waits for room in its namespace, by its [root](crate::run::Run::root).
    AwaitsRoom(namespace: &'a str, root: RunId, run: RunId) in Running = 40;

    /// An ended run in the index of finished runs or of failed runs, sorted by due time. The key's
    /// last part is the run's end time.
    Ended(outcome: RunOutcome, due: Timestamp, run: RunId, ended: Timestamp) in Ended = 1;
    /// An ended run, indexed by task, outcome and run number. Used to delete the oldest runs if a
    /// task has too many.
    EndedOfTask(task: TaskId, outcome: RunOutcome, number: u64) in Ended = 2;
    /// An ended task, indexed by end time. Used to delete the oldest ended tasks if the cluster has
    /// too many.
    EndedTask(ended: Timestamp, task: TaskId) in Ended = 3;
    /// A task, indexed by [`TaskStatus::next_expiry`](crate::task::TaskStatus::next_expiry). Used
    /// to find records that are old enough to be deleted.
    Expiry(at: Timestamp, task: TaskId) in Ended = 4;
    /// An ended task that is exempt from automatic deletion because it has a name, indexed by end
    /// time.
    NamedEndedTask(ended: Timestamp, task: TaskId) in Ended = 5;
    /// A failed one-shot task, by namespace, queue and end time.
    FailedInQueue(namespace: &'a str, queue: &'a str, ended: Timestamp, task: TaskId) in Ended = 6;

    /// A ledger line.
    Ledger(task: TaskId, line: u64) in Ledger => LedgerLine;
    /// A record with the outcomes of a task's occurrences up to the time `until`. If `is_range` is
    /// true, it holds one range of missed or skipped occurrences. Otherwise it holds spans of
    /// evenly spaced occurrences.
    Outcomes(task: TaskId, is_range: bool, until: Timestamp) in Outcomes => Outcomes;
    /// A task name, by namespace.
    Name(namespace: &'a str, name: &'a str) in Names => NameEntry;
    /// A task with a label, by namespace, label and value.
    Label(namespace: &'a str, label: &'a str, value: &'a str, task: TaskId) in Labels;

    /// The counters that track how much of a group's capacity is in use, by namespace and group
    /// name.
    Group(namespace: &'a str, name: &'a str) in Groups = 1 => GroupCapacity;
    /// A run that waits for capacity in its group. As in the ready list, these runs are sorted by
    /// priority and due time.
    Blocked(namespace: &'a str, group: &'a str, priority: i8, due: Timestamp, run: RunId)
        in Groups = 2;
    /// A blocked call, by its rotation and its turn.
    BlockedCall(task: TaskId, priority: i8, queue: &'a str, turn: u64, number: u64) in Groups = 6;
    /// A downstream task that waits for an upstream task to end.
    Dependent(upstream: TaskId, downstream: TaskId) in Groups = 3;
    /// The recent start times of a rate-limited group's runs, by namespace and group name.
    StartLog(namespace: &'a str, group: &'a str) in Groups = 4 => StartLog;
    /// The time at which a group's `StartLog` can be deleted.
    StartLogExpiry(at: Timestamp, namespace: &'a str, group: &'a str) in Groups = 5;
    /// Counters of a queue, by namespace and name.
    Queue(namespace: &'a str, name: &'a str) in Groups = 7 => QueueCounts;
    /// An ended upstream run for which the downstream `task` has yet to create its own run.
    /// `number` is the entry's position in that task's `to_follow` range.
    Followed(task: TaskId, number: u64) in Groups = 12 => FollowedRun;
    /// Records that `task` lists the upstream task `name` in its `needs` policy.
    NeededBy(namespace: &'a str, name: &'a str, task: TaskId) in Groups = 16;
    /// Records that `run` waits for the occurrence `at` of the upstream `task`. `at` is
    /// [`Timestamp::MIN`] until the leader has computed the occurrence.
    Need(task: TaskId, at: Timestamp, run: RunId) in Groups = 17;

    /// A session.
    Session(session: SessionId) in Sessions = 1 => Session;
    /// The newest session of a worker.
    Worker(name: &'a str) in Sessions = 2 => WorkerEntry;
    /// A drained worker.
    Drained(worker: &'a str) in Sessions = 3 => Drained;
    /// Maps a worker's journal id to the session that uses this journal.
    Journal(id: u128) in Sessions = 4 => JournalEntry;
    /// A worker whose session has ended, but which the cluster still remembers.
    Absent(worker: &'a str) in Sessions = 5 => Absent;
    /// An absent worker, indexed by the access token that it used and by the time of its last
    /// contact.
    AbsentOfToken(token: u64, since: Timestamp, worker: &'a str) in Sessions = 6;

    /// The stored reply to a request whose key was generated by the client library.
    ClientRequest(expires: Timestamp, nonce: u128, owner: u64) in Requests = 1 => Reply;
    /// A stored reply whose request key the caller chose.
    CallerRequest(namespace: &'a str, key: &'a str, owner: u64) in Requests = 2 => Reply;
    /// The time at which a `CallerRequest` reply expires. The key's other parts identify that
    /// reply.
    CallerKeyExpiry(at: Timestamp, namespace: &'a str, key: &'a str, owner: u64)
        in Requests = 3 => RequestExpiry;
    /// Number of caller-supplied request keys in a namespace.
    KeyCount(namespace: &'a str) in Requests = 4 => KeyCount;
    /// Size of the `ClientRequest` records of one owner.
    ReplyBytes(owner: u64) in Requests = 5 => ReplyBytes;

    /// The scheduler's metadata record, which holds the cluster-wide counters.
    Meta in Meta = 0 => Meta;
    /// The record of cluster settings.
    Config in Meta = 1 => Config;
    /// Totals of the minute that begins at this instant.
    Minute(begins: Timestamp) in Meta = 2 => Minute;
    /// The epochs before the current one, which is in the metadata.
    EndedEpochs in Meta = 8 => Lineage;
    /// The newest loss of history.
    LostHistory in Meta = 9 => LostHistory;

    /// A calendar, by namespace and name.
    Calendar(namespace: &'a str, name: &'a str) in Calendars = 1 => Calendar;
    /// Number of calendars in a namespace.
    CalendarCount(namespace: &'a str) in Calendars = 2 => CalendarCount;
    /// A task that uses a calendar.
    CalendarUse(namespace: &'a str, name: &'a str, task: TaskId) in Calendars = 3;
    /// Status of a calendar's source, by namespace and name.
    SourceStatus(namespace: &'a str, name: &'a str) in Calendars = 4 => SourceStatus;

    /// An access token.
    AccessToken(id: u64) in Access = 1 => AccessToken;
    /// Expiry of an access token.
    TokenExpiry(at: Timestamp, id: u64) in Access = 2;
    /// Rules of a namespace.
    Namespace(name: &'a str) in Access = 3 => Namespace;
    /// Number of tasks that count against a namespace's quota.
    TaskCount(namespace: &'a str) in Access = 4 => TaskCount;
    /// What the tables hold for a namespace.
    Account(namespace: &'a str) in Access = 20 => Account;
    /// A secret, by namespace and name.
    Secret(namespace: &'a str, name: &'a str) in Access = 5 => Secret;
    /// The record of cluster keys.
    Trust in Access = 6 => Trust;
    /// An identity provider, by name.
    Provider(name: &'a str) in Access = 11 => Provider;
    /// The access token of a person who has signed on. The key consists of the identity provider,
    /// the person's id at that provider (`subject`), and the token's id.
    PersonToken(provider: &'a str, subject: &'a str, id: u64) in Access = 12;

    /// A line of the audit log.
    Audit(part: AuditLogPart, line: u64) in Audit = 1 => AuditLine;
    /// The newest hash and the size of a chain of audit lines.
    AuditChain(part: AuditLogPart, chain: &'a str) in Audit = 2 => AuditChain;
    /// A line of the audit log, by its chain.
    ChainedLine(part: AuditLogPart, chain: &'a str, line: u64) in Audit = 3;
    /// A chain of audit lines, by its [size class](crate::access::AuditChain::size_class).
    ChainSize(part: AuditLogPart, class: u64, chain: &'a str) in Audit = 4;
    /// The unfinished audit line that counts the calls of one token in one minute. The token 0
    /// stands for the cluster key.
    CallCount(minute: Timestamp, token: u64) in Audit = 5 => AuditLine;
    /// A task in a `TaskList`, such as the list of failing tasks. `namespace` is `None` for the
    /// list that covers all namespaces.
    Listed(list: TaskList, namespace: Option<&'a str>, at: Timestamp, task: TaskId) in Lists;

    /// A notification that waits to be sent.
    Notice(number: u64) in Notices = 1 => Notice;
    /// An open problem, by kind, namespace and subject.
    Problem(kind: u8, namespace: &'a str, subject: &'a str) in Notices = 2 => Problem;
    /// A channel, by name.
    Channel(name: &'a str) in Notices = 3 => Channel;
    /// A request for approval that waits until its namespace has room for another such problem.
    Unannounced(namespace: &'a str, run: RunId, subject: &'a str) in Notices = 4 => Problem;

    /// A job, by namespace and queue. Dequeued jobs are listed until they are deleted.
    Job(namespace: &'a str, queue: &'a str, task: TaskId) in Jobs = 1;
    /// The policies that a job has in the code of its application.
    Published(task: TaskId) in Jobs = 2 => Published;
    /// A job for which the leader must propose `Sweep`.
    Sweeping(task: TaskId) in Jobs = 3 => Refresh;
    /// A lane of a job's backlog. The group key is empty for the calls without one.
    Lane(task: TaskId, group_key: &'a str, lane: u64) in Jobs = 4 => Lane;
    /// A group of a job's failed calls.
    FailureCause(task: TaskId, id: u32) in Jobs = 5 => FailureCause;
    /// A job's totals for one minute of the day.
    JobMinute(task: TaskId, slot: u32) in Jobs = 6 => JobMinute;
    /// The unfinished calls of a job that have this key, or else the last call that has used the
    /// key.
    CallKey(task: TaskId, key: &'a str) in Jobs = 8 => CallKey;
    /// The answers for calls of a job that do not exist yet.
    HeldAnswers(task: TaskId) in Jobs = 9 => HeldAnswers;
    /// A call, by the id that its caller has given it.
    ExternalId(namespace: &'a str, id: &'a str, run: RunId) in Jobs = 10;
    /// The lanes of a job that take turns.
    Rotation(task: TaskId, id: RotationId) in Jobs = 11 => Rotation;
    /// The settings of a group key.
    GroupKey(task: TaskId, group_key: &'a str) in Jobs = 12 => GroupKeySettings;

    /// A call, by job, stage and [position](crate::jobs::CallPosition). A call with a group key has
    /// a second entry with that key.
    JobCall(
        task: TaskId, group_key: Option<&'a str>, stage: CallStage, ended: Timestamp, number: u64
    ) in Calls;
    /// A call in a lane of its job's backlog, by due time.
    Backlog(task: TaskId, group_key: &'a str, lane: u64, due: Timestamp, number: u64)
        in Backlog = 1;
    /// A lane that waits for a seat in its rotation.
    LaneInLine(
        task: TaskId, rotation: RotationId, position: LinePosition, group_key: &'a str, lane: u64
    ) in Backlog = 2;

    /// The arguments of a call, if they are too large for the run's record.
    Arguments(run: RunId) in Payloads = 1 => Payload;
    /// The result of a call, if it is too large for the run's record.
    LargeResult(run: RunId) in Payloads = 2 => Payload;

    /// A step, by run and name.
    Step(run: RunId, name: &'a str) in Steps = 1 => Step;
    /// A subtask of a step.
    Subtask(run: RunId, step: &'a str, index: u32) in Steps = 2 => Subtask;
    /// An answer in the mailbox of a run.
    Answer(run: RunId, number: u64) in Steps = 3 => Answer;
}

/// Returns the bytes of a single part.
fn encode_part<'a>(part: impl KeyPart<'a>) -> Vec<u8> {
    let mut bytes = Vec::new();
    part.write(&mut bytes);
    bytes
}

/// Keys and ranges that `define_keys!` cannot generate. Most of them need only a piece of a key
/// part, such as the task id within a `RunId`.
impl<'a> Key<'a> {
    /// Returns the table key under which the reply to a request is stored. For `owner`, see
    /// [`crate::access::Principal::request_key_owner_id`].
    pub fn request(key: &'a RequestKey, owner: u64) -> Self {
        match key {
            RequestKey::Client { expires_at, nonce } => {
                Key::ClientRequest(*expires_at, *nonce, owner)
            }
            RequestKey::Caller { namespace, key } => Key::CallerRequest(namespace, key, owner),
        }
    }

    /// Takes an encoded [`Key::CallerKeyExpiry`], and returns the table key of the stored reply
    /// that it refers to. This function skips the tag and the time, and copies the remaining bytes
    /// without decoding them. Decoding could go wrong, because a caller's request key may contain a
    /// zero byte, which the decoder would take as the end of the string.
    pub fn request_key_from_expiry(expiry: &[u8]) -> Option<Vec<u8>> {
        let (tag, _) = keys::CallerRequest::all();
        let parts_after_time = expiry.get(1 + TIME_BYTES..)?;
        Some([tag.as_slice(), parts_after_time].concat())
    }

    /// Returns a key range of per-minute records. It covers the minutes that begin in `from..to`.
    pub fn minutes_range(from: Timestamp, to: Timestamp) -> KeyRange {
        (Key::Minute(from).encode(), Key::Minute(to).encode())
    }

    /// Returns the key range for a task's unfinished child runs whose run numbers lie in `numbers`.
    pub fn unfinished_children_range(task: TaskId, numbers: std::ops::Range<u64>) -> KeyRange {
        let key = |number| Key::UnfinishedChild(RunId::new(task, number)).encode();
        (key(numbers.start), key(numbers.end))
    }

    /// Returns the key range for the child runs that are bound to `worker`. If `task` is given, the
    /// range covers only that task's child runs.
    pub fn worker_children_range(worker: &str, task: Option<TaskId>) -> KeyRange {
        let first = RunId::new(task.unwrap_or(TaskId(0)), 0);
        let last = RunId::new(task.unwrap_or(TaskId(u64::MAX)), u64::MAX);
        (Key::WorkerChild(worker, first).encode(), Key::WorkerChild(worker, last).encode())
    }

    /// Returns the key range for a task's outcome records that end between `from` and `to`, both
    /// inclusive.
    pub fn outcomes_range(
        task: TaskId,
        is_range: bool,
        from: Timestamp,
        to: Timestamp,
    ) -> KeyRange {
        let key = |until| Key::Outcomes(task, is_range, until).encode();

        // The end of a range is exclusive. An added zero byte moves it just behind the key of `to`.
        let mut end = key(to);
        end.push(0);
        (key(from), end)
    }

    /// Takes the key of a blocked run, and returns a bound that sorts after the keys of
    /// all similar runs. Runs are similar if their keys differ only in due time and run id.
    pub fn end_of_similar_runs(key: &[u8]) -> Vec<u8> {
        const SUFFIX_BYTES: usize = TIME_BYTES + RUN_ID_BYTES;

        let shared_prefix = &key[..key.len().saturating_sub(SUFFIX_BYTES)];
        [shared_prefix, &[0xff; SUFFIX_BYTES + 1]].concat()
    }

    /// Returns three pairs of key bounds for finding a task's runs that are scheduled for the time
    /// `at`. The first pair is for the index of unfinished runs, the second for finished runs, and
    /// the third for failed runs.
    pub fn runs_at_bounds(task: TaskId, at: Timestamp) -> [(Key<'static>, Key<'static>); 3] {
        let first = RunId::new(task, 0);
        let last = RunId::new(task, u64::MAX);

        let ended =
            |outcome| (Key::Ended(outcome, at, first, at), Key::Ended(outcome, at, last, at));
        let unfinished = (Key::Unfinished(at, first), Key::Unfinished(at, last));
        [unfinished, ended(RunOutcome::Finished), ended(RunOutcome::Failed)]
    }

    /// Returns the range to pass to [`scan_waiting_queue`] to get all entries that are due at or
    /// before `until`.
    pub fn waiting_range_until(until: Timestamp) -> KeyRange {
        (Vec::new(), encode_part(until.plus_millis(1)))
    }

    /// Returns the key range for the task names in `namespace` that begin with `prefix`.
    pub fn task_names_range(namespace: &str, prefix: &str) -> KeyRange {
        let from = [&encode_part(namespace), prefix.as_bytes()].concat();
        (from.clone(), end_of_prefix(from))
    }

    /// Returns the key range for the ready runs in one `class`, that is, the runs with the same
    /// worker requirements.
    pub fn ready_runs_range_for_requirements(class: u64) -> KeyRange {
        (encode_part(class), end_of_prefix(encode_part(class)))
    }

    /// Returns a bound that sorts directly after all ready runs that have the same class and
    /// priority as `position`.
    pub fn end_of_ready_runs_with_priority(position: ReadyPosition) -> Vec<u8> {
        end_of_prefix([encode_part(position.class), encode_part(position.priority)].concat())
    }

    /// Returns a key range for the runs that wait for upstream occurrences. `task` narrows the
    /// range to one upstream task, and `at` narrows it further to one occurrence of that task.
    pub fn needs_range(task: Option<TaskId>, at: Option<Timestamp>) -> KeyRange {
        match task {
            Some(task) => keys::Need::with(task).matching(at),
            None => keys::Need::all(),
        }
    }
}

/// Decodes the number at the end of a key of any kind.
pub fn decode_trailing_number(key: &[u8]) -> Option<u64> {
    key.last_chunk().copied().map(u64::from_be_bytes)
}

/// Decodes the task id at the end of a key. This works for any kind of key.
pub fn decode_trailing_task_id(key: &[u8]) -> Option<TaskId> {
    decode_trailing_number(key).map(TaskId)
}

/// Decodes the run id at the end of a key. This works for any kind of key.
pub fn decode_run(key: &[u8]) -> Option<RunId> {
    let mut last_part = key.last_chunk::<RUN_ID_BYTES>()?.as_slice();
    RunId::read(&mut last_part)
}

/// Scans the waiting queue in order of due time, across all priorities. `from`, `to` and the
/// returned keys omit the leading priority byte.
///
/// # Errors
/// Fails if the table cannot be read.
pub fn scan_waiting_queue(
    view: &impl View,
    from: &[u8],
    to: &[u8],
    limit: usize,
) -> Result<Vec<Pair>, StorageFault> {
    /// Sorts after every key of the queue, because no encoded due time begins with 0xff.
    const QUEUE_END: [u8; 2] = [0xff; 2];

    let mut entries: Vec<Pair> = Vec::new();

    // A key's first byte is its *rank*, the encoded priority. Each round jumps to the next rank
    // that has keys, and merges that rank's entries into the result.
    let mut lowest_rank: u8 = 0;
    loop {
        let mut first_pair = view.scan(Table::Waiting, &[lowest_rank], &QUEUE_END, 1)?;
        let Some((first_key, _)) = first_pair.pop() else { break };
        let rank = first_key.first().copied().unwrap_or(lowest_rank);

        // Once `limit` entries are found, scan only up to the last of them, because later entries
        // would be truncated anyway.
        let to = entries.get(limit.wrapping_sub(1)).map_or(to, |(last, _)| last);
        let rank_from = [&[rank], from].concat();
        let rank_to = [&[rank], to].concat();
        let pairs = view.scan(Table::Waiting, &rank_from, &rank_to, limit)?;

        entries.extend(pairs.into_iter().map(|(key, value)| (key[1..].to_vec(), value)));
        entries.sort();
        entries.truncate(limit);

        let Some(next_rank) = rank.checked_add(1) else { break };
        lowest_rank = next_rank;
    }

    Ok(entries)
}

/// Decodes a key of the waiting queue, with or without its priority.
pub fn decode_waiting_queue_key(key: &[u8]) -> Option<(Timestamp, WaitingEntry)> {
    // A whole key consists of the priority, the due time, the entry's tag and an id.
    const TASK_KEY_BYTES: usize = 1 + TIME_BYTES + 1 + TASK_ID_BYTES;
    const RUN_KEY_BYTES: usize = 1 + TIME_BYTES + 1 + RUN_ID_BYTES;

    let has_priority = matches!(key.len(), TASK_KEY_BYTES | RUN_KEY_BYTES);
    let mut rest = if has_priority { &key[1..] } else { key };
    let parts = (Timestamp::read(&mut rest)?, WaitingEntry::read(&mut rest)?);
    rest.is_empty().then_some(parts)
}

#[cfg(test)]
mod tests;
