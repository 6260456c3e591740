//! `Retain`: applies the retention rules, in bounded steps.
//!
//! Retention deletes only history. It keeps a task's current runs ([`crate::task::CurrentRun`]) and
//! ended tasks that have a name. The expiry index does not list these runs and tasks as due, so the
//! janitor (the leader's cleanup loop) does not keep revisiting them.

use std::collections::BTreeMap;

use crate::apply::access::prune_expired_tokens;
use crate::apply::audit::prune_audit_log;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::dependencies::needs::is_awaited;
use crate::apply::jobs::expire_calls;
use crate::apply::jobs::failures::awaits_failure_job;
use crate::apply::runs::rate::prune_start_logs;
use crate::apply::runs::{delete_run, ended_run_numbers, is_exempt_from_pruning, stop_run};
use crate::apply::steps::subtasks::{HALF_DONE_RECHECK_MS, is_half_done};
use crate::apply::tasks::spool::delete_task;
use crate::command::Reply;
use crate::config::Config;
use crate::error::StorageFault;
use crate::history::outcomes::{RANGE_RECORDS, SPAN_RECORDS};
use crate::ids::{RunId, TaskId};
use crate::limits;
use crate::run::reason::StopReason;
use crate::run::{Run, RunOutcome};
use crate::tables::{Key, Table, View, decode_record, keys};
use crate::task::{RetentionCursor, TaskStatus};
use crate::time::Timestamp;

/// Number of ended runs to read from the index at a time. It is small, because usually only one run
/// has expired.
const RUNS_PER_PAGE: usize = 8;

/// Minimum delay before retention rechecks an expired run that other tasks still need. This minimum
/// applies even if the retention period is shorter.
const NEEDED_RUN_RECHECK_MS: i64 = 60_000;

/// Maximum number of replies to client requests that one step deletes.
const REPLIES_PER_STEP: usize = 8 * limits::ITEMS_PER_COMMAND_MAX;

const OUTCOMES: [RunOutcome; 2] = [RunOutcome::Finished, RunOutcome::Failed];

/// Does one step of retention. `expired` lists tasks that have expired history. The tasks in
/// `oldest` are also deleted before they expire, as long as there are too many ended tasks.
pub(crate) fn apply_retention(
    ctx: &mut ApplyContext<'_>,
    expired: &[TaskId],
    oldest: &[TaskId],
    requests_until: Timestamp,
) -> Result<Reply, HandlerError> {
    let mut count = 0;
    let mut has_expired_calls = false;
    let ended_max = Config::read(&ctx.staged)?.ended_tasks_max();
    let tasks = expired.iter().chain(oldest).take(limits::ITEMS_PER_COMMAND_MAX);
    for (position, id) in tasks.enumerate() {
        if ctx.is_command_change_limit_reached() {
            break;
        }

        let is_among_oldest = position >= expired.len();
        let is_excess = is_among_oldest && ctx.meta.ended_tasks > ended_max;
        let has_changed = prune_task(ctx, *id, is_excess, &mut has_expired_calls)?;
        if has_changed {
            count += 1;
        }
    }
    let has_more_history = has_expired_calls || ctx.is_command_change_limit_reached();

    count += prune_expired_tokens(ctx)?;
    count += prune_audit_log(ctx)?;
    count += prune_start_logs(ctx)?;

    let replies_until = requests_until.min(ctx.now());
    let (deleted_replies, has_more_replies) = prune_stored_replies(ctx, replies_until)?;
    Ok(Reply::Count { count: count + deleted_replies, more: has_more_replies || has_more_history })
}

/// Handles `DeleteEarly`. The reply counts the runs and tasks that were deleted.
pub(crate) fn delete_early(
    ctx: &mut ApplyContext<'_>,
    runs: &[RunId],
    tasks: &[TaskId],
) -> Result<Reply, HandlerError> {
    let mut count = 0;
    for id in runs.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if ctx.is_command_change_limit_reached() {
            break;
        }

        // The run may have been retried since the leader chose it. A child goes with its parent.
        let Some(run) = ctx.find_run(*id)? else { continue };
        let status = ctx.shared_status(id.task)?;
        let is_needed =
            !run.is_history() || run.child.is_some() || run.abandoned_gather().is_some();
        if is_needed || is_exempt_from_pruning(ctx, &status, &run)? {
            continue;
        }

        ctx.change_status(id.task, |ctx, status| delete_run(ctx, status, &run))?;
        count += 1;
    }

    for id in tasks.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if ctx.is_command_change_limit_reached() {
            break;
        }

        let Some(status) = ctx.find_status(*id)? else { continue };
        if status.may_be_deleted_early() {
            delete_ended_task(ctx, *id, &status)?;
            count += 1;
        }
    }
    Ok(Reply::Count { count, more: ctx.is_command_change_limit_reached() })
}

/// Deletes a task's expired runs, or the whole task if it has expired. Returns whether anything has
/// changed. Sets `has_expired_calls` if the task has more expired calls than one step deletes.
///
/// If `is_excess` is set, an ended task is deleted early, unless it is kept for its name.
fn prune_task(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    is_excess: bool,
    has_expired_calls: &mut bool,
) -> Result<bool, HandlerError> {
    let Some(old) = ctx.find_status(id)? else {
        return Ok(false);
    };

    let is_deleted_early = is_excess && !old.is_kept_for_name();
    if old.expires_at().is_some_and(|at| is_deleted_early || at <= ctx.now()) {
        delete_ended_task(ctx, id, &old)?;
        return Ok(true);
    }

    let mut status = old.clone();
    for outcome in OUTCOMES {
        expire_runs(ctx, id, &mut status, outcome)?;
    }
    *has_expired_calls |= expire_calls(ctx, id, &mut status)?;

    if status == old {
        return Ok(false);
    }
    ctx.update_status(id, &old, &status)?;
    Ok(true)
}

/// Deletes a task's expired runs that have the given outcome, and finds the next expiry time. The
/// caller must store `status`.
///
/// The scan goes by run number, although runs can end out of order. The scan tracks the earliest
/// end time of the runs that it keeps, say 10:00. It stops at the first run that was due at 10:00
/// or later. This is safe, because runs with higher numbers cannot have ended before 10:00.
fn expire_runs(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    outcome: RunOutcome,
) -> Result<(), StorageFault> {
    let age_ms = status.policy.retention.age_ms_max(outcome == RunOutcome::Finished);

    // Runs that ended at or before `until` have expired.
    let until = ctx.now().plus_millis(-age_ms);
    let oldest = match *status.retention_cursor_mut(outcome) {
        Some(oldest) if oldest.ended_at <= until => oldest,
        _ => return Ok(()),
    };

    // `kept` is the cursor for the runs that the scan has passed without deleting them.
    let mut kept = None;
    let mut next_number = oldest.number;
    let mut has_deleted = false;
    for _ in 0..limits::LIVE_RUNS_MAX / RUNS_PER_PAGE {
        let numbers = ended_run_numbers(ctx, id, outcome, next_number, RUNS_PER_PAGE)?;
        let mut is_done = numbers.len() < RUNS_PER_PAGE;
        for number in numbers {
            let run = ctx.listed_run(RunId::new(id, number))?;
            let ended_at = end_time_for_retention(ctx, status, &run, until)?;
            let is_expired = ended_at <= until;
            next_number = number + 1;

            if is_expired && is_current_run(status, number) {
                // A current run stays although it has expired. The end time `MAX` keeps it from
                // making the task due for retention again.
                mark_current_run_overdue(status, number);
                kept = Some(RetentionCursor { number, ended_at: Timestamp::MAX }.merge(kept));
                continue;
            }
            if is_expired {
                delete_run(ctx, status, &run)?;
                has_deleted = true;
                continue;
            }

            let bounds = RetentionCursor { number, ended_at }.merge(kept);
            kept = Some(bounds);

            // Stop if this run was scheduled at or after `bounds.ended_at`, because the remaining
            // runs cannot have ended before that time. But keep scanning if `bounds.ended_at` is in
            // the future, which means that the clock has been set back.
            if run.scheduled_at >= bounds.ended_at && bounds.ended_at <= ctx.now() {
                is_done = true;
                break;
            }
        }

        if is_done {
            *status.retention_cursor_mut(outcome) = kept;
            return Ok(());
        }
    }

    // Save the position from which the next `Retain` continues. If this step deleted nothing,
    // retention next visits the task when one of its remaining runs expires.
    if has_deleted {
        let rest = RetentionCursor { number: next_number, ..oldest };
        kept = Some(rest.merge(kept));
    }
    *status.retention_cursor_mut(outcome) = kept;
    Ok(())
}

/// Returns the time from which a run's retention period counts. This is the run's end time, unless
/// the run has expired (it ended at or before `until`) and other tasks or its parent still need it.
fn end_time_for_retention(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
    until: Timestamp,
) -> Result<Timestamp, StorageFault> {
    let ended_at = run.times.ended_at.unwrap_or(until);
    if ended_at > until {
        return Ok(ended_at);
    }

    // Keep a run for another retention period if other tasks need it. For an upstream task, the run
    // for the newest occurrence always counts as needed, because future downstream runs will depend
    // on it.
    let is_newest = status.is_needed && status.last_scheduled == Some(run.scheduled_at);
    if is_newest || is_awaited(ctx, status, run)? {
        return Ok(ctx.now().plus_millis(NEEDED_RUN_RECHECK_MS));
    }
    if is_half_done(ctx, run)? || awaits_failure_job(ctx, run)? {
        return Ok(until.plus_millis(HALF_DONE_RECHECK_MS));
    }
    Ok(ended_at)
}

fn is_current_run(status: &TaskStatus, number: u64) -> bool {
    status.current.iter().flatten().any(|current| current.number == number)
}

/// Notes that a current run has expired, so that retention checks it again once it is replaced.
fn mark_current_run_overdue(status: &mut TaskStatus, number: u64) {
    for current in status.current.iter_mut().flatten() {
        if current.number == number {
            current.is_overdue = true;
        }
    }
}

/// Deletes an ended task and everything that belongs to it. Deleting a task with many runs takes
/// several steps. If the task must be kept because it has a name, this function only ends the
/// task's LOST runs.
fn delete_ended_task(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    old: &TaskStatus,
) -> Result<(), HandlerError> {
    let mut status = old.clone();
    for number in &old.lost {
        if ctx.is_command_change_limit_reached() {
            break;
        }

        // Fail the lost run, because its worker did not report a result within the retention
        // period.
        if let Some(run) = ctx.find_run(RunId::new(id, *number))? {
            stop_run(ctx, &mut status, &run, StopReason::NeverReported)?;
        }
    }

    if status.is_kept_for_name() {
        return Ok(ctx.update_status(id, old, &status)?);
    }

    delete_outcome_records(ctx, id, &mut status)?;
    delete_ended_runs(ctx, id, &mut status)?;

    let has_runs = status.finished_kept > 0 || status.failed_kept > 0 || !status.lost.is_empty();
    if has_runs || status.outcome_records > 0 {
        // The task has more history than one step can delete, so leave the rest and the task itself
        // to a later step.
        return Ok(ctx.update_status(id, old, &status)?);
    }

    let first_line = status.ledger_lines.saturating_sub(limits::LEDGER_LINES_MAX);
    for line in first_line..status.ledger_lines {
        ctx.delete_charged(&status.namespace, &Key::Ledger(id, line))?;
    }
    ctx.update_status(id, old, &status)?;
    delete_task(ctx, id)
}

/// Deletes a limited batch of a task's outcome records. The caller must store `status`.
fn delete_outcome_records(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    for is_range in [SPAN_RECORDS, RANGE_RECORDS] {
        if status.outcome_records == 0 {
            break;
        }

        let (from, to) = Key::outcomes_range(id, is_range, Timestamp::MIN, Timestamp::MAX);
        let records =
            ctx.staged.scan(Table::Outcomes, &from, &to, limits::ITEMS_PER_COMMAND_MAX)?;
        for (key, value) in records {
            ctx.refund(&status.namespace, Table::Outcomes, &key, &value);
            ctx.staged.delete(Table::Outcomes, key);
            status.outcome_records = status.outcome_records.saturating_sub(1);
        }
    }
    Ok(())
}

/// Deletes a limited batch of a task's ended runs, whatever their age. The caller must store
/// `status`.
fn delete_ended_runs(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    for outcome in OUTCOMES {
        let Some(oldest) = *status.retention_cursor_mut(outcome) else {
            continue;
        };

        let limit = limits::ITEMS_PER_COMMAND_MAX;
        for number in ended_run_numbers(ctx, id, outcome, oldest.number, limit)? {
            if ctx.is_command_change_limit_reached() {
                break;
            }
            let run = ctx.listed_run(RunId::new(id, number))?;
            delete_run(ctx, status, &run)?;
        }
    }
    Ok(())
}

/// Deletes a limited batch of the expired replies that were stored for retried requests. Returns
/// how many replies it deleted, and whether more may be left.
fn prune_stored_replies(
    ctx: &mut ApplyContext<'_>,
    until: Timestamp,
) -> Result<(u64, bool), StorageFault> {
    // The keys that clients generate are sorted by expiry time. Count them first, and then delete
    // them as one key range.
    let (from, to) = keys::ClientRequest::until(until);
    let replies = ctx.staged.scan(Table::Requests, &from, &to, REPLIES_PER_STEP)?;
    if let Some((last_key, _)) = replies.last() {
        // The end of a range is exclusive, and appending a zero byte gives the next possible key.
        let mut after_last_key = last_key.clone();
        after_last_key.push(0);
        ctx.staged.delete_range(Table::Requests, from, after_last_key);
    }
    let mut deleted = replies.len() as u64;
    let mut more = replies.len() == REPLIES_PER_STEP;
    ctx.meta.requests = ctx.meta.requests.saturating_sub(deleted);

    let mut bytes_by_owner = BTreeMap::<u64, u64>::new();
    for (key, value) in &replies {
        let (.., owner) = keys::ClientRequest::parts(key)?;
        *bytes_by_owner.entry(owner).or_default() += (key.len() + value.len()) as u64;
    }
    for (owner, bytes) in bytes_by_owner {
        ctx.meta.reply_bytes = ctx.meta.reply_bytes.saturating_sub(bytes);
        ctx.add_to_count(&Key::ReplyBytes(owner), -bytes.cast_signed())?;
    }

    // The keys that callers choose have an expiry index, and count against a namespace's quota.
    let (from, to) = keys::CallerKeyExpiry::until(until);
    let expiries = ctx.staged.scan(Table::Requests, &from, &to, limits::ITEMS_PER_COMMAND_MAX)?;
    more |= expiries.len() == limits::ITEMS_PER_COMMAND_MAX;
    for (expiry_key, value) in expiries {
        let charged_namespace: String = decode_record(Table::Requests, &expiry_key, &value)?;
        ctx.add_to_count(&Key::KeyCount(&charged_namespace), -1)?;

        if let Some(reply_key) = Key::request_key_from_expiry(&expiry_key) {
            ctx.delete_charged_bytes(&charged_namespace, Table::Requests, reply_key)?;
        }
        ctx.refund(&charged_namespace, Table::Requests, &expiry_key, &value);
        ctx.staged.delete(Table::Requests, expiry_key);
        deleted += 1;
    }
    Ok((deleted, more))
}
