//! The page that lists runs. Runs that may need the user's attention are grouped by state and
//! reason. Without this grouping, a task that runs every minute would crowd out a task that runs
//! every night.

use std::collections::{BTreeSet, HashMap};

use askama::Template;
use sched_core::api_method::ApiMethod;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1::{self, RunState};

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{
    Html, ViewerClock, format_count, format_number, link, name_first,
};
use crate::dashboard::components::items::{RunRow, run_duration_ms, task_name_of_run};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::search::{
    RUN_STATES as FILTER_TABS, build_runs_request, effective_since, group_hash, normalized_reason,
};
use crate::dashboard::components::sorting::{ROWS_PER_PAGE, Sorting, cursor_link};
use crate::error::HttpError;

/// Maximum number of runs shown for each group. The limit does not apply to a group that the viewer
/// has selected.
const ROWS_MAX: usize = 10;

/// Maximum number of groups shown. The largest groups come first.
const GROUPS_MAX: usize = 50;

/// If the page has at most this many groups, they are initially expanded.
const OPEN_GROUPS_MAX: usize = 3;

/// Maximum number of task names in the heading of a group.
const NAMED_TASKS_MAX: usize = 3;

/// Name of the query parameter that holds the selected filter tab.
const FILTER_FIELD: &str = "state";

#[derive(Template)]
#[template(path = "runs.html")]
struct Page {
    since: String,
    until: String,
    query: Fields,
    sorting: Sorting,
    count: String,
    filter: String,
    /// The runs as a flat list. Empty if the page shows `groups` instead.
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
    /// Range of the runs' due times.
    span: Html,
    /// Whether the group has a button that changes all its runs.
    has_all: bool,
    /// Action of that button.
    all: &'static str,
    all_label: String,
    runs: Vec<RunRow>,
    more: Html,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let fields = &request.query;
    let clock = &request.clock;
    let sorting = Sorting::new("runs", fields);

    let mut list = build_runs_request(fields, clock)?;
    // The tabs "All", which selects no state, and "Finished" show a flat list. All others group.
    // Grouping and sorting need as many runs as one reply can hold.
    let is_grouped = list.states().any(|state| state != RunState::Finished);
    let is_sorted = !sorting.column.is_empty();
    if !is_grouped && !is_sorted {
        list.limit = ROWS_PER_PAGE;
    }
    let filter = action_filter(request, list.since_unix_ms);

    let v1::ListRunsReply { mut runs, cursor } = request.read_local(list).await?;
    sort_runs(request, &sorting, &mut runs);

    // The page shows either groups or a flat list.
    let (groups, mut count) =
        if is_grouped { group_by_reason(request, &runs) } else { (Vec::new(), String::new()) };
    let (listed_runs, more) = if is_grouped {
        (&[][..], cursor_link(fields, "runs", &cursor, "Older runs"))
    } else {
        sorting.page(&runs, &cursor)
    };

    let is_whole_list = cursor.is_empty() && !fields.has("cursor");
    if !is_whole_list && (is_grouped || is_sorted) {
        let limit = format_number(PAGE_ITEMS_MAX.into());
        let verb = if is_grouped { "grouped" } else { "sorted" };
        count += &format!(" Only {limit} runs are {verb} at a time.");
    }

    let page = Page {
        since: format_time_filter(effective_since(fields), clock),
        until: format_time_filter(fields.get("until"), clock),
        query: fields.clone(),
        sorting,
        count,
        filter: filter.to_query(),
        rows: listed_runs.iter().map(|run| RunRow::new(request, run)).collect(),
        groups,
        more,
    };
    PageContent::new("Runs", &page)
}

/// Returns the filter with which an action on all matching runs finds the runs of this page.
fn action_filter(request: &PageRequest, since_unix_ms: Option<i64>) -> Fields {
    let since = since_unix_ms.map(|ms| ms.to_string()).unwrap_or_default();
    let filter = request.query.with("reason", "").with("since", &since);
    if request.query.has("until") {
        return filter;
    }

    // End the filter's time range at the current time, so that the action skips runs that are newer
    // than this page.
    filter.with("until", &request.clock.now.to_string())
}

fn sort_runs(request: &PageRequest, sorting: &Sorting, runs: &mut [v1::Run]) {
    match sorting.column.as_str() {
        "task" => sorting.sort(runs, |run| run.task_name.clone()),
        "due" => sorting.sort(runs, |run| Some(run.scheduled_at_unix_ms)),
        "late" => sorting.sort(runs, |run| run.late_ms),
        "ran" => sorting.sort(runs, |run| run_duration_ms(request, run)),
        _ => {}
    }
}

/// Groups runs by their reason. Returns the largest groups, and a sentence with the total numbers
/// of runs, tasks and reasons.
fn group_by_reason(request: &PageRequest, runs: &[v1::Run]) -> (Vec<RunsWithSameReason>, String) {
    let mut groups: HashMap<String, Vec<&v1::Run>> = HashMap::new();
    for run in runs {
        groups.entry(group_hash(run)).or_default().push(run);
    }

    let selected_hash = request.query.get("reason");
    if !selected_hash.is_empty() {
        groups.retain(|hash, _| hash == selected_hash);
    }
    let totals = describe_totals(&groups, request.query.get("state"));

    // Largest first. The hash breaks ties, so that the order is stable across reloads.
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by(|(hash_a, runs_a), (hash_b, runs_b)| {
        runs_b.len().cmp(&runs_a.len()).then_with(|| hash_a.cmp(hash_b))
    });

    let largest_groups = groups
        .iter()
        .take(GROUPS_MAX)
        .map(|(hash, runs)| build_group(request, hash, runs))
        .collect();
    (largest_groups, totals)
}

/// Returns a sentence with the numbers of runs, tasks and reasons in `groups`. `state` is the value
/// of the selected filter tab.
fn describe_totals(groups: &HashMap<String, Vec<&v1::Run>>, state: &str) -> String {
    let runs: Vec<&v1::Run> = groups.values().flatten().copied().collect();
    let tasks: BTreeSet<u64> = runs.iter().filter_map(|run| Some(run.id?.task)).collect();

    let tab = FILTER_TABS.iter().find(|(value, _)| *value == state);
    let tab_label = tab.map_or("", |(_, label)| *label);
    let run_noun = format!("{} run", tab_label.to_lowercase());

    let mut totals = format!(
        "{} of {}, {}.",
        format_count(runs.len() as u64, &run_noun),
        format_count(tasks.len() as u64, "task"),
        format_count(groups.len() as u64, "reason")
    );
    if groups.len() > GROUPS_MAX {
        totals += &format!(" The {GROUPS_MAX} most frequent are shown.");
    }
    totals
}

/// Formats a time filter for its input field: milliseconds since 1970 become local time, and any
/// other text is returned unchanged.
fn format_time_filter(text: &str, clock: &ViewerClock) -> String {
    match text.parse() {
        Ok(unix_ms) => clock.format_for_input(unix_ms),
        Err(_) => text.to_owned(),
    }
}

/// Builds the heading, the rows and the button of a group. `runs` is never empty, and all its runs
/// have the same state and reason.
fn build_group(request: &PageRequest, hash: &str, runs: &[&v1::Run]) -> RunsWithSameReason {
    let due_times = || runs.iter().map(|run| run.scheduled_at_unix_ms);
    let first_due = due_times().min().unwrap_or(0);
    let last_due = due_times().max().unwrap_or(0);

    let count = format_number(runs.len() as u64);
    let (action, label) = match runs[0].state() {
        RunState::Failed | RunState::Terminated => ("all retry", format!("Retry {count}")),
        RunState::Pending | RunState::Assigned | RunState::Running => {
            ("all cancel", format!("Cancel {count}…"))
        }
        _ => ("", String::new()),
    };
    let has_button = runs.len() > 1 && !action.is_empty() && request.is_allowed(ApiMethod::Retry);

    // Only the selected group shows all its runs. The others get a link that selects them.
    let is_selected = request.query.get("reason") == hash;
    let shown_count = if is_selected { runs.len() } else { ROWS_MAX.min(runs.len()) };
    let (shown_runs, hidden_runs) = runs.split_at(shown_count);
    let more = if hidden_runs.is_empty() {
        String::new()
    } else {
        let url = request.query.with("reason", hash).to_url("runs");
        let more_runs = format_count(hidden_runs.len() as u64, "more run");
        link(&url, &format!("and {more_runs}"))
    };

    RunsWithSameReason {
        hash: hash.to_owned(),
        count,
        reason: normalized_reason(runs[0]),
        tasks: name_tasks(runs),
        span: request.clock.range_html(first_due, last_due),
        has_all: has_button,
        all: action,
        all_label: label,
        runs: shown_runs.iter().map(|run| RunRow::new(request, run)).collect(),
        more: Html(more),
    }
}

/// Lists the names of the first few tasks that `runs` belong to. Each name appears only once.
fn name_tasks(runs: &[&v1::Run]) -> String {
    let unique_names: BTreeSet<String> = runs.iter().map(|run| task_name_of_run(run)).collect();
    let names: Vec<String> = unique_names.into_iter().collect();
    name_first(&names, NAMED_TASKS_MAX)
}
