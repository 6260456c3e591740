//! The dispatcher's index of the ready list.
//!
//! The list has a *part* for each class of requirements and each priority. The index knows where each part begins, so no read passes over
//! deleted entries. A part is read only if it got a run, or if a worker that fits it got a free slot. So parts without a worker cost
//! nothing.
//!
//! The next slot goes to the namespace that has fewest ([`crate::shared::shares`]). Priority and due time order the runs within a namespace.

use crate::leader::workers::registry::Slots;
use crate::shared::shares::{QuotaKey, Standing};
use crate::state::{self, END_KEY};
use sched_core::command::AssignItem;
use sched_core::ids::{RunId, TaskId};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::plan::WorkerRequirements;
use sched_core::run::PARENT_CLASS;
use sched_core::tables::{Key, ReadyPosition, Table, View, keys};
use sched_core::{StorageFault, Timestamp};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, VecDeque};

/// Entries per read of a part.
const ENTRIES_PER_PARTITION_READ: usize = 32;
/// Reads after which a round ends. The next one continues.
const READS_PER_BATCH_MAX: usize = 256;

/// Class and priority.
type PartitionId = (u64, i8);
/// Order of the runs within a part.
type SortKey = (Timestamp, RunId);

/// A key that sorts after all runs.
const SORT_KEY_MAX: SortKey = (Timestamp::MAX, RunId::new(TaskId(u64::MAX), u64::MAX));

/// A part that may have runs.
struct ReadyListPartition {
    /// All ready runs before this are being assigned.
    head: SortKey,
    /// What the runs of this part require of a worker; `None` until one of the runs is read.
    demands: Option<WorkerRequirements>,
}

/// A run with a reserved slot.
pub(super) struct PlannedAssignment {
    pub(super) item: AssignItem,
    place: ReadyPosition,
}

/// Order of the parts of a namespace: priority, first run, class. The greatest comes first.
type PartitionRank = (i8, Reverse<SortKey>, u64);

/// The parts that a round has yet to look at. Those that were never read have no namespace, and come first.
#[derive(Default)]
struct Candidates {
    parts: BTreeMap<Option<QuotaKey>, BinaryHeap<PartitionRank>>,
    /// Namespaces in the order in which they get slots. An entry can be outdated, but its namespace only moves back during a round.
    order: BTreeSet<(Standing, Option<QuotaKey>)>,
}

impl Candidates {
    fn push(&mut self, (class, priority): PartitionId, part: &ReadyListPartition) {
        let namespace = part.demands.as_ref().map(|demands| QuotaKey::from_name(&demands.namespace));
        let parts = self.parts.entry(namespace).or_insert_with(|| {
            self.order.insert((Standing::default(), namespace));
            BinaryHeap::new()
        });
        parts.push((priority, Reverse(part.head), class));
    }

    fn pop(&mut self, slots: &Slots<'_>) -> Option<PartitionId> {
        loop {
            let (known, namespace) = *self.order.first()?;
            let rival = namespace.filter(|_| self.order.len() > 1);
            let standing = rival.map_or(known, |namespace| slots.standing(namespace));
            if standing != known {
                self.order.pop_first();
                self.order.insert((standing, namespace));
            } else if let Some((priority, _, class)) = self.parts.get_mut(&namespace).and_then(BinaryHeap::pop) {
                return Some((class, priority));
            } else {
                self.order.pop_first();
                self.parts.remove(&namespace);
            }
        }
    }
}

/// See the module docs.
#[derive(Default)]
pub(super) struct ReadyList {
    parts: BTreeMap<PartitionId, ReadyListPartition>,
    /// Parts with known requirements, by queue, except those of children.
    by_queue: BTreeMap<String, BTreeSet<PartitionId>>,
    /// Parts of children, by worker. There can be as many as workers.
    by_worker: BTreeMap<String, BTreeSet<PartitionId>>,
    /// Parts whose first run may fit a free slot.
    changed: BTreeSet<PartitionId>,
    /// Parts whose first run cannot be prefetched, and waits for a slot of a worker that prefetches. Later runs must not take its place.
    waiting: BTreeSet<PartitionId>,
    /// Parts that wait although slots may be free ([`Slots::is_beyond_share`]).
    beyond_share: BTreeSet<PartitionId>,
    /// Runs in proposals that are in flight, and their latest places.
    assigning: HashMap<RunId, ReadyPosition>,
    /// Key at which the search for parts continues.
    search: Option<Vec<u8>>,
    /// The last round ended at a limit.
    is_cut: bool,
}

fn to_ready_position((class, priority): PartitionId, (due, run): SortKey) -> ReadyPosition {
    ReadyPosition { class, priority, due, run }
}

fn decode_ready_key(key: &[u8]) -> Result<ReadyPosition, StorageFault> {
    keys::Ready::parts(key)
}

fn may_be_prefetched(view: &impl View, id: RunId) -> Result<bool, StorageFault> {
    let found = state::read_run(view, id)?.zip(state::read_task_status(view, id.task)?);
    Ok(found.is_some_and(|(run, task)| run.may_be_prefetched(&task)))
}

impl ReadyList {
    /// Notes a run that has become ready. Parents are left to the expander.
    pub(super) fn add(&mut self, place: ReadyPosition) {
        if place.class == PARENT_CLASS {
            return;
        }
        let (id, head) = ((place.class, place.priority), (place.due, place.run));
        let part = self.parts.entry(id).or_insert(ReadyListPartition { head, demands: None });
        part.head = part.head.min(head);
        self.changed.insert(id);
    }

    /// Notes that the assignment of a run is applied.
    pub(super) fn mark_assigned(&mut self, run: RunId) {
        self.assigning.remove(&run);
    }

    /// Takes back a run that was not assigned. It may still be ready.
    pub(super) fn requeue(&mut self, planned: &PlannedAssignment) {
        let latest = self.assigning.remove(&planned.item.run);
        // Different requirements can hash to the same class, so the cached requirements may belong to another run.
        self.forget_worker_requirements((planned.place.class, planned.place.priority));
        self.add(latest.unwrap_or(planned.place));
    }

    /// Begins a search for all parts, which replaces effects that are missing.
    pub(super) fn start_full_scan(&mut self) {
        self.search = Some(Vec::new());
    }

    /// Marks the parts that fit a worker whose slots were freed, and those that are within their share again.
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

    /// Whether a round has anything to look at.
    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty() || self.search.is_some()
    }

    /// Whether another round is needed even if nothing else happens.
    pub(super) fn needs_another_batch(&self) -> bool {
        self.is_cut || self.search.is_some()
    }

    /// Reserves slots for the first runs of the changed parts, by the share of their namespace, then by priority and due time.
    pub(super) fn plan_assignments(
        &mut self,
        view: &impl View,
        slots: &mut Slots<'_>,
    ) -> Result<Vec<PlannedAssignment>, StorageFault> {
        let mut planned = Vec::new();
        // Continue the scan first, because undiscovered parts may have higher priorities. It ends in one round unless there are hundreds of
        // parts.
        self.continue_full_scan(view)?;
        self.changed.append(&mut self.waiting);
        let mut waiting = Vec::new();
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
                // No worker is free. The part is marked as changed again when a slot is freed.
                (Some(None), _) if waiting.is_empty() => continue,
                // Try this part again in the next round: the waiting runs that keep it from being prefetched may get other workers.
                (Some(None), _) => {
                    self.waiting.insert(id);
                    continue;
                }
                (Some(Some((session, prefetch))), Some(&(due, run))) if run != SORT_KEY_MAX.1 => {
                    if prefetch && !self.assigning.contains_key(&run) && !may_be_prefetched(view, run)? {
                        waiting.extend(part.demands.clone());
                        self.waiting.insert(id);
                        continue;
                    }
                    page.pop_front();
                    part.head = page.front().copied().unwrap_or((due, RunId::new(run.task, run.number + 1)));
                    let (item, place) = (AssignItem { run, session, prefetch }, to_ready_position(id, (due, run)));
                    if self.assigning.insert(run, place).is_none()
                        && let Some(demands) = &part.demands
                    {
                        slots.hold(session, run, demands);
                        planned.push(PlannedAssignment { item, place });
                    }
                }
                _ => {
                    reads += 1;
                    *page = self.read_partition(view, id)?;
                }
            }
            match self.parts.get(&id) {
                Some(part) if part.head != SORT_KEY_MAX => firsts.push(id, part),
                _ => self.remove_partition(id),
            }
        }
        let left = firsts.parts.into_values().flatten();
        self.changed.extend(left.map(|(priority, _, class)| (class, priority)));
        self.is_cut = !self.changed.is_empty();
        Ok(planned)
    }

    /// Returns the first runs of a part, followed by [`SORT_KEY_MAX`] if it has no others. Updates its head and its requirements.
    fn read_partition(&mut self, view: &impl View, id: PartitionId) -> Result<VecDeque<SortKey>, StorageFault> {
        let mut page = VecDeque::with_capacity(ENTRIES_PER_PARTITION_READ);
        let Some(part) = self.parts.get_mut(&id) else {
            return Ok(page);
        };
        let [from, to] = [part.head, SORT_KEY_MAX].map(|order| Key::Ready(to_ready_position(id, order)).encode());
        for (key, _) in view.scan(Table::Ready, &from, &to, ENTRIES_PER_PARTITION_READ)? {
            let ReadyPosition { due, run, .. } = decode_ready_key(&key)?;
            page.push_back((due, run));
        }
        part.head = page.front().copied().unwrap_or(SORT_KEY_MAX);
        if page.len() < ENTRIES_PER_PARTITION_READ {
            page.push_back(SORT_KEY_MAX);
        }
        if part.demands.is_none() && part.head != SORT_KEY_MAX {
            let first = part.head.1;
            let run = state::read_run(view, first)?;
            let run = run.ok_or_else(|| StorageFault::Inconsistent(format!("ready run {first} has no record")))?;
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
                let first = decode_ready_key(key)?;
                self.add(first);
                self.search = Some(Key::Ready(to_ready_position((first.class, first.priority), SORT_KEY_MAX)).encode());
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
