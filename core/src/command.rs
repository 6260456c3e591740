//! Commands, replies and rejects.

mod access;
mod call;
mod effect;
mod items;
mod resolution;
mod spool;

pub use access::AccessChange;
pub use call::{Call, Remembered};
pub use effect::{Effect, Outcome};
pub use items::{AssignItem, ClosedRange, FireItem, MissedRange};
pub use resolution::Resolution;
pub use spool::{DrainItem, SpoolAction, SpoolOp};

use crate::access::Principal;
use crate::calendar::CalendarSpec;
use crate::config::Config;
use crate::ids::{NodeId, RequestKey, RunId, SessionId, TaskId, Token};
use crate::notice::Alarm;
use crate::run::RunResult;
use crate::schedule::Schedule;
use crate::session::{Disposition, JournalPosition};
use crate::task::{NextRun, Policy, TaskRef, TaskSpec, TaskState};
use crate::time::Timestamp;
use crate::trace::TraceContext;
use core::net::IpAddr;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// An entry of the replicated log: many commands with one timestamp.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Term of the proposer. The entry is rejected if it is committed in another term.
    pub term: u64,
    /// Leader time of the proposal.
    pub now: Timestamp,
    /// Commands, applied in order.
    pub items: Vec<Item>,
}

/// A command and its origin.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Item {
    /// Identifies retries. Absent for the leader's own commands, whose checks make retries harmless.
    pub request: Option<RequestKey>,
    /// Hash of the request as the caller sent it: a request key belongs to one content. The command itself can differ between retries, because
    /// the leader computes parts of it.
    pub content: u64,
    /// Caller.
    pub principal: Principal,
    /// Address of the caller, for the audit log.
    pub address: Option<IpAddr>,
    /// Trace of the caller, for the tasks and runs that the command creates.
    pub trace: Option<TraceContext>,
    /// Command.
    pub command: Command,
}

impl Item {
    /// Returns a command of the leader itself.
    pub fn internal(command: Command) -> Self {
        Self {
            request: None,
            content: 0,
            principal: Principal::Leader,
            address: None,
            trace: None,
            command,
        }
    }
}

/// Everything that changes the state. The order of the variants is part of the disk format: append new ones.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Accepts a task.
    Submit {
        /// Task, with `in` resolved to `at`.
        spec: Box<TaskSpec>,
        /// Its policies, settled by the leader.
        policy: Box<Policy>,
        /// First run time, computed by the leader.
        first: NextRun,
    },
    /// Removes a task from the schedule for good.
    Dequeue {
        /// Task to dequeue.
        task: TaskRef,
        /// Also cancels runs that have started, which otherwise finish.
        kill: bool,
    },
    /// Changes the start of a task.
    Move {
        /// Task to move.
        task: TaskRef,
        /// Generation from which the leader computed `next`; rejected if the task has changed since.
        generation: u64,
        /// Schedule with its new start.
        schedule: Schedule,
        /// Next run time of that schedule.
        next: NextRun,
    },
    /// Creates a run now.
    Trigger {
        /// Task to run.
        task: TaskRef,
        /// Parameters of the run.
        params: Vec<(String, String)>,
    },
    /// Gives a failed or terminated run a new round of tries.
    Retry {
        /// Run to retry.
        run: RunId,
    },
    /// Cancels a run that has not ended.
    Cancel {
        /// Run to cancel.
        run: RunId,
    },
    /// Pauses a task: it is not fired, and no attempt starts, until it resumes.
    Pause {
        /// Task to pause.
        task: TaskRef,
        /// When the task resumes by itself.
        until: Option<Timestamp>,
        /// Note for operators.
        note: String,
    },
    /// Resumes a paused task.
    Resume {
        /// Task to resume.
        task: TaskRef,
        /// Generation that the leader saw; rejected if the task has changed since.
        generation: u64,
        /// Next run time.
        next: NextRun,
        /// Occurrences missed during the pause.
        paused: Option<MissedRange>,
    },
    /// Deletes spooled operations, oldest first, in bounded steps.
    ClearSpool {
        /// Deletes only operations with smaller numbers, so that operations accepted meanwhile stay.
        upto: u64,
    },
    /// Shuts the scheduler down: nothing is fired, and new operations stay in the spool.
    Shutdown {
        /// Message for operators.
        message: String,
    },
    /// Starts the scheduler again.
    Start,
    /// Releases the oldest operations of the spool.
    Drain {
        /// Operations, oldest first, without gaps.
        items: Vec<DrainItem>,
    },
    /// Turns due occurrences into runs and advances the cursors of their tasks.
    Fire {
        /// Start of the leader's term. The overlap policy does not drop occurrences that came due shortly before it, without a leader.
        leader_since: Timestamp,
        /// One item per task.
        items: Vec<FireItem>,
    },
    /// Ends waits that are over: delayed runs become ready, lost runs stop counting towards limits.
    Due {
        /// Runs whose wait is over.
        runs: Vec<RunId>,
    },
    /// Assigns ready runs to sessions.
    Assign {
        /// Assignments, in the order of the plan.
        items: Vec<AssignItem>,
    },
    /// Grants the start of an at-most-once attempt.
    Grant {
        /// Run.
        run: RunId,
        /// Attempt.
        token: Token,
        /// Session that holds the attempt.
        session: SessionId,
        /// End of the worker's journal, including the record of this start.
        position: Option<JournalPosition>,
    },
    /// Reports the end of an attempt.
    Complete {
        /// Run.
        run: RunId,
        /// Attempt.
        token: Token,
        /// Reporting session: the one that was assigned the attempt, or a later one with the same journal.
        session: SessionId,
        /// End of the worker's journal, including the record of this result.
        position: Option<JournalPosition>,
        /// Result of the attempt.
        result: Box<RunResult>,
    },
    /// Refuses an attempt that was just assigned. The worker keeps no record of it.
    Nack {
        /// Run.
        run: RunId,
        /// Attempt.
        token: Token,
        /// Refusing session.
        session: SessionId,
        /// Reason for the refusal.
        reason: String,
    },
    /// Opens a worker's session, or reopens the one with the same journal.
    SessionOpen {
        /// Worker name.
        worker: String,
        /// Journal id.
        journal: u128,
        /// Node that the worker is part of, if any.
        node: Option<NodeId>,
        /// Maximum number of concurrent runs.
        slots: u32,
        /// Labels for placement.
        labels: BTreeMap<String, String>,
        /// Attempts that the worker holds.
        held: Vec<(RunId, Token)>,
        /// Queues that the worker serves. A worker without queues takes all runs that have none.
        queues: BTreeSet<String>,
        /// End of the worker's journal; absent if it keeps none on disk.
        position: Option<JournalPosition>,
        /// Random number of each opening recorded in the journal, from the last acknowledged one to this one. See [`crate::session`].
        openings: Vec<u64>,
    },
    /// Takes back the runs of a silent worker whose leases have expired, and ends its session with the last of them.
    SessionExpire {
        /// Session of the worker.
        session: SessionId,
        /// Newest `SessionOpen` that the leader saw; rejected if there is a newer one.
        bound: Token,
        /// Time since the last contact in milliseconds, by the monotonic clocks of leaders that had a quorum.
        silent_ms: u64,
    },
    /// Takes back the runs of a worker that has left, and ends its session unless some of them survive the worker.
    SessionClose {
        /// Session to close.
        session: SessionId,
        /// The opening that the worker has left; rejected if there is a newer one.
        bound: Token,
        /// Runs that continue under their leases.
        kept: BTreeSet<RunId>,
    },
    /// Applies the retention rules.
    Retain {
        /// Tasks to check by age: their ended runs, and ended tasks themselves.
        expired: Vec<TaskId>,
        /// The oldest ended tasks. They are deleted while the cluster has too many.
        oldest: Vec<TaskId>,
        /// Deletes stored replies that expire up to this time.
        requests_until: Timestamp,
    },
    /// Creates runs for past occurrences.
    Backfill {
        /// Task to backfill.
        task: TaskRef,
        /// Generation from which the leader computed `times`; rejected if the task has changed since.
        generation: u64,
        /// Occurrences, ascending.
        times: Vec<Timestamp>,
        /// Lets all runs start at once instead of one after the other.
        at_once: bool,
    },
    /// Replaces the definition of a task.
    Update {
        /// Task to update.
        task: TaskRef,
        /// Generation of the definition that the caller read; rejected if the task has changed since.
        generation: u64,
        /// Complete new definition, with `in` resolved to `at`.
        spec: Box<TaskSpec>,
        /// Its policies, settled by the leader.
        policy: Box<Policy>,
        /// Next run time of the new schedule; absent if the schedule stays the same.
        next: Option<NextRun>,
    },
    /// Changes cluster settings.
    Configure {
        /// New values; settings that are absent here keep theirs.
        set: Box<Config>,
        /// Settings to reset to their defaults.
        unset: Vec<String>,
    },
    /// Deletes part of a task's history.
    DeleteHistory {
        /// Task.
        task: TaskRef,
        /// Numbers of the runs to delete; runs that have not ended are kept.
        runs: Vec<u64>,
        /// Deletes ledger lines older than this.
        lines_before: Option<Timestamp>,
    },
    /// Stores the result of a repeated search for the next run time.
    SearchedAgain {
        /// Task.
        task: TaskId,
        /// Generation that the leader saw; rejected if the task has changed since.
        generation: u64,
        /// Next run time, or the time of the next search.
        next: NextRun,
    },
    /// Creates or replaces a calendar.
    SetCalendar {
        /// Namespace.
        namespace: String,
        /// Calendar name.
        name: String,
        /// Calendar definition.
        calendar: Box<CalendarSpec>,
        /// Expected generation, 0 for a calendar that does not exist; rejected if it differs.
        generation: Option<u64>,
    },
    /// Deletes a calendar that no task uses.
    DeleteCalendar {
        /// Namespace.
        namespace: String,
        /// Calendar name.
        name: String,
        /// Expected generation; rejected if it differs.
        generation: Option<u64>,
    },
    /// Drains a worker: it gets no new runs, even after it reconnects.
    DrainWorker {
        /// Worker name.
        worker: String,
        /// Note for operators.
        note: String,
    },
    /// Ends the drain of a worker.
    UndrainWorker {
        /// Worker name.
        worker: String,
    },
    /// Reports that an attempt never started and never will, according to the worker's journal. Also applies to lost runs.
    NotStarted {
        /// Run.
        run: RunId,
        /// Attempt.
        token: Token,
        /// Reporting session: the one that was assigned the attempt, or a later one with the same journal.
        session: SessionId,
        /// End of the worker's journal, including the record of the refusal.
        position: Option<JournalPosition>,
        /// Reason why it did not start.
        reason: String,
    },
    /// Sets the outcome of a lost run, on behalf of an operator.
    Resolve {
        /// Lost run.
        run: RunId,
        /// Outcome.
        resolution: Resolution,
    },
    /// Sets the time of the state back after a wrong clock moved it far ahead, on behalf of an operator.
    ResetClock {
        /// New leader time, confirmed by the clocks of a majority.
        to: Timestamp,
    },
    /// Records the time zone data with which the leader computed the run times of all tasks.
    SetZoneData {
        /// Version of the data, for example `2026f`.
        version: String,
    },
    /// Changes access records: tokens, namespaces, secrets, cluster keys.
    Access(Box<AccessChange>),
    /// Changes nothing. The leader proposes it once a minute, so that each minute with a leader has a record ([`crate::minute`]).
    Beat,
    /// Deletes notifications that were sent or given up.
    NoticesDone {
        /// Their numbers.
        numbers: Vec<u64>,
    },
    /// Raises and ends alarms, and notifies their receivers.
    Alarms {
        /// Alarms to raise. One that exists gets the new text, without another notification.
        raised: Vec<Alarm>,
        /// Names of alarms that are over.
        over: Vec<String>,
    },
    /// Raises the feature level.
    Upgrade {
        /// New level, which all members support.
        level: u32,
        /// Uses the level from now on. Otherwise only records since when all members support it.
        now: bool,
    },
    /// Turns the state into a new cluster's state, after a restore: the scheduler is shut down.
    Restored {
        /// Message for operators.
        message: String,
    },
    /// Records an attempt to read a calendar's source that changes nothing. New contents are a `SetCalendar`.
    SourceRead {
        /// Namespace.
        namespace: String,
        /// Calendar name.
        name: String,
        /// Generation that the leader saw; rejected if the calendar has changed since.
        generation: u64,
        /// Why the attempt failed, if it did.
        problem: Option<String>,
    },
    /// Begins, continues or ends a [`Burst`](crate::tables::Burst).
    Burst {
        /// Whether more is due than the round of this entry has fired.
        has_more: bool,
    },
    /// Assigns the run of the `Submit` just before it in the same entry, whose id the leader cannot know. The reply is that of `Assign`.
    AssignSubmitted {
        /// Session that gets the run.
        session: SessionId,
    },
}

/// The reply to an accepted command.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Reply {
    /// Accepted, without further data.
    Done,
    /// Task after `Submit`, `Dequeue`, `Move`, `Pause`, `Resume`, `Update`, `SearchedAgain`.
    Task {
        /// Task id.
        id: TaskId,
        /// Task name.
        name: Option<String>,
        /// Task state.
        state: TaskState,
        /// Next run time.
        next: NextRun,
        /// Generation of the definition.
        generation: u64,
        /// Whether an `Update` has found the definition that it would have written.
        unchanged: bool,
    },
    /// Run after `Trigger`, `Retry`, `Cancel`, `Resolve`.
    Run {
        /// Run id; absent if the operation was spooled.
        run: Option<RunId>,
        /// Task of the run.
        task: TaskId,
    },
    /// Progress of `ClearSpool`, `Due`, `Drain`, `SessionExpire`, `SessionClose`, `Retain`.
    Count {
        /// Number of processed records.
        count: u64,
        /// Whether more records remain.
        more: bool,
    },
    /// Result of `Fire`.
    Fired {
        /// Created runs, including deferred ones.
        runs: Vec<RunId>,
        /// Number of items rejected because the task had changed.
        refused: u32,
        /// Number of occurrences recorded as missed.
        missed: u64,
        /// Number of occurrences recorded as closed by a calendar.
        closed: u64,
    },
    /// Result of `Assign`: the token of each item, or `None` if it was rejected.
    Assigned(Vec<Option<Token>>),
    /// Result of `Complete`, `Nack`, `NotStarted`.
    Completed {
        /// Whether the token was current. If not, the report is flagged as stale.
        current: bool,
    },
    /// Result of `SessionOpen`.
    Session {
        /// Session id.
        id: SessionId,
        /// Log position of this opening.
        bound: Token,
        /// What the worker must do with each attempt it holds.
        dispositions: Vec<(RunId, Token, Disposition)>,
    },
    /// Result of `Backfill`: the created runs, including deferred ones.
    Runs(Vec<RunId>),
    /// Result of `Configure`: all settings.
    Config(Box<Config>),
    /// Result of `DeleteHistory`.
    History {
        /// Number of deleted runs.
        runs: u64,
        /// Number of deleted ledger lines.
        lines: u64,
    },
    /// Result of `SetCalendar`.
    Calendar {
        /// New generation of the calendar.
        generation: u64,
    },
    /// Result of `CreateToken` and `Login`.
    AccessToken {
        /// Token id.
        id: u64,
    },
}

/// A refusal. It is the same on every replica and changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Reject {
    /// The task, run, calendar or worker does not exist.
    #[error("{what} does not exist")]
    NotFound {
        /// What is missing, for example `task 42`.
        what: String,
    },
    /// The name belongs to another task.
    #[error("name {name:?} is taken by task {by}; choose another name, or dequeue that task first")]
    NameTaken {
        /// Requested name.
        name: String,
        /// Task that has the name.
        by: TaskId,
    },
    /// The state does not allow the command.
    #[error("{what} is {state}; {expected}")]
    WrongState {
        /// Subject, for example `task 42`.
        what: String,
        /// Its state.
        state: String,
        /// What is expected instead.
        expected: String,
    },
    /// The task has changed since the caller read it.
    #[error("task {task} is at generation {actual}, not {expected}; read it again and repeat")]
    Conflict {
        /// Task.
        task: TaskId,
        /// Generation that the caller named.
        expected: u64,
        /// Current generation.
        actual: u64,
    },
    /// The request has an invalid field.
    #[error("{field}: {problem}")]
    Invalid {
        /// Field name.
        field: String,
        /// What is wrong and what is accepted.
        problem: String,
    },
    /// The request expired before it was applied, so it was not carried out.
    #[error("the request expired at {expired_at}, now is {now}; if its outcome is unknown, check before you repeat it")]
    RequestExpired {
        /// When the request expired.
        expired_at: Timestamp,
        /// Leader time.
        now: Timestamp,
    },
    /// A limit is reached; the caller can retry later.
    #[error("{what}; try again in {retry_after_ms} ms")]
    Overloaded {
        /// Exceeded limit.
        what: String,
        /// Delay before the next try, in milliseconds.
        retry_after_ms: u64,
    },
    /// The token is not the current one of the run.
    #[error("attempt {token} of run {run} is not current")]
    StaleAttempt {
        /// Run.
        run: RunId,
        /// Token that the caller named.
        token: Token,
    },
    /// The session does not exist or is closing.
    #[error("session {session} is not live; open a new one")]
    NoSession {
        /// Session.
        session: SessionId,
    },
    /// The worker's journal contradicts the one that its session knows: it was restored or copied.
    #[error(
        "the journal of worker {worker:?} {problem}: it was restored or copied, and cannot be used; join with a new journal"
    )]
    OtherJournal {
        /// Worker name.
        worker: String,
        /// The contradiction.
        problem: String,
    },
    /// The attempt was assigned to another worker.
    #[error("attempt {token} of run {run} was never assigned to worker {worker:?}; only its own worker can report it")]
    NotYours {
        /// Run.
        run: RunId,
        /// Token that the caller named.
        token: Token,
        /// Name of the calling worker.
        worker: String,
    },
    /// The leader of an earlier term proposed the entry. Nothing was done; retry with the same request id.
    #[error("proposed in term {proposed}, committed in term {committed}")]
    WrongTerm {
        /// Term of the proposer.
        proposed: u64,
        /// Term of the log entry.
        committed: u64,
    },
    /// A record other than a task has changed since the caller read it.
    #[error("{what} is at generation {actual}, not {expected}; read it again and repeat")]
    Changed {
        /// Subject, for example `calendar "holidays"`.
        what: String,
        /// Generation that the caller named; 0 if it expected none.
        expected: u64,
        /// Current generation; 0 if it does not exist.
        actual: u64,
    },
    /// The caller's token is not valid.
    #[error("{problem}")]
    Unauthenticated {
        /// What is wrong, and what to do.
        problem: String,
    },
    /// The caller, or the namespace, may not do this.
    #[error("{problem}")]
    Denied {
        /// What is missing.
        problem: String,
    },
}

impl Reject {
    /// Returns the refusal of an invalid field.
    pub fn invalid(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Reject::Invalid {
            field: field.into(),
            problem: problem.into(),
        }
    }

    /// Returns the refusal of a subject that does not exist.
    pub fn not_found(what: impl Into<String>) -> Self {
        Reject::NotFound { what: what.into() }
    }

    /// Returns the refusal of a subject that is in the wrong state.
    pub fn wrong_state(what: impl Into<String>, state: impl Into<String>, expected: impl Into<String>) -> Self {
        Reject::WrongState {
            what: what.into(),
            state: state.into(),
            expected: expected.into(),
        }
    }

    /// Returns the refusal of a call that exceeds a limit for now.
    pub fn overloaded(what: impl Into<String>, retry_after_ms: u64) -> Self {
        Reject::Overloaded {
            what: what.into(),
            retry_after_ms,
        }
    }
}

/// Damaged data or a disk error below `apply`. It stops the node and is never a replicated reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Fault {
    /// The tables cannot be read or written.
    #[error("state tables: {0}")]
    Storage(String),
    /// A record cannot be decoded.
    #[error("state table {table}, key {key}: {problem}")]
    Damaged {
        /// Table name.
        table: &'static str,
        /// Key, in hex.
        key: String,
        /// Decoding error.
        problem: String,
    },
    /// Records contradict each other.
    #[error("state tables are inconsistent: {0}")]
    Inconsistent(String),
    /// The cluster uses features that this release does not know.
    #[error(
        "the cluster was upgraded to feature level {used}, this release knows level {known}: start the newer release on this node"
    )]
    Release {
        /// Level that the cluster uses.
        used: u32,
        /// Highest level of this release.
        known: u32,
    },
}
