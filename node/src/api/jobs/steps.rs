//! Handles `WriteStep`, `ListSteps` and `Answer`.

use std::collections::BTreeMap;

use prost::Message;
use sched_core::access::{Access, ActionSummary, NamespaceRules};
use sched_core::api_method::ApiMethod;
use sched_core::jobs::calls::calls_with_key;
use sched_core::limits::{
    ARGUMENT_PREVIEW_BYTES, CALL_VALUE_BYTES_MAX, DURATION_MS_MAX, ERROR_TYPE_BYTES_MAX,
    STEP_VALUE_BYTES_MAX, TEXT_BYTES_MAX,
};
use sched_core::run::Run;
use sched_core::run::steps::{Gather, NewSubtask, Step, StepAction, StepState, invalid_step};
use sched_core::tables::{Key, View, read_record};
use sched_core::task::TaskSpec;
use sched_core::task::validate::{
    validate_duration, validate_name, validate_text, validate_trigger_params,
};
use sched_core::text::{shortened_to, truncate_to_bytes};
use sched_core::{AttemptToken, Command, Rejection, Reply, RunId, Timestamp};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::{SUBMIT_MANY_ITEMS_MAX, check_count};
use sched_proto::redact::redact_text;
use sched_proto::v1::write_step_request::Action;
use sched_proto::v1::{self};
use serde_json::Value;

use super::enqueue::{default_definition, find_job, read_call};
use crate::api::CallerApi;
use crate::api::idempotency::RequestContext;
use crate::api::reads::{find_run, resolve_task, task_and_status};
use crate::api::tasks::changes::{key_reused_error, run_reply};
use crate::leader::cluster::disk_guard;
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;

/// Number of subtasks that a brief list shows of each step.
const BRIEF_SUBTASKS_MAX: usize = 20;

pub(crate) async fn write(
    api: &CallerApi,
    request: v1::WriteStepRequest,
) -> Result<v1::WriteStepReply, ApiError> {
    let run = from_wire::run_id(request.run)?;
    let name = request.name;
    let ran_ms = request.ran_ms.min(DURATION_MS_MAX);
    let token = AttemptToken { index: request.token_index, position: request.token_position };
    validate_name("name", &name)?;
    validate_text("prompt", &request.prompt)?;
    if let Some(Action::SleepMs(ms) | Action::TimeoutMs(ms)) = request.action {
        validate_duration("duration", ms)?;
        // A deadline needs a time that the cluster has confirmed.
        api.leader_time().await?;
    }
    let action = match request.action.ok_or_else(|| invalid_step(&name, "has no action"))? {
        Action::Start(_) => StepAction::Start,
        Action::ValueJson(value) => {
            StepAction::Finish { value: check_value(&name, value)?, ran_ms }
        }
        Action::Error(error) => {
            let error_type =
                truncate_to_bytes(&request.error_type, ERROR_TYPE_BYTES_MAX).to_owned();
            let error = truncate_to_bytes(&error, TEXT_BYTES_MAX - error_type.len()).to_owned();
            StepAction::Fail { error, error_type, ran_ms, retry: request.retry }
        }
        Action::SleepMs(ms) => StepAction::Sleep(ms),
        Action::TimeoutMs(timeout_ms) => {
            StepAction::Wait { timeout_ms, prompt: request.prompt, is_boolean: request.boolean }
        }
        Action::Gather(gather) => {
            check_count("calls", gather.calls.len(), SUBMIT_MANY_ITEMS_MAX)?;
            check_count("bytes of calls", gather.encoded_len(), CALL_VALUE_BYTES_MAX)?;
            let (view, access) = api.read(ApiMethod::WriteStep).await?;
            let now = api.leader_time().await?;
            let parent = find_run(&view, &access, run)?;
            StepAction::Gather(
                if read_step(&view, run, &name)
                    .is_some_and(|step| step.state != StepState::Retrying)
                {
                    // The subtasks exist, so only their number counts. Their tasks may be gone by
                    // now.
                    Gather {
                        subtasks: vec![NewSubtask::default(); gather.calls.len()],
                        ..Gather::default()
                    }
                } else {
                    disk_guard::reject_if_disks_low(&api.leadership)?;
                    let gather = api
                        .compute(move || read_gather(&view, &parent.namespace, &gather.calls, now))
                        .await??;
                    Gather { default_quota: api.disk.backlog_quota(), ..gather }
                },
            )
        }
    };
    let context = RequestContext::without_key(&api.caller);
    let command = Command::Step { run, token, name, action };
    let Reply::Step { step, must_suspend } = context.propose(api, command).await? else {
        return Err(key_reused_error());
    };
    let step = step.map(|step| match step.total {
        1.. if step.state.is_closed() => {
            to_wire::step(step.read_subtasks(&api.replica.view(), run).or_stop(), *step)
        }
        _ => to_wire::step(Vec::new(), *step),
    });
    Ok(v1::WriteStepReply { step, must_suspend })
}

fn read_step(view: &impl View, run: RunId, name: &str) -> Option<Step> {
    read_record(view, &Key::Step(run, name)).or_stop()
}

fn check_value(name: &str, value: String) -> Result<String, Rejection> {
    let problem = match serde_json::from_str::<serde::de::IgnoredAny>(&value) {
        Ok(_) if value.len() <= STEP_VALUE_BYTES_MAX => return Ok(value),
        Ok(_) => format!(
            "its value has {} bytes, at most {STEP_VALUE_BYTES_MAX}; pass the address of large \
             data",
            value.len()
        ),
        Err(error) => format!("its value is not JSON: {error}"),
    };
    Err(invalid_step(name, problem))
}

/// Validates the calls of a gather, and defines the jobs that do not exist yet.
fn read_gather(
    view: &impl View,
    namespace: &str,
    calls: &[v1::NewCall],
    now: Timestamp,
) -> Result<Gather, Rejection> {
    let mut new_jobs = Vec::new();
    let mut tasks = BTreeMap::new();
    let mut read = |wire: &v1::NewCall| {
        if wire.key.is_some() || wire.request_id.is_some() {
            return Err(Rejection::invalid(
                "key",
                "a subtask has no key and no request id, because its step starts it once",
            ));
        }
        let call = read_call(wire, now)?;
        if !tasks.contains_key(&call.job) {
            let task =
                find_job(view, namespace, &call.job).and_then(|id| state::task(view, id).or_stop());
            if task.is_none() && !call.job.contains('.') {
                return Err(Rejection::invalid("job", format!("there is no task {:?}", call.job)));
            } else if task.is_none() {
                NamespaceRules::read(view, namespace)
                    .or_stop()
                    .check(namespace, ActionSummary::Worker)?;
                new_jobs.push(default_definition(view, namespace, &call.job)?);
            }
            tasks.insert(
                call.job.clone(),
                task.map(|task| task.spec).filter(|spec| !spec.action.is_job),
            );
        }
        Ok(NewSubtask {
            params: tasks[&call.job].as_ref().map(|spec| read_params(spec, wire)).transpose()?,
            call,
        })
    };
    let subtasks = calls
        .iter()
        .enumerate()
        .map(|(index, wire)| read(wire).map_err(|error| error.at_index(index)));
    let subtasks = subtasks.collect::<Result<_, _>>()?;
    Ok(Gather { subtasks, new_jobs, ..Gather::default() })
}

/// Reads the arguments of a call as the parameters of a task that is not a job.
fn read_params(spec: &TaskSpec, wire: &v1::NewCall) -> Result<Vec<(String, String)>, Rejection> {
    let has_options = *wire
        != v1::NewCall { job: wire.job.clone(), args: wire.args.clone(), ..Default::default() };
    let values =
        serde_json::from_slice::<BTreeMap<String, Value>>(&wire.args).ok().filter(|_| !has_options);
    let problem = || {
        format!("{} is not a job; expected an object with its parameters, and no options", wire.job)
    };
    let values = values.ok_or_else(|| Rejection::invalid("args", problem()))?.into_iter();
    let params = values
        .map(|(name, value)| {
            (name, value.as_str().map_or_else(|| value.to_string(), str::to_owned))
        })
        .collect::<Vec<_>>();
    validate_trigger_params(&params)?;
    sched_proto::params::check_request(spec, &params).map(|()| params)
}

pub(crate) async fn list(
    api: &CallerApi,
    request: v1::ListStepsRequest,
) -> Result<v1::ListStepsReply, ApiError> {
    let id = from_wire::run_id(request.run)?;
    let (view, access) = api.read(ApiMethod::ListSteps).await?;
    let run = find_run(&view, &access, id)?;
    let read = move || {
        let steps = Step::read_all(&view, &run).or_stop();
        steps.into_iter().map(|step| show_step(&view, step, &run, &access, request.brief)).collect()
    };
    Ok(v1::ListStepsReply { steps: api.compute(read).await? })
}

/// Hides the values of a step that the caller may not see, and shortens the step for people if it
/// `is_brief`.
fn show_step(view: &impl View, step: Step, run: &Run, access: &Access, is_brief: bool) -> v1::Step {
    let mut step = to_wire::step(step.read_subtasks(view, run.id).or_stop(), step);
    if is_brief {
        step.subtasks
            .sort_by_key(|subtask| (subtask.state() != v1::StepState::Failed, subtask.state));
        step.subtasks.truncate(BRIEF_SUBTASKS_MAX);
        if step.state() == v1::StepState::Retrying && run.state.is_terminal() {
            step.set_state(v1::StepState::Failed);
        }
    }
    for value in
        step.subtasks.iter_mut().map(|subtask| &mut subtask.result).chain([&mut step.value_json])
    {
        if !value.is_empty() && !access.rights.can_read_sensitive_values(&run.namespace) {
            redact_text(value);
        } else if is_brief {
            *value = shortened_to(value, ARGUMENT_PREVIEW_BYTES);
        }
    }
    step
}

pub(crate) async fn answer(
    api: &CallerApi,
    mut request: v1::AnswerRequest,
) -> Result<v1::RunReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let name = request.name.clone();
    validate_name("name", &name)?;
    let value = check_value(&name, request.value_json.clone())?;
    let (view, access) = api.read(ApiMethod::Answer).await?;
    if let Some(reply) = context.reply_for_repeated_request(&view, ApiMethod::Answer)? {
        return run_reply(&reply);
    }
    disk_guard::reject_if_disks_low(&api.leadership)?;
    let run = find_answered_run(&view, &access, request)?;
    let mut reply = run_reply(
        &context.propose(api, Command::Answer { run, name: name.clone(), value }).await?,
    )?;
    if read_step(&api.replica.view(), run, &name)
        .is_some_and(|step| step.state == StepState::Answered)
    {
        reply.warnings.push(format!(
            "run {run} has not asked for {name:?} yet; the answer is kept until it does"
        ));
        let waiting = state::read_run(&view, run).or_stop().filter(Run::is_suspended);
        reply.warnings.extend(waiting.map(|run| format!("it still {}", run.reason)));
    }
    Ok(reply)
}

/// Returns the run that an answer names, or the oldest unfinished run of its task, or the oldest
/// unfinished call with its key.
fn find_answered_run(
    view: &impl View,
    access: &Access,
    request: v1::AnswerRequest,
) -> Result<RunId, ApiError> {
    let task = match (request.run, request.task, &request.key) {
        (run, None, None) => return Ok(from_wire::run_id(run)?),
        (None, task, _) => from_wire::task_ref(task)?,
        _ => {
            return Err(Rejection::invalid(
                "run",
                "is given beside a task or key; expected one of them",
            )
            .into());
        }
    };
    let id = resolve_task(view, access, &task)?;
    let (_, status) = task_and_status(view, id)?;
    let run = if let Some(key) = request.key {
        validate_name("key", &key)?;
        calls_with_key(view, id, &key)
            .or_stop()
            .iter()
            .find(|run| !run.state.is_terminal())
            .map(|run| run.id)
    } else {
        status.live.iter().min().map(|number| RunId::new(id, *number))
    };
    let advice = if status.job.is_some() {
        "give the run or the key of an unfinished call"
    } else {
        "start it first"
    };
    Ok(run.ok_or_else(|| {
        Rejection::wrong_state(format!("task {task}"), "without a run for this answer", advice)
    })?)
}
