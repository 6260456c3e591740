//! Handles `Fire`. In one atomic step, it creates runs for due occurrences, records missed or
//! skipped occurrences in the ledger, and advances the task's next run time (its cursor).

use crate::apply::alerts::problems::{close_gap, report_missed};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::dependencies::follow::{make_due_for_run_to_follow, take_run_to_follow};
use crate::apply::dependencies::needs::end_waits_before_firing;
use crate::apply::history::outcomes::record_outcome_without_run;
use crate::apply::runs::overlap::{place_run, replace_runs};
use crate::apply::runs::{
    NewRun, create_run, record_calendar_skipped_occurrences, record_missed_occurrences,
    record_skipped, update_task_state,
};
use crate::apply::tasks::spool::reject_if_shut_down;
use crate::command::{FireItem, Reply};
use crate::history::ledger::MissedRange;
use crate::ids::{RunId, TaskId};
use crate::limits;
use crate::run::RunOrigin;
use crate::run::reason::{NoRunReason, StopReason};
use crate::tables::{BacklogPeriod, SchedulerMetadata};
use crate::task::{
    MissedRunPolicy, NextRun, OccurrenceOutcome, OverlapPolicy, ScheduleKind, TaskState, TaskStatus,
};
use crate::time::Timestamp;
use crate::workers::lease::with_margin_ms;

pub(crate) fn fire_due_tasks(
    ctx: &mut ApplyContext<'_>,
    leader_since: Timestamp,
    items: &[FireItem],
) -> Result<Reply, HandlerError> {
    reject_if_shut_down(ctx)?;
    let mut runs = Vec::new();
    let mut refused = 0;
    let mut closed = 0u64;
    let missed_before = ctx.meta.missed;
    for item in items.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if ctx.is_command_change_limit_reached() {
            refused += 1;
            continue;
        }
        match ctx.status(item.task) {
            Ok(old) if is_valid_fire_item(item, &old, &ctx.meta) => {
                fire_task(ctx, leader_since, item, &old, &mut runs)?;
                closed =
                    closed.saturating_add(item.closed.as_ref().map_or(0, |closed| closed.count));
            }
            // Skip the item. Either the task has changed since the leader planned the item, or this
            // command is a duplicate. The leader's ticker will plan the task again.
            Ok(_) | Err(HandlerError::Reject(_)) => refused += 1,
            Err(fault) => return Err(fault),
        }
    }
    Ok(Reply::Fired {
        runs,
        refused,
        missed: ctx.meta.missed.saturating_sub(missed_before),
        closed,
    })
}

pub(crate) fn update_backlog_period(ctx: &mut ApplyContext<'_>, has_more: bool) -> Reply {
    let last = ctx.now();
    let since = ctx.meta.backlog_start_or_now(last);
    ctx.meta.burst = has_more.then_some(BacklogPeriod { since, last });
    Reply::Done
}

/// Whether a planned `Fire` item can still be applied. The task's generation, cursor (next run
/// time) and calendars must be unchanged since planning. The item must also contain no future
/// occurrence, and must move the cursor forward.
fn is_valid_fire_item(item: &FireItem, status: &TaskStatus, meta: &SchedulerMetadata) -> bool {
    let now = meta.now;
    let calendars_fit =
        status.bounds.calendars.is_empty() || item.calendars == meta.calendar_generation;
    let fits = calendars_fit
        && status.generation == item.generation
        && status.next == NextRun::At(item.cursor)
        && status.pause.is_none()
        && matches!(status.state, TaskState::Queued | TaskState::Running)
        && item.cursor <= now;
    let last = item
        .runs
        .last()
        .copied()
        .max(item.missed.as_ref().map(|m| m.last))
        .max(item.closed.as_ref().map(|c| c.last));
    let ordered = item.runs.is_sorted_by(|a, b| a < b)
        && item.runs.iter().all(|at| *at >= item.cursor && *at <= now)
        && item
            .missed
            .as_ref()
            .is_none_or(|m| m.first >= item.cursor && m.last <= now && m.first <= m.last)
        && item.closed.as_ref().is_none_or(|c| {
            let alone = item.runs.is_empty()
                && item.missed.is_none()
                && !status.bounds.calendars.is_empty();
            alone && c.first >= item.cursor && c.last <= now && c.first <= c.last
        });
    let moves_on = match (item.next, last) {
        (_, None) => false,
        (NextRun::At(next), Some(last)) => next > last,
        (NextRun::Never | NextRun::GaveUp { .. }, Some(_)) => true,
    };
    fits && ordered && moves_on && item.runs.len() <= limits::RUNS_PER_TASK_FIRING_MAX
}

fn fire_task(
    ctx: &mut ApplyContext<'_>,
    leader_since: Timestamp,
    item: &FireItem,
    old: &TaskStatus,
    created: &mut Vec<RunId>,
) -> Result<(), HandlerError> {
    let id = item.task;
    let mut status = old.clone();
    status.next = item.next;
    let mut followed = take_run_to_follow(ctx, id, &mut status)?;
    // If the upstream run is a backfill, create a run even if the leader planned to record the
    // occurrence as missed. A backfill is never too late, but the leader made its plan without
    // knowing that the upstream run is a backfill.
    let in_time = followed.as_ref().filter(|run| run.is_backfill()).map(|_| FireItem {
        runs: vec![item.cursor],
        missed: None,
        ..item.clone()
    });
    let item = in_time.as_ref().unwrap_or(item);
    let is_end =
        status.kind == ScheduleKind::Chained && status.fail_reason.is_some() && followed.is_none();
    if let Some(missed) = item.missed.as_ref().filter(|_| !is_end) {
        record_missed_occurrences(ctx, id, &mut status, missed)?;
        report_missed(ctx, id, &status, missed)?;
        // Count a missed task as a failure in its queue, so that it can be retried. Do not count a
        // task that has a `fail_reason`, because a retry would start it without its upstream
        // inputs.
        if status.one_shot_queue().is_some() && status.fail_reason.is_none() {
            status.recent.failing_since.get_or_insert(ctx.now());
        }
    }
    if let Some(closed) = &item.closed {
        record_calendar_skipped_occurrences(ctx, id, &mut status, closed)?;
    }
    status.occurrences += item.runs.len() as u64;
    if status.bounds.count.is_some_and(|count| status.occurrences >= count) {
        status.next = NextRun::Never;
    }
    end_waits_before_firing(ctx, id, &mut status, &item.runs)?;
    let busy_before = status.has_regular_live_run();
    let unserved = find_unserved_run(ctx, id, &status)?;
    for at in &item.runs {
        let is_held_up = status.is_held_up_by_backfill(*at);
        status.last_scheduled = Some(*at);
        let late = ctx.meta.backlog_start_or_now(ctx.now()).millis_since(*at)
            >= limits::MISSED_THRESHOLD_MS;
        // An occurrence without a leader is only late, unless it would have been dropped with a
        // leader too.
        let outage = *at < leader_since && !late && unserved.is_none();
        let origin = if late && status.kind == ScheduleKind::Periodic {
            RunOrigin::CatchUp
        } else {
            RunOrigin::Scheduled
        };
        let mut new = NewRun { origin, scheduled_at: *at, ..NewRun::default() };
        if let Some(followed) = followed.take() {
            new.follow(followed);
        }
        let is_spared = is_held_up || new.origin.yields();
        status.held_up_at = status.held_up_at.filter(|_| is_spared);
        if let Some(reason) =
            reason_to_skip(&status, &new.origin, busy_before && !outage && !is_spared, unserved)
        {
            if let Some(run) = unserved.filter(|_| status.is_local()) {
                let missed = MissedRange::single(*at, NoRunReason::Unserved(run));
                // The next call counts the occurrence again.
                status.occurrences -= 1;
                record_missed_occurrences(ctx, id, &mut status, &missed)?;
                report_missed(ctx, id, &status, &missed)?;
                continue;
            }
            // A task whose run never ends gets no new run that could close the problem of an
            // earlier gap. That run may have died with its machine by now, but it was alive one
            // lease ago, unless a new leader has restarted its lease since.
            let alive_at = at.plus_millis(-with_margin_ms(status.lease_ms()).cast_signed());
            if let NoRunReason::Overlap(number) = reason
                && alive_at >= leader_since
            {
                close_gap(ctx, &status, &ctx.listed_run(RunId::new(id, number))?, alive_at)?;
            }
            record_skipped(ctx, id, &mut status, new.scheduled_at, reason);
            record_outcome_without_run(
                ctx,
                id,
                &mut status,
                (*at, *at, 1),
                OccurrenceOutcome::Skipped,
            )?;
            continue;
        }
        let place = place_run(ctx, id, &status, &new.origin)?;
        let run = create_run(ctx, id, &mut status, new, place)?;
        if !is_spared {
            replace_runs(ctx, &mut status, run, StopReason::Replaced)?;
        }
        created.push(run);
    }
    make_due_for_run_to_follow(ctx, id, &mut status)?;
    update_task_state(ctx, &mut status, None);
    ctx.update_status(id, old, &status)?;
    Ok(())
}

/// Looks for a run that has waited too long for a worker, and returns its run number. It looks only
/// at two kinds of task:
///
/// - A task that behaves like a cron job gets no further runs. They would pile up while its machine
///   is down, and all start together.
/// - A local task waits only for its machine, so the occurrences that it loses meanwhile count as
///   missed, and are announced.
fn find_unserved_run(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
) -> Result<Option<u64>, HandlerError> {
    let is_like_cron = status.kind == ScheduleKind::Periodic
        && status.policy.task_overlap() == OverlapPolicy::Allow
        && status.policy.missed == MissedRunPolicy::Skip;
    if !is_like_cron && !status.is_local() {
        return Ok(None);
    }
    let now = ctx.meta.backlog_start_or_now(ctx.now());
    // Search from the newest run, and stop at the first run that is not waiting. Runs start in
    // order, so older runs need not be read.
    for number in status.regular_runs(&status.live).rev() {
        let run = ctx.find_run(RunId::new(id, number))?;
        // Check `tries` instead of the number of attempts, so that a run that was only assigned to
        // a dead worker still counts as waiting.
        let Some(run) = run.filter(|run| run.state.is_ready() && run.tries.count == 0) else {
            break;
        };
        if now.millis_since(run.due_since()) >= limits::MISSED_THRESHOLD_MS {
            return Ok(Some(number));
        }
    }
    Ok(None)
}

/// Returns the reason to skip an occurrence, or `None` if it gets a run.
///
/// The overlap policy can skip the occurrence only if `may_drop` is set. The caller sets `may_drop`
/// only if the task already had a run before this `Fire` command. So if one command creates several
/// catch-up runs, they wait for each other instead of being skipped, whatever the policy is.
fn reason_to_skip(
    status: &TaskStatus,
    origin: &RunOrigin,
    may_drop: bool,
    unserved: Option<u64>,
) -> Option<NoRunReason> {
    if status.count_unfinished_runs(origin) >= limits::LIVE_RUNS_MAX {
        return Some(NoRunReason::TooManyRuns);
    }
    let oldest = status.regular_runs(&status.live).next().filter(|_| may_drop)?;
    match status.policy.task_overlap() {
        OverlapPolicy::Skip => Some(NoRunReason::Overlap(oldest)),
        OverlapPolicy::QueueOne if status.regular_runs(&status.deferred).next().is_some() => {
            Some(NoRunReason::OneQueued)
        }
        OverlapPolicy::Allow if status.policy.missed == MissedRunPolicy::Skip => {
            unserved.map(NoRunReason::Unserved)
        }
        _ => None,
    }
}
