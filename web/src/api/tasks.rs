//! Routes of tasks.

use super::answer::{json, page, with_generation, with_status};
use super::key::Key;
use super::route::{Answer, Condition, Input};
use super::wait::wait;
use crate::backend::Transport;
use crate::occurrences::explain_schedule;
use crate::problem::Problem;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use sched_core::ids::TaskRef;
use sched_core::task::TaskSpec;
use sched_core::{Reject, TaskId, Timestamp};
use sched_document::view::{Applied, Deleted, Handle, RunHandle, TaskDetails, TaskView, occurrences, run_id, spec_of};
use sched_document::{Context, Document, Task};
use sched_proto::convert::to_wire;
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::v1::apply_request::Definition;
use sched_proto::v1::{self, FailureKind, submit_result, wait_request::Subject};
use serde::Serialize;
use serde_json::Value;

/// How often a ledger is read again because it grew in between.
const LEDGER_READINGS_MAX: u32 = 5;
/// Occurrences when the caller does not say how many.
const OCCURRENCES_DEFAULT: u32 = 5;

/// Checks a document of a request.
async fn check_document(input: &Input, document: Document) -> Result<Result<Task, Reject>, Problem> {
    let (zones, now, namespace) = (input.node.zones(), input.now, input.namespace().to_owned());
    input
        .compute(move || document.task(&Context::remote(&*zones, now, &namespace)))
        .await
}

/// Checks the only document of a request.
async fn read_task(input: &mut Input) -> Result<Task, Problem> {
    let Ok([document]) = <[Document; 1]>::try_from(std::mem::take(&mut input.documents)) else {
        return Err(Reject::invalid("body", "has several tasks; expected one, or POST /v1/batch").into());
    };
    Ok(check_document(input, document).await??)
}

/// Checks the documents of a request. A mistake in one refuses all of them.
async fn read_tasks(input: &mut Input) -> Result<Vec<Task>, Problem> {
    let documents = std::mem::take(&mut input.documents);
    if documents.len() > SUBMIT_MANY_ITEMS_MAX {
        let problem = format!(
            "has {} tasks; expected at most {SUBMIT_MANY_ITEMS_MAX}",
            documents.len()
        );
        return Err(Reject::invalid("body", problem).into());
    }
    let mut tasks = Vec::with_capacity(documents.len());
    for (index, document) in documents.into_iter().enumerate() {
        tasks.push(check_document(input, document).await?.map_err(|reject| match reject {
            Reject::Invalid { field, problem } => Reject::invalid(format!("[{index}].{field}"), problem),
            reject => reject,
        })?);
    }
    Ok(tasks)
}

fn submission(task: &Task, key: &Key) -> v1::SubmitRequest {
    let own = task.request_id.clone().map(Key::Given);
    v1::SubmitRequest {
        request: own.as_ref().unwrap_or(key).call(&task.spec.namespace),
        task: Some(task.to_message()),
        late_ok: task.late_ok,
        document: None,
    }
}

fn created<T: Serialize>(location: String, value: &T) -> Response {
    let mut response = with_status(StatusCode::CREATED, value);
    if let Ok(location) = HeaderValue::try_from(location) {
        response.headers_mut().insert(header::LOCATION, location);
    }
    response
}

pub(super) async fn submit(mut input: Input) -> Answer {
    let task = read_task(&mut input).await?;
    let reply = input.scheduler().submit(submission(&task, &input.key)).await?;
    let handle = Handle::from(reply.into_inner());
    Ok(created(format!("tasks/{}", handle.id), &handle))
}

pub(super) async fn submit_batch(mut input: Input) -> Answer {
    let tasks = read_tasks(&mut input).await?;
    let numbered = tasks.iter().enumerate();
    let items = numbered
        .map(|(index, task)| submission(task, &input.key.step(index)))
        .collect();
    let reply = input.scheduler().submit_many(v1::SubmitManyRequest { items }).await?;
    let results = reply.into_inner().results.into_iter().map(|item| match item.result {
        Some(submit_result::Result::Accepted(reply)) => serde_json::to_value(Handle::from(reply)).unwrap_or_default(),
        Some(submit_result::Result::Refused(failure)) => Problem::from(failure).to_value(),
        None => Problem::new(FailureKind::OutcomeUnknown, "the task was not answered").to_value(),
    });
    Ok(json(&serde_json::json!({ "results": results.collect::<Vec<Value>>() })))
}

pub(super) async fn list(input: Input) -> Answer {
    let values = &input.values;
    let states = values.list("state").iter();
    let state = |word: &String| v1::TaskState::from_str_name(&format!("TASK_STATE_{}", word.to_uppercase()));
    let request = v1::ListTasksRequest {
        namespace: values.text("namespace").map(str::to_owned),
        states: states.filter_map(state).map(Into::into).collect(),
        labels: values.map("label"),
        limit: values.number("limit")?.unwrap_or(0),
        cursor: values.text_or_empty("cursor"),
        name: values.text_or_empty("name"),
        failing: values.has("failing"),
        paused: values.has("paused"),
        due_before_unix_ms: values.instant("due_before", input.now),
        ..v1::ListTasksRequest::default()
    };
    let reply = input.scheduler().list_tasks(request).await?.into_inner();
    let tasks: Vec<_> = reply.tasks.into_iter().map(TaskView::new).collect();
    page(&input, "tasks", &tasks, &reply.cursor)
}

async fn read(input: &Input, task: &TaskRef) -> Result<v1::GetTaskReply, Problem> {
    let task = Some(to_wire::task_ref(task));
    Ok(input
        .scheduler()
        .get_task(v1::GetTaskRequest { task })
        .await?
        .into_inner())
}

/// Returns a task and its definition.
async fn definition(input: &Input, task: &TaskRef) -> Result<(v1::Task, TaskSpec), Problem> {
    let task = read(input, task).await?.task.unwrap_or_default();
    match spec_of(&task) {
        Some(spec) => Ok((task, spec)),
        None => {
            let problem = format!("task {} has a form that this release does not know", task.id);
            Err(Problem::new(FailureKind::Unsupported, problem))
        }
    }
}

pub(super) async fn get(input: Input) -> Answer {
    let task = input.task();
    wait(&input, Subject::Task(to_wire::task_ref(&task))).await?;
    let reply = read(&input, &task).await?;
    let generation = reply.task.as_ref().map_or(0, |task| task.generation);
    Ok(with_generation(json(&TaskDetails::new(reply)), generation))
}

/// Answers with a task after a change.
async fn changed(input: &Input, reply: v1::TaskReply) -> Answer {
    let id = TaskId(reply.id);
    Ok(match read(input, &TaskRef::Id(id)).await {
        Ok(v1::GetTaskReply { task: Some(task), .. }) => {
            let generation = task.generation;
            let reply = Handle::from(reply);
            let handle = Handle {
                state: reply.state,
                next_run: reply.next_run,
                ..Handle::from(TaskView::new(task))
            };
            with_generation(json(&handle), generation)
        }
        // The task was changed, even if this read fails.
        _ => json(&Handle::from(reply)),
    })
}

pub(super) async fn put(mut input: Input) -> Answer {
    let mut task = read_task(&mut input).await?;
    let reference = match input.task() {
        TaskRef::Id(id) => TaskRef::Id(id),
        TaskRef::Name { name, .. } => {
            let own = task.spec.name.get_or_insert_with(|| name.clone());
            if *own != name {
                let problem = format!("{own:?} is not {name:?}, as in the path; PATCH renames a task");
                return Err(Reject::invalid("name", problem).into());
            }
            let namespace = task.spec.namespace.clone();
            TaskRef::Name { namespace, name }
        }
    };
    let request = v1::ApplyRequest {
        request: submission(&task, &input.key).request,
        definition: Some(Definition::Spec(task.to_message())),
        late_ok: task.late_ok,
        ..Default::default()
    };
    apply(&input, &reference, request).await
}

pub(super) async fn patch(input: Input) -> Answer {
    let request = v1::ApplyRequest {
        request: input.key.call(""),
        definition: Some(Definition::Patch(input.json.to_string())),
        ..Default::default()
    };
    apply(&input, &input.task(), request).await
}

async fn apply(input: &Input, task: &TaskRef, mut request: v1::ApplyRequest) -> Answer {
    request.task = Some(to_wire::task_ref(task));
    match input.condition {
        Condition::Exists => request.must_exist = true,
        condition => request.generation = condition.generation()?,
    }
    let reply = input.scheduler().apply(request).await?.into_inner();
    let (generation, result) = (reply.generation, reply.result());
    let applied = Applied::from_reply(reply, false);
    let response = match result {
        v1::ApplyResult::Created => created(applied.task.id.to_string(), &applied),
        _ => json(&applied),
    };
    Ok(with_generation(response, generation))
}

pub(super) async fn dequeue(input: Input) -> Answer {
    let request = v1::DequeueRequest {
        request: input.key.call(""),
        task: Some(to_wire::task_ref(&input.task())),
        kill: input.values.has("kill"),
    };
    let reply = input.scheduler().dequeue(request).await?.into_inner();
    Ok(json(&Handle::from(reply)))
}

pub(super) async fn pause(input: Input) -> Answer {
    let request = v1::PauseRequest {
        request: input.key.call(""),
        task: Some(to_wire::task_ref(&input.task())),
        until_unix_ms: input.values.instant("until", input.now),
        note: input.values.text_or_empty("note"),
    };
    let reply = input.scheduler().pause(request).await?.into_inner();
    changed(&input, reply).await
}

pub(super) async fn resume(input: Input) -> Answer {
    let request = v1::ResumeRequest {
        request: input.key.call(""),
        task: Some(to_wire::task_ref(&input.task())),
    };
    let reply = input.scheduler().resume(request).await?.into_inner();
    changed(&input, reply).await
}

pub(super) async fn move_task(input: Input) -> Answer {
    let values = &input.values;
    let at = values.instant("at", input.now).map(v1::move_request::Start::AtUnixMs);
    let delay = values
        .duration("in")
        .map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
    let start = match (at, delay.map(v1::move_request::Start::InMs)) {
        (Some(start), None) | (None, Some(start)) => start,
        _ => return Err(Reject::invalid("at", "expected one of at and in").into()),
    };
    let request = v1::MoveRequest {
        request: input.key.call(""),
        task: Some(to_wire::task_ref(&input.task())),
        start: Some(start),
        late_ok: values.has("late_ok"),
        generation: input.condition.generation()?,
    };
    let reply = input.scheduler().r#move(request).await?.into_inner();
    changed(&input, reply).await
}

pub(super) async fn run(input: Input) -> Answer {
    let params: Vec<_> = input.values.map("params").into_iter().collect();
    let request = v1::TriggerRequest {
        request: input.key.call(""),
        task: Some(to_wire::task_ref(&input.task())),
        params: to_wire::params(&params),
    };
    let handle = RunHandle::from(input.scheduler().trigger(request).await?.into_inner());
    Ok(match &handle.run {
        Some(run) => created(format!("../../runs/{run}"), &handle),
        // It waits in the spool until the scheduler is started.
        None => with_status(StatusCode::ACCEPTED, &handle),
    })
}

pub(super) async fn backfill(input: Input) -> Answer {
    let instant = |name| input.values.instant(name, input.now).unwrap_or_default();
    let request = v1::BackfillRequest {
        request: input.key.call(""),
        task: Some(to_wire::task_ref(&input.task())),
        from_unix_ms: instant("from"),
        to_unix_ms: instant("to"),
        at_once: input.values.has("at_once"),
    };
    let reply = input.scheduler().backfill(request).await?.into_inner();
    let handle = |run: v1::RunId| RunHandle {
        task: run.task,
        run: Some(run_id(run)),
    };
    let runs: Vec<_> = reply.runs.into_iter().map(handle).collect();
    page(&input, "runs", &runs, "")
}

pub(super) async fn explain(input: Input) -> Answer {
    let subject = v1::explain_request::Subject::Task(to_wire::task_ref(&input.task()));
    let request = v1::ExplainRequest { subject: Some(subject) };
    let reply = input.scheduler().explain(request).await?.into_inner();
    page(&input, "lines", &reply.lines, "")
}

/// Returns the outcome of each occurrence as one list: the stored runs, and the ledger lines about occurrences without a run.
pub(super) async fn ledger(input: Input) -> Answer {
    let task = input.task();
    let limit = input.values.number("limit")?.unwrap_or(0);
    let mut lines = read(&input, &task).await?.ledger;
    let mut readings = 1;
    // Lines and runs are read separately. A line that was written between the two reads would leave a gap in the list.
    let runs = loop {
        let request = v1::ListRunsRequest {
            task: Some(to_wire::task_ref(&task)),
            limit,
            ..v1::ListRunsRequest::default()
        };
        let runs = input.scheduler().list_runs(request).await?.into_inner().runs;
        let now = read(&input, &task).await?.ledger;
        let is_done = now == lines || readings == LEDGER_READINGS_MAX;
        lines = now;
        if is_done {
            break runs;
        }
        readings += 1;
    };
    page(&input, "occurrences", &occurrences(runs, lines), "")
}

/// Returns the next occurrences of a task, and a description of its schedule.
pub(super) async fn next(input: Input) -> Answer {
    let (_, spec) = definition(&input, &input.task()).await?;
    let count = input.values.number("count")?.unwrap_or(OCCURRENCES_DEFAULT);
    let after = input
        .values
        .instant("after", input.now)
        .map_or(input.now, Timestamp::from_millis);
    let caller = (input.principal, Transport::new(&input.node, &input.parts));
    Ok(json(&explain_schedule(&*input.node, caller, spec, after, count).await?))
}

pub(super) async fn delete_history(input: Input) -> Answer {
    let state = match input.values.text("state") {
        Some("finished") => v1::RunState::Finished,
        Some(_) => v1::RunState::Failed,
        None => v1::RunState::Unspecified,
    };
    let request = v1::DeleteHistoryRequest {
        request: input.key.call(""),
        task: Some(to_wire::task_ref(&input.task())),
        before_unix_ms: input.values.instant("before", input.now),
        state: state.into(),
    };
    let reply = input.scheduler().delete_history(request).await?.into_inner();
    Ok(json(&Deleted {
        runs: reply.runs,
        ledger_lines: reply.ledger_lines,
    }))
}
