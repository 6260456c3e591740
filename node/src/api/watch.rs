//! Streams changes to tasks and runs as they happen, using this node's own tables.
//!
//! An event only identifies the record that changed. The record is read when the event is sent. A
//! watcher therefore always gets the newest state, and several events for one record may show the
//! same state.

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
    /// The position after the last event that was sent.
    place: EventId,
    _permit: Permit,
}

/// Streams the events that follow the event id `request.after`. `permit` is held until the stream
/// ends.
pub(crate) async fn stream_events(
    api: CallerApi,
    request: WatchRequest,
    permit: Permit,
) -> Result<impl Stream<Item = Result<WatchEvent, Status>>, ApiError> {
    let place = match request.after.as_str() {
        "" => None,
        text => Some(text.parse::<EventId>().map_err(|_| {
            let problem = format!(
                "{:?} is not the id of an event; omit it to begin now",
                truncate_for_message(text)
            );
            status::invalid_field("after", problem)
        })?),
    };
    let tasks = task_filter::Filter::new(request.namespace, request.labels, "")?;
    let view = api.replica.view();
    let access = api.caller.authorize(&view, ApiMethod::Watch)?;
    tasks.check_access(&access, ApiMethod::Watch)?;
    let task =
        optional_task(request.task)?.map(|task| resolve_task(&view, &access, &task)).transpose()?;
    let kinds = parse_enums("kinds", &request.kinds, "a kind of event")?;
    if let Some(place) = place {
        // Wait until this node has caught up to the requested event id. The wait needs a timeout,
        // because the id may come from another cluster. If the wait times out, the watcher gets a
        // reset event.
        let _ = timeout(CATCH_UP_TIMEOUT, api.events.wait_until_applied(place)).await;
    }
    let place = place.unwrap_or_else(|| api.events.newest_id());
    let watcher = Watcher { api, task, tasks, kinds, place, _permit: permit };
    let batches = stream::unfold(Some(watcher), |watcher| async move {
        let mut watcher = watcher?;
        match watcher.next_events().await {
            Ok(events) => Some((events.into_iter().map(Ok).collect::<Vec<_>>(), Some(watcher))),
            Err(status) => Some((vec![Err(status)], None)),
        }
    });
    // Begin with an empty event, so that the client has an id to resume from even if nothing
    // happens for a long time.
    Ok(stream::iter([Ok(build_watch_event(place, None))]).chain(batches.flat_map(stream::iter)))
}

impl Watcher {
    /// Waits for the next events and returns them. If the heartbeat interval passes first, returns
    /// an empty event.
    async fn next_events(&mut self) -> Result<Vec<WatchEvent>, Status> {
        let mut changes = self.api.events.subscribe();
        let mut heartbeat = std::pin::pin!(tokio::time::sleep(HEARTBEAT_INTERVAL));
        loop {
            changes.borrow_and_update();
            let newest = self.api.events.newest_id();
            let found = match self.api.events.read_after(self.place, EVENTS_PER_BATCH_MAX) {
                Some(found) if self.place <= newest => found,
                _ => {
                    self.place = newest;
                    let reset = Event::Reset(WatchReset {});
                    return Ok(vec![build_watch_event(newest, Some(reset))]);
                }
            };
            let (events, upto) = found;
            self.place = upto;
            let events = self.visible_events(&events)?;
            if !events.is_empty() {
                return Ok(events);
            }
            if upto < newest {
                // No event in this batch matched the filter, but more events are ready, so read on
                // without waiting.
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                // `changed` cannot fail, because the channel's sender lives as long as this node.
                _ = changes.changed() => {}
                () = &mut heartbeat => return Ok(vec![build_watch_event(self.place, None)]),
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
        let seen = changes.iter().filter_map(|(place, change)| {
            let found = self.event_for_change(&view, &access, *change)?;
            Some(build_watch_event(*place, Some(found)))
        });
        Ok(seen.collect())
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
            return (access.rights.namespaces.is_any() && self.tasks.matches_all()).then_some(gone);
        };
        if !access.can_access_task(view, &status.namespace, id).or_stop()
            || !self.tasks.matches(&task)
        {
            return None;
        }
        match change {
            Change::Task(id) => {
                Some(Event::Task(task_to_wire(view, access, id, &task, &status).or_stop()))
            }
            Change::Run(run) => Some(
                find_run(view, access, run)
                    .map_or(gone, |run| Event::Run(run_to_wire(view, access, &run))),
            ),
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

fn build_watch_event(place: EventId, event: Option<Event>) -> WatchEvent {
    WatchEvent { id: place.to_string(), event }
}
