//! Streams changes to tasks and runs as they happen, using this node's own tables.
//!
//! An event only identifies the record that changed. The record is read when the event is sent. A watcher therefore always gets the newest
//! state, and several events for one record may show the same state.

use super::CallerApi;
use super::reads::{find_run, optional_task, resolve_task, run_to_wire, task_to_wire};
use super::tasks::task_filter;
use crate::shared::StopOnFault;
use crate::shared::events::{Change, EventId};
use crate::shared::shares::Permit;
use crate::status::ApiError;
use crate::{state, status};
use futures::{Stream, StreamExt, stream};
use sched_core::access::Access;
use sched_core::call::Call;
use sched_core::history::ledger::LedgerLine;
use sched_core::ids::TaskId;
use sched_core::tables::{Key, View, read_record};
use sched_core::text::truncate_for_message;
use sched_proto::convert::to_wire;
use sched_proto::v1::watch_event::Event;
use sched_proto::v1::{WatchEvent, WatchGone, WatchKind, WatchMissed, WatchRequest, WatchReset};
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;

/// Maximum number of events that are read in one batch.
const EVENTS_PER_BATCH_MAX: usize = 256;
/// An idle stream sends an empty event at this interval, because proxies close silent connections.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// How long to wait for this node to catch up when a watcher resumes from an event that it received from another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// Selects the events that a watcher has asked for.
struct Filter {
    task: Option<TaskId>,
    /// Only changes to tasks that match this filter are sent.
    tasks: task_filter::Filter,
    /// The kinds of events to send. An empty list means all kinds.
    kinds: Vec<WatchKind>,
}

struct Watcher {
    api: CallerApi,
    filter: Filter,
    /// The position after the last event that was sent.
    place: EventId,
    /// True until the first event is sent.
    is_first: bool,
    _permit: Permit,
}

/// Streams the events that follow the event id `call.after`. `permit` is held until the stream ends.
pub(crate) async fn stream_events(
    api: CallerApi,
    call: WatchRequest,
    permit: Permit,
) -> Result<impl Stream<Item = Result<WatchEvent, Status>>, ApiError> {
    let place = match call.after.as_str() {
        "" => None,
        text => Some(text.parse::<EventId>().map_err(|_| {
            let problem = format!("{:?} is not the id of an event; omit it to begin now", truncate_for_message(text));
            status::invalid_field("after", problem)
        })?),
    };
    let tasks = task_filter::Filter::new(call.namespace, call.labels, "")?;
    let view = api.replica.view();
    let access = api.caller.authorize(&view, Call::Watch)?;
    tasks.check_access(&access, Call::Watch)?;
    let task = optional_task(call.task)?.map(|task| resolve_task(&view, &access, &task)).transpose()?;
    let mut kinds = Vec::new();
    for number in call.kinds {
        match WatchKind::try_from(number) {
            Ok(kind) if kind != WatchKind::Unspecified => kinds.push(kind),
            _ => {
                return Err(status::invalid_field("kinds", format!("{number} is not a kind of event")).into());
            }
        }
    }
    if let Some(place) = place {
        // Wait until this node has caught up to the requested event id. The wait needs a timeout, because the id may come from another
        // cluster. If the wait times out, the watcher gets a reset event.
        let _ = timeout(CATCH_UP_TIMEOUT, api.events.wait_until_applied(place)).await;
    }
    let watcher = Watcher {
        place: place.unwrap_or_else(|| api.events.newest_id()),
        api,
        filter: Filter { task, tasks, kinds },
        is_first: true,
        _permit: permit,
    };
    let batches = stream::unfold(Some(watcher), |watcher| async move {
        let mut watcher = watcher?;
        match watcher.next_events().await {
            Ok(events) => Some((events.into_iter().map(Ok).collect::<Vec<_>>(), Some(watcher))),
            Err(status) => Some((vec![Err(status)], None)),
        }
    });
    Ok(batches.flat_map(stream::iter))
}

impl Watcher {
    /// Waits for the next events and returns them. If the heartbeat interval passes first, returns an empty event.
    async fn next_events(&mut self) -> Result<Vec<WatchEvent>, Status> {
        if std::mem::take(&mut self.is_first) {
            // Begin with an empty event, so that the client has an id to resume from even if nothing happens for a long time.
            return Ok(vec![build_watch_event(self.place, None)]);
        }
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
                // No event in this batch matched the filter, but more events are ready, so read on without waiting.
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
        let access = self.api.caller.authorize(&view, Call::Watch)?;
        let seen = changes.iter().filter_map(|(place, change)| {
            let found = self.filter.event_for_change(&view, &access, *change)?;
            Some(build_watch_event(*place, Some(found)))
        });
        Ok(seen.collect())
    }
}

fn build_watch_event(place: EventId, event: Option<Event>) -> WatchEvent {
    WatchEvent { id: place.to_string(), event }
}

impl Filter {
    fn matches(&self, change: Change) -> bool {
        let kind = match change {
            Change::Task(_) => WatchKind::Task,
            Change::Run(_) => WatchKind::Run,
            Change::Missed { .. } => WatchKind::Missed,
        };
        (self.kinds.is_empty() || self.kinds.contains(&kind)) && self.task.is_none_or(|task| task == change.task())
    }

    /// Returns the event for a change, unless the caller did not ask for it or may not see it.
    fn event_for_change(&self, view: &impl View, access: &Access, change: Change) -> Option<Event> {
        if !self.matches(change) {
            return None;
        }
        let id = change.task();
        let known = state::task(view, id).or_stop().zip(state::read_task_status(view, id).or_stop());
        // The namespace and labels of a deleted task are unknown. Its events therefore go only to callers who may see all namespaces and do
        // not filter by namespace or labels.
        let is_open = access.rights.namespaces.is_any() && self.tasks.matches_all();
        let gone = |run: u64| is_open.then_some(Event::Gone(WatchGone { task: id.0, run }));
        let Some((task, status)) = known else {
            let run = match change {
                Change::Run(run) => run.number,
                Change::Task(_) | Change::Missed { .. } => 0,
            };
            return gone(run);
        };
        if !access.can_access_task(view, &status.namespace, id).or_stop() || !self.tasks.matches(&task) {
            return None;
        }
        match change {
            Change::Task(id) => Some(Event::Task(task_to_wire(view, access, id, &task, &status).or_stop())),
            Change::Run(run) => match find_run(view, access, run) {
                Ok(found) => Some(Event::Run(run_to_wire(view, access, &found))),
                Err(_) => Some(Event::Gone(WatchGone { task: id.0, run: run.number })),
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
