//! Converts between a task's parameter declarations and rows in the task form. As in
//! [`task_form`](super::task_form), only fields that the user changed are written back.

use sched_core::Rejection;
use sched_core::limits::TRIGGER_PARAMS_MAX;
use sched_document::{Document, name};
use serde_json::{Map, Value};

use super::fields::Fields;
use super::input::Input;

/// The form fields in a parameter's row, after its name. Each tuple holds a field's key in the
/// parameter declaration, its label, and its placeholder text.
const PARTS: [(&str, &str, &str); 3] = [
    ("default", "Default", "None: required"),
    ("choices", "Choices", "Any, or: eu, us"),
    ("help", "Help", ""),
];

fn field_name(row: usize, part: &str) -> String {
    format!("param-{row}-{part}")
}

fn declarations(document: &Document) -> Map<String, Value> {
    serde_json::from_str(document.text(name::PARAMS).unwrap_or_default()).unwrap_or_default()
}

/// Formats one attribute of a parameter declaration, such as its default, as a browser would submit
/// it from a single-line field.
fn format_part(part: &Value) -> String {
    match part {
        Value::Array(choices) => choices.iter().map(format_part).collect::<Vec<_>>().join(", "),
        _ => part.as_str().unwrap_or_default().replace(['\r', '\n'], " ").trim().to_owned(),
    }
}

/// For each parameter that the task document declares, adds one row of fields to `form`.
pub(crate) fn read(document: &Document, mut form: Fields) -> Fields {
    for (row, (name, declared)) in (1..=TRIGGER_PARAMS_MAX).zip(declarations(document)) {
        form = form.with(&field_name(row, "name"), &name);
        for (part, ..) in PARTS {
            form = form.with(&field_name(row, part), &format_part(&declared[part]));
        }
    }
    form
}

/// Writes the form's parameter rows back into the document from which they were [`read`]. If a row
/// has no name, its parameter is removed.
///
/// # Errors
/// Fails if two rows have the same name.
pub(crate) fn write(document: &mut Document, form: &Fields) -> Result<(), Rejection> {
    if form.get_all(&field_name(1, "name")).next().is_none() {
        return Ok(());
    }
    let old = declarations(document);
    let mut new = Map::new();
    let mut old_rows = old.clone().into_iter();
    for row in 1..=TRIGGER_PARAMS_MAX {
        let mut declared = old_rows
            .next()
            .and_then(|(_, declared)| declared.as_object().cloned())
            .unwrap_or_default();
        for (part, ..) in PARTS {
            match form.get(&field_name(row, part)) {
                text if text == declared.get(part).map(format_part).unwrap_or_default() => None,
                "" => declared.remove(part),
                text if part == "choices" => {
                    declared.insert(part.to_owned(), text.split(',').map(str::trim).collect())
                }
                text => declared.insert(part.to_owned(), text.into()),
            };
        }
        let name = form.get(&field_name(row, "name"));
        if !name.is_empty() && new.insert(name.to_owned(), declared.into()).is_some() {
            return Err(Rejection::invalid(format!("params.{name}"), "is declared twice"));
        }
    }
    // Keep parameters beyond the limit, so that validation reports them and they are not silently
    // lost.
    new.extend(old_rows);
    if new != old
        && let Some(params) = sched_document::field(name::PARAMS)
    {
        document
            .set(params, Vec::from_iter((!new.is_empty()).then(|| Value::from(new).to_string())));
    }
    Ok(())
}

/// Returns the name of the form field for a path in the document, such as `params.SHOP.default`.
pub(crate) fn field_at(form: &Fields, place: &str) -> Option<String> {
    let place = place.strip_prefix("params.")?;
    let (name, part) = place.split_once('.').unwrap_or((place, "name"));
    let row = (1..=TRIGGER_PARAMS_MAX).rfind(|row| form.get(&field_name(*row, "name")) == name)?;
    Some(field_name(row, part))
}

/// Returns the input fields for all parameter rows, plus an empty row for adding a parameter.
pub(crate) fn build_inputs(form: &Fields) -> Vec<Input> {
    let used =
        (1..=TRIGGER_PARAMS_MAX).rfind(|row| !form.get(&field_name(*row, "name")).is_empty());
    let inputs = (1..=TRIGGER_PARAMS_MAX.min(used.unwrap_or(0) + 1)).flat_map(|row| {
        [("name", "Parameter", "")].into_iter().chain(PARTS).map(
            move |(part, label, placeholder)| Input {
                name: field_name(row, part),
                label: format!("{label} {row}"),
                value: form.get(&field_name(row, part)).to_owned(),
                placeholder,
                ..Input::default()
            },
        )
    });
    inputs.collect()
}
