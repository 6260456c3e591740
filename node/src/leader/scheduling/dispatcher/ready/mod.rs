//! The dispatcher's in-memory index of the ready list.
//!
//! The list has one *partition* for each combination of worker requirements (the class) and
//! priority. The index remembers where each partition begins, so reads need not skip over deleted
//! entries. A partition is read only if it gained a run, or if a matching worker gained a free
//! slot. Partitions without a matching worker therefore cost nothing.
//!
//! The next free slot goes to the namespace that holds the fewest slots
//! ([`crate::shared::shares`]). Within a namespace, runs are ordered by priority and due time. But
//! the queues and jobs of applications take turns: when one of their partitions gets a slot, it
//! goes behind all runs that are ready at that moment.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque};

use sched_core::command::AssignItem;
use sched_core::ids::{RunId, TaskId};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::plan::WorkerRequirements;
use sched_core::run::PARENT_CLASS;
use sched_core::run::queue::is_application_queue;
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

/// Identifies a partition of the ready list by its class (a hash of the worker requirements) and
/// its priority.
type PartitionId = (u64, i8);
/// Orders the runs within a partition: by due time, then by run id.
type SortKey = (Timestamp, RunId);
/// The place of a partition that has had its turn: the latest due time that was known then, and the
/// serial number of the turn.
type Turn = (Timestamp, u64);

/// A key that sorts after all runs.
const SORT_KEY_MAX: SortKey = (Timestamp::MAX, RunId::new(TaskId(u64::MAX), u64::MAX));

/// One partition of the ready list, possibly empty. All runs in a partition have the same worker
/// requirements and priority.
struct ReadyListPartition {
    /// The position at which the next read starts. All ready runs before it are already being
    /// assigned.
    head: SortKey,
    /// What the runs in this partition require of a worker; `None` until one of the runs is read.
    demands: Option<WorkerRequirements>,
    /// The last turn, if the partition belongs to an application queue and has had one.
    turn: Option<Turn>,
}

/// A run with a reserved slot.
pub(super) struct PlannedAssignment {
    pub(super) item: AssignItem,
    place: ReadyPosition,
}

/// Orders the partitions within a namespace: by priority, then by last turn or else the due time of
/// the first run (earliest first), then by class. The partition with the greatest rank is served
/// first.
type PartitionRank = (i8, Reverse<(Turn, SortKey)>, u64);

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
    fn push(&mut self, (class, priority): PartitionId, part: &ReadyListPartition) {
        let namespace =
            part.demands.as_ref().map(|demands| QuotaKey::from_name(&demands.namespace));
        let parts = self.parts.entry(namespace).or_insert_with(|| {
            self.order.insert((Standing::default(), namespace));
            BinaryHeap::new()
        });
        parts.push((priority, Reverse((part.turn.unwrap_or((part.head.0, 0)), part.head)), class));
    }

    fn pop(&mut self, slots: &Slots<'_>) -> Option<PartitionId> {
        loop {
            let (known, namespace) = *self.order.first()?;
            let rival = namespace.filter(|_| self.order.len() > 1);
            let standing = rival.map_or(known, |namespace| slots.standing(namespace));
            if standing != known {
                self.order.pop_first();
                self.order.insert((standing, namespace));
            } else if let Some((priority, _, class)) =
                self.parts.get_mut(&namespace).and_then(BinaryHeap::pop)
            {
                return Some((class, priority));
            } else {
                self.order.pop_first();
                self.parts.remove(&namespace);
            }
        }
    }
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
    /// Partitions to examine in the next batch, because their first run may fit a free slot.
    changed: BTreeSet<PartitionId>,
    /// Partitions whose first run must wait for a free slot, because that run cannot be prefetched
    /// (sent to a busy worker in advance). A worker that could take the waiting run must not
    /// prefetch later runs, because they would overtake it.
    waiting: BTreeSet<PartitionId>,
    /// Partitions that must wait even if slots are free, because their namespace has used up its
    /// share of slots ([`Slots::is_beyond_share`]).
    beyond_share: BTreeSet<PartitionId>,
    /// Runs whose assignment is proposed but not yet applied, with their latest positions in the
    /// ready list.
    assigning: HashMap<RunId, ReadyPosition>,
    /// Key at which the full scan for partitions continues, or `None` if no scan is in progress.
    search: Option<Vec<u8>>,
    /// Whether the last batch stopped at a size or read limit and left work undone.
    is_cut: bool,
    /// The latest due time that was seen, and the number of turns so far.
    turn: Turn,
}

fn to_ready_position((class, priority): PartitionId, (due, run): SortKey) -> ReadyPosition {
    ReadyPosition { class, priority, due, run }
}

fn may_be_prefetched(
    view: &impl View,
    id: RunId,
    status: &LastRead<TaskStatus>,
) -> Result<bool, StorageFault> {
    let found = state::read_run(view, id)?.zip(status.read(view, Key::Status(id.task))?);
    Ok(found.is_some_and(|(run, task)| run.may_be_prefetched(&task) && !is_large_call(&run)))
}

impl ReadyList {
    /// Records that a run has become ready. Parent runs are ignored, because they are not assigned
    /// to workers. Instead, the expander creates their child runs.
    pub(super) fn add(&mut self, place: ReadyPosition) {
        if place.class == PARENT_CLASS {
            return;
        }
        let id = (place.class, place.priority);
        let head = (place.due, place.run);
        let part =
            self.parts.entry(id).or_insert(ReadyListPartition { head, demands: None, turn: None });
        self.turn.0 = self.turn.0.max(place.due);
        part.head = part.head.min(head);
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
        self.forget_worker_requirements((planned.place.class, planned.place.priority));
        self.add(latest.unwrap_or(planned.place));
    }

    /// Starts a scan that finds all partitions of the ready list again, in case the dispatcher has
    /// missed a notification (an effect) from `apply`.
    pub(super) fn start_full_scan(&mut self) {
        self.search = Some(Vec::new());
    }

    /// Marks partitions to be examined in the next batch. A partition is marked if a matching
    /// worker has freed a slot, or if its namespace is back within its share of slots.
    pub(super) fn mark_parts_for_freed_slots(&mut self, slots: &mut Slots<'_>) {
        self.beyond_share.retain(|id| {
            let demands = self.parts.get(id).and_then(|part| part.demands.as_ref());
            let stays = demands.is_some_and(|demands| slots.is_beyond_share(demands));
            if !stays {
                self.changed.insert(*id);
            }
            stays
        });
        for session in slots.take_freed() {
            let served = slots.session_queues(session).filter_map(|queue| self.by_queue.get(queue));
            let own = slots.session_worker(session).and_then(|worker| self.by_worker.get(worker));
            for id in served.chain(own).flatten() {
                let demands = self.parts.get(id).and_then(|part| part.demands.as_ref());
                if demands.is_some_and(|demands| slots.matches_demands(session, demands)) {
                    self.changed.insert(*id);
                }
            }
        }
    }

    /// Whether any partition has changed, or a full scan is in progress.
    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty() || self.search.is_some()
    }

    /// Whether work is left over. If so, another batch must start without waiting for a new event.
    pub(super) fn needs_another_batch(&self) -> bool {
        self.is_cut || self.search.is_some()
    }

    /// Reserves worker slots for the runs at the front of each changed partition of the ready
    /// queue. The namespace that holds the fewest slots goes first. Within a namespace, runs go by
    /// priority, then by turn or due time.
    pub(super) fn plan_assignments(
        &mut self,
        view: &impl View,
        slots: &mut Slots<'_>,
    ) -> Result<Vec<PlannedAssignment>, StorageFault> {
        let mut planned = Vec::new();
        // Continue the full scan first, because undiscovered partitions may have higher priorities.
        // The scan finishes within one batch unless there are hundreds of partitions.
        self.continue_full_scan(view)?;
        self.changed.append(&mut self.waiting);
        let mut waiting = Vec::new();
        let status = LastRead::default();
        let mut firsts = Candidates::default();
        for id in std::mem::take(&mut self.changed) {
            if let Some(part) = self.parts.get(&id) {
                firsts.push(id, part);
            }
        }
        let (mut pages, mut reads) = (BTreeMap::<PartitionId, VecDeque<SortKey>>::new(), 0);
        while planned.len() < ITEMS_PER_COMMAND_MAX
            && reads < READS_PER_BATCH_MAX
            && let Some(id) = firsts.pop(slots)
        {
            let Some(part) = self.parts.get_mut(&id) else { continue };
            if part.demands.as_ref().is_some_and(|demands| slots.is_beyond_share(demands)) {
                self.beyond_share.insert(id);
                continue;
            }
            let choose = |demands| match slots.choose_worker(demands) {
                Some(session) => Some((session, false)),
                None => Some((slots.choose_to_prefetch(demands, &waiting)?, true)),
            };
            let session = part.demands.as_ref().map(choose);
            let page = pages.entry(id).or_default();
            match (session, page.front()) {
                // No worker is free. The partition is marked as changed again when a slot is freed.
                (Some(None), _) if waiting.is_empty() => continue,
                // No slot is free, and no worker can prefetch this partition's runs (accept them in
                // advance). The only obstacle to prefetching may be that earlier runs are still
                // waiting for a slot. Those runs may soon find other workers, so try again in the
                // next batch.
                (Some(None), _) => {
                    self.waiting.insert(id);
                    continue;
                }
                (Some(Some((session, prefetch))), Some(&(due, run))) if run != SORT_KEY_MAX.1 => {
                    if prefetch
                        && !self.assigning.contains_key(&run)
                        && !may_be_prefetched(view, run, &status)?
                    {
                        waiting.extend(part.demands.clone());
                        self.waiting.insert(id);
                        continue;
                    }
                    page.pop_front();
                    part.head = page
                        .front()
                        .copied()
                        .unwrap_or((due, RunId::new(run.task, run.number + 1)));
                    let item = AssignItem { run, session, prefetch };
                    let place = to_ready_position(id, (due, run));
                    if self.assigning.insert(run, place).is_none()
                        && let Some(demands) = &part.demands
                    {
                        slots.hold(session, run, demands);
                        self.turn.1 += 1;
                        part.turn = demands
                            .queue
                            .as_deref()
                            .is_some_and(is_application_queue)
                            .then_some(self.turn);
                        planned.push(PlannedAssignment { item, place });
                    }
                }
                _ => {
                    reads += 1;
                    *page = self.read_partition(view, id)?;
                }
            }
            match self.parts.get(&id) {
                Some(part) if part.head != SORT_KEY_MAX => {
                    self.turn.0 = self.turn.0.max(part.head.0);
                    firsts.push(id, part);
                }
                _ => self.remove_partition(id),
            }
        }
        let left = firsts.parts.into_values().flatten();
        self.changed.extend(left.map(|(priority, _, class)| (class, priority)));
        self.is_cut = !self.changed.is_empty();
        Ok(planned)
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
        let [from, to] = [part.head, SORT_KEY_MAX]
            .map(|order| Key::Ready(to_ready_position(id, order)).encode());
        for (key, _) in view.scan(Table::Ready, &from, &to, ENTRIES_PER_PARTITION_READ)? {
            let ReadyPosition { due, run, .. } = keys::Ready::parts(&key)?;
            page.push_back((due, run));
        }
        part.head = page.front().copied().unwrap_or(SORT_KEY_MAX);
        if page.len() < ENTRIES_PER_PARTITION_READ {
            page.push_back(SORT_KEY_MAX);
        }
        if part.demands.is_none() && part.head != SORT_KEY_MAX {
            let first = part.head.1;
            let run = state::read_run(view, first)?;
            let run = run.ok_or_else(|| {
                StorageFault::Inconsistent(format!("ready run {first} has no record"))
            })?;
            let parts = match run.required_worker() {
                Some(worker) => self.by_worker.entry(worker.to_owned()),
                None => self.by_queue.entry(run.queue.clone().unwrap_or_default()),
            };
            parts.or_default().insert(id);
            part.demands = Some(WorkerRequirements::from_run(&run));
        }
        Ok(page)
    }

    fn continue_full_scan(&mut self, view: &impl View) -> Result<(), StorageFault> {
        for _ in 0..READS_PER_BATCH_MAX {
            let Some(from) = self.search.take() else { break };
            if let Some((key, _)) = view.scan(Table::Ready, &from, &END_KEY, 1)?.first() {
                let first = keys::Ready::parts(key)?;
                self.add(first);
                self.search = Some(
                    Key::Ready(to_ready_position((first.class, first.priority), SORT_KEY_MAX))
                        .encode(),
                );
            }
        }
        Ok(())
    }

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
        self.parts.remove(&id);
    }
}

#[cfg(test)]
mod tests;
