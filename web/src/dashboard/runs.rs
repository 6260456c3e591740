//! Runs, grouped by what happened to them. So a task that runs every minute does not hide one that runs every night.

use super::fields::Fields;
use super::format::{ViewerClock, format_count, format_number, link};
use super::items::{RunRow, run_state_class};
use super::search::Search;
use super::tasks::{SelectOption, build_select_options};
use super::visit::{PageContent, PageRequest};
use crate::problem::Problem;
use askama::Template;
use sched_core::call::Call;
use sched_core::hash;
use sched_core::ids::TaskRef;
use sched_core::schedule::parse_duration;
use sched_document::view::State;
use sched_proto::convert::to_wire;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1::{self, RunState};
use std::collections::{BTreeSet, HashMap};

/// Runs shown for each group, until one group is chosen.
const ROWS_MAX: usize = 10;
/// Groups that are shown; the largest come first.
const GROUPS_MAX: usize = 50;
/// Runs that ended are shown this far back, unless the link says otherwise.
const DEFAULT_SINCE: &str = "24h";

/// Which runs are shown. The first is the default.
const STATE_FILTERS: [(&str, &str); 7] = [
    ("failed", "failed"),
    ("lost", "lost"),
    ("running", "running"),
    ("pending", "waiting"),
    ("finished", "finished"),
    ("terminated", "cancelled"),
    ("all", "all"),
];

#[derive(Template)]
#[template(path = "runs.html")]
struct Page {
    choices: Vec<SelectOption>,
    since: String,
    until: String,
    query: String,
    task: String,
    count: String,
    limit: String,
    filter: String,
    groups: Vec<RunsWithSameReason>,
    more: String,
}

/// Runs with the same reason.
struct RunsWithSameReason {
    hash: String,
    is_open: bool,
    count: String,
    state: String,
    kind: &'static str,
    reason: String,
    tasks: String,
    span: String,
    has_all: bool,
    all: &'static str,
    all_label: String,
    runs: Vec<RunRow>,
    more: String,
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
        Err(problem) => Err(Problem::malformed(
            field,
            format!("{field}: {problem}; or how long ago, such as 24h"),
        )),
    }
}

/// Returns the call behind the filters of a link.
pub(super) fn build_list_request(fields: &Fields, clock: &ViewerClock) -> Result<v1::ListRunsRequest, Problem> {
    let search = Search::parse(fields.get("q"));
    let state = match fields.get("state") {
        "" => STATE_FILTERS[0].0,
        state => state,
    };
    let states: &[RunState] = match state {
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
        since_unix_ms: parse_instant("since", effective_since(fields, state), clock)?,
        until_unix_ms: parse_instant("until", fields.get("until"), clock)?,
        task,
        states: states.iter().map(|state| i32::from(*state)).collect(),
        limit: PAGE_ITEMS_MAX,
        cursor: fields.get("cursor").to_owned(),
        labels: search.labels,
        worker: search.worker,
        namespace: search.namespace,
        ..Default::default()
    })
}

fn effective_since<'a>(fields: &'a Fields, state: &str) -> &'a str {
    match fields.get("since") {
        "" if fields.get("task").is_empty() && ["failed", "finished", "terminated", "all"].contains(&state) => {
            DEFAULT_SINCE
        }
        since => since,
    }
}

/// Returns what happened to a run, without numbers and ids that only this run has.
pub(super) fn normalized_reason(run: &v1::Run) -> String {
    let line = match run.state() {
        RunState::Failed => run.last_line.as_str(),
        _ => "",
    };
    let parts = [run.reason.as_str(), line].map(mask_variable_words);
    let parts = parts.iter().filter(|part| !part.is_empty());
    parts.map(String::as_str).collect::<Vec<_>>().join(": ")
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
    let request = build_list_request(fields, clock)?;
    let (since_ms, is_first) = (request.since_unix_ms, request.cursor.is_empty());
    let reply = visit.read_local(request).await?;
    let chosen = fields.get("reason");
    let mut groups: HashMap<String, Vec<&v1::Run>> = HashMap::new();
    for run in &reply.runs {
        groups.entry(group_hash(run)).or_default().push(run);
    }
    groups.retain(|hash, _| chosen.is_empty() || hash == chosen);
    let runs: Vec<&v1::Run> = groups.values().flatten().copied().collect();
    let state = match fields.get("state") {
        "" => STATE_FILTERS[0].0,
        state => state,
    };
    let word = STATE_FILTERS
        .iter()
        .find(|(value, _)| *value == state && state != "all")
        .map_or("", |(_, word)| *word);
    let reasons = groups.len() as u64;
    let count_text = format!(
        "{} of {}, {}",
        format_count(runs.len() as u64, format!("{word} run").trim()),
        format_count(count_distinct_tasks(&runs), "task"),
        format_count(reasons, "reason")
    );
    let is_single = groups.len() == 1;
    let mut groups: Vec<_> = groups.into_iter().collect();
    // The hash decides between equals, so that nothing moves.
    groups.sort_by(|(a, few), (b, many)| many.len().cmp(&few.len()).then_with(|| a.cmp(b)));
    groups.truncate(GROUPS_MAX);
    let is_cut = !reply.cursor.is_empty();
    let since_text = since_ms.map(|ms| ms.to_string()).unwrap_or_default();
    let mut filter = fields.with("reason", "").with("since", &since_text);
    if fields.get("until").is_empty() {
        // Newer runs are not included.
        filter = filter.with("until", &clock.now.to_string());
    }
    let page = Page {
        choices: build_select_options(&STATE_FILTERS, state),
        since: format_time_filter(effective_since(fields, state), clock),
        until: format_time_filter(fields.get("until"), clock),
        query: fields.get("q").to_owned(),
        task: fields.get("task").to_owned(),
        count: count_text,
        limit: if is_cut || !is_first {
            format!("in {} at a time", format_number(PAGE_ITEMS_MAX.into()))
        } else {
            String::new()
        },
        filter: filter.to_query(),
        groups: groups
            .iter()
            .map(|(hash, runs)| build_group(visit, hash, runs, is_single))
            .collect(),
        more: match is_cut {
            true => link(&fields.with("cursor", &reply.cursor).to_url("runs"), "Older runs"),
            false => String::new(),
        },
    };
    PageContent::new("Runs", &page)
}

/// Returns a filter as people read it.
fn format_time_filter(text: &str, clock: &ViewerClock) -> String {
    text.parse()
        .map_or_else(|_| text.to_owned(), |ms| clock.format_for_input(ms))
}

fn count_distinct_tasks(runs: &[&v1::Run]) -> u64 {
    let tasks: BTreeSet<u64> = runs.iter().filter_map(|run| Some(run.id?.task)).collect();
    tasks.len() as u64
}

fn build_group(visit: &PageRequest, hash: &str, runs: &[&v1::Run], is_single: bool) -> RunsWithSameReason {
    let clock = &visit.clock;
    let times = || runs.iter().map(|run| run.scheduled_at_unix_ms);
    let (first, last) = (times().min().unwrap_or(0), times().max().unwrap_or(0));
    // All runs of a group have the same state and reason.
    let newest = runs.first().copied();
    let state = newest.map_or(RunState::Unspecified, |run| run.state());
    let size = format_number(runs.len() as u64);
    let (all, label) = match state {
        RunState::Failed | RunState::Terminated => ("all retry", format!("Retry {size}")),
        RunState::Pending | RunState::Assigned | RunState::Running => ("all cancel", format!("Cancel {size}…")),
        _ => ("", String::new()),
    };
    let shown = if is_single {
        runs.len()
    } else {
        ROWS_MAX.min(runs.len())
    };
    let rest = (runs.len() - shown) as u64;
    RunsWithSameReason {
        hash: hash.to_owned(),
        is_open: is_single,
        count: size,
        state: State(state).to_string(),
        kind: run_state_class(state),
        reason: newest.map(normalized_reason).unwrap_or_default(),
        tasks: format_count(count_distinct_tasks(runs), "task"),
        span: clock.range_html(first, last),
        has_all: !all.is_empty() && visit.is_allowed(Call::Retry),
        all,
        all_label: label,
        runs: runs[..shown].iter().map(|run| RunRow::new(visit, run)).collect(),
        more: match rest {
            0 => String::new(),
            rest => link(
                &visit.query.with("reason", hash).to_url("runs"),
                &format!("and {}", format_count(rest, "more run")),
            ),
        },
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
            (
                "(request 6f1c-22) timed out after 30001 ms",
                "(request …) timed out after … ms",
            ),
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
        let (one, two) = (
            run("no route to db-3", RunState::Failed),
            run("no route to db-4", RunState::Failed),
        );
        assert_eq!(normalized_reason(&one), "exit code 1: no route to …");
        assert_eq!(group_hash(&one), group_hash(&two));
        assert_ne!(
            group_hash(&one),
            group_hash(&run("no route to db-3", RunState::Terminated))
        );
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
        let clock = ViewerClock {
            zone: TimeZone::UTC,
            name: "UTC".to_owned(),
            now: 100_000_000,
        };
        let of = |query: &str| build_list_request(&Fields::parse(query.as_bytes()), &clock).unwrap();
        let plain = of("");
        assert_eq!(plain.states, [i32::from(RunState::Failed)]);
        assert_eq!(plain.since_unix_ms, Some(13_600_000));
        assert_eq!(of("state=running").since_unix_ms, None);
        assert_eq!(of("task=42").since_unix_ms, None);
        let found = of("state=all&q=team%3Dops+worker:w1&since=1000&until=2000");
        assert!(found.states.is_empty() && found.labels.contains_key("team") && found.worker == "w1");
        assert_eq!((found.since_unix_ms, found.until_unix_ms), (Some(1000), Some(2000)));
    }
}
