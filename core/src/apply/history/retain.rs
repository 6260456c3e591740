//! `Retain`: applies the retention rules, in bounded steps.
//!
//! Retention deletes only history. It keeps a task's current runs ([`crate::task::CurrentRun`]) and
//! ended tasks that have a name. The expiry index does not list these runs and tasks as due, so the
//! janitor (the leader's cleanup loop) does not keep revisiting them.

use crate::apply::access::prune_expired_tokens;
use crate::apply::audit::prune_audit_log;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::dependencies::needs::is_awaited;
use crate::apply::jobs::expire_calls;
use crate::apply::runs::rate::prune_start_logs;
use crate::apply::runs::{delete_run, ended_run_numbers, stop_run};
use crate::apply::tasks::spool::delete_task;
use crate::command::Reply;
use crate::config::Config;
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::limits;
use crate::run::RunOutcome;
use crate::run::reason::StopReason;
use crate::tables::{Key, Table, View, decode_record, keys};
use crate::task::{RetentionCursor, TaskStatus};
use crate::time::Timestamp;

/// Number of ended runs to read from the index at a time. It is small, because usually only one run
/// has expired.
const RUNS_PER_PAGE: usize = 8;
/// Minimum delay before retention rechecks an expired run that other tasks still need. This minimum
/// applies even if the retention period is shorter.
const NEEDED_RUN_RECHECK_MS: i64 = 60_000;
const OUTCOMES: [RunOutcome; 2] = [RunOutcome::Finished, RunOutcome::Failed];

pub(crate) fn apply_retention(
    ctx: &mut ApplyContext<'_>,
    expired: &[TaskId],
    oldest: &[TaskId],
    requests_until: Timestamp,
) -> Result<Reply, HandlerError> {
    let mut count = 0;
    let mut has_expired_calls = false;
    let ended_max = Config::read(&ctx.staged)?.ended_tasks_max();
    for (position, id) in
        expired.iter().chain(oldest).enumerate().take(limits::ITEMS_PER_COMMAND_MAX)
    {
        if ctx.is_command_change_limit_reached() {
            break;
        }
        let too_many = position >= expired.len() && ctx.meta.ended_tasks > ended_max;
        count += u64::from(prune_task(ctx, *id, too_many, &mut has_expired_calls)?);
    }
    let is_cut = has_expired_calls || ctx.is_command_change_limit_reached();
    count += prune_expired_tokens(ctx)? + prune_audit_log(ctx)? + prune_start_logs(ctx)?;
    let (dropped, more) = prune_stored_replies(ctx, requests_until.min(ctx.now()))?;
    Ok(Reply::Count { count: count + dropped, more: more || is_cut })
}

/// Deletes a task's expired runs, or the whole task if it has expired. Returns whether anything has
/// changed. Sets `has_expired_calls` if the task has more expired calls than one step deletes.
fn prune_task(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    too_many: bool,
    has_expired_calls: &mut bool,
) -> Result<bool, HandlerError> {
    let Some(old) = ctx.find_status(id)? else {
        return Ok(false);
    };
    if old.expires_at().is_some_and(|at| too_many && !old.is_kept_for_name() || at <= ctx.now()) {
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
    let until = ctx.now().plus_millis(-age_ms);
    let Some(oldest) =
        status.retention_cursor_mut(outcome).filter(|oldest| oldest.ended_at <= until)
    else {
        return Ok(());
    };
    let mut left = None;
    let mut next = oldest.number;
    let mut has_deleted = false;
    for _ in 0..limits::LIVE_RUNS_MAX / RUNS_PER_PAGE {
        let numbers = ended_run_numbers(ctx, id, outcome, next, RUNS_PER_PAGE)?;
        let mut is_done = numbers.len() < RUNS_PER_PAGE;
        for number in numbers {
            let run = ctx.listed_run(RunId::new(id, number))?;
            // Keep a run for another retention period if other tasks need it. For an upstream task,
            // the run for the newest occurrence always counts as needed, because future downstream
            // runs will depend on it.
            let is_newest = status.is_needed && status.last_scheduled == Some(run.scheduled_at);
            let ended_at = match run.times.ended_at.unwrap_or(until) {
                at if at <= until && (is_newest || is_awaited(ctx, status, &run)?) => {
                    ctx.now().plus_millis(NEEDED_RUN_RECHECK_MS)
                }
                at => at,
            };
            next = number + 1;
            if ended_at <= until {
                let mut is_current = false;
                for current in
                    status.current.iter_mut().flatten().filter(|current| current.number == number)
                {
                    current.is_overdue = true;
                    is_current = true;
                }
                if is_current {
                    let ended_at = Timestamp::MAX;
                    left = Some(RetentionCursor { number, ended_at }.merge(left));
                } else {
                    delete_run(ctx, status, &run)?;
                    has_deleted = true;
                }
                continue;
            }
            let bounds = RetentionCursor { number, ended_at }.merge(left);
            left = Some(bounds);
            // Stop if this run was scheduled at or after `bounds.ended_at`, because the remaining
            // runs cannot have ended before that time. But keep scanning if `bounds.ended_at` is in
            // the future, which means that the clock has been set back.
            if run.scheduled_at >= bounds.ended_at && bounds.ended_at <= ctx.now() {
                is_done = true;
                break;
            }
        }
        if is_done {
            *status.retention_cursor_mut(outcome) = left;
            return Ok(());
        }
    }
    // Save the position from which the next `Retain` continues. If this step deleted nothing,
    // retention next visits the task when one of its remaining runs expires.
    let rest = has_deleted.then_some(RetentionCursor { number: next, ..oldest });
    *status.retention_cursor_mut(outcome) = rest.map(|rest| rest.merge(left)).or(left);
    Ok(())
}

/// Deletes an ended task and everything that belongs to it. Deleting a task with many runs takes
/// several calls. If the task must be kept because it has a name, this function only ends the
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
    for is_range in [false, true] {
        if status.outcome_records > 0 {
            let (from, to) = Key::outcomes_range(id, is_range, Timestamp::MIN, Timestamp::MAX);
            for (key, _) in
                ctx.staged.scan(Table::Outcomes, &from, &to, limits::ITEMS_PER_COMMAND_MAX)?
            {
                ctx.staged.delete(Table::Outcomes, key);
                status.outcome_records = status.outcome_records.saturating_sub(1);
            }
        }
    }
    for outcome in OUTCOMES {
        let Some(oldest) = *status.retention_cursor_mut(outcome) else {
            continue;
        };
        for number in
            ended_run_numbers(ctx, id, outcome, oldest.number, limits::ITEMS_PER_COMMAND_MAX)?
        {
            if ctx.is_command_change_limit_reached() {
                break;
            }
            delete_run(ctx, &mut status, &ctx.listed_run(RunId::new(id, number))?)?;
        }
    }
    if status.finished_kept > 0
        || status.failed_kept > 0
        || status.outcome_records > 0
        || !status.lost.is_empty()
    {
        // The task has more history than one step can delete, so leave the rest and the task itself
        // to a later step.
        return Ok(ctx.update_status(id, old, &status)?);
    }
    for line in status.ledger_lines.saturating_sub(limits::LEDGER_LINES_MAX)..status.ledger_lines {
        ctx.delete(&Key::Ledger(id, line));
    }
    ctx.update_status(id, old, &status)?;
    delete_task(ctx, id)
}

/// Deletes the expired replies that were stored for retried requests. It counts them first, and
/// then deletes them as one key range.
fn prune_stored_replies(
    ctx: &mut ApplyContext<'_>,
    until: Timestamp,
) -> Result<(u64, bool), StorageFault> {
    const REPLIES_PER_STEP: usize = 8 * limits::ITEMS_PER_COMMAND_MAX;
    let (from, to) = keys::ClientRequest::until(until);
    let expired = ctx.staged.scan(Table::Requests, &from, &to, REPLIES_PER_STEP)?;
    let mut more = expired.len() == REPLIES_PER_STEP;
    let mut dropped = expired.len() as u64;
    if let Some((last, _)) = expired.last() {
        let mut to = last.clone();
        to.push(0);
        ctx.staged.delete_range(Table::Requests, from, to);
    }
    ctx.meta.requests = ctx.meta.requests.saturating_sub(dropped);
    let (from, to) = keys::CallerKeyExpiry::until(until);
    let expired = ctx.staged.scan(Table::Requests, &from, &to, limits::ITEMS_PER_COMMAND_MAX)?;
    more |= expired.len() == limits::ITEMS_PER_COMMAND_MAX;
    for (expiry, value) in expired {
        let charged: String = decode_record(Table::Requests, &expiry, &value)?;
        ctx.add_to_count(&Key::KeyCount(&charged), -1)?;
        if let Some(key) = Key::request_key_from_expiry(&expiry) {
            ctx.staged.delete(Table::Requests, key);
        }
        ctx.staged.delete(Table::Requests, expiry);
        dropped += 1;
    }
    Ok((dropped, more))
}
