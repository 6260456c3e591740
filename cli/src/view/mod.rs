//! Formats replies as human-readable tables. The same replies can also be printed as JSON or YAML.
//!
//! The functions here only build strings, and never call the cluster. A verb passes such a function
//! to `output`, which calls it only if the user wants a table.
//!
//! A task comes in two forms. `v1::Task` is the whole record. `v1::TaskReply` is the *brief* form
//! with which the node answers a change: id, name, state, next run and time zone. A whole task is
//! converted to it where the zone or the next run is needed.

pub(crate) mod access;
pub(crate) mod calendar;
mod cluster;
mod config;
pub(crate) mod job;
mod ledger;
mod run;
pub(crate) mod time;
mod workers;

use std::fmt::Write as _;

pub(crate) use cluster::{
    format_check_result, format_cluster_status, format_node_table, format_spool_table,
};
pub(crate) use config::format_settings_table;
pub(crate) use ledger::occurrence_table;
pub(crate) use run::{format_run_table, format_wide_run_table, run_details};
use sched_core::task::POLICIES;
use sched_core::text::{format_pairs, mask_passwords, shortened_to};
use sched_document::view::{
    AppliedTaskView, FieldDifference, TaskDetails, list_occurrences_newest_first,
};
use sched_document::{Document, fields, name};
use sched_proto::show::{Condition, State, decode_task_spec, next_run_time};
use sched_proto::v1;
pub(crate) use workers::format_worker_table;

use crate::table::{Table, escape_line};

/// Length of the action that stands in for a missing name. Usual names are about as long.
const ACTION_CHARS_MAX: usize = 30;

/// Formats a value for a table cell. A missing or empty value becomes `-`.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    let text = value.map(|value| value.to_string()).filter(|text| !text.is_empty());
    text.unwrap_or_else(|| "-".to_owned())
}

/// Formats a table of the tasks that a command has changed.
pub(crate) fn format_changed_tasks(tasks: &[v1::TaskReply]) -> String {
    Table::format(["ID", "NAME", "STATE", "NEXT RUN"], tasks, |task| {
        [
            task.id.to_string(),
            or_dash(task.name.as_ref()),
            format_task_state(task),
            or_dash(format_next_run(task)),
        ]
    })
}

/// Formats a table that shows what happened to each task in an applied file.
pub(crate) fn format_apply_results(list: &[AppliedTaskView]) -> String {
    let header = ["ID", "NAME", "STATE", "NEXT RUN", "RESULT"];
    let mut text = Table::format(header, list, |AppliedTaskView { task, result, note, .. }| {
        // A task that a dry run would create has the id 0.
        let id = if task.id == 0 { "-".to_owned() } else { task.id.to_string() };
        let result_with_note = match note {
            Some(note) => format!("{result}; {}", time::localize_instants(note, &task.zone)),
            None => result.clone(),
        };

        [
            id,
            or_dash(task.name.as_deref()),
            format_task_state(task),
            or_dash(format_next_run(task)),
            result_with_note,
        ]
    });

    for row in list.iter().filter(|row| !row.changes.is_empty()) {
        text += &format!("\n{}:\n{}", row.task.name(), format_differences(&row.changes));
    }
    text
}

/// Formats the differences like a diff: each old value gets a line with `-`, and each new value a
/// line with `+`.
pub(crate) fn format_differences(list: &[FieldDifference]) -> String {
    let mut text = String::new();
    for difference in list {
        for (sign, items) in [('-', &difference.from), ('+', &difference.to)] {
            for item in items {
                text.push_str(&format!("{sign} {}: {}\n", difference.field, escape_line(item)));
            }
        }
    }
    text
}

/// Formats the state of a task as `list` does, or a dash for a task that a dry run would create.
pub(crate) fn format_task_state(task: &v1::TaskReply) -> String {
    if task.state() == v1::TaskState::Unspecified {
        return "-".to_owned();
    }
    if !task.condition.is_empty() {
        return task.condition.clone();
    }

    // The task was just submitted or dequeued, so its history does not matter.
    let without_history = v1::Task { state: task.state, ..Default::default() };
    Condition::of(&without_history).to_string()
}

/// Formats a task's next run time. If a calendar blocks that time, the text gives the next allowed
/// time and names the calendar.
fn format_next_run(task: &v1::TaskReply) -> Option<String> {
    let next = time::format_instant(next_run_time(task.next_run), &task.zone);
    let Some(calendar) = &task.closed_by else {
        return next;
    };

    let open = time::format_instant(task.next_open_unix_ms, &task.zone)
        .unwrap_or_else(|| "no run".to_owned());
    Some(format!("{open} ({} is closed by {calendar})", next.unwrap_or_default()))
}

/// Formats a table of tasks, and below it a table of jobs. They have a namespace column only if the
/// tasks are in different namespaces.
pub(crate) fn format_task_table(tasks: &[v1::Task], is_wide: bool, has_hosts: bool) -> String {
    let has_namespaces =
        tasks.windows(2).any(|pair| namespace_of(&pair[0]) != namespace_of(&pair[1]));
    let optional_columns = [
        ("NAMESPACE", has_namespaces),
        ("HOST", has_hosts),
        ("LAST", is_wide),
        ("ACTION", is_wide),
    ];
    // A column that is shown becomes `""`, which matches no header.
    let hidden = optional_columns.map(|(column, is_shown)| if is_shown { "" } else { column });

    let plain_tasks = tasks.iter().filter(|task| job::calls_of(task).is_none());
    let header = [
        "ID",
        "HOST",
        "NAMESPACE",
        "NAME",
        "STATE",
        "LAST",
        "LAST RUN",
        "NEXT RUN",
        "SCHEDULE",
        "ACTION",
    ];
    let task_table =
        Table::format_without(&hidden, header, plain_tasks, |task| task_row(task, is_wide));

    let jobs: Vec<_> = tasks.iter().filter_map(|task| Some((task, job::calls_of(task)?))).collect();
    let job_table = format_job_table(&jobs, &hidden);

    match jobs.len() {
        0 => task_table,
        count if count == tasks.len() => job_table,
        _ => format!("{task_table}\n{job_table}"),
    }
}

/// Returns a task's cells for [`format_task_table`]. The wide format shows instants in UTC, and the
/// normal format in the task's time zone.
fn task_row(task: &v1::Task, is_wide: bool) -> [String; 10] {
    let brief = v1::TaskReply::from(task);
    let name = match &brief.name {
        Some(name) => name.clone(),
        None => format!("({})", shortened_to(&task.action_line(), ACTION_CHARS_MAX)),
    };
    let last_outcome = task.recent().find(|outcome| *outcome != v1::Mark::Skipped);
    let last_end = task.finished_at_unix_ms.max(task.failed_at_unix_ms);
    let last_run = last_end.map(|unix_ms| format!("{} ago", time::format_age(unix_ms)));

    let next_run = if is_wide {
        or_dash(next_run_time(task.next_run))
    } else {
        or_dash(format_next_run(&brief))
    };
    let mut schedule =
        decode_task_spec(task).map(|spec| spec.schedule.to_string()).unwrap_or_default();
    if !is_wide {
        schedule = time::localize_instants(&schedule, &brief.zone);
    }

    [
        task.id.to_string(),
        or_dash(task.host()),
        namespace_of(task),
        name,
        Condition::of(task).to_string(),
        or_dash(last_outcome.map(State)),
        or_dash(last_run),
        next_run,
        schedule,
        task.action_line(),
    ]
}

/// Formats a table of jobs with the counts of their calls, without the columns in `hidden`.
fn format_job_table(jobs: &[(&v1::Task, &v1::Job)], hidden: &[&str]) -> String {
    let header = [
        "ID",
        "NAMESPACE",
        "JOB",
        "SCHEDULED",
        "WAITING",
        "RUNNING",
        "FAILED",
        "OLDEST",
        "ENDS/MIN",
        "WORKERS",
    ];
    Table::format_without(hidden, header, jobs, |&(task, job)| {
        let mut name = or_dash(v1::TaskReply::from(task).name);
        if task.pause.is_some() {
            name += " (paused)";
        }

        [
            task.id.to_string(),
            namespace_of(task),
            name,
            job.scheduled.to_string(),
            job.waiting.to_string(),
            job.running.to_string(),
            job.failed.to_string(),
            or_dash(job.oldest_unix_ms.map(time::format_age)),
            job.ends_per_minute.to_string(),
            job.workers.to_string(),
        ]
    })
}

fn namespace_of(task: &v1::Task) -> String {
    task.spec.as_ref().map(|spec| spec.namespace.clone()).unwrap_or_default()
}

/// Formats the pairs as aligned `key  value` lines. Pairs with a missing or empty value are left
/// out.
pub(crate) fn format_key_values(pairs: &[(&str, Option<String>)]) -> String {
    let width = pairs.iter().map(|(key, _)| key.len()).max().unwrap_or(0) + 2;

    let mut text = String::new();
    for (key, value) in pairs {
        if let Some(value) = value.as_ref().filter(|value| !value.is_empty()) {
            // Writing into a String cannot fail.
            let _ = writeln!(text, "{key:<width$}{}", escape_line(value));
        }
    }
    text
}

/// Shows one task: its summary, its calls if it is a job, its other fields, and its ledger.
pub(crate) fn task_details(details: &TaskDetails) -> String {
    let brief = v1::TaskReply::from(&details.task);

    let mut text = format_task_summary(details, &brief);
    if let Some(job) = &details.task.job {
        text.push_str(&job::job_details(job));
    }
    text.push_str(&format_extra_fields(details, &brief.zone));

    if !details.ledger.is_empty() {
        // Show only the ledger lines, which cover the occurrences that got no run.
        let runs = Vec::new();
        let outcomes = v1::ListOutcomesReply::default();
        let occurrences =
            list_occurrences_newest_first(runs, details.ledger.clone(), &outcomes, None);
        text.push('\n');
        text.push_str(&occurrence_table(&occurrences, Some(&brief.zone)));
    }
    text
}

/// Formats the `key  value` lines with which the details of a task begin.
fn format_task_summary(details: &TaskDetails, brief: &v1::TaskReply) -> String {
    let task = &details.task;
    let wire_spec = task.spec.clone().unwrap_or_default();
    let format_time = |unix_ms: Option<i64>| time::format_instant(unix_ms, &brief.zone);

    let labels = format_pairs(&wire_spec.labels);
    let schedule = decode_task_spec(task)
        .map(|decoded| time::localize_instants(&decoded.schedule.to_string(), &brief.zone));
    let pause = task.pause.as_ref().map(|pause| {
        let since = format_time(Some(pause.since_unix_ms)).unwrap_or_default();
        match format_time(pause.until_unix_ms) {
            Some(until) => format!("since {since} until {until} {}", pause.note),
            None => format!("since {since} {}", pause.note),
        }
    });

    format_key_values(&[
        ("id", Some(task.id.to_string())),
        ("name", wire_spec.name),
        ("namespace", Some(wire_spec.namespace)),
        ("state", Some(Condition::of(task).to_string())),
        ("paused", pause),
        ("schedule", schedule),
        ("time zone", Some(brief.zone.clone())),
        ("next run", format_next_run(brief)),
        ("searched again", time::format_instant(task.searched_again_at(), &brief.zone)),
        ("action", Some(task.action_line())),
        ("labels", Some(labels.join(", "))),
        ("owner", Some(wire_spec.owner)),
        ("created by", Some(task.by.clone())),
        ("description", Some(wire_spec.description)),
        ("generation", Some(task.generation.to_string())),
        ("created", format_time(Some(task.created_at_unix_ms))),
        ("last scheduled", format_time(task.last_scheduled_at_unix_ms)),
        ("ended", format_time(task.ended_at_unix_ms)),
        ("runs", format_run_counts(details)),
        ("live", Some(task.run_names(&task.live).join(" "))),
        ("deferred", Some(task.run_names(&task.deferred).join(" "))),
    ])
}

/// Formats how many runs of a task were created, have finished and have failed.
fn format_run_counts(details: &TaskDetails) -> Option<String> {
    let task = &details.task;

    // Calls count as created runs, but not as finished or failed ones, so these numbers would
    // mislead.
    if job::calls_of(task).is_some() {
        return None;
    }

    // If the task has child runs, add a note to the count of created runs, because that count
    // includes the children. The counts of finished and failed runs include only parent runs.
    let children = match &details.document {
        Some(document) if document.has("policy.each_worker") => " (including children)",
        _ => "",
    };
    Some(format!(
        "{} created{children}, {} finished, {} failed or cancelled",
        task.runs_created, task.finished, task.failed
    ))
}

/// Task fields that are missing from the one-line summaries of the schedule and the action.
const EXTRA_FIELDS: [(&str, &[&str]); 2] = [
    ("schedule", &["not_before", "until", "expires", "count", "jitter", "calendars", "on_closed"]),
    (
        "action",
        &["payload", "dir", "env", "secret_env", "user", "header", "secret_header", "secret_input"],
    ),
];

/// Formats the task fields that are missing from the one-line summaries of the schedule and the
/// action. Each field has the same name as in a task document. Also lists the policies that the
/// task got from the cluster's settings.
fn format_extra_fields(details: &TaskDetails, zone: &str) -> String {
    let Some(document) = &details.document else {
        return String::new();
    };

    let mut text = String::new();
    for (part, names) in EXTRA_FIELDS {
        let is_extra = |name: &str| names.iter().any(|extra| name == format!("{part}.{extra}"));
        let mut pairs = present_fields(document, is_extra);
        if part == "schedule" {
            for (_, value) in &mut pairs {
                *value = time::localize_instants(value, zone);
            }
        }
        text.push_str(&format_section(part, pairs));
    }

    let params_json = document.text(name::PARAMS).unwrap_or_default();
    let params: serde_json::Map<String, serde_json::Value> =
        serde_json::from_str(params_json).unwrap_or_default();
    let param_pairs = params.into_iter().map(|(name, spec)| (name, spec.to_string())).collect();
    text.push_str(&format_section("parameters", param_pairs));

    // List the task's own policies, then the cluster's defaults that differ from the built-in ones.
    let mut policies = present_fields(document, |name| name.starts_with("policy."));
    for (name, value) in &details.policy_defaults {
        let policy = POLICIES.iter().find(|policy| policy.name == name.as_str());
        let built_in = policy.and_then(|policy| policy.built_in_default()).unwrap_or_default();
        if !value.is_empty() && *value != built_in {
            let value = format!("{} (setting of the cluster)", mask_passwords(value));
            policies.push((name.replace('_', " "), value));
        }
    }
    text.push_str(&format_section("policies", policies));
    text
}

/// Returns the names and values of the document's fields that `is_wanted` selects.
fn present_fields(document: &Document, is_wanted: impl Fn(&str) -> bool) -> Vec<(String, String)> {
    let mut pairs = Vec::new();
    for field in fields() {
        let name = field.name.as_str();
        if !is_wanted(name) || !document.has(name) {
            continue;
        }

        let title = name.rsplit('.').next().unwrap_or_default().replace('_', " ");
        let items: Vec<String> =
            document.list(name).iter().map(|item| mask_secret(name, item)).collect();
        pairs.push((title, items.join(", ")));
    }
    pairs
}

/// Masks passwords, and the values of variables and headers whose names suggest a secret.
fn mask_secret(field: &str, item: &str) -> String {
    const SECRET_NAME_KEYWORDS: [&str; 6] = ["auth", "cookie", "key", "pass", "secret", "token"];

    if matches!(field, name::ACTION_ENV | name::ACTION_HEADER)
        && let Some(end) = item.find(['=', ':'])
    {
        let name = item[..end].to_ascii_lowercase();
        if SECRET_NAME_KEYWORDS.iter().any(|secret| name.contains(secret)) {
            return format!("{}***", &item[..=end]);
        }
    }
    mask_passwords(item)
}

/// Formats `key  value` lines under a title, or nothing if there are no pairs.
fn format_section(title: &str, pairs: Vec<(String, String)>) -> String {
    if pairs.is_empty() {
        return String::new();
    }

    let pairs: Vec<_> =
        pairs.iter().map(|(name, text)| (name.as_str(), Some(text.clone()))).collect();
    format!("\n{title}\n{}", format_key_values(&pairs))
}
