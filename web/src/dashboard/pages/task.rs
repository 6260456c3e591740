//! The page for one task. It shows the task's health, last and next run, and action, followed by
//! its run durations, history and definition. For a job it shows the backlog, the failures by cause
//! and the calls instead of the last run and the durations.

use askama::Template;
use sched_core::Timestamp;
use sched_core::api_method::ApiMethod;
use sched_core::task::{catch_panic, compile_schedule};
use sched_core::text::mask_passwords;
use sched_document::{Document, name};
use sched_proto::action::Action;
use sched_proto::show::{
    Condition, State, decode_task_spec, format_action, format_run_id, format_run_state,
};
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
const SHOWN_FIELDS: [(&str, &str); 12] = [
    ("Owner", name::OWNER),
    ("User", name::ACTION_USER),
    ("Worker", "policy.require"),
    ("Tries", "policy.tries"),
    ("Time limit", "policy.time_limit"),
    ("Group", "policy.group"),
    ("Rate", "policy.rate"),
    ("At once", "policy.concurrency"),
    ("At once for each key", "policy.group_key_concurrency"),
    ("Rate for each key", "policy.group_key_rate"),
    ("Strict order for each key", "policy.group_key_ordered"),
    ("Notifies", "policy.notify"),
];

/// Maximum number of group keys on the page of a job.
const GROUP_KEYS_MAX: u32 = 10;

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
    /// Whether the node has stopped its search before it had filled the page.
    is_search_unfinished: bool,
    is_grouped_by_state: bool,
    may_search_arguments: bool,
    group_keys: v1::ListGroupKeysReply,
    /// The time of the page, in Unix milliseconds.
    now: i64,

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
    /// The node's explanation of the task's state.
    lines: Vec<String>,

    /// The chart of a job's calls, or of another task's durations.
    chart: String,
    /// The upcoming start times.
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
    let is_job = task.job.is_some();
    let query = &request.query;
    let clock = &request.clock;

    // Only the page of a job has filters.
    let filter = if is_job { query } else { &Fields::default() };
    let limit = if is_job { HISTORY_LINES_MAX as u32 } else { RUNS_MAX };
    let namespace = task.spec.as_ref().map(|spec| spec.namespace.clone()).unwrap_or_default();
    let mut list =
        v1::ListRunsRequest { limit, ..build_runs_request(&filter.with("task", &id), clock)? };
    if list.external_id.is_some() {
        list.namespace = Some(namespace.clone());
    }

    // The filters select calls, and do not apply to ledger lines, which record starts without a
    // run. So only the first page of the unfiltered list shows those lines.
    let has_own_filter = ["state", "cursor", "id", "args"].iter().any(|field| filter.has(field));
    let is_filtered = list.calls.is_some() || has_own_filter;
    let is_grouped_by_state = list.calls.is_some() || filter.has("args");
    let ledger = if is_filtered { Vec::new() } else { reply.ledger };

    let (explanation, v1::ListRunsReply { runs, cursor }, upcoming, revisions) = tokio::try_join!(
        request.explain(Subject::Task(task_ref_by_id(task.id).unwrap_or_default())),
        request.read_local(list),
        fetch_upcoming(request, &task),
        fetch_revisions(request, task.id),
    )?;
    let group_keys = fetch_group_keys(request, &task).await?;
    let document = to_document(&task)?;

    let chart = match &task.job {
        Some(job) => draw_calls_chart(&job.minutes, query.has("day"), clock),
        None => draw_durations(&build_chart_marks(request, &runs, &ledger), clock),
    };
    let mut history = build_history(request, task.id, &runs, ledger);
    if !is_job {
        history.truncate(HISTORY_LINES_MAX);
    }

    // Take the last end from the runs, because the times in the task's record leave out backfills.
    let last_run = last_ended_run(&runs);
    let mut row = TaskRow::new(request, &task);
    if let Some(ended_at) = last_run.and_then(|run| run.ended_at_unix_ms) {
        row.last = clock.relative_html(ended_at);
    }

    // The button that starts a run passes no arguments. A job with a schedule also runs without
    // them, but any other job may need some, so it gets a form instead.
    let is_manual = document.has(name::SCHEDULE_MANUAL);
    let may_need_args = is_job && is_manual;

    let pause = task.pause.as_ref();
    let since = pause.map(|pause| pause.since_unix_ms).or(task.failing_since_unix_ms);

    let is_search_unfinished = runs.len() < limit as usize && !cursor.is_empty();
    let more_label = if is_search_unfinished { "Continue the search" } else { "Older calls" };

    let page = Page {
        up: request.up.clone(),
        task: row,
        run_form: RunForm::dialog(request, &task),
        may_run: !may_need_args && request.is_allowed_for(ApiMethod::Trigger, &task),
        may_change: request.is_allowed_for(ApiMethod::Pause, &task),
        is_periodic: task.periodic && !is_manual,
        condition: Condition::of(&task),
        pause_note: pause.map(|pause| pause.note.clone()).unwrap_or_default(),
        under_way: build_unfinished_rows(request, &runs),
        since: since.map(|at| clock.short_html(at)).unwrap_or_default(),
        last: last_run.map(|run| RunRow::new(request, run)),
        description: link_addresses(document.text(name::DESCRIPTION).unwrap_or_default()),
        action: describe_action(&task),
        policies: list_policies(&document),
        zone: clock.name.clone(),
        // Skip the first line of the explanation, because the page already shows the task's name,
        // schedule and state.
        lines: explanation.into_iter().skip(1).collect(),
        chart,
        next: upcoming.iter().take(UPCOMING_LISTED_MAX).map(|at| clock.start_html(*at)).collect(),
        clock_changes: describe_daylight_saving_effects(request, &task),
        history,
        created: Html(format_creation_info(clock, &task)),
        definition: to_yaml(&document)?,
        revisions,
        query: query.clone(),
        more: cursor_link(query, &id, &cursor, more_label),
        is_search_unfinished,
        is_grouped_by_state,
        may_search_arguments: request.access.rights.can_read_sensitive_values(&namespace),
        group_keys,
        now: clock.now,
        job: task.job,
    };
    PageContent::new(&page.task.name, &page)
}

/// Returns the largest group keys of a job, or the one that the query names.
async fn fetch_group_keys(
    request: &PageRequest,
    task: &v1::Task,
) -> Result<v1::ListGroupKeysReply, HttpError> {
    if task.job.is_none() {
        return Ok(v1::ListGroupKeysReply::default());
    }

    let list = v1::ListGroupKeysRequest {
        task: task_ref_by_id(task.id),
        group_key: request.query.optional("group_key"),
        limit: GROUP_KEYS_MAX,
    };
    request.read_local(list).await
}

/// Returns the label and the three percentiles of each time that a job has figures for.
fn percentile_rows(job: &v1::Job) -> Vec<(&'static str, [String; 3])> {
    let mut rows = Vec::new();
    for (label, percentiles) in [("Waited", job.waits), ("Ran", job.durations)] {
        if let Some(times) = percentiles {
            rows.push((label, [times.p50_ms, times.p95_ms, times.p99_ms].map(format_duration)));
        }
    }
    rows
}

/// Returns the address of this page for one group key.
fn group_key_link(key: &v1::GroupKey) -> String {
    format!("?{}#group-keys", Fields::default().with("group_key", &key.group_key).to_query())
}

/// Returns the fields of the form for a key's settings: name, label, value and placeholder. A
/// field is empty unless an operator has set it.
fn own_settings(key: &v1::GroupKey) -> [(&'static str, &'static str, String, &'static str); 3] {
    let settings = [
        ("rate", "Rate", key.rate.clone(), "Such as 1/s"),
        ("concurrency", "At once", key.concurrency.map(|count| count.to_string()), "As the job"),
        ("weight", "Weight", Some(key.weight.to_string()), "1"),
    ];
    settings.map(|(name, label, value, placeholder)| {
        let is_own = key.overrides.iter().any(|own| own == name);
        (name, label, if is_own { value.unwrap_or_default() } else { String::new() }, placeholder)
    })
}

/// Returns the run that ended last. Terminated runs do not count.
fn last_ended_run(runs: &[v1::Run]) -> Option<&v1::Run> {
    runs.iter()
        .filter(|run| run.ended_at_unix_ms.is_some() && run.state() != RunState::Terminated)
        .max_by_key(|run| run.ended_at_unix_ms)
}

/// Returns rows for the oldest unfinished runs. `runs` has the newest run first.
fn build_unfinished_rows(request: &PageRequest, runs: &[v1::Run]) -> Vec<RunRow> {
    runs.iter()
        .rev()
        .filter(|run| run.ended_at_unix_ms.is_none())
        .take(RUNS_UNDER_WAY_MAX)
        .map(|run| RunRow::new(request, run))
        .collect()
}

/// Returns the label and the value of each of the [`SHOWN_FIELDS`] that the document sets.
fn list_policies(document: &Document) -> Vec<(&'static str, String)> {
    SHOWN_FIELDS
        .into_iter()
        .filter(|(_, field)| document.has(field))
        .map(|(label, field)| (label, document.list(field).join(", ")))
        .collect()
}

/// Describes a task's action. If the action runs a shell script, returns the script. Otherwise
/// returns a one-line summary.
fn describe_action(task: &v1::Task) -> String {
    let Some(action) = task.spec.as_ref().and_then(|spec| spec.action.as_ref()?.kind.as_ref())
    else {
        return String::new();
    };

    if let Action::Command(command) = action
        && let Some(script) = shell_script(&command.argv)
    {
        return mask_passwords(script);
    }
    format_action(action)
}

fn format_creation_info(clock: &ViewerClock, task: &v1::Task) -> String {
    let at = clock.exact_html(task.created_at_unix_ms);
    let by = if task.by.is_empty() { String::new() } else { format!(" by {}", escape(&task.by)) };
    format!("created {at}{by}, generation {}", task.generation)
}

/// Returns the task's upcoming start times.
async fn fetch_upcoming(request: &PageRequest, task: &v1::Task) -> Result<Vec<i64>, HttpError> {
    let now = request.clock.now;
    let timeline = v1::TimelineRequest {
        from_unix_ms: now,
        to_unix_ms: now + UPCOMING_HORIZON_MS,
        task: task_ref_by_id(task.id),
        ..v1::TimelineRequest::default()
    };
    let tasks = request.read_local(timeline).await?.tasks;

    let starts = tasks.into_iter().next().map(|task| task.ahead_unix_ms).unwrap_or_default();
    if !starts.is_empty() {
        return Ok(starts);
    }

    // The next start may lie beyond the horizon.
    Ok(next_start(task).into_iter().collect())
}

/// Returns the task's definitions, each with the time at which it was stored.
async fn fetch_revisions(
    request: &PageRequest,
    task: u64,
) -> Result<Vec<(Html, v1::Revision)>, HttpError> {
    let list = v1::ListRevisionsRequest { task: task_ref_by_id(task) };
    let revisions = request.read_local(list).await?.revisions;

    Ok(revisions
        .into_iter()
        .map(|revision| (request.clock.short_html(revision.at_unix_ms), revision))
        .collect())
}

/// Describes how upcoming daylight saving changes affect the task's schedule. Returns nothing if
/// the schedule cannot be evaluated, even if the evaluation panics.
fn describe_daylight_saving_effects(request: &PageRequest, task: &v1::Task) -> Vec<String> {
    catch_panic(|| find_clock_changes(request, task)).flatten().unwrap_or_default()
}

fn find_clock_changes(request: &PageRequest, task: &v1::Task) -> Option<Vec<String>> {
    let spec = decode_task_spec(task)?;
    let zone = spec.time_zone().unwrap_or("UTC");
    let recurrence = compile_schedule(&spec, &*request.ui.node.time_zones()).ok()?;

    let now = Timestamp::from_millis(request.clock.now);
    let horizon = now.plus_millis(CLOCK_CHANGES_HORIZON_MS);
    let changes = recurrence.clock_changes(now, horizon, zone);
    Some(changes.into_iter().map(|change| change.text).collect())
}

/// Returns the marks for the chart of run durations, oldest first. A mark stands for a run, or for
/// missed or skipped starts.
fn build_chart_marks(
    request: &PageRequest,
    runs: &[v1::Run],
    ledger: &[v1::LedgerLine],
) -> Vec<Occurrence> {
    let mut marks: Vec<Occurrence> = runs.iter().map(|run| run_mark(request, run)).collect();

    // The chart begins at the oldest run, so older ledger lines are left out.
    let oldest = runs.last().map_or(i64::MIN, |run| run.scheduled_at_unix_ms);
    for line in ledger {
        let class = match line.fact() {
            LedgerFact::Missed => "out",
            LedgerFact::Skipped => "skip-mark",
            _ => continue,
        };

        let due = line.last_unix_ms();
        if due >= oldest {
            let time = request.clock.format_short(due);
            let title = format!("{} {}, {time}", line.count, State(line.fact()));
            marks.push(Occurrence { class, due, ms: 0, link: "#runs".to_owned(), title });
        }
    }

    marks.sort_by_key(|mark| mark.due);
    marks
}

/// Returns the mark for a run in the chart of durations.
fn run_mark(request: &PageRequest, run: &v1::Run) -> Occurrence {
    let class = match run.state() {
        RunState::Finished if run.unverified => "open",
        RunState::Finished => "ok",
        RunState::Running | RunState::Assigned | RunState::Pending => "alive",
        RunState::Failed | RunState::Lost => "no",
        RunState::Terminated | RunState::Unspecified => "open",
    };

    let id = format_run_id(run.id.unwrap_or_default());
    let state = format_run_state(run);
    let due = run.scheduled_at_unix_ms;
    let time = request.clock.format_short(due);
    let duration_ms = run_duration_ms(request, run).unwrap_or(0);

    Occurrence {
        class,
        due,
        ms: duration_ms,
        link: format!("{}runs/{id}", request.up),
        title: format!("{id} {state}, {time}, {}", format_duration(duration_ms)),
    }
}

/// Merges runs and ledger lines into one list, newest first.
fn build_history(
    request: &PageRequest,
    task: u64,
    runs: &[v1::Run],
    ledger: Vec<v1::LedgerLine>,
) -> Vec<HistoryLine> {
    let mut lines: Vec<HistoryLine> =
        runs.iter().map(|run| run_history_line(request, run)).collect();

    // If the runs alone fill the table, leave out the ledger lines that are older than all of them.
    let oldest = match runs.last() {
        Some(run) if runs.len() >= HISTORY_LINES_MAX => run.scheduled_at_unix_ms,
        _ => i64::MIN,
    };
    let ledger_lines = ledger
        .into_iter()
        .filter_map(|line| ledger_history_line(request, task, line))
        .filter(|line| line.due >= oldest);
    lines.extend(ledger_lines);

    lines.sort_by_key(|line| std::cmp::Reverse(line.due));
    lines
}

fn run_history_line(request: &PageRequest, run: &v1::Run) -> HistoryLine {
    let row = RunRow::new(request, run);
    let link = run_link(request, &row.id, &row.id);
    HistoryLine { due: run.scheduled_at_unix_ms, run: Html(link), row }
}

/// Converts a ledger line to a row of the history. Missed starts get a button for a backfill.
/// Returns `None` if the line's fact is unknown.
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

    let first = line.first_unix_ms.unwrap_or(line.at_unix_ms);
    let last = line.last_unix_ms.unwrap_or(line.at_unix_ms);
    let starts = if line.count > 1 { format!("{} starts", line.count) } else { String::new() };
    let has_action = kind == "missed" && request.is_allowed(ApiMethod::Backfill);

    Some(HistoryLine {
        due: last,
        run: Html(starts),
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
