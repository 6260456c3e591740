//! Filters for the task list and the run list, such as the search
//! `backup team=ops namespace:shop worker:w1`.
//!
//! A list page and its "all that match" actions both build their requests with this module, so the
//! actions find the same items as the page.

use std::collections::BTreeMap;

use sched_core::hash;
use sched_core::ids::TaskRef;
use sched_core::schedule::parse_duration;
use sched_proto::convert::to_wire;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1::{self, RunState, TaskOrder, TaskState};

use super::fields::Fields;
use super::format::ViewerClock;
use super::items::last_line_beside_reason;
use super::sorting::ROWS_PER_PAGE;
use crate::error::HttpError;

/// Default for how far back failed and cancelled runs are listed. The `since` query parameter
/// overrides it.
const DEFAULT_SINCE: &str = "24h";

/// Value and label of each filter by run state.
pub(crate) const RUN_STATES: [(&str, &str); 7] = [
    ("", "All"),
    ("failed", "Failed"),
    ("running", "Running"),
    ("pending", "Waiting"),
    ("finished", "Finished"),
    ("terminated", "Cancelled"),
    ("lost", "Lost"),
];

/// A parsed search string. A task or run is found only if it matches every field of this struct.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Search {
    /// String to search for in task names.
    pub(crate) text: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) namespace: Option<String>,
    pub(crate) worker: String,
}

impl Search {
    /// Parses a search. Any string is valid.
    pub(crate) fn parse(text: &str) -> Self {
        let mut search = Self::default();
        let mut words = Vec::new();

        for word in text.split_whitespace() {
            if let Some(namespace) = word.strip_prefix("namespace:") {
                search.namespace = Some(namespace.to_owned());
            } else if let Some(worker) = word.strip_prefix("worker:") {
                search.worker = worker.to_owned();
            } else if let Some((label, value)) = word.split_once('=')
                && !label.is_empty()
            {
                search.labels.insert(label.to_owned(), value.to_owned());
            } else {
                words.push(word);
            }
        }

        search.text = words.join(" ");
        search
    }
}

/// Builds a `ListTasks` request from the filters in a URL's query string.
pub(crate) fn build_tasks_request(fields: &Fields) -> v1::ListTasksRequest {
    let search = Search::parse(fields.get("q"));
    // An order such as `Failing` also filters: the node lists the tasks in its index of that name.
    let (order, state) = match fields.get("show") {
        "failing" => (TaskOrder::Failing, None),
        "missed" => (TaskOrder::Missed, None),
        "paused" => (TaskOrder::Paused, None),
        "due" => (TaskOrder::Due, None),
        "running" => (TaskOrder::Unspecified, Some(TaskState::Running)),
        "failed" => (TaskOrder::Unspecified, Some(TaskState::Failed)),
        "finished" => (TaskOrder::Unspecified, Some(TaskState::Finished)),
        "terminated" => (TaskOrder::Unspecified, Some(TaskState::Terminated)),
        _ => (TaskOrder::Name, None),
    };

    // Search by name prefix where possible, because the node has an index for that. The parameter
    // `within` asks for names that contain the text anywhere.
    let is_prefix_search = order == TaskOrder::Name && !fields.has("within");
    let (name, text) =
        if is_prefix_search { (search.text, String::new()) } else { (String::new(), search.text) };

    v1::ListTasksRequest {
        namespace: search.namespace.or_else(|| fields.optional("namespace")),
        labels: search.labels,
        states: state.into_iter().map(Into::into).collect(),
        order: order.into(),
        name,
        text,
        cursor: fields.get("cursor").to_owned(),
        limit: ROWS_PER_PAGE,
        ..v1::ListTasksRequest::default()
    }
}

/// Returns the filter for the runs of a queue.
pub(crate) fn runs_filter(namespace: &str, queue: &str) -> Fields {
    Fields::default().with("queue", queue).with("q", &format!("namespace:{namespace}"))
}

/// Parses an instant given as local time, RFC 3339, milliseconds since 1970, or an age such as
/// `24h`.
///
/// # Errors
/// Fails if `text` is in none of these formats.
pub(crate) fn parse_instant(
    field: &str,
    text: &str,
    clock: &ViewerClock,
) -> Result<Option<i64>, HttpError> {
    if text.is_empty() {
        return Ok(None);
    }

    if let Ok(unix_ms) = text.parse::<i64>() {
        return Ok(Some(unix_ms));
    }
    if let Ok(age_ms) = parse_duration(text) {
        let age_ms = i64::try_from(age_ms).unwrap_or(i64::MAX);
        return Ok(Some(clock.now.saturating_sub(age_ms)));
    }

    match sched_document::parse_instant(text, Some(&clock.zone)) {
        Ok(at) => Ok(Some(at.as_millis())),
        Err(error) => {
            let message = format!("{field}: {error}; or how long ago, such as 24h");
            Err(HttpError::malformed(field, message))
        }
    }
}

/// Builds a `ListRuns` request from the filters in a URL's query string.
pub(crate) fn build_runs_request(
    fields: &Fields,
    clock: &ViewerClock,
) -> Result<v1::ListRunsRequest, HttpError> {
    let search = Search::parse(fields.get("q"));
    if !search.text.is_empty() {
        let message = "Search runs by label=value or worker:name. Put a name in the field Task.";
        return Err(HttpError::malformed("q", message));
    }

    let states: &[RunState] = match fields.get("state") {
        "failed" => &[RunState::Failed],
        "lost" => &[RunState::Lost],
        "running" => &[RunState::Running, RunState::Assigned],
        "pending" => &[RunState::Pending],
        "finished" => &[RunState::Finished],
        "terminated" => &[RunState::Terminated],
        _ => &[],
    };

    let namespace = search.namespace.as_deref().unwrap_or_default();
    let task = match fields.get("task") {
        "" => None,
        name_or_id => Some(to_wire::task_ref(&TaskRef::parse(name_or_id, namespace))),
    };

    Ok(v1::ListRunsRequest {
        since_unix_ms: parse_instant("since", effective_since(fields), clock)?,
        until_unix_ms: parse_instant("until", fields.get("until"), clock)?,
        task,
        states: states.iter().map(|state| i32::from(*state)).collect(),
        limit: PAGE_ITEMS_MAX,
        cursor: fields.get("cursor").to_owned(),
        labels: search.labels,
        worker: search.worker,
        queue: fields.optional("queue"),
        calls: build_call_filter(fields),
        external_id: fields.optional("id"),
        args_text: fields.optional("args"),
        namespace: search.namespace,
        ..Default::default()
    })
}

/// Returns the filter for the calls of a job, or `None` if the fields set no condition.
fn build_call_filter(fields: &Fields) -> Option<v1::CallFilter> {
    let filter = v1::CallFilter {
        key: fields.optional("key"),
        error: fields.optional("error"),
        cause: fields.optional("cause"),
        group_key: fields.optional("group_key"),
    };
    if filter == v1::CallFilter::default() { None } else { Some(filter) }
}

/// Returns the `since` filter, or its default. Only the lists of failed or cancelled runs of all
/// tasks have a default. Runs in progress are relevant regardless of their age.
pub(crate) fn effective_since(fields: &Fields) -> &str {
    if fields.has("since") {
        return fields.get("since");
    }

    let covers_all_tasks = !fields.has("task") && !fields.has("queue");
    let is_failed_or_cancelled = matches!(fields.get("state"), "failed" | "terminated");
    if covers_all_tasks && is_failed_or_cancelled { DEFAULT_SINCE } else { "" }
}

/// Returns the reason for a run's state, with run-specific numbers and ids masked, so that similar
/// runs can be grouped.
pub(crate) fn normalized_reason(run: &v1::Run) -> String {
    let last_line = match run.state() {
        RunState::Failed => last_line_beside_reason(run),
        _ => String::new(),
    };

    let masked_parts = [run.reason.as_str(), &last_line].map(mask_variable_words);
    let parts: Vec<String> = masked_parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join(": ")
}

/// Replaces words that contain digits with `…`, because such words tend to differ between runs.
/// Keeps short numbers, such as exit codes.
fn mask_variable_words(text: &str) -> String {
    let mut words = Vec::new();
    for word in text.split_whitespace() {
        let bare_word = word.trim_matches(|c: char| !c.is_alphanumeric());
        let has_digit = bare_word.contains(|c: char| c.is_ascii_digit());
        let is_short_number =
            bare_word.len() <= 3 && bare_word.bytes().all(|byte| byte.is_ascii_digit());

        if has_digit && !is_short_number {
            words.push(word.replace(bare_word, "…"));
        } else {
            words.push(word.to_owned());
        }
    }
    words.join(" ")
}

/// Returns a hash of a run's state and normalized reason. Links and forms use it to identify a
/// group of similar runs.
pub(crate) fn group_hash(run: &v1::Run) -> String {
    let text = format!("{} {}", run.state, normalized_reason(run));
    format!("{:016x}", hash::stable_hash(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;

    #[test]
    fn search_splits_into_text_labels_namespace_and_worker() {
        let search = Search::parse("  nightly  backup team=ops a= namespace:shop worker:w1 =x ");
        let labels =
            [("team", "ops"), ("a", "")].map(|(label, value)| (label.to_owned(), value.to_owned()));
        let expected = Search {
            text: "nightly backup =x".to_owned(),
            labels: labels.into(),
            namespace: Some("shop".to_owned()),
            worker: "w1".to_owned(),
        };
        assert_eq!(search, expected);
        assert_eq!(Search::parse(""), Search::default());
    }

    #[test]
    fn query_filters_map_to_list_tasks_request() {
        let of = |query: &str| build_tasks_request(&Fields::parse(query.as_bytes()));
        let plain = of("");
        assert_eq!(
            (plain.order(), plain.limit, plain.states.len()),
            (TaskOrder::Name, ROWS_PER_PAGE, 0)
        );

        let found = of("q=back+team%3Dops+namespace:shop&cursor=x");
        assert_eq!((found.name.as_str(), found.text.as_str()), ("back", ""));
        assert_eq!(
            (found.labels["team"].as_str(), found.namespace.as_deref()),
            ("ops", Some("shop"))
        );
        assert_eq!(found.cursor, "x");

        let within = of("q=back&within=1");
        assert_eq!((within.name.as_str(), within.text.as_str()), ("", "back"));

        let failing = of("q=back&show=failing");
        assert_eq!((failing.order(), failing.text.as_str()), (TaskOrder::Failing, "back"));
        assert_eq!(of("show=finished").states, [i32::from(TaskState::Finished)]);
    }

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
        let one = run("no route to db-3", RunState::Failed);
        let two = run("no route to db-4", RunState::Failed);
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
        let of = |text: &str| {
            parse_instant("since", text, &clock).map_err(|error| error.status.as_u16())
        };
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
        let of =
            |query: &str| build_runs_request(&Fields::parse(query.as_bytes()), &clock).unwrap();
        assert!(of("").states.is_empty());
        assert!(build_runs_request(&Fields::parse(b"q=backup"), &clock).is_err());

        let plain = of("state=failed");
        assert_eq!(plain.states, [i32::from(RunState::Failed)]);
        assert_eq!(plain.since_unix_ms, Some(13_600_000));
        assert_eq!(of("state=running").since_unix_ms, None);
        assert_eq!(of("state=failed&task=42").since_unix_ms, None);

        let found = of("state=all&q=team%3Dops+worker:w1&since=1000&until=2000");
        assert!(
            found.states.is_empty() && found.labels.contains_key("team") && found.worker == "w1"
        );
        assert_eq!((found.since_unix_ms, found.until_unix_ms), (Some(1000), Some(2000)));
    }
}
