//! HTTP routes for tasks.

use std::collections::BTreeMap;

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use sched_core::ids::TaskRef;
use sched_core::run::queue::ACTION_KIND_QUEUE_PREFIX;
use sched_core::task::ScheduleKind;
use sched_core::{Rejection, Timestamp};
use sched_document::request::{
    Backfill, DeleteHistory, ListOutcomes, ListTasks, MoveTask, Pause, Time,
};
use sched_document::view::{
    AppliedTaskView, OccurrenceView, RevisionView, TaskDetails, list_occurrences_newest_first,
};
use sched_document::{Context, Document, ScheduleExplanation, Task, field, name};
use sched_proto::convert::to_wire;
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::show::{decode_task_spec, format_run_id};
use sched_proto::v1::apply_request::Definition;
use sched_proto::v1::wait_request::Subject;
use sched_proto::v1::{self, FailureKind, explain_request, submit_result};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::key::IdempotencyKey;
use super::plain::plain;
use super::response::{NO_NEXT_PAGE, json_response, page_response, with_generation_etag};
use super::route::{
    BodyKind, HandlerResult, NAMESPACE_FILTER, NAMESPACE_OF_NAMES, ParsedRequest, Precondition,
    Route, route,
};
use super::wait::WaitQuery;
use crate::error::HttpError;
use crate::occurrences::explain_schedule;

/// Maximum number of times that [`list_past_occurrences`] reads a task's runs while the task's
/// ledger keeps changing.
const LEDGER_READS_MAX: u32 = 5;

/// Number of upcoming occurrences to return if the request gives no `count`.
const OCCURRENCES_DEFAULT: u32 = 5;

pub(super) fn routes() -> Vec<Route> {
    vec![
        plain!(GET "/tasks" ListTasksRequest, "Lists tasks by ascending id")
            .query_struct(|input, filter: ListTasks| Ok(filter.to_message(&input.request_scope())?))
            .pages("tasks")
            .with_namespace_parameter(NAMESPACE_FILTER),
        route!(POST "/tasks" [Submit] submit => v1::TaskReply, "Accepts a task")
            .with_namespace_parameter(NAMESPACE_OF_NAMES)
            .with_body_kind(BodyKind::Task),
        // The path is not `/tasks/batch`, because that would clash with a task named `batch`.
        route!(
            POST "/batch" [SubmitMany] submit_batch => v1::TaskReply,
            "Accepts a list of up to 1000 tasks, each on its own"
        )
        .with_namespace_parameter(NAMESPACE_OF_NAMES)
        .with_body_kind(BodyKind::Tasks),
        route!(
            GET "/tasks/{task}" [GetTask, Wait] get(query: WaitQuery) => TaskDetails,
            "Reads a task, by id or name"
        ),
        route!(
            PUT "/tasks/{task}" [Apply] put => AppliedTaskView,
            "Creates a task, changes it, or leaves it alone if it is equal"
        )
        .with_body_kind(BodyKind::Task)
        .with_preconditions(),
        route!(
            PUT "/apps/{app}/tasks" [ApplyApp]
                put_app_tasks(query: AppVersion) => v1::ApplyAppReply,
            "Publishes the jobs of one version of an application"
        )
        .with_namespace_parameter(NAMESPACE_OF_NAMES)
        .with_body_kind(BodyKind::TaskSet),
        route!(
            PATCH "/tasks/{task}" [Apply] patch => AppliedTaskView,
            "Changes the fields that the body names, and removes those that are null"
        )
        .with_body_kind(BodyKind::Patch)
        .with_preconditions(),
        plain!(
            DELETE "/tasks/{task}" DequeueRequest { task: path_task, kill: query },
            "Removes a task from the queue"
        )
        .document(),
        plain!(POST "/tasks/{task}/pause" PauseRequest, "Stops starting a task")
            .task_options(Pause::to_message)
            .versioned(|task| task.generation),
        plain!(
            POST "/tasks/{task}/resume" ResumeRequest { task: path_task },
            "Starts a paused task again"
        )
        .versioned(|task| task.generation),
        plain!(
            POST "/tasks/{task}/move" MoveRequest { generation: if_match },
            "Changes a task's start time"
        )
        .task_options(MoveTask::to_message)
        .versioned(|task| task.generation),
        plain!(POST "/tasks/{task}/run" TriggerRequest { task: path_task }, "Starts a run now")
            .body_struct(trigger_request)
            .respond::<v1::RunReply>(triggered_response),
        plain!(
            POST "/tasks/{task}/backfill" BackfillRequest,
            "Creates runs for the occurrences of a past time range that have not finished"
        )
        .task_options(Backfill::to_message)
        .document(),
        route!(
            GET "/tasks/{task}/ledger" [GetTask, ListRuns, ListOutcomes]
                list_past_occurrences(query: LedgerQuery, query: ListOutcomes) => OccurrenceView,
            "Lists the outcomes of a task's occurrences, newest first"
        )
        .with_paged_response("occurrences"),
        plain!(
            GET "/tasks/{task}/revisions" ListRevisionsRequest { task: path_task },
            "Lists a task's current and earlier definitions, newest first; \
             PUT with a document restores it"
        )
        .list("revisions", |reply| reply.revisions.into_iter().map(RevisionView::from).collect()),
        route!(
            GET "/tasks/{task}/next" [GetTask, GetCalendar]
                list_next_occurrences(query: NextOccurrencesQuery) => ScheduleExplanation,
            "Lists a task's next occurrences, and describes its schedule"
        ),
        plain!(GET "/tasks/{task}/explain" ExplainRequest, "Explains the state of a task")
            .request(explain_task_request)
            .list("lines", |reply| reply.lines),
        plain!(
            DELETE "/tasks/{task}/history" DeleteHistoryRequest,
            "Deletes ended runs, ledger lines and earlier definitions of a task"
        )
        .task_options(DeleteHistory::to_message)
        .document(),
    ]
}

fn explain_task_request(input: &ParsedRequest) -> Result<v1::ExplainRequest, HttpError> {
    let subject = explain_request::Subject::Task(input.path_task());
    Ok(v1::ExplainRequest { subject: Some(subject) })
}

/// Validates a task document from a request, and converts it to a task. The inner error rejects the
/// document, and the outer error means that the check could not run.
async fn document_to_task(
    input: &ParsedRequest,
    document: Document,
) -> Result<Result<Task, Rejection>, HttpError> {
    let zones = input.node.time_zones();
    let now = input.now;
    let namespace = input.namespace().to_owned();
    let is_quick = document.is_quick_to_read();
    let check = move || document.to_task(&Context::for_network_document(&*zones, now, &namespace));

    if !is_quick {
        return input.offload(check).await;
    }

    // Yield now and then, so that a large batch does not delay other requests.
    tokio::task::coop::consume_budget().await;
    Ok(check())
}

/// Validates and returns the task in the request body, which must contain exactly one task
/// document.
async fn read_task(input: &ParsedRequest) -> Result<Task, HttpError> {
    let Ok([document]) = <[Document; 1]>::try_from(input.take_documents()) else {
        let message = "has several tasks; expected one, or POST /v1/batch";
        return Err(Rejection::invalid("body", message).into());
    };
    Ok(document_to_task(input, document).await??)
}

/// Validates and returns the tasks in the request body. If any task document is invalid, the whole
/// request is rejected.
async fn read_tasks(
    input: &ParsedRequest,
    documents: Vec<Document>,
) -> Result<Vec<Task>, HttpError> {
    if documents.len() > SUBMIT_MANY_ITEMS_MAX {
        let message =
            format!("has {} tasks; expected at most {SUBMIT_MANY_ITEMS_MAX}", documents.len());
        return Err(Rejection::invalid("body", message).into());
    }

    let mut tasks = Vec::with_capacity(documents.len());
    for (index, document) in documents.into_iter().enumerate() {
        let checked = document_to_task(input, document).await?;
        let task = checked.map_err(|rejection| rejection.at_index(index))?;
        tasks.push(task);
    }
    Ok(tasks)
}

/// Builds the gRPC request that submits a task. The idempotency key is the task's `request_id` if
/// that is set, and otherwise the HTTP request's `key`. `index` is the task's position in a batch.
fn build_submit_request(
    task: &Task,
    key: &IdempotencyKey,
    index: Option<usize>,
) -> v1::SubmitRequest {
    let namespace = &task.spec.namespace;
    let request_key = match (&task.request_id, index) {
        (Some(id), _) => IdempotencyKey::Given(id.clone()).to_request_key(namespace),
        (None, Some(index)) => key.to_request_key(namespace).for_step(&index.to_string()),
        (None, None) => key.to_request_key(namespace),
    };

    v1::SubmitRequest {
        request: Some(request_key),
        task: Some(task.to_message()),
        late_ok: task.late_ok,
        advise: false,
    }
}

/// Responds with 201. `location` is the new object's URL, relative to that of the request.
fn created_response<T: Serialize>(location: String, value: &T) -> Response {
    (StatusCode::CREATED, [(header::LOCATION, location)], json_response(value)).into_response()
}

async fn submit(input: &ParsedRequest) -> HandlerResult {
    let task = read_task(input).await?;

    // Do not ask for the node's advice, which is its slower warnings, for a one-shot task in a
    // queue. Programs submit such tasks at a high rate, and do not read warnings. A queue with the
    // prefix does not count, because it stands for a kind of action, such as containers.
    let is_one_shot = ScheduleKind::from_schedule(&task.spec.schedule) == ScheduleKind::OneShot;
    let queue = task.spec.action.queue.as_ref();
    let is_in_queue = queue.is_some_and(|queue| !queue.starts_with(ACTION_KIND_QUEUE_PREFIX));
    let is_bulk = is_one_shot && is_in_queue;

    let batch_index = None;
    let mut request = build_submit_request(&task, &input.key, batch_index);
    request.advise = !is_bulk;
    let reply = input.call_grpc(request).await?;
    Ok(created_response(format!("tasks/{}", reply.id), &reply))
}

/// Submits a list of tasks. The response has a reply or an error for each of them, in order.
async fn submit_batch(input: &ParsedRequest) -> HandlerResult {
    let tasks = read_tasks(input, input.take_documents()).await?;
    let items = tasks
        .iter()
        .enumerate()
        .map(|(index, task)| build_submit_request(task, &input.key, Some(index)))
        .collect();

    let reply = input.call_grpc(v1::SubmitManyRequest { items }).await?;

    let results: Vec<Value> = reply.results.into_iter().map(submit_result_to_json).collect();
    Ok(json_response(&serde_json::json!({ "results": results })))
}

fn submit_result_to_json(item: v1::SubmitResult) -> Value {
    match item.result {
        Some(submit_result::Result::Accepted(reply)) => {
            serde_json::to_value(reply).unwrap_or_default()
        }
        Some(submit_result::Result::Refused(failure)) => HttpError::from(failure).to_value(),
        None => HttpError::new(FailureKind::OutcomeUnknown, "the task was not answered").to_value(),
    }
}

async fn fetch_task(input: &ParsedRequest) -> Result<v1::GetTaskReply, HttpError> {
    input.call_grpc(v1::GetTaskRequest { task: Some(input.path_task()) }).await
}

async fn get(input: &ParsedRequest, wait: WaitQuery) -> HandlerResult {
    wait.until_ended(input, Subject::Task(input.path_task())).await?;

    let reply = fetch_task(input).await?;
    let generation = reply.task.as_ref().map_or(0, |task| task.generation);
    let response = json_response(&TaskDetails::new(reply));
    Ok(with_generation_etag(response, generation))
}

/// Creates or replaces the task that the path names.
async fn put(input: &ParsedRequest) -> HandlerResult {
    let mut task = read_task(input).await?;

    let reference = match input.task_ref_from_path() {
        TaskRef::Id(id) => TaskRef::Id(id),
        TaskRef::Name { name, .. } => {
            // The document may omit the name, but must not contradict the path.
            let body_name = task.spec.name.get_or_insert_with(|| name.clone());
            if *body_name != name {
                let message =
                    format!("{body_name:?} is not {name:?}, as in the path; PATCH renames a task");
                return Err(Rejection::invalid("name", message).into());
            }

            let namespace = task.spec.namespace.clone();
            TaskRef::Name { namespace, name }
        }
    };

    // The request key is chosen as for a submission, so that the task's `request_id` counts.
    let batch_index = None;
    let request = v1::ApplyRequest {
        request: build_submit_request(&task, &input.key, batch_index).request,
        definition: Some(Definition::Spec(task.to_message())),
        late_ok: task.late_ok,
        ..Default::default()
    };
    apply_task_change(input, &reference, request).await
}

#[derive(Deserialize, JsonSchema)]
struct AppVersion {
    /// Version of the application that defines these tasks, as in its workers' `app-version` label
    version: String,
}

/// Publishes the jobs of one version of an application.
async fn put_app_tasks(input: &ParsedRequest, AppVersion { version }: AppVersion) -> HandlerResult {
    // A job is a task with a queue and the flag `action.job`. Set that flag before the tasks are
    // validated, because only a job may have `policy.rate` without `policy.group`.
    let mut documents = input.take_documents();
    for document in &mut documents {
        if document.has(name::ACTION_QUEUE)
            && let Some(job_field) = field(name::ACTION_JOB)
        {
            document.set(job_field, vec!["true".to_owned()]);
        }
    }
    let tasks = read_tasks(input, documents).await?.iter().map(Task::to_message).collect();

    let request = v1::ApplyAppRequest {
        namespace: input.namespace().to_owned(),
        app: input.path_param.clone(),
        version,
        tasks,
    };
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&reply))
}

/// Changes the task that the path names. The body is a JSON merge patch, which is passed on for the
/// node to apply to the stored task.
async fn patch(input: &ParsedRequest) -> HandlerResult {
    let patch = Value::Object(input.fields.clone()).to_string();
    let request =
        v1::ApplyRequest { definition: Some(Definition::Patch(patch)), ..Default::default() };
    apply_task_change(input, &input.task_ref_from_path(), request).await
}

/// Applies `request` to `task` under the HTTP request's precondition, and responds with the task.
async fn apply_task_change(
    input: &ParsedRequest,
    task: &TaskRef,
    mut request: v1::ApplyRequest,
) -> HandlerResult {
    request.task = Some(to_wire::task_ref(task));
    match input.condition {
        Precondition::Exists => request.must_exist = true,
        condition => request.generation = condition.generation()?,
    }

    let reply = input.call_grpc(request).await?;
    let generation = reply.generation;
    let result = reply.result();
    let is_dry_run = false;
    let applied = AppliedTaskView::from_reply(reply, is_dry_run);

    let response = match result {
        v1::ApplyResult::Created => created_response(applied.task.id.to_string(), &applied),
        _ => json_response(&applied),
    };
    Ok(with_generation_etag(response, generation))
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct TriggerRunRequest {
    /// Values of the parameters that the task declares
    params: BTreeMap<String, String>,
}

fn trigger_request(
    _: &ParsedRequest,
    body: TriggerRunRequest,
) -> Result<v1::TriggerRequest, HttpError> {
    let params = body.params.into_iter().map(|(key, value)| v1::Param { key, value }).collect();
    Ok(v1::TriggerRequest { params, ..Default::default() })
}

fn triggered_response(_: &ParsedRequest, reply: v1::RunReply) -> HandlerResult {
    let Some(run) = reply.run else {
        // No run exists yet: the trigger waits in the spool until the scheduler is started.
        return Ok((StatusCode::ACCEPTED, json_response(&reply)).into_response());
    };
    let location = format!("../../runs/{}", format_run_id(run));
    Ok(created_response(location, &reply))
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct LedgerQuery {
    /// Maximum number of runs: at most 1000; 100 by default
    #[schemars(range(max = 1000))]
    limit: u32,
}

/// Lists what became of each occurrence of a task, that is, of each time at which it was due.
///
/// The list is merged from three records, each of which needs its own request:
///
/// - the *runs*, for the occurrences that got one;
/// - the *ledger*, whose lines record the occurrences that got no run;
/// - the *outcomes*, which keep only one word for each occurrence, but keep it longer. They fill in
///   for runs and ledger lines that are deleted or beyond the limit.
///
/// The list has no pages. A client gets older occurrences with the parameter `before`.
async fn list_past_occurrences(
    input: &ParsedRequest,
    LedgerQuery { limit }: LedgerQuery,
    options: ListOutcomes,
) -> HandlerResult {
    let request = options.to_message(&input.path_param, &input.request_scope())?;
    let before_unix_ms = request.before_unix_ms;

    // Read the outcomes first. Otherwise they could include a run that is newer than the list of
    // runs, and that run would look deleted.
    let outcomes = input.call_grpc(request).await?;

    // The task can become due between two requests, so the runs and the ledger could show different
    // moments. They fit together if the ledger is the same before and after the runs are read, so
    // try a few times to get such a pair. If the ledger changes every time, go on with the last
    // pair instead of failing: the list then lacks at most the runs that were created between the
    // last two requests.
    let mut ledger = fetch_task(input).await?.ledger;
    let mut runs = Vec::new();
    for _ in 0..LEDGER_READS_MAX {
        let task = Some(input.path_task());
        let request = v1::ListRunsRequest {
            task,
            limit,
            until_unix_ms: before_unix_ms,
            ..Default::default()
        };
        runs = input.call_grpc(request).await?.runs;

        let reread_ledger = fetch_task(input).await?.ledger;
        if reread_ledger == ledger {
            break;
        }
        ledger = reread_ledger;
    }

    let occurrences = list_occurrences_newest_first(runs, ledger, &outcomes, before_unix_ms);
    page_response(input, occurrences, NO_NEXT_PAGE)
}

#[derive(Deserialize, JsonSchema)]
struct NextOccurrencesQuery {
    /// Number of occurrences to return: at most 1000; 5 by default
    #[schemars(range(max = 1000))]
    count: Option<u32>,
    /// Only occurrences after this instant; now by default
    after: Option<Time>,
}

/// Returns the next occurrences of a task, and a description of its schedule.
async fn list_next_occurrences(
    input: &ParsedRequest,
    query: NextOccurrencesQuery,
) -> HandlerResult {
    let task = fetch_task(input).await?.task.unwrap_or_default();
    let Some(spec) = decode_task_spec(&task) else {
        let message = format!("task {} has a form that this release does not know", task.id);
        return Err(HttpError::new(FailureKind::Unsupported, message));
    };

    let count = query.count.unwrap_or(OCCURRENCES_DEFAULT);
    let after_ms = Time::optional_unix_ms(&query.after, "after", &input.request_scope())?;
    let after = after_ms.map_or(input.now, Timestamp::from_millis);

    let explanation =
        explain_schedule(input.transport(), input.principal, spec, after, count).await?;
    Ok(json_response(&explanation))
}
