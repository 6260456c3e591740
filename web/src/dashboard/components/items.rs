//! Tasks and runs as rows of tables.

use sched_core::TaskId;
use sched_core::api_method::ApiMethod;
use sched_core::run::queue::display_name;
use sched_core::schedule::{Schedule, explain};
use sched_core::task::{TaskSpec, catch_panic};
use sched_core::text::strip_escape_sequences;
use sched_proto::show::{
    Condition, decode_task_spec, format_run_id, format_run_state, next_run_time,
};
use sched_proto::v1::{self, RunState};

use super::charts::draw_history_strip;
use super::fields::Fields;
use super::format::{Html, format_count, format_duration, format_number, link};
use super::request::PageRequest;
use super::schedule_words::format_interval;

/// CSS class for states that need attention.
const ATTENTION_CLASS: &str = "failed";

/// CSS class for states in which a task or run is inactive.
const INACTIVE_CLASS: &str = "off";

/// Returns a reference to a task by its id.
pub(crate) fn task_ref_by_id(id: u64) -> Option<v1::TaskRef> {
    Some(v1::TaskRef { by: Some(v1::task_ref::By::Id(id)) })
}

/// Returns the name of a run's task.
pub(crate) fn task_name_of_run(run: &v1::Run) -> String {
    let task_id = TaskId(run.id.unwrap_or_default().task);
    display_name(run.task_name.as_deref(), task_id)
}

/// Returns the task's namespace, or an empty string if the namespace is `default`.
pub(crate) fn non_default_namespace(task: &v1::Task) -> String {
    match &task.spec {
        Some(spec) if spec.namespace != "default" => spec.namespace.clone(),
        _ => String::new(),
    }
}

/// Returns the name of a task.
pub(crate) fn task_name(task: &v1::Task) -> String {
    let name = task.spec.as_ref().and_then(|spec| spec.name.as_deref());
    display_name(name, TaskId(task.id))
}

/// Returns the CSS class for a task's state.
pub(crate) fn condition_class(condition: Condition) -> &'static str {
    match condition {
        Condition::Failing | Condition::Failed => ATTENTION_CLASS,
        Condition::Waiting | Condition::Unreported => "waiting",
        Condition::Running => "running",
        Condition::Paused => "paused",
        Condition::Ok => "well",
        _ => INACTIVE_CLASS,
    }
}

/// Returns the task's next start time, skipping times that a calendar blocks.
pub(crate) fn next_start(task: &v1::Task) -> Option<i64> {
    match next_run_time(task.next_run) {
        Some(at) if task.closed_by.is_none() => Some(at.0.as_millis()),
        _ => task.next_open_unix_ms,
    }
}

/// Returns the most recent time at which one of the task's runs finished or failed.
pub(crate) fn last_end(task: &v1::Task) -> Option<i64> {
    task.finished_at_unix_ms.max(task.failed_at_unix_ms)
}

/// Describes a task's schedule in words. Mentions the schedule's time zone only if it differs from
/// the viewer's zone.
pub(crate) fn describe_schedule_of(request: &PageRequest, spec: &TaskSpec) -> String {
    match &spec.schedule {
        Schedule::Now => "once".to_owned(),
        Schedule::Manual => "on request".to_owned(),
        Schedule::Every { every_ms, .. } => format_interval(*every_ms),
        schedule => {
            let expression = schedule.to_string();
            // The key determines the value of `H` in a cron expression. If the schedule cannot be
            // explained, even because of a panic, the page shows the expression itself.
            let key = spec.name.as_deref().unwrap_or(&expression);
            let zones = &*request.ui.node.time_zones();
            let explanation = catch_panic(|| explain(schedule, key, zones).ok()).flatten();
            let words = explanation.unwrap_or(expression);

            let viewer_zone_suffix = format!(", {}", request.clock.name);
            request.clock.localize_instants(words.trim_end_matches(&viewer_zone_suffix))
        }
    }
}

/// Returns the last line of a run's output, or an empty string if `run.reason` already contains
/// that line.
pub(crate) fn last_line_beside_reason(run: &v1::Run) -> String {
    let line = strip_escape_sequences(&run.last_line);
    if run.reason.contains(&line) { String::new() } else { line }
}

/// A number that describes a job: its label, its value, and a note to show below the value.
type Figure = (&'static str, String, String);

/// Returns the figures of a job. The first three are its numbers of calls.
fn job_figures(job: &v1::Job, now: i64) -> [Figure; 5] {
    let longest_wait = match job.oldest_unix_ms {
        Some(due) => format_duration(now.abs_diff(due)),
        None => "None".to_owned(),
    };
    let outlook = match (job.drained_in_ms, job.describe_paused_keys()) {
        (Some(ms), _) => format!("backlog gone in {}", format_duration(ms)),
        (None, Some(paused_keys)) if job.waiting > 0 => format!("no end in sight, {paused_keys}"),
        (None, Some(paused_keys)) => paused_keys,
        (None, None) if job.waiting > 0 => "backlog not shrinking".to_owned(),
        (None, None) => String::new(),
    };
    let due_later = format_number(job.scheduled) + " due later";
    let workers = format_count(job.workers.into(), "worker");
    let arrivals = format_number(job.arrivals_per_minute) + " new";
    let ends = format_number(job.ends_per_minute) + " ended";

    [
        ("Waiting", format_number(job.waiting), due_later),
        ("Running", format_number(job.running), workers),
        ("Failed", format_number(job.failed), String::new()),
        ("Longest wait", longest_wait, outlook),
        ("Per minute", arrivals, ends),
    ]
}

/// A task in a table.
pub(crate) struct TaskRow {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) namespace: String,
    pub(crate) host: String,
    /// Chart of the task's recent outcomes, as HTML.
    pub(crate) strip: String,
    /// Empty unless the task is a job.
    pub(crate) figures: Vec<Figure>,
    pub(crate) schedule: String,
    /// Time of the next start, relative to now.
    pub(crate) next: Html,
    /// Time at which a run last finished or failed, relative to now.
    pub(crate) last: Html,
    /// Each label, with the URL that lists all tasks with that label.
    pub(crate) labels: Vec<(String, String)>,
    /// Typical duration of the task's successful runs.
    pub(crate) usual: String,
    pub(crate) state: Condition,
    /// CSS class of the state.
    pub(crate) kind: &'static str,
}

impl TaskRow {
    pub(crate) fn new(request: &PageRequest, task: &v1::Task) -> Self {
        let state = Condition::of(task);
        let relative_time =
            |at: Option<i64>| at.map(|at| request.clock.relative_html(at)).unwrap_or_default();
        let figures = match &task.job {
            Some(job) => Vec::from(job_figures(job, request.clock.now)),
            None => Vec::new(),
        };
        let schedule = decode_task_spec(task).map(|spec| describe_schedule_of(request, &spec));

        Self {
            id: task.id,
            name: task_name(task),
            namespace: non_default_namespace(task),
            host: task.host().unwrap_or_default(),
            strip: draw_history_strip(&task.recent),
            figures,
            schedule: schedule.unwrap_or_default(),
            next: relative_time(next_start(task)),
            last: relative_time(last_end(task)),
            labels: labels_with_urls(request, task),
            usual: task.usual_ms.map(format_duration).unwrap_or_default(),
            state,
            kind: condition_class(state),
        }
    }
}

/// Returns each label of a task as `key=value`, with the URL that lists all tasks with that label.
fn labels_with_urls(request: &PageRequest, task: &v1::Task) -> Vec<(String, String)> {
    let Some(spec) = &task.spec else {
        return Vec::new();
    };

    let mut labels = Vec::new();
    for (key, value) in &spec.labels {
        let label = format!("{key}={value}");
        let list_path = format!("{}tasks", request.up);
        let url = Fields::default().with("q", &label).to_url(&list_path);
        labels.push((label, url));
    }
    labels
}

/// A table row. It shows either a run or an entry from a task's ledger, such as a record of missed
/// starts.
#[derive(Default)]
pub(crate) struct RunRow {
    pub(crate) id: String,
    pub(crate) task: u64,
    pub(crate) name: String,
    pub(crate) state: String,
    /// CSS class of the state.
    pub(crate) kind: &'static str,

    /// Time for which the run was scheduled.
    pub(crate) at: Html,
    /// How late the run was first assigned to a worker.
    pub(crate) late: String,
    /// How long the run ran or has been running.
    pub(crate) ran: String,

    pub(crate) worker: String,
    pub(crate) reason: String,
    /// Beginning of the arguments, if the run is a call.
    pub(crate) args: Option<String>,
    /// Last line of the output.
    pub(crate) line: String,

    pub(crate) has_action: bool,
    /// The action that the row's button submits, such as `retry 42:3`.
    pub(crate) action: String,
    /// Text of the row's button.
    pub(crate) label: &'static str,
}

/// Returns the label for a run's state. The wording matches the tabs on the runs page.
pub(crate) fn run_state_label(run: &v1::Run) -> String {
    match run.state() {
        RunState::Pending if run.pending() == v1::Pending::Suspended => "SUSPENDED".to_owned(),
        RunState::Pending => "WAITING".to_owned(),
        RunState::Terminated => "CANCELLED".to_owned(),
        _ => format_run_state(run),
    }
}

/// Returns the CSS class for a run's state.
pub(crate) fn run_state_class(run: &v1::Run) -> &'static str {
    match run.state() {
        RunState::Failed | RunState::Lost => ATTENTION_CLASS,
        RunState::Pending => "waiting",
        RunState::Assigned | RunState::Running => "running",
        RunState::Terminated | RunState::Unspecified => INACTIVE_CLASS,
        RunState::Finished if run.unverified => INACTIVE_CLASS,
        RunState::Finished => "",
    }
}

/// Returns how long a run ran or has been running.
pub(crate) fn run_duration_ms(request: &PageRequest, run: &v1::Run) -> Option<u64> {
    let elapsed_ms = run.started_at_unix_ms.map(|start| request.clock.now.abs_diff(start));
    run.ran_ms.or(elapsed_ms)
}

/// Formats how late a run was first assigned to a worker. Returns an empty string if the run has
/// not been assigned yet, or was assigned before its scheduled time.
pub(crate) fn format_lateness(run: &v1::Run) -> String {
    let late_ms = run.late_ms.and_then(|ms| u64::try_from(ms).ok());
    late_ms.map(format_duration).unwrap_or_default()
}

impl RunRow {
    pub(crate) fn new(request: &PageRequest, run: &v1::Run) -> Self {
        let id = run.id.unwrap_or_default();
        let id_text = format_run_id(id);
        let state = run.state();
        let is_plain_success = state == RunState::Finished && !run.unverified;

        let (action, label) = match state {
            RunState::Failed | RunState::Terminated => ("retry", "Retry"),
            RunState::Pending | RunState::Assigned | RunState::Running if !run.cancelling => {
                ("cancel", "Cancel…")
            }
            _ => ("", ""),
        };

        Self {
            task: id.task,
            name: task_name_of_run(run),
            state: run_state_label(run),
            kind: run_state_class(run),
            at: request.clock.short_html(run.scheduled_at_unix_ms),
            late: format_lateness(run),
            ran: run_duration_ms(request, run).map(format_duration).unwrap_or_default(),
            worker: run.worker.clone(),
            reason: if is_plain_success { String::new() } else { run.reason.clone() },
            args: run.call.as_ref().map(|call| call.args_preview.clone()),
            line: last_line_beside_reason(run),
            has_action: !action.is_empty() && request.is_allowed(ApiMethod::Retry),
            action: format!("{action} {id_text}"),
            label,
            id: id_text,
        }
    }
}

/// Returns a link to a run.
pub(crate) fn run_link(request: &PageRequest, run: &str, text: &str) -> String {
    link(&format!("{}runs/{run}", request.up), text)
}
