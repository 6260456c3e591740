//! Decides what the leader proposes next, as pure functions of the state. `apply` validates every proposal again.
//!
//! Searching a schedule needs time zone data, which differs between hosts. So only the leader searches, and puts the results into its
//! commands. This module decides which due occurrences run and which are missed; overlaps and groups are left to `apply`.

mod demands;

pub use demands::WorkerRequirements;

use crate::command::{DueOccurrences, FireItem};
use crate::error::Rejection;
use crate::history::ledger::{CalendarSkippedRange, MissedRange};
use crate::ids::TaskId;
use crate::limits::{BACKFILL_MAX, CATCH_UP_MAX, MISSED_THRESHOLD_MS, RUNS_PER_TASK_FIRING_MAX};
use crate::run::reason::NoRunReason;
use crate::schedule::{
    Calendars, Interval, NextOccurrence, Occurrences, Schedule, format_approx_duration, format_duration,
};
use crate::task::{MissedRunPolicy, NextRun, Policy, ScheduleKind, TaskSpec, TaskState, TaskStatus};
use crate::time::Timestamp;

/// Maximum shift of an occurrence after a data change: a year, if all days in between are closed.
const OCCURRENCE_SHIFT_MS_MAX: i64 = 366 * 86_400_000;
/// Delay before a search that reached its limit continues.
const SEARCH_RETRY_DELAY_MS: i64 = 60 * 60 * 1000;
/// Maximum number of missed occurrences to count. Beyond it, the ledger says "at least", unless the task has a count of its own.
const MISSED_COUNT_MAX: u64 = 10_000;
/// Maximum number of closed occurrences in one `Fire`. The next one continues the same ledger line.
const CALENDAR_SKIPPED_COUNT_MAX: u64 = 1000;
/// Computes the first run time of a new task.
///
/// # Errors
/// When the time is past and beyond the grace period (unless `late_ok`), when a calendar of the task closes it, or when the schedule has no
/// future occurrence.
pub fn first_run(
    schedule: &Schedule,
    occurrences: &Occurrences<'_>,
    policy: &Policy,
    late_ok: bool,
    now: Timestamp,
) -> Result<NextRun, Rejection> {
    if let Some(at) = schedule.instant() {
        return first_run_at(at, occurrences.calendars(), policy, late_ok, now);
    }
    if let Some(problem) = occurrences.reason_cannot_move_to_open_day(now) {
        return Err(Rejection::invalid("schedule.on_closed", problem));
    }
    match occurrences.first_from(now) {
        NextOccurrence::At(at) => Ok(NextRun::At(at)),
        NextOccurrence::Exhausted if matches!(schedule, Schedule::Manual | Schedule::After { .. }) => {
            Ok(NextRun::Never)
        }
        NextOccurrence::Exhausted => Err(Rejection::invalid(
            "schedule",
            format!("{schedule} has no occurrence after {now}, within the task's bounds"),
        )),
        next => Ok(next_run(next, now)),
    }
}

fn first_run_at(
    at: Timestamp,
    calendars: &Calendars,
    policy: &Policy,
    late_ok: bool,
    now: Timestamp,
) -> Result<NextRun, Rejection> {
    let invalid = |problem: String| Rejection::invalid("schedule.at", problem);
    let late_ms = now.millis_since(at);
    let covered = u64::try_from(late_ms).is_ok_and(|late| late <= policy.late_ms_max());
    let first = match late_ms {
        ..=0 => at,
        _ if late_ok => now,
        _ if covered && policy.missed != MissedRunPolicy::Skip => at,
        _ => {
            return Err(invalid(format!(
                "{at} is {} in the past, more than the grace period of {}; \
                 give a later time or a longer grace period, or allow a late start (--late-ok)",
                format_approx_duration(late_ms.unsigned_abs()),
                format_duration(policy.late_ms_max())
            )));
        }
    };
    match calendars.closed_interval_at(first) {
        None => Ok(NextRun::At(first)),
        Some((name, closed)) => Err(invalid(format!(
            "{first} is closed by calendar {name:?} until {}; give a time when it is open, or remove the calendar",
            closed.to
        ))),
    }
}

/// Converts a search result to the next run time in the task's record.
pub fn next_run(next: NextOccurrence, now: Timestamp) -> NextRun {
    match next {
        NextOccurrence::At(at) => NextRun::At(at),
        NextOccurrence::Exhausted => NextRun::Never,
        NextOccurrence::GaveUp { searched_until } => {
            NextRun::GaveUp { retry_at: now.plus_millis(SEARCH_RETRY_DELAY_MS), searched_until }
        }
    }
}

/// Computes the run time of a task that leaves the spool or a pause. A one-shot task keeps its time, even if it is past, so that the
/// missed-run policy applies. A periodic task continues from now.
pub fn run_time_on_resume(occurrences: &Occurrences<'_>, now: Timestamp) -> NextRun {
    next_run(occurrences.first_from(now), now)
}

/// Recomputes the next run time of a task after time zones or calendars have changed. Returns the occurrence nearest to the old one, so
/// that no occurrence is repeated or lost, or `None` if it is unchanged.
pub fn recompute_next_run(status: &TaskStatus, occurrences: &Occurrences<'_>) -> Option<NextRun> {
    let (NextRun::At(old), ScheduleKind::Periodic) = (status.next, status.kind) else {
        return None;
    };
    let decided = status.last_scheduled.unwrap_or(Timestamp::MIN);
    let after = match occurrences.next_after(old.plus_millis(-1).max(decided)) {
        NextOccurrence::At(at) => Some(at),
        NextOccurrence::Exhausted => None,
        NextOccurrence::GaveUp { .. } => return None,
    };
    if after == Some(old) {
        return None;
    }
    let from = old.plus_millis(-OCCURRENCE_SHIFT_MS_MAX).max(decided.plus_millis(1));
    let before = occurrences.latest_in(from, old);
    let distance = |at: &Timestamp| at.millis_since(old).unsigned_abs();
    let nearest = before.into_iter().chain(after).min_by_key(distance);
    Some(nearest.map_or(NextRun::Never, NextRun::At))
}

/// Computes the next run time of a recurring task after the cluster's time was set back: the first occurrence from now on. Returns `None`
/// if it stays.
pub fn next_run_after_clock_reset(
    status: &TaskStatus,
    occurrences: &Occurrences<'_>,
    now: Timestamp,
) -> Option<NextRun> {
    match (status.next, occurrences.next_after(now)) {
        (NextRun::At(old), NextOccurrence::At(first)) if first < old => Some(NextRun::At(first)),
        _ => None,
    }
}

/// Returns the occurrences that a pause suppressed, from the task's cursor to now. One-shot tasks have none: they run after the pause.
pub fn missed_during_pause(status: &TaskStatus, due: &mut Occurrences<'_>, now: Timestamp) -> Option<MissedRange> {
    missed_before(status, due, now, NoRunReason::Paused(status.pause.as_ref()?.note.clone()))
}

/// Whether a change of bounds or name keeps the task's due cursor, because `new` has that occurrence too.
pub fn keeps_due_cursor(
    status: &TaskStatus,
    (stored, spec): (&TaskSpec, &TaskSpec),
    new: &Occurrences<'_>,
    now: Timestamp,
) -> bool {
    // Another end in the past would add or drop occurrences that are due.
    let past_end = |spec: &TaskSpec| spec.bounds.until.filter(|until| *until < now);
    (&spec.schedule, spec.bounds.count, past_end(spec)) == (&stored.schedule, stored.bounds.count, past_end(stored))
        && status.state != TaskState::Spooled
        && matches!(status.next, NextRun::At(at) if at <= now && new.first_from(at) == NextOccurrence::At(at))
}

/// Returns the due occurrences of a task's old schedule, when it gets a new one that begins with `next`.
pub fn due_before_reschedule(
    status: &TaskStatus,
    old: &mut Occurrences<'_>,
    next: NextRun,
    now: Timestamp,
) -> Option<DueOccurrences> {
    // An occurrence of both schedules at this instant belongs to the new one.
    let to = now.plus_millis(i64::from(next != NextRun::At(now)));
    let range = match status.pause {
        Some(_) => missed_during_pause(status, old, to),
        None => missed_before(status, old, to, NoRunReason::Rescheduled),
    };
    let handled = status.occurrences;
    range.map(|range| DueOccurrences { range, handled })
}

/// Returns the occurrences from the cursor of a recurring task to before `to`. Those of a task with a count are counted to the end of the
/// search budget, because they use the count up. A task in the spool has none yet.
fn missed_before(
    status: &TaskStatus,
    due: &Occurrences<'_>,
    to: Timestamp,
    reason: NoRunReason,
) -> Option<MissedRange> {
    if status.kind != ScheduleKind::Periodic || status.state == TaskState::Spooled {
        return None;
    }
    let first = match status.next {
        NextRun::At(at) => at,
        NextRun::GaveUp { searched_until, .. } => due.next_after(searched_until).at()?,
        NextRun::Never => return None,
    };
    let newest = due.latest_in(first, to)?;
    let left = status.bounds.count.map(|count| count.saturating_sub(status.occurrences));
    let (mut last, mut count) = (first, 1);
    while last < newest && count < left.unwrap_or(MISSED_COUNT_MAX) {
        let Some(at) = due.next_after(last).at() else { break };
        last = at;
        count += 1;
    }
    let all = last >= newest || Some(count) == left;
    Some(MissedRange { first, last: if all { last } else { newest }, count, is_count_exact: all, reason })
}

/// Returns when a task runs next. For a paused one that is after the end of the pause, or never if only an operator ends it.
pub fn next_after_pause(status: &TaskStatus, due: &mut Occurrences<'_>) -> NextRun {
    let Some(pause) = &status.pause else { return status.next };
    let Some(until) = pause.until else {
        return NextRun::Never;
    };
    match (status.kind, status.next) {
        (ScheduleKind::OneShot, NextRun::At(at)) => NextRun::At(at.max(until)),
        (ScheduleKind::Periodic, NextRun::At(at)) if at < until => {
            let missed = missed_during_pause(status, due, until).map_or(0, |range| range.count);
            let passed = status.occurrences.saturating_add(missed);
            match status.bounds.count {
                Some(count) if passed >= count => NextRun::Never,
                _ => next_run(due.first_from(until), until),
            }
        }
        (_, next) => next,
    }
}

/// Computes the past occurrences to backfill, without those that a calendar closes.
///
/// # Errors
/// When the range is reversed, reaches into the future, or has no or too many occurrences.
pub fn plan_backfill(
    occurrences: &Occurrences<'_>,
    from: Timestamp,
    to: Timestamp,
    now: Timestamp,
) -> Result<Vec<Timestamp>, Rejection> {
    if to > now {
        return Err(Rejection::invalid(
            "to",
            format!("{to} is after now, {now}; the schedule itself runs future occurrences"),
        ));
    }
    if from > to {
        return Err(Rejection::invalid("from", format!("{from} is after the end of the range, {to}")));
    }
    let mut times = Vec::new();
    let mut next = occurrences.next_allowed_by_calendars(from.plus_millis(-1));
    loop {
        match next {
            NextOccurrence::At(at) if at <= to => {
                if times.len() == BACKFILL_MAX {
                    let problem = format!(
                        "more than {BACKFILL_MAX} occurrences lie between {from} and {to}; give a shorter range"
                    );
                    return Err(Rejection::invalid("from", problem));
                }
                times.push(at);
                next = occurrences.next_allowed_by_calendars(at);
            }
            NextOccurrence::GaveUp { searched_until } if searched_until < to => {
                let problem = format!("the search reached its limit at {searched_until}; give a shorter range");
                return Err(Rejection::invalid("from", problem));
            }
            _ => break,
        }
    }
    if times.is_empty() {
        let open = if occurrences.calendars().is_empty() { "" } else { " outside the task's calendars" };
        return Err(Rejection::invalid("from", format!("no occurrence lies between {from} and {to}{open}")));
    }
    Ok(times)
}

/// Ends the schedule after the last occurrence that the task's count allows, if that is before now. Returns the end, exclusive, of the
/// occurrences that one `Fire` can count exactly.
fn limit_to_count(status: &TaskStatus, due: &mut Occurrences<'_>, cursor: Timestamp, now: Timestamp) -> Timestamp {
    let after_now = now.plus_millis(1);
    let Some(count) = status.bounds.count else {
        return after_now;
    };
    let left = count.saturating_sub(status.occurrences);
    let mut last = cursor;
    for _ in 1..left.min(MISSED_COUNT_MAX) {
        match due.next_after_or_mark_incomplete(last, now) {
            NextOccurrence::At(at) if at <= now => last = at,
            // Fewer occurrences are due than the count allows.
            _ => return after_now,
        }
    }
    if left > MISSED_COUNT_MAX {
        return last.plus_millis(1);
    }
    due.set_end(last);
    after_now
}

fn fire_item_without_runs(
    id: TaskId,
    status: &TaskStatus,
    calendars: &Calendars,
    cursor: Timestamp,
    next: NextRun,
) -> FireItem {
    FireItem {
        task: id,
        generation: status.generation,
        cursor,
        runs: Vec::new(),
        missed: None,
        next,
        closed: None,
        calendars: calendars.generation(),
    }
}

/// Decides which due occurrences of a task run, which are missed, and where its cursor moves. Returns `None` if none is due.
///
/// Occurrences younger than [`MISSED_THRESHOLD_MS`] run. Older ones follow the task's missed-run policy, which ignores occurrences closed
/// by a calendar. If more are due than fit into one `Fire`, the new cursor is itself due: call again. One `Fire` does not cross the start
/// or end of a closed time, so that each of its ranges has no gaps.
pub fn plan_fire(id: TaskId, status: &TaskStatus, due: &mut Occurrences<'_>, now: Timestamp) -> Option<FireItem> {
    let cursor = next_run_time_if_due(status, now)?;
    if status.kind != ScheduleKind::Periodic {
        return plan_single_occurrence(id, status, due.calendars(), NextRun::Never, now);
    }
    let end = limit_to_count(status, due, cursor, now);
    let item = match due.calendars().closed_interval_at(cursor) {
        Some((name, stretch)) => plan_calendar_skipped_range(id, status, due, (name, stretch), now),
        None => plan_open_range(id, status, due, (cursor, end), now),
    };
    if due.hit_step_limit() {
        let gave_up = NextOccurrence::GaveUp { searched_until: cursor };
        return plan_single_occurrence(id, status, due.calendars(), next_run(gave_up, now), now);
    }
    item
}

/// Returns the time as of which [`plan_fire`] decides about a due task. It is before `now` if the task has waited long for its turn in a
/// burst that began at `firing_since`, because that wait makes no occurrence missed. The task's own deadlines still count.
pub fn decision_time(status: &TaskStatus, firing_since: Timestamp, now: Timestamp) -> Timestamp {
    let Some(cursor) = next_run_time_if_due(status, now) else {
        return now;
    };
    let waited_ms = now.millis_since(cursor).unsigned_abs();
    let is_too_late = status.policy.run.finish_within_ms.is_some_and(|within| waited_ms > within)
        || status.bounds.expires.is_some_and(|expires| expires < now);
    if is_too_late {
        return now;
    }
    cursor.plus_millis(MISSED_THRESHOLD_MS - 1).max(firing_since).min(now)
}

/// Returns the time as of which a due task is decided that [has no grace period](TaskSpec::has_grace_period). Only its own deadlines make
/// it too late.
pub fn decision_time_without_grace(status: &TaskStatus, now: Timestamp) -> Timestamp {
    decision_time(status, Timestamp::MIN, now)
}

/// Returns the task's cursor if it is due.
fn next_run_time_if_due(status: &TaskStatus, now: Timestamp) -> Option<Timestamp> {
    match status.next {
        NextRun::At(cursor) if cursor <= now && status.pause.is_none() && !status.state.is_ended() => Some(cursor),
        _ => None,
    }
}

/// Decides only the occurrence at the cursor, for tasks that have no others or whose others cannot be found now. Later due occurrences are
/// decided once `next` is due.
pub fn plan_single_occurrence(
    id: TaskId,
    status: &TaskStatus,
    calendars: &Calendars,
    next: NextRun,
    now: Timestamp,
) -> Option<FireItem> {
    let cursor = next_run_time_if_due(status, now)?;
    let mut item = fire_item_without_runs(id, status, calendars, cursor, next);
    let closed = calendars.closed_interval_at(cursor).map(|(name, _)| name.to_owned());
    let missed = match closed {
        Some(calendar) if status.kind == ScheduleKind::Periodic => {
            item.closed = Some(CalendarSkippedRange { first: cursor, last: cursor, count: 1, calendar });
            return Some(item);
        }
        Some(calendar) => Some(NoRunReason::Closed(calendar)),
        None => reason_not_to_run(status, cursor, now),
    };
    match missed {
        None => item.runs.push(cursor),
        Some(reason) => item.missed = Some(MissedRange::single(cursor, reason)),
    }
    Some(item)
}

/// Returns why a due occurrence does not run, as far as this does not depend on other occurrences.
fn reason_not_to_run(status: &TaskStatus, at: Timestamp, now: Timestamp) -> Option<NoRunReason> {
    // A downstream task first runs for the upstream runs in its list. Only then does its `fail_reason` end it.
    let has_runs_to_follow = status.kind == ScheduleKind::Chained && !status.to_follow.is_empty();
    if let Some(reason) = status.fail_reason.as_ref().filter(|_| !has_runs_to_follow) {
        return Some(reason.clone());
    }
    if let Some(expires) = status.bounds.expires.filter(|expires| *expires < now) {
        return Some(NoRunReason::Expired(expires));
    }
    let policy = &status.policy;
    let late_ms = now.millis_since(at);
    if late_ms < MISSED_THRESHOLD_MS {
        return None;
    }
    let late_ms = late_ms.unsigned_abs();
    let grace_ms = (policy.missed != MissedRunPolicy::Skip).then(|| policy.late_ms_max());
    grace_ms.is_none_or(|grace_ms| late_ms > grace_ms).then_some(NoRunReason::Late { late_ms, grace_ms })
}

/// Skips the due occurrences within one closed time.
fn plan_calendar_skipped_range(
    id: TaskId,
    status: &TaskStatus,
    due: &Occurrences<'_>,
    (calendar, stretch): (&str, Interval),
    now: Timestamp,
) -> Option<FireItem> {
    let cursor = next_run_time_if_due(status, now)?;
    let (mut last, mut count) = (cursor, 1);
    let next = loop {
        match due.next_after(last) {
            NextOccurrence::At(at) if at <= now && at < stretch.to && count < CALENDAR_SKIPPED_COUNT_MAX => {
                last = at;
                count += 1;
            }
            next => break next,
        }
    };
    let mut item = fire_item_without_runs(id, status, due.calendars(), cursor, next_run(next, now));
    item.closed = Some(CalendarSkippedRange { first: cursor, last, count, calendar: calendar.to_owned() });
    Some(item)
}

/// Decides the occurrences from an open cursor to before `end`, or to the next closed time.
fn plan_open_range(
    id: TaskId,
    status: &TaskStatus,
    due: &Occurrences<'_>,
    (cursor, end): (Timestamp, Timestamp),
    now: Timestamp,
) -> Option<FireItem> {
    let end = due.calendars().next_closed_start(cursor).map_or(end, |at| at.min(end));
    let fresh_from = now.plus_millis(1 - MISSED_THRESHOLD_MS);
    let old = decide_overdue_occurrences(&status.policy, due, (cursor, end), fresh_from, now);
    let mut runs = old.runs;
    let mut last = old.last;
    let mut next = match last {
        Some(last) => due.next_after(last),
        None => NextOccurrence::At(cursor),
    };
    while let NextOccurrence::At(at) = next {
        if at >= end || runs.len() >= RUNS_PER_TASK_FIRING_MAX {
            break;
        }
        runs.push(at);
        last = Some(at);
        next = due.next_after(at);
    }
    // `None` is impossible, because `cursor` is due.
    last?;
    let mut item = fire_item_without_runs(id, status, due.calendars(), cursor, next_run(next, now));
    item.runs = runs;
    // Counted last, so that counting does not use up the search limit.
    item.missed = old.missed.map(|missed| {
        let (count, all) = due.count_in(cursor, missed.to, MISSED_COUNT_MAX);
        MissedRange {
            first: cursor,
            last: missed.last,
            count: count.max(1),
            is_count_exact: all,
            reason: missed.reason,
        }
    });
    Some(item)
}

/// Decision about occurrences that are too old to count as merely late.
#[derive(Default)]
struct OverdueDecision {
    runs: Vec<Timestamp>,
    missed: Option<MissedOccurrences>,
    /// Last decided occurrence.
    last: Option<Timestamp>,
}

/// Occurrences from the cursor on that do not run.
struct MissedOccurrences {
    last: Timestamp,
    /// End of the range, exclusive.
    to: Timestamp,
    reason: NoRunReason,
}

fn decide_overdue_occurrences(
    policy: &Policy,
    due: &Occurrences<'_>,
    (cursor, end): (Timestamp, Timestamp),
    fresh_from: Timestamp,
    now: Timestamp,
) -> OverdueDecision {
    if cursor >= fresh_from {
        return OverdueDecision::default();
    }
    let (mut runs, reason) = select_late_runs(policy, due, cursor, fresh_from, now);
    let missed_to = runs.first().copied().unwrap_or(fresh_from).min(end);
    // The policy selects from all due occurrences. Those from `end` on belong to another item.
    runs.retain(|at| *at < end);
    let last = due.latest_in(cursor, missed_to);
    let mut missed = last.map(|last| MissedOccurrences { last, to: missed_to, reason });
    if runs.is_empty() && missed.is_none() {
        // New zone data or a new release changed the schedule since the cursor was computed: the cursor is no longer an occurrence.
        missed =
            Some(MissedOccurrences { last: cursor, to: cursor.plus_millis(1), reason: NoRunReason::NoLongerScheduled });
    }
    runs.truncate(RUNS_PER_TASK_FIRING_MAX);
    let last = runs.last().copied().or(missed.as_ref().map(|missed| missed.last));
    OverdueDecision { runs, missed, last }
}

/// Returns the occurrences before `fresh_from` that still run, and why the others do not.
fn select_late_runs(
    policy: &Policy,
    due: &Occurrences<'_>,
    cursor: Timestamp,
    fresh_from: Timestamp,
    now: Timestamp,
) -> (Vec<Timestamp>, NoRunReason) {
    let grace = i64::try_from(policy.late_ms_max()).unwrap_or(i64::MAX);
    let in_grace_from = now.plus_millis(-grace).max(cursor);
    let want = match policy.missed {
        MissedRunPolicy::Skip => 0,
        MissedRunPolicy::Latest => {
            let newest = due.latest_allowed_by_calendars_in(cursor, fresh_from).unwrap_or(cursor);
            let fresh = matches!(due.next_allowed_by_calendars(newest), NextOccurrence::At(at) if at <= now);
            u32::from(!fresh)
        }
        MissedRunPolicy::All { max } => max.min(CATCH_UP_MAX),
    };
    let mut runs: Vec<Timestamp> = Vec::new();
    let mut to = fresh_from;
    while runs.len() < want as usize
        && let Some(at) = due.latest_allowed_by_calendars_in(in_grace_from, to)
    {
        runs.push(at);
        to = at;
    }
    runs.reverse();
    if want > 0 && runs.len() < want as usize {
        return (runs, NoRunReason::BeyondGrace);
    }
    (runs, NoRunReason::MissedPolicy(policy.missed))
}

#[cfg(test)]
mod closed_tests;
#[cfg(test)]
mod tests;
