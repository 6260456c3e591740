//! Formats replies as human-readable tables. The same replies can also be printed as JSON or YAML.
//!
//! The functions here only build strings, and never call the cluster. A verb passes such a function
//! to `output`, which calls it only if the user wants a table.

use std::fmt::Write as _;

use sched_core::task::POLICIES;
use sched_core::text::{format_pairs, mask_passwords, shortened_to};
use sched_document::view::{AppliedTaskView, TaskDetails, list_occurrences_newest_first};
use sched_document::{Document, fields, name};
use sched_proto::show::{Condition, State, decode_task_spec, next_run_time};
use sched_proto::v1;

use crate::table::{Table, escape_line};

/// Width of the table of tasks, unless the user asks for the wide format.
const LIST_COLUMNS: usize = 100;
/// Length of the action that stands in for a missing name. Usual names are about as long.
const ACTION_CHARS_MAX: usize = 30;

/// Formats a value for a table cell. A missing or empty value becomes `-`.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    let text = value.map(|value| value.to_string()).filter(|text| !text.is_empty());
    text.unwrap_or_else(|| "-".to_owned())
}

/// Formats a table of the tasks that a command has changed.
pub(crate) fn format_task_handles(handles: &[v1::TaskReply]) -> String {
    Table::format(["ID", "NAME", "STATE", "NEXT RUN"], handles, |handle| {
        [
            handle.id.to_string(),
            or_dash(handle.name.as_ref()),
            format_handle_state(handle),
            or_dash(format_next_run(handle)),
        ]
    })
}

/// Formats a table that shows what happened to each task in an applied file.
pub(crate) fn format_apply_results(list: &[AppliedTaskView]) -> String {
    Table::format(
        ["ID", "NAME", "STATE", "NEXT RUN", "RESULT"],
        list,
        |AppliedTaskView { task, result, note }| {
            let name = or_dash(task.name.as_deref());
            let next = format_next_run(task);
            let id = if task.id == 0 { "-".to_owned() } else { task.id.to_string() };
            let note = note
                .as_ref()
                .map(|note| format!("; {}", time::localize_instants(note, &task.zone)))
                .unwrap_or_default();
            [id, name, format_handle_state(task), or_dash(next), format!("{result}{note}")]
        },
    )
}

/// Formats the state of a task as `list` does, or a dash for a task that a dry run would create.
pub(crate) fn format_handle_state(task: &v1::TaskReply) -> String {
    match task.state() {
        v1::TaskState::Unspecified => "-".to_owned(),
        // The task was just submitted or dequeued, so its history does not matter.
        _ if task.condition.is_empty() => {
            Condition::of(&v1::Task { state: task.state, ..Default::default() }).to_string()
        }
        _ => task.condition.clone(),
    }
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
    let namespace =
        |task: &v1::Task| task.spec.as_ref().map(|spec| spec.namespace.clone()).unwrap_or_default();
    let has_namespaces = tasks.windows(2).any(|pair| namespace(&pair[0]) != namespace(&pair[1]));
    let optional = [
        ("NAMESPACE", has_namespaces),
        ("HOST", has_hosts),
        ("LAST", is_wide),
        ("ACTION", is_wide),
    ];
    let hidden = optional.map(|(column, is_shown)| if is_shown { "" } else { column });
    let jobs: Vec<_> = tasks.iter().filter_map(|task| Some((task, job::calls_of(task)?))).collect();
    let others = tasks.iter().filter(|task| job::calls_of(task).is_none());
    let header =
        ["ID", "HOST", "NAMESPACE", "NAME", "STATE", "LAST", "NEXT RUN", "SCHEDULE", "ACTION"];
    let mut task_table = Table::format_without(&hidden, header, others, |task| {
        let handle = v1::TaskReply::from(task);
        let schedule =
            decode_task_spec(task).map(|spec| spec.schedule.to_string()).unwrap_or_default();
        [
            task.id.to_string(),
            or_dash(task.host()),
            namespace(task),
            handle.name.clone().unwrap_or_else(|| {
                format!("({})", shortened_to(&task.action_line(), ACTION_CHARS_MAX))
            }),
            Condition::of(task).to_string(),
            or_dash(task.recent().find(|outcome| *outcome != v1::Mark::Skipped).map(State)),
            if is_wide {
                or_dash(next_run_time(task.next_run))
            } else {
                or_dash(format_next_run(&handle))
            },
            if is_wide { schedule } else { time::localize_instants(&schedule, &handle.zone) },
            task.action_line(),
        ]
    });
    if !is_wide {
        // No row is cut shorter than the header, so only the last column loses text. The ellipsis
        // takes one column.
        let width = task_table.find('\n').unwrap_or(0).max(LIST_COLUMNS - 1);
        task_table = task_table.lines().map(|line| shortened_to(line, width) + "\n").collect();
    }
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
    let job_table = Table::format_without(&hidden, header, &jobs, |&(task, job)| {
        [
            task.id.to_string(),
            namespace(task),
            or_dash(v1::TaskReply::from(task).name)
                + if task.pause.is_some() { " (paused)" } else { "" },
            job.scheduled.to_string(),
            job.waiting.to_string(),
            job.running.to_string(),
            job.failed.to_string(),
            or_dash(job.oldest_unix_ms.map(time::format_age)),
            job.ends_per_minute.to_string(),
            job.workers.to_string(),
        ]
    });
    match jobs.len() {
        0 => task_table,
        count if count == tasks.len() => job_table,
        _ => format!("{task_table}\n{job_table}"),
    }
}

/// Formats the pairs as aligned `key  value` lines. Pairs with a missing or empty value are left out.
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

/// Shows one task.
pub(crate) fn task_details(details: &TaskDetails) -> String {
    let task = &details.task;
    let handle = v1::TaskReply::from(task);
    let spec = task.spec.clone().unwrap_or_default();
    let clock = |unix_ms: Option<i64>| time::format_instant(unix_ms, &handle.zone);
    let labels = format_pairs(&spec.labels);
    let pause = task.pause.as_ref().map(|pause| {
        let until =
            clock(pause.until_unix_ms).map(|until| format!(" until {until}")).unwrap_or_default();
        let since = clock(Some(pause.since_unix_ms)).unwrap_or_default();
        format!("since {since}{until} {}", pause.note)
    });
    // If the task has child runs, add a note to the count of created runs, because that count
    // includes the children. The counts of finished and failed runs include only parent runs.
    let children = match &details.document {
        Some(document) if document.has("policy.each_worker") => " (including children)",
        _ => "",
    };
    let mut text = format_key_values(&[
        ("id", Some(task.id.to_string())),
        ("name", spec.name),
        ("namespace", Some(spec.namespace)),
        ("state", Some(Condition::of(task).to_string())),
        ("paused", pause),
        (
            "schedule",
            decode_task_spec(task)
                .map(|spec| time::localize_instants(&spec.schedule.to_string(), &handle.zone)),
        ),
        ("time zone", Some(handle.zone.clone())),
        ("next run", format_next_run(&handle)),
        ("searched again", time::format_instant(task.searched_again_at(), &handle.zone)),
        ("action", Some(task.action_line())),
        ("labels", Some(labels.join(", "))),
        ("owner", Some(spec.owner)),
        ("created by", Some(task.by.clone())),
        ("description", Some(spec.description)),
        ("generation", Some(task.generation.to_string())),
        ("created", clock(Some(task.created_at_unix_ms))),
        ("last scheduled", clock(task.last_scheduled_at_unix_ms)),
        ("ended", clock(task.ended_at_unix_ms)),
        (
            "runs",
            // Calls count as created runs, but not as finished or failed ones, so these numbers
            // would mislead.
            job::calls_of(task).is_none().then(|| {
                format!(
                    "{} created{children}, {} finished, {} failed or cancelled",
                    task.runs_created, task.finished, task.failed
                )
            }),
        ),
        ("live", Some(task.run_names(&task.live).join(" "))),
        ("deferred", Some(task.run_names(&task.deferred).join(" "))),
    ]);
    text.extend(task.job.as_ref().map(job::job_details));
    text.push_str(&format_extra_fields(details, &handle.zone));
    if !details.ledger.is_empty() {
        text.push('\n');
        let lines = list_occurrences_newest_first(
            Vec::new(),
            details.ledger.clone(),
            &Default::default(),
            None,
        );
        text.push_str(&occurrence_table(&lines, Some(&handle.zone)));
    }
    text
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
        let is_beside = |name: &str| names.iter().any(|beside| name == format!("{part}.{beside}"));
        let mut pairs = present_fields(document, is_beside);
        if part == "schedule" {
            for (_, value) in &mut pairs {
                *value = time::localize_instants(value, zone);
            }
        }
        text.push_str(&format_section(part, pairs));
    }
    let declared = serde_json::from_str::<serde_json::Map<_, _>>(
        document.text(name::PARAMS).unwrap_or_default(),
    );
    let params = declared.into_iter().flatten().map(|(name, spec)| (name, spec.to_string()));
    text.push_str(&format_section("parameters", params.collect()));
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
    let wanted =
        fields().iter().filter(|field| is_wanted(&field.name) && document.has(&field.name));
    let pair = |name: &str| {
        let shown: Vec<String> =
            document.list(name).iter().map(|item| mask_secret(name, item)).collect();
        let title = name.rsplit('.').next().unwrap_or_default().replace('_', " ");
        (title, shown.join(", "))
    };
    wanted.map(|field| pair(&field.name)).collect()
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

fn format_section(title: &str, pairs: Vec<(String, String)>) -> String {
    if pairs.is_empty() {
        return String::new();
    }
    let pairs: Vec<_> =
        pairs.iter().map(|(name, text)| (name.as_str(), Some(text.clone()))).collect();
    format!("\n{title}\n{}", format_key_values(&pairs))
}

pub(crate) mod access;
pub(crate) mod calendar;
mod cluster;
mod config;
pub(crate) mod job;
mod ledger;
mod run;
pub(crate) mod time;
mod workers;
pub(crate) use cluster::{
    format_check_result, format_cluster_status, format_node_table, format_spool_table,
};
pub(crate) use config::format_settings_table;
pub(crate) use ledger::occurrence_table;
pub(crate) use run::{format_run_table, format_wide_run_table, run_details};
pub(crate) use workers::format_worker_table;
