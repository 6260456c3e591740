//! The task editor. Its two tabs show the same task document: one as a form ([`task_form`]), and
//! the other in the YAML format that `schedcli enqueue -f` reads.
//!
//! The browser sends the whole document with each request, so the node keeps no draft. Both tabs
//! show the task's next run times before anything is saved.
//!
//! The *draft* is the unsaved state of the editor: the document as YAML, and in the form tab also
//! the form's values. To *resolve* a draft is to parse the YAML and apply those values to it. The
//! YAML is sent in both tabs, so whatever the form cannot show survives an edit. The draft also
//! remembers the task's *generation* (version number), so that saving fails if someone else has
//! changed the task in the meantime.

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

/// Maximum number of daylight saving changes in the preview: one in spring and one in autumn.
const PREVIEW_CLOCK_CHANGES_MAX: usize = 2;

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
    groups: Vec<InputGroup>,
    params: Vec<Input>,
    /// Error message for the whole page, used if the error does not belong to a form field.
    problem: String,
    /// Preview of the next start times, or the error that prevented the preview.
    preview: Result<Preview, String>,
    zone: &'a str,
}

/// A heading of the form, and the inputs under it.
type InputGroup = (&'static str, Vec<Input>);

struct Preview {
    /// The schedule in words.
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

/// The task document that a draft describes.
struct ResolvedDraft {
    /// The document with the form's values applied, or the reason why the draft is invalid.
    document: Result<Document, HttpError>,
    /// Whether the task has a plain command, which the form can edit.
    has_command: bool,
}

impl Draft {
    /// Parses the draft's YAML, which must describe exactly one task.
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

        match <[Document; 1]>::try_from(documents) {
            Ok([document]) => Ok(document),
            Err(documents) => {
                let count = documents.len();
                Err(invalid(&format!("This describes {count} tasks; expected one.")))
            }
        }
    }

    /// Parses the YAML and applies the form's values to it.
    async fn resolve(&self, request: &PageRequest) -> Result<ResolvedDraft, HttpError> {
        let draft = self.clone();
        let zone = request.clock.name.clone();
        let resolve = move || draft.resolve_blocking(&zone);
        run_blocking_with_result(&*request.ui.node, request.access.principal, resolve).await
    }

    /// Does the work of [`Self::resolve`] on the current thread.
    fn resolve_blocking(self, zone: &str) -> ResolvedDraft {
        let mut document = match self.read_yaml() {
            Ok(document) => document,
            Err(error) => return ResolvedDraft { document: Err(error), has_command: false },
        };
        let has_command = task_form::has_plain_command(&document);

        let form = self.form.unwrap_or_default();
        match task_form::write(&mut document, &form, zone) {
            Ok(()) => ResolvedDraft { document: Ok(document), has_command },
            Err(rejection) => ResolvedDraft { document: Err(rejection.into()), has_command },
        }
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

/// Checks that the viewer may submit tasks, and fetches the task to edit, if there is one.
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
    let allowed_namespaces = request.access.rights.namespaces.names();
    let namespace = allowed_namespaces.and_then(|names| names.first());
    let form = Fields::default()
        .with("schedule", schedule_words::EXAMPLES[0])
        .with("zone", &request.clock.name)
        .with("namespace", namespace.map_or("", String::as_str));

    let mut document = Document::default();
    // This form was never shown to the user, so no time zone was preset in it.
    let preset_zone = "";
    task_form::write(&mut document, &form, preset_zone)?;
    Ok(document)
}

/// Shows the editor.
pub(crate) async fn show(
    request: &PageRequest,
    task: Option<&String>,
) -> Result<PageContent, HttpError> {
    let stored = fetch_stored_task(request, task).await?;
    let document = match &stored {
        Some(task) => to_document(task)?,
        None => new_document(request)?,
    };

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

    let error = match handle_button(request, form.get("do"), &key, &mut draft).await {
        Ok(Some(redirection)) => return Ok(redirection),
        Ok(None) => None,
        Err(error) => Some(error),
    };

    // If the outcome of saving is unknown, keep the form's request key, so that saving again is
    // safe. If the task was rejected, generate a new key for the corrected task.
    let is_rejected = error.as_ref().is_some_and(|error| error.status.is_client_error());
    let key = if is_rejected { CsrfToken::new(&request.parts.headers) } else { key };

    let content = render(request, &draft, error).await?;
    Ok(request.respond_with(&content, &key, form.get("back")))
}

/// Does what the pressed button asks for: switches the tab, checks the task, or saves it. Returns a
/// redirection after saving, and `None` if the editor stays open.
async fn handle_button(
    request: &PageRequest,
    button: &str,
    key: &CsrfToken,
    draft: &mut Draft,
) -> Result<Option<Response>, HttpError> {
    let document = draft.resolve(request).await?.document?;
    if matches!(button, "form" | "yaml") {
        draft.open(request, &document, button)?;
        return Ok(None);
    }

    check_required_fields(draft, &document)?;
    let task = read_task(request, document).await?;
    if button != "save" {
        return Ok(None);
    }

    let redirection = save_task(request, key, draft, task).await?;
    Ok(Some(redirection))
}

/// Rejects a form without a command. A new task also needs a name, because the dashboard's task
/// list looks tasks up by name.
fn check_required_fields(draft: &Draft, document: &Document) -> Result<(), Rejection> {
    if draft.form.is_none() {
        return Ok(());
    }

    if draft.stored.is_none() && !document.has(name::NAME) {
        let message = "is missing; expected for example nightly-backup";
        return Err(Rejection::invalid(name::NAME, message));
    }
    if lacks_action(document) {
        let message = "is missing; expected a line as for a shell";
        return Err(Rejection::invalid(name::ACTION_COMMAND, message));
    }

    Ok(())
}

fn lacks_action(document: &Document) -> bool {
    !sched_document::ACTION_FIELDS.iter().any(|kind| document.has(kind))
}

/// Converts a document to a task.
async fn read_task(request: &PageRequest, document: Document) -> Result<Task, HttpError> {
    let zones = request.ui.node.time_zones();
    let now = Timestamp::from_millis(request.clock.now);
    let read = move || document.to_task(&Context::for_network_document(&*zones, now, "default"));

    let task =
        run_blocking_with_result(&*request.ui.node, request.access.principal, read).await??;
    Ok(task)
}

/// Renders the editor with the contents of `draft`, and with the error of the last submission.
async fn render(
    request: &PageRequest,
    draft: &Draft,
    error: Option<HttpError>,
) -> Result<PageContent, HttpError> {
    let ResolvedDraft { document, has_command } = draft.resolve(request).await?;

    let is_new = draft.stored.is_none();
    let mut groups = match &draft.form {
        Some(form) => build_groups(request, form, has_command, is_new).await,
        None => Vec::new(),
    };
    let mut params = draft.form.as_ref().map(param_rows::build_inputs).unwrap_or_default();

    let status = if error.is_some() { StatusCode::UNPROCESSABLE_ENTITY } else { StatusCode::OK };
    let page_error = attach_error(error, draft, &mut groups, &mut params);

    let preview = match document {
        Ok(document) => build_preview(request, document).await,
        Err(error) => Err(error),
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
    let page = Page {
        heading,
        action: Fields::default().with("tz", &request.clock.name).to_url(&action),
        cancel,
        draft,
        groups,
        params,
        problem: page_error,
        preview: preview.map_err(|error| error.failure.message),
        zone: &request.clock.name,
    };
    Ok(PageContent { status, ..PageContent::new(&page.heading, &page)? })
}

/// Attaches an error to the input that caused it, and returns an empty string. If the form has no
/// such input, returns the error's message, to be shown for the whole page.
fn attach_error(
    error: Option<HttpError>,
    draft: &Draft,
    groups: &mut [InputGroup],
    params: &mut [Input],
) -> String {
    let failure = error.map(|error| error.failure).unwrap_or_default();
    let wrong_param =
        draft.form.as_ref().and_then(|form| param_rows::field_at(form, &failure.field));
    let wrong_field = match failure.kind() {
        FailureKind::NameTaken => Some("name"),
        _ => task_form::field_at(&failure.field).or(wrong_param.as_deref()),
    };

    let mut inputs = groups.iter_mut().flat_map(|(_, inputs)| inputs).chain(params);
    match inputs.find(|input| Some(input.name.as_str()) == wrong_field) {
        Some(input) => {
            input.set_error(&failure);
            String::new()
        }
        None => failure.message,
    }
}

/// Builds the inputs of the form tab, except for those of the parameters.
async fn build_groups(
    request: &PageRequest,
    form: &Fields,
    has_command: bool,
    is_new: bool,
) -> Vec<InputGroup> {
    // Ignore errors: workers are read only to suggest labels.
    let workers = request.fetch_workers(SUGGESTED_LABELS_MAX, "").await.unwrap_or_default().workers;
    let channels =
        request.read_local(v1::ListChannelsRequest {}).await.unwrap_or_default().channels;

    vec![
        ("What it does", action_inputs(form, has_command, is_new)),
        ("When it runs", schedule_inputs(form, &request.clock.name)),
        ("How it runs", policy_inputs(form, &workers, &channels)),
    ]
}

/// Builds the inputs for the task's name, command and description. Only a new task gets an input
/// for its namespace.
fn action_inputs(form: &Fields, has_command: bool, is_new: bool) -> Vec<Input> {
    let mut inputs = vec![build_input(form, "name", "Name", "")];
    if is_new {
        inputs.push(build_input(form, "namespace", "Namespace", "").with_placeholder("default"));
    }

    let (kind, help) = if has_command {
        (InputKind::Lines, "As in a shell: pipes, variables and several lines work.")
    } else {
        (InputKind::Absent, "Change this kind of action in the YAML tab.")
    };
    inputs.push(build_input(form, "command", "Command", help).with_kind(kind));

    let help = "What it is for, and what to do when it fails. Addresses become links.";
    inputs.push(build_input(form, "description", "Description", help).with_kind(InputKind::Lines));

    inputs
}

fn schedule_inputs(form: &Fields, viewer_zone: &str) -> Vec<Input> {
    let help = "Such as “every weekday at 8:30”, “every 15 minutes”, “on request”, or cron.";
    let zones = BTreeSet::from([viewer_zone, "UTC"]);

    vec![
        build_input(form, "schedule", "Schedule", help)
            .with_placeholder("As in the YAML tab")
            .with_choices(schedule_words::EXAMPLES),
        build_input(form, "zone", "Time zone", "").with_choices(zones),
    ]
}

/// Builds the inputs for the task's policies. The labels of `workers` and the names of `channels`
/// are offered as choices.
fn policy_inputs(form: &Fields, workers: &[v1::Worker], channels: &[v1::Channel]) -> Vec<Input> {
    let labels: BTreeSet<String> = workers
        .iter()
        .flat_map(|worker| &worker.labels)
        .map(|(key, value)| format!("{key}={value}"))
        .collect();

    vec![
        build_input(form, "worker", "Worker", "Labels that it must have, such as host=web1.")
            .with_placeholder("Any")
            .with_choices(labels.iter().take(SUGGESTED_LABELS_MAX as usize)),
        build_input(form, "limit", "Time limit", "A longer run is ended: 30m, 2h.")
            .with_placeholder("Default"),
        build_input(form, "tries", "Tries", "With more than 1, a failed run is tried again.")
            .with_placeholder("Default"),
        build_input(form, "channel", "Channel", "It hears of failures and of the recovery.")
            .with_choices(channels.iter().map(|channel| &channel.name))
            .with_kind(InputKind::Select)
            .with_placeholder("Default"),
    ]
}

/// Builds an input that holds the value of the field `name` in `form`.
fn build_input(form: &Fields, name: &str, label: &str, help: &str) -> Input {
    Input {
        name: name.to_owned(),
        label: label.to_owned(),
        help: help.to_owned(),
        value: form.get(name).to_owned(),
        ..Input::default()
    }
}

/// Stores the task, and redirects to its page. Fails if the name is taken, or if the task has
/// changed since the form was shown.
async fn save_task(
    request: &PageRequest,
    key: &CsrfToken,
    draft: &Draft,
    task: Task,
) -> Result<Response, HttpError> {
    match &draft.stored {
        None => create_task(request, key, task).await,
        Some(stored) => update_task(request, key, stored.id, draft.generation, task).await,
    }
}

async fn create_task(
    request: &PageRequest,
    key: &CsrfToken,
    task: Task,
) -> Result<Response, HttpError> {
    let submit = v1::SubmitRequest {
        request: key.request_key_for("create"),
        task: Some(task.to_message()),
        late_ok: task.late_ok,
        advise: true,
    };
    let reply = request.send(submit).await?;

    let name = reply.name.unwrap_or_else(|| format!("task {}", reply.id));
    let message = format!("{name} was created.");
    Ok(redirect_to_task(request, reply.id, &message, &reply.warnings))
}

/// Replaces the definition of the task `id`, provided that the task still has this `generation`.
async fn update_task(
    request: &PageRequest,
    key: &CsrfToken,
    id: u64,
    generation: u64,
    task: Task,
) -> Result<Response, HttpError> {
    let apply = v1::ApplyRequest {
        request: key.request_key_for("update"),
        task: task_ref_by_id(id),
        definition: Some(v1::apply_request::Definition::Spec(task.to_message())),
        late_ok: task.late_ok,
        generation: Some(generation),
        ..Default::default()
    };
    let reply = request.send(apply).await?;

    let message = match reply.result() {
        v1::ApplyResult::Created => {
            "It had ended with the tasks that it follows, and was created anew."
        }
        v1::ApplyResult::Unchanged => "Nothing was changed.",
        _ if reply.changed.is_empty() => "Saved.",
        _ => &format!("Changed: {}.", reply.changed.join(", ")),
    };
    let saved_id = reply.task.unwrap_or_default().id;
    Ok(redirect_to_task(request, saved_id, message, &reply.warnings))
}

/// Redirects to the page of a saved task, which shows the message and the warnings.
fn redirect_to_task(
    request: &PageRequest,
    id: u64,
    message: &str,
    warnings: &[String],
) -> Response {
    let url = format!("{}tasks/{id}", request.up);
    let is_good = warnings.is_empty();
    let text = format!("{message} {}", warnings.join(" "));
    request.redirect_with_message(&url, is_good, &text)
}

/// Computes the next start times of the task that `document` describes.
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
    let explanation = explain_schedule(
        request.transport(),
        request.access.principal,
        spec,
        Timestamp::from_millis(clock.now),
        PREVIEW_STARTS_MAX,
    )
    .await?;

    let times = explanation.times.iter().map(|at| at.0.as_millis());
    let changes = explanation.clock_changes.into_iter().take(PREVIEW_CLOCK_CHANGES_MAX);
    Ok(Preview {
        meaning,
        starts: times.map(|at| (clock.start_html(at), clock.relative_html(at))).collect(),
        notes: changes.map(|change| change.text).collect(),
    })
}
