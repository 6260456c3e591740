//! Sends a request to one node after another, until a node replies or the deadline passes.
//!
//! Each round tries every known node once. If a node names the leader, the leader is tried next.
//! Rounds are separated by a backoff. The module tracks whether any attempt may have been carried
//! out, so that an error can tell "not done" from "outcome unknown".
//!
//! An *attempt* here is one sending of the request to one node, not an attempt of a run. Its
//! outcome decides what follows:
//!
//! | Outcome                                      | Next               | May be carried out |
//! |----------------------------------------------|--------------------|--------------------|
//! | a reply, or a rejection that is final        | return it          |                    |
//! | a retryable rejection                        | leader or next one | if it says so      |
//! | no connection                                | next node          | no                 |
//! | a timeout, or a broken connection            | next node          | yes                |
//! | a *foreign* server, which is not a node      | next node          | no                 |
//! | an *untrusted* server, not of this cluster   | next node          | no                 |
//!
//! If a round meets only foreign and untrusted servers, the request fails without another round.

use std::collections::VecDeque;
use std::error::Error;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt as _;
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

/// Maximum number of times that the backoff doubles.
const BACKOFF_DOUBLINGS_MAX: u32 = 10;

/// Maximum length of a peer's message in the description of an error.
const PEER_MESSAGE_CHARS_MAX: usize = 200;

/// Timeouts and retry delays of a [`Client`](crate::Client).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// Total time limit for a request, including all its attempts. The default is longer than a
    /// leader election takes. Once 90 % of the time limit has passed, a new attempt starts only if
    /// a whole [`attempt_timeout`](Self::attempt_timeout) is still left.
    pub deadline: Duration,
    /// How long to wait for one node's reply before trying the next node. A frozen node whose
    /// kernel still accepts connections delays a request by this long.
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

/// Sends each request to one node after another, until one replies or the deadline passes.
#[derive(Debug)]
pub(crate) struct RetryingCaller {
    pub(crate) targets: KnownNodes,
    pub(crate) options: Options,
    pub(crate) budget: RetryBudget,
}

/// Outcome of one attempt.
enum AttemptOutcome<T> {
    /// The node has replied, or has rejected the request for a reason that applies on every node.
    Replied(Result<T, Failure>),
    /// The request must be retried. If `hint` names the leader, that node is tried next. Otherwise
    /// the next node in the list is tried.
    Again { hint: Option<Arc<KnownNode>>, pause: Duration },
    /// The reply came from a server that is not a node.
    Foreign,
    /// The server does not belong to the cluster, so nothing was sent to it.
    Untrusted(UntrustedServerError),
}

/// Outcomes of a request's attempts so far.
struct AttemptHistory {
    started: Instant,
    /// The last error of each node.
    node_errors: Vec<NodeError>,
    /// Whether a node may have executed an attempt, although no reply confirmed that.
    maybe_done: bool,
    /// The most recent rejection that was retryable.
    last_rejection: Option<Failure>,
}

/// One round of attempts, in which each node is tried at most once.
struct Round {
    /// The nodes to try next, in order.
    queue: VecDeque<Arc<KnownNode>>,
    tried: Vec<Arc<KnownNode>>,
    /// Number of tried servers that are not nodes.
    foreign_count: usize,
    /// The address of each tried server that does not belong to the cluster, with the reason.
    untrusted: Vec<(String, UntrustedServerError)>,
    /// The longest pause that a node has asked for.
    pause: Duration,
}

impl RetryingCaller {
    /// Sends a request until a node replies or the deadline passes. `send` is called once for each
    /// attempt, and must send the same request each time.
    pub(crate) async fn call<T, F, S>(
        &self,
        limits: RequestLimits,
        send: S,
    ) -> Result<T, ClientError>
    where
        S: Fn(&Connection) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut history = AttemptHistory::new();
        let mut deadline = history.started + limits.deadline;

        // Start an attempt only if at least this much time is left before the deadline. An attempt
        // that the deadline interrupts would turn a clear "not sent" error into "outcome unknown".
        let attempt_min = limits.attempt_timeout.min(limits.deadline / 10);

        for round_number in 0_u32.. {
            let mut round = Round::new(self.targets.in_preferred_order());
            while let Some(target) = round.next_node() {
                if Instant::now() + attempt_min >= deadline {
                    return Err(history.into_error(limits));
                }

                // Time spent waiting in a long poll does not count against the deadline, because
                // the caller asked for that wait.
                let began = Instant::now();
                let attempt_deadline = deadline.min(began + limits.attempt_timeout) + limits.poll;
                let outcome = self.attempt(&target, attempt_deadline, &send, &mut history).await?;
                deadline += began.elapsed().min(limits.poll);

                match outcome {
                    AttemptOutcome::Replied(reply) => {
                        self.budget.record_reply();
                        return reply.map_err(ClientError::Refused);
                    }
                    AttemptOutcome::Again { hint, pause } => round.record_retry(hint, pause),
                    AttemptOutcome::Foreign => round.foreign_count += 1,
                    AttemptOutcome::Untrusted(reason) => {
                        round.untrusted.push((target.address.clone(), reason));
                    }
                }
            }

            // Stop if none of the servers is a node of this cluster.
            if round.untrusted.len() == round.tried.len()
                && !history.maybe_done
                && let Some((endpoint, reason)) = round.untrusted.pop()
            {
                return Err(ClientError::Untrusted { endpoint, reason });
            }
            if round.foreign_count + round.untrusted.len() == round.tried.len() {
                break;
            }

            let latest_start = deadline - attempt_min;
            let has_time_left = self.wait_for_retry(round_number, round.pause, latest_start).await;
            if !has_time_left {
                break;
            }
        }

        Err(history.into_error(limits))
    }

    /// Sleeps for the backoff after a round of attempts, and keeps sleeping until the retry budget
    /// allows another round. Returns false if that round could not begin before `until`.
    async fn wait_for_retry(&self, round: u32, pause_min: Duration, until: Instant) -> bool {
        loop {
            let wake_at = Instant::now() + pause_min.max(self.backoff(round));
            if wake_at >= until {
                return false;
            }

            tokio::time::sleep_until(wake_at).await;
            if self.budget.try_withdraw() {
                return true;
            }
        }
    }

    /// Sends the request to one node, waits for the reply until `deadline`, and records what the
    /// outcome reveals about the node and the leader.
    async fn attempt<T, F, S>(
        &self,
        target: &Arc<KnownNode>,
        deadline: Instant,
        send: &S,
        history: &mut AttemptHistory,
    ) -> Result<AttemptOutcome<T>, ClientError>
    where
        S: Fn(&Connection) -> F,
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let began = Instant::now();
        let connection = target.connection()?;

        let Ok(reply) = tokio::time::timeout_at(deadline, send(&connection)).await else {
            let waited = began.elapsed().as_secs_f64();
            history.record_error(target, format!("no answer within {waited:.1} s"));
            history.maybe_done = true;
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
            Err(status) => Ok(self.classify_error(target, &connection, &status, history)),
        }
    }

    /// Decides whether an error is a final rejection, is worth a retry, or comes from a server that
    /// is not a node.
    fn classify_error<T>(
        &self,
        target: &Arc<KnownNode>,
        connection: &Arc<Connection>,
        status: &Status,
        history: &mut AttemptHistory,
    ) -> AttemptOutcome<T> {
        if is_credentials_error(status) && target.reload_token(connection) {
            history.record_error(target, describe_status(status));
            return AttemptOutcome::Again { hint: None, pause: Duration::ZERO };
        }

        let Some(failure) = failure_from_status(status) else {
            return self.classify_transport_error(target, status, history);
        };

        // Even a rejection shows that the node is reachable, and it may name the leader.
        self.targets.record_success(target);
        let leader = leader_address(status, &failure);
        let hint = leader.and_then(|leader| self.targets.learn_leader(leader));

        if !is_retryable(failure.kind()) {
            return AttemptOutcome::Replied(Err(failure));
        }

        history.record_error(target, failure.message.clone());
        if failure.kind() == FailureKind::OutcomeUnknown {
            history.maybe_done = true;
        }
        let pause = Duration::from_millis(failure.retry_after_ms);
        history.last_rejection = Some(failure);
        AttemptOutcome::Again { hint, pause }
    }

    /// Classifies an error that does not come from a node, but from the transport, a proxy or
    /// another service.
    fn classify_transport_error<T>(
        &self,
        target: &Arc<KnownNode>,
        status: &Status,
        history: &mut AttemptHistory,
    ) -> AttemptOutcome<T> {
        history.record_error(target, describe_status(status));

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
                if !unreachable {
                    history.maybe_done = true;
                }
                self.targets.record_disconnect(target, unreachable);
                AttemptOutcome::Again { hint: None, pause: Duration::ZERO }
            }
        }
    }

    /// Builds the error for a malformed reply. The error names the currently preferred node as the
    /// sender.
    pub(crate) fn protocol_error(&self, message: String) -> ClientError {
        let targets = self.targets.in_preferred_order();
        let endpoint = targets.first().map(|target| target.address.clone());
        ClientError::Protocol { endpoint: endpoint.unwrap_or_default(), problem: message }
    }

    /// Returns the backoff after a round, randomly shortened by up to half, so that clients do not
    /// all retry at once.
    pub(crate) fn backoff(&self, round: u32) -> Duration {
        let factor: u32 = 1 << round.min(BACKOFF_DOUBLINGS_MAX);
        let backoff = self.options.backoff.saturating_mul(factor).min(self.options.backoff_max);

        let jitter: f64 = rand::rng().random_range(0.5..1.0);
        backoff.mul_f64(jitter)
    }
}

/// The limits of one request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestLimits {
    pub(crate) deadline: Duration,
    pub(crate) attempt_timeout: Duration,
    /// How long a node may delay its reply in a long poll. This time is added to the deadline and
    /// to the attempt timeout.
    pub(crate) poll: Duration,
    /// Whether the request changes state. Only then does an unknown outcome matter.
    pub(crate) changes: bool,
}

impl RequestLimits {
    /// Returns the limits for a request that can take long on one node. Normally an attempt times
    /// out early, to leave time for trying the next node. With these limits, a single attempt may
    /// use the whole deadline.
    pub(crate) fn for_long_request(self) -> Self {
        Self { attempt_timeout: self.deadline, ..self }
    }
}

impl Round {
    fn new(nodes: Vec<Arc<KnownNode>>) -> Self {
        let tried = Vec::with_capacity(nodes.len());
        Self {
            queue: nodes.into(),
            tried,
            foreign_count: 0,
            untrusted: Vec::new(),
            pause: Duration::ZERO,
        }
    }

    /// Returns the next node that this round has not tried yet, and marks it as tried.
    fn next_node(&mut self) -> Option<Arc<KnownNode>> {
        while let Some(node) = self.queue.pop_front() {
            let was_tried = self.tried.iter().any(|other| Arc::ptr_eq(other, &node));
            if !was_tried {
                self.tried.push(node.clone());
                return Some(node);
            }
        }
        None
    }

    /// Records the pause that a node asked for. If the node named the leader, the leader moves to
    /// the front of the queue.
    fn record_retry(&mut self, leader: Option<Arc<KnownNode>>, pause: Duration) {
        self.pause = self.pause.max(pause);
        if let Some(leader) = leader {
            self.queue.push_front(leader);
        }
    }
}

impl AttemptHistory {
    fn new() -> Self {
        Self {
            started: Instant::now(),
            node_errors: Vec::new(),
            maybe_done: false,
            last_rejection: None,
        }
    }

    /// Records a node's error, in place of its previous error.
    fn record_error(&mut self, target: &KnownNode, message: String) {
        let endpoint = target.address.clone();
        match self.node_errors.iter_mut().find(|error| error.endpoint == endpoint) {
            Some(error) => error.what = message,
            None => self.node_errors.push(NodeError { endpoint, what: message }),
        }
    }

    /// Returns the error for a request whose deadline has passed. The error is normally
    /// `Unreachable`. If the last rejection was `Overloaded` or `WorkerUnreachable`, the cluster is
    /// reachable, so that rejection is returned instead. However, a request that may have made a
    /// change always gets `Unreachable`.
    fn into_error(self, limits: RequestLimits) -> ClientError {
        let outcome_unknown = limits.changes && self.maybe_done;

        if !outcome_unknown
            && let Some(failure) = self.last_rejection
            && matches!(failure.kind(), FailureKind::Overloaded | FailureKind::WorkerUnreachable)
        {
            return ClientError::Refused(failure);
        }

        let waited = self.started.elapsed();
        ClientError::Unreachable { waited, said: self.node_errors, outcome_unknown }
    }
}

/// Returns the leader's address from the metadata of a rejection, or else from the failure itself.
fn leader_address<'a>(status: &'a Status, failure: &'a Failure) -> Option<&'a str> {
    if let Some(leader) = metadata::leader(status.metadata()) {
        return Some(leader);
    }
    if metadata::is_address(&failure.leader) { Some(failure.leader.as_str()) } else { None }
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

/// Describes a failed request. For a transport error, returns the root cause, such as "connection
/// refused", which tonic wraps several times. Otherwise returns the peer's message.
pub(crate) fn describe_status(status: &Status) -> String {
    if let Some(reason) = UntrustedServerError::find_in_error_chain(status) {
        return reason.to_string();
    }

    if let Some(root_cause) = causes(status).last() {
        let root_cause = root_cause.to_string();

        // A TLS alert suggests a proxy in front of the node. Some proxies abort the handshake
        // before they send a certificate: nginx if HTTP/2 is off, and Caddy if it does not know the
        // server name.
        if root_cause.starts_with("received fatal alert") {
            return format!(
                "{root_cause}; check the address, or make the proxy pass TCP through instead of \
                 ending TLS"
            );
        }
        return root_cause;
    }

    match status.code() {
        Code::Unimplemented => {
            "answers, but is not the client port of a node (its --listen address)".to_owned()
        }
        code => {
            let message: String = status.message().chars().take(PEER_MESSAGE_CHARS_MAX).collect();
            format!("answers {code:?}: {message}")
        }
    }
}

/// Returns the chain of errors that caused `status`, with the root cause last.
fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(status.source(), |&error| error.source())
}
