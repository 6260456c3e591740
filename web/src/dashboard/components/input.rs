//! A field of a form, with its label, help and error.

use askama::Template;
use askama::filters::HtmlSafe;
use sched_proto::v1::Failure;

#[derive(Default, Debug)]
pub(crate) enum InputKind {
    /// A single-line text field. Any `choices` are offered as suggestions.
    #[default]
    Line,
    Lines,
    /// A drop-down list of the input's `choices`. If `placeholder` is set, the list also has an
    /// empty option.
    Select,
    /// A disabled field, whose help says where to edit the value instead.
    Absent,
}

#[derive(Template, Default, Debug)]
#[template(path = "input.html")]
pub(crate) struct Input {
    pub(crate) kind: InputKind,
    pub(crate) name: String,
    pub(crate) label: String,
    pub(crate) value: String,
    pub(crate) placeholder: &'static str,
    pub(crate) help: String,
    pub(crate) error: String,
    pub(crate) choices: Vec<String>,
}

impl HtmlSafe for Input {}

impl Input {
    /// Sets the error that is shown next to this field. If the message begins with the field's path
    /// in the task document, that path is removed or replaced by the field's label.
    pub(crate) fn set_error(&mut self, failure: &Failure) {
        self.error = match failure.message.strip_prefix(&format!("{}: ", failure.field)) {
            Some(error) if error.starts_with("is ") || error.starts_with("needs ") => {
                format!("{} {error}", self.label)
            }
            error => error.unwrap_or(&failure.message).to_owned(),
        };
    }

    pub(crate) fn with_kind(self, kind: InputKind) -> Self {
        Self { kind, ..self }
    }

    pub(crate) fn with_placeholder(self, placeholder: &'static str) -> Self {
        Self { placeholder, ..self }
    }

    pub(crate) fn with_choices(self, choices: impl IntoIterator<Item = impl ToString>) -> Self {
        let choices = choices.into_iter().map(|choice| choice.to_string()).collect();
        Self { choices, ..self }
    }
}
