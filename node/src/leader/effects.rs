//! Acts on the effects of applied commands. It wakes the leader's other duties, and tells workers
//! to start or kill attempts.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use sched_core::ids::{AttemptToken, RunId, SessionId};
use sched_core::limits::MISSED_THRESHOLD_MS;
use sched_core::run::{PARENT_CLASS, RunState};
use sched_core::tables::View;
use sched_core::{LeaderHint, StorageFault};
use sched_proto::convert::worker::attempt_to_wire;
use sched_proto::worker::ToWorker;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::LeaderTerm;
use super::workers::link::Link;
use super::workers::starts::{AssignedAttempt, LastTask};
use crate::shared::StopOnFault;
use crate::state;

/// Maximum total size of the start requests in one message to a worker. It is far below the message
/// size limit of 16 MiB.
const MESSAGE_PART_BYTES_MAX: usize = 1024 * 1024;

/// Forwards effects until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>, mut effects: Receiver<Arc<[LeaderHint]>>) {
    loop {
        match effects.recv().await {
            Ok(batch) => forward_effects(&term, &batch).or_stop(),
            // This loop has fallen so far behind that effects were dropped. What they said is
            // unknown, so make the duties read the tables again, and repeat the messages to
            // workers.
            Err(RecvError::Lagged(missed)) => {
                tracing::debug!(
                    missed,
                    term = term.number,
                    "effects missed, rescanning all duties"
                );

                term.ticker.request_full_scan();
                term.drain.notify_one();
                term.expand.notify_one();
                term.sweep.notify_one();
                term.releaser.request_full_scan();
                term.notify.notify_one();
                resend_assigned_runs(&term).or_stop();
            }
            // The replica has stopped. Just wait, because all leader duties, including this loop,
            // will be stopped soon.
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

/// Acts on one batch of effects. It collects the requests for each worker, and sends them together.
fn forward_effects(term: &LeaderTerm, batch: &[LeaderHint]) -> Result<(), StorageFault> {
    let mut messages: BTreeMap<SessionId, ToWorker> = BTreeMap::new();
    let mut view = None;
    let last_task = LastTask::default();

    for effect in batch {
        match effect {
            LeaderHint::Due { priority, at } => term.ticker.notify_due(*priority, *at),
            LeaderHint::WakeTicker => term.ticker.request_full_scan(),
            LeaderHint::WakeDrain => term.drain.notify_one(),
            LeaderHint::WakeSweeper => term.sweep.notify_one(),
            LeaderHint::WakeReleaser { task, at } => term.releaser.request_scan(*task, *at),
            LeaderHint::RunReady(place) if place.class == PARENT_CLASS => term.expand.notify_one(),
            // The dispatcher receives this effect by itself. But any run may have become ready,
            // including the parent runs that the expander handles.
            LeaderHint::WakeDispatcher => term.expand.notify_one(),
            LeaderHint::StartAttempt { run, token, session, .. } => {
                term.counters.assigned.add(1);
                let view = view.get_or_insert_with(|| term.replica.shared_view());
                let assigned = AssignedAttempt { run: *run, token: *token, session: *session };
                if let Some(start) = assigned.build_start_message(term, view, &last_task)? {
                    if start.attempt_number == 1 {
                        record_lateness(term, &*view, *run, start.scheduled_at_ms)?;
                    }
                    messages.entry(*session).or_default().runs.push(start);
                }
            }
            LeaderHint::Kill { run, token, session } => {
                messages.entry(*session).or_default().kills.push(attempt_to_wire(*run, *token));
            }
            LeaderHint::Recall { run, token, session } => {
                messages.entry(*session).or_default().recalls.push(attempt_to_wire(*run, *token));
            }
            LeaderHint::RunClosed { state, .. } => match state {
                RunState::Finished => term.counters.finished.add(1),
                RunState::Failed => term.counters.failed.add(1),
                // Cancelled runs have no counter.
                _ => {}
            },
            LeaderHint::LineAdvanced(line) => {
                term.advanced_lines.lock().insert(*line);
            }
            LeaderHint::SessionEnded { session } => {
                term.registry.remove(*session, "the session was closed")
            }
            LeaderHint::WakeNotifier => term.notify.notify_one(),
            LeaderHint::LocalTaskChanged
            | LeaderHint::AccessChanged
            | LeaderHint::WorkerDrained { .. } => term.local_tasks.notify_one(),
            // Handled by watchers, `dispatcher`, `events`, `monitor_pings` and `traces`.
            LeaderHint::RunReady(_)
            | LeaderHint::AttemptEnded { .. }
            | LeaderHint::RunChanged { .. }
            | LeaderHint::TaskChanged { .. }
            | LeaderHint::Ping { .. }
            | LeaderHint::OccurrencesMissed { .. }
            | LeaderHint::Applied { .. } => {}
        }
    }

    for (session, message) in messages {
        if let Some(link) = term.registry.session_link(session) {
            send_in_parts(&link, message);
        }
    }
    Ok(())
}

/// Records in the metrics how late a run's first attempt starts.
fn record_lateness(
    term: &LeaderTerm,
    view: &impl View,
    id: RunId,
    scheduled_at_ms: i64,
) -> Result<(), StorageFault> {
    let late_ms = term.clock.now().as_millis() - scheduled_at_ms;

    // A backfill run is due in the past on purpose, so it does not count as late. Checking
    // `late_ms` first avoids reading the run's record in most cases.
    let is_backfill = late_ms > MISSED_THRESHOLD_MS
        && state::read_run(view, id)?.is_some_and(|run| run.origin.is_backfill());

    let lateness_ms = if is_backfill { 0 } else { u64::try_from(late_ms).unwrap_or(0) };
    term.counters.lateness.observe(lateness_ms);
    Ok(())
}

/// Sends starts, kills and recalls to a worker. They are split into several messages if needed, so
/// that each message stays far below the size limit.
pub(crate) fn send_in_parts(link: &Link, message: ToWorker) {
    let ToWorker { runs, kills, recalls, .. } = message;
    let mut part = ToWorker::default();
    let mut bytes = 0;

    for run in runs {
        let size = run.encoded_len();
        if bytes > 0 && bytes + size > MESSAGE_PART_BYTES_MAX {
            link.send(std::mem::take(&mut part));
            bytes = 0;
        }
        bytes += size;
        part.runs.push(run);
    }

    // Send the kill requests last, because a worker ignores a request to kill an attempt that it
    // has not received yet.
    part.kills = kills;
    part.recalls = recalls;
    if part != ToWorker::default() {
        link.send(part);
    }
}

/// Resends all assigned runs to the connected workers. This is safe because a worker never starts
/// the same attempt twice.
fn resend_assigned_runs(term: &LeaderTerm) -> Result<(), StorageFault> {
    let view = term.replica.view();
    for (session, link) in term.registry.connected_sessions() {
        let knows_no_attempt = |_: RunId, _: AttemptToken| false;
        let message = assigned_runs_message(term, &view, session, knows_no_attempt)?;
        send_in_parts(&link, message);
    }
    Ok(())
}

/// Builds a message with a start request for each run assigned to `session`, and a kill request for
/// each run that is being stopped. Attempts for which `worker_knows` returns true get neither. The
/// message also recalls all calls that were prefetched before their job changed.
pub(crate) fn assigned_runs_message(
    term: &LeaderTerm,
    view: &impl View,
    session: SessionId,
    worker_knows: impl Fn(RunId, AttemptToken) -> bool,
) -> Result<ToWorker, StorageFault> {
    let mut message = ToWorker::default();
    let last_task = LastTask::default();

    for id in state::runs_held_by(view, session)? {
        let Some(run) = state::read_run(view, id)? else {
            continue;
        };
        let Some((token, _)) = run.state.current_attempt_and_session() else {
            continue;
        };

        let status = state::read_task_status(view, id.task)?;
        if status.is_some_and(|status| run.must_be_recalled(&status)) {
            message.recalls.push(attempt_to_wire(id, token));
        }
        if worker_knows(id, token) {
            continue;
        }

        let assigned = AssignedAttempt { run: id, token, session };
        if let Some(start) = assigned.build_start_message(term, view, &last_task)? {
            message.runs.push(start);
        }
        if run.stopping.is_some() {
            message.kills.push(attempt_to_wire(id, token));
        }
    }

    Ok(message)
}
