//! Routes of tasks.

use super::answer::{Page, json_response, json_response_with_status, page_response, with_generation_etag};
use super::key::IdempotencyKey;
use super::route::{BodyKind, HandlerResult, NamespaceParameterUse, ParsedRequest, Precondition, Route, route};
use super::wait::WaitQuery;
use crate::backend::InProcessTransport;
use crate::occurrences::explain_schedule;
use crate::problem::Problem;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use sched_core::ids::TaskRef;
use sched_core::session::ACTION_KIND_QUEUE_PREFIX;
use sched_core::task::{PolicySpec, ScheduleKind, TaskSpec};
use sched_core::{Rejection, TaskId, Timestamp};
use sched_document::request::{Backfill, DeleteHistory, Dequeue, ListOutcomes, ListTasks, MoveTask, Pause, Time};
use sched_document::view::{
    AppliedTaskView, BackfillView, ChangedRunView, ChangedTaskView, DeletedHistoryView, OccurrenceView, RevisionView,
    TaskDetails, TaskView, decode_task_spec, list_occurrences_newest_first,
};
use sched_document::{Context, Document, ScheduleExplanation, Task};
use sched_proto::convert::to_wire;
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::v1::apply_request::Definition;
use sched_proto::v1::{self, FailureKind, submit_result, wait_request::Subject};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// How often a ledger is read again because it grew in between.
const LEDGER_READS_MAX: u32 = 5;
/// Occurrences when the caller does not say how many.
const OCCURRENCES_DEFAULT: u32 = 5;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(GET "/tasks" [ListTasks] list(query: ListTasks, query: Page) => TaskView,
            "Lists tasks by ascending id")
        .with_namespace_parameter(NamespaceParameterUse::Filter)
        .with_paged_response("tasks"),
        route!(POST "/tasks" [Submit] submit(query: SubmitQuery) => ChangedTaskView, "Accepts a task")
            .with_namespace_parameter(NamespaceParameterUse::OfNames)
            .with_body_kind(BodyKind::Task),
        // Not below `/tasks`, where any word can be the name of a task.
        route!(POST "/batch" [SubmitMany] submit_batch(query: SubmitQuery) => ChangedTaskView,
            "Accepts a list of up to 1000 tasks, each on its own")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_body_kind(BodyKind::Tasks),
        route!(GET "/tasks/{task}" [GetTask, Wait] get(query: WaitQuery) => TaskDetails, "Reads a task, by id or name")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(PUT "/tasks/{task}" [Apply] put => AppliedTaskView,
            "Creates a task, changes it, or leaves it alone if it is equal")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_body_kind(BodyKind::Task)
        .with_preconditions(),
        route!(PUT "/apps/{app}/tasks" [ApplyApp] put_app_tasks(query: AppVersion) => AppliedApp,
            "Replaces the recurring tasks of an application, once all its workers have this version")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_body_kind(BodyKind::TaskSet),
        route!(PATCH "/tasks/{task}" [Apply] patch => AppliedTaskView,
            "Changes the fields that the body names, and removes those that are null")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_body_kind(BodyKind::Patch)
        .with_preconditions(),
        route!(DELETE "/tasks/{task}" [Dequeue] dequeue(query: Dequeue) => ChangedTaskView, "Removes a task from the queue")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(POST "/tasks/{task}/pause" [Pause] pause(body: Pause) => ChangedTaskView, "Stops starting a task")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(POST "/tasks/{task}/resume" [Resume] resume => ChangedTaskView, "Starts a paused task again")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(POST "/tasks/{task}/move" [Move] move_task(body: MoveTask) => ChangedTaskView, "Changes a task's start time")
            .with_namespace_parameter(NamespaceParameterUse::OfNames)
            .with_preconditions(),
        route!(POST "/tasks/{task}/run" [Trigger] trigger_run(body: TriggerRunRequest) => ChangedRunView, "Starts a run now")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(POST "/tasks/{task}/backfill" [Backfill] backfill(body: Backfill) => BackfillView,
            "Creates runs for the occurrences of a past time range that have not finished")
        .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(GET "/tasks/{task}/ledger" [GetTask, ListRuns, ListOutcomes]
            list_occurrence_outcomes(query: LedgerQuery, query: ListOutcomes) => OccurrenceView,
            "Lists the outcomes of a task's occurrences, newest first")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_paged_response("occurrences"),
        route!(GET "/tasks/{task}/revisions" [ListRevisions] list_revisions => RevisionView,
            "Lists a task's current and earlier definitions, newest first; PUT with a document restores it")
        .with_namespace_parameter(NamespaceParameterUse::OfNames)
        .with_paged_response("revisions"),
        route!(GET "/tasks/{task}/next" [GetTask, GetCalendar] list_next_occurrences(query: NextOccurrencesQuery) => ScheduleExplanation,
            "Lists a task's next occurrences, and describes its schedule")
        .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(GET "/tasks/{task}/explain" [Explain] explain => String, "Explains the state of a task")
            .with_namespace_parameter(NamespaceParameterUse::OfNames)
            .with_paged_response("lines"),
        route!(DELETE "/tasks/{task}/history" [DeleteHistory] delete_history(query: DeleteHistory) => DeletedHistoryView,
            "Deletes ended runs, ledger lines and earlier definitions of a task")
        .with_namespace_parameter(NamespaceParameterUse::OfNames),
    ]
}

/// Checks a document of a request.
async fn check_document(input: &ParsedRequest, document: Document) -> Result<Result<Task, Rejection>, Problem> {
    let (zones, now, namespace) = (input.node.time_zones(), input.now, input.namespace().to_owned());
    let is_quick = document.is_quick_to_read();
    let check = move || document.to_task(&Context::for_network_document(&*zones, now, &namespace));
    if !is_quick {
        return input.offload(check).await;
    }
    // A batch lets other requests go between its documents.
    tokio::task::coop::consume_budget().await;
    Ok(check())
}

/// Checks the only document of a request.
async fn read_task(input: &ParsedRequest) -> Result<Task, Problem> {
    let Ok([document]) = <[Document; 1]>::try_from(input.take_documents()) else {
        return Err(Rejection::invalid("body", "has several tasks; expected one, or POST /v1/batch").into());
    };
    Ok(check_document(input, document).await??)
}

/// Checks the documents of a request. A mistake in one refuses all of them.
async fn read_tasks(input: &ParsedRequest) -> Result<Vec<Task>, Problem> {
    let documents = input.take_documents();
    if documents.len() > SUBMIT_MANY_ITEMS_MAX {
        let problem = format!("has {} tasks; expected at most {SUBMIT_MANY_ITEMS_MAX}", documents.len());
        return Err(Rejection::invalid("body", problem).into());
    }
    let mut tasks = Vec::with_capacity(documents.len());
    for (index, document) in documents.into_iter().enumerate() {
        tasks.push(check_document(input, document).await?.map_err(|reject| match reject {
            Rejection::Invalid { field, problem } => Rejection::invalid(format!("[{index}].{field}"), problem),
            reject => reject,
        })?);
    }
    Ok(tasks)
}

fn build_submit_request(task: &Task, key: &IdempotencyKey) -> v1::SubmitRequest {
    let own = task.request_id.clone().map(IdempotencyKey::Given);
    v1::SubmitRequest {
        request: Some(own.as_ref().unwrap_or(key).to_request_key(&task.spec.namespace)),
        task: Some(task.to_message()),
        late_ok: task.late_ok,
        document: None,
        advise: false,
    }
}

fn created_response<T: Serialize>(location: String, value: &T) -> Response {
    let mut response = json_response_with_status(StatusCode::CREATED, value);
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

#[derive(Deserialize, JsonSchema)]
struct SubmitQuery {
    /// keep or replace: `policy.if_exists` for the tasks that have a name and do not state it
    if_exists: Option<String>,
}

impl SubmitQuery {
    fn apply_to(&self, tasks: &mut [Task]) -> Result<(), Rejection> {
        let policy = PolicySpec::parse(self.if_exists.iter().map(|rule| ("if_exists", rule)))?;
        for Task { spec, .. } in tasks {
            if spec.name.is_some() && !spec.is_unique() {
                spec.policy.merge(&policy);
            }
        }
        Ok(())
    }
}

async fn submit(input: &ParsedRequest, query: SubmitQuery) -> HandlerResult {
    let mut task = read_task(input).await?;
    query.apply_to(std::slice::from_mut(&mut task))?;
    // Libraries enqueue their jobs here, at a high rate, and nobody reads their warnings.
    let is_job = ScheduleKind::from_schedule(&task.spec.schedule) == ScheduleKind::OneShot
        && task.spec.action.queue.as_ref().is_some_and(|queue| !queue.starts_with(ACTION_KIND_QUEUE_PREFIX));
    let reply =
        input.call_grpc(v1::SubmitRequest { advise: !is_job, ..build_submit_request(&task, &input.key) }).await?;
    let handle = ChangedTaskView::from(reply);
    Ok(created_response(format!("tasks/{}", handle.id), &handle))
}

async fn submit_batch(input: &ParsedRequest, query: SubmitQuery) -> HandlerResult {
    let mut tasks = read_tasks(input).await?;
    query.apply_to(&mut tasks)?;
    let numbered = tasks.iter().enumerate();
    let items = numbered.map(|(index, task)| build_submit_request(task, &input.key.for_step(index))).collect();
    let reply = input.call_grpc(v1::SubmitManyRequest { items }).await?;
    let results = reply.results.into_iter().map(|item| match item.result {
        Some(submit_result::Result::Accepted(reply)) => {
            serde_json::to_value(ChangedTaskView::from(reply)).unwrap_or_default()
        }
        Some(submit_result::Result::Refused(failure)) => Problem::from(failure).to_value(),
        None => Problem::new(FailureKind::OutcomeUnknown, "the task was not answered").to_value(),
    });
    Ok(json_response(&serde_json::json!({ "results": results.collect::<Vec<Value>>() })))
}

async fn list(input: &ParsedRequest, filter: ListTasks, page: Page) -> HandlerResult {
    page.fetch_and_respond(input, filter.to_message(&input.request_scope())?, TaskView::new).await
}

async fn fetch_task(input: &ParsedRequest, task: &TaskRef) -> Result<v1::GetTaskReply, Problem> {
    let task = Some(to_wire::task_ref(task));
    input.call_grpc(v1::GetTaskRequest { task }).await
}

/// Returns a task and its definition.
async fn fetch_definition(input: &ParsedRequest, task: &TaskRef) -> Result<(v1::Task, TaskSpec), Problem> {
    let task = fetch_task(input, task).await?.task.unwrap_or_default();
    match decode_task_spec(&task) {
        Some(spec) => Ok((task, spec)),
        None => {
            let problem = format!("task {} has a form that this release does not know", task.id);
            Err(Problem::new(FailureKind::Unsupported, problem))
        }
    }
}

async fn get(input: &ParsedRequest, wait: WaitQuery) -> HandlerResult {
    let task = input.task_ref_from_path();
    wait.until_ended(input, Subject::Task(to_wire::task_ref(&task))).await?;
    let reply = fetch_task(input, &task).await?;
    let generation = reply.task.as_ref().map_or(0, |task| task.generation);
    Ok(with_generation_etag(json_response(&TaskDetails::new(reply)), generation))
}

/// Answers with a task after a change.
async fn changed_task_response(input: &ParsedRequest, reply: v1::TaskReply) -> HandlerResult {
    let id = TaskId(reply.id);
    Ok(match fetch_task(input, &TaskRef::Id(id)).await {
        Ok(v1::GetTaskReply { task: Some(task), .. }) => {
            let generation = task.generation;
            let reply = ChangedTaskView::from(reply);
            let handle = ChangedTaskView {
                state: reply.state,
                next_run: reply.next_run,
                ..ChangedTaskView::from(TaskView::new(task))
            };
            with_generation_etag(json_response(&handle), generation)
        }
        // The task was changed, even if this read fails.
        _ => json_response(&ChangedTaskView::from(reply)),
    })
}

async fn put(input: &ParsedRequest) -> HandlerResult {
    let mut task = read_task(input).await?;
    let reference = match input.task_ref_from_path() {
        TaskRef::Id(id) => TaskRef::Id(id),
        TaskRef::Name { name, .. } => {
            let own = task.spec.name.get_or_insert_with(|| name.clone());
            if *own != name {
                let problem = format!("{own:?} is not {name:?}, as in the path; PATCH renames a task");
                return Err(Rejection::invalid("name", problem).into());
            }
            let namespace = task.spec.namespace.clone();
            TaskRef::Name { namespace, name }
        }
    };
    let request = v1::ApplyRequest {
        request: build_submit_request(&task, &input.key).request,
        definition: Some(Definition::Spec(task.to_message())),
        late_ok: task.late_ok,
        ..Default::default()
    };
    apply_task_change(input, &reference, request).await
}

#[derive(Deserialize, JsonSchema)]
struct AppVersion {
    /// The label `app-version` of the workers that have these tasks
    version: String,
}

/// Names of the tasks that have changed.
#[derive(Serialize, JsonSchema)]
struct AppliedApp {
    created: Vec<String>,
    updated: Vec<String>,
    dequeued: Vec<String>,
    /// Up to ten workers of other versions. While there are any, the changes wait.
    waiting_for: Vec<String>,
}

async fn put_app_tasks(input: &ParsedRequest, AppVersion { version }: AppVersion) -> HandlerResult {
    let request = v1::ApplyAppRequest {
        namespace: input.namespace().to_owned(),
        app: input.path_param("app").to_owned(),
        version,
        tasks: read_tasks(input).await?.iter().map(Task::to_message).collect(),
    };
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&AppliedApp {
        created: reply.created,
        updated: reply.updated,
        dequeued: reply.dequeued,
        waiting_for: reply.waiting_for,
    }))
}

async fn patch(input: &ParsedRequest) -> HandlerResult {
    let request = v1::ApplyRequest {
        request: None,
        definition: Some(Definition::Patch(Value::Object(input.fields.clone()).to_string())),
        ..Default::default()
    };
    apply_task_change(input, &input.task_ref_from_path(), request).await
}

async fn apply_task_change(input: &ParsedRequest, task: &TaskRef, mut request: v1::ApplyRequest) -> HandlerResult {
    request.task = Some(to_wire::task_ref(task));
    match input.condition {
        Precondition::Exists => request.must_exist = true,
        condition => request.generation = condition.generation()?,
    }
    let reply = input.call_grpc(request).await?;
    let (generation, result) = (reply.generation, reply.result());
    let applied = AppliedTaskView::from_reply(reply, false);
    let response = match result {
        v1::ApplyResult::Created => created_response(applied.task.id.to_string(), &applied),
        _ => json_response(&applied),
    };
    Ok(with_generation_etag(response, generation))
}

async fn dequeue(input: &ParsedRequest, request: Dequeue) -> HandlerResult {
    let reply = input.call_grpc(request.to_message(input.path_param("task"), &input.request_scope())).await?;
    Ok(json_response(&ChangedTaskView::from(reply)))
}

async fn pause(input: &ParsedRequest, request: Pause) -> HandlerResult {
    let request = request.to_message(input.path_param("task"), &input.request_scope())?;
    changed_task_response(input, input.call_grpc(request).await?).await
}

async fn resume(input: &ParsedRequest) -> HandlerResult {
    let request = v1::ResumeRequest { request: None, task: Some(to_wire::task_ref(&input.task_ref_from_path())) };
    let reply = input.call_grpc(request).await?;
    changed_task_response(input, reply).await
}

async fn move_task(input: &ParsedRequest, request: MoveTask) -> HandlerResult {
    let mut request = request.to_message(input.path_param("task"), &input.request_scope())?;
    request.generation = input.condition.generation()?;
    changed_task_response(input, input.call_grpc(request).await?).await
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct TriggerRunRequest {
    /// Values of the parameters that the task declares
    params: BTreeMap<String, String>,
}

async fn trigger_run(input: &ParsedRequest, trigger: TriggerRunRequest) -> HandlerResult {
    let params: Vec<_> = trigger.params.into_iter().collect();
    let request = v1::TriggerRequest {
        request: None,
        task: Some(to_wire::task_ref(&input.task_ref_from_path())),
        params: to_wire::trigger_params(&params),
    };
    let handle = ChangedRunView::from(input.call_grpc(request).await?);
    Ok(match &handle.run {
        Some(run) => created_response(format!("../../runs/{run}"), &handle),
        // It waits in the spool until the scheduler is started.
        None => json_response_with_status(StatusCode::ACCEPTED, &handle),
    })
}

async fn backfill(input: &ParsedRequest, request: Backfill) -> HandlerResult {
    let message = request.to_message(input.path_param("task"), &input.request_scope())?;
    let reply = input.call_grpc(message).await?;
    Ok(json_response(&BackfillView::new(reply, request.dry_run)))
}

async fn list_revisions(input: &ParsedRequest) -> HandlerResult {
    let task = Some(to_wire::task_ref(&input.task_ref_from_path()));
    let reply = input.call_grpc(v1::ListRevisionsRequest { task }).await?;
    page_response(input, reply.revisions.into_iter().map(RevisionView::from), "")
}

async fn explain(input: &ParsedRequest) -> HandlerResult {
    let subject = v1::explain_request::Subject::Task(to_wire::task_ref(&input.task_ref_from_path()));
    let request = v1::ExplainRequest { subject: Some(subject) };
    let reply = input.call_grpc(request).await?;
    page_response(input, reply.lines, "")
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct LedgerQuery {
    /// Maximum number of runs: at most 1000; 100 by default
    #[schemars(range(max = 1000))]
    limit: u32,
}

/// Returns the outcome of each occurrence as one list: the stored runs, and the ledger lines about occurrences without a run.
async fn list_occurrence_outcomes(
    input: &ParsedRequest,
    LedgerQuery { limit }: LedgerQuery,
    part: ListOutcomes,
) -> HandlerResult {
    let request = part.to_message(input.path_param("task"), &input.request_scope())?;
    let before = request.before_unix_ms;
    let outcomes = input.call_grpc(request).await?;
    let task = input.task_ref_from_path();
    let mut lines = fetch_task(input, &task).await?.ledger;
    let mut readings = 1;
    // Lines and runs are read separately. A line that was written between the two reads would leave a gap in the list.
    let runs = loop {
        let request =
            v1::ListRunsRequest { task: Some(to_wire::task_ref(&task)), limit, ..v1::ListRunsRequest::default() };
        let runs = input.call_grpc(request).await?.runs;
        let now = fetch_task(input, &task).await?.ledger;
        let is_done = now == lines || readings == LEDGER_READS_MAX;
        lines = now;
        if is_done {
            break runs;
        }
        readings += 1;
    };
    page_response(input, list_occurrences_newest_first(runs, lines, &outcomes, before), "")
}

#[derive(Deserialize, JsonSchema)]
struct NextOccurrencesQuery {
    /// Occurrences: at most 1000; 5 by default
    #[schemars(range(max = 1000))]
    count: Option<u32>,
    /// Only occurrences after this instant; now by default
    after: Option<Time>,
}

/// Returns the next occurrences of a task, and a description of its schedule.
async fn list_next_occurrences(input: &ParsedRequest, next: NextOccurrencesQuery) -> HandlerResult {
    let (_, spec) = fetch_definition(input, &input.task_ref_from_path()).await?;
    let count = next.count.unwrap_or(OCCURRENCES_DEFAULT);
    let after =
        Time::optional_unix_ms(&next.after, "after", &input.request_scope())?.map_or(input.now, Timestamp::from_millis);
    let caller = (input.principal, InProcessTransport::new(&input.node, &input.parts));
    Ok(json_response(&explain_schedule(&*input.node, caller, spec, after, count).await?))
}

async fn delete_history(input: &ParsedRequest, request: DeleteHistory) -> HandlerResult {
    let request = request.to_message(input.path_param("task"), &input.request_scope())?;
    let reply = input.call_grpc(request).await?;
    Ok(json_response(&DeletedHistoryView { runs: reply.runs, ledger_lines: reply.ledger_lines }))
}
