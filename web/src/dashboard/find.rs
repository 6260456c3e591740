//! The find box: leads to a run, a task, or the tasks that match.

use super::fields::Fields;
use super::task::fetch_task;
use super::visit::PageRequest;
use super::{Ui, auth_failure_response, redirect};
use axum::extract::{Request, State};
use axum::response::Response;
use sched_core::ids::RunId;

pub(super) async fn find(State(ui): State<Ui>, request: Request) -> Response {
    let (parts, _) = request.into_parts();
    let (method, uri) = (parts.method.clone(), parts.uri.clone());
    let visit = match PageRequest::authenticate(ui, parts).await {
        Ok(visit) => visit,
        Err(problem) => return auth_failure_response(&problem, &method, &uri),
    };
    let text = visit.query.get("q");
    if let Ok(run) = text.parse::<RunId>() {
        return redirect(&format!("runs/{run}"));
    }
    match fetch_task(&visit, text).await.ok().and_then(|reply| reply.task) {
        Some(task) => redirect(&format!("tasks/{}", task.id)),
        None => redirect(&Fields::default().with("q", text).to_url("tasks")),
    }
}
