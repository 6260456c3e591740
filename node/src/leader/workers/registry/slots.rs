//! Tracks which runs occupy the workers' slots, and chooses the worker for the next run.
//!
//! A run occupies a slot from the moment its assignment is planned until its end is reported or
//! applied. Workers with free slots are indexed by queue and load. Choosing a worker therefore
//! needs no scan of all workers, unless the run asks for certain labels.
//!
//! Each occupied slot counts towards the [share](crate::shared::shares) of its run's namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use parking_lot::MutexGuard;
use sched_core::StorageFault;
use sched_core::ids::{AttemptToken, DEFAULT_NAMESPACE, RunId, SessionId};
use sched_core::plan::WorkerRequirements;
use sched_core::run::queue::Isolation;
use sched_core::tables::View;
use sched_core::workers::session::serves_queue;

use super::{SessionEntry, State};
use crate::shared::shares::{Permit, QuotaKey, Shares, Standing};
use crate::state;

/// Sort key for choosing a worker: whether it is full, its used slots, and its session. The least
/// loaded worker comes first. Full workers, which can only prefetch runs, come last.
type AssignmentRank = (bool, u32, SessionId);

/// Workers with free slots.
#[derive(Default)]
pub(super) struct FreeSlotIndex {
    /// The available workers for each queue, best first. The empty name is used for runs that have
    /// no queue.
    by_queue: BTreeMap<String, BTreeSet<AssignmentRank>>,
    /// Workers that got a free slot since the dispatcher's last round.
    freed: BTreeSet<SessionId>,
    /// Whether the dispatcher still has unassigned ready runs that may fit the free slots.
    has_backlog: bool,
    /// The runs that the dispatcher's latest batch assigns, while that batch is in flight.
    assigning: Vec<RunId>,
}

/// A worker slot that a run occupies.
pub(super) struct HeldSlot {
    /// The attempt's token; `None` while the run is being assigned.
    token: Option<AttemptToken>,
    /// The first permit counts this slot against the run's namespace. For a backfill run, the
    /// second permit also counts it among the slots that backfills use.
    _permits: (Permit, Option<Permit>),
}

/// Counts the slots that each namespace and its backfills use, and holds the limit for each
/// namespace.
#[derive(Default)]
pub(super) struct SlotShares {
    namespaces: Shares,
    backfills: Shares,
    /// The `running_max` limit of each namespace that has rules. The map is empty if no namespace
    /// has a limit.
    limits: BTreeMap<QuotaKey, Option<u64>>,
}

/// Returns the key for counting the slots that backfill runs use. Runs share a key if they are in
/// the same namespace and need the same workers.
fn backfill_key(demands: &WorkerRequirements) -> QuotaKey {
    let workers = (&demands.queue, &demands.placement.require, &demands.worker);
    QuotaKey::from_name(&format!("{} {workers:?}", demands.namespace))
}

impl SlotShares {
    fn take(&mut self, demands: &WorkerRequirements, token: Option<AttemptToken>) -> HeldSlot {
        let backfill = demands.is_backfill.then(|| self.backfills.take(backfill_key(demands)));
        let permits = (self.namespaces.take(QuotaKey::from_name(&demands.namespace)), backfill);
        HeldSlot { token, _permits: permits }
    }

    fn limit(&self, namespace: &str) -> Option<u64> {
        if self.limits.is_empty() {
            return None;
        }
        let rule_of = |name: &str| self.limits.get(&QuotaKey::from_name(name)).copied();
        rule_of(namespace).or_else(|| rule_of(DEFAULT_NAMESPACE))?
    }
}

impl SessionEntry {
    fn queue_names(&self) -> impl Iterator<Item = &str> {
        let unnamed = serves_queue(&self.params.queues, None).then_some("");
        self.params.queues.iter().map(String::as_str).chain(unnamed)
    }

    pub(super) fn meets_requirements(&self, demands: &WorkerRequirements) -> bool {
        demands.allows_worker(
            &self.params.worker,
            &self.params.queues,
            (&self.params.labels, self.params.dedicated),
            &self.params.namespaces,
        )
    }

    fn rank(&self, id: SessionId) -> Option<AssignmentRank> {
        let has_place =
            self.accepts_runs() && self.used_slots() < self.params.slots + self.params.prefetch;
        let has_lone_run = matches!(self.suspect, Some((_, Isolation::Alone)));
        (has_place && !self.is_drained && !has_lone_run).then_some((
            self.free_slots() == 0,
            self.used_slots(),
            id,
        ))
    }

    /// Drops the progress reports of runs that occupy no slot. Does nothing while a slot is
    /// reserved, because one of these runs may be about to get the reserved slot.
    fn forget_progress_of_runs_without_slot(&mut self) {
        if self.reserved == 0 {
            self.progress.retain(|run, _| self.held.contains_key(run));
        }
    }
}

impl State {
    /// Reloads a session's attempts from the tables. Slots for assignments that are planned but not
    /// yet applied are kept.
    pub(super) fn load_held_attempts(
        &mut self,
        view: &impl View,
        id: SessionId,
    ) -> Result<(), StorageFault> {
        let mut attempts = Vec::new();
        let mut suspect = None;
        for run in state::runs_held_by(view, id)? {
            if let Some(run) = state::read_run(view, run)?
                && let Some((token, _)) = run.state.current_attempt_and_session()
            {
                suspect = suspect.or(run.isolation().map(|isolation| (run.id, isolation)));
                attempts.push((
                    run.id,
                    self.shares.take(&WorkerRequirements::from_run(&run), Some(token)),
                ));
            }
        }
        self.update_session(id, |entry| {
            entry.held.retain(|_, slot| slot.token.is_none());
            entry.suspect =
                suspect.or(entry.suspect.filter(|(run, _)| entry.held.contains_key(run)));
            entry.held.extend(attempts);
            entry.forget_progress_of_runs_without_slot();
        });
        Ok(())
    }

    /// Applies `change` to a session, and updates the index of free slots. `change` must not modify
    /// the session's queues.
    pub(super) fn update_session<T>(
        &mut self,
        id: SessionId,
        change: impl FnOnce(&mut SessionEntry) -> T,
    ) -> Option<T> {
        let entry = self.sessions.get_mut(&id)?;
        let before = entry.rank(id);
        let had_suspect = entry.suspect.is_some();
        let result = change(entry);
        if had_suspect && entry.suspect.is_none() {
            self.index.freed.insert(id);
        }
        let after = entry.rank(id);
        if before == after {
            return Some(result);
        }
        for queue in entry.queue_names() {
            let ranks = match self.index.by_queue.get_mut(queue) {
                Some(ranks) => ranks,
                None => self.index.by_queue.entry(queue.to_owned()).or_default(),
            };
            if let Some(rank) = before {
                ranks.remove(&rank);
            }
            ranks.extend(after);
            if ranks.is_empty() {
                self.index.by_queue.remove(queue);
            }
        }
        let has_slot = |rank: Option<AssignmentRank>| rank.map(|(is_full, ..)| !is_full);
        if has_slot(before) < has_slot(after) {
            self.index.freed.insert(id);
        }
        Some(result)
    }
}

/// A lock guard that gives access to the slots of all workers.
pub(crate) struct Slots<'a>(pub(super) MutexGuard<'a, State>);

impl Slots<'_> {
    /// Returns the best worker that has a free slot. The worker with the most preferred labels
    /// wins. Ties go to a worker that the run does not ask to avoid, and then to the least loaded
    /// worker.
    pub(in crate::leader) fn choose_worker(
        &self,
        demands: &WorkerRequirements,
    ) -> Option<SessionId> {
        let mut best = None;
        for (id, entry) in self.matching_workers(demands, false) {
            let distance = demands.preference_penalty(&entry.params.worker, &entry.params.labels);
            if distance == (0, false) {
                return Some(id);
            }
            if best.is_none_or(|(nearest, _)| distance < nearest) {
                best = Some((distance, id));
            }
        }
        best.map(|(_, id)| id)
    }

    /// Returns the least loaded worker that meets `demands` and can prefetch a run. To prefetch is
    /// to accept a run while all slots are busy. `waiting` holds the requirements of runs that are
    /// waiting for a slot. If a worker could take one of those runs, it is skipped, because that
    /// run should get its next free slot.
    pub(in crate::leader) fn choose_to_prefetch(
        &self,
        demands: &WorkerRequirements,
        waiting: &[WorkerRequirements],
    ) -> Option<SessionId> {
        let is_spare = |(_, entry): &(_, &SessionEntry)| {
            !waiting.iter().any(|waiting| entry.meets_requirements(waiting))
        };
        self.matching_workers(demands, true).find(is_spare).map(|(id, _)| id)
    }

    /// Returns the workers that meet `demands`. If `is_full` is false, it considers workers with a
    /// free slot. Otherwise it considers full workers that can still prefetch a run.
    fn matching_workers(
        &self,
        demands: &WorkerRequirements,
        is_full: bool,
    ) -> impl Iterator<Item = (SessionId, &SessionEntry)> {
        // A child run must execute on a specific worker, so look that worker up by name. For other
        // runs, look up the workers by queue.
        let (named, ranks) = match &demands.worker {
            Some(worker) => (self.0.by_name.get(worker), None),
            None => (None, self.0.index.by_queue.get(demands.queue.as_deref().unwrap_or_default())),
        };
        let named = named.into_iter().flatten().filter_map(|id| self.0.sessions.get(id)?.rank(*id));
        let ranks = ranks
            .into_iter()
            .flat_map(move |ranks| ranks.range((is_full, 0, SessionId::default())..));
        let ranks = ranks.take_while(move |rank| rank.0 == is_full).copied();
        let ranks = ranks.chain(named.filter(move |rank| rank.0 == is_full));
        let entries = ranks.filter_map(|(.., id)| Some((id, self.0.sessions.get(&id)?)));
        entries.filter(|(_, entry)| {
            entry.meets_requirements(demands)
                && (demands.isolation.is_none() || entry.suspect.is_none())
        })
    }

    /// Chooses a worker for a run that is about to be created. Returns `None` if older ready runs
    /// may be waiting for the free slots. Also returns `None` if the namespace limits its running
    /// runs, because only the dispatcher enforces that limit.
    pub(in crate::leader) fn choose_for_new_run(
        &self,
        demands: &WorkerRequirements,
    ) -> Option<SessionId> {
        let index = &self.0.index;
        let is_unlimited = self.0.shares.limit(&demands.namespace).is_none();
        (is_unlimited && !index.has_backlog && index.freed.is_empty())
            .then(|| self.choose_worker(demands))?
    }

    /// Returns the sort key that decides which namespace gets the next free slot.
    pub(in crate::leader) fn standing(&self, namespace: QuotaKey) -> Standing {
        self.0.shares.namespaces.standing(namespace)
    }

    /// Whether a run with these requirements must wait even if slots are free. Any run must wait if
    /// its namespace has reached its limit on running runs. A backfill run must also wait if it
    /// would take the last free slot while a similar backfill run already has a slot. Runs are
    /// similar if they have the same namespace, queue, required labels and required worker.
    pub(in crate::leader) fn is_beyond_share(&self, demands: &WorkerRequirements) -> bool {
        let shares = &self.0.shares;
        let is_reached = |most: u64| {
            shares.namespaces.held_by(QuotaKey::from_name(&demands.namespace)) as u64 >= most
        };
        let leaves_a_slot = || {
            let workers = self.matching_workers(demands, false).take(2);
            workers.map(|(_, entry)| entry.free_slots()).sum::<u32>() > 1
        };
        shares.limit(&demands.namespace).is_some_and(is_reached)
            || (demands.is_backfill
                && shares.backfills.held_by(backfill_key(demands)) > 0
                && !leaves_a_slot())
    }

    /// Loads each namespace's limit on concurrent runs. If there were no limits before, this also
    /// reloads all attempts from the tables. The reload ensures that a run is counted even if its
    /// worker has not yet connected to this leader.
    pub(in crate::leader) fn load_limits(&mut self, view: &impl View) -> Result<(), StorageFault> {
        let had_none = take(&mut self.0.shares.limits).is_empty();
        let limits = state::running_limits(view)?;
        if limits.iter().all(|(_, limit)| limit.is_none()) {
            return Ok(());
        }
        let by_key = limits.iter().map(|(name, limit)| (QuotaKey::from_name(name), *limit));
        self.0.shares.limits = by_key.collect();
        if had_none { self.reload(view) } else { Ok(()) }
    }

    /// Whether a worker may take runs with these requirements.
    pub(in crate::leader) fn matches_demands(
        &self,
        id: SessionId,
        demands: &WorkerRequirements,
    ) -> bool {
        self.0.sessions.get(&id).is_some_and(|entry| entry.meets_requirements(demands))
    }

    /// Returns the names of the queues that a worker serves. An empty name means that it also takes
    /// runs that have no queue.
    pub(in crate::leader) fn session_queues(&self, id: SessionId) -> impl Iterator<Item = &str> {
        self.0.sessions.get(&id).into_iter().flat_map(SessionEntry::queue_names)
    }

    /// Returns the name of a session's worker.
    pub(in crate::leader) fn session_worker(&self, id: SessionId) -> Option<&str> {
        self.0.sessions.get(&id).map(|entry| entry.params.worker.as_str())
    }

    /// Whether the run occupies a slot on this worker.
    pub(in crate::leader) fn holds(&self, id: SessionId, run: RunId) -> bool {
        self.0.sessions.get(&id).is_some_and(|entry| entry.held.contains_key(&run))
    }

    /// Gives a slot to a run whose assignment is planned.
    pub(in crate::leader) fn hold(
        &mut self,
        id: SessionId,
        run: RunId,
        demands: &WorkerRequirements,
    ) {
        let slot = self.0.shares.take(demands, None);
        self.0.update_session(id, |entry| {
            entry.held.insert(run, slot);
            entry.suspect = entry.suspect.or(demands.isolation.map(|isolation| (run, isolation)));
        });
    }

    /// Records an assigned attempt in the slot that was set aside for its run. If no slot was set
    /// aside, the attempt takes a new slot.
    pub(in crate::leader) fn hold_attempt(
        &mut self,
        id: SessionId,
        run: RunId,
        token: AttemptToken,
        namespace: QuotaKey,
    ) {
        let token = Some(token);
        if let Some(slot) = self.0.sessions.get_mut(&id).and_then(|entry| entry.held.get_mut(&run))
        {
            slot.token = token;
            return;
        }
        let permits = (self.0.shares.namespaces.take(namespace), None);
        self.0.update_session(id, |entry| {
            entry.held.insert(run, HeldSlot { token, _permits: permits })
        });
    }

    /// Frees the run's slot, but only if the slot's token equals `token`. Without this check, the
    /// call could free the slot of a later attempt of the same run. Pass `None` for an assignment
    /// that was only planned.
    pub(in crate::leader) fn release(
        &mut self,
        id: SessionId,
        run: RunId,
        token: Option<AttemptToken>,
    ) {
        self.0.update_session(id, |entry| {
            if entry.held.get(&run).is_some_and(|slot| slot.token == token) {
                entry.held.remove(&run);
                entry.suspect.take_if(|(suspect, _)| *suspect == run);
                entry.progress.remove(&run);
            }
        });
    }

    /// Frees the slots of the [`Reservation`](super::Reservation)s that were dropped.
    pub(in crate::leader) fn end_reservations(&mut self) {
        for id in take(&mut self.0.ended_reservations) {
            self.0.update_session(id, |entry| {
                entry.reserved = entry.reserved.saturating_sub(1);
                entry.forget_progress_of_runs_without_slot();
            });
        }
    }

    /// Returns the workers that have become available since the last call, because they now have a
    /// free slot or room to prefetch a run.
    pub(in crate::leader) fn take_freed(&mut self) -> BTreeSet<SessionId> {
        take(&mut self.0.index.freed)
    }

    /// Records whether the dispatcher still has unassigned ready runs that may fit the free slots.
    pub(in crate::leader) fn set_backlog(&mut self, has_backlog: bool) {
        self.0.index.has_backlog = has_backlog;
    }

    /// Returns the runs whose assignment the dispatcher has just proposed. A new run cannot
    /// overtake them.
    pub(crate) fn assigning(&mut self) -> &mut Vec<RunId> {
        &mut self.0.index.assigning
    }

    /// Marks a worker as drained or not.
    pub(in crate::leader) fn set_drained(&mut self, worker: &str, drained: bool) {
        if drained {
            self.0.drained.insert(worker.to_owned());
        } else {
            self.0.drained.remove(worker);
        }
        for id in self.0.by_name.get(worker).cloned().unwrap_or_default() {
            self.0.update_session(id, |entry| entry.is_drained = drained);
        }
    }

    /// Reloads the drained workers and all attempts from the tables, for example after the
    /// dispatcher has missed some effects.
    pub(in crate::leader) fn reload(&mut self, view: &impl View) -> Result<(), StorageFault> {
        self.0.drained = state::drained_worker_names(view)?;
        let is_drained = |(id, entry): (&SessionId, &SessionEntry)| {
            (*id, self.0.drained.contains(&entry.params.worker))
        };
        for (id, is_drained) in self.0.sessions.iter().map(is_drained).collect::<Vec<_>>() {
            self.0.update_session(id, |entry| entry.is_drained = is_drained);
            self.0.load_held_attempts(view, id)?;
        }
        Ok(())
    }
}
