//! Changes some fields of a stored task, for `schedcli update` and for merge patches. The task is
//! converted to a document, and the document is changed and parsed again. This way, a change passes
//! the same checks as a new task.
//!
//! The document is not simply overwritten, because an old field can contradict a new one. Both
//! entry points take these steps:
//!
//! 1. Remove the fields that the change displaces. A new form of schedule or kind of action
//!    displaces the fields of the old one, and a secret displaces the plain value of the same
//!    variable, header or input, or the other way round.
//! 2. Set and remove the fields that the change names.
//! 3. Parse the result, and put the stored schedule and action back if the change does not mention
//!    them.

use sched_core::Rejection;
use sched_core::task::TaskSpec;
use serde_json::{Map, Value};

use crate::document::{self, Document};
use crate::field::{
    ACTION_FIELDS, Field, SCHEDULE_FIELDS, ValueKind, field, fields, is_within, name,
};
use crate::task::{Context, Task};

impl Document {
    /// Whether the document sets any field of the task itself. `late_ok` and `request_id` concern
    /// only the request.
    pub fn has_definition_fields(&self) -> bool {
        let request_fields = [name::LATE_OK, name::REQUEST_ID];
        let mut names = fields().iter().map(|field| field.name.as_str());
        names.any(|name| self.has(name) && !request_fields.contains(&name))
    }
}

/// Returns a copy of the stored task in which the fields in `changes` are set and the fields in
/// `unset` are removed.
///
/// The task is converted to a document, the changes are merged into it, and the result is
/// parsed like any other document. If no field of the schedule changes, the stored schedule is
/// kept. The same applies to the action.
///
/// # Errors
/// The error names the invalid field and says what would be accepted.
pub fn apply_changes(
    stored: &TaskSpec,
    changes: &Document,
    unset: &[String],
    context: &Context<'_>,
) -> Result<Task, Rejection> {
    if unset.is_empty() && !changes.has_definition_fields() {
        let message = "names nothing to change; expected for example `policy.tries` 3";
        return Err(Rejection::invalid("update", message));
    }

    let mut merged = Document::from_spec(stored);
    remove_incompatible_fields(&mut merged, changes);
    merged.remove_overridden_values(changes);

    // A document shows secret variables under `env`, too, so such a path also removes a secret.
    // This comes before the merge, because a secret that `changes` sets must stay.
    for key in unset.iter().filter_map(|path| path.strip_prefix("action.env.")) {
        merged.unset(&format!("action.secret_env.{key}"))?;
    }

    merged.merge(changes);
    for path in unset {
        merged.unset(path)?;
    }

    let is_section_changed = |section: &str| {
        changes.has_section(section) || unset.iter().any(|path| is_within(path, section))
    };
    rebuild_task(stored, &merged, is_section_changed, context)
}

/// Applies a JSON merge patch (RFC 7396) to the stored task's document and returns the resulting
/// task. `null` removes a field, objects are merged, and everything else is replaced. If the patch
/// sets another kind of schedule or action, the fields of the old kind are removed automatically.
///
/// # Errors
/// The error names the invalid field and says what would be accepted.
pub fn apply_merge_patch(
    stored: &TaskSpec,
    patch: &Value,
    context: &Context<'_>,
) -> Result<Task, Rejection> {
    let original = Document::from_spec(stored);

    // Remove the fields that the patch displaces but `merge_json` would keep.
    let mut base = original.clone();
    let additions = split_off_removals(patch, "", &mut base)?;
    let changes = document_from_json(&additions)?;
    remove_incompatible_fields(&mut base, &changes);
    base.remove_overridden_values(&changes);

    // Apply the patch to the document's JSON form.
    let mut json = serde_json::to_value(&base)
        .map_err(|error| Rejection::invalid("task", error.to_string()))?;
    merge_json(&mut json, patch);
    let mut merged = document_from_json(&json)?;
    merged.restore_binary_fields(&original);

    let is_section_changed = |section: &str| patch.get(section).is_some();
    rebuild_task(stored, &merged, is_section_changed, context)
}

/// Reads a document from its JSON form.
fn document_from_json(json: &Value) -> Result<Document, Rejection> {
    serde_path_to_error::deserialize(json).map_err(|error| {
        let path = error.path().to_string();
        let field = if path == "." { "task".to_owned() } else { path };
        Rejection::invalid(field, error.inner().to_string())
    })
}

/// Returns what a patch sets, which is the patch without its `null` entries. Each such entry must
/// name a known field. `parent` is the path of `patch` in the whole patch, and is empty at the top.
///
/// Most removals are left to `merge_json`. But the JSON form has `action.secret_env` under `env`,
/// for example, so `merge_json` would not find that path. Fields with such another key are removed
/// from `base` here.
fn split_off_removals(
    patch: &Value,
    parent: &str,
    base: &mut Document,
) -> Result<Value, Rejection> {
    let Value::Object(entries) = patch else {
        return Ok(patch.clone());
    };

    let mut additions = Map::new();
    for (key, value) in entries {
        let path = if parent.is_empty() { key.clone() } else { format!("{parent}.{key}") };

        if value.is_null() {
            check_field_path(&path)?;
            if path.starts_with("action.secret_") {
                base.unset(&path)?;
            } else if path == "schedule.calendar" {
                base.unset(name::SCHEDULE_CALENDARS)?;
            }
            continue;
        }

        // The keys inside a JSON value are not fields of the task document, so they are not
        // checked.
        let is_json_field = field(&path).is_some_and(|field| field.form == ValueKind::Json);
        let value =
            if is_json_field { value.clone() } else { split_off_removals(value, &path, base)? };
        additions.insert(key.clone(), value);
    }
    Ok(Value::Object(additions))
}

/// Checks the path of a field that the caller wants to remove. An unknown path is rejected as a
/// typo.
fn check_field_path(path: &str) -> Result<(), Rejection> {
    // Keys that a document accepts as other names for fields.
    const ALIAS_PATHS: [&str; 3] = ["action.headers", "action.input", "schedule.calendar"];

    let is_alias = ALIAS_PATHS.contains(&path) || is_within(path, "action.headers");
    if is_alias || fields().iter().any(|field| path_refers_to(path, field)) {
        return Ok(());
    }

    let (prefix, key) = match path.rsplit_once('.') {
        Some((section, key)) => (format!("{section}."), key),
        None => (String::new(), path),
    };
    Err(Rejection::invalid(path, document::unknown_field_message(&prefix, key)))
}

/// Whether `path` names `field`, a section that contains it, or a key of its mapping.
fn path_refers_to(path: &str, field: &Field) -> bool {
    field.name == path
        || is_within(&field.name, path)
        || (field.form == ValueKind::Map && is_within(path, &field.name))
}

/// Applies a JSON merge patch (RFC 7396) to `target`.
fn merge_json(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        target.clone_from(patch);
        return;
    };

    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(target) = target else { return };

    for (key, value) in patch {
        if value.is_null() {
            target.remove(key);
        } else {
            merge_json(target.entry(key.clone()).or_insert(Value::Null), value);
        }
    }
}

/// Parses a changed document into a task. If no field of the schedule changes, the stored schedule
/// is kept. The same applies to the action.
fn rebuild_task(
    stored: &TaskSpec,
    merged: &Document,
    is_section_changed: impl Fn(&str) -> bool,
    context: &Context<'_>,
) -> Result<Task, Rejection> {
    let mut task = merged.to_task(context)?;
    task.spec.namespace.clone_from(&stored.namespace);

    if !is_section_changed("schedule") {
        task.spec.schedule.clone_from(&stored.schedule);
        task.spec.bounds.clone_from(&stored.bounds);
        task.spec.zone.clone_from(&stored.zone);
        task.starts_when_accepted = false;
    }
    if !is_section_changed("action") {
        task.spec.action.clone_from(&stored.action);
    }

    Ok(task)
}

/// Removes every field of `document` that conflicts with `changes`. If `changes` sets a form of
/// schedule, such as `cron`, the schedule fields that do not apply to that form are removed. If it
/// sets another kind of action, all fields of the old action are removed.
fn remove_incompatible_fields(document: &mut Document, changes: &Document) {
    if let Some(form) = SCHEDULE_FIELDS.into_iter().find(|form| changes.has(form)) {
        document.retain(|field| {
            !field.name.starts_with("schedule.") || field.name == form || field.with.contains(&form)
        });
    }

    if let Some(kind) = ACTION_FIELDS.into_iter().find(|kind| changes.has(kind)) {
        // Adding a command to a container action does not change the kind of the action.
        let is_container_command = kind == name::ACTION_COMMAND && document.has(name::ACTION_IMAGE);
        if !document.has(kind) && !is_container_command {
            document.retain(|field| !field.name.starts_with("action."));
        }
    }
}
