//! The list of runs. Those that may need an action are grouped by what happened to them, so that a task that runs every minute does not
//! hide one that runs every night.

use super::fields::Fields;
use super::format::{Html, ViewerClock, format_count, format_number, link, name_first};
use super::items::{RunRow, last_line_beside_reason, run_duration_ms, task_name_of_run};
use super::search::Search;
use super::sorting::{ROWS_PER_PAGE, Sorting, cursor_link};
use super::visit::{PageContent, PageRequest};
use crate::problem::Problem;
use askama::Template;
use sched_core::call::Call;
use sched_core::hash;
use sched_core::ids::TaskRef;
use sched_core::schedule::parse_duration;
use sched_proto::convert::to_wire;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1::{self, RunState};
use std::collections::{BTreeSet, HashMap};

/// Runs shown for each group, until one group is chosen.
const ROWS_MAX: usize = 10;
/// Groups that are shown; the largest come first.
const GROUPS_MAX: usize = 50;
/// Failed and cancelled runs are shown this far back, unless the link says otherwise.
const DEFAULT_SINCE: &str = "24h";

/// Groups that are open at first.
const OPEN_GROUPS_MAX: usize = 3;
/// Tasks that the line of a group names.
const NAMED_TASKS_MAX: usize = 3;

/// The query parameter that the tabs set.
const FILTER_FIELD: &str = "state";
/// Value and label of each tab.
const FILTER_TABS: [(&str, &str); 7] = [
    ("", "All"),
    ("failed", "Failed"),
    ("running", "Running"),
    ("pending", "Waiting"),
    ("finished", "Finished"),
    ("terminated", "Cancelled"),
    ("lost", "Lost"),
];

#[derive(Template)]
#[template(path = "runs.html")]
struct Page {
    since: String,
    until: String,
    query: Fields,
    sorting: Sorting,
    count: String,
    filter: String,
    /// A page has either rows or groups.
    rows: Vec<RunRow>,
    groups: Vec<RunsWithSameReason>,
    more: Html,
}

/// Runs with the same reason.
struct RunsWithSameReason {
    hash: String,
    count: String,
    reason: String,
    tasks: String,
    span: Html,
    has_all: bool,
    all: &'static str,
    all_label: String,
    runs: Vec<RunRow>,
    more: Html,
}

/// Reads an instant: local time, RFC 3339, milliseconds since 1970, or how long ago.
///
/// # Errors
/// It is none of these.
pub(super) fn parse_instant(field: &str, text: &str, clock: &ViewerClock) -> Result<Option<i64>, Problem> {
    if text.is_empty() {
        return Ok(None);
    }
    if let Ok(ms) = text.parse::<i64>() {
        return Ok(Some(ms));
    }
    if let Ok(ago) = parse_duration(text) {
        return Ok(Some(clock.now.saturating_sub(i64::try_from(ago).unwrap_or(i64::MAX))));
    }
    match sched_document::parse_instant(text, Some(&clock.zone)) {
        Ok(at) => Ok(Some(at.as_millis())),
        Err(problem) => Err(Problem::malformed(field, format!("{field}: {problem}; or how long ago, such as 24h"))),
    }
}

/// Returns the call behind the filters of a link.
pub(super) fn build_list_request(fields: &Fields, clock: &ViewerClock) -> Result<v1::ListRunsRequest, Problem> {
    let search = Search::parse(fields.get("q"));

    let states: &[RunState] = match fields.get("state") {
        "failed" => &[RunState::Failed],
        "lost" => &[RunState::Lost],
        "running" => &[RunState::Running, RunState::Assigned],
        "pending" => &[RunState::Pending],
        "finished" => &[RunState::Finished],
        "terminated" => &[RunState::Terminated],
        _ => &[],
    };
    let task = fields.get("task");
    let namespace = search.namespace.as_deref().unwrap_or_default();
    let task = (!task.is_empty()).then(|| to_wire::task_ref(&TaskRef::parse(task, namespace)));
    Ok(v1::ListRunsRequest {
        // Runs in progress matter however old they are.
        since_unix_ms: parse_instant("since", effective_since(fields), clock)?,
        until_unix_ms: parse_instant("until", fields.get("until"), clock)?,
        task,
        states: states.iter().map(|state| i32::from(*state)).collect(),
        limit: PAGE_ITEMS_MAX,
        cursor: fields.get("cursor").to_owned(),
        labels: search.labels,
        worker: search.worker,
        queue: Some(fields.get("queue").to_owned()).filter(|queue| !queue.is_empty()),
        namespace: search.namespace,
        ..Default::default()
    })
}

fn effective_since(fields: &Fields) -> &str {
    let is_of_all = !fields.has("task") && !fields.has("queue");
    match fields.get("since") {
        "" if is_of_all && ["failed", "terminated"].contains(&fields.get("state")) => DEFAULT_SINCE,
        since => since,
    }
}

/// Returns what happened to a run, without numbers and ids that only this run has.
pub(super) fn normalized_reason(run: &v1::Run) -> String {
    let line = match run.state() {
        RunState::Failed => last_line_beside_reason(run),
        _ => String::new(),
    };
    let parts = [run.reason.as_str(), &line].map(mask_variable_words);
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(": ")
}

/// Replaces the words that differ between runs: those with digits, except for short numbers such as exit codes.
fn mask_variable_words(text: &str) -> String {
    let is_short = |word: &str| word.len() <= 3 && word.bytes().all(|byte| byte.is_ascii_digit());
    let general = |word: &str| {
        let bare = word.trim_matches(|c: char| !c.is_alphanumeric());
        match bare.contains(|c: char| c.is_ascii_digit()) && !is_short(bare) {
            true => word.replace(bare, "…"),
            false => word.to_owned(),
        }
    };
    text.split_whitespace().map(general).collect::<Vec<_>>().join(" ")
}

/// Returns the name of a group in links and forms.
pub(super) fn group_hash(run: &v1::Run) -> String {
    let text = format!("{} {}", run.state, normalized_reason(run));
    format!("{:016x}", hash::stable_hash(text.as_bytes()))
}

pub(super) async fn show(visit: &PageRequest) -> Result<PageContent, Problem> {
    let (fields, clock) = (&visit.query, &visit.clock);
    let sorting = Sorting::new("runs", fields);
    let mut request = build_list_request(fields, clock)?;
    let is_grouped = request.states().any(|state| state != RunState::Finished);
    if !is_grouped && sorting.column.is_empty() {
        request.limit = ROWS_PER_PAGE;
    }
    let since = request.since_unix_ms.map(|ms| ms.to_string()).unwrap_or_default();
    let mut filter = fields.with("reason", "").with("since", &since);
    if !fields.has("until") {
        // Newer runs are not included.
        filter = filter.with("until", &clock.now.to_string());
    }
    let v1::ListRunsReply { mut runs, cursor } = visit.read_local(request).await?;
    match sorting.column.as_str() {
        "task" => sorting.sort(&mut runs, |run| run.task_name.clone()),
        "due" => sorting.sort(&mut runs, |run| Some(run.scheduled_at_unix_ms)),
        "late" => sorting.sort(&mut runs, |run| run.late_ms),
        "ran" => sorting.sort(&mut runs, |run| run_duration_ms(visit, run)),
        _ => {}
    }
    let (groups, mut count) = if is_grouped { group_by_reason(visit, &runs) } else { Default::default() };
    let (shown, more) = if is_grouped {
        (&[][..], cursor_link(fields, "runs", &cursor, "Older runs"))
    } else {
        sorting.page(&runs, &cursor)
    };
    let is_whole = cursor.is_empty() && !fields.has("cursor");
    if !is_whole && (is_grouped || !sorting.column.is_empty()) {
        let verb = if is_grouped { "grouped" } else { "sorted" };
        count += &format!(" Only {} runs are {verb} at a time.", format_number(PAGE_ITEMS_MAX.into()));
    }
    let page = Page {
        since: format_time_filter(effective_since(fields), clock),
        until: format_time_filter(fields.get("until"), clock),
        query: fields.clone(),
        sorting,
        count,
        filter: filter.to_query(),
        rows: shown.iter().map(|run| RunRow::new(visit, run)).collect(),
        groups,
        more,
    };
    PageContent::new("Runs", &page)
}

/// Returns the largest groups, and a sentence that counts all.
fn group_by_reason(visit: &PageRequest, runs: &[v1::Run]) -> (Vec<RunsWithSameReason>, String) {
    let (chosen, state) = (visit.query.get("reason"), visit.query.get("state"));
    let mut groups: HashMap<String, Vec<&v1::Run>> = HashMap::new();
    for run in runs {
        groups.entry(group_hash(run)).or_default().push(run);
    }
    groups.retain(|hash, _| chosen.is_empty() || hash == chosen);
    let runs: Vec<&v1::Run> = groups.values().flatten().copied().collect();
    let tasks: BTreeSet<u64> = runs.iter().filter_map(|run| Some(run.id?.task)).collect();
    let word = FILTER_TABS.iter().find(|(value, _)| *value == state).map_or("", |(_, word)| *word);
    let count = format!(
        "{} of {}, {}.",
        format_count(runs.len() as u64, &format!("{} run", word.to_lowercase())),
        format_count(tasks.len() as u64, "task"),
        format_count(groups.len() as u64, "reason")
    );
    let mut groups: Vec<_> = groups.into_iter().collect();
    // The hash decides between equals, so that nothing moves.
    groups.sort_by(|(a, few), (b, many)| many.len().cmp(&few.len()).then_with(|| a.cmp(b)));
    let largest = groups.iter().take(GROUPS_MAX).map(|(hash, runs)| build_group(visit, hash, runs));
    (largest.collect(), count)
}

/// Returns a filter as people read it.
fn format_time_filter(text: &str, clock: &ViewerClock) -> String {
    text.parse().map_or_else(|_| text.to_owned(), |ms| clock.format_for_input(ms))
}

/// Names the first tasks. Jobs without a name count once for each function.
fn name_tasks(runs: &[&v1::Run]) -> String {
    let title = |run: &v1::Run| run.job_title.clone().filter(|_| run.task_name.is_none());
    let tasks: BTreeSet<_> = runs.iter().map(|run| title(run).unwrap_or_else(|| task_name_of_run(run))).collect();
    name_first(&Vec::from_iter(tasks), NAMED_TASKS_MAX)
}

fn build_group(visit: &PageRequest, hash: &str, runs: &[&v1::Run]) -> RunsWithSameReason {
    let clock = &visit.clock;
    let times = || runs.iter().map(|run| run.scheduled_at_unix_ms);
    let (first, last) = (times().min().unwrap_or(0), times().max().unwrap_or(0));
    // A group is never empty, and all its runs have the same state and reason.
    let state = runs[0].state();
    let size = format_number(runs.len() as u64);
    let (all, label) = match state {
        RunState::Failed | RunState::Terminated => ("all retry", format!("Retry {size}")),
        RunState::Pending | RunState::Assigned | RunState::Running => ("all cancel", format!("Cancel {size}…")),
        _ => ("", String::new()),
    };
    let shown = if visit.query.get("reason") == hash { runs.len() } else { ROWS_MAX.min(runs.len()) };
    let rest = (runs.len() - shown) as u64;
    RunsWithSameReason {
        hash: hash.to_owned(),
        count: size,
        reason: normalized_reason(runs[0]),
        tasks: name_tasks(runs),
        span: clock.range_html(first, last),
        has_all: runs.len() > 1 && !all.is_empty() && visit.is_allowed(Call::Retry),
        all,
        all_label: label,
        runs: runs[..shown].iter().map(|run| RunRow::new(visit, run)).collect(),
        more: Html(match rest {
            0 => String::new(),
            rest => link(
                &visit.query.with("reason", hash).to_url("runs"),
                &format!("and {}", format_count(rest, "more run")),
            ),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::tz::TimeZone;

    #[test]
    fn reasons_differing_only_in_numbers_and_ids_are_grouped() {
        for (text, same) in [
            ("exit code 1", "exit code 1"),
            ("exit code 137", "exit code 137"),
            ("could not connect to db-3:5432", "could not connect to …"),
            ("(request 6f1c-22) timed out after 30001 ms", "(request …) timed out after … ms"),
            ("", ""),
        ] {
            assert_eq!(mask_variable_words(text), same);
        }
        let run = |last_line: &str, state: RunState| v1::Run {
            reason: "exit code 1".to_owned(),
            last_line: last_line.to_owned(),
            state: state.into(),
            ..v1::Run::default()
        };
        let (one, two) = (run("no route to db-3", RunState::Failed), run("no route to db-4", RunState::Failed));
        assert_eq!(normalized_reason(&one), "exit code 1: no route to …");
        assert_eq!(group_hash(&one), group_hash(&two));
        assert_ne!(group_hash(&one), group_hash(&run("no route to db-3", RunState::Terminated)));
    }

    #[test]
    fn instant_parses_from_local_time_rfc3339_millis_or_age() {
        let clock = ViewerClock {
            zone: TimeZone::get("Europe/Zurich").unwrap(),
            name: "Europe/Zurich".to_owned(),
            now: 100_000_000,
        };
        let of = |text: &str| parse_instant("since", text, &clock).map_err(|problem| problem.status.as_u16());
        assert_eq!(of(""), Ok(None));
        assert_eq!(of("86400000"), Ok(Some(86_400_000)));
        assert_eq!(of("1h"), Ok(Some(96_400_000)));
        assert_eq!(of("1970-01-02 01:00"), Ok(Some(86_400_000)));
        assert_eq!(of("1970-01-02T00:00:00Z"), Ok(Some(86_400_000)));
        assert_eq!(of("yesterday"), Err(400));
    }

    #[test]
    fn query_filters_map_to_list_runs_request() {
        let clock = ViewerClock { zone: TimeZone::UTC, name: "UTC".to_owned(), now: 100_000_000 };
        let of = |query: &str| build_list_request(&Fields::parse(query.as_bytes()), &clock).unwrap();
        assert!(of("").states.is_empty());
        let plain = of("state=failed");
        assert_eq!(plain.states, [i32::from(RunState::Failed)]);
        assert_eq!(plain.since_unix_ms, Some(13_600_000));
        assert_eq!(of("state=running").since_unix_ms, None);
        assert_eq!(of("state=failed&task=42").since_unix_ms, None);
        let found = of("state=all&q=team%3Dops+worker:w1&since=1000&until=2000");
        assert!(found.states.is_empty() && found.labels.contains_key("team") && found.worker == "w1");
        assert_eq!((found.since_unix_ms, found.until_unix_ms), (Some(1000), Some(2000)));
    }
}
