//! Routes for future occurrences.

use super::answer::page;
use super::route::{Answer, Input};
use sched_core::schedule::parse_duration;
use sched_document::view::{GroupView, MinuteView, UpcomingView};
use sched_proto::v1::{ListGroupsRequest, MinutesRequest, TimelineRequest};

/// Range when the caller names no end: one day.
const RANGE_MS: i64 = 86_400_000;

pub(super) async fn upcoming(input: Input) -> Answer {
    let values = &input.values;
    let now = input.now.as_millis();
    // `GET /v1/runs` covers the past.
    let from = values.instant("from", input.now).map_or(now, |from| from.max(now));
    // A length of time counts from the beginning of the range.
    let length = values.text("to").and_then(|text| parse_duration(text).ok());
    let to = match length.and_then(|ms| i64::try_from(ms).ok()) {
        Some(ms) => from.saturating_add(ms),
        None => values.instant("to", input.now).unwrap_or(from.saturating_add(RANGE_MS)),
    };
    let request = TimelineRequest {
        from_unix_ms: from,
        to_unix_ms: to,
        namespace: values.text("namespace").map(str::to_owned),
        labels: values.map("label"),
        limit: values.number("limit")?.unwrap_or(0),
        only_ahead: true,
        cursor: values.text_or_empty("cursor"),
        ..TimelineRequest::default()
    };
    let mut reply = input.scheduler().timeline(request).await?.into_inner();
    reply.tasks.sort_by_key(|task| task.ahead_unix_ms.first().copied());
    let tasks: Vec<_> = reply.tasks.into_iter().map(UpcomingView::from).collect();
    page(&input, "tasks", &tasks, &reply.cursor)
}

pub(super) async fn groups(input: Input) -> Answer {
    let request = ListGroupsRequest {
        limit: input.values.number("limit")?.unwrap_or(0),
        cursor: input.values.text_or_empty("cursor"),
    };
    let reply = input.scheduler().list_groups(request).await?.into_inner();
    let groups: Vec<_> = reply.groups.into_iter().map(GroupView::from).collect();
    page(&input, "groups", &groups, &reply.cursor)
}

/// Returns the totals and expected starts of each minute of a range. The default range is the last day and the next one.
pub(super) async fn minutes(input: Input) -> Answer {
    let now = input.now.as_millis();
    let values = &input.values;
    let request = MinutesRequest {
        from_unix_ms: values
            .instant("from", input.now)
            .unwrap_or(now.saturating_sub(RANGE_MS)),
        to_unix_ms: values.instant("to", input.now).unwrap_or(now.saturating_add(RANGE_MS)),
    };
    let reply = input.scheduler().minutes(request).await?.into_inner();
    let past = reply.past.into_iter().map(MinuteView::from);
    let minutes: Vec<_> = past.chain(reply.ahead.into_iter().map(MinuteView::from)).collect();
    page(&input, "minutes", &minutes, "")
}
