//! Handles the search box. It redirects to a run, a task, the runs of a queue, or the list of
//! matching tasks.

use axum::response::Response;
use sched_core::ids::RunId;
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::show::format_run_id;
use sched_proto::v1;

use crate::dashboard::components::{fields::Fields, request::PageRequest, session::redirect};

/// Redirects to the run, task, external id or queue that the search text names, in this order of
/// preference. Any other text becomes a search in the list of tasks.
pub(crate) async fn redirect_to_search_result(request: PageRequest) -> Response {
    let text = request.query.get("q");
    if let Ok(run) = text.parse::<RunId>() {
        return redirect(&format!("runs/{run}"));
    }
    if let Ok(reply) = request.fetch_task(text).await
        && let Some(task) = reply.task
    {
        return redirect(&format!("tasks/{}", task.id));
    }

    let list = v1::ListRunsRequest { external_id: Some(text.to_owned()), ..Default::default() };
    match request.read_local(list).await.unwrap_or_default().runs.as_slice() {
        [] => {}
        [run] => return redirect(&format!("runs/{}", format_run_id(run.id.unwrap_or_default()))),
        _ => return redirect(&Fields::default().with("id", text).to_url("runs")),
    }

    let list = v1::ListQueuesRequest { limit: PAGE_ITEMS_MAX, ..Default::default() };
    let queues = request.read_local(list).await.unwrap_or_default().queues;
    let url = if queues.iter().any(|queue| queue.name == text) {
        Fields::default().with("queue", text).to_url("runs")
    } else {
        Fields::default().with("q", text).to_url("tasks")
    };
    redirect(&url)
}
