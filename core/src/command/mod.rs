//! Commands and their replies: the only way to change the state.
//!
//! A command is stored in the log and applied by every replica, so it carries every value that
//! replicas could compute differently, such as next run times. Many commands also carry the
//! generation (version number) of the record that the leader read, so that the command is rejected
//! if the record has changed since. The rules are in [`crate::apply`].
//!
//! Commands come from three sources, which [`Command::method`] tells apart:
//!
//! - Clients ask for changes, such as `Submit` or `Cancel`. Such a request can carry a *request
//!   key*. Its reply is stored under that key, so that a repeated request is not carried out twice.
//! - Workers report on their *session*, the cluster's record of a connected worker, and on their
//!   *attempts* to execute runs. A worker records its attempts in a local *journal*.
//! - The leader's background loops propose the rest, for example `Fire` to turn due occurrences
//!   into runs, and `Assign` to give runs to workers.

mod access;
mod admission;
mod effect;
mod items;
mod spool;

use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};

pub use access::AccessChange;
pub use admission::Admission;
pub use effect::{LeaderHint, Outcome};
pub use items::{AssignItem, DueOccurrences, FireItem, NeededOccurrence};
use serde::{Deserialize, Serialize};
pub use spool::{SpoolAction, SpoolOp, SpoolReleaseItem};

use crate::access::Principal;
use crate::alerts::problem::ProblemId;
use crate::alerts::report::Report;
use crate::api_method::ApiMethod;
use crate::calendar::CalendarSpec;
use crate::config::Config;
use crate::error::Rejection;
use crate::history::ledger::MissedRange;
use crate::history::lineage::{Lineage, Witness};
use crate::ids::{AttemptToken, NodeId, RequestKey, RunId, SessionId, TaskId, TaskRef};
use crate::jobs::group_keys::GroupKeyChange;
use crate::jobs::{CallFilter, NewCall, Release, ReleaseId, Sweep, SweepAction};
use crate::run::steps::{Step, StepAction};
use crate::run::{LostRunOutcome, RunResult};
use crate::schedule::Schedule;
use crate::tables::DiskState;
use crate::tables::codec::EncodedItem;
use crate::task::trace::TraceContext;
use crate::task::{NextRun, Policy, PolicySpec, TaskSpec, TaskState};
use crate::time::Timestamp;
use crate::workers::session::{HeldAttemptAction, JournalPosition};

/// An entry of the replicated log: many commands with one timestamp.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Term of the proposer. The entry is rejected if it is committed in another term.
    pub term: u64,
    /// The proposer's random number for this term, which identifies its
    /// [epoch](crate::history::lineage).
    pub epoch: u64,
    /// Time at which the entry was proposed, according to the leader's clock.
    pub now: Timestamp,
    /// Commands, applied in order.
    pub items: Vec<CommandWithOrigin>,
}

/// A command and its origin.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct CommandWithOrigin {
    /// Idempotency key by which a repeated request is recognized. `None` for the leader's own
    /// commands, because their precondition checks already make repeating them harmless.
    pub request: Option<RequestKey>,
    /// Hash of the request as the caller sent it, used to detect that a request key is reused for a
    /// different request. The command itself cannot be compared, because the leader computes parts
    /// of it anew for each retry.
    pub content: u64,
    /// Caller.
    pub principal: Principal,
    /// Address of the caller, for the audit log.
    pub address: Option<IpAddr>,
    /// The caller's trace context, which is passed on to the tasks and runs that the command
    /// creates.
    pub trace: Option<TraceContext>,
    /// Command.
    pub command: Command,
}

impl CommandWithOrigin {
    /// Returns the item as it is encoded inside an entry.
    pub fn encoded(&self) -> EncodedItem {
        EncodedItem::new(self)
    }

    /// Wraps a command that comes from the leader itself instead of a client.
    pub fn from_leader(command: Command) -> Self {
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

/// A command that changes the replicated state. The order of the variants is part of the disk
/// format, so add new variants at the end.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Accepts a task.
    Submit {
        /// Task definition. A relative start time (`in`) is already converted to an absolute time
        /// (`at`).
        spec: Box<TaskSpec>,
        /// The task's policies, with defaults filled in by the leader.
        policy: Box<Policy>,
        /// First run time, computed by the leader.
        first: NextRun,
    },
    /// Removes a task from the schedule for good.
    Dequeue {
        /// Task to dequeue.
        task: TaskRef,
        /// If true, runs that have started are cancelled too. Otherwise they may finish.
        kill: bool,
    },
    /// Changes the start time of a task.
    Move {
        /// Task to move.
        task: TaskRef,
        /// The task's generation when the leader computed `next`. The command is rejected if the
        /// task has changed since.
        generation: u64,
        /// Schedule with its new start.
        schedule: Schedule,
        /// Next run time according to `schedule`.
        next: NextRun,
        /// Occurrences that were already due under the old schedule. They are recorded as missed.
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
        /// Forgets this step and all later steps first.
        from: Option<String>,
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
        /// Time at which the task resumes automatically, if any.
        until: Option<Timestamp>,
        /// Note for operators.
        note: String,
    },
    /// Resumes a paused task.
    Resume {
        /// Task to resume.
        task: TaskRef,
        /// The task's generation when the leader prepared this command. The command is rejected if
        /// the task has changed since then.
        generation: u64,
        /// Next run time.
        next: NextRun,
        /// Occurrences missed during the pause.
        paused: Option<MissedRange>,
    },
    /// Deletes spooled operations, oldest first. One command deletes only a limited number.
    ClearSpool {
        /// Only operations with a sequence number below this value are deleted, so that operations
        /// accepted in the meantime are kept.
        upto: u64,
    },
    /// Shuts the scheduler down: nothing is fired, and new operations stay in the spool.
    Shutdown {
        /// Message for operators.
        message: String,
    },
    /// Starts the scheduler again.
    Start,
    /// Takes the oldest operations out of the spool and carries them out.
    Drain {
        /// The operations to take from the spool, oldest first. No operation may be skipped.
        items: Vec<SpoolReleaseItem>,
    },
    /// Creates runs for due occurrences, and advances each task's next run time.
    Fire {
        /// Time at which the leader's term began. Occurrences that became due shortly before this
        /// time, while the cluster had no leader, are not dropped by the overlap policy.
        leader_since: Timestamp,
        /// One item per task.
        items: Vec<FireItem>,
    },
    /// Handles runs whose timer has expired. Delayed runs proceed, and runs that have missed a
    /// deadline are stopped.
    Due {
        /// Runs whose wait is over.
        runs: Vec<RunId>,
    },
    /// Assigns ready runs to sessions.
    Assign {
        /// Assignments, in the order of the plan.
        items: Vec<AssignItem>,
    },
    /// Gives a worker permission to start an attempt that [needs a
    /// grant](crate::workers::lease::needs_grant).
    Grant {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Session that holds the attempt.
        session: SessionId,
        /// End position of the worker's journal, after the worker has recorded the start of this
        /// attempt.
        position: Option<JournalPosition>,
    },
    /// Reports the end of an attempt.
    Complete {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Session that sends the report. This is either the session to which the attempt was
        /// assigned, or a later session with the same journal.
        session: SessionId,
        /// End position of the worker's journal, after the worker has recorded this result.
        position: Option<JournalPosition>,
        /// Result of the attempt.
        result: Box<RunResult>,
    },
    /// Reports that a worker rejects an attempt that was just assigned to it. The worker keeps no
    /// record of the attempt.
    Nack {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Session of the worker that rejects the attempt.
        session: SessionId,
        /// Reason for the refusal.
        reason: String,
    },
    /// Opens a worker's session, or reopens the existing session that has the same journal.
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
        /// Attempts that the worker still has from earlier assignments.
        held: Vec<(RunId, AttemptToken)>,
        /// Queues that the worker serves. If the set is empty, the worker takes the runs that
        /// belong to no queue.
        queues: BTreeSet<String>,
        /// End position of the worker's journal. `None` if the worker keeps no journal on disk.
        position: Option<JournalPosition>,
        /// Nonces of the worker's requests to open a session, as recorded in its journal. The list
        /// starts with the last acknowledged request and ends with the current request. See
        /// [`crate::workers::session`].
        openings: Vec<u64>,
        /// See [`crate::workers::session::Session::dedicated`].
        dedicated: bool,
        /// See [`crate::workers::session::Session::temporary`].
        temporary: bool,
    },
    /// Takes back runs with expired leases from a worker that has lost contact. The worker's
    /// session ends once it has no runs left.
    SessionExpire {
        /// Session of the worker.
        session: SessionId,
        /// Log position of the newest `SessionOpen` that the leader saw. The command is rejected if
        /// the session has been reopened since.
        opened_at_position: AttemptToken,
        /// Milliseconds since the last contact with the worker. Leaders measure this time on their
        /// monotonic clocks, and only while they have a quorum.
        silent_ms: u64,
    },
    /// Takes back all runs of a session without waiting for their leases. Used after a backup is
    /// restored, because the session's worker belongs to the old cluster.
    SessionAbandon {
        /// Session to end.
        session: SessionId,
    },
    /// Takes back the runs of a worker that has left. The session ends, unless some runs keep
    /// running without the worker.
    SessionClose {
        /// Session to close.
        session: SessionId,
        /// Log position of the `SessionOpen` with which the worker opened the session. The command
        /// is rejected if the session has been reopened since.
        opened_at_position: AttemptToken,
        /// Runs that keep running after the worker has left. They stay assigned until their leases
        /// expire.
        kept: BTreeSet<RunId>,
    },
    /// Applies the retention rules.
    Retain {
        /// Tasks to clean up. Each task's expired runs are deleted. If the task has ended and has
        /// expired too, the task itself is deleted.
        expired: Vec<TaskId>,
        /// The oldest ended tasks. Each one is deleted only if the number of ended tasks still
        /// exceeds the cluster's limit.
        oldest: Vec<TaskId>,
        /// Stored replies are deleted if they expire at or before this time.
        requests_until: Timestamp,
    },
    /// Creates runs for past occurrences.
    Backfill {
        /// Task to backfill.
        task: TaskRef,
        /// Generation that the task had when the leader computed `times`. The command is rejected
        /// if the task has changed since.
        generation: u64,
        /// Times of the occurrences to backfill, in ascending order.
        times: Vec<Timestamp>,
        /// Lets all runs start at once instead of one after the other.
        at_once: bool,
        /// If true, an occurrence is run again even if it has already finished or still has an
        /// unfinished run.
        repeat: bool,
    },
    /// Replaces the definition of a task.
    Update {
        /// Task to update.
        task: TaskRef,
        /// The task's generation when the caller read its definition. The update is rejected if the
        /// task has changed since then.
        generation: u64,
        /// Complete new definition. A relative start time (`in`) is already converted to an
        /// absolute time (`at`).
        spec: Box<TaskSpec>,
        /// The task's new policies, with defaults filled in by the leader.
        policy: Box<Policy>,
        /// Next run time of the new schedule; absent if the schedule stays the same.
        next: Option<NextRun>,
        /// Due occurrences of the old schedule, which are recorded as missed.
        due: Option<DueOccurrences>,
    },
    /// Changes cluster settings.
    Configure {
        /// New values. Settings that are not set here keep their current values.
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
        /// Lines of the task's ledger (its record of occurrences that did not run) are deleted if
        /// they are older than this time.
        lines_before: Option<Timestamp>,
    },
    /// Stores a task's next run time after the leader has searched the task's schedule again.
    SearchedAgain {
        /// Task.
        task: TaskId,
        /// The task's generation when the leader prepared this command. The command is rejected if
        /// the task has changed since then.
        generation: u64,
        /// The task's next run time. If the search gave up without a result, this field holds the
        /// time at which to search again.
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
        /// Expected generation of the calendar, or 0 if the calendar must not exist yet. The
        /// command is rejected if the stored generation differs.
        generation: Option<u64>,
    },
    /// Deletes a calendar that no task uses.
    DeleteCalendar {
        /// Namespace.
        namespace: String,
        /// Calendar name.
        name: String,
        /// Expected generation of the calendar. The command is rejected if the stored generation
        /// differs.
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
    /// Reports that, according to the worker's journal, an attempt has not started and will never
    /// start. The command also applies to LOST runs.
    NotStarted {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Session that sends the report. This is either the session to which the attempt was
        /// assigned, or a later session with the same journal.
        session: SessionId,
        /// End position of the worker's journal, after the worker has recorded that it will not
        /// start the attempt.
        position: Option<JournalPosition>,
        /// Reason why the attempt did not start.
        reason: String,
    },
    /// Sets the outcome of a lost run, on behalf of an operator.
    Resolve {
        /// Lost run.
        run: RunId,
        /// Outcome.
        resolution: LostRunOutcome,
    },
    /// Sets the cluster's replicated time back. An operator requests this after a wrong clock has
    /// moved the time far into the future.
    ResetClock {
        /// New leader time, confirmed by the clocks of a majority.
        to: Timestamp,
    },
    /// Records the time zone data with which the leader computed the run times of all tasks.
    SetZoneData {
        /// Version of the time zone data, for example `2026f`.
        version: String,
    },
    /// Changes access records: tokens, namespaces, secrets, cluster keys.
    Access(Box<AccessChange>),
    /// Changes nothing. The leader proposes it once a minute, so that a statistics record exists
    /// for every minute in which the cluster had a leader ([`crate::history::minute`]).
    Beat,
    /// Deletes notifications that were sent, or whose delivery was abandoned.
    NoticesDone {
        /// Numbers of the notifications.
        numbers: Vec<u64>,
    },
    /// Opens and closes the problems that the leader has found, and notifies their receivers.
    Problems {
        /// Problems to open. If a problem is already open, its report is replaced, and no new
        /// notification is sent.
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
        /// If true, the new level takes effect now. If false, the command only records when all
        /// members were first seen to support that level.
        now: bool,
    },
    /// Prepares a state that was restored from a backup for use by a new cluster, and shuts the
    /// scheduler down.
    Restored {
        /// Message for operators.
        message: String,
        /// Time of the restore. Until then, the old cluster may have issued ids and started runs.
        at: Timestamp,
    },
    /// Compares the state with one that a node or worker remembers, and records what is lost.
    Remembered {
        /// The node or worker.
        witness: Witness,
        /// The state that it remembers.
        lineage: Lineage,
    },
    /// Records that reading a calendar's source failed or found no changes. If the contents have
    /// changed, the leader proposes `SetCalendar` instead.
    SourceRead {
        /// Namespace.
        namespace: String,
        /// Calendar name.
        name: String,
        /// The calendar's generation when the leader prepared this command. The command is rejected
        /// if the calendar has changed since then.
        generation: u64,
        /// Why the calendar's source could not be read, or `None` if the read succeeded.
        problem: Option<String>,
    },
    /// Begins, continues or ends a [`BacklogPeriod`](crate::tables::BacklogPeriod).
    Burst {
        /// Whether more tasks are still due after the ticker's current round of firing tasks.
        has_more: bool,
    },
    /// Assigns the run that the preceding `Submit` or `Enqueue` in the same log entry creates. The
    /// leader cannot use `Assign` for this, because it does not know the run's id yet. The reply is
    /// the same as for `Assign`.
    AssignSubmitted {
        /// Session that gets the run.
        session: SessionId,
        /// As [`AssignItem::grant`].
        grant: bool,
    },
    /// Cancels all of a task's unfinished runs.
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
        /// Generation that the task had when the workers were selected.
        generation: u64,
        /// Names of the workers that each get a child run. A retried parent run keeps its original
        /// workers instead.
        workers: BTreeSet<String>,
    },
    /// Deletes the record of a worker that has no session, so that no more child runs are created
    /// for that worker.
    ForgetWorker {
        /// Worker name.
        worker: String,
    },
    /// Records which upstream occurrences a downstream run depends on. If the runs for these
    /// occurrences have finished, the downstream run stops waiting.
    Release {
        /// Run that waits for upstream runs.
        run: RunId,
        /// Generation that the run's task had when the leader prepared the command.
        generation: u64,
        /// The run's scheduled time before jitter was added. `None` if the leader could not compute
        /// that time.
        time_before_jitter: Option<Timestamp>,
        /// One item for each upstream task that the run depends on.
        needed: Vec<NeededOccurrence>,
    },
    /// Closes a problem at a user's request. The problem opens again the next time its cause
    /// occurs.
    DismissProblem(ProblemId),
    /// Retries or dismisses the failed tasks of a queue, oldest first. One command handles only a
    /// limited number of tasks.
    SettleQueue {
        /// Namespace.
        namespace: String,
        /// Queue.
        queue: String,
        /// If true, the tasks are retried. If false, they are dismissed.
        retry: bool,
        /// Cutoff time: tasks that fail after this time are left alone. This includes those that an
        /// earlier `SettleQueue` command retried and that failed again.
        until: Timestamp,
    },
    /// Stores calls of jobs: all of them, or none.
    Enqueue {
        /// Namespace of the jobs.
        namespace: String,
        /// The calls, which the leader has validated.
        calls: Vec<NewCall>,
        /// Definitions for the called jobs that did not exist when the leader prepared the command.
        new_jobs: Vec<(TaskSpec, Policy)>,
    },
    /// Records which releases of an application know a job.
    Publish {
        /// The job.
        task: TaskRef,
        /// A release that knows the job.
        add: Option<Release>,
        /// Releases that have no workers any more.
        remove: Vec<ReleaseId>,
        /// The policies in the application's code, if they have changed.
        policy: Option<PolicySpec>,
        /// Whether to dequeue the job if no release knows it, and none of its calls is unfinished
        /// or has failed.
        retires: bool,
    },
    /// Starts to retry or cancel the calls of a job that match a filter.
    ChangeCalls {
        /// The job.
        task: TaskRef,
        /// What happens to the calls.
        action: SweepAction,
        /// Selects the calls.
        filter: CallFilter,
    },
    /// Cancels the calls with an external id, also those that are enqueued within the next day.
    /// The reply lists the calls that had not ended.
    CancelById {
        /// Namespace of the calls.
        namespace: String,
        /// The caller's own id for the calls.
        external_id: String,
        /// Whether a call that has started runs to the end of its attempt.
        spares_started: bool,
    },
    /// Takes one step of the work that a job has left to the leader
    /// ([`crate::tables::Key::Sweeping`]).
    Sweep {
        /// The job.
        task: TaskId,
    },
    /// Deletes a job's oldest finished, cancelled and dismissed calls, because it has too many.
    DeleteCalls {
        /// The job.
        task: TaskId,
        /// Number of calls. One command deletes only a limited number.
        count: u32,
    },
    /// Stores or opens a step for the running attempt of a run.
    Step {
        /// Run.
        run: RunId,
        /// Attempt.
        token: AttemptToken,
        /// Name of the step.
        name: String,
        /// What the attempt asks for.
        action: StepAction,
    },
    /// Answers a wait, which the run may not have reached yet.
    Answer {
        /// Run.
        run: RunId,
        /// Name of the answer.
        name: String,
        /// The answer, as JSON.
        value: String,
    },
    /// Like `Answer`, for the call with a key. That call need not exist yet.
    AnswerCall {
        /// Job.
        task: TaskRef,
        /// Key of the call.
        key: String,
        /// Name of the answer.
        name: String,
        /// The answer, as JSON.
        value: String,
    },
    /// Ends an open sleep before its time.
    EndSleep {
        /// Run.
        run: RunId,
        /// Name of the step.
        name: String,
    },
    /// Records what the leader has found out about the disks.
    SetDiskState(DiskState),
    /// Ends the wait of those runs of a namespace for which there is room again.
    WakeForRoom {
        /// Namespace.
        namespace: String,
    },
    /// Deletes history before its time, because the disks are short of space. Runs and tasks that
    /// are still needed are spared.
    DeleteEarly {
        /// Ended runs.
        runs: Vec<RunId>,
        /// Ended tasks, which are deleted with all their runs.
        tasks: Vec<TaskId>,
    },
    /// Like `Cancel`, but only while the run is pending.
    CancelPending {
        /// Run to cancel.
        run: RunId,
    },
    /// Deletes a call that has finished.
    DeleteCall {
        /// Call to delete.
        run: RunId,
    },
    /// Pauses or resumes one group key of a job, or changes its weight or its limits.
    UpdateGroupKey {
        /// The job.
        task: TaskRef,
        /// The group key.
        group_key: String,
        /// What changes.
        change: GroupKeyChange,
    },
}

impl From<AccessChange> for Command {
    fn from(change: AccessChange) -> Self {
        Self::Access(Box::new(change))
    }
}

impl Command {
    /// Returns the API method that the command carries out.
    pub fn method(&self) -> ApiMethod {
        match self {
            Command::Submit { .. } => ApiMethod::Submit,
            Command::Dequeue { .. } => ApiMethod::Dequeue,
            Command::Move { .. } => ApiMethod::Move,
            Command::Trigger { .. } => ApiMethod::Trigger,
            Command::Retry { .. } => ApiMethod::Retry,
            Command::Cancel { .. } | Command::CancelPending { .. } => ApiMethod::Cancel,
            Command::DeleteCall { .. } => ApiMethod::DeleteCall,
            Command::UpdateGroupKey { .. } => ApiMethod::UpdateGroupKey,
            Command::CancelAll { .. } => ApiMethod::CancelAll,
            Command::Pause { .. } => ApiMethod::Pause,
            Command::Resume { .. } => ApiMethod::Resume,
            Command::ClearSpool { .. } => ApiMethod::ClearSpool,
            Command::Shutdown { .. } => ApiMethod::Shutdown,
            Command::Start => ApiMethod::Start,
            Command::Backfill { .. } => ApiMethod::Backfill,
            Command::Update { .. } => ApiMethod::Update,
            Command::Configure { .. } => ApiMethod::SetConfig,
            Command::DeleteHistory { .. } => ApiMethod::DeleteHistory,
            Command::SetCalendar { .. } => ApiMethod::SetCalendar,
            Command::DeleteCalendar { .. } => ApiMethod::DeleteCalendar,
            Command::DrainWorker { .. } => ApiMethod::DrainWorker,
            Command::UndrainWorker { .. } => ApiMethod::UndrainWorker,
            Command::ForgetWorker { .. } => ApiMethod::ForgetWorker,
            Command::Resolve { .. } => ApiMethod::Resolve,
            Command::ResetClock { .. } => ApiMethod::ResetClock,
            Command::SessionOpen { .. }
            | Command::SessionClose { .. }
            | Command::Grant { .. }
            | Command::Complete { .. }
            | Command::Nack { .. }
            | Command::NotStarted { .. } => ApiMethod::Connect,
            Command::DismissProblem(_) => ApiMethod::DismissProblem,
            Command::SettleQueue { .. } => ApiMethod::SettleQueue,
            Command::Upgrade { .. } => ApiMethod::Upgrade,
            Command::Enqueue { .. } => ApiMethod::Enqueue,
            Command::Publish { .. } => ApiMethod::ApplyApp,
            Command::ChangeCalls { .. } => ApiMethod::ChangeCalls,
            Command::CancelById { .. } => ApiMethod::CancelById,
            Command::Step { .. } => ApiMethod::WriteStep,
            Command::Answer { .. } | Command::AnswerCall { .. } | Command::EndSleep { .. } => {
                ApiMethod::Answer
            }
            Command::Access(change) => change.method(),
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
            | Command::Sweep { .. }
            | Command::DeleteCalls { .. }
            | Command::DeleteEarly { .. }
            | Command::SetDiskState(_)
            | Command::WakeForRoom { .. }
            | Command::SearchedAgain { .. }
            | Command::SetZoneData { .. }
            | Command::Beat
            | Command::Burst { .. }
            | Command::NoticesDone { .. }
            | Command::Problems { .. }
            | Command::Restored { .. }
            | Command::Remembered { .. }
            | Command::SourceRead { .. } => ApiMethod::Internal,
        }
    }

    /// Returns the run that a client's command changes.
    pub(crate) fn run(&self) -> Option<RunId> {
        match self {
            Self::Retry { run, .. }
            | Self::Answer { run, .. }
            | Self::EndSleep { run, .. }
            | Self::Cancel { run }
            | Self::CancelPending { run }
            | Self::DeleteCall { run }
            | Self::Resolve { run, .. } => Some(*run),
            _ => None,
        }
    }

    /// Returns the existing task that a client's command changes or starts, or `None` if the
    /// command names no task.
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
            | Command::Publish { task, .. }
            | Command::ChangeCalls { task, .. }
            | Command::UpdateGroupKey { task, .. }
            | Command::AnswerCall { task, .. }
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
    /// Result of `Submit`, `Dequeue`, `Move`, `Pause`, `Resume`, `Update` and `SearchedAgain`: the
    /// task as the command left it.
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
        /// Whether an `Update` changed nothing, because the new definition equals the stored
        /// definition.
        unchanged: bool,
        /// Tasks that depend on this task, filled in only after a `Dequeue` or a rename. Each entry
        /// is a task name, or the id of an unnamed task.
        dependents: Vec<String>,
    },
    /// Result of `Trigger`, `Retry`, `Cancel` and `Resolve`: the affected run.
    Run {
        /// Run id; absent if the operation was spooled.
        run: Option<RunId>,
        /// Task of the run.
        task: TaskId,
    },
    /// Progress of `ClearSpool`, `Due`, `Drain`, `SessionExpire`, `SessionClose`, `Retain`,
    /// `SettleQueue`.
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
        /// Number of occurrences that were skipped because a calendar was closed.
        closed: u64,
    },
    /// Result of `Assign`. Contains the attempt token for each assignment, or `None` if that
    /// assignment was rejected.
    Assigned(Vec<Option<AttemptToken>>),
    /// Result of `Complete`, `Nack`, `NotStarted`.
    Completed {
        /// Whether the reported attempt was still the run's current attempt. If not, the report is
        /// flagged as stale.
        current: bool,
    },
    /// Result of `SessionOpen`.
    Session {
        /// Session id.
        id: SessionId,
        /// Log position of this `SessionOpen` command.
        opened_at_position: AttemptToken,
        /// What the worker must do with each attempt it holds.
        dispositions: Vec<(RunId, AttemptToken, HeldAttemptAction)>,
    },
    /// The runs that `CancelAll` has cancelled, or the run for each call of `Enqueue`.
    Runs(Vec<RunId>),
    /// Result of `Backfill`.
    Backfilled {
        /// Created runs, with their scheduled times.
        runs: Vec<(RunId, Timestamp)>,
        /// Number of occurrences that were skipped because they have already finished or still have
        /// an unfinished run.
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
    /// Result of `ChangeCalls`: the sweep after its first step.
    Sweep(Box<Sweep>),
    /// Result of `Step`.
    Step {
        /// The step as it is stored, or `None` if it may not start because the attempt must
        /// suspend.
        step: Option<Box<Step>>,
        /// Whether the attempt has met an open sleep, wait or gather, or `needs_room` is set.
        must_suspend: bool,
        /// Whether the attempt must begin no further step, because its namespace has no room.
        needs_room: bool,
    },
}

/// A reply stored under a request key.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StoredReply {
    /// API method of the request.
    pub method: ApiMethod,
    /// Hash of the request that this reply belongs to; see [`CommandWithOrigin::content`].
    pub content: u64,
    /// Stored reply.
    pub reply: Reply,
}

impl StoredReply {
    /// Returns the stored reply, after checking that `method` and `content` (the request's hash)
    /// match the original request.
    ///
    /// # Errors
    /// Fails if they do not match. The request key was then used for a different request, and the
    /// stored reply would mislead the caller.
    pub fn into_matching_reply(self, method: ApiMethod, content: u64) -> Result<Reply, Rejection> {
        let used_for = if self.method != method {
            "another method"
        } else if self.content != content {
            "the same method with other content"
        } else {
            return Ok(self.reply);
        };

        let message = format!("this request key was used for {used_for}; use a new one");
        Err(Rejection::invalid("request", message))
    }
}
