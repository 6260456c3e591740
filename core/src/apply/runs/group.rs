//! Enforces the limits of concurrency groups. A run becomes ready only if its group has free
//! capacity. Otherwise the run is blocked, and waits in the group's queue.
//!
//! A run takes capacity as soon as it becomes ready, before it is assigned, so that every ready run
//! is allowed to start. As an exception, a run that no worker can execute gives up its capacity,
//! and must acquire capacity again once a worker is found.
//!
//! A group's record has three counters: the runs that have `taken` capacity, the `blocked` runs,
//! and the ready runs that have `reserved` a start under the group's [rate limit](super::rate).
//! The limit is not in that record. Each run brings its own, so runs of one group can differ in it.

use std::collections::BTreeSet;

use crate::apply::ctx::ApplyContext;
use crate::apply::dependencies::needs::end_of_wait_for_needs;
use crate::apply::jobs::enqueue::state_for_due_call;
use crate::apply::runs::children::{end_of_wait_for_worker, scan_run_ids};
use crate::apply::runs::rate::{exceeds_rate, next_start};
use crate::apply::workers::worker::is_drained;
use crate::error::StorageFault;
use crate::ids::RunId;
use crate::limits;
use crate::plan::WorkerRequirements;
use crate::run::WaitReason::{Absent, Blocked, Needing, Paused, Ready};
use crate::run::{Run, RunState};
use crate::tables::{GroupCapacity, Key, Table, View, decode_record, decode_run, keys};
use crate::task::TaskStatus;
use crate::time::Timestamp;
use crate::workers::session::Session;

/// Returns the next state for a due run, assuming that the task's other runs do not block it.
/// The run may have to wait for these things, which are checked in order: the upstream runs
/// that it needs, the end of a pause, its required worker, and capacity in its concurrency
/// group. The group comes last, so that a run that cannot start takes no capacity from other
/// runs.
pub(crate) fn state_for_due_run(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<RunState, StorageFault> {
    if run.call.is_some() {
        return state_for_due_call(ctx, run);
    }

    if run.has_unmet_needs() {
        let until = end_of_wait_for_needs(ctx, status, run);
        return Ok(RunState::Pending(Needing { until }));
    }
    if status.pause.is_some() {
        return Ok(RunState::Pending(Paused));
    }
    if let Some(until) = end_of_wait_for_worker(ctx, status, run)? {
        return Ok(RunState::Pending(Absent { until }));
    }
    state_in_group(ctx, run)
}

/// Returns the state of a due run that nothing but its group can hold up.
pub(crate) fn state_in_group(ctx: &ApplyContext<'_>, run: &Run) -> Result<RunState, StorageFault> {
    let Some(group) = &run.policy.group else {
        return Ok(RunState::Pending(Ready));
    };
    let capacity = group_capacity(ctx, &run.namespace, &group.name)?;

    // Treat the group as full if any run is blocked, so that this run does not overtake blocked
    // runs. Also block this run if no worker can take it. In that case, `unblock_runs` later
    // makes the run ready without counting it against the group's capacity.
    let is_full = capacity.blocked > 0 || capacity.taken >= u64::from(group.limit);
    if is_full || exceeds_rate(ctx, run, capacity.reserved)? || lacks_worker(ctx, run)? {
        return Ok(RunState::Pending(Blocked));
    }
    Ok(RunState::Pending(Ready))
}

/// Writes a due run with the state that [`state_for_due_run`] gives it.
pub(crate) fn advance_due_run(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let state = state_for_due_run(ctx, status, run)?;
    ctx.update_run(run, &Run { state, ..run.clone() })
}

/// Whether the run is in a concurrency group and requires labels or a queue that no available
/// worker offers.
pub(crate) fn lacks_worker(ctx: &ApplyContext<'_>, run: &Run) -> Result<bool, StorageFault> {
    if !run.is_selective_in_group() {
        return Ok(false);
    }

    let requirements = WorkerRequirements::from_run(run);
    let sessions = keys::Session::prefix().scan(&ctx.staged, limits::GROUP_WORKER_SEARCH_MAX)?;
    for (key, value) in &sessions {
        let session: Session = decode_record(Table::Sessions, key, value)?;
        let is_suitable = !session.closing && requirements.allows_session(&session);
        if is_suitable && !is_drained(ctx, &session.worker)? {
            return Ok(false);
        }
    }

    // If the search has reached its limit, a suitable worker may be among the other sessions.
    Ok(sessions.len() < limits::GROUP_WORKER_SEARCH_MAX)
}

/// Frees capacity in concurrency groups after a worker has left or been drained. A ready run
/// gives up its place in its group if no remaining worker can execute the run.
pub(crate) fn free_capacity_of_worker(
    ctx: &mut ApplyContext<'_>,
    session: &Session,
) -> Result<(), StorageFault> {
    // `served` remembers the requirements for which a suitable worker was found. Later runs
    // with the same requirements can then skip the search for a worker.
    let mut served = BTreeSet::new();
    for id in scan_run_ids(ctx, keys::Selective::all())? {
        let old = ctx.listed_run(id)?;
        let class = old.worker_requirements_key();
        if served.contains(&class) || !WorkerRequirements::from_run(&old).allows_session(session) {
            continue;
        }

        let mut new = old.clone();
        new.has_left_group = lacks_worker(ctx, &old)?;
        if new.has_left_group {
            ctx.update_run(&old, &new)?;
        } else {
            served.insert(class);
        }
    }
    Ok(())
}

fn group_capacity(
    ctx: &ApplyContext<'_>,
    namespace: &str,
    group: &str,
) -> Result<GroupCapacity, StorageFault> {
    Ok(ctx.get(&Key::Group(namespace, group))?.unwrap_or_default())
}

/// Updates the group's counters after a change of a run, and gives freed capacity to blocked
/// runs.
pub(crate) fn update_group(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    // Treat a change of group as leaving the old group and joining the new group. This can
    // happen when a child run is retried, because it then gets the task's current `parallel`
    // policy.
    if let Some(old) = old
        && let Some(new) = new
        && old.policy.group != new.policy.group
    {
        update_group(ctx, Some(old), None)?;
        return update_group(ctx, None, Some(new));
    }

    let Some(run) = new.or(old) else { return Ok(()) };
    let Some(group) = &run.policy.group else { return Ok(()) };
    let old_share = old.map(share_of_group).unwrap_or_default();
    let new_share = new.map(share_of_group).unwrap_or_default();
    if old_share == new_share {
        return Ok(());
    }

    let before = group_capacity(ctx, &run.namespace, &group.name)?;
    let capacity = GroupCapacity {
        taken: before.taken + new_share.taken - old_share.taken,
        blocked: before.blocked + new_share.blocked - old_share.blocked,
        reserved: before.reserved + new_share.reserved - old_share.reserved,
    };
    ctx.put_or_delete(&Key::Group(&run.namespace, &group.name), &capacity);

    // Recheck the group if a run was removed from the group's list of blocked runs. The next
    // run in the list may have a higher concurrency limit, and so be able to start.
    let has_blocked_run_left =
        capacity.blocked < before.blocked && new.is_none_or(|run| !run.state.is_ready());

    // Also recheck the group if a run has just been blocked, for two reasons. The run may be
    // first in line and have a higher concurrency limit than the other blocked runs. It may
    // also be the group's first blocked run, which needs a rate limit timer.
    let may_fit = capacity.blocked > before.blocked
        && capacity.taken < u64::from(group.limit)
        && (before.blocked == 0 || !exceeds_rate(ctx, run, capacity.reserved)?);

    let has_freed = capacity.taken < before.taken || capacity.reserved < before.reserved;
    if capacity.blocked > 0 && (has_blocked_run_left || may_fit || has_freed) {
        unblock_runs(ctx, &run.namespace, &group.name)?;
    }
    Ok(())
}

/// Returns what a run adds to the counters of its group: 0 or 1 for each.
fn share_of_group(run: &Run) -> GroupCapacity {
    GroupCapacity {
        taken: u64::from(run.uses_capacity()),
        blocked: u64::from(run.state == RunState::Pending(Blocked)),
        reserved: u64::from(run.reserves_start()),
    }
}

/// Clears a blocked run's rate limit timer, and unblocks the runs in its group that may start
/// now.
pub(crate) fn end_rate_timer(ctx: &mut ApplyContext<'_>, old: &Run) -> Result<(), StorageFault> {
    set_rate_timer(ctx, old, None)?;
    if let Some(group) = &old.policy.group {
        unblock_runs(ctx, &old.namespace, &group.name)?;
    }
    Ok(())
}

pub(crate) fn set_rate_timer(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    rate_timer: Option<Timestamp>,
) -> Result<(), StorageFault> {
    if old.rate_timer == rate_timer {
        return Ok(());
    }
    ctx.update_run(old, &Run { rate_timer, ..old.clone() })
}

/// Makes blocked runs ready, in order, while the capacity and the rate of the group allow it.
fn unblock_runs(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    group: &str,
) -> Result<(), StorageFault> {
    let (mut from, to) = keys::Blocked::with(namespace).with(group).all();
    for position in 1..=limits::UNBLOCKED_RUNS_MAX {
        let Some((key, _)) = ctx.staged.scan(Table::Groups, &from, &to, 1)?.pop() else {
            break;
        };
        let id = decode_run(&key).ok_or_else(|| Table::Groups.invalid_key())?;
        let old = first_in_turn(ctx, ctx.listed_run(id)?)?;
        from = key;

        let limit = old.policy.group.as_ref().map_or(0, |group| u64::from(group.limit));
        let capacity = group_capacity(ctx, namespace, group)?;
        if capacity.taken >= limit {
            break;
        }
        let next_start = next_start(ctx, &old, capacity.reserved)?;
        if next_start.is_none_or(|at| at > ctx.now()) {
            return set_rate_timer(ctx, &old, next_start);
        }

        let mut new = old.clone();
        new.rate_timer = None;
        new.state = RunState::Pending(Ready);
        // A run without a suitable worker normally takes none of its group's capacity. The last
        // run of this batch takes capacity anyway. When that run ends, the freed capacity unblocks
        // the runs that this batch did not reach.
        let is_last = position == limits::UNBLOCKED_RUNS_MAX;
        new.has_left_group = !is_last && lacks_worker(ctx, &old)?;
        ctx.update_run(&old, &new)?;
    }
    Ok(())
}

/// Returns the run that gets the capacity for which `first` is next in line. The tasks of a group
/// are served by due time, but the calls of one job [take turns](crate::jobs::lanes).
fn first_in_turn(ctx: &ApplyContext<'_>, first: Run) -> Result<Run, StorageFault> {
    if first.call.is_none() {
        return Ok(first);
    }

    let task = first.id.task;
    let priority = first.policy.priority;
    let queue = first.queue.as_deref().unwrap_or_default();
    let (from, _) = keys::BlockedCall::with(task).with(priority).with(queue).all();
    let to = Key::BlockedCall(task, priority, queue, first.turn(), first.id.number).encode();
    let Some((key, _)) = ctx.staged.scan(Table::Groups, &from, &to, 1)?.pop() else {
        return Ok(first);
    };

    // Just after an update, some calls of the job may still be in another group.
    let (.., number) = keys::BlockedCall::parts(&key)?;
    let earlier = ctx.listed_run(RunId::new(task, number))?;
    Ok(if earlier.policy.group == first.policy.group { earlier } else { first })
}
