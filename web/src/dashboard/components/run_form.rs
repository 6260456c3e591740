//! The form that asks for a run's parameters. It appears either as a dialog on the task's page or
//! as a separate page.

use askama::Template;
use askama::filters::HtmlSafe;
use sched_core::api_method::ApiMethod;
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
    /// Returns the form as a dialog. Returns `None` if the task has no parameters or the caller may
    /// not run it.
    pub(crate) fn dialog(request: &PageRequest, task: &v1::Task) -> Option<Self> {
        let form = Self { is_dialog: true, ..Self::new(request, task, &[]) };
        (request.is_allowed_for(ApiMethod::Trigger, task) && !form.inputs.is_empty())
            .then_some(form)
    }

    pub(crate) fn new(request: &PageRequest, task: &v1::Task, values: &[v1::Param]) -> Self {
        let input = |(name, spec): (&String, &v1::ParamSpec)| {
            let given = values.iter().find(|param| param.key == *name).map(|param| &param.value);
            let value = given.or(spec.default.as_ref()).cloned().unwrap_or_default();
            Input {
                kind: match spec.choices.is_empty() {
                    true if value.contains('\n') => InputKind::Lines,
                    true => InputKind::Line,
                    false => InputKind::Select,
                },
                name: format!("{FIELD_PREFIX}{name}"),
                label: name.clone(),
                value,
                placeholder: if spec.default.is_none() { "Required" } else { "" },
                help: spec.help.clone(),
                error: String::new(),
                choices: spec.choices.clone(),
            }
        };
        Self {
            up: request.up.clone(),
            task: task.id,
            title: format!("Run {}", task_name(task)),
            is_dialog: false,
            inputs: task.spec.iter().flat_map(|spec| &spec.params).map(input).collect(),
            problem: String::new(),
        }
    }
}
