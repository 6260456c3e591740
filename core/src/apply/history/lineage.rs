//! Keeps the state's [lineage](crate::history::lineage), and handles `Remembered`, by which the
//! cluster learns that it has lost a part of its history.

use crate::alerts::problem::{ProblemId, ProblemKind};
use crate::api_method::ApiMethod;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::upgrade::skip_ids;
use crate::command::Reply;
use crate::error::{StorageFault, reject_if};
use crate::history::lineage::{ENDED_EPOCHS_KEPT, Epoch, Lineage, LostHistory, Witness};
use crate::ids::ids_issued_at_most;
use crate::run::Run;
use crate::tables::Key;
use crate::task::{DeliveryGuarantee, TaskStatus};
use crate::time::Timestamp;

/// Begins a new epoch if the entry comes from another leader than the one before it.
pub(crate) fn enter_epoch(ctx: &mut ApplyContext<'_>, id: u64) -> Result<(), StorageFault> {
    let previous = ctx.meta.epoch;
    if previous.id == id {
        return Ok(());
    }

    let mut ended = Lineage::read_with_current(&ctx.staged, previous)?;
    if ended.0.len() > ENDED_EPOCHS_KEPT {
        ended.0.remove(0);
    }
    ctx.put(&Key::EndedEpochs, &ended);

    ctx.meta.epoch = Epoch { number: previous.number + 1, id, first_at: None, ..previous };
    Ok(())
}

/// Handles `Remembered`. If the witness remembers changes that the state lacks, records the loss,
/// and keeps the ids and at-most-once starts of that time from being used again.
pub(crate) fn compare_with_witness(
    ctx: &mut ApplyContext<'_>,
    witness: &Witness,
    remembered: &Lineage,
) -> Result<Reply, HandlerError> {
    let own = Lineage::read_with_current(&ctx.staged, ctx.meta.epoch)?;
    let Some(part) = own.lacks(remembered) else {
        return Ok(Reply::Done);
    };
    let mut part = own.extend_over_gap(part);

    let oldest_known = own.0.first().map_or(ctx.now(), |epoch| epoch.last_at);
    let lost_since = part.since.unwrap_or(oldest_known);

    // Many witnesses report the same loss, and each knows a different length of it.
    if let Some(known) = LostHistory::read(&ctx.staged)? {
        if part.until <= known.part.until {
            // A node has more than a memory: an operator can go back to its data.
            if matches!(witness, Witness::Node(_)) {
                ctx.put(&Key::LostHistory, &LostHistory { witness: witness.clone(), ..known });
            }
            return Ok(Reply::Done);
        }
        if !known.is_dismissed {
            part.since = [part.since, known.part.since].into_iter().flatten().min();
        }
    }

    skip_ids(ctx, ids_issued_at_most(lost_since, ctx.now().max(part.until)))?;
    ctx.meta.lost_until = Some(part.until);

    let loss = LostHistory { part, witness: witness.clone(), is_dismissed: false };
    ctx.put(&Key::LostHistory, &loss);
    Ok(Reply::Done)
}

/// If `id` names the alarm about lost history, records that an operator has taken note of it.
/// Returns whether it did.
pub(crate) fn dismiss_loss(
    ctx: &mut ApplyContext<'_>,
    id: &ProblemId,
) -> Result<bool, HandlerError> {
    if *id != ProblemId::new(ProblemKind::Cluster, "", LostHistory::ALARM) {
        return Ok(false);
    }

    // The loss concerns all namespaces, so it takes the right to stop and start the scheduler.
    ctx.caller.check_method(ApiMethod::Start, None)?;
    let Some(loss) = LostHistory::read(&ctx.staged)? else {
        return Ok(false);
    };

    ctx.put(&Key::LostHistory, &LostHistory { is_dismissed: true, ..loss });
    Ok(true)
}

/// Rejects a backfill of an at-most-once task if one of `times` lies within the lost history. Such
/// an occurrence looks missed, but may have started there.
pub(crate) fn reject_backfill_of_loss(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    times: &[Timestamp],
) -> Result<(), HandlerError> {
    if status.policy.delivery != Some(DeliveryGuarantee::AtMostOnce) {
        return Ok(());
    }
    let Some(LostHistory { part, .. }) = LostHistory::read(&ctx.staged)? else {
        return Ok(());
    };

    reject_if(
        times.iter().any(|at| part.since <= Some(*at) && *at <= part.until),
        "times",
        format_args!(
            "the cluster has lost its changes until {}, so these occurrences may have run; find \
             out which have not, and backfill those with --repeat",
            part.until
        ),
    )?;
    Ok(())
}

/// If an at-most-once run was due within the lost history, returns the end of that history. The run
/// may have started there. An operator who retries or backfills it knows better.
pub(crate) fn find_loss_covering(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Option<Timestamp> {
    let lost_until = ctx.meta.lost_until?;

    let is_at_most_once = status.policy.delivery == Some(DeliveryGuarantee::AtMostOnce);
    let is_requested = run.tries.before_retry.is_some() || run.origin.yields();
    if is_at_most_once && !is_requested && run.scheduled_at <= lost_until {
        Some(lost_until)
    } else {
        None
    }
}
