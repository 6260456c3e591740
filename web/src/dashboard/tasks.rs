//! The list of tasks.

use super::fields::Fields;
use super::format::{format_count, format_number, link};
use super::items::TaskRow;
use super::search::Search;
use super::visit::{PageContent, PageRequest};
use crate::problem::Problem;
use askama::Template;
use sched_core::call::Call;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1::{self, TaskOrder, TaskState};

/// Rows of a page.
const ROWS_PER_PAGE: u32 = 50;

/// An entry of a selection.
pub(super) struct SelectOption {
    pub(super) value: &'static str,
    pub(super) name: &'static str,
    pub(super) is_current: bool,
}

/// Returns the entries of a selection.
pub(super) fn build_select_options(all: &[(&'static str, &'static str)], current: &str) -> Vec<SelectOption> {
    let choice = |(value, name): &(&'static str, &'static str)| SelectOption {
        value,
        name,
        is_current: *value == current,
    };
    all.iter().map(choice).collect()
}

/// Which tasks are shown.
const TASK_FILTERS: [(&str, &str); 9] = [
    ("", "all, by name"),
    ("failing", "failing"),
    ("missed", "missed a start"),
    ("paused", "paused"),
    ("due", "due next"),
    ("running", "running"),
    ("failed", "ended: failed"),
    ("finished", "ended: finished"),
    ("terminated", "ended: dequeued"),
];

#[derive(Template)]
#[template(path = "tasks.html")]
struct Page {
    may_change: bool,
    may_submit: bool,
    query: String,
    choices: Vec<SelectOption>,
    count: String,
    filter: String,
    rows: Vec<TaskRow>,
    all: String,
    all_count: String,
    more: String,
}

/// Returns the call behind the filters of a link.
pub(super) fn build_list_request(fields: &Fields) -> v1::ListTasksRequest {
    let search = Search::parse(fields.get("q"));
    let order = match fields.get("show") {
        "failing" => TaskOrder::Failing,
        "missed" => TaskOrder::Missed,
        "paused" => TaskOrder::Paused,
        "due" => TaskOrder::Due,
        "running" | "failed" | "finished" | "terminated" => TaskOrder::Unspecified,
        _ => TaskOrder::Name,
    };
    let state = match fields.get("show") {
        "running" => Some(TaskState::Running),
        "failed" => Some(TaskState::Failed),
        "finished" => Some(TaskState::Finished),
        "terminated" => Some(TaskState::Terminated),
        _ => None,
    };
    // Prefixes of names have an index.
    let is_beginning = order == TaskOrder::Name && fields.get("within").is_empty();
    let (name, text) = match is_beginning {
        true => (search.text, String::new()),
        false => (String::new(), search.text),
    };
    v1::ListTasksRequest {
        namespace: search.namespace,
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

pub(super) async fn show(visit: &PageRequest) -> Result<PageContent, Problem> {
    let mut fields = visit.query.clone();
    let mut reply = visit.read_local(build_list_request(&fields)).await?;
    let is_search = !Search::parse(fields.get("q")).text.is_empty();
    let by_beginning = is_search && fields.get("show").is_empty() && fields.get("within").is_empty();
    if by_beginning && reply.tasks.is_empty() && reply.cursor.is_empty() {
        fields = fields.with("within", "1");
        reply = visit.read_local(build_list_request(&fields)).await?;
    }
    let status = visit.read_local(v1::StatusRequest {}).await?;
    let rows: Vec<_> = reply.tasks.iter().map(|task| TaskRow::new(visit, task)).collect();
    let total = total_task_count(&fields, &status);
    let is_whole = reply.cursor.is_empty() && fields.get("cursor").is_empty();
    let all = total.or(is_whole.then_some(rows.len() as u64));
    let at_most = u64::from(PAGE_ITEMS_MAX);
    let mut more = String::new();
    if !reply.cursor.is_empty() {
        let next = fields.with("cursor", &reply.cursor).to_url("tasks");
        // The node looked at many names and found few.
        let name = if rows.len() < ROWS_PER_PAGE as usize {
            "Continue the search"
        } else {
            "Next page"
        };
        more = link(&next, name);
    } else if by_beginning && !rows.is_empty() {
        let within = fields.with("within", "1").with("cursor", "").to_url("tasks");
        more = link(&within, "Names that contain this text");
    }
    let page = Page {
        may_change: visit.is_allowed(Call::Pause),
        may_submit: visit.is_allowed(Call::Submit),
        query: fields.get("q").to_owned(),
        choices: build_select_options(&TASK_FILTERS, fields.get("show")),
        count: match total {
            Some(total) => format!(
                "{} of {}",
                format_number(rows.len() as u64),
                format_count(total, "task")
            ),
            None => format_count(rows.len() as u64, "task"),
        },
        // Newer tasks are not included.
        filter: fields
            .with("cursor", "")
            .with("before", &visit.clock.now.to_string())
            .to_query(),
        rows,
        all: match all {
            Some(all) => format!("All {} that match", format_number(all)),
            None => "All that match".to_owned(),
        },
        all_count: all.map_or_else(|| format!("the first {}", format_number(at_most)), format_number),
        more,
    };
    PageContent::new("Tasks", &page)
}

/// Returns how many tasks there are on all pages, if the cluster counts them.
fn total_task_count(fields: &Fields, status: &v1::StatusReply) -> Option<u64> {
    if status.counts_hidden || !fields.get("q").is_empty() {
        return None;
    }
    match fields.get("show") {
        "failing" => Some(status.failing),
        "paused" => Some(status.paused),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_filters_map_to_list_tasks_request() {
        let of = |query: &str| build_list_request(&Fields::parse(query.as_bytes()));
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
}
