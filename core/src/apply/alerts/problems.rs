//! Opens, announces and closes [problems](crate::alerts::problem). Handles the commands `Problems`
//! and `DismissProblem`.
//!
//! A *problem* is the record that stays open while something is wrong. It holds the newest
//! *report*, whose *incident* says what has happened (see [`crate::alerts`]). A last incident, the
//! *ending*, tells the receivers why the problem has closed.
//!
//! Two kinds of problems follow from the runs of a task:
//!
//! - `Failing` opens after enough consecutive failures, and closes at the next success
//!   ([`record_health`]). If the task is *flapping*, which means that it fails and recovers again
//!   and again, the problem stays open between the failures.
//! - `Missed` describes the task's *gap*: the range of occurrences that it has missed since it last
//!   ran. [`report_missed`] opens or widens the gap, [`shrink_gap`] subtracts occurrences that runs
//!   have made up for, and [`close_gap`] closes the problem when the task runs again.
//!
//! Whatever depends on the passing of time comes from the leader, through [`update`].

use crate::alerts::notice::{Notification, Stage};
use crate::alerts::problem::{GAP_MS_MIN, Problem, ProblemId, ProblemKind, find_receivers};
use crate::alerts::report::{Incident, Report, RunSummary};
use crate::api_method::ApiMethod;
use crate::apply::alerts::notice::notify;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::history::lineage::dismiss_loss;
use crate::apply::runs::children::first_failed_child;
use crate::apply::steps::approvals::announce_next_request;
use crate::command::Reply;
use crate::error::{Rejection, StorageFault, reject_if};
use crate::history::ledger::MissedRange;
use crate::history::outcomes::{RANGE_RECORDS, SPAN_RECORDS, find_record, outcome_at};
use crate::ids::TaskId;
use crate::limits::{ITEMS_PER_COMMAND_MAX, PROPOSED_PROBLEMS_MAX};
use crate::run::reason::NoRunReason;
use crate::run::{Run, RunOrigin, RunState};
use crate::tables::keys;
use crate::task::OccurrenceOutcome::Missed;
use crate::task::{OverlapPolicy, ScheduleKind, TaskState, TaskStatus};
use crate::time::Timestamp;

/// Opens, closes and reviews problems as the leader requests. A review closes a problem that has
/// had no new report for long enough, and otherwise sends the notifications that have become due.
/// Items beyond `ITEMS_PER_COMMAND_MAX` are dropped, and the leader proposes them again.
pub(crate) fn update(
    ctx: &mut ApplyContext<'_>,
    open: &[(ProblemId, Report)],
    close: &[ProblemId],
    review: &[ProblemId],
) -> Result<Reply, HandlerError> {
    for id in close.iter().take(ITEMS_PER_COMMAND_MAX) {
        let ending = match id.kind {
            ProblemKind::Undelivered => Some(Incident::Delivered),
            ProblemKind::Waiting => Some(Incident::Served),
            ProblemKind::Slow => Some(Incident::NoLongerSlow),
            _ => None,
        };
        close_problem(ctx, id, ending)?;
    }

    for (id, report) in open.iter().take(ITEMS_PER_COMMAND_MAX) {
        if has_room_for_problem(ctx, id)? || Problem::read(&ctx.staged, id)?.is_some() {
            open_problem(ctx, id.clone(), |_| report.clone())?;
        }
    }

    for id in review.iter().take(ITEMS_PER_COMMAND_MAX) {
        match Problem::read(&ctx.staged, id)? {
            Some(problem) if problem.is_quiet(ctx.now()) => {
                close_problem(ctx, id, Incident::QuietSince(problem.reported_at))?;
            }
            Some(problem) => announce_and_store(ctx, problem)?,
            None => {}
        }
    }
    Ok(Reply::Done)
}

/// Closes a problem at an operator's request.
pub(crate) fn dismiss(ctx: &mut ApplyContext<'_>, id: &ProblemId) -> Result<Reply, HandlerError> {
    ctx.caller.check_method(ApiMethod::DismissProblem, Some(&id.namespace))?;

    // The cause of the alarm about lost history never ends, so only an operator can close it.
    let is_loss = dismiss_loss(ctx, id)?;
    reject_if(
        ProblemKind::OBSERVED.contains(&id.kind) && !is_loss,
        "problem",
        format_args!("{id} cannot be dismissed; it closes when its cause ends"),
    )?;
    if !is_loss && Problem::read(&ctx.staged, id)?.is_none() {
        let subject = format!("problem {id} in namespace {:?}", id.namespace);
        return Err(Rejection::not_found(subject).into());
    }

    // An alarm has no task as its subject, so its last message must repeat what it was about.
    let ending = (!is_loss).then(|| Incident::DismissedBy(ctx.by.clone()));
    close_problem(ctx, id, ending)?;

    if id.kind == ProblemKind::Approval {
        announce_next_request(ctx, id)?;
    }
    Ok(Reply::Done)
}

/// Whether the namespace has fewer than [`PROPOSED_PROBLEMS_MAX`] problems of this kind.
pub(crate) fn has_room_for_problem(
    ctx: &ApplyContext<'_>,
    id: &ProblemId,
) -> Result<bool, StorageFault> {
    let count_in_cluster = ctx.meta.problems[id.kind as usize];
    if count_in_cluster < PROPOSED_PROBLEMS_MAX as u64 {
        return Ok(true);
    }

    let prefix = keys::Problem::with(id.kind as u8).with(&id.namespace);
    let count_in_namespace = prefix.scan(&ctx.staged, PROPOSED_PROBLEMS_MAX)?.len();
    Ok(count_in_namespace < PROPOSED_PROBLEMS_MAX)
}

/// Updates a task's count of consecutive failures after a run has finished, failed or been
/// lost, and opens or closes the task's problem. Call this only for runs that count towards the
/// task's health. The caller must store `status`.
pub(crate) fn record_health(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    // A run can have an outcome twice, for example if it is lost and later fails. It still adds
    // only one failure to the streak.
    let is_already_counted = status.recent.health_run == run.id.number;
    status.recent.health_run = run.id.number;
    if run.state == RunState::Finished {
        return record_success(ctx, status, run);
    }

    let recent = &mut status.recent;
    recent.failures =
        if is_already_counted { recent.failures.max(1) } else { recent.failures.saturating_add(1) };

    // Open a problem only after `alert_after` consecutive failures. For a one-shot task, open
    // it after the first failure, because the task has no further runs.
    if recent.failures < status.policy.alert_after && status.kind != ScheduleKind::OneShot {
        return Ok(());
    }

    let report = failure_report(ctx, status, run)?;
    open_task_problem(ctx, ProblemKind::Failing, run.id.task, status, report)
}

/// Lets a watched task recover whose job has reached its usual end with another code than 0, as a
/// test does that says no. That shows less than a success, so the problem stays open for as long as
/// that of a task which fails again and again. The caller must store `status`.
pub(crate) fn record_usual_end(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    if status.recent.failures > 0 {
        status.recent.is_flapping = true;
    }
    record_success(ctx, status, run)
}

/// Ends a task's streak of failures after `run` has finished. The task's problem is closed, unless
/// the task is likely to fail again.
fn record_success(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let recent = &mut status.recent;
    if recent.failures == 0 && !recent.is_flapping {
        return Ok(());
    }
    recent.failures = 0;

    // An operator who starts or retries a run has usually fixed the cause.
    let is_by_hand = matches!(run.origin, RunOrigin::Manual(_)) || run.tries.before_retry.is_some();
    let stays_open = !is_by_hand && recent.is_likely_to_fail_again(ctx.now());

    let id = ProblemId::new(ProblemKind::Failing, &status.namespace, run.id.task);
    let problem = Problem::read(&ctx.staged, &id)?;
    if stays_open {
        recent.failing_since = problem.as_ref().map(|problem| problem.since);
        recent.is_flapping = recent.failing_since.is_some();

        if let Some(mut problem) = problem
            && let Incident::Failing { last_success, .. } = &mut problem.report.incident
        {
            *last_success = recent.last_success();
            ctx.put_charged(&id.namespace, &id.key(), &problem)?;
        }
        return Ok(());
    }

    recent.failing_since = None;
    recent.is_flapping = false;
    let summary = RunSummary::new(run, ctx.now());
    close_problem(ctx, &id, Incident::Recovered(summary))
}

/// Returns the report for a failing task whose latest failure is `run`.
fn failure_report(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<Report, StorageFault> {
    // A parent has neither worker nor output, so its report takes both from a failed child.
    let failed_child = first_failed_child(ctx, run)?;
    let shown_run = failed_child.as_ref().unwrap_or(run);
    let several_children_failed = run.children.is_some_and(|children| children.failed > 1);
    let reason = if several_children_failed { &run.reason } else { &shown_run.reason };

    let summary = RunSummary {
        worker: shown_run.worker().map(str::to_owned),
        reason: reason.clone(),
        ..RunSummary::new(run, ctx.now())
    };
    let incident = Incident::Failing {
        run: summary,
        failures: status.recent.failures,
        last_success: status.recent.last_success(),
    };
    let report = Report::for_run(&ctx.staged, run, incident)?;
    Ok(report.with_output(&shown_run.output_tail))
}

/// Closes a task's problem if its only cause is that `run` was LOST, and the run has turned out
/// not to have failed. The caller must store `status`.
pub(crate) fn withdraw_loss(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let recent = &mut status.recent;
    let is_only_failure =
        recent.failures == 1 && recent.health_run == run.id.number && !recent.is_flapping;
    if !run.state.is_lost() || !is_only_failure {
        return Ok(());
    }

    recent.failures = 0;
    recent.failing_since = None;
    let id = ProblemId::new(ProblemKind::Failing, &status.namespace, run.id.task);
    close_problem(ctx, &id, Incident::RunsAgain)
}

/// Opens a problem for a task that has missed the occurrences in `range` unintentionally. If the
/// task already has a gap that can be backfilled, `range` is merged into it, so that one backfill
/// covers all missed occurrences.
pub(crate) fn report_missed(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    range: &MissedRange,
) -> Result<(), StorageFault> {
    let mut range = range.clone();
    let open_incident =
        find_missed_problem(ctx, task, status)?.map(|problem| problem.report.incident);
    if let Some(Incident::Missed { range: earlier, can_backfill: true }) = open_incident {
        range.first = range.first.min(earlier.first);
        range.count = range.count.saturating_add(earlier.count);
        range.is_count_exact &= earlier.is_count_exact;

        // The merged range normally takes the newer reason. `Unserved(run)` is the exception: it
        // says that `run` waits for an absent worker, which may be running the task offline. This
        // reason holds back the announcement until the worker can report (see
        // `Problem::awaits_worker`), so it must stay for as long as `run` has not ended.
        if matches!(earlier.reason, NoRunReason::Unserved(run) if status.live.contains(&run)) {
            range.reason = earlier.reason;
        }
    }

    let incident = if status.is_orphan {
        Incident::Orphaned(range.reason)
    } else {
        Incident::Missed { range, can_backfill: status.kind == ScheduleKind::Periodic }
    };
    let report = Report::for_task(&ctx.staged, task, incident)?;
    open_task_problem(ctx, ProblemKind::Missed, task, status, report)
}

/// Returns the open problem that holds a task's gap. Most tasks have never missed an occurrence,
/// and need no read. A task that has lost its upstream tasks (an orphan) has no gap to track.
fn find_missed_problem(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<Option<Problem>, StorageFault> {
    if status.recent.missed_at.is_none() || status.is_orphan {
        return Ok(None);
    }
    let id = ProblemId::new(ProblemKind::Missed, &status.namespace, task);
    Problem::read(&ctx.staged, &id)
}

/// Subtracts the starts that a run makes up for from the task's gap, and closes the problem
/// when none is left. Call this when the run is created, and when it has ended.
pub(crate) fn shrink_gap(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let Some(mut problem) = find_missed_problem(ctx, run.id.task, status)? else {
        return Ok(());
    };
    let Incident::Missed { range, .. } = &mut problem.report.incident else {
        return Ok(());
    };

    let made_up = count_made_up(ctx, status, run, range)?;
    if made_up == 0 {
        return Ok(());
    }
    if range.count <= made_up {
        return close_problem(ctx, &problem.id, Incident::RunsAgain);
    }

    range.count -= made_up;
    problem.reported_at = ctx.now();
    ctx.put_charged(&problem.id.namespace, &problem.id.key(), &problem)
}

/// Returns how many of the missed starts in `gap` a run makes up for.
///
/// A new run, such as a backfill or an offline run, makes up for its own occurrence, unless
/// another run has done that. An ended run makes up for the missed starts that would have been
/// skipped while it ran.
fn count_made_up(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
    gap: &MissedRange,
) -> Result<u64, StorageFault> {
    let task = run.id.task;
    if let Some(start) = run.times.started_at
        && let Some(ran_ms) = run.times.ran_ms
    {
        let from = start.plus_millis(1).max(gap.first);
        let to = start.later_by(ran_ms);
        let missed = count_missed_between(ctx, task, from, to)?;
        return Ok(match status.policy.task_overlap() {
            OverlapPolicy::Skip => missed,
            OverlapPolicy::QueueOne => missed.saturating_sub(1),
            _ => 0,
        });
    }

    let at = run.scheduled_at;
    let is_in_gap = (gap.first..=gap.last).contains(&at);
    if run.times.ended_at.is_some() || !is_in_gap {
        return Ok(0);
    }

    let outcome = outcome_at(&ctx.staged, task, at)?;
    if outcome.is_some_and(|outcome| outcome != Missed) {
        return Ok(0);
    }

    // Another worker may have reported an offline run for this occurrence, and made up for it. The
    // check above does not see that, because the outcome stays `Missed` until that run ends.
    let runs_elsewhere = status.reported_offline.values().any(|reported| *reported == at);
    Ok(if runs_elsewhere { 0 } else { 1 })
}

/// Counts a task's missed occurrences between two times, both included.
fn count_missed_between(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    from: Timestamp,
    to: Timestamp,
) -> Result<u64, StorageFault> {
    // Read only one outcome record of each kind, which nearly always covers the duration of a run.
    // If it does not, the count is too low, and the rest of the gap is announced.
    let mut missed = 0;
    for is_range in [SPAN_RECORDS, RANGE_RECORDS] {
        let (_, record) = find_record(&ctx.staged, task, is_range, from)?.unwrap_or_default();
        for span in record.into_spans().filter_map(|span| span.within(from, to)) {
            if span.outcome == Missed {
                missed += span.count;
            }
        }
    }
    Ok(missed)
}

/// Closes the problem for a task's gap, because `run` shows that the task was running again at
/// `at`. The problem stays open in two cases:
///
/// - The task has missed another occurrence at or after `at`.
/// - The gap has lasted [`GAP_MS_MIN`] or more, and its receivers have not been told yet. If it
///   closed now, they would never learn of it.
pub(crate) fn close_gap(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
    at: Timestamp,
) -> Result<(), StorageFault> {
    let Some(problem) = find_missed_problem(ctx, run.id.task, status)? else {
        return Ok(());
    };
    if status.recent.missed_at >= Some(at) {
        return Ok(());
    }

    let range = problem.report.backfill_range();
    let served_at = run.last_assigned_at().unwrap_or(at);
    let is_long = range.is_some_and(|(first, _)| served_at.millis_since(first) >= GAP_MS_MIN);
    let is_announced = !problem.receivers.is_empty();
    if is_long && !is_announced {
        let receivers = find_receivers(&ctx.staged, &status.namespace, &status.policy.notify)?;
        if !receivers.is_empty() {
            return Ok(());
        }
    }

    // The gap may have grown since it was announced, so the last message has its final range.
    let ending = match range {
        Some((first, last)) => Incident::Rescheduled(first, last),
        None => Incident::RunsAgain,
    };
    close_problem(ctx, &problem.id, ending)
}

/// Closes the problem for a gap that reaches into the future, because the clock was set back. The
/// occurrences that the wrong clock has passed over will still run. The caller must store `status`.
pub(crate) fn withdraw_future_gap(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    let now = ctx.now();
    if status.recent.missed_at <= Some(now) {
        return Ok(());
    }

    // A gap in the past is real. The next run closes it, but only if that run is later than this.
    status.recent.missed_at = Some(now);

    let Some(problem) = find_missed_problem(ctx, task, status)? else { return Ok(()) };
    if problem.report.backfill_range().is_some_and(|(_, last)| last > now) {
        close_problem(ctx, &problem.id, Incident::RunsAgain)?;
    }
    Ok(())
}

/// Closes the problems of a task that will not run again, for the reason in `ending`.
pub(crate) fn close_task_problems(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    ending: Incident,
) -> Result<(), StorageFault> {
    let recent = &status.recent;
    let may_have_problem = recent.failures > 0 || recent.is_flapping || recent.missed_at.is_some();
    if may_have_problem {
        for kind in [ProblemKind::Failing, ProblemKind::Missed] {
            let id = ProblemId::new(kind, &status.namespace, task);
            close_problem(ctx, &id, ending.clone())?;
        }
    }

    report_job_schedule(ctx, task, status, ending)
}

/// Opens the problem for a job's lost schedule if `incident` is [`Incident::Unscheduled`], and
/// otherwise closes it with `incident`. Other tasks have no such problem, because no deployment
/// can remove their schedule by accident.
pub(crate) fn report_job_schedule(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    incident: Incident,
) -> Result<(), StorageFault> {
    if status.job.is_none() {
        return Ok(());
    }

    let report = Report::for_task(&ctx.staged, task, incident)?;
    let job_name = report.name.as_deref().unwrap_or_default();
    let id = ProblemId::for_lost_schedule(&status.namespace, job_name);

    // Ignore the problem of another task, because a dequeued job can have the same name as a newer
    // one.
    let problem = Problem::read(&ctx.staged, &id)?;
    let problem_of_task = problem.filter(|problem| problem.report.task == Some(task));
    match (report.incident.clone(), problem_of_task) {
        (Incident::Unscheduled, _) => open_problem(ctx, id, |_| report),
        (_, None) => Ok(()),
        (Incident::RunsAgain, Some(problem)) => {
            close_problem(ctx, &id, Incident::Rescheduled(problem.since, ctx.now()))
        }
        (ending, _) => close_problem(ctx, &id, ending),
    }
}

/// Opens a problem for a task, unless the task was dequeued. If the task shares its problem with
/// the other tasks of its queue, the report also names the queue and counts the failures.
fn open_task_problem(
    ctx: &mut ApplyContext<'_>,
    kind: ProblemKind,
    task: TaskId,
    status: &TaskStatus,
    mut report: Report,
) -> Result<(), StorageFault> {
    if status.state == TaskState::Terminated {
        return Ok(());
    }

    let id = ProblemId::for_task(kind, task, status);
    open_problem(ctx, id, |count| {
        if let Some(queue) = status.shared_queue() {
            report.queue = Some(queue.to_owned());
            report.queue_failures = count;
        }
        report
    })
}

/// Opens a problem. If the problem is already open, replaces its report. The closure `report`
/// builds the new report. Its argument is the number of times that the problem has been
/// reported, including this time.
pub(crate) fn open_problem(
    ctx: &mut ApplyContext<'_>,
    id: ProblemId,
    report: impl FnOnce(u64) -> Report,
) -> Result<(), StorageFault> {
    let Some(mut problem) = Problem::read(&ctx.staged, &id)? else {
        ctx.meta.problems[id.kind as usize] += 1;
        let problem = Problem::new(id, report(1), ctx.now());
        return announce_and_store(ctx, problem);
    };

    problem.reports += 1;
    problem.report = report(problem.reports);
    problem.reported_at = ctx.now();

    if problem.has_doubled() {
        return announce_and_store(ctx, problem);
    }
    ctx.put_charged(&id.namespace, &id.key(), &problem)
}

/// Stores a problem, along with any notifications about it that are due.
fn announce_and_store(
    ctx: &mut ApplyContext<'_>,
    mut problem: Problem,
) -> Result<(), StorageFault> {
    let now = ctx.now();
    let due = problem.due_announcement(&ctx.staged, now)?;

    // Send a `Closed` notification to each receiver that no longer gets this problem's
    // notifications. Otherwise the incident in that receiver's system would stay open forever.
    for to in problem.receivers.iter().filter(|to| !due.receivers.contains(to)) {
        let mut notice = Notification::for_problem(to, &problem, Stage::Closed, now);
        notice.report.is_rerouted = true;
        notify(ctx, &notice);
    }

    for to in due.receivers.iter().filter(|to| due.is_reminder || due.new.contains(to)) {
        let stage = if due.new.contains(to) { Stage::Opened } else { Stage::Reminder };
        notify(ctx, &Notification::for_problem(to, &problem, stage, now));
        problem.announced_at = now;
    }

    problem.receivers = due.receivers;
    ctx.put_charged(&problem.id.namespace, &problem.id.key(), &problem)
}

/// Closes a problem if it is open, and tells the problem's receivers how the problem ended.
pub(crate) fn close_problem(
    ctx: &mut ApplyContext<'_>,
    id: &ProblemId,
    ending: impl Into<Option<Incident>>,
) -> Result<(), StorageFault> {
    let Some(mut problem) = Problem::read(&ctx.staged, id)? else {
        return Ok(());
    };

    ctx.delete_charged(&id.namespace, &id.key())?;
    ctx.meta.problems[id.kind as usize] -= 1;

    problem.report = problem.report.into_closing(ending.into());
    for to in &problem.receivers {
        let notice = Notification::for_problem(to, &problem, Stage::Closed, ctx.now());
        notify(ctx, &notice);
    }
    Ok(())
}
