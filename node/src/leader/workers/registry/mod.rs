//! The session registry: connected workers, their free slots and their leases.
//!
//! A *session* is a worker's registration with the cluster. It is stored in the tables, so it
//! outlives both the worker's connection (its [`Link`]) and the leader. The session's *lease* is
//! how long the worker may be silent before the leader takes its runs back. A worker's *silence* is
//! the time since its last confirmed heartbeat.
//!
//! - A heartbeat renews the lease only once it is *confirmed*: a quorum has shown that this node
//!   was still the leader after the heartbeat arrived.
//! - When the silence exceeds the lease, the session gets no new runs, and the leader proposes
//!   `SessionExpire`. Heartbeats no longer help, so the worker must reopen the session.
//! - An expired session is kept while some of its attempts have longer leases. The leader then
//!   repeats `SessionExpire`, which commits the silence so far, so that a new leader can count on
//!   from there.
//! - A long time without a quorum does not count as silence, because no worker could renew its
//!   lease.
//! - After an election or such a time, all workers reconnect at once. Those that are not back yet
//!   get extra time, and more of it while others are still arriving.
//!
//! The registry is rebuilt from the tables at the start of each term. Its lock is held for at most
//! a few table reads, and never across an await.

mod slots;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sched_core::StorageFault;
use sched_core::access::AllowList;
use sched_core::ids::{AttemptToken, RunId, SessionId};
use sched_core::plan::WorkerRequirements;
use sched_core::run::queue::Isolation;
use sched_core::tables::View;
use sched_core::workers::lease;
use sched_core::workers::session::{WorkerContactLoss, serves_users};
use sched_proto::v1::Progress;
use sched_proto::worker::{HeartbeatAck, Redirect, Refused, ToWorker};
pub(crate) use slots::Slots;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::link::Link;
use super::memory::Charge;
use crate::clock::Clock;
use crate::state;

/// Lease of a session, as announced to workers.
pub(crate) const LEASE_DURATION: Duration = Duration::from_millis(lease::SESSION_LEASE_MS);

/// Heartbeat interval of workers.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The lease duration that the leader enforces. It is longer than the duration announced to
/// workers: it allows for clock rates that differ by up to 1 %, and adds a safety margin.
const LEASE_WITH_MARGIN: Duration =
    Duration::from_millis(lease::with_margin_ms(lease::SESSION_LEASE_MS));

/// Extra lease time that workers get when they all reconnect at once, per session in the cluster.
/// For example, with 1000 sessions, every lease is extended by 2 s. The value is about twice the
/// time that the leader needs to accept one connection.
const RECONNECT_TIME_PER_SESSION: Duration = Duration::from_millis(2);

/// Longest expected pause between two reconnecting workers. After a longer pause, all live workers
/// count as reconnected. It exceeds a worker's longest backoff.
const RECONNECT_PAUSE_MAX: Duration = Duration::from_secs(3);

/// If a worker has been silent for this long, it has missed a heartbeat.
const MISSED_HEARTBEAT_THRESHOLD: Duration = Duration::from_millis(2500);

/// Longest normal gap between two quorum confirmations. A longer gap means that this node was
/// frozen or had no quorum, so the gap does not count against the workers' leases.
const QUORUM_GAP_MAX: Duration = Duration::from_secs(4);

/// Interval at which the leader commits how long a worker has been silent. A new leader keeps
/// counting from the last committed value.
const WORKER_SILENCE_COMMIT_INTERVAL: Duration = Duration::from_secs(5);

/// The leader regularly commits how long a worker has been silent. This constant is the delay
/// between the leader's election and the first such commit. It is short, so that the committed
/// value keeps growing even if leaders change often.
const FIRST_SILENCE_RECORD_DELAY: Duration = Duration::from_secs(1);

/// Retry delay that lets a worker open a session again at once. It is not 0, because 0 means that a
/// retry would fail.
pub(super) const RETRY_AT_ONCE_MS: u32 = 1;

/// Session state that only the leader has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SessionContact {
    /// The worker has an open stream.
    pub(crate) connected: bool,
    /// The worker itself has announced that it takes no new runs.
    pub(crate) leaving: bool,
    /// Time since the worker's last confirmed heartbeat.
    pub(crate) ago: Duration,
}

/// What a worker has declared when it opened its session.
pub(crate) struct SessionParams {
    pub(crate) worker: String,
    pub(crate) journal: u128,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) dedicated: bool,
    pub(crate) slots: u32,
    /// Number of extra runs that the worker accepts in advance while all its slots are busy.
    pub(crate) prefetch: u32,
    pub(crate) queues: BTreeSet<String>,
    pub(crate) namespaces: AllowList,
    /// Whether the session gets no new runs.
    pub(crate) draining: bool,
    /// Log position at which the session was last opened. `SessionExpire` includes this position,
    /// so that it cannot expire a session that was reopened since.
    pub(crate) opened_at_position: AttemptToken,
}

/// Bytes of progress messages from which a token's further messages are left out. This is enough
/// for a line of text on each of 100,000 slots.
const TOKEN_PROGRESS_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The latest progress report of an attempt.
struct AttemptProgress {
    token: AttemptToken,
    progress: Progress,
    _charge: Charge,
}

struct SessionEntry {
    params: SessionParams,

    /// The runs that occupy this worker's slots. A slot has no attempt token yet while its run is
    /// still being assigned.
    held: HashMap<RunId, slots::HeldSlot>,
    /// The run on this worker that is suspected of crashing workers, and how that run is isolated.
    /// `None` if there is no such run.
    suspect: Option<(RunId, Isolation)>,
    /// Number of slots that [`Reservation`]s occupy.
    reserved: u32,
    /// The latest progress report for each run on this worker, with the token of the attempt that
    /// sent it.
    progress: HashMap<RunId, AttemptProgress>,

    /// Whether an operator has drained the worker, so that it gets no new runs.
    is_drained: bool,
    /// Whether the worker cannot write its journal.
    is_stalled: bool,
    lease: Lease,
    link: Option<Arc<Link>>,
}

/// A worker slot that is reserved for a run whose id is not known yet. The caller proposes the
/// command that creates the run, and must drop the reservation when the reply arrives. From then
/// on, the assigned attempt occupies the slot.
pub(crate) struct Reservation<'a> {
    registry: &'a WorkerRegistry,
    pub(crate) session: SessionId,
    /// Whether the worker was waiting for the reply to a poll when the slot was reserved.
    pub(crate) has_open_poll: bool,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        // Do not free the reserved slot here. The dispatcher first processes the effects of the
        // assignment, which make the new attempt occupy a slot, and only then frees the
        // reservation.
        self.registry.state.lock().ended_reservations.push(self.session);
        self.registry.slots_changed.notify_one();
    }
}

/// Tracks how long the leader has had no confirmed heartbeat from a worker.
#[derive(Clone, Copy)]
struct Lease {
    /// The time from which the worker's silence is measured, as time since boot.
    since: Duration,
    /// How long the worker had already been silent before `since`, for example under an earlier
    /// leader.
    before: Duration,
    /// The next `SessionExpire` is proposed once the worker has been silent for this long.
    due: Duration,
    /// Whether the session's lease has expired. If so, heartbeats no longer renew it, and the
    /// worker must reopen the session.
    expired: bool,
    /// Whether the worker has not been heard since all workers had to reconnect.
    awaits_reconnect: bool,
}

impl Lease {
    fn with_full_duration(since: Duration) -> Self {
        Self {
            since,
            before: Duration::ZERO,
            due: LEASE_WITH_MARGIN,
            expired: false,
            awaits_reconnect: false,
        }
    }

    /// Returns a lease that is longer than usual, because a worker may have to wait while all other
    /// workers reconnect. The extra time is proportional to the number of sessions.
    fn with_reconnect_time(since: Duration, sessions: usize) -> Self {
        let sessions = u32::try_from(sessions).unwrap_or(u32::MAX);
        let reconnect_time = RECONNECT_TIME_PER_SESSION.saturating_mul(sessions);
        let due = LEASE_WITH_MARGIN.saturating_add(reconnect_time);
        Self { due, awaits_reconnect: true, ..Self::with_full_duration(since) }
    }

    /// Returns an expired lease for a worker that had already lost contact under an earlier leader.
    /// `silence` says how long the worker had been silent by then, and the new leader continues
    /// counting from that value.
    fn from_recorded_silence(since: Duration, silence: WorkerContactLoss) -> Self {
        let before = Duration::from_millis(silence.ms);
        Self {
            since,
            before,
            due: before.saturating_add(FIRST_SILENCE_RECORD_DELAY),
            expired: true,
            awaits_reconnect: false,
        }
    }

    fn worker_silence_duration(&self, now: Duration) -> Duration {
        self.before.saturating_add(now.saturating_sub(self.since))
    }

    /// Returns the time until the next `SessionExpire`.
    ///
    /// Other workers count as arriving until `reconnecting_until`. A worker that is not back yet
    /// may be waiting behind them, so it gets up to twice its time.
    fn time_until_due(&self, now: Duration, reconnecting_until: Duration) -> Duration {
        let silence = self.worker_silence_duration(now);
        let left = self.due.saturating_sub(silence);
        if !self.awaits_reconnect {
            return left;
        }

        let left_max = self.due.saturating_mul(2).saturating_sub(silence);
        reconnecting_until.saturating_sub(now).clamp(left, left_max)
    }
}

/// The data for a `SessionExpire` command that must be proposed now.
pub(crate) struct DueSessionExpiry {
    pub(crate) session: SessionId,
    pub(crate) opened_at_position: AttemptToken,
    pub(crate) worker: String,
    pub(crate) silence: Duration,
    /// True if the session's lease has just expired. It is false for the follow-up commands that
    /// are proposed while the worker stays silent.
    pub(crate) is_first: bool,
}

/// A heartbeat that no quorum has confirmed yet.
pub(crate) struct PendingHeartbeat {
    link: Arc<Link>,
    seq: u64,
    /// When the heartbeat arrived, as time since boot.
    received: Duration,
    /// Arrival of the oldest unconfirmed heartbeat that this one has replaced, so that frequent
    /// ones cannot postpone their confirmation.
    waits_since: Instant,
    /// The same time as `received`, as an `Instant`, so that it can be compared with the times at
    /// which the replica has sent its messages.
    arrived_at: Instant,
}

#[derive(Default)]
struct State {
    /// Names of drained workers. They get no new runs in any session.
    drained: BTreeSet<String>,
    // An ordered map, so that the assignment of runs is deterministic.
    sessions: BTreeMap<SessionId, SessionEntry>,
    by_name: BTreeMap<String, BTreeSet<SessionId>>,

    index: slots::FreeSlotIndex,
    shares: slots::SlotShares,
    /// The session of each dropped [`Reservation`] whose slot the dispatcher has yet to free.
    ended_reservations: Vec<SessionId>,

    /// The newest unconfirmed heartbeat of each session.
    beats: BTreeMap<SessionId, PendingHeartbeat>,
    /// The last time at which a quorum was confirmed, as time since boot.
    quorum_at: Duration,
    /// [`RECONNECT_PAUSE_MAX`] after the last worker that came back, as time since boot.
    reconnecting_until: Duration,

    /// Set when the term ends: the next leader's address, or an empty string if unknown.
    closed: Option<String>,
}

/// The leader's in-memory table of worker sessions, with their connections, slots and leases.
pub(crate) struct WorkerRegistry {
    clock: Arc<Clock>,
    state: Mutex<State>,

    /// Notified when a heartbeat waits for confirmation.
    pub(crate) beat: Notify,
    /// Notified when a heartbeat must be confirmed without delay, because the reply to a polling
    /// worker is waiting for the confirmation.
    pub(crate) urgent_beat: Notify,
    /// Notified when a slot was freed outside of the dispatcher.
    pub(crate) slots_changed: Notify,
}

impl WorkerRegistry {
    /// Builds the registry from the sessions in the tables. Each session gets a full lease, unless
    /// its lease already expired under an earlier leader.
    pub(crate) fn load(view: &impl View, clock: Arc<Clock>) -> Result<Self, StorageFault> {
        let now = clock.since_boot();
        let mut state = State {
            quorum_at: now,
            drained: state::drained_worker_names(view)?,
            ..State::default()
        };

        let sessions = state::sessions(view)?;
        let full_lease = Lease::with_reconnect_time(now, sessions.len());
        for (id, session) in sessions {
            let lease = match session.silence {
                Some(silence) => Lease::from_recorded_silence(now, silence),
                None => full_lease,
            };
            let params = SessionParams {
                worker: session.worker,
                journal: session.journal,
                labels: session.labels,
                dedicated: session.dedicated,
                slots: session.slots,
                prefetch: 0,
                queues: session.queues,
                namespaces: session.namespaces,
                draining: session.closing,
                opened_at_position: session.opened_at_position,
            };
            state.insert(id, params, lease);
        }

        let registry = Self {
            clock,
            state: Mutex::new(state),
            beat: Notify::new(),
            urgent_beat: Notify::new(),
            slots_changed: Notify::new(),
        };
        registry.slots().load_limits(view)?;
        Ok(registry)
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().sessions.len()
    }

    /// Binds a connection to a newly opened session and ends the session's older connection.
    /// Returns false if this leader's term is over.
    ///
    /// This method calls `view` while it holds the registry's lock, so that the returned tables are
    /// at least as current as the in-memory state of the workers' slots.
    pub(crate) fn attach_link<V: View>(
        &self,
        id: SessionId,
        params: SessionParams,
        link: &Arc<Link>,
        view: impl FnOnce() -> V,
    ) -> Result<bool, StorageFault> {
        let mut state = self.state.lock();
        if let Some(leader) = &state.closed {
            link.send_and_close(redirect_message(leader.clone()));
            return Ok(false);
        }

        // The command that opened the session was just committed, which proves that a quorum
        // exists.
        let now = self.clock.since_boot();
        state.record_quorum(now);

        // A reopened session keeps its slots and the progress of its runs.
        let previous = state.remove(id);
        state.insert(id, params, Lease::with_full_duration(now));
        if let Some((old_entry, old_link)) = previous {
            if old_entry.lease.awaits_reconnect {
                state.reconnecting_until = now + RECONNECT_PAUSE_MAX;
            }
            state.update_session(id, |entry| {
                entry.held = old_entry.held;
                entry.reserved = old_entry.reserved;
                entry.progress = old_entry.progress;
                entry.suspect = old_entry.suspect;
            });
            if let Some(old_link) = old_link {
                old_link.close();
            }
        }

        state.load_held_attempts(&view(), id)?;
        state.update_session(id, |entry| entry.link = Some(link.clone()));
        self.slots_changed.notify_one();
        Ok(true)
    }

    /// Returns the sessions of other connected workers that have the same name and serve the same
    /// namespaces. Disconnected sessions are ignored, because such a session may belong to this
    /// same worker, which is now returning with a new journal. `apply` resolves name conflicts
    /// between workers that serve different namespaces.
    pub(crate) fn namesakes(
        &self,
        worker: &str,
        journal: u128,
        namespaces: &AllowList,
    ) -> Vec<SessionId> {
        let state = self.state.lock();
        let is_namesake = |entry: &SessionEntry| {
            entry.link.is_some()
                && entry.params.journal != journal
                && entry.params.namespaces == *namespaces
        };

        let ids = state.by_name.get(worker).into_iter().flatten().copied();
        ids.filter(|id| state.sessions.get(id).is_some_and(is_namesake)).collect()
    }

    /// Detaches `link` from its session. Does nothing if a newer connection has replaced `link`.
    pub(crate) fn detach_link(&self, id: SessionId, link: &Arc<Link>) {
        self.state.lock().update_session(id, |entry| {
            if entry.uses_connection(link) {
                entry.link = None;
            }
        });
    }

    /// Stops assigning runs to a session after its worker has sent `Goodbye`. Does nothing if a
    /// newer connection has replaced `link`.
    pub(crate) fn drain(&self, id: SessionId, link: &Arc<Link>) {
        self.state.lock().update_session(id, |entry| {
            if entry.uses_connection(link) {
                entry.params.draining = true;
            }
        });
    }

    /// Stops or resumes the assignment of runs to a worker that cannot write its journal. Does
    /// nothing if a newer connection has replaced `link`.
    pub(crate) fn set_stalled(&self, id: SessionId, link: &Arc<Link>, is_stalled: bool) {
        self.state.lock().update_session(id, |entry| {
            if entry.uses_connection(link) {
                entry.is_stalled = is_stalled;
            }
        });
        self.slots_changed.notify_one();
    }

    /// Returns a session's connection state, and the time since its last confirmed heartbeat.
    pub(crate) fn session_contact_state(&self, id: SessionId) -> Option<SessionContact> {
        let state = self.state.lock();
        let entry = state.sessions.get(&id)?;
        Some(SessionContact {
            connected: entry.link.is_some(),
            leaving: entry.params.draining,
            ago: entry.lease.worker_silence_duration(self.clock.since_boot()),
        })
    }

    /// Restarts a session's lease. This is needed if the worker reopened the session while the
    /// leader was expiring the session.
    pub(crate) fn restart_lease(&self, id: SessionId, opened_at_position: AttemptToken) {
        if let Some(entry) = self.state.lock().sessions.get_mut(&id)
            && entry.params.opened_at_position <= opened_at_position
        {
            entry.params.opened_at_position = opened_at_position;
            entry.lease = Lease::with_full_duration(self.clock.since_boot());
        }
    }

    /// Schedules the next `SessionExpire` for a session whose lease has expired. Such a session is
    /// kept while some of its attempts have longer leases. This method also closes the connection,
    /// so that the worker must reopen the session.
    pub(crate) fn schedule_next_expiry(
        &self,
        id: SessionId,
        opened_at_position: AttemptToken,
        silence: WorkerContactLoss,
    ) {
        if let Some(entry) = self.state.lock().sessions.get_mut(&id)
            && entry.params.opened_at_position == opened_at_position
            && entry.lease.expired
        {
            let silent_for = Duration::from_millis(silence.ms);
            let next_commit = silent_for.saturating_add(WORKER_SILENCE_COMMIT_INTERVAL);
            entry.lease.due = next_commit.min(Duration::from_millis(silence.next_ms));

            if let Some(link) = entry.link.take() {
                let reason = "the lease expired: no heartbeat was confirmed in time";
                link.send_and_close(refusal_message(reason, RETRY_AT_ONCE_MS));
            }
        }
    }

    /// Removes a closed session and tells its worker.
    pub(crate) fn remove(&self, id: SessionId, reason: &str) {
        let removed = self.state.lock().remove(id);
        if let Some((_, Some(link))) = removed {
            link.send_and_close(refusal_message(reason, RETRY_AT_ONCE_MS));
        }
    }

    /// Ends the term and redirects all workers to the new leader.
    pub(crate) fn close(&self, leader: String) {
        let mut state = self.state.lock();
        for entry in state.sessions.values() {
            if let Some(link) = &entry.link {
                link.send_and_close(redirect_message(leader.clone()));
            }
        }
        *state = State { closed: Some(leader), ..State::default() };
    }

    pub(crate) fn session_link(&self, id: SessionId) -> Option<Arc<Link>> {
        self.state.lock().sessions.get(&id)?.link.clone()
    }

    pub(crate) fn connected_sessions(&self) -> Vec<(SessionId, Arc<Link>)> {
        let state = self.state.lock();
        state.sessions.iter().filter_map(|(id, entry)| Some((*id, entry.link.clone()?))).collect()
    }

    /// Returns the connections of the workers that keep local tasks, by worker name.
    pub(crate) fn links_by_name(&self) -> BTreeMap<String, Arc<Link>> {
        let name_and_link = |entry: &SessionEntry| {
            let link = entry.link.clone()?;
            let keeps_tasks = link.machine.get().is_some() || link.local_version.lock().is_some();
            keeps_tasks.then(|| (entry.params.worker.clone(), link))
        };
        self.state.lock().sessions.values().filter_map(name_and_link).collect()
    }

    /// Returns the number of workers, their total slots and their free slots. Only connected
    /// workers that run users' tasks are counted.
    pub(crate) fn capacity(&self) -> (u32, u64, u64) {
        let state = self.state.lock();

        let mut workers = 0;
        let mut slots = 0;
        let mut free_slots = 0;
        for entry in state.sessions.values() {
            if entry.link.is_some() && serves_users(&entry.params.queues) {
                workers += 1;
                slots += u64::from(entry.params.slots);
                free_slots += u64::from(entry.free_slots());
            }
        }

        (workers, slots, free_slots)
    }

    /// Whether any connected, undrained worker meets `demands`, regardless of whether it has a free
    /// slot.
    pub(crate) fn has_matching_worker(&self, demands: &WorkerRequirements) -> bool {
        let is_match = |entry: &SessionEntry| {
            entry.link.is_some() && !entry.is_drained && entry.meets_requirements(demands)
        };
        self.state.lock().sessions.values().any(is_match)
    }

    /// Locks the slots.
    pub(crate) fn slots(&self) -> Slots<'_> {
        Slots { state: self.state.lock() }
    }

    /// Reserves a slot for a run that is about to be submitted. Returns `None` if no slot is free,
    /// or if ready runs may be waiting for the free slots.
    pub(crate) fn reserve(&self, demands: &WorkerRequirements) -> Option<Reservation<'_>> {
        let mut slots = self.slots();
        let session = slots.choose_for_new_run(demands)?;
        slots.state.update_session(session, |entry| entry.reserved += 1);
        Some(Reservation { registry: self, session, has_open_poll: slots.has_open_poll(session) })
    }

    /// Whether a slot of this session is reserved.
    pub(crate) fn has_reservation(&self, id: SessionId) -> bool {
        self.state.lock().sessions.get(&id).is_some_and(|entry| entry.reserved > 0)
    }

    /// Stores an attempt's progress. To bound memory use, progress is stored only if the run could
    /// be occupying one of the session's slots.
    ///
    /// A slot held by a [`Reservation`] also counts, because the worker can report progress before
    /// the dispatcher has seen the assignment.
    pub(crate) fn record_progress(
        &self,
        id: SessionId,
        run: RunId,
        token: AttemptToken,
        mut progress: Progress,
    ) {
        let mut state = self.state.lock();
        let Some(entry) = state.sessions.get_mut(&id) else {
            return;
        };

        let is_known = entry.held.contains_key(&run) || entry.progress.contains_key(&run);
        let may_be_reserved =
            entry.reserved > 0 && entry.progress.len() < entry.used_slots() as usize;
        let Some(link) = &entry.link else { return };
        if !is_known && !may_be_reserved {
            return;
        }

        let stored = &link.memory().progress;
        if stored.get() >= TOKEN_PROGRESS_BYTES_MAX {
            progress.message = String::new();
        }
        let charge = stored.charge(progress.message.len());
        entry.progress.insert(run, AttemptProgress { token, progress, _charge: charge });
    }

    /// Returns the latest progress of an attempt.
    pub(crate) fn progress(
        &self,
        run: RunId,
        token: AttemptToken,
        id: SessionId,
    ) -> Option<Progress> {
        let state = self.state.lock();
        let reported = state.sessions.get(&id)?.progress.get(&run)?;
        (reported.token == token).then(|| reported.progress.clone())
    }

    /// Stores a heartbeat until a quorum has confirmed that this node is still the leader.
    pub(crate) fn record_heartbeat(&self, id: SessionId, link: &Arc<Link>, seq: u64) {
        let received = self.clock.since_boot();
        let arrived_at = Instant::now();

        let mut state = self.state.lock();
        let waits_since = state.beats.get(&id).map_or(arrived_at, |replaced| replaced.waits_since);
        let beat = PendingHeartbeat { link: link.clone(), seq, received, waits_since, arrived_at };
        state.beats.insert(id, beat);
        self.beat.notify_one();
    }

    /// Removes and returns the newest unconfirmed heartbeat of each session.
    pub(crate) fn take_heartbeats(&self) -> BTreeMap<SessionId, PendingHeartbeat> {
        std::mem::take(&mut self.state.lock().beats)
    }

    /// Confirms the heartbeats that arrived before this leader sent a message that a quorum has
    /// acknowledged. Returns the time at which the oldest remaining heartbeat began to wait.
    pub(crate) fn confirm_heartbeats_before(&self, sent_at: Option<Instant>) -> Option<Instant> {
        let mut state = self.state.lock();
        let proven: BTreeMap<_, _> =
            state.beats.extract_if(.., |_, beat| Some(beat.arrived_at) < sent_at).collect();
        let oldest = state.beats.values().map(|beat| beat.waits_since).min();
        drop(state);

        if !proven.is_empty() {
            self.confirm_heartbeats(proven);
        }
        oldest
    }

    /// For each confirmed heartbeat, extends the session's lease and sends an acknowledgement to
    /// the worker.
    pub(crate) fn confirm_heartbeats(&self, beats: BTreeMap<SessionId, PendingHeartbeat>) {
        let mut state = self.state.lock();
        state.record_quorum(self.clock.since_boot());

        for (id, beat) in beats {
            let Some(entry) = state.sessions.get_mut(&id) else { continue };
            // Do not acknowledge heartbeats of an expired session. Its runs are being taken back,
            // and the worker would treat an acknowledgement as a renewed lease.
            if entry.lease.expired {
                continue;
            }

            entry.lease = Lease::with_full_duration(entry.lease.since.max(beat.received));
            let heartbeat_ack = Some(HeartbeatAck { seq: beat.seq });
            beat.link.send(ToWorker { heartbeat_ack, ..ToWorker::default() });
        }
    }

    /// Returns the time until the next expiry is due.
    pub(crate) fn time_until_next_expiry(&self, now: Duration) -> Option<Duration> {
        let state = self.state.lock();
        let leases = state.sessions.values().map(|entry| entry.lease);
        leases.map(|lease| lease.time_until_due(now, state.reconnecting_until)).min()
    }

    /// Whether a worker has missed a heartbeat.
    pub(crate) fn has_worker_missed_heartbeat(&self, now: Duration) -> bool {
        let state = self.state.lock();
        state
            .sessions
            .values()
            .any(|entry| entry.lease.worker_silence_duration(now) >= MISSED_HEARTBEAT_THRESHOLD)
    }

    /// Returns the sessions that are due to expire, and stops assigning runs to them. Call this
    /// only right after a quorum has confirmed this node's leadership.
    pub(crate) fn expire_due_leases(&self, now: Duration) -> Vec<DueSessionExpiry> {
        let mut state = self.state.lock();
        state.record_quorum(now);

        let due_sessions: Vec<SessionId> = state
            .sessions
            .iter()
            .filter(|(_, entry)| {
                entry.lease.time_until_due(now, state.reconnecting_until).is_zero()
            })
            .map(|(id, _)| *id)
            .collect();

        let mut expiries = Vec::new();
        for id in due_sessions {
            if let Some(expiry) = state.update_session(id, |entry| entry.expire_lease(id, now)) {
                expiries.push(expiry);
            }
        }
        expiries
    }
}

impl State {
    /// Records that this leader has a quorum. If the quorum was missing for a while, each live
    /// session gets a full new lease, because no worker could renew its lease during that time.
    fn record_quorum(&mut self, now: Duration) {
        let previous_quorum_at = self.quorum_at;
        self.quorum_at = previous_quorum_at.max(now);
        if now.saturating_sub(previous_quorum_at) <= QUORUM_GAP_MAX {
            return;
        }

        let full_lease = Lease::with_reconnect_time(now, self.sessions.len());
        for lease in self.sessions.values_mut().map(|entry| &mut entry.lease) {
            if lease.expired {
                // Leave the gap out of the worker's silence.
                lease.before = lease.worker_silence_duration(previous_quorum_at);
                lease.since = now;
            } else {
                *lease = full_lease;
            }
        }
    }

    /// Adds a session without a connection.
    fn insert(&mut self, id: SessionId, params: SessionParams, lease: Lease) {
        self.by_name.entry(params.worker.clone()).or_default().insert(id);

        let entry = SessionEntry {
            is_drained: self.drained.contains(&params.worker),
            params,
            held: HashMap::new(),
            is_stalled: false,
            suspect: None,
            reserved: 0,
            progress: HashMap::new(),
            lease,
            link: None,
        };
        self.sessions.insert(id, entry);
    }

    /// Removes a session. Returns its entry and its connection, if any.
    fn remove(&mut self, id: SessionId) -> Option<(SessionEntry, Option<Arc<Link>>)> {
        let link = self.update_session(id, |entry| entry.link.take())?;
        let entry = self.sessions.remove(&id)?;

        let ids = self.by_name.get_mut(&entry.params.worker)?;
        ids.remove(&id);
        if ids.is_empty() {
            self.by_name.remove(&entry.params.worker);
        }

        Some((entry, link))
    }
}

impl SessionEntry {
    fn uses_connection(&self, link: &Arc<Link>) -> bool {
        self.link.as_ref().is_some_and(|current| Arc::ptr_eq(current, link))
    }

    fn used_slots(&self) -> u32 {
        u32::try_from(self.held.len()).unwrap_or(u32::MAX).saturating_add(self.reserved)
    }

    /// Returns the free slots; 0 if the worker is disconnected or leaving.
    fn free_slots(&self) -> u32 {
        if self.accepts_runs() { self.params.slots.saturating_sub(self.used_slots()) } else { 0 }
    }

    fn accepts_runs(&self) -> bool {
        !self.params.draining && !self.is_stalled && self.link.is_some()
    }

    /// Marks the lease as expired, so that the session gets no new runs. Returns the data for its
    /// `SessionExpire` command.
    fn expire_lease(&mut self, session: SessionId, now: Duration) -> DueSessionExpiry {
        let is_first = !self.lease.expired;
        self.lease.expired = true;
        self.lease.awaits_reconnect = false;
        self.params.draining = true;
        self.progress.clear();

        DueSessionExpiry {
            session,
            opened_at_position: self.params.opened_at_position,
            worker: self.params.worker.clone(),
            silence: self.lease.worker_silence_duration(now),
            is_first,
        }
    }
}

/// Returns the message that redirects a worker to the leader.
pub(crate) fn redirect_message(leader: String) -> ToWorker {
    ToWorker { redirect: Some(Redirect { leader }), ..ToWorker::default() }
}

/// Returns a message that ends a worker's connection. The message tells the worker how long to wait
/// before opening a session again.
pub(crate) fn refusal_message(reason: impl Into<String>, retry_after_ms: u32) -> ToWorker {
    ToWorker {
        refused: Some(Refused { reason: reason.into(), retry_after_ms, new_journal: false }),
        ..ToWorker::default()
    }
}

#[cfg(test)]
mod tests;
