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
    let mut jobs = v1::ListTasksRequest { jobs: true, ..build_tasks_request(&request.query) };
    let cursor =
        if request.query.has("queues") { std::mem::take(&mut jobs.cursor) } else { String::new() };
    let jobs = request.read_local(jobs).await?;
    let reply = request
        .read_local(v1::ListQueuesRequest { limit: ROWS_PER_PAGE, cursor, namespace: None })
        .await?;
    let more = |queues, cursor| {
        cursor_link(&request.query.with("queues", queues), "jobs", cursor, "Next page")
    };
    let page = Page {
        jobs: jobs.tasks.iter().map(|task| TaskRow::new(request, task)).collect(),
        more_jobs: more("", &jobs.cursor),
        may_settle: request.is_allowed(ApiMethod::SettleQueue),
        rows: reply.queues.into_iter().map(|queue| build_row(request, queue)).collect(),
        more: more("1", &reply.cursor),
    };
    PageContent::new("Jobs", &page)
}

fn build_row(request: &PageRequest, queue: v1::Queue) -> Row {
    let runs = runs_filter(&queue.namespace, &queue.name);
    let count = |count: u64, state: &str| {
        Html(match count {
            0 => count.to_string(),
            _ => link(&runs.with("state", state).to_url("runs"), &format_number(count)),
        })
    };
    let age = |due: i64| format_duration(request.clock.now.abs_diff(due));
    Row {
        item: Fields::default().with(&queue.namespace, &queue.name).to_query(),
        link: runs.to_url("runs"),
        counts: [
            ("scheduled", Html(format_number(queue.scheduled))),
            ("waiting", count(queue.waiting, "pending")),
            ("running", count(queue.running, "running")),
            ("failed", count(queue.failed, "failed")),
        ],
        oldest: queue.oldest_unix_ms.map(age).unwrap_or_default(),
        queue,
    }
}
