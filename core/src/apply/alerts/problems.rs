//! Opens, announces and closes [problems](crate::alerts::problem). Handles the commands `Problems`
//! and `DismissProblem`.

use crate::alerts::notice::{Notification, Stage};
use crate::alerts::problem::{GAP_MS_MIN, Problem, ProblemId, ProblemKind, find_receivers};
use crate::alerts::report::{Incident, Report, RunSummary};
use crate::api_method::ApiMethod;
use crate::apply::alerts::notice::notify;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::runs::children::first_failed_child;
use crate::command::Reply;
use crate::error::{Rejection, StorageFault, reject_if};
use crate::history::ledger::MissedRange;
use crate::history::outcomes::{find_record, outcome_at};
use crate::ids::TaskId;
use crate::limits::{ITEMS_PER_COMMAND_MAX, PROPOSED_PROBLEMS_MAX};
use crate::run::reason::NoRunReason;
use crate::run::{Run, RunOrigin, RunState};
use crate::tables::keys;
use crate::task::OccurrenceOutcome::Missed;
use crate::task::{OverlapPolicy, ScheduleKind, TaskState, TaskStatus};
use crate::time::Timestamp;

/// Opens, closes and reviews problems as the leader requests. Items beyond `ITEMS_PER_COMMAND_MAX`
/// are dropped, and the leader proposes them again.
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
            Some(problem) => announce_problem(ctx, problem)?,
            None => {}
        }
    }
    Ok(Reply::Done)
}

pub(crate) fn dismiss(ctx: &mut ApplyContext<'_>, id: &ProblemId) -> Result<Reply, HandlerError> {
    ctx.caller.check_method(ApiMethod::DismissProblem, Some(&id.namespace))?;
    reject_if(
        ProblemKind::OBSERVED.contains(&id.kind),
        "problem",
        format_args!("{id} cannot be dismissed; it closes when its cause ends"),
    )?;
    if Problem::read(&ctx.staged, id)?.is_none() {
        return Err(
            Rejection::not_found(format!("problem {id} in namespace {:?}", id.namespace)).into()
        );
    }
    close_problem(ctx, id, Incident::DismissedBy(ctx.by.clone()))?;
    Ok(Reply::Done)
}

/// Whether the namespace has fewer than [`PROPOSED_PROBLEMS_MAX`] problems of this kind.
pub(crate) fn has_room_for_problem(
    ctx: &ApplyContext<'_>,
    id: &ProblemId,
) -> Result<bool, StorageFault> {
    let similar = keys::Problem::with(id.kind as u8).with(&id.namespace);
    Ok(ctx.meta.problems[id.kind as usize] < PROPOSED_PROBLEMS_MAX as u64
        || similar.scan(&ctx.staged, PROPOSED_PROBLEMS_MAX)?.len() < PROPOSED_PROBLEMS_MAX)
}

/// Updates a task's count of consecutive failures after a run has finished, failed or been
/// lost, and opens or closes the task's problem. Call this only for runs that count towards the
/// task's health. The caller must store `status`.
pub(crate) fn record_health(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let recent = &mut status.recent;
    let is_counted = std::mem::replace(&mut recent.health_run, run.id.number) == run.id.number;
    if run.state == RunState::Finished {
        if std::mem::take(&mut recent.failures) > 0 || recent.is_flapping {
            let id = ProblemId::new(ProblemKind::Failing, &status.namespace, run.id.task);
            // An operator who starts or retries a run has usually mended the cause.
            let is_by_hand =
                matches!(run.origin, RunOrigin::Manual(_)) || run.tries.before_retry.is_some();
            let stays = !is_by_hand && recent.is_likely_to_fail_again(ctx.now());
            recent.failing_since =
                Problem::read(&ctx.staged, &id)?.filter(|_| stays).map(|problem| problem.since);
            recent.is_flapping = recent.failing_since.is_some();
            if !stays {
                close_problem(ctx, &id, Incident::Recovered(RunSummary::new(run, ctx.now())))?;
            }
        }
        return Ok(());
    }
    recent.failures = recent.failures.saturating_add((!is_counted).into()).max(1);
    // Open a problem only after `alert_after` consecutive failures. For a one-shot task, open
    // it after the first failure, because the task has no further runs.
    if recent.failures < status.policy.alert_after && status.kind != ScheduleKind::OneShot {
        return Ok(());
    }
    // A parent has neither worker nor output, so its report takes both from a failed child.
    let child = first_failed_child(ctx, run)?;
    let shown = child.as_ref().unwrap_or(run);
    let reason = if run.children.is_some_and(|children| children.failed > 1) {
        &run.reason
    } else {
        &shown.reason
    }
    .clone();
    let incident = Incident::Failing {
        run: RunSummary {
            worker: shown.worker().map(str::to_owned),
            reason,
            ..RunSummary::new(run, ctx.now())
        },
        failures: recent.failures,
        last_success: recent.finished_at,
    };
    let report = Report::for_run(&ctx.staged, run, incident)?.with_output(&shown.output_tail);
    open_task_problem(ctx, ProblemKind::Failing, run.id.task, status, report)
}

/// Closes a task's problem if its only cause is that `run` was LOST, and the run has turned out
/// not to have failed. The caller must store `status`.
pub(crate) fn withdraw_loss(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let recent = &mut status.recent;
    if !run.state.is_lost()
        || (recent.failures, recent.health_run, recent.is_flapping) != (1, run.id.number, false)
    {
        return Ok(());
    }
    recent.failures = 0;
    recent.failing_since = None;
    close_problem(
        ctx,
        &ProblemId::new(ProblemKind::Failing, &status.namespace, run.id.task),
        Incident::RunsAgain,
    )
}

/// Opens a problem for a task that has missed occurrences unintentionally. An open problem is
/// extended, so that one backfill covers the whole gap.
pub(crate) fn report_missed(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    range: &MissedRange,
) -> Result<(), StorageFault> {
    let mut range = range.clone();
    let open = find_gap(ctx, task, status)?;
    if let Some(Incident::Missed { range: earlier, can_backfill: true }) =
        open.map(|open| open.report.incident)
    {
        range.first = range.first.min(earlier.first);
        range.count = range.count.saturating_add(earlier.count);
        range.is_count_exact &= earlier.is_count_exact;
        // While the same run still waits, the worker is away and may be running the task,
        // whatever else has happened.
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

/// Returns the open problem for a task's missed occurrences. Most tasks have never missed one,
/// and need no read.
fn find_gap(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<Option<Problem>, StorageFault> {
    if status.recent.missed_at.is_none() || status.is_orphan {
        return Ok(None);
    }
    Problem::read(&ctx.staged, &ProblemId::new(ProblemKind::Missed, &status.namespace, task))
}

/// Subtracts the starts that a run makes up for from the task's gap, and closes the problem
/// when none is left. Call this when the run is created, and when it has ended.
pub(crate) fn shrink_gap(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    if let Some(mut gap) = find_gap(ctx, run.id.task, status)?
        && let Incident::Missed { range, .. } = &mut gap.report.incident
        && let made_up @ 1.. = count_made_up(ctx, status, run, range)?
    {
        if range.count <= made_up {
            return close_problem(ctx, &gap.id, Incident::RunsAgain);
        }
        range.count -= made_up;
        gap.reported_at = ctx.now();
        ctx.put(&gap.id.key(), &gap);
    }
    Ok(())
}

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
    let at = run.scheduled_at;
    if let (Some(start), Some(ran_ms)) = (run.times.started_at, run.times.ran_ms) {
        let from = start.plus_millis(1).max(gap.first);
        let to = start.later_by(ran_ms);
        let mut missed = 0;
        // One record of each kind nearly always covers a run. If not, the count is too low, and
        // the rest of the gap is announced.
        for is_range in [false, true] {
            for span in
                find_record(&ctx.staged, task, is_range, from)?.unwrap_or_default().1.into_spans()
            {
                missed += span
                    .within(from, to)
                    .filter(|span| span.outcome == Missed)
                    .map_or(0, |span| span.count);
            }
        }
        return Ok(match status.policy.task_overlap() {
            OverlapPolicy::Skip => missed,
            OverlapPolicy::QueueOne => missed.saturating_sub(1),
            _ => 0,
        });
    }
    let is_first = run.times.ended_at.is_none()
        && (gap.first..=gap.last).contains(&at)
        && outcome_at(&ctx.staged, task, at)?.is_none_or(|earlier| earlier == Missed)
        // An occurrence has no new outcome yet while another worker still runs it.
        && !status.reported_offline.values().any(|reported| *reported == at);
    Ok(is_first.into())
}

/// Closes the problem for a task's gap if `run` shows that the task was served at `at`, after
/// the gap. A gap of [`GAP_MS_MIN`] or more stays open until it is announced.
pub(crate) fn close_gap(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
    at: Timestamp,
) -> Result<(), StorageFault> {
    let Some(gap) = find_gap(ctx, run.id.task, status)? else {
        return Ok(());
    };
    if status.recent.missed_at >= Some(at) {
        return Ok(());
    }
    let range = gap.report.backfill_range();
    if range.is_some_and(|(first, _)| {
        run.last_assigned_at().unwrap_or(at).millis_since(first) >= GAP_MS_MIN
    }) && gap.receivers.is_empty()
        && !find_receivers(&ctx.staged, &status.namespace, &status.policy.notify)?.is_empty()
    {
        return Ok(());
    }
    // The gap may have grown since it was announced, so the last message has its final range.
    close_problem(
        ctx,
        &gap.id,
        range.map_or(Incident::RunsAgain, |(first, last)| Incident::Rescheduled(first, last)),
    )
}

/// Closes the problems of a task that is dequeued or deleted.
pub(crate) fn close_task_problems(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
) -> Result<(), StorageFault> {
    if status.recent.failures > 0 || status.recent.is_flapping || status.recent.missed_at.is_some()
    {
        for kind in [ProblemKind::Failing, ProblemKind::Missed] {
            close_problem(
                ctx,
                &ProblemId::new(kind, &status.namespace, task),
                Incident::TaskRemoved,
            )?;
        }
    }
    report_job_schedule(ctx, task, status, Incident::TaskRemoved)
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
    let id =
        ProblemId::for_lost_schedule(&status.namespace, report.name.as_deref().unwrap_or_default());
    // A dequeued job can have the same name as a newer one.
    let own = Problem::read(&ctx.staged, &id)?.filter(|open| open.report.task == Some(task));
    match (report.incident.clone(), own) {
        (Incident::Unscheduled, _) => open_problem(ctx, id, |_| report),
        (_, None) => Ok(()),
        (Incident::RunsAgain, Some(open)) => {
            close_problem(ctx, &id, Incident::Rescheduled(open.since, ctx.now()))
        }
        (ending, _) => close_problem(ctx, &id, ending),
    }
}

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
    open_problem(ctx, ProblemId::for_task(kind, task, status), |count| {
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
        return announce_problem(ctx, Problem::new(id, report(1), ctx.now()));
    };
    problem.reports += 1;
    problem.report = report(problem.reports);
    problem.reported_at = ctx.now();
    if problem.has_doubled() {
        return announce_problem(ctx, problem);
    }
    ctx.put(&id.key(), &problem);
    Ok(())
}

/// Stores a problem, along with any notifications about it that are due.
fn announce_problem(ctx: &mut ApplyContext<'_>, mut problem: Problem) -> Result<(), StorageFault> {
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
    ctx.put(&problem.id.key(), &problem);
    Ok(())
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
    ctx.delete(&id.key());
    ctx.meta.problems[id.kind as usize] -= 1;
    problem.report = problem.report.into_closing(ending.into());
    for to in &problem.receivers {
        notify(ctx, &Notification::for_problem(to, &problem, Stage::Closed, ctx.now()));
    }
    Ok(())
}
