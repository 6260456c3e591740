//! Room for work that was accepted: what a run may store while its namespace is above its quota,
//! and `WakeForRoom`, which ends the wait of runs.

use crate::access::account::Fullness;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::runs::due::wake_run;
use crate::command::Reply;
use crate::error::StorageFault;
use crate::limits::DURATION_MS_MAX;
use crate::run::WaitReason::Delayed;
use crate::run::reason::{RequeueReason, RunReason};
use crate::run::{Run, RunResult, RunState};
use crate::tables::DiskLevel;
use crate::task::{DeliveryGuarantee, TaskStatus};

/// What an attempt may do about its next step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Room {
    /// It stores the step, and goes on.
    Enough,
    /// It stores the step, and then waits for room.
    ForOneStep,
    /// It waits for room without storing the step.
    None,
}

/// Returns the room that a run has. If it would have to wait and its namespace has no finisher, the
/// run becomes the finisher.
pub(crate) fn claim_room(ctx: &mut ApplyContext<'_>, run: &Run) -> Result<Room, StorageFault> {
    let usage = ctx.usage(&run.namespace)?;
    let room_of_others = match usage.fullness() {
        Fullness::Open | Fullness::Closed => return Ok(Room::Enough),
        Fullness::Crowded => Room::ForOneStep,
        Fullness::FinisherOnly => Room::None,
        Fullness::Full | Fullness::Overfull => return Ok(Room::None),
    };

    let may_finish = usage.finisher(&ctx.staged)?.is_none_or(|finisher| finisher.yields_to(run));
    if !may_finish {
        return Ok(room_of_others);
    }

    ctx.accounts.change_mut(&run.namespace).finisher = Some(Some(run.id));
    Ok(Room::Enough)
}

/// Whether a step that has run is stored although its run has no room. An at-most-once attempt
/// cannot repeat the step, so it would have to wait in its slot, which the finisher may need.
pub(crate) fn may_store_unrepeatable_step(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
) -> Result<bool, StorageFault> {
    let usage = ctx.usage(&run.namespace)?;
    let has_disk_space = usage.disks.level != DiskLevel::Low;
    Ok(run.room_wait().is_none() && has_disk_space && usage.fullness() < Fullness::Overfull)
}

/// Makes a ready run wait for room instead of starting, if it would bring something that can be
/// neither repeated nor dropped. That is the result of a subtask, and a step of an at-most-once
/// call. Returns whether the run waits.
pub(crate) fn hold_back_start(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<bool, StorageFault> {
    let is_at_most_once = status.policy.delivery == Some(DeliveryGuarantee::AtMostOnce);
    let is_at_most_once_call = is_at_most_once && run.call.is_some();
    if run.subtask.is_none() && !is_at_most_once_call {
        return Ok(false);
    }

    let usage = ctx.usage(&run.namespace)?;
    let must_wait = match usage.fullness() {
        _ if usage.disks.level == DiskLevel::Low => run.subtask.is_some(),
        // No run is woken in the last two zones, so only runs that end can make room there.
        Fullness::Open | Fullness::Closed | Fullness::Full | Fullness::Overfull => false,
        Fullness::Crowded if run.subtask.is_none() => false,
        Fullness::Crowded | Fullness::FinisherOnly => match usage.finisher(&ctx.staged)? {
            Some(finisher) => finisher.root != run.root(),
            // Without a finisher, no run has needed room yet, and a call may have no steps at all.
            None if run.subtask.is_none() => false,
            None => claim_room(ctx, run)? != Room::Enough,
        },
    };
    if !must_wait {
        return Ok(false);
    }

    let waiting = Run {
        state: RunState::Pending(Delayed { until: ctx.now().later_by(DURATION_MS_MAX) }),
        delayed_since: Some(ctx.now()),
        reason: RunReason::Requeued(RequeueReason::AwaitsRoom),
        ..run.clone()
    };
    ctx.update_run(run, &waiting)?;
    Ok(true)
}

/// Returns the report of an attempt without its bulky parts, if the run has no room for them.
/// Returns `None` if the report is stored as it is.
pub(crate) fn shrink_report(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
    result: &RunResult,
) -> Result<Option<RunResult>, HandlerError> {
    if !result.is_bulky() {
        return Ok(None);
    }

    // A run that succeeds becomes history, and so frees room. But the result of a subtask is also
    // copied to its parent, which stays live.
    let usage = ctx.usage(&run.namespace)?;
    let frees_room = result.verdict.is_success()
        && run.subtask.is_none()
        && usage.disks.level != DiskLevel::Low
        && (usage.disks.level == DiskLevel::Ample || usage.excess_history_bytes() == 0);

    let is_finisher = usage.account.finisher == Some(run.id);
    let fullness_max = if is_finisher { Fullness::FinisherOnly } else { Fullness::Crowded };
    if frees_room || usage.fullness() <= fullness_max {
        return Ok(None);
    }

    // A gather fails without its results. Few can still arrive, because subtasks are held back.
    let is_gathered = run.subtask.is_some()
        && usage.disks.level != DiskLevel::Low
        && usage.fullness() < Fullness::Overfull;
    let is_input = is_gathered || ctx.shared_status(run.id.task)?.passes_on_results();
    Ok(Some(result.clone().without_bulk(is_input)))
}

/// Handles `WakeForRoom`. The reply counts the runs that have stopped waiting.
pub(crate) fn wake(ctx: &mut ApplyContext<'_>, namespace: &str) -> Result<Reply, HandlerError> {
    let usage = ctx.usage(namespace)?;
    let wakes = usage.plan_wakes(&ctx.staged, namespace)?;
    if wakes.finisher != usage.account.finisher {
        ctx.accounts.change_mut(namespace).finisher = Some(wakes.finisher);
    }

    let mut count = 0;
    for id in wakes.runs {
        if ctx.is_command_change_limit_reached() {
            break;
        }

        // Waking one run can change another, so read each only now.
        if let Some(run) = ctx.find_run(id)?
            && run.awaits_room()
        {
            wake_run(ctx, &run)?;
            count += 1;
        }
    }
    Ok(Reply::Count { count, more: false })
}

/// Whether an occurrence of a task must be skipped for lack of room. A task may always have one
/// run, but its schedule must not pile up more of them in a namespace that is full.
pub(crate) fn must_skip_occurrence(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
) -> Result<bool, StorageFault> {
    if !status.is_busy() {
        return Ok(false);
    }

    // While the disks are low, every namespace counts as full. Spare those within their quotas.
    let usage = ctx.usage(&status.namespace)?;
    Ok(usage.fullness() >= Fullness::Full && usage.used_bytes() > usage.quota())
}
