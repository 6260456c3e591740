//! The form that starts a run with parameters, or calls a job with arguments. The form normally
//! appears as a dialog on the task's page, but gets its own page after an input error and for "Run
//! again". Validating the parameter values is left to the node.

use axum::response::Response;
use sched_core::api_method::ApiMethod;
use sched_proto::show::format_run_id;
use sched_proto::v1;

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::normalize_line_ends;
use crate::dashboard::components::items::task_ref_by_id;
use crate::dashboard::components::output::parse_run_id;
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::run_form::{FIELD_PREFIX, RunForm, takes_arguments};
use crate::dashboard::components::session::CsrfToken;
use crate::error::HttpError;

/// Shows the form. If the query parameter `like` names an earlier run, the form is prefilled with
/// that run's parameters.
pub(crate) async fn show(request: &PageRequest, task: &str) -> Result<PageContent, HttpError> {
    request.access.check_method(ApiMethod::Trigger, None)?;
    let task = request.fetch_task(task).await?.task.unwrap_or_default();

    let earlier_run = match request.query.get("like") {
        "" => None,
        run_id => {
            let get_run = v1::GetRunRequest { run: Some(parse_run_id(run_id)?) };
            request.read_local(get_run).await?.run
        }
    };

    let params = earlier_run.unwrap_or_default().params;
    let form = RunForm::new(request, &task, &params);
    PageContent::new(&form.title, &form)
}

/// Creates the run and redirects to its page. If that fails, shows the form again with the error.
pub(crate) async fn submit(
    request: &PageRequest,
    fields: &Fields,
    key: &CsrfToken,
    task: &str,
) -> Result<Response, HttpError> {
    let task = request.fetch_task(task).await?.task.unwrap_or_default();
    let params = read_values(&task, fields);
    let mut form = RunForm::new(request, &task, &params);

    // Include the parameter values in the request key. The browser's back button restores a form
    // with its old key, and submitting that form with different values must still start a new run.
    let values: Vec<_> = params.iter().map(|param| (&param.key, &param.value)).collect();
    let step = serde_json::json!([task.id, values]).to_string();
    let request_key = key.request_key_for(&step);
    let result = if takes_arguments(&task) {
        call_job(request, request_key, &task, fields).await
    } else {
        let task = task_ref_by_id(task.id);
        let trigger = v1::TriggerRequest { request: request_key, task, params };
        request.send(trigger).await.map(|reply| reply.run)
    };

    let run = match result {
        Ok(run) => run,
        Err(HttpError { status, failure }) => {
            match form.inputs.iter_mut().find(|input| input.name == failure.field) {
                Some(input) => input.set_error(&failure),
                None => form.problem = failure.message,
            }
            let content = PageContent { status, ..PageContent::new(&form.title, &form)? };
            return Ok(request.respond_with(&content, key, fields.get("back")));
        }
    };

    let (page, message) = match run.map(format_run_id) {
        Some(run) => (format!("runs/{run}"), format!("Run {run} was created.")),
        None => (format!("tasks/{}", task.id), "It runs when the scheduler is started.".to_owned()),
    };
    Ok(request.redirect_with_success(&format!("{}{page}", request.up), &message))
}

/// Enqueues the call that the form describes, and returns its run.
async fn call_job(
    request: &PageRequest,
    key: Option<v1::RequestKey>,
    task: &v1::Task,
    fields: &Fields,
) -> Result<Option<v1::RunId>, HttpError> {
    let arguments = fields.get("args");
    if !arguments.is_empty()
        && let Err(error) = serde_json::from_str::<serde::de::IgnoredAny>(arguments)
    {
        return Err(HttpError::malformed("args", format!("This is not JSON: {error}")));
    }

    let spec = task.spec.clone().unwrap_or_default();
    let call = v1::NewCall {
        job: spec.name.unwrap_or_default(),
        args: arguments.as_bytes().to_vec().into(),
        group_key: fields.optional("group_key"),
        ..Default::default()
    };
    let enqueue = v1::EnqueueRequest { request: key, namespace: spec.namespace, calls: vec![call] };
    Ok(request.send(enqueue).await?.runs.pop())
}

/// Returns the parameter values that the user entered in the form. An empty required field is
/// omitted, so that the node reports it as missing.
fn read_values(task: &v1::Task, fields: &Fields) -> Vec<v1::Param> {
    if takes_arguments(task) {
        return ["args", "group_key"].map(|name| v1::Param::new(name, fields.get(name))).into();
    }
    let Some(spec) = &task.spec else {
        return Vec::new();
    };

    let mut values = Vec::new();
    for (field, value) in fields.iter() {
        let Some(name) = field.strip_prefix(FIELD_PREFIX) else {
            continue;
        };

        let has_default = spec.params.get(name).is_some_and(|param| param.default.is_some());
        if has_default || !value.is_empty() {
            values.push(v1::Param::new(name, normalize_line_ends(value)));
        }
    }
    values
}
