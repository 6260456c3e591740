//! Decides which ready runs get the free worker slots.
//!
//! The *ready list* is the table of the runs that wait only for a worker. It has one *partition*
//! for each combination of priority and *class*, which is a hash of what a run requires of its
//! worker (its *demands*). So a worker that suits the first run of a partition normally suits them
//! all.
//!
//! [`ReadyList`] is an in-memory index of that table. It remembers each partition's *head*, the
//! position of its first run, so reads need not skip over deleted entries. A partition is read only
//! if it gained a run, or if a matching worker gained a free slot. Partitions without a matching
//! worker therefore cost nothing.
//!
//! The next free slot goes to the namespace that holds the fewest slots
//! ([`crate::shared::shares`]). Within a namespace, runs are ordered by priority and due time. But
//! the queues and jobs of applications take *turns*: when one of them gets a slot, it goes behind
//! all runs that are ready at that moment. The partitions that a job has in one queue and
//! priority form one *line* and share their turn, so that its retries do not undo the turns of its
//! group keys.
//!
//! What happens to the first run of a partition depends on the workers that match it:
//!
//! - If its namespace has used up its share of slots, the run waits, even if slots are free.
//! - Otherwise, if a worker has a free slot, the run gets that slot.
//! - Otherwise a busy worker may *prefetch* the run, which is to accept it in advance.
//! - If the run must not be prefetched, it waits for a free slot. The workers that match it then
//!   prefetch no later runs, because those would overtake it.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque};

use sched_core::command::AssignItem;
use sched_core::hash::identity_hash;
use sched_core::ids::{RotationId, RunId, TaskId};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::plan::WorkerRequirements;
use sched_core::run::queue::is_application_queue;
use sched_core::run::{PARENT_CLASS, Run};
use sched_core::tables::{Key, LastRead, ReadyPosition, Table, View, keys};
use sched_core::task::TaskStatus;
use sched_core::{StorageFault, Timestamp};

use crate::leader::workers::registry::Slots;
use crate::leader::workers::starts::is_large_call;
use crate::shared::shares::{QuotaKey, Standing};
use crate::state::{self, END_KEY};

/// Number of entries fetched in one read from a partition of the ready list.
const ENTRIES_PER_PARTITION_READ: usize = 32;

/// Maximum number of table reads per batch. Any remaining work is left to the next batch.
const READS_PER_BATCH_MAX: usize = 256;

/// Identifies a partition of the ready list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PartitionId {
    /// A hash of the worker requirements.
    class: u64,
    priority: i8,
}

impl PartitionId {
    fn of(place: ReadyPosition) -> Self {
        Self { class: place.class, priority: place.priority }
    }

    /// Returns the position of a sort key within this partition.
    fn position(self, SortKey { turn, due, run }: SortKey) -> ReadyPosition {
        ReadyPosition { class: self.class, priority: self.priority, turn, due, run }
    }
}

/// Orders the runs within a partition: by the turn of a call, then by due time and run id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct SortKey {
    turn: u64,
    due: Timestamp,
    run: RunId,
}

impl SortKey {
    /// Returns the key that directly follows this key.
    fn successor(self) -> Self {
        Self { run: RunId::new(self.run.task, self.run.number + 1), ..self }
    }
}

/// A key that sorts after all runs. It marks the end of a partition: as the last item of a page, it
/// means that no page follows, and as a head, that the partition is empty.
const SORT_KEY_MAX: SortKey =
    SortKey { turn: u64::MAX, due: Timestamp::MAX, run: RunId::new(TaskId(u64::MAX), u64::MAX) };

/// Where a line stands after it got a slot. It ranks as if its first run were due at
/// `latest_due`, which puts it behind the runs that were ready at that moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Turn {
    /// The latest due time that was known at the turn.
    latest_due: Timestamp,
    /// Orders the turns that have the same `latest_due`. It is 0 before a line's first turn.
    serial_number: u64,
}

/// One partition of the ready list, possibly empty. All runs in a partition have the same worker
/// requirements and priority.
struct ReadyListPartition {
    /// The position at which the next read starts. All ready runs before it are already being
    /// assigned.
    head: SortKey,
    /// What the runs in this partition require of a worker; `None` until one of the runs is read.
    demands: Option<WorkerRequirements>,
    /// The id of its line, once it is known to belong to an application queue.
    line: Option<u64>,
}

/// Partitions that take their turns together.
#[derive(Default)]
struct Line {
    /// Its last turn, or the arrival of a later run at the head of one of its partitions.
    place: Turn,
    partition_count: usize,
}

/// A run with a reserved slot.
pub(super) struct PlannedAssignment {
    pub(super) item: AssignItem,
    place: ReadyPosition,
}

/// Orders the partitions within a namespace: by priority, then by the place of their line or else
/// the due time of the first run (earliest first), then by that run. The partition with the
/// greatest rank is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PartitionRank {
    priority: i8,
    turn: Reverse<Turn>,
    head: Reverse<SortKey>,
    class: u64,
}

impl PartitionRank {
    fn partition_id(self) -> PartitionId {
        PartitionId { class: self.class, priority: self.priority }
    }
}

/// The partitions that the current batch has yet to examine, grouped by namespace. A partition that
/// was never read has an unknown namespace (`None`), and is examined first.
#[derive(Default)]
struct Candidates {
    parts: BTreeMap<Option<QuotaKey>, BinaryHeap<PartitionRank>>,
    /// Namespaces in the order in which they get slots. The rank stored in an entry can be
    /// outdated. `pop` corrects the rank only when the entry reaches the front. This late
    /// correction is safe, because a namespace's rank can only get worse during a batch.
    order: BTreeSet<(Standing, Option<QuotaKey>)>,
}

impl Candidates {
    fn push(&mut self, rank: PartitionRank, part: &ReadyListPartition) {
        let namespace =
            part.demands.as_ref().map(|demands| QuotaKey::from_name(&demands.namespace));
        let ranks = self.parts.entry(namespace).or_insert_with(|| {
            self.order.insert((Standing::default(), namespace));
            BinaryHeap::new()
        });
        ranks.push(rank);
    }

    /// Removes and returns the best partition of the namespace that gets the next slot.
    fn pop(&mut self, slots: &Slots<'_>) -> Option<PartitionRank> {
        loop {
            let (stored_standing, namespace) = *self.order.first()?;

            // Correct an outdated standing. It matters only if namespaces compete.
            if let Some(key) = namespace
                && self.order.len() > 1
            {
                let standing = slots.standing(key);
                if standing != stored_standing {
                    self.order.pop_first();
                    self.order.insert((standing, namespace));
                    continue;
                }
            }

            if let Some(rank) = self.parts.get_mut(&namespace).and_then(BinaryHeap::pop) {
                return Some(rank);
            }

            // This namespace has no partitions left.
            self.order.pop_first();
            self.parts.remove(&namespace);
        }
    }
}

/// What [`ReadyList::plan_assignments`] has planned and read so far.
#[derive(Default)]
struct BatchPlan {
    assignments: Vec<PlannedAssignment>,
    /// The requirements of the runs that wait for a free slot because they cannot be prefetched.
    waiting_demands: Vec<WorkerRequirements>,
    /// The runs that were read from each partition and are not yet planned.
    pages: BTreeMap<PartitionId, VecDeque<SortKey>>,
    reads: usize,
    last_status: LastRead<TaskStatus>,
}

impl BatchPlan {
    fn has_space(&self) -> bool {
        self.assignments.len() < ITEMS_PER_COMMAND_MAX && self.reads < READS_PER_BATCH_MAX
    }
}

/// The result of one step of planning on a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StepOutcome {
    /// The step read a page or took a run, so the batch can go on with this partition.
    Advanced,
    /// The partition gets no further slot in this batch.
    Blocked,
}

/// The dispatcher's in-memory index of ready runs, partitioned by worker requirements and priority.
/// See the module docs.
#[derive(Default)]
pub(super) struct ReadyList {
    parts: BTreeMap<PartitionId, ReadyListPartition>,
    /// Partitions whose requirements are known, keyed by queue name. Partitions of child runs are
    /// in `by_worker` instead.
    by_queue: BTreeMap<String, BTreeSet<PartitionId>>,
    /// Partitions of child runs, keyed by the worker that the runs must use. There can be as many
    /// of these partitions as there are workers.
    by_worker: BTreeMap<String, BTreeSet<PartitionId>>,

    /// The lines of the partitions, by id.
    lines: HashMap<u64, Line>,

    /// Partitions to examine in the next batch, because their first run may fit a free slot.
    changed: BTreeSet<PartitionId>,
    /// Partitions whose first run must wait for a free slot, because that run cannot be prefetched
    /// (sent to a busy worker in advance). A worker that could take the waiting run must not
    /// prefetch later runs, because they would overtake it.
    awaiting_slot: BTreeSet<PartitionId>,
    /// Partitions that must wait even if slots are free, because their namespace has used up its
    /// share of slots ([`Slots::is_beyond_share`]).
    beyond_share: BTreeSet<PartitionId>,

    /// Runs whose assignment is proposed but not yet applied, with their latest positions in the
    /// ready list.
    assigning: HashMap<RunId, ReadyPosition>,
    /// Key at which the full scan for partitions continues, or `None` if no scan is in progress.
    full_scan_from: Option<Vec<u8>>,
    /// Whether the last batch stopped at a size or read limit and left work undone.
    has_hit_limit: bool,
    /// The latest due time that was seen, and the number of turns so far.
    latest_turn: Turn,
}

/// Whether a run may be sent to a busy worker in advance.
fn may_be_prefetched(
    view: &impl View,
    id: RunId,
    status: &LastRead<TaskStatus>,
) -> Result<bool, StorageFault> {
    let run = state::read_run(view, id)?;
    let task = status.read(view, Key::Status(id.task))?;
    let Some((run, task)) = run.zip(task) else { return Ok(false) };

    Ok(run.may_be_prefetched(&task) && !is_large_call(&run))
}

impl ReadyList {
    /// Records that a run has become ready. Parent runs are ignored, because they are not assigned
    /// to workers. Instead, the expander creates their child runs.
    pub(super) fn add(&mut self, place: ReadyPosition) {
        if place.class == PARENT_CLASS {
            return;
        }

        let id = PartitionId::of(place);
        let head = SortKey { turn: place.turn, due: place.due, run: place.run };
        let part =
            self.parts.entry(id).or_insert(ReadyListPartition { head, demands: None, line: None });
        part.head = part.head.min(head);

        self.latest_turn.latest_due = self.latest_turn.latest_due.max(place.due);
        self.changed.insert(id);
    }

    /// Notes that the assignment of a run is applied.
    pub(super) fn mark_assigned(&mut self, run: RunId) {
        self.assigning.remove(&run);
    }

    /// Puts a run back into the index after its assignment failed, because the run may still be
    /// ready.
    pub(super) fn requeue(&mut self, planned: &PlannedAssignment) {
        let latest = self.assigning.remove(&planned.item.run);
        // Discard the partition's cached worker requirements. They may come from another run,
        // because runs with different requirements can share a partition if their hashes collide.
        self.forget_worker_requirements(PartitionId::of(planned.place));
        self.add(latest.unwrap_or(planned.place));
    }

    /// Starts a scan that finds all partitions of the ready list again, in case the dispatcher has
    /// missed a notification (an effect) from `apply`.
    pub(super) fn start_full_scan(&mut self) {
        self.full_scan_from = Some(Vec::new());
    }

    /// Marks partitions to be examined in the next batch. A partition is marked if a matching
    /// worker has freed a slot, or if its namespace is back within its share of slots.
    pub(super) fn mark_parts_for_freed_slots(&mut self, slots: &mut Slots<'_>) {
        self.beyond_share.retain(|id| {
            let demands = self.parts.get(id).and_then(|part| part.demands.as_ref());
            let is_still_beyond = demands.is_some_and(|demands| slots.is_beyond_share(demands));
            if !is_still_beyond {
                self.changed.insert(*id);
            }
            is_still_beyond
        });

        for session in slots.take_freed() {
            let queue_parts =
                slots.session_queues(session).filter_map(|queue| self.by_queue.get(queue));
            let worker_parts =
                slots.session_worker(session).and_then(|worker| self.by_worker.get(worker));
            for id in queue_parts.chain(worker_parts).flatten() {
                let demands = self.parts.get(id).and_then(|part| part.demands.as_ref());
                if demands.is_some_and(|demands| slots.matches_demands(session, demands)) {
                    self.changed.insert(*id);
                }
            }
        }
    }

    /// Whether any partition has changed, or a full scan is in progress.
    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty() || self.full_scan_from.is_some()
    }

    /// Whether a run waits for a free slot of a busy worker, because it cannot be prefetched.
    pub(super) fn awaits_free_slot(&self) -> bool {
        !self.awaiting_slot.is_empty()
    }

    /// Whether work is left over. If so, another batch must start without waiting for a new event.
    pub(super) fn needs_another_batch(&self) -> bool {
        self.has_hit_limit || self.full_scan_from.is_some()
    }

    /// Reserves worker slots for the runs at the front of each changed partition of the ready
    /// queue. The namespace that holds the fewest slots goes first. Within a namespace, runs go by
    /// priority, then by turn or due time.
    pub(super) fn plan_assignments(
        &mut self,
        view: &impl View,
        slots: &mut Slots<'_>,
    ) -> Result<Vec<PlannedAssignment>, StorageFault> {
        // Continue the full scan first, because undiscovered partitions may have higher priorities.
        // The scan finishes within one batch unless there are hundreds of partitions.
        self.continue_full_scan(view)?;

        self.changed.append(&mut self.awaiting_slot);
        let mut candidates = Candidates::default();
        for id in std::mem::take(&mut self.changed) {
            if let Some(part) = self.parts.get(&id) {
                candidates.push(rank_partition(&mut self.lines, id, part), part);
            }
        }

        let mut plan = BatchPlan::default();
        while plan.has_space()
            && let Some(rank) = candidates.pop(slots)
        {
            // Another partition may have moved its line back since this one was ranked.
            let id = rank.partition_id();
            if let Some(part) = self.parts.get(&id) {
                let current_rank = rank_partition(&mut self.lines, id, part);
                if current_rank != rank {
                    candidates.push(current_rank, part);
                    continue;
                }
            }

            let outcome = self.plan_step(view, slots, id, &mut plan)?;
            if outcome == StepOutcome::Blocked {
                continue;
            }

            // The partition competes again with its next run, unless it is empty.
            match self.parts.get(&id) {
                Some(part) if part.head != SORT_KEY_MAX => {
                    self.latest_turn.latest_due = self.latest_turn.latest_due.max(part.head.due);
                    candidates.push(rank_partition(&mut self.lines, id, part), part);
                }
                _ => self.remove_partition(id),
            }
        }

        // If the batch has reached a limit, leave the remaining candidates to the next batch.
        let remaining = candidates.parts.into_values().flatten();
        self.changed.extend(remaining.map(PartitionRank::partition_id));
        self.has_hit_limit = !self.changed.is_empty();

        Ok(plan.assignments)
    }

    /// Reserves a slot for the first run of a partition. If that run is not known yet, it reads the
    /// partition's next page instead.
    fn plan_step(
        &mut self,
        view: &impl View,
        slots: &mut Slots<'_>,
        id: PartitionId,
        plan: &mut BatchPlan,
    ) -> Result<StepOutcome, StorageFault> {
        let Some(part) = self.parts.get_mut(&id) else { return Ok(StepOutcome::Blocked) };
        let Some(demands) = &part.demands else {
            self.load_next_page(view, id, plan)?;
            return Ok(StepOutcome::Advanced);
        };
        if slots.is_beyond_share(demands) {
            self.beyond_share.insert(id);
            return Ok(StepOutcome::Blocked);
        }

        let free_worker = slots.choose_worker(demands);
        let prefetch = free_worker.is_none();
        let worker =
            free_worker.or_else(|| slots.choose_to_prefetch(demands, &plan.waiting_demands));
        let Some(session) = worker else {
            // The partition is marked as changed again when a slot is freed. But the only obstacle
            // to prefetching may be that earlier runs are still waiting for a slot. Those runs may
            // soon find other workers, so in that case try again in the next batch.
            if !plan.waiting_demands.is_empty() {
                self.awaiting_slot.insert(id);
            }
            return Ok(StepOutcome::Blocked);
        };

        let page = plan.pages.entry(id).or_default();
        let Some(first) = page.front().copied().filter(|key| key.run != SORT_KEY_MAX.run) else {
            self.load_next_page(view, id, plan)?;
            return Ok(StepOutcome::Advanced);
        };
        let run = first.run;

        let needs_free_slot = prefetch
            && !self.assigning.contains_key(&run)
            && !may_be_prefetched(view, run, &plan.last_status)?;
        if needs_free_slot {
            plan.waiting_demands.push(demands.clone());
            self.awaiting_slot.insert(id);
            return Ok(StepOutcome::Blocked);
        }

        page.pop_front();
        part.head = page.front().copied().unwrap_or(first.successor());

        // If the run is already being assigned, only remember its latest position.
        let place = id.position(first);
        let was_assigning = self.assigning.insert(run, place).is_some();
        if was_assigning {
            return Ok(StepOutcome::Advanced);
        }

        slots.hold(session, run, demands);
        let item = AssignItem { run, session, prefetch, grant: slots.has_open_poll(session) };
        plan.assignments.push(PlannedAssignment { item, place });

        self.latest_turn.serial_number += 1;
        if let Some(line) = part.line.and_then(|line| self.lines.get_mut(&line)) {
            line.place = self.latest_turn;
        }
        Ok(StepOutcome::Advanced)
    }

    /// Reads the next page of a partition into `plan`, and counts the read.
    fn load_next_page(
        &mut self,
        view: &impl View,
        id: PartitionId,
        plan: &mut BatchPlan,
    ) -> Result<(), StorageFault> {
        plan.reads += 1;
        let page = self.read_partition(view, id)?;
        plan.pages.insert(id, page);
        Ok(())
    }

    /// Reads the next page of runs from a partition. If the partition has no further runs, the page
    /// ends with [`SORT_KEY_MAX`]. Also updates the partition's `head` and cached requirements.
    fn read_partition(
        &mut self,
        view: &impl View,
        id: PartitionId,
    ) -> Result<VecDeque<SortKey>, StorageFault> {
        let mut page = VecDeque::with_capacity(ENTRIES_PER_PARTITION_READ);
        let Some(part) = self.parts.get_mut(&id) else {
            return Ok(page);
        };

        let from = Key::Ready(id.position(part.head)).encode();
        let to = Key::Ready(id.position(SORT_KEY_MAX)).encode();
        for (key, _) in view.scan(Table::Ready, &from, &to, ENTRIES_PER_PARTITION_READ)? {
            let ReadyPosition { turn, due, run, .. } = keys::Ready::parts(&key)?;
            page.push_back(SortKey { turn, due, run });
        }
        part.head = page.front().copied().unwrap_or(SORT_KEY_MAX);
        if page.len() < ENTRIES_PER_PARTITION_READ {
            page.push_back(SORT_KEY_MAX);
        }

        // Learn the partition's requirements from its first run, and index the partition by them.
        if part.demands.is_none() && part.head != SORT_KEY_MAX {
            let first = part.head.run;
            let Some(run) = state::read_run(view, first)? else {
                return Err(StorageFault::Inconsistent(format!("ready run {first} has no record")));
            };

            let parts = match run.required_worker() {
                Some(worker) => self.by_worker.entry(worker.to_owned()),
                None => self.by_queue.entry(run.queue.clone().unwrap_or_default()),
            };
            parts.or_default().insert(id);
            part.demands = Some(WorkerRequirements::from_run(&run));

            if part.line.is_none()
                && let Some(line) = line_of(&run, id)
            {
                self.lines.entry(line).or_default().partition_count += 1;
                part.line = Some(line);
            }
        }

        Ok(page)
    }

    /// Finds further partitions of the ready list. Each read finds the first run of a partition,
    /// and the next read begins at the end of that partition.
    fn continue_full_scan(&mut self, view: &impl View) -> Result<(), StorageFault> {
        for _ in 0..READS_PER_BATCH_MAX {
            let Some(from) = self.full_scan_from.take() else { break };
            let page = view.scan(Table::Ready, &from, &END_KEY, 1)?;
            let Some((key, _)) = page.first() else { break };

            let first = keys::Ready::parts(key)?;
            self.add(first);

            let end_of_partition = PartitionId::of(first).position(SORT_KEY_MAX);
            self.full_scan_from = Some(Key::Ready(end_of_partition).encode());
        }
        Ok(())
    }

    /// Discards a partition's cached requirements, and its entry in `by_worker` or `by_queue`.
    fn forget_worker_requirements(&mut self, id: PartitionId) {
        let Some(demands) = self.parts.get_mut(&id).and_then(|part| part.demands.take()) else {
            return;
        };

        let (index, name) = match demands.worker {
            Some(worker) => (&mut self.by_worker, worker),
            None => (&mut self.by_queue, demands.queue.unwrap_or_default()),
        };
        if let Some(parts) = index.get_mut(&name) {
            parts.remove(&id);
            if parts.is_empty() {
                index.remove(&name);
            }
        }
    }

    fn remove_partition(&mut self, id: PartitionId) {
        self.forget_worker_requirements(id);

        if let Some(line) = self.parts.remove(&id).and_then(|part| part.line)
            && let Entry::Occupied(mut line) = self.lines.entry(line)
        {
            line.get_mut().partition_count -= 1;
            if line.get().partition_count == 0 {
                line.remove();
            }
        }
    }
}

/// Returns the rank of a partition. Moves its line back, if the partition's first run has arrived
/// after the line's last turn.
///
/// All partitions of a line rank by the line's place, so that the turns of their calls decide among
/// them. A call that started before its turn would advance the time of its rotation, and the next
/// new group key would wait for all calls in between.
fn rank_partition(
    lines: &mut HashMap<u64, Line>,
    id: PartitionId,
    part: &ReadyListPartition,
) -> PartitionRank {
    let mut turn = Turn { latest_due: part.head.due, serial_number: 0 };

    // A line can outlive its runs, if one of its partitions has no worker. Its last turn must not
    // let a newer run pass those that were ready before.
    if let Some(line) = part.line.and_then(|line| lines.get_mut(&line)) {
        line.place = line.place.max(turn);
        turn = line.place;
    }

    PartitionRank {
        priority: id.priority,
        turn: Reverse(turn),
        head: Reverse(part.head),
        class: id.class,
    }
}

/// Returns the id of the line in which the partition of a run takes turns, if it does.
fn line_of(run: &Run, partition: PartitionId) -> Option<u64> {
    let queue = run.queue.as_deref().filter(|queue| is_application_queue(queue))?;
    let key = match run.releases {
        Some(_) => Key::Rotation(run.id.task, RotationId::new(partition.priority, queue)),
        None => Key::Ready(partition.position(SORT_KEY_MAX)),
    };
    Some(identity_hash(&key.encode()))
}

#[cfg(test)]
mod tests;
