//! The task editor. Its two tabs show the same task document: one as a form ([`task_form`]), and
//! the other in the YAML format that `schedcli enqueue -f` reads.
//!
//! The browser sends the whole document with each request, so the node keeps no draft. Both tabs
//! show the task's next run times before anything is saved.

use std::collections::BTreeSet;

use askama::Template;
use axum::http::StatusCode;
use axum::response::Response;
use sched_core::api_method::ApiMethod;
use sched_core::{Rejection, Timestamp};
use sched_document::{Context, Document, Task, name};
use sched_proto::v1::{self, FailureKind};

use crate::backend::run_blocking_with_result;
use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{Html, normalize_line_ends};
use crate::dashboard::components::input::{Input, InputKind};
use crate::dashboard::components::items::{describe_schedule_of, task_name, task_ref_by_id};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::session::CsrfToken;
use crate::dashboard::components::task_form::{self, to_document, to_yaml};
use crate::dashboard::components::{param_rows, schedule_words};
use crate::error::HttpError;
use crate::occurrences::explain_schedule;

/// Number of upcoming starts in the preview.
const PREVIEW_STARTS_MAX: u32 = 5;
/// Maximum number of worker labels that the form suggests. It also limits how many workers are read
/// to collect the labels.
const SUGGESTED_LABELS_MAX: u32 = 200;

#[derive(Template)]
#[template(path = "edit.html")]
struct Page<'a> {
    heading: String,
    action: String,
    cancel: String,
    draft: &'a Draft,
    /// The fields of the form, under their headings.
    groups: Vec<(&'static str, Vec<Input>)>,
    params: Vec<Input>,
    /// Error message for the whole page, used if the error does not belong to a form field.
    problem: String,
    /// Preview of the next start times, or the error that prevented the preview.
    preview: Result<Preview, String>,
    zone: &'a str,
}

struct Preview {
    meaning: String,
    /// Each start as an absolute and a relative time.
    starts: Vec<(Html, Html)>,
    notes: Vec<String>,
}

/// The unsaved contents of the task editor.
#[derive(Clone)]
struct Draft {
    /// The task that is being edited. Absent for a new task.
    stored: Option<v1::Task>,
    /// Generation of the stored task when editing began.
    generation: u64,
    yaml: String,
    /// The values of the form, which override those in `yaml`. This is `None` if the user is
    /// editing in the YAML tab.
    form: Option<Fields>,
}

impl Draft {
    fn read_yaml(&self) -> Result<Document, HttpError> {
        // If the user has not changed the YAML, use the stored document, because the conversion to
        // YAML loses binary contents.
        if let Some(stored) = self.stored.as_ref().map(to_document).transpose()?
            && to_yaml(&stored)? == self.yaml
        {
            return Ok(stored);
        }
        let invalid = |error: &str| {
            HttpError::new(FailureKind::Invalid, error.trim_start_matches("task.yaml: "))
        };
        let documents = sched_document::read_without_aliases("task.yaml", &self.yaml)
            .map_err(|error| invalid(&error))?;
        let [document] = <[Document; 1]>::try_from(documents).map_err(|all| {
            invalid(&format!("This describes {} tasks; expected one.", all.len()))
        })?;
        Ok(document)
    }

    /// Returns the task document with the form's values applied. Also returns whether the task has
    /// a plain command, which the form can edit.
    async fn resolve(
        &self,
        request: &PageRequest,
    ) -> Result<(Result<Document, HttpError>, bool), HttpError> {
        let draft = self.clone();
        let zone = request.clock.name.clone();
        let resolve = move || {
            let document = draft.read_yaml();
            let has_command = document.as_ref().is_ok_and(task_form::has_plain_command);
            let changed = document.and_then(|mut document| {
                task_form::write(&mut document, &draft.form.unwrap_or_default(), &zone)?;
                Ok(document)
            });
            (changed, has_command)
        };
        run_blocking_with_result(&*request.ui.node, request.access.principal, resolve).await
    }

    /// Loads a task document into the editor. `tab` selects whether it appears as YAML or as a
    /// form.
    fn open(
        &mut self,
        request: &PageRequest,
        document: &Document,
        tab: &str,
    ) -> Result<(), HttpError> {
        self.yaml = to_yaml(document)?;
        self.form = (tab != "yaml").then(|| task_form::read(document, &request.clock.name));
        Ok(())
    }
}

async fn fetch_stored_task(
    request: &PageRequest,
    task: Option<&String>,
) -> Result<Option<v1::Task>, HttpError> {
    request.access.check_method(ApiMethod::Submit, None)?;
    let Some(task) = task else {
        return Ok(None);
    };
    Ok(request.fetch_task(task).await?.task)
}

/// Returns the initial document that the editor shows for a new task.
fn new_document(request: &PageRequest) -> Result<Document, HttpError> {
    let namespace = request.access.rights.namespaces.names().and_then(|names| names.iter().next());
    let form = Fields::default()
        .with("schedule", schedule_words::EXAMPLES[0])
        .with("zone", &request.clock.name);
    let mut document = Document::default();
    task_form::write(
        &mut document,
        &form.with("namespace", namespace.map_or("", String::as_str)),
        "",
    )?;
    Ok(document)
}

/// Shows the editor.
pub(crate) async fn show(
    request: &PageRequest,
    task: Option<&String>,
) -> Result<PageContent, HttpError> {
    let stored = fetch_stored_task(request, task).await?;
    let document = stored.as_ref().map_or_else(|| new_document(request), to_document)?;
    let mut draft = Draft {
        generation: stored.as_ref().map_or(0, |task| task.generation),
        stored,
        yaml: String::new(),
        form: None,
    };
    draft.open(request, &document, request.query.get("tab"))?;
    render(request, &draft, None).await
}

/// Checks or saves the submitted document.
pub(crate) async fn submit(
    request: &PageRequest,
    form: &Fields,
    key: CsrfToken,
    task: Option<&String>,
) -> Result<Response, HttpError> {
    let mut draft = Draft {
        stored: fetch_stored_task(request, task).await?,
        generation: form.get("generation").parse().unwrap_or(0),
        yaml: normalize_line_ends(form.get_all("document").next().unwrap_or_default()),
        form: (form.get("tab") == "form").then(|| form.clone()),
    };
    let carry_out = async {
        let document = draft.resolve(request).await?.0?;
        let verb = form.get("do");
        if matches!(verb, "form" | "yaml") {
            return draft.open(request, &document, verb).map(|()| None);
        }
        check_required_fields(&draft, &document)?;
        let task = read_task(request, document).await?;
        if verb == "save" {
            save_task(request, &key, &draft, task).await.map(Some)
        } else {
            Ok(None)
        }
    };
    Ok(match carry_out.await {
        Ok(Some(redirection)) => redirection,
        outcome => {
            let error = outcome.err();
            // If the outcome of saving is unknown, keep the form's request key, so that saving
            // again is safe. If the task was rejected, generate a new key for the corrected task.
            let is_refused = error.as_ref().is_some_and(|error| error.status.is_client_error());
            let key = if is_refused { CsrfToken::new(&request.parts.headers) } else { key };
            request.respond_with(&render(request, &draft, error).await?, &key, form.get("back"))
        }
    })
}

/// Rejects a form without a command. A new task also needs a name, because the dashboard's task
/// list looks tasks up by name.
fn check_required_fields(draft: &Draft, document: &Document) -> Result<(), Rejection> {
    if draft.form.is_none() {
        return Ok(());
    }
    if draft.stored.is_none() && !document.has(name::NAME) {
        return Err(Rejection::invalid(
            name::NAME,
            "is missing; expected for example nightly-backup",
        ));
    }
    if lacks_action(document) {
        return Err(Rejection::invalid(
            name::ACTION_COMMAND,
            "is missing; expected a line as for a shell",
        ));
    }
    Ok(())
}

fn lacks_action(document: &Document) -> bool {
    !sched_document::ACTION_FIELDS.iter().any(|kind| document.has(kind))
}

async fn read_task(request: &PageRequest, document: Document) -> Result<Task, HttpError> {
    let zones = request.ui.node.time_zones();
    let now = Timestamp::from_millis(request.clock.now);
    let read = move || document.to_task(&Context::for_network_document(&*zones, now, "default"));
    Ok(run_blocking_with_result(&*request.ui.node, request.access.principal, read).await??)
}

async fn render(
    request: &PageRequest,
    draft: &Draft,
    error: Option<HttpError>,
) -> Result<PageContent, HttpError> {
    let (document, has_command) = draft.resolve(request).await?;
    let mut groups = match &draft.form {
        Some(form) => build_groups(request, form, has_command, draft.stored.is_none()).await,
        None => Vec::new(),
    };
    let status = error.as_ref().map_or(StatusCode::OK, |_| StatusCode::UNPROCESSABLE_ENTITY);
    let failure = error.map(|error| error.failure).unwrap_or_default();
    let mut params = draft.form.as_ref().map(param_rows::build_inputs).unwrap_or_default();
    let wrong_param =
        draft.form.as_ref().and_then(|form| param_rows::field_at(form, &failure.field));
    let wrong = match failure.kind() {
        FailureKind::NameTaken => Some("name"),
        _ => task_form::field_at(&failure.field).or(wrong_param.as_deref()),
    };
    let mut inputs = groups.iter_mut().flat_map(|(_, inputs)| inputs).chain(&mut params);
    let error = match inputs.find(|input| Some(input.name.as_str()) == wrong) {
        Some(input) => {
            input.set_error(&failure);
            String::new()
        }
        None => failure.message,
    };
    let up = &request.up;
    let (heading, action, cancel) = match &draft.stored {
        Some(task) => (
            format!("Edit {}", task_name(task)),
            format!("{up}tasks/{}/edit", task.id),
            format!("{up}tasks/{}", task.id),
        ),
        None => ("New task".to_owned(), format!("{up}tasks/new"), format!("{up}tasks")),
    };
    let preview = async { build_preview(request, document?).await }
        .await
        .map_err(|error| error.failure.message);
    let page = Page {
        heading,
        action: Fields::default().with("tz", &request.clock.name).to_url(&action),
        cancel,
        draft,
        groups,
        params,
        problem: error,
        preview,
        zone: &request.clock.name,
    };
    Ok(PageContent { status, ..PageContent::new(&page.heading, &page)? })
}

async fn build_groups(
    request: &PageRequest,
    form: &Fields,
    has_command: bool,
    is_new: bool,
) -> Vec<(&'static str, Vec<Input>)> {
    let input = |name: &str, label: &str, help: &str| Input {
        name: name.to_owned(),
        label: label.to_owned(),
        help: help.to_owned(),
        value: form.get(name).to_owned(),
        ..Input::default()
    };
    // Ignore errors: workers are read only to suggest labels.
    let workers = request.fetch_workers(SUGGESTED_LABELS_MAX, "").await.unwrap_or_default().workers;
    let labels: BTreeSet<String> = workers
        .iter()
        .flat_map(|worker| &worker.labels)
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    let mut what = vec![input("name", "Name", "")];
    what.extend(is_new.then(|| input("namespace", "Namespace", "").with_placeholder("default")));
    what.push(if has_command {
        input("command", "Command", "As in a shell: pipes, variables and several lines work.")
            .with_kind(InputKind::Lines)
    } else {
        input("command", "Command", "Change this kind of action in the YAML tab.")
            .with_kind(InputKind::Absent)
    });
    what.push(
        input(
            "description",
            "Description",
            "What it is for, and what to do when it fails. Addresses become links.",
        )
        .with_kind(InputKind::Lines),
    );
    let schedule = "Such as “every weekday at 8:30”, “every 15 minutes”, “on request”, or cron.";
    let when = vec![
        input("schedule", "Schedule", schedule)
            .with_placeholder("As in the YAML tab")
            .with_choices(schedule_words::EXAMPLES),
        input("zone", "Time zone", "")
            .with_choices(BTreeSet::from([request.clock.name.as_str(), "UTC"])),
    ];
    let channels =
        request.read_local(v1::ListChannelsRequest {}).await.unwrap_or_default().channels;
    let how = vec![
        input("worker", "Worker", "Labels that it must have, such as host=web1.")
            .with_placeholder("Any")
            .with_choices(labels.iter().take(SUGGESTED_LABELS_MAX as usize)),
        input("limit", "Time limit", "A longer run is ended: 30m, 2h.").with_placeholder("Default"),
        input("tries", "Tries", "With more than 1, a failed run is tried again.")
            .with_placeholder("Default"),
        input("channel", "Channel", "It hears of failures and of the recovery.")
            .with_choices(channels.iter().map(|channel| &channel.name))
            .with_kind(InputKind::Select)
            .with_placeholder("Default"),
    ];
    vec![("What it does", what), ("When it runs", when), ("How it runs", how)]
}

/// Stores the task, and redirects to its page. Fails if the name is taken, or if the task has
/// changed since the form was shown.
async fn save_task(
    request: &PageRequest,
    key: &CsrfToken,
    draft: &Draft,
    task: Task,
) -> Result<Response, HttpError> {
    let redirect_to_task = |id: u64, message: &str, warnings: &[String]| {
        request.redirect(
            &format!("{}tasks/{id}", request.up),
            warnings.is_empty(),
            &format!("{message} {}", warnings.join(" ")),
        )
    };
    let Some(old) = &draft.stored else {
        let call = v1::SubmitRequest {
            request: key.step_request_key("create"),
            task: Some(task.to_message()),
            late_ok: task.late_ok,
            advise: true,
        };
        let reply = request.send(call).await?;
        let name = reply.name.unwrap_or_else(|| format!("task {}", reply.id));
        return Ok(redirect_to_task(reply.id, &format!("{name} was created."), &reply.warnings));
    };
    let call = v1::ApplyRequest {
        request: key.step_request_key("update"),
        task: task_ref_by_id(old.id),
        definition: Some(v1::apply_request::Definition::Spec(task.to_message())),
        late_ok: task.late_ok,
        generation: Some(draft.generation),
        ..Default::default()
    };
    let reply = request.send(call).await?;
    let message = match reply.result() {
        v1::ApplyResult::Created => {
            "It had ended with the tasks that it follows, and was created anew."
        }
        v1::ApplyResult::Unchanged => "Nothing was changed.",
        _ if reply.changed.is_empty() => "Saved.",
        _ => &format!("Changed: {}.", reply.changed.join(", ")),
    };
    Ok(redirect_to_task(reply.task.unwrap_or_default().id, message, &reply.warnings))
}

async fn build_preview(
    request: &PageRequest,
    mut document: Document,
) -> Result<Preview, HttpError> {
    // Use a placeholder command, so that the preview works before the user has typed a command.
    if lacks_action(&document) {
        task_form::set(&mut document, name::ACTION_COMMAND, vec!["true".to_owned()]);
    }
    let spec = read_task(request, document).await?.spec;
    request.access.check_method(ApiMethod::Submit, Some(&spec.namespace))?;
    let clock = &request.clock;
    let meaning = describe_schedule_of(request, &spec);
    let explained = explain_schedule(
        request.transport(),
        request.access.principal,
        spec,
        Timestamp::from_millis(clock.now),
        PREVIEW_STARTS_MAX,
    )
    .await?;
    let times = explained.times.iter().map(|at| at.0.as_millis());
    // Show at most two daylight saving changes: one in spring and one in autumn.
    let changes = explained.clock_changes.into_iter().take(2).map(|change| change.text);
    Ok(Preview {
        meaning,
        starts: times.map(|at| (clock.start_html(at), clock.relative_html(at))).collect(),
        notes: changes.collect(),
    })
}
