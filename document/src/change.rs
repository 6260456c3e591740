//! Changes some fields of a stored task, for `schedcli update` and for merge patches. The task is
//! converted to a document, and the document is changed and parsed again. This way, a change passes
//! the same checks as a new task.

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
        let mut names = fields().iter().map(|field| field.name.as_str());
        names.any(|given| self.has(given) && ![name::LATE_OK, name::REQUEST_ID].contains(&given))
    }
}

/// Returns a copy of the stored task in which the fields in `given` are set and the fields in
/// `unset` are removed.
///
/// The task is converted to a document, the given fields are merged into it, and the result is
/// parsed like any other document. If no field of the schedule changes, the stored schedule is
/// kept. The same applies to the action.
///
/// # Errors
/// The error names the invalid field and says what would be accepted.
pub fn apply_changes(
    stored: &TaskSpec,
    given: &Document,
    unset: &[String],
    context: &Context<'_>,
) -> Result<Task, Rejection> {
    if unset.is_empty() && !given.has_definition_fields() {
        let problem = "names nothing to change; expected for example `policy.tries` 3";
        return Err(Rejection::invalid("update", problem));
    }
    let mut merged = Document::from_spec(stored);
    remove_incompatible_fields(&mut merged, given);
    merged.remove_overridden_values(given);
    // A document shows secret variables under `env`, too. A secret that `given` sets must stay.
    for key in unset.iter().filter_map(|path| path.strip_prefix("action.env.")) {
        merged.unset(&format!("action.secret_env.{key}"))?;
    }
    merged.merge(given);
    for name in unset {
        merged.unset(name)?;
    }
    let changes =
        |part: &str| given.has_section(part) || unset.iter().any(|name| is_within(name, part));
    rebuild_task(stored, &merged, changes, context)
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
    let before = Document::from_spec(stored);
    let mut merged = before.clone();
    let given = document_from_json(&strip_removals(patch, "", &mut merged)?)?;
    remove_incompatible_fields(&mut merged, &given);
    merged.remove_overridden_values(&given);
    let mut json = serde_json::to_value(&merged)
        .map_err(|error| Rejection::invalid("task", error.to_string()))?;
    merge_json(&mut json, patch);
    let mut merged = document_from_json(&json)?;
    merged.restore_binary_fields(&before);
    rebuild_task(stored, &merged, |part| patch.get(part).is_some(), context)
}

/// Reads a document from its JSON form.
fn document_from_json(json: &Value) -> Result<Document, Rejection> {
    serde_path_to_error::deserialize(json).map_err(|error| {
        let field = Some(error.path().to_string()).filter(|path| path != ".");
        Rejection::invalid(field.unwrap_or_else(|| "task".to_owned()), error.inner().to_string())
    })
}

/// Returns a patch without its `null` entries, after checking that each of them names a known
/// field. Fields that have another key in the JSON form are removed from `merged` here, because
/// `merge_json` would miss them.
fn strip_removals(patch: &Value, place: &str, merged: &mut Document) -> Result<Value, Rejection> {
    let Value::Object(entries) = patch else {
        return Ok(patch.clone());
    };
    let mut given = Map::new();
    for (key, value) in entries {
        let place = if place.is_empty() { key.clone() } else { format!("{place}.{key}") };
        if value.is_null() {
            check_field_path(&place)?;
            if place.starts_with("action.secret_") {
                merged.unset(&place)?;
            } else if place == "schedule.calendar" {
                merged.unset(name::SCHEDULE_CALENDARS)?;
            }
        } else if field(&place).is_some_and(|field| field.form == ValueKind::Json) {
            // The keys inside a JSON value are not fields of the task document, so they are not
            // checked.
            given.insert(key.clone(), value.clone());
        } else {
            given.insert(key.clone(), strip_removals(value, &place, merged)?);
        }
    }
    Ok(Value::Object(given))
}

/// Checks the path of a field that the caller wants to remove. An unknown path is rejected as a
/// typo.
fn check_field_path(place: &str) -> Result<(), Rejection> {
    // Keys that a document accepts as other names for fields.
    const ALIAS_PATHS: [&str; 3] = ["action.headers", "action.input", "schedule.calendar"];
    let is_known = |field: &Field| {
        field.name == place
            || is_within(&field.name, place)
            || (field.form == ValueKind::Map && is_within(place, &field.name))
    };
    if ALIAS_PATHS.contains(&place)
        || is_within(place, ALIAS_PATHS[0])
        || fields().iter().any(is_known)
    {
        return Ok(());
    }
    let (prefix, key) = match place.rsplit_once('.') {
        Some((part, key)) => (format!("{part}."), key),
        None => (String::new(), place),
    };
    Err(Rejection::invalid(place, document::unknown_field_message(&prefix, key)))
}

/// Applies a merge patch.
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
    changes: impl Fn(&str) -> bool,
    context: &Context<'_>,
) -> Result<Task, Rejection> {
    let mut task = merged.to_task(context)?;
    task.spec.namespace.clone_from(&stored.namespace);
    if !changes("schedule") {
        task.spec.schedule.clone_from(&stored.schedule);
        task.spec.bounds.clone_from(&stored.bounds);
        task.spec.zone.clone_from(&stored.zone);
        task.starts_when_accepted = false;
    }
    if !changes("action") {
        task.spec.action.clone_from(&stored.action);
    }
    Ok(task)
}

/// Removes every field of `merged` that conflicts with `given`. If `given` sets a kind of schedule,
/// such as `cron`, the schedule fields that do not apply to that kind are removed. If `given`
/// changes the kind of action, all fields of the old action are removed.
fn remove_incompatible_fields(merged: &mut Document, given: &Document) {
    if let Some(form) = SCHEDULE_FIELDS.into_iter().find(|form| given.has(form)) {
        merged.retain(|field| {
            !field.name.starts_with("schedule.") || field.name == form || field.with.contains(&form)
        });
    }
    if let Some(kind) = ACTION_FIELDS.into_iter().find(|kind| given.has(kind))
        && !merged.has(kind)
        // Adding a command to a container action does not change the kind of the action.
        && !(kind == name::ACTION_COMMAND && merged.has(name::ACTION_IMAGE))
    {
        merged.retain(|field| !field.name.starts_with("action."));
    }
}
