//! Room for work that was accepted: what a run may store while its namespace is above its quota,
//! and `WakeForRoom`, which ends the wait of runs.

use crate::access::account::Fullness;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::runs::due::wake_run;
use crate::command::Reply;
use crate::error::StorageFault;
use crate::run::{Run, RunResult};
use crate::tables::DiskLevel;
use crate::task::TaskStatus;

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

    match usage.account.finisher {
        Some(finisher) if finisher != run.root() => Ok(room_of_others),
        Some(_) => Ok(Room::Enough),
        None => {
            ctx.accounts.change_mut(&run.namespace).finisher = Some(Some(run.root()));
            Ok(Room::Enough)
        }
    }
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

    let is_finisher = usage.account.finisher == Some(run.root());
    let fullness_max = if is_finisher { Fullness::FinisherOnly } else { Fullness::Crowded };
    if frees_room || usage.fullness() <= fullness_max {
        return Ok(None);
    }

    let status = ctx.shared_status(run.id.task)?;
    Ok(Some(result.clone().without_bulk(status.passes_on_results())))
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
