//! Tracks each attempt of a worker, from the arrival of the leader's `Run` message until the leader
//! has recorded the attempt's end.
//!
//! ```text
//!   Waiting ------------------------.
//!      | slot, write S              |
//!   Starting -----------------------+
//!      | S on disk                  |
//!  (Asking, until granted) ---------+
//!      |                            | refused, write R
//!   Running                         |
//!      | ended, write X             |
//!    Over <-------------------------'
//!      | recorded
//!   settled
//! ```
//!
//! An attempt takes its next step only after the matching journal record is on disk. The worker
//! writes `S` (started) before it starts the attempt or asks for permission to start it. It writes
//! `X` (ended) or `R` (refused) before it reports the outcome.
//!
//! - To *refuse* an attempt is to promise that it has not started here, and never will.
//! - A *grant* is the leader's permission to start. An attempt asks for one if it is at-most-once,
//!   has a longer lease than the session, or belongs to a local task. All others skip `Asking`.
//! - An attempt is *recorded* when the cluster has committed its end or refusal. The worker repeats
//!   its report until then.
//! - A *settled* attempt is forgotten but for its token, so that a repeated `Run` cannot start it.
//! - A *detached* attempt keeps running while the worker exits. The next worker process *adopts*
//!   it, and it begins there as `Running`.
//! - An *offline* attempt is one that the worker starts without the leader: see `offline.rs`. It
//!   begins as `Starting`, and needs no grant.
//!
//! An attempt occupies a slot from `Starting` until it is `Over`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use sched_core::limits::SESSION_ATTEMPT_TOKENS_MAX;
use sched_core::run::{RunResult, Verdict};
use sched_core::workers::lease::{needs_grant, stop_and_kill_timeouts};
use sched_core::{AttemptToken, RunId, TaskId, Timestamp};
use sched_proto::convert::worker::{attempt_to_wire, lease_from_wire};
use sched_proto::worker as pb;

use crate::offline::{OfflineStarts, is_observed};
use crate::record::{AwaitedRecord, Record, RecoveredState};
use crate::settled::SettledTokens;
use crate::stop::{StopCause, StopUrgency};
use crate::{EngineCommand, outbox};

/// Maximum number of tracked attempts. A refused attempt is tracked until the leader records the
/// refusal, so the number of tracked attempts grows if the leader sends far more runs than it
/// should. At this limit, the worker ignores messages about new attempts. The leader resends those
/// messages after the next `Welcome`.
const ENTRIES_MAX: usize = 10 * SESSION_ATTEMPT_TOKENS_MAX;

const NO_CONTACT_REASON: &str = "contact was lost before the start";
const NO_JOURNAL_REASON: &str = "the worker cannot write its journal";

#[derive(Debug)]
struct Entry {
    id: RunId,
    state: State,
    /// The time at which the worker last sent this attempt's report, or its request for permission
    /// to start.
    sent_at: Option<Duration>,
}

#[derive(Debug)]
enum State {
    /// The attempt waits for `step` before it can start.
    NotStarted { run: Box<pb::Run>, step: StartPrecondition },
    /// The attempt is running. If it has a `lease`, the worker stops the attempt before the lease
    /// expires. `stopped` records the most urgent stop request that the expiring lease has caused
    /// so far.
    Running { lease: Option<Duration>, stopped: StopUrgency },
    /// The attempt keeps running while the worker shuts down, so that the worker can adopt it after
    /// a restart.
    Detached,
    /// The attempt has ended or was refused. `may_send` is true once the journal has that outcome
    /// on disk, or has failed and so never will.
    Over { report: Report, may_send: bool },
}

/// The condition that an attempt is waiting for before it can start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StartPrecondition {
    /// The attempt waits for a free slot and for recent contact with the leader.
    Waiting,
    /// The attempt has a slot, and waits until its `Started` record is on disk.
    Starting,
    /// The attempt waits for the leader's permission to start.
    Asking,
}

/// The report of an attempt, which is repeated until the leader has recorded it.
#[derive(Clone, Debug)]
enum Report {
    Ended(Arc<RunResult>),
    Refused(String),
}

/// This worker's slots, and all its attempts whose end the leader has not recorded yet.
#[derive(Debug, Default)]
pub(crate) struct HeldAttempts {
    entries: BTreeMap<AttemptToken, Entry>,
    /// Attempts that wait for a slot, in the order in which they came.
    waiting: VecDeque<AttemptToken>,
    settled: SettledTokens,
    /// The reports of offline attempts. Such an attempt is in `entries` only until it ends, because
    /// days of them may wait for the leader.
    pub(crate) offline: OfflineStarts,

    slots: usize,
    /// Number of attempts that the worker requests in addition to `slots`.
    prefetch: usize,
    /// Number of attempts that occupy a slot.
    busy: usize,
    running: usize,
    detached: usize,
    /// How long the worker can be without contact with the leader before it may have to stop one of
    /// its running attempts.
    next_stop_silence: Option<Duration>,

    draining: bool,
    /// Whether a journal write has failed. If so, no more attempts start, and reports are sent
    /// without being written to the journal first.
    journal_failed: bool,
    /// Whether writes to the journal do not return. The worker then acts as after a failure, but
    /// still queues its records, and goes on when they have reached the disk.
    journal_stalled: bool,
    /// Whether the leader has rejected the worker's journal. After a rejection, the held attempts
    /// no longer belong to this worker, and the worker does not report their results.
    disowned: bool,

    /// Attempts that may need a message to the leader. The worker chooses the message just before
    /// sending it, based on the attempt's current state.
    pub(crate) pending_messages: BTreeSet<AttemptToken>,
    /// Commands that the host has not fetched yet. The host is the program that drives this engine.
    pub(crate) commands: Vec<EngineCommand>,
}

impl HeldAttempts {
    /// Rebuilds the attempts from the journal when the worker starts. Attempts that had ended or
    /// were refused are reported again. Attempts that were running continue if the worker adopts
    /// them. Running attempts that are not adopted are reported as lost, because their outcome is
    /// unknown.
    pub(crate) fn recover(slots: u32, prefetch: u32, recovered: RecoveredState) -> Self {
        let mut held = Self {
            slots: slots as usize,
            prefetch: prefetch as usize,
            settled: SettledTokens::recover(recovered.settled, recovered.forgotten),
            ..Self::default()
        };
        held.offline.started = recovered.occurrences;

        for record in recovered.open {
            match record {
                Record::Started { run, token } => match recovered.followed.get(&token) {
                    Some(&lease) => held.adopt(run, token, lease),
                    None => held.report_lost(run, token, recovered.at),
                },
                Record::Ended { run, token, result } => {
                    let report = Report::Ended(result);
                    held.insert(run, token, State::Over { report, may_send: true });
                }
                Record::Refused { run, token, reason } => {
                    let report = Report::Refused(reason);
                    held.insert(run, token, State::Over { report, may_send: true });
                }
                Record::Recorded { .. }
                | Record::Opening { .. }
                | Record::Opened { .. }
                | Record::Occurrence { .. }
                | Record::HistoryMark { .. } => {}
            }
        }
        held
    }

    /// Gives a slot to an attempt that has kept running while the worker was down.
    fn adopt(&mut self, id: RunId, token: AttemptToken, lease: Option<Duration>) {
        let state = self.begin_running(lease);
        self.insert(id, token, state);
        self.busy += 1;
    }

    /// Reports an attempt as lost in the worker's restart at the time `at`.
    fn report_lost(&mut self, id: RunId, token: AttemptToken, at: Timestamp) {
        let reason = "its worker was restarted while it ran".to_owned();
        let result = RunResult::new(Verdict::Lost { reason }, at, at);
        self.queue_report(id, token, Report::Ended(Arc::new(result)));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether the leader has recorded the end of every attempt. Detached attempts, which keep
    /// running without the worker, do not count.
    pub(crate) fn is_all_recorded(&self) -> bool {
        self.entries.len() == self.detached
    }

    pub(crate) fn next_stop_silence(&self) -> Option<Duration> {
        self.next_stop_silence
    }

    pub(crate) fn running_count(&self) -> usize {
        self.running
    }

    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the number of attempts that are over, but that the leader has not recorded yet.
    pub(crate) fn unrecorded_count(&self) -> usize {
        self.entries.len() - self.busy - self.waiting.len()
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining
    }

    pub(crate) fn has_journal_failed(&self) -> bool {
        self.journal_failed
    }

    /// Writes the `Started` record of a running attempt again, which changes nothing but shows
    /// whether writes return. Does nothing if no attempt runs, or if another write is about to
    /// begin.
    pub(crate) fn probe_journal(&mut self) {
        if self.running == 0 || self.disowned || !self.commands.is_empty() {
            return;
        }

        let mut entries = self.entries.iter();
        if let Some((&token, entry)) =
            entries.find(|(_, entry)| matches!(entry.state, State::Running { .. }))
        {
            self.commands.push(EngineCommand::Write(Record::Started { run: entry.id, token }));
        }
    }

    /// Whether the journal has failed or is stalled.
    pub(crate) fn is_journal_unusable(&self) -> bool {
        self.journal_failed || self.journal_stalled
    }

    /// Returns the highest log index among the tokens that the worker knows, or 0.
    pub(crate) fn newest_token_index(&self) -> u64 {
        let newest_held = self.entries.keys().next_back().copied();
        newest_held.max(self.settled.newest()).map_or(0, |token| token.index)
    }

    /// Checks that the attempt `token` belongs to the run `id`. Also returns `true` if this worker
    /// does not know the attempt.
    pub(crate) fn token_matches_run(&self, id: RunId, token: AttemptToken) -> bool {
        let Some(entry) = self.entries.get(&token) else {
            return true;
        };
        // The leader knows an offline attempt under the id of the run that has adopted it.
        if entry.id == id || token.is_offline() {
            return true;
        }

        tracing::warn!(
            run = %id,
            held = %entry.id,
            attempt = %token,
            "message ignored: the attempt belongs to another run"
        );
        false
    }

    fn state(&self, token: AttemptToken) -> Option<&State> {
        self.entries.get(&token).map(|entry| &entry.state)
    }

    /// Stores an attempt's state. An offline attempt is also tracked in `offline`, and only there
    /// once it has ended.
    fn insert(&mut self, id: RunId, token: AttemptToken, state: State) {
        match state {
            State::Over { report, .. } if token.is_offline() => {
                self.entries.remove(&token);
                match report {
                    Report::Ended(result) => self.offline.insert(id, token, Some(result)),
                    // An offline attempt that never started needs no report.
                    Report::Refused(_) => {
                        self.offline.remove(id);
                        self.commands.push(EngineCommand::Write(Record::Recorded { token }));
                    }
                }
            }
            state => {
                if token.is_offline() {
                    self.offline.insert(id, token, None);
                }
                self.entries.insert(token, Entry { id, state, sent_at: None });
            }
        }
    }

    pub(crate) fn has_free_slot(&self) -> bool {
        self.busy < self.slots
    }

    pub(crate) fn is_running_task(&self, task: TaskId) -> bool {
        self.entries
            .values()
            .any(|entry| entry.id.task == task && !matches!(entry.state, State::Over { .. }))
    }

    /// Takes a slot for an offline attempt, which starts as soon as its record is on disk.
    pub(crate) fn start_offline(&mut self, id: RunId, token: AttemptToken, run: Box<pb::Run>) {
        self.busy += 1;
        self.insert(id, token, State::NotStarted { run, step: StartPrecondition::Starting });
        self.commands.push(EngineCommand::Write(Record::Started { run: id, token }));
    }

    /// Handles a `Run` message from the leader. The worker starts the attempt that `token`
    /// identifies at most once, even if the message is repeated.
    pub(crate) fn on_run(&mut self, id: RunId, token: AttemptToken, run: Box<pb::Run>) {
        if self.entries.contains_key(&token) {
            // The attempt is already known. Reply again, because the first reply may have been
            // lost.
            self.pending_messages.insert(token);
            return;
        }
        if self.settled.contains(token) {
            return;
        }

        // A cluster that was restored from a backup has forgotten the newest runs, and can assign
        // an occurrence of a local task again. Skip it if it is the one that last started here.
        let at = Timestamp::from_millis(run.scheduled_at_ms);
        let is_first_local_attempt = run.is_local && run.attempt_number == 1;
        if is_first_local_attempt && self.offline.started.get(&id.task) == Some(&at) {
            let reason = "skipped: its worker has already started this occurrence".to_owned();
            let result = RunResult::new(Verdict::Terminated { reason }, at, at);
            self.queue_report(id, token, Report::Ended(Arc::new(result)));
            return;
        }

        if let Some(reason) = self.refusal_reason(token) {
            self.refuse_unknown(id, token, reason);
            return;
        }

        self.waiting.push_back(token);
        self.insert(id, token, State::NotStarted { run, step: StartPrecondition::Waiting });
    }

    /// Returns why the worker cannot accept a new attempt, or `None` if it can.
    fn refusal_reason(&self, token: AttemptToken) -> Option<&'static str> {
        let accepted = self.busy + self.waiting.len();
        let accepted_max = 2 * self.slots + self.prefetch;
        let is_full = self.entries.len() >= SESSION_ATTEMPT_TOKENS_MAX || accepted >= accepted_max;

        if self.settled.may_have_forgotten(token) {
            Some("older than what this worker remembers")
        } else if self.is_journal_unusable() {
            Some(NO_JOURNAL_REASON)
        } else if self.draining {
            Some("the worker is leaving")
        } else if is_full {
            Some("no slot is free")
        } else {
            None
        }
    }

    /// Refuses an attempt that is not yet in `entries`.
    fn refuse_unknown(&mut self, id: RunId, token: AttemptToken, reason: &str) {
        if self.entries.len() >= ENTRIES_MAX {
            tracing::warn!(
                run = %id,
                attempt = %token,
                "message ignored: too many attempts are not recorded"
            );
            return;
        }

        self.queue_report(id, token, Report::Refused(reason.to_owned()));
    }

    /// Stores the report for an attempt that has ended or was refused. The report is sent once its
    /// journal record is on disk, or at once if the journal is unusable.
    fn queue_report(&mut self, run: RunId, token: AttemptToken, report: Report) {
        if !self.journal_failed {
            let record = match report.clone() {
                Report::Ended(result) => Record::Ended { run, token, result },
                Report::Refused(reason) => Record::Refused { run, token, reason },
            };
            self.commands.push(EngineCommand::Write(record));
        }

        let may_send = self.is_journal_unusable();
        if may_send {
            self.pending_messages.insert(token);
        }
        self.insert(run, token, State::Over { report, may_send });
    }

    /// Gives free slots to waiting attempts, and writes a `Started` record for each of them. Call
    /// it only if the worker has recently been in contact with the leader.
    pub(crate) fn assign_free_slots(&mut self) {
        let mut index = 0;
        while self.has_free_slot()
            && let Some(&token) = self.waiting.get(index)
        {
            let entry = self.entries.get_mut(&token);
            let Some(Entry { id, state: State::NotStarted { run, step }, .. }) = entry else {
                self.waiting.remove(index);
                continue;
            };

            // The attempt may have to wait for an offline attempt of its task, which can be for the
            // same occurrence. Later attempts pass it, but it keeps its place in the queue.
            let task = id.task;
            let at = Timestamp::from_millis(run.scheduled_at_ms);
            if self.offline.holds_back(task, at) {
                // The attempt needs a grant even if the task has ceased to be local.
                run.is_local = true;
                index += 1;
                continue;
            }

            *step = StartPrecondition::Starting;
            self.busy += 1;
            self.waiting.remove(index);

            if run.is_local {
                self.commands.push(EngineCommand::Write(Record::Occurrence { task, at }));
            }
            self.commands.push(EngineCommand::Write(Record::Started { run: *id, token }));
        }
    }

    /// Advances an attempt after its journal record has reached the disk.
    ///
    /// If the worker has had no recent contact with the leader, the attempt is refused instead of
    /// started. The journal then has a `Refused` record after the `Started` record.
    pub(crate) fn on_journal_record_written(
        &mut self,
        record: AwaitedRecord,
        has_good_contact: bool,
    ) {
        let (AwaitedRecord::Started(token) | AwaitedRecord::Over(token)) = record;
        let Some(entry) = self.entries.get_mut(&token) else {
            return;
        };

        match (&mut entry.state, record) {
            (State::NotStarted { run, step }, AwaitedRecord::Started(_))
                if *step == StartPrecondition::Starting =>
            {
                let is_at_most_once = run.delivery() == pb::Delivery::AtMostOnce;
                if token.is_offline() {
                    self.start(token);
                } else if !has_good_contact {
                    self.refuse(token, NO_CONTACT_REASON);
                } else if run.is_local || needs_grant(is_at_most_once, run.lease_ms) {
                    *step = StartPrecondition::Asking;
                    self.pending_messages.insert(token);
                } else {
                    self.start(token);
                }
            }
            (State::Over { may_send, .. }, AwaitedRecord::Over(_)) if !*may_send => {
                *may_send = true;
                self.pending_messages.insert(token);
            }
            _ => {}
        }
    }

    /// Handles the leader's permission to start an attempt.
    ///
    /// If the worker has had no recent contact with the leader, the permission may be stale, so the
    /// attempt does not start. The worker must then report that it refused the attempt, because the
    /// leader has already committed the permission.
    pub(crate) fn on_granted(&mut self, token: AttemptToken, has_good_contact: bool) {
        let Some(State::NotStarted { step: StartPrecondition::Asking, .. }) = self.state(token)
        else {
            // Send the report again: the attempt was refused or has ended, but the leader does not
            // know that yet.
            self.pending_messages.insert(token);
            return;
        };

        if has_good_contact {
            self.start(token);
        } else {
            self.refuse(token, NO_CONTACT_REASON);
        }
    }

    /// Starts an attempt. After this call, no attempt with the same attempt token can ever start
    /// again.
    fn start(&mut self, token: AttemptToken) {
        let Some(State::NotStarted { run, .. }) = self.state(token) else {
            return;
        };

        // An at-most-once attempt normally has no lease, but it gets one if another worker can
        // reattach to it. The lease makes this worker release the attempt before the other worker
        // reattaches. Without the lease, this worker would mistake the takeover for a cancellation.
        let has_lease = run.delivery() != pb::Delivery::AtMostOnce || run.can_reattach;
        let lease = if has_lease { Some(lease_from_wire(run)) } else { None };
        let running = self.begin_running(lease);

        let Some(entry) = self.entries.get_mut(&token) else { return };
        let previous = std::mem::replace(&mut entry.state, running);
        let State::NotStarted { run, .. } = previous else { return };

        if run.is_local {
            let at = Timestamp::from_millis(run.scheduled_at_ms);
            self.offline.mark_started(entry.id.task, at);
        }
        self.commands.push(EngineCommand::Start(token, run));
    }

    /// Counts an attempt as running, and returns its state.
    fn begin_running(&mut self, lease: Option<Duration>) -> State {
        self.running += 1;
        if let Some(lease) = lease {
            let (terminate_after, _) = stop_and_kill_timeouts(lease);
            self.next_stop_silence = Some(earliest(self.next_stop_silence, terminate_after));
        }

        State::Running { lease, stopped: StopUrgency::None }
    }

    /// Marks a running attempt as detached, which means that it continues without the worker. The
    /// attempt keeps its slot, and is still listed in `Hello`.
    pub(crate) fn detach_running_attempt(&mut self, token: AttemptToken) {
        if let Some(entry) = self.entries.get_mut(&token)
            && let State::Running { .. } = entry.state
        {
            entry.state = State::Detached;
            self.running -= 1;
            self.detached += 1;
        }
    }

    /// Handles the end of a running attempt, and frees its slot.
    pub(crate) fn on_ended(&mut self, token: AttemptToken, mut result: RunResult) {
        let Some(&Entry { id, state: State::Running { .. }, .. }) = self.entries.get(&token) else {
            return;
        };

        self.busy -= 1;
        self.running -= 1;

        self.offline.limit_output(&mut result);
        if self.disowned {
            self.settle(token);
        } else {
            self.queue_report(id, token, Report::Ended(Arc::new(result)));
        }
    }

    /// Refuses an attempt that has not started, so that it never starts.
    fn refuse(&mut self, token: AttemptToken, reason: &str) {
        let Some(&Entry { id, state: State::NotStarted { step, .. }, .. }) =
            self.entries.get(&token)
        else {
            return;
        };

        match step {
            StartPrecondition::Waiting => self.waiting.retain(|waiting| *waiting != token),
            StartPrecondition::Starting | StartPrecondition::Asking => self.busy -= 1,
        }
        self.queue_report(id, token, Report::Refused(reason.to_owned()));
    }

    /// Handles the leader's request to kill an attempt. If the attempt's `Run` message has not
    /// arrived yet, the attempt is refused in advance, so that it cannot start later.
    pub(crate) fn on_kill(&mut self, id: RunId, token: AttemptToken) {
        match self.state(token) {
            Some(State::Over { .. }) => {
                self.pending_messages.insert(token);
            }
            Some(_) => self.stop_or_refuse(token),
            None if is_observed(token) => {
                let stop = EngineCommand::Stop(token, StopUrgency::Terminate, StopCause::Cancelled);
                self.commands.push(stop);
            }
            None if self.settled.contains(token) || token.is_offline() => {}
            None => self.refuse_unknown(id, token, "killed before it arrived"),
        }
    }

    /// Asks a running attempt to stop, or refuses an attempt that has not started.
    fn stop_or_refuse(&mut self, token: AttemptToken) {
        match self.state(token) {
            Some(State::Running { .. }) => {
                let command =
                    EngineCommand::Stop(token, StopUrgency::Terminate, StopCause::Cancelled);
                self.commands.push(command);
            }
            _ => self.refuse(token, "killed before it started"),
        }
    }

    /// Handles the leader's confirmation that an attempt's end is committed. The worker forgets the
    /// attempt, but remembers the attempt token so that the attempt cannot start again.
    pub(crate) fn on_result_committed(&mut self, id: RunId, token: AttemptToken) {
        match self.state(token) {
            Some(State::Over { .. }) => {
                self.settle(token);
                if !self.journal_failed {
                    self.commands.push(EngineCommand::Write(Record::Recorded { token }));
                }
            }
            // The attempt is still active here, but the leader has already recorded its end. Stop
            // it, because it no longer belongs to this worker.
            Some(_) => self.stop_or_refuse(token),
            None if is_observed(token) => {
                self.offline.remove(id);
                self.commands.push(EngineCommand::Release(id));
            }
            // An offline attempt leaves `entries` when it ends, so only `offline` still has it.
            None if token.is_offline() => {
                self.offline.remove(id);
                let task = id.task;
                let at = id.provisional_time();
                self.offline.mark_started(task, at);

                self.commands.push(EngineCommand::Write(Record::Occurrence { task, at }));
                self.commands.push(EngineCommand::Write(Record::Recorded { token }));
            }
            None => {}
        }
    }

    /// Forgets an attempt but for its token, which keeps it from starting again.
    fn settle(&mut self, token: AttemptToken) {
        self.entries.remove(&token);
        self.settled.insert(token);
    }

    /// Stops the attempts whose leases are about to expire. `silence` is the time since the last
    /// contact with the leader.
    pub(crate) fn stop_attempts_with_expiring_leases(&mut self, silence: Duration) {
        if self.next_stop_silence.is_none_or(|next| silence < next) {
            return;
        }

        // Send the stop requests that are due, and recompute `next_stop_silence` from the others.
        self.next_stop_silence = None;
        for (token, entry) in &mut self.entries {
            let State::Running { lease: Some(lease), stopped } = &mut entry.state else {
                continue;
            };

            let (terminate_after, kill_after) = stop_and_kill_timeouts(*lease);
            let stages =
                [(terminate_after, StopUrgency::Terminate), (kill_after, StopUrgency::Kill)];
            for (after, urgency) in stages {
                if *stopped >= urgency {
                    continue;
                }
                if after <= silence {
                    *stopped = urgency;
                    let stop = EngineCommand::Stop(*token, urgency, StopCause::ContactLost);
                    self.commands.push(stop);
                } else {
                    self.next_stop_silence = Some(earliest(self.next_stop_silence, after));
                }
            }
        }
    }

    /// Handles the loss of the session by refusing all attempts that have not started.
    pub(crate) fn on_session_lost(&mut self) {
        self.refuse_all_not_started(NO_CONTACT_REASON);
    }

    /// Asks all running attempts to stop, because the worker is shutting down.
    pub(crate) fn stop_all_for_shutdown(&mut self) {
        self.stop_running(StopUrgency::Terminate, StopCause::Leaving);
    }

    fn stop_running(&mut self, urgency: StopUrgency, cause: StopCause) {
        for (token, entry) in &self.entries {
            if let State::Running { .. } = entry.state {
                self.commands.push(EngineCommand::Stop(*token, urgency, cause));
            }
        }
    }

    /// Refuses all attempts that have not started.
    fn refuse_all_not_started(&mut self, reason: &str) {
        let tokens = self.tokens_where(|state| matches!(state, State::NotStarted { .. }));
        self.waiting.clear();
        for token in tokens {
            self.refuse(token, reason);
        }
    }

    /// Returns the tokens of the attempts whose state meets `condition`.
    fn tokens_where(&self, condition: impl Fn(&State) -> bool) -> Vec<AttemptToken> {
        self.entries
            .iter()
            .filter(|(_, entry)| condition(&entry.state))
            .map(|(token, _)| *token)
            .collect()
    }

    /// Stops accepting new attempts, and refuses the attempts that have not started yet.
    pub(crate) fn drain(&mut self) {
        self.draining = true;
        self.refuse_all_not_started("the worker is leaving");
    }

    /// Handles a journal that can no longer be written. No more attempts start, and results and
    /// refusals are reported without a journal record.
    ///
    /// Reporting without a journal record is safe. In the worst case, the worker restarts before
    /// the leader has recorded a report. The restarted worker then has less information about that
    /// attempt to give to the leader.
    pub(crate) fn on_journal_failed(&mut self) {
        self.journal_failed = true;
        self.go_on_without_journal();
    }

    /// Handles a journal whose writes no longer return, or return again.
    pub(crate) fn set_journal_stalled(&mut self, is_stalled: bool) {
        self.journal_stalled = is_stalled;
        if is_stalled {
            self.go_on_without_journal();
        }
    }

    fn go_on_without_journal(&mut self) {
        // Release the reports that were waiting for their journal records.
        for (token, entry) in &mut self.entries {
            if let State::Over { may_send, .. } = &mut entry.state {
                *may_send = true;
                self.pending_messages.insert(*token);
            }
        }

        self.refuse_all_not_started(NO_JOURNAL_REASON);
    }

    /// Gives up all attempts, because they no longer count as this worker's. Running attempts are
    /// killed, and no results are reported.
    pub(crate) fn abandon_all_attempts(&mut self) {
        self.disowned = true;
        self.offline.clear();
        self.stop_running(StopUrgency::Kill, StopCause::Cancelled);

        // Forget all other attempts now. `on_ended` forgets the running ones.
        let not_running = self.tokens_where(|state| !matches!(state, State::Running { .. }));
        for token in not_running {
            self.settle(token);
        }
        self.waiting.clear();
        self.busy = self.running;
        self.detached = 0;
    }

    /// Resumes reporting results once a new journal exists.
    /// [`abandon_all_attempts`](Self::abandon_all_attempts) had turned reporting off.
    pub(crate) fn on_journal_renewed(&mut self) {
        self.disowned = false;
        // The cluster may have lost the history that these tokens come from, and issue them again.
        self.settled = SettledTokens::default();
    }

    /// Returns the attempts to list in `Hello`. If there are too many, the list omits attempts that
    /// the worker has refused. Omitting them is safe, because the leader then sends their `Run`
    /// messages again.
    pub(crate) fn attempts_for_hello(&self) -> Vec<pb::Attempt> {
        let is_refused =
            |entry: &Entry| matches!(entry.state, State::Over { report: Report::Refused(_), .. });
        let (refused, others): (Vec<_>, Vec<_>) = self
            .entries
            .iter()
            .filter(|(token, _)| !token.is_offline())
            .partition(|(_, entry)| is_refused(entry));

        others
            .into_iter()
            .chain(refused)
            .take(SESSION_ATTEMPT_TOKENS_MAX)
            .map(|(token, entry)| attempt_to_wire(entry.id, *token))
            .collect()
    }

    /// Queues all unanswered reports and start requests, however recently they were sent.
    pub(crate) fn requeue_all_unanswered(&mut self) {
        self.requeue_unanswered(Duration::MAX);
    }

    /// Queues the unanswered reports and start requests that have not been sent since the time
    /// `before`.
    pub(crate) fn requeue_unanswered(&mut self, before: Duration) {
        for (token, entry) in &self.entries {
            let awaits_reply = match &entry.state {
                State::NotStarted { step, .. } => *step == StartPrecondition::Asking,
                State::Running { .. } | State::Detached => false,
                State::Over { may_send, .. } => *may_send,
            };
            if awaits_reply && entry.sent_at.is_none_or(|sent_at| sent_at < before) {
                self.pending_messages.insert(*token);
            }
        }
    }

    /// Adds an attempt's pending report or start request to `batch`. Returns the approximate number
    /// of bytes added.
    pub(crate) fn add_to_batch(
        &mut self,
        token: AttemptToken,
        now: Duration,
        batch: &mut pb::FromWorker,
    ) -> usize {
        let Some(entry) = self.entries.get_mut(&token) else {
            return 0;
        };

        let attempt = attempt_to_wire(entry.id, token);
        let bytes = match &entry.state {
            State::NotStarted { step: StartPrecondition::Asking, .. } => {
                batch.grant_requests.push(attempt);
                0
            }
            State::Over { report: Report::Ended(result), may_send: true } => {
                outbox::add_completion_report(batch, attempt, result)
            }
            State::Over { report: Report::Refused(reason), may_send: true } => {
                batch.nacks.push(pb::Nack { attempt: Some(attempt), reason: reason.clone() });
                0
            }
            _ => return 0,
        };

        entry.sent_at = Some(now);
        bytes.max(outbox::BYTES_PER_ATTEMPT_MIN)
    }
}

/// Returns the earlier of two times, of which the first may be unset.
fn earliest(current: Option<Duration>, candidate: Duration) -> Duration {
    current.map_or(candidate, |current| current.min(candidate))
}
