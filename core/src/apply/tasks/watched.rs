//! Keeps callers from changing what the file of a [watched task](crate::task::watched) owns. Only
//! the leader changes that, when the machine publishes its jobs.

use crate::access::Principal;
use crate::alerts::report::Incident;
use crate::apply::alerts::problems::close_task_problems;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::error::{Rejection, StorageFault, reject_if};
use crate::ids::TaskId;
use crate::task::watched::{MACHINE_LABEL, SOURCE_LABEL, TIMER_LABEL};
use crate::task::{OverlapPolicy, Policy, TaskSpec, TaskStatus};
use crate::workers::fleet::find_present_worker;

/// The policies that a machine obeys for a line, or that only concern the cluster.
const POLICIES_OF_LINES: &str = "time_limit, overlap (allow or skip), and those of tries, alerts \
                                 and retention";

fn is_leader(ctx: &ApplyContext<'_>) -> bool {
    ctx.caller.principal == Principal::Leader
}

/// Rejects a watched task that a caller submits.
pub(super) fn check_submit(ctx: &ApplyContext<'_>, spec: &TaskSpec) -> Result<(), Rejection> {
    reject_if(
        spec.is_watched() && !is_leader(ctx),
        "action",
        format_args!("only a machine can publish its jobs; run `schedcli cron on` there"),
    )
}

/// Rejects a caller's update that goes beyond the overrides of a watched task.
pub(super) fn check_update(
    ctx: &ApplyContext<'_>,
    (old, old_policy): (&TaskSpec, &Policy),
    (new, new_policy): (&TaskSpec, &Policy),
) -> Result<(), Rejection> {
    if is_leader(ctx) {
        return Ok(());
    }
    if !old.is_watched() {
        return check_submit(ctx, new);
    }

    let has_same_label = |label: &str| old.labels.get(label) == new.labels.get(label);
    for (field, is_same) in [
        ("action", old.action == new.action && old.params == new.params),
        ("schedule", old.schedule == new.schedule && old.bounds == new.bounds),
        ("labels", [MACHINE_LABEL, SOURCE_LABEL, TIMER_LABEL].into_iter().all(has_same_label)),
    ] {
        if !is_same {
            return Err(owned_by_file(field, old));
        }
    }

    check_overrides(old, old_policy, new_policy)
}

/// Rejects policies that the machine would not obey.
fn check_overrides(spec: &TaskSpec, old: &Policy, new: &Policy) -> Result<(), Rejection> {
    let mut obeyed = Policy {
        retention: new.retention,
        notify: new.notify.clone(),
        alert_after: new.alert_after,
        ping_url: new.ping_url.clone(),
        ..old.clone()
    };
    obeyed.run.finish_within_ms = new.run.finish_within_ms;

    if spec.labels.contains_key(TIMER_LABEL) {
        let message = "systemd starts this job; only the policies of alerts and retention apply";
        return reject_if(obeyed != *new, "policy", format_args!("{message}"));
    }

    obeyed.time_limit_ms = new.time_limit_ms;
    obeyed.tries = new.tries;
    obeyed.delivery = new.delivery;
    if matches!(new.overlap, OverlapPolicy::Allow | OverlapPolicy::Skip) {
        obeyed.overlap = new.overlap;
    }
    reject_if(
        obeyed != *new,
        "policy",
        format_args!("its machine starts this job, and obeys only {POLICIES_OF_LINES}"),
    )
}

/// Rejects a new schedule for a watched task.
pub(super) fn check_move(spec: &TaskSpec) -> Result<(), Rejection> {
    if spec.is_watched() { Err(owned_by_file("schedule", spec)) } else { Ok(()) }
}

/// Rejects a caller's dequeue of a watched task whose job would go on running. The task of a job
/// that is gone can be dequeued, and so can those of a machine that is gone.
pub(super) fn check_dequeue(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
) -> Result<(), HandlerError> {
    let Some(machine) = status.watched_machine() else { return Ok(()) };

    let spec = ctx.task(id)?.spec;
    let has_job = spec.labels.contains_key(SOURCE_LABEL);
    if has_job && !is_leader(ctx) && find_present_worker(&ctx.staged, machine)?.is_some() {
        return Err(owned_by_file("task", &spec).into());
    }
    Ok(())
}

/// Closes the problems of a task whose job has left its file, because no later run could close
/// them. The caller must store `status`.
pub(super) fn forget_failures(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    close_task_problems(ctx, id, status, Incident::JobGone)?;

    status.recent.failures = 0;
    status.recent.failing_since = None;
    status.recent.is_flapping = false;
    Ok(())
}

/// Rejects the pause of a timer's task, because systemd would go on starting the job.
pub(super) fn check_pause(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
) -> Result<(), HandlerError> {
    let Some(machine) = status.watched_machine() else { return Ok(()) };
    let Some(timer) = ctx.task(id)?.spec.labels.remove(TIMER_LABEL) else { return Ok(()) };

    let message = format!("systemd starts this job; stop {timer} on {machine} instead");
    Err(Rejection::invalid("task", message).into())
}

fn owned_by_file(field: &str, spec: &TaskSpec) -> Rejection {
    let label = |name: &str| spec.labels.get(name).map(String::as_str);
    let source = label(SOURCE_LABEL).unwrap_or("a file");
    let machine = label(MACHINE_LABEL).unwrap_or_default();

    let message =
        format!("comes from {source} on {machine}; change it there, and the task follows");
    Rejection::invalid(field, message)
}
