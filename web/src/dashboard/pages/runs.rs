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
    span: Html,
    has_all: bool,
    all: &'static str,
    all_label: String,
    runs: Vec<RunRow>,
    more: Html,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let fields = &request.query;
    let clock = &request.clock;
    let sorting = Sorting::new("runs", fields);
    let mut call = build_runs_request(fields, clock)?;
    let is_grouped = call.states().any(|state| state != RunState::Finished);
    if !is_grouped && sorting.column.is_empty() {
        call.limit = ROWS_PER_PAGE;
    }
    let since = call.since_unix_ms.map(|ms| ms.to_string()).unwrap_or_default();
    let mut filter = fields.with("reason", "").with("since", &since);
    if !fields.has("until") {
        // End the filter's time range at the current time, so that an action on all matching runs
        // skips runs that are newer than this page.
        filter = filter.with("until", &clock.now.to_string());
    }
    let v1::ListRunsReply { mut runs, cursor } = request.read_local(call).await?;
    match sorting.column.as_str() {
        "task" => sorting.sort(&mut runs, |run| run.task_name.clone()),
        "due" => sorting.sort(&mut runs, |run| Some(run.scheduled_at_unix_ms)),
        "late" => sorting.sort(&mut runs, |run| run.late_ms),
        "ran" => sorting.sort(&mut runs, |run| run_duration_ms(request, run)),
        _ => {}
    }
    let (groups, mut count) =
        if is_grouped { group_by_reason(request, &runs) } else { Default::default() };
    let (shown, more) = if is_grouped {
        (&[][..], cursor_link(fields, "runs", &cursor, "Older runs"))
    } else {
        sorting.page(&runs, &cursor)
    };
    let is_whole = cursor.is_empty() && !fields.has("cursor");
    if !is_whole && (is_grouped || !sorting.column.is_empty()) {
        let verb = if is_grouped { "grouped" } else { "sorted" };
        count +=
            &format!(" Only {} runs are {verb} at a time.", format_number(PAGE_ITEMS_MAX.into()));
    }
    let page = Page {
        since: format_time_filter(effective_since(fields), clock),
        until: format_time_filter(fields.get("until"), clock),
        query: fields.clone(),
        sorting,
        count,
        filter: filter.to_query(),
        rows: shown.iter().map(|run| RunRow::new(request, run)).collect(),
        groups,
        more,
    };
    PageContent::new("Runs", &page)
}

/// Groups runs by their reason. Returns the largest groups, and a sentence with the total numbers
/// of runs, tasks and reasons.
fn group_by_reason(request: &PageRequest, runs: &[v1::Run]) -> (Vec<RunsWithSameReason>, String) {
    let chosen = request.query.get("reason");
    let state = request.query.get("state");
    let mut groups: HashMap<String, Vec<&v1::Run>> = HashMap::new();
    for run in runs {
        groups.entry(group_hash(run)).or_default().push(run);
    }
    groups.retain(|hash, _| chosen.is_empty() || hash == chosen);
    let runs: Vec<&v1::Run> = groups.values().flatten().copied().collect();
    let tasks: BTreeSet<u64> = runs.iter().filter_map(|run| Some(run.id?.task)).collect();
    let word = FILTER_TABS.iter().find(|(value, _)| *value == state).map_or("", |(_, word)| *word);
    let mut count = format!(
        "{} of {}, {}.",
        format_count(runs.len() as u64, &format!("{} run", word.to_lowercase())),
        format_count(tasks.len() as u64, "task"),
        format_count(groups.len() as u64, "reason")
    );
    if groups.len() > GROUPS_MAX {
        count += &format!(" The {GROUPS_MAX} most frequent are shown.");
    }
    let mut groups: Vec<_> = groups.into_iter().collect();
    // Largest first. The hash breaks ties, so that the order is stable across reloads.
    groups.sort_by(|(a, few), (b, many)| many.len().cmp(&few.len()).then_with(|| a.cmp(b)));
    let largest =
        groups.iter().take(GROUPS_MAX).map(|(hash, runs)| build_group(request, hash, runs));
    (largest.collect(), count)
}

/// Formats a time filter for its input field: milliseconds since 1970 become local time, and any
/// other text is returned unchanged.
fn format_time_filter(text: &str, clock: &ViewerClock) -> String {
    text.parse().map_or_else(|_| text.to_owned(), |ms| clock.format_for_input(ms))
}

fn build_group(request: &PageRequest, hash: &str, runs: &[&v1::Run]) -> RunsWithSameReason {
    let clock = &request.clock;
    let times = || runs.iter().map(|run| run.scheduled_at_unix_ms);
    let first = times().min().unwrap_or(0);
    let last = times().max().unwrap_or(0);
    // A group is never empty, and all its runs have the same state and reason.
    let state = runs[0].state();
    let tasks: BTreeSet<_> = runs.iter().map(|run| task_name_of_run(run)).collect();
    let size = format_number(runs.len() as u64);
    let (all, label) = match state {
        RunState::Failed | RunState::Terminated => ("all retry", format!("Retry {size}")),
        RunState::Pending | RunState::Assigned | RunState::Running => {
            ("all cancel", format!("Cancel {size}…"))
        }
        _ => ("", String::new()),
    };
    let shown =
        if request.query.get("reason") == hash { runs.len() } else { ROWS_MAX.min(runs.len()) };
    let rest = (runs.len() - shown) as u64;
    RunsWithSameReason {
        hash: hash.to_owned(),
        count: size,
        reason: normalized_reason(runs[0]),
        tasks: name_first(&Vec::from_iter(tasks), NAMED_TASKS_MAX),
        span: clock.range_html(first, last),
        has_all: runs.len() > 1 && !all.is_empty() && request.is_allowed(ApiMethod::Retry),
        all,
        all_label: label,
        runs: runs[..shown].iter().map(|run| RunRow::new(request, run)).collect(),
        more: Html(match rest {
            0 => String::new(),
            rest => link(
                &request.query.with("reason", hash).to_url("runs"),
                &format!("and {}", format_count(rest, "more run")),
            ),
        }),
    }
}
