//! The form that asks for a run's parameters. It appears either as a dialog on the task's page or
//! as a separate page.

use askama::Template;
use askama::filters::HtmlSafe;
use sched_core::api_method::ApiMethod;
use sched_proto::show::decode_task_spec;
use sched_proto::v1;

use super::input::{Input, InputKind};
use super::items::task_name;
use super::request::PageRequest;

/// Prefix of the field names. The node's errors use the same names, so each error can be shown at
/// its field.
pub(crate) const FIELD_PREFIX: &str = "params.";

#[derive(Template)]
#[template(path = "trigger.html")]
pub(crate) struct RunForm {
    up: String,
    task: u64,
    pub(crate) title: String,
    is_dialog: bool,
    pub(crate) inputs: Vec<Input>,
    /// An error message that does not belong to any single field.
    pub(crate) problem: String,
}

impl HtmlSafe for RunForm {}

impl RunForm {
    /// Returns the form as a dialog. Returns `None` if the task has neither parameters nor
    /// arguments, or the caller may not run it.
    pub(crate) fn dialog(request: &PageRequest, task: &v1::Task) -> Option<Self> {
        let form = Self { is_dialog: true, ..Self::new(request, task, &[]) };
        let method = if takes_arguments(task) { ApiMethod::Enqueue } else { ApiMethod::Trigger };
        let may_run = request.is_allowed_for(method, task);
        if may_run && !form.inputs.is_empty() { Some(form) } else { None }
    }

    /// Returns the form as a page. A parameter without an entry in `values` shows its default.
    pub(crate) fn new(request: &PageRequest, task: &v1::Task, values: &[v1::Param]) -> Self {
        let params = task.spec.iter().flat_map(|spec| &spec.params);
        let inputs = if takes_arguments(task) {
            build_call_inputs(values)
        } else {
            params.map(|(name, spec)| build_input(name, spec, values)).collect()
        };

        Self {
            up: request.up.clone(),
            task: task.id,
            title: format!("Run {}", task_name(task)),
            is_dialog: false,
            inputs,
            problem: String::new(),
        }
    }
}

/// Whether the form calls a job. A job with a schedule runs without arguments.
pub(crate) fn takes_arguments(task: &v1::Task) -> bool {
    task.job.is_some() && decode_task_spec(task).is_some_and(|spec| !spec.schedule.is_periodic())
}

/// Builds the fields of a call, filled in from `values`.
fn build_call_inputs(values: &[v1::Param]) -> Vec<Input> {
    let input = |name: &str, label: &str, help: &str| {
        let value = values.iter().find(|param| param.key == name).map(|param| param.value.clone());
        Input {
            name: name.to_owned(),
            label: label.to_owned(),
            value: value.unwrap_or_default(),
            help: help.to_owned(),
            ..Input::default()
        }
    };

    let arguments = input("args", "Arguments", r#"As JSON, such as {"order": 42}."#);
    let group_key = input("group_key", "Group key", "Optional, such as the id of a customer.");
    vec![arguments.with_kind(InputKind::Lines), group_key]
}

/// Builds the field for one parameter, filled in from `values` or else with the default.
fn build_input(name: &str, spec: &v1::ParamSpec, values: &[v1::Param]) -> Input {
    let supplied_value = values.iter().find(|param| param.key == name).map(|param| &param.value);
    let value = supplied_value.or(spec.default.as_ref()).cloned().unwrap_or_default();

    let kind = if !spec.choices.is_empty() {
        InputKind::Select
    } else if value.contains('\n') {
        InputKind::Lines
    } else {
        InputKind::Line
    };

    Input {
        kind,
        name: format!("{FIELD_PREFIX}{name}"),
        label: name.to_owned(),
        value,
        placeholder: if spec.default.is_none() { "Required" } else { "" },
        help: spec.help.clone(),
        error: String::new(),
        choices: spec.choices.clone(),
    }
}
