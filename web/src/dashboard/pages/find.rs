//! Handles the search box. It redirects to a run, a task, the runs of a queue, or the list of
//! matching tasks.

use axum::response::Response;
use sched_core::ids::RunId;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::v1;

use crate::dashboard::components::{fields::Fields, request::PageRequest, session::redirect};

pub(crate) async fn redirect_to_search_result(request: PageRequest) -> Response {
    let text = request.query.get("q");
    if let Ok(run) = text.parse::<RunId>() {
        return redirect(&format!("runs/{run}"));
    }
    if let Some(task) = request.fetch_task(text).await.ok().and_then(|reply| reply.task) {
        return redirect(&format!("tasks/{}", task.id));
    }
    let call = v1::ListQueuesRequest { limit: PAGE_ITEMS_MAX, ..Default::default() };
    let queues = request.read_local(call).await.unwrap_or_default().queues;
    let (page, field) = if queues.iter().any(|queue| queue.name == text) {
        ("runs", "queue")
    } else {
        ("tasks", "q")
    };
    redirect(&Fields::default().with(field, text).to_url(page))
}
