//! `Retain`: applies the retention rules, in bounded steps.
//!
//! Retention deletes only history. The current runs of a task ([`crate::task::CurrentRun`]) and ended tasks with a name stay. Neither has
//! an entry that is due in the index of expiries, so the janitor does not come back for them.

use crate::apply::ctx::{ApplyContext, HandlerError};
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

/// Ended runs per read of their index. Usually one has expired.
const RUNS_PER_PAGE: usize = 8;
/// Shortest time until a needed run is looked at again, however short its retention is.
const NEEDED_RUN_RECHECK_MS: i64 = 60_000;
const OUTCOMES: [RunOutcome; 2] = [RunOutcome::Finished, RunOutcome::Failed];

pub(crate) fn apply_retention(
    ctx: &mut ApplyContext<'_>,
    expired: &[TaskId],
    oldest: &[TaskId],
    requests_until: Timestamp,
) -> Result<Reply, HandlerError> {
    let mut count = 0;
    let ended_max = Config::read(&ctx.staged)?.ended_tasks_max();
    for (position, id) in expired.iter().chain(oldest).enumerate().take(limits::ITEMS_PER_COMMAND_MAX) {
        if ctx.is_command_change_limit_reached() {
            break;
        }
        let too_many = position >= expired.len() && ctx.meta.ended_tasks > ended_max;
        count += u64::from(prune_task(ctx, *id, too_many)?);
    }
    let is_cut = ctx.is_command_change_limit_reached();
    count += ctx.prune_expired_tokens()? + ctx.prune_audit_log()? + ctx.prune_start_logs()?;
    let (dropped, more) = prune_stored_replies(ctx, requests_until.min(ctx.now()))?;
    Ok(Reply::Count { count: count + dropped, more: more || is_cut })
}

/// Deletes what has expired of a task. Returns whether anything has changed.
fn prune_task(ctx: &mut ApplyContext<'_>, id: TaskId, too_many: bool) -> Result<bool, HandlerError> {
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
    if status == old {
        return Ok(false);
    }
    ctx.update_status(id, &old, &status)?;
    Ok(true)
}

/// Deletes the expired runs with one outcome, and finds the next expiry. The caller writes `status`.
///
/// Runs do not end in the order of their numbers. But none ends before a run with a lower number was due, so the walk stops there.
fn expire_runs(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    outcome: RunOutcome,
) -> Result<(), StorageFault> {
    let age_ms = status.policy.retention.age_ms_max(outcome == RunOutcome::Finished);
    let until = ctx.now().plus_millis(-age_ms);
    let Some(oldest) = status.retention_cursor_mut(outcome).filter(|oldest| oldest.ended_at <= until) else {
        return Ok(());
    };
    let (mut left, mut next, mut has_deleted) = (None, oldest.number, false);
    for _ in 0..limits::LIVE_RUNS_MAX / RUNS_PER_PAGE {
        let numbers = ctx.ended_run_numbers(id, outcome, next, RUNS_PER_PAGE)?;
        let mut is_done = numbers.len() < RUNS_PER_PAGE;
        for number in numbers {
            let run = ctx.listed_run(RunId::new(id, number))?;
            // A needed run stays for another period. Later runs of other tasks pair with the newest occurrence.
            let is_newest = status.is_needed && status.last_scheduled == Some(run.scheduled_at);
            let ended_at = match run.ended_at.unwrap_or(until) {
                at if at <= until && (is_newest || ctx.is_awaited(status, &run)?) => {
                    ctx.now().plus_millis(NEEDED_RUN_RECHECK_MS)
                }
                at => at,
            };
            next = number + 1;
            if ended_at <= until {
                let mut is_current = false;
                for current in status.current.iter_mut().flatten().filter(|current| current.number == number) {
                    current.is_overdue = true;
                    is_current = true;
                }
                if is_current {
                    let ended_at = Timestamp::MAX;
                    left = Some(RetentionCursor { number, ended_at }.merge(left));
                } else {
                    ctx.delete_run(status, &run)?;
                    has_deleted = true;
                }
                continue;
            }
            let bounds = RetentionCursor { number, ended_at }.merge(left);
            left = Some(bounds);
            // Runs that ended in the future are from before the clock was set back, and say nothing about later ones.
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
    // The next `Retain` continues here. But if this step has deleted nothing, it waits until one of the kept runs expires.
    let rest = has_deleted.then_some(RetentionCursor { number: next, ..oldest });
    *status.retention_cursor_mut(outcome) = rest.map(|rest| rest.merge(left)).or(left);
    Ok(())
}

/// Deletes an ended task and everything that belongs to it. One with many runs takes several steps. Of a task that is kept for its name,
/// it only ends the LOST runs.
fn delete_ended_task(ctx: &mut ApplyContext<'_>, id: TaskId, old: &TaskStatus) -> Result<(), HandlerError> {
    let mut status = old.clone();
    for number in &old.lost {
        if ctx.is_command_change_limit_reached() {
            break;
        }
        // The retention period has ended without a report, so the lost run fails.
        if let Some(run) = ctx.find_run(RunId::new(id, *number))? {
            ctx.stop_run(&mut status, &run, StopReason::NeverReported)?;
        }
    }
    if status.is_kept_for_name() {
        return Ok(ctx.update_status(id, old, &status)?);
    }
    for is_range in [false, true] {
        if status.outcome_records > 0 {
            let (from, to) = Key::outcomes_range(id, is_range, Timestamp::MIN, Timestamp::MAX);
            for (key, _) in ctx.staged.scan(Table::Outcomes, &from, &to, limits::ITEMS_PER_COMMAND_MAX)? {
                ctx.staged.delete(Table::Outcomes, key);
                status.outcome_records = status.outcome_records.saturating_sub(1);
            }
        }
    }
    for outcome in OUTCOMES {
        let Some(oldest) = *status.retention_cursor_mut(outcome) else {
            continue;
        };
        for number in ctx.ended_run_numbers(id, outcome, oldest.number, limits::ITEMS_PER_COMMAND_MAX)? {
            if ctx.is_command_change_limit_reached() {
                break;
            }
            ctx.delete_run(&mut status, &ctx.listed_run(RunId::new(id, number))?)?;
        }
    }
    if status.finished_kept > 0 || status.failed_kept > 0 || status.outcome_records > 0 || !status.lost.is_empty() {
        // More runs than one step deletes: a later step deletes the task.
        return Ok(ctx.update_status(id, old, &status)?);
    }
    for line in status.ledger_lines.saturating_sub(limits::LEDGER_LINES_MAX)..status.ledger_lines {
        ctx.delete(&Key::Ledger(id, line));
    }
    ctx.update_status(id, old, &status)?;
    ctx.delete_task(id)
}

/// Deletes expired replies: counts them, then deletes them as one range.
fn prune_stored_replies(ctx: &mut ApplyContext<'_>, until: Timestamp) -> Result<(u64, bool), StorageFault> {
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
