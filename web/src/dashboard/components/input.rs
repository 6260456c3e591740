//! A field of a form, with its label, help and error.

use askama::Template;
use askama::filters::HtmlSafe;
use sched_proto::v1::Failure;

#[derive(Default, Debug)]
pub(crate) enum InputKind {
    /// A single-line text field. Any `choices` are offered as suggestions.
    #[default]
    Line,
    /// A text area.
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
    /// Sets the error that is shown next to this field. The field's label replaces its path in the
    /// task document.
    pub(crate) fn set_error(&mut self, failure: &Failure) {
        self.error = if failure.field_error.is_empty() {
            failure.message.clone()
        } else {
            format!("{}: {}", self.label, failure.field_error)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_of_a_field_begins_with_its_label() {
        for (field_error, expected) in [
            ("is 0", "Tries: is 0"),
            ("expected 1 to 1000", "Tries: expected 1 to 1000"),
            ("", "the whole message"),
        ] {
            let mut input = Input { label: "Tries".to_owned(), ..Input::default() };
            input.set_error(&Failure {
                message: "the whole message".to_owned(),
                field_error: field_error.to_owned(),
                ..Failure::default()
            });
            assert_eq!(input.error, expected);
        }
    }
}
