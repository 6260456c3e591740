//! HTTP routes for the steps of runs.
//!
//! A *step* is a named part of a run's work whose outcome is stored, so that a later attempt need
//! not repeat it. An attempt either *stores* a step, with the value or error of its own code, or
//! *opens* one that ends later: a sleep, a wait for an *answer* from outside, or a list of calls to
//! wait for.
//!
//! Values are passed on as they were written. So serde skips the members `value` and `calls`, and
//! [`raw_json`] takes them from the body.

use std::collections::BTreeMap;

use sched_core::Rejection;
use sched_core::ids::TaskRef;
use sched_document::request::Duration;
use sched_document::{Object, ParseError};
use sched_proto::limits::FINISH_STEPS_MAX;
use sched_proto::v1::{self, write_step_request::Action};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::jobs::{NewCall, parse_calls, to_messages};
use super::key::IdempotencyKey;
use super::plain::plain;
use super::poll::{AttemptName, Text};
use super::raw_json;
use super::response::json_response;
use super::route::{BodyKind, HandlerResult, ParsedRequest, Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        plain!(
            GET "/runs/{run}/steps" ListStepsRequest { run: path_run, brief: query },
            "Lists the steps of a run"
        )
        .list("steps", |reply| reply.steps),
        route!(
            POST "/runs/{run}/steps" [WriteStep] write => v1::WriteStepReply,
            "Stores or opens a step for an attempt"
        )
        .body::<NewStep>()
        .with_body_kind(BodyKind::Unparsed),
        route!(
            POST "/steps" [FinishSteps] finish => v1::FinishStepsReply,
            "Stores the values of up to 100 steps of any attempts at once"
        )
        .body::<FinishedStep>()
        .with_body_kind(BodyKind::UnparsedList { items_max: FINISH_STEPS_MAX }),
        route!(
            POST "/runs/{run}/answer" [Answer] answer_run => v1::RunReply,
            "Answers a wait of a run"
        )
        .body::<Answer>()
        .with_body_kind(BodyKind::Unparsed),
        route!(
            POST "/tasks/{task}/answer" [Answer] answer_task => v1::RunReply,
            "Answers a wait of the oldest unfinished run of a task"
        )
        .body::<Answer>()
        .with_body_kind(BodyKind::Unparsed),
        route!(
            POST "/runs/{run}/wake" [Answer] wake => v1::RunReply,
            "Ends a sleep of a run before its time"
        )
        .body::<Wake>()
        .with_body_kind(BodyKind::Unparsed),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewStep {
    /// The running attempt, as received in the `start` list
    #[schemars(with = "String")]
    attempt: AttemptName,
    /// Name of the step
    name: String,
    /// Stores this value: any JSON of at most 1 MiB
    #[serde(rename = "value")]
    #[schemars(with = "Option<Value>")]
    _value: Option<IgnoredAny>,
    /// Reports this failure
    error: Option<Text>,
    /// With `error`: the error's type, such as `TimeoutError`; at most 100 bytes are kept
    error_type: Option<Text>,
    /// With `error`: whether a later attempt repeats the step; by default, it does if the run has a
    /// try left
    retry: Option<bool>,
    /// With `value` or `error`: how long the step has run
    ran_ms: Option<u64>,
    /// Sleeps for this time
    sleep: Option<Duration>,
    /// Waits at most this long for an answer
    timeout: Option<Duration>,
    /// With `timeout`: a question for people, which opens a problem
    prompt: Option<String>,
    /// With `timeout`: refuses all answers but true and false
    boolean: Option<bool>,
    /// With `timeout`: the names of the answers that the wait takes, each with a JSON Schema or
    /// null; by default, any answer with the name of the step
    answers: Option<BTreeMap<String, Value>>,
    /// With `timeout`: the `answer_number` of an answer that the job cannot read; the wait drops
    /// it and goes on, unless the run has a later step
    unfit_answer: Option<u64>,
    /// With `unfit_answer`: what is wrong with it
    unfit_reason: Option<Text>,
    /// Stores nothing, and only checks that the attempt is still the current one
    check: Option<bool>,
    /// Starts up to 1000 calls as in POST /v1/calls, but without keys, and waits for all of them
    #[schemars(with = "Option<Vec<serde_json::Map<String, Value>>>")]
    calls: Option<IgnoredAny>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct FinishedStep {
    /// The running attempt, as received in the `start` list
    #[schemars(with = "String")]
    attempt: AttemptName,
    /// Name of the step
    name: String,
    /// Its value: any JSON of at most 1 MiB
    #[serde(rename = "value")]
    #[schemars(with = "Value")]
    _value: IgnoredAny,
    /// How long the step has run
    ran_ms: Option<u64>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Answer {
    /// Name of the answer
    name: String,
    /// The answer: any JSON of at most 1 MiB
    #[serde(rename = "value")]
    #[schemars(with = "Value")]
    _value: IgnoredAny,
    /// For a job: the key of the call that gets the answer, which need not exist yet
    key: Option<String>,
    /// For a job: an idempotency key in its namespace, as that of a call
    request_id: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Wake {
    /// Name of the sleep
    name: String,
}

/// The body of a request that writes a step, with the members that [`NewStep`] skips.
struct StepBody {
    step: NewStep,
    /// The member `value`, as it was written.
    value_json: Option<String>,
    calls: Vec<NewCall>,
}

fn parse_step(json: &[u8]) -> Result<StepBody, ParseError> {
    let Object::<NewStep>(step) = raw_json::parse(json)?;
    let calls = if step.calls.is_some()
        && let Some(raw_calls) = raw_json::member(json, "calls")
    {
        parse_calls(raw_calls)?
    } else {
        Vec::new()
    };
    let value_json = raw_value(json)?;
    Ok(StepBody { step, value_json, calls })
}

/// Parses an answer, and also returns its member `value` as it was written.
fn parse_answer(json: &[u8]) -> Result<(Answer, String), ParseError> {
    let Object::<Answer>(answer) = raw_json::parse(json)?;
    let value_json = raw_value(json)?.unwrap_or_default();
    Ok((answer, value_json))
}

/// Returns the member `value` of a valid object, as it was written.
fn raw_value(json: &[u8]) -> Result<Option<String>, ParseError> {
    let Some(bytes) = raw_json::member(json, "value") else {
        return Ok(None);
    };
    let text = String::from_utf8(bytes.to_vec()).map_err(|error| ParseError {
        field: "value".into(),
        problem: error.to_string(),
        is_malformed: true,
    })?;
    Ok(Some(text))
}

/// Stores or opens a step for an attempt of the run that the path names.
async fn write(input: &ParsedRequest) -> HandlerResult {
    let run = Some(input.path_run()?);
    let StepBody { step, value_json, calls } = input.take_body(parse_step).await?;

    let AttemptName(attempt) = step.attempt;
    // The attempt token tells the cluster which attempt of the run writes the step.
    let token = match attempt.token {
        Some(token) if attempt.run == run => token,
        _ => return Err(Rejection::invalid("attempt", "belongs to another run").into()),
    };

    let calls = to_messages(calls, &input.request_scope())?;
    let actions = [
        value_json.map(Action::ValueJson),
        step.error.map(|Text(error)| Action::Error(error)),
        step.sleep.map(|sleep| Action::SleepMs(sleep.ms)),
        step.timeout.map(|timeout| Action::TimeoutMs(timeout.ms)),
        step.calls.map(|_| Action::Gather(v1::NewSubtasks { calls })),
        step.check.map(Action::Check),
    ];
    if actions.iter().flatten().count() != 1 {
        let message = "expected exactly one of value, error, sleep, timeout, calls and check";
        return Err(Rejection::invalid("body", message).into());
    }
    let action = actions.into_iter().flatten().next();

    let request = v1::WriteStepRequest {
        run,
        token_index: token.index,
        token_position: token.position,
        name: step.name,
        action,
        ran_ms: step.ran_ms.unwrap_or(0),
        retry: step.retry,
        error_type: step.error_type.unwrap_or_default().0,
        boolean: step.boolean.unwrap_or(false),
        prompt: step.prompt.unwrap_or_default(),
        answers: step.answers.into_iter().flatten().map(expected_answer).collect(),
        unfit_answer: step.unfit_answer,
        unfit_reason: step.unfit_reason.unwrap_or_default().0,
    };
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&reply))
}

async fn finish(input: &ParsedRequest) -> HandlerResult {
    let steps = input.take_body(parse_finished_steps).await?;
    let reply = input.call_grpc(v1::FinishStepsRequest { steps }).await?;
    Ok(json_response(&reply))
}

fn parse_finished_steps(json: &[u8]) -> Result<Vec<v1::WriteStepRequest>, ParseError> {
    let steps: Vec<Object<FinishedStep>> = raw_json::parse(json)?;

    let mut requests = Vec::with_capacity(steps.len());
    for (Object(step), raw_step) in steps.into_iter().zip(raw_json::elements(json)) {
        let AttemptName(attempt) = step.attempt;
        let token = attempt.token.unwrap_or_default();
        requests.push(v1::WriteStepRequest {
            run: attempt.run,
            token_index: token.index,
            token_position: token.position,
            name: step.name,
            action: raw_value(raw_step)?.map(Action::ValueJson),
            ran_ms: step.ran_ms.unwrap_or(0),
            ..Default::default()
        });
    }
    Ok(requests)
}

fn expected_answer((name, schema): (String, Value)) -> v1::ExpectedAnswer {
    let schema_json = if schema.is_null() { String::new() } else { schema.to_string() };
    v1::ExpectedAnswer { name, schema_json }
}

async fn wake(input: &ParsedRequest) -> HandlerResult {
    let run = Some(input.path_run()?);
    let Object(Wake { name }) = input.take_body(raw_json::parse).await?;

    let request = v1::AnswerRequest { run, name, ends_sleep: true, ..Default::default() };
    Ok(json_response(&input.call_grpc(request).await?))
}

async fn answer_run(input: &ParsedRequest) -> HandlerResult {
    let target = v1::AnswerRequest { run: Some(input.path_run()?), ..Default::default() };
    answer(input, target).await
}

async fn answer_task(input: &ParsedRequest) -> HandlerResult {
    let target = v1::AnswerRequest { task: Some(input.path_task()), ..Default::default() };
    answer(input, target).await
}

/// Sends the answer in the body to the run or task that `target` names.
async fn answer(input: &ParsedRequest, target: v1::AnswerRequest) -> HandlerResult {
    let (Answer { name, key, request_id, .. }, value_json) = input.take_body(parse_answer).await?;

    let namespace = match input.task_ref_from_path() {
        TaskRef::Name { namespace, .. } if target.task.is_some() => namespace,
        _ => String::new(),
    };
    let request = request_id.map(|id| IdempotencyKey::Given(id).to_request_key(&namespace));

    let request = v1::AnswerRequest { request, name, key, value_json, ..target };
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&reply))
}
