//! Keys of the tables. Only this module knows their bytes.
//!
//! Each kind of key is declared once, with its typed parts, its table and, where kinds share a table, a tag as its first byte. The
//! declaration yields a variant of [`Key`], which names one entry, and a type in [`keys`], which gives ranges and decodes what a scan
//! returns. Tags and the order of parts are a disk format. The key of a record also names the [`Kind`] of its value, so no
//! reader or writer has to. An index entry has no value.

mod part;

pub use part::{KeyPart, KeyPrefix, KeyRange, ReadyPosition, TaskList, WaitingEntry};

use super::{AuditLogPart, Pair, Table, View};
use crate::error::StorageFault;
use crate::ids::{RequestKey, RunId, SessionId, TaskId};
use crate::run::RunOutcome;
use crate::tables::codec::Kind;
use crate::time::Timestamp;
use part::{KEY_CAPACITY, end_of_prefix};

/// Turns `A, B` into `(A, (B, ()))`, the form in which [`KeyPrefix`] lists types.
macro_rules! nested {
    () => { () };
    ($first:ty $(, $rest:ty)*) => { ($first, nested!($($rest),*)) };
}

/// Defines the type in [`keys`] for one kind of key. A key without parts needs none.
macro_rules! key_kind {
    ($kind:ident $table:ident $tag:tt) => {};
    ($kind:ident $table:ident $tag:tt $first:ty $(, $rest:ty)*) => {
        #[doc = concat!("The keys [`Key::", stringify!($kind), "`](super::Key::", stringify!($kind), ").")]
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

            /// Returns the prefix of the keys with this first part.
            pub fn with(part: $first) -> KeyPrefix<nested!($($rest),*)> {
                Self::prefix().with(part)
            }

            /// Applies [`KeyPrefix::matching`] to the first part.
            pub fn matching(part: Option<$first>) -> KeyRange {
                Self::prefix().matching(part)
            }

            /// Applies [`KeyPrefix::starting_at`] to the first part.
            pub fn starting_at(first: $first) -> KeyRange {
                Self::prefix().starting_at(first)
            }

            /// Applies [`KeyPrefix::until`] to the first part.
            pub fn until(last: $first) -> KeyRange {
                Self::prefix().until(last)
            }

            /// Returns the parts of a key, or `None` if it is of another kind or damaged.
            #[allow(unused_parens, clippy::double_parens, reason = "a single part is returned without a tuple")]
            pub fn decode(key: &'a [u8]) -> Option<($first $(, $rest)*)> {
                let mut rest = key.strip_prefix(&$tag)?;
                let parts = (<$first>::read(&mut rest)? $(, <$rest>::read(&mut rest)?)*);
                rest.is_empty().then_some(parts)
            }

            /// Returns the parts of a key that must be of this kind.
            ///
            /// # Errors
            /// The key is damaged.
            #[allow(unused_parens, reason = "as for `decode`")]
            pub fn parts(key: &'a [u8]) -> Result<($first $(, $rest)*), StorageFault> {
                Self::decode(key).ok_or_else(|| Table::$table.invalid_key())
            }
        }
    };
}

/// Defines all keys, from rows of the form `Name(parts) in Table = tag => Kind;`.
macro_rules! define_keys {
    ($($(#[$doc:meta])* $kind:ident $(($($part:ident: $type:ty),*))? in $table:ident $(= $tag:literal)? $(=> $record:ident)?;)*) => {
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

            /// Returns the encoded key. The bytes sort in the order of the parts.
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

        /// Returns the kind of the record under an encoded key, or `None` for an index entry.
        pub(crate) fn record_kind(table: Table, key: &[u8]) -> Option<Kind> {
            match (table, key) {
                $((Table::$table, [$($tag,)? ..]) => [$(Kind::$record)?].first().copied(),)*
                _ => None,
            }
        }

        /// Ranges and decoding for each kind of [`Key`]. For example, `keys::Blocked::with(namespace).with(group).all()` is the range of
        /// a group's blocked runs.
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
    /// An entry of the waiting queue, by priority (highest first) and due time. [`scan_waiting_queue`] merges the priorities.
    Waiting(priority: i8, due: Timestamp, entry: WaitingEntry) in Waiting;
    /// A ready run.
    Ready(position: ReadyPosition) in Ready;

    /// A run assigned to a session.
    Running(session: SessionId, run: RunId) in Running = 1;
    /// A lost run.
    Lost(run: RunId) in Running = 2;
    /// A run that has not ended, by due time.
    Unfinished(due: Timestamp, run: RunId) in Running = 3;
    /// A parent whose children have not all ended.
    Expanded(run: RunId) in Running = 4;
    /// A child that has not ended.
    UnfinishedChild(run: RunId) in Running = 5;
    /// A child that has not ended and is not LOST, by worker.
    WorkerChild(worker: &'a str, run: RunId) in Running = 6;
    /// A ready run that uses group capacity, and that only some workers can take.
    Selective(run: RunId) in Running = 27;

    /// An ended run in the finished or failed index, by due time. The end time follows.
    Ended(outcome: RunOutcome, due: Timestamp, run: RunId, ended: Timestamp) in Ended = 1;
    /// An ended run of one task, by outcome and number, for retention by count.
    EndedOfTask(task: TaskId, outcome: RunOutcome, number: u64) in Ended = 2;
    /// An ended task, by end time, for retention by count.
    EndedTask(ended: Timestamp, task: TaskId) in Ended = 3;
    /// A task, by [`TaskStatus::next_expiry`](crate::task::TaskStatus::next_expiry), for retention by age.
    Expiry(at: Timestamp, task: TaskId) in Ended = 4;
    /// An ended task that stays because of its name, by end time.
    NamedEndedTask(ended: Timestamp, task: TaskId) in Ended = 5;
    /// A failed job, by namespace, queue and end time.
    FailedJob(namespace: &'a str, queue: &'a str, ended: Timestamp, task: TaskId) in Ended = 6;

    /// A ledger line.
    Ledger(task: TaskId, line: u64) in Ledger => LedgerLine;
    /// Outcomes of a task's occurrences up to an instant: spans, or a range (`true`).
    Outcomes(task: TaskId, is_range: bool, until: Timestamp) in Outcomes => Outcomes;
    /// A task name, by namespace.
    Name(namespace: &'a str, name: &'a str) in Names => NameEntry;
    /// A task with a label, by namespace, label and value.
    Label(namespace: &'a str, label: &'a str, value: &'a str, task: TaskId) in Labels;

    /// Capacity in use of a group, by namespace and name.
    Group(namespace: &'a str, name: &'a str) in Groups = 1 => GroupCapacity;
    /// A blocked run of a group, in the order of the ready list.
    Blocked(namespace: &'a str, group: &'a str, priority: i8, due: Timestamp, run: RunId) in Groups = 2;
    /// A task that waits for the end of another.
    Dependent(upstream: TaskId, downstream: TaskId) in Groups = 3;
    /// Recent starts of a group with a rate, by namespace and name.
    StartLog(namespace: &'a str, group: &'a str) in Groups = 4 => StartLog;
    /// Expiry of a group's log of starts.
    StartLogExpiry(at: Timestamp, namespace: &'a str, group: &'a str) in Groups = 5;
    /// The unique tasks that have not ended, by namespace and name.
    UniqueTasks(namespace: &'a str, name: &'a str) in Groups = 6 => UniqueTasks;
    /// Counters of a queue, by namespace and name.
    Queue(namespace: &'a str, name: &'a str) in Groups = 7 => QueueCounts;
    /// An upstream run after which a task has yet to run, by that task and the number in its list.
    Followed(task: TaskId, number: u64) in Groups = 12 => FollowedRun;
    /// A task that needs another, by namespace and the name of the needed one.
    NeededBy(namespace: &'a str, name: &'a str, task: TaskId) in Groups = 16;
    /// An unmet need of a run, by needed task and occurrence. The time is [`Timestamp::MIN`] until the run is paired.
    Need(task: TaskId, at: Timestamp, run: RunId) in Groups = 17;

    /// A session.
    Session(session: SessionId) in Sessions = 1 => Session;
    /// The newest session of a worker.
    Worker(name: &'a str) in Sessions = 2 => WorkerEntry;
    /// A drained worker.
    Drained(worker: &'a str) in Sessions = 3 => Drained;
    /// The session of a worker's journal.
    Journal(id: u128) in Sessions = 4 => JournalEntry;
    /// A remembered worker without a session.
    Absent(worker: &'a str) in Sessions = 5 => Absent;
    /// Index of the remembered workers of a token, by their last contact.
    AbsentOfToken(token: u64, since: Timestamp, worker: &'a str) in Sessions = 6;

    /// A remembered reply under a key of the client library.
    ClientRequest(expires: Timestamp, nonce: u128, owner: u64) in Requests = 1 => Reply;
    /// A remembered reply under a key that the caller chose.
    CallerRequest(namespace: &'a str, key: &'a str, owner: u64) in Requests = 2 => Reply;
    /// Expiry of a reply under a caller's key, by namespace, key and owner.
    CallerKeyExpiry(at: Timestamp, namespace: &'a str, key: &'a str, owner: u64) in Requests = 3 => RequestExpiry;
    /// Number of the callers' request keys of a namespace.
    KeyCount(namespace: &'a str) in Requests = 4 => KeyCount;

    /// The record of counters.
    Meta in Meta = 0 => Meta;
    /// The record of cluster settings.
    Config in Meta = 1 => Config;
    /// Totals of the minute that begins at this instant.
    Minute(begins: Timestamp) in Meta = 2 => Minute;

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
    /// Number of tasks in a namespace that use its quota.
    TaskCount(namespace: &'a str) in Access = 4 => TaskCount;
    /// A secret, by namespace and name.
    Secret(namespace: &'a str, name: &'a str) in Access = 5 => Secret;
    /// The record of cluster keys.
    Trust in Access = 6 => Trust;
    /// An identity provider, by name.
    Provider(name: &'a str) in Access = 11 => Provider;
    /// The token of a person who has signed on, by provider, subject and id.
    PersonToken(provider: &'a str, subject: &'a str, id: u64) in Access = 12;

    /// A line of the audit log.
    Audit(part: AuditLogPart, line: u64) in Audit => AuditLine;
    /// A task in a list, of its namespace or of all namespaces (`None`).
    Listed(list: TaskList, namespace: Option<&'a str>, at: Timestamp, task: TaskId) in Lists;

    /// A notification that waits to be sent.
    Notice(number: u64) in Notices = 1 => Notice;
    /// An open problem, by kind, namespace and subject.
    Problem(kind: u8, namespace: &'a str, subject: &'a str) in Notices = 2 => Problem;
    /// A channel, by name.
    Channel(name: &'a str) in Notices = 3 => Channel;
}

/// Returns the bytes of a single part.
fn encode_part<'a>(part: impl KeyPart<'a>) -> Vec<u8> {
    let mut bytes = Vec::new();
    part.write(&mut bytes);
    bytes
}

/// Keys and ranges that do not follow from the declarations, mostly because they divide a part.
impl<'a> Key<'a> {
    /// Returns the key of a remembered reply. For the owner, see [`crate::access::Principal::request_key_owner_id`].
    pub fn request(key: &'a RequestKey, owner: u64) -> Self {
        match key {
            RequestKey::Client { expires_at, nonce } => Key::ClientRequest(*expires_at, *nonce, owner),
            RequestKey::Caller { namespace, key } => Key::CallerRequest(namespace, key, owner),
        }
    }

    /// Returns the key of the reply that a [`Key::CallerKeyExpiry`] refers to. The bytes after tag and time are copied and not decoded,
    /// because a caller's key may contain the zero that ends a string.
    pub fn request_key_from_expiry(expiry: &[u8]) -> Option<Vec<u8>> {
        let (tag, _) = keys::CallerRequest::all();
        Some([&tag, expiry.get(9..)?].concat())
    }

    /// Returns the range of the minutes that begin at or after `from` and before `to`.
    pub fn minutes_range(from: Timestamp, to: Timestamp) -> KeyRange {
        (Key::Minute(from).encode(), Key::Minute(to).encode())
    }

    /// Returns the range of a task's runs from number `first` on.
    pub fn task_runs_range(task: TaskId, first: u64) -> KeyRange {
        (Key::Run(RunId::new(task, first)).encode(), (task.0 + 1).to_be_bytes().to_vec())
    }

    /// Returns the range of a task's children with these numbers that have not ended.
    pub fn unfinished_children_range(task: TaskId, numbers: std::ops::Range<u64>) -> KeyRange {
        let key = |number| Key::UnfinishedChild(RunId::new(task, number)).encode();
        (key(numbers.start), key(numbers.end))
    }

    /// Returns the range of a worker's children: those of one task, or all.
    pub fn worker_children_range(worker: &str, task: Option<TaskId>) -> KeyRange {
        let key = |other, number| Key::WorkerChild(worker, RunId::new(task.unwrap_or(TaskId(other)), number)).encode();
        (key(0, 0), key(u64::MAX, u64::MAX))
    }

    /// Returns the range of a task's records of outcomes between two instants, both included.
    pub fn outcomes_range(task: TaskId, is_range: bool, from: Timestamp, to: Timestamp) -> KeyRange {
        let key = |until| Key::Outcomes(task, is_range, until).encode();
        (key(from), [key(to), vec![0]].concat())
    }

    /// Returns a key after the ready or blocked runs that differ from this one only in due time and id.
    pub fn end_of_similar_runs(key: &[u8]) -> Vec<u8> {
        [&key[..key.len().saturating_sub(24)], &[0xff; 25]].concat()
    }

    /// Returns the bounds of a task's runs with one scheduled time, in each index by due time.
    pub fn runs_at_bounds(task: TaskId, at: Timestamp) -> [(Key<'static>, Key<'static>); 3] {
        let (first, last) = (RunId::new(task, 0), RunId::new(task, u64::MAX));
        let ended = |outcome| (Key::Ended(outcome, at, first, at), Key::Ended(outcome, at, last, at));
        let unfinished = (Key::Unfinished(at, first), Key::Unfinished(at, last));
        [unfinished, ended(RunOutcome::Finished), ended(RunOutcome::Failed)]
    }

    /// Returns the range for [`scan_waiting_queue`] of all entries due at or before `until`.
    pub fn waiting_range_until(until: Timestamp) -> KeyRange {
        (Vec::new(), encode_part(until.plus_millis(1)))
    }

    /// Returns the range of the task names of a namespace that begin with `prefix`.
    pub fn task_names_range(namespace: &str, prefix: &str) -> KeyRange {
        let from = [&encode_part(namespace), prefix.as_bytes()].concat();
        (from.clone(), end_of_prefix(from))
    }

    /// Returns the range of one class of the ready list.
    pub fn ready_runs_range_for_requirements(class: u64) -> KeyRange {
        (encode_part(class), end_of_prefix(encode_part(class)))
    }

    /// Returns a key after all ready runs with the class and priority of this one, and before all later ones.
    pub fn end_of_ready_runs_with_priority(place: ReadyPosition) -> Vec<u8> {
        Key::end_of_similar_runs(&Key::Ready(place).encode())
    }

    /// Returns the range of the unmet needs: of one occurrence, of one task, or all.
    pub fn needs_range(task: Option<TaskId>, at: Option<Timestamp>) -> KeyRange {
        task.map_or_else(keys::Need::all, |task| keys::Need::with(task).matching(at))
    }
}

/// Decodes the number at the end of a key of any kind.
pub fn decode_trailing_number(key: &[u8]) -> Option<u64> {
    key.last_chunk().copied().map(u64::from_be_bytes)
}

/// Decodes the task at the end of a key of any kind.
pub fn decode_trailing_task_id(key: &[u8]) -> Option<TaskId> {
    decode_trailing_number(key).map(TaskId)
}

/// Decodes the run at the end of a key of any kind.
pub fn decode_run(key: &[u8]) -> Option<RunId> {
    RunId::read(&mut key.last_chunk::<16>()?.as_slice())
}

/// Scans the waiting queue by due time. Bounds and returned keys lack the priority.
///
/// # Errors
/// When the table cannot be read.
pub fn scan_waiting_queue(view: &impl View, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, StorageFault> {
    let mut found: Vec<Pair> = Vec::new();
    let mut next = Some(0);
    while let Some(lowest) = next
        && let Some((first, _)) = view.scan(Table::Waiting, &[lowest], &[0xff; 2], 1)?.pop()
    {
        let rank = first.first().copied().unwrap_or(lowest);
        // Entries beyond the last one so far would be cut off.
        let to = found.get(limit.wrapping_sub(1)).map_or(to, |(last, _)| last);
        let part = view.scan(Table::Waiting, &[&[rank], from].concat(), &[&[rank], to].concat(), limit)?;
        found.extend(part.into_iter().map(|(key, value)| (key[1..].to_vec(), value)));
        found.sort();
        found.truncate(limit);
        next = rank.checked_add(1);
    }
    Ok(found)
}

/// Decodes a key of the waiting queue, with or without its priority.
pub fn decode_waiting_queue_key(key: &[u8]) -> Option<(Timestamp, WaitingEntry)> {
    let mut rest = if matches!(key.len(), 18 | 26) { &key[1..] } else { key };
    let parts = (Timestamp::read(&mut rest)?, WaitingEntry::read(&mut rest)?);
    rest.is_empty().then_some(parts)
}

#[cfg(test)]
mod tests;
