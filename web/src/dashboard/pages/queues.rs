//! The page that lists job queues.

use crate::dashboard::components::{
    fields::Fields,
    format::{Html, format_duration, format_number, link},
    renders::PageContent,
    request::PageRequest,
    search::runs_filter,
    sorting::{ROWS_PER_PAGE, cursor_link},
};
use crate::problem::Problem;
use askama::Template;
use sched_core::call::Call;
use sched_proto::v1;

#[derive(Template)]
#[template(path = "queues.html")]
struct Page {
    may_settle: bool,
    rows: Vec<Row>,
    more: Html,
}

struct Row {
    queue: v1::Queue,
    /// The queue's namespace and name, encoded as `NAMESPACE=NAME` for use in forms.
    item: String,
    link: String,
    /// Job counts, as pairs of column name and cell HTML.
    counts: [(&'static str, Html); 4],
    oldest: String,
}

pub(crate) async fn show(request: &PageRequest) -> Result<PageContent, Problem> {
    let call =
        v1::ListQueuesRequest { limit: ROWS_PER_PAGE, cursor: request.query.get("cursor").to_owned(), namespace: None };
    let reply = request.read_local(call).await?;
    let page = Page {
        may_settle: request.is_allowed(Call::SettleQueue),
        rows: reply.queues.into_iter().map(|queue| build_row(request, queue)).collect(),
        more: cursor_link(&request.query, "queues", &reply.cursor, "Next page"),
    };
    PageContent::new("Queues", &page)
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
