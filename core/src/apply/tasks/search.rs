//! Handles `SearchedAgain`. If the leader gives up the search for a task's next run time, it
//! searches again later. This command stores the result of the new search. Nothing else about the
//! task changes.

use super::submit::task_reply;
use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_task_state};
use crate::apply::runs::update_task_state;
use crate::apply::tasks::spool::reject_if_shut_down;
use crate::command::Reply;
use crate::ids::TaskId;
use crate::task::NextRun;

/// Sets a task's next run time to `next`, provided that the task still waits for this search.
pub(crate) fn store_search_result(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    generation: u64,
    next: NextRun,
) -> Result<Reply, HandlerError> {
    reject_if_shut_down(ctx)?;
    let old = ctx.status(id)?;
    require_generation(id, &old, generation)?;

    let is_search_due =
        matches!(old.next, NextRun::GaveUp { retry_at, .. } if retry_at <= ctx.now());
    if !is_search_due || old.state.is_ended() || old.pause.is_some() {
        return Err(wrong_task_state(id, &old, "only a search that gave up can be repeated").into());
    }

    let mut status = old.clone();
    status.next = next;
    update_task_state(ctx, &mut status, None);
    ctx.update_status(id, &old, &status)?;
    Ok(task_reply(id, None, &status))
}
