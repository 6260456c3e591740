//! The dashboard's home page. It shows open problems, and charts of the runs in the last and the
//! next 24 hours.
//!
//! A *problem* is something that the cluster has noticed and that needs a person, such as a failing
//! task or a run that waits for an approval. The node's status lists the open ones. Those about the
//! cluster itself appear as *findings* below the headline, and each other kind gets a section.

use askama::Template;
use sched_core::alerts::problem::ProblemKind;
use sched_core::api_method::ApiMethod;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::text::shortened_to;
use sched_core::time::rewrite_instants;
use sched_proto::show::format_run_id;
use sched_proto::v1;

use crate::dashboard::components::charts::{DAY_MS, MINUTE_MS, Range, draw_starts_chart};
use crate::dashboard::components::format::{
    Html, ViewerClock, escape, format_count, format_duration, format_number,
};
use crate::dashboard::components::items::{non_default_namespace, run_link, task_name};
use crate::dashboard::components::missed::{MissedStarts, find_missed_starts};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::steps::step_target;
use crate::error::HttpError;

/// Maximum number of rows in each section, unless the viewer asks to see all rows.
const ROWS_MAX: usize = 10;

/// Maximum length of the last line of output that a row shows.
const LAST_LINE_CHARS_MAX: usize = 200;

/// The sections of the page. Each entry has a problem kind, a heading, and a link to the page with
/// details.
const SECTIONS: [(ProblemKind, &str, &str); 7] = [
    (ProblemKind::Undelivered, "Alerts that do not arrive", "channels"),
    (ProblemKind::Failing, "Failing", "tasks?show=failing"),
    (ProblemKind::Waiting, "Waiting for a worker", "workers"),
    (ProblemKind::Missed, "Missed starts", "tasks?show=missed"),
    (ProblemKind::Slow, "Running too long", "runs?state=running"),
    (ProblemKind::Queue, "Failures in queues", "jobs#list"),
    (ProblemKind::Approval, "Waiting for an answer", "runs?state=pending"),
];

/// The page advises spreading out start times if the busiest minute has at least this many starts,
/// and also has far more starts than an average minute.
const PEAK_STARTS_MIN: u64 = 20;
const PEAK_TO_AVERAGE_RATIO: u64 = 10;

const MINUTES_PER_DAY: u64 = 24 * 60;

#[derive(Template)]
#[template(path = "now.html")]
struct Page {
    at: Html,
    needs_attention: bool,
    verdict: String,
    health: String,
    findings: Vec<String>,
    sections: Vec<Section>,
    /// Links to running runs and paused tasks, as HTML.
    activity: Html,
    lacks_channel: bool,
    charts: Option<DayCharts>,
}

/// Charts of the number of run starts, for the past 24 hours and for the next 24 hours.
struct DayCharts {
    past: String,
    ahead_note: Html,
    ahead: String,
}

/// The problems of one kind.
struct Section {
    id: &'static str,
    heading: &'static str,
    link: &'static str,
    count: usize,
    rows: Vec<Row>,
}

impl Section {
    /// Whether runs can be selected, to be retried together.
    fn has_selectable_rows(&self) -> bool {
        self.rows.iter().any(|row| row.can_retry)
    }
}

struct Row {
    /// HTML id of the row. If the row is about a single run, this is the run id.
    id: String,
    name: String,
    namespace: String,
    /// Link to the task's page. May be empty.
    link: String,
    since: Html,
    text: String,
    last_line: String,
    can_retry: bool,
    /// Links and buttons, as HTML.
    actions: Html,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let (status, missed_starts, channels, charts) = tokio::try_join!(
        request.read_from_leader(v1::StatusRequest {}),
        find_missed_starts(request),
        request.read_local(v1::ListChannelsRequest {}),
        draw_day_charts(request)
    )?;

    // An approval is a request and not a fault, so the headline does not count it.
    let approvals = problems_of_kind(&status, ProblemKind::Approval).count();
    let faults = status.problems.len() - approvals;

    let findings = problems_of_kind(&status, ProblemKind::Cluster)
        .map(|problem| describe_problem(request, problem))
        .collect();
    let has_default_channel = channels.channels.iter().any(|channel| channel.is_default);

    let page = Page {
        at: request.clock.exact_html(request.clock.now),
        needs_attention: faults > 0,
        verdict: format_verdict(faults as u64, status.problems_omitted),
        health: format_health(&status),
        findings,
        sections: build_sections(request, &status, &missed_starts),
        activity: Html(format_activity(&status)),
        lacks_channel: request.is_allowed(ApiMethod::SetChannel) && !has_default_channel,
        charts,
    };
    PageContent::new("Now", &page)
}

fn problems_of_kind(
    status: &v1::StatusReply,
    kind: ProblemKind,
) -> impl Iterator<Item = &v1::Problem> {
    status.problems.iter().filter(move |problem| problem.kind == kind.as_str())
}

/// Returns the headline. `omitted` is the number of problems that the status does not list.
fn format_verdict(faults: u64, omitted: u64) -> String {
    if faults == 0 {
        return "The scheduler is healthy.".to_owned();
    }

    let problems = format_count(faults + omitted, "open problem");
    if omitted > 0 { format!("{problems}, {omitted} not listed.") } else { format!("{problems}.") }
}

/// Builds a section for each kind of problem, and one for the starts that were missed during a
/// pause. Leaves out empty sections.
fn build_sections(
    request: &PageRequest,
    status: &v1::StatusReply,
    missed_starts: &[MissedStarts],
) -> Vec<Section> {
    let rows_max = if request.query.has("all") { usize::MAX } else { ROWS_MAX };

    let mut sections = Vec::new();
    for (kind, heading, link) in SECTIONS {
        let count = problems_of_kind(status, kind).count();
        if count == 0 {
            continue;
        }

        let rows = problems_of_kind(status, kind)
            .take(rows_max)
            .map(|problem| Row::for_problem(request, problem))
            .collect();
        sections.push(Section { id: kind.as_str(), heading, link, count, rows });
    }

    if !missed_starts.is_empty() {
        sections.push(Section {
            id: "paused",
            heading: "Missed during a pause",
            link: "tasks?show=paused",
            count: missed_starts.len(),
            rows: missed_starts.iter().map(|missed| Row::for_pause(request, missed)).collect(),
        });
    }

    sections
}

/// Returns a problem's text and advice, with times in the viewer's zone.
fn describe_problem(request: &PageRequest, problem: &v1::Problem) -> String {
    let text = localize_times(request, &problem.text);
    match problem.advice.as_str() {
        "" => text,
        advice => format!("{}. What to do: {advice}.", text.trim_end_matches('.')),
    }
}

fn localize_times(request: &PageRequest, text: &str) -> String {
    rewrite_instants(text, |at| request.clock.format_short(at.as_millis()))
}

impl Row {
    /// Builds the row for the starts that a task missed during a pause.
    fn for_pause(request: &PageRequest, missed: &MissedStarts) -> Self {
        let MissedStarts { task, starts, is_paused } = missed;
        let id = task.id;
        let first = starts.first_unix_ms;
        let last = starts.last_unix_ms;

        let button = if *is_paused && request.is_allowed(ApiMethod::Resume) {
            button_html(&format!("resume {id}"), "Resume")
        } else if !*is_paused && task.periodic && request.is_allowed(ApiMethod::Backfill) {
            button_html(&format!("backfill {id} {first} {last}"), "Catch up")
        } else {
            String::new()
        };

        Self {
            id: format!("paused-{id}-{first}"),
            name: task_name(task),
            namespace: non_default_namespace(task),
            link: format!("tasks/{id}"),
            since: request.clock.short_html(first),
            text: format!("{}, {}", format_count(starts.count, "start"), starts.reason),
            last_line: String::new(),
            can_retry: false,
            actions: Html(button),
        }
    }

    fn for_problem(request: &PageRequest, problem: &v1::Problem) -> Self {
        let run_id = problem.run.map(format_run_id);
        let item = form_urlencoded::Serializer::new(String::new())
            .append_pair(&problem.namespace, &problem.id)
            .finish();
        let actions = problem_actions(request, problem, run_id.as_deref(), &item);

        // After an action on a run, the browser scrolls to the row with the run's id. A row about a
        // step or about a cause of failed calls is not about the run as a whole.
        let id = match run_id {
            Some(run_id) if problem.cause.is_none() && problem.step.is_none() => run_id,
            _ => item,
        };
        let namespace = if problem.namespace == DEFAULT_NAMESPACE {
            String::new()
        } else {
            problem.namespace.clone()
        };
        let link = match problem.task {
            Some(task) if problem.kind != ProblemKind::Queue.as_str() => format!("tasks/{task}"),
            _ => String::new(),
        };

        let since = problem.since_unix_ms.map(|at| request.clock.short_html(at));
        let last_line = problem.output.lines().last().unwrap_or_default();
        let can_retry =
            problem.can_retry && problem.cause.is_none() && request.is_allowed(ApiMethod::Retry);

        // The advice for failed calls is the command that their button replaces.
        let has_retry_button = problem.cause.is_some()
            && problem.can_retry
            && request.is_allowed(ApiMethod::ChangeCalls);
        let text = if has_retry_button {
            localize_times(request, &problem.text)
        } else {
            describe_problem(request, problem)
        };
        let new_line = if problem.text.contains(last_line) { "" } else { last_line };

        Self {
            id,
            name: problem.name.clone(),
            namespace,
            link,
            since: since.unwrap_or_default(),
            text,
            last_line: shortened_to(new_line, LAST_LINE_CHARS_MAX),
            can_retry,
            actions,
        }
    }
}

/// Returns the link to a problem's run, and the buttons that the viewer is allowed to press. `item`
/// identifies the problem in a form.
fn problem_actions(
    request: &PageRequest,
    problem: &v1::Problem,
    run_id: Option<&str>,
    item: &str,
) -> Html {
    let mut actions = Vec::new();
    if let Some(run_id) = run_id {
        let is_waiting = problem.kind == ProblemKind::Waiting.as_str() || problem.step.is_some();
        let label = if is_waiting { "Details" } else { "Output" };
        actions.push(run_link(request, run_id, label));
    }

    let mut add_button = |method: ApiMethod, action: &str, label: &str| {
        if request.is_allowed(method) {
            actions.push(button_html(action, label));
        }
    };

    // The problem can be about a job's calls with one cause, about a step, or about a run.
    if let Some(task) = problem.task
        && let Some(cause) = &problem.cause
    {
        let action = format!("retry-calls {task} {cause}");
        add_button(ApiMethod::ChangeCalls, &action, "Retry these calls");
    } else if let Some(run) = problem.run
        && let Some(step) = &problem.step
    {
        let target = step_target(run, step);
        add_button(ApiMethod::Answer, &format!("answer {target}true"), "Approve");
        add_button(ApiMethod::Answer, &format!("answer {target}false"), "Reject");
    } else if let Some(run_id) = run_id {
        if problem.can_retry {
            add_button(ApiMethod::Retry, &format!("retry {run_id}"), "Retry");
        }
        if !problem.can_dismiss {
            add_button(ApiMethod::Cancel, &format!("cancel {run_id}"), "Cancel…");
        }
    }

    if let Some(task) = problem.task
        && let Some(first) = problem.first_missed_unix_ms
        && let Some(last) = problem.last_missed_unix_ms
    {
        add_button(ApiMethod::Backfill, &format!("backfill {task} {first} {last}"), "Catch up");
    }
    if problem.can_dismiss {
        add_button(ApiMethod::DismissProblem, &format!("dismiss {item}"), "Dismiss");
    }

    Html(actions.join(" "))
}

/// Returns a button that posts `action`. The label is not escaped.
fn button_html(action: &str, label: &str) -> String {
    format!("<button name=\"do\" value=\"{}\">{label}</button>", escape(action))
}

/// Returns links to the running runs and the paused tasks, as HTML.
fn format_activity(status: &v1::StatusReply) -> String {
    if status.counts_hidden {
        return String::new();
    }

    let running = format_count(status.running, "run");
    let paused = format_count(status.paused, "task");
    format!(
        "<a href=\"runs?state=running\">{running} in progress</a>, <a \
         href=\"tasks?show=paused\">{paused} paused</a>."
    )
}

/// Returns a sentence on the nodes, the workers, their slots and the lateness of starts.
fn format_health(status: &v1::StatusReply) -> String {
    let reachable = status.nodes.iter().filter(|node| node.reachable).count();
    let nodes = format_count(status.nodes.len() as u64, "node");
    let mut parts = vec![format!("{reachable} of {nodes}")];

    if status.slots > 0 {
        parts.push(format_count(status.workers.into(), "worker"));
        if !status.counts_hidden {
            let slots = u64::from(status.slots);
            let free = slots.saturating_sub(status.running);
            parts.push(format!("{} of {} slots free", format_number(free), format_number(slots)));
        }
    }

    if let Some(lateness) = format_p99_lateness(&status.lateness) {
        parts.push(lateness);
    }
    parts.join(", ") + "."
}

/// Describes the 99th percentile of lateness. Returns `None` if the buckets hold no runs.
fn format_p99_lateness(lateness: &[v1::LatenessBucket]) -> Option<String> {
    let total_runs: u64 = lateness.iter().map(|bucket| bucket.runs).sum();
    if total_runs == 0 {
        return None;
    }
    let p99_rank = total_runs - total_runs / 100;

    let mut runs_so_far = 0;
    for bucket in lateness {
        runs_so_far += bucket.runs;
        if runs_so_far >= p99_rank {
            return Some(match bucket.late_ms_max {
                Some(ms) => format!("starts within {}", format_duration(ms)),
                None => "late starts".to_owned(),
            });
        }
    }
    None
}

/// Draws the charts for the last and the next 24 hours. Returns `None` if the caller is limited to
/// some namespaces, because the charts count all tasks.
async fn draw_day_charts(request: &PageRequest) -> Result<Option<DayCharts>, HttpError> {
    if !request.is_allowed(ApiMethod::Minutes) {
        return Ok(None);
    }

    let clock = &request.clock;
    let this_minute = clock.now - clock.now.rem_euclid(MINUTE_MS);
    let last_day = Range { from: this_minute - DAY_MS, to: this_minute };
    let next_day = Range { from: this_minute, to: this_minute + DAY_MS };
    let reply = request.fetch_minutes(last_day.from, next_day.to).await?;
    let ahead_note = describe_busiest_minute(&reply, clock);

    // Each chart gets only its own half of the reply.
    let past = v1::MinutesReply { past: reply.past, ..v1::MinutesReply::default() };
    let ahead = v1::MinutesReply { ahead: reply.ahead, ..v1::MinutesReply::default() };
    Ok(Some(DayCharts {
        past: draw_starts_chart(&past, last_day, clock),
        ahead_note,
        ahead: draw_starts_chart(&ahead, next_day, clock),
    }))
}

/// Describes the future minute with the most starts. If it stands out, adds advice on how to spread
/// the starts.
fn describe_busiest_minute(reply: &v1::MinutesReply, clock: &ViewerClock) -> Html {
    let peak = reply.ahead.iter().map(|minute| (minute.expected, minute.begins_unix_ms)).max();
    let Some((peak_starts, peak_at)) = peak else {
        return Html("no starts".to_owned());
    };

    let total_starts: u64 = reply.ahead.iter().map(|minute| minute.expected).sum();
    let average_starts = total_starts / MINUTES_PER_DAY;
    let stands_out =
        peak_starts >= PEAK_STARTS_MIN && peak_starts > PEAK_TO_AVERAGE_RATIO * average_starts;
    let advice = if stands_out {
        ". To spread them, write <code>H</code> in place of the minute in cron, or set a jitter"
    } else {
        ""
    };

    let time = clock.short_html(peak_at);
    let link = format!("timeline?from={peak_at}&amp;to={}", peak_at + MINUTE_MS);
    let starts = format_count(peak_starts, "start");
    let estimated = if reply.estimated { ", estimated" } else { "" };
    Html(format!(
        "most at {time}: <a href=\"{link}\">{starts} in one minute</a>{estimated}{advice}"
    ))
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
        assert_eq!(of(&[bucket(Some(5), 1), bucket(None, 1)]).as_deref(), Some("late starts"));
    }
}
