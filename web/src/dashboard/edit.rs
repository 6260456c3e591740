//! The task editor: the document of `schedcli enqueue -f`, with errors, the next starts, and other starts at the same time.

use super::error_page_response;
use super::format::format_number;
use super::items::{task_name, task_ref_by_id};
use super::session::CsrfToken;
use super::task::{fetch_task, to_document, to_yaml};
use super::timeline::fetch_minutes;
use super::visit::{PageContent, PageRequest, read_form};
use crate::backend::{InProcessTransport, run_blocking_with_result};
use crate::occurrences::explain_schedule;
use crate::problem::Problem;
use askama::Template;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use sched_core::call::Call;
use sched_core::{Rejection, Timestamp};
use sched_document::{Context, Task};
use sched_proto::v1;

/// Starts that are shown before a task is saved.
const PREVIEW_STARTS_MAX: u32 = 5;
const MINUTE_MS: i64 = 60_000;
/// Field of the whole document in messages.
const DOCUMENT_FIELD: &str = "document";

/// Initial text of the form for a new task.
const EXAMPLE: &str = "\
name: nightly
schedule: {cron: \"H 3 * * *\", tz: ZONE}
action: {command: [/usr/bin/backup, --all]}
policy: {tries: 3, time_limit: 2h}
";

#[derive(Template)]
#[template(path = "edit.html")]
struct Page {
    heading: String,
    action: String,
    document: String,
    generation: u64,
    save: &'static str,
    cancel: String,
    has_problem: bool,
    field: String,
    problem: String,
    has_preview: bool,
    meaning: String,
    starts: Vec<PreviewedStart>,
    clock_changes: Vec<String>,
}

struct PreviewedStart {
    at: String,
    others: String,
}

/// The task that a form changes. Absent for a new one.
type StoredTask = Option<v1::Task>;

async fn fetch_stored_task(visit: &PageRequest) -> Result<StoredTask, Problem> {
    let path = visit.parts.uri.path();
    let Some(task) = path
        .strip_prefix("/ui/tasks/")
        .and_then(|path| path.strip_suffix("/edit"))
    else {
        return Ok(None);
    };
    Ok(fetch_task(visit, &super::decode_path_segment(task)).await?.task)
}

fn build_page(visit: &PageRequest, stored: &StoredTask, document: String, generation: u64) -> Page {
    let up = &visit.up;
    let (heading, action, cancel) = match stored {
        Some(task) => {
            let id = task.id;
            (
                format!("Edit {}", task_name(task)),
                format!("{up}tasks/{id}/edit"),
                format!("{up}tasks/{id}"),
            )
        }
        None => ("New task".to_owned(), format!("{up}tasks/new"), format!("{up}tasks")),
    };
    Page {
        heading,
        action,
        document,
        generation,
        save: if stored.is_some() { "Save" } else { "Create" },
        cancel,
        has_problem: false,
        field: String::new(),
        problem: String::new(),
        has_preview: false,
        meaning: String::new(),
        starts: Vec::new(),
        clock_changes: Vec::new(),
    }
}

/// Shows the form.
pub(super) async fn show(visit: PageRequest) -> Response {
    let shown = async {
        let stored = fetch_stored_task(&visit).await?;
        let (document, generation) = match &stored {
            Some(task) => (to_yaml(&to_document(task)?)?, task.generation),
            None => (EXAMPLE.replace("ZONE", &visit.clock.name), 0),
        };
        let page = build_page(&visit, &stored, document, generation);
        PageContent::new(&page.heading, &page)
    };
    match shown.await {
        Ok(content) => visit.respond(&content),
        Err(problem) => error_page_response(&visit, &problem),
    }
}

/// Checks or saves the submitted document.
pub(super) async fn save(visit: PageRequest, body: Body) -> Response {
    let response = process_task_form(&visit, body).await;
    response.unwrap_or_else(|problem| error_page_response(&visit, &problem))
}

async fn process_task_form(visit: &PageRequest, body: Body) -> Result<Response, Problem> {
    let form = read_form(body).await?;
    let key = CsrfToken::from_form(&visit.parts.headers, &form)?;
    let stored = fetch_stored_task(visit).await?;
    // Browsers end lines with CR LF.
    let text = form.get(DOCUMENT_FIELD).replace("\r\n", "\n");
    let generation = form.get("generation").parse().unwrap_or(0);
    let mut page = build_page(visit, &stored, format!("{text}\n"), generation);
    let outcome = match read_task(visit, &text).await {
        Ok(task) if form.get("do") == "save" => save_task(visit, &key, &stored, task, generation).await.map(Some),
        Ok(task) => add_start_preview(visit, task, &mut page).await.map(|()| None),
        Err(problem) => Err(problem),
    };
    match outcome {
        Ok(Some((id, message))) => {
            return Ok(visit.redirect(&format!("{}tasks/{id}", visit.up), true, &message));
        }
        Ok(None) => {}
        Err(problem) => {
            page.has_problem = true;
            page.field = problem.failure.field;
            page.problem = problem.failure.message;
        }
    }
    let status = if page.has_problem {
        StatusCode::UNPROCESSABLE_ENTITY
    } else {
        StatusCode::OK
    };
    let content = PageContent::new(&page.heading, &page)?;
    Ok(visit.respond_with(&PageContent { status, ..content }, &key, form.get("back")))
}

/// Reads the document, which has to describe one task.
async fn read_task(visit: &PageRequest, text: &str) -> Result<Task, Problem> {
    let (zones, now) = (visit.ui.node.time_zones(), Timestamp::from_millis(visit.clock.now));
    let text = text.to_owned();
    let read = move || {
        let documents = sched_document::read_without_aliases("task.yaml", &text)
            .map_err(|problem| Rejection::invalid(DOCUMENT_FIELD, problem))?;
        let [document] = documents.as_slice() else {
            let problem = format!("has {} tasks; expected one", documents.len());
            return Err(Rejection::invalid(DOCUMENT_FIELD, problem));
        };
        document.to_task(&Context::for_network_document(&*zones, now, "default"))
    };
    Ok(run_blocking_with_result(&*visit.ui.node, visit.access.principal, read).await??)
}

/// Stores the task, unless another one has its name or it has changed since the form was shown. Returns its id and what was done.
async fn save_task(
    visit: &PageRequest,
    key: &CsrfToken,
    stored: &StoredTask,
    task: Task,
    generation: u64,
) -> Result<(u64, String), Problem> {
    let Some(old) = stored else {
        let request = v1::SubmitRequest {
            request: key.step_request_key("create"),
            task: Some(task.to_message()),
            late_ok: task.late_ok,
            document: None,
        };
        let reply = visit.grpc_client().submit(request).await?.into_inner();
        let name = reply.name.unwrap_or_else(|| format!("task {}", reply.id));
        return Ok((reply.id, format!("{name} was created.")));
    };
    let request = v1::ApplyRequest {
        request: key.step_request_key("update"),
        task: task_ref_by_id(old.id),
        definition: Some(v1::apply_request::Definition::Spec(task.to_message())),
        late_ok: task.late_ok,
        generation: Some(generation),
        ..Default::default()
    };
    let reply = visit.grpc_client().apply(request).await?.into_inner();
    let message = match reply.result() {
        v1::ApplyResult::Created => "It had ended with the tasks that it follows, and was created anew.".to_owned(),
        v1::ApplyResult::Unchanged => "Nothing was changed.".to_owned(),
        _ if reply.changed.is_empty() => "Saved.".to_owned(),
        _ => format!("Changed: {}.", reply.changed.join(", ")),
    };
    Ok((reply.task.unwrap_or_default().id, message))
}

/// Adds the next starts to the page.
async fn add_start_preview(visit: &PageRequest, task: Task, page: &mut Page) -> Result<(), Problem> {
    visit.access.check_call(Call::Submit, Some(&task.spec.namespace))?;
    let (node, now) = (&visit.ui.node, Timestamp::from_millis(visit.clock.now));
    let caller = (visit.access.principal, InProcessTransport::new(node, &visit.parts));
    let explained = explain_schedule(&**node, caller, task.spec, now, PREVIEW_STARTS_MAX).await?;
    page.has_preview = true;
    page.meaning = explained.meaning;
    page.clock_changes = explained.clock_changes.into_iter().map(|change| change.text).collect();
    for at in explained.times.iter().map(|at| at.0.as_millis()) {
        page.starts.push(PreviewedStart {
            at: visit.clock.exact_html(at),
            others: count_starts_in_minute(visit, at).await?,
        });
    }
    Ok(())
}

/// Returns how many starts are expected in the same minute, if the caller may know.
async fn count_starts_in_minute(visit: &PageRequest, at: i64) -> Result<String, Problem> {
    if !visit.is_allowed(Call::Minutes) {
        return Ok(String::new());
    }
    let from = at - at.rem_euclid(MINUTE_MS);
    let reply = fetch_minutes(visit, from, from + MINUTE_MS).await?;
    Ok(format_number(reply.ahead.iter().map(|minute| minute.starts).sum()))
}
