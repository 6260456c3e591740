//! Routes of queues.

use super::answer::{Page, json_response};
use super::route::{HandlerResult, NamespaceParameterUse, ParsedRequest, Route, route};
use sched_document::view::{QueueView, SettledQueueView};
use sched_proto::v1;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(GET "/queues" [ListQueues] list(query: Page) => QueueView, "Lists the queues that have jobs or workers")
            .with_namespace_parameter(NamespaceParameterUse::Filter)
            .with_paged_response("queues"),
        route!(POST "/queues/{queue}/retry" [SettleQueue] retry => SettledQueueView, "Retries all failed jobs of a queue")
            .with_namespace_parameter(NamespaceParameterUse::OfNames),
        route!(POST "/queues/{queue}/dismiss" [SettleQueue] dismiss => SettledQueueView,
            "Dismisses all failed jobs of a queue; their runs are kept")
        .with_namespace_parameter(NamespaceParameterUse::OfNames),
    ]
}

async fn list(input: &ParsedRequest, page: Page) -> HandlerResult {
    let request =
        v1::ListQueuesRequest { namespace: input.request_scope().namespace_filter(None), ..Default::default() };
    page.fetch_and_respond(input, request, QueueView::from).await
}

async fn retry(input: &ParsedRequest) -> HandlerResult {
    settle(input, true).await
}

async fn dismiss(input: &ParsedRequest) -> HandlerResult {
    settle(input, false).await
}

async fn settle(input: &ParsedRequest, retry: bool) -> HandlerResult {
    let request = v1::SettleQueueRequest {
        request: None,
        namespace: input.namespace().to_owned(),
        queue: input.path_param("queue").to_owned(),
        retry,
    };
    let jobs = input.call_grpc(request).await?.jobs;
    Ok(json_response(&SettledQueueView { jobs }))
}
