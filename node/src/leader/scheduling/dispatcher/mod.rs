//! The dispatcher records workers' reports, and assigns ready runs to free slots.
//!
//! A *report* is a worker's message about an attempt: it has ended, the worker refuses it, or the
//! worker asks for permission to start it. A run is *ready* if it waits only for a worker.
//!
//! A *batch* does both jobs in one log entry: it records the reports, then assigns new runs to the
//! freed slots. While one batch is *in flight* (proposed, but not yet applied), the next batch
//! fills up. So many runs share one entry under load, but on an idle cluster a run does not have to
//! wait. If batches follow each other closely, one that nothing waits for is *deferred*: it is held
//! back to share a later log entry.
//!
//! Each round of [`run`] has four steps:
//!
//! 1. Wait for a report, an effect, a freed slot or the end of a batch.
//! 2. Update the slots and the index of ready runs ([`ready`]) from the effects of applied
//!    commands. They tell which runs have become ready, and which attempts have begun and ended.
//! 3. Take back what the finished batches could not record or assign.
//! 4. Plan and propose the next batch, unless too many are in flight ([`InFlightBatchLimiter`]).

mod ready;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use ready::{PlannedAssignment, ReadyList};
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::limits::{ENTRY_BYTES_MAX, RESULT_BYTES_MAX};
use sched_core::tables::View;
use sched_core::{LeaderHint, StorageFault};
use sched_raft::ProposeError;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::leader::workers::registry::Slots;
use crate::leader::workers::reports::{self, Report, ReportKind};
use crate::leader::{BATCH_INTERVAL, LeaderTerm, RETRY_DELAY};
use crate::shared::shares::QuotaKey;
use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;

/// Maximum number of worker reports per batch. A batch fills only a small part of a log entry, so
/// several batches can share one disk sync and no batch waits long.
const REPORTS_PER_BATCH_MAX: usize = 256;

/// Maximum number of batches that are proposed but not yet applied. While any batch is in flight, a
/// further batch starts only if at least half of [`REPORTS_PER_BATCH_MAX`] reports are waiting.
const BATCHES_IN_FLIGHT_MAX: usize = 4;

/// Maximum number of batches that may be held back so that they can share a log entry with later
/// commands. They do not count towards [`BATCHES_IN_FLIGHT_MAX`].
const DEFERRED_BATCHES_MAX: usize = 256;

/// If two batches start within this time of each other, workers' results count as frequent. The
/// dispatcher may delay results only while they are frequent. The delay lets several results share
/// a log entry.
const FREQUENT_RESULTS_INTERVAL: Duration = Duration::from_millis(250);

/// Interval between full scans of the ready list. Normally, effects from `apply` announce every
/// ready run. The scan is a safety net in case an effect is missing.
const FULL_SEARCH_INTERVAL: Duration = Duration::from_secs(10);

type EffectReceiver = Receiver<Arc<[LeaderHint]>>;

/// Records reports and assigns runs until the term ends.
pub(crate) async fn run(
    term: Arc<LeaderTerm>,
    mut effects: EffectReceiver,
    mut queue: mpsc::Receiver<Report>,
) {
    let mut list = ReadyList::default();
    let mut reports = Vec::new();
    let mut in_flight = FuturesUnordered::new();
    let mut full_scans = interval(FULL_SEARCH_INTERVAL);
    full_scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut limiter = InFlightBatchLimiter::default();

    loop {
        let mut received_effects = None;
        let mut first_finished = None;
        let reports_wanted = REPORTS_PER_BATCH_MAX.saturating_sub(reports.len());
        let no_reports = 0;
        let has_work_left = limiter.may_begin_batch(no_reports) && list.needs_another_batch();
        tokio::select! {
            received = effects.recv() => match received {
                Ok(hints) => received_effects = Some(Ok(hints)),
                Err(RecvError::Lagged(missed)) => {
                    received_effects = Some(Err(TryRecvError::Lagged(missed)));
                }
                // The replica has stopped. Just wait, because all leader duties, including this
                // loop, will be stopped soon.
                Err(RecvError::Closed) => std::future::pending::<()>().await,
            },
            // This call never sees a closed queue, because the `LeaderTerm` holds the sender until
            // this duty is stopped.
            _ = queue.recv_many(&mut reports, reports_wanted), if reports_wanted > 0 => {}
            Some(batch) = in_flight.next() => first_finished = Some(batch),
            () = term.registry.slots_changed.notified() => {}
            _ = full_scans.tick() => list.start_full_scan(),
            // Yield before the next batch, so that other async tasks on this thread can run.
            () = tokio::task::yield_now(), if has_work_left => {}
        }

        // Collect all completed batches now. Otherwise they would still count as in flight, which
        // would delay the next batch.
        let also_finished = std::iter::from_fn(|| in_flight.next().now_or_never().flatten());
        let finished: Vec<DispatchBatch> =
            first_finished.into_iter().chain(also_finished).collect();

        // Release the slot reservations only after applying the effects, so that each newly
        // assigned attempt already occupies its slot.
        let mut slots = term.registry.slots();
        apply_effects(&term, &mut slots, &mut list, received_effects, &mut effects);
        slots.end_reservations();

        for batch in finished {
            *limiter.in_flight_count_mut(&batch) -= 1;
            requeue_leftovers(batch, &mut slots, &mut list, &mut reports);
        }

        if limiter.may_begin_batch(reports.len()) {
            let mut batch = plan_dispatch_batch(&term, &mut slots, &mut list, &mut reports);
            if !batch.reports.is_empty() || !batch.planned.is_empty() {
                let is_frequent = limiter.record_batch_and_check_if_frequent();
                batch.is_deferred = is_frequent
                    && !holds_up_free_slot(&list, &batch)
                    && !has_waiters_for_batch(&term, &batch).or_stop();

                *limiter.in_flight_count_mut(&batch) += 1;
                in_flight.push(propose_dispatch_batch(&term, batch));
            }
        }

        slots.set_backlog(list.has_changes());
    }
}

/// Takes back what a finished batch has left: the runs that were not assigned, and the reports that
/// must be proposed again.
fn requeue_leftovers(
    batch: DispatchBatch,
    slots: &mut Slots<'_>,
    list: &mut ReadyList,
    reports: &mut Vec<Report>,
) {
    if !batch.is_deferred {
        slots.assigning().clear();
    }

    for planned in batch.planned {
        slots.release_planned(planned.item.session, planned.item.run);
        list.requeue(&planned);
    }
    reports.extend(batch.reports);
}

/// Counts the dispatch batches in flight, and decides whether another batch may start.
#[derive(Default)]
struct InFlightBatchLimiter {
    /// Number of batches in flight that were proposed without a delay.
    proposed: usize,
    /// Number of batches in flight that were held back to share a log entry.
    deferred: usize,
    /// Start time of the previous batch.
    last: Option<Instant>,
}

impl InFlightBatchLimiter {
    /// Whether a batch may start now, if this many `reports` are waiting.
    fn may_begin_batch(&self, reports: usize) -> bool {
        let is_worth_it = self.proposed == 0
            || (self.proposed < BATCHES_IN_FLIGHT_MAX && reports >= REPORTS_PER_BATCH_MAX / 2);
        is_worth_it && self.deferred < DEFERRED_BATCHES_MAX
    }

    fn in_flight_count_mut(&mut self, batch: &DispatchBatch) -> &mut usize {
        if batch.is_deferred { &mut self.deferred } else { &mut self.proposed }
    }

    /// Records that a batch starts now. Returns whether the previous batch started less than
    /// `FREQUENT_RESULTS_INTERVAL` ago.
    fn record_batch_and_check_if_frequent(&mut self) -> bool {
        let previous = self.last.replace(Instant::now());
        previous.is_some_and(|previous| previous.elapsed() < FREQUENT_RESULTS_INTERVAL)
    }
}

/// Whether delaying this batch would hold up a run, a worker, a watcher on this node, or a
/// downstream task.
fn has_waiters_for_batch(
    shared: &SharedNodeState,
    batch: &DispatchBatch,
) -> Result<bool, StorageFault> {
    if !batch.planned.is_empty() {
        return Ok(true);
    }

    let view = shared.replica.shared_view();
    for report in &batch.reports {
        if report.kind != ReportKind::Ended
            || shared.watchers.is_watched(report.run)
            || blocks_other_runs(&view, report)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether delaying this batch could leave a slot idle that a run waits for. The slot of a reported
/// attempt may be taken by a prefetched one, whose result the worker holds back meanwhile.
fn holds_up_free_slot(list: &ReadyList, batch: &DispatchBatch) -> bool {
    let holds_back_results = |report: &Report| report.link.awaits_reports.load(Ordering::Relaxed);
    list.awaits_free_slot() && batch.reports.iter().any(holds_back_results)
}

/// Whether a deferred report may wait for the replica's batching delay, instead of only
/// [`BATCH_INTERVAL`]. It may not if the attempt has not succeeded, because a next try could be
/// waiting, or if the worker holds back further results until this one is acknowledged.
fn can_wait_long(report: &Report) -> bool {
    let Command::Complete { result, .. } = &report.item.command else { return false };
    result.verdict.is_success() && !report.link.awaits_reports.load(Ordering::Relaxed)
}

/// Whether another run may be waiting for the end of the reported run.
fn blocks_other_runs(view: &impl View, report: &Report) -> Result<bool, StorageFault> {
    let Some(task) = state::read_task_status(view, report.run.task)? else { return Ok(false) };

    // If the run is a call with a key, the next call with that key may be waiting for it. If it is
    // a subtask, its parent is. The same holds for a call whose group key has a limit.
    let call = if task.job.is_some() { state::read_run(view, report.run)? } else { None };
    let is_awaited = call.is_some_and(|call| {
        let may_hold_back_key = !call.group_key().is_empty() && task.may_limit_group_keys();
        call.call_key().is_some() || call.subtask.is_some() || may_hold_back_key
    });

    let has_downstream_tasks = task.dependents > 0 || task.is_needed;
    let may_hold_back_runs = !task.deferred.is_empty() || task.policy.run.group.is_some();
    Ok(is_awaited || has_downstream_tasks || may_hold_back_runs)
}

/// Updates the slots and the ready list with all pending effects. `first` holds effects that the
/// caller has already taken from the channel.
fn apply_effects(
    shared: &SharedNodeState,
    slots: &mut Slots<'_>,
    list: &mut ReadyList,
    mut first: Option<Result<Arc<[LeaderHint]>, TryRecvError>>,
    effects: &mut EffectReceiver,
) {
    loop {
        let received = first.take().unwrap_or_else(|| effects.try_recv());
        match received {
            Ok(hints) => {
                for (index, effect) in hints.iter().enumerate() {
                    if !is_assigned_at_once(effect, &hints[index..]) {
                        apply_effect(slots, list, effect);
                    }
                }

                if hints.contains(&LeaderHint::AccessChanged) {
                    slots.load_limits(&shared.replica.view()).or_stop();
                }
            }
            // Some effects were missed, so rebuild the slots and the ready list from the tables.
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

/// Whether the effect announces a ready run that one of the next few effects reports as assigned.
/// Searching the ready list for that run would only delay its start.
fn is_assigned_at_once(effect: &LeaderHint, following: &[LeaderHint]) -> bool {
    const LOOKAHEAD: usize = 8;

    let LeaderHint::RunReady(place) = effect else { return false };
    following
        .iter()
        .take(LOOKAHEAD)
        .any(|next| matches!(next, LeaderHint::StartAttempt { run, .. } if *run == place.run))
}

fn apply_effect(slots: &mut Slots<'_>, list: &mut ReadyList, effect: &LeaderHint) {
    match effect {
        LeaderHint::RunReady(place) => list.add(*place),
        LeaderHint::WakeDispatcher => list.start_full_scan(),
        LeaderHint::StartAttempt { run, token, session, namespace } => {
            slots.hold_attempt(*session, *run, *token, QuotaKey(*namespace));
            list.mark_assigned(*run);
        }
        LeaderHint::AttemptEnded { run, token, session } => {
            slots.release(*session, *run, Some(*token))
        }
        LeaderHint::WorkerDrained { worker, drained } => slots.set_drained(worker, *drained),
        _ => {}
    }
}

/// A batch of reports and assignments that are proposed together. Once the batch has been proposed,
/// it holds only the reports that must be retried and the assignments that failed.
struct DispatchBatch {
    reports: Vec<Report>,
    planned: Vec<PlannedAssignment>,
    /// Whether the proposal is delayed, to share a log entry with other commands.
    is_deferred: bool,
}

/// Takes the next reports out of `waiting`, and plans assignments for the free slots.
fn plan_dispatch_batch(
    shared: &SharedNodeState,
    slots: &mut Slots<'_>,
    list: &mut ReadyList,
    waiting: &mut Vec<Report>,
) -> DispatchBatch {
    let reports = take_reports(waiting);

    // Free the slots of the ended attempts now, so that this batch can reuse them. Reuse is safe,
    // because the slots are already free on the worker, and the batch's reports are applied before
    // its assignments.
    for report in reports.iter().filter(|report| report.kind.ends_attempt()) {
        slots.release(report.session, report.run, Some(report.token));
    }
    list.mark_parts_for_freed_slots(slots);

    let mut planned = Vec::new();
    if list.has_changes() {
        let view = shared.replica.shared_view();
        if state::read_counters_and_flags(&view).or_stop().shutdown.is_some() {
            // Forget the ready runs during a shutdown. Starting the scheduler triggers a full scan,
            // which finds them again.
            *list = ReadyList::default();
        }

        planned = list.plan_assignments(&view, slots).or_stop();
        slots.assigning().extend(planned.iter().map(|planned| planned.item.run));
    }

    DispatchBatch { reports, planned, is_deferred: false }
}

/// Takes the reports for one batch out of `waiting`. It takes only about one log entry of large
/// results, because the batch's assignments wait for them. Small results overtake the rest.
fn take_reports(waiting: &mut Vec<Report>) -> Vec<Report> {
    let mut bytes_left = ENTRY_BYTES_MAX;
    let fits = |report: &mut Report| match &report.item.command {
        Command::Complete { result, .. } if result.result.len() > RESULT_BYTES_MAX => {
            let has_space = bytes_left > 0;
            bytes_left = bytes_left.saturating_sub(result.result.len());
            has_space
        }
        _ => true,
    };

    waiting.extract_if(.., fits).take(REPORTS_PER_BATCH_MAX).collect()
}

/// Proposes a batch, and replies to the workers whose reports it contains. Returns the reports that
/// must be proposed again, and the runs that were not assigned.
async fn propose_dispatch_batch(
    term: &LeaderTerm,
    DispatchBatch { reports, planned, is_deferred }: DispatchBatch,
) -> DispatchBatch {
    let mut items: Vec<CommandWithOrigin> =
        reports.iter().map(|report| report.item.clone()).collect();
    if !planned.is_empty() {
        let assignments = planned.iter().map(|planned| planned.item).collect();
        items.push(CommandWithOrigin::from_leader(Command::Assign { items: assignments }));
    }

    let mut results = if is_deferred {
        let delay = if reports.iter().all(can_wait_long) {
            term.replica.batching_delay()
        } else {
            BATCH_INTERVAL
        };
        term.replica.propose_within_delay(delay, items).await
    } else {
        term.replica.propose_internal(items).await
    };

    // The result of `Assign`, if any, follows the results of the reports.
    let report_count = reports.len().min(results.len());
    let assign_result = results.split_off(report_count).pop();
    let retries = reports::answer_all(term, &term.reports, reports, results);
    let planned_count = planned.len();
    let unassigned = unassigned_items(term, planned, assign_result).await;

    // Pause before retrying, to avoid a busy loop if every try is rejected. That happens, for
    // example, if a worker's token has expired. Runs that are blocked by their group's limit need
    // no pause, because they are not retried.
    let is_ready = |planned: &PlannedAssignment| {
        let run = state::read_run(&term.replica.shared_view(), planned.item.run).or_stop();
        run.is_some_and(|run| run.state.is_ready())
    };
    let has_assigned_nothing = unassigned.len() == planned_count;
    if !retries.is_empty() || (has_assigned_nothing && unassigned.iter().any(is_ready)) {
        sleep(RETRY_DELAY).await;
    }

    DispatchBatch { reports: retries, planned: unassigned, is_deferred }
}

/// Returns the items of an `Assign` that were rejected, or whose outcome is unknown. Successful
/// assignments are handled separately, through the effects that `apply` emits.
pub(crate) async fn unassigned_items<T>(
    term: &LeaderTerm,
    mut items: Vec<T>,
    result: Option<Result<Reply, ProposeError>>,
) -> Vec<T> {
    match result {
        Some(Ok(Reply::Assigned(tokens))) => {
            // The reply has an entry for each item, which holds a token if the run was assigned.
            let mut tokens = tokens.into_iter();
            items.retain(|_| tokens.next().flatten().is_none());
            term.counters.refused.add(items.len() as u64);
        }
        Some(Err(ProposeError::Unknown { reason })) => {
            tracing::warn!(reason, term = term.number, "outcome of assignment unknown");
            // Keep the slots reserved until the tables are up to date and show whether the runs
            // were assigned.
            while let Err(error) = term.replica.read_barrier().await {
                tracing::info!(%error, term = term.number, "read barrier failed, retrying");
                sleep(RETRY_DELAY).await;
            }
        }
        Some(Err(error)) => tracing::info!(%error, term = term.number, "runs not assigned"),
        Some(Ok(_)) | None => {}
    }
    items
}
