//! Handles `Fire`. In one atomic step, it creates runs for due occurrences, records missed or
//! skipped occurrences in the ledger, and advances the task's next run time (its cursor).
//!
//! The leader plans one [`FireItem`] for each due task (see [`crate::plan`]). The item divides the
//! due occurrences into `runs`, `missed` ones, which are too late, and `closed` ones, which a
//! calendar excludes. For each item, this module takes these steps:
//!
//! 1. Refuse the item if the task has changed since it was planned ([`is_valid_fire_item`]).
//! 2. Record the missed and the closed occurrences ([`fire_task`]).
//! 3. Leave out the occurrences that already have a run ([`occurrences_without_run`]).
//! 4. Create a run for each of the others, unless the task's earlier runs cause it to be *skipped*
//!    ([`fire_occurrence`]). A skip is intended, so unlike a miss it opens no problem.
//!
//! If more tasks are due than one round can fire, the leader fires them back to back. During such a
//! *backlog period*, lateness is measured up to the start of the period (`backlog_start_or_now`),
//! so that an occurrence does not become late by waiting for its turn.

use std::borrow::Cow;

use crate::apply::accounts::room::must_skip_occurrence;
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
use crate::dependencies::follow::FollowedRun;
use crate::dependencies::needs::has_had_run;
use crate::error::StorageFault;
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

/// Fires the tasks in `items`. The reply counts an item as refused if it is outdated, or if the
/// command has already changed too many records.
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
                if let Some(range) = &item.closed {
                    closed = closed.saturating_add(range.count);
                }
            }
            // Skip the item. Either the task has changed since the leader planned the item, or this
            // command is a duplicate. The leader's ticker will plan the task again.
            Ok(_) | Err(HandlerError::Reject(_)) => refused += 1,
            Err(fault) => return Err(fault),
        }
    }

    let missed = ctx.meta.missed.saturating_sub(missed_before);
    Ok(Reply::Fired { runs, refused, missed, closed })
}

/// Begins or extends the backlog period if the leader has more due tasks to fire, and otherwise
/// ends it.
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
    let is_same_calendars =
        status.bounds.calendars.is_empty() || item.calendars == meta.calendar_generation;
    let is_unchanged = is_same_calendars
        && status.generation == item.generation
        && status.next == NextRun::At(item.cursor);

    let is_active =
        status.pause.is_none() && matches!(status.state, TaskState::Queued | TaskState::Running);
    let is_due = item.cursor <= meta.now;
    if !is_unchanged || !is_active || !is_due {
        return false;
    }

    has_valid_occurrences(item, status, meta.now) && advances_cursor(item)
}

/// Whether an item's occurrences are in order, and lie between its cursor and `now`.
fn has_valid_occurrences(item: &FireItem, status: &TaskStatus, now: Timestamp) -> bool {
    let is_due_range =
        |first: Timestamp, last: Timestamp| item.cursor <= first && first <= last && last <= now;

    let are_runs_valid = item.runs.len() <= limits::RUNS_PER_TASK_FIRING_MAX
        && item.runs.is_sorted_by(|a, b| a < b)
        && item.runs.iter().all(|at| is_due_range(*at, *at));
    let is_missed_valid =
        item.missed.as_ref().is_none_or(|missed| is_due_range(missed.first, missed.last));

    // Occurrences that a calendar excludes must be the only occurrences in their item.
    let is_closed_valid = item.closed.as_ref().is_none_or(|closed| {
        let is_alone = item.runs.is_empty() && item.missed.is_none();
        let has_calendars = !status.bounds.calendars.is_empty();
        is_alone && has_calendars && is_due_range(closed.first, closed.last)
    });

    are_runs_valid && is_missed_valid && is_closed_valid
}

/// Whether an item has an occurrence, and moves the task's cursor past all of its occurrences.
fn advances_cursor(item: &FireItem) -> bool {
    let last_run = item.runs.last().copied();
    let last_missed = item.missed.as_ref().map(|missed| missed.last);
    let last_closed = item.closed.as_ref().map(|closed| closed.last);
    let Some(last) = last_run.max(last_missed).max(last_closed) else {
        return false;
    };

    match item.next {
        NextRun::At(next) => next > last,
        NextRun::Never | NextRun::GaveUp { .. } => true,
    }
}

/// Handles the occurrences of one task, and stores its new status. Appends the new runs to
/// `created`.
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
    if status.is_watched() {
        record_unreported(ctx, item, &mut status)?;
        return Ok(ctx.update_status(id, old, &status)?);
    }

    let mut followed = take_run_to_follow(ctx, id, &mut status)?;

    // If the upstream run is a backfill, create a run even if the leader planned to record the
    // occurrence as missed. A backfill is never too late, but the leader made its plan without
    // knowing that the upstream run is a backfill.
    let follows_backfill = followed.as_ref().is_some_and(|run| run.is_backfill());
    let item = if follows_backfill {
        &FireItem { runs: vec![item.cursor], missed: None, ..item.clone() }
    } else {
        item
    };

    // Record the occurrences for which the leader has planned no run. An `after_each` task whose
    // upstream tasks are gone becomes due a last time, only so that it ends. That is not a miss.
    let is_end_of_chain =
        status.kind == ScheduleKind::Chained && status.fail_reason.is_some() && followed.is_none();
    if !is_end_of_chain && let Some(missed) = &item.missed {
        record_and_report_missed(ctx, id, &mut status, missed)?;
    }
    if let Some(closed) = &item.closed {
        record_calendar_skipped_occurrences(ctx, id, &mut status, closed)?;
    }

    let occurrences = occurrences_without_run(ctx, id, &status, &item.runs)?;
    status.occurrences += occurrences.len() as u64;
    apply_count(&mut status, item, occurrences.len(), ctx.now());

    end_waits_before_firing(ctx, id, &mut status, &occurrences)?;
    let firing = Firing {
        task: id,
        leader_since,
        was_busy: status.has_regular_live_run(),
        unserved: find_unserved_run(ctx, id, &status)?,
    };
    for at in occurrences.iter() {
        let run = fire_occurrence(ctx, &firing, &mut status, *at, followed.take())?;
        if let Some(run) = run {
            created.push(run);
        }
    }

    // The occurrences that were left out are handled too.
    if occurrences.len() < item.runs.len() {
        status.last_scheduled = item.runs.last().copied();
    }

    make_due_for_run_to_follow(ctx, id, &mut status)?;
    update_task_state(ctx, &mut status, None);
    ctx.update_status(id, old, &status)?;
    Ok(())
}

/// Handles the occurrences of a watched task. They get no runs here: each has the run that its
/// machine has reported, or is missed until a report comes. The caller must store `status`.
fn record_unreported(
    ctx: &mut ApplyContext<'_>,
    item: &FireItem,
    status: &mut TaskStatus,
) -> Result<(), HandlerError> {
    let id = item.task;
    let reason = NoRunReason::Unreported;

    if let Some(planned) = &item.missed {
        let mut missed = MissedRange { reason: reason.clone(), ..planned.clone() };

        // Only the first occurrence can have been reported, because the reports of later ones wait
        // for this command.
        if has_had_run(&ctx.staged, id, missed.first)? {
            status.occurrences += 1;
            missed.first = missed.first.plus_millis(1);
            missed.count = missed.count.saturating_sub(1);
        }
        if missed.count > 0 {
            record_and_report_missed(ctx, id, status, &missed)?;
        }
    }

    for at in &item.runs {
        if has_had_run(&ctx.staged, id, *at)? {
            status.occurrences += 1;
        } else {
            record_and_report_missed(ctx, id, status, &MissedRange::single(*at, reason.clone()))?;
        }
    }

    let last_missed = item.missed.as_ref().map(|missed| missed.last);
    status.last_scheduled = item.runs.last().copied().or(last_missed);
    Ok(())
}

/// Returns the occurrences in `planned` that have never had a run.
///
/// An occurrence becomes due a second time if the cursor moves back after the clock was set back.
/// It may then run only if the wrong clock has merely passed over it.
fn occurrences_without_run<'a>(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
    planned: &'a [Timestamp],
) -> Result<Cow<'a, [Timestamp]>, StorageFault> {
    let are_all_new = planned.first().copied() > status.latest_with_run;
    if are_all_new || status.kind != ScheduleKind::Periodic {
        return Ok(Cow::Borrowed(planned));
    }

    let mut open = Vec::new();
    for at in planned {
        if !has_had_run(&ctx.staged, id, *at)? {
            open.push(*at);
        }
    }
    Ok(Cow::Owned(open))
}

/// Ends the schedule if the task has had its `count` of occurrences. Only `new_runs` of the item's
/// runs have counted.
fn apply_count(status: &mut TaskStatus, item: &FireItem, new_runs: usize, now: Timestamp) {
    let Some(count) = status.bounds.count else { return };

    if status.occurrences >= count {
        status.next = NextRun::Never;
    } else if new_runs < item.runs.len()
        && let Some(last) = item.runs.last()
    {
        // The leader has counted all of them, and may have ended the schedule too early. `GaveUp`
        // asks it to search again.
        status.next = NextRun::GaveUp { retry_at: now, searched_until: *last };
    }
}

/// Records the occurrences that the leader has found to be missed, and opens a problem for them.
/// The caller must store `status`.
fn record_and_report_missed(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    missed: &MissedRange,
) -> Result<(), HandlerError> {
    record_missed_occurrences(ctx, id, status, missed)?;
    report_missed(ctx, id, status, missed)?;

    // Count a missed task as a failure in its queue, so that it can be retried. Do not count a task
    // that has a `fail_reason`, because a retry would start it without its upstream inputs.
    if status.one_shot_queue().is_some() && status.fail_reason.is_none() {
        status.recent.failing_since.get_or_insert(ctx.now());
    }
    Ok(())
}

/// The facts that all occurrences of one `Fire` item share.
struct Firing {
    task: TaskId,
    /// Time since which the current leader has led.
    leader_since: Timestamp,
    /// Whether the task had a live run other than a backfill before the item's first occurrence.
    was_busy: bool,
    /// Number of a run that has waited too long for a worker, see [`find_unserved_run`].
    unserved: Option<u64>,
}

/// Creates the run for the occurrence at `at`, or records why it gets none. `followed` is the
/// upstream run that has caused the occurrence, if any. The caller must store `status`.
fn fire_occurrence(
    ctx: &mut ApplyContext<'_>,
    firing: &Firing,
    status: &mut TaskStatus,
    at: Timestamp,
    followed: Option<FollowedRun>,
) -> Result<Option<RunId>, HandlerError> {
    let is_held_up_by_backfill = status.is_held_up_by_backfill(at);
    status.last_scheduled = Some(at);

    let delay_ms = ctx.meta.backlog_start_or_now(ctx.now()).millis_since(at);
    let is_late = delay_ms >= limits::MISSED_THRESHOLD_MS;
    let origin = if is_late && status.kind == ScheduleKind::Periodic {
        RunOrigin::CatchUp
    } else {
        RunOrigin::Scheduled
    };
    let mut new = NewRun { origin, scheduled_at: at, ..NewRun::default() };
    if let Some(followed) = followed {
        new.follow(followed);
    }

    // A backfill must not cost the task a regular occurrence, nor the other way round. So if this
    // run belongs to a backfill, or the previous run is late only because of one, the overlap
    // policy neither skips this occurrence nor lets its run replace another.
    let is_exempt_from_overlap = is_held_up_by_backfill || new.origin.yields();
    if !is_exempt_from_overlap {
        status.held_up_at = None;
    }

    // An occurrence that became due without a leader is only delayed, unless it would have been
    // dropped with a leader too.
    let is_delayed_by_outage = at < firing.leader_since && !is_late && firing.unserved.is_none();
    let may_drop = firing.was_busy && !is_delayed_by_outage && !is_exempt_from_overlap;
    let lacks_room = must_skip_occurrence(ctx, status)?;
    if let Some(reason) = reason_to_skip(status, &new.origin, may_drop, firing.unserved, lacks_room)
    {
        skip_occurrence(ctx, firing, status, at, new.scheduled_at, reason)?;
        return Ok(None);
    }

    let initial_state = place_run(ctx, firing.task, status, &new.origin)?;
    let run = create_run(ctx, firing.task, status, new, initial_state)?;
    if !is_exempt_from_overlap {
        replace_runs(ctx, status, run, StopReason::Replaced)?;
    }
    Ok(Some(run))
}

/// Records the occurrence at `at` as skipped, or as missed if a local task waits for its machine.
/// `scheduled_at` is the time that its run would have had. The caller must store `status`.
fn skip_occurrence(
    ctx: &mut ApplyContext<'_>,
    firing: &Firing,
    status: &mut TaskStatus,
    at: Timestamp,
    scheduled_at: Timestamp,
    reason: NoRunReason,
) -> Result<(), HandlerError> {
    let id = firing.task;
    if let Some(number) = firing.unserved
        && status.is_local()
    {
        let missed = MissedRange::single(at, NoRunReason::Unserved(number));
        // `fire_task` has counted this occurrence, and `record_missed_occurrences` counts it too.
        status.occurrences -= 1;
        record_missed_occurrences(ctx, id, status, &missed)?;
        report_missed(ctx, id, status, &missed)?;
        return Ok(());
    }

    // The problem for earlier missed occurrences (a gap) normally closes through a later run. If
    // one run never ends, all later occurrences are skipped, so that run must serve as the proof
    // that the task works. It may have died with its machine by now, but it was alive one lease
    // ago, unless a new leader has restarted its lease since.
    let lease_ms = with_margin_ms(status.lease_ms());
    let alive_at = at.plus_millis(-lease_ms.cast_signed());
    if let NoRunReason::Overlap(number) = reason
        && alive_at >= firing.leader_since
    {
        let overlapping_run = ctx.listed_run(RunId::new(id, number))?;
        close_gap(ctx, status, &overlapping_run, alive_at)?;
    }

    record_skipped(ctx, id, status, scheduled_at, reason)?;
    record_outcome_without_run(ctx, id, status, (at, at, 1), OccurrenceOutcome::Skipped)?;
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
    lacks_room: bool,
) -> Option<NoRunReason> {
    if status.count_unfinished_runs(origin) >= limits::LIVE_RUNS_MAX {
        return Some(NoRunReason::TooManyRuns);
    }
    if lacks_room {
        return Some(NoRunReason::NoRoom);
    }
    if !may_drop {
        return None;
    }

    let oldest = status.regular_runs(&status.live).next()?;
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
