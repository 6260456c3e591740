//! Converts between a task's parameter declarations and rows in the task form.
//!
//! A *parameter* is a value that is chosen when a run is started. The document's field `params`
//! declares all parameters in one JSON object, such as `{"SHOP": {"default": "eu"}}`. The form has
//! one row for each, with the fields `param-1-name`, `param-1-default` and so on.
//!
//! Row 1 belongs to the first declaration, row 2 to the second, and so on. As in
//! [`task_form`](super::task_form), only fields that the user changed are written back. So a
//! declaration keeps its `pattern`, which the form does not show, even if it is renamed.

use sched_core::Rejection;
use sched_core::limits::TRIGGER_PARAMS_MAX;
use sched_document::{Document, name};
use serde_json::{Map, Value};

use super::fields::Fields;
use super::input::Input;

/// One field in a parameter's row.
struct Part {
    /// Last segment of the form field's name. For an attribute, it is also the key in the parameter
    /// declaration.
    key: &'static str,
    label: &'static str,
    placeholder: &'static str,
}

/// The first field in a parameter's row.
const NAME_PART: Part = Part { key: "name", label: "Parameter", placeholder: "" };

/// The fields after the name. Each one edits an attribute of the parameter declaration.
const ATTRIBUTE_PARTS: [Part; 3] = [
    Part { key: "default", label: "Default", placeholder: "None: required" },
    Part { key: "choices", label: "Choices", placeholder: "Any, or: eu, us" },
    Part { key: "help", label: "Help", placeholder: "" },
];

/// Returns the name of a form field, such as `param-1-default`. Rows are counted from 1.
fn field_name(row: usize, key: &str) -> String {
    format!("param-{row}-{key}")
}

/// Returns the parameter name that a row of the form holds, or an empty string.
fn param_name(form: &Fields, row: usize) -> &str {
    form.get(&field_name(row, NAME_PART.key))
}

/// Returns the document's parameter declarations, by name.
fn declarations(document: &Document) -> Map<String, Value> {
    let json = document.text(name::PARAMS).unwrap_or_default();
    serde_json::from_str(json).unwrap_or_default()
}

/// Formats one attribute of a parameter declaration, such as its default, as a browser would submit
/// it from a single-line field.
fn format_attribute(value: &Value) -> String {
    if let Value::Array(choices) = value {
        let choices: Vec<String> = choices.iter().map(format_attribute).collect();
        return choices.join(", ");
    }

    let text = value.as_str().unwrap_or_default();
    text.replace(['\r', '\n'], " ").trim().to_owned()
}

/// For each parameter that the task document declares, adds one row of fields to `form`.
pub(crate) fn read(document: &Document, mut form: Fields) -> Fields {
    for (row, (name, declaration)) in (1..=TRIGGER_PARAMS_MAX).zip(declarations(document)) {
        form = form.with(&field_name(row, NAME_PART.key), &name);
        for part in ATTRIBUTE_PARTS {
            let text = format_attribute(&declaration[part.key]);
            form = form.with(&field_name(row, part.key), &text);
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
    // The form tab always submits the first row, even if it is blank. Without that row, as in the
    // YAML tab, the user has not edited the parameters here, so they must not be removed.
    let has_rows = form.get_all(&field_name(1, NAME_PART.key)).next().is_some();
    if !has_rows {
        return Ok(());
    }

    // Each row edits the old declaration at the same position.
    let old_params = declarations(document);
    let mut old_rows = old_params.clone().into_iter();
    let mut new_params = Map::new();
    for row in 1..=TRIGGER_PARAMS_MAX {
        let mut declaration = match old_rows.next() {
            Some((_, Value::Object(declaration))) => declaration,
            _ => Map::new(),
        };
        write_attributes(&mut declaration, form, row);

        let name = param_name(form, row);
        if name.is_empty() {
            continue;
        }
        let duplicate = new_params.insert(name.to_owned(), declaration.into());
        if duplicate.is_some() {
            return Err(Rejection::invalid(format!("params.{name}"), "is declared twice"));
        }
    }

    // Keep parameters beyond the limit, so that validation reports them and they are not silently
    // lost.
    new_params.extend(old_rows);

    if new_params != old_params
        && let Some(params_field) = sched_document::field(name::PARAMS)
    {
        if new_params.is_empty() {
            document.remove(params_field);
        } else {
            document.set(params_field, vec![Value::from(new_params).to_string()]);
        }
    }
    Ok(())
}

/// Copies the attributes that the user has changed in one row into the parameter's declaration. An
/// empty field removes its attribute.
fn write_attributes(declaration: &mut Map<String, Value>, form: &Fields, row: usize) {
    for Part { key, .. } in ATTRIBUTE_PARTS {
        let text = form.get(&field_name(row, key));
        let old_text = declaration.get(key).map(format_attribute).unwrap_or_default();
        if text == old_text {
            continue;
        }

        if text.is_empty() {
            declaration.remove(key);
        } else if key == "choices" {
            let choices: Value = text.split(',').map(str::trim).collect();
            declaration.insert(key.to_owned(), choices);
        } else {
            declaration.insert(key.to_owned(), text.into());
        }
    }
}

/// Returns the name of the form field for a path in the document, such as `params.SHOP.default`.
pub(crate) fn field_at(form: &Fields, path: &str) -> Option<String> {
    let path = path.strip_prefix("params.")?;
    let (name, key) = path.split_once('.').unwrap_or((path, NAME_PART.key));
    let row = (1..=TRIGGER_PARAMS_MAX).rfind(|row| param_name(form, *row) == name)?;
    Some(field_name(row, key))
}

/// Returns the input fields for all parameter rows, plus an empty row for adding a parameter.
pub(crate) fn build_inputs(form: &Fields) -> Vec<Input> {
    let last_used_row = (1..=TRIGGER_PARAMS_MAX).rfind(|row| !param_name(form, *row).is_empty());
    let row_count = TRIGGER_PARAMS_MAX.min(last_used_row.unwrap_or(0) + 1);

    let mut inputs = Vec::new();
    for row in 1..=row_count {
        for part in [NAME_PART].into_iter().chain(ATTRIBUTE_PARTS) {
            let name = field_name(row, part.key);
            let value = form.get(&name).to_owned();
            inputs.push(Input {
                name,
                label: format!("{} {row}", part.label),
                value,
                placeholder: part.placeholder,
                ..Input::default()
            });
        }
    }
    inputs
}
