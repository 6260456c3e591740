//! The ticker fires due tasks, which creates their runs. It sleeps until the next due time, reads
//! the due entries from the waiting queue, and proposes them in batches of bounded size.
//!
//! It does not poll. The waiting queue has one partition per priority, and a batch takes the
//! highest priority first. Each partition is read from a remembered position, its *head*, to skip
//! deleted entries that the database has not compacted yet. If a new entry sorts before its
//! partition's head, an effect notifies the ticker. During a backlog, namespaces take [`turns`].

mod turns;

use std::collections::BTreeMap;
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
use sched_core::schedule::{DECISION_STEPS_MAX, Occurrences, Recurrence};
use sched_core::tables::{Table, View, WaitingEntry, decode_waiting_queue_key, keys};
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
use crate::leader::{BATCH_INTERVAL, LeaderTerm, RETRY_DELAY};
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
        self.merge_earliest_due_times(
            (i8::MIN..=i8::MAX).map(|priority| (priority, Timestamp::MIN)).collect(),
        );
        self.notify.notify_one();
    }

    /// Merges `noted` into the stored due times, keeping the earlier time for each priority. Does
    /// not wake the ticker.
    fn merge_earliest_due_times(&self, noted: EarliestDueByPriority) {
        let mut heads = self.heads.lock();
        for (priority, at) in noted {
            heads.entry(priority).and_modify(|head| *head = at.min(*head)).or_insert(at);
        }
    }

    /// Returns the time until an entry above this priority is due, if that is within
    /// [`URGENT_LOOKAHEAD_MS`].
    fn time_until_urgent(&self, priority: i8, now: Timestamp) -> Option<Duration> {
        let first =
            self.heads.lock().range(priority.checked_add(1)?..).map(|(_, head)| *head).min()?;
        let wait_ms = first.max(now).millis_since(now);
        (wait_ms <= URGENT_LOOKAHEAD_MS).then(|| Duration::from_millis(wait_ms.unsigned_abs()))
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
    first_runs: Vec<(RunId, WorkerRequirements)>,
    dues: Vec<RunId>,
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
    shut_down: bool,
    gave_up: u64,
    /// Number of steps spent so far on searching for next run times.
    steps: u64,
}

impl DueBatch {
    fn is_empty(&self) -> bool {
        self.fires.is_empty() && self.dues.is_empty() && self.others.is_empty()
    }

    /// Returns the `Burst` command, which records whether a backlog remains after this batch.
    /// Returns `None` if there is no backlog before or after the batch.
    fn backlog_status_command(&self) -> Option<Command> {
        let has_more = self.full || self.behind;
        (has_more || self.in_burst).then_some(Command::Burst { has_more })
    }

    fn len(&self) -> usize {
        self.fires.len() + self.dues.len() + self.others.len()
    }

    fn has_space(&self) -> bool {
        self.len() < ITEMS_PER_COMMAND_MAX && self.steps < SEARCH_STEPS_PER_BATCH_MAX
    }
}

/// Runs the ticker until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut planner = Planner::new(term.zones.clone());
    let wake = &term.ticker;
    wake.request_full_scan();
    let mut ready_before_burst = u64::MAX;
    let mut next_turn: Option<Instant> = None;
    // The priority of the backlog. It is `None` after a batch of urgent entries, so that the
    // backlog gets at least every other batch.
    let mut backlog = None;
    loop {
        sleep_until_due(&term.clock, wake).await;
        let urgent_in =
            backlog.and_then(|priority| wake.time_until_urgent(priority, term.clock.now()));
        if let Some(wait) = urgent_in {
            sleep(wait).await;
        }
        let overtaken = backlog.take_if(|_| urgent_in.is_some());
        let began = Instant::now();
        let now = term.clock.now();
        // Take the due times from `wake` first, and only then open a view of the tables. This order
        // ensures that the view contains the queue entries for those times. The next batch handles
        // any due times that are added to `wake` later.
        let heads = wake.take_due_priorities(now);
        let view = term.replica.view();
        let from = heads.clone();
        let held = term.clock_apart.load(Ordering::Relaxed);
        let turn_at = next_turn.take_if(|_| overtaken.is_none()).unwrap_or(began + TURN_INTERVAL);
        let selection = match overtaken {
            Some(priority) => Selection::Above(priority),
            None if began < turn_at => Selection::Front,
            None => Selection::OtherNamespaces,
        };
        let planned =
            offload(move || (planner.plan_due_batch(&view, from, now, held, selection), planner))
                .await;
        let Ok((round, kept)) = planned else {
            // Planning panicked, and `offload` has logged the panic. Continue with a new planner.
            // The old planner held only cached data.
            planner = Planner::new(term.zones.clone());
            wake.merge_earliest_due_times(heads);
            sleep(RETRY_DELAY).await;
            continue;
        };
        planner = kept;
        let round = round.or_stop();
        term.counters.gave_up.add(round.gave_up);
        if round.shut_down {
            wake.merge_earliest_due_times(heads);
            wake.notify.notified().await;
            continue;
        }
        if round.is_empty() {
            backlog.take_if(|_| selection == Selection::Front);
            wake.merge_earliest_due_times(round.heads);
            continue;
        }
        ready_before_burst =
            if round.in_burst { ready_before_burst.min(round.ready) } else { round.ready };
        let burst = highest_due_priority(&round.heads, now);
        backlog = burst.filter(|_| selection == Selection::Front);
        let settled = propose_due_batch(&term, &round).await;
        if selection == Selection::Front && (round.full || settled == DueBatchOutcome::Some) {
            next_turn = Some(turn_at);
        }
        wake.merge_earliest_due_times(if settled == DueBatchOutcome::All {
            round.heads
        } else {
            heads
        });
        match settled {
            DueBatchOutcome::Nothing => sleep(RETRY_DELAY).await,
            DueBatchOutcome::All if !round.full && !round.behind => {
                sleep_until(began + BATCH_INTERVAL).await
            }
            DueBatchOutcome::All => {
                wait_for_workers_to_catch_up(&term, wake, burst, ready_before_burst).await
            }
            DueBatchOutcome::Some => {}
        }
    }
}

/// Pauses between the batches of a backlog, so that workers can finish the runs already created.
/// Pausing cuts the cost of processing the backlog by a fifth, because a run that ends soon after
/// its creation is written to the database only once and never read back. There is no pause if work
/// with a higher priority is due, or if the workers are eight or more batches behind.
async fn wait_for_workers_to_catch_up(
    shared: &SharedNodeState,
    wake: &TickerWaker,
    priority: Option<i8>,
    ready_before: u64,
) {
    const ITEMS_PER_BATCH: u64 = ITEMS_PER_COMMAND_MAX as u64;
    let until = Instant::now() + WORKER_CATCH_UP_WAIT_MAX;
    while Instant::now() < until
        && highest_due_priority(&wake.heads.lock(), shared.clock.now()) <= priority
    {
        let ready = state::read_counters_and_flags(&shared.replica.shared_view()).or_stop().ready;
        if !(ITEMS_PER_BATCH + 1..8 * ITEMS_PER_BATCH).contains(&ready.saturating_sub(ready_before))
        {
            return;
        }
        sleep(WORKER_CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Sleeps until the earliest known due time of any priority.
async fn sleep_until_due(clock: &Clock, wake: &TickerWaker) {
    loop {
        let first = wake.heads.lock().values().min().copied();
        let wait = first.unwrap_or(Timestamp::MAX).millis_since(clock.now());
        if wait <= 0 {
            return;
        }
        let wait = Duration::from_millis(wait.unsigned_abs()).min(SLEEP_MAX);
        tokio::select! {
            () = sleep(wait) => {}
            () = wake.notify.notified() => {}
        }
    }
}

/// How much of a batch was applied. Entries that were not applied are read again for the next
/// batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DueBatchOutcome {
    All,
    Some,
    Nothing,
}

/// Proposes the commands for a batch of work that has become due. Runs that fit into free worker
/// slots are assigned in the same log entry.
async fn propose_due_batch(term: &LeaderTerm, round: &DueBatch) -> DueBatchOutcome {
    let mut items = Vec::with_capacity(4 + round.others.len());
    let mut placed = Vec::new();
    if !round.fires.is_empty() {
        let fire = Command::Fire { leader_since: term.since, items: round.fires.clone() };
        items.push(fire);
        placed = reserve_slots(term, &round.first_runs);
        if !placed.is_empty() {
            items.push(Command::Assign { items: placed.clone() });
        }
    }
    if !round.dues.is_empty() {
        items.push(Command::Due { runs: round.dues.clone() });
    }
    items.extend(round.others.iter().cloned());
    let commands = items.len();
    items.extend(round.backlog_status_command());
    let items = items.into_iter().map(CommandWithOrigin::from_leader).collect();
    let mut done = 0;
    let mut not_done = 0;
    let mut results = term.replica.propose_internal(items).await.into_iter().take(commands);
    if !round.fires.is_empty() {
        let refused =
            record_fire_result(&term.counters, term.number, round.fires.len(), results.next());
        done += round.fires.len() - refused;
        not_done += refused;
    }
    if !placed.is_empty() {
        for item in super::dispatcher::unassigned_items(term, placed, results.next()).await {
            term.registry.slots().release(item.session, item.run, None);
            term.registry.slots_changed.notify_one();
        }
    }
    for result in results {
        match result {
            // Only some of the due runs were handled. The remaining runs are read again for the
            // next batch.
            Ok(Reply::Count { more: true, .. }) => (done, not_done) = (done + 1, not_done + 1),
            Ok(_) => done += 1,
            Err(e) => {
                tracing::info!(error = %e, term = term.number, "due command not applied, retrying");
                not_done += 1;
            }
        }
    }
    match (done, not_done) {
        (_, 0) => DueBatchOutcome::All,
        (0, _) => DueBatchOutcome::Nothing,
        _ => DueBatchOutcome::Some,
    }
}

/// Reserves free worker slots for as many of the runs as possible. If the runs belong to several
/// namespaces, no slots are reserved, and the dispatcher shares the slots fairly instead.
fn reserve_slots(term: &LeaderTerm, runs: &[(RunId, WorkerRequirements)]) -> Vec<AssignItem> {
    if runs.windows(2).any(|pair| pair[0].1.namespace != pair[1].1.namespace) {
        return Vec::new();
    }
    let mut slots = term.registry.slots();
    let place = |(run, demands): &(RunId, WorkerRequirements)| {
        let run = *run;
        let session = slots.choose_for_new_run(demands)?;
        // The run does not exist yet, so its id is only a prediction. Reserve no slot if a manually
        // triggered run has taken that id meanwhile.
        if slots.holds(session, run) {
            return None;
        }
        slots.hold(session, run, demands);
        Some(AssignItem::new(run, session))
    };
    runs.iter().take(ITEMS_PER_COMMAND_MAX).filter_map(place).collect()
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
        Some(Err(e)) => {
            tracing::info!(error = %e, due, term, "due tasks not fired, retrying");
            due
        }
        Some(Ok(_)) | None => due,
    }
}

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

    fn plan_due_batch(
        &mut self,
        view: &impl View,
        heads: EarliestDueByPriority,
        now: Timestamp,
        held: bool,
        selection: Selection,
    ) -> Result<DueBatch, StorageFault> {
        let meta = state::read_counters_and_flags(view)?;
        if meta.zone_data != self.zone_data {
            self.recurrences = RecurrenceCache::default();
            self.calendars = CalendarCache::default();
            self.zone_data.clone_from(&meta.zone_data);
        }
        let shut_down = held || meta.shutdown.is_some();
        let mut round = DueBatch {
            in_burst: meta.burst.is_some(),
            shut_down,
            ready: meta.ready,
            ..DueBatch::default()
        };
        if round.shut_down {
            return Ok(round);
        }
        let firing_since = meta.backlog_start_or_now(now);
        if selection == Selection::OtherNamespaces {
            for entry in self.turns.next_entries(view, &heads, now)? {
                if round.has_space() {
                    self.plan_entry(view, entry, firing_since, now, &mut round)?;
                }
            }
            // Mark the batch as full to signal that more work remains. This batch skipped the
            // entries at the front of the queue, and they are still due.
            return Ok(DueBatch { full: true, heads, ..round });
        }
        for (priority, head) in heads.into_iter().rev() {
            if matches!(selection, Selection::Above(backlog) if priority <= backlog) {
                round.full = true;
                round.heads.insert(priority, head);
                continue;
            }
            let head = self.add_due_entries_in_range(
                view,
                keys::Waiting::with(priority).starting_at(head),
                firing_since,
                now,
                &mut round,
            )?;
            round.heads.extend(head.map(|head| (priority, head)));
        }
        Ok(round)
    }

    /// Adds as many due entries from a key range as fit into the batch. Returns the due time of the
    /// first entry that was not added.
    fn add_due_entries_in_range(
        &mut self,
        view: &impl View,
        (mut low, high): (Vec<u8>, Vec<u8>),
        firing_since: Timestamp,
        now: Timestamp,
        round: &mut DueBatch,
    ) -> Result<Option<Timestamp>, StorageFault> {
        let mut limit = FIRST_PAGE_ENTRIES;
        loop {
            let page = view.scan(Table::Waiting, &low, &high, limit)?;
            for (key, _) in &page {
                let (due, what) = decode_entry(key)?;
                if due > now {
                    return Ok(Some(due));
                }
                if !round.has_space() {
                    round.full = true;
                    return Ok(Some(due));
                }
                self.plan_entry(view, what, firing_since, now, round)?;
            }
            match page.last() {
                Some((last, _)) if page.len() == limit => low = [last.as_slice(), &[0]].concat(),
                _ => return Ok(None),
            }
            limit = (4 * limit).min(ITEMS_PER_COMMAND_MAX + 1 - round.len());
        }
    }

    fn plan_entry(
        &mut self,
        view: &impl View,
        entry: WaitingEntry,
        firing_since: Timestamp,
        now: Timestamp,
        round: &mut DueBatch,
    ) -> Result<(), StorageFault> {
        let id = match entry {
            WaitingEntry::Task(id) => id,
            WaitingEntry::Run(run) => {
                round.dues.push(run);
                return Ok(());
            }
        };
        let status = read_waiting_status(view, id)?;
        if status.pause.is_some() {
            let (next, paused) = self.plan_resume(view, id, &status, now)?;
            let task = TaskRef::Id(id);
            round.others.push(Command::Resume {
                task,
                generation: status.generation,
                next,
                paused,
            });
            return Ok(());
        }
        if let NextRun::GaveUp { searched_until, .. } = status.next {
            return self.resume_next_run_search(view, id, &status, searched_until, now, round);
        }
        let as_of = decision_time(&status, firing_since, now);
        round.behind |= as_of < now;
        let calendars = self.calendars.for_task(view, &*self.zones, &status)?;
        let alone = |why: &dyn std::fmt::Display| {
            tracing::error!(
                task = %id,
                error = %why,
                "next run time cannot be computed, will retry later"
            );
            // Plan only the occurrence that is due now, and search for the next run time again
            // later. The following occurrences are handled once that search succeeds.
            let NextRun::At(cursor) = status.next else { return None };
            plan_single_occurrence(id, &status, &calendars, retry_search_later(cursor, now), as_of)
        };
        let item = if status.kind != ScheduleKind::Periodic {
            // Finding out whether the task has a grace period requires reading its definition. So
            // do that only if the task is late.
            let in_time = decision_time_without_grace(&status, now);
            let is_spared = in_time < as_of
                && state::task(view, id)?.is_some_and(|task| !task.spec.has_grace_period());
            let as_of = if is_spared { in_time } else { as_of };
            plan_single_occurrence(id, &status, &calendars, NextRun::Never, as_of)
        } else {
            match self.recurrence(view, id, &status)? {
                Ok(recurrence) => {
                    let mut due = Occurrences::new(&recurrence, &calendars);
                    let item = catch_panic(|| plan_fire(id, &status, &mut due, as_of));
                    round.steps += u64::from(due.steps_taken());
                    item.unwrap_or_else(|| alone(&"the search failed"))
                }
                Err(reject) => alone(&reject),
            }
        };
        let Some(item) = item else {
            tracing::error!(task = %id, state = status.state.as_str(), "due task cannot be fired");
            return Ok(());
        };
        if matches!(item.next, NextRun::GaveUp { .. }) {
            tracing::warn!(task = %id, "search for the next run gave up, will retry later");
            round.gave_up += 1;
        }
        round.first_runs.extend(immediately_assignable_runs(&status, &item, firing_since));
        round.fires.push(item);
        Ok(())
    }

    fn recurrence(
        &mut self,
        view: &impl View,
        id: TaskId,
        status: &TaskStatus,
    ) -> Result<Result<Recurrence, Rejection>, StorageFault> {
        // The closure's error type is itself a `Result`: `Err` holds a storage fault, and `Ok`
        // holds the rejection of an invalid schedule.
        let compile = || {
            compile_schedule(&read_waiting_task(view, id).map_err(Err)?.spec, &*self.zones)
                .map_err(Ok)
        };
        match self.recurrences.get_or_compile((id, status.generation), compile) {
            Ok(recurrence) => Ok(Ok(recurrence)),
            Err(rejection) => Ok(Err(rejection?)),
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
        let compiled = self.recurrence(view, id, status)?.ok();
        let calendars = self.calendars.for_task(view, &*self.zones, status)?;
        let anew = |compiled: Recurrence| {
            let mut due = Occurrences::new(&compiled, &calendars);
            let next = run_time_on_resume(&due, now);
            // All occurrences during the pause are recorded as one missed range, including
            // occurrences that a calendar excludes.
            (next, missed_during_pause(status, &mut due, now))
        };
        let found = compiled.and_then(|compiled| catch_panic(|| anew(compiled)));
        Ok(found.unwrap_or_else(|| (retry_search_later(now, now), None)))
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
        round: &mut DueBatch,
    ) -> Result<(), StorageFault> {
        let compiled = self.recurrence(view, id, status)?.ok();
        let calendars = self.calendars.for_task(view, &*self.zones, status)?;
        let from = searched_until.plus_millis(1);
        let search = |compiled: Recurrence| {
            next_run(Occurrences::new(&compiled, &calendars).first_from(from), now)
        };
        let next = compiled.and_then(|compiled| catch_panic(|| search(compiled)));
        let next = next.unwrap_or_else(|| retry_search_later(searched_until, now));
        round.gave_up += u64::from(matches!(next, NextRun::GaveUp { .. }));
        round.others.push(Command::SearchedAgain { task: id, generation: status.generation, next });
        Ok(())
    }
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
    let idle = status.live.is_empty() && status.deferred.is_empty();
    // Some runs cannot be assigned right away, and are left to the dispatcher. This applies if a
    // run needs capacity in a group, or if it must wait its turn while the task catches up on
    // missed occurrences.
    let policy = &status.policy.run;
    let missed = |at: &&Timestamp| {
        status.kind == ScheduleKind::Periodic
            && firing_since.millis_since(**at) >= MISSED_THRESHOLD_MS
    };
    let caught_up = item.runs.iter().filter(missed).count();
    let count = match (status.policy.overlap, idle) {
        _ if policy.group.is_some() || policy.each_worker || !status.policy.needs.is_empty() => 0,
        (OverlapPolicy::Allow, _) if caught_up == 0 => item.runs.len(),
        (_, true) if status.caught_up_at.is_none() || caught_up == 0 => item.runs.len().min(1),
        _ => 0,
    };
    let task = item.task;
    let created = status.runs_created;
    (1..=count as u64)
        .map(move |n| (RunId::new(task, created + n), WorkerRequirements::for_task(status)))
}

#[cfg(test)]
mod tests;
