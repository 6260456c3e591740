//! Streams changes to tasks and runs as they happen, using this node's own tables.
//!
//! An event only identifies the record that changed. The record is read when the event is sent. A
//! watcher therefore always gets the newest state, and several events for one record may show the
//! same state.
//!
//! Each event has an id that is the same on every node, so a client can resume a stream on any of
//! them. Besides changes, a stream has these events:
//!
//! * An *empty* event has only an id. It begins the stream, and serves as a heartbeat.
//! * A *reset* says that this node cannot continue from the client's id, for example because it no
//!   longer has the events that follow. The stream goes on from the newest event, and the client
//!   must list the current state again.
//! * *Gone* says that the task or run that changed no longer exists.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::history::ledger::LedgerLine;
use sched_core::ids::TaskId;
use sched_core::tables::{Key, View, read_record};
use sched_core::text::truncate_for_message;
use sched_proto::convert::to_wire;
use sched_proto::v1::watch_event::Event;
use sched_proto::v1::{WatchEvent, WatchGone, WatchKind, WatchMissed, WatchRequest, WatchReset};
use tokio::time::timeout;
use tonic::Status;

use super::CallerApi;
use super::lists::parse_enums;
use super::reads::{
    find_run, optional_task, resolve_task, run_to_wire, task_and_status, task_to_wire,
};
use super::tasks::task_filter;
use crate::shared::StopOnFault;
use crate::shared::events::{Change, EventId};
use crate::shared::shares::Permit;
use crate::status;
use crate::status::ApiError;

/// Maximum number of events that are read in one batch.
const EVENTS_PER_BATCH_MAX: usize = 256;

/// An idle stream sends an empty event at this interval, because proxies close silent connections.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);

/// How long to wait for this node to catch up when a watcher resumes from an event that it received
/// from another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

struct Watcher {
    api: CallerApi,
    task: Option<TaskId>,
    /// Only changes to tasks that match this filter are sent.
    tasks: task_filter::Filter,
    /// The kinds of events to send. An empty list means all kinds.
    kinds: Vec<WatchKind>,
    /// The position up to which events have been handled: sent, or left out by a filter.
    position: EventId,
    _permit: Permit,
}

/// Streams the events that follow the event id `request.after`. `permit` is held until the stream
/// ends.
pub(crate) async fn stream_events(
    api: CallerApi,
    request: WatchRequest,
    permit: Permit,
) -> Result<impl Stream<Item = Result<WatchEvent, Status>>, ApiError> {
    let resume_after = parse_event_id(&request.after)?;
    let tasks = task_filter::Filter::new(request.namespace, request.labels, "")?;

    let view = api.replica.view();
    let access = api.caller.authorize(&view, ApiMethod::Watch)?;
    tasks.check_access(&access, ApiMethod::Watch)?;
    let task = match optional_task(request.task)? {
        Some(task) => Some(resolve_task(&view, &access, &task)?),
        None => None,
    };
    let kinds = parse_enums("kinds", &request.kinds, "a kind of event")?;

    if let Some(id) = resume_after {
        // Wait until this node has caught up to the requested event id. The wait needs a timeout,
        // because the id may come from another cluster. If the wait times out, the watcher gets a
        // reset event.
        let _ = timeout(CATCH_UP_TIMEOUT, api.events.wait_until_applied(id)).await;
    }
    let position = resume_after.unwrap_or_else(|| api.events.newest_id());

    // After an error, the state of `unfold` becomes `None`, which ends the stream.
    let watcher = Watcher { api, task, tasks, kinds, position, _permit: permit };
    let batches = stream::unfold(Some(watcher), |watcher| async move {
        let mut watcher = watcher?;
        match watcher.next_events().await {
            Ok(events) => {
                let batch: Vec<_> = events.into_iter().map(Ok).collect();
                Some((batch, Some(watcher)))
            }
            Err(status) => Some((vec![Err(status)], None)),
        }
    });

    // Begin with an empty event, so that the client has an id to resume from even if nothing
    // happens for a long time.
    let first = build_watch_event(position, None);
    Ok(stream::iter([Ok(first)]).chain(batches.flat_map(stream::iter)))
}

/// Reads the id of the event after which a stream resumes. An empty text means no id.
fn parse_event_id(text: &str) -> Result<Option<EventId>, Status> {
    if text.is_empty() {
        return Ok(None);
    }

    let Ok(id) = text.parse::<EventId>() else {
        let text = truncate_for_message(text);
        let message = format!("{text:?} is not the id of an event; omit it to begin now");
        return Err(status::invalid_field("after", message));
    };
    Ok(Some(id))
}

impl Watcher {
    /// Waits for the next events and returns them. If the heartbeat interval passes first, returns
    /// an empty event.
    async fn next_events(&mut self) -> Result<Vec<WatchEvent>, Status> {
        let mut updates = self.api.events.subscribe();
        let mut heartbeat = std::pin::pin!(tokio::time::sleep(HEARTBEAT_INTERVAL));
        loop {
            // Mark the updates so far as seen before reading, so that any later one ends the wait
            // below.
            updates.borrow_and_update();
            let newest = self.api.events.newest_id();
            let batch = self.api.events.read_after(self.position, EVENTS_PER_BATCH_MAX);
            let (changes, batch_end) = match batch {
                Some(batch) if self.position <= newest => batch,
                // The events after the watcher's position are no longer buffered, or the position
                // is ahead of this node.
                _ => {
                    self.position = newest;
                    let reset = Event::Reset(WatchReset {});
                    return Ok(vec![build_watch_event(newest, Some(reset))]);
                }
            };

            self.position = batch_end;
            let events = self.visible_events(&changes)?;
            if !events.is_empty() {
                return Ok(events);
            }

            if batch_end < newest {
                // No event in this batch matched the filter, but more events are ready, so read on
                // without waiting.
                tokio::task::yield_now().await;
                continue;
            }

            tokio::select! {
                // `changed` cannot fail, because the channel's sender lives as long as this node.
                _ = updates.changed() => {}
                () = &mut heartbeat => return Ok(vec![build_watch_event(self.position, None)]),
                () = self.api.stopping.cancelled() => return Err(status::node_stopping()),
            }
        }
    }

    /// Returns events for the changes that match the caller's filter and that the caller may see.
    fn visible_events(&self, changes: &[(EventId, Change)]) -> Result<Vec<WatchEvent>, Status> {
        if changes.is_empty() {
            return Ok(Vec::new());
        }

        let view = self.api.replica.view();
        let access = self.api.caller.authorize(&view, ApiMethod::Watch)?;
        let events = changes.iter().filter_map(|(id, change)| {
            let event = self.event_for_change(&view, &access, *change)?;
            Some(build_watch_event(*id, Some(event)))
        });
        Ok(events.collect())
    }

    fn matches(&self, change: Change) -> bool {
        let kind = match change {
            Change::Task(_) => WatchKind::Task,
            Change::Run(_) => WatchKind::Run,
            Change::Missed { .. } => WatchKind::Missed,
        };
        (self.kinds.is_empty() || self.kinds.contains(&kind))
            && self.task.is_none_or(|task| task == change.task())
    }

    /// Returns the event for a change, unless the caller did not ask for it or may not see it.
    fn event_for_change(&self, view: &impl View, access: &Access, change: Change) -> Option<Event> {
        if !self.matches(change) {
            return None;
        }

        let id = change.task();
        let gone = Event::Gone(WatchGone {
            task: id.0,
            run: if let Change::Run(run) = change { run.number } else { 0 },
        });
        let Ok((task, status)) = task_and_status(view, id) else {
            // The namespace and labels of a deleted task are unknown. Its events therefore go only
            // to callers who may see all namespaces and do not filter by namespace or labels.
            let is_visible = access.rights.namespaces.is_any() && self.tasks.matches_all();
            return is_visible.then_some(gone);
        };
        if !access.can_access_task(view, &status.namespace, id).or_stop()
            || !self.tasks.matches(&task)
        {
            return None;
        }

        match change {
            Change::Task(id) => {
                let wire = task_to_wire(view, access, id, &task, &status).or_stop();
                Some(Event::Task(wire))
            }
            Change::Run(run) => match find_run(view, access, run) {
                Ok(run) => Some(Event::Run(run_to_wire(view, access, &run))),
                Err(_) => Some(gone),
            },
            Change::Missed { line, .. } => {
                let line: Option<LedgerLine> = read_record(view, &Key::Ledger(id, line)).or_stop();
                Some(Event::Missed(WatchMissed {
                    task: id.0,
                    name: task.spec.name,
                    namespace: status.namespace,
                    line: Some(to_wire::ledger_line(&line?)),
                }))
            }
        }
    }
}

fn build_watch_event(id: EventId, event: Option<Event>) -> WatchEvent {
    WatchEvent { id: id.to_string(), event }
}
