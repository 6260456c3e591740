//! The first page: what needs attention, and what the last and the next day look like.

use super::charts::{Range, draw_history_strip, draw_starts_chart};
use super::format::{ViewerClock, escape, format_count, format_duration, format_number};
use super::items::{display_name, failures_in_a_row, run_duration_ms, run_link, task_name};
use super::missed::{MissedStarts, find_missed_starts};
use super::timeline::fetch_minutes;
use super::visit::{PageContent, PageRequest};
use crate::problem::Problem;
use askama::Template;
use sched_core::call::Call;
use sched_document::view::{format_run_id, is_much_longer_than_usual};
use sched_proto::v1::{self, RunState, TaskOrder};

/// Rows of each section. The heading links to the rest.
const ROWS_MAX: u32 = 10;
/// Maximum number of runs to check for ones that take too long.
const RUNNING_RUNS_CHECKED_MAX: u32 = 1000;
const DAY_MS: i64 = 86_400_000;
const MINUTE_MS: i64 = 60_000;
/// A minute with more starts than this, and many times the average, is worth spreading.
const PEAK_STARTS_MIN: u64 = 20;
const PEAK_TO_AVERAGE_RATIO: u64 = 10;

#[derive(Template)]
#[template(path = "now.html")]
struct Page {
    at: String,
    needs_attention: bool,
    tasks: String,
    health: String,
    findings: Vec<String>,
    tables: [Table; 3],
    past_note: String,
    past: String,
    ahead_note: String,
    ahead: String,
}

/// Tasks or runs that need attention.
struct Table {
    id: &'static str,
    /// HTML.
    heading: String,
    /// Stands for a table without rows, as HTML.
    empty: String,
    columns: &'static [&'static str],
    rows: Vec<Row>,
}

impl Table {
    /// Whether runs can be selected, to be retried together.
    fn has_selectable_rows(&self) -> bool {
        self.rows.iter().any(|row| row.has_pick)
    }
}

struct Row {
    id: String,
    task: u64,
    name: String,
    /// The cells between name and buttons, as HTML.
    cells: String,
    has_pick: bool,
    /// Links and buttons, as HTML.
    actions: String,
}

/// Returns a button if the caller may press it. The key is empty for none.
fn button(may: bool, action: &str, text: &str, key: &str) -> String {
    if !may {
        return String::new();
    }
    let action = escape(action);
    format!("<button name=\"do\" value=\"{action}\" data-key=\"{key}\">{text}</button>")
}

pub(super) async fn show(visit: &PageRequest) -> Result<PageContent, Problem> {
    let (status, failing, missed, running, charts) = tokio::try_join!(
        fetch_status(visit),
        fetch_tasks(visit, TaskOrder::Failing),
        find_missed_starts(visit),
        fetch_running_runs(visit),
        draw_day_charts(visit),
    )?;
    let clock = &visit.clock;
    let shown = failing.len() as u64;
    // Callers with some namespaces do not get the counts.
    let failing_count = if status.counts_hidden { shown } else { status.failing };
    // A pause is deliberate.
    let missed_count = missed.iter().filter(|missed| !missed.is_paused).count() as u64;
    let findings = status.problems.clone();
    let tasks = match (failing_count, missed_count) {
        (0, 0) => "No task needs attention.".to_owned(),
        (0, missed) => format!("{} missed starts.", format_count(missed, "task")),
        (failing, 0) => format!("{} failing.", format_count_with_verb(failing, "task")),
        (failing, 1) => format!(
            "{} failing, 1 has missed starts.",
            format_count_with_verb(failing, "task")
        ),
        (failing, missed) => format!(
            "{} failing, {missed} have missed starts.",
            format_count_with_verb(failing, "task")
        ),
    };
    let (past_note, past, ahead_note, ahead) = charts.unwrap_or_default();
    let page = Page {
        at: clock.exact_html(clock.now),
        needs_attention: failing_count > 0 || missed_count > 0 || !findings.is_empty(),
        tasks,
        health: format_health(&status),
        findings,
        tables: [
            failing_table(visit, &failing, failing_count),
            missed_table(visit, &missed),
            long_running_table(visit, running),
        ],
        past_note,
        past,
        ahead_note,
        ahead,
    };
    PageContent::new("Now", &page)
}

fn format_count_with_verb(number: u64, thing: &str) -> String {
    let verb = if number == 1 { "is" } else { "are" };
    format!("{} {verb}", format_count(number, thing))
}

pub(super) async fn fetch_status(visit: &PageRequest) -> Result<v1::StatusReply, Problem> {
    let request = visit.leader_request(v1::StatusRequest {});
    Ok(visit.grpc_client().status(request).await?.into_inner())
}

fn format_health(status: &v1::StatusReply) -> String {
    let reachable = status.nodes.iter().filter(|node| node.reachable).count();
    let mut parts = vec![format!(
        "{reachable} of {}",
        format_count(status.nodes.len() as u64, "node")
    )];
    if status.slots > 0 {
        let free = u64::from(status.slots).saturating_sub(status.running);
        parts.push(format_count(status.workers.into(), "worker"));
        if !status.counts_hidden {
            parts.push(format!(
                "{} of {} slots free",
                format_number(free),
                format_number(status.slots.into())
            ));
        }
    }
    parts.extend(format_p99_lateness(&status.lateness));
    let verdict = if status.problems.is_empty() {
        "The scheduler is healthy"
    } else {
        "The scheduler has a problem"
    };
    format!("{verdict}: {}.", parts.join(", "))
}

/// Returns the 99th percentile of lateness.
fn format_p99_lateness(lateness: &[v1::LatenessBucket]) -> Option<String> {
    let all: u64 = lateness.iter().map(|bucket| bucket.runs).sum();
    let mut left = all / 100;
    // From the latest ones on, leave out one in a hundred.
    let slowest = lateness.iter().rev().find(|bucket| {
        let is_left_out = bucket.runs <= left;
        left = left.saturating_sub(bucket.runs);
        !is_left_out
    });
    let most = slowest?.late_ms_max;
    Some(most.map_or_else(
        || "late starts".to_owned(),
        |ms| format!("starts within {}", format_duration(ms)),
    ))
}

/// Returns the newest tasks of a list.
pub(super) async fn fetch_tasks(visit: &PageRequest, order: TaskOrder) -> Result<Vec<v1::Task>, Problem> {
    let request = v1::ListTasksRequest {
        order: order.into(),
        limit: ROWS_MAX,
        ..v1::ListTasksRequest::default()
    };
    Ok(visit.read_local(request).await?.tasks)
}

fn failing_table(visit: &PageRequest, tasks: &[v1::Task], all: u64) -> Table {
    let row = |task: &v1::Task| {
        let failed = task.last_failure.as_ref();
        let run = failed.and_then(|run| run.id).map(format_run_id);
        // A lost run is resolved instead.
        let has_pick = failed.is_some_and(|run| run.state() != RunState::Lost) && visit.is_allowed(Call::Retry);
        let why = failed.map_or("its start was missed", |run| run.reason.as_str());
        let line = failed.map_or("", |run| run.last_line.as_str());
        let output = run.as_ref().map(|run| run_link(visit, run, "Output"));
        let id = run.unwrap_or_else(|| format!("failing-{}", task.id));
        Row {
            task: task.id,
            name: task_name(task),
            cells: format!(
                "<td>{}<td>{}<td class=\"why\">{} <samp>{}</samp>",
                draw_history_strip(&task.recent),
                format_failing_since(&visit.clock, task),
                escape(why),
                escape(line)
            ),
            has_pick,
            actions: output.unwrap_or_default() + " " + &button(has_pick, &format!("retry {id}"), "Retry", "r"),
            id,
        }
    };
    let all = format!("<a href=\"tasks?show=failing\">all {}</a>", format_number(all));
    Table {
        id: "failing",
        heading: format!("Failing <small>newest first · {all} · <a href=\"runs?state=failed\">by reason</a></small>"),
        empty: "<b>Failing</b> no task".to_owned(),
        columns: &["Last 16", "Failing", "Why"],
        rows: tasks.iter().map(row).collect(),
    }
}

/// Returns since when a task has been failing, as HTML.
fn format_failing_since(clock: &ViewerClock, task: &v1::Task) -> String {
    let mut since = match failures_in_a_row(task) {
        0 => String::new(),
        16 => "16 or more in a row, ".to_owned(),
        failures => format!("{failures} in a row, "),
    };
    if let Some(at) = task.failing_since_unix_ms {
        since.push_str(&format!("since {}", clock.short_html(at)));
    }
    if let Some(at) = task.finished_at_unix_ms {
        since.push_str(&format!(", last success {}", clock.short_html(at)));
    }
    since
}

fn missed_table(visit: &PageRequest, missed: &[MissedStarts]) -> Table {
    let clock = &visit.clock;
    let row = |missed: &MissedStarts| {
        let (task, starts) = (&missed.task, &missed.starts);
        let (id, first, last) = (task.id, starts.first_unix_ms, starts.last_unix_ms);
        let (row, action) = if missed.is_paused {
            let resume = button(visit.is_allowed(Call::Resume), &format!("resume {id}"), "Resume", "");
            (format!("paused-{id}"), resume)
        } else {
            // A task that occurs once has ended, and can be retried as a whole only by hand.
            let may = task.periodic && visit.is_allowed(Call::Backfill);
            let repair = button(may, &format!("backfill {id} {first} {last}"), "Run them", "");
            (id.to_string(), repair)
        };
        Row {
            id: row,
            task: id,
            name: task_name(task),
            cells: format!(
                "<td>{}<td>{}, {}<td class=\"why\">{}",
                draw_history_strip(&task.recent),
                format_count(starts.count, "start"),
                clock.range_html(first, last),
                escape(&starts.reason)
            ),
            has_pick: false,
            actions: action,
        }
    };
    let links = "<a href=\"tasks?show=missed\">all</a> · <a href=\"tasks?show=paused\">paused tasks</a>";
    Table {
        id: "missed",
        heading: format!("Missed <small>in the last 24 h · {links}</small>"),
        empty: "<b>Missed</b> nothing in the last 24 h".to_owned(),
        columns: &["Last 16", "Missed", "Why"],
        rows: missed.iter().map(row).collect(),
    }
}

async fn fetch_running_runs(visit: &PageRequest) -> Result<Vec<v1::Run>, Problem> {
    let request = visit.leader_request(v1::ListRunsRequest {
        states: vec![RunState::Running.into()],
        limit: RUNNING_RUNS_CHECKED_MAX,
        ..v1::ListRunsRequest::default()
    });
    Ok(visit.grpc_client().list_runs(request).await?.into_inner().runs)
}

/// Shows the runs that take much longer than usual, the longest first.
fn long_running_table(visit: &PageRequest, running: Vec<v1::Run>) -> Table {
    let under_way = format_count(running.len() as u64, "run");
    let long = running.into_iter().filter_map(|run| {
        let (ran, usual) = (run_duration_ms(visit, &run)?, run.usual_ms?);
        is_much_longer_than_usual(ran, usual).then_some((ran, usual, run))
    });
    let mut long: Vec<_> = long.collect();
    long.sort_by_key(|(ran, ..)| std::cmp::Reverse(*ran));
    long.truncate(ROWS_MAX as usize);
    let row = |(ran, usual, run): (u64, u64, v1::Run)| {
        let id = run.id.unwrap_or_default();
        let text = format_run_id(id);
        let cancel = button(visit.is_allowed(Call::Cancel), &format!("cancel {text}"), "Cancel…", "");
        Row {
            task: id.task,
            name: display_name(run.task_name.as_deref(), id.task),
            cells: format!(
                "<td>{}<td data-as=\"usually\">{}<td data-as=\"on\">{}<td>{}",
                format_duration(ran),
                format_duration(usual),
                escape(&run.worker),
                format_progress(&run)
            ),
            has_pick: false,
            actions: format!("{} {cancel}", run_link(visit, &text, "Output")),
            id: text,
        }
    };
    let link = |text: &str| format!("<a href=\"runs?state=running\">{text}</a>");
    Table {
        id: "long",
        heading: format!(
            "Too long <small>runs longer than usual · {}</small>",
            link("all that run")
        ),
        empty: format!("<b>Too long</b> none · {}", link(&format!("{under_way} under way"))),
        columns: &["Runs for", "Usually", "Worker", "Progress"],
        rows: long.into_iter().map(row).collect(),
    }
}

/// Returns the progress of a run, as HTML.
pub(super) fn format_progress(run: &v1::Run) -> String {
    let Some(progress) = &run.progress else {
        return String::new();
    };
    let message = escape(&progress.message);
    match progress.percent {
        Some(percent) => {
            format!(
                "<progress max=\"100\" value=\"{percent}\" aria-label=\"Progress\"></progress> {percent} % {message}"
            )
        }
        None => message,
    }
}

/// Draws the last and the next day, each with a note. Callers with some namespaces get no charts, because they count all tasks.
async fn draw_day_charts(visit: &PageRequest) -> Result<Option<(String, String, String, String)>, Problem> {
    if !visit.is_allowed(Call::Minutes) {
        return Ok(None);
    }
    let clock = &visit.clock;
    let minute = clock.now - clock.now.rem_euclid(MINUTE_MS);
    let reply = fetch_minutes(visit, minute - DAY_MS, minute + DAY_MS).await?;
    let range = |from, to| Range { from, to };
    let (past, ahead) = (reply.past, reply.ahead);
    let peak = ahead.iter().map(|minute| (minute.starts, minute.begins_unix_ms)).max();
    let all: u64 = ahead.iter().map(|minute| minute.starts).sum();
    let estimated = if reply.estimated { ", estimated" } else { "" };
    let ahead_note = match peak {
        None => "no starts".to_owned(),
        Some((starts, at)) => {
            let link = format!("timeline?from={at}&amp;to={}", at + MINUTE_MS);
            let spread = if starts >= PEAK_STARTS_MIN && starts > PEAK_TO_AVERAGE_RATIO * (all / 1440) {
                ". To spread them, write <code>H</code> in place of the minute in cron, or set a jitter"
            } else {
                ""
            };
            let (time, starts) = (clock.short_html(at), format_count(starts, "start"));
            format!("most at {time}: <a href=\"{link}\">{starts} in one minute</a>{estimated}{spread}")
        }
    };
    let only = |past, ahead| v1::MinutesReply {
        past,
        ahead,
        ..v1::MinutesReply::default()
    };
    Ok(Some((
        "each time links to the timeline".to_owned(),
        draw_starts_chart(&only(past, Vec::new()), range(minute - DAY_MS, minute), clock, ""),
        ahead_note,
        draw_starts_chart(&only(Vec::new(), ahead), range(minute, minute + DAY_MS), clock, ""),
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_line_shows_99th_percentile_of_lateness() {
        let bucket = |late_ms_max, runs| v1::LatenessBucket { late_ms_max, runs };
        let of = format_p99_lateness;
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[bucket(Some(5), 0), bucket(None, 0)]), None);
        let most = [bucket(Some(5), 198), bucket(Some(1000), 1), bucket(None, 1)];
        assert_eq!(of(&most).as_deref(), Some("starts within 5 ms"));
        let some = [bucket(Some(5), 190), bucket(Some(1000), 9), bucket(None, 1)];
        assert_eq!(of(&some).as_deref(), Some("starts within 1 s"));
        assert_eq!(
            of(&[bucket(Some(5), 1), bucket(None, 1)]).as_deref(),
            Some("late starts")
        );
    }
}
