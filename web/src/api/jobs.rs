//! HTTP routes for the calls of jobs.
//!
//! A *job* is a task that an application's workers publish for one of their functions. A *call* is
//! one run of it, with arguments. A *sweep* retries, cancels or dismisses all calls of a job that
//! match a filter.

use std::collections::BTreeMap;

use sched_core::{Rejection, RunId};
use sched_document::request::{Duration, RequestScope, Time};
use sched_document::{Object, ParseError};
use sched_proto::convert::to_wire;
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::v1::new_call::{Expiry, Start};
use sched_proto::v1::{self, CallChange};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::plain::plain;
use super::raw_json;
use super::response::json_response;
use super::route::{BodyKind, HandlerResult, NAMESPACE_OF_NAMES, ParsedRequest, Route, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(
            POST "/calls" [Enqueue] enqueue => v1::EnqueueReply,
            "Accepts a list of up to 1000 calls of jobs"
        )
        .with_namespace_parameter(NAMESPACE_OF_NAMES)
        .body::<NewCall>()
        .with_body_kind(BodyKind::UnparsedList { items_max: SUBMIT_MANY_ITEMS_MAX }),
        sweep_route(
            "/tasks/{task}/calls/retry",
            CallChange::Retry,
            "Retries the matching failed calls of a job",
        ),
        sweep_route(
            "/tasks/{task}/calls/cancel",
            CallChange::Cancel,
            "Cancels the matching calls of a job",
        ),
        sweep_route(
            "/tasks/{task}/calls/dismiss",
            CallChange::Dismiss,
            "Dismisses the matching failed calls of a job",
        ),
        plain!(
            POST "/calls/cancel" CancelByIdRequest {
                namespace: namespace,
                external_id: required_body,
                spare_started: body
            },
            "Cancels the calls with an external id; for 24 hours, later calls with it do not start"
        )
        .document(),
        plain!(
            GET "/tasks/{task}/group-keys" ListGroupKeysRequest {
                task: path_task,
                group_key: query,
                limit: query
            },
            "Lists the largest group keys of a job"
        )
        .document(),
        plain!(
            POST "/tasks/{task}/group-keys" UpdateGroupKeyRequest {
                task: path_task,
                group_key: required_body,
                weight: body,
                concurrency: body,
                rate: body,
                paused: body,
                unset: body
            },
            "Pauses or resumes one group key of a job, or changes its weight or its limits"
        )
        .document(),
        plain!(
            DELETE "/runs/{run}" DeleteCallRequest { run: path_run },
            "Deletes a call that has finished, with its arguments and result"
        )
        .document(),
    ]
}

/// Defines a route that applies `change` to all calls of a job that match the query.
fn sweep_route(path: &'static str, change: CallChange, summary: &'static str) -> Route {
    plain!(
        POST path ChangeCallsRequest {
            task: path_task,
            filter.key: query,
            filter.error: query,
            filter.cause: query,
            filter.group_key: query,
            from: query
        },
        summary
    )
    .request(move |_| Ok(v1::ChangeCallsRequest { change: change.into(), ..Default::default() }))
    .document()
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct NewCall {
    /// Name of the job: its application, a dot, and its function, as in shop.send
    job: String,
    /// The arguments: any JSON of at most 1 MiB; the worker gets the same bytes
    #[serde(rename = "args")]
    #[schemars(with = "Option<serde_json::Value>")]
    _args: Option<IgnoredAny>,
    /// The bytes of `args`.
    #[serde(skip)]
    raw_args: Vec<u8>,
    /// The call is due after this time
    delay: Option<Duration>,
    /// The call is due at this instant
    at: Option<Time>,
    /// The call fails unless it has started by this instant, or within this length of time from now
    expires: Option<String>,
    /// Of the job's calls with the same key, at most one runs and one waits
    key: Option<String>,
    /// What happens to a waiting call with the same key; keep by default. With join, a call that
    /// has started is kept too. With reuse, so is a call that has finished or failed, until it is
    /// deleted or dismissed
    if_exists: Option<IfExists>,
    /// Longest time by which replacements can postpone a call; ten times `delay` by default
    max_wait: Option<Duration>,
    /// Whose work the call is, such as the id of a customer; the group keys of a job take turns
    group_key: Option<String>,
    /// Replaces the job's priority
    #[schemars(range(min = -100, max = 100))]
    priority: Option<i32>,
    /// Replaces the job's queue
    queue: Option<String>,
    /// Replaces the job's number of tries
    tries: Option<u32>,
    /// An idempotency key for this call alone
    request_id: Option<String>,
    /// The caller's own id for the call, by which it can be listed and cancelled; it need not be
    /// unique
    external_id: Option<String>,
    /// Values that the worker gets beside the arguments, such as a tenant; at most 4 KiB
    headers: Option<BTreeMap<String, String>>,
    /// The running run whose work this call continues, such as 42:3; the quota then treats the call
    /// as accepted work
    continues: Option<String>,
}

#[derive(PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum IfExists {
    Keep,
    Replace,
    Join,
    Reuse,
}

async fn enqueue(input: &ParsedRequest) -> HandlerResult {
    let new_calls = input.take_body(parse_calls).await?;
    let calls = to_messages(new_calls, &input.request_scope())?;

    let namespace = input.namespace().to_owned();
    let request_key = input.key.to_request_key(&namespace);
    let request = v1::EnqueueRequest { request: Some(request_key), namespace, calls };
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&reply))
}

/// Converts calls to their gRPC form. A rejection names the index of the invalid call.
pub(super) fn to_messages(
    calls: Vec<NewCall>,
    scope: &RequestScope<'_>,
) -> Result<Vec<v1::NewCall>, Rejection> {
    calls
        .into_iter()
        .enumerate()
        .map(|(index, call)| call.into_message(scope).map_err(|error| error.at_index(index)))
        .collect()
}

/// Parses a list of calls. serde skips each call's `args`, and their bytes are then copied from the
/// JSON text, so that the worker gets exactly what the caller sent.
pub(super) fn parse_calls(json: &[u8]) -> Result<Vec<NewCall>, ParseError> {
    // Count the calls first, because a parsed call can take far more memory than its text.
    let raw_calls: Vec<_> = raw_json::elements(json).take(SUBMIT_MANY_ITEMS_MAX + 1).collect();
    if raw_calls.len() > SUBMIT_MANY_ITEMS_MAX {
        let message = format!("expected at most {SUBMIT_MANY_ITEMS_MAX} calls");
        return Err(ParseError { field: String::new(), problem: message, is_malformed: false });
    }

    let calls: Vec<Object<NewCall>> = raw_json::parse(json)?;
    let calls_with_args = calls.into_iter().zip(raw_calls).map(|(Object(call), raw_call)| {
        let raw_args = raw_json::member(raw_call, "args").unwrap_or_default().to_vec();
        NewCall { raw_args, ..call }
    });
    Ok(calls_with_args.collect())
}

impl NewCall {
    /// Converts the call to its gRPC form. Fails if a time is invalid, or if the call has both
    /// `delay` and `at`.
    fn into_message(self, scope: &RequestScope<'_>) -> Result<v1::NewCall, Rejection> {
        let at_ms = Time::optional_unix_ms(&self.at, "at", scope)?;
        let start = match (self.delay, at_ms) {
            (None, None) => None,
            (Some(delay), None) => Some(Start::DelayMs(delay.ms)),
            (None, Some(at_ms)) => Some(Start::AtUnixMs(at_ms)),
            (Some(_), Some(_)) => {
                let message = "is given beside `delay`; expected one of them";
                return Err(Rejection::invalid("at", message));
            }
        };
        let expiry = self.expires.map(|text| parse_expiry(text, scope)).transpose()?;
        let continues = self.continues.map(|text| text.parse::<RunId>()).transpose();
        let continues =
            continues.map_err(|error| Rejection::invalid("continues", error.to_string()))?;

        Ok(v1::NewCall {
            job: self.job,
            args: self.raw_args.into(),
            start,
            expiry,
            key: self.key,
            replace: self.if_exists == Some(IfExists::Replace),
            join: self.if_exists == Some(IfExists::Join),
            reuse: self.if_exists == Some(IfExists::Reuse),
            max_wait_ms: self.max_wait.map(|wait| wait.ms),
            group_key: self.group_key,
            priority: self.priority,
            queue: self.queue,
            tries: self.tries,
            request_id: self.request_id,
            external_id: self.external_id,
            headers: self.headers.unwrap_or_default(),
            continues: continues.map(to_wire::run_id),
        })
    }
}

/// Parses `expires`, which is either a length of time or an instant.
fn parse_expiry(text: String, scope: &RequestScope<'_>) -> Result<Expiry, Rejection> {
    match text.parse() {
        Ok(Duration { ms }) => Ok(Expiry::ExpiresInMs(ms)),
        Err(_) => Time::from(text).unix_ms("expires", scope).map(Expiry::ExpiresAtUnixMs),
    }
}
