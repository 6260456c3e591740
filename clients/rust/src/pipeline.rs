//! Many submitters over one stream: no call per task, and still each one answered, retried and never carried out twice.
//!
//! A task owns the stream and all unanswered submissions. When the stream breaks, or a node reports another leader, it opens the next
//! stream and sends them again under their keys. The cluster repeats its answer for those that it has already carried out.

use crate::call::{RetryingCaller, describe_status, is_credentials_error, was_never_sent};
use crate::endpoint::Connection;
use crate::error::{ClientError, NodeError};
use crate::request::Submission;
use crate::targets::KnownNode;
use sched_proto::convert::{failure_from_status, is_retryable};
use sched_proto::{metadata, v1};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Maximum number of tasks in flight. Further submitters wait: the window is the back-pressure.
const IN_FLIGHT_MAX: usize = 1024;

type SubmitOutcome = Result<v1::SubmitReply, ClientError>;

/// Submits tasks for many concurrent callers over one stream. Cheap to clone; ends when the last clone is dropped and everything is
/// answered.
#[derive(Clone, Debug)]
pub struct Pipeline {
    jobs: mpsc::Sender<SubmitJob>,
    deadline: Duration,
}

#[derive(Debug)]
struct SubmitJob {
    item: v1::SubmitRequest,
    deadline: Instant,
    answer: oneshot::Sender<SubmitOutcome>,
}

/// A job that was sent, or is to be sent again.
#[derive(Debug)]
struct PendingJob {
    job: SubmitJob,
    sent: bool,
}

/// Why a stream was left.
enum StreamEnd {
    /// All senders are gone, and nothing is unanswered.
    Done,
    /// Open another.
    Broken,
}

impl Pipeline {
    pub(crate) fn start(caller: Arc<RetryingCaller>) -> Self {
        // One: jobs wait at their submitters, not here, so that a deadline counts from where it is seen.
        let (jobs, queue) = mpsc::channel(1);
        let deadline = caller.options.deadline;
        let driver = PipelineDriver {
            caller,
            queue,
            closed: false,
            pending: BTreeMap::new(),
            delayed: BTreeSet::new(),
            next_seq: 0,
            said: Vec::new(),
        };
        tokio::spawn(driver.run());
        Self { jobs, deadline }
    }

    /// Submits one task.
    ///
    /// # Errors
    ///
    /// When it is not acceptable (found here or by the cluster), or no node responds.
    pub async fn submit(&self, submission: &Submission) -> SubmitOutcome {
        let item = submission.to_wire()?;
        let (answer, answered) = oneshot::channel();
        let deadline = Instant::now() + self.deadline;
        let stopped = || ClientError::Unreachable { waited: Duration::ZERO, said: Vec::new(), outcome_unknown: false };
        let full = |_| ClientError::Unreachable { waited: self.deadline, said: Vec::new(), outcome_unknown: false };
        let job = SubmitJob { item, deadline, answer };
        // The driver ends only with its runtime, or after the last pipeline is dropped.
        tokio::time::timeout_at(deadline, self.jobs.send(job)).await.map_err(full)?.map_err(|_| stopped())?;
        answered.await.unwrap_or_else(|_| Err(stopped()))
    }
}

/// The task behind a pipeline.
struct PipelineDriver {
    caller: Arc<RetryingCaller>,
    queue: mpsc::Receiver<SubmitJob>,
    /// No more jobs will come.
    closed: bool,
    /// By sequence number, and so by deadline.
    pending: BTreeMap<u64, PendingJob>,
    /// To be sent again at an instant, because the cluster gave a retry delay.
    delayed: BTreeSet<(Instant, u64)>,
    next_seq: u64,
    /// The last answer of each node, for callers that get no reply.
    said: Vec<NodeError>,
}

type RequestSender = mpsc::Sender<v1::SubmitStreamRequest>;

impl PipelineDriver {
    async fn run(mut self) {
        let mut round = 0;
        while self.wait_for_work().await {
            let mut reached = false;
            for target in self.caller.targets.in_preferred_order() {
                let Some((outgoing, replies)) = self.open(&target).await else {
                    continue;
                };
                reached = true;
                match self.drive_stream(&target, outgoing, replies).await {
                    StreamEnd::Done => return,
                    // A node that is better known to lead comes before the rest of the round.
                    StreamEnd::Broken if !self.is_preferred_target(&target) => break,
                    StreamEnd::Broken => {}
                }
            }
            round = if reached { 0 } else { round + 1 };
            tokio::time::sleep(self.caller.backoff(round)).await;
            self.fail_expired_jobs();
        }
    }

    fn is_preferred_target(&self, target: &Arc<KnownNode>) -> bool {
        self.caller.targets.in_preferred_order().first().is_some_and(|first| Arc::ptr_eq(first, target))
    }

    /// Waits for the first job when there is nothing to do. False when there never will be.
    async fn wait_for_work(&mut self) -> bool {
        if !self.pending.is_empty() {
            return true;
        }
        match self.queue.recv().await {
            Some(job) => {
                self.add_pending_job(job);
                true
            }
            None => false,
        }
    }

    fn add_pending_job(&mut self, job: SubmitJob) -> u64 {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.pending.insert(seq, PendingJob { job, sent: false });
        seq
    }

    /// Opens a stream with everything unanswered already in it: a node may not answer before it has something to read.
    async fn open(&mut self, target: &Arc<KnownNode>) -> Option<(RequestSender, Streaming<v1::SubmitStreamReply>)> {
        let (outgoing, requests) = mpsc::channel(IN_FLIGHT_MAX + 1);
        self.delayed.clear();
        let unanswered: Vec<u64> = self.pending.keys().copied().collect();
        for seq in unanswered {
            self.send(&outgoing, seq);
        }
        let connection = match target.connection() {
            Ok(connection) => connection,
            Err(error) => {
                self.record_error(target, error.to_string());
                return None;
            }
        };
        let mut node = connection.scheduler_client();
        let opened = node.submit_stream(ReceiverStream::new(requests));
        match tokio::time::timeout(self.caller.options.attempt_timeout, opened).await {
            Ok(Ok(response)) => {
                if let Some(leader) = metadata::leader(response.metadata()) {
                    self.caller.targets.learn_leader(leader);
                }
                self.caller.targets.record_success(target);
                Some((outgoing, response.into_inner()))
            }
            Ok(Err(status)) => {
                self.handle_open_error(target, &connection, &status);
                None
            }
            Err(_) => {
                self.record_error(target, "no answer".to_owned());
                self.caller.targets.record_unreachable(target);
                None
            }
        }
    }

    /// Puts a job into the stream. The channel holds the whole window, so it is never full; a closed one shows in the replies.
    fn send(&mut self, outgoing: &RequestSender, seq: u64) {
        if let Some(pending) = self.pending.get_mut(&seq) {
            pending.sent = true;
            let item = Some(pending.job.item.clone());
            let _ = outgoing.try_send(v1::SubmitStreamRequest { seq, item });
        }
    }

    async fn drive_stream(
        &mut self,
        target: &Arc<KnownNode>,
        outgoing: RequestSender,
        mut replies: Streaming<v1::SubmitStreamReply>,
    ) -> StreamEnd {
        let patience = self.caller.options.attempt_timeout;
        let mut progress = Instant::now();
        loop {
            if self.closed && self.pending.is_empty() {
                return StreamEnd::Done;
            }
            let alarm = self.next_wake_time(progress + patience);
            tokio::select! {
                job = self.queue.recv(), if !self.closed && self.pending.len() < IN_FLIGHT_MAX => match job {
                    Some(job) => {
                        if self.pending.len() == self.delayed.len() {
                            progress = Instant::now();
                        }
                        let seq = self.add_pending_job(job);
                        self.send(&outgoing, seq);
                    }
                    None => self.closed = true,
                },
                reply = replies.message() => {
                    progress = Instant::now();
                    match reply {
                        Ok(Some(reply)) => if !self.handle_reply(target, reply) {
                            return StreamEnd::Broken;
                        },
                        Ok(None) => {
                            self.record_error(target, "ended the stream".to_owned());
                            return StreamEnd::Broken;
                        }
                        Err(status) => {
                            self.handle_stream_error(target, &status);
                            return StreamEnd::Broken;
                        }
                    }
                }
                () = tokio::time::sleep_until(alarm) => {
                    self.fail_expired_jobs();
                    self.send_delayed(&outgoing);
                    if self.pending.len() > self.delayed.len() && progress + patience <= Instant::now() {
                        self.record_error(target, format!("no answer within {:.1} s", patience.as_secs_f64()));
                        self.caller.targets.record_unreachable(target);
                        return StreamEnd::Broken;
                    }
                }
            }
        }
    }

    /// Returns the next wake-up time: the first deadline, the first delayed job, or the timeout of a silent node.
    fn next_wake_time(&self, patience_ends: Instant) -> Instant {
        let far = Instant::now() + Duration::from_secs(3600);
        let deadline = self.pending.values().next().map_or(far, |pending| pending.job.deadline);
        let delayed = self.delayed.first().map_or(far, |(at, _)| *at);
        let silent = if self.pending.len() > self.delayed.len() { patience_ends } else { far };
        deadline.min(delayed).min(silent)
    }

    /// Handles an answer. False when the stream leads to the wrong node.
    fn handle_reply(&mut self, target: &Arc<KnownNode>, reply: v1::SubmitStreamReply) -> bool {
        let answer = match reply.result.and_then(|result| result.result) {
            Some(v1::submit_result::Result::Accepted(accepted)) => Ok(accepted),
            Some(v1::submit_result::Result::Refused(failure)) => Err(failure),
            None => {
                self.record_error(target, "answered with an empty result".to_owned());
                return false;
            }
        };
        match answer {
            Err(failure) if is_retryable(failure.kind()) => {
                self.record_error(target, failure.message.clone());
                if failure.kind() != v1::FailureKind::Overloaded {
                    if metadata::is_address(&failure.leader) {
                        self.caller.targets.learn_leader(&failure.leader);
                    }
                    return false;
                }
                let pause = Duration::from_millis(failure.retry_after_ms).max(self.caller.backoff(0));
                if self.pending.contains_key(&reply.seq) {
                    self.delayed.insert((Instant::now() + pause, reply.seq));
                }
            }
            answer => {
                self.delayed.retain(|(_, seq)| *seq != reply.seq);
                if let Some(pending) = self.pending.remove(&reply.seq) {
                    // A submitter that went away does not want to know.
                    let _ = pending.job.answer.send(answer.map_err(ClientError::Refused));
                }
            }
        }
        true
    }

    fn send_delayed(&mut self, outgoing: &RequestSender) {
        let now = Instant::now();
        while let Some((at, seq)) = self.delayed.first().copied().filter(|(at, _)| *at <= now) {
            self.delayed.remove(&(at, seq));
            self.send(outgoing, seq);
        }
    }

    /// Answers the jobs whose time is up.
    fn fail_expired_jobs(&mut self) {
        let now = Instant::now();
        while let Some(first) = self.pending.first_entry().filter(|first| first.get().job.deadline <= now) {
            let (seq, pending) = first.remove_entry();
            self.delayed.retain(|(_, delayed)| *delayed != seq);
            let _ = pending.job.answer.send(Err(ClientError::Unreachable {
                waited: self.caller.options.deadline,
                said: self.said.clone(),
                outcome_unknown: pending.sent,
            }));
        }
    }

    /// Notes a stream that could not be opened. If another stream would be refused too, this is the answer to all submitters.
    fn handle_open_error(&mut self, target: &Arc<KnownNode>, connection: &Arc<Connection>, status: &tonic::Status) {
        let has_new_token = is_credentials_error(status) && target.reload_token(connection);
        let refusal = failure_from_status(status).filter(|failure| !has_new_token && !is_retryable(failure.kind()));
        self.handle_stream_error(target, status);
        if let Some(failure) = refusal {
            self.delayed.clear();
            for (_, pending) in std::mem::take(&mut self.pending) {
                let _ = pending.job.answer.send(Err(ClientError::Refused(failure.clone())));
            }
        }
    }

    /// Notes a stream that could not be opened or broke.
    fn handle_stream_error(&mut self, target: &Arc<KnownNode>, status: &tonic::Status) {
        match failure_from_status(status) {
            Some(failure) => {
                if metadata::is_address(&failure.leader) {
                    self.caller.targets.learn_leader(&failure.leader);
                }
                self.record_error(target, failure.message);
            }
            None => {
                self.record_error(target, describe_status(status));
                self.caller.targets.record_disconnect(target, was_never_sent(status));
            }
        }
    }

    fn record_error(&mut self, target: &KnownNode, what: String) {
        tracing::debug!(endpoint = %target.address, what, "stream left");
        let endpoint = target.address.to_string();
        match self.said.iter_mut().find(|said| said.endpoint == endpoint) {
            Some(said) => said.what = what,
            None => self.said.push(NodeError { endpoint, what }),
        }
    }
}
