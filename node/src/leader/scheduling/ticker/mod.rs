//! The ticker *fires* due tasks, which creates their runs.
//!
//! The *waiting queue* is a table with an entry for each task that waits for its next run time, and
//! for each run that waits for the end of a delay. It has one partition per priority, ordered by
//! due time. For each partition the ticker remembers a *head*, a time before which no entry is due.
//! Reads begin at the head, to skip deleted entries that the database has not compacted yet. The
//! ticker does not poll: if a new entry sorts before its head, an effect moves the head back
//! ([`TickerWaker`]).
//!
//! Each round of [`run`] has four steps:
//!
//! 1. Sleep until a head is due.
//! 2. Plan a *batch* of bounded size from the due entries, highest priority first ([`Planner`]).
//! 3. Propose the batch. New runs that fit into free worker slots are assigned in the same log
//!    entry.
//! 4. Move the heads forward, but only if the whole batch was applied. Otherwise the next round
//!    reads the remaining entries again.
//!
//! If more is due than one batch holds, there is a *backlog*, which the tables record as a *burst*.
//! Two kinds of batch keep a backlog from holding up other work ([`Selection`]): one takes only
//! entries with a higher priority, and one gives the other namespaces their [`turns`].

mod turns;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use sched_core::command::{AssignItem, Command, CommandWithOrigin, FireItem, Reply};
use sched_core::history::ledger::MissedRange;
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_core::limits::{ITEMS_PER_COMMAND_MAX, MISSED_THRESHOLD_MS};
use sched_core::plan::{
    WorkerRequirements, decision_time, decision_time_without_grace, missed_during_pause, next_run,
    plan_fire, plan_single_occurrence, retry_search_later, run_time_on_resume,
};
use sched_core::schedule::{Calendars, DECISION_STEPS_MAX, Occurrences, Recurrence};
use sched_core::tables::{KeyRange, Table, View, WaitingEntry, decode_waiting_queue_key, keys};
use sched_core::task::{
    NextRun, OverlapPolicy, ScheduleKind, Task, TaskStatus, catch_panic, compile_schedule,
};
use sched_core::{Rejection, StorageFault, Timestamp};
use sched_raft::ProposeError;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use turns::{TURN_INTERVAL, Turns};

use crate::clock::Clock;
use crate::counters::Counters;
use crate::leader::{BATCH_INTERVAL, LeaderTerm, RETRY_DELAY, key_after};
use crate::schedules::calendars::CalendarCache;
use crate::schedules::recurrences::RecurrenceCache;
use crate::shared::{SharedNodeState, StopOnFault, offload};
use crate::state;
use crate::zones::SystemZones;

/// Size of the first page read from the waiting queue for a priority. It is small because most
/// batches are small. Later pages are larger.
const FIRST_PAGE_ENTRIES: usize = 16;

/// Maximum number of steps that a batch may spend searching for next run times. At the limit, the
/// batch is proposed and the remaining tasks go into the next batch.
const SEARCH_STEPS_PER_BATCH_MAX: u64 = 4 * DECISION_STEPS_MAX as u64;

/// Longest sleep before the clock is read again. Timers stand still while a machine is suspended,
/// but leader time goes on.
const SLEEP_MAX: Duration = Duration::from_secs(5);

/// While working through a backlog, the ticker pauses at most this long between batches to let the
/// workers take the new runs.
const WORKER_CATCH_UP_WAIT_MAX: Duration = Duration::from_millis(150);

/// During a pause between batches, the ticker checks at this interval whether the workers have
/// taken the new runs.
const WORKER_CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(3);

/// A backlog waits for an entry with a higher priority that is due within this time. A full batch
/// takes about as long on a busy machine.
const URGENT_LOOKAHEAD_MS: i64 = 100;

/// Maps each priority to a time called its *head*. No entry with that priority in the waiting queue
/// is due before this time.
type EarliestDueByPriority = BTreeMap<i8, Timestamp>;

/// Returns the highest priority that may have a due entry.
fn highest_due_priority(heads: &EarliestDueByPriority, now: Timestamp) -> Option<i8> {
    heads.iter().rfind(|(_, head)| **head <= now).map(|(priority, _)| *priority)
}

/// Tracks the earliest due time for each priority, and wakes the ticker when an earlier entry is
/// added.
#[derive(Default)]
pub(crate) struct TickerWaker {
    notify: Notify,
    heads: Mutex<EarliestDueByPriority>,
}

impl TickerWaker {
    /// Records that an entry is due at `at`. Wakes the ticker if this is now the earliest due time
    /// for that priority.
    pub(crate) fn notify_due(&self, priority: i8, at: Timestamp) {
        let mut heads = self.heads.lock();
        if heads.get(&priority).is_none_or(|head| at < *head) {
            heads.insert(priority, at);
            self.notify.notify_one();
        }
    }

    /// Makes the ticker read the waiting queue from the start, for every priority.
    pub(crate) fn request_full_scan(&self) {
        let heads = (i8::MIN..=i8::MAX).map(|priority| (priority, Timestamp::MIN)).collect();
        self.merge_earliest_due_times(heads);
        self.notify.notify_one();
    }

    /// Merges `due_times` into the stored heads, keeping the earlier time for each priority. Does
    /// not wake the ticker.
    fn merge_earliest_due_times(&self, due_times: EarliestDueByPriority) {
        let mut heads = self.heads.lock();
        for (priority, at) in due_times {
            let head = heads.entry(priority).or_insert(at);
            *head = at.min(*head);
        }
    }

    /// Returns the time until an entry above this priority is due, if that is within
    /// [`URGENT_LOOKAHEAD_MS`].
    fn time_until_urgent(&self, priority: i8, now: Timestamp) -> Option<Duration> {
        let next_priority = priority.checked_add(1)?;
        let earliest = self.heads.lock().range(next_priority..).map(|(_, head)| *head).min()?;

        let wait_ms = earliest.max(now).millis_since(now);
        if wait_ms > URGENT_LOOKAHEAD_MS {
            return None;
        }
        Some(Duration::from_millis(wait_ms.unsigned_abs()))
    }

    /// Removes and returns the priorities whose earliest due time has been reached. After the
    /// ticker has processed a batch, it stores these priorities again with their new due times.
    fn take_due_priorities(&self, now: Timestamp) -> EarliestDueByPriority {
        self.heads.lock().extract_if(.., |_, head| *head <= now).collect()
    }
}

/// Chooses which due entries go into a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Selection {
    /// The entries at the front of the waiting queue, ordered by priority and due time.
    Front,
    /// Skips the namespace whose entry is at the front of the queue, so that one namespace's
    /// backlog cannot starve the other namespaces.
    OtherNamespaces,
    /// Only the entries above the priority of a backlog, so that they do not wait for a full batch.
    Above(i8),
}

/// The due entries that the ticker proposes together.
#[derive(Default)]
struct DueBatch {
    fires: Vec<FireItem>,
    /// Runs that the items in `fires` will create and that can start immediately.
    assignable_runs: Vec<(RunId, WorkerRequirements)>,
    /// Delayed runs whose delay is over.
    due_runs: Vec<RunId>,
    /// The other commands in the batch. Each one either resumes a task whose pause is over, or
    /// stores the result of searching again for a task's next run time.
    others: Vec<Command>,

    /// Whether more entries are due than fit into this batch.
    full: bool,
    /// Whether at least one task will still be behind after this batch, because its occurrences
    /// were planned only up to a time in the past. That task's next occurrence may already be due.
    behind: bool,
    /// Whether the tables say that a burst (a backlog that spans several batches) is in progress.
    /// If so, this batch continues or ends the burst.
    in_burst: bool,

    /// Number of ready runs before this batch.
    ready: u64,
    /// The earliest remaining due time for each priority, assuming that the whole batch is applied.
    heads: EarliestDueByPriority,
    /// Whether starting tasks is suspended, because the scheduler is shut down or the nodes' clocks
    /// disagree.
    is_suspended: bool,

    /// Number of searches for a next run time that gave up.
    gave_up: u64,
    /// Number of steps spent so far on searching for next run times.
    steps: u64,
}

impl DueBatch {
    fn is_empty(&self) -> bool {
        self.fires.is_empty() && self.due_runs.is_empty() && self.others.is_empty()
    }

    /// Returns the `Burst` command, which records whether a backlog remains after this batch.
    /// Returns `None` if there is no backlog before or after the batch.
    fn burst_command(&self) -> Option<Command> {
        let has_more = self.full || self.behind;
        (has_more || self.in_burst).then_some(Command::Burst { has_more })
    }

    fn len(&self) -> usize {
        self.fires.len() + self.due_runs.len() + self.others.len()
    }

    fn has_space(&self) -> bool {
        self.len() < ITEMS_PER_COMMAND_MAX && self.steps < SEARCH_STEPS_PER_BATCH_MAX
    }
}

/// Runs the ticker until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut planner = Planner::new(term.zones.clone());
    let waker = &term.ticker;
    waker.request_full_scan();

    // The lowest number of ready runs since the current burst began. Ready runs beyond that number
    // count as the burst's own. It is `u64::MAX` until the first batch is planned.
    let mut ready_before_burst = u64::MAX;
    // When the other namespaces get their next batch, if entries remain at the front of the queue.
    let mut next_turn: Option<Instant> = None;
    // The priority of the backlog. It is `None` after a batch of urgent entries, so that the
    // backlog gets at least every other batch.
    let mut backlog = None;
    loop {
        sleep_until_due(&term.clock, waker).await;

        // Let entries with a higher priority overtake the backlog if they are about to be due.
        let mut overtaken = None;
        if let Some(priority) = backlog
            && let Some(wait) = waker.time_until_urgent(priority, term.clock.now())
        {
            sleep(wait).await;
            overtaken = backlog.take();
        }

        let began = Instant::now();
        let turn_at = next_turn.unwrap_or(began + TURN_INTERVAL);
        let selection = if let Some(priority) = overtaken {
            Selection::Above(priority)
        } else {
            next_turn = None;
            if began < turn_at { Selection::Front } else { Selection::OtherNamespaces }
        };
        let is_front = selection == Selection::Front;

        // Take the due times from `waker` first, and only then open a view of the tables. This
        // order ensures that the view contains the queue entries for those times. The next batch
        // handles any due times that are added to `waker` later.
        let now = term.clock.now();
        let heads = waker.take_due_priorities(now);
        let planned = plan_on_blocking_thread(&term, planner, heads.clone(), now, selection).await;
        let Some((batch, returned_planner)) = planned else {
            // Planning panicked and took the planner with it. The panic is already logged. Continue
            // with a new planner, because the old one held only cached data.
            planner = Planner::new(term.zones.clone());
            waker.merge_earliest_due_times(heads);
            sleep(RETRY_DELAY).await;
            continue;
        };
        planner = returned_planner;
        term.counters.gave_up.add(batch.gave_up);

        // Nothing may be fired now, so put the heads back. They are still due, so wait for a
        // wake-up instead of a due time.
        if batch.is_suspended {
            waker.merge_earliest_due_times(heads);
            waker.notify.notified().await;
            continue;
        }
        if batch.is_empty() {
            if is_front {
                backlog = None;
            }
            waker.merge_earliest_due_times(batch.heads);
            continue;
        }

        ready_before_burst =
            if batch.in_burst { ready_before_burst.min(batch.ready) } else { batch.ready };
        let still_due = highest_due_priority(&batch.heads, now);
        backlog = if is_front { still_due } else { None };

        let outcome = propose_due_batch(&term, &batch).await;

        // While entries remain at the front, keep the time of the other namespaces' next turn.
        if is_front && (batch.full || outcome == DueBatchOutcome::Part) {
            next_turn = Some(turn_at);
        }

        // Move the heads forward only if the whole batch was applied.
        let next_heads = if outcome == DueBatchOutcome::All { batch.heads } else { heads };
        waker.merge_earliest_due_times(next_heads);

        match outcome {
            DueBatchOutcome::Nothing => sleep(RETRY_DELAY).await,
            DueBatchOutcome::Part => {}
            DueBatchOutcome::All => {
                if batch.full || batch.behind {
                    wait_for_workers_to_catch_up(&term, waker, still_due, ready_before_burst).await;
                } else {
                    sleep_until(began + BATCH_INTERVAL).await;
                }
            }
        }
    }
}

/// Opens a view of the tables, and plans a batch on a thread that may block. Returns the batch and
/// the planner, or `None` if planning panics.
async fn plan_on_blocking_thread(
    term: &LeaderTerm,
    mut planner: Planner,
    heads: EarliestDueByPriority,
    now: Timestamp,
    selection: Selection,
) -> Option<(DueBatch, Planner)> {
    let view = term.replica.view();
    let has_clock_skew = term.clock_apart.load(Ordering::Relaxed);
    let plan = move || {
        let batch = planner.plan_due_batch(&view, heads, now, has_clock_skew, selection);
        (batch, planner)
    };

    let (batch, planner) = offload(plan).await.ok()?;
    Some((batch.or_stop(), planner))
}

/// Pauses between the batches of a backlog, so that workers can finish the runs already created.
/// Pausing cuts the cost of processing the backlog by a fifth, because a run that ends soon after
/// its creation is written to the database only once and never read back. There is no pause if work
/// with a higher priority is due, or if the workers are eight or more batches behind.
async fn wait_for_workers_to_catch_up(
    shared: &SharedNodeState,
    waker: &TickerWaker,
    priority: Option<i8>,
    ready_before: u64,
) {
    const ITEMS_PER_BATCH: u64 = ITEMS_PER_COMMAND_MAX as u64;

    let until = Instant::now() + WORKER_CATCH_UP_WAIT_MAX;
    while Instant::now() < until {
        let due_priority = highest_due_priority(&waker.heads.lock(), shared.clock.now());
        if due_priority > priority {
            return;
        }

        let ready = state::read_counters_and_flags(&shared.replica.shared_view()).or_stop().ready;
        let unassigned = ready.saturating_sub(ready_before);
        let have_caught_up = unassigned <= ITEMS_PER_BATCH;
        let are_far_behind = unassigned >= 8 * ITEMS_PER_BATCH;
        if have_caught_up || are_far_behind {
            return;
        }

        sleep(WORKER_CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Sleeps until the earliest known due time of any priority.
async fn sleep_until_due(clock: &Clock, waker: &TickerWaker) {
    loop {
        let earliest = waker.heads.lock().values().min().copied();
        let wait_ms = earliest.unwrap_or(Timestamp::MAX).millis_since(clock.now());
        if wait_ms <= 0 {
            return;
        }

        let wait = Duration::from_millis(wait_ms.unsigned_abs()).min(SLEEP_MAX);
        tokio::select! {
            () = sleep(wait) => {}
            () = waker.notify.notified() => {}
        }
    }
}

/// How much of a batch was applied. Entries that were not applied are read again for the next
/// batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DueBatchOutcome {
    All,
    Part,
    Nothing,
}

/// Proposes the commands for a batch of work that has become due. Runs that fit into free worker
/// slots are assigned in the same log entry.
async fn propose_due_batch(term: &LeaderTerm, batch: &DueBatch) -> DueBatchOutcome {
    let mut commands = Vec::with_capacity(4 + batch.others.len());
    let mut assignments = Vec::new();
    if !batch.fires.is_empty() {
        commands.push(Command::Fire { leader_since: term.since, items: batch.fires.clone() });
        assignments = reserve_slots(term, &batch.assignable_runs);
        if !assignments.is_empty() {
            commands.push(Command::Assign { items: assignments.clone() });
        }
    }
    if !batch.due_runs.is_empty() {
        commands.push(Command::Due { runs: batch.due_runs.clone() });
    }
    commands.extend(batch.others.iter().cloned());

    // The result of the last command, `Burst`, has no effect on the outcome.
    let relevant_results = commands.len();
    if let Some(burst) = batch.burst_command() {
        commands.push(burst);
    }

    let items = commands.into_iter().map(CommandWithOrigin::from_leader).collect();
    let results = term.replica.propose_internal(items).await;
    let mut results = results.into_iter().take(relevant_results);

    // The results come in the order of the commands: `Fire`, `Assign`, and then all others.
    let mut done = 0;
    let mut not_done = 0;
    if !batch.fires.is_empty() {
        let result = results.next();
        let refused = record_fire_result(&term.counters, term.number, batch.fires.len(), result);
        done += batch.fires.len() - refused;
        not_done += refused;
    }

    if !assignments.is_empty() {
        let result = results.next();
        let unassigned = super::dispatcher::unassigned_items(term, assignments, result).await;
        for item in unassigned {
            term.registry.slots().release_planned(item.session, item.run);
            term.registry.slots_changed.notify_one();
        }
    }

    for result in results {
        match result {
            // Only some of the due runs were handled. The remaining runs are read again for the
            // next batch.
            Ok(Reply::Count { more: true, .. }) => {
                done += 1;
                not_done += 1;
            }
            Ok(_) => done += 1,
            Err(error) => {
                tracing::info!(%error, term = term.number, "due command not applied, retrying");
                not_done += 1;
            }
        }
    }

    match (done, not_done) {
        (_, 0) => DueBatchOutcome::All,
        (0, _) => DueBatchOutcome::Nothing,
        _ => DueBatchOutcome::Part,
    }
}

/// Reserves free worker slots for as many of the runs as possible. If the runs belong to several
/// namespaces, no slots are reserved, and the dispatcher shares the slots fairly instead.
fn reserve_slots(term: &LeaderTerm, runs: &[(RunId, WorkerRequirements)]) -> Vec<AssignItem> {
    let mut namespaces = runs.iter().map(|(_, demands)| &demands.namespace);
    let first_namespace = namespaces.next();
    if namespaces.any(|namespace| Some(namespace) != first_namespace) {
        return Vec::new();
    }

    let mut slots = term.registry.slots();
    let mut assignments = Vec::new();
    for (run, demands) in runs.iter().take(ITEMS_PER_COMMAND_MAX) {
        let Some(session) = slots.choose_for_new_run(demands) else { continue };
        // The run does not exist yet, so its id is only a prediction. Reserve no slot if a manually
        // triggered run has taken that id meanwhile.
        if slots.holds(session, *run) {
            continue;
        }

        slots.hold(session, *run, demands);
        assignments.push(AssignItem::new(*run, session));
    }
    assignments
}

/// Updates the metrics from the result of a `Fire` command that had `due` items. Returns the number
/// of items that were not applied and must be planned again.
fn record_fire_result(
    counters: &Counters,
    term: u64,
    due: usize,
    result: Option<Result<Reply, ProposeError>>,
) -> usize {
    match result {
        Some(Ok(Reply::Fired { runs, refused, missed, closed })) => {
            counters.fired.add(runs.len() as u64);
            counters.refused.add(refused.into());
            counters.missed.add(missed);
            counters.closed.add(closed);
            usize::try_from(refused).unwrap_or(usize::MAX).min(due)
        }
        Some(Err(error)) => {
            tracing::info!(%error, due, term, "due tasks not fired, retrying");
            due
        }
        Some(Ok(_)) | None => due,
    }
}

/// Turns due entries into batches. It caches compiled schedules and calendars between batches.
struct Planner {
    zones: Arc<SystemZones>,
    /// Version of the time zone data with which the cached schedules and calendars were compiled.
    zone_data: String,
    recurrences: RecurrenceCache,
    calendars: CalendarCache,
    turns: Turns,
}

impl Planner {
    fn new(zones: Arc<SystemZones>) -> Self {
        Self {
            zones,
            zone_data: String::new(),
            recurrences: RecurrenceCache::default(),
            calendars: CalendarCache::default(),
            turns: Turns::default(),
        }
    }

    /// Plans one batch from the due entries, beginning at the `heads` of their priorities.
    fn plan_due_batch(
        &mut self,
        view: &impl View,
        heads: EarliestDueByPriority,
        now: Timestamp,
        has_clock_skew: bool,
        selection: Selection,
    ) -> Result<DueBatch, StorageFault> {
        let meta = state::read_counters_and_flags(view)?;
        if meta.zone_data != self.zone_data {
            self.recurrences = RecurrenceCache::default();
            self.calendars = CalendarCache::default();
            self.zone_data.clone_from(&meta.zone_data);
        }

        let mut batch = DueBatch {
            in_burst: meta.burst.is_some(),
            is_suspended: has_clock_skew || meta.shutdown.is_some(),
            ready: meta.ready,
            ..DueBatch::default()
        };
        if batch.is_suspended {
            return Ok(batch);
        }

        let firing_since = meta.backlog_start_or_now(now);
        if selection == Selection::OtherNamespaces {
            for entry in self.turns.next_entries(view, &heads, now)? {
                if batch.has_space() {
                    self.plan_entry(view, entry, firing_since, now, &mut batch)?;
                }
            }
            // Mark the batch as full to signal that more work remains. This batch skipped the
            // entries at the front of the queue, and they are still due.
            return Ok(DueBatch { full: true, heads, ..batch });
        }

        for (priority, head) in heads.into_iter().rev() {
            let is_overtaken =
                matches!(selection, Selection::Above(backlog) if priority <= backlog);
            if is_overtaken {
                batch.full = true;
                batch.heads.insert(priority, head);
                continue;
            }

            let range = keys::Waiting::with(priority).starting_at(head);
            let next_head =
                self.add_due_entries_in_range(view, range, firing_since, now, &mut batch)?;
            if let Some(next_head) = next_head {
                batch.heads.insert(priority, next_head);
            }
        }
        Ok(batch)
    }

    /// Adds as many due entries from a key range as fit into the batch. Returns the due time of the
    /// first entry that was not added.
    fn add_due_entries_in_range(
        &mut self,
        view: &impl View,
        (mut low, high): KeyRange,
        firing_since: Timestamp,
        now: Timestamp,
        batch: &mut DueBatch,
    ) -> Result<Option<Timestamp>, StorageFault> {
        let mut limit = FIRST_PAGE_ENTRIES;
        loop {
            let page = view.scan(Table::Waiting, &low, &high, limit)?;
            for (key, _) in &page {
                let (due, entry) = decode_entry(key)?;
                if due > now {
                    return Ok(Some(due));
                }
                if !batch.has_space() {
                    batch.full = true;
                    return Ok(Some(due));
                }
                self.plan_entry(view, entry, firing_since, now, batch)?;
            }

            // Continue after the last key, unless the page was the end of the range.
            match page.last() {
                Some((last, _)) if page.len() == limit => low = key_after(last),
                _ => return Ok(None),
            }
            limit = (4 * limit).min(ITEMS_PER_COMMAND_MAX + 1 - batch.len());
        }
    }

    /// Adds the work for a due entry to the batch: the end of a delay, the end of a pause, another
    /// search for a next run time, or the task's due occurrences.
    fn plan_entry(
        &mut self,
        view: &impl View,
        entry: WaitingEntry,
        firing_since: Timestamp,
        now: Timestamp,
        batch: &mut DueBatch,
    ) -> Result<(), StorageFault> {
        let id = match entry {
            WaitingEntry::Task(id) => id,
            WaitingEntry::Run(run) => {
                batch.due_runs.push(run);
                return Ok(());
            }
        };
        let status = read_waiting_status(view, id)?;

        if status.pause.is_some() {
            let (next, paused) = self.plan_resume(view, id, &status, now)?;
            batch.others.push(Command::Resume {
                task: TaskRef::Id(id),
                generation: status.generation,
                next,
                paused,
            });
            return Ok(());
        }
        if let NextRun::GaveUp { searched_until, .. } = status.next {
            return self.resume_next_run_search(view, id, &status, searched_until, now, batch);
        }

        let Some(item) = self.plan_occurrences(view, id, &status, firing_since, now, batch)? else {
            tracing::error!(task = %id, state = status.state.as_str(), "due task cannot be fired");
            return Ok(());
        };
        if matches!(item.next, NextRun::GaveUp { .. }) {
            tracing::warn!(task = %id, "search for the next run gave up, will retry later");
            batch.gave_up += 1;
        }

        batch.assignable_runs.extend(immediately_assignable_runs(&status, &item, firing_since));
        batch.fires.push(item);
        Ok(())
    }

    /// Decides which of a task's due occurrences run, and when the task is due next. Also updates
    /// the batch's `behind` and `steps`. Returns `None` if the task cannot be fired.
    fn plan_occurrences(
        &mut self,
        view: &impl View,
        id: TaskId,
        status: &TaskStatus,
        firing_since: Timestamp,
        now: Timestamp,
        batch: &mut DueBatch,
    ) -> Result<Option<FireItem>, StorageFault> {
        let as_of = decision_time(status, firing_since, now);
        batch.behind |= as_of < now;
        let calendars = self.calendars.for_task(view, &*self.zones, status)?;

        if status.kind != ScheduleKind::Periodic {
            // Finding out whether the task has a grace period requires reading its definition. So
            // do that only if the task is late.
            let in_time = decision_time_without_grace(status, now);
            let is_spared = in_time < as_of
                && state::task(view, id)?.is_some_and(|task| !task.spec.has_grace_period());
            let as_of = if is_spared { in_time } else { as_of };
            return Ok(plan_single_occurrence(id, status, &calendars, NextRun::Never, as_of));
        }

        let recurrence = match self.recurrence(view, id, status)? {
            Ok(recurrence) => recurrence,
            Err(rejection) => {
                return Ok(plan_without_search(id, status, &calendars, as_of, now, &rejection));
            }
        };

        let mut occurrences = Occurrences::new(&recurrence, &calendars);
        let planned = catch_panic(|| plan_fire(id, status, &mut occurrences, as_of));
        batch.steps += u64::from(occurrences.steps_taken());
        match planned {
            Some(item) => Ok(item),
            None => {
                Ok(plan_without_search(id, status, &calendars, as_of, now, &"the search failed"))
            }
        }
    }

    /// Returns a task's compiled schedule, from the cache if possible. The inner error says why the
    /// schedule is invalid.
    fn recurrence(
        &mut self,
        view: &impl View,
        id: TaskId,
        status: &TaskStatus,
    ) -> Result<Result<Recurrence, Rejection>, StorageFault> {
        enum CompileError {
            Unreadable(StorageFault),
            Invalid(Rejection),
        }

        let compile = || -> Result<Recurrence, CompileError> {
            let task = read_waiting_task(view, id).map_err(CompileError::Unreadable)?;
            compile_schedule(&task.spec, &*self.zones).map_err(CompileError::Invalid)
        };
        match self.recurrences.get_or_compile((id, status.generation), compile) {
            Ok(recurrence) => Ok(Ok(recurrence)),
            Err(CompileError::Invalid(rejection)) => Ok(Err(rejection)),
            Err(CompileError::Unreadable(fault)) => Err(fault),
        }
    }

    /// Returns the next run time after a pause, and the occurrences missed during it.
    fn plan_resume(
        &mut self,
        view: &impl View,
        id: TaskId,
        status: &TaskStatus,
        now: Timestamp,
    ) -> Result<(NextRun, Option<MissedRange>), StorageFault> {
        let recurrence = self.recurrence(view, id, status)?.ok();
        let calendars = self.calendars.for_task(view, &*self.zones, status)?;

        let search = |recurrence: Recurrence| {
            let mut occurrences = Occurrences::new(&recurrence, &calendars);
            let next = run_time_on_resume(&occurrences, now);
            // All occurrences during the pause are recorded as one missed range, including
            // occurrences that a calendar excludes.
            let missed = missed_during_pause(status, &mut occurrences, now);
            (next, missed)
        };
        let planned = recurrence.and_then(|recurrence| catch_panic(|| search(recurrence)));

        Ok(planned.unwrap_or_else(|| (retry_search_later(now, now), None)))
    }

    /// Resumes an abandoned search for a task's next run time. The search continues after
    /// `searched_until`.
    fn resume_next_run_search(
        &mut self,
        view: &impl View,
        id: TaskId,
        status: &TaskStatus,
        searched_until: Timestamp,
        now: Timestamp,
        batch: &mut DueBatch,
    ) -> Result<(), StorageFault> {
        let recurrence = self.recurrence(view, id, status)?.ok();
        let calendars = self.calendars.for_task(view, &*self.zones, status)?;

        let from = searched_until.plus_millis(1);
        let search = |recurrence: Recurrence| {
            next_run(Occurrences::new(&recurrence, &calendars).first_from(from), now)
        };
        let next = recurrence
            .and_then(|recurrence| catch_panic(|| search(recurrence)))
            .unwrap_or_else(|| retry_search_later(searched_until, now));

        if matches!(next, NextRun::GaveUp { .. }) {
            batch.gave_up += 1;
        }
        batch.others.push(Command::SearchedAgain { task: id, generation: status.generation, next });
        Ok(())
    }
}

/// Plans only the occurrence that is due now, for a task whose next run time cannot be computed.
/// The search is repeated later, and the following occurrences are handled once it succeeds.
fn plan_without_search(
    id: TaskId,
    status: &TaskStatus,
    calendars: &Calendars,
    as_of: Timestamp,
    now: Timestamp,
    error: &dyn Display,
) -> Option<FireItem> {
    tracing::error!(task = %id, %error, "next run time cannot be computed, will retry later");

    let NextRun::At(cursor) = status.next else { return None };
    plan_single_occurrence(id, status, calendars, retry_search_later(cursor, now), as_of)
}

fn decode_entry(key: &[u8]) -> Result<(Timestamp, WaitingEntry), StorageFault> {
    decode_waiting_queue_key(key)
        .ok_or_else(|| StorageFault::Inconsistent("key of the waiting queue".into()))
}

fn read_waiting_status(view: &impl View, id: TaskId) -> Result<TaskStatus, StorageFault> {
    state::read_task_status(view, id)?
        .ok_or_else(|| StorageFault::Inconsistent(format!("waiting task {id} has no record")))
}

/// Returns the definition of a task in the waiting queue. A missing definition is a storage fault.
fn read_waiting_task(view: &impl View, id: TaskId) -> Result<Task, StorageFault> {
    state::task(view, id)?
        .ok_or_else(|| StorageFault::Inconsistent(format!("task {id} waits and has no definition")))
}

/// Predicts the runs that `item` will create, and returns the runs that can be assigned in the same
/// log entry. If a prediction is wrong, `apply` rejects that assignment.
fn immediately_assignable_runs(
    status: &TaskStatus,
    item: &FireItem,
    firing_since: Timestamp,
) -> impl Iterator<Item = (RunId, WorkerRequirements)> {
    let count = count_assignable_runs(status, item, firing_since);
    let task = item.task;
    let created = status.runs_created;
    (1..=count as u64)
        .map(move |n| (RunId::new(task, created + n), WorkerRequirements::for_task(status)))
}

/// Returns how many of the runs of `item` can be assigned right away. The others are left to the
/// dispatcher. This applies if a run needs capacity in a group, or if it must wait its turn while
/// the task catches up on missed occurrences.
fn count_assignable_runs(status: &TaskStatus, item: &FireItem, firing_since: Timestamp) -> usize {
    let policy = &status.policy;
    if policy.run.group.is_some() || policy.run.each_worker || !policy.needs.is_empty() {
        return 0;
    }

    let is_missed = |at: &Timestamp| firing_since.millis_since(*at) >= MISSED_THRESHOLD_MS;
    let is_catching_up = status.kind == ScheduleKind::Periodic && item.runs.iter().any(is_missed);
    if policy.overlap == OverlapPolicy::Allow && !is_catching_up {
        return item.runs.len();
    }

    let is_idle = status.live.is_empty() && status.deferred.is_empty();
    let must_wait_its_turn = is_catching_up && status.caught_up_at.is_some();
    if is_idle && !must_wait_its_turn { item.runs.len().min(1) } else { 0 }
}

#[cfg(test)]
mod tests;
