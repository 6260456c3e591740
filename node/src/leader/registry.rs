//! The session registry: connected workers, their free slots and their leases.
//!
//! Each term rebuilds it from the tables. The lock is held for a few map operations, never across an await.

use super::link::Link;
use crate::clock::Clock;
use crate::state;
use sched_core::Fault;
use sched_core::access::AllowList;
use sched_core::command::AssignItem;
use sched_core::ids::{RunId, SessionId, Token};
use sched_core::lease;
use sched_core::plan::{Candidate, Room, plan_assign};
use sched_core::session::{Silence, serves};
use sched_core::tables::View;
use sched_core::task::Placement;
use sched_proto::v1::Progress;
use sched_proto::worker::{HeartbeatAck, Redirect, Refused, ToWorker};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// Lease of a session, as announced to workers.
pub(crate) const LEASE: Duration = Duration::from_millis(lease::SESSION_MS);
/// Heartbeat interval of workers.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(2);
/// Lease as the leader counts it: longer, to allow for clocks that differ in rate by up to 1 %, plus a margin.
const LEASE_COUNTED: Duration = Duration::from_millis(lease::counted_ms(lease::SESSION_MS));
/// A worker has missed a heartbeat after this time.
const OVERDUE: Duration = Duration::from_millis(2500);
/// Longest time between two confirmations of the quorum that counts as silence. During a longer one, this node was frozen or had no quorum.
const QUORUM_GAP_MAX: Duration = Duration::from_secs(4);
/// Interval at which the length of a silence is committed, so that a new leader continues from it.
const RECORD_EVERY: Duration = Duration::from_secs(5);
/// The same for the first time in a term, so that short terms add up.
const RECORD_FIRST: Duration = Duration::from_secs(1);

/// Session state that only the leader has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SessionContact {
    /// The worker has an open stream.
    pub(crate) connected: bool,
    /// The worker takes no new runs, by its own decision.
    pub(crate) leaving: bool,
    /// Length of its silence.
    pub(crate) ago: Duration,
}

fn names_of_drained(view: &impl View) -> Result<BTreeSet<String>, Fault> {
    Ok(state::drained(view)?
        .into_iter()
        .map(|drained| drained.worker)
        .collect())
}

/// A newly opened session.
pub(crate) struct Opened {
    pub(crate) worker: String,
    pub(crate) journal: u128,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) slots: u32,
    pub(crate) queues: BTreeSet<String>,
    pub(crate) namespaces: AllowList,
    /// Takes no new runs.
    pub(crate) draining: bool,
    /// Log position of the opening.
    pub(crate) bound: Token,
}

struct Entry {
    worker: Arc<str>,
    journal: u128,
    labels: Arc<BTreeMap<String, String>>,
    queues: Arc<BTreeSet<String>>,
    namespaces: Arc<AllowList>,
    /// Log position of the latest opening. An expiry command names it.
    bound: Token,
    slots: u32,
    /// Runs that it holds, and runs being assigned to it.
    held: HashSet<RunId>,
    /// Latest progress of those runs' attempts.
    progress: HashMap<RunId, (Token, Progress)>,
    /// Takes no new runs.
    draining: bool,
    lease: Lease,
    link: Option<Arc<Link>>,
}

/// The leader's count of a worker's silence.
#[derive(Clone, Copy)]
struct Lease {
    /// Start of the count, in time since boot.
    since: Duration,
    /// Silence before that.
    before: Duration,
    /// Silence at which the next `SessionExpire` is due.
    due: Duration,
    /// The session's lease has expired. Only a new opening ends the silence.
    expired: bool,
}

impl Lease {
    fn full(since: Duration) -> Self {
        Self {
            since,
            before: Duration::ZERO,
            due: LEASE_COUNTED,
            expired: false,
        }
    }

    /// Continues the count of an earlier leader.
    fn continued(since: Duration, silence: Silence) -> Self {
        let before = Duration::from_millis(silence.ms);
        Self {
            since,
            before,
            due: before.saturating_add(RECORD_FIRST),
            expired: true,
        }
    }

    fn silence(&self, now: Duration) -> Duration {
        self.before.saturating_add(now.saturating_sub(self.since))
    }
}

/// A `SessionExpire` that is due.
pub(super) struct Expiry {
    pub(super) session: SessionId,
    pub(super) bound: Token,
    pub(super) worker: String,
    pub(super) silence: Duration,
    /// The session's own lease has just expired.
    pub(super) is_first: bool,
}

/// A heartbeat that no quorum has confirmed yet.
struct Beat {
    link: Arc<Link>,
    seq: u64,
    received: Duration,
}

#[derive(Default)]
struct State {
    /// Names of drained workers. They get no new runs in any session.
    drained: BTreeSet<String>,
    // Ordered, so that plans are deterministic.
    sessions: BTreeMap<SessionId, Entry>,
    beats: BTreeMap<SessionId, Beat>,
    /// When the quorum was last known to exist, in time since boot.
    quorum_at: Duration,
    /// Set when the term ends: the next leader's address, or an empty string if unknown.
    closed: Option<String>,
}

/// The leader's table of workers, see the module docs.
pub(crate) struct Registry {
    clock: Arc<Clock>,
    state: Mutex<State>,
    /// Notified when a heartbeat waits for confirmation.
    pub(crate) beat: Notify,
}

impl Registry {
    /// Reads the live sessions from the tables. Each gets a full lease, unless that has expired under an earlier leader.
    pub(crate) fn load(view: &impl View, clock: Arc<Clock>) -> Result<Self, Fault> {
        let now = clock.boot();
        let mut state = State {
            quorum_at: now,
            ..State::default()
        };
        for (id, session) in state::sessions(view)? {
            let (held, lease) = match session.silence {
                None => (state::held_by(view, id)?.into_iter().collect(), Lease::full(now)),
                // As after `expired`.
                Some(silence) => (HashSet::new(), Lease::continued(now, silence)),
            };
            let entry = Entry {
                worker: session.worker.into(),
                journal: session.journal,
                labels: Arc::new(session.labels),
                queues: Arc::new(session.queues),
                namespaces: Arc::new(session.namespaces),
                bound: session.bound,
                slots: session.slots,
                held,
                progress: HashMap::new(),
                draining: session.closing,
                lease,
                link: None,
            };
            state.sessions.insert(id, entry);
        }
        state.drained = names_of_drained(view)?;
        Ok(Self {
            clock,
            state: Mutex::new(state),
            beat: Notify::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().sessions.len()
    }

    /// Binds a connection to a newly opened session and ends the session's older connection. Returns false if the term is over.
    pub(crate) fn link(&self, id: SessionId, opened: Opened, link: &Arc<Link>) -> bool {
        let mut state = self.lock();
        if let Some(leader) = &state.closed {
            link.send_last(redirect(leader.clone()));
            return false;
        }
        // The opening was just committed.
        let now = self.clock.boot();
        state.has_quorum(now);
        let known = state.sessions.remove(&id);
        let (held, progress, old) =
            known.map_or_else(Default::default, |entry| (entry.held, entry.progress, entry.link));
        let entry = Entry {
            worker: opened.worker.into(),
            journal: opened.journal,
            labels: Arc::new(opened.labels),
            queues: Arc::new(opened.queues),
            namespaces: Arc::new(opened.namespaces),
            bound: opened.bound,
            slots: opened.slots,
            held,
            progress,
            draining: opened.draining,
            lease: Lease::full(now),
            link: Some(link.clone()),
        };
        state.sessions.insert(id, entry);
        if let Some(old) = old {
            old.end();
        }
        true
    }

    /// Whether a different worker with this name is connected. A disconnected one does not count: it may be the same worker with a new
    /// journal.
    pub(crate) fn is_name_taken(&self, worker: &str, journal: u128) -> bool {
        let state = self.lock();
        let mut linked = state.sessions.values().filter(|entry| entry.link.is_some());
        linked.any(|entry| &*entry.worker == worker && entry.journal != journal)
    }

    /// Adds runs that a session holds according to the tables.
    pub(crate) fn holds(&self, id: SessionId, runs: impl IntoIterator<Item = RunId>) {
        if let Some(entry) = self.lock().sessions.get_mut(&id) {
            entry.held.extend(runs);
        }
    }

    /// Removes a connection from its session, unless a newer one has replaced it.
    pub(crate) fn unlink(&self, id: SessionId, link: &Arc<Link>) {
        if let Some(entry) = self.lock().sessions.get_mut(&id)
            && entry.is_linked_by(link)
        {
            entry.link = None;
        }
    }

    /// Stops assigning runs to a session whose worker says goodbye, unless a newer connection has replaced this one.
    pub(crate) fn drain(&self, id: SessionId, link: &Arc<Link>) {
        if let Some(entry) = self.lock().sessions.get_mut(&id)
            && entry.is_linked_by(link)
        {
            entry.draining = true;
        }
    }

    /// Frees the slots of a worker that has left. If it returns, its connection adds the runs that it still holds.
    pub(crate) fn left(&self, id: SessionId, link: &Arc<Link>) {
        if let Some(entry) = self.lock().sessions.get_mut(&id)
            && entry.is_linked_by(link)
        {
            entry.held.clear();
            entry.progress.clear();
        }
    }

    /// Marks a worker as drained or not.
    pub(super) fn set_drained(&self, worker: &str, drained: bool) {
        let mut state = self.lock();
        if drained {
            state.drained.insert(worker.to_owned());
        } else {
            state.drained.remove(worker);
        }
    }

    /// Reloads the drained workers from the tables.
    pub(super) fn reload_drained(&self, view: &impl View) -> Result<(), Fault> {
        let drained = names_of_drained(view)?;
        self.lock().drained = drained;
        Ok(())
    }

    /// Returns the connection state and lease start of a session.
    pub(crate) fn contact(&self, id: SessionId) -> Option<SessionContact> {
        let state = self.lock();
        let entry = state.sessions.get(&id)?;
        Some(SessionContact {
            connected: entry.link.is_some(),
            leaving: entry.draining,
            ago: entry.lease.silence(self.clock.boot()),
        })
    }

    /// Restarts the lease of a session that was opened again while it was being expired.
    pub(super) fn opened_again(&self, id: SessionId, bound: Token) {
        if let Some(entry) = self.lock().sessions.get_mut(&id)
            && entry.bound <= bound
        {
            entry.bound = bound;
            entry.lease = Lease::full(self.clock.boot());
        }
    }

    /// Plans the next expiry of a session that stays for attempts with longer leases. Its worker must open it again.
    pub(super) fn stays_silent(&self, id: SessionId, bound: Token, silence: Silence) {
        if let Some(entry) = self.lock().sessions.get_mut(&id)
            && entry.bound == bound
            && entry.lease.expired
        {
            let record_at = Duration::from_millis(silence.ms).saturating_add(RECORD_EVERY);
            entry.lease.due = record_at.min(Duration::from_millis(silence.next_ms));
            if let Some(link) = entry.link.take() {
                link.send_last(open_again("the lease expired: no heartbeat was confirmed in time"));
            }
        }
    }

    /// Removes a closed session and tells its worker.
    pub(crate) fn remove(&self, id: SessionId, reason: &str) {
        let removed = self.lock().sessions.remove(&id);
        if let Some(link) = removed.and_then(|entry| entry.link) {
            link.send_last(open_again(reason));
        }
    }

    /// Ends the term and redirects all workers to the new leader.
    pub(crate) fn close(&self, leader: String) {
        let mut state = self.lock();
        for entry in state.sessions.values() {
            if let Some(link) = &entry.link {
                link.send_last(redirect(leader.clone()));
            }
        }
        state.sessions.clear();
        state.beats.clear();
        state.closed = Some(leader);
    }

    pub(crate) fn link_of(&self, id: SessionId) -> Option<Arc<Link>> {
        self.lock().sessions.get(&id)?.link.clone()
    }

    /// Returns a worker's connection, to read output from it.
    pub(crate) fn link_of_worker(&self, worker: &str) -> Option<Arc<Link>> {
        let state = self.lock();
        state
            .sessions
            .values()
            .filter(|entry| &*entry.worker == worker)
            .find_map(|entry| entry.link.clone())
    }

    pub(crate) fn linked(&self) -> Vec<(SessionId, Arc<Link>)> {
        let state = self.lock();
        state
            .sessions
            .iter()
            .filter_map(|(id, entry)| Some((*id, entry.link.clone()?)))
            .collect()
    }

    /// Returns the number of connected workers, their slots, and their free slots.
    pub(crate) fn capacity(&self) -> (u32, u64, u64) {
        let state = self.lock();
        let linked = state.sessions.values().filter(|entry| entry.link.is_some());
        linked.fold((0, 0, 0), |(workers, slots, free), entry| {
            (
                workers + 1,
                slots + u64::from(entry.slots),
                free + u64::from(entry.free()),
            )
        })
    }

    /// Returns the number of free slots of workers that are not drained.
    pub(crate) fn free(&self) -> usize {
        let state = self.lock();
        let free: u64 = state.undrained().map(|entry| u64::from(entry.free())).sum();
        usize::try_from(free).unwrap_or(usize::MAX)
    }

    /// Whether a worker with a free slot can take a run of this queue (`None`: of no queue) with this placement and namespace.
    pub(crate) fn fits(&self, queue: Option<&str>, placement: &Placement, namespace: &str) -> bool {
        let state = self.lock();
        let mut workers = state.undrained().filter(|entry| entry.free() > 0);
        workers.any(|entry| {
            serves(&entry.queues, queue) && placement.allows(&entry.labels) && entry.namespaces.allows(namespace)
        })
    }

    /// Whether any connected worker could take such a run, if it had a free slot.
    pub(crate) fn could_take(&self, queue: Option<&str>, placement: &Placement, namespace: &str) -> bool {
        let state = self.lock();
        let mut workers = state.undrained().filter(|entry| entry.link.is_some());
        workers.any(|entry| {
            serves(&entry.queues, queue) && placement.allows(&entry.labels) && entry.namespaces.allows(namespace)
        })
    }

    /// Places runs in order and reserves a slot for each. The caller proposes the result, and calls [`Registry::release`] for each run that
    /// is rejected.
    pub(crate) fn place(&self, runs: &[Candidate]) -> Vec<AssignItem> {
        if runs.is_empty() {
            return Vec::new();
        }
        let mut state = self.lock();
        let workers: Vec<Room> = state
            .sessions
            .iter()
            .filter(|(_, entry)| !state.drained.contains(&*entry.worker))
            .map(|(id, entry)| Room {
                session: *id,
                free: entry.free(),
                busy: entry.busy(),
                worker: entry.worker.clone(),
                labels: entry.labels.clone(),
                queues: entry.queues.clone(),
                namespaces: entry.namespaces.clone(),
            })
            .collect();
        let items = plan_assign(runs, &workers);
        for item in &items {
            if let Some(entry) = state.sessions.get_mut(&item.session) {
                entry.held.insert(item.run);
            }
        }
        items
    }

    /// Frees the slot of a run that the session does not hold.
    pub(crate) fn release(&self, id: SessionId, run: RunId) {
        if let Some(entry) = self.lock().sessions.get_mut(&id) {
            entry.held.remove(&run);
            entry.progress.remove(&run);
        }
    }

    /// Stores an attempt's progress. Only runs that the session holds are accepted, which bounds memory.
    pub(crate) fn note_progress(&self, id: SessionId, run: RunId, token: Token, progress: Progress) {
        if let Some(entry) = self.lock().sessions.get_mut(&id)
            && entry.held.contains(&run)
        {
            entry.progress.insert(run, (token, progress));
        }
    }

    /// Returns the latest progress of an attempt.
    pub(crate) fn progress(&self, run: RunId, token: Token, id: SessionId) -> Option<Progress> {
        let state = self.lock();
        let (said_by, progress) = state.sessions.get(&id)?.progress.get(&run)?;
        (*said_by == token).then(|| progress.clone())
    }

    /// Stores a heartbeat until a quorum confirms it.
    pub(crate) fn heartbeat(&self, id: SessionId, link: &Arc<Link>, seq: u64) {
        let beat = Beat {
            link: link.clone(),
            seq,
            received: self.clock.boot(),
        };
        self.lock().beats.insert(id, beat);
        self.beat.notify_one();
    }

    /// Takes the unconfirmed heartbeats, the newest one of each session.
    pub(super) fn take_beats(&self) -> Beats {
        Beats(std::mem::take(&mut self.lock().beats))
    }

    /// Extends the leases for confirmed heartbeats and acknowledges them to the workers.
    pub(super) fn confirm(&self, beats: Beats) {
        let mut state = self.lock();
        state.has_quorum(self.clock.boot());
        for (id, beat) in beats.0 {
            // The runs of an expired session are being taken back. Its worker must not take an acknowledgement for a new lease.
            let Some(entry) = state.sessions.get_mut(&id).filter(|entry| !entry.lease.expired) else {
                continue;
            };
            entry.lease.since = entry.lease.since.max(beat.received);
            let heartbeat_ack = Some(HeartbeatAck { seq: beat.seq });
            beat.link.send(ToWorker {
                heartbeat_ack,
                ..ToWorker::default()
            });
        }
    }

    /// Returns the time until the next expiry is due.
    pub(super) fn until_expiry(&self, now: Duration) -> Option<Duration> {
        let state = self.lock();
        let leases = state.sessions.values().map(|entry| entry.lease);
        leases.map(|lease| lease.due.saturating_sub(lease.silence(now))).min()
    }

    /// Whether a worker has missed a heartbeat.
    pub(super) fn is_any_silent(&self, now: Duration) -> bool {
        let state = self.lock();
        state.sessions.values().any(|entry| entry.lease.silence(now) >= OVERDUE)
    }

    /// Returns the expiries that are due, and stops assigning runs to their sessions. A quorum has just confirmed this leader.
    pub(super) fn expired(&self, now: Duration) -> Vec<Expiry> {
        let mut state = self.lock();
        state.has_quorum(now);
        let sessions = state.sessions.iter_mut();
        let over = sessions.filter(|(_, entry)| entry.lease.due <= entry.lease.silence(now));
        over.map(|(id, entry)| {
            entry.draining = true;
            // Its runs are taken back one by one. If the worker returns, its connection adds those that are left.
            entry.held.clear();
            entry.progress.clear();
            Expiry {
                session: *id,
                bound: entry.bound,
                worker: entry.worker.to_string(),
                silence: entry.lease.silence(now),
                is_first: !std::mem::replace(&mut entry.lease.expired, true),
            }
        })
        .collect()
    }
}

/// Heartbeats being confirmed.
pub(super) struct Beats(BTreeMap<SessionId, Beat>);

impl Beats {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl State {
    /// Notes that a quorum exists. After a time without one, the leases are those of a new leader: no worker could renew its own.
    fn has_quorum(&mut self, now: Duration) {
        let last = self.quorum_at;
        self.quorum_at = last.max(now);
        if now.saturating_sub(last) <= QUORUM_GAP_MAX {
            return;
        }
        for lease in self.sessions.values_mut().map(|entry| &mut entry.lease) {
            if lease.expired {
                lease.before = lease.silence(last);
            }
            lease.since = now;
        }
    }

    /// Returns the sessions of workers that are not drained.
    fn undrained(&self) -> impl Iterator<Item = &Entry> {
        self.sessions
            .values()
            .filter(|entry| !self.drained.contains(&*entry.worker))
    }
}

impl Entry {
    fn is_linked_by(&self, link: &Arc<Link>) -> bool {
        self.link.as_ref().is_some_and(|current| Arc::ptr_eq(current, link))
    }

    fn busy(&self) -> u32 {
        u32::try_from(self.held.len()).unwrap_or(u32::MAX)
    }

    /// Returns the free slots; 0 if the worker is disconnected or leaving.
    fn free(&self) -> u32 {
        if self.draining || self.link.is_none() {
            0
        } else {
            self.slots.saturating_sub(self.busy())
        }
    }
}

/// Returns the message that makes a worker open its session again immediately.
fn open_again(reason: &str) -> ToWorker {
    let refused = Refused {
        reason: reason.to_owned(),
        retry_after_ms: 1,
        new_journal: false,
    };
    ToWorker {
        refused: Some(refused),
        ..ToWorker::default()
    }
}

/// Returns the message that redirects a worker to the leader.
pub(crate) fn redirect(leader: String) -> ToWorker {
    ToWorker {
        redirect: Some(Redirect { leader }),
        ..ToWorker::default()
    }
}

#[cfg(test)]
mod tests;
