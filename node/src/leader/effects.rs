//! Acts on the effects of applied commands. It wakes the leader's other duties, and tells workers
//! to start or kill attempts.

use std::collections::BTreeMap;
use std::sync::Arc;

use sched_core::ids::{AttemptToken, RunId, SessionId};
use sched_core::limits::MISSED_THRESHOLD_MS;
use sched_core::run::{PARENT_CLASS, Run, RunState};
use sched_core::tables::View;
use sched_core::{LeaderHint, StorageFault};
use sched_proto::convert::worker::attempt_to_wire;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::LeaderTerm;
use super::workers::link::{Link, Orders};
use super::workers::starts::{AssignedAttempt, LastTask};
use crate::shared::StopOnFault;
use crate::state;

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
    let mut orders = BTreeMap::new();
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
                let Some(run) = assigned.read_run(view)? else { continue };
                if run.attempts_count == 1 {
                    record_lateness(term, &run);
                }

                let Some(orders) = orders_for(term, &mut orders, *session) else { continue };
                if !orders.link.takes_start_now() {
                    orders.link.postpone_start((*token, run.id));
                } else if let Some(start) =
                    assigned.build_start_message(term, view, &last_task, run)?
                {
                    orders.start(start);
                }
            }
            LeaderHint::Kill { run, token, session } => {
                if let Some(orders) = orders_for(term, &mut orders, *session) {
                    orders.kills.push(attempt_to_wire(*run, *token));
                }
            }
            LeaderHint::Recall { run, token, session } => {
                if let Some(orders) = orders_for(term, &mut orders, *session) {
                    orders.recalls.push(attempt_to_wire(*run, *token));
                }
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

    for orders in orders.into_values().flatten() {
        orders.send();
    }
    Ok(())
}

/// Returns the orders that are collected for a session. Returns `None` if its worker is not
/// connected. That worker gets its orders from the tables when it connects.
fn orders_for<'a>(
    term: &LeaderTerm,
    orders: &'a mut BTreeMap<SessionId, Option<Orders>>,
    session: SessionId,
) -> Option<&'a mut Orders> {
    let begin = || term.registry.session_link(session).map(Orders::new);
    orders.entry(session).or_insert_with(begin).as_mut()
}

/// Records in the metrics how late a run's first attempt starts.
fn record_lateness(term: &LeaderTerm, run: &Run) {
    let late_ms = term.clock.now().millis_since(run.occurrence_time());

    // A backfill run is due in the past on purpose, so it does not count as late.
    let is_backfill = late_ms > MISSED_THRESHOLD_MS && run.origin.is_backfill();

    let lateness_ms = if is_backfill { 0 } else { u64::try_from(late_ms).unwrap_or(0) };
    term.counters.lateness.observe(lateness_ms);
}

/// Resends all assigned runs to the connected workers. This is safe because a worker never starts
/// the same attempt twice.
fn resend_assigned_runs(term: &LeaderTerm) -> Result<(), StorageFault> {
    let view = term.replica.view();
    for (session, link) in term.registry.connected_sessions() {
        let knows_no_attempt = |_: RunId, _: AttemptToken| false;
        send_assigned_runs(&view, session, link, knows_no_attempt)?;
    }
    Ok(())
}

/// Makes a worker get a start for each run that is assigned to `session`, and a kill for each run
/// that is being stopped. Attempts for which `worker_knows` returns true get neither. This also
/// recalls all calls that were prefetched before their job changed.
pub(crate) fn send_assigned_runs(
    view: &impl View,
    session: SessionId,
    link: Arc<Link>,
    worker_knows: impl Fn(RunId, AttemptToken) -> bool,
) -> Result<(), StorageFault> {
    let mut orders = Orders::new(link);

    for id in state::runs_held_by(view, session)? {
        let Some(run) = state::read_run(view, id)? else {
            continue;
        };
        let Some((token, _)) = run.state.current_attempt_and_session() else {
            continue;
        };

        let status = state::read_task_status(view, id.task)?;
        if status.is_some_and(|status| run.must_be_recalled(&status)) {
            orders.recalls.push(attempt_to_wire(id, token));
        }
        if worker_knows(id, token) {
            continue;
        }

        if !token.is_offline() {
            orders.link.postpone_start((token, id));
        }
        if run.stopping.is_some() {
            orders.kills.push(attempt_to_wire(id, token));
        }
    }

    orders.send();
    Ok(())
}
