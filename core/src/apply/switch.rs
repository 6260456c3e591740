//! Handles the commands `Shutdown` and `Start`, which stop and restart scheduling for the whole
//! cluster.

use super::ctx::{ApplyContext, HandlerError};
use crate::command::{LeaderHint, Reply};
use crate::error::Rejection;

/// Stops firing tasks. Runs that have started continue, and new operations stay in the spool.
pub(crate) fn shutdown(ctx: &mut ApplyContext<'_>, message: &str) -> Result<Reply, HandlerError> {
    if let Some(earlier_message) = &ctx.meta.shutdown {
        let advice = format!("it was already shut down, with the message {earlier_message:?}");
        return Err(Rejection::wrong_state("the scheduler", "shut down", advice).into());
    }

    ctx.meta.shutdown = Some(message.to_owned());
    Ok(Reply::Done)
}

/// Ends a shutdown. The leader first applies the operations that were spooled during the shutdown,
/// and then fires tasks again.
pub(crate) fn start_scheduler(ctx: &mut ApplyContext<'_>) -> Result<Reply, HandlerError> {
    if ctx.meta.shutdown.is_none() {
        return Err(Rejection::wrong_state("the scheduler", "running", "nothing to start").into());
    }

    ctx.meta.shutdown = None;
    ctx.meta.restored_from = None;

    ctx.emit_effect(LeaderHint::WakeDrain);
    ctx.emit_effect(LeaderHint::WakeTicker);
    ctx.emit_effect(LeaderHint::WakeDispatcher);
    ctx.emit_effect(LeaderHint::WakeNotifier);
    Ok(Reply::Done)
}
