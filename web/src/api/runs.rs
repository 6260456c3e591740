//! Routes of runs.

use super::answer::{Page, json_response, page_response};
use super::route::{HandlerResult, NamespaceParameterUse, ParsedRequest, Route, route};
use super::wait::WaitQuery;
use crate::problem::Problem;
use futures::{StreamExt, stream};
use sched_core::Rejection;
use sched_core::ids::RunId;
use sched_document::request::{ListRuns, ResolveLostRun};
use sched_document::view::{ChangedRunView, RunDetails, RunView, format_run_id};
use sched_proto::convert::{is_retryable, to_wire};
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::rpc::UnaryRpc;
use sched_proto::v1::{self, wait_request::Subject};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum number of concurrent changes of runs. Concurrent changes share log entries.
const CONCURRENT_CHANGES_MAX: usize = 64;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(GET "/tasks/{task}/runs" [ListRuns] list(query: ListRuns, query: Page) => RunView,
            "Lists the runs of a task, newest first")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_paged_response("runs"),
        route!(GET "/runs" [ListRuns] list(query: ListRuns, query: Page) => RunView,
            "Lists runs by due time, newest first")
        .with_namespace_parameter(NamespaceParameterUse::OfTasks)
        .with_paged_response("runs"),
        route!(GET "/runs/{run}" [GetRun, Wait] get(query: WaitQuery) => RunDetails, "Reads a run, for example 42:3"),
        route!(GET "/runs/{run}/explain" [Explain] explain => String, "Explains the state of a run")
            .with_paged_response("lines"),
        route!(POST "/runs/{run}/retry" [Retry] retry => ChangedRunView, "Gives a failed run new attempts"),
        route!(POST "/runs/{run}/cancel" [Cancel] cancel => ChangedRunView, "Cancels a run that has not ended"),
        route!(POST "/tasks/{task}/cancel" [CancelAll] cancel_runs_of_task(query: CancelAllQuery) => ChangedRunView,
            "Cancels all runs of a task that have not ended; the task stays scheduled")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_paged_response("runs"),
        route!(POST "/runs/{run}/resolve" [Resolve] resolve_run_outcome(body: ResolveLostRun) => ChangedRunView,
            "Sets the outcome of a LOST run"),
        route!(POST "/runs/retry" [ListRuns, Retry] retry_all(query: ListRuns, query: Page) => BulkChangeResult,
            "Gives all matching runs new attempts, up to 1000 at a time; failed ones by default")
        .with_namespace_parameter(NamespaceParameterUse::OfTasks),
        route!(POST "/runs/cancel" [ListRuns, Cancel] cancel_all(query: ListRuns, query: Page) => BulkChangeResult,
            "Cancels all matching runs, up to 1000 at a time")
        .with_namespace_parameter(NamespaceParameterUse::OfTasks),
    ]
}

/// Returns the run of the path, for example `42:3`.
pub(super) fn run_id_from_path(input: &ParsedRequest) -> Result<v1::RunId, Problem> {
    let run: Result<RunId, _> = input.path_param("run").parse();
    run.map(to_wire::run_id).map_err(|error| Rejection::invalid("run", error.to_string()).into())
}

async fn list(input: &ParsedRequest, mut filter: ListRuns, page: Page) -> HandlerResult {
    if !input.path_param("task").is_empty() {
        filter.task = Some(input.path_param("task").to_owned());
    }
    page.fetch_and_respond(input, filter.to_message(&input.request_scope())?, RunView::new).await
}

async fn get(input: &ParsedRequest, wait: WaitQuery) -> HandlerResult {
    let run = run_id_from_path(input)?;
    wait.until_ended(input, Subject::Run(run)).await?;
    let request = v1::GetRunRequest { run: Some(run) };
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&RunDetails::new(reply)))
}

async fn explain(input: &ParsedRequest) -> HandlerResult {
    let subject = v1::explain_request::Subject::Run(run_id_from_path(input)?);
    let request = v1::ExplainRequest { subject: Some(subject) };
    let reply = input.call_grpc(request).await?;
    page_response(input, reply.lines, "")
}

async fn retry(input: &ParsedRequest) -> HandlerResult {
    let run = Some(run_id_from_path(input)?);
    Ok(json_response(&ChangedRunView::from(input.call_grpc(v1::RetryRequest { request: None, run }).await?)))
}

async fn cancel(input: &ParsedRequest) -> HandlerResult {
    let run = Some(run_id_from_path(input)?);
    Ok(json_response(&ChangedRunView::from(input.call_grpc(v1::CancelRequest { request: None, run }).await?)))
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct CancelAllQuery {
    /// Only the runs of backfills
    backfills: bool,
}

async fn cancel_runs_of_task(input: &ParsedRequest, CancelAllQuery { backfills }: CancelAllQuery) -> HandlerResult {
    let task = input.request_scope().parse_task_ref(input.path_param("task"));
    let reply = input.call_grpc(v1::CancelAllRequest { request: None, task, backfills }).await?;
    page_response(input, reply.runs.into_iter().map(ChangedRunView::from), "")
}

async fn resolve_run_outcome(input: &ParsedRequest, request: ResolveLostRun) -> HandlerResult {
    Ok(json_response(&ChangedRunView::from(input.call_grpc(request.to_message(run_id_from_path(input)?)).await?)))
}

/// Result of a change of all runs that match a filter.
#[derive(Serialize, JsonSchema, Default, Debug)]
pub(super) struct BulkChangeResult {
    /// Runs that were changed.
    done: u64,
    /// Runs that could not be changed, each with the reason.
    skipped: Vec<SkippedRun>,
    /// Where to continue with the next step. `null` when no run is left.
    next_cursor: Option<String>,
}

/// A run that was not changed.
#[derive(Serialize, JsonSchema, Debug)]
pub(super) struct SkippedRun {
    run: String,
    /// A problem document.
    problem: Value,
}

async fn retry_all(input: &ParsedRequest, filter: ListRuns, page: Page) -> HandlerResult {
    let failed = [v1::RunState::Failed, v1::RunState::Terminated];
    change_matching_runs(input, &filter, page, &failed, |request, run| v1::RetryRequest { request, run }).await
}

async fn cancel_all(input: &ParsedRequest, filter: ListRuns, page: Page) -> HandlerResult {
    let alive = [v1::RunState::Pending, v1::RunState::Assigned, v1::RunState::Running, v1::RunState::Lost];
    change_matching_runs(input, &filter, page, &alive, |request, run| v1::CancelRequest { request, run }).await
}

/// Changes a page of the matching runs, each under a key of its own. So a repeated request changes no run twice, also if a run was left out
/// the first time.
async fn change_matching_runs<R: UnaryRpc>(
    input: &ParsedRequest,
    filter: &ListRuns,
    page: Page,
    states: &[v1::RunState],
    change: fn(Option<v1::RequestKey>, Option<v1::RunId>) -> R,
) -> HandlerResult {
    let mut request = filter.to_message(&input.request_scope())?;
    if request.states.is_empty() {
        request.states = states.iter().map(|state| (*state).into()).collect();
    }
    request.limit = if page.limit == 0 { PAGE_ITEMS_MAX } else { page.limit };
    request.cursor = page.cursor;
    let page = input.call_grpc(request).await?;
    let runs = page.runs.into_iter().filter_map(|run| run.id);
    let mut changes = stream::iter(runs)
        .map(|run| async move {
            (
                run,
                input
                    .call_grpc(change(Some(input.key.for_step(format_run_id(run)).to_request_key("")), Some(run)))
                    .await,
            )
        })
        .buffer_unordered(CONCURRENT_CHANGES_MAX);
    let mut result = BulkChangeResult {
        next_cursor: Some(page.cursor).filter(|cursor| !cursor.is_empty()),
        ..BulkChangeResult::default()
    };
    while let Some((run, outcome)) = changes.next().await {
        match outcome {
            Ok(_) => result.done += 1,
            // Nothing is lost: the same request under the same key continues.
            Err(problem) if is_retryable(problem.failure.kind()) => return Err(problem),
            Err(problem) => result.skipped.push(SkippedRun { run: format_run_id(run), problem: problem.to_value() }),
        }
    }
    Ok(json_response(&result))
}
