//! The page that lists the jobs of applications, and the queues below them.

use askama::Template;
use sched_core::api_method::ApiMethod;
use sched_proto::v1;

use crate::dashboard::components::fields::Fields;
use crate::dashboard::components::format::{Html, format_duration, format_number, link};
use crate::dashboard::components::items::TaskRow;
use crate::dashboard::components::renders::PageContent;
use crate::dashboard::components::request::PageRequest;
use crate::dashboard::components::search::{build_tasks_request, runs_filter};
use crate::dashboard::components::sorting::{ROWS_PER_PAGE, cursor_link};
use crate::error::HttpError;

#[derive(Template)]
#[template(path = "jobs.html")]
struct Page {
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
    let mut list_jobs = v1::ListTasksRequest { jobs: true, ..build_tasks_request(&request.query) };
    let mut list_queues =
        v1::ListQueuesRequest { limit: ROWS_PER_PAGE, cursor: String::new(), namespace: None };
    if request.query.has("queues") {
        list_queues.cursor = std::mem::take(&mut list_jobs.cursor);
    }

    let jobs = request.read_local(list_jobs).await?;
    let queues = request.read_local(list_queues).await?;

    let jobs_query = request.query.with("queues", "");
    let queues_query = request.query.with("queues", "1");
    let page = Page {
        jobs: jobs.tasks.iter().map(|task| TaskRow::new(request, task)).collect(),
        more_jobs: cursor_link(&jobs_query, "jobs", &jobs.cursor, "Next page"),
        may_settle: request.is_allowed(ApiMethod::SettleQueue),
        rows: queues.queues.into_iter().map(|queue| build_row(request, queue)).collect(),
        more: cursor_link(&queues_query, "jobs", &queues.cursor, "Next page"),
    };
    PageContent::new("Jobs", &page)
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
