//! Adapts a polling worker to the streaming protocol, by emulating the worker's end of a stream
//! inside the leader.
//!
//! A streaming worker hears each message from the leader once. A polling worker only gets replies,
//! and any reply can be lost. So the connection keeps what the leader has said, and repeats it
//! until a poll shows that the worker no longer needs it:
//!
//! - An *offer* is an attempt that is assigned to the worker, but that no poll has listed yet. If
//!   the attempt needs a *grant*, the leader's permission to start, the connection asks for it on
//!   the worker's behalf, and puts the attempt into a reply only afterwards.
//! - An *order* tells the worker to stop an attempt, or *recalls* it: the worker must give it back
//!   unless it has started.
//! - An ended attempt is *recorded* once its result is in the tables. The worker may then forget
//!   it.
//!
//! [`PolledConnection::answer`] handles a poll in three steps:
//!
//! 1. It turns the poll into a stream message, with the poll's sequence number as the heartbeat.
//! 2. It waits until the poll is *confirmed*: the leader acknowledges that heartbeat, which it does
//!    only after a quorum has shown that it still leads.
//! 3. It replies as soon as there is a run to start, a new order or a new request for output, and
//!    otherwise when the poll's wait is over. A recorded result shortens the wait.
//!
//! An offer is only an id, and its start is built from the tables for each reply. A reply counts
//! against the share of the worker's token until the next poll. A *large call* is a run of a job
//! with large arguments, and [`SendWindow`] limits how many bytes of those a reply carries.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use prost::Message as _;
use sched_core::Timestamp;
use sched_core::apply::decide_held_attempt_action;
use sched_core::ids::SessionId;
use sched_core::limits::SESSION_ATTEMPT_TOKENS_MAX;
use sched_core::run::queue::{ACTION_KIND_QUEUE_PREFIX, Isolation, NODE_QUEUE};
use sched_core::run::{Run, RunState};
use sched_core::tables::View;
use sched_core::workers::session::HeldAttemptAction;
use sched_proto::convert;
use sched_proto::convert::worker::{attempt_from_wire, attempt_to_wire};
use sched_proto::limits::BATCH_BYTES_TARGET;
use sched_proto::v1::FailureKind;
use sched_proto::worker::{
    self as pb, Attempt, FromWorker, Hello, PollReply, PollRequest, ToWorker,
};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::AttemptKey;
use super::readers::OutputReaders;
use crate::auth::Caller;
use crate::clock::Clock;
use crate::leader::LeaderTerm;
use crate::leader::workers::link::{Link, LinkReceiver, OpenPoll, OutgoingBytes};
use crate::leader::workers::registry::HEARTBEAT_INTERVAL;
use crate::leader::workers::sessions::{WorkerConnection, open_session};
use crate::leader::workers::starts::{AssignedAttempt, LastTask, is_large_call};
use crate::shared::StopOnFault;
use crate::{state, status};

/// Longest time that the leader holds a poll open while the worker has attempts. The wait must be
/// short, because the worker's lease has to outlast two such waits: the lease starts when the
/// worker sends a poll, and is renewed only by the reply to the following poll.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(1);

/// How long a poll with only results waits for a start, so that one reply can carry both. It is
/// longer than a result waits for a log entry.
const REPORT_WAIT_MAX: Duration = Duration::from_millis(280);

/// The waits of polls end at multiples of this time. One quorum round and one wake-up of the node
/// then serve many idle workers.
const WAIT_STEP: Duration = Duration::from_millis(500);

/// Size from which a poll reply takes no further run. The limit lets the reply arrive in time even
/// over a slow network. The remaining runs are sent in the next reply. Large calls count against
/// the [`SendWindow`] instead, so that they hold back no other run.
const START_BYTES_MAX: usize = 256 * 1024;

/// On a fast network, a reply carries as many large calls as the worker receives in this time. Each
/// poll waits for a quorum, so with only one large call in each reply, a worker would fall behind
/// their callers.
const TRANSFER_TIME: Duration = Duration::from_millis(250);

/// A run that must execute alone waits at most this long for its worker's other runs to end. The
/// worker's free slots stay unused meanwhile.
const LONE_RUN_WAIT_MS_MAX: i64 = 60_000;

/// A validated poll request.
pub(super) struct Poll {
    /// The worker's `Hello` message. Its list of attempts has been moved to `running`.
    hello: Hello,
    running: BTreeSet<AttemptKey>,
    ended: BTreeSet<AttemptKey>,
    request: PollRequest,
}

impl Poll {
    /// Validates a poll request, and indexes the attempts that it lists.
    pub(super) fn read(mut request: PollRequest) -> Result<Self, Status> {
        let mut hello = request.hello.take().unwrap_or_default();
        let is_reserved =
            |queue: &String| queue.starts_with(ACTION_KIND_QUEUE_PREFIX) || queue == NODE_QUEUE;
        if hello.queues.is_empty() || hello.queues.iter().any(is_reserved) {
            let message = format!(
                "expected at least one; {NODE_QUEUE} and names that begin with \
                 {ACTION_KIND_QUEUE_PREFIX} are reserved"
            );
            return Err(status::invalid_field("queues", message));
        }

        let held = mem::take(&mut hello.held);
        let running: BTreeSet<_> = keys(&held).collect();
        let completed = request.completed.iter().flat_map(|completed| &completed.attempt);
        let refused = request.nacks.iter().flat_map(|nack| &nack.attempt);
        let ended: BTreeSet<_> = keys(completed.chain(refused)).collect();

        let count = held.len() + request.completed.len() + request.nacks.len();
        if count > SESSION_ATTEMPT_TOKENS_MAX || running.union(&ended).count() != count {
            let message = format!(
                "expected each attempt once in running and ended, and at most \
                 {SESSION_ATTEMPT_TOKENS_MAX}"
            );
            return Err(status::invalid_field("running", message));
        }
        if request.leave && count > 0 {
            return Err(status::invalid_field(
                "leave",
                "the worker holds attempts; drain it with 0 slots until all are recorded",
            ));
        }

        hello.draining |= request.leave;
        Ok(Self { hello, running, ended, request })
    }

    pub(super) fn journal(&self) -> u128 {
        u128::from(self.hello.journal_high) << 64 | u128::from(self.hello.journal_low)
    }

    pub(super) fn seq(&self) -> u64 {
        self.request.seq
    }

    fn lists(&self, key: &AttemptKey) -> bool {
        self.running.contains(key) || self.ended.contains(key)
    }

    /// Whether the worker loses nothing if its results are acknowledged late. A worker sends no
    /// further results while it waits for a reply, which does no harm if it has no running attempt.
    /// It must also not be draining, or have asked for a short wait.
    fn is_patient(&self) -> bool {
        self.running.is_empty()
            && !self.hello.draining
            && self.request.wait_ms.is_none_or(|ms| Duration::from_millis(ms) > REPORT_WAIT_MAX)
    }

    /// Returns how long the leader may hold this poll open. Unless the worker asks for a certain
    /// wait, the wait ends at a multiple of [`WAIT_STEP`].
    fn longest_wait(&self, clock: &Clock) -> Duration {
        let is_idle = self.running.is_empty() && self.ended.is_empty();
        let wait_max = if is_idle { HEARTBEAT_INTERVAL } else { BUSY_WAIT_MAX };

        let wait = match self.request.wait_ms {
            Some(ms) => Duration::from_millis(ms),
            None => wait_max - WAIT_STEP + clock.until_tick(WAIT_STEP),
        };
        wait.min(wait_max)
    }
}

/// Returns the keys of the valid attempts.
fn keys<'a>(attempts: impl IntoIterator<Item = &'a Attempt>) -> impl Iterator<Item = AttemptKey> {
    attempts.into_iter().filter_map(|attempt| key_of(Some(attempt)))
}

/// Returns the key of an attempt, or `None` if the attempt is missing or invalid.
fn key_of(attempt: Option<&Attempt>) -> Option<AttemptKey> {
    let (run, token) = attempt_from_wire(attempt).ok()?;
    Some((token, run))
}

fn to_wire((token, run): &AttemptKey) -> Attempt {
    attempt_to_wire(*run, *token)
}

/// Limits the bytes of large calls in a reply, based on how fast the worker received the previous
/// reply.
#[derive(Default)]
struct SendWindow {
    /// The last reply with runs. `None` after the following poll.
    unconfirmed: Option<SentReply>,
    /// The estimated number of bytes that the worker receives in [`TRANSFER_TIME`].
    bytes: usize,
}

/// A reply with runs, whose arrival the next poll confirms.
struct SentReply {
    sent_at: Instant,
    /// One of the reply's attempts.
    attempt: AttemptKey,
    bytes: usize,
}

impl SendWindow {
    /// Measures the speed when a poll arrives. If the poll does not list the attempt, the reply was
    /// lost or too slow.
    fn confirm(&mut self, now: Instant, is_listed: impl Fn(&AttemptKey) -> bool) {
        let Some(reply) = self.unconfirmed.take() else { return };
        if !is_listed(&reply.attempt) {
            self.bytes = 0;
            return;
        }

        // The window at most doubles, because buffers make a short reply look fast.
        let growth = TRANSFER_TIME.div_duration_f64(now - reply.sent_at).min(2.0);
        let estimate = (reply.bytes as f64 * growth) as usize;

        // A quick reply does not shrink the window, because it may have been small only for lack of
        // waiting runs.
        let was_quick = growth >= 1.0;
        self.bytes = if was_quick { estimate.max(self.bytes) } else { estimate };
    }

    /// Returns the size from which a reply takes no further large call.
    fn bytes_max(&self) -> usize {
        self.bytes.clamp(START_BYTES_MAX, BATCH_BYTES_TARGET)
    }
}

/// The bytes that one reply has left for runs. Large calls have a budget of their own.
struct ReplyBudget {
    ordinary_bytes: usize,
    large_call_bytes: usize,
}

impl ReplyBudget {
    /// Returns the budget that the start of `run` counts against.
    fn bytes_left_for(&mut self, run: &Run) -> &mut usize {
        if is_large_call(run) { &mut self.large_call_bytes } else { &mut self.ordinary_bytes }
    }
}

/// A polling worker's open session, together with the leader's messages that the worker has not yet
/// acknowledged.
pub(super) struct PolledConnection {
    term: Arc<LeaderTerm>,
    hello: Hello,
    worker: WorkerConnection,
    messages: LinkReceiver,

    /// True until the first poll on this connection is answered.
    is_new: bool,
    /// Sequence number of the newest poll for which a quorum has confirmed this node's leadership.
    confirmed_seq: Option<u64>,

    /// Attempts that are assigned to the worker but have not yet appeared in any of its polls.
    offered: BTreeSet<AttemptKey>,
    /// Whether an offer was left out of the next reply, because its token's share was used up.
    lacks_room: bool,
    /// The size of the starts in the last reply, which may still be on its way.
    reply_bytes: Option<OutgoingBytes>,
    /// The attempts that the worker listed as running in its last poll.
    running: BTreeSet<AttemptKey>,
    /// Attempts that the worker must stop. The value is true once a reply has told the worker so.
    stopping: BTreeMap<AttemptKey, bool>,
    /// Attempts that the worker must give back unless they have started. The value is as for
    /// `stopping`.
    recalled: BTreeMap<AttemptKey, bool>,
    /// The ended attempts in the last poll whose reports are recorded.
    recorded: BTreeSet<AttemptKey>,

    readers: OutputReaders,
    window: SendWindow,
}

impl Drop for PolledConnection {
    fn drop(&mut self) {
        self.term.registry.detach_link(self.worker.session, &self.worker.link);
        self.worker.link.close();
    }
}

impl PolledConnection {
    /// Opens the session of a polling worker, with the attempts that `poll` lists.
    pub(super) async fn open(
        term: Arc<LeaderTerm>,
        caller: &Caller,
        poll: &Poll,
    ) -> Result<Self, Status> {
        let (link, messages) = Link::new();
        link.is_polled.store(true, Ordering::Relaxed);

        let held = poll.running.union(&poll.ended).map(to_wire).collect();
        let hello = Hello { held, ..poll.hello.clone() };
        let worker = open_session(&term, caller, hello, &link)
            .await
            .map_err(|failure| convert::status_from_failure(&failure))?;

        Ok(Self {
            worker,
            term,
            hello: poll.hello.clone(),
            messages,
            is_new: true,
            confirmed_seq: None,
            offered: BTreeSet::new(),
            lacks_room: false,
            reply_bytes: None,
            running: poll.running.clone(),
            stopping: BTreeMap::new(),
            recalled: BTreeMap::new(),
            recorded: BTreeSet::new(),
            readers: OutputReaders::new(link),
            window: SendWindow::default(),
        })
    }

    /// Whether this connection can serve a poll without opening the session again.
    pub(super) fn can_serve(&self, poll: &Poll) -> bool {
        self.hello == poll.hello && !self.worker.link.is_closed()
    }

    /// Handles a poll as if it were a stream message. The reply waits until there is something to
    /// tell the worker, or the poll's wait time is over. Before any reply is sent, a quorum must
    /// confirm that this node is still the leader. The future is safe to cancel at any await point.
    pub(super) async fn answer(&mut self, mut poll: Poll) -> Result<PollReply, Status> {
        // Do not hold the first poll open, because a worker that has just found the leader needs a
        // prompt reply to renew its lease.
        let now = Instant::now();
        let wait = if self.is_new { Duration::ZERO } else { poll.longest_wait(&self.term.clock) };
        let is_patient = poll.is_patient();
        let report_wait = if is_patient { wait.min(REPORT_WAIT_MAX) } else { Duration::ZERO };
        self.worker.link.awaits_reports.store(!is_patient, Ordering::Relaxed);

        // While the poll is open, an assignment includes its grant.
        let takes_runs = self.may_grant() && !poll.request.leave;
        let _open_poll = takes_runs.then(|| OpenPoll::new(self.worker.link.clone()));

        self.receive_queued(&poll);
        let message = self.accept(&mut poll);
        self.send(message).await;

        if poll.request.leave {
            self.leave(poll).await?;
            return Ok(PollReply::default());
        }
        self.wait_for_reply(&poll, now + wait, now + report_wait).await
    }

    /// Waits until a quorum has confirmed the poll and its reply is due. The reply is due at once
    /// if it starts a run or has a new request for the worker. Otherwise it is due at `until`, or
    /// at `report_at` if it acknowledges a report.
    async fn wait_for_reply(
        &mut self,
        poll: &Poll,
        until: Instant,
        report_at: Instant,
    ) -> Result<PollReply, Status> {
        // A poll is normally confirmed for free, by the next log entry that a quorum acknowledges.
        // But if a slot of this worker is reserved, the entry that assigns its run was sent before
        // this poll arrived, and cannot confirm it. So ask for a quorum round now. A round that
        // began only after that entry's commit would delay the start by a round trip, and the next
        // poll would be late in turn.
        let mut is_urgent = self.term.registry.has_reservation(self.worker.session);
        if is_urgent {
            self.term.registry.urgent_beat.notify_one();
        }

        while !self.worker.link.is_closed() {
            self.receive_queued(poll);
            let due_at = if self.recorded.is_empty() { until } else { report_at };
            let is_due = Instant::now() >= due_at || self.has_unsent_requests();

            if self.is_confirmed(poll) {
                let start = self.advance_offers().await;
                if is_due || !start.is_empty() || self.has_unsent_requests() {
                    self.update_recorded_from_tables(poll);
                    return Ok(self.build_reply(start));
                }
            } else if !is_urgent && (is_due || !self.offered.is_empty()) {
                // There is something to reply, but the poll is not confirmed. The log entry that
                // has caused the reply has usually confirmed the poll as well, so check that before
                // asking for a quorum round.
                self.term.confirm_proven_heartbeats();
                self.receive_queued(poll);

                is_urgent = !self.is_confirmed(poll);
                if is_urgent {
                    self.term.registry.urgent_beat.notify_one();
                }
                continue;
            }

            tokio::select! {
                received = self.receive_next(poll) => received?,
                () = sleep_until(due_at), if !is_due => {}
            }
        }

        Err(closed_error())
    }

    /// Whether a quorum has confirmed this node's leadership for the poll.
    fn is_confirmed(&self, poll: &Poll) -> bool {
        self.confirmed_seq == Some(poll.seq())
    }

    /// Closes the session. If the worker never received some of its attempts, this method first
    /// rejects them on the worker's behalf. Otherwise, those that already had permission to start
    /// would become LOST.
    async fn leave(&mut self, mut poll: Poll) -> Result<(), Status> {
        poll.ended.extend(&self.offered);
        let refuse =
            |key| pb::Nack { attempt: Some(to_wire(key)), reason: "it has left".to_owned() };
        let nacks = poll.ended.iter().map(refuse).collect();
        self.send(FromWorker { nacks, ..FromWorker::default() }).await;

        while self.recorded != poll.ended {
            self.receive_next(&poll).await?;
        }

        let goodbye = Some(pb::Goodbye { empty: true, ..pb::Goodbye::default() });
        self.send(FromWorker { goodbye, ..FromWorker::default() }).await;
        Ok(())
    }

    /// Records which attempts the worker has, and converts the poll into the equivalent stream
    /// message.
    fn accept(&mut self, poll: &mut Poll) -> FromWorker {
        let view = self.term.replica.shared_view();
        self.stop_stale_newly_listed(&view, poll);
        self.window.confirm(Instant::now(), |key| poll.lists(key));
        self.reply_bytes = None;

        // Forget the offers, orders and acknowledgements that the worker no longer needs.
        self.offered.retain(|key| !poll.lists(key));
        for orders in [&mut self.stopping, &mut self.recalled] {
            orders.retain(|key, _| poll.running.contains(key) || self.offered.contains(key));
        }
        self.recorded.retain(|key| poll.ended.contains(key));

        // Pass the output to the readers that wait for it.
        let outputs = mem::take(&mut poll.request.outputs);
        let tails: BTreeMap<AttemptKey, &pb::OutputTail> = outputs
            .iter()
            .filter_map(|tail| Some((key_of(tail.attempt.as_ref())?, tail)))
            .collect();
        for (key, tail) in &tails {
            self.readers.deliver(*key, tail, poll.ended.contains(key));
        }
        self.readers.expire(&poll.running);

        let mut completed = self.take_unrecorded_results(poll, &tails);

        // If the worker's previous poll listed an attempt and this poll does not, report that
        // attempt as lost. Otherwise its run would hang for as long as the worker keeps polling.
        let previously_running = mem::replace(&mut self.running, poll.running.clone());
        let forgotten = previously_running.iter().filter(|key| !poll.lists(key));
        completed.extend(forgotten.map(report_forgotten));

        FromWorker {
            completed,
            nacks: mem::take(&mut poll.request.nacks),
            progress: mem::take(&mut poll.request.progress),
            heartbeat: Some(pb::Heartbeat { seq: poll.seq(), ..Default::default() }),
            ..FromWorker::default()
        }
    }

    /// Checks in the tables whether the attempts that the worker lists for the first time may
    /// continue, and stops the others. Opening a session does the same check, but this session may
    /// have been opened by an older, delayed poll that did not list these attempts.
    fn stop_stale_newly_listed(&mut self, view: &impl View, poll: &Poll) {
        for key in poll.running.difference(&self.running) {
            if self.offered.contains(key) {
                continue;
            }
            if self.decide_action(view, poll, key) != HeldAttemptAction::Continue {
                self.stopping.entry(*key).or_default();
            }
        }
    }

    /// Returns what the worker must do with an attempt that it lists, according to the tables.
    fn decide_action(
        &self,
        view: &impl View,
        poll: &Poll,
        (token, run): &AttemptKey,
    ) -> HeldAttemptAction {
        let run = state::read_run(view, *run).or_stop();
        decide_held_attempt_action(run.as_ref(), *token, self.worker.session, poll.journal())
    }

    /// Takes the results out of a poll, and returns those that are not yet recorded. Each result
    /// gets the tail of its attempt's output.
    fn take_unrecorded_results(
        &self,
        poll: &mut Poll,
        tails: &BTreeMap<AttemptKey, &pb::OutputTail>,
    ) -> Vec<pb::Completed> {
        let mut completed = mem::take(&mut poll.request.completed);
        completed.retain(|report| {
            key_of(report.attempt.as_ref()).is_none_or(|key| !self.recorded.contains(&key))
        });

        for report in &mut completed {
            if let Some(key) = key_of(report.attempt.as_ref())
                && let Some(tail) = tails.get(&key)
                && let Some(result) = &mut report.result
            {
                result.output_tail = tail.data.clone();
            }
        }
        completed
    }

    async fn send(&self, message: FromWorker) {
        self.worker.handle_message(&self.term, message).await;
    }

    async fn receive_next(&mut self, poll: &Poll) -> Result<(), Status> {
        tokio::select! {
            Some(Ok(message)) = self.messages.next() => self.receive(message, poll),
            () = self.worker.link.wait_for_postponed_start() => self.receive_offers(poll),
            () = self.worker.link.wait_for_room(Link::has_token_room), if self.lacks_room => {
                self.lacks_room = false;
            }
            () = self.worker.link.wait_closed() => return Err(closed_error()),
        }
        Ok(())
    }

    fn receive_queued(&mut self, poll: &Poll) {
        self.receive_offers(poll);
        while let Some(message) = self.messages.try_recv() {
            self.receive(message, poll);
        }
    }

    fn receive_offers(&mut self, poll: &Poll) {
        while let Some(key) = self.worker.link.take_postponed_start() {
            if !poll.lists(&key) {
                self.offered.insert(key);
            }
        }
    }

    /// Stores a message from the leader for the next poll reply. A grant (permission to start an
    /// attempt) only wakes the waiting poll. Grants need not be stored, because `advance_offers`
    /// reads them from the tables.
    fn receive(&mut self, message: ToWorker, poll: &Poll) {
        if let Some(ack) = message.heartbeat_ack {
            self.confirmed_seq = self.confirmed_seq.max(Some(ack.seq));
        }
        self.recorded.extend(keys(&message.recorded).filter(|key| poll.ended.contains(key)));

        // An order may concern an offer that was made just before it.
        self.receive_offers(poll);

        let is_current =
            |key: &AttemptKey| poll.running.contains(key) || self.offered.contains(key);
        for key in keys(&message.kills).filter(is_current) {
            self.stopping.entry(key).or_default();
        }
        for key in keys(&message.recalls).filter(is_current) {
            self.recalled.entry(key).or_default();
        }

        for request in message.output_requests {
            self.readers.add(&self.term.replica.shared_view(), request, &poll.running);
        }
    }

    /// Whether there is an order, or a request for output, that no reply has carried yet.
    fn has_unsent_requests(&self) -> bool {
        let has_unsent_order =
            self.stopping.values().chain(self.recalled.values()).any(|is_sent| !is_sent);
        has_unsent_order || self.readers.has_new()
    }

    /// Marks the results as recorded that are in the tables, but whose acknowledgements are still
    /// on their way here. Otherwise the worker would need another poll to learn of them.
    fn update_recorded_from_tables(&mut self, poll: &Poll) {
        let view = self.term.replica.shared_view();
        let newly_recorded: Vec<_> = poll
            .ended
            .difference(&self.recorded)
            .filter(|key| self.decide_action(&view, poll, key) == HeldAttemptAction::Recorded)
            .copied()
            .collect();
        self.recorded.extend(newly_recorded);
    }

    /// Takes each offer a step further, according to its run in the tables, and returns the
    /// attempts that may start:
    ///
    /// - If the attempt is no longer current, the offer is dropped.
    /// - If it was recalled or must stop, the worker gets an order to stop it.
    /// - If it still needs a grant, the grant is requested, unless it is too early for that.
    /// - Otherwise it starts, if the reply and the token's share have room for it.
    async fn advance_offers(&mut self) -> Vec<pb::Run> {
        let (start, grant_requests) = self.select_offers();
        self.send(FromWorker { grant_requests, ..FromWorker::default() }).await;
        start
    }

    /// Whether attempts may get grants. They must not during the poll that has created the session.
    /// That poll may have arrived late, when its worker had already left, and any run with a grant
    /// would then become LOST.
    fn may_grant(&self) -> bool {
        let has_created_session = self.worker.session == SessionId(self.worker.opened_at_position);
        !self.is_new || !has_created_session
    }

    /// Does the work of [`Self::advance_offers`]. Returns the starts, and the grants to request.
    fn select_offers(&mut self) -> (Vec<pb::Run>, Vec<Attempt>) {
        let session = self.worker.session;
        let may_grant = self.may_grant();
        let has_several = self.running.len() + self.offered.len() > 1;

        let mut start = Vec::new();
        let mut grant_requests = Vec::new();
        let mut budget = ReplyBudget {
            ordinary_bytes: START_BYTES_MAX,
            large_call_bytes: self.window.bytes_max(),
        };
        let view = self.term.replica.shared_view();
        let last_task = LastTask::default();
        let link = &self.worker.link;
        self.lacks_room = false;
        self.offered.retain(|key @ &(token, run)| {
            // A full reply is followed by a poll at once. Reading the other offers for each reply
            // would make a burst cost the square of its size.
            if budget.ordinary_bytes == 0 && !self.recalled.contains_key(key) {
                return true;
            }

            // Drop the offer if its attempt is no longer current.
            let assigned = AssignedAttempt { run, token, session };
            let Some(run) = assigned.read_run(&view).or_stop() else { return false };
            let bytes_left = budget.bytes_left_for(&run);

            // A recalled attempt that the worker has not received is stopped instead, which makes
            // the worker refuse it.
            let was_recalled = self.recalled.remove(key).is_some();
            if was_recalled || run.stopping.is_some() || self.stopping.contains_key(key) {
                self.stopping.entry(*key).or_default();
            } else if matches!(run.state, RunState::Assigned { .. }) {
                let must_wait = has_several && waits_to_be_alone(&run, self.term.clock.now());
                if may_grant && !must_wait {
                    grant_requests.push(to_wire(key));
                }
            } else if !link.has_token_room() {
                self.lacks_room = true;
            } else if *bytes_left > 0 {
                let built = assigned.build_start_message(&self.term, &view, &last_task, run);
                let Some(built) = built.or_stop() else { return false };

                let bytes = built.encoded_len();
                *bytes_left = bytes_left.saturating_sub(bytes);
                self.reply_bytes.get_or_insert_with(|| link.charge()).grow(bytes);
                start.push(built);
            }
            true
        });

        (start, grant_requests)
    }

    /// Builds the reply to a poll, and records what it tells the worker.
    fn build_reply(&mut self, start: Vec<pb::Run>) -> PollReply {
        self.is_new = false;
        for is_sent in self.stopping.values_mut().chain(self.recalled.values_mut()) {
            *is_sent = true;
        }

        let first_attempt = start.iter().find_map(|run| key_of(run.attempt.as_ref()));
        self.window.unconfirmed = first_attempt.map(|attempt| SentReply {
            sent_at: Instant::now(),
            attempt,
            bytes: start.iter().map(pb::Run::encoded_len).sum(),
        });

        PollReply {
            start,
            stop: self.stopping.keys().map(to_wire).collect(),
            recall: self.recalled.keys().map(to_wire).collect(),
            recorded: self.recorded.iter().map(to_wire).collect(),
            send_output: self.readers.announce().iter().map(to_wire).collect(),
        }
    }
}

/// Whether a run must execute alone, and may still wait for the other runs on its worker to end.
fn waits_to_be_alone(run: &Run, now: Timestamp) -> bool {
    let waited_ms = run.last_assigned_at().map(|at| now.millis_since(at).abs());
    run.isolation() == Some(Isolation::Alone) && waited_ms < Some(LONE_RUN_WAIT_MS_MAX)
}

fn closed_error() -> Status {
    status::failure(
        FailureKind::OutcomeUnknown,
        "the leader has changed, or the session has expired; poll again",
    )
}

/// Builds a "lost" report for an attempt that its worker has stopped listing. The report has no
/// effect if the attempt's result is already recorded.
fn report_forgotten(key: &AttemptKey) -> pb::Completed {
    pb::Completed {
        attempt: Some(to_wire(key)),
        result: Some(pb::Result {
            verdict: pb::Verdict::Lost.into(),
            reason: "its worker no longer lists it".to_owned(),
            ..pb::Result::default()
        }),
    }
}

#[cfg(test)]
mod tests {
    use sched_core::ids::{AttemptToken, RunId, TaskId};
    use sched_core::limits::{WORKER_PREFETCH_MAX, WORKER_SLOTS_MAX};

    use super::*;

    #[test]
    fn largest_worker_can_list_all_that_it_was_given() {
        let attempt = |position: u32| {
            let run = RunId::new(TaskId(1), position.into());
            attempt_to_wire(run, AttemptToken { index: 1, position })
        };
        let held = (1..=WORKER_SLOTS_MAX + WORKER_PREFETCH_MAX).map(attempt).collect();
        let hello = Hello { queues: vec!["shop".to_owned()], held, ..Hello::default() };

        assert!(Poll::read(PollRequest { hello: Some(hello), ..PollRequest::default() }).is_ok());
    }

    #[test]
    fn window_grows_after_a_quick_reply_and_shrinks_after_a_slow_or_lost_reply() {
        let mut window = SendWindow::default();
        let now = Instant::now();
        let key = (
            sched_core::ids::AttemptToken { index: 1, position: 0 },
            "1:1".parse().expect("a run"),
        );
        assert_eq!(window.bytes_max(), START_BYTES_MAX);

        for (kib, ms, is_listed, expected_kib) in [
            (300, 0, true, 600),
            (3000, 20, true, 2048),
            (1, 20, true, 2048),
            (2048, 500, true, 1024),
            (1024, 20, false, 256),
            (1024, 2000, true, 256),
        ] {
            window.unconfirmed = Some(SentReply { sent_at: now, attempt: key, bytes: kib * 1024 });
            window.confirm(now + Duration::from_millis(ms), |_| is_listed);
            assert_eq!(window.bytes_max() / 1024, expected_kib, "{kib} KiB in {ms} ms");
        }
    }
}
