//! `Upgrade` and `Restored`: the feature level of the cluster, and the beginning of a restored one.

use super::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::Rejection;
use crate::tables::level::SUPPORTED_FEATURE_LEVEL_MAX;

/// Raises the feature level, or records since when all members support the next one.
///
/// A level that this release does not know still changes the state, and the next entry then stops this node: the others have the newer
/// release, and continue.
pub(crate) fn upgrade(ctx: &mut ApplyContext<'_>, level: u32, now: bool) -> Result<Reply, HandlerError> {
    if level < ctx.meta.level || (now && level == ctx.meta.level) {
        return Err(Rejection::wrong_state(
            "the cluster",
            format!("at feature level {}", ctx.meta.level),
            format!("all members must support a higher one; this release supports {SUPPORTED_FEATURE_LEVEL_MAX}"),
        )
        .into());
    }
    if now {
        ctx.meta.level = level;
        ctx.meta.next_level = None;
    } else if level == ctx.meta.level {
        // A member went back to the release before.
        ctx.meta.next_level = None;
    } else if ctx.meta.next_level.is_none_or(|(known, _)| known != level) {
        ctx.meta.next_level = Some((level, ctx.now()));
    }
    Ok(Reply::Done)
}

/// Shuts the scheduler down for the operator of a restored cluster, who starts it when the old one is gone.
pub(crate) fn mark_restored(
    ctx: &mut ApplyContext<'_>,
    message: &str,
    skipped_ids: u64,
) -> Result<Reply, HandlerError> {
    let meta = &mut ctx.meta;
    for counter in [&mut meta.last_task, &mut meta.skipped_task_ids, &mut meta.last_access_token] {
        *counter = counter.saturating_add(skipped_ids);
    }
    ctx.meta.shutdown = Some(message.to_owned());
    ctx.meta.restored_from = Some(ctx.now());
    Ok(Reply::Done)
}
