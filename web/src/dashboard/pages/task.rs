//! The page for one task. It shows the task's health, last and next run, and action, followed by
//! its run durations, history and definition. For a job it shows the backlog, the failures by cause
//! and the calls instead of the last run and the durations.

use askama::Template;
use sched_core::Timestamp;
use sched_core::api_method::ApiMethod;
use sched_core::task::{catch_panic, compile_schedule};
use sched_core::text::mask_passwords;
use sched_document::name;
use sched_proto::action::Action;
use sched_proto::show::{Condition, State, decode_task_spec, format_action, format_run_id};
use sched_proto::v1::explain_request::Subject;
use sched_proto::v1::{self, LedgerFact, RunState};

use crate::dashboard::components::charts::{DAY_MS, Occurrence, draw_calls_chart, draw_durations};
use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{
    Html, ViewerClock, escape, format_duration, format_number, link_addresses,
};
use crate::dashboard::components::items::{
    RunRow, TaskRow, next_start, run_duration_ms, run_link, task_ref_by_id,
};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::run_form::RunForm;
use crate::dashboard::components::search::{RUN_STATES, build_runs_request};
use crate::dashboard::components::sorting::cursor_link;
use crate::dashboard::components::task_form::{shell_script, to_document, to_yaml};
use crate::error::HttpError;

/// Maximum number of runs in the chart of durations.
const RUNS_MAX: u32 = 50;
/// Maximum number of runs and ledger lines in the table of recent runs.
const HISTORY_LINES_MAX: usize = 20;
/// Maximum number of unfinished runs shown at the top of the page.
const RUNS_UNDER_WAY_MAX: usize = 2;
/// Fields of the task definition that are shown beside the task's action, as pairs of label and
/// field name.
const SHOWN_FIELDS: [(&str, &str); 8] = [
    ("Owner", name::OWNER),
    ("User", name::ACTION_USER),
    ("Worker", "policy.require"),
    ("Tries", "policy.tries"),
    ("Time limit", "policy.time_limit"),
    ("Group", "policy.group"),
    ("Rate", "policy.rate"),
    ("Notifies", "policy.notify"),
];
/// Number of future occurrences to list.
const UPCOMING_LISTED_MAX: usize = 5;
/// How far into the future the page lists start times. The next start time is always shown, even if
/// it is further away.
const UPCOMING_HORIZON_MS: i64 = 14 * DAY_MS;
/// How far into the future the page looks for daylight saving changes.
const CLOCK_CHANGES_HORIZON_MS: i64 = 60 * DAY_MS;

#[derive(Template)]
#[template(path = "task.html")]
struct Page {
    up: String,
    task: TaskRow,
    job: Option<v1::Job>,
    query: Fields,
    /// Link to the next page of a job's calls.
    more: Html,
    may_run: bool,
    run_form: Option<RunForm>,
    may_change: bool,
    is_periodic: bool,
    condition: Condition,
    /// Time since which the task has been paused or failing, as HTML.
    since: Html,
    pause_note: String,
    under_way: Vec<RunRow>,
    /// The newest run that has ended.
    last: Option<RunRow>,
    description: Html,
    action: String,
    /// The task's main policies, as pairs of label and value. The labels match those in the task
    /// editor.
    policies: Vec<(&'static str, String)>,
    zone: String,
    lines: Vec<String>,
    /// The chart of a job's calls, or of another task's durations.
    chart: String,
    next: Vec<Html>,
    clock_changes: Vec<String>,
    history: Vec<HistoryLine>,
    created: Html,
    definition: String,
    /// The task's definitions, each with the time at which it was stored.
    revisions: Vec<(Html, v1::Revision)>,
}

/// A row in the task's history table. It shows a run, or a ledger line (a record of an event such
/// as a missed start).
struct HistoryLine {
    /// Due time. For a ledger line that covers several occurrences, this is the due time of the
    /// last one.
    due: i64,
    /// Link to the run, as HTML. For a ledger line that covers several starts, this is the number
    /// of starts.
    run: Html,
    row: RunRow,
}

pub(crate) async fn show(request: &PageRequest, task: &str) -> Result<PageContent, HttpError> {
    let reply = request.fetch_task(task).await?;
    let task = reply.task.unwrap_or_default();
    let id = task.id.to_string();
    let query = &request.query;
    let is_job = task.job.is_some();
    // Only the page of a job has filters.
    let (filter, limit) =
        if is_job { (query, HISTORY_LINES_MAX as u32) } else { (&Fields::default(), RUNS_MAX) };
    let list = v1::ListRunsRequest {
        limit,
        ..build_runs_request(&filter.with("task", &id), &request.clock)?
    };
    // Ledger lines match no filter.
    let is_filtered = list.calls.is_some() || filter.has("state") || filter.has("cursor");
    let ledger = if is_filtered { Vec::new() } else { reply.ledger };
    let (lines, v1::ListRunsReply { runs, cursor }, ahead, revisions) = tokio::try_join!(
        request.explain(Subject::Task(task_ref_by_id(task.id).unwrap_or_default())),
        request.read_local(list),
        fetch_upcoming(request, &task),
        request.read_local(v1::ListRevisionsRequest { task: task_ref_by_id(task.id) }),
    )?;
    let clock = &request.clock;
    let document = to_document(&task)?;
    let chart = match &task.job {
        Some(job) => draw_calls_chart(&job.minutes, query.has("day"), clock),
        None => draw_durations(&build_chart_marks(request, &runs, &ledger), clock),
    };
    let mut history = build_history(request, task.id, &runs, ledger);
    if !is_job {
        history.truncate(HISTORY_LINES_MAX);
    }
    let since = task.pause.as_ref().map(|pause| pause.since_unix_ms).or(task.failing_since_unix_ms);
    let last = runs
        .iter()
        .filter(|run| run.ended_at_unix_ms.is_some() && run.state() != RunState::Terminated);
    let last = last.max_by_key(|run| run.ended_at_unix_ms);
    let mut row = TaskRow::new(request, &task);
    // The times in the task's record leave out backfills.
    if let Some(at) = last.and_then(|run| run.ended_at_unix_ms) {
        row.last = clock.relative_html(at);
    }
    let under_way = runs.iter().rev().filter(|run| run.ended_at_unix_ms.is_none());
    let policies = SHOWN_FIELDS.into_iter().filter(|(_, field)| document.has(field));
    let page = Page {
        up: request.up.clone(),
        task: row,
        run_form: RunForm::dialog(request, &task),
        // A run on request has no arguments, and only a job with a schedule is known to need none.
        may_run: !(is_job && document.has(name::SCHEDULE_MANUAL))
            && request.is_allowed_for(ApiMethod::Trigger, &task),
        may_change: request.is_allowed_for(ApiMethod::Pause, &task),
        is_periodic: task.periodic && !document.has(name::SCHEDULE_MANUAL),
        condition: Condition::of(&task),
        pause_note: task.pause.as_ref().map(|pause| pause.note.clone()).unwrap_or_default(),
        under_way: under_way
            .take(RUNS_UNDER_WAY_MAX)
            .map(|run| RunRow::new(request, run))
            .collect(),
        since: since.map(|at| clock.short_html(at)).unwrap_or_default(),
        last: last.map(|run| RunRow::new(request, run)),
        description: link_addresses(document.text(name::DESCRIPTION).unwrap_or_default()),
        action: describe_action(&task),
        policies: policies.map(|(label, field)| (label, document.list(field).join(", "))).collect(),
        zone: clock.name.clone(),
        // Skip the first line of the explanation, because the page already shows the task's name,
        // schedule and state.
        lines: lines.into_iter().skip(1).collect(),
        chart,
        next: ahead.iter().take(UPCOMING_LISTED_MAX).map(|at| clock.start_html(*at)).collect(),
        clock_changes: describe_daylight_saving_effects(request, &task),
        history,
        created: Html(format_creation_info(clock, &task)),
        definition: to_yaml(&document)?,
        revisions: revisions
            .revisions
            .into_iter()
            .map(|revision| (clock.short_html(revision.at_unix_ms), revision))
            .collect(),
        query: query.clone(),
        more: cursor_link(query, &id, &cursor, "Older calls"),
        job: task.job,
    };
    PageContent::new(&page.task.name, &page)
}

/// Describes a task's action. If the action runs a shell script, returns the script. Otherwise
/// returns a one-line summary.
fn describe_action(task: &v1::Task) -> String {
    let Some(action) = task.spec.as_ref().and_then(|spec| spec.action.as_ref()?.kind.as_ref())
    else {
        return String::new();
    };
    let script = match action {
        Action::Command(command) => shell_script(&command.argv),
        _ => None,
    };
    script.map_or_else(|| format_action(action), |script| mask_passwords(script).to_string())
}

fn format_creation_info(clock: &ViewerClock, task: &v1::Task) -> String {
    let at = clock.exact_html(task.created_at_unix_ms);
    let by = if task.by.is_empty() { String::new() } else { format!(" by {}", escape(&task.by)) };
    format!("created {at}{by}, generation {}", task.generation)
}

/// Returns the task's upcoming start times.
async fn fetch_upcoming(request: &PageRequest, task: &v1::Task) -> Result<Vec<i64>, HttpError> {
    let now = request.clock.now;
    let call = v1::TimelineRequest {
        from_unix_ms: now,
        to_unix_ms: now + UPCOMING_HORIZON_MS,
        task: task_ref_by_id(task.id),
        ..v1::TimelineRequest::default()
    };
    let tasks = request.read_local(call).await?.tasks;
    let soon = tasks.into_iter().next().map(|task| task.ahead_unix_ms).unwrap_or_default();
    if !soon.is_empty() {
        return Ok(soon);
    }
    Ok(next_start(task).into_iter().collect())
}

/// Describes how upcoming daylight saving changes affect the task's schedule.
fn describe_daylight_saving_effects(request: &PageRequest, task: &v1::Task) -> Vec<String> {
    let changes = || {
        let spec = decode_task_spec(task)?;
        let zone = spec.time_zone().unwrap_or("UTC");
        let recurrence = compile_schedule(&spec, &*request.ui.node.time_zones()).ok()?;
        let now = Timestamp::from_millis(request.clock.now);
        let changes =
            recurrence.clock_changes(now, now.plus_millis(CLOCK_CHANGES_HORIZON_MS), zone);
        Some(changes.into_iter().map(|change| change.text).collect())
    };
    catch_panic(changes).flatten().unwrap_or_default()
}

/// Returns the marks for the chart of run durations, oldest first. A mark stands for a run, or for
/// missed or skipped starts.
fn build_chart_marks(
    request: &PageRequest,
    runs: &[v1::Run],
    ledger: &[v1::LedgerLine],
) -> Vec<Occurrence> {
    let clock = &request.clock;
    let mut marks = Vec::with_capacity(runs.len());
    for run in runs {
        let id = format_run_id(run.id.unwrap_or_default());
        let ms = run_duration_ms(request, run).unwrap_or(0);
        let state = State(run.state()).to_string();
        let class = match run.state() {
            RunState::Finished => "ok",
            RunState::Running | RunState::Assigned | RunState::Pending => "alive",
            RunState::Failed | RunState::Lost => "no",
            RunState::Terminated | RunState::Unspecified => "open",
        };
        let title = format!(
            "{id} {state}, {}, {}",
            clock.format_short(run.scheduled_at_unix_ms),
            format_duration(ms)
        );
        let link = format!("{}runs/{id}", request.up);
        marks.push(Occurrence { class, due: run.scheduled_at_unix_ms, ms, link, title });
    }
    // The chart begins at the oldest run, so older ledger lines are left out.
    let oldest = runs.last().map_or(i64::MIN, |run| run.scheduled_at_unix_ms);
    for line in ledger {
        let class = match line.fact() {
            LedgerFact::Missed => "out",
            LedgerFact::Skipped => "skip-mark",
            _ => continue,
        };
        let at = line.last_unix_ms();
        if at >= oldest {
            let title =
                format!("{} {}, {}", line.count, State(line.fact()), clock.format_short(at));
            marks.push(Occurrence { class, due: at, ms: 0, link: "#runs".to_owned(), title });
        }
    }
    marks.sort_by_key(|mark| mark.due);
    marks
}

/// Merges runs and ledger lines into one list, newest first.
fn build_history(
    request: &PageRequest,
    task: u64,
    runs: &[v1::Run],
    ledger: Vec<v1::LedgerLine>,
) -> Vec<HistoryLine> {
    let of_run = |run: &v1::Run| {
        let row = RunRow::new(request, run);
        HistoryLine {
            due: run.scheduled_at_unix_ms,
            run: Html(run_link(request, &row.id, &row.id)),
            row,
        }
    };
    let mut lines: Vec<HistoryLine> = runs.iter().map(of_run).collect();
    let oldest = runs
        .last()
        .filter(|_| runs.len() >= HISTORY_LINES_MAX)
        .map_or(i64::MIN, |run| run.scheduled_at_unix_ms);
    let of_ledger = ledger.into_iter().filter_map(|line| ledger_history_line(request, task, line));
    lines.extend(of_ledger.filter(|line| line.due >= oldest));
    lines.sort_by_key(|line| std::cmp::Reverse(line.due));
    lines
}

fn ledger_history_line(
    request: &PageRequest,
    task: u64,
    line: v1::LedgerLine,
) -> Option<HistoryLine> {
    let (state, kind) = match line.fact() {
        LedgerFact::Unspecified => return None,
        LedgerFact::Missed => ("MISSED", "missed"),
        LedgerFact::Skipped => ("SKIPPED", "off"),
        LedgerFact::DrainFailed | LedgerFact::StaleReport | LedgerFact::Resolved => ("NOTE", "off"),
    };
    let [first, last] =
        [line.first_unix_ms, line.last_unix_ms].map(|at| at.unwrap_or(line.at_unix_ms));
    let has_action = kind == "missed" && request.is_allowed(ApiMethod::Backfill);
    Some(HistoryLine {
        due: last,
        run: Html(if line.count > 1 { format!("{} starts", line.count) } else { String::new() }),
        row: RunRow {
            id: format!("line-{last}"),
            state: state.to_owned(),
            kind,
            at: request.clock.range_html(first, last),
            reason: line.reason,
            has_action,
            action: format!("backfill {task} {first} {last}"),
            label: "Catch up",
            ..RunRow::default()
        },
    })
}
