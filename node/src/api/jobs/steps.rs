//! Handles `WriteStep`, `FinishSteps` and `ListSteps`.
//!
//! A [step](sched_core::run::steps) is a named value of a run that is written once, so that a later
//! attempt of the run finds it. It can be the result of some work, a sleep, a wait for an *answer*
//! from outside the run, or a *gather*. A gather starts other runs, its *subtasks*, and waits for
//! their results.

use std::collections::BTreeMap;

use prost::Message;
use sched_core::access::{Access, ActionSummary, NamespaceRules};
use sched_core::api_method::ApiMethod;
use sched_core::limits::{
    ANSWER_SCHEMA_BYTES_MAX, ARGUMENT_PREVIEW_BYTES, CALL_VALUE_BYTES_MAX, DURATION_MS_MAX,
    ERROR_TYPE_BYTES_MAX, GATHER_BYTES_MAX, TEXT_BYTES_MAX, WAIT_NAMES_MAX,
};
use sched_core::run::answers::{Answer, ExpectedAnswer};
use sched_core::run::steps::{Gather, NewSubtask, Step, StepAction, StepState, Wait, invalid_step};
use sched_core::run::{Run, RunState};
use sched_core::tables::{Key, View, read_record};
use sched_core::task::validate::{
    validate_duration, validate_name, validate_text, validate_trigger_params,
};
use sched_core::task::{Policy, TaskSpec};
use sched_core::text::{shortened_to, truncate_to_bytes};
use sched_core::{AttemptToken, Command, Rejection, Reply, RunId, Timestamp};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::{FINISH_STEPS_MAX, SUBMIT_MANY_ITEMS_MAX, check_count};
use sched_proto::redact::redact_text;
use sched_proto::v1;
use sched_proto::v1::write_step_request::Action;
use serde_json::Value;

use super::enqueue::{default_definition, find_job, read_call};
use crate::api::CallerApi;
use crate::api::idempotency::RequestContext;
use crate::api::reads::find_run;
use crate::api::tasks::changes::key_reused_error;
use crate::auth::origin;
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;

/// Number of subtasks that a brief list shows of each step.
const BRIEF_SUBTASKS_MAX: usize = 20;

/// Applies an attempt's action to a step of its run, and returns the step as it is stored.
pub(crate) async fn write(
    api: &CallerApi,
    mut request: v1::WriteStepRequest,
) -> Result<v1::WriteStepReply, ApiError> {
    let run = from_wire::run_id(request.run)?;
    let name = std::mem::take(&mut request.name);
    let ran_ms = request.ran_ms.min(DURATION_MS_MAX);
    let token = AttemptToken { index: request.token_index, position: request.token_position };

    validate_name("name", &name)?;
    validate_text("prompt", &request.prompt)?;
    if let Some(Action::SleepMs(ms) | Action::TimeoutMs(ms)) = request.action {
        validate_duration("duration", ms)?;
    }

    let action = match request.action.take().ok_or_else(|| invalid_step(&name, "has no action"))? {
        Action::Check(_) => return check_attempt(api, run, token).await,
        Action::Start(_) => StepAction::Start,
        Action::ValueJson(value) => {
            StepAction::Finish { value: check_value(&name, value)?, ran_ms }
        }
        Action::PatchAfter(reached_steps) => {
            let is_new = count_steps(api, run).await? <= reached_steps;
            StepAction::Finish { value: is_new.to_string(), ran_ms }
        }
        Action::Error(error) => {
            let error_type =
                truncate_to_bytes(&request.error_type, ERROR_TYPE_BYTES_MAX).to_owned();
            let error = truncate_to_bytes(&error, TEXT_BYTES_MAX - error_type.len()).to_owned();
            StepAction::Fail { error, error_type, ran_ms, retry: request.retry }
        }
        Action::SleepMs(ms) => StepAction::Sleep(ms),
        Action::TimeoutMs(timeout_ms) => StepAction::Wait(read_wait(&name, timeout_ms, request)?),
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

/// Stores the values of several steps. They share an entry, and so its syncs and messages.
///
/// The reply tells only the ordinary outcome. A step changes nothing when it is repeated, so a
/// worker learns any other outcome from [`write`].
pub(crate) async fn finish(
    api: &CallerApi,
    request: v1::FinishStepsRequest,
) -> Result<v1::FinishStepsReply, ApiError> {
    check_count("steps", request.steps.len(), FINISH_STEPS_MAX)?;

    let context = RequestContext::without_key(&api.caller);
    let mut items = Vec::with_capacity(request.steps.len());
    let mut values = Vec::with_capacity(request.steps.len());
    for (index, step) in request.steps.into_iter().enumerate() {
        let (command, value) = read_finished_step(step).map_err(|error| error.at_index(index))?;
        items.push(context.to_proposal_item(command));
        values.push(value);
    }

    let mut stored = Vec::with_capacity(values.len());
    for (reply, value) in api.propose(origin::current(), items).await.into_iter().zip(values) {
        stored.push(match reply {
            Ok(Reply::Step { step: Some(step), needs_room: false, .. }) => {
                step.state == StepState::Finished && step.value == value
            }
            _ => false,
        });
    }
    Ok(v1::FinishStepsReply { stored })
}

/// Returns the command that stores a step's value, and that value.
fn read_finished_step(step: v1::WriteStepRequest) -> Result<(Command, String), Rejection> {
    let run = from_wire::run_id(step.run)?;
    let token = AttemptToken { index: step.token_index, position: step.token_position };
    validate_name("name", &step.name)?;

    let Some(Action::ValueJson(value)) = step.action else {
        return Err(invalid_step(&step.name, "has no value"));
    };
    let value = check_value(&step.name, value)?;

    let ran_ms = step.ran_ms.min(DURATION_MS_MAX);
    let action = StepAction::Finish { value: value.clone(), ran_ms };
    Ok((Command::Step { run, token, name: step.name, action }, value))
}

/// Rejects an attempt that is no longer the current one of its run.
async fn check_attempt(
    api: &CallerApi,
    id: RunId,
    token: AttemptToken,
) -> Result<v1::WriteStepReply, ApiError> {
    let (view, access) = api.read(ApiMethod::WriteStep).await?;
    let run = find_run(&view, &access, id)?;

    let is_current =
        matches!(run.state, RunState::Running { token: current, .. } if current == token);
    if !is_current || run.stopping.is_some() {
        return Err(Rejection::StaleAttempt { run: id, token }.into());
    }
    Ok(v1::WriteStepReply::default())
}

/// Returns the number of steps that the attempts of a run have reached.
async fn count_steps(api: &CallerApi, id: RunId) -> Result<u32, ApiError> {
    let (view, access) = api.read(ApiMethod::WriteStep).await?;
    let run = find_run(&view, &access, id)?;
    Ok(run.steps.map_or(0, |steps| steps.count))
}

/// Validates the wait that the step `name` requests.
fn read_wait(
    name: &str,
    timeout_ms: u64,
    request: v1::WriteStepRequest,
) -> Result<Wait, Rejection> {
    check_count("answers", request.answers.len(), WAIT_NAMES_MAX)?;
    let schema_bytes = request.answers.iter().map(|answer| answer.schema_json.len()).sum();
    check_count("bytes of schemas", schema_bytes, ANSWER_SCHEMA_BYTES_MAX)?;

    let mut expected = Vec::new();
    for v1::ExpectedAnswer { name: answer_name, schema_json: schema } in request.answers {
        validate_name("answers", &answer_name)?;
        if !schema.is_empty() && serde_json::from_str::<Value>(&schema).is_err() {
            return Err(invalid_step(name, format!("the schema of {answer_name:?} is not JSON")));
        }
        expected.push(ExpectedAnswer { name: answer_name, schema });
    }

    let reason = truncate_to_bytes(&request.unfit_reason, TEXT_BYTES_MAX).to_owned();
    let unfit = request.unfit_answer.map(|number| (number, reason));
    Ok(Wait { timeout_ms, prompt: request.prompt, is_boolean: request.boolean, expected, unfit })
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
    check_count("bytes of calls", requested.encoded_len(), GATHER_BYTES_MAX)?;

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
pub(super) fn check_value(name: &str, value: String) -> Result<String, Rejection> {
    let message = match serde_json::from_str::<serde::de::IgnoredAny>(&value) {
        Ok(_) if value.len() <= CALL_VALUE_BYTES_MAX => return Ok(value),
        Ok(_) => format!(
            "its value has {} bytes, at most {CALL_VALUE_BYTES_MAX}; pass the address of large \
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
        let steps = steps.into_iter().map(|step| {
            let subtasks = step.read_subtasks(&view, run.id).or_stop();
            to_wire::step(subtasks, step)
        });
        let answers = Answer::read_unread(&view, &run).or_stop();

        let all = steps.chain(answers.into_iter().map(to_wire::unread_answer));
        all.map(|step| show_step(step, &run, &access, request.brief)).collect()
    };
    Ok(v1::ListStepsReply { steps: api.compute(read).await? })
}

/// Hides the values of a step that the caller may not see. A brief step is
/// shortened for people, and lists failed subtasks first.
fn show_step(mut step: v1::Step, run: &Run, access: &Access, is_brief: bool) -> v1::Step {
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
