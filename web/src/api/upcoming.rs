//! Routes for future occurrences.

use super::call::call;
use super::response::{Page, page_response};
use super::route::{HandlerResult, NAMESPACE_FILTER, ParsedRequest, Route, route};
use sched_document::request::{InstantOrAge, Label, Time};
use sched_proto::v1::{self, TimelineRequest};
use schemars::JsonSchema;
use serde::Deserialize;

/// Length of the time range if the request gives no end: one day.
const DEFAULT_RANGE_MS: i64 = 86_400_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(GET "/upcoming" [Timeline] list_upcoming_starts(query: UpcomingQuery, query: Page) => v1::TimelineTask,
            "Lists upcoming runs within a range of time; at most 14 days")
        .with_namespace_parameter(NAMESPACE_FILTER)
        .with_paged_response("tasks"),
        call!(GET "/groups" ListGroupsRequest, "Lists groups whose capacity is in use").pages("groups"),
    ]
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct UpcomingQuery {
    /// Beginning of the range; now by default
    from: Option<Time>,
    /// End of the range, or its length, such as 12h; one day by default
    to: Option<InstantOrAge>,
    /// Only tasks with this label; may be repeated
    label: Vec<Label>,
}

async fn list_upcoming_starts(
    input: &ParsedRequest,
    range: UpcomingQuery,
    Page { limit, cursor }: Page,
) -> HandlerResult {
    let scope = input.request_scope();
    let now = input.now.as_millis();
    // Start the range no earlier than now, because past runs are served by `GET /v1/runs`.
    let from = Time::optional_unix_ms(&range.from, "from", &scope)?.map_or(now, |from| from.max(now));
    // If `to` is a duration, it counts from the beginning of the range.
    let to = match range.to.as_ref().and_then(InstantOrAge::duration) {
        Some(length) => from.saturating_add(length.signed_ms()),
        None => {
            InstantOrAge::optional_unix_ms(&range.to, "to", &scope)?.unwrap_or(from.saturating_add(DEFAULT_RANGE_MS))
        }
    };
    let request = TimelineRequest {
        from_unix_ms: from,
        to_unix_ms: to,
        namespace: scope.namespace.map(str::to_owned),
        labels: Label::to_map(&range.label),
        limit,
        only_ahead: true,
        cursor,
        ..TimelineRequest::default()
    };
    let mut reply = input.call_grpc(request).await?;
    reply.tasks.sort_by_key(|task| task.ahead_unix_ms.first().copied());
    page_response(input, reply.tasks, &reply.cursor)
}
