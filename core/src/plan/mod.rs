//! Decides what the leader proposes next, as pure functions of the state. `apply` validates every
//! proposal again.
//!
//! Searching a schedule needs time zone data, which differs between hosts. So only the leader
//! searches, and puts the results into its commands. This module decides which due occurrences run
//! and which are missed; overlaps and groups are left to `apply`.
//!
//! A task's *cursor* is its stored next run time, which is its oldest occurrence that has not been
//! handled. [`plan_fire`] decides on the occurrences from the cursor until now:
//!
//! | The occurrence of a periodic task is | Decision |
//! |---|---|
//! | at a time when one of the task's calendars is closed | It is skipped. |
//! | *fresh*: less than [`MISSED_THRESHOLD_MS`] late | It runs. |
//! | older, but within the task's *grace period* | The missed-run policy decides. |
//! | older than the grace period | It is missed. |
//!
//! All searches for one decision share a *step budget*, so that an expensive schedule cannot hold
//! up the leader. If it runs out, the task gets [`NextRun::GaveUp`], and the search resumes later.

mod demands;

pub use demands::WorkerRequirements;

use crate::command::{DueOccurrences, FireItem};
use crate::error::{Rejection, reject_if};
use crate::history::ledger::{CalendarSkippedRange, MissedRange};
use crate::ids::TaskId;
use crate::limits::{BACKFILL_MAX, CATCH_UP_MAX, MISSED_THRESHOLD_MS, RUNS_PER_TASK_FIRING_MAX};
use crate::run::reason::NoRunReason;
use crate::schedule::{
    Calendars, Interval, NextOccurrence, Occurrences, Schedule, format_approx_duration,
    format_duration,
};
use crate::task::{
    MissedRunPolicy, NextRun, Policy, ScheduleKind, TaskSpec, TaskState, TaskStatus,
};
use crate::time::Timestamp;

/// How far an occurrence can move when time zone data or calendars change. In the worst case, a
/// calendar is closed for so long that the occurrence moves by a year.
const OCCURRENCE_SHIFT_MS_MAX: i64 = 366 * 86_400_000;

/// If the search for a next run time hits its step limit, it is resumed after this delay.
const SEARCH_RETRY_DELAY_MS: i64 = 60 * 60 * 1000;

/// Maximum number of missed occurrences to count. If there are more, the ledger says "at least".
/// This maximum does not apply to a task that has a fixed total number of occurrences.
const MISSED_COUNT_MAX: u64 = 10_000;

/// Maximum number of occurrences that one `Fire` command skips because a calendar is closed. The
/// next `Fire` adds any further skipped occurrences to the same line in the task's ledger.
const CALENDAR_SKIPPED_COUNT_MAX: u64 = 1000;

/// Computes the first run time of a new task.
///
/// # Errors
/// Fails if the time is further in the past than the grace period allows (unless `late_ok` is set),
/// if one of the task's calendars is closed at that time, or if the schedule has no future
/// occurrence.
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
    if let Some(reason) = occurrences.reason_cannot_move_to_open_day(now) {
        return Err(Rejection::invalid("schedule.on_closed", reason));
    }

    let first = occurrences.first_from(now);
    let waits_for_trigger = matches!(schedule, Schedule::Manual | Schedule::After { .. });
    if first == NextOccurrence::Exhausted && !waits_for_trigger {
        let message = format!("{schedule} has no occurrence after {now}, within the task's bounds");
        return Err(Rejection::invalid("schedule", message));
    }
    Ok(next_run(first, now))
}

/// Computes the run time of a new task that runs once, at the fixed time `at`. If that time has
/// passed and `late_ok` is set, the task runs now.
fn first_run_at(
    at: Timestamp,
    calendars: &Calendars,
    policy: &Policy,
    late_ok: bool,
    now: Timestamp,
) -> Result<NextRun, Rejection> {
    let late_ms = now.millis_since(at);
    let is_late = late_ms > 0;
    if is_late && !late_ok {
        check_late_start(at, late_ms.unsigned_abs(), policy)?;
    }

    let first = if is_late && late_ok { now } else { at };
    if let Some((name, closed)) = calendars.closed_interval_at(first) {
        let message = format!(
            "{first} is closed by calendar {name:?} until {}; give a time when it is open, or \
             remove the calendar",
            closed.to
        );
        return Err(Rejection::invalid("schedule.at", message));
    }
    Ok(NextRun::At(first))
}

/// Rejects a run time that is `late_ms` in the past, unless the task's policy still lets it run.
fn check_late_start(at: Timestamp, late_ms: u64, policy: &Policy) -> Result<(), Rejection> {
    if policy.missed == MissedRunPolicy::Skip {
        let message = format!(
            "{at} is in the past, and the missed-run policy is skip; give a later time, or \
             allow a late start (--late-ok)"
        );
        return Err(Rejection::invalid("schedule.at", message));
    }

    if late_ms > policy.late_ms_max() {
        let message = format!(
            "{at} is {} in the past, more than the grace period of {}; give a later time or \
             a longer grace period, or allow a late start (--late-ok)",
            format_approx_duration(late_ms),
            format_duration(policy.late_ms_max())
        );
        return Err(Rejection::invalid("schedule.at", message));
    }
    Ok(())
}

/// Returns the `NextRun` value to store if the search for a task's next run time has failed. The
/// value schedules another search. That one can succeed after a system update restores a missing
/// time zone, or a new release fixes a bug.
pub fn retry_search_later(searched_until: Timestamp, now: Timestamp) -> NextRun {
    NextRun::GaveUp { retry_at: now.plus_millis(SEARCH_RETRY_DELAY_MS), searched_until }
}

/// Converts the result of a search for the next occurrence to the `NextRun` value that the task's
/// record stores.
pub fn next_run(next: NextOccurrence, now: Timestamp) -> NextRun {
    match next {
        NextOccurrence::At(at) => NextRun::At(at),
        NextOccurrence::Exhausted => NextRun::Never,
        NextOccurrence::GaveUp { searched_until } => retry_search_later(searched_until, now),
    }
}

/// Computes the next run time of a task that is released from the spool or resumed after a pause. A
/// one-shot task keeps its run time even if that time has passed, so that the missed-run policy
/// applies. A periodic task continues from now.
pub fn run_time_on_resume(occurrences: &Occurrences<'_>, now: Timestamp) -> NextRun {
    next_run(occurrences.first_from(now), now)
}

/// Recomputes the next run time of a task after time zones or calendars have changed. Returns the
/// occurrence nearest to the old run time, so that no occurrence is repeated or lost. Returns
/// `None` if the run time is unchanged.
pub fn recompute_next_run(status: &TaskStatus, occurrences: &Occurrences<'_>) -> Option<NextRun> {
    if status.kind != ScheduleKind::Periodic {
        return None;
    }
    let NextRun::At(old_time) = status.next else {
        return None;
    };

    // Find the occurrences on both sides of the old time. Both must be later than the last
    // occurrence that was scheduled.
    let last_scheduled = status.last_scheduled.unwrap_or(Timestamp::MIN);
    let after = old_time.plus_millis(-1).max(last_scheduled);
    let later_time = match occurrences.next_after(after) {
        NextOccurrence::At(at) => Some(at),
        NextOccurrence::Exhausted => None,
        NextOccurrence::GaveUp { .. } => return None,
    };
    if later_time == Some(old_time) {
        return None;
    }
    let from = old_time.plus_millis(-OCCURRENCE_SHIFT_MS_MAX).max(last_scheduled.plus_millis(1));
    let earlier_time = occurrences.latest_in(from, old_time);

    let distance = |at: &Timestamp| at.millis_since(old_time).unsigned_abs();
    let nearest_time = earlier_time.into_iter().chain(later_time).min_by_key(distance);
    Some(nearest_time.map_or(NextRun::Never, NextRun::At))
}

/// Computes the next run time of a recurring task after the cluster's time was set back: the first
/// occurrence from now on. Returns `None` if the next run time does not change. `Fire` leaves out
/// the occurrences that have already had a run.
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

/// Returns the occurrences that a paused task has missed, from its stored next run time until
/// `now`. Returns `None` for a one-shot task, because such a task runs after the pause instead.
pub fn missed_during_pause(
    status: &TaskStatus,
    due: &mut Occurrences<'_>,
    now: Timestamp,
) -> Option<MissedRange> {
    let pause = status.pause.as_ref()?;
    missed_before(status, due, now, NoRunReason::Paused(pause.note.clone()))
}

/// Whether a task that is already due keeps its stored next run time after an update. This concerns
/// updates that rename the task or change the bounds of its schedule. The time is kept only if it
/// is also one of the occurrences in `new`.
pub fn keeps_due_cursor(
    status: &TaskStatus,
    (stored, spec): (&TaskSpec, &TaskSpec),
    new: &Occurrences<'_>,
    now: Timestamp,
) -> bool {
    // A change to the schedule's end time (`until`) matters only if the old or the new value lies
    // in the past. Such a change would add or drop occurrences that are already due.
    let past_end = |spec: &TaskSpec| spec.bounds.until.filter(|until| *until < now);
    let is_schedule_unchanged = spec.schedule == stored.schedule
        && spec.bounds.count == stored.bounds.count
        && past_end(spec) == past_end(stored);
    if !is_schedule_unchanged || status.state == TaskState::Spooled {
        return false;
    }

    let NextRun::At(cursor) = status.next else {
        return false;
    };
    cursor <= now && new.first_from(cursor) == NextOccurrence::At(cursor)
}

/// Returns the occurrences of a task's old schedule that are still due when the schedule is
/// replaced. `next` is the first run time of the new schedule.
pub fn due_before_reschedule(
    status: &TaskStatus,
    old: &mut Occurrences<'_>,
    next: NextRun,
    now: Timestamp,
) -> Option<DueOccurrences> {
    // If both schedules have an occurrence exactly at `now`, leave that occurrence to the new
    // schedule.
    let to = if next == NextRun::At(now) { now } else { now.plus_millis(1) };

    let range = match status.pause {
        Some(_) => missed_during_pause(status, old, to)?,
        None => missed_before(status, old, to, NoRunReason::Rescheduled)?,
    };
    Some(DueOccurrences { range, handled: status.occurrences })
}

/// Returns the range and count of the occurrences that a recurring task has missed. The range
/// starts at the task's stored next run time and ends before `to`. Returns `None` for a task that
/// is still in the spool.
///
/// A task may be limited to a fixed number of occurrences, and missed occurrences count towards
/// that limit. For such a task, this function keeps counting for as long as the search budget
/// allows.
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

    let occurrences_left =
        status.bounds.count.map(|count| count.saturating_sub(status.occurrences));
    let count_max = occurrences_left.unwrap_or(MISSED_COUNT_MAX);
    let mut last_counted = first;
    let mut count = 1;
    while last_counted < newest && count < count_max {
        let Some(at) = due.next_after(last_counted).at() else { break };
        last_counted = at;
        count += 1;
    }

    // If counting stopped early, the range still reaches to the newest occurrence.
    let is_count_exact = last_counted >= newest || Some(count) == occurrences_left;
    let last = if is_count_exact { last_counted } else { newest };
    Some(MissedRange { first, last, count, is_count_exact, reason })
}

/// Returns the task's next run time. For a paused task, this is the first run time after the pause,
/// or `Never` if the pause has no end time.
pub fn next_after_pause(status: &TaskStatus, due: &mut Occurrences<'_>) -> NextRun {
    let Some(pause) = &status.pause else { return status.next };
    let Some(until) = pause.until else {
        return NextRun::Never;
    };

    match (status.kind, status.next) {
        (ScheduleKind::OneShot, NextRun::At(at)) => NextRun::At(at.max(until)),
        (ScheduleKind::Periodic, NextRun::At(at)) if at < until => {
            // The occurrences during the pause count towards the task's maximum.
            let missed_count =
                missed_during_pause(status, due, until).map_or(0, |range| range.count);
            let total_count = status.occurrences.saturating_add(missed_count);
            match status.bounds.count {
                Some(count_max) if total_count >= count_max => NextRun::Never,
                _ => next_run(due.first_from(until), until),
            }
        }
        (_, next) => next,
    }
}

/// Computes the past occurrences to backfill. Occurrences at which a calendar is closed are left
/// out.
///
/// # Errors
/// Fails if the range is reversed, reaches into the future, contains no occurrence, or contains too
/// many occurrences.
pub fn plan_backfill(
    occurrences: &Occurrences<'_>,
    from: Timestamp,
    to: Timestamp,
    now: Timestamp,
) -> Result<Vec<Timestamp>, Rejection> {
    reject_if(
        to > now,
        "to",
        format_args!("{to} is after now, {now}; the schedule itself runs future occurrences"),
    )?;
    reject_if(from > to, "from", format_args!("{from} is after the end of the range, {to}"))?;

    let mut times = Vec::new();
    let mut next = occurrences.next_allowed_by_calendars(from.plus_millis(-1));
    while let NextOccurrence::At(at) = next
        && at <= to
    {
        if let Some(last) = times.get(BACKFILL_MAX - 1) {
            let message = format!(
                "a backfill has at most {BACKFILL_MAX} occurrences; end this one at {last}"
            );
            return Err(Rejection::invalid("to", message));
        }
        times.push(at);
        next = occurrences.next_allowed_by_calendars(at);
    }

    if let NextOccurrence::GaveUp { searched_until } = next
        && searched_until < to
    {
        let message =
            format!("the search reached its limit at {searched_until}; give a shorter range");
        return Err(Rejection::invalid("from", message));
    }

    if times.is_empty() {
        let calendars_note =
            if occurrences.calendars().is_empty() { "" } else { " outside the task's calendars" };
        let message = format!("no occurrence lies between {from} and {to}{calendars_note}");
        return Err(Rejection::invalid("from", message));
    }
    Ok(times)
}

/// Enforces the task's `count`, its maximum number of occurrences. If the last allowed occurrence
/// is already due, all later occurrences are removed from `due`.
///
/// Returns the exclusive end of the time range that one `Fire` command may cover. The range is
/// limited because one command counts at most [`MISSED_COUNT_MAX`] occurrences exactly.
fn limit_to_count(
    status: &TaskStatus,
    due: &mut Occurrences<'_>,
    cursor: Timestamp,
    now: Timestamp,
) -> Timestamp {
    let after_now = now.plus_millis(1);
    let Some(count) = status.bounds.count else {
        return after_now;
    };

    // Walk to the last allowed occurrence, or as far as one command can count.
    let occurrences_left = count.saturating_sub(status.occurrences);
    let mut last = cursor;
    for _ in 1..occurrences_left.min(MISSED_COUNT_MAX) {
        match due.next_after_or_mark_incomplete(last, now) {
            NextOccurrence::At(at) if at <= now => last = at,
            // No more occurrences are due, so the task does not reach its `count` limit yet.
            _ => return after_now,
        }
    }

    if occurrences_left > MISSED_COUNT_MAX {
        return last.plus_millis(1);
    }
    due.set_end(last);
    after_now
}

/// Returns a `FireItem` that only moves the task's next run time from `cursor` to `next`.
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

/// Decides which of a task's due occurrences run and which are missed, and computes when the task
/// runs next. Returns `None` if no occurrence is due.
///
/// An occurrence runs if it is less than [`MISSED_THRESHOLD_MS`] late. For older occurrences, the
/// task's missed-run policy decides. That policy ignores occurrences at which a calendar is closed.
///
/// If more occurrences are due than fit into one `Fire` command, the task stays due, and the caller
/// must call this function again. The time range that one `Fire` covers also ends where a calendar
/// closes or opens, so that each recorded range holds only consecutive occurrences.
pub fn plan_fire(
    id: TaskId,
    status: &TaskStatus,
    due: &mut Occurrences<'_>,
    now: Timestamp,
) -> Option<FireItem> {
    let cursor = next_run_time_if_due(status, now)?;
    if status.kind != ScheduleKind::Periodic {
        return plan_single_occurrence(id, status, due.calendars(), NextRun::Never, now);
    }

    let end = limit_to_count(status, due, cursor, now);
    let item = match due.calendars().closed_interval_at(cursor) {
        Some((name, closed)) => plan_calendar_skipped_range(id, status, due, name, closed, now),
        None => plan_open_range(id, status, due, cursor, end, now),
    };

    // If a search ran out of steps, the item rests on incomplete results. Decide only the
    // occurrence at `cursor`, and leave the others to a later search.
    if due.hit_step_limit() {
        let next = retry_search_later(cursor, now);
        return plan_single_occurrence(id, status, due.calendars(), next, now);
    }
    item
}

/// Returns the time that [`plan_fire`] should treat as the current time for a due task. If the task
/// has waited long behind other due tasks, the result is earlier than `now`, so that the wait does
/// not make an occurrence count as missed. `firing_since` is the time at which the leader began
/// firing those other tasks. The task's own deadlines still apply.
pub fn decision_time(status: &TaskStatus, firing_since: Timestamp, now: Timestamp) -> Timestamp {
    let Some(cursor) = next_run_time_if_due(status, now) else {
        return now;
    };

    let waited_ms = now.millis_since(cursor).unsigned_abs();
    let is_past_deadline =
        status.policy.run.finish_within_ms.is_some_and(|within_ms| waited_ms > within_ms);
    let has_expired = status.bounds.expires.is_some_and(|expires| expires < now);
    if is_past_deadline || has_expired {
        return now;
    }

    let on_time_until = cursor.plus_millis(MISSED_THRESHOLD_MS - 1);
    on_time_until.max(firing_since).min(now)
}

/// Like `decision_time`, but for a task to which [no grace period
/// applies](TaskSpec::has_grace_period). Such a task counts as too late only if one of its own
/// deadlines has passed.
pub fn decision_time_without_grace(status: &TaskStatus, now: Timestamp) -> Timestamp {
    // Act as if the leader had always been busy with other tasks, which excuses any delay.
    let firing_since = Timestamp::MIN;
    decision_time(status, firing_since, now)
}

/// Returns the task's next run time if that time has come and the task is neither paused nor ended.
fn next_run_time_if_due(status: &TaskStatus, now: Timestamp) -> Option<Timestamp> {
    if status.pause.is_some() || status.state.is_ended() {
        return None;
    }
    match status.next {
        NextRun::At(cursor) if cursor <= now => Some(cursor),
        _ => None,
    }
}

/// Decides whether to create a run for the occurrence at the task's stored next run time. This
/// function is used if the task has no later occurrences, or if the later occurrences cannot be
/// computed right now. In the second case, they are handled once `next` is due.
pub fn plan_single_occurrence(
    id: TaskId,
    status: &TaskStatus,
    calendars: &Calendars,
    next: NextRun,
    now: Timestamp,
) -> Option<FireItem> {
    let cursor = next_run_time_if_due(status, now)?;
    let mut item = fire_item_without_runs(id, status, calendars, cursor, next);

    // If a calendar is closed, a periodic task skips the occurrence, and any other task misses it.
    if let Some((name, _)) = calendars.closed_interval_at(cursor) {
        let calendar = name.to_owned();
        if status.kind == ScheduleKind::Periodic {
            item.closed =
                Some(CalendarSkippedRange { first: cursor, last: cursor, count: 1, calendar });
        } else {
            item.missed = Some(MissedRange::single(cursor, NoRunReason::Closed(calendar)));
        }
        return Some(item);
    }

    match reason_not_to_run(status, cursor, now) {
        None => item.runs.push(cursor),
        Some(reason) => item.missed = Some(MissedRange::single(cursor, reason)),
    }
    Some(item)
}

/// Returns the reason why the due occurrence `at` must not run, if any. Reasons that depend on
/// other occurrences are not checked here.
fn reason_not_to_run(status: &TaskStatus, at: Timestamp, now: Timestamp) -> Option<NoRunReason> {
    // `to_follow` lists the upstream runs for which this task still has to run. The task must not
    // fail before it has handled all of them, so ignore `fail_reason` until the list is empty.
    let has_runs_to_follow = status.kind == ScheduleKind::Chained && !status.to_follow.is_empty();
    if !has_runs_to_follow && let Some(reason) = &status.fail_reason {
        return Some(reason.clone());
    }
    if let Some(expires) = status.bounds.expires
        && expires < now
    {
        return Some(NoRunReason::Expired(expires));
    }

    let late_ms = now.millis_since(at);
    if late_ms < MISSED_THRESHOLD_MS {
        return None;
    }

    // The occurrence is late. It still runs within the grace period, unless the policy is `Skip`.
    let late_ms = late_ms.unsigned_abs();
    if status.policy.missed == MissedRunPolicy::Skip {
        return Some(NoRunReason::Late { late_ms, grace_ms: None });
    }
    let grace_ms = status.policy.late_ms_max();
    if late_ms > grace_ms {
        return Some(NoRunReason::Late { late_ms, grace_ms: Some(grace_ms) });
    }
    None
}

/// Builds a `FireItem` that skips due occurrences because a calendar is closed. The item covers
/// only one period in which the calendar is closed.
fn plan_calendar_skipped_range(
    id: TaskId,
    status: &TaskStatus,
    due: &Occurrences<'_>,
    calendar: &str,
    closed: Interval,
    now: Timestamp,
) -> Option<FireItem> {
    let cursor = next_run_time_if_due(status, now)?;

    let mut last = cursor;
    let mut count = 1;
    let mut next = due.next_after(cursor);
    while let NextOccurrence::At(at) = next {
        if at > now || at >= closed.to || count >= CALENDAR_SKIPPED_COUNT_MAX {
            break;
        }
        last = at;
        count += 1;
        next = due.next_after(at);
    }

    let mut item = fire_item_without_runs(id, status, due.calendars(), cursor, next_run(next, now));
    item.closed =
        Some(CalendarSkippedRange { first: cursor, last, count, calendar: calendar.to_owned() });
    Some(item)
}

/// Decides which occurrences run and which are missed. Planning starts at the time `cursor`, at
/// which all calendars must be open. It stops before `end` or when a calendar closes, whichever
/// comes first.
fn plan_open_range(
    id: TaskId,
    status: &TaskStatus,
    due: &Occurrences<'_>,
    cursor: Timestamp,
    end: Timestamp,
    now: Timestamp,
) -> Option<FireItem> {
    let closes_at = due.calendars().next_closed_start(cursor);
    let end = closes_at.map_or(end, |at| at.min(end));

    // Occurrences before `fresh_from` are late, so the missed-run policy decides on them.
    let fresh_from = now.plus_millis(1 - MISSED_THRESHOLD_MS);
    let (mut runs, mut missed) =
        decide_overdue_occurrences(&status.policy, due, cursor, end, fresh_from, now);

    // The occurrences after those run, as far as they fit into the range and the command.
    let last_missed = missed.as_ref().map(|missed| missed.last);
    let last_decided = runs.last().copied().or(last_missed);
    let mut next = match last_decided {
        Some(at) => due.next_after(at),
        None => NextOccurrence::At(cursor),
    };
    while let NextOccurrence::At(at) = next {
        if at >= end || runs.len() >= RUNS_PER_TASK_FIRING_MAX {
            break;
        }
        runs.push(at);
        next = due.next_after(at);
    }

    // This case never happens, because at least the occurrence at `cursor` is due.
    if runs.is_empty() && missed.is_none() {
        return None;
    }

    // Count the missed occurrences last, so that counting cannot use up the step budget that the
    // searches above need.
    if let Some(missed) = &mut missed {
        let (count, is_exact) = due.count_in(cursor, missed.last.plus_millis(1), MISSED_COUNT_MAX);
        missed.count = count.max(1);
        missed.is_count_exact = is_exact;
    }

    let item = fire_item_without_runs(id, status, due.calendars(), cursor, next_run(next, now));
    Some(FireItem { runs, missed, ..item })
}

/// Decides on the occurrences before `fresh_from`. Returns the times to run and the missed range,
/// which the caller must count.
fn decide_overdue_occurrences(
    policy: &Policy,
    due: &Occurrences<'_>,
    cursor: Timestamp,
    end: Timestamp,
    fresh_from: Timestamp,
    now: Timestamp,
) -> (Vec<Timestamp>, Option<MissedRange>) {
    if cursor >= fresh_from {
        return (Vec::new(), None);
    }

    let (mut runs, reason) = select_late_runs(policy, due, cursor, fresh_from, now);
    let missed_to = runs.first().copied().unwrap_or(fresh_from).min(end);
    // `select_late_runs` has chosen among all due occurrences, without regard to `end`. Drop the
    // runs at or after `end`, because a later `FireItem` handles them.
    runs.retain(|at| *at < end);

    let last_missed = due.latest_in(cursor, missed_to);
    let mut missed =
        last_missed.map(|last| MissedRange { last, ..MissedRange::single(cursor, reason) });
    if runs.is_empty() && missed.is_none() {
        // The time `cursor` is no longer an occurrence of the schedule, so record it as missed.
        // This happens if new time zone data or a new release has changed the schedule's times
        // since `cursor` was computed.
        missed = Some(MissedRange::single(cursor, NoRunReason::NoLongerScheduled));
    }

    runs.truncate(RUNS_PER_TASK_FIRING_MAX);
    (runs, missed)
}

/// Applies the missed-run policy to the occurrences before `fresh_from`. Returns the occurrences
/// that still run, and the reason why the remaining occurrences do not.
fn select_late_runs(
    policy: &Policy,
    due: &Occurrences<'_>,
    cursor: Timestamp,
    fresh_from: Timestamp,
    now: Timestamp,
) -> (Vec<Timestamp>, NoRunReason) {
    let runs_max: usize = match policy.missed {
        MissedRunPolicy::Skip => 0,
        // The newest late occurrence runs, unless an even newer one is due.
        MissedRunPolicy::Latest => {
            let newest = due.latest_allowed_by_calendars_in(cursor, fresh_from).unwrap_or(cursor);
            let next = due.next_allowed_by_calendars(newest).at();
            let is_newer_due = next.is_some_and(|at| at <= now);
            if is_newer_due { 0 } else { 1 }
        }
        MissedRunPolicy::All { max } => max.min(CATCH_UP_MAX) as usize,
    };

    // Walk backwards from the newest late occurrence, as far as the grace period reaches.
    let grace_ms = i64::try_from(policy.late_ms_max()).unwrap_or(i64::MAX);
    let in_grace_from = now.plus_millis(-grace_ms).max(cursor);
    let mut runs: Vec<Timestamp> = Vec::new();
    let mut to = fresh_from;
    while runs.len() < runs_max
        && let Some(at) = due.latest_allowed_by_calendars_in(in_grace_from, to)
    {
        runs.push(at);
        to = at;
    }
    runs.reverse();

    let reason = if runs.len() < runs_max {
        NoRunReason::BeyondGrace
    } else {
        NoRunReason::MissedPolicy(policy.missed)
    };
    (runs, reason)
}

#[cfg(test)]
mod closed_tests;
#[cfg(test)]
mod tests;
