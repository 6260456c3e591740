//! `Apply`: creates a task, changes it, or leaves it alone. Task files, `PUT`, `PATCH` and the
//! dashboard's editor all use this method.
//!
//! The leader compares the definition with the stored one, and proposes `Submit` or `Update`. A dry
//! run applies the same commands to a temporary copy of the tables, so it fails in the same cases
//! as the real request.
//!
//! A dry run of several tasks creates none of them, although a later one may wait for an earlier
//! one, its *upstream* task. The request therefore names the earlier ones in `created_before`, and
//! references to them are left out of the commands, which would otherwise be rejected.

use sched_core::api_method::ApiMethod;
use sched_core::ids::TaskRef;
use sched_core::schedule::Schedule;
use sched_core::tables::{StagedView, View};
use sched_core::task::{TaskSpec, TaskState};
use sched_core::{Command, CommandWithOrigin, Rejection, Reply, Timestamp};
use sched_document::{Context, Task, apply_merge_patch, differences, parse_field};
use sched_proto::convert;
use sched_proto::v1::apply_request::Definition;
use sched_proto::v1::{self, ApplyReply, ApplyRequest, ApplyResult, FailureKind};
use sched_raft::ProposeError;

use super::changes::{
    TRIES_ON_CONFLICT_MAX, TaskSnapshot, apply_to_staged_tables, key_reused_error, load_task,
    too_many_conflicts_error,
};
use super::{definitions, submit, warnings};
use crate::api::idempotency::RequestContext;
use crate::api::reads::optional_task;
use crate::api::{CallerApi, reads};
use crate::auth::origin;
use crate::schedules::calendars::CalendarCache;
use crate::shared::StopOnFault;
use crate::status;
use crate::status::ApiError;
use crate::zones::SystemZones;

/// The commands that an `Apply` request needs, and its expected result.
struct ApplyPlan {
    is_created: bool,
    /// The parts of the definition that differ.
    changed: Vec<String>,
    /// The commands to propose. The last command carries the request key.
    items: Vec<CommandWithOrigin>,
}

/// Plans the change and proposes it. Plans again if the task has changed meanwhile.
pub(crate) async fn apply_task_definition(
    api: &CallerApi,
    mut request: ApplyRequest,
) -> Result<ApplyReply, ApiError> {
    let context = api.take_request_key(&mut request)?;

    for _ in 0..TRIES_ON_CONFLICT_MAX {
        api.read_barrier().await?;

        // Recognize a repeated request before checking its preconditions. The original request has
        // changed the task, so the preconditions would now fail.
        if let Some(stored) = context.stored_reply(&api.replica.view())
            && !request.dry_run
        {
            let first_method = stored.method;
            let reply = stored.into_matching_reply(first_method, context.content)?;
            let is_created = first_method == ApiMethod::Submit;
            return compute_apply_reply(api, reply, is_created, Vec::new()).await;
        }

        let now = api.leader_time().await?;
        let plan = plan_definition_change(api, &context, &request, now).await?;
        if request.dry_run {
            let owned = api.clone();
            return api.compute(move || dry_run(&owned, plan, now)).await?;
        }

        let is_created = plan.is_created;
        let view_before = api.replica.view();
        let outcome = api.propose(origin::current(), plan.items).await.pop();
        match outcome.unwrap_or(Err(ProposeError::Stopped)) {
            Ok(reply) => {
                let mut reply = compute_apply_reply(api, reply, is_created, plan.changed).await?;
                if !reply.changed.is_empty()
                    && let Some(task) = &reply.task
                {
                    let warning =
                        warnings::check_local_copies(&api.leadership, &view_before, task.id);
                    reply.warnings.extend(warning);
                }
                return Ok(reply);
            }
            // Another request changed the task concurrently, so compute the plan again.
            Err(ProposeError::Reject(Rejection::Changed { .. })) => {}
            Err(ProposeError::Reject(Rejection::NameTaken { .. })) if is_created => {}
            Err(error) => return Err(error.into()),
        }
    }

    Err(too_many_conflicts_error())
}

/// Compares the requested definition with the stored one, and returns the commands that create or
/// update the task.
async fn plan_definition_change(
    api: &CallerApi,
    context: &RequestContext,
    request: &ApplyRequest,
    now: Timestamp,
) -> Result<ApplyPlan, ApiError> {
    let (wanted, mut stored) = load_requested_and_stored_task(api, request, now).await?;
    check_preconditions(request, stored.as_ref())?;

    // If a task has ended but its upstream tasks can still run, dequeue it and create it again.
    let is_alive = |upstream: &TaskRef| {
        is_only_created_in_dry_run(request, upstream)
            || load_task(api, upstream).is_ok_and(|upstream| !upstream.status.state.is_ended())
    };
    let mut items = Vec::new();
    if let Some(ended) = &stored
        && has_ended_but_has_live_upstream(ended, &wanted.spec, is_alive)
    {
        let task = TaskRef::Id(ended.id);
        let dequeue = context.to_proposal_item(Command::Dequeue { task, kill: false });
        items.push(CommandWithOrigin { request: None, ..dequeue });
        stored = None;
    }

    let (mut command, changed) = match stored {
        Some(stored) => update_command(api, context, wanted, stored, now).await?,
        None => (submit_command(api, context, wanted, now).await?, Vec::new()),
    };
    let is_created = matches!(command, Command::Submit { .. });

    // In a dry run, leave out the upstream tasks that the caller has yet to create.
    if let Command::Submit { spec, .. } | Command::Update { spec, next: Some(_), .. } = &mut command
    {
        drop_upstream_not_yet_created(spec, request);
    }
    if request.dry_run
        && let Command::Submit { policy, .. } | Command::Update { policy, .. } = &mut command
    {
        policy.needs.retain(|name| !request.created_before.contains(name));
    }

    items.push(context.to_proposal_item(command));
    Ok(ApplyPlan { is_created, changed, items })
}

/// Returns the requested definition and, if it exists, the stored task that the definition applies
/// to.
async fn load_requested_and_stored_task(
    api: &CallerApi,
    request: &ApplyRequest,
    now: Timestamp,
) -> Result<(Task, Option<TaskSnapshot>), ApiError> {
    let Some(definition) = request.definition.clone() else {
        let message = "is absent; expected a spec or a patch";
        return Err(status::invalid_field("definition", message).into());
    };
    let target = optional_task(request.task.clone())?;
    let patched_task = match (&definition, &target) {
        (Definition::Patch(_), Some(target)) => Some(load_task(api, target)?),
        _ => None,
    };

    let zones = api.zones.clone();
    let base = patched_task.as_ref().map(|snapshot| snapshot.task.spec.clone());
    let mut wanted = api.compute(move || read_definition(definition, base, &zones, now)).await??;
    wanted.late_ok |= request.late_ok;

    if patched_task.is_some() {
        return Ok((wanted, patched_task));
    }

    // If the request names no task, the name in the definition selects it.
    let stored = match (target, &wanted.spec.name) {
        (Some(target), _) => load_task_unless_name_is_free(api, &target)?,
        (None, Some(name)) => {
            let namespace = wanted.spec.namespace.clone();
            load_task_unless_name_is_free(api, &TaskRef::Name { namespace, name: name.clone() })?
        }
        (None, None) => None,
    };
    Ok((wanted, stored))
}

/// Converts a request's definition to a task. A patch is applied to `base`.
fn read_definition(
    definition: Definition,
    base: Option<TaskSpec>,
    zones: &SystemZones,
    now: Timestamp,
) -> Result<Task, Rejection> {
    match definition {
        Definition::Spec(spec) => Task::from_message(spec, now),
        Definition::Patch(patch) => {
            let Some(base) = base else {
                return Err(Rejection::invalid("task", "is absent; a patch needs one"));
            };
            let patch = parse_field("patch", &patch)?;
            let context = Context::for_network_document(zones, now, &base.namespace);
            apply_merge_patch(&base, &patch, &context)
        }
    }
}

/// Loads a task. Returns `None` for a name that is not found, but an error for such an id.
fn load_task_unless_name_is_free(
    api: &CallerApi,
    task: &TaskRef,
) -> Result<Option<TaskSnapshot>, ApiError> {
    let is_name = matches!(task, TaskRef::Name { .. });
    match load_task(api, task) {
        Ok(snapshot) => Ok(Some(snapshot)),
        Err(ApiError(status)) if is_name && status.code() == tonic::Code::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Checks the request's `generation` and `must_exist`. A task that does not exist has generation 0.
fn check_preconditions(
    request: &ApplyRequest,
    stored: Option<&TaskSnapshot>,
) -> Result<(), ApiError> {
    let generation = stored.map_or(0, |stored| stored.status.generation);
    let has_expected_generation = request.generation.is_none_or(|expected| expected == generation);
    let is_missing = request.must_exist && stored.is_none();
    if has_expected_generation && !is_missing {
        return Ok(());
    }

    let message = match stored {
        Some(stored) => {
            format!("task {} has generation {generation} now; read it again", stored.id)
        }
        None => "the task does not exist".to_owned(),
    };
    let failure = v1::Failure {
        existing_task: stored.map(|stored| stored.id.0),
        ..convert::failure(FailureKind::Conflict, message)
    };
    Err(convert::status_from_failure(&failure).into())
}

/// Whether the stored task has ended, but has an upstream task that can still run. Upstream tasks
/// count only if the new definition (`wanted`) lists them in an `after_each` schedule. Always false
/// for a terminated task.
fn has_ended_but_has_live_upstream(
    stored: &TaskSnapshot,
    wanted: &TaskSpec,
    is_alive: impl Fn(&TaskRef) -> bool,
) -> bool {
    let Schedule::After { parents, each: true, .. } = &wanted.schedule else {
        return false;
    };
    let state = stored.status.state;
    state.is_ended() && state != TaskState::Terminated && parents.iter().any(is_alive)
}

/// Whether the request is a dry run whose caller would create `task` first.
fn is_only_created_in_dry_run(request: &ApplyRequest, task: &TaskRef) -> bool {
    request.dry_run
        && matches!(task, TaskRef::Name { name, .. } if request.created_before.contains(name))
}

/// Removes an upstream task from the schedule if a dry run has only simulated creating it. Such a
/// task does not exist yet.
fn drop_upstream_not_yet_created(spec: &mut TaskSpec, request: &ApplyRequest) {
    if let Schedule::After { parents, .. } = &mut spec.schedule {
        parents.retain(|parent| !is_only_created_in_dry_run(request, parent));
        if parents.is_empty() {
            spec.schedule = Schedule::Manual;
        }
    }
}

/// Validates a new task, and returns its `Submit` command.
pub(crate) async fn submit_command(
    api: &CallerApi,
    context: &RequestContext,
    wanted: Task,
    now: Timestamp,
) -> Result<Command, ApiError> {
    let submit_context = submit::SubmitContext::new(api, api.replica.view(), now);
    let context = context.clone();
    let request = v1::SubmitRequest {
        task: Some(wanted.to_message()),
        late_ok: wanted.late_ok,
        ..Default::default()
    };
    let work = move || {
        submit_context.build_submit_command(&mut CalendarCache::default(), &context, request)
    };
    Ok(api.compute(work).await??)
}

/// Returns the `Update` command for a task, and the names of the parts that change. A command is
/// returned even if nothing changes, so that the reply is stored under the request key. Without a
/// stored reply, a repeated request could undo changes that other callers made meanwhile.
pub(crate) async fn update_command(
    api: &CallerApi,
    context: &RequestContext,
    mut wanted: Task,
    stored: TaskSnapshot,
    now: Timestamp,
) -> Result<(Command, Vec<String>), ApiError> {
    stored.fill_in_policies_from_code(&mut wanted.spec.policy);
    let id = stored.id;
    let state = stored.status.state;
    let spec = &stored.task.spec;
    let schedule_set_at = stored.task.last_change().schedule_set_at;
    let changed = differences(&wanted.spec, wanted.starts_when_accepted, spec, schedule_set_at);

    if state.is_ended() && !changed.is_empty() {
        let advice = format!(
            "only a task that can still run can be changed; `schedcli dequeue {id}` frees its name"
        );
        return Err(Rejection::wrong_state(format!("task {id}"), state.as_str(), advice).into());
    }

    if !changed.contains(&"schedule") {
        // Keep the stored schedule, in which a relative delay is already resolved to a fixed time.
        // Otherwise the delay would start again.
        wanted.spec.schedule = spec.schedule.clone();
    }

    let request = v1::UpdateRequest {
        generation: stored.status.generation,
        spec: Some(wanted.to_message()),
        late_ok: wanted.late_ok,
        ..Default::default()
    };

    let owned = api.clone();
    let context = context.clone();
    let work = move || definitions::build_update_command(&owned, stored, &request, &context, now);
    let command = api.compute(work).await??;
    Ok((command, changed.into_iter().map(str::to_owned).collect()))
}

/// Runs [`build_apply_reply`] on another thread, with the current tables.
async fn compute_apply_reply(
    api: &CallerApi,
    reply: Reply,
    is_created: bool,
    changed: Vec<String>,
) -> Result<ApplyReply, ApiError> {
    let owned = api.clone();
    let work =
        move || build_apply_reply(&owned, &owned.replica.view(), &reply, is_created, changed);
    api.compute(work).await?
}

/// Builds the reply to an `Apply` request from the reply to its last command.
fn build_apply_reply(
    api: &CallerApi,
    view: &impl View,
    reply: &Reply,
    is_created: bool,
    changed: Vec<String>,
) -> Result<ApplyReply, ApiError> {
    let Reply::Task { id, generation, unchanged, .. } = *reply else {
        return Err(key_reused_error());
    };
    let result = match (is_created, unchanged) {
        (true, _) => ApplyResult::Created,
        (false, true) => ApplyResult::Unchanged,
        (false, false) => ApplyResult::Updated,
    };

    let mut warnings = warnings::for_task(api, view, id).or_stop();
    // Users apply the same files repeatedly, so an unchanged task gets no advice.
    if result != ApplyResult::Unchanged {
        warnings.extend(warnings::advise(&api.leadership, view, id));
    }

    // Report success even if the task has been deleted meanwhile, because the change itself was
    // made.
    let task = reads::read_task_with_next_occurrence(api, view, id).unwrap_or_else(|_| v1::Task {
        id: id.0,
        generation,
        ..Default::default()
    });

    Ok(ApplyReply { result: result.into(), task: Some(task), generation, changed, warnings })
}

/// Applies the plan to a temporary copy of the tables, and returns the reply. A task that would be
/// created has id 0.
fn dry_run(api: &CallerApi, plan: ApplyPlan, now: Timestamp) -> Result<ApplyReply, ApiError> {
    let mut tables = StagedView::new(api.replica.view());
    let mut reply = apply_to_staged_tables(&mut tables, now, plan.items)?;
    if let Reply::Task { unchanged, .. } = &mut reply {
        // The commands lack the upstream tasks that do not exist yet, which may be the only change.
        *unchanged = plan.changed.is_empty();
    }

    let mut reply = build_apply_reply(api, &tables, &reply, plan.is_created, plan.changed)?;
    if let Some(task) = &mut reply.task
        && plan.is_created
    {
        task.id = 0;
    }
    Ok(reply)
}
