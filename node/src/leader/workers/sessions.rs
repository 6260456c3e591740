//! The leader's side of worker streams. A worker opens a session by sending `Hello`. After that,
//! the worker sends reports and the leader sends runs.
//!
//! The leader proposes each of the worker's requests as a command, with the rights of the worker's
//! access token. `apply` decides which names, queues and labels the token allows. If the token is
//! revoked, `apply` rejects its commands and the stream is closed.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use sched_core::access::{Access, Principal};
use sched_core::api_method::ApiMethod;
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::ids::{AttemptToken, RunId, SessionId};
use sched_core::limits::{
    CALL_VALUE_BYTES_MAX, LABELS_MAX, RESULT_BYTES_MAX, SESSION_ATTEMPT_TOKENS_MAX,
};
use sched_core::run::queue::storable_result;
use sched_core::run::truncate_reason;
use sched_core::tables::View;
use sched_core::task::validate;
use sched_core::text::truncate_for_message;
use sched_core::workers::session::{HeldAttemptAction, JournalPosition, Session};
use sched_core::{NodeId, StorageFault};
use sched_proto::convert::worker::{
    attempt_from_wire, attempt_to_wire, journal_position_from_wire, result_from_wire,
    session_open_from_wire, session_to_wire,
};
use sched_proto::v1::{Failure, FailureKind};
use sched_proto::worker::{Attempt, Completed, FromWorker, Nack, Progress, ToWorker, Welcome};
use sched_proto::{convert, v1, worker as pb};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::link::Link;
use super::registry::{
    HEARTBEAT_INTERVAL, LEASE_DURATION, SessionParams, redirect_message, refusal_message,
};
use super::reports::{Report, ReportKind, restored_journal_refusal};
use crate::auth::{self, Caller};
use crate::leader::effects::{assigned_runs_message, send_in_parts};
use crate::leader::{LeaderTerm, Leadership, propose_item};
use crate::shared::{SharedNodeState, StopOnFault};
use crate::{state, status};

/// A connection that sends no Hello within this time is closed.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection counts as dead if no message arrives for this long. By then, its session's lease
/// has expired.
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// Delay before a worker retries after the leader has rejected it for a temporary reason, in
/// milliseconds.
const RETRY_AFTER_MS: u32 = 500;

/// Handles a worker's incoming messages in the background. Returns the stream of messages to send
/// to that worker.
pub(crate) fn serve_stream(
    leadership: Arc<Leadership>,
    caller: Caller,
    inbound: Streaming<FromWorker>,
) -> ReceiverStream<Result<ToWorker, Status>> {
    let (link, rx) = Link::new();
    // The spawned tokio task ends when the worker's stream ends, the link is closed, or the worker
    // is silent for too long. The returned stream then ends too.
    tokio::spawn(async move { serve_worker_connection(&leadership, caller, inbound, link).await });
    ReceiverStream::new(rx)
}

async fn serve_worker_connection(
    leadership: &Leadership,
    caller: Caller,
    mut inbound: Streaming<FromWorker>,
    link: Arc<Link>,
) {
    let shared = &*leadership.auth.shared;
    let Ok(Ok(Some(first))) = timeout(HELLO_TIMEOUT, inbound.message()).await else {
        return;
    };
    let Some(term) = leadership.term() else {
        link.send_and_close(redirect_message(shared.remote_leader_address().unwrap_or_default()));
        return;
    };
    let mut revoked = pin!(auth::wait_for_revocation(shared, caller.principal, ApiMethod::Connect));
    let Some(hello) = first.hello else {
        return link.send_and_close(refusal_message("the first message must be a Hello", 0));
    };
    let connected = match open_session(&term, &caller, hello, &link).await {
        Ok(connected) => connected,
        Err(failure) => {
            if matches!(failure.kind(), FailureKind::Denied | FailureKind::Unauthenticated) {
                leadership.auth.usage().record_refusal(
                    Some(caller.principal),
                    caller.address,
                    ApiMethod::Connect,
                );
            }
            return link.send_and_close(last_message(shared, failure));
        }
    };
    let session = connected.session;
    loop {
        let message = tokio::select! {
            () = link.wait_closed() => break,
            refusal = &mut revoked => {
                tracing::warn!(
                    %session,
                    worker = connected.worker,
                    reason = refusal.message(),
                    "worker lost its access"
                );
                // Allow a retry, because after a key rotation a node's built-in worker can
                // reconnect with the new cluster key.
                let last = refusal_message(refusal.message(), RETRY_AFTER_MS);
                link.send_and_close(ToWorker { local_tasks: Some(pb::LocalTasks::default()), ..last });
                break;
            }
            message = timeout(SILENCE_MAX, inbound.message()) => message,
        };
        match message {
            Ok(Ok(Some(message))) => connected.handle_message(&term, message).await,
            Ok(Ok(None)) => break,
            Ok(Err(e)) => {
                tracing::debug!(worker = connected.worker, error = %e, "worker connection broken");
                break;
            }
            Err(_) => {
                tracing::info!(worker = connected.worker, "worker connection timed out");
                break;
            }
        }
    }
    term.registry.detach_link(session, &link);
    tracing::info!(%session, worker = connected.worker, term = term.number, "worker disconnected");
}

/// A streaming or polling worker's connection to its open session.
pub(crate) struct WorkerConnection {
    caller: Caller,
    pub(crate) session: SessionId,
    /// Log position at which this connection opened the session.
    pub(crate) opened_at_position: AttemptToken,
    worker: String,
    pub(crate) link: Arc<Link>,
}

/// Wraps a worker's command with the worker's principal and address, ready to be proposed.
fn worker_proposal_item(caller: &Caller, command: Command) -> CommandWithOrigin {
    CommandWithOrigin {
        principal: caller.principal,
        address: caller.address,
        ..CommandWithOrigin::from_leader(command)
    }
}

/// Builds the redirect or rejection that ends a stream if its session could not be opened.
fn last_message(shared: &SharedNodeState, failure: Failure) -> ToWorker {
    match failure.kind() {
        FailureKind::NotLeader => redirect_message(failure.leader),
        FailureKind::OtherJournal => restored_journal_refusal(shared, &failure.message),
        FailureKind::Invalid => refusal_message(failure.message, 0),
        kind if convert::is_retryable(kind) => refusal_message(failure.message, RETRY_AFTER_MS),
        _ => refusal_message(failure.message, 10 * RETRY_AFTER_MS),
    }
}

/// Returns an error if the worker belongs to another cluster. Such a worker's journal may already
/// contain attempt tokens that this cluster also issues. The worker would never start the new
/// attempts with those tokens, because it starts only one attempt per token.
fn refuse_other_cluster(shared: &SharedNodeState, hello: &pb::Hello) -> Option<Failure> {
    let own = shared.cluster_id();
    if hello.cluster.is_empty() || hello.cluster == own {
        return None;
    }
    let worker = truncate_for_message(&hello.worker);
    let theirs = truncate_for_message(&hello.cluster);
    shared.counters.workers_refused.add(1);
    tracing::warn!(worker, cluster = theirs, "worker of another cluster refused");
    let reason = format!(
        "this is cluster {own}, and worker {worker:?} belongs to cluster {theirs}: let it join \
         its own cluster, or start it with an empty folder"
    );
    Some(convert::failure(FailureKind::WrongState, reason))
}

/// Whether the existing session `holder` has an access token that permits the given worker name,
/// labels and queues. Only in that case may `holder` block another worker that wants the same name.
/// Without this rule, a less privileged token could lock out a worker by taking the worker's name
/// first.
fn could_holder_open(
    view: &impl View,
    holder: SessionId,
    worker: &str,
    labels: &BTreeMap<String, String>,
    queues: &BTreeSet<String>,
) -> Result<bool, StorageFault> {
    let Some(holder) = state::session(view, holder)? else {
        return Ok(false);
    };
    let access = Access::read(view, holder.principal)?;
    Ok(access.is_ok_and(|access| access.check_worker(worker, labels, queues).is_ok()))
}

fn invalid_hello(problem: impl ToString) -> Failure {
    convert::failure(FailureKind::Invalid, problem.to_string())
}

/// Opens the session and binds the connection to it.
pub(crate) async fn open_session(
    term: &LeaderTerm,
    caller: &Caller,
    hello: pb::Hello,
    link: &Arc<Link>,
) -> Result<WorkerConnection, Failure> {
    if hello.node.is_some() && matches!(caller.principal, Principal::Token(_)) {
        return Err(invalid_hello(
            "only a node's own worker is part of a node, and it has the cluster key",
        ));
    }
    if let Some(refusal) = refuse_other_cluster(term, &hello) {
        return Err(refusal);
    }
    // Accept the worker of a removed node only if it still has attempts to finish and report. The
    // node itself stops as soon as it learns of its removal.
    let is_removed = hello.node.is_some_and(|node| term.replica.is_removed(NodeId(node)));
    if is_removed && hello.held.is_empty() {
        let reason = "its node was removed from the cluster";
        return Err(convert::failure(FailureKind::WrongState, reason));
    }
    let draining = hello.draining || is_removed;
    let prefetch = hello.prefetch;
    let dedicated = hello.dedicated;
    let command = session_open_from_wire(hello).map_err(invalid_hello)?;
    let Command::SessionOpen { worker, journal, slots, labels, queues, .. } = &command else {
        return Err(invalid_hello("the Hello is invalid"));
    };
    validate::validate_name("worker", worker).map_err(invalid_hello)?;
    if labels.len() > LABELS_MAX {
        return Err(invalid_hello(format!("labels: {} given, at most {LABELS_MAX}", labels.len())));
    }
    for (label, value) in labels {
        validate::validate_name("labels", label).map_err(invalid_hello)?;
        validate::validate_text("labels", value).map_err(invalid_hello)?;
    }
    for queue in queues {
        validate::validate_name("queues", queue).map_err(invalid_hello)?;
    }
    let namesakes = term.registry.namesakes(worker, *journal, &caller.access.rights.namespaces);
    let is_no_lesser =
        |holder| could_holder_open(&term.replica.view(), holder, worker, labels, queues).or_stop();
    if namesakes.into_iter().any(is_no_lesser) {
        term.counters.workers_refused.add(1);
        tracing::warn!(worker, "worker refused: its name is in use");
        let reason = format!(
            "another worker named {worker:?} is connected; give this one a name of its own"
        );
        return Err(convert::failure(FailureKind::NameTaken, reason));
    }
    let journal = *journal;
    let slots = *slots;
    let labels = labels.clone();
    let queues = queues.clone();
    let (id, opened_at_position, dispositions) =
        match propose_item(term, worker_proposal_item(caller, command)).await {
            Ok(Reply::Session { id, opened_at_position, dispositions }) => {
                (id, opened_at_position, dispositions)
            }
            Ok(_) => {
                return Err(convert::failure(
                    FailureKind::Internal,
                    "unexpected reply to the opening of a session",
                ));
            }
            Err(e) => return Err(status::to_failure(&e)),
        };
    // Read the session back from the tables, because `apply` decides the worker's final name and
    // namespaces.
    let Some(Session { worker, namespaces, .. }) =
        state::session(&term.replica.view(), id).or_stop()
    else {
        return Err(convert::failure(
            FailureKind::OutcomeUnknown,
            "the session has ended; open it again",
        ));
    };
    // Queue the welcome before registering the connection, so that no other message comes first.

    link.send(welcome_message(term, id, &dispositions));
    let opened = SessionParams {
        worker: worker.clone(),
        journal,
        labels,
        slots,
        prefetch,
        queues,
        namespaces,
        draining,
        opened_at_position,
        dedicated,
    };
    if !term.registry.attach_link(id, opened, link, || term.replica.view()).or_stop() {
        return Err(convert::not_leader(term.remote_leader_address().as_deref()));
    }
    // Send the runs that were assigned before the connection was registered. Later assignments are
    // sent as they are committed, so a run may be sent twice.
    let view = term.replica.view();
    let known: HashSet<(RunId, AttemptToken)> =
        dispositions.iter().map(|(run, token, _)| (*run, *token)).collect();
    let held = assigned_runs_message(term, &view, id, |run, token| known.contains(&(run, token)))
        .or_stop();
    send_in_parts(link, held);
    tracing::info!(
        session = %id,
        worker,
        slots,
        held = known.len(),
        term = term.number,
        "worker connected"
    );
    Ok(WorkerConnection {
        caller: caller.clone(),
        session: id,
        opened_at_position,
        worker,
        link: link.clone(),
    })
}

/// Builds the first message of a session. It lists which of the worker's attempts are already
/// recorded and which must be killed. Attempts that are not listed keep running.
fn welcome_message(
    term: &LeaderTerm,
    id: SessionId,
    dispositions: &[(RunId, AttemptToken, HeldAttemptAction)],
) -> ToWorker {
    let with = |kinds: &[HeldAttemptAction]| {
        let named = dispositions.iter().filter(|(_, _, disposition)| kinds.contains(disposition));
        named.map(|(run, token, _)| attempt_to_wire(*run, *token)).collect()
    };
    ToWorker {
        welcome: Some(Welcome {
            session: Some(session_to_wire(id)),
            term: term.number,
            lease_ms: u32::try_from(LEASE_DURATION.as_millis()).unwrap_or(u32::MAX),
            heartbeat_ms: u32::try_from(HEARTBEAT_INTERVAL.as_millis()).unwrap_or(u32::MAX),
            cluster: term.cluster_id(),
        }),
        recorded: with(&[HeldAttemptAction::Recorded]),
        kills: with(&[HeldAttemptAction::Kill, HeldAttemptAction::Stale]),
        ..ToWorker::default()
    }
}

/// If a run in an application queue reports a result above the usual limit, removes the result from
/// the report and returns what to store. Only a call that has succeeded may have such a result.
fn take_large_result(
    term: &LeaderTerm,
    id: RunId,
    token: AttemptToken,
    reported: &mut pb::Result,
) -> Option<Vec<u8>> {
    if reported.result.len() <= RESULT_BYTES_MAX {
        return None;
    }
    let run = state::read_run(&term.replica.view(), id)
        .or_stop()
        .filter(|run| run.application_queue().is_some())?;
    let is_newest = run.attempts.last().is_some_and(|last| last.token == token);
    let may_be_large =
        run.call.is_some() && is_newest && reported.verdict() == pb::Verdict::Success;
    let most = if may_be_large { CALL_VALUE_BYTES_MAX } else { RESULT_BYTES_MAX };
    Some(storable_result(std::mem::take(&mut reported.result).into(), most))
}

/// Returns the runs of a session that have adopted an offline attempt. The worker does not know
/// their ids, so it cannot list them.
fn offline_runs(view: &impl View, session: SessionId) -> Vec<RunId> {
    let is_offline = |id: &RunId| {
        state::read_run(view, *id).or_stop().is_some_and(|run| run.has_started_offline())
    };
    state::runs_held_by(view, session).or_stop().into_iter().filter(is_offline).collect()
}

impl WorkerConnection {
    /// Handles one message from the worker, processing its parts in the order that the protocol
    /// defines.
    pub(crate) async fn handle_message(&self, term: &LeaderTerm, message: FromWorker) {
        let position = match journal_position_from_wire(message.journal_position.as_ref()) {
            Ok(position) => position,
            Err(e) => {
                return tracing::warn!(
                    worker = self.worker,
                    error = %e,
                    "invalid message from worker"
                );
            }
        };
        // The heartbeat comes first, so that the log entry with the reports confirms it.
        if let Some(heartbeat) = message.heartbeat {
            term.registry.record_heartbeat(self.session, &self.link, heartbeat.seq);
        }
        for request in &message.grant_requests {
            if let Some((run, token)) = self.parse_attempt(Some(request)) {
                let command = Command::Grant { run, token, session: self.session, position };
                self.queue_report(term, ReportKind::GrantWanted, run, token, command);
            }
        }
        for completed in message.completed {
            self.handle_completed(term, completed, position);
        }
        for nack in message.nacks {
            self.handle_nack(term, nack, position);
        }
        for progress in message.progress {
            self.handle_progress(term, progress);
        }
        for chunk in message.output {
            self.link.deliver_output(chunk);
        }
        if let Some(goodbye) = message.goodbye {
            term.registry.drain(self.session, &self.link);
            tracing::info!(worker = self.worker, empty = goodbye.empty, "worker leaving");
            if goodbye.empty {
                self.close(term, &goodbye.kept).await;
            }
        }
        if let Some(mut machine) = message.machine {
            machine.active_originals = truncate_for_message(&machine.active_originals).to_string();
            let version = machine.local_version;
            if self
                .link
                .machine
                .lock()
                .replace(machine)
                .is_none_or(|old| old.local_version != version)
            {
                term.local_tasks.notify_one();
            }
        }
    }

    fn parse_attempt(&self, attempt: Option<&Attempt>) -> Option<(RunId, AttemptToken)> {
        let read = attempt_from_wire(attempt);
        read.inspect_err(
            |e| tracing::warn!(worker = self.worker, error = %e, "invalid attempt id from worker"),
        )
        .ok()
    }

    fn queue_report(
        &self,
        term: &LeaderTerm,
        kind: ReportKind,
        run: RunId,
        token: AttemptToken,
        command: Command,
    ) {
        let session = self.session;
        let link = self.link.clone();
        term.reports.push(Report {
            kind,
            session,
            link,
            run,
            token,
            item: worker_proposal_item(&self.caller, command),
        });
    }

    fn handle_completed(
        &self,
        term: &LeaderTerm,
        completed: Completed,
        position: Option<JournalPosition>,
    ) {
        let Some((run, token)) = self.parse_attempt(completed.attempt.as_ref()) else {
            return;
        };
        let mut reported = completed.result.unwrap_or_default();
        let large = take_large_result(term, run, token, &mut reported);
        match result_from_wire(reported) {
            Ok(mut result) => {
                result.result = large.unwrap_or(result.result);
                let command = Command::Complete {
                    run,
                    token,
                    session: self.session,
                    position,
                    result: Box::new(result),
                };
                self.queue_report(term, ReportKind::Ended, run, token, command);
            }
            Err(e) => {
                tracing::warn!(
                    worker = self.worker,
                    %run,
                    attempt = %token,
                    error = %e,
                    "invalid result from worker"
                )
            }
        }
    }

    fn handle_nack(&self, term: &LeaderTerm, nack: Nack, position: Option<JournalPosition>) {
        let Some((run, token)) = self.parse_attempt(nack.attempt.as_ref()) else {
            return;
        };
        let reason = truncate_reason(&nack.reason).to_owned();
        let session = self.session;
        let command = if position.is_some() {
            Command::NotStarted { run, token, session, position, reason }
        } else {
            Command::Nack { run, token, session, reason }
        };
        self.queue_report(term, ReportKind::Refused, run, token, command);
    }

    fn handle_progress(&self, term: &LeaderTerm, progress: Progress) {
        let Some((run, token)) = self.parse_attempt(progress.attempt.as_ref()) else {
            return;
        };
        let progress = v1::Progress {
            percent: progress.percent.map(|percent| percent.min(100)),
            message: truncate_reason(&progress.message).to_owned(),
            reported_at_unix_ms: term.clock.now().as_millis(),
        };
        term.registry.record_progress(self.session, run, token, progress);
    }

    /// Closes the session of a worker that has left. Runs that were assigned to it while it was
    /// leaving are reassigned without waiting for the lease to expire. The attempts in `kept` wait
    /// for the worker to return.
    async fn close(&self, shared: &SharedNodeState, kept: &[Attempt]) {
        let session = self.session;
        let opened_at_position = self.opened_at_position;
        let kept = kept.iter().take(SESSION_ATTEMPT_TOKENS_MAX);
        let mut kept: BTreeSet<RunId> =
            kept.filter_map(|kept| Some(self.parse_attempt(Some(kept))?.0)).collect();
        kept.extend(offline_runs(&shared.replica.view(), session));
        let close = worker_proposal_item(
            &self.caller,
            Command::SessionClose { session, opened_at_position, kept },
        );
        loop {
            match propose_item(shared, close.clone()).await {
                Ok(Reply::Count { more: true, .. }) => {}
                Ok(_) => return self.link.send_and_close(refusal_message("closed", 1)),
                // No retry is needed. Either the worker has reopened the session, or the session
                // will end when its lease expires.
                Err(e) => return tracing::info!(%session, error = %e, "session not closed"),
            }
        }
    }
}
