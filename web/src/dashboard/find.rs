//! The find box: leads to a run, a task, or the tasks that match.

use super::fields::Fields;
use super::task::task_ref;
use super::visit::PageRequest;
use super::{Ui, auth_failure_response, redirect};
use axum::extract::{Request, State};
use axum::response::Response;
use sched_core::ids::RunId;
use sched_proto::v1;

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
    let task = Some(task_ref(&visit, text));
    let request = visit.local_request(v1::GetTaskRequest { task });
    let found = visit.scheduler().get_task(request).await;
    match found.ok().and_then(|reply| reply.into_inner().task) {
        Some(task) => redirect(&format!("tasks/{}", task.id)),
        None => redirect(&Fields::default().with("q", text).to_url("tasks")),
    }
}
