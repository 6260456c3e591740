//! Handles `WriteStep`, `ListSteps` and `Answer`.
//!
//! A [step](sched_core::run::steps) is a named value of a run that is written once, so that a later
//! attempt of the run finds it. It can be the result of some work, a sleep, a wait for an *answer*
//! from outside the run, or a *gather*. A gather starts other runs, its *subtasks*, and waits for
//! their results.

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
use sched_core::task::validate::{
    validate_duration, validate_name, validate_text, validate_trigger_params,
};
use sched_core::task::{Policy, TaskSpec};
use sched_core::text::{shortened_to, truncate_to_bytes};
use sched_core::{AttemptToken, Command, Rejection, Reply, RunId, Timestamp};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::{SUBMIT_MANY_ITEMS_MAX, check_count};
use sched_proto::redact::redact_text;
use sched_proto::v1;
use sched_proto::v1::write_step_request::Action;
use serde_json::Value;

use super::enqueue::{default_definition, find_job, read_call};
use crate::api::CallerApi;
use crate::api::idempotency::RequestContext;
use crate::api::reads::{find_run, resolve_task, task_and_status};
use crate::api::tasks::changes::{key_reused_error, run_reply};
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;

/// Number of subtasks that a brief list shows of each step.
const BRIEF_SUBTASKS_MAX: usize = 20;

/// Applies an attempt's action to a step of its run, and returns the step as it is stored.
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
        Action::Gather(subtasks) => {
            StepAction::Gather(prepare_gather(api, run, &name, subtasks).await?)
        }
    };

    // A new leader's time is confirmed within a moment, so wait for that. If it is not, `apply`
    // makes the attempt give up its slot. An error would be repeated in that slot.
    if action.needs_confirmed_time() {
        let _ = api.leader_time().await;
    }

    let context = RequestContext::without_key(&api.caller);
    let command = Command::Step { run, token, name, action };
    let Reply::Step { step, must_suspend, needs_room } = context.propose(api, command).await?
    else {
        return Err(key_reused_error());
    };

    let step = step.map(|step| {
        let subtasks = if step.total > 0 && step.state.is_closed() {
            step.read_subtasks(&api.replica.view(), run).or_stop()
        } else {
            Vec::new()
        };
        to_wire::step(subtasks, *step)
    });
    Ok(v1::WriteStepReply { step, must_suspend, needs_room })
}

/// Returns the gather that the step `name` of a run requests. Its calls are validated only if the
/// step has yet to start them.
async fn prepare_gather(
    api: &CallerApi,
    run: RunId,
    name: &str,
    requested: v1::NewSubtasks,
) -> Result<Gather, ApiError> {
    check_count("calls", requested.calls.len(), SUBMIT_MANY_ITEMS_MAX)?;
    check_count("bytes of calls", requested.encoded_len(), CALL_VALUE_BYTES_MAX)?;

    let (view, access) = api.read(ApiMethod::WriteStep).await?;
    // `apply` stores times that are computed from this one only if it is confirmed.
    let now = api.clock.now();
    let parent = find_run(&view, &access, run)?;

    if read_step(&view, run, name).is_some_and(|step| step.state != StepState::Retrying) {
        // The subtasks exist, so only their number counts. Their tasks may be gone by now.
        let subtasks = vec![NewSubtask::default(); requested.calls.len()];
        return Ok(Gather { subtasks, ..Gather::default() });
    }

    let read = move || read_gather(&view, &parent.namespace, &requested.calls, now);
    Ok(api.compute(read).await??)
}

fn read_step(view: &impl View, run: RunId, name: &str) -> Option<Step> {
    read_record(view, &Key::Step(run, name)).or_stop()
}

/// Returns the value of the step `name` unchanged, if it is JSON and not too large.
fn check_value(name: &str, value: String) -> Result<String, Rejection> {
    let message = match serde_json::from_str::<serde::de::IgnoredAny>(&value) {
        Ok(_) if value.len() <= STEP_VALUE_BYTES_MAX => return Ok(value),
        Ok(_) => format!(
            "its value has {} bytes, at most {STEP_VALUE_BYTES_MAX}; pass the address of large \
             data",
            value.len()
        ),
        Err(error) => format!("its value is not JSON: {error}"),
    };
    Err(invalid_step(name, message))
}

/// Validates the calls of a gather, and defines the jobs that do not exist yet.
fn read_gather(
    view: &impl View,
    namespace: &str,
    calls: &[v1::NewCall],
    now: Timestamp,
) -> Result<Gather, Rejection> {
    let mut reader =
        SubtaskReader { view, namespace, now, tasks: BTreeMap::new(), new_jobs: Vec::new() };

    let mut subtasks = Vec::new();
    for (index, wire) in calls.iter().enumerate() {
        let subtask = reader.read(wire).map_err(|error| error.at_index(index))?;
        subtasks.push(subtask);
    }

    Ok(Gather { subtasks, new_jobs: reader.new_jobs })
}

/// Converts the calls of one gather to subtasks. It looks up each name only once.
struct SubtaskReader<'a, V> {
    view: &'a V,
    namespace: &'a str,
    now: Timestamp,
    /// The names seen so far, each with its task's definition, or with `None` if it names a job.
    tasks: BTreeMap<String, Option<TaskSpec>>,
    /// Default definitions of the jobs that do not exist yet.
    new_jobs: Vec<(TaskSpec, Policy)>,
}

impl<V: View> SubtaskReader<'_, V> {
    /// Validates one call, and returns its subtask.
    fn read(&mut self, wire: &v1::NewCall) -> Result<NewSubtask, Rejection> {
        if wire.key.is_some() || wire.request_id.is_some() {
            let message = "a subtask has no key and no request id, because its step starts it once";
            return Err(Rejection::invalid("key", message));
        }
        let call = read_call(wire, self.now)?;

        if !self.tasks.contains_key(&call.job) {
            let spec = self.find_task_or_define_job(&call.job)?;
            self.tasks.insert(call.job.clone(), spec);
        }

        let params = match &self.tasks[&call.job] {
            Some(spec) => Some(read_params(spec, wire)?),
            None => None,
        };
        Ok(NewSubtask { call, params })
    }

    /// Returns the definition of the task with this name, or `None` if the name is that of a job. A
    /// job that does not exist yet is added to `new_jobs`.
    fn find_task_or_define_job(&mut self, name: &str) -> Result<Option<TaskSpec>, Rejection> {
        if let Some(id) = find_job(self.view, self.namespace, name)
            && let Some(task) = state::task(self.view, id).or_stop()
        {
            return Ok(if task.spec.action.is_job { None } else { Some(task.spec) });
        }
        if !name.contains('.') {
            return Err(Rejection::invalid("job", format!("there is no task {name:?}")));
        }

        let rules = NamespaceRules::read(self.view, self.namespace).or_stop();
        rules.check(self.namespace, ActionSummary::Worker)?;
        self.new_jobs.push(default_definition(self.view, self.namespace, name)?);
        Ok(None)
    }
}

/// Reads the arguments of a call as the parameters of a task that is not a job.
fn read_params(spec: &TaskSpec, wire: &v1::NewCall) -> Result<Vec<(String, String)>, Rejection> {
    let without_options =
        v1::NewCall { job: wire.job.clone(), args: wire.args.clone(), ..Default::default() };
    let values = match serde_json::from_slice::<BTreeMap<String, Value>>(&wire.args) {
        Ok(values) if *wire == without_options => values,
        _ => {
            let message = format!(
                "{} is not a job; expected an object with its parameters, and no options",
                wire.job
            );
            return Err(Rejection::invalid("args", message));
        }
    };

    let params: Vec<_> = values
        .into_iter()
        .map(|(name, value)| match value {
            Value::String(text) => (name, text),
            other => (name, other.to_string()),
        })
        .collect();

    validate_trigger_params(&params)?;
    sched_proto::params::check_request(spec, &params)?;
    Ok(params)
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

/// Converts a step to wire form, and hides the values that the caller may not see. A brief step is
/// shortened for people, and lists failed subtasks first.
fn show_step(view: &impl View, step: Step, run: &Run, access: &Access, is_brief: bool) -> v1::Step {
    let subtasks = step.read_subtasks(view, run.id).or_stop();
    let mut step = to_wire::step(subtasks, step);

    if is_brief {
        step.subtasks
            .sort_by_key(|subtask| (subtask.state() != v1::StepState::Failed, subtask.state));
        step.subtasks.truncate(BRIEF_SUBTASKS_MAX);
        if step.state() == v1::StepState::Retrying && run.state.is_terminal() {
            step.set_state(v1::StepState::Failed);
        }
    }

    let results = step.subtasks.iter_mut().map(|subtask| &mut subtask.result);
    for value in results.chain([&mut step.value_json]) {
        if !value.is_empty() && !access.rights.can_read_sensitive_values(&run.namespace) {
            redact_text(value);
        } else if is_brief {
            *value = shortened_to(value, ARGUMENT_PREVIEW_BYTES);
        }
    }

    step
}

/// Stores an answer for a step of a run. Warns if the run has not asked for it yet.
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

    let run = find_answered_run(&view, &access, request)?;
    let command = Command::Answer { run, name: name.clone(), value };
    let mut reply = run_reply(&context.propose(api, command).await?)?;

    let is_early = read_step(&api.replica.view(), run, &name)
        .is_some_and(|step| step.state == StepState::Answered);
    if is_early {
        reply.warnings.push(format!(
            "run {run} has not asked for {name:?} yet; the answer is kept until it does"
        ));
        if let Some(suspended) = state::read_run(&view, run).or_stop().filter(Run::is_suspended) {
            reply.warnings.push(format!("it still {}", suspended.reason));
        }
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
            let message = "is given beside a task or key; expected one of them";
            return Err(Rejection::invalid("run", message).into());
        }
    };
    let id = resolve_task(view, access, &task)?;
    let (_, status) = task_and_status(view, id)?;

    let run = if let Some(key) = request.key {
        validate_name("key", &key)?;
        let calls = calls_with_key(view, id, &key).or_stop();
        calls.iter().find(|run| !run.state.is_terminal()).map(|run| run.id)
    } else {
        status.live.iter().min().map(|number| RunId::new(id, *number))
    };
    if let Some(run) = run {
        return Ok(run);
    }

    let advice = if status.job.is_some() {
        "give the run or the key of an unfinished call"
    } else {
        "start it first"
    };
    let subject = format!("task {task}");
    Err(Rejection::wrong_state(subject, "without a run for this answer", advice).into())
}
