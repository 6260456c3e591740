//! The worker's end of a stream, played by the leader for a worker that polls.

use super::AttemptKey;
use super::readers::OutputReaders;
use crate::auth::Caller;
use crate::leader::LeaderTerm;
use crate::leader::workers::link::Link;
use crate::leader::workers::registry::HEARTBEAT_INTERVAL;
use crate::leader::workers::sessions::{WorkerConnection, open_session};
use crate::shared::StopOnFault;
use crate::{state, status};
use prost::Message as _;
use sched_core::Timestamp;
use sched_core::apply::decide_held_attempt_action;
use sched_core::limits::SESSION_ATTEMPT_TOKENS_MAX;
use sched_core::run::queue::Isolation;
use sched_core::run::{Run, RunState};
use sched_core::workers::session::{ACTION_KIND_QUEUE_PREFIX, HeldAttemptAction, NODE_QUEUE};
use sched_proto::convert;
use sched_proto::convert::worker::{attempt_from_wire, attempt_to_wire};
use sched_proto::v1::FailureKind;
use sched_proto::worker::{self as pb, Attempt, FromWorker, Hello, PollReply, PollRequest, ToWorker};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

/// Longest wait of a poll whose worker holds attempts. It is short, because the worker counts its lease from when it sent its last
/// confirmed poll, which can be two waits ago.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(1);
/// Size of the starts in one reply, which must pass a slow link in time. The next poll gets the others.
const START_BYTES_MAX: usize = 256 * 1024;
/// Longest wait of a run that must be alone for the end of its worker's other runs. The worker's free slots stay empty meanwhile.
const LONE_RUN_WAIT_MS_MAX: i64 = 60_000;

/// A checked poll.
pub(super) struct Poll {
    /// The worker's Hello, without the list of held attempts.
    hello: Hello,
    running: BTreeSet<AttemptKey>,
    ended: BTreeSet<AttemptKey>,
    request: PollRequest,
}

impl Poll {
    pub(super) fn read(mut request: PollRequest) -> Result<Self, Status> {
        let mut hello = request.hello.take().unwrap_or_default();
        let is_reserved = |queue: &String| queue.starts_with(ACTION_KIND_QUEUE_PREFIX) || queue == NODE_QUEUE;
        if hello.queues.is_empty() || hello.queues.iter().any(is_reserved) {
            let problem = format!(
                "expected at least one; {NODE_QUEUE} and names that begin with {ACTION_KIND_QUEUE_PREFIX} are reserved"
            );
            return Err(status::invalid_field("queues", problem));
        }
        let held = std::mem::take(&mut hello.held);
        let running: BTreeSet<_> = keys(&held).collect();
        let completed = request.completed.iter().flat_map(|completed| &completed.attempt);
        let ended: BTreeSet<_> = keys(completed.chain(request.nacks.iter().flat_map(|nack| &nack.attempt))).collect();
        let count = held.len() + request.completed.len() + request.nacks.len();
        if count > SESSION_ATTEMPT_TOKENS_MAX || running.union(&ended).count() != count {
            let problem =
                format!("expected each attempt once in running and ended, and at most {SESSION_ATTEMPT_TOKENS_MAX}");
            return Err(status::invalid_field("running", problem));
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

    fn longest_wait(&self) -> Duration {
        let most = if self.running.is_empty() && self.ended.is_empty() { HEARTBEAT_INTERVAL } else { BUSY_WAIT_MAX };
        self.request.wait_ms.map_or(most, |ms| Duration::from_millis(ms).min(most))
    }
}

fn keys<'a>(attempts: impl IntoIterator<Item = &'a Attempt>) -> impl Iterator<Item = AttemptKey> {
    let read = attempts.into_iter().flat_map(|attempt| attempt_from_wire(Some(attempt)));
    read.map(|(run, token)| (token, run))
}

fn to_wire((token, run): &AttemptKey) -> Attempt {
    attempt_to_wire(*run, *token)
}

/// An open session, and the leader's messages that its worker has not shown to have received.
pub(super) struct PolledConnection {
    term: Arc<LeaderTerm>,
    hello: Hello,
    worker: WorkerConnection,
    messages: mpsc::Receiver<Result<ToWorker, Status>>,
    /// No poll was answered yet.
    is_new: bool,
    /// The last reply has freed a slot. The next poll is confirmed at once, so that a start need not wait for that.
    expects_start: bool,
    /// Newest poll that a quorum has confirmed.
    confirmed_seq: Option<u64>,
    /// Assigned attempts that the worker has not listed.
    offered: BTreeMap<AttemptKey, pb::Run>,
    /// Running attempts of the last poll.
    running: BTreeSet<AttemptKey>,
    /// Attempts to stop, and whether a reply has named them.
    stopping: BTreeMap<AttemptKey, bool>,
    recorded: BTreeSet<AttemptKey>,
    readers: OutputReaders,
}

impl Drop for PolledConnection {
    fn drop(&mut self) {
        self.term.registry.detach_link(self.worker.session, &self.worker.link);
        self.worker.link.close();
    }
}

impl PolledConnection {
    pub(super) async fn open(term: Arc<LeaderTerm>, caller: &Caller, poll: &Poll) -> Result<Self, Status> {
        let (link, messages) = Link::new();
        let hello = Hello { held: poll.running.union(&poll.ended).map(to_wire).collect(), ..poll.hello.clone() };
        let opened = open_session(&term, caller, hello, &link).await;
        Ok(Self {
            worker: opened.map_err(|failure| convert::status_from_failure(&failure))?,
            term,
            hello: poll.hello.clone(),
            messages,
            is_new: true,
            expects_start: false,
            confirmed_seq: None,
            offered: BTreeMap::new(),
            running: poll.running.clone(),
            stopping: BTreeMap::new(),
            recorded: BTreeSet::new(),
            readers: OutputReaders::new(link),
        })
    }

    /// Whether this connection can serve a poll without opening the session again.
    pub(super) fn can_serve(&self, poll: &Poll) -> bool {
        self.hello == poll.hello && !self.worker.link.is_closed()
    }

    /// Passes a poll on, and waits for its confirmation and for news. It can be dropped at any wait.
    pub(super) async fn answer(&mut self, mut poll: Poll) -> Result<PollReply, Status> {
        // A worker that has just found the leader needs its contact confirmed at once.
        let until = Instant::now() + if self.is_new { Duration::ZERO } else { poll.longest_wait() };
        self.receive_queued(&poll);
        let message = self.accept(&mut poll);
        self.send(message).await;
        if poll.request.leave {
            self.leave(poll).await?;
            return Ok(PollReply::default());
        }
        let mut is_urgent = false;
        while !self.worker.link.is_closed() {
            self.receive_queued(&poll);
            let is_due = Instant::now() >= until || self.has_news();
            if self.confirmed_seq == Some(poll.seq()) {
                let start = self.find_starts().await;
                if is_due || !start.is_empty() || self.has_news() {
                    return Ok(self.build_reply(start));
                }
            } else if !is_urgent && (is_due || self.expects_start || !self.offered.is_empty() || !poll.ended.is_empty())
            {
                is_urgent = true;
                self.term.registry.urgent_beat.notify_one();
            }
            tokio::select! {
                received = self.receive_next(&poll) => received?,
                () = sleep_until(until), if !is_due => {}
            }
        }
        Err(closed_error())
    }

    /// Closes the session. First refuses the attempts that never arrived, because a granted one would be LOST.
    async fn leave(&mut self, mut poll: Poll) -> Result<(), Status> {
        poll.ended.extend(self.offered.keys());
        let refuse = |key| pb::Nack { attempt: Some(to_wire(key)), reason: "it has left".to_owned() };
        self.send(FromWorker { nacks: poll.ended.iter().map(refuse).collect(), ..FromWorker::default() }).await;
        while self.recorded != poll.ended {
            self.receive_next(&poll).await?;
        }
        let goodbye = Some(pb::Goodbye { empty: true, ..pb::Goodbye::default() });
        self.send(FromWorker { goodbye, ..FromWorker::default() }).await;
        Ok(())
    }

    /// Notes what the worker holds, and returns the poll as a message of a stream.
    fn accept(&mut self, poll: &mut Poll) -> FromWorker {
        let view = self.term.replica.shared_view();
        // Check newly listed attempts against the tables: a delayed poll that did not list them may have opened the session.
        for key @ (token, run) in poll.running.difference(&self.running).filter(|key| !self.offered.contains_key(key)) {
            let run = state::read_run(&view, *run).or_stop();
            if decide_held_attempt_action(run.as_ref(), *token, self.worker.session, poll.journal())
                != HeldAttemptAction::Continue
            {
                self.stopping.entry(*key).or_default();
            }
        }
        self.offered.retain(|key, _| !poll.lists(key));
        self.stopping.retain(|key, _| poll.running.contains(key) || self.offered.contains_key(key));
        self.recorded.retain(|key| poll.ended.contains(key));
        let tails = std::mem::take(&mut poll.request.outputs);
        let tails: BTreeMap<_, _> = tails.iter().flat_map(|tail| keys(&tail.attempt).zip([tail])).collect();
        for (key, tail) in &tails {
            self.readers.deliver(*key, tail, poll.ended.contains(key));
        }
        self.readers.expire(&poll.running);
        let mut completed = std::mem::take(&mut poll.request.completed);
        completed.retain(|completed| !keys(&completed.attempt).any(|key| self.recorded.contains(&key)));
        for pb::Completed { attempt, result } in &mut completed {
            if let Some((result, tail)) = result.as_mut().zip(keys(&*attempt).find_map(|key| tails.get(&key))) {
                result.output_tail = tail.data.clone();
            }
        }
        let before = std::mem::replace(&mut self.running, poll.running.clone());
        // Report attempts that the worker no longer lists as lost. Otherwise their runs would hang for as long as the worker polls.
        completed.extend(before.iter().filter(|key| !poll.lists(key)).map(report_forgotten));
        FromWorker {
            completed,
            nacks: std::mem::take(&mut poll.request.nacks),
            progress: std::mem::take(&mut poll.request.progress),
            heartbeat: Some(pb::Heartbeat { seq: poll.seq() }),
            ..FromWorker::default()
        }
    }

    async fn send(&self, message: FromWorker) {
        self.worker.handle_message(&self.term, message).await;
    }

    async fn receive_next(&mut self, poll: &Poll) -> Result<(), Status> {
        tokio::select! {
            Some(Ok(message)) = self.messages.recv() => self.receive(message, poll),
            () = self.worker.link.wait_closed() => return Err(closed_error()),
        }
        Ok(())
    }

    fn receive_queued(&mut self, poll: &Poll) {
        while let Ok(Ok(message)) = self.messages.try_recv() {
            self.receive(message, poll);
        }
    }

    /// Takes a message of the leader. A grant only ends the wait: the tables say which attempts may start.
    fn receive(&mut self, message: ToWorker, poll: &Poll) {
        self.confirmed_seq = self.confirmed_seq.max(message.heartbeat_ack.map(|ack| ack.seq));
        self.recorded.extend(keys(&message.recorded).filter(|key| poll.ended.contains(key)));
        for run in message.runs {
            let unlisted = keys(&run.attempt).find(|key| !poll.lists(key));
            self.offered.extend(unlisted.map(|key| (key, run)));
        }
        for key in keys(&message.kills).filter(|key| poll.running.contains(key) || self.offered.contains_key(key)) {
            self.stopping.entry(key).or_default();
        }
        for request in message.output_requests {
            self.readers.add(&self.term.replica.shared_view(), request, &poll.running);
        }
    }

    /// Whether the worker must hear of something other than a start.
    fn has_news(&self) -> bool {
        !self.recorded.is_empty() || self.stopping.values().any(|is_told| !is_told) || self.readers.has_new()
    }

    /// Returns the offered attempts that may start according to the tables, and asks for the grants that others need.
    async fn find_starts(&mut self) -> Vec<pb::Run> {
        let (mut start, mut bytes, mut message) = (Vec::new(), 0, FromWorker::default());
        let view = self.term.replica.shared_view();
        // Grant nothing to the poll that created the session. It may be a delayed poll of a worker that has left, and a granted run would
        // become LOST.
        let may_grant = !self.is_new || self.worker.opened_at_position != self.worker.session.0;
        let has_several = self.running.len() + self.offered.len() > 1;
        self.offered.retain(|key @ (token, run), offer| {
            let run = state::read_run(&view, *run).or_stop();
            let Some(run) =
                run.filter(|run| run.state.current_attempt_and_session() == Some((*token, self.worker.session)))
            else {
                return false;
            };
            if run.stopping.is_some() || self.stopping.contains_key(key) {
                self.stopping.entry(*key).or_default();
            } else if matches!(run.state, RunState::Assigned { .. }) {
                let must_wait = has_several && waits_to_be_alone(&run, self.term.clock.now());
                message.grant_requests.extend((may_grant && !must_wait).then(|| to_wire(key)));
            } else if bytes < START_BYTES_MAX {
                bytes += offer.encoded_len();
                start.push(offer.clone());
            }
            true
        });
        drop(view);
        self.send(message).await;
        start
    }

    fn build_reply(&mut self, start: Vec<pb::Run>) -> PollReply {
        self.is_new = false;
        self.expects_start = !self.recorded.is_empty();
        self.stopping.values_mut().for_each(|is_told| *is_told = true);
        PollReply {
            start,
            stop: self.stopping.keys().map(to_wire).collect(),
            recorded: self.recorded.iter().map(to_wire).collect(),
            send_output: self.readers.announce().iter().map(to_wire).collect(),
        }
    }
}

fn waits_to_be_alone(run: &Run, now: Timestamp) -> bool {
    let waited_ms = run.attempts.last().map(|attempt| now.millis_since(attempt.assigned_at).abs());
    run.isolation() == Some(Isolation::Alone) && waited_ms < Some(LONE_RUN_WAIT_MS_MAX)
}

fn closed_error() -> Status {
    status::failure(FailureKind::OutcomeUnknown, "the leader has changed, or the session has expired; poll again")
}

/// Returns the report for an attempt that its worker has stopped listing. It has no effect on an attempt that is recorded.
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
