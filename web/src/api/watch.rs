//! Streams changes to tasks and runs as server-sent events.
//!
//! When a client reconnects, it sends the id of its last event in the `Last-Event-ID` header.
//! Browsers do this automatically. Any node can resume the stream from that event.

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::IntoResponse;
use futures::StreamExt;
use sched_document::request::Label;
use sched_proto::v1::watch_event::Event;
use sched_proto::v1::{WatchEvent, WatchKind, WatchRequest};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::to_string;

use super::route::{HandlerResult, NAMESPACE_OF_TASKS, ParsedRequest, Route, route};

const LAST_EVENT_ID: &str = "last-event-id";

/// Asks reverse proxies not to buffer events.
const BUFFERING_HEADER: &str = "x-accel-buffering";

/// Name of an event that reports no change. It only gives the client an id from which to resume the
/// stream.
const RESUME_POINT_EVENT: &str = "bookmark";

pub(super) fn routes() -> Vec<Route> {
    vec![
        route!(
            GET "/watch" [Watch] watch(query: WatchQuery) => String,
            "Sends changes of tasks and runs as they happen"
        )
        .with_namespace_parameter(NAMESPACE_OF_TASKS)
        .with_text_response("text/event-stream"),
    ]
}

#[derive(Deserialize, JsonSchema, Default)]
#[serde(default)]
struct WatchQuery {
    /// Only this task: its id or name
    task: Option<String>,
    /// Only tasks with this label; may be repeated
    label: Vec<Label>,
    /// Only these kinds of events
    kinds: Vec<EventKind>,
    /// Continue after this event, like the header Last-Event-ID
    after: Option<String>,
}

#[derive(Deserialize, JsonSchema, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum EventKind {
    Task = WatchKind::Task as isize,
    Run = WatchKind::Run as isize,
    Missed = WatchKind::Missed as isize,
}

/// Streams the matching events, starting after the client's last event if it names one.
async fn watch(input: &ParsedRequest, query: WatchQuery) -> HandlerResult {
    let scope = input.request_scope();
    let task = query.task.as_deref();
    let id_in_header = input.parts.headers.get(LAST_EVENT_ID).and_then(|id| id.to_str().ok());
    let last_event_id = id_in_header.or(query.after.as_deref());

    let request = WatchRequest {
        after: last_event_id.unwrap_or_default().to_owned(),
        labels: Label::to_map(&query.label),
        kinds: query.kinds.iter().map(|kind| *kind as i32).collect(),
        namespace: scope.namespace_filter(task),
        task: task.and_then(|task| scope.parse_task_ref(task)),
    };
    let events = input.transport().stream(request).await?;

    // An error in the stream aborts the response without a message. The client learns the reason
    // when it reconnects.
    let body = Body::from_stream(events.map(|event| event.map(encode_event)));
    let content_type = [(header::CONTENT_TYPE, "text/event-stream")];
    let no_buffering = [(BUFFERING_HEADER, "no")];
    Ok((content_type, no_buffering, body).into_response())
}

/// Encodes a server-sent event, and works around two common client bugs. Every event has data,
/// because many clients ignore the id of an event without data. The id comes last, because some
/// clients store it before the event is complete, and would then skip an event that was cut off.
fn encode_event(event: WatchEvent) -> Bytes {
    let id = event.id;
    let (name, data) = match event.event {
        None => (RESUME_POINT_EVENT, Ok("{}".to_owned())),
        Some(Event::Task(task)) => ("task", to_string(&task)),
        Some(Event::Run(run)) => ("run", to_string(&run)),
        Some(Event::Missed(missed)) => ("missed", to_string(&missed)),
        Some(Event::Gone(gone)) => ("gone", to_string(&gone)),
        Some(Event::Reset(_)) => ("reset", Ok("{}".to_owned())),
    };

    // Serializing cannot fail, because all keys in these documents are strings.
    let data = data.unwrap_or_default();
    format!("event: {name}\ndata: {data}\nid: {id}\n\n").into()
}

#[cfg(test)]
mod tests {
    use sched_proto::v1::{WatchGone, WatchReset};

    use super::*;

    #[test]
    fn events_have_data_and_end_with_their_id() {
        let written = |event| {
            let id = "17.3".to_owned();
            String::from_utf8(encode_event(WatchEvent { id, event }).to_vec()).unwrap()
        };
        assert_eq!(written(None), "event: bookmark\ndata: {}\nid: 17.3\n\n");
        assert_eq!(
            written(Some(Event::Reset(WatchReset {}))),
            "event: reset\ndata: {}\nid: 17.3\n\n"
        );
        assert_eq!(
            written(Some(Event::Gone(WatchGone { task: 4, run: 2 }))),
            "event: gone\ndata: {\"task\":4,\"run\":\"4:2\"}\nid: 17.3\n\n"
        );
    }
}
