//! The attempts that a worker holds, from the leader's `Run` until their end is recorded.
//!
//! ```text
//!   Waiting --slot, write S--> Starting --S on disk--> (Asking --granted-->) Running --ended, write X--> Over --recorded--> settled
//!      `-----------------------refused, write R-----------'                                               ^
//!                                  `----------------------------------------------------------------------'
//! ```
//!
//! An attempt goes on only after its record is on disk: `S` before it starts or its start is requested, `X` and `R` before its end or its
//! refusal is reported.

use crate::record::{AwaitedRecord, Record, RecoveredState};
use crate::settled::CompletedTokens;
use crate::stop::{StopCause, StopUrgency};
use crate::{EngineCommand, outbox};
use sched_core::limits::SESSION_ATTEMPT_TOKENS_MAX;
use sched_core::run::{RunResult, Verdict};
use sched_core::workers::lease::{needs_grant, stop_and_kill_timeouts};
use sched_core::{AttemptToken, RunId};
use sched_proto::convert::worker::{attempt_to_wire, lease_from_wire};
use sched_proto::worker as pb;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Refusals are remembered until they are recorded, also when the leader sends many more runs than it may. At this number, further messages
/// are ignored; the leader repeats them after the next Welcome.
const ENTRIES_MAX: usize = 10 * SESSION_ATTEMPT_TOKENS_MAX;

const NO_CONTACT_REASON: &str = "contact was lost before the start";

#[derive(Debug)]
struct Entry {
    id: RunId,
    state: State,
    /// When the attempt's report or grant request was last sent.
    told: Option<Duration>,
}

#[derive(Debug)]
enum State {
    /// Not started.
    Coming { run: Box<pb::Run>, step: StartPrecondition },
    /// Started. With a `lease`, it is stopped before that ends; `stopped` says how far this has come.
    Running { lease: Option<Duration>, stopped: StopUrgency },
    /// Started, and left to the next start of the worker.
    Detached,
    /// Ended or refused. `written` says whether that is on disk.
    Over { report: Report, written: bool },
}

/// What an attempt that has not started waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StartPrecondition {
    /// A slot and good contact.
    Waiting,
    /// Its record on disk. From here on it has a slot.
    Starting,
    /// The leader's permission.
    Asking,
}

/// The report of an attempt, which is repeated until the leader has recorded it.
#[derive(Clone, Debug)]
enum Report {
    Ended(Arc<RunResult>),
    Refused(String),
}

/// The attempts that this worker holds, and its slots.
#[derive(Debug, Default)]
pub(crate) struct HeldAttempts {
    entries: BTreeMap<AttemptToken, Entry>,
    /// Attempts that wait for a slot, in the order in which they came.
    waiting: VecDeque<AttemptToken>,
    settled: CompletedTokens,
    slots: usize,
    prefetch: usize,
    /// Attempts that have a slot.
    busy: usize,
    running: usize,
    detached: usize,
    /// No attempt has to be stopped before the worker is without contact for this long.
    next_stop: Option<Duration>,
    draining: bool,
    /// Nothing starts any more, and reports no longer wait for the journal.
    journal_failed: bool,
    /// The attempts belong to another worker. Their end is not reported.
    disowned: bool,
    /// Attempts that may need a message to the leader. The message is chosen from their state when it is sent.
    pub(crate) untold: BTreeSet<AttemptToken>,
    /// Commands that the host has not taken yet.
    pub(crate) orders: Vec<EngineCommand>,
}

impl HeldAttempts {
    /// Returns the table of a worker that starts. It reports what had ended or was refused. Attempts that had started are lost, because
    /// nothing remains that could tell how they ended, unless the worker adopts them.
    pub(crate) fn recover(slots: u32, prefetch: u32, recovered: RecoveredState) -> Self {
        let mut held = Self {
            slots: slots as usize,
            prefetch: prefetch as usize,
            settled: CompletedTokens::recover(recovered.settled, recovered.forgotten),
            ..Self::default()
        };
        for record in recovered.open {
            let (run, token, report) = match record {
                Record::Started { run, token } if recovered.followed.contains_key(&token) => {
                    let state = held.begin_running(recovered.followed[&token]);
                    held.insert(run, token, state);
                    held.busy += 1;
                    continue;
                }
                Record::Started { run, token } => {
                    let reason = "its worker was restarted while it ran".to_owned();
                    let result = RunResult::new(Verdict::Lost { reason }, recovered.at, recovered.at);
                    held.queue_report(run, token, Report::Ended(Arc::new(result)));
                    continue;
                }
                Record::Ended { run, token, result } => (run, token, Report::Ended(result)),
                Record::Refused { run, token, reason } => (run, token, Report::Refused(reason)),
                Record::Recorded { .. } | Record::Opening { .. } | Record::Opened { .. } => continue,
            };
            held.insert(run, token, State::Over { report, written: true });
        }
        held
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether the leader has recorded all attempts but the detached ones.
    pub(crate) fn is_all_recorded(&self) -> bool {
        self.entries.len() == self.detached
    }

    pub(crate) fn next_stop_time(&self) -> Option<Duration> {
        self.next_stop
    }

    pub(crate) fn running_count(&self) -> usize {
        self.running
    }

    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn unrecorded_count(&self) -> usize {
        self.entries.len() - self.busy - self.waiting.len()
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining
    }

    pub(crate) fn has_journal_failed(&self) -> bool {
        self.journal_failed
    }

    /// Whether the token, if it is held, belongs to this run.
    pub(crate) fn token_matches_run(&self, id: RunId, token: AttemptToken) -> bool {
        let other = self.entries.get(&token).map(|entry| entry.id).filter(|held| *held != id);
        if let Some(held) = other {
            tracing::warn!(run = %id, %held, attempt = %token, "message ignored: the attempt belongs to another run");
        }
        other.is_none()
    }

    fn state(&self, token: AttemptToken) -> Option<&State> {
        self.entries.get(&token).map(|entry| &entry.state)
    }

    fn insert(&mut self, id: RunId, token: AttemptToken, state: State) {
        let told = None;
        self.entries.insert(token, Entry { id, state, told });
    }

    /// Takes a `Run`. A token is started once in the worker's life, however often it comes.
    pub(crate) fn on_run(&mut self, id: RunId, token: AttemptToken, run: Box<pb::Run>) {
        if self.entries.contains_key(&token) {
            // The reply may have been lost.
            self.untold.insert(token);
            return;
        }
        if self.settled.contains(token) {
            return;
        }
        let is_full = self.entries.len() >= SESSION_ATTEMPT_TOKENS_MAX
            || self.busy + self.waiting.len() >= 2 * self.slots + self.prefetch;
        let refusal = if self.settled.may_have_forgotten(token) {
            "older than what this worker remembers"
        } else if self.journal_failed {
            "the worker cannot write its journal"
        } else if self.draining {
            "the worker is leaving"
        } else if is_full {
            "no slot is free"
        } else {
            let step = StartPrecondition::Waiting;
            self.waiting.push_back(token);
            return self.insert(id, token, State::Coming { run, step });
        };
        self.refuse_unknown(id, token, refusal);
    }

    /// Refuses an attempt that is not in the table.
    fn refuse_unknown(&mut self, id: RunId, token: AttemptToken, reason: &str) {
        if self.entries.len() >= ENTRIES_MAX {
            return tracing::warn!(run = %id, attempt = %token, "message ignored: too many attempts are not recorded");
        }
        self.queue_report(id, token, Report::Refused(reason.to_owned()));
    }

    /// Notes the end or the refusal of an attempt. It is reported once it is on disk, or at once if the journal cannot be written.
    fn queue_report(&mut self, run: RunId, token: AttemptToken, report: Report) {
        if self.journal_failed {
            self.untold.insert(token);
        } else {
            self.orders.push(EngineCommand::Write(match report.clone() {
                Report::Ended(result) => Record::Ended { run, token, result },
                Report::Refused(reason) => Record::Refused { run, token, reason },
            }));
        }
        let written = self.journal_failed;
        self.insert(run, token, State::Over { report, written });
    }

    /// Gives slots to attempts that wait, and writes that they start. Only with good contact.
    pub(crate) fn assign_free_slots(&mut self) {
        while self.busy < self.slots
            && let Some(token) = self.waiting.pop_front()
        {
            if let Some(Entry { id, state, .. }) = self.entries.get_mut(&token)
                && let State::Coming { step, .. } = state
            {
                *step = StartPrecondition::Starting;
                self.busy += 1;
                self.orders.push(EngineCommand::Write(Record::Started { run: *id, token }));
            }
        }
    }

    /// Takes the next step of an attempt whose record is on disk.
    ///
    /// Without good contact nothing starts. The attempt is refused instead, and the refusal is written after the start.
    pub(crate) fn on_journal_record_written(&mut self, mark: AwaitedRecord, has_good_contact: bool) {
        let (AwaitedRecord::Started(token) | AwaitedRecord::Over(token)) = mark;
        let Some(entry) = self.entries.get_mut(&token) else {
            return;
        };
        match (&mut entry.state, mark) {
            (State::Coming { run, step }, AwaitedRecord::Started(_)) if *step == StartPrecondition::Starting => {
                if !has_good_contact {
                    self.refuse(token, NO_CONTACT_REASON);
                } else if needs_grant(run.delivery() == pb::Delivery::AtMostOnce, run.lease_ms) {
                    *step = StartPrecondition::Asking;
                    self.untold.insert(token);
                } else {
                    self.start(token);
                }
            }
            (State::Over { written, .. }, AwaitedRecord::Over(_)) => {
                *written = true;
                self.untold.insert(token);
            }
            _ => {}
        }
    }

    /// The leader permits the start of an attempt.
    ///
    /// Without good contact the permission may be old, but it is still a committed fact: the attempt is refused, not started.
    pub(crate) fn on_granted(&mut self, token: AttemptToken, has_good_contact: bool) {
        match self.state(token) {
            Some(State::Coming { step: StartPrecondition::Asking, .. }) if has_good_contact => self.start(token),
            Some(State::Coming { step: StartPrecondition::Asking, .. }) => self.refuse(token, NO_CONTACT_REASON),
            // It was refused or has ended, and the leader has not heard of it.
            _ => drop(self.untold.insert(token)),
        }
    }

    /// Starts an attempt. From here on its token is used, whatever happens.
    fn start(&mut self, token: AttemptToken) {
        let Some(State::Coming { run, .. }) = self.state(token) else {
            return;
        };
        // An attempt that another worker can reattach to gets a lease even with at-most-once delivery. This worker must let go of it in
        // time, or it would mistake the takeover for a cancellation.
        let lease = (run.delivery() != pb::Delivery::AtMostOnce || run.can_reattach).then(|| lease_from_wire(run));
        let running = self.begin_running(lease);
        if let Some(entry) = self.entries.get_mut(&token)
            && let State::Coming { run, .. } = std::mem::replace(&mut entry.state, running)
        {
            self.orders.push(EngineCommand::Start(token, run));
        }
    }

    /// Counts an attempt as running, and returns its state.
    fn begin_running(&mut self, lease: Option<Duration>) -> State {
        self.running += 1;
        let first_stop = lease.map(|lease| stop_and_kill_timeouts(lease).0);
        self.next_stop = self.next_stop.into_iter().chain(first_stop).min();
        let stopped = StopUrgency::None;
        State::Running { lease, stopped }
    }

    /// The worker has let go of a running attempt. It keeps its slot, and is named in Hello.
    pub(crate) fn detach_running_attempt(&mut self, token: AttemptToken) {
        if let Some(entry) = self.entries.get_mut(&token)
            && let State::Running { .. } = entry.state
        {
            entry.state = State::Detached;
            self.running -= 1;
            self.detached += 1;
        }
    }

    /// An attempt has ended.
    pub(crate) fn on_ended(&mut self, token: AttemptToken, result: RunResult) {
        let Some(&Entry { id, state: State::Running { .. }, .. }) = self.entries.get(&token) else { return };
        self.busy -= 1;
        self.running -= 1;
        if self.disowned {
            self.mark_completed(token);
        } else {
            self.queue_report(id, token, Report::Ended(Arc::new(result)));
        }
    }

    /// Refuses an attempt that has not started. It never will.
    fn refuse(&mut self, token: AttemptToken, reason: &str) {
        let Some(&Entry { id, state: State::Coming { step, .. }, .. }) = self.entries.get(&token) else { return };
        match step {
            StartPrecondition::Waiting => self.waiting.retain(|waiting| *waiting != token),
            StartPrecondition::Starting | StartPrecondition::Asking => self.busy -= 1,
        }
        self.queue_report(id, token, Report::Refused(reason.to_owned()));
    }

    /// Ends an attempt for good. One that has not arrived will not start if it comes later.
    pub(crate) fn kill(&mut self, id: RunId, token: AttemptToken) {
        match self.state(token) {
            Some(State::Over { .. }) => drop(self.untold.insert(token)),
            Some(_) => self.stop_or_refuse(token),
            None if self.settled.contains(token) => {}
            None => self.refuse_unknown(id, token, "killed before it arrived"),
        }
    }

    fn stop_or_refuse(&mut self, token: AttemptToken) {
        match self.state(token) {
            Some(State::Running { .. }) => {
                let order = EngineCommand::Stop(token, StopUrgency::Terminate, StopCause::Cancelled);
                self.orders.push(order);
            }
            _ => self.refuse(token, "killed before it started"),
        }
    }

    /// The end of an attempt is committed. The attempt is forgotten, but its token is remembered.
    pub(crate) fn on_result_committed(&mut self, token: AttemptToken) {
        match self.state(token) {
            Some(State::Over { .. }) => {
                self.mark_completed(token);
                if !self.journal_failed {
                    self.orders.push(EngineCommand::Write(Record::Recorded { token }));
                }
            }
            // The leader has recorded an end although the attempt is still active here, so it no longer belongs to this worker.
            Some(_) => self.stop_or_refuse(token),
            None => {}
        }
    }

    fn mark_completed(&mut self, token: AttemptToken) {
        self.entries.remove(&token);
        self.settled.insert(token);
    }

    /// Stops the attempts whose leases are about to end, after this time without contact.
    pub(crate) fn stop_attempts_with_expiring_leases(&mut self, silence: Duration) {
        if self.next_stop.is_none_or(|next| silence < next) {
            return;
        }
        self.next_stop = None;
        for (token, entry) in &mut self.entries {
            let State::Running { lease: Some(lease), stopped } = &mut entry.state else {
                continue;
            };
            let (terminate, kill) = stop_and_kill_timeouts(*lease);
            for (after, urgency) in [(terminate, StopUrgency::Terminate), (kill, StopUrgency::Kill)] {
                if *stopped >= urgency {
                    continue;
                }
                if after <= silence {
                    *stopped = urgency;
                    self.orders.push(EngineCommand::Stop(*token, urgency, StopCause::ContactLost));
                } else {
                    self.next_stop = self.next_stop.into_iter().chain([after]).min();
                }
            }
        }
    }

    /// The session is given up: what has not started is refused.
    pub(crate) fn on_session_lost(&mut self) {
        self.refuse_waiting(NO_CONTACT_REASON);
    }

    /// Tells all attempts to end because the worker leaves.
    pub(crate) fn stop_all(&mut self) {
        self.stop(StopUrgency::Terminate, StopCause::Leaving);
    }

    fn stop(&mut self, urgency: StopUrgency, cause: StopCause) {
        for (token, entry) in &self.entries {
            if let State::Running { .. } = entry.state {
                self.orders.push(EngineCommand::Stop(*token, urgency, cause));
            }
        }
    }

    fn refuse_waiting(&mut self, reason: &str) {
        let is_coming =
            |(token, entry): (&AttemptToken, &Entry)| matches!(entry.state, State::Coming { .. }).then_some(*token);
        let coming: Vec<AttemptToken> = self.entries.iter().filter_map(is_coming).collect();
        self.waiting.clear();
        for token in coming {
            self.refuse(token, reason);
        }
    }

    /// Takes no new attempts, and refuses those that have not started.
    pub(crate) fn drain(&mut self) {
        self.draining = true;
        self.refuse_waiting("the worker is leaving");
    }

    /// The journal cannot be written any more: nothing starts, and what is over is reported without it.
    ///
    /// Such a report is harmless. If the worker restarts before it is recorded, it reports less.
    pub(crate) fn on_journal_failed(&mut self) {
        self.journal_failed = true;
        for (token, entry) in &mut self.entries {
            if let State::Over { written, .. } = &mut entry.state {
                *written = true;
                self.untold.insert(*token);
            }
        }
        self.refuse_waiting("the worker cannot write its journal");
    }

    /// The attempts belong to another worker: what runs is killed, and nothing is reported.
    pub(crate) fn abandon_all_attempts(&mut self) {
        self.disowned = true;
        self.stop(StopUrgency::Kill, StopCause::Cancelled);
        let is_over =
            |(token, entry): (&AttemptToken, &Entry)| (!matches!(entry.state, State::Running { .. })).then_some(*token);
        let over: Vec<AttemptToken> = self.entries.iter().filter_map(is_over).collect();
        over.into_iter().for_each(|token| self.mark_completed(token));
        self.waiting.clear();
        self.busy = self.running;
        self.detached = 0;
    }

    /// A new journal has begun after [`abandon_all_attempts`](Self::abandon_all_attempts).
    pub(crate) fn on_journal_renewed(&mut self) {
        self.disowned = false;
    }

    /// Returns the attempts for Hello. If there are too many, refused ones are left out: the leader sends their `Run` again.
    pub(crate) fn attempts_for_hello(&self) -> Vec<pb::Attempt> {
        let is_refused = |entry: &Entry| matches!(entry.state, State::Over { report: Report::Refused(_), .. });
        let (refused, others): (Vec<_>, Vec<_>) = self.entries.iter().partition(|(_, entry)| is_refused(entry));
        let all = others.into_iter().chain(refused).take(SESSION_ATTEMPT_TOKENS_MAX);
        all.map(|(token, entry)| attempt_to_wire(entry.id, *token)).collect()
    }

    /// Queues everything that the leader has not answered and was not told since `before`.
    pub(crate) fn requeue_unanswered(&mut self, before: Duration) {
        for (token, entry) in &self.entries {
            let waits = match &entry.state {
                State::Coming { step, .. } => *step == StartPrecondition::Asking,
                State::Running { .. } | State::Detached => false,
                State::Over { written, .. } => *written,
            };
            if waits && entry.told.is_none_or(|told| told < before) {
                self.untold.insert(*token);
            }
        }
    }

    /// Adds what the leader is to be told about an attempt. Returns its approximate size in bytes.
    pub(crate) fn add_to_batch(&mut self, token: AttemptToken, now: Duration, batch: &mut pb::FromWorker) -> usize {
        let Some(entry) = self.entries.get_mut(&token) else {
            return 0;
        };
        let attempt = attempt_to_wire(entry.id, token);
        let bytes = match &entry.state {
            State::Coming { step: StartPrecondition::Asking, .. } => {
                batch.grant_requests.push(attempt);
                0
            }
            State::Over { report, written: true } => match report {
                Report::Ended(result) => outbox::add_completion_report(batch, attempt, result),
                Report::Refused(reason) => {
                    let (attempt, reason) = (Some(attempt), reason.clone());
                    batch.nacks.push(pb::Nack { attempt, reason });
                    0
                }
            },
            _ => return 0,
        };
        entry.told = Some(now);
        bytes.max(outbox::BYTES_PER_ATTEMPT_MIN)
    }
}
