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
    ("", "Named"),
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
    /// Number of tasks in each condition. The key holds the condition and its CSS class. Empty if
    /// only a part of the list was read.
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

    // If all tasks fit into one reply, read them all, so that the page can show exact counts.
    let tasks_max = u64::from(PAGE_ITEMS_MAX);
    let is_small = !status.counts_hidden && status.tasks <= tasks_max;
    let limit = if is_small || fields.has("sort") { PAGE_ITEMS_MAX } else { ROWS_PER_PAGE };
    let list_request =
        |fields: &Fields| v1::ListTasksRequest { limit, ..build_tasks_request(fields) };
    let mut reply = request.read_local(list_request(&fields)).await?;

    // If no name begins with the search text, look for names that contain it.
    let is_search = !Search::parse(fields.get("q")).text.is_empty();
    let mut is_prefix_search = is_search && !fields.has("show") && !fields.has("within");
    if is_prefix_search && reply.tasks.is_empty() && reply.cursor.is_empty() {
        is_prefix_search = false;
        fields = fields.with("within", "1");
        reply = request.read_local(list_request(&fields)).await?;
    }

    // Only the tab "Named" puts failing tasks first; the others have orders of their own. Sorting
    // by a column is stable, so failing tasks also come first for each host.
    let sorting = Sorting::new("tasks", &fields);
    if !fields.has("show") {
        sort_failing_first(&mut reply.tasks);
    }
    sort_tasks(&sorting, &mut reply.tasks);

    let (shown_tasks, mut more) = sorting.page(&reply.tasks, &reply.cursor);
    let rows: Vec<_> = shown_tasks.iter().map(|task| TaskRow::new(request, task)).collect();
    if is_prefix_search && reply.cursor.is_empty() {
        let url = fields.with("within", "1").with("cursor", "").with("skip", "").to_url("tasks");
        more.0 += &link(&url, "Names that contain this text");
    }

    let read_count = reply.tasks.len() as u64;
    let is_whole_list = reply.cursor.is_empty() && !fields.has("cursor");
    let total = if is_whole_list { Some(read_count) } else { total_task_count(&fields, &status) };
    let count = if !is_whole_list && !sorting.column.is_empty() {
        let tasks = format_count(read_count, "task");
        format!("Sorted among {tasks} only. Narrow the search to sort all.")
    } else {
        describe_count(total, read_count, rows.len(), &status)
    };

    // Add the current time to the filter, so that an action on all matching tasks skips tasks that
    // are newer than this page.
    let filter = fields.with("cursor", "").with("before", &request.clock.now.to_string());

    let page = Page {
        may_change: request.is_allowed(ApiMethod::Pause),
        may_submit: request.is_allowed(ApiMethod::Submit),
        query: fields.clone(),
        namespaces: namespace_choices(request, &reply.tasks, list_request(&fields).namespace),
        count,
        conditions: if is_whole_list { count_conditions(&reply.tasks) } else { BTreeMap::new() },
        sorting,
        filter: filter.to_query(),
        rows,
        has_hosts: reply.tasks.iter().any(|task| task.host().is_some()),
        has_exact_count: total.is_some(),
        all_count: match total {
            Some(total) => format_number(total),
            None => format!("the first {}", format_number(tasks_max)),
        },
        more,
    };
    PageContent::new("Tasks", &page)
}

/// Describes the number of matching tasks, or the number on this page if the `total` is unknown.
fn describe_count(
    total: Option<u64>,
    read_count: u64,
    row_count: usize,
    status: &v1::StatusReply,
) -> String {
    if let Some(total) = total {
        return format_count(total, "task");
    }
    if status.counts_hidden {
        return format!("{read_count} on this page");
    }

    let cluster_tasks = format_count(status.tasks, "task");
    format!("{row_count} on this page; the cluster has {cluster_tasks}")
}

/// Returns the namespaces that the filter offers: the namespaces of `tasks`, the ones that the
/// viewer's rights name, and the selected one.
fn namespace_choices(
    request: &PageRequest,
    tasks: &[v1::Task],
    selected: Option<String>,
) -> BTreeSet<String> {
    let mut namespaces: BTreeSet<String> = tasks
        .iter()
        .filter_map(|task| task.spec.as_ref())
        .map(|spec| spec.namespace.clone())
        .collect();

    let allowed = request.access.rights.all_namespaces();
    if let Some(names) = allowed.names() {
        namespaces.extend(names.iter().cloned());
    }
    if let Some(selected) = selected {
        namespaces.insert(selected);
    }

    namespaces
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
        let condition = Condition::of(task);
        *counts.entry((condition, condition_class(condition))).or_default() += 1;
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
