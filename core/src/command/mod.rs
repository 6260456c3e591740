//! Commands and their replies: the only way to change the state.
//!
//! A command is stored in the log and applied by every replica, so it carries all that replicas could compute differently, such as next run
//! times. It often names the generation that the leader saw, so that an outdated plan is rejected. The rules are in [`crate::apply`].

mod access;
mod effect;
mod items;
mod spool;

pub use access::AccessChange;
pub use effect::{LeaderHint, Outcome};
pub use items::{AssignItem, DueOccurrences, FireItem, NeededOccurrence};
pub use spool::{SpoolAction, SpoolOp, SpoolReleaseItem};

use crate::access::Principal;
use crate::alerts::problem::ProblemId;
use crate::alerts::report::Report;
use crate::calendar::CalendarSpec;
use crate::call::Call;
use crate::config::Config;
use crate::error::Rejection;
use crate::history::ledger::MissedRange;
use crate::ids::{AttemptToken, NodeId, RequestKey, RunId, SessionId, TaskId, TaskRef};
use crate::run::{LostRunOutcome, RunResult};
use crate::schedule::Schedule;
use crate::tables::codec::EncodedItem;
use crate::task::{NextRun, Policy, TaskSpec, TaskState};
use crate::time::Timestamp;
use crate::trace::TraceContext;
use crate::workers::session::{HeldAttemptAction, JournalPosition};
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
    pub items: Vec<CommandWithOrigin>,
}

/// A command and its origin.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CommandWithOrigin {
    /// Identifies retries. Absent for the leader's own commands, whose checks make retries harmless.
    pub request: Option<RequestKey>,
    /// Hash of the request as the caller sent it: a request key belongs to one content. The command itself can differ between retries,
    /// because the leader computes parts of it.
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

impl CommandWithOrigin {
    /// Returns the item as it is encoded inside an entry.
    pub fn encoded(&self) -> EncodedItem {
        EncodedItem::new(self)
    }

    /// Returns a command of the leader itself.
    pub fn from_leader(command: Command) -> Self {
        Self { request: None, content: 0, principal: Principal::Leader, address: None, trace: None, command }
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
        /// Due occurrences of the old schedule, which are recorded as missed.
        due: Option<DueOccurrences>,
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
        items: Vec<SpoolReleaseItem>,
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
        token: AttemptToken,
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
        token: AttemptToken,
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
        token: AttemptToken,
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
        held: Vec<(RunId, AttemptToken)>,
        /// Queues that the worker serves. A worker without queues takes all runs that have none.
        queues: BTreeSet<String>,
        /// End of the worker's journal; absent if it keeps none on disk.
        position: Option<JournalPosition>,
        /// Random number of each opening recorded in the journal, from the last acknowledged one to this one. See [`crate::workers::session`].
        openings: Vec<u64>,
        /// See [`crate::workers::session::Session::dedicated`].
        dedicated: bool,
        /// See [`crate::workers::session::Session::temporary`].
        temporary: bool,
    },
    /// Takes back the runs of a silent worker whose leases have expired, and ends its session with the last of them.
    SessionExpire {
        /// Session of the worker.
        session: SessionId,
        /// Newest `SessionOpen` that the leader saw; rejected if there is a newer one.
        opened_at_position: AttemptToken,
        /// Time since the last contact in milliseconds, by the monotonic clocks of leaders that had a quorum.
        silent_ms: u64,
    },
    /// Takes back all runs of a session at once, in a restored backup: its worker belongs to the old cluster.
    SessionAbandon {
        /// Session to end.
        session: SessionId,
    },
    /// Takes back the runs of a worker that has left, and ends its session unless some of them survive the worker.
    SessionClose {
        /// Session to close.
        session: SessionId,
        /// Log position of the `SessionOpen` that the worker is closing; rejected if there is a newer one.
        opened_at_position: AttemptToken,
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
        /// Also runs the occurrences that have finished or have an unfinished run.
        repeat: bool,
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
        /// Due occurrences of the old schedule, which are recorded as missed.
        due: Option<DueOccurrences>,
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
        token: AttemptToken,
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
        resolution: LostRunOutcome,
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
    /// Changes nothing. The leader proposes it once a minute, so that each minute with a leader has a record ([`crate::history::minute`]).
    Beat,
    /// Deletes notifications that were sent or given up.
    NoticesDone {
        /// Numbers of the notifications.
        numbers: Vec<u64>,
    },
    /// Opens and closes the problems that the leader has found, and notifies their receivers.
    Problems {
        /// Problems to open. One that is open gets the new report, without another notification.
        open: Vec<(ProblemId, Report)>,
        /// Problems that are over.
        close: Vec<ProblemId>,
        /// Problems that [need a review](crate::alerts::problem::Problem::needs_review).
        review: Vec<ProblemId>,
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
        /// Number of ids of tasks, and of tokens, that the old cluster may have given out since the backup.
        skipped_ids: u64,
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
    /// Begins, continues or ends a [`BacklogPeriod`](crate::tables::BacklogPeriod).
    Burst {
        /// Whether more is due than the round of this entry has fired.
        has_more: bool,
    },
    /// Assigns the run of the `Submit` just before it in the same entry, whose id the leader cannot know. The reply is that of `Assign`.
    AssignSubmitted {
        /// Session that gets the run.
        session: SessionId,
    },
    /// Cancels all runs of a task that have not ended.
    CancelAll {
        /// Task.
        task: TaskRef,
        /// Cancels only the runs of backfills.
        only_backfills: bool,
    },
    /// Creates the children of a ready parent run.
    Expand {
        /// Parent.
        run: RunId,
        /// Generation of the task for which the workers were selected.
        generation: u64,
        /// Names of the workers that get a child. A parent that is retried keeps its own.
        workers: BTreeSet<String>,
    },
    /// Forgets a worker without a session: it gets no more children.
    ForgetWorker {
        /// Worker name.
        worker: String,
    },
    /// Pairs a run with the occurrences that it needs, and releases it if their runs have finished.
    Release {
        /// Run with unmet needs.
        run: RunId,
        /// Generation of its task that the leader saw.
        generation: u64,
        /// Scheduled time of the run before jitter; absent if the search gave up.
        time_before_jitter: Option<Timestamp>,
        /// One item for each of its needs.
        needed: Vec<NeededOccurrence>,
    },
    /// Closes a problem by hand. It opens again with its next cause.
    DismissProblem(ProblemId),
    /// Retries or dismisses the failed jobs of a queue, oldest first, in bounded steps.
    SettleQueue {
        /// Namespace.
        namespace: String,
        /// Queue.
        queue: String,
        /// Whether the jobs are retried.
        retry: bool,
        /// Jobs that fail later stay, among them those that an earlier step has retried.
        until: Timestamp,
    },
}

impl Command {
    /// Returns the client call that the command carries out.
    pub fn call(&self) -> Call {
        match self {
            Command::Submit { .. } => Call::Submit,
            Command::Dequeue { .. } => Call::Dequeue,
            Command::Move { .. } => Call::Move,
            Command::Trigger { .. } => Call::Trigger,
            Command::Retry { .. } => Call::Retry,
            Command::Cancel { .. } => Call::Cancel,
            Command::CancelAll { .. } => Call::CancelAll,
            Command::Pause { .. } => Call::Pause,
            Command::Resume { .. } => Call::Resume,
            Command::ClearSpool { .. } => Call::ClearSpool,
            Command::Shutdown { .. } => Call::Shutdown,
            Command::Start => Call::Start,
            Command::Backfill { .. } => Call::Backfill,
            Command::Update { .. } => Call::Update,
            Command::Configure { .. } => Call::SetConfig,
            Command::DeleteHistory { .. } => Call::DeleteHistory,
            Command::SetCalendar { .. } => Call::SetCalendar,
            Command::DeleteCalendar { .. } => Call::DeleteCalendar,
            Command::DrainWorker { .. } => Call::DrainWorker,
            Command::UndrainWorker { .. } => Call::UndrainWorker,
            Command::ForgetWorker { .. } => Call::ForgetWorker,
            Command::Resolve { .. } => Call::Resolve,
            Command::ResetClock { .. } => Call::ResetClock,
            Command::SessionOpen { .. }
            | Command::SessionClose { .. }
            | Command::Grant { .. }
            | Command::Complete { .. }
            | Command::Nack { .. }
            | Command::NotStarted { .. } => Call::Connect,
            Command::DismissProblem(_) => Call::DismissProblem,
            Command::SettleQueue { .. } => Call::SettleQueue,
            Command::Upgrade { .. } => Call::Upgrade,
            Command::Access(change) => change.call(),
            Command::Drain { .. }
            | Command::Fire { .. }
            | Command::Due { .. }
            | Command::Assign { .. }
            | Command::AssignSubmitted { .. }
            | Command::Expand { .. }
            | Command::Release { .. }
            | Command::SessionExpire { .. }
            | Command::SessionAbandon { .. }
            | Command::Retain { .. }
            | Command::SearchedAgain { .. }
            | Command::SetZoneData { .. }
            | Command::Beat
            | Command::Burst { .. }
            | Command::NoticesDone { .. }
            | Command::Problems { .. }
            | Command::Restored { .. }
            | Command::SourceRead { .. } => Call::Internal,
        }
    }

    /// Returns the stored task that a client's command changes or starts, if it names one.
    pub fn task(&self) -> Option<&TaskRef> {
        match self {
            Command::Update { task, .. }
            | Command::Dequeue { task, .. }
            | Command::Move { task, .. }
            | Command::Trigger { task, .. }
            | Command::Pause { task, .. }
            | Command::Resume { task, .. }
            | Command::CancelAll { task, .. }
            | Command::Backfill { task, .. }
            | Command::DeleteHistory { task, .. } => Some(task),
            _ => None,
        }
    }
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
        /// After `Dequeue` or a rename: the tasks that depend on it, by name, or by id if they have none.
        dependents: Vec<String>,
    },
    /// Run after `Trigger`, `Retry`, `Cancel`, `Resolve`.
    Run {
        /// Run id; absent if the operation was spooled.
        run: Option<RunId>,
        /// Task of the run.
        task: TaskId,
    },
    /// Progress of `ClearSpool`, `Due`, `Drain`, `SessionExpire`, `SessionClose`, `Retain`, `SettleQueue`.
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
    Assigned(Vec<Option<AttemptToken>>),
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
        opened_at_position: AttemptToken,
        /// What the worker must do with each attempt it holds.
        dispositions: Vec<(RunId, AttemptToken, HeldAttemptAction)>,
    },
    /// Runs that `CancelAll` has cancelled.
    Runs(Vec<RunId>),
    /// Result of `Backfill`.
    Backfilled {
        /// Created runs, with their scheduled times.
        runs: Vec<(RunId, Timestamp)>,
        /// Number of occurrences that have finished or have an unfinished run.
        left_out: u64,
    },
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

/// A reply stored under a request key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StoredReply {
    /// Call that was answered.
    pub call: Call,
    /// [`CommandWithOrigin::content`] of the answered request.
    pub content: u64,
    /// Stored reply.
    pub reply: Reply,
}

impl StoredReply {
    /// Returns the reply if it belongs to the given call with the given content.
    ///
    /// # Errors
    /// When the key was used for another request, whose reply would be misleading.
    pub fn into_matching_reply(self, call: Call, content: u64) -> Result<Reply, Rejection> {
        let used_for = match (self.call == call, self.content == content) {
            (true, true) => return Ok(self.reply),
            (true, false) => "the same call with other content",
            (false, _) => "another call",
        };
        Err(Rejection::invalid("request", format!("this request key was used for {used_for}; use a new one")))
    }
}
