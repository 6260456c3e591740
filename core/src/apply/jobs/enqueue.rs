//! Handles `Enqueue`, which creates calls of [jobs](crate::jobs), and the keys of calls.
//!
//! A caller can give a call a *key*, so that the same work is not queued twice. At most two
//! unfinished calls of a job share a key: a call that has started, and its *successor*, which waits
//! for that call to end. What a new call does depends on the newest unfinished call with its key:
//!
//! - If there is none, the new call is stored. But a new call that joins [stored](Joins::Stored)
//!   calls is merged into the last call with its key, if that has finished or failed.
//! - If that call has not started, the new call is *merged* into it, and the caller gets its id. A
//!   new call with the option `replaces` overwrites its arguments and options. Any other changes
//!   nothing.
//! - If that call has started, the new call becomes its successor. A new call that joins
//!   [unfinished](Joins::Unfinished) calls is merged into it instead, unless it is being stopped.
//!
//! Before that, a call that `replaces` cancels an earlier call that waits between two attempts,
//! unless the earlier call has steps.

use std::collections::BTreeSet;

use serde_bytes::Bytes;

use crate::apply::ctx::{ApplyContext, HandlerError, wrong_run_state};
use crate::apply::jobs::backlog::end_call_if_unwanted;
use crate::apply::runs::stop_run;
use crate::apply::steps::answers::take_held_answers;
use crate::apply::steps::delete_steps;
use crate::apply::tasks::submit::submit;
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId};
use crate::jobs::calls::calls_with_key;
use crate::jobs::group_keys::read_lanes;
use crate::jobs::lanes::Lane;
use crate::jobs::{CallDetails, CallOptions, CallStage, Joins, NewCall, is_failure_job, not_a_job};
use crate::limits::{ARGUMENT_PREVIEW_BYTES, INLINE_ARGUMENT_BYTES_MAX, LANES_PER_GROUP_KEY_MAX};
use crate::run::WaitReason::{Backlog, Delayed, Successor};
use crate::run::reason::StopReason;
use crate::run::{Creator, Run, RunOrigin, RunState};
use crate::tables::Key;
use crate::task::{NextRun, Policy, RunPolicy, TaskSpec, TaskStatus};
use crate::time::Timestamp;

/// Time after which a request should be repeated if its job has just been dequeued.
const DEQUEUED_RETRY_AFTER_MS: u64 = 1;

/// Stores all calls, or none. Calls bypass the spool: while the scheduler is shut down, they wait
/// in the backlog.
pub(crate) fn enqueue(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    calls: &[NewCall],
    new_jobs: &[(TaskSpec, Policy)],
) -> Result<Vec<RunId>, HandlerError> {
    let mut runs = Vec::with_capacity(calls.len());
    for job_calls in calls.chunk_by(|a, b| a.job == b.job) {
        let name = &job_calls[0].job;

        // Its worker reads the run that a call names, with a token that may allow other namespaces.
        if is_failure_job(name) {
            let message = format!("only the cluster calls {name}; retry a call that has failed");
            return Err(Rejection::invalid("job", message).into());
        }

        let task = find_or_create_job(ctx, namespace, name, new_jobs)?;
        if !ctx.caller.can_access_task(&ctx.staged, namespace, task)? {
            return Err(Rejection::not_found(format!("job {name}")).into());
        }
        let old = ctx.status(task)?;
        if old.job.is_none() {
            return Err(not_a_job(name).into());
        }

        let mut status = old.clone();
        for call in job_calls {
            check_lane_count(ctx, task, &call.options)?;
            let creator =
                Creator { name: ctx.by.clone(), trace: ctx.trace, other_starters: Vec::new() };
            let run = add_call(ctx, task, &mut status, call, creator)?;
            runs.push(run);
        }
        ctx.update_status(task, &old, &status)?;
    }

    Ok(runs)
}

/// Returns the id of the task `name`. If there is none, creates it from its entry in `new_jobs`.
fn find_or_create_job(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
    new_jobs: &[(TaskSpec, Policy)],
) -> Result<TaskId, HandlerError> {
    if let Some(task) = ctx.get(&Key::Name(namespace, name))? {
        return Ok(task);
    }

    let is_wanted =
        |spec: &TaskSpec| spec.namespace == namespace && spec.name.as_deref() == Some(name);
    let Some((spec, policy)) = new_jobs.iter().find(|(spec, _)| is_wanted(spec)) else {
        // The job existed when the leader prepared the command. When the client repeats the
        // request, the leader adds a definition.
        let message = format!("job {name} has just been dequeued");
        return Err(Rejection::overloaded(message, DEQUEUED_RETRY_AFTER_MS).into());
    };

    submit(ctx, spec, policy, NextRun::Never)?;
    // `submit` has just given the new task the newest id.
    Ok(TaskId(ctx.meta.last_task))
}

fn is_unfinished(run: &Run) -> bool {
    run.call_stage().is_some_and(|stage| !stage.is_ended())
}

/// Creates a call, or merges it into a waiting call with the same key. The caller must store
/// `status`.
pub(super) fn add_call(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    call: &NewCall,
    creator: Creator,
) -> Result<RunId, StorageFault> {
    let old = prepare_merge(ctx, task, status, call)?;
    let now = ctx.now();

    // Begin with the record of the call that is replaced, or else with a new run.
    let mut new = match &old {
        Some(old) if !call.options.replaces => return Ok(old.id),
        Some(old) if old.steps.is_none() => old.clone(),
        Some(old) => {
            // Early answers were meant for the old arguments.
            delete_steps(ctx, old.id)?;
            Run { steps: None, ..old.clone() }
        }
        None => {
            status.newest_run = status.take_run_numbers(1, ctx.meta.skipped_task_ids);
            Run::new(RunId::new(task, status.newest_run), status, RunOrigin::Call, now)
        }
    };

    let created_at = new.call.as_ref().and_then(|call| call.created_at).unwrap_or(now);
    let due = if old.is_some() { due_time_of_replacement(call, created_at) } else { call.due };
    let delayed_until = due.filter(|due| *due > now);
    // A replaced call that is due keeps its place in the backlog, so that frequent replacements
    // cannot postpone it for ever.
    new.scheduled_at = delayed_until.unwrap_or(new.scheduled_at.min(now));
    new.delayed_since = call.is_due_relative.then_some(now);

    let mut details = new_call_details(call, created_at, now);
    // For the same reason, it keeps its turn.
    if let Some(old) = &old
        && delayed_until.is_none()
        && is_admitted_in_lane(old, call)
    {
        details.admission.turn = old.turn();
    }
    if details.has_large_arguments() {
        ctx.put(&Key::Arguments(new.id), &Bytes::new(&call.arguments));
    }
    new.call = Some(Box::new(details));

    let trace_header = call.options.headers.get("traceparent");
    let trace = trace_header.and_then(|text| text.parse().ok()).or(creator.trace);
    new.creator = Creator { trace, ..creator };

    // The replaced call may have been cancelled and retried, which must not exempt the new call
    // from its expiry.
    new.tries.before_retry = None;

    // The call gets these three from its job when it is admitted.
    new.policy = RunPolicy::default();
    new.queue = None;
    new.releases = None;

    new.state = match delayed_until {
        Some(until) => RunState::Pending(Delayed { until }),
        None => state_for_due_call(ctx, &new)?,
    };
    if old.is_none() {
        take_held_answers(ctx, &mut new)?;
    }
    ctx.set_run(new.id, old.as_ref(), Some(&new))?;
    Ok(new.id)
}

/// Whether `old` is admitted, and `new` belongs to the same lane.
fn is_admitted_in_lane(old: &Run, new: &NewCall) -> bool {
    let Some(old_call) = &old.call else { return false };
    let is_same_lane = old_call.options.group_key == new.options.group_key
        && old_call.lane() == new.options.lane(&[]);

    // Two replacements in one log entry find the call in the backlog, with the turn of the first.
    let is_admitted = old.call_stage() == Some(CallStage::Admitted) || old.kept_turn().is_some();
    is_same_lane && is_admitted
}

/// Rejects a call that would give its group key too many lanes. Priorities alone cannot do that.
fn check_lane_count(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    options: &CallOptions,
) -> Result<(), HandlerError> {
    let (Some(group_key), Some(_)) = (&options.group_key, &options.queue) else { return Ok(()) };
    let new_lane = options.lane(&[]);
    if ctx.get::<Lane>(&Key::Lane(task, group_key, new_lane))?.is_some() {
        return Ok(());
    }

    // The lanes that earlier calls of this log entry need are not stored yet.
    let changes = ctx.call_changes.iter().filter(|change| change.run.task == task);
    let places = changes.filter_map(|change| change.to.as_ref()?.lane.as_ref());
    let mut lanes: BTreeSet<u64> =
        places.filter(|place| place.group_key == *group_key).map(|place| place.id).collect();
    lanes.extend(read_lanes(&ctx.staged, task, group_key)?.into_iter().map(|(id, _)| id));

    if lanes.len() >= LANES_PER_GROUP_KEY_MAX && !lanes.contains(&new_lane) {
        let message = format!(
            "the calls of the group key {group_key:?} have {LANES_PER_GROUP_KEY_MAX} combinations \
             of queue and priority; expected one of those"
        );
        return Err(Rejection::invalid("queue", message).into());
    }
    Ok(())
}

/// Returns the due time of a call that replaces a waiting call, which was created at `created_at`.
fn due_time_of_replacement(call: &NewCall, created_at: Timestamp) -> Option<Timestamp> {
    let due = call.due?;
    let Some(wait_ms_max) = call.wait_ms_max else { return Some(due) };
    let latest = created_at.plus_millis(wait_ms_max.cast_signed());
    Some(due.min(latest))
}

/// Returns the details for the record of a new call. They keep only the beginning of large
/// arguments.
fn new_call_details(call: &NewCall, created_at: Timestamp, now: Timestamp) -> CallDetails {
    let arguments = if call.arguments.len() <= INLINE_ARGUMENT_BYTES_MAX {
        call.arguments.clone()
    } else {
        call.arguments[..ARGUMENT_PREVIEW_BYTES].to_vec()
    };

    CallDetails {
        options: call.options.clone(),
        arguments,
        argument_bytes: call.arguments.len() as u64,
        created_at: call.options.key.is_some().then_some(created_at),
        expiry_since: call.is_expiry_relative.then_some(now),
        ..CallDetails::default()
    }
}

/// Ends the pending calls with the key of `call` that it replaces, or that must not run any more.
/// Then returns the call into which `call` is to be merged, if any. A call that has begun its steps
/// is never replaced, because its work would stay half done.
fn prepare_merge(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    call: &NewCall,
) -> Result<Option<Run>, StorageFault> {
    let Some(key) = &call.options.key else { return Ok(None) };

    // Begin with the successor, because the end of the call before it changes its record.
    let earlier_calls = unfinished_calls(ctx, task, key)?;
    for run in earlier_calls.iter().rev().filter(|run| run.state.is_pending()) {
        if call.options.replaces && run.has_started() && run.steps.is_none() {
            stop_run(ctx, status, run, StopReason::Replaced)?;
        } else {
            end_call_if_unwanted(ctx, status, run)?;
        }
    }

    let Some(newest) = unfinished_calls(ctx, task, key)?.pop() else {
        return if call.joins == Joins::Stored { reusable_call(ctx, task, key) } else { Ok(None) };
    };
    let can_join = call.joins >= Joins::Unfinished && newest.stopping.is_none();
    if can_join || !newest.has_started() { Ok(Some(newest)) } else { Ok(None) }
}

/// Returns the last call of a job with this key, if it has finished, or has failed and was not
/// dismissed.
fn reusable_call(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    key: &str,
) -> Result<Option<Run>, StorageFault> {
    let Some(last) = calls_with_key(&ctx.staged, task, key)?.pop() else { return Ok(None) };

    match last.call_stage() {
        Some(CallStage::Finished | CallStage::Failed) => Ok(Some(last)),
        _ => Ok(None),
    }
}

/// Returns the unfinished calls of a job that have this key, oldest first.
fn unfinished_calls(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    key: &str,
) -> Result<Vec<Run>, StorageFault> {
    let calls = calls_with_key(&ctx.staged, task, key)?;
    Ok(calls.into_iter().filter(is_unfinished).collect())
}

/// Returns the unfinished calls that have the key of `run`, oldest first. They may include
/// `run` itself.
fn calls_sharing_key(ctx: &ApplyContext<'_>, run: &Run) -> Result<Vec<Run>, StorageFault> {
    let Some(key) = run.call_key() else { return Ok(Vec::new()) };
    unfinished_calls(ctx, run.id.task, key)
}

/// Returns the state of a call whose time has come.
pub(crate) fn state_for_due_call(
    ctx: &ApplyContext<'_>,
    run: &Run,
) -> Result<RunState, StorageFault> {
    let has_predecessor =
        calls_sharing_key(ctx, run)?.first().is_some_and(|first| first.id != run.id);
    Ok(RunState::Pending(if has_predecessor { Successor } else { Backlog }))
}

/// Whether a later call has replaced this call while it was on a worker, so that it must get no
/// further attempt. A LOST call has released its key, so any other unfinished call with the key
/// replaces it.
pub(crate) fn is_replaced(ctx: &ApplyContext<'_>, run: &Run) -> Result<bool, StorageFault> {
    let calls = calls_sharing_key(ctx, run)?;
    let mut other_calls = calls.iter().filter(|other| other.id != run.id);
    if run.state.is_lost() {
        return Ok(other_calls.next().is_some());
    }

    let replaces = |other: &Run| other.call.as_ref().is_some_and(|call| call.options.replaces);
    Ok(run.steps.is_none() && other_calls.any(replaces))
}

/// Rejects the retry of an ended or LOST call while another call with its key is unfinished.
pub(crate) fn require_free_key(ctx: &ApplyContext<'_>, run: &Run) -> Result<(), HandlerError> {
    let calls = calls_sharing_key(ctx, run)?;
    if let Some(first) = calls.first()
        && first.id != run.id
    {
        let reason = format!("run {} has the same key, and has not ended", first.id);
        return Err(wrong_run_state(run, &reason).into());
    }
    Ok(())
}

/// Updates the list of the calls with a key after one of them was written, and lets a successor
/// proceed.
pub(crate) fn update_key(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    let Some(run) = new.or(old) else { return Ok(()) };
    let Some(key) = run.call_key() else { return Ok(()) };
    let id = run.id;
    let record = Key::CallKey(id.task, key);

    // A deleted call takes the record with it, unless the record lists another call.
    let Some(new) = new else {
        if ctx.get::<Vec<u64>>(&record)? == Some(vec![id.number]) {
            ctx.delete(&record);
        }
        return Ok(());
    };

    let was_unfinished = old.is_some_and(is_unfinished);
    if !was_unfinished && is_unfinished(new) {
        // The call is new or was retried, so it goes to the end of the list.
        let numbers: Vec<u64> = unfinished_calls(ctx, id.task, key)?
            .into_iter()
            .filter(|other| other.id != id)
            .map(|other| other.id.number)
            .chain([id.number])
            .collect();
        ctx.put(&record, &numbers);
    } else if was_unfinished && !is_unfinished(new) {
        // The key stays with the other call if there is one. Otherwise it stays with this call, as
        // the last one to use it.
        let Some(other) = unfinished_calls(ctx, id.task, key)?.pop() else { return Ok(()) };
        ctx.put(&record, &vec![other.id.number]);

        if other.state == RunState::Pending(Successor) {
            let successor = Run { state: RunState::Pending(Backlog), ..other.clone() };
            ctx.update_run(&other, &successor)?;
        }
    }
    Ok(())
}
