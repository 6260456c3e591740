//! The list of tasks.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use sched_core::api_method::ApiMethod;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::show::{Condition, sort_failing_first};
use sched_proto::v1;

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{Html, format_count, format_number, link};
use crate::dashboard::components::items::{
    TaskRow, condition_class, last_end, next_start, task_name,
};
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::search::{Search, build_tasks_request};
use crate::dashboard::components::sorting::{ROWS_PER_PAGE, Sorting};
use crate::error::HttpError;

/// Name of the query parameter that holds the selected filter tab.
const FILTER_FIELD: &str = "show";
/// Value and label of each tab. The node has an index for each of these filters.
const FILTER_TABS: [(&str, &str); 9] = [
    ("", "All"),
    ("failing", "Failing"),
    ("running", "Running or waiting"),
    ("paused", "Paused"),
    ("missed", "Missed a start"),
    ("due", "Due next"),
    ("finished", "Finished"),
    ("failed", "Failed for good"),
    ("terminated", "Dequeued"),
];

#[derive(Template)]
#[template(path = "tasks.html")]
struct Page {
    may_change: bool,
    may_submit: bool,
    query: Fields,
    namespaces: BTreeSet<String>,
    sorting: Sorting,
    count: String,
    /// Number of tasks in each condition, which comes with its CSS class. Empty if only a part of
    /// the list was read.
    conditions: BTreeMap<(Condition, &'static str), usize>,
    filter: String,
    rows: Vec<TaskRow>,
    has_hosts: bool,
    has_exact_count: bool,
    all_count: String,
    more: Html,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    let mut fields = request.query.clone();
    let status = request.read_local(v1::StatusRequest {}).await?;
    let at_most = u64::from(PAGE_ITEMS_MAX);
    // If all tasks fit into one reply, read them all, so that the page can show exact counts.
    let is_small = !status.counts_hidden && status.tasks <= at_most;
    let limit = if is_small || fields.has("sort") { PAGE_ITEMS_MAX } else { ROWS_PER_PAGE };
    let call = |fields: &Fields| v1::ListTasksRequest { limit, ..build_tasks_request(fields) };
    let mut reply = request.read_local(call(&fields)).await?;
    let is_search = !Search::parse(fields.get("q")).text.is_empty();
    let by_beginning = is_search && !fields.has("show") && !fields.has("within");
    if by_beginning && reply.tasks.is_empty() && reply.cursor.is_empty() {
        fields = fields.with("within", "1");
        reply = request.read_local(call(&fields)).await?;
    }
    let sorting = Sorting::new("tasks", &fields);
    // The other tabs have orders of their own. Sorting by a column is stable, so failing tasks also
    // come first for each host.
    if !fields.has("show") {
        sort_failing_first(&mut reply.tasks);
    }
    sort_tasks(&sorting, &mut reply.tasks);
    let (shown, mut more) = sorting.page(&reply.tasks, &reply.cursor);
    let rows: Vec<_> = shown.iter().map(|task| TaskRow::new(request, task)).collect();
    if by_beginning && reply.cursor.is_empty() && !fields.has("within") {
        let within = fields.with("within", "1").with("cursor", "").with("skip", "").to_url("tasks");
        more.0 += &link(&within, "Names that contain this text");
    }
    let read = reply.tasks.len() as u64;
    let is_whole = reply.cursor.is_empty() && !fields.has("cursor");
    let all = is_whole.then_some(read).or(total_task_count(&fields, &status));
    let namespaces =
        reply.tasks.iter().filter_map(|task| Some(task.spec.as_ref()?.namespace.clone()));
    let allowed = request.access.rights.all_namespaces();
    let allowed = allowed.names().into_iter().flatten().cloned();
    let page = Page {
        may_change: request.is_allowed(ApiMethod::Pause),
        may_submit: request.is_allowed(ApiMethod::Submit),
        query: fields.clone(),
        namespaces: namespaces.chain(allowed).chain(call(&fields).namespace).collect(),
        count: match all {
            _ if !is_whole && !sorting.column.is_empty() => {
                format!(
                    "Sorted among {} only. Narrow the search to sort all.",
                    format_count(read, "task")
                )
            }
            Some(all) => format_count(all, "task"),
            None if status.counts_hidden => format!("{read} on this page"),
            None => format!(
                "{} on this page; the cluster has {}",
                rows.len(),
                format_count(status.tasks, "task")
            ),
        },
        conditions: count_conditions(if is_whole { &reply.tasks } else { &[] }),
        sorting,
        // Add the current time to the filter, so that an action on all matching tasks skips tasks
        // that are newer than this page.
        filter: fields.with("cursor", "").with("before", &request.clock.now.to_string()).to_query(),
        rows,
        has_hosts: reply.tasks.iter().any(|task| task.host().is_some()),
        has_exact_count: all.is_some(),
        all_count: all
            .map_or_else(|| format!("the first {}", format_number(at_most)), format_number),
        more,
    };
    PageContent::new("Tasks", &page)
}

fn sort_tasks(sorting: &Sorting, tasks: &mut [v1::Task]) {
    match sorting.column.as_str() {
        "name" => sorting.sort(tasks, |task| Some(task_name(task))),
        "state" => sorting.sort(tasks, |task| Some(Condition::of(task))),
        "host" => sorting.sort(tasks, v1::Task::host),
        "last" => sorting.sort(tasks, last_end),
        "next" => sorting.sort(tasks, next_start),
        "usual" => sorting.sort(tasks, |task| task.usual_ms),
        _ => {}
    }
}

fn count_conditions(tasks: &[v1::Task]) -> BTreeMap<(Condition, &'static str), usize> {
    let mut counts = BTreeMap::new();
    for task in tasks {
        let state = Condition::of(task);
        *counts.entry((state, condition_class(state))).or_default() += 1;
    }
    counts
}

/// Returns the number of matching tasks across all pages. Returns `None` if the cluster's status
/// has no count for this filter.
fn total_task_count(fields: &Fields, status: &v1::StatusReply) -> Option<u64> {
    if status.counts_hidden || fields.has("q") || fields.has("namespace") {
        return None;
    }
    match fields.get("show") {
        "failing" => Some(status.failing),
        "paused" => Some(status.paused),
        _ => None,
    }
}
