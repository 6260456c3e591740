//! Handles `Upgrade`, which raises the cluster's feature level, and `Restored`, which initializes a
//! cluster that was restored from a backup.
//!
//! The [feature level](crate::tables::level) says which formats the cluster may write. It is raised
//! only when all members run a release that can read the new formats.

use super::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::Rejection;
use crate::ids::ids_issued_at_most;
use crate::tables::level::SUPPORTED_FEATURE_LEVEL_MAX;
use crate::time::Timestamp;

/// Raises the feature level to `level` if `takes_effect_now` is true. Otherwise, only records the
/// time at which all members were first seen to support `level`, or forgets that time if `level` is
/// the current level.
///
/// The level is stored even if this release does not support it. Once an unsupported level takes
/// effect, this node stops at the next log entry. Nodes with a newer release that supports the
/// level continue.
pub(crate) fn upgrade(
    ctx: &mut ApplyContext<'_>,
    level: u32,
    takes_effect_now: bool,
) -> Result<Reply, HandlerError> {
    if level < ctx.meta.level || (takes_effect_now && level == ctx.meta.level) {
        let state = format!("at feature level {}", ctx.meta.level);
        let advice = format!(
            "all members must support a higher one; this release supports \
             {SUPPORTED_FEATURE_LEVEL_MAX}"
        );
        return Err(Rejection::wrong_state("the cluster", state, advice).into());
    }

    if takes_effect_now {
        ctx.meta.level = level;
        ctx.meta.next_level = None;
    } else if level == ctx.meta.level {
        // Cancel the pending upgrade, because a member was downgraded to the previous release.
        ctx.meta.next_level = None;
    } else if ctx.meta.next_level.is_none_or(|(pending_level, _)| pending_level != level) {
        ctx.meta.next_level = Some((level, ctx.now()));
    }
    Ok(Reply::Done)
}

/// Marks the cluster as restored from a backup, and shuts its scheduler down. The operator starts
/// the scheduler once the old cluster is gone.
pub(crate) fn mark_restored(
    ctx: &mut ApplyContext<'_>,
    message: &str,
    at: Timestamp,
) -> Result<Reply, HandlerError> {
    // Since the backup, the old cluster may have issued ids, and started what has come due. So may
    // a cluster that was restored earlier from the same backup.
    skip_ids(ctx, ids_issued_at_most(ctx.now(), at))?;
    ctx.meta.lost_until = Some(at.plus_millis(-1));

    ctx.meta.shutdown = Some(message.to_owned());
    ctx.meta.restored_from = Some(ctx.now());
    Ok(Reply::Done)
}

/// Skips ids that may have been issued in a part of the history that this cluster lacks, so that no
/// id refers to two different things.
///
/// That includes the run numbers of all tasks, which other systems know as idempotency keys. Each
/// task catches up with `skipped_task_ids` when it next needs a number.
pub(crate) fn skip_ids(ctx: &mut ApplyContext<'_>, skipped_ids: u64) -> Result<(), HandlerError> {
    let meta = &mut ctx.meta;
    for counter in [&mut meta.last_task, &mut meta.skipped_task_ids, &mut meta.last_access_token] {
        *counter = counter.saturating_add(skipped_ids);
    }
    Ok(())
}
