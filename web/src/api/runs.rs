//! HTTP routes for runs.

use axum::body::Bytes;
use sched_document::request::{ListRuns, ResolveLostRun};
use sched_proto::v1::wait_request::Subject;
use sched_proto::v1::{self, explain_request};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::plain::{PlainRoute, plain};
use super::raw_json;
use super::response::{Page, encoded_json_response};
use super::route::{
    HandlerResult, INLINE_STRUCT_BYTES_MAX, NAMESPACE_OF_TASKS, ParsedRequest, Route, route,
};
use super::wait::WaitQuery;
use crate::error::HttpError;

pub(super) fn routes() -> Vec<Route> {
    vec![
        plain!(GET "/tasks/{task}/runs" ListRunsRequest, "Lists the runs of a task, newest first")
            .query_struct(list_request)
            .pages("runs"),
        plain!(GET "/runs" ListRunsRequest, "Lists runs by due time, newest first")
            .query_struct(list_request)
            .pages("runs")
            .with_namespace_parameter(NAMESPACE_OF_TASKS),
        route!(
            GET "/runs/{run}" [GetRun, Wait] get(query: WaitQuery) => v1::GetRunReply,
            "Reads a run, for example 42:3"
        ),
        plain!(GET "/runs/{run}/explain" ExplainRequest, "Explains the state of a run")
            .request(explain_run_request)
            .list("lines", |reply| reply.lines),
        plain!(
            POST "/runs/{run}/retry" RetryRequest { run: path_run, from: query },
            "Gives a failed run new attempts"
        )
        .document(),
        plain!(
            POST "/runs/{run}/cancel" CancelRequest { run: path_run, only_pending: query },
            "Cancels a run that has not ended"
        )
        .document(),
        plain!(
            POST "/tasks/{task}/cancel" CancelAllRequest { task: path_task, backfills: query },
            "Cancels all runs of a task that have not ended; the task stays scheduled"
        )
        .list("runs", |reply| reply.runs.into_iter().map(v1::RunReply::from).collect()),
        plain!(
            POST "/runs/{run}/resolve" ResolveRequest { run: path_run },
            "Sets the outcome of a LOST run"
        )
        .body_struct(resolve_request)
        .document(),
        change_matching(
            plain!(
                POST "/runs/retry" ChangeRunsRequest,
                "Gives all matching runs new attempts, up to 1000 at a time; failed ones by default"
            ),
            v1::RunChange::Retry,
        ),
        change_matching(
            plain!(
                POST "/runs/cancel" ChangeRunsRequest,
                "Cancels all matching runs, up to 1000 at a time"
            ),
            v1::RunChange::Cancel,
        ),
    ]
}

fn explain_run_request(input: &ParsedRequest) -> Result<v1::ExplainRequest, HttpError> {
    let subject = explain_request::Subject::Run(input.path_run()?);
    Ok(v1::ExplainRequest { subject: Some(subject) })
}

fn resolve_request(
    _: &ParsedRequest,
    body: ResolveLostRun,
) -> Result<v1::ResolveRequest, HttpError> {
    Ok(v1::ResolveRequest { resolution: body.resolution(), ..Default::default() })
}

/// Builds the request that lists runs. If the path names a task, it lists only that task's runs.
fn list_request(
    input: &ParsedRequest,
    mut filter: ListRuns,
) -> Result<v1::ListRunsRequest, HttpError> {
    if !input.path_param.is_empty() {
        filter.task = Some(input.path_param.clone());
    }
    Ok(filter.to_message(&input.request_scope())?)
}

/// Responds with a run, after waiting for its end if the query asks for that.
async fn get(input: &ParsedRequest, wait: WaitQuery) -> HandlerResult {
    let run = input.path_run()?;
    wait.until_ended(input, Subject::Run(run)).await?;
    let reply = input.call_grpc(v1::GetRunRequest { run: Some(run) }).await?;

    let is_small = reply.args.len() + reply.result.len() <= INLINE_STRUCT_BYTES_MAX;
    let json = if is_small { write_run(reply) } else { input.offload(|| write_run(reply)).await? };
    Ok(encoded_json_response(json))
}

/// Serializes a run. If its arguments or its result are JSON, they are taken out of the reply
/// before it is serialized, and put into the output verbatim afterwards.
fn write_run(mut reply: v1::GetRunReply) -> Vec<u8> {
    let raw_args = take_if_json(&mut reply.args);
    let raw_result = take_if_json(&mut reply.result);

    // All keys are strings, so serializing cannot fail.
    let mut object = serde_json::to_vec(&reply).unwrap_or_default();
    if let Some(args) = raw_args {
        object = raw_json::set_member(&object, "args", &args);
    }
    if let Some(result) = raw_result {
        object = raw_json::set_member(&object, "result", &result);
    }
    object
}

/// Takes the bytes out of a field if they are valid JSON, and leaves the field alone otherwise.
fn take_if_json(field: &mut Bytes) -> Option<Bytes> {
    let text = str::from_utf8(field).ok()?;
    let is_json = serde_json::from_str::<IgnoredAny>(text).is_ok();
    if is_json { Some(std::mem::take(field)) } else { None }
}

/// Result of retrying or cancelling all runs that match a filter.
#[derive(Serialize, JsonSchema, Debug)]
struct BulkChangeResult {
    /// Number of runs that were changed.
    done: u64,
    /// Runs that could not be changed, each with the reason.
    skipped: Vec<SkippedRun>,
    /// Cursor to pass in the next request, to change further runs. `null` when no run is left.
    next_cursor: Option<String>,
}

/// A run that was not changed.
#[derive(Serialize, JsonSchema, Debug)]
struct SkippedRun {
    /// Id of the run.
    run: v1::RunId,
    /// The reason, in the same format as an error response.
    problem: Value,
}

/// Finishes building a route for bulk changes. The route selects one page of runs by the request's
/// query parameters, and applies `change` to these runs.
fn change_matching(route: PlainRoute<v1::ChangeRunsRequest>, change: v1::RunChange) -> Route {
    route
        .query_struct(move |input, filter| {
            let Page { limit, cursor } = input.query()?;
            let list = list_request(input, filter)?;
            let filter = Some(v1::ListRunsRequest { limit, cursor, ..list });
            Ok(v1::ChangeRunsRequest { change: change.into(), filter, ..Default::default() })
        })
        .view(bulk_result)
        .query::<Page>()
        .with_namespace_parameter(NAMESPACE_OF_TASKS)
}

/// Converts the gRPC reply to the HTTP result. Each failure gets the format of an error response.
fn bulk_result(_: &ParsedRequest, reply: v1::ChangeRunsReply) -> BulkChangeResult {
    let to_skipped_run = |v1::RejectedRun { run, failure }| SkippedRun {
        run: run.unwrap_or_default(),
        problem: HttpError::from(failure.unwrap_or_default()).to_value(),
    };

    BulkChangeResult {
        done: reply.changed.len() as u64,
        skipped: reply.rejected.into_iter().map(to_skipped_run).collect(),
        next_cursor: Some(reply.cursor).filter(|cursor| !cursor.is_empty()),
    }
}
