//! Reports from workers. The dispatcher proposes them through the proposer's internal queue, so
//! client load cannot crowd them out. A worker gets its reply after the report is committed.
//!
//! A worker resends a report until it gets a reply. The reply depends on the result of the
//! proposal:
//!
//! - Applied: a request to start is *granted*, and any other report is acknowledged as *recorded*.
//! - A temporary error: the leader proposes the report again, and replies after that.
//! - An error that a resent report can overcome, such as a change of leader: there is no reply.
//! - The worker's journal was restored or copied: the connection is closed.
//! - Any other error: a request to start is answered with a kill, and any other report is
//!   acknowledged all the same, so that the worker stops resending it.
//!
//! An *offline attempt* is one that a worker has started by itself, without the cluster. It is
//! running already, so a failed request to start it is never answered with a kill.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use sched_core::Rejection;
use sched_core::access::Principal;
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::ids::{AttemptToken, RunId, SessionId};
use sched_proto::convert::worker::attempt_to_wire;
use sched_proto::worker::{Refused, ToWorker};
use sched_raft::ProposeError;
use tokio::sync::mpsc;

use super::link::Link;
use super::memory::Charge;
use super::registry::RETRY_AT_ONCE_MS;
use crate::shared::SharedNodeState;

/// Maximum number of queued reports. Further reports are dropped, which is safe because a worker
/// resends each report until it gets a reply.
const QUEUE_MAX: usize = 64 * 1024;

/// What a report takes without its texts and results. A report with more than this in addition is
/// *bulky*.
const REPORT_OVERHEAD_BYTES: usize = 1024;

/// Bytes of a token's queued reports from which its bulky reports are dropped.
const TOKEN_BULKY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Bytes of a token's queued reports from which all its reports are dropped. So one token fills at
/// most half of the queue, and its large results never keep its attempts from starting.
const TOKEN_BYTES_MAX: usize = QUEUE_MAX / 2 * REPORT_OVERHEAD_BYTES;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum ReportKind {
    /// The attempt ended.
    Ended,
    /// The attempt was not started and never will be.
    Refused,
    /// The attempt waits for permission to start.
    GrantWanted,
}

impl ReportKind {
    pub(crate) fn ends_attempt(self) -> bool {
        self != ReportKind::GrantWanted
    }
}

/// A worker's report, and the connection on which to send the reply.
pub(crate) struct Report {
    pub(crate) kind: ReportKind,
    pub(crate) session: SessionId,
    pub(crate) link: Arc<Link>,
    pub(crate) run: RunId,
    pub(crate) token: AttemptToken,
    /// The command that is proposed to record this report.
    pub(crate) item: CommandWithOrigin,
}

impl Report {
    fn id(&self) -> ReportId {
        ReportId { kind: self.kind, session: self.session, run: self.run, token: self.token }
    }

    /// Returns the size of the report's texts and results.
    fn content_bytes(&self) -> usize {
        match &self.item.command {
            Command::Complete { result, .. } => result.content_bytes(),
            Command::Nack { reason, .. } | Command::NotStarted { reason, .. } => reason.len(),
            _ => 0,
        }
    }
}

/// Identifies a report. It includes the session, so that one worker's report cannot suppress
/// another worker's report as a duplicate.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ReportId {
    kind: ReportKind,
    session: SessionId,
    run: RunId,
    token: AttemptToken,
}

/// Queue of reports from all connections.
pub(crate) struct Queue {
    tx: mpsc::Sender<Report>,
    /// The reports that await a reply, with their sizes. If a worker resends such a report, the
    /// duplicate is dropped.
    open: Mutex<HashMap<ReportId, Charge>>,
}

/// Returns a queue and its receiver.
pub(crate) fn new_queue() -> (Queue, mpsc::Receiver<Report>) {
    let (tx, rx) = mpsc::channel(QUEUE_MAX);
    (Queue { tx, open: Mutex::default() }, rx)
}

impl Queue {
    /// Queues a report. This never blocks, because blocking would delay a heartbeat that follows on
    /// the same stream.
    pub(crate) fn push(&self, report: Report) {
        let content_bytes = report.content_bytes();
        let is_bulky = content_bytes > REPORT_OVERHEAD_BYTES;
        let bytes_max = if is_bulky { TOKEN_BULKY_BYTES_MAX } else { TOKEN_BYTES_MAX };

        // Nobody would repeat a report of the leader itself.
        let queued = &report.link.memory().reports;
        if queued.get() >= bytes_max && report.item.principal != Principal::Leader {
            return;
        }

        let id = report.id();
        match self.open.lock().entry(id) {
            Entry::Occupied(_) => return,
            Entry::Vacant(place) => {
                place.insert(queued.charge(REPORT_OVERHEAD_BYTES + content_bytes));
            }
        }

        if self.tx.try_send(report).is_err() {
            self.open.lock().remove(&id);
        }
    }
}

/// Replies to the proposed reports, sending one message per worker. Returns the reports that must
/// be proposed again.
pub(crate) fn answer_all(
    shared: &SharedNodeState,
    queue: &Queue,
    reports: Vec<Report>,
    results: Vec<Result<Reply, ProposeError>>,
) -> Vec<Report> {
    let mut retries = Vec::new();
    let mut replies: BTreeMap<SessionId, (Arc<Link>, ToWorker)> = BTreeMap::new();
    for (report, result) in reports.into_iter().zip(results) {
        if result.as_ref().is_err_and(is_retryable) {
            retries.push(report);
            continue;
        }
        queue.open.lock().remove(&report.id());

        // Send no reply if this node is no longer the leader. The worker resends the report to the
        // new leader.
        if matches!(result, Err(ProposeError::NotLeader { .. } | ProposeError::Stopped)) {
            continue;
        }

        let (_, message) = replies
            .entry(report.session)
            .or_insert_with(|| (report.link.clone(), ToWorker::default()));
        match result {
            Ok(reply) => answer_applied_report(shared, &report, &reply, message),
            Err(error) => answer_failed_report(shared, &report, &error, message),
        }
    }

    for (link, message) in replies.into_values() {
        link.send(message);
    }
    retries
}

/// Whether a report should be proposed again after this error. Repeating it is safe, because
/// `apply` checks the report's attempt token.
fn is_retryable(error: &ProposeError) -> bool {
    matches!(
        error,
        ProposeError::Unknown { .. }
            | ProposeError::Overloaded { .. }
            | ProposeError::Reject(Rejection::WrongTerm { .. } | Rejection::Overloaded { .. })
    )
}

/// Adds the grant or the acknowledgement for an applied report to `message`, and counts the report.
fn answer_applied_report(
    shared: &SharedNodeState,
    report: &Report,
    reply: &Reply,
    message: &mut ToWorker,
) {
    let attempt = attempt_to_wire(report.run, report.token);
    match report.kind {
        ReportKind::GrantWanted => message.granted.push(attempt),
        ReportKind::Refused => {
            message.recorded.push(attempt);
            shared.counters.nacked.add(1);
        }
        ReportKind::Ended => {
            message.recorded.push(attempt);
            shared.counters.completed.add(1);
            if matches!(reply, Reply::Completed { current: false }) {
                shared.counters.stale.add(1);
                tracing::info!(run = %report.run, attempt = %report.token, "stale report");
            }
        }
    }
}

/// Adds the reply for a report that was not applied to `message`. Some errors get no reply, so that
/// the worker sends the report again.
fn answer_failed_report(
    shared: &SharedNodeState,
    report: &Report,
    error: &ProposeError,
    message: &mut ToWorker,
) {
    let run = report.run;
    let token = report.token;

    // Close the connection at once. The worker's journal was rejected, so the worker no longer
    // needs the other replies in this batch.
    if let ProposeError::Reject(rejection @ Rejection::OtherJournal { .. }) = error {
        report.link.send_and_close(restored_journal_refusal(shared, &rejection.to_string()));
        return;
    }

    // The report of an offline attempt is too early, or its session has ended. The worker repeats
    // it.
    let is_too_early = matches!(error, ProposeError::Reject(Rejection::WrongState { .. }));
    let needs_new_session = matches!(
        error,
        ProposeError::Reject(Rejection::NoSession { .. } | Rejection::Unauthenticated { .. })
    );
    if token.is_offline() && (is_too_early || needs_new_session) {
        return;
    }

    if report.kind == ReportKind::GrantWanted {
        if token.is_offline() {
            // An offline attempt is running already, and may end even if its task is gone.
            message.granted.push(attempt_to_wire(run, token));
        } else {
            tracing::info!(%run, attempt = %token, %error, "start not granted");
            message.kills.push(attempt_to_wire(run, token));
        }
        return;
    }

    // The session has ended, or the worker's access token is no longer valid. Send no reply,
    // because the worker will open a new session and resend the report.
    if needs_new_session {
        return;
    }

    // Acknowledge the report as recorded even though it was rejected. Without the acknowledgement,
    // the worker would resend the report forever.
    shared.counters.reports_refused.add(1);
    tracing::error!(%run, attempt = %token, session = %report.session, %error, "report refused");
    message.recorded.push(attempt_to_wire(run, token));
}

/// Builds the message that disconnects a worker whose journal was restored or copied, and tells it
/// to start a new journal.
pub(crate) fn restored_journal_refusal(shared: &SharedNodeState, reason: &str) -> ToWorker {
    shared.counters.journals_refused.add(1);
    tracing::error!(error = %reason, "worker journal refused");

    let refused =
        Refused { reason: reason.to_owned(), retry_after_ms: RETRY_AT_ONCE_MS, new_journal: true };
    ToWorker { refused: Some(refused), ..ToWorker::default() }
}

#[cfg(test)]
mod tests {
    use sched_core::Timestamp;
    use sched_core::run::{RunResult, Verdict};

    use super::*;

    #[test]
    fn report_is_a_repeat_only_within_its_session() {
        let session = |index| SessionId(AttemptToken { index, position: 0 });
        let (queue, mut queued) = new_queue();

        for index in [1, 1, 2] {
            queue.push(Report {
                kind: ReportKind::Refused,
                session: session(index),
                link: Link::new().0,
                run: RunId::new(sched_core::TaskId(7), 1),
                token: AttemptToken::default(),
                item: CommandWithOrigin::from_leader(sched_core::Command::AssignSubmitted {
                    session: session(index),
                    grant: false,
                }),
            });
        }

        let reports = std::iter::from_fn(|| queued.try_recv().ok());
        let sessions: Vec<SessionId> = reports.map(|report| report.session).collect();
        assert_eq!(sessions, [session(1), session(2)]);
    }

    #[test]
    fn reports_of_one_token_are_limited_in_bytes_and_leave_room_for_others() {
        let (queue, mut queued) = new_queue();
        let push = |link: &Arc<Link>, number, output_bytes| {
            let run = RunId::new(sched_core::TaskId(7), number);
            let token = AttemptToken::default();
            let session = SessionId::default();

            let now = Timestamp::EPOCH;
            let mut result = Box::new(RunResult::new(Verdict::Success, now, now));
            result.output_tail = vec![0; output_bytes];
            let command = Command::Complete { run, token, session, position: None, result };
            let mut item = CommandWithOrigin::from_leader(command);
            item.principal = Principal::Token(1);

            let link = link.clone();
            queue.push(Report { kind: ReportKind::Ended, session, link, run, token, item });
        };
        let mut count_queued = || std::iter::from_fn(|| queued.try_recv().ok()).count();

        let (greedy, _) = Link::new();
        for number in 0..4096 {
            push(&greedy, number, 16 * 1024);
        }
        let bulky = count_queued();
        assert!((1..=1024).contains(&bulky), "{bulky} reports of 16 KiB are queued");

        for number in 10_000..10_000 + QUEUE_MAX as u64 {
            push(&greedy, number, 0);
        }
        let (other, _) = Link::new();
        push(&other, 5000, 16 * 1024);
        let reports: Vec<Report> = std::iter::from_fn(|| queued.try_recv().ok()).collect();
        assert!(reports.len() > 10_000, "small reports are still taken");
        assert_eq!(reports.last().unwrap().run.number, 5000);
    }

    #[test]
    fn temporarily_rejected_report_is_retryable() {
        let full = Rejection::overloaded("too many changes in one entry", 100);
        assert!(is_retryable(&ProposeError::Reject(full)));
        let ended = Rejection::NoSession { session: SessionId::default() };
        assert!(!is_retryable(&ProposeError::Reject(ended)));
    }
}
