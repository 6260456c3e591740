//! Sends a call to one node after another, until a node replies or the deadline passes.
//!
//! Each round tries every known node once. If a node names the leader, the leader is tried next.
//! Rounds are separated by a backoff. The module tracks whether any attempt may have been carried
//! out, so that an error can tell "not done" from "outcome unknown".

use std::collections::VecDeque;
use std::error::Error;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng as _;
use sched_proto::convert::{failure_from_status, is_retryable};
use sched_proto::metadata;
use sched_proto::v1::{Failure, FailureKind};
use sched_trust::UntrustedServerError;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use crate::budget::RetryBudget;
use crate::endpoint::Connection;
use crate::error::{ClientError, NodeError};
use crate::targets::{KnownNode, KnownNodes};

/// Timeouts and retry delays of a [`Client`](crate::Client).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// Total time limit for a call, including all its attempts. The default is longer than a leader
    /// election takes. Once 90 % of the time limit has passed, a new attempt starts only if a whole
    /// [`attempt_timeout`](Self::attempt_timeout) is still left.
    pub deadline: Duration,
    /// How long to wait for one node's reply before trying the next node. A frozen node whose
    /// kernel still accepts connections delays a call by this long.
    pub attempt_timeout: Duration,
    /// Initial pause after the client has tried all nodes without success. The pause doubles after
    /// each round, up to [`backoff_max`](Self::backoff_max), and has random jitter.
    pub backoff: Duration,
    /// Upper limit of the pause between two rounds of attempts.
    pub backoff_max: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(5),
            attempt_timeout: Duration::from_millis(1500),
            backoff: Duration::from_millis(50),
            backoff_max: Duration::from_millis(500),
        }
    }
}

/// Sends each call to one node after another, until one replies or the deadline passes.
#[derive(Debug)]
pub(crate) struct RetryingCaller {
    pub(crate) targets: KnownNodes,
    pub(crate) options: Options,
    pub(crate) budget: RetryBudget,
}

/// Outcome of one attempt.
enum AttemptOutcome<T> {
    /// The node has replied, or has rejected the call for a reason that applies on every node.
    Replied(Result<T, Failure>),
    /// The call must be retried. If `hint` names the leader, that node is tried next. Otherwise the
    /// next node in the list is tried.
    Again { hint: Option<Arc<KnownNode>>, pause: Duration },
    /// The reply came from a server that is not a node.
    Foreign,
    /// The server does not belong to the cluster, so nothing was sent to it.
    Untrusted(UntrustedServerError),
}

/// Outcomes of a call's attempts so far.
struct AttemptHistory {
    started: Instant,
    said: Vec<NodeError>,
    /// Whether a node may have executed an attempt, although no reply confirmed that.
    maybe_done: bool,
    /// The most recent rejection that was retryable.
    last_rejection: Option<Failure>,
}

impl RetryingCaller {
    /// Makes a call. `send` is called once for each attempt, each time with the same request.
    pub(crate) async fn call<T, F, S>(&self, call: RequestLimits, send: S) -> Result<T, ClientError>
    where
        S: Fn(&Connection) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut record = AttemptHistory {
            started: Instant::now(),
            said: Vec::new(),
            maybe_done: false,
            last_rejection: None,
        };
        let mut deadline = record.started + call.deadline;
        // Start an attempt only if at least this much time is left before the deadline. An attempt
        // that the deadline interrupts would turn a clear "not sent" error into "outcome unknown".
        let attempt_min = call.attempt_timeout.min(call.deadline / 10);
        for round in 0_u32.. {
            let mut queue: VecDeque<Arc<KnownNode>> = self.targets.in_preferred_order().into();
            let mut asked: Vec<Arc<KnownNode>> = Vec::with_capacity(queue.len());
            let mut foreign = 0;
            let mut untrusted = Vec::new();
            let mut pause = Duration::ZERO;
            while let Some(target) = queue.pop_front() {
                if asked.iter().any(|other| Arc::ptr_eq(other, &target)) {
                    continue;
                }
                asked.push(target.clone());
                if Instant::now() + attempt_min >= deadline {
                    return Err(record.into_error(call));
                }
                let began = Instant::now();
                let limit = (deadline + call.poll).min(began + call.attempt_timeout + call.poll);
                let attempt = self.attempt(&target, limit, &send, &mut record).await?;
                // Time spent waiting in a long poll does not count against the deadline, because
                // the caller asked for that wait.
                deadline += began.elapsed().min(call.poll);
                match attempt {
                    AttemptOutcome::Replied(reply) => {
                        self.budget.record_reply();
                        return reply.map_err(ClientError::Refused);
                    }
                    AttemptOutcome::Again { hint, pause: asked_for } => {
                        pause = pause.max(asked_for);
                        if let Some(leader) = hint {
                            queue.push_front(leader);
                        }
                    }
                    AttemptOutcome::Foreign => foreign += 1,
                    AttemptOutcome::Untrusted(reason) => {
                        untrusted.push((target.address.clone(), reason))
                    }
                }
            }
            if untrusted.len() == asked.len()
                && !record.maybe_done
                && let Some((endpoint, reason)) = untrusted.pop()
            {
                return Err(ClientError::Untrusted { endpoint, reason });
            }
            // Stop if none of the servers is a node of this cluster, or if no time is left for
            // another round.
            if foreign + untrusted.len() == asked.len()
                || !self.wait_for_retry(round, pause, deadline - attempt_min).await
            {
                break;
            }
        }
        Err(record.into_error(call))
    }

    /// Sleeps for the backoff after a round of attempts, and keeps sleeping until the retry budget
    /// allows another round. Returns false if that round could not begin before `until`.
    async fn wait_for_retry(&self, round: u32, pause_min: Duration, until: Instant) -> bool {
        loop {
            let wake = Instant::now() + pause_min.max(self.backoff(round));
            if wake >= until {
                return false;
            }
            tokio::time::sleep_until(wake).await;
            if self.budget.try_withdraw() {
                return true;
            }
        }
    }

    async fn attempt<T, F, S>(
        &self,
        target: &Arc<KnownNode>,
        limit: Instant,
        send: &S,
        record: &mut AttemptHistory,
    ) -> Result<AttemptOutcome<T>, ClientError>
    where
        S: Fn(&Connection) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let began = Instant::now();
        let connection = target.connection()?;
        let Ok(reply) = tokio::time::timeout_at(limit, send(&connection)).await else {
            let waited = began.elapsed().as_secs_f64();
            record.record_error(target, format!("no answer within {waited:.1} s"));
            record.maybe_done = true;
            self.targets.record_unreachable(target);
            return Ok(AttemptOutcome::Again { hint: None, pause: Duration::ZERO });
        };
        match reply {
            Ok(response) => {
                self.targets.record_success(target);
                if let Some(leader) = metadata::leader(response.metadata()) {
                    self.targets.learn_leader(leader);
                }
                Ok(AttemptOutcome::Replied(Ok(response.into_inner())))
            }
            Err(status) => Ok(self.classify_error(target, &connection, &status, record)),
        }
    }

    /// Decides whether an error is a final rejection, is worth a retry, or comes from a server that
    /// is not a node.
    fn classify_error<T>(
        &self,
        target: &Arc<KnownNode>,
        connection: &Arc<Connection>,
        status: &Status,
        record: &mut AttemptHistory,
    ) -> AttemptOutcome<T> {
        if is_credentials_error(status) && target.reload_token(connection) {
            record.record_error(target, describe_status(status));
            return AttemptOutcome::Again { hint: None, pause: Duration::ZERO };
        }
        let Some(failure) = failure_from_status(status) else {
            return self.classify_transport_error(target, status, record);
        };
        self.targets.record_success(target);
        let leader = metadata::leader(status.metadata())
            .or(Some(failure.leader.as_str()).filter(|leader| metadata::is_address(leader)));
        let hint = leader.and_then(|leader| self.targets.learn_leader(leader));
        if !is_retryable(failure.kind()) {
            return AttemptOutcome::Replied(Err(failure));
        }
        record.record_error(target, failure.message.clone());
        record.maybe_done |= failure.kind() == FailureKind::OutcomeUnknown;
        let pause = Duration::from_millis(failure.retry_after_ms);
        record.last_rejection = Some(failure);
        AttemptOutcome::Again { hint, pause }
    }

    /// Classifies an error that does not come from a node, but from the transport, a proxy or
    /// another service.
    fn classify_transport_error<T>(
        &self,
        target: &Arc<KnownNode>,
        status: &Status,
        record: &mut AttemptHistory,
    ) -> AttemptOutcome<T> {
        record.record_error(target, describe_status(status));
        if let Some(reason) = UntrustedServerError::find_in_error_chain(status) {
            self.targets.record_unreachable(target);
            return AttemptOutcome::Untrusted(reason.clone());
        }
        match status.code() {
            Code::Unimplemented | Code::PermissionDenied | Code::Unauthenticated => {
                AttemptOutcome::Foreign
            }
            _ => {
                let unreachable = was_never_sent(status);
                record.maybe_done |= !unreachable;
                self.targets.record_disconnect(target, unreachable);
                AttemptOutcome::Again { hint: None, pause: Duration::ZERO }
            }
        }
    }

    /// Builds the error for a malformed reply. The error names the currently preferred node as the
    /// sender.
    pub(crate) fn protocol_error(&self, problem: String) -> ClientError {
        let targets = self.targets.in_preferred_order();
        let endpoint = targets.first().map(|target| target.address.clone());
        ClientError::Protocol { endpoint: endpoint.unwrap_or_default(), problem }
    }

    /// Returns the backoff after a round, randomly shortened by up to half, so that clients do not
    /// all retry at once.
    pub(crate) fn backoff(&self, round: u32) -> Duration {
        let full =
            self.options.backoff.saturating_mul(1 << round.min(10)).min(self.options.backoff_max);
        full.mul_f64(rand::rng().random_range(0.5..1.0))
    }
}

/// The limits of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestLimits {
    pub(crate) deadline: Duration,
    pub(crate) attempt_timeout: Duration,
    /// How long a node may delay its reply in a long poll. This time is added to the deadline and
    /// to the attempt timeout.
    pub(crate) poll: Duration,
    /// Whether the call changes state. Only then does an unknown outcome matter.
    pub(crate) changes: bool,
}

impl RequestLimits {
    /// Returns the limits for a call that can take long on one node. Normally an attempt times out
    /// early, to leave time for trying the next node. With these limits, a single attempt may use
    /// the whole deadline.
    pub(crate) fn for_long_request(self) -> Self {
        Self { attempt_timeout: self.deadline, ..self }
    }
}

impl AttemptHistory {
    fn record_error(&mut self, target: &KnownNode, what: String) {
        let endpoint = target.address.clone();
        match self.said.iter_mut().find(|said| said.endpoint == endpoint) {
            Some(said) => said.what = what,
            None => self.said.push(NodeError { endpoint, what }),
        }
    }

    /// Returns the error for a call whose deadline has passed. The error is normally `Unreachable`.
    /// If the last rejection was `Overloaded` or `WorkerUnreachable`, the cluster is reachable, so
    /// that rejection is returned instead. However, a call that may have made a change always gets
    /// `Unreachable`.
    fn into_error(self, call: RequestLimits) -> ClientError {
        match self.last_rejection {
            Some(failure)
                if matches!(
                    failure.kind(),
                    FailureKind::Overloaded | FailureKind::WorkerUnreachable
                ) && !(call.changes && self.maybe_done) =>
            {
                ClientError::Refused(failure)
            }
            _ => ClientError::Unreachable {
                waited: self.started.elapsed(),
                said: self.said,
                outcome_unknown: call.changes && self.maybe_done,
            },
        }
    }
}

/// Whether the request was never sent, because there was no connection.
pub(crate) fn was_never_sent(status: &Status) -> bool {
    causes(status).any(|error| error.is::<tonic::ConnectError>())
}

/// Whether the error may be caused by the client's access token, so that a different token could
/// succeed.
pub(crate) fn is_credentials_error(status: &Status) -> bool {
    status.code() == Code::Unauthenticated
        || UntrustedServerError::find_in_error_chain(status).is_some()
}

/// Describes a failed call. For a transport error, returns the root cause, such as "connection
/// refused", which tonic wraps several times. Otherwise returns the peer's message.
pub(crate) fn describe_status(status: &Status) -> String {
    if let Some(reason) = UntrustedServerError::find_in_error_chain(status) {
        return reason.to_string();
    }
    match (causes(status).last().map(ToString::to_string), status.code()) {
        // A TLS alert suggests a proxy in front of the node. Some proxies abort the handshake
        // before they send a certificate: nginx if HTTP/2 is off, and Caddy if it does not know the
        // server name.
        (Some(root), _) if root.starts_with("received fatal alert") => {
            format!(
                "{root}; check the address, or make the proxy pass TCP through instead of ending \
                 TLS"
            )
        }
        (Some(root), _) => root,
        (None, Code::Unimplemented) => {
            "answers, but is not the client port of a node (its --listen address)".to_owned()
        }
        (None, code) => {
            let said: String = status.message().chars().take(200).collect();
            format!("answers {code:?}: {said}")
        }
    }
}

/// Returns the chain of errors that caused `status`, with the root cause last.
fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}
