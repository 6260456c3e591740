//! Routes of runs.

use super::answer::{json, page};
use super::key::Key;
use super::route::{Answer, Input};
use super::wait::wait;
use crate::problem::Problem;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use sched_core::Reject;
use sched_core::ids::RunId;
use sched_document::view::{RunDetails, RunHandle, RunView, run_id};
use sched_proto::convert::{is_worth_another_try, to_wire};
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1::{self, wait_request::Subject};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

/// Maximum number of concurrent changes of runs. Concurrent changes share log entries.
const AT_ONCE: usize = 64;

/// Returns the run of the path, for example `42:3`.
pub(super) fn run_of(input: &Input) -> Result<v1::RunId, Problem> {
    let run: Result<RunId, _> = input.part("run").parse();
    run.map(to_wire::run_id)
        .map_err(|error| Reject::invalid("run", error.to_string()).into())
}

/// Returns the filter of a request. The task can be in the path.
fn filter(input: &Input) -> Result<v1::ListRunsRequest, Problem> {
    let values = &input.values;
    let task = match input.part("task") {
        "" => values.text("task").map(|word| input.task_named(word)),
        word => Some(input.task_named(word)),
    };
    let state = |word: &String| v1::RunState::from_str_name(&format!("RUN_STATE_{}", word.to_uppercase()));
    Ok(v1::ListRunsRequest {
        task: task.as_ref().map(to_wire::task_ref),
        states: values.list("state").iter().filter_map(state).map(Into::into).collect(),
        limit: values.number("limit")?.unwrap_or(0),
        cursor: values.text_or_empty("cursor"),
        since_unix_ms: values.instant("since", input.now),
        until_unix_ms: values.instant("until", input.now),
        labels: values.map("label"),
        namespace: input.namespace_of_tasks(task.as_ref()),
        ..v1::ListRunsRequest::default()
    })
}

pub(super) async fn list(input: Input) -> Answer {
    let reply = input.scheduler().list_runs(filter(&input)?).await?.into_inner();
    let runs: Vec<_> = reply.runs.into_iter().map(RunView::new).collect();
    page(&input, "runs", &runs, &reply.cursor)
}

pub(super) async fn get(input: Input) -> Answer {
    let run = run_of(&input)?;
    wait(&input, Subject::Run(run)).await?;
    let request = v1::GetRunRequest { run: Some(run) };
    let reply = input.scheduler().get_run(request).await?.into_inner();
    Ok(json(&RunDetails::new(reply)))
}

pub(super) async fn explain(input: Input) -> Answer {
    let subject = v1::explain_request::Subject::Run(run_of(&input)?);
    let request = v1::ExplainRequest { subject: Some(subject) };
    let reply = input.scheduler().explain(request).await?.into_inner();
    page(&input, "lines", &reply.lines, "")
}

pub(super) async fn retry(input: Input) -> Answer {
    let reply = retry_one(&input, run_of(&input)?, input.key.clone()).await?;
    Ok(json(&RunHandle::from(reply)))
}

pub(super) async fn cancel(input: Input) -> Answer {
    let reply = cancel_one(&input, run_of(&input)?, input.key.clone()).await?;
    Ok(json(&RunHandle::from(reply)))
}

pub(super) async fn resolve(input: Input) -> Answer {
    let resolution = match input.values.text("as") {
        Some("finished") => v1::Resolution::Finished,
        Some("retry") => v1::Resolution::Retry,
        _ => v1::Resolution::Failed,
    };
    let request = v1::ResolveRequest {
        request: input.key.call(""),
        run: Some(run_of(&input)?),
        resolution: resolution.into(),
    };
    let reply = input.scheduler().resolve(request).await?.into_inner();
    Ok(json(&RunHandle::from(reply)))
}

/// Changes one run.
type Change = for<'a> fn(&'a Input, v1::RunId, Key) -> BoxFuture<'a, Result<v1::RunReply, Problem>>;

fn retry_one(input: &Input, run: v1::RunId, key: Key) -> BoxFuture<'_, Result<v1::RunReply, Problem>> {
    let request = v1::RetryRequest {
        request: key.call(""),
        run: Some(run),
    };
    async move { Ok(input.scheduler().retry(request).await?.into_inner()) }.boxed()
}

fn cancel_one(input: &Input, run: v1::RunId, key: Key) -> BoxFuture<'_, Result<v1::RunReply, Problem>> {
    let request = v1::CancelRequest {
        request: key.call(""),
        run: Some(run),
    };
    async move { Ok(input.scheduler().cancel(request).await?.into_inner()) }.boxed()
}

/// Result of a change of all runs that match a filter.
#[derive(Serialize, JsonSchema, Default, Debug)]
pub(super) struct Matching {
    /// Runs that were changed.
    done: u64,
    /// Runs that could not be changed, each with the reason.
    skipped: Vec<Skipped>,
    /// Where to continue with the next step. `null` when no run is left.
    next_cursor: Option<String>,
}

/// A run that was not changed.
#[derive(Serialize, JsonSchema, Debug)]
pub(super) struct Skipped {
    run: String,
    /// A problem document.
    problem: Value,
}

pub(super) async fn retry_all(input: Input) -> Answer {
    on_all(&input, &[v1::RunState::Failed, v1::RunState::Terminated], retry_one).await
}

pub(super) async fn cancel_all(input: Input) -> Answer {
    let alive = [
        v1::RunState::Pending,
        v1::RunState::Assigned,
        v1::RunState::Running,
        v1::RunState::Lost,
    ];
    on_all(&input, &alive, cancel_one).await
}

/// Changes a page of the matching runs, each under a key of its own. So a repeated request changes no run twice, also if a run was left out
/// the first time.
async fn on_all(input: &Input, states: &[v1::RunState], change: Change) -> Answer {
    let mut request = filter(input)?;
    if request.states.is_empty() {
        request.states = states.iter().map(|state| (*state).into()).collect();
    }
    if request.limit == 0 {
        request.limit = PAGE_ITEMS_MAX;
    }
    let page = input.scheduler().list_runs(request).await?.into_inner();
    let runs = page.runs.into_iter().filter_map(|run| run.id);
    let mut changes = stream::iter(runs)
        .map(|run| async move { (run, change(input, run, input.key.step(run_id(run))).await) })
        .buffer_unordered(AT_ONCE);
    let mut result = Matching {
        next_cursor: Some(page.cursor).filter(|cursor| !cursor.is_empty()),
        ..Matching::default()
    };
    while let Some((run, outcome)) = changes.next().await {
        match outcome {
            Ok(_) => result.done += 1,
            // Nothing is lost: the same request under the same key continues.
            Err(problem) if is_worth_another_try(problem.failure.kind()) => return Err(problem),
            Err(problem) => result.skipped.push(Skipped {
                run: run_id(run),
                problem: problem.to_value(),
            }),
        }
    }
    Ok(json(&result))
}
