//! Converts between a task document and the fields in the task form.
//!
//! Only fields that the user changed are written back. So the document keeps all settings that the
//! form omits or shows in simplified form.

use sched_core::Rejection;
use sched_document::{ACTION_FIELDS, Document, field, fields, name, yaml};
use sched_proto::show::{decode_task_spec, shell_quote};
use sched_proto::v1;

use super::fields::Fields;
use super::format::normalize_line_ends;
use super::{param_rows, schedule_words};
use crate::error::HttpError;

const SHELL: [&str; 2] = ["/bin/sh", "-c"];
const POLICY_REQUIRE: &str = "policy.require";
const POLICY_NOTIFY: &str = "policy.notify";

/// Each form field, with the path in the task document that it edits. An error is shown at the
/// first field whose path matches.
const INPUT_PATHS: [(&str, &str); 10] = [
    ("name", name::NAME),
    ("namespace", name::NAMESPACE),
    ("description", name::DESCRIPTION),
    ("command", "action"),
    ("zone", name::SCHEDULE_TZ),
    ("schedule", "schedule"),
    ("worker", POLICY_REQUIRE),
    ("tries", "policy.tries"),
    ("limit", "policy.time_limit"),
    ("channel", POLICY_NOTIFY),
];

/// Returns the name of the form field that edits `path`, which is a path in the task document. For
/// example, the field `limit` edits `policy.time_limit`.
pub(crate) fn field_at(path: &str) -> Option<&'static str> {
    let (input, _) = INPUT_PATHS.into_iter().find(|(_, parent)| is_at_or_below(path, parent))?;
    Some(input)
}

/// Whether `path` is the path `parent`, or the path of one of its fields or items.
fn is_at_or_below(path: &str, parent: &str) -> bool {
    path.strip_prefix(parent).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

/// Whether the form can edit the task's action. Returns `true` if the action is a command, or if
/// the document has no action yet.
pub(crate) fn has_plain_command(document: &Document) -> bool {
    ACTION_FIELDS.iter().all(|kind| *kind == name::ACTION_COMMAND || !document.has(kind))
}

/// Returns the form's values for a document. If the document's schedule uses no time zone, the
/// form's time zone field is preset to `zone`, in case the user switches to a schedule that needs a
/// zone.
pub(crate) fn read(document: &Document, zone: &str) -> Fields {
    let mut form = param_rows::read(document, Fields::default());
    for (input, path) in INPUT_PATHS {
        let text = match input {
            "command" => format_command(document.list(name::ACTION_COMMAND)),
            "schedule" => schedule_words::format(document).unwrap_or_default(),
            "zone" => {
                let default_zone = if takes_zone(document) { "UTC" } else { zone };
                document.text(path).unwrap_or(default_zone).to_owned()
            }
            "channel" => {
                let first_channel = document.list(path).iter().find(|rule| is_channel(rule));
                first_channel.cloned().unwrap_or_default()
            }
            _ => document.list(path).join(", "),
        };
        form = form.with(input, &text);
    }
    form
}

/// Copies the fields that the user has changed from `form` into `document`. This is the same
/// document that [`read`] used to fill in the form.
///
/// # Errors
/// Fails if the schedule cannot be parsed, or a parameter is declared twice.
pub(crate) fn write(document: &mut Document, form: &Fields, zone: &str) -> Result<(), Rejection> {
    let original_form = read(document, zone);

    for (input, path) in INPUT_PATHS {
        let is_submitted = form.get_all(input).next().is_some();
        let old_text = original_form.get(input);
        let text = normalize_line_ends(form.get(input));
        if !is_submitted || text == normalize_line_ends(old_text) {
            continue;
        }

        match input {
            "command" => set(document, name::ACTION_COMMAND, parse_command(&text)),
            // The document would be rejected with a zone that its schedule does not take. If the
            // schedule changes too, the next arm sets the zone.
            "zone" if !takes_zone(document) => {}
            "schedule" => {
                write_schedule(document, &text)?;
                if takes_zone(document) {
                    set(document, name::SCHEDULE_TZ, to_items(form.get("zone")));
                }
            }
            "worker" => {
                let labels = text.split(',').flat_map(|label| to_items(label.trim())).collect();
                set(document, path, labels);
            }
            "channel" => {
                // The new channel replaces the one that the form showed. All other rules stay.
                let old_rules = document.list(path);
                let other_rules =
                    old_rules.iter().filter(|rule| **rule != old_text && **rule != text);
                let mut rules = to_items(&text);
                rules.extend(other_rules.cloned());
                set(document, path, rules);
            }
            _ => set(document, path, to_items(&text)),
        }
    }

    param_rows::write(document, form)
}

/// Converts a text to the items of a document field. An empty text gives no items, so that [`set`]
/// removes the field.
fn to_items(text: &str) -> Vec<String> {
    if text.is_empty() { Vec::new() } else { vec![text.to_owned()] }
}

/// Sets the document's field at `path`, or removes it if `items` is empty. Does nothing if there is
/// no such field.
pub(crate) fn set(document: &mut Document, path: &str, items: Vec<String>) {
    if let Some(field) = field(path) {
        document.set(field, items);
    }
}

/// Whether a notification rule is just the name of a channel, without an event or a URL.
fn is_channel(rule: &str) -> bool {
    !rule.contains(['=', ':'])
}

/// Whether the document has a kind of schedule that accepts a time zone.
fn takes_zone(document: &Document) -> bool {
    let Some(zone_field) = field(name::SCHEDULE_TZ) else {
        return false;
    };
    zone_field.with.iter().any(|kind| document.has(kind))
}

/// Replaces the document's schedule with the schedule that `words` describe. Keeps the schedule
/// options that still apply.
fn write_schedule(document: &mut Document, words: &str) -> Result<(), Rejection> {
    let Some((kind, value)) = schedule_words::parse(words) else {
        let expected =
            "\"every day at 03:00\", \"every 15 minutes\", \"on request\" or a cron expression";
        let message = format!("{words:.80?} is not understood; expected for example {expected}");
        return Err(Rejection::invalid("schedule", message));
    };

    // Clear the old schedule, and the options that the new kind of schedule does not accept.
    for field in fields() {
        if field.name.starts_with("schedule.") && !field.with.contains(&kind) {
            document.remove(field);
        }
    }

    set(document, kind, vec![value]);
    Ok(())
}

/// Returns `SCRIPT` if the command is `/bin/sh -c SCRIPT`.
pub(crate) fn shell_script(words: &[String]) -> Option<&str> {
    let (script, shell) = words.split_last()?;
    (shell == SHELL).then_some(script)
}

/// Quotes an argument for a shell, unless it is a parameter placeholder such as `{param:NAME}`.
fn quote(word: &str) -> String {
    match word.strip_prefix("{param:").and_then(|rest| rest.strip_suffix('}')) {
        Some(name) if shell_quote(name) == name => word.to_owned(),
        _ => shell_quote(word),
    }
}

/// Formats a command's arguments as a shell command line.
fn format_command(words: &[String]) -> String {
    if let Some(script) = shell_script(words) {
        return script.to_owned();
    }

    let quoted_words: Vec<String> = words.iter().map(|word| quote(word)).collect();
    quoted_words.join(" ")
}

/// Turns a command line into arguments. Most command lines are wrapped in `/bin/sh -c`. An absolute
/// path with plain arguments runs directly, so that an argument can be a placeholder such as
/// `{param:NAME}`.
fn parse_command(line: &str) -> Vec<String> {
    if line.is_empty() {
        return Vec::new();
    }

    let runs_directly = line.starts_with('/') && line.split(' ').all(|word| quote(word) == word);
    if runs_directly {
        line.split_whitespace().map(str::to_owned).collect()
    } else {
        SHELL.into_iter().chain([line]).map(str::to_owned).collect()
    }
}

/// Returns the document that describes a task.
pub(crate) fn to_document(task: &v1::Task) -> Result<Document, HttpError> {
    let Some(spec) = decode_task_spec(task) else {
        let message = "This release does not know this form of task.";
        return Err(HttpError::new(v1::FailureKind::Unsupported, message));
    };
    Ok(Document::from_spec(&spec))
}

pub(crate) fn to_yaml(document: &Document) -> Result<String, HttpError> {
    yaml::to_string(document)
        .map_err(|error| HttpError::new(v1::FailureKind::Unsupported, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TASK: &str = "
name: dump
labels: {team: ops}
params: {DAY: {default: '', pattern: '[0-9]*'}, SHOP: {choices: ['a,b', c]}}
description: \"two\\nlines\\n\"
schedule: {cron: 30 2 * * *, tz: Asia/Tokyo, jitter: 5m}
action: {command: [pg_dump, a b], env: {PASSWORD: {secret: db}}}
policy: {tries: 3, overlap: skip, require: {disk: large}, notify: [ops, end=audit]}";

    fn document(yaml: &str) -> Document {
        sched_document::read("task.yaml", yaml).unwrap().remove(0)
    }

    #[test]
    fn a_changed_field_changes_nothing_else() {
        for (input, text, old, new) in [
            ("description", "two\r\nlines", "", ""),
            ("tries", " ", "tries: 3,", ""),
            ("command", "ls | wc", "[pg_dump, a b]", "[/bin/sh, -c, ls | wc]"),
            ("command", "/bin/ls -l", "[pg_dump, a b]", "[/bin/ls, -l]"),
            ("command", "/bin/ls *", "[pg_dump, a b]", "[/bin/sh, -c, /bin/ls *]"),
            ("schedule", "every hour", "cron: 30 2 * * *", "every: 1h"),
            (
                "schedule",
                "on request",
                "cron: 30 2 * * *, tz: Asia/Tokyo, jitter: 5m",
                "manual: true",
            ),
            ("command", "/bin/ls {param:DAY}", "[pg_dump, a b]", "[/bin/ls, '{param:DAY}']"),
            ("param-1-name", "DATE", "DAY", "DATE"),
            ("param-1-default", "7", "default: ''", "default: '7'"),
            ("param-2-name", " ", ", SHOP: {choices: ['a,b', c]}", ""),
            ("zone", "Europe/Oslo", "Asia/Tokyo", "Europe/Oslo"),
            ("worker", "a=b, c=d", "disk: large", "a: b, c: d"),
            ("channel", "shop", "[ops,", "[shop,"),
            ("channel", " ", "[ops,", "["),
        ] {
            let mut changed = document(TASK);
            let form = read(&changed, "UTC").with(input, text);
            write(&mut changed, &form, "UTC").unwrap();
            assert_eq!(changed, document(&TASK.replace(old, new)), "{input}: {text}");
        }
    }
}
