//! The dashboard's home page. It shows open problems, and charts of the runs in the last and the
//! next 24 hours.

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
    Html, escape, format_count, format_duration, format_number,
};
use crate::dashboard::components::items::{non_default_namespace, run_link, task_name};
use crate::dashboard::components::missed::{MissedStarts, find_missed_starts};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::steps::step_target;
use crate::error::HttpError;

/// Maximum number of rows in each section, unless the viewer asks to see all rows.
const ROWS_MAX: usize = 10;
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
    let (status, paused, channels, charts) = tokio::try_join!(
        request.read_from_leader(v1::StatusRequest {}),
        find_missed_starts(request),
        request.read_local(v1::ListChannelsRequest {}),
        draw_day_charts(request)
    )?;
    let of_kind = |kind: ProblemKind| {
        status.problems.iter().filter(move |problem| problem.kind == kind.as_str())
    };
    let rows_max = if !request.query.has("all") { ROWS_MAX } else { usize::MAX };
    let sections = SECTIONS.into_iter().map(|(kind, heading, link)| Section {
        id: kind.as_str(),
        heading,
        link,
        count: of_kind(kind).count(),
        rows: of_kind(kind).take(rows_max).map(|problem| Row::new(request, problem)).collect(),
    });
    let sections = sections.chain([Section {
        id: "paused",
        heading: "Missed during a pause",
        link: "tasks?show=paused",
        count: paused.len(),
        rows: paused.iter().map(|missed| Row::for_pause(request, missed)).collect(),
    }]);
    // An approval is a request and not a fault, so the headline does not count it.
    let faults = status.problems.len() - of_kind(ProblemKind::Approval).count();
    let page = Page {
        at: request.clock.exact_html(request.clock.now),
        needs_attention: faults > 0,
        verdict: match faults as u64 + status.problems_omitted {
            _ if faults == 0 => "The scheduler is healthy.".to_owned(),
            count if status.problems_omitted > 0 => {
                format!(
                    "{}, {} not listed.",
                    format_count(count, "open problem"),
                    status.problems_omitted
                )
            }
            count => format!("{}.", format_count(count, "open problem")),
        },
        health: format_health(&status),
        findings: of_kind(ProblemKind::Cluster).map(|problem| describe(request, problem)).collect(),
        sections: sections.filter(|section| section.count > 0).collect(),
        activity: Html(format_activity(&status)),
        lacks_channel: request.is_allowed(ApiMethod::SetChannel)
            && !channels.channels.iter().any(|channel| channel.is_default),
        charts,
    };
    PageContent::new("Now", &page)
}

fn describe(request: &PageRequest, problem: &v1::Problem) -> String {
    let text = rewrite_instants(&problem.text, |at| request.clock.format_short(at.as_millis()));
    match problem.advice.as_str() {
        "" => text,
        advice => format!("{}. What to do: {advice}.", text.trim_end_matches('.')),
    }
}

impl Row {
    fn for_pause(
        request: &PageRequest,
        MissedStarts { task, starts, is_paused }: &MissedStarts,
    ) -> Self {
        let id = task.id;
        let first = starts.first_unix_ms;
        let last = starts.last_unix_ms;
        let (call, action, text) = if *is_paused {
            (ApiMethod::Resume, format!("resume {id}"), "Resume")
        } else {
            (ApiMethod::Backfill, format!("backfill {id} {first} {last}"), "Catch up")
        };
        let has_button = request.is_allowed(call) && (*is_paused || task.periodic);
        Self {
            id: format!("paused-{id}-{first}"),
            name: task_name(task),
            namespace: non_default_namespace(task),
            link: format!("tasks/{id}"),
            since: request.clock.short_html(first),
            text: format!("{}, {}", format_count(starts.count, "start"), starts.reason),
            last_line: String::new(),
            can_retry: false,
            actions: Html(if has_button {
                format!("<button name=\"do\" value=\"{action}\">{text}</button>")
            } else {
                String::new()
            }),
        }
    }

    fn new(request: &PageRequest, problem: &v1::Problem) -> Self {
        let run = problem.run.map(format_run_id);
        let is_waiting = problem.kind == ProblemKind::Waiting.as_str() || problem.step.is_some();
        let mut actions = Vec::from_iter(
            run.as_ref()
                .map(|run| run_link(request, run, if is_waiting { "Details" } else { "Output" })),
        );
        let mut add_button = |applies: bool, method: ApiMethod, action: String, text: &str| {
            if applies && request.is_allowed(method) {
                actions.push(format!(
                    "<button name=\"do\" value=\"{}\">{text}</button>",
                    escape(&action)
                ));
            }
        };
        if let (Some(task), Some(cause)) = (problem.task, &problem.cause) {
            add_button(
                true,
                ApiMethod::ChangeCalls,
                format!("retry-calls {task} {cause}"),
                "Retry these calls",
            );
        } else if let (Some(run), Some(step)) = (problem.run, &problem.step) {
            for (value, text) in [(true, "Approve"), (false, "Reject")] {
                add_button(
                    true,
                    ApiMethod::Answer,
                    format!("answer {}{value}", step_target(run, step)),
                    text,
                );
            }
        } else if let Some(run) = &run {
            add_button(problem.can_retry, ApiMethod::Retry, format!("retry {run}"), "Retry");
            add_button(!problem.can_dismiss, ApiMethod::Cancel, format!("cancel {run}"), "Cancel…");
        }
        if let (Some(task), Some(first), Some(last)) =
            (problem.task, problem.first_missed_unix_ms, problem.last_missed_unix_ms)
        {
            add_button(
                true,
                ApiMethod::Backfill,
                format!("backfill {task} {first} {last}"),
                "Catch up",
            );
        }
        let item = form_urlencoded::Serializer::new(String::new())
            .append_pair(&problem.namespace, &problem.id)
            .finish();
        add_button(
            problem.can_dismiss,
            ApiMethod::DismissProblem,
            format!("dismiss {item}"),
            "Dismiss",
        );
        let own_task = problem.task.filter(|_| problem.kind != ProblemKind::Queue.as_str());
        Self {
            id: run.filter(|_| problem.cause.is_none() && problem.step.is_none()).unwrap_or(item),
            name: problem.name.clone(),
            namespace: Some(problem.namespace.clone())
                .filter(|name| name != DEFAULT_NAMESPACE)
                .unwrap_or_default(),
            link: own_task.map(|task| format!("tasks/{task}")).unwrap_or_default(),
            since: problem
                .since_unix_ms
                .map(|since| request.clock.short_html(since))
                .unwrap_or_default(),
            text: describe(request, problem),
            last_line: shortened_to(problem.output.lines().last().unwrap_or_default(), 200),
            can_retry: problem.can_retry
                && problem.cause.is_none()
                && request.is_allowed(ApiMethod::Retry),
            actions: Html(actions.join(" ")),
        }
    }
}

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

fn format_health(status: &v1::StatusReply) -> String {
    let reachable = status.nodes.iter().filter(|node| node.reachable).count();
    let mut parts =
        vec![format!("{reachable} of {}", format_count(status.nodes.len() as u64, "node"))];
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
    parts.join(", ") + "."
}

/// Returns the 99th percentile of lateness.
fn format_p99_lateness(lateness: &[v1::LatenessBucket]) -> Option<String> {
    let all: u64 = lateness.iter().map(|bucket| bucket.runs).sum();
    let mut seen = 0;
    let bucket = lateness.iter().find(|bucket| {
        seen += bucket.runs;
        seen > 0 && seen >= all - all / 100
    });
    let most = bucket?.late_ms_max;
    Some(most.map_or_else(
        || "late starts".to_owned(),
        |ms| format!("starts within {}", format_duration(ms)),
    ))
}

/// Draws the charts for the last and the next 24 hours. Returns `None` if the caller is limited to
/// some namespaces, because the charts count all tasks.
async fn draw_day_charts(request: &PageRequest) -> Result<Option<DayCharts>, HttpError> {
    if !request.is_allowed(ApiMethod::Minutes) {
        return Ok(None);
    }
    let clock = &request.clock;
    let minute = clock.now - clock.now.rem_euclid(MINUTE_MS);
    let reply = request.fetch_minutes(minute - DAY_MS, minute + DAY_MS).await?;
    let past = reply.past;
    let ahead = reply.ahead;
    let peak = ahead.iter().map(|minute| (minute.expected, minute.begins_unix_ms)).max();
    let all: u64 = ahead.iter().map(|minute| minute.expected).sum();
    let estimated = if reply.estimated { ", estimated" } else { "" };
    let ahead_note = match peak {
        None => "no starts".to_owned(),
        Some((starts, at)) => {
            let link = format!("timeline?from={at}&amp;to={}", at + MINUTE_MS);
            let spread =
                if starts >= PEAK_STARTS_MIN && starts > PEAK_TO_AVERAGE_RATIO * (all / 1440) {
                    ". To spread them, write <code>H</code> in place of the minute in cron, or \
                     set a jitter"
                } else {
                    ""
                };
            let time = clock.short_html(at);
            let starts = format_count(starts, "start");
            format!(
                "most at {time}: <a href=\"{link}\">{starts} in one minute</a>{estimated}{spread}"
            )
        }
    };
    let only = |past, ahead| v1::MinutesReply { past, ahead, ..v1::MinutesReply::default() };
    Ok(Some(DayCharts {
        past: draw_starts_chart(
            &only(past, Vec::new()),
            Range { from: minute - DAY_MS, to: minute },
            clock,
        ),
        ahead_note: Html(ahead_note),
        ahead: draw_starts_chart(
            &only(Vec::new(), ahead),
            Range { from: minute, to: minute + DAY_MS },
            clock,
        ),
    }))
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
