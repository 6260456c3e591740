//! HTTP routes for the steps of runs.

use sched_core::Rejection;
use sched_document::request::Duration;
use sched_document::{Object, ParseError};
use sched_proto::v1::{self, write_step_request::Action};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::call::call;
use super::jobs::{parse_calls, to_messages};
use super::poll::{AttemptName, Text};
use super::raw_json;
use super::response::json_response;
use super::route::{BodyKind, HandlerResult, ParsedRequest, Route, route};

pub(super) fn routes() -> Vec<Route> {
    let takes_answer = |route: Route| route.body::<Answer>().with_body_kind(BodyKind::Unparsed);
    vec![
        call!(GET "/runs/{run}/steps" ListStepsRequest { run: path_run, brief: query }, "Lists the steps of a run")
            .list("steps", |reply| reply.steps),
        route!(POST "/runs/{run}/steps" [WriteStep] write => v1::WriteStepReply, "Stores or opens a step for an attempt")
            .body::<NewStep>()
            .with_body_kind(BodyKind::Unparsed),
        takes_answer(route!(POST "/runs/{run}/answer" [Answer] answer_run => v1::RunReply, "Answers a wait of a run")),
        takes_answer(route!(POST "/tasks/{task}/answer" [Answer] answer_task => v1::RunReply,
            "Answers a wait of the oldest unfinished run of a task")),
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
    /// Stores this value: any JSON of at most 64 KiB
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
    /// Starts up to 1000 calls as in POST /v1/calls, but without keys, and waits for all of them
    #[schemars(with = "Option<Vec<serde_json::Map<String, Value>>>")]
    calls: Option<IgnoredAny>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Answer {
    /// Name of the wait
    name: String,
    /// The answer: any JSON of at most 64 KiB
    #[serde(rename = "value")]
    #[schemars(with = "Value")]
    _value: IgnoredAny,
    /// For a job: the key of the call that gets the answer
    key: Option<String>,
}

/// Returns the member `value` of a valid object, as it was written.
fn raw_value(json: &[u8]) -> Result<Option<String>, ParseError> {
    let value =
        raw_json::member(json, "value").map(|value| String::from_utf8(value.to_vec())).transpose();
    value.map_err(|error| ParseError {
        field: "value".into(),
        problem: error.to_string(),
        is_malformed: true,
    })
}

async fn write(input: &ParsedRequest) -> HandlerResult {
    let parse = |json: &[u8]| {
        let Object::<NewStep>(step) = raw_json::parse(json)?;
        let calls = step
            .calls
            .and_then(|_| raw_json::member(json, "calls"))
            .map_or(Ok(Vec::new()), parse_calls)?;
        Ok((step, raw_value(json)?, calls))
    };
    let run = Some(input.path_run()?);
    let (step, value, calls) = input.take_body(parse).await?;
    let token = step.attempt.0.token.filter(|_| step.attempt.0.run == run);
    let token = token.ok_or_else(|| Rejection::invalid("attempt", "belongs to another run"))?;
    let calls = to_messages(calls, &input.request_scope())?;
    let actions = [
        value.map(Action::ValueJson),
        step.error.map(|error| Action::Error(error.0)),
        step.sleep.map(|sleep| Action::SleepMs(sleep.ms)),
        step.timeout.map(|timeout| Action::TimeoutMs(timeout.ms)),
        step.calls.map(|_| Action::Gather(v1::NewSubtasks { calls })),
    ];
    if actions.iter().flatten().count() != 1 {
        return Err(Rejection::invalid(
            "body",
            "expected exactly one of value, error, sleep, timeout and calls",
        )
        .into());
    }
    let request = v1::WriteStepRequest {
        run,
        token_index: token.index,
        token_position: token.position,
        name: step.name,
        action: actions.into_iter().flatten().next(),
        ran_ms: step.ran_ms.unwrap_or(0),
        retry: step.retry,
        error_type: step.error_type.unwrap_or_default().0,
        boolean: step.boolean.unwrap_or(false),
        prompt: step.prompt.unwrap_or_default(),
    };
    Ok(json_response(&input.call_grpc(request).await?))
}

async fn answer_run(input: &ParsedRequest) -> HandlerResult {
    answer(input, v1::AnswerRequest { run: Some(input.path_run()?), ..Default::default() }).await
}

async fn answer_task(input: &ParsedRequest) -> HandlerResult {
    answer(input, v1::AnswerRequest { task: Some(input.path_task()), ..Default::default() }).await
}

async fn answer(input: &ParsedRequest, target: v1::AnswerRequest) -> HandlerResult {
    let parse = |json: &[u8]| {
        Ok((raw_json::parse::<Object<Answer>>(json)?.0, raw_value(json)?.unwrap_or_default()))
    };
    let (Answer { name, key, .. }, value_json) = input.take_body(parse).await?;
    Ok(json_response(
        &input.call_grpc(v1::AnswerRequest { name, key, value_json, ..target }).await?,
    ))
}
