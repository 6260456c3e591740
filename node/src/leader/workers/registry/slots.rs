//! Tracks which runs occupy the workers' slots, and chooses the worker for the next run.
//!
//! A run occupies a slot from the moment its assignment is planned until its end is reported or
//! applied. Workers with free slots are indexed by queue and load. Choosing a worker therefore
//! needs no scan of all workers, unless the run asks for certain labels.
//!
//! Each occupied slot counts towards the [share](crate::shared::shares) of its run's namespace.
//!
//! A slot is occupied in one of three ways:
//!
//! - *Planned*: the run's `Assign` is not yet applied, so the slot has no attempt token
//!   ([`Slots::hold`]).
//! - *Assigned*: the slot has the token of the run's attempt ([`Slots::hold_attempt`]).
//! - *Reserved*: the run is still being submitted and has no id yet
//!   ([`Reservation`](super::Reservation)).
//!
//! A *suspect* is a run that has repeatedly lost its workers, and so may be what crashes them
//! ([`Isolation`]). A worker gets at most one suspect at a time.

use std::collections::{BTreeMap, BTreeSet};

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

/// Sort key for choosing a worker. The least loaded worker comes first, and full workers come last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AssignmentRank {
    occupancy: Occupancy,
    used_slots: u32,
    session: SessionId,
}

/// How an available worker would take another run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Occupancy {
    /// The worker can start the run at once.
    HasFreeSlot,
    /// All slots are busy, so the worker can only prefetch the run.
    Full,
}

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
    /// Counts this slot against the run's namespace.
    _namespace_permit: Permit,
    /// For a backfill run, also counts this slot among the slots that backfills use.
    _backfill_permit: Option<Permit>,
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
    /// Returns a slot that counts towards the shares of a run with these requirements.
    fn take(&mut self, demands: &WorkerRequirements, token: Option<AttemptToken>) -> HeldSlot {
        let backfill_permit = if demands.is_backfill {
            Some(self.backfills.take(backfill_key(demands)))
        } else {
            None
        };
        let namespace_permit = self.namespaces.take(QuotaKey::from_name(&demands.namespace));

        HeldSlot { token, _namespace_permit: namespace_permit, _backfill_permit: backfill_permit }
    }

    /// Returns a namespace's limit on running runs. A namespace without rules of its own inherits
    /// the limit of the default namespace.
    fn limit(&self, namespace: &str) -> Option<u64> {
        if self.limits.is_empty() {
            return None;
        }

        let rule_of = |name: &str| self.limits.get(&QuotaKey::from_name(name)).copied();
        rule_of(namespace).or_else(|| rule_of(DEFAULT_NAMESPACE)).flatten()
    }
}

impl SessionEntry {
    /// Returns the queues that the worker serves. The empty name stands for runs without a queue.
    fn queue_names(&self) -> impl Iterator<Item = &str> {
        let takes_runs_without_queue = serves_queue(&self.params.queues, None);
        let empty_name = if takes_runs_without_queue { Some("") } else { None };
        self.params.queues.iter().map(String::as_str).chain(empty_name)
    }

    pub(super) fn meets_requirements(&self, demands: &WorkerRequirements) -> bool {
        demands.allows_worker(
            &self.params.worker,
            &self.params.queues,
            (&self.params.labels, self.params.dedicated),
            &self.params.namespaces,
        )
    }

    /// Returns the worker's rank in the [`FreeSlotIndex`], or `None` if it can take no further run.
    fn rank(&self, id: SessionId) -> Option<AssignmentRank> {
        let used_slots = self.used_slots();
        let can_take_more =
            self.accepts_runs() && used_slots < self.params.slots + self.params.prefetch;
        let has_lone_run = matches!(self.suspect, Some((_, Isolation::Alone)));
        if !can_take_more || self.is_drained || has_lone_run {
            return None;
        }

        let occupancy =
            if self.free_slots() > 0 { Occupancy::HasFreeSlot } else { Occupancy::Full };
        Some(AssignmentRank { occupancy, used_slots, session: id })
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
        for run_id in state::runs_held_by(view, id)? {
            let Some(run) = state::read_run(view, run_id)? else { continue };
            let Some((token, _)) = run.state.current_attempt_and_session() else { continue };
            if !run.occupies_slot() {
                continue;
            }

            if suspect.is_none() {
                suspect = run.isolation().map(|isolation| (run.id, isolation));
            }
            let slot = self.shares.take(&WorkerRequirements::from_run(&run), Some(token));
            attempts.push((run.id, slot));
        }

        self.update_session(id, |entry| {
            entry.held.retain(|_, slot| slot.token.is_none());
            let planned_suspect = entry.suspect.filter(|(run, _)| entry.held.contains_key(run));
            entry.suspect = suspect.or(planned_suspect);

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
        let old_rank = entry.rank(id);
        let had_suspect = entry.suspect.is_some();
        let result = change(entry);

        // A worker takes only one suspect at a time, so the next suspect may be waiting for it.
        if had_suspect && entry.suspect.is_none() {
            self.index.freed.insert(id);
        }

        let new_rank = entry.rank(id);
        if old_rank != new_rank {
            for queue in entry.queue_names() {
                self.index.replace_rank(queue, old_rank, new_rank);
            }
            if has_become_available(old_rank, new_rank) {
                self.index.freed.insert(id);
            }
        }

        Some(result)
    }
}

impl FreeSlotIndex {
    /// Moves a worker within the ranking of a queue. `None` stands for a worker that is not ranked.
    fn replace_rank(
        &mut self,
        queue: &str,
        old_rank: Option<AssignmentRank>,
        new_rank: Option<AssignmentRank>,
    ) {
        // Allocate the name only if the queue is new.
        let ranks = match self.by_queue.get_mut(queue) {
            Some(ranks) => ranks,
            None => self.by_queue.entry(queue.to_owned()).or_default(),
        };

        if let Some(rank) = old_rank {
            ranks.remove(&rank);
        }
        if let Some(rank) = new_rank {
            ranks.insert(rank);
        }

        if ranks.is_empty() {
            self.by_queue.remove(queue);
        }
    }
}

/// Whether a worker could take no run and now can, or could only prefetch and now has a free slot.
fn has_become_available(
    old_rank: Option<AssignmentRank>,
    new_rank: Option<AssignmentRank>,
) -> bool {
    match (old_rank, new_rank) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(old), Some(new)) => {
            old.occupancy == Occupancy::Full && new.occupancy == Occupancy::HasFreeSlot
        }
    }
}

/// A lock guard that gives access to the slots of all workers.
pub(crate) struct Slots<'a> {
    pub(super) state: MutexGuard<'a, State>,
}

impl Slots<'_> {
    /// Whether the worker of a session is waiting for the reply to a poll, and may get grants.
    pub(in crate::leader) fn has_open_poll(&self, id: SessionId) -> bool {
        let link = self.state.sessions.get(&id).and_then(|entry| entry.link.as_ref());
        link.is_some_and(|link| link.has_open_poll())
    }

    /// Returns the best worker that has a free slot. The worker with the most preferred labels
    /// wins. Ties go to a worker that the run does not ask to avoid, and then to the least loaded
    /// worker.
    pub(in crate::leader) fn choose_worker(
        &self,
        demands: &WorkerRequirements,
    ) -> Option<SessionId> {
        /// The penalty of a worker that has all preferred labels and is not to be avoided.
        const NO_PENALTY: (usize, bool) = (0, false);

        let mut best = None;
        for (id, entry) in self.matching_workers(demands, Occupancy::HasFreeSlot) {
            let penalty = demands.preference_penalty(&entry.params.worker, &entry.params.labels);
            if penalty == NO_PENALTY {
                return Some(id);
            }
            if best.is_none_or(|(lowest_penalty, _)| penalty < lowest_penalty) {
                best = Some((penalty, id));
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
        self.matching_workers(demands, Occupancy::Full).find(is_spare).map(|(id, _)| id)
    }

    /// Returns the available workers that have this occupancy and meet `demands`.
    fn matching_workers(
        &self,
        demands: &WorkerRequirements,
        occupancy: Occupancy,
    ) -> impl Iterator<Item = (SessionId, &SessionEntry)> {
        // A child run must execute on a specific worker, so look that worker up by name. For other
        // runs, look up the workers by queue.
        let queue = demands.queue.as_deref().unwrap_or_default();
        let (named_sessions, queue_ranks) = match &demands.worker {
            Some(worker) => (self.state.by_name.get(worker), None),
            None => (None, self.state.index.by_queue.get(queue)),
        };

        let first_rank = AssignmentRank { occupancy, used_slots: 0, session: SessionId::default() };
        let by_queue = queue_ranks
            .into_iter()
            .flat_map(move |ranks| ranks.range(first_rank..))
            .take_while(move |rank| rank.occupancy == occupancy)
            .copied();
        let by_name = named_sessions
            .into_iter()
            .flatten()
            .filter_map(|id| self.state.sessions.get(id)?.rank(*id))
            .filter(move |rank| rank.occupancy == occupancy);

        by_queue
            .chain(by_name)
            .filter_map(|rank| Some((rank.session, self.state.sessions.get(&rank.session)?)))
            .filter(|(_, entry)| {
                let is_second_suspect = demands.isolation.is_some() && entry.suspect.is_some();
                entry.meets_requirements(demands) && !is_second_suspect
            })
    }

    /// Chooses a worker for a run that is about to be created. Returns `None` if older ready runs
    /// may be waiting for the free slots. Also returns `None` if the namespace limits its running
    /// runs, because only the dispatcher enforces that limit.
    pub(in crate::leader) fn choose_for_new_run(
        &self,
        demands: &WorkerRequirements,
    ) -> Option<SessionId> {
        let index = &self.state.index;
        let has_limit = self.state.shares.limit(&demands.namespace).is_some();
        let may_overtake = index.has_backlog || !index.freed.is_empty();
        if has_limit || may_overtake {
            return None;
        }

        self.choose_worker(demands)
    }

    /// Returns the sort key that decides which namespace gets the next free slot.
    pub(in crate::leader) fn standing(&self, namespace: QuotaKey) -> Standing {
        self.state.shares.namespaces.standing(namespace)
    }

    /// Whether a run with these requirements must wait even if slots are free. Any run must wait if
    /// its namespace has reached its limit on running runs. A backfill run must also wait if it
    /// would take the last free slot while a similar backfill run already has a slot. Runs are
    /// similar if they have the same namespace, queue, required labels and required worker.
    pub(in crate::leader) fn is_beyond_share(&self, demands: &WorkerRequirements) -> bool {
        let shares = &self.state.shares;
        if let Some(limit) = shares.limit(&demands.namespace) {
            let running = shares.namespaces.held_by(QuotaKey::from_name(&demands.namespace));
            if running as u64 >= limit {
                return true;
            }
        }

        let is_further_backfill =
            demands.is_backfill && shares.backfills.held_by(backfill_key(demands)) > 0;
        if !is_further_backfill {
            return false;
        }

        // Each of these workers has a free slot, so two of them are enough to decide.
        let workers = self.matching_workers(demands, Occupancy::HasFreeSlot).take(2);
        let free_slots: u32 = workers.map(|(_, entry)| entry.free_slots()).sum();
        free_slots <= 1
    }

    /// Loads each namespace's limit on concurrent runs. If there were no limits before, this also
    /// reloads all attempts from the tables. The reload ensures that a run is counted even if its
    /// worker has not yet connected to this leader.
    pub(in crate::leader) fn load_limits(&mut self, view: &impl View) -> Result<(), StorageFault> {
        let had_limits = !self.state.shares.limits.is_empty();
        self.state.shares.limits.clear();

        let limits = state::running_limits(view)?;
        if limits.iter().all(|(_, limit)| limit.is_none()) {
            return Ok(());
        }
        let by_key = limits.iter().map(|(name, limit)| (QuotaKey::from_name(name), *limit));
        self.state.shares.limits = by_key.collect();

        if !had_limits {
            self.reload(view)?;
        }
        Ok(())
    }

    /// Whether a worker may take runs with these requirements.
    pub(in crate::leader) fn matches_demands(
        &self,
        id: SessionId,
        demands: &WorkerRequirements,
    ) -> bool {
        self.state.sessions.get(&id).is_some_and(|entry| entry.meets_requirements(demands))
    }

    /// Returns the names of the queues that a worker serves. An empty name means that it also takes
    /// runs that have no queue.
    pub(in crate::leader) fn session_queues(&self, id: SessionId) -> impl Iterator<Item = &str> {
        self.state.sessions.get(&id).into_iter().flat_map(SessionEntry::queue_names)
    }

    /// Returns the name of a session's worker.
    pub(in crate::leader) fn session_worker(&self, id: SessionId) -> Option<&str> {
        self.state.sessions.get(&id).map(|entry| entry.params.worker.as_str())
    }

    /// Whether the run occupies a slot on this worker.
    pub(in crate::leader) fn holds(&self, id: SessionId, run: RunId) -> bool {
        self.state.sessions.get(&id).is_some_and(|entry| entry.held.contains_key(&run))
    }

    /// Gives a slot to a run whose assignment is planned.
    pub(in crate::leader) fn hold(
        &mut self,
        id: SessionId,
        run: RunId,
        demands: &WorkerRequirements,
    ) {
        let slot = self.state.shares.take(demands, None);
        self.state.update_session(id, |entry| {
            entry.held.insert(run, slot);
            if entry.suspect.is_none() {
                entry.suspect = demands.isolation.map(|isolation| (run, isolation));
            }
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
        if let Some(entry) = self.state.sessions.get_mut(&id)
            && let Some(slot) = entry.held.get_mut(&run)
        {
            slot.token = Some(token);
            return;
        }

        let slot = HeldSlot {
            token: Some(token),
            _namespace_permit: self.state.shares.namespaces.take(namespace),
            _backfill_permit: None,
        };
        self.state.update_session(id, |entry| entry.held.insert(run, slot));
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
        self.state.update_session(id, |entry| {
            if entry.held.get(&run).is_some_and(|slot| slot.token == token) {
                entry.held.remove(&run);
                entry.suspect.take_if(|(suspect, _)| *suspect == run);
                entry.progress.remove(&run);
            }
        });
    }

    /// Frees the slot of a run whose planned assignment did not happen. If the slot has got an
    /// attempt meanwhile, it stays occupied.
    pub(in crate::leader) fn release_planned(&mut self, id: SessionId, run: RunId) {
        self.release(id, run, None);
    }

    /// Frees the slots of the [`Reservation`](super::Reservation)s that were dropped.
    pub(in crate::leader) fn end_reservations(&mut self) {
        for id in std::mem::take(&mut self.state.ended_reservations) {
            self.state.update_session(id, |entry| {
                entry.reserved = entry.reserved.saturating_sub(1);
                entry.forget_progress_of_runs_without_slot();
            });
        }
    }

    /// Returns the workers that have become available since the last call, because they now have a
    /// free slot or room to prefetch a run.
    pub(in crate::leader) fn take_freed(&mut self) -> BTreeSet<SessionId> {
        std::mem::take(&mut self.state.index.freed)
    }

    /// Records whether the dispatcher still has unassigned ready runs that may fit the free slots.
    pub(in crate::leader) fn set_backlog(&mut self, has_backlog: bool) {
        self.state.index.has_backlog = has_backlog;
    }

    /// Returns the runs whose assignment the dispatcher has just proposed. A new run cannot
    /// overtake them.
    pub(crate) fn assigning(&mut self) -> &mut Vec<RunId> {
        &mut self.state.index.assigning
    }

    /// Marks a worker as drained or not.
    pub(in crate::leader) fn set_drained(&mut self, worker: &str, drained: bool) {
        if drained {
            self.state.drained.insert(worker.to_owned());
        } else {
            self.state.drained.remove(worker);
        }

        let sessions = self.state.by_name.get(worker).cloned().unwrap_or_default();
        for id in sessions {
            self.state.update_session(id, |entry| entry.is_drained = drained);
        }
    }

    /// Reloads the drained workers and all attempts from the tables, for example after the
    /// dispatcher has missed some effects.
    pub(in crate::leader) fn reload(&mut self, view: &impl View) -> Result<(), StorageFault> {
        self.state.drained = state::drained_worker_names(view)?;

        let sessions: Vec<(SessionId, bool)> = self
            .state
            .sessions
            .iter()
            .map(|(id, entry)| (*id, self.state.drained.contains(&entry.params.worker)))
            .collect();
        for (id, is_drained) in sessions {
            self.state.update_session(id, |entry| entry.is_drained = is_drained);
            self.state.load_held_attempts(view, id)?;
        }
        Ok(())
    }
}
