//! Explains in sentences why a task or run is in its state, what comes next, and what could prevent
//! it. Reads only the state tables.
//!
//! The sentences are made here so that all front ends show the same text. They are never stored.
//! Facts that need time zone data come from the caller, as [`NextOccurrenceFacts`].
//!
//! An explanation is a list of lines. [`explain_task`] says, in this order, what state the task is
//! in, what keeps it from starting runs, when it is next due, what its live runs do, what happened
//! earlier, and how its calls fare if it is a job. It uses [`explain_run`] for each run that it
//! describes.
//!
//! The private `explain_` functions append their lines, if they have any. The `describe_` functions
//! return a text for the caller to place.

pub mod wording;

use crate::access::NamespaceRules;
use crate::calendar::CALENDAR_END_WARNING_MS;
use crate::command::{SpoolAction, SpoolOp};
use crate::dependencies::needs::{explain_wait, has_had_run, read_task};
use crate::error::StorageFault;
use crate::history::ledger::{
    CalendarSkippedRange, LedgerLine, LedgerLineContent, backfill_command,
};
use crate::ids::{RunId, SessionId, TaskId};
use crate::jobs::calls::{ALL_POSITIONS, FailureCause, Order, scan_calls};
use crate::jobs::group_keys::GroupKeyLimits;
use crate::jobs::{CallStage, SweepAction};
use crate::plan::{WorkerRequirements, next_after_pause, next_run};
use crate::run::WaitReason::{
    Absent, Backlog, Blocked, Deferred, Delayed, Needing, Paused, Ready, Successor,
};
use crate::run::answers::Answer;
use crate::run::queue::ACTION_KIND_QUEUE_PREFIX;
use crate::run::rate::StartLog;
use crate::run::reason::RunReason;
use crate::run::steps::{ReplayedFailure, Step, StepKind, StepState};
use crate::run::{Attempt, AttemptEnd, Run, RunOrigin, RunOutcome, RunState};
use crate::schedule::{Occurrences, format_approx_duration, format_duration};
use crate::tables::{
    GroupCapacity, Key, SchedulerMetadata, Table, View, decode_record, decode_run,
    decode_trailing_number, keys, read_record,
};
use crate::task::{NextRun, OverlapPolicy, ScheduleKind, Task, TaskState, TaskStatus};
use crate::time::Timestamp;
use crate::workers::fleet::find_worker_absence;
use crate::workers::session::{DrainedWorker, Session};

/// Maximum number of runs and ledger lines to describe.
const DESCRIBED_ITEMS_MAX: usize = 10;

/// Maximum number of steps of a run to describe.
const EXPLAINED_STEPS_MAX: usize = 5;

/// How many of the newest spooled operations to examine when checking whether a task is about to be
/// dequeued. The search is limited because the spool has no index by task.
const SEARCHED_SPOOL_OPERATIONS_MAX: usize = 1000;

/// Maximum number of workers that an explanation lists by name.
const NAMED_WORKERS_MAX: usize = 3;

/// Maximum number of workers to read.
const WORKERS_MAX: usize = 100_000;

/// Maximum number of output lines to quote from a failed attempt. `schedcli logs` shows the full
/// output.
const OUTPUT_LINES_MAX: usize = 5;

/// Maximum length of a quoted output line, in characters.
const OUTPUT_CHARS_MAX: usize = 200;

/// Facts about a task's next occurrence. The caller supplies them, because they depend on time zone
/// data, which is not in the tables.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NextOccurrenceFacts {
    /// Next run time of a paused task.
    pub after_pause: Option<NextRun>,
    /// If a calendar is closed at the next occurrence: the calendar's name and the time at which it
    /// opens again.
    pub closed: Option<(String, Timestamp)>,
    /// The next occurrence at which all calendars are open.
    pub open: Option<NextRun>,
    /// Calendars that are running out of dates, as pairs of name and last closed time. A calendar
    /// is listed if its last closed time is before, or only shortly after, the task's next
    /// occurrence.
    pub over: Vec<(String, Timestamp)>,
    /// Description of the upstream occurrences that the next run depends on
    /// ([`crate::dependencies::needs::PairingInputs::describe_pairs`]).
    pub needs: Option<String>,
}

impl NextOccurrenceFacts {
    /// Works out how a task's pause and calendars affect its next occurrence.
    pub fn compute(status: &TaskStatus, occurrences: &mut Occurrences<'_>) -> Self {
        let next = next_after_pause(status, occurrences);
        let after_pause = status.pause.is_some().then_some(next);
        let NextRun::At(next) = next else {
            return Self { after_pause, ..Self::default() };
        };

        let soon = next.plus_millis(CALENDAR_END_WARNING_MS);
        let over = occurrences
            .calendars()
            .last_closed_times()
            .filter(|(_, end)| *end < soon)
            .map(|(name, end)| (name.to_owned(), end))
            .collect();

        let closed = occurrences
            .calendars()
            .closed_interval_at(next)
            .map(|(name, interval)| (name.to_owned(), interval.to));
        let open = if closed.is_some() {
            Some(next_run(occurrences.next_allowed_by_calendars(next), next))
        } else {
            None
        };

        Self { after_pause, closed, open, over, needs: None }
    }
}

/// Explains a task. `state` is the word that lists show as its state. Returns `None` if the task
/// does not exist.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn explain_task(
    view: &impl View,
    id: TaskId,
    state: &str,
    facts: &NextOccurrenceFacts,
) -> Result<Option<Vec<String>>, StorageFault> {
    let Some((task, status)) = read_task(view, id)? else {
        return Ok(None);
    };

    let name = task.spec.name.as_ref().map(|name| format!(" {name:?}")).unwrap_or_default();
    let mut lines = vec![format!("Task {id}{name} ({}) is {state}.", task.spec.schedule)];
    explain_blockers(view, &status, &mut lines)?;
    if is_dequeue_spooled(view, id)? {
        lines.push("Its dequeue is in the spool, so it will not come due again.".to_owned());
    } else {
        explain_next_occurrence(&status, facts, &mut lines);
    }

    for number in status.live.iter().take(DESCRIBED_ITEMS_MAX) {
        let run = RunId::new(id, *number);
        lines.extend(explain_run(view, run)?.unwrap_or_default());
    }
    if !status.deferred.is_empty() {
        let count = status.deferred.len();
        lines.push(format!("{count} more runs wait for these to end."));
    }

    explain_history(view, id, &status, &mut lines)?;
    explain_job(view, id, &status, &mut lines)?;
    Ok(Some(lines))
}

/// If the task is a job, appends sentences about its calls: how many there are, why some have
/// failed, and what the first one waits for.
fn explain_job(
    view: &impl View,
    id: TaskId,
    status: &TaskStatus,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let Some(job) = &status.job else { return Ok(()) };

    let scheduled = job.count(&[CallStage::Scheduled]);
    let waiting = job.count(&CallStage::WAITING);
    let running = job.count(&[CallStage::Running]);
    let failed = job.count(&[CallStage::Failed]);
    lines.push(format!(
        "Calls of the job: {scheduled} scheduled, {waiting} waiting, {running} running, {failed} \
         failed."
    ));
    for cause in FailureCause::read_all(view, id)?.iter().take(DESCRIBED_ITEMS_MAX) {
        lines.push(format!("  {} × {} (cause {:08x})", cause.count, cause.title(), cause.id));
    }

    for sweep in job.sweeps.iter().filter(|sweep| sweep.next.is_some()) {
        let verb =
            if sweep.action == SweepAction::Cancel { "cancelled or dismissed" } else { "retried" };
        lines.push(format!(
            "Calls are being {verb}: {} of {} examined.",
            sweep.examined, sweep.total
        ));
    }

    if job.releases.is_empty() {
        lines.push(
            "No worker has published the job. Check its name and namespace, and start a worker."
                .to_owned(),
        );
    }

    let admitted =
        scan_calls(view, id, &[CallStage::Admitted], ALL_POSITIONS, Order::OldestFirst, 1)?;
    if let Some(&(_, number)) = admitted.first() {
        let first_call = RunId::new(id, number);
        lines.extend(explain_run(view, first_call)?.unwrap_or_default());
    }
    Ok(())
}

/// Whether a task is RUNNING although none of its runs is assigned to a worker. Such a task is
/// displayed as WAITING.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn is_waiting(view: &impl View, id: TaskId, status: &TaskStatus) -> Result<bool, StorageFault> {
    for number in &status.live {
        let run: Option<Run> = read_record(view, &Key::Run(RunId::new(id, *number)))?;
        let Some(run) = run else { continue };
        if run.state.current_attempt_and_session().is_some() || run.state == RunState::Expanded {
            return Ok(false);
        }
    }
    Ok(status.state == TaskState::Running)
}

/// Appends sentences to `lines` that say what prevents the task from starting new runs.
fn explain_blockers(
    view: &impl View,
    status: &TaskStatus,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let is_chained = status.kind == ScheduleKind::Chained;
    if status.state.is_ended() {
        if let Some(reason) = &status.fail_reason {
            let verb = if is_chained { "has ended" } else { "did not run" };
            lines.push(format!("It {verb}: {reason}."));
        }
        return Ok(());
    }

    let meta = SchedulerMetadata::read(view)?;
    if let Some(message) = &meta.shutdown {
        let note = in_parentheses(message);
        lines.push(format!(
            "The scheduler is shut down{note}. No new runs start until `schedcli start`."
        ));
    }
    if status.state == TaskState::Spooled {
        lines.push(format!("It is in the spool, which holds {} operations.", meta.spool_len()));
    }

    if let Some(pause) = &status.pause {
        let until = match pause.until {
            Some(until) => format!("at {until}"),
            None => "with `schedcli resume`".to_owned(),
        };
        let note = in_parentheses(&pause.note);
        lines.push(format!("It has been paused since {}{note} and resumes {until}.", pause.since));
        if !status.live.is_empty() {
            lines.push(
                "Attempts that are with a worker continue. No other starts before then.".to_owned(),
            );
        }
    }

    if !status.waits_for.is_empty() {
        lines.push(describe_upstream_tasks(status));
    }
    if let Some(reason) = &status.fail_reason {
        let verb = if is_chained { "will end" } else { "will not run" };
        lines.push(format!("It {verb}: {reason}."));
    }
    Ok(())
}

/// Returns a sentence that names the upstream tasks, and the outcome that the task waits for.
fn describe_upstream_tasks(status: &TaskStatus) -> String {
    let ids: Vec<String> = status.waits_for.iter().map(TaskId::to_string).collect();
    let tasks = if ids.len() == 1 { "task" } else { "tasks" };
    let upstreams = ids.join(", ");
    let outcome = status.waits_on.as_str();

    if status.kind == ScheduleKind::Chained {
        format!("It runs after each run of {tasks} {upstreams} (on {outcome}).")
    } else {
        format!("It waits for {tasks} {upstreams} to end (on {outcome}).")
    }
}

/// Whether one of the newest spooled operations dequeues the task.
fn is_dequeue_spooled(view: &impl View, id: TaskId) -> Result<bool, StorageFault> {
    let meta = SchedulerMetadata::read(view)?;
    for seq in (meta.spool_head..meta.spool_tail).rev().take(SEARCHED_SPOOL_OPERATIONS_MAX) {
        let operation: Option<SpoolOp> = read_record(view, &Key::Spool(seq))?;
        let Some(operation) = operation else { continue };
        if matches!(operation.action, SpoolAction::Dequeue { task, .. } if task == id) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Appends sentences to `lines` that say when the task is next due, and what could change that.
fn explain_next_occurrence(
    status: &TaskStatus,
    facts: &NextOccurrenceFacts,
    lines: &mut Vec<String>,
) {
    if status.state.is_ended() {
        return;
    }

    // A pause without an end time leaves no due time. `explain_blockers` has described the pause.
    let is_paused_indefinitely = status.pause.as_ref().is_some_and(|pause| pause.until.is_none());
    if !is_paused_indefinitely {
        match facts.after_pause.unwrap_or(status.next) {
            NextRun::At(at) => lines.push(format!("It is next due at {at}.")),
            NextRun::GaveUp { retry_at, .. } => lines.push(format!(
                "The search for its next run time reached its limit and continues at {retry_at}."
            )),
            NextRun::Never if status.is_watched() => lines
                .push("Its machine starts it. The cluster expects no start at a set time.".into()),
            NextRun::Never if status.kind == ScheduleKind::Manual => {
                lines.push("It has no schedule and runs only on request.".into())
            }
            NextRun::Never if status.waits_for.is_empty() => {
                lines.push("Its schedule has no more occurrences.".into())
            }
            NextRun::Never => {}
        }
    }

    explain_calendars(status, facts, lines);
    if let Some(needs) = &facts.needs {
        lines.push(format!("Its next run needs {needs}."));
    }

    let bounds = &status.bounds;
    if let Some(count) = bounds.count {
        lines.push(format!("{} of its {count} occurrences have passed.", status.occurrences));
    }
    if let Some(until) = bounds.until {
        lines.push(format!("Its schedule ends at {until}."));
    }
    if let Some(expires) = bounds.expires {
        lines.push(format!("It must start by {expires}."));
    }

    explain_overlap(status, lines);
}

/// If a periodic task has a live run, appends what happens to an occurrence that overlaps that run.
fn explain_overlap(status: &TaskStatus, lines: &mut Vec<String>) {
    let has_live_run = status.has_regular_live_run() || status.turn.is_some();
    if !has_live_run || status.kind != ScheduleKind::Periodic {
        return;
    }

    let mut effect = match status.policy.task_overlap() {
        OverlapPolicy::Allow => return,
        OverlapPolicy::Skip => "is skipped",
        OverlapPolicy::QueueOne if status.regular_runs(&status.deferred).next().is_some() => {
            "is skipped, because one is already waiting"
        }
        OverlapPolicy::QueueOne | OverlapPolicy::QueueAll => "waits",
        OverlapPolicy::Replace => "replaces that run",
    };

    // These policies do not apply to an overlap that a backfill has caused.
    let is_held_up = matches!(status.next, NextRun::At(at) if status.is_held_up_by_backfill(at));
    if is_held_up || !status.has_regular_live_run() {
        effect = "waits at most for regular runs and one run of the backfill";
    }

    let run = if status.policy.needs.is_empty() { "the current" } else { "a released" };
    lines.push(format!("If an occurrence comes due before {run} run ends, it {effect}."));
}

/// Adds the effect of the task's calendars on its next occurrence.
fn explain_calendars(status: &TaskStatus, facts: &NextOccurrenceFacts, lines: &mut Vec<String>) {
    let names = &status.bounds.calendars;
    if names.is_empty() {
        return;
    }

    let recurs = status.kind == ScheduleKind::Periodic;
    match &facts.closed {
        Some((name, until)) if recurs => {
            let open = match facts.open {
                Some(NextRun::At(at)) => format!("the next open one is at {at}"),
                Some(NextRun::Never) => "no later one is open".to_owned(),
                Some(NextRun::GaveUp { .. }) | None => {
                    "the search for an open one reached its limit".to_owned()
                }
            };
            lines.push(format!(
                "Calendar {name:?} closes that time until {until}. The occurrence will be \
                 skipped; {open}."
            ));
        }
        Some((name, until)) => lines.push(format!(
            "Calendar {name:?} closes that time until {until}. The task will not run unless you \
             change the calendar or move the task."
        )),
        None => lines.push(format!(
            "It does not run at times that these calendars close: {}.",
            names.join(", ")
        )),
    }

    for (name, end) in &facts.over {
        lines.push(format!(
            "Calendar {name:?} closes nothing after {end}. Add future dates, or the task will \
             run on days that should be closed."
        ));
    }
}

/// Appends sentences about the task's history to `lines`: its newest ledger lines, its run counts,
/// and its last failure.
fn explain_history(
    view: &impl View,
    id: TaskId,
    status: &TaskStatus,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let (from, to) = keys::Ledger::with(id).all();
    for (key, value) in view.scan_back(Table::Ledger, &from, &to, DESCRIBED_ITEMS_MAX)? {
        let line: LedgerLine = decode_record(Table::Ledger, &key, &value)?;
        lines.push(describe_ledger_line(line.fact.clone()));
        if let LedgerLineContent::Missed(range) = line.fact
            && status.kind == ScheduleKind::Periodic
            && status.state != TaskState::Terminated
            && !(has_had_run(view, id, range.first)? && has_had_run(view, id, range.last)?)
        {
            let command = backfill_command(id, range.first, range.last);
            lines.push(format!("To catch up: {command}"));
        }
    }

    let finished = status.finished;
    let failed = status.failed;
    if finished + failed > 0 {
        lines.push(format!("Runs so far: {finished} finished, {failed} failed or cancelled."));
    }

    if status.recent.is_flapping && status.recent.failures == 0 {
        let text = "It may fail again, so it counts as failing until none of its recent runs has \
                    failed, or a run that you start succeeds.";
        lines.push(text.to_owned());
    }

    if let Some(run) = last_failure(view, id, status)? {
        lines.extend(explain_run(view, run)?.unwrap_or_default());
    }
    Ok(())
}

/// Returns the sentence for a line of a task's ledger.
fn describe_ledger_line(fact: LedgerLineContent) -> String {
    use LedgerLineContent::*;
    let describe_occurrences = |first, last, count| match count {
        1 => format!("The occurrence at {first}"),
        _ => format!("{count} occurrences from {first} to {last}"),
    };

    match fact {
        Missed(range) => {
            let occurrences = describe_occurrences(range.first, range.last, range.count);
            format!("{occurrences} did not run: {}.", range.explanation())
        }
        Skipped { scheduled_at, reason } => {
            format!("The occurrence at {scheduled_at} was skipped: {reason}.")
        }
        Closed(CalendarSkippedRange { first, last, count, calendar }) => {
            let occurrences = describe_occurrences(first, last, count);
            if count == 1 {
                format!("{occurrences} was skipped: calendar {calendar:?} closes that time.")
            } else {
                format!("{occurrences} were skipped: calendar {calendar:?} closes those times.")
            }
        }
        StaleReport { run, worker, verdict, .. } => format!(
            "Worker {worker} reported {} for run {run} after the attempt had been given up. It \
             may have overlapped with a later attempt.",
            verdict.as_str()
        ),
        Resolved { run, resolution, principal } => {
            let by = if principal.is_empty() { "" } else { " by " };
            format!("Lost run {run} was resolved as {}{by}{principal}.", resolution.as_str())
        }
        DrainFailed(failure) => format!("A spooled operation failed: {failure}."),
    }
}

/// Returns the failed or lost run to mention when explaining a task. This is the newest such run,
/// provided that no later run has succeeded. Runs that the task still lists as live are left out.
fn last_failure(
    view: &impl View,
    id: TaskId,
    status: &TaskStatus,
) -> Result<Option<RunId>, StorageFault> {
    let lost = status.lost.last().copied().filter(|number| !status.live.contains(number));
    let failed_or_lost = newest_ended_run(view, id, RunOutcome::Failed)?.max(lost);
    let finished = newest_ended_run(view, id, RunOutcome::Finished)?;
    // `None` sorts before every run number, so this also holds if no run has finished.
    if failed_or_lost > finished {
        return Ok(failed_or_lost.map(|number| RunId::new(id, number)));
    }

    // A successful backfill run does not stop a task from counting as failing. So if the newest run
    // succeeded but the task is still failing, fall back to the run that marked the task as
    // failing.
    let is_failing = status.recent.failing_since.is_some();
    let number = status.recent.health_run;
    if is_failing && number > 0 && !status.live.contains(&number) {
        return Ok(Some(RunId::new(id, number)));
    }
    Ok(None)
}

/// Returns the number of the task's newest run with this outcome.
fn newest_ended_run(
    view: &impl View,
    id: TaskId,
    outcome: RunOutcome,
) -> Result<Option<u64>, StorageFault> {
    let (from, to) = keys::EndedOfTask::with(id).with(outcome).all();
    let last = view.scan_back(Table::Ended, &from, &to, 1)?.pop();
    Ok(last.and_then(|(key, _)| decode_trailing_number(&key)))
}

/// Explains a run. Returns `None` if it does not exist.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn explain_run(view: &impl View, id: RunId) -> Result<Option<Vec<String>>, StorageFault> {
    let Some(run) = read_record::<Run>(view, &Key::Run(id))? else {
        return Ok(None);
    };
    let job = if run.call.is_some() { read_task(view, id.task)? } else { None };

    let origin = match run.origin {
        RunOrigin::Scheduled | RunOrigin::Call => "due at",
        RunOrigin::Manual(_) => "requested at",
        RunOrigin::Backfill(_) => "a backfill for",
        RunOrigin::CatchUp => "a catch-up run due at",
        RunOrigin::After { run, .. } => &format!("which follows run {run}, due at"),
    };
    let state = if run.reason.is_unverified() { "UNVERIFIED" } else { run.state.as_str() };
    let mut lines = vec![format!("Run {id}, {origin} {}, is {state}.", run.scheduled_at)];

    if let Some((task, status)) = &job {
        explain_call(&run, task, status, &mut lines);
    }
    explain_steps(view, &run, &mut lines)?;
    explain_run_state(view, &run, &mut lines)?;
    explain_wait(view, &run, &mut lines)?;
    if let Some((parent, worker)) = run.parent().zip(run.required_worker()) {
        lines.push(format!("It is the child of run {parent} for worker {worker}."));
    }
    explain_lost_attempts(&run, &mut lines);

    if run.state == RunState::Pending(Backlog)
        && let Some((_, status)) = &job
    {
        explain_group_key(view, &run, status, &mut lines)?;
        explain_job(view, id.task, status, &mut lines)?;
    }
    Ok(Some(lines))
}

/// Appends sentences about the pause and the limits of a waiting call's group key.
fn explain_group_key(
    view: &impl View,
    run: &Run,
    status: &TaskStatus,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let group_key = run.group_key();
    let limits = GroupKeyLimits::read(view, run.id.task, status, group_key)?;
    let mut add = |text: &str| lines.push(format!("Its group key {group_key:?} {text}."));

    if limits.is_paused {
        add("is paused");
    }
    if limits.is_ordered {
        add("runs its calls in strict order, so it waits for each earlier call to end");
    } else if let Some(concurrency) = limits.concurrency {
        add(&format!("runs at most {concurrency} at once"));
    }
    if let Some(rate) = limits.rate {
        add(&format!("starts at most {rate}"));
    }
    Ok(())
}

/// Appends sentences about a call and its job. `task` and `status` are the job's records.
fn explain_call(run: &Run, task: &Task, status: &TaskStatus, lines: &mut Vec<String>) {
    let name = task.spec.name.as_deref().unwrap_or_default();
    let tries_used = run.tries_in_round();
    let tries_max = run.tries_max(status);
    lines.push(format!("It calls job {name:?}, and has used {tries_used} of {tries_max} tries."));

    if run.state == RunState::Failed && run.failure_cause().is_none() {
        lines.push("It was dismissed, and no longer counts as a failure of its job.".to_owned());
    }
    if status.pause.is_some() && run.state.is_pending() {
        lines.push("Its job is paused.".to_owned());
    }
}

/// Appends sentences that say what a run waits for, where it runs, or how it has ended.
fn explain_run_state(
    view: &impl View,
    run: &Run,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let reason = in_parentheses(&run.reason.to_string());
    match run.state {
        RunState::Pending(Ready) if run.is_parent() => {
            lines.push("It is about to get a child on each worker.".to_owned())
        }
        RunState::Pending(Ready) => {
            let requirements = describe_worker_requirements(run);
            let availability = describe_worker_availability(view, run)?;
            lines.push(format!("It waits for a worker{requirements}: {availability}{reason}."));
        }
        RunState::Pending(Absent { until }) => {
            let absence = find_worker_absence(view, run)?.map(|absence| absence.to_string());
            let remark = in_parentheses(&absence.unwrap_or_default());
            lines.push(format!("It waits for its worker until {until}{remark}."));
        }
        RunState::Pending(Blocked) => lines.push(describe_blocked_run(view, run)?),
        RunState::Pending(Delayed { .. }) if run.awaits_room() => {
            lines.push(format!(
                "It {}. It holds no slot, and continues by itself. `schedcli status` shows the \
                 remedy.",
                run.reason
            ));
        }
        RunState::Pending(Delayed { .. }) if run.is_suspended() => {
            lines.push("It is suspended, and holds no slot.".to_owned())
        }
        RunState::Pending(Delayed { until }) => {
            lines.push(format!("It waits until {until}{reason}."));
            explain_failure(run, lines);
        }
        RunState::Pending(Paused) => {
            lines.push(format!("It waits until its task is resumed{reason}."));
            explain_failure(run, lines);
        }
        RunState::Pending(Deferred) if run.origin.yields() => {
            lines.push("It waits for its turn in the backfill. Regular runs go first.".to_owned());
        }
        RunState::Pending(Deferred) => {
            lines.push("It waits for another run of its task.".to_owned())
        }
        RunState::Pending(Backlog) => {
            lines.push(format!("It waits in the backlog of its job{reason}."))
        }
        RunState::Pending(Successor) => {
            lines.push("It waits for the end of an earlier call with the same key.".to_owned())
        }
        // `explain_wait` describes the needs.
        RunState::Pending(Needing { .. }) => {}

        RunState::Assigned { session, .. } | RunState::Running { session, .. } => {
            if let Some(attempt) = run.attempts.last() {
                explain_current_attempt(view, run, attempt, session, lines)?;
            }
            if run.stopping.is_some() {
                lines.push(format!("It is being cancelled{reason}."));
            }
        }
        RunState::Expanded => explain_children(view, run, lines)?,
        RunState::Lost { .. } => {
            lines.push(format!("Its worker has not reported a result{reason}."));
            lines.push(
                "Its worker may still report one. Otherwise, set the outcome with `schedcli \
                 resolve`."
                    .to_owned(),
            );
        }

        RunState::Finished | RunState::Failed | RunState::Terminated if run.children.is_some() => {
            lines.push(format!("Reason: {}.", run.reason));
            explain_children(view, run, lines)?;
        }
        RunState::Finished | RunState::Failed | RunState::Terminated => {
            explain_ended_run(run, lines)
        }
    }
    Ok(())
}

/// Appends sentences that say which worker has the attempt. If there is no contact with that
/// worker, they also say what happens when the lease expires.
fn explain_current_attempt(
    view: &impl View,
    run: &Run,
    attempt: &Attempt,
    session_id: SessionId,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let worker = &attempt.worker;
    let at = attempt.assigned_at;
    let number = run.attempts_count;
    lines.push(format!("It was assigned to worker {worker} at {at} (attempt {number})."));
    if attempt.is_prefetched {
        lines.push(
            "The worker had no free slot and prefetched it, so it may still wait there.".to_owned(),
        );
    }

    let session = read_record::<Session>(view, &Key::Session(session_id))?;
    let Some(no_contact) = session.and_then(|session| session.no_contact_message()) else {
        return Ok(());
    };

    let lease = format_duration(attempt.lease_ms);
    let consequence = if attempt.at_most_once {
        "is LOST"
    } else if run.child.is_some() {
        "waits for the worker to return"
    } else {
        "starts elsewhere"
    };
    lines
        .push(format!("There is {no_contact}. After its lease of {lease}, the run {consequence}."));
    lines.push("If the machine is dead, `schedcli resolve` ends the wait.".to_owned());
    Ok(())
}

/// Appends how many workers a run has lost, and how many stale reports it has received.
fn explain_lost_attempts(run: &Run, lines: &mut Vec<String>) {
    match run.tries.losses {
        0 => {}
        1 => lines.push("1 worker was lost during this run.".to_owned()),
        losses => lines.push(format!("{losses} workers were lost during this run.")),
    }

    if run.stale_reports > 0 {
        lines.push(format!(
            "{} reports came from attempts that had been given up. These attempts may have \
             overlapped with later ones.",
            run.stale_reports
        ));
    }
}

/// Appends a sentence to `lines` for each child run that has not finished successfully, up to
/// `DESCRIBED_ITEMS_MAX` children.
fn explain_children(
    view: &impl View,
    parent: &Run,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let children = parent.children.unwrap_or_default();
    if !parent.state.is_terminal() {
        lines.push(format!("So far, {children}."));
    }

    let limit = lines.len() + DESCRIBED_ITEMS_MAX;
    for number in children.numbers() {
        let child_id = RunId::new(parent.id.task, number);
        let child = read_record::<Run>(view, &Key::Run(child_id))?;
        let Some(child) = child.filter(|child| child.state != RunState::Finished) else {
            continue;
        };
        if lines.len() == limit {
            lines.push(format!("`schedcli get {}` lists all workers.", parent.id));
            break;
        }

        let reason = match (child.state, find_worker_absence(view, &child)?) {
            (RunState::Pending(Absent { .. }), Some(absence)) => absence.to_string(),
            _ => child.reason.to_string(),
        };
        let worker = child.required_worker().unwrap_or_default();
        let state = child.state.as_str();
        let separator = if reason.is_empty() { "" } else { ": " };
        lines.push(format!("Run {} for worker {worker} is {state}{separator}{reason}.", child.id));
    }
    Ok(())
}

/// Appends sentences about an ended run: its delay, its last worker, and the reason for its end.
fn explain_ended_run(run: &Run, lines: &mut Vec<String>) {
    if let Some(attempt) = run.attempts.last() {
        let start = match run.late_ms() {
            Some(late_ms) => {
                let delay = format_approx_duration(u64::try_from(late_ms).unwrap_or(0));
                format!("was first assigned {delay} after it was due")
            }
            None if run.is_started_by_machine() => "was started by its machine".to_owned(),
            None => "started offline".to_owned(),
        };
        lines.push(format!("It {start}. Its last worker was {}.", attempt.worker));
    } else {
        lines.push("It was never assigned to a worker.".to_owned());
    }

    if run.reason != RunReason::None {
        lines.push(format!("Reason: {}.", run.reason));
    }
    explain_failure(run, lines);
}

/// Names the steps that hold a run up, or have failed it.
fn explain_steps(view: &impl View, run: &Run, lines: &mut Vec<String>) -> Result<(), StorageFault> {
    if let Some(link) = &run.subtask {
        lines.push(format!("It is a subtask of step {:?} of run {}.", link.step, link.parent));
    }

    let steps = Step::read_all(view, run)?;
    let unfinished: Vec<_> =
        steps.iter().filter(|step| step.state != StepState::Finished).collect();
    if !steps.is_empty() {
        let total = steps.len();
        let finished = total - unfinished.len();
        lines.push(format!(
            "{finished} of its {total} steps so far have finished, and do not run again."
        ));
    }

    let left_out = unfinished.len().saturating_sub(EXPLAINED_STEPS_MAX);
    for step in &unfinished[left_out..] {
        let progress = describe_unfinished_step(run, step);
        lines.push(format!("Step {:?} {progress}.", step.name));
    }

    for Answer { name, by, .. } in Answer::read_unread(view, run)?.iter().take(EXPLAINED_STEPS_MAX)
    {
        lines
            .push(format!("Step {name:?} was answered by {by}, but the run has not asked for it."));
    }
    if let Some(ReplayedFailure { step, .. }) = run.replayed_failure(view)? {
        lines.push(format!(
            "The job has gone on after step {step:?}, so only a retry `--from` it repeats it."
        ));
    }
    Ok(())
}

/// Describes a step that has not finished, as a sentence without its subject.
fn describe_unfinished_step(run: &Run, step: &Step) -> String {
    let until = step.until.unwrap_or_default();
    match (step.kind, step.state) {
        (StepKind::Gather, _) => {
            format!("has {} subtasks: {} ended, {} failed", step.total, step.ended, step.failed)
        }
        (_, StepState::Open) if run.state.is_terminal() => "was open when the run ended".to_owned(),
        (StepKind::Sleep, _) => format!("sleeps until {until}"),
        (StepKind::Wait, StepState::Open) => {
            format!("waits for an answer until {until}{}", in_parentheses(&step.prompt))
        }
        (StepKind::Wait, _) => format!("got no answer by {until}"),
        (StepKind::Run, StepState::Open) => format!("began at {}", step.started_at),
        (StepKind::Run, _) => format!("has failed{}", in_parentheses(&step.error)),
    }
}

/// Adds the exit code and the end of the output, if the last attempt failed.
fn explain_failure(run: &Run, lines: &mut Vec<String>) {
    let last_end = run.attempts.last().and_then(|attempt| attempt.ended.as_ref());
    if last_end != Some(&AttemptEnd::Failure) {
        return;
    }

    // Do not repeat a code that the worker's message already contains.
    let message = run.reason.reported_message().unwrap_or_default();
    if let Some(code) = run.exit_code
        && !mentions_number(message, code)
    {
        lines.push(format!("Its last attempt ended with code {code}."));
    }

    let output = String::from_utf8_lossy(&run.output_tail);
    let newest_first: Vec<&str> = output
        .lines()
        .rev()
        .filter(|line| !line.trim().is_empty())
        .take(OUTPUT_LINES_MAX)
        .collect();
    if !newest_first.is_empty() {
        lines.push("Its output ended with:".to_owned());
    }
    for line in newest_first.iter().rev() {
        let line: String = line.chars().take(OUTPUT_CHARS_MAX).collect();
        lines.push(format!("  {line}"));
    }
}

/// Whether a text contains the number as a word of its own.
fn mentions_number(text: &str, number: i32) -> bool {
    text.split([' ', ',', ':', ';', '(', ')']).any(|word| word.parse::<i32>() == Ok(number))
}

/// Says why no worker has taken a ready run yet. The text is a part of a sentence.
fn describe_worker_availability(view: &impl View, run: &Run) -> Result<String, StorageFault> {
    let mut sessions = keys::Session::prefix().records::<Session>(view, WORKERS_MAX)?;
    if sessions.is_empty() {
        return Ok("no worker is connected".to_owned());
    }

    sessions.retain(|(_, session)| session.namespaces.allows(&run.namespace));
    if sessions.is_empty() {
        return Ok("no connected worker has access to its namespace".to_owned());
    }

    let requirements = WorkerRequirements::from_run(run);
    let MatchingWorkers { total, free, drained } =
        count_matching_workers(view, &sessions, &requirements)?;
    if total == 0 {
        let remark = describe_dedicated_workers(run, &sessions);
        return Ok(format!("no connected worker matches{remark}"));
    }

    let when = match NamespaceRules::read(view, &run.namespace)?.running_max {
        Some(limit) => {
            format!("when its namespace has fewer running runs than its limit of {limit}")
        }
        None => "soon".to_owned(),
    };
    let caveat = if requirements.is_backfill {
        ", but a backfill with a running run leaves the last free slot to others"
    } else {
        ""
    };

    let text = if free > 0 {
        format!(
            "{free} of {total} matching workers have free slots, and one will get it {when}{caveat}"
        )
    } else if drained.is_empty() {
        format!("all matching workers ({total}) are full or closing")
    } else if drained.len() == total {
        format!("all matching workers are drained ({})", join_names(&drained))
    } else {
        let names = join_names(&drained);
        format!("all {total} matching workers are full, closing, or drained ({names})")
    };
    Ok(text)
}

/// The connected workers that meet the requirements of a run.
#[derive(Default)]
struct MatchingWorkers<'a> {
    total: usize,
    /// Number of workers that have a free slot, and are neither drained nor closing.
    free: usize,
    /// Names of the drained workers.
    drained: Vec<&'a str>,
}

/// Counts the workers that meet the requirements. `sessions` has each session with its stored key.
fn count_matching_workers<'a>(
    view: &impl View,
    sessions: &'a [(Vec<u8>, Session)],
    requirements: &WorkerRequirements,
) -> Result<MatchingWorkers<'a>, StorageFault> {
    let mut workers = MatchingWorkers::default();
    for (key, session) in sessions {
        if !requirements.allows_session(session) {
            continue;
        }
        workers.total += 1;

        if read_record::<DrainedWorker>(view, &Key::Drained(&session.worker))?.is_some() {
            workers.drained.push(session.worker.as_str());
            continue;
        }

        let running = keys::Running::with(keys::Session::parts(key)?);
        let slots = usize::try_from(session.slots).unwrap_or(usize::MAX);
        if !session.closing && running.scan(view, slots)?.len() < slots {
            workers.free += 1;
        }
    }
    Ok(workers)
}

/// Returns a remark that dedicated workers do not take the run. It is empty if no session is
/// dedicated, or if the run requires labels.
fn describe_dedicated_workers(run: &Run, sessions: &[(Vec<u8>, Session)]) -> String {
    let dedicated: Vec<&str> = sessions
        .iter()
        .filter(|(_, session)| session.dedicated)
        .map(|(_, session)| session.worker.as_str())
        .collect();
    if dedicated.is_empty() || !run.policy.placement.require.is_empty() {
        return String::new();
    }

    let names = join_names(&dedicated);
    format!("; dedicated workers ({names}) take only runs that require one of their labels")
}

/// Lists the first few names.
fn join_names(names: &[&str]) -> String {
    let more = names.len().saturating_sub(NAMED_WORKERS_MAX);
    let first = names[..names.len() - more].join(", ");
    if more > 0 { format!("{first} and {more} more") } else { first }
}

/// Wraps a remark in parentheses, with a leading space. Returns an empty string if the remark is
/// empty.
fn in_parentheses(remark: &str) -> String {
    if remark.is_empty() { String::new() } else { format!(" ({remark})") }
}

/// Describes which workers can take a run, as text to append to "a worker". Example:
/// ` of queue images with gpu=yes`. The text is empty if any worker will do.
pub fn describe_worker_requirements(run: &Run) -> String {
    if let Some(worker) = run.required_worker() {
        return format!(" named {worker}");
    }

    let mut text = match run.queue.as_deref() {
        Some(queue) => match queue.strip_prefix(ACTION_KIND_QUEUE_PREFIX) {
            Some(kind) => format!(" that runs {kind} actions"),
            None => format!(" of queue {queue}"),
        },
        None => String::new(),
    };

    let required = &run.policy.placement.require;
    let labels: Vec<String> =
        required.iter().map(|(label, value)| format!("{label}={value}")).collect();
    if !labels.is_empty() {
        text.push_str(&format!(" with {}", labels.join(" ")));
    }
    if run.releases.is_some() {
        text.push_str(" that has published its job");
    }
    text
}

/// Returns sentences that say what a blocked run waits for: its group's rate, or its capacity.
fn describe_blocked_run(view: &impl View, run: &Run) -> Result<String, StorageFault> {
    let Some(group) = &run.policy.group else {
        return Ok("It waits for capacity in its group.".to_owned());
    };
    let key = Key::Group(&run.namespace, &group.name);
    let capacity: GroupCapacity = read_record(view, &key)?.unwrap_or_default();
    let has_capacity = capacity.taken < u64::from(group.limit);

    if has_capacity && let Some((name, rate)) = run.rate() {
        let meta = SchedulerMetadata::read(view)?;
        let log: Option<StartLog> = read_record(view, &Key::StartLog(&run.namespace, name))?;
        let held_until = log.and_then(|log| log.held_until());
        return Ok(match held_until {
            Some(until) if until > meta.now => {
                format!("It waits with its group {name:?} until {until}, because of a Retry-After.")
            }
            _ => format!(
                "It waits for the rate of group {name:?}: {rate}, ready for a worker {}, waiting \
                 {}.",
                capacity.reserved, capacity.blocked
            ),
        });
    }

    let first_entry = keys::Blocked::with(&run.namespace).with(&group.name).scan(view, 1)?.pop();
    let remark = match first_entry.and_then(|(key, _)| decode_run(&key)) {
        Some(first) if has_capacity => format!(" Run {first} is ahead of it, with a lower limit."),
        _ => String::new(),
    };
    Ok(format!(
        "It waits for capacity in group {:?}: limit {}, in use {}, waiting {}.{remark}",
        group.name, group.limit, capacity.taken, capacity.blocked
    ))
}
