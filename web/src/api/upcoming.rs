//! Routes for future occurrences.

use super::answer::{Page, page_response};
use super::route::{HandlerResult, NamespaceParameterUse, ParsedRequest, Route, route};
use sched_document::request::{InstantOrAge, Label, Time};
use sched_document::view::{ConcurrencyGroupView, MinuteTotalsView, UpcomingView};
use sched_proto::v1::{ListGroupsRequest, MinutesRequest, TimelineRequest};
use schemars::JsonSchema;
use serde::Deserialize;

/// Range when the caller names no end: one day.
const DEFAULT_RANGE_MS: i64 = 86_400_000;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(GET "/minutes" [Minutes] list_minute_totals(query: MinuteTotalsQuery) => MinuteTotalsView,
            "Lists the totals and expected starts of each minute; at most 14 days")
        .with_paged_response("minutes"),
        route!(GET "/upcoming" [Timeline] list_upcoming_starts(query: UpcomingQuery, query: Page) => UpcomingView,
            "Lists upcoming runs within a range of time; at most 14 days")
        .with_namespace_parameter(NamespaceParameterUse::Filter)
        .with_paged_response("tasks"),
        route!(GET "/groups" [ListGroups] list_concurrency_groups(query: Page) => ConcurrencyGroupView, "Lists groups whose capacity is in use")
            .with_paged_response("groups"),
    ]
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct UpcomingQuery {
    /// Beginning of the range; now by default
    from: Option<Time>,
    /// End of the range, or its length: 12h; a day by default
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
    // `GET /v1/runs` covers the past.
    let from = Time::optional_unix_ms(&range.from, "from", &scope)?.map_or(now, |from| from.max(now));
    // A length of time counts from the beginning of the range.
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
    page_response(input, reply.tasks.into_iter().map(UpcomingView::from), &reply.cursor)
}

async fn list_concurrency_groups(input: &ParsedRequest, page: Page) -> HandlerResult {
    page.fetch_and_respond(input, ListGroupsRequest::default(), ConcurrencyGroupView::from).await
}

#[derive(Deserialize, JsonSchema)]
struct MinuteTotalsQuery {
    /// Beginning of the range; a day ago by default
    from: Option<InstantOrAge>,
    /// End of the range; in a day by default
    to: Option<Time>,
}

/// Returns the totals and expected starts of each minute of a range. The default range is the last day and the next one.
async fn list_minute_totals(input: &ParsedRequest, range: MinuteTotalsQuery) -> HandlerResult {
    let now = input.now.as_millis();
    let scope = input.request_scope();
    let request = MinutesRequest {
        from_unix_ms: InstantOrAge::optional_unix_ms(&range.from, "from", &scope)?
            .unwrap_or(now.saturating_sub(DEFAULT_RANGE_MS)),
        to_unix_ms: Time::optional_unix_ms(&range.to, "to", &scope)?.unwrap_or(now.saturating_add(DEFAULT_RANGE_MS)),
    };
    let reply = input.call_grpc(request).await?;
    let past = reply.past.into_iter().map(MinuteTotalsView::from);
    page_response(input, past.chain(reply.ahead.into_iter().map(MinuteTotalsView::from)), "")
}
