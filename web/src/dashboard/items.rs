//! Tasks and runs as rows of tables.

use super::charts::draw_history_strip;
use super::format::{escape, format_duration};
use super::visit::PageRequest;
use sched_core::call::Call;
use sched_core::schedule::explain;
use sched_core::task::catch_panic;
use sched_document::view::{State, decode_task_spec, format_run_id};
use sched_proto::v1::{self, Mark, RunState, TaskState, next_run::Next};

/// Class of states that need attention.
const ATTENTION_CLASS: &str = "failed";
/// Class of states in which nothing happens.
const INACTIVE_CLASS: &str = "off";

/// Returns a reference to a task by its id.
pub(super) fn task_ref_by_id(id: u64) -> Option<v1::TaskRef> {
    let by = Some(v1::task_ref::By::Id(id));
    Some(v1::TaskRef { by })
}

/// Returns the name of a task, or its number if it has none.
pub(super) fn display_name(name: Option<&str>, id: u64) -> String {
    name.map_or_else(|| format!("task {id}"), str::to_owned)
}

/// Returns the namespace of a task, unless it is the default one.
pub(super) fn non_default_namespace(task: &v1::Task) -> String {
    let namespace = task.spec.as_ref().map(|spec| spec.namespace.as_str());
    namespace
        .filter(|name| *name != "default")
        .unwrap_or_default()
        .to_owned()
}

/// Returns the name of a task.
pub(super) fn task_name(task: &v1::Task) -> String {
    display_name(task.spec.as_ref().and_then(|spec| spec.name.as_deref()), task.id)
}

/// Returns the state of a task as people see it, and its class.
pub(super) fn state_label_and_class(task: &v1::Task) -> (String, &'static str) {
    let is_failing = task.failing_since_unix_ms.is_some();
    match task.state() {
        _ if task.pause.is_some() => ("PAUSED".to_owned(), INACTIVE_CLASS),
        _ if is_failing => ("FAILING".to_owned(), ATTENTION_CLASS),
        TaskState::Running if task.waiting => ("WAITING".to_owned(), ""),
        TaskState::Failed => (State(task.state()).to_string(), ATTENTION_CLASS),
        state @ (TaskState::Finished | TaskState::Terminated) => (State(state).to_string(), INACTIVE_CLASS),
        state => (State(state).to_string(), ""),
    }
}

/// Returns when a task starts next, as HTML.
pub(super) fn format_next_start(visit: &PageRequest, task: &v1::Task) -> String {
    let clock = &visit.clock;
    let next = task.next_run.as_ref().and_then(|next| next.next.as_ref());
    match (next, task.next_open_unix_ms) {
        // A calendar closes the time in between.
        (_, Some(open)) => clock.relative_html(open),
        (Some(Next::AtUnixMs(at)), None) if task.closed_by.is_none() => clock.relative_html(*at),
        _ => String::new(),
    }
}

/// Returns the schedule of a task in words.
pub(super) fn describe_schedule(visit: &PageRequest, task: &v1::Task) -> String {
    let Some(spec) = decode_task_spec(task) else {
        return String::new();
    };
    let text = spec.schedule.to_string();
    let key = spec.name.as_deref().unwrap_or(&text);
    let zones = &*visit.ui.node.time_zones();
    catch_panic(|| explain(&spec.schedule, key, zones).ok())
        .flatten()
        .unwrap_or(text)
}

/// Returns how many of the newest runs failed in a row.
pub(super) fn failures_in_a_row(task: &v1::Task) -> usize {
    let of_runs = task.recent.iter().filter(|mark| {
        let without_run = [Mark::Skipped, Mark::Missed].map(i32::from);
        !without_run.contains(mark)
    });
    of_runs.take_while(|mark| **mark == i32::from(Mark::Failed)).count()
}

/// A task in a table.
pub(super) struct TaskRow {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) strip: String,
    pub(super) schedule: String,
    pub(super) next: String,
    pub(super) usual: String,
    pub(super) state: String,
    pub(super) kind: &'static str,
}

impl TaskRow {
    pub(super) fn new(visit: &PageRequest, task: &v1::Task) -> Self {
        let (state, kind) = state_label_and_class(task);
        Self {
            id: task.id,
            name: task_name(task),
            namespace: non_default_namespace(task),
            strip: draw_history_strip(&task.recent),
            schedule: describe_schedule(visit, task),
            next: format_next_start(visit, task),
            usual: task.usual_ms.map(format_duration).unwrap_or_default(),
            state,
            kind,
        }
    }
}

/// A run, or a line of the ledger, in a table.
#[derive(Default)]
pub(super) struct RunRow {
    pub(super) id: String,
    pub(super) task: u64,
    pub(super) name: String,
    pub(super) state: String,
    pub(super) kind: &'static str,
    pub(super) at: String,
    pub(super) late: String,
    pub(super) ran: String,
    pub(super) worker: String,
    pub(super) reason: String,
    /// Last line of the output.
    pub(super) line: String,
    pub(super) has_action: bool,
    /// Action of the button.
    pub(super) action: String,
    pub(super) label: &'static str,
}

/// Returns the class of a run's state.
pub(super) fn run_state_class(state: RunState) -> &'static str {
    match state {
        RunState::Failed | RunState::Terminated | RunState::Lost => ATTENTION_CLASS,
        RunState::Pending => INACTIVE_CLASS,
        _ => "",
    }
}

/// Returns how long a run ran or has been running.
pub(super) fn run_duration_ms(visit: &PageRequest, run: &v1::Run) -> Option<u64> {
    let since = || Some(visit.clock.now.abs_diff(run.started_at_unix_ms?));
    run.ran_ms.or_else(since)
}

/// Returns how late a run was, unless it was on time.
pub(super) fn format_lateness(run: &v1::Run) -> String {
    let late = run.late_ms.and_then(|ms| u64::try_from(ms).ok());
    late.map(format_duration).unwrap_or_default()
}

impl RunRow {
    pub(super) fn new(visit: &PageRequest, run: &v1::Run) -> Self {
        let id = run.id.unwrap_or_default();
        let (text, state) = (format_run_id(id), run.state());
        let (action, label) = match state {
            RunState::Failed | RunState::Terminated => ("retry", "Retry"),
            RunState::Pending | RunState::Assigned | RunState::Running if !run.cancelling => ("cancel", "Cancel…"),
            _ => ("", ""),
        };
        Self {
            task: id.task,
            name: display_name(run.task_name.as_deref(), id.task),
            state: State(state).to_string(),
            kind: run_state_class(state),
            at: visit.clock.short_html(run.scheduled_at_unix_ms),
            late: format_lateness(run),
            ran: run_duration_ms(visit, run).map(format_duration).unwrap_or_default(),
            worker: run.worker.clone(),
            reason: run.reason.clone(),
            line: run.last_line.clone(),
            has_action: !action.is_empty() && visit.is_allowed(Call::Retry),
            action: format!("{action} {text}"),
            label,
            id: text,
        }
    }
}

/// Returns a link to a run.
pub(super) fn run_link(visit: &PageRequest, run: &str, text: &str) -> String {
    format!("<a href=\"{}runs/{run}\" data-key=\"o\">{}</a>", visit.up, escape(text))
}
