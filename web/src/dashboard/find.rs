//! The find box: leads to a run, a task, or the tasks that match.

use super::fields::Fields;
use super::redirect;
use super::task::fetch_task;
use super::visit::PageRequest;
use axum::response::Response;
use sched_core::ids::RunId;

pub(super) async fn redirect_to_search_result(visit: PageRequest) -> Response {
    let text = visit.query.get("q");
    if let Ok(run) = text.parse::<RunId>() {
        return redirect(&format!("runs/{run}"));
    }
    match fetch_task(&visit, text).await.ok().and_then(|reply| reply.task) {
        Some(task) => redirect(&format!("tasks/{}", task.id)),
        None => redirect(&Fields::default().with("q", text).to_url("tasks")),
    }
}
