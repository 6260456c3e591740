//! `Shutdown` and `Start` of the whole scheduler.

use super::ctx::{Ctx, Stop};
use crate::command::{Effect, Reply};
use crate::error::Reject;
use crate::tables::View;

/// Stops firing tasks. Runs that have started continue, and new operations stay in the spool.
pub(super) fn shutdown<V: View>(ctx: &mut Ctx<'_, V>, message: &str) -> Result<Reply, Stop> {
    if let Some(message) = &ctx.meta.shutdown {
        return Err(Reject::wrong_state(
            "the scheduler",
            "shut down",
            format!("it was already shut down, with the message {message:?}"),
        )
        .into());
    }
    ctx.meta.shutdown = Some(message.to_owned());
    Ok(Reply::Done)
}

/// Releases the spool, then fires tasks again.
pub(super) fn start<V: View>(ctx: &mut Ctx<'_, V>) -> Result<Reply, Stop> {
    if ctx.meta.shutdown.take().is_none() {
        return Err(Reject::wrong_state("the scheduler", "running", "nothing to start").into());
    }
    ctx.meta.restored_from = None;
    ctx.effect(Effect::WakeDrain);
    ctx.effect(Effect::WakeTicker);
    ctx.effect(Effect::WakeDispatcher);
    ctx.effect(Effect::WakeNotifier);
    Ok(Reply::Done)
}
