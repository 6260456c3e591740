//! The dispatcher records the reports of workers, and assigns ready runs to free slots.
//!
//! A round does both in one log entry: the results, then the next runs for their slots. While a round is in flight, the next one fills up.
//! So a backlog costs one entry for many runs, and a single run waits for nothing. While results are frequent, those that nothing waits for
//! are delayed to share the next log entry.
//!
//! Effects tell the dispatcher which runs have become ready, and which attempts have begun and ended. So it reads only the parts of the
//! ready list in which something has changed ([`ready`]).

mod ready;

use crate::leader::workers::registry::Slots;
use crate::leader::workers::reports::{self, Report, ReportKind};
use crate::leader::{BATCH_INTERVAL, LeaderTerm, RETRY_DELAY};
use crate::shared::shares::QuotaKey;
use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use ready::{PlannedAssignment, ReadyList};
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::tables::View;
use sched_core::{LeaderHint, StorageFault};
use sched_raft::ProposeError;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

/// Reports per round. This is a small part of a log entry, so that several rounds share one sync and none waits long.
const REPORTS_PER_BATCH_MAX: usize = 256;
/// Maximum number of rounds in flight. While one is in flight, another begins only with at least half of [`REPORTS_PER_BATCH_MAX`] reports.
const BATCHES_IN_FLIGHT_MAX: usize = 4;
/// Maximum number of rounds that are delayed to share a later log entry. They do not count towards [`BATCHES_IN_FLIGHT_MAX`].
const DEFERRED_BATCHES_MAX: usize = 256;
/// Results count as frequent if the one before was less than this ago.
const FREQUENT_RESULTS_INTERVAL: Duration = Duration::from_millis(100);
/// Interval at which the whole ready list is searched. Effects make that unnecessary; it limits the harm of a missing one.
const FULL_SEARCH_INTERVAL: Duration = Duration::from_secs(10);

type EffectReceiver = Receiver<Arc<[LeaderHint]>>;

/// Records reports and assigns runs until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>, mut effects: EffectReceiver, mut queue: mpsc::Receiver<Report>) {
    let (mut list, mut reports) = (ReadyList::default(), Vec::new());
    let mut in_flight = FuturesUnordered::new();
    let mut searches = interval(FULL_SEARCH_INTERVAL);
    searches.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut pace = InFlightBatchLimiter::default();
    loop {
        let (mut received, mut ended) = (None, None);
        let room = REPORTS_PER_BATCH_MAX.saturating_sub(reports.len());
        tokio::select! {
            batch = effects.recv() => received = Some(match batch {
                Ok(batch) => Ok(batch),
                Err(RecvError::Lagged(missed)) => Err(TryRecvError::Lagged(missed)),
                // The replica has stopped, and this duty will be stopped soon.
                Err(RecvError::Closed) => std::future::pending().await,
            }),
            // The term holds the sender, so the queue stays open until this duty is stopped.
            _ = queue.recv_many(&mut reports, room), if room > 0 => {}
            Some(round) = in_flight.next() => ended = Some(round),
            () = term.registry.slots_changed.notified() => {}
            _ = searches.tick() => list.start_full_scan(),
            // Other tasks share this thread.
            () = tokio::task::yield_now(), if pace.may_begin_batch(0) && list.needs_another_batch() => {}
        }
        // A round that has just ended must not hold back the next one.
        let finished = std::iter::from_fn(|| in_flight.next().now_or_never().flatten());
        let ended: Vec<DispatchBatch> = ended.into_iter().chain(finished).collect();
        let mut slots = term.registry.slots();
        apply_effects(&term, &mut slots, &mut list, received, &mut effects);
        // End reservations only after applying the effects, so that each assigned attempt already holds its slot.
        slots.end_reservations();
        for round in ended {
            *pace.in_flight_count_mut(&round) -= 1;
            for planned in round.planned {
                slots.release(planned.item.session, planned.item.run, None);
                list.requeue(&planned);
            }
            reports.extend(round.reports);
        }
        if pace.may_begin_batch(reports.len()) {
            let mut round = plan_dispatch_batch(&term, &mut slots, &mut list, &mut reports);
            if !round.reports.is_empty() || !round.planned.is_empty() {
                round.rides =
                    pace.record_batch_and_check_if_frequent() && !has_waiters_for_batch(&term, &round).or_stop();
                *pace.in_flight_count_mut(&round) += 1;
                in_flight.push(propose_dispatch_batch(&term, round));
            }
        }
        slots.set_backlog(list.has_changes());
    }
}

/// The rounds in flight.
#[derive(Default)]
struct InFlightBatchLimiter {
    proposed: usize,
    riding: usize,
    /// Start of the last round.
    last: Option<Instant>,
}

impl InFlightBatchLimiter {
    fn may_begin_batch(&self, reports: usize) -> bool {
        let is_worth_it =
            self.proposed == 0 || (self.proposed < BATCHES_IN_FLIGHT_MAX && reports >= REPORTS_PER_BATCH_MAX / 2);
        is_worth_it && self.riding < DEFERRED_BATCHES_MAX
    }

    fn in_flight_count_mut(&mut self, round: &DispatchBatch) -> &mut usize {
        if round.rides { &mut self.riding } else { &mut self.proposed }
    }

    /// Notes a round, and returns whether the one before was recent.
    fn record_batch_and_check_if_frequent(&mut self) -> bool {
        self.last.replace(Instant::now()).is_some_and(|last| last.elapsed() < FREQUENT_RESULTS_INTERVAL)
    }
}

/// Whether anything waits for a round: a run, a worker, a watcher on this node, or a dependent task.
fn has_waiters_for_batch(shared: &SharedNodeState, round: &DispatchBatch) -> Result<bool, StorageFault> {
    if !round.planned.is_empty() {
        return Ok(true);
    }
    let view = shared.replica.shared_view();
    for report in &round.reports {
        let task = report.run.task;
        if report.kind != ReportKind::Ended || shared.watchers.is_watched(task) || blocks_other_runs(&view, report)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn blocks_other_runs(view: &impl View, report: &Report) -> Result<bool, StorageFault> {
    let status = state::read_task_status(view, report.run.task)?;
    Ok(status.is_some_and(|task| {
        task.dependents > 0 || task.is_needed || !task.deferred.is_empty() || task.policy.run.group.is_some()
    }))
}

/// Brings slots and ready list up to date with all effects so far. `first` was received already.
fn apply_effects(
    shared: &SharedNodeState,
    slots: &mut Slots<'_>,
    list: &mut ReadyList,
    mut first: Option<Result<Arc<[LeaderHint]>, TryRecvError>>,
    effects: &mut EffectReceiver,
) {
    loop {
        match first.take().unwrap_or_else(|| effects.try_recv()) {
            Ok(batch) => {
                batch.iter().for_each(|effect| apply_effect(slots, list, effect));
                if batch.contains(&LeaderHint::AccessChanged) {
                    slots.load_limits(&shared.replica.view()).or_stop();
                }
            }
            Err(TryRecvError::Lagged(_)) => {
                slots.reload(&shared.replica.view()).or_stop();
                slots.load_limits(&shared.replica.view()).or_stop();
                *list = ReadyList::default();
                list.start_full_scan();
            }
            Err(TryRecvError::Empty | TryRecvError::Closed) => return,
        }
    }
}

fn apply_effect(slots: &mut Slots<'_>, list: &mut ReadyList, effect: &LeaderHint) {
    match effect {
        LeaderHint::RunReady(place) => list.add(*place),
        LeaderHint::WakeDispatcher => list.start_full_scan(),
        LeaderHint::StartAttempt { run, token, session, namespace } => {
            slots.hold_attempt(*session, *run, *token, QuotaKey(*namespace));
            list.mark_assigned(*run);
        }
        LeaderHint::AttemptEnded { run, token, session } => slots.release(*session, *run, Some(*token)),
        LeaderHint::WorkerDrained { worker, drained } => slots.set_drained(worker, *drained),
        _ => {}
    }
}

/// The contents of one proposal, or what is left of them after it.
struct DispatchBatch {
    reports: Vec<Report>,
    planned: Vec<PlannedAssignment>,
    /// Whether the proposal is delayed, to share a log entry with other commands.
    rides: bool,
}

fn plan_dispatch_batch(
    shared: &SharedNodeState,
    slots: &mut Slots<'_>,
    list: &mut ReadyList,
    waiting: &mut Vec<Report>,
) -> DispatchBatch {
    let reports: Vec<Report> = waiting.drain(..waiting.len().min(REPORTS_PER_BATCH_MAX)).collect();
    // The worker has freed these slots already, and the reports precede the assignments in the entry.
    for report in reports.iter().filter(|report| report.kind.ends_attempt()) {
        slots.release(report.session, report.run, Some(report.token));
    }
    list.mark_parts_for_freed_slots(slots);
    let mut planned = Vec::new();
    if list.has_changes() {
        let view = shared.replica.shared_view();
        if state::read_counters_and_flags(&view).or_stop().shutdown.is_some() {
            // Forget the ready runs during a shutdown. Starting the scheduler triggers a full scan, which finds them again.
            *list = ReadyList::default();
        }
        planned = list.plan_assignments(&view, slots).or_stop();
    }
    DispatchBatch { reports, planned, rides: false }
}

/// Proposes a round, and answers its reports. Returns the reports to repeat, and the runs that were not assigned.
async fn propose_dispatch_batch(
    term: &LeaderTerm,
    DispatchBatch { reports, planned, rides }: DispatchBatch,
) -> DispatchBatch {
    let mut items: Vec<CommandWithOrigin> = reports.iter().map(|report| report.item.clone()).collect();
    if !planned.is_empty() {
        let assignments = planned.iter().map(|planned| planned.item).collect();
        items.push(CommandWithOrigin::from_leader(Command::Assign { items: assignments }));
    }
    let mut results = if rides {
        term.replica.propose_within_delay(BATCH_INTERVAL, items).await
    } else {
        term.replica.propose_internal(items).await
    };
    let assigned = results.split_off(reports.len().min(results.len())).pop();
    let reports = reports::answer_all(term, &term.reports, reports, results);
    let count = planned.len();
    let planned = unassigned_items(term, planned, assigned).await;
    // Pause before a retry, so that this does not spin, for example on a worker whose token has just expired. Runs that their group has
    // blocked are not retried, and need no pause.
    let is_ready = |planned: &PlannedAssignment| {
        let run = state::read_run(&term.replica.shared_view(), planned.item.run).or_stop();
        run.is_some_and(|run| run.state.is_ready())
    };
    if !reports.is_empty() || (planned.len() == count && planned.iter().any(is_ready)) {
        sleep(RETRY_DELAY).await;
    }
    DispatchBatch { reports, planned, rides }
}

/// Returns the items of an `Assign` that were rejected, or whose outcome is unknown. Successful assignments arrive as effects.
pub(crate) async fn unassigned_items<T>(
    term: &LeaderTerm,
    mut items: Vec<T>,
    result: Option<Result<Reply, ProposeError>>,
) -> Vec<T> {
    match result {
        Some(Ok(Reply::Assigned(tokens))) => {
            let mut tokens = tokens.into_iter();
            items.retain(|_| tokens.next().flatten().is_none());
            term.counters.refused.add(items.len() as u64);
        }
        Some(Err(ProposeError::Unknown { reason })) => {
            tracing::warn!(reason, term = term.number, "outcome of assignment unknown");
            // The slots stay reserved until the tables are up to date.
            while let Err(e) = term.replica.read_barrier().await {
                tracing::info!(error = %e, term = term.number, "read barrier failed, retrying");
                sleep(RETRY_DELAY).await;
            }
        }
        Some(Err(e)) => tracing::info!(error = %e, term = term.number, "runs not assigned"),
        Some(Ok(_)) | None => {}
    }
    items
}
