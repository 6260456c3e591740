//! The page that lists the jobs of applications, and the queues below them.

use std::cmp::Reverse;

use askama::Template;
use sched_core::api_method::ApiMethod;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1;

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{
    Html, format_count, format_duration, format_number, link,
};
use crate::dashboard::components::items::TaskRow;
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::search::{build_tasks_request, runs_filter};
use crate::dashboard::components::sorting::{ROWS_PER_PAGE, Sorting, cursor_link};
use crate::error::HttpError;

/// The choices of the filter by state, as pairs of value and label.
const STATES: [(&str, &str); 3] = [("", "All"), ("failing", "Failing"), ("paused", "Paused")];

#[derive(Template)]
#[template(path = "jobs.html")]
struct Page {
    query: Fields,
    sorting: Sorting,
    /// Says how many jobs match, and whether that is all of them.
    count: String,
    jobs: Vec<TaskRow>,
    more_jobs: Html,
    may_settle: bool,
    rows: Vec<Row>,
    more: Html,
}

/// A row in the table of queues.
struct Row {
    queue: v1::Queue,
    /// The queue's namespace and name, encoded as `NAMESPACE=NAME` for use in forms.
    item: String,
    link: String,
    /// Numbers of runs, as pairs of column name and cell HTML.
    counts: [(&'static str, Html); 4],
    oldest: String,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, HttpError> {
    // Both lists have pages. The cursor belongs to the queues if the query has the field `queues`,
    // and otherwise to the jobs.
    // The page sorts the jobs itself, so it needs as many as one reply can hold.
    let filter = build_tasks_request(&request.query.with("within", "1"));
    let mut list_jobs = v1::ListTasksRequest { jobs: true, limit: PAGE_ITEMS_MAX, ..filter };
    let mut list_queues =
        v1::ListQueuesRequest { limit: ROWS_PER_PAGE, cursor: String::new(), namespace: None };
    if request.query.has("queues") {
        list_queues.cursor = std::mem::take(&mut list_jobs.cursor);
    }

    let mut jobs = request.read_local(list_jobs).await?;
    let queues = request.read_local(list_queues).await?;

    let sorting = Sorting::new("jobs", &request.query.with("queues", ""));
    sort_jobs(&sorting, &mut jobs.tasks);
    let (shown_jobs, more_jobs) = sorting.page(&jobs.tasks, &jobs.cursor);

    let mut count = format_count(jobs.tasks.len() as u64, "job");
    if !jobs.cursor.is_empty() {
        count += " so far; only these are sorted";
    }

    let queues_query = request.query.with("queues", "1");
    let page = Page {
        query: request.query.clone(),
        sorting,
        count,
        jobs: shown_jobs.iter().map(|task| TaskRow::new(request, task)).collect(),
        more_jobs,
        may_settle: request.is_allowed(ApiMethod::SettleQueue),
        rows: queues.queues.into_iter().map(|queue| build_row(request, queue)).collect(),
        more: cursor_link(&queues_query, "jobs", &queues.cursor, "Next page"),
    };
    PageContent::new("Jobs", &page)
}

/// Sorts jobs that are in the order of their names. By default, the failing ones come first.
fn sort_jobs(sorting: &Sorting, tasks: &mut [v1::Task]) {
    let figure: fn(&v1::Job) -> Option<i64> = match sorting.column.as_str() {
        "name" => return sorting.sort(tasks, |task| task.spec.as_ref()?.name.clone()),
        "waiting" => |job| job.waiting.try_into().ok(),
        "running" => |job| job.running.try_into().ok(),
        "failed" => |job| job.failed.try_into().ok(),
        "oldest" => |job| job.oldest_unix_ms,
        "arrivals" => |job| job.arrivals_per_minute.try_into().ok(),
        _ => {
            return tasks.sort_by_key(|task| {
                let failed = task.job.as_ref().map(|job| job.failed);
                Reverse((task.failing_since_unix_ms.is_some(), failed))
            });
        }
    };
    sorting.sort(tasks, |task| figure(task.job.as_ref()?));
}

fn build_row(request: &PageRequest, queue: v1::Queue) -> Row {
    let filter = runs_filter(&queue.namespace, &queue.name);
    let age = |due: i64| format_duration(request.clock.now.abs_diff(due));

    Row {
        item: Fields::default().with(&queue.namespace, &queue.name).to_query(),
        link: filter.to_url("runs"),
        counts: [
            ("scheduled", Html(format_number(queue.scheduled))),
            ("waiting", count_link(queue.waiting, &filter, "pending")),
            ("running", count_link(queue.running, &filter, "running")),
            ("failed", count_link(queue.failed, &filter, "failed")),
        ],
        oldest: queue.oldest_unix_ms.map(age).unwrap_or_default(),
        queue,
    }
}

/// Returns a number of runs. Unless it is zero, it links to the runs in `state` that match
/// `filter`.
fn count_link(count: u64, filter: &Fields, state: &str) -> Html {
    if count == 0 {
        return Html(count.to_string());
    }

    let url = filter.with("state", state).to_url("runs");
    Html(link(&url, &format_number(count)))
}
