//! Handles `UpdateGroupKey`, which pauses one [group key](crate::jobs::group_keys) of a job, or
//! changes its weight or its limits.
//!
//! The change holds at once, also for the calls that wait. The key's admitted calls go back to the
//! backlog, and are admitted again under the new settings. The other keys notice nothing.

use crate::apply::ctx::{ApplyContext, HandlerError, reject_if_dequeued};
use crate::apply::jobs::backlog::{return_call, wake_group_key};
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::jobs::calls::{ALL_POSITIONS, Order, scan_calls_of_group_key};
use crate::jobs::group_keys::{GroupKeyChange, GroupKeySettings, read_lanes};
use crate::jobs::lanes::LaneId;
use crate::jobs::{CallStage, not_a_job};
use crate::limits::{CONFIGURED_GROUP_KEYS_MAX, ITEMS_PER_COMMAND_MAX};
use crate::run::Run;
use crate::tables::Key;

/// Stores the settings of a group key. The key need not have any calls.
pub(crate) fn update(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    group_key: &str,
    change: &GroupKeyChange,
) -> Result<Reply, HandlerError> {
    change.validate()?;
    let (id, old_status) = ctx.find_task(task)?;
    reject_if_dequeued(id, &old_status, "publish the job again")?;

    let mut status = old_status.clone();
    let job = status.job.as_mut().ok_or_else(|| not_a_job(task))?;
    if status.policy.group_keys.is_ordered && change.concurrency.flatten().is_some() {
        let message = "is always 1, because the job has `policy.group_key_ordered`";
        return Err(Rejection::invalid("concurrency", message).into());
    }

    let record = Key::GroupKey(id, group_key);
    let stored: Option<GroupKeySettings> = ctx.get(&record)?;
    let settings = change.apply_to(stored.unwrap_or_default(), ctx.now());
    if settings == stored.unwrap_or_default() {
        return Ok(Reply::Done);
    }

    if settings == GroupKeySettings::default() {
        job.configured_group_keys -= 1;
        ctx.delete_charged(&status.namespace, &record)?;
    } else {
        job.configured_group_keys += u32::from(stored.is_none());
        ctx.put_charged(&status.namespace, &record, &settings)?;
    }
    if job.configured_group_keys > CONFIGURED_GROUP_KEYS_MAX {
        let message = format!(
            "{CONFIGURED_GROUP_KEYS_MAX} other keys of {task} have settings; unset some, or give \
             the job a limit for each key"
        );
        return Err(Rejection::invalid("group_key", message).into());
    }

    let is_taken_back = take_back_calls(ctx, id, group_key)?;
    if !is_taken_back {
        // This makes all calls of the job outdated, and the leader takes them back in steps.
        status.generation += 1;
    }
    wake_lanes(ctx, id, group_key)?;

    ctx.update_status(id, &old_status, &status)?;
    Ok(Reply::Done)
}

/// Takes back the admitted and the prefetched calls of a key. Returns false, and changes nothing,
/// if they may be too many for one command.
fn take_back_calls(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    group_key: &str,
) -> Result<bool, StorageFault> {
    let scope = (task, Some(group_key));
    let stages = [CallStage::Admitted, CallStage::Running];
    let limit = 2 * ITEMS_PER_COMMAND_MAX;

    // Go backwards. Otherwise each call that is taken back would hand its place in a group to the
    // call that is taken back next.
    let order = Order::NewestFirst;
    let calls = scan_calls_of_group_key(&ctx.staged, scope, &stages, ALL_POSITIONS, order, limit)?;
    if calls.len() == limit {
        return Ok(false);
    }

    for (_, number) in calls {
        let call = ctx.listed_run(RunId::new(task, number))?;
        match call.state.current_attempt_and_session() {
            None => return_call(ctx, &call)?,
            Some((token, session)) if call.is_prefetched() => {
                // No job has generation 0, so a new leader will recall this call too.
                ctx.update_run(&call, &Run { generation: 0, ..call.clone() })?;
                ctx.emit_effect(LeaderHint::Recall { run: call.id, token, session });
            }
            Some(_) => {}
        }
    }
    Ok(true)
}

/// Has each lane of a key admit calls.
fn wake_lanes(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    group_key: &str,
) -> Result<(), StorageFault> {
    for (id, lane) in read_lanes(&ctx.staged, task, group_key)? {
        let id = LaneId { task, group_key, lane: id };
        for (_, number) in lane.scan_backlog(&ctx.staged, id, 1)? {
            let call = ctx.listed_run(RunId::new(task, number))?;
            wake_group_key(ctx, &call);
        }
    }
    Ok(())
}
