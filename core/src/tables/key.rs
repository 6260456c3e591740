//! Keys of the tables. Only this module knows their bytes.

use super::{AuditLogPart, Pair, Table, View};
use crate::error::StorageFault;
use crate::ids::{AttemptToken, RequestKey, RunId, SessionId, TaskId};
use crate::task::RunOutcome;
use crate::time::Timestamp;

/// An entry of the waiting queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WaitingEntry {
    /// A task's next occurrence, or the end of its pause.
    Task(TaskId),
    /// A delayed run.
    Run(RunId),
}

/// The place of a run in the ready list, which is ordered by these fields.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadyPosition {
    /// See [`crate::run::Run::worker_requirements_key`].
    pub class: u64,
    /// The highest comes first. A run that yields has a lower one than any task.
    pub priority: i8,
    /// Due time.
    pub due: Timestamp,
    /// Run.
    pub run: RunId,
}

/// A list of tasks by time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum TaskList {
    /// Tasks that need attention, see [`TaskStatus::failing_since`](crate::task::TaskStatus::failing_since).
    Failing = 1,
    /// Tasks that missed an occurrence by accident, by the time at which the newest one was recorded.
    Missed = 2,
    /// Paused tasks, by the beginning of the pause.
    Paused = 3,
    /// Tasks in the state FAILED, by their end.
    Failed = 4,
    /// Tasks in the state TERMINATED, by their end.
    Terminated = 5,
}

impl TaskList {
    /// All lists.
    pub const ALL: [TaskList; 5] =
        [TaskList::Failing, TaskList::Missed, TaskList::Paused, TaskList::Failed, TaskList::Terminated];
}

/// The key of a record or of an index entry.
#[derive(Clone, PartialEq, Debug)]
pub enum Key<'a> {
    /// A task definition.
    Task(TaskId),
    /// An earlier definition of a task, by number.
    Revision(TaskId, u64),
    /// A task status.
    Status(TaskId),
    /// A run.
    Run(RunId),
    /// An operation in the spool.
    Spool(u64),
    /// An entry of the waiting queue, by priority (highest first) and due time. [`scan_waiting_queue`] merges the priorities.
    Waiting(i8, Timestamp, WaitingEntry),
    /// A ready run.
    Ready(ReadyPosition),
    /// A run assigned to a session.
    Running(SessionId, RunId),
    /// A lost run.
    Lost(RunId),
    /// A parent whose children have not all ended.
    Expanded(RunId),
    /// A ready run that uses group capacity, and that only some workers can take.
    Selective(RunId),
    /// A child that has not ended.
    UnfinishedChild(RunId),
    /// A child that has not ended and is not LOST, by worker.
    WorkerChild(&'a str, RunId),
    /// A run that has not ended, by due time.
    Unfinished(Timestamp, RunId),
    /// An ended run in the finished or failed index, by due time. The end time follows.
    Ended(RunOutcome, Timestamp, RunId, Timestamp),
    /// An ended run of one task, by outcome and number, for retention by count.
    EndedOfTask(TaskId, RunOutcome, u64),
    /// An ended task, by end time, for retention by count.
    EndedTask(Timestamp, TaskId),
    /// An ended task that stays because of its name, by end time.
    NamedEndedTask(Timestamp, TaskId),
    /// A task, by [`TaskStatus::next_expiry`](crate::task::TaskStatus::next_expiry), for retention by age.
    Expiry(Timestamp, TaskId),
    /// A ledger line.
    Ledger(TaskId, u64),
    /// Outcomes of a task's occurrences up to an instant: spans, or a range (`true`).
    Outcomes(TaskId, bool, Timestamp),
    /// A task name, by namespace.
    Name(&'a str, &'a str),
    /// A task with a label, by namespace, label and value.
    Label(&'a str, &'a str, &'a str, TaskId),
    /// Capacity in use of a group, by namespace and name.
    Group(&'a str, &'a str),
    /// Recent starts of a group with a rate, by namespace and name.
    StartLog(&'a str, &'a str),
    /// Expiry of that record.
    StartLogExpiry(Timestamp, &'a str, &'a str),
    /// The unique tasks that have not ended, by namespace and name.
    UniqueTasks(&'a str, &'a str),
    /// Counters of a queue, by namespace and name.
    Queue(&'a str, &'a str),
    /// A failed job, by namespace, queue and end time.
    FailedJob(&'a str, &'a str, Timestamp, TaskId),
    /// A blocked run of a group, in the order of the ready list.
    Blocked(&'a str, &'a str, i8, Timestamp, RunId),
    /// A task that waits for the end of another: the parent, then the dependent task.
    Dependent(TaskId, TaskId),
    /// A task that needs another, by namespace and the name of the needed one.
    NeededBy(&'a str, &'a str, TaskId),
    /// An unmet need of a run, by needed task and occurrence. The time is [`Timestamp::MIN`] until the run is paired.
    Need(TaskId, Timestamp, RunId),
    /// A run that a task still has to follow: that task, then the number in its list.
    Followed(TaskId, u64),
    /// A session.
    Session(SessionId),
    /// The newest session of a worker.
    Worker(&'a str),
    /// The session of a worker's journal.
    Journal(u128),
    /// A drained worker.
    Drained(&'a str),
    /// A remembered worker without a session.
    Absent(&'a str),
    /// Index of the remembered workers of a token, by their last contact.
    AbsentOfToken(u64, Timestamp, &'a str),
    /// A remembered reply, by request key and its owner, see [`crate::access::Principal::request_key_owner_id`].
    Request(&'a RequestKey, u64),
    /// Expiry of a reply under a caller's key, by namespace, key and owner.
    CallerKeyExpiry(Timestamp, &'a str, &'a str, u64),
    /// Number of the callers' request keys of a namespace.
    KeyCount(&'a str),
    /// The record of counters.
    Meta,
    /// The record of cluster settings.
    Config,
    /// A calendar, by namespace and name.
    Calendar(&'a str, &'a str),
    /// Number of calendars in a namespace.
    CalendarCount(&'a str),
    /// A task that uses a calendar.
    CalendarUse(&'a str, &'a str, TaskId),
    /// Status of a calendar's source, by namespace and name.
    SourceStatus(&'a str, &'a str),
    /// An access token.
    AccessToken(u64),
    /// Expiry of an access token.
    TokenExpiry(Timestamp, u64),
    /// Rules of a namespace.
    Namespace(&'a str),
    /// Number of tasks in a namespace that use its quota.
    TaskCount(&'a str),
    /// A secret, by namespace and name.
    Secret(&'a str, &'a str),
    /// The record of cluster keys.
    Trust,
    /// An identity provider, by name.
    Provider(&'a str),
    /// The token of a person who has signed on, by provider, subject and id.
    PersonToken(&'a str, &'a str, u64),
    /// A line of the audit log.
    Audit(AuditLogPart, u64),
    /// A task in a list, of its namespace or of all namespaces (`None`).
    Listed(TaskList, Option<&'a str>, Timestamp, TaskId),
    /// Totals of the minute that begins at this instant.
    Minute(Timestamp),
    /// A notification that waits to be sent.
    Notice(u64),
    /// An open problem, by kind, namespace and subject.
    Problem(u8, &'a str, &'a str),
    /// A channel, by name.
    Channel(&'a str),
}

/// Returns bytes that sort like the signed number.
fn encode_time(t: Timestamp) -> [u8; 8] {
    ((t.as_millis() as u64) ^ (1 << 63)).to_be_bytes()
}

fn decode_time(bytes: [u8; 8]) -> Timestamp {
    Timestamp::from_millis((u64::from_be_bytes(bytes) ^ (1 << 63)) as i64)
}

fn push_run_id(out: &mut Vec<u8>, id: RunId) {
    out.extend_from_slice(&id.task.0.to_be_bytes());
    out.extend_from_slice(&id.number.to_be_bytes());
}

fn push_session_id(out: &mut Vec<u8>, id: SessionId) {
    out.extend_from_slice(&id.0.index.to_be_bytes());
    out.extend_from_slice(&id.0.position.to_be_bytes());
}

/// Appends text and a terminator. Names with control characters are rejected on submit, so no text contains the terminator.
fn push_text(out: &mut Vec<u8>, s: &str) {
    out.extend_from_slice(s.as_bytes());
    out.push(0);
}

/// Returns a byte by which higher priorities sort first: -128..=127 becomes 255..=0.
fn encode_priority(priority: i8) -> u8 {
    (127 - i16::from(priority)) as u8
}

/// Appends the sort order of the ready list.
fn push_ready_order(out: &mut Vec<u8>, priority: i8, due: Timestamp, id: RunId) {
    out.push(encode_priority(priority));
    out.extend_from_slice(&encode_time(due));
    push_run_id(out, id);
}

/// Appends a tag and texts.
fn push_tagged_texts(out: &mut Vec<u8>, tag: u8, texts: &[&str]) {
    out.push(tag);
    for s in texts {
        push_text(out, s);
    }
}

/// Returns the range of the keys that begin with this prefix, whose last byte is the terminator of a text.
fn prefix_range(prefix: Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    let mut to = prefix.clone();
    // The first key after all of them has 1 in place of the terminator, 0.
    to.pop();
    to.push(1);
    (prefix, to)
}

/// Returns the range of the keys with this tag whose time is at or before `until`.
fn tag_range_until(tag: u8, until: Timestamp) -> (Vec<u8>, Vec<u8>) {
    let mut to = vec![tag];
    to.extend_from_slice(&encode_time(until.plus_millis(1)));
    (vec![tag], to)
}

/// Appends the prefix of a list of tasks, which ends with 0.
fn push_task_list_prefix(out: &mut Vec<u8>, list: TaskList, namespace: Option<&str>) {
    out.push(list as u8);
    match namespace {
        // No name is empty, so none collides with this.
        None => out.push(0),
        Some(namespace) => push_text(out, namespace),
    }
}

const TAG_RUNNING: u8 = 1;
const TAG_LOST: u8 = 2;
const TAG_UNFINISHED: u8 = 3;
const TAG_EXPANDED: u8 = 4;
const TAG_UNFINISHED_CHILD: u8 = 5;
const TAG_WORKER_CHILD: u8 = 6;
const TAG_SELECTIVE: u8 = 27;
const TAG_ENDED: u8 = 1;
const TAG_ENDED_OF_TASK: u8 = 2;
const TAG_ENDED_TASK: u8 = 3;
const TAG_EXPIRY: u8 = 4;
const TAG_NAMED_ENDED_TASK: u8 = 5;
const TAG_FAILED_JOB: u8 = 6;
const TAG_WAITING_TASK: u8 = 1;
const TAG_WAITING_RUN: u8 = 2;
const TAG_GROUP: u8 = 1;
const TAG_BLOCKED: u8 = 2;
const TAG_DEPENDENT: u8 = 3;
const TAG_NEEDED_BY: u8 = 16;
const TAG_NEED: u8 = 17;
const TAG_START_LOG: u8 = 4;
const TAG_START_LOG_EXPIRY: u8 = 5;
const TAG_UNIQUE_TASKS: u8 = 6;
const TAG_QUEUE: u8 = 7;
const TAG_FOLLOWED: u8 = 12;
const TAG_SESSION: u8 = 1;
const TAG_WORKER: u8 = 2;
const TAG_DRAINED: u8 = 3;
const TAG_JOURNAL: u8 = 4;
const TAG_ABSENT: u8 = 5;
const TAG_ABSENT_OF_TOKEN: u8 = 6;
const TAG_CLIENT_REQUEST: u8 = 1;
const TAG_CALLER_REQUEST: u8 = 2;
const TAG_CALLER_REQUEST_EXPIRY: u8 = 3;
const TAG_REQUEST_KEY_COUNT: u8 = 4;
const TAG_CALENDAR: u8 = 1;
const TAG_CALENDAR_COUNT: u8 = 2;
const TAG_CALENDAR_USE: u8 = 3;
const TAG_SOURCE_STATUS: u8 = 4;
const TAG_ACCESS_TOKEN: u8 = 1;
const TAG_TOKEN_EXPIRY: u8 = 2;
const TAG_NAMESPACE: u8 = 3;
const TAG_TASK_COUNT: u8 = 4;
const TAG_SECRET: u8 = 5;
const TAG_CLUSTER_KEYS: u8 = 6;
const TAG_PROVIDER: u8 = 11;
const TAG_PERSON_TOKEN: u8 = 12;
/// After the two keys that are a single byte, 0 and 1.
const TAG_MINUTE: u8 = 2;
const TAG_NOTICE: u8 = 1;
const TAG_PROBLEM: u8 = 2;
const TAG_CHANNEL: u8 = 3;

impl Key<'_> {
    /// Returns the table the key belongs to.
    pub fn table(&self) -> Table {
        match self {
            Key::Task(_) => Table::Tasks,
            Key::Revision(..) => Table::Revisions,
            Key::Status(_) => Table::Status,
            Key::Run(_) => Table::Runs,
            Key::Spool(_) => Table::Spool,
            Key::Waiting(..) => Table::Waiting,
            Key::Ready(..) => Table::Ready,
            Key::Running(..) | Key::Lost(_) | Key::Unfinished(..) | Key::Selective(_) => Table::Running,
            Key::Expanded(_) | Key::UnfinishedChild(_) | Key::WorkerChild(..) => Table::Running,
            Key::Ended(..) | Key::EndedOfTask(..) | Key::EndedTask(..) | Key::Expiry(..) => Table::Ended,
            Key::NamedEndedTask(..) | Key::FailedJob(..) => Table::Ended,
            Key::Ledger(..) => Table::Ledger,
            Key::Outcomes(..) => Table::Outcomes,
            Key::Name(..) => Table::Names,
            Key::Label(..) => Table::Labels,
            Key::Group(..) | Key::Blocked(..) | Key::Dependent(..) => Table::Groups,
            Key::NeededBy(..) | Key::Need(..) | Key::Queue(..) => Table::Groups,
            Key::Followed(..) | Key::StartLog(..) | Key::StartLogExpiry(..) | Key::UniqueTasks(..) => Table::Groups,
            Key::Session(_) | Key::Worker(_) | Key::Journal(_) | Key::Drained(_) => Table::Sessions,
            Key::Absent(_) | Key::AbsentOfToken(..) => Table::Sessions,
            Key::Request(..) | Key::CallerKeyExpiry(..) | Key::KeyCount(_) => Table::Requests,
            Key::Meta | Key::Config => Table::Meta,
            Key::Calendar(..) | Key::CalendarCount(_) | Key::CalendarUse(..) => Table::Calendars,
            Key::SourceStatus(..) => Table::Calendars,
            Key::AccessToken(_) | Key::TokenExpiry(..) | Key::Namespace(_) | Key::TaskCount(_) => Table::Access,
            Key::Secret(..) | Key::Trust => Table::Access,
            Key::Audit(..) => Table::Audit,
            Key::Provider(_) | Key::PersonToken(..) => Table::Access,
            Key::Listed(..) => Table::Lists,
            Key::Minute(_) => Table::Meta,
            Key::Notice(_) | Key::Problem(..) | Key::Channel(_) => Table::Notices,
        }
    }

    /// Returns the encoded key. The bytes sort in the order of the fields.
    pub fn encode(&self) -> Vec<u8> {
        // The longest keys without text have 34 bytes.
        let mut out = Vec::with_capacity(40);
        match *self {
            Key::Task(id) | Key::Status(id) => out.extend_from_slice(&id.0.to_be_bytes()),
            Key::Revision(task, number) => push_run_id(&mut out, RunId::new(task, number)),
            Key::Run(id) => push_run_id(&mut out, id),
            Key::Spool(seq) => out.extend_from_slice(&seq.to_be_bytes()),
            Key::Waiting(priority, due, what) => {
                out.push(encode_priority(priority));
                out.extend_from_slice(&encode_time(due));
                match what {
                    WaitingEntry::Task(id) => {
                        out.push(TAG_WAITING_TASK);
                        out.extend_from_slice(&id.0.to_be_bytes());
                    }
                    WaitingEntry::Run(id) => {
                        out.push(TAG_WAITING_RUN);
                        push_run_id(&mut out, id);
                    }
                }
            }
            Key::Ready(place) => {
                out.extend_from_slice(&place.class.to_be_bytes());
                push_ready_order(&mut out, place.priority, place.due, place.run);
            }
            Key::Running(holder, id) => {
                out.push(TAG_RUNNING);
                push_session_id(&mut out, holder);
                push_run_id(&mut out, id);
            }
            Key::Lost(id) => {
                out.push(TAG_LOST);
                push_run_id(&mut out, id);
            }
            Key::Selective(id) => {
                out.push(TAG_SELECTIVE);
                push_run_id(&mut out, id);
            }
            Key::Expanded(id) => {
                out.push(TAG_EXPANDED);
                push_run_id(&mut out, id);
            }
            Key::UnfinishedChild(id) => {
                out.push(TAG_UNFINISHED_CHILD);
                push_run_id(&mut out, id);
            }
            Key::WorkerChild(worker, id) => {
                push_tagged_texts(&mut out, TAG_WORKER_CHILD, &[worker]);
                push_run_id(&mut out, id);
            }
            Key::Unfinished(due, id) => {
                out.push(TAG_UNFINISHED);
                out.extend_from_slice(&encode_time(due));
                push_run_id(&mut out, id);
            }
            Key::Ended(outcome, due, id, ended) => {
                out.push(TAG_ENDED);
                out.push(outcome as u8);
                out.extend_from_slice(&encode_time(due));
                push_run_id(&mut out, id);
                out.extend_from_slice(&encode_time(ended));
            }
            Key::EndedOfTask(task, outcome, number) => {
                out.push(TAG_ENDED_OF_TASK);
                out.extend_from_slice(&task.0.to_be_bytes());
                out.push(outcome as u8);
                out.extend_from_slice(&number.to_be_bytes());
            }
            Key::EndedTask(at, task) | Key::NamedEndedTask(at, task) | Key::Expiry(at, task) => {
                out.push(match self {
                    Key::Expiry(..) => TAG_EXPIRY,
                    Key::NamedEndedTask(..) => TAG_NAMED_ENDED_TASK,
                    _ => TAG_ENDED_TASK,
                });
                out.extend_from_slice(&encode_time(at));
                out.extend_from_slice(&task.0.to_be_bytes());
            }
            Key::Ledger(task, line) => {
                out.extend_from_slice(&task.0.to_be_bytes());
                out.extend_from_slice(&line.to_be_bytes());
            }
            Key::Outcomes(task, is_range, until) => {
                out.extend_from_slice(&task.0.to_be_bytes());
                out.push(u8::from(is_range));
                out.extend_from_slice(&encode_time(until));
            }
            Key::Name(namespace, name) => {
                push_text(&mut out, namespace);
                push_text(&mut out, name);
            }
            Key::Label(namespace, label, value, task) => {
                push_text(&mut out, namespace);
                push_text(&mut out, label);
                push_text(&mut out, value);
                out.extend_from_slice(&task.0.to_be_bytes());
            }
            Key::Group(namespace, name) => push_tagged_texts(&mut out, TAG_GROUP, &[namespace, name]),
            Key::StartLog(namespace, name) => push_tagged_texts(&mut out, TAG_START_LOG, &[namespace, name]),
            Key::StartLogExpiry(at, namespace, name) => {
                out.push(TAG_START_LOG_EXPIRY);
                out.extend_from_slice(&encode_time(at));
                out.extend(Key::StartLog(namespace, name).encode());
            }
            Key::UniqueTasks(namespace, name) => push_tagged_texts(&mut out, TAG_UNIQUE_TASKS, &[namespace, name]),
            Key::Queue(namespace, name) => push_tagged_texts(&mut out, TAG_QUEUE, &[namespace, name]),
            Key::FailedJob(namespace, queue, at, task) => {
                push_tagged_texts(&mut out, TAG_FAILED_JOB, &[namespace, queue]);
                out.extend_from_slice(&encode_time(at));
                out.extend_from_slice(&task.0.to_be_bytes());
            }
            Key::Blocked(namespace, name, priority, due, id) => {
                push_tagged_texts(&mut out, TAG_BLOCKED, &[namespace, name]);
                push_ready_order(&mut out, priority, due, id);
            }
            Key::Dependent(parent, child) => {
                out.push(TAG_DEPENDENT);
                out.extend_from_slice(&parent.0.to_be_bytes());
                out.extend_from_slice(&child.0.to_be_bytes());
            }
            Key::NeededBy(namespace, name, task) => {
                push_tagged_texts(&mut out, TAG_NEEDED_BY, &[namespace, name]);
                out.extend_from_slice(&task.0.to_be_bytes());
            }
            Key::Need(task, at, run) => {
                out = Key::needs_range(Some(task), Some(at)).0;
                push_run_id(&mut out, run);
            }
            Key::Followed(task, number) => {
                out.push(TAG_FOLLOWED);
                out.extend_from_slice(&task.0.to_be_bytes());
                out.extend_from_slice(&number.to_be_bytes());
            }
            Key::Session(id) => {
                out.push(TAG_SESSION);
                push_session_id(&mut out, id);
            }
            Key::Worker(name) => push_tagged_texts(&mut out, TAG_WORKER, &[name]),
            Key::Journal(journal) => {
                out.push(TAG_JOURNAL);
                out.extend_from_slice(&journal.to_be_bytes());
            }
            Key::Drained(worker) => push_tagged_texts(&mut out, TAG_DRAINED, &[worker]),
            Key::Absent(worker) => push_tagged_texts(&mut out, TAG_ABSENT, &[worker]),
            Key::AbsentOfToken(token, since, worker) => {
                out.push(TAG_ABSENT_OF_TOKEN);
                out.extend_from_slice(&token.to_be_bytes());
                out.extend_from_slice(&encode_time(since));
                out.extend_from_slice(worker.as_bytes());
            }
            Key::Request(RequestKey::Client { expires_at, nonce }, owner) => {
                out.push(TAG_CLIENT_REQUEST);
                out.extend_from_slice(&encode_time(*expires_at));
                out.extend_from_slice(&nonce.to_be_bytes());
                out.extend_from_slice(&owner.to_be_bytes());
            }
            Key::Request(RequestKey::Caller { namespace, key }, owner) => {
                push_tagged_texts(&mut out, TAG_CALLER_REQUEST, &[namespace, key]);
                out.extend_from_slice(&owner.to_be_bytes());
            }
            Key::CallerKeyExpiry(at, namespace, key, owner) => {
                out.push(TAG_CALLER_REQUEST_EXPIRY);
                out.extend_from_slice(&encode_time(at));
                push_text(&mut out, namespace);
                push_text(&mut out, key);
                out.extend_from_slice(&owner.to_be_bytes());
            }
            Key::KeyCount(namespace) => push_tagged_texts(&mut out, TAG_REQUEST_KEY_COUNT, &[namespace]),
            Key::Meta => out.push(0),
            Key::Config => out.push(1),
            Key::Calendar(namespace, name) => push_tagged_texts(&mut out, TAG_CALENDAR, &[namespace, name]),
            Key::CalendarCount(namespace) => push_tagged_texts(&mut out, TAG_CALENDAR_COUNT, &[namespace]),
            Key::CalendarUse(namespace, name, task) => {
                push_tagged_texts(&mut out, TAG_CALENDAR_USE, &[namespace, name]);
                out.extend_from_slice(&task.0.to_be_bytes());
            }
            Key::SourceStatus(namespace, name) => push_tagged_texts(&mut out, TAG_SOURCE_STATUS, &[namespace, name]),
            Key::AccessToken(id) => {
                out.push(TAG_ACCESS_TOKEN);
                out.extend_from_slice(&id.to_be_bytes());
            }
            Key::TokenExpiry(at, id) => {
                out.push(TAG_TOKEN_EXPIRY);
                out.extend_from_slice(&encode_time(at));
                out.extend_from_slice(&id.to_be_bytes());
            }
            Key::Namespace(name) => push_tagged_texts(&mut out, TAG_NAMESPACE, &[name]),
            Key::TaskCount(namespace) => push_tagged_texts(&mut out, TAG_TASK_COUNT, &[namespace]),
            Key::Secret(namespace, name) => push_tagged_texts(&mut out, TAG_SECRET, &[namespace, name]),
            Key::Trust => out.push(TAG_CLUSTER_KEYS),
            Key::Provider(name) => push_tagged_texts(&mut out, TAG_PROVIDER, &[name]),
            Key::PersonToken(provider, subject, id) => {
                push_tagged_texts(&mut out, TAG_PERSON_TOKEN, &[provider, subject]);
                out.extend_from_slice(&id.to_be_bytes());
            }
            Key::Audit(log, number) => {
                out.push(log as u8);
                out.extend_from_slice(&number.to_be_bytes());
            }
            Key::Listed(list, namespace, at, task) => {
                push_task_list_prefix(&mut out, list, namespace);
                out.extend_from_slice(&encode_time(at));
                out.extend_from_slice(&task.0.to_be_bytes());
            }
            Key::Minute(begins) => {
                out.push(TAG_MINUTE);
                out.extend_from_slice(&encode_time(begins));
            }
            Key::Notice(number) => {
                out.push(TAG_NOTICE);
                out.extend_from_slice(&number.to_be_bytes());
            }
            Key::Problem(kind, namespace, subject) => {
                out.push(TAG_PROBLEM);
                push_tagged_texts(&mut out, kind, &[namespace, subject]);
            }
            Key::Channel(name) => push_tagged_texts(&mut out, TAG_CHANNEL, &[name]),
        }
        out
    }

    /// Returns the range of a list of tasks: those of a namespace, or all. They are in ascending order of time.
    pub fn task_list_range(list: TaskList, namespace: Option<&str>) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::with_capacity(32);
        push_task_list_prefix(&mut from, list, namespace);
        prefix_range(from)
    }

    /// Returns the range of the minutes that begin at or after `from` and before `to`.
    pub fn minutes_range(from: Timestamp, to: Timestamp) -> (Vec<u8>, Vec<u8>) {
        (Key::Minute(from).encode(), Key::Minute(to).encode())
    }

    /// Returns the range of the entries of the waiting queue with one priority that are due at or after `from`.
    pub fn waiting_range_from(priority: i8, from: Timestamp) -> (Vec<u8>, Vec<u8>) {
        ([&[encode_priority(priority)][..], &encode_time(from)].concat(), vec![encode_priority(priority), 0xff])
    }

    /// Returns the range for [`scan_waiting_queue`] of all entries due at or before `until`.
    pub fn waiting_range_until(until: Timestamp) -> (Vec<u8>, Vec<u8>) {
        (Vec::new(), encode_time(until.plus_millis(1)).to_vec())
    }

    /// Returns the range of a task's runs from number `first` on.
    pub fn task_runs_range(task: TaskId, first: u64) -> (Vec<u8>, Vec<u8>) {
        (Key::Run(RunId::new(task, first)).encode(), (task.0 + 1).to_be_bytes().to_vec())
    }

    /// Returns the range of a session's runs.
    pub fn session_runs_range(id: SessionId) -> (Vec<u8>, Vec<u8>) {
        let mut from = vec![TAG_RUNNING];
        push_session_id(&mut from, id);
        let mut to = vec![TAG_RUNNING];
        push_session_id(&mut to, SessionId(AttemptToken { index: id.0.index, position: id.0.position + 1 }));
        (from, to)
    }

    /// Returns the range of all drained workers.
    pub fn drained_workers_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_DRAINED], vec![TAG_DRAINED + 1])
    }

    /// Returns the range of all remembered workers without a session.
    pub fn absent_workers_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_ABSENT], vec![TAG_ABSENT + 1])
    }

    /// Returns the range of the remembered workers of a token.
    pub fn token_absent_workers_range(token: u64) -> (Vec<u8>, Vec<u8>) {
        let prefix = |token: u64| [&[TAG_ABSENT_OF_TOKEN][..], &token.to_be_bytes()].concat();
        (prefix(token), prefix(token.saturating_add(1)))
    }

    /// Returns the range of all parents whose children have not all ended.
    pub fn expanded_runs_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_EXPANDED], vec![TAG_EXPANDED + 1])
    }

    /// Returns the range of [`Key::Selective`].
    pub fn selective_runs_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_SELECTIVE], vec![TAG_SELECTIVE + 1])
    }

    /// Returns the range of a task's children with these numbers that have not ended.
    pub fn unfinished_children_range(task: TaskId, numbers: std::ops::Range<u64>) -> (Vec<u8>, Vec<u8>) {
        let key = |number| Key::UnfinishedChild(RunId::new(task, number)).encode();
        (key(numbers.start), key(numbers.end))
    }

    /// Returns the range of a worker's children: those of one task, or all.
    pub fn worker_children_range(worker: &str, task: Option<TaskId>) -> (Vec<u8>, Vec<u8>) {
        let key = |other, number| Key::WorkerChild(worker, RunId::new(task.unwrap_or(TaskId(other)), number)).encode();
        (key(0, 0), key(u64::MAX, u64::MAX))
    }

    /// Returns the range of the runs of all sessions.
    pub fn running_runs_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_RUNNING], vec![TAG_RUNNING + 1])
    }

    /// Returns the range of all lost runs.
    pub fn lost_runs_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_LOST], vec![TAG_LOST + 1])
    }

    /// Returns the range of all runs that have not ended.
    pub fn unfinished_runs_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_UNFINISHED], vec![TAG_UNFINISHED + 1])
    }

    /// Returns the range of all finished or failed runs.
    pub fn ended_runs_range(outcome: RunOutcome) -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_ENDED, outcome as u8], vec![TAG_ENDED, outcome as u8 + 1])
    }

    /// Returns the range of a task's ended runs with one outcome.
    pub fn task_ended_runs_range(task: TaskId, outcome: RunOutcome) -> (Vec<u8>, Vec<u8>) {
        let mut from = vec![TAG_ENDED_OF_TASK];
        from.extend_from_slice(&task.0.to_be_bytes());
        let mut to = from.clone();
        from.push(outcome as u8);
        to.push(outcome as u8 + 1);
        (from, to)
    }

    /// Returns the range of the tasks that ended at or before `until`.
    pub fn ended_tasks_range_until(until: Timestamp) -> (Vec<u8>, Vec<u8>) {
        tag_range_until(TAG_ENDED_TASK, until)
    }

    /// Returns the range of the ended tasks that stay because of their names.
    pub fn named_ended_tasks_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_NAMED_ENDED_TASK], vec![TAG_NAMED_ENDED_TASK + 1])
    }

    /// Returns the range of the tasks whose next expiry is at or before `until`.
    pub fn task_expiries_range_until(until: Timestamp) -> (Vec<u8>, Vec<u8>) {
        tag_range_until(TAG_EXPIRY, until)
    }

    /// Returns the range of a task's ledger lines from number `first` on.
    pub fn ledger_range(task: TaskId, first: u64) -> (Vec<u8>, Vec<u8>) {
        (Key::Ledger(task, first).encode(), (task.0 + 1).to_be_bytes().to_vec())
    }

    /// Returns the range of a task's records of outcomes between two instants, both included.
    pub fn outcomes_range(task: TaskId, is_range: bool, from: Timestamp, to: Timestamp) -> (Vec<u8>, Vec<u8>) {
        let key = |until| Key::Outcomes(task, is_range, until).encode();
        (key(from), [key(to), vec![0]].concat())
    }

    /// Returns the range of the task names of a namespace that begin with `prefix`.
    pub fn task_names_range(namespace: &str, prefix: &str) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::with_capacity(64);
        push_text(&mut from, namespace);
        from.extend_from_slice(prefix.as_bytes());
        // No UTF-8 text has this byte.
        let to = [from.as_slice(), &[0xff]].concat();
        (from, to)
    }

    /// Returns the range of the tasks with a label, from task `first` on.
    pub fn label_value_range(namespace: &str, label: &str, value: &str, first: TaskId) -> (Vec<u8>, Vec<u8>) {
        (
            Key::Label(namespace, label, value, first).encode(),
            Key::Label(namespace, label, value, TaskId(u64::MAX)).encode(),
        )
    }

    /// Returns the range of all tasks of a namespace with a label, whatever its value.
    pub fn label_range(namespace: &str, label: &str) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::with_capacity(namespace.len() + label.len() + 2);
        push_text(&mut from, namespace);
        push_text(&mut from, label);
        prefix_range(from)
    }

    /// Returns the start of the labels of all namespaces after this one.
    pub fn namespace_labels_end(namespace: &str) -> Vec<u8> {
        [namespace.as_bytes(), &[1]].concat()
    }

    /// Returns the range of one class of the ready list.
    pub fn ready_runs_range_for_requirements(class: u64) -> (Vec<u8>, Vec<u8>) {
        let to = match class.checked_add(1) {
            Some(next) => next.to_be_bytes().to_vec(),
            // Longer than any key of the list: class, priority, time and run.
            None => vec![0xff; 8 + 1 + 8 + 16 + 1],
        };
        (class.to_be_bytes().to_vec(), to)
    }

    /// Returns a key after all ready runs with the class and priority of this one, and before all later ones.
    pub fn end_of_ready_runs_with_priority(place: ReadyPosition) -> Vec<u8> {
        let (due, run) = (Timestamp::MAX, RunId::new(TaskId(u64::MAX), u64::MAX));
        [Key::Ready(ReadyPosition { due, run, ..place }).encode(), vec![0]].concat()
    }

    /// Returns the range of a group's blocked runs.
    pub fn blocked_runs_range(namespace: &str, name: &str) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::with_capacity(64);
        push_tagged_texts(&mut from, TAG_BLOCKED, &[namespace, name]);
        prefix_range(from)
    }

    /// Returns the range of the blocked runs of all groups.
    pub fn all_blocked_runs_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_BLOCKED], vec![TAG_BLOCKED + 1])
    }

    /// Returns a key after the ready or blocked runs that differ from this one only in due time and id.
    pub fn end_of_similar_runs(key: &[u8]) -> Vec<u8> {
        [&key[..key.len().saturating_sub(24)], &[0xff; 25]].concat()
    }

    /// Returns the range of the counters of queues: those of a namespace, or all.
    pub fn queues_range(namespace: Option<&str>) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::new();
        push_tagged_texts(&mut from, TAG_QUEUE, namespace.as_slice());
        (from.clone(), [from, vec![0xff]].concat())
    }

    /// Returns the range of a queue's failed jobs.
    pub fn failed_jobs_range(namespace: &str, queue: &str) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::new();
        push_tagged_texts(&mut from, TAG_FAILED_JOB, &[namespace, queue]);
        prefix_range(from)
    }

    /// Whether a key is that of a blocked run.
    pub fn is_blocked(key: &[u8]) -> bool {
        key.first() == Some(&TAG_BLOCKED)
    }

    /// Returns the range of the tasks that wait for a task.
    pub fn dependents_range(parent: TaskId) -> (Vec<u8>, Vec<u8>) {
        let mut to = vec![TAG_DEPENDENT];
        to.extend_from_slice(&(parent.0 + 1).to_be_bytes());
        (Key::Dependent(parent, TaskId(0)).encode(), to)
    }

    /// Returns the range of all tasks that wait for other tasks.
    pub fn all_dependents_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_DEPENDENT], vec![TAG_DEPENDENT + 1])
    }

    /// Returns the range of the unmet needs: of one occurrence, of one task, or all.
    pub fn needs_range(task: Option<TaskId>, at: Option<Timestamp>) -> (Vec<u8>, Vec<u8>) {
        let mut from = vec![TAG_NEED];
        from.extend(task.iter().flat_map(|task| task.0.to_be_bytes()));
        from.extend(task.and(at).into_iter().flat_map(encode_time));
        let to = [&from[..], &[0xff; 33]].concat();
        (from, to)
    }

    /// Returns the range of both indexes of needs.
    pub fn need_indexes_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_NEEDED_BY], vec![TAG_NEED + 1])
    }

    /// Returns the bounds of a task's runs with one scheduled time, in each index by due time.
    pub fn runs_at_bounds(task: TaskId, at: Timestamp) -> [(Key<'static>, Key<'static>); 3] {
        let (first, last) = (RunId::new(task, 0), RunId::new(task, u64::MAX));
        let ended = |outcome| (Key::Ended(outcome, at, first, at), Key::Ended(outcome, at, last, at));
        let unfinished = (Key::Unfinished(at, first), Key::Unfinished(at, last));
        [unfinished, ended(RunOutcome::Finished), ended(RunOutcome::Failed)]
    }

    /// Returns the range of the runs that tasks still have to follow.
    pub fn all_followed_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_FOLLOWED], vec![TAG_FOLLOWED + 1])
    }

    /// Returns the range of the capacity records of the groups of one namespace, or of all.
    pub fn groups_range(namespace: Option<&str>) -> (Vec<u8>, Vec<u8>) {
        let Some(namespace) = namespace else {
            return (vec![TAG_GROUP], vec![TAG_GROUP + 1]);
        };
        let mut prefix = Vec::new();
        push_tagged_texts(&mut prefix, TAG_GROUP, &[namespace]);
        prefix_range(prefix)
    }

    /// Returns the range of the start logs that expire at or before `until`.
    pub fn start_log_expiries_range_until(until: Timestamp) -> (Vec<u8>, Vec<u8>) {
        tag_range_until(TAG_START_LOG_EXPIRY, until)
    }

    /// Returns the key of the start log that an expiry entry refers to.
    pub fn start_log_from_expiry(expiry: &[u8]) -> Vec<u8> {
        expiry.get(9..).unwrap_or_default().to_vec()
    }

    /// Returns the range of [`Key::UniqueTasks`].
    pub fn unique_tasks_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_UNIQUE_TASKS], vec![TAG_UNIQUE_TASKS + 1])
    }

    /// Returns the range of a namespace's calendars.
    pub fn calendars_range(namespace: &str) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::with_capacity(64);
        push_tagged_texts(&mut from, TAG_CALENDAR, &[namespace]);
        prefix_range(from)
    }

    /// Returns the range of the calendar counts of all namespaces.
    pub fn calendar_counts_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_CALENDAR_COUNT], vec![TAG_CALENDAR_COUNT + 1])
    }

    /// Returns the range of the tasks that use a calendar.
    pub fn calendar_uses_range(namespace: &str, name: &str) -> (Vec<u8>, Vec<u8>) {
        let from = Key::CalendarUse(namespace, name, TaskId(0)).encode();
        let to = Key::CalendarUse(namespace, name, TaskId(u64::MAX)).encode();
        (from, to)
    }

    /// Returns the range of all uses of calendars.
    pub fn all_calendar_uses_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_CALENDAR_USE], vec![TAG_CALENDAR_USE + 1])
    }

    /// Returns the range of all calendars with a source.
    pub fn source_statuses_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_SOURCE_STATUS], vec![TAG_SOURCE_STATUS + 1])
    }

    /// Returns the range of the access tokens from an id on.
    pub fn access_tokens_range(first: u64) -> (Vec<u8>, Vec<u8>) {
        (Key::AccessToken(first).encode(), vec![TAG_ACCESS_TOKEN + 1])
    }

    /// Returns the range of the access tokens that expired at or before `until`.
    pub fn token_expiries_range_until(until: Timestamp) -> (Vec<u8>, Vec<u8>) {
        tag_range_until(TAG_TOKEN_EXPIRY, until)
    }

    /// Returns the range of all namespaces with rules.
    pub fn namespaces_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_NAMESPACE], vec![TAG_NAMESPACE + 1])
    }

    /// Returns the range of the task counts of all namespaces.
    pub fn task_counts_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_TASK_COUNT], vec![TAG_TASK_COUNT + 1])
    }

    /// Returns the range of all identity providers.
    pub fn providers_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_PROVIDER], vec![TAG_PROVIDER + 1])
    }

    /// Returns the range of the tokens from sign-ons. The prefix is empty, a provider, or a provider and a subject.
    pub fn person_tokens_range(prefix: &[&str]) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::new();
        push_tagged_texts(&mut from, TAG_PERSON_TOKEN, prefix);
        if prefix.is_empty() { (from, vec![TAG_PERSON_TOKEN + 1]) } else { prefix_range(from) }
    }

    /// Returns the range of all secrets.
    pub fn all_secrets_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_SECRET], vec![TAG_SECRET + 1])
    }

    /// Returns the range of a namespace's secrets.
    pub fn secrets_range(namespace: &str) -> (Vec<u8>, Vec<u8>) {
        let mut from = Vec::with_capacity(64);
        push_tagged_texts(&mut from, TAG_SECRET, &[namespace]);
        prefix_range(from)
    }

    /// Returns the range of the lines of a part of the audit log from a number on.
    pub fn audit_range_from(log: AuditLogPart, first: u64) -> (Vec<u8>, Vec<u8>) {
        (Key::Audit(log, first).encode(), vec![log as u8 + 1])
    }

    /// Returns the range of the waiting notifications from a number on.
    pub fn notices_range_from(first: u64) -> (Vec<u8>, Vec<u8>) {
        (Key::Notice(first).encode(), vec![TAG_NOTICE + 1])
    }

    /// Returns the range of all problems.
    pub fn all_problems_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_PROBLEM], vec![TAG_PROBLEM + 1])
    }

    /// Returns the range of the problems of a kind: those of a namespace, or all.
    pub fn problems_range(kind: u8, namespace: Option<&str>) -> (Vec<u8>, Vec<u8>) {
        let mut from = vec![TAG_PROBLEM, kind];
        let Some(namespace) = namespace else {
            return (from, vec![TAG_PROBLEM, kind + 1]);
        };
        push_text(&mut from, namespace);
        prefix_range(from)
    }

    /// Returns the range of all channels.
    pub fn channels_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_CHANNEL], vec![TAG_CHANNEL + 1])
    }

    /// Returns the range of all sessions.
    pub fn sessions_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_SESSION], vec![TAG_SESSION + 1])
    }

    /// Returns the range of replies to the client library that expired at or before `until`.
    pub fn client_requests_range_until(until: Timestamp) -> (Vec<u8>, Vec<u8>) {
        tag_range_until(TAG_CLIENT_REQUEST, until)
    }

    /// Returns the range of caller keys that expire at or before `until`.
    pub fn caller_expiries_range_until(until: Timestamp) -> (Vec<u8>, Vec<u8>) {
        tag_range_until(TAG_CALLER_REQUEST_EXPIRY, until)
    }

    /// Returns the range of the numbers of request keys of all namespaces.
    pub fn request_key_counts_range() -> (Vec<u8>, Vec<u8>) {
        (vec![TAG_REQUEST_KEY_COUNT], vec![TAG_REQUEST_KEY_COUNT + 1])
    }

    /// Returns the key of the reply that an expiry entry refers to: the same, without the time.
    pub fn request_key_from_expiry(expiry: &[u8]) -> Option<Vec<u8>> {
        let names = expiry.get(9..)?;
        let mut key = vec![TAG_CALLER_REQUEST];
        key.extend_from_slice(names);
        Some(key)
    }
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

fn decode_run_id_at(bytes: &[u8], at: usize) -> Option<RunId> {
    Some(RunId::new(TaskId(u64_at(bytes, at)?), u64_at(bytes, at + 8)?))
}

fn time_at(bytes: &[u8], at: usize) -> Option<Timestamp> {
    Some(decode_time(bytes.get(at..at + 8)?.try_into().ok()?))
}

fn decode_two_texts(tag: u8, key: &[u8]) -> Option<(&str, &str)> {
    let rest = key.strip_prefix(&[tag])?;
    std::str::from_utf8(rest).ok()?.strip_suffix('\0')?.split_once('\0')
}

/// Decodes a key that is one number.
pub fn decode_u64(key: &[u8]) -> Option<u64> {
    if key.len() == 8 { u64_at(key, 0) } else { None }
}

/// Decodes the key of a task definition or status.
pub fn decode_task(key: &[u8]) -> Option<TaskId> {
    decode_u64(key).map(TaskId)
}

/// Decodes the run at the end of a key (`Run`, `Running`, `Lost` and others).
pub fn decode_run(key: &[u8]) -> Option<RunId> {
    decode_run_id_at(key, key.len().checked_sub(16)?)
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
    let key = if matches!(key.len(), 18 | 26) { &key[1..] } else { key };
    let due = time_at(key, 0)?;
    let what = match (key.get(8)?, key.len()) {
        (&TAG_WAITING_TASK, 17) => WaitingEntry::Task(TaskId(u64_at(key, 9)?)),
        (&TAG_WAITING_RUN, 25) => WaitingEntry::Run(decode_run_id_at(key, 9)?),
        _ => return None,
    };
    Some((due, what))
}

/// Decodes a key of the ready list.
pub fn decode_ready_list_key(key: &[u8]) -> Option<ReadyPosition> {
    if key.len() != 33 {
        return None;
    }
    Some(ReadyPosition {
        class: u64_at(key, 0)?,
        priority: (127 - i16::from(key[8])) as i8,
        due: time_at(key, 9)?,
        run: decode_run_id_at(key, 17)?,
    })
}

/// Decodes a key of the finished or failed index into end time and run.
pub fn decode_ended_run_key(key: &[u8]) -> Option<(Timestamp, RunId)> {
    if key.len() != 34 {
        return None;
    }
    Some((time_at(key, 26)?, decode_run_id_at(key, 10)?))
}

/// Decodes the due time in a key of the finished or failed index, or of the list of runs that have not ended.
pub fn decode_due_time(key: &[u8]) -> Option<Timestamp> {
    match key.len() {
        34 => time_at(key, 2),
        25 => time_at(key, 1),
        _ => None,
    }
}

/// Decodes the task at the end of a key (`Label`, `EndedTask`, `Expiry`, `Dependent`).
pub fn decode_trailing_task_id(key: &[u8]) -> Option<TaskId> {
    Some(TaskId(u64_at(key, key.len().checked_sub(8)?)?))
}

/// Decodes the key of a task in a list into time and task.
pub fn decode_task_list_entry(key: &[u8]) -> Option<(Timestamp, TaskId)> {
    let at = key.len().checked_sub(16)?;
    Some((time_at(key, at)?, TaskId(u64_at(key, at + 8)?)))
}

/// Decodes the instant in the key of a record of outcomes.
pub fn decode_outcomes_key(key: &[u8]) -> Option<Timestamp> {
    time_at(key, 9)
}

/// Decodes the key of a minute's totals into its beginning.
pub fn decode_minute(key: &[u8]) -> Option<Timestamp> {
    if key.len() != 9 || key[0] != TAG_MINUTE {
        return None;
    }
    time_at(key, 1)
}

/// Decodes the key of a group's capacity into namespace and name.
pub fn decode_group(key: &[u8]) -> Option<(&str, &str)> {
    decode_two_texts(TAG_GROUP, key)
}

/// Decodes the key of a start log into namespace and group.
pub fn decode_start_log(key: &[u8]) -> Option<(&str, &str)> {
    decode_two_texts(TAG_START_LOG, key)
}

/// Decodes the key of a queue's counters into namespace and name.
pub fn decode_queue(key: &[u8]) -> Option<(&str, &str)> {
    decode_two_texts(TAG_QUEUE, key)
}

/// Decodes the key of a label into namespace, label, value and task.
pub fn decode_label(key: &[u8]) -> Option<(&str, &str, &str, TaskId)> {
    let (texts, _) = key.split_at_checked(key.len().checked_sub(8)?)?;
    let mut texts = std::str::from_utf8(texts).ok()?.strip_suffix('\0')?.split('\0');
    let found = (texts.next()?, texts.next()?, texts.next()?, decode_trailing_task_id(key)?);
    texts.next().is_none().then_some(found)
}

/// Decodes the key of a calendar into namespace and name.
pub fn decode_calendar(key: &[u8]) -> Option<(&str, &str)> {
    decode_two_texts(TAG_CALENDAR, key)
}

/// Decodes the key of a source's status into namespace and name of the calendar.
pub fn decode_source_status(key: &[u8]) -> Option<(&str, &str)> {
    decode_two_texts(TAG_SOURCE_STATUS, key)
}

/// Decodes the number at the end of the key of an access token, or of its expiry.
pub fn decode_access_token(key: &[u8]) -> Option<u64> {
    u64_at(key, key.len().checked_sub(8)?)
}

/// Decodes the key of a secret into namespace and name.
pub fn decode_secret(key: &[u8]) -> Option<(&str, &str)> {
    decode_two_texts(TAG_SECRET, key)
}

/// Decodes the key of an identity provider.
pub fn decode_provider(key: &[u8]) -> Option<&str> {
    str::from_utf8(key.strip_prefix(&[TAG_PROVIDER])?.strip_suffix(&[0])?).ok()
}

/// Decodes the key of a namespace.
pub fn decode_namespace(key: &[u8]) -> Option<&str> {
    decode_one_text(TAG_NAMESPACE, key)
}

/// Decodes the key of a number of request keys into its namespace.
pub fn decode_key_count(key: &[u8]) -> Option<&str> {
    decode_one_text(TAG_REQUEST_KEY_COUNT, key)
}

/// Returns the worker of a [`Key::AbsentOfToken`].
pub fn decode_absent_of_token(key: &[u8]) -> Option<&str> {
    str::from_utf8(key.strip_prefix(&[TAG_ABSENT_OF_TOKEN])?.get(16..)?).ok()
}

fn decode_one_text(tag: u8, key: &[u8]) -> Option<&str> {
    let rest = key.strip_prefix(&[tag])?;
    std::str::from_utf8(rest).ok()?.strip_suffix('\0')
}

/// Decodes the key of a waiting notification.
pub fn decode_notice(key: &[u8]) -> Option<u64> {
    decode_u64(key.strip_prefix(&[TAG_NOTICE])?)
}

/// Decodes the key of a session.
pub fn decode_session(key: &[u8]) -> Option<SessionId> {
    if key.len() != 13 || key[0] != TAG_SESSION {
        return None;
    }
    let position = u32::from_be_bytes(key.get(9..13)?.try_into().ok()?);
    Some(SessionId(AttemptToken { index: u64_at(key, 1)?, position }))
}

#[cfg(test)]
mod tests;
