//! Handles `Enqueue`, and the keys of calls.
//!
//! At most two unfinished calls of a job share a key: a call that has started, and its *successor*,
//! which waits for that call to end. A further call is merged into the call that has not started.

use serde_bytes::Bytes;

use crate::access::NamespaceRules;
use crate::apply::ctx::{ApplyContext, HandlerError, wrong_run_state};
use crate::apply::jobs::backlog::end_call_if_unwanted;
use crate::apply::runs::stop_run;
use crate::apply::steps::delete_steps;
use crate::apply::tasks::submit::submit;
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId};
use crate::jobs::calls::calls_with_key;
use crate::jobs::{CallDetails, NewCall, not_a_job};
use crate::limits::{ARGUMENT_PREVIEW_BYTES, INLINE_ARGUMENT_BYTES_MAX};
use crate::run::WaitReason::{Backlog, Delayed, Successor};
use crate::run::reason::StopReason;
use crate::run::{Creator, Run, RunOrigin, RunState, Tries};
use crate::tables::Key;
use crate::task::{NextRun, Policy, RunPolicy, TaskSpec, TaskStatus};

/// Stores all calls, or none. Calls bypass the spool: while the scheduler is shut down, they wait
/// in the backlog.
pub(crate) fn enqueue(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    calls: &[NewCall],
    new_jobs: &[(TaskSpec, Policy)],
    default_quota: u64,
) -> Result<Vec<RunId>, HandlerError> {
    let backlog_bytes = |ctx: &ApplyContext<'_>| {
        ctx.get(&Key::BacklogBytes(namespace)).map(Option::unwrap_or_default)
    };
    let before: u64 = backlog_bytes(ctx)?;
    let mut runs = Vec::with_capacity(calls.len());
    for of_job in calls.chunk_by(|a, b| a.job == b.job) {
        let name = &of_job[0].job;
        let task = find_or_create_job(ctx, namespace, name, new_jobs)?;
        if !ctx.caller.can_access_task(&ctx.staged, namespace, task)? {
            return Err(Rejection::not_found(format!("job {name}")).into());
        }
        let old = ctx.status(task)?;
        if old.job.is_none() {
            return Err(not_a_job(name).into());
        }
        let mut status = old.clone();
        for call in of_job {
            runs.push(add_call(ctx, task, &mut status, call)?);
        }
        ctx.update_status(task, &old, &status)?;
    }
    let quota = match ctx.meta.namespaces {
        0 => default_quota,
        _ => {
            NamespaceRules::read(&ctx.staged, namespace)?.backlog_bytes_max.unwrap_or(default_quota)
        }
    };
    if backlog_bytes(ctx)? > quota.max(before) {
        let what = format!(
            "the waiting and failed calls of namespace {namespace:?} take {before} bytes, and \
             these calls would exceed its quota of {quota}; add workers, cancel or dismiss \
             calls, or raise the quota with `schedcli namespace set {namespace} --backlog-max \
             SIZE`"
        );
        return Err(Rejection::overloaded(what, 5000).into());
    }
    Ok(runs)
}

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
        return Err(Rejection::overloaded(format!("job {name} has just been dequeued"), 1).into());
    };
    submit(ctx, spec, policy, NextRun::Never)?;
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
) -> Result<RunId, StorageFault> {
    let old = find_call_to_merge_into(ctx, task, status, call)?;
    let now = ctx.now();
    let mut new = match &old {
        Some(old) if !call.options.replaces => return Ok(old.id),
        Some(old) if old.steps.is_none() => old.clone(),
        // Early answers were meant for the old arguments.
        Some(old) => delete_steps(ctx, old.id).map(|()| Run { steps: None, ..old.clone() })?,
        None => {
            status.runs_created += 1;
            status.newest_run = status.runs_created;
            Run::new(RunId::new(task, status.runs_created), status, RunOrigin::Call, now)
        }
    };
    let created_at = new.call.as_ref().and_then(|call| call.created_at).unwrap_or(now);
    let latest = call
        .wait_ms_max
        .filter(|_| old.is_some())
        .map(|ms| created_at.plus_millis(ms.cast_signed()));
    let until = call.due.map(|due| due.min(latest.unwrap_or(due))).filter(|due| *due > now);
    let details = CallDetails {
        options: call.options.clone(),
        arguments: match call.arguments.len() {
            ..=INLINE_ARGUMENT_BYTES_MAX => call.arguments.clone(),
            _ => call.arguments[..ARGUMENT_PREVIEW_BYTES].to_vec(),
        },
        argument_bytes: call.arguments.len() as u64,
        created_at: call.options.key.is_some().then_some(created_at),
        ..CallDetails::default()
    };
    if details.has_large_arguments() {
        ctx.put(&Key::Arguments(new.id), &Bytes::new(&call.arguments));
    }
    let trace_header = call.options.headers.get("traceparent");
    let trace = trace_header.and_then(|text| text.parse().ok()).or(ctx.trace);
    new = Run {
        call: Some(Box::new(details)),
        // A replaced call that is due keeps its place in the backlog, so that frequent
        // replacements cannot postpone it for ever.
        scheduled_at: until.unwrap_or(new.scheduled_at.min(now)),
        creator: Creator { name: ctx.by.clone(), trace },
        // The replaced call may have been cancelled and retried, which must not exempt the new
        // call from its expiry.
        tries: Tries { before_retry: None, ..new.tries },
        // The call gets these three from its job when it is admitted.
        policy: RunPolicy::default(),
        queue: None,
        releases: None,
        ..new
    };
    new.state = match until {
        Some(until) => RunState::Pending(Delayed { until }),
        None => state_for_due_call(ctx, &new)?,
    };
    ctx.set_run(new.id, old.as_ref(), Some(&new))?;
    Ok(new.id)
}

/// Returns the call that has the key of `call` and has not started, or any that `call` joins.
/// Before that, ends the calls with this key that must not run. A call that has begun its steps
/// is never replaced, because its work would stay half done.
fn find_call_to_merge_into(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    call: &NewCall,
) -> Result<Option<Run>, StorageFault> {
    let Some(key) = &call.options.key else { return Ok(None) };
    // Begin with the successor, because the end of the call before it changes its record.
    for run in unfinished_calls(ctx, task, key)?.iter().rev().filter(|run| run.state.is_pending()) {
        if call.options.replaces && run.has_started() && run.steps.is_none() {
            stop_run(ctx, status, run, StopReason::Replaced)?;
        } else {
            end_call_if_unwanted(ctx, status, run)?;
        }
    }
    Ok(unfinished_calls(ctx, task, key)?
        .pop()
        .filter(|last| !last.has_started() || call.joins && last.stopping.is_none()))
}

fn unfinished_calls(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    key: &str,
) -> Result<Vec<Run>, StorageFault> {
    Ok(calls_with_key(&ctx.staged, task, key)?.into_iter().filter(is_unfinished).collect())
}

/// Returns the unfinished calls that have the key of `run`, oldest first. They may include
/// `run` itself.
fn calls_sharing_key(ctx: &ApplyContext<'_>, run: &Run) -> Result<Vec<Run>, StorageFault> {
    run.call_key().map_or(Ok(Vec::new()), |key| unfinished_calls(ctx, run.id.task, key))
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
    let replaces = |other: &Run| {
        run.state.is_lost()
            || run.steps.is_none() && other.call.as_ref().is_some_and(|it| it.options.replaces)
    };
    Ok(calls_sharing_key(ctx, run)?.iter().any(|other| other.id != run.id && replaces(other)))
}

/// Rejects the retry of an ended or LOST call while another call with its key is unfinished.
pub(crate) fn require_free_key(ctx: &ApplyContext<'_>, run: &Run) -> Result<(), HandlerError> {
    match calls_sharing_key(ctx, run)?.first().filter(|first| first.id != run.id) {
        Some(other) => {
            let reason = format!("run {} has the same key, and has not ended", other.id);
            Err(wrong_run_state(run, &reason).into())
        }
        None => Ok(()),
    }
}

/// Updates the list of the calls with a key after one of them was written, and lets a successor
/// proceed.
pub(crate) fn update_key(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    let Some((id, key)) = new.or(old).and_then(|run| Some((run.id, run.call_key()?))) else {
        return Ok(());
    };
    let record = Key::CallKey(id.task, key);
    match (old.is_some_and(is_unfinished), new.map(is_unfinished)) {
        (false, Some(true)) => {
            let others =
                unfinished_calls(ctx, id.task, key)?.into_iter().filter(|other| other.id != id);
            ctx.put(
                &record,
                &others.map(|other| other.id.number).chain([id.number]).collect::<Vec<_>>(),
            );
        }
        (true, Some(false)) => {
            // The key stays with the other call if there is one. Otherwise it stays with this
            // call, as the last one to use it.
            let Some(other) = unfinished_calls(ctx, id.task, key)?.pop() else { return Ok(()) };
            ctx.put(&record, &vec![other.id.number]);
            if other.state == RunState::Pending(Successor) {
                ctx.update_run(
                    &other,
                    &Run { state: RunState::Pending(Backlog), ..other.clone() },
                )?;
            }
        }
        (_, None) if ctx.get(&record)? == Some(vec![id.number]) => ctx.delete(&record),
        _ => {}
    }
    Ok(())
}
