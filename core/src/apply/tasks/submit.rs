//! Handles `Submit`, which adds a task to the waiting queue. The task goes into the spool instead
//! if the scheduler is shut down or the spool is not empty.

use serde::Serialize;

use super::watched;
use crate::access::account::definition_bytes;
use crate::apply::access::channel::require_task_channels;
use crate::apply::access::namespace::require_task_quota;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::dependencies::after::{resolve_and_set_upstreams, wait_for_upstreams};
use crate::apply::dependencies::follow::drop_outdated_upstream_backlog;
use crate::apply::dependencies::needs::check_needs;
use crate::apply::runs::overlap::{place_run, replace_runs};
use crate::apply::runs::{NewRun, create_run};
use crate::apply::tasks::calendar::require_calendars;
use crate::command::{LeaderHint, Reply, SpoolAction};
use crate::config::Config;
use crate::error::{Rejection, StorageFault, reject_if};
use crate::ids::TaskId;
use crate::run::RunOrigin;
use crate::run::reason::StopReason;
use crate::schedule::Schedule;
use crate::tables::Key;
use crate::task::trace::TraceContext;
use crate::task::{
    DefinitionChange, NextRun, Policy, ScheduleKind, TaskSpec, TaskState, TaskStatus,
};
use crate::time::Timestamp;

/// A borrowed version of [`Task`](crate::task::Task). It has the same fields in the same order, so
/// both types encode to the same bytes.
#[derive(Serialize)]
struct NewTask<'a> {
    spec: &'a TaskSpec,
    created_at: Timestamp,
    by: &'a str,
    trace: Option<TraceContext>,
    change: Option<DefinitionChange>,
}

/// Validates and stores a new task. `first` is its first run time, which the leader has computed.
pub(crate) fn submit(
    ctx: &mut ApplyContext<'_>,
    spec: &TaskSpec,
    policy: &Policy,
    first: NextRun,
) -> Result<Reply, HandlerError> {
    watched::check_submit(ctx, spec)?;
    require_task_channels(ctx, policy)?;
    let id = TaskId(ctx.meta.last_task + 1);
    check_needs(ctx, id, spec, policy, None)?;

    if let Some(name) = &spec.name {
        let key = Key::Name(&spec.namespace, name);
        if let Some(by) = ctx.get(&key)? {
            return Err(Rejection::NameTaken { name: name.clone(), by }.into());
        }
        ctx.put(&key, &id);
    }

    // Check the quota after the name, so that the caller learns that its task exists already.
    require_task_quota(ctx, &spec.namespace)?;
    if spec.name.is_some() && ScheduleKind::from_schedule(&spec.schedule) == ScheduleKind::OneShot {
        require_named_task_capacity(ctx)?;
    }

    ctx.meta.last_task = id.0;
    let by = ctx.by.clone();
    let task = NewTask { spec, created_at: ctx.now(), by: &by, trace: ctx.trace, change: None };
    ctx.put(&Key::Task(id), &task);
    for (label, value) in &spec.labels {
        ctx.put_key(&Key::Label(&spec.namespace, label, value, id));
    }

    let mut status = TaskStatus::new(spec, policy, first);
    status.definition_bytes = definition_bytes(&task, spec, policy);
    status.skipped_ids = ctx.meta.skipped_task_ids..ctx.meta.skipped_task_ids;
    require_calendars(ctx, &spec.namespace, &spec.bounds)?;
    if let Schedule::After { parents, on, each: _ } = &spec.schedule {
        resolve_and_set_upstreams(ctx, &mut status, parents, *on)?;
    }

    // A job bypasses the spool as its calls do. Otherwise, clearing the spool would delete a job
    // that has calls. A watched task bypasses it because its machine starts it anyway.
    if ctx.is_spooling() && !spec.action.is_job && !spec.is_watched() {
        ctx.set_status(id, None, Some(&status))?;
        spool(ctx, &spec.namespace, SpoolAction::Enqueue(id));
    } else {
        queue_task(ctx, id, &mut status, &spec.schedule, first)?;
        ctx.set_status(id, None, Some(&status))?;
    }

    Ok(task_reply(id, spec.name.clone(), &status))
}

/// Rejects a one-shot task with a name if too many ended tasks are already kept for their names.
fn require_named_task_capacity(ctx: &ApplyContext<'_>) -> Result<(), HandlerError> {
    let count = ctx.meta.named_ended_tasks;
    let limit = Config::read(&ctx.staged)?.ended_tasks_max();
    reject_if(
        count >= limit,
        "name",
        format_args!(
            "{count} ended tasks have a name, and keep_ended_tasks is {limit}; dequeue some, \
             raise the setting, or omit the name"
        ),
    )?;
    Ok(())
}

/// Puts a task's schedule into effect, after the task was submitted, released from the spool,
/// resumed or rescheduled. The caller must store `status`.
///
/// - A task with upstream tasks begins to wait for them.
/// - A task with the schedule `now` gets its run at once.
/// - Any other task enters the waiting queue for `next`, the run time that the leader has computed.
pub(crate) fn queue_task(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    schedule: &Schedule,
    next: NextRun,
) -> Result<(), StorageFault> {
    status.state = TaskState::Queued;
    status.next = next;
    status.is_orphan = false;
    drop_outdated_upstream_backlog(ctx, id, status)?;

    if matches!(schedule, Schedule::After { .. }) {
        return wait_for_upstreams(ctx, id, status);
    }

    if let NextRun::At(at) = next
        && let Some(last_fired) = status.last_scheduled
        && schedule.is_periodic()
        && at <= last_fired
        && last_fired <= ctx.now()
    {
        // The occurrence `at` has fired since the leader prepared this command, and must not fire
        // twice. (A `last_fired` in the future only means that the clock was set back.) Only the
        // leader can search a schedule, and `GaveUp` is the one state that asks it for a search:
        // here at once, for the first occurrence after `last_fired`.
        status.next = NextRun::GaveUp { retry_at: ctx.now(), searched_until: last_fired };
    }

    if status.bounds.count.is_some_and(|count| status.occurrences >= count) {
        // The task has already had as many occurrences as its `count` limit allows. Earlier
        // occurrences still count after the start time has changed. The limit is meant for periodic
        // schedules, so it does not prevent the run for `now` below.
        status.next = NextRun::Never;
    }

    // Create the run at once, unless the task was paused while it was in the spool. In that case,
    // `resume` creates the run.
    if *schedule == Schedule::Now && status.pause.is_none() {
        let now = ctx.now();
        status.next = NextRun::Never;
        status.last_scheduled = Some(now);
        status.occurrences += 1;

        let new = NewRun { origin: RunOrigin::Scheduled, scheduled_at: now, ..NewRun::default() };
        // This is the task's only occurrence, so unlike in `Fire`, the overlap policy cannot skip
        // it. `place_run` only decides whether the run is ready, or deferred behind earlier runs.
        let initial_state = place_run(ctx, id, status, &new.origin)?;
        let run = create_run(ctx, id, status, new, initial_state)?;
        replace_runs(ctx, status, run, StopReason::Replaced)?;
        status.state = TaskState::Running;
    }
    Ok(())
}

/// Returns the reply that describes a task.
pub(crate) fn task_reply(id: TaskId, name: Option<String>, status: &TaskStatus) -> Reply {
    Reply::Task {
        id,
        name,
        state: status.state,
        next: status.next,
        generation: status.generation,
        unchanged: false,
        dependents: Vec::new(),
    }
}

/// Adds the names of the downstream tasks to a task reply.
pub(crate) fn with_dependents(mut reply: Reply, names: Vec<String>) -> Reply {
    if let Reply::Task { dependents, .. } = &mut reply {
        *dependents = names;
    }
    reply
}

/// Appends an operation to the spool.
pub(crate) fn spool(ctx: &mut ApplyContext<'_>, namespace: &str, action: SpoolAction) {
    let op = crate::command::SpoolOp {
        accepted_at: ctx.now(),
        namespace: namespace.to_owned(),
        principal: ctx.by.clone(),
        trace: ctx.trace,
        action,
    };
    ctx.insert_charged(namespace, &Key::Spool(ctx.meta.spool_tail), &op);
    ctx.meta.spool_tail += 1;

    if ctx.meta.shutdown.is_none() {
        ctx.emit_effect(LeaderHint::WakeDrain);
    }
}
