//! Limits the [rates](crate::run::rate) at which the runs of a group start.
//!
//! A run counts against the limit when it is assigned, and an assignment that would exceed the
//! limit is rejected. To keep the dispatcher from proposing such assignments, each ready run
//! reserves a share of the limit, and further runs are blocked. Only the first blocked run has a
//! timer, so a backlog costs nothing while it waits.

use crate::apply::ctx::ApplyContext;
use crate::apply::index::move_key;
use crate::error::StorageFault;
use crate::jobs::group_keys::start_log_name;
use crate::limits::ITEMS_PER_COMMAND_MAX;
use crate::run::Run;
use crate::run::rate::{Rate, StartLog};
use crate::tables::{Key, Table, View, keys};
use crate::time::Timestamp;

/// Returns the earliest start time that the run's rate limit allows; see
/// [`StartLog::next_start`]. If the run has no rate limit, this is the current time.
pub(crate) fn next_start(
    ctx: &ApplyContext<'_>,
    run: &Run,
    reserved: u64,
) -> Result<Option<Timestamp>, StorageFault> {
    let Some((group, rate)) = run.rate() else {
        return Ok(Some(ctx.now()));
    };
    if ctx.time_unconfirmed {
        // Postpone the run while the leader's clock is unconfirmed. If the run started now, its
        // start would be logged with an outdated time, and would stop counting against the rate
        // limit too early.
        return Ok(Some(ctx.now().plus_millis(1)));
    }

    let mut log: StartLog = ctx.get(&Key::StartLog(&run.namespace, group))?.unwrap_or_default();
    log.advance_to(ctx.now());
    Ok(log.next_start(rate, reserved))
}

/// Whether starting the run now would exceed its rate limit, given that `reserved` other runs
/// start first.
pub(crate) fn exceeds_rate(
    ctx: &ApplyContext<'_>,
    run: &Run,
    reserved: u64,
) -> Result<bool, StorageFault> {
    Ok(next_start(ctx, run, reserved)?.is_none_or(|at| at > ctx.now()))
}

/// Returns how many of `wanted` further runs may start now, after `reserved` others, by the start
/// log under `key`. If that is not all of them, it also returns the time at which the next one may
/// start, unless that depends on the reserved runs.
pub(crate) fn count_allowed_starts(
    ctx: &ApplyContext<'_>,
    key: &Key<'_>,
    rate: Rate,
    reserved: u64,
    wanted: u64,
) -> Result<(u64, Option<Timestamp>), StorageFault> {
    if wanted == 0 {
        return Ok((0, None));
    }
    if ctx.time_unconfirmed {
        // Postpone them, for the reason that `next_start` gives.
        return Ok((0, Some(ctx.now().plus_millis(1))));
    }

    let mut log: StartLog = ctx.get(key)?.unwrap_or_default();
    log.advance_to(ctx.now());
    for allowed in 0..wanted {
        let next_start = log.next_start(rate, reserved + allowed);
        if next_start.is_none_or(|at| at > ctx.now()) {
            return Ok((allowed, next_start));
        }
    }
    Ok((wanted, None))
}

/// Counts a run's start against the rate limits of its group and of its group key, if it has any.
pub(crate) fn count_start(ctx: &mut ApplyContext<'_>, run: &Run) -> Result<(), StorageFault> {
    if let Some((group, rate)) = run.rate() {
        change_start_log(ctx, &run.namespace, group, |log, now| log.add(rate, now))?;
    }
    if let Some(rate) = run.group_key_rate() {
        let name = start_log_name(run.id.task, run.group_key());
        change_start_log(ctx, &run.namespace, &name, |log, now| log.add(rate, now))?;
    }
    Ok(())
}

/// Blocks the group of `run` for `delay_ms`, so that none of the group's runs can start. Does
/// nothing if the run has no rate limit.
pub(crate) fn hold_group(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
    delay_ms: u64,
) -> Result<(), StorageFault> {
    let Some((group, _)) = run.rate() else { return Ok(()) };
    change_start_log(ctx, &run.namespace, group, |log, now| log.hold(now, delay_ms))
}

/// Applies `change` to a group's start log, and moves the log's entry in the expiry index.
fn change_start_log(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    group: &str,
    change: impl FnOnce(&mut StartLog, Timestamp),
) -> Result<(), StorageFault> {
    let key = Key::StartLog(namespace, group);
    let expiry = |log: &StartLog| Key::StartLogExpiry(log.expires_at(), namespace, group);
    let old: Option<StartLog> = ctx.get(&key)?;
    let old_expiry = old.as_ref().map(expiry);

    let mut log = old.unwrap_or_default();
    log.advance_to(ctx.now());
    change(&mut log, ctx.now());

    ctx.put_charged(namespace, &key, &log)?;
    let new_expiry = Some(expiry(&log));
    move_key(ctx, &old_expiry, &new_expiry);
    Ok(())
}

/// Deletes the expired start logs of rate-limited groups, and returns how many it deleted. The
/// logs could otherwise pile up, because an application may create a group for each customer.
pub(crate) fn prune_start_logs(ctx: &mut ApplyContext<'_>) -> Result<u64, StorageFault> {
    let (from, to) = keys::StartLogExpiry::until(ctx.now());
    let expired = ctx.staged.scan(Table::Groups, &from, &to, ITEMS_PER_COMMAND_MAX)?;
    for (expiry, _) in &expired {
        if let Some((_, namespace, group)) = keys::StartLogExpiry::decode(expiry) {
            ctx.delete_charged(namespace, &Key::StartLog(namespace, group))?;
        }
        ctx.staged.delete(Table::Groups, expiry.clone());
    }
    Ok(expired.len() as u64)
}
