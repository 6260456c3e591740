//! The leader's side of worker streams. A worker opens a session by sending `Hello`. After that,
//! the worker sends reports and the leader sends runs.
//!
//! The leader proposes each of the worker's requests as a command, with the rights of the worker's
//! access token. `apply` decides which names, queues and labels the token allows. If the token is
//! revoked, `apply` rejects its commands and the stream is closed.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prost::Message as _;
use sched_core::access::{Access, AllowList, Principal};
use sched_core::api_method::ApiMethod;
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::hash::stable_hash;
use sched_core::ids::{AttemptToken, RunId, SessionId};
use sched_core::limits::{
    CALL_VALUE_BYTES_MAX, LABELS_MAX, MACHINE_LIST_BYTES_MAX, RESULT_BYTES_MAX,
    SESSION_ATTEMPT_TOKENS_MAX, WORKER_LABELS_BYTES_MAX,
};
use sched_core::run::queue::storable_result;
use sched_core::run::truncate_reason;
use sched_core::tables::View;
use sched_core::task::validate;
use sched_core::text::truncate_for_message;
use sched_core::workers::fleet::find_present_worker;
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
use tonic::Streaming;

use super::history_marks;
use super::link::{Link, LinkReceiver, MachineIdentity};
use super::registry::{
    HEARTBEAT_INTERVAL, LEASE_DURATION, RETRY_AT_ONCE_MS, SessionParams, redirect_message,
    refusal_message,
};
use super::reports::{Report, ReportKind, restored_journal_refusal};
use super::starts::send_postponed_starts;
use crate::auth::{self, Caller};
use crate::leader::cluster::disk_guard;
use crate::leader::effects::send_assigned_runs;
use crate::leader::machines::publish::Publication;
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

/// Delay before a worker retries after a rejection that is unlikely to go away by itself, in
/// milliseconds.
const SLOW_RETRY_AFTER_MS: u32 = 10 * RETRY_AFTER_MS;

/// Retry delay that tells a worker that the same request would fail again.
const RETRY_IS_FUTILE: u32 = 0;

/// Handles a worker's incoming messages in the background. Returns the stream of messages to send
/// to that worker.
pub(crate) fn serve_stream(
    leadership: Arc<Leadership>,
    caller: Caller,
    inbound: Streaming<FromWorker>,
) -> LinkReceiver {
    let (link, rx) = Link::new();
    link.marked_node.get_or_init(|| Arc::downgrade(&leadership.auth.shared));

    // The spawned tokio task ends when the worker's stream ends, the link is closed, or the worker
    // is silent for too long. The returned stream then ends too.
    tokio::spawn(async move { serve_worker_connection(&leadership, caller, inbound, link).await });
    rx
}

/// Opens a session for the stream's first message, and then handles the worker's messages until the
/// connection ends.
async fn serve_worker_connection(
    leadership: &Leadership,
    caller: Caller,
    mut inbound: Streaming<FromWorker>,
    link: Arc<Link>,
) {
    let shared = &*leadership.auth.shared;
    let Ok(Ok(Some(first_message))) = timeout(HELLO_TIMEOUT, inbound.message()).await else {
        return;
    };
    if let Some(hello) = &first_message.hello {
        leadership.unrecorded_failures.note(shared, caller.principal, hello);
    }

    let Some(term) = leadership.term() else {
        let leader = shared.remote_leader_address().unwrap_or_default();
        link.send_and_close(redirect_message(leader));
        return;
    };
    let Some(hello) = first_message.hello else {
        link.send_and_close(refusal_message("the first message must be a Hello", RETRY_IS_FUTILE));
        return;
    };

    let connection = match open_session(&term, &caller, hello, &link).await {
        Ok(connection) => connection,
        Err(failure) => {
            if matches!(failure.kind(), FailureKind::Denied | FailureKind::Unauthenticated) {
                leadership.auth.usage().record_refusal(
                    Some(caller.principal),
                    caller.address,
                    ApiMethod::Connect,
                );
            }
            link.send_and_close(last_message(shared, failure));
            return;
        }
    };

    tokio::select! {
        biased;
        () = send_starts_when_there_is_room(&term, &connection) => {}
        () = receive_messages(&term, &connection, &mut inbound) => {}
    }

    let session = connection.session;
    term.registry.detach_link(session, &link);
    tracing::info!(%session, worker = connection.worker, term = term.number, "worker disconnected");
}

/// Sends the starts that a stream's link has postponed. This never returns.
async fn send_starts_when_there_is_room(term: &LeaderTerm, connection: &WorkerConnection) {
    let link = &connection.link;
    loop {
        link.wait_for_postponed_start().await;
        link.wait_for_room(Link::has_room).await;

        send_postponed_starts(term, connection.session, link).or_stop();
        tokio::task::yield_now().await;
    }
}

/// Handles a worker's messages until the link is closed, the worker loses its access, or the stream
/// ends or falls silent.
async fn receive_messages(
    term: &LeaderTerm,
    connection: &WorkerConnection,
    inbound: &mut Streaming<FromWorker>,
) {
    let principal = connection.caller.principal;
    let mut revoked = pin!(auth::wait_for_revocation(term, principal, ApiMethod::Connect));
    loop {
        let received = tokio::select! {
            () = connection.link.wait_closed() => return,
            refusal = &mut revoked => {
                tracing::warn!(
                    session = %connection.session,
                    worker = connection.worker,
                    reason = refusal.message(),
                    "worker lost its access"
                );
                connection.link.send_and_close(revocation_message(refusal.message()));
                return;
            }
            received = timeout(SILENCE_MAX, inbound.message()) => received,
        };

        match received {
            Ok(Ok(Some(message))) => connection.handle_message(term, message).await,
            Ok(Ok(None)) => return,
            Ok(Err(error)) => {
                tracing::debug!(worker = connection.worker, %error, "worker connection broken");
                return;
            }
            Err(_) => {
                tracing::info!(worker = connection.worker, "worker connection timed out");
                return;
            }
        }
    }
}

/// Builds the last message for a worker that has lost its access. The message also clears the
/// worker's local tasks.
fn revocation_message(reason: &str) -> ToWorker {
    // Allow a retry, because after a key rotation a node's built-in worker can reconnect with the
    // new cluster key.
    let refusal = refusal_message(reason, RETRY_AFTER_MS);
    ToWorker { local_tasks: Some(pb::LocalTasks::default()), ..refusal }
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
        FailureKind::Invalid => refusal_message(failure.message, RETRY_IS_FUTILE),
        kind if convert::is_retryable(kind) => refusal_message(failure.message, RETRY_AFTER_MS),
        _ => refusal_message(failure.message, SLOW_RETRY_AFTER_MS),
    }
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
    check_cluster(term, &hello)?;
    validate::validate_name("worker", &hello.worker).map_err(invalid_hello)?;
    history_marks::check_hello(term, &hello).await?;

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
    let boot = (!hello.boot_id.is_empty()).then(|| stable_hash(hello.boot_id.as_bytes()));
    let command = session_open_from_wire(hello).map_err(invalid_hello)?;
    let Command::SessionOpen { worker, journal, slots, labels, queues, .. } = &command else {
        return Err(invalid_hello("the Hello is invalid"));
    };
    validate_labels_and_queues(labels, queues)?;
    if let Some(boot) = boot {
        let machine = MachineIdentity { journal: *journal, boot, address: caller.address };
        check_machine_is_no_twin(term, caller, worker, link.machine.get_or_init(|| machine))?;
    }
    check_name_is_free(term, caller, worker, *journal, labels, queues)?;
    check_name_is_no_other_machine(term, caller, worker, *journal)?;

    // Copy what the registry needs, because the proposal consumes the command.
    let journal = *journal;
    let slots = *slots;
    let labels = labels.clone();
    let queues = queues.clone();
    let OpenedSession { id, opened_at_position, worker, namespaces, dispositions } =
        propose_session_open(term, caller, command).await?;

    link.token_memory.get_or_init(|| term.worker_memory.of(caller.principal));

    // Queue the welcome before registering the connection, so that no other message comes first.
    link.send(welcome_message(term, id, &dispositions));
    let params = SessionParams {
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
    let is_leading = term.registry.attach_link(id, params, link, || term.replica.view()).or_stop();
    if !is_leading {
        return Err(convert::not_leader(term.remote_leader_address().as_deref()));
    }

    // Send the runs that were assigned before the connection was registered. Later assignments are
    // sent as they are committed, so a run may be sent twice.
    let view = term.replica.view();
    let held: HashSet<(RunId, AttemptToken)> =
        dispositions.iter().map(|(run, token, _)| (*run, *token)).collect();
    let is_held = |run, token| held.contains(&(run, token));
    send_assigned_runs(&view, id, link.clone(), is_held).or_stop();

    tracing::info!(
        session = %id,
        worker,
        slots,
        held = held.len(),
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

fn invalid_hello(error: impl ToString) -> Failure {
    convert::failure(FailureKind::Invalid, error.to_string())
}

/// Returns an error if the worker belongs to another cluster. Such a worker's journal may already
/// contain attempt tokens that this cluster also issues. The worker would never start the new
/// attempts with those tokens, because it starts only one attempt per token.
fn check_cluster(shared: &SharedNodeState, hello: &pb::Hello) -> Result<(), Failure> {
    let this_cluster = shared.cluster_id();
    if hello.cluster.is_empty() || hello.cluster == this_cluster {
        return Ok(());
    }

    let worker = truncate_for_message(&hello.worker);
    let other_cluster = truncate_for_message(&hello.cluster);
    shared.counters.workers_refused.add(1);
    tracing::warn!(worker, cluster = other_cluster, "worker of another cluster refused");

    let reason = format!(
        "this is cluster {this_cluster}, and worker {worker:?} belongs to cluster {other_cluster}: \
         let it join its own cluster, or start it with an empty folder"
    );
    Err(convert::failure(FailureKind::WrongState, reason))
}

/// Checks the syntax and the limits of a worker's labels and queues.
fn validate_labels_and_queues(
    labels: &BTreeMap<String, String>,
    queues: &BTreeSet<String>,
) -> Result<(), Failure> {
    if labels.len() > LABELS_MAX {
        let message = format!("labels: {} given, at most {LABELS_MAX}", labels.len());
        return Err(invalid_hello(message));
    }
    for (label, value) in labels {
        validate::validate_name("labels", label).map_err(invalid_hello)?;
        validate::validate_text("labels", value).map_err(invalid_hello)?;
    }

    let label_bytes: usize = labels.iter().map(|(label, value)| label.len() + value.len()).sum();
    if label_bytes > WORKER_LABELS_BYTES_MAX {
        let message =
            format!("labels: have {label_bytes} bytes, at most {WORKER_LABELS_BYTES_MAX}");
        return Err(invalid_hello(message));
    }

    for queue in queues {
        validate::validate_name("queues", queue).map_err(invalid_hello)?;
    }
    Ok(())
}

/// Returns an error if a copy of this machine's disk is connected under its name, or the machine of
/// which it is a copy. Nothing tells the two apart, so the one that is connected wins.
fn check_machine_is_no_twin(
    term: &LeaderTerm,
    caller: &Caller,
    worker: &str,
    machine: &MachineIdentity,
) -> Result<(), Failure> {
    let links = term.registry.links_by_name();
    let connected = links.get(worker).and_then(|link| link.machine.get());
    let Some(connected) = connected.filter(|connected| connected.boot != machine.boot) else {
        return Ok(());
    };

    // With another journal, the rules for names decide. A stranger must not raise the alarm.
    let has_same_journal = connected.journal == machine.journal;
    let holder = find_present_worker(&term.replica.view(), worker).or_stop();
    if has_same_journal || holder.is_some_and(|holder| holder.principal == caller.principal) {
        term.machines.note_twins(worker, connected.address, machine.address);
    }
    if !has_same_journal {
        return Ok(());
    }

    term.counters.workers_refused.add(1);
    let reason = format!("a machine with the same disk is connected as {worker:?}");
    Err(convert::failure(FailureKind::NameTaken, reason))
}

/// Returns an error if a token asks for the name of a machine with watched tasks, and has neither
/// that machine's token nor its journal. It would get the tasks, and could report their runs.
fn check_name_is_no_other_machine(
    term: &LeaderTerm,
    caller: &Caller,
    worker: &str,
    journal: u128,
) -> Result<(), Failure> {
    // The holders of the cluster key can do everything.
    if !matches!(caller.principal, Principal::Token(_)) {
        return Ok(());
    }

    let view = term.replica.view();
    let is_other =
        |holder: Session| holder.principal != caller.principal && holder.journal != journal;
    if !state::holder_of_name(&view, worker).or_stop().is_some_and(is_other)
        || !state::has_watched_tasks(&view, worker).or_stop()
    {
        return Ok(());
    }

    term.counters.workers_refused.add(1);
    let reason = format!(
        "the name {worker:?} belongs to a machine with another token; choose another name, or ask \
         an operator to free it once that machine is GONE: `schedcli workers forget {worker}`"
    );
    Err(convert::failure(FailureKind::Denied, reason))
}

/// Returns an error if another connected worker holds the name, and [may keep
/// it](could_holder_open).
fn check_name_is_free(
    term: &LeaderTerm,
    caller: &Caller,
    worker: &str,
    journal: u128,
    labels: &BTreeMap<String, String>,
    queues: &BTreeSet<String>,
) -> Result<(), Failure> {
    let namesakes = term.registry.namesakes(worker, journal, &caller.access.rights.namespaces);
    let may_keep_name =
        |holder| could_holder_open(&term.replica.view(), holder, worker, labels, queues).or_stop();
    if !namesakes.into_iter().any(may_keep_name) {
        return Ok(());
    }

    term.counters.workers_refused.add(1);
    tracing::warn!(worker, "worker refused: its name is in use");

    let reason =
        format!("another worker named {worker:?} is connected; give this one a name of its own");
    Err(convert::failure(FailureKind::NameTaken, reason))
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

/// A session as `apply` has opened it.
struct OpenedSession {
    id: SessionId,
    opened_at_position: AttemptToken,
    worker: String,
    namespaces: AllowList,
    /// What the worker must do with each attempt that it holds.
    dispositions: Vec<(RunId, AttemptToken, HeldAttemptAction)>,
}

/// Proposes a `SessionOpen` command with the caller's rights.
async fn propose_session_open(
    term: &LeaderTerm,
    caller: &Caller,
    command: Command,
) -> Result<OpenedSession, Failure> {
    let item = worker_proposal_item(caller, command);
    let reply = propose_item(term, item).await.map_err(|error| status::to_failure(&error))?;
    let Reply::Session { id, opened_at_position, dispositions } = reply else {
        let message = "unexpected reply to the opening of a session";
        return Err(convert::failure(FailureKind::Internal, message));
    };

    // Read the session back from the tables, because `apply` decides the worker's final name and
    // namespaces.
    let session = state::session(&term.replica.view(), id).or_stop();
    let Some(Session { worker, namespaces, .. }) = session else {
        let message = "the session has ended; open it again";
        return Err(convert::failure(FailureKind::OutcomeUnknown, message));
    };

    Ok(OpenedSession { id, opened_at_position, worker, namespaces, dispositions })
}

/// Builds the first message of a session. It lists which of the worker's attempts are already
/// recorded and which must be killed. Attempts that are not listed keep running.
fn welcome_message(
    term: &LeaderTerm,
    id: SessionId,
    dispositions: &[(RunId, AttemptToken, HeldAttemptAction)],
) -> ToWorker {
    let attempts_with = |actions: &[HeldAttemptAction]| {
        dispositions
            .iter()
            .filter(|(_, _, action)| actions.contains(action))
            .map(|(run, token, _)| attempt_to_wire(*run, *token))
            .collect()
    };

    ToWorker {
        welcome: Some(Welcome {
            session: Some(session_to_wire(id)),
            term: term.number,
            lease_ms: u32::try_from(LEASE_DURATION.as_millis()).unwrap_or(u32::MAX),
            heartbeat_ms: u32::try_from(HEARTBEAT_INTERVAL.as_millis()).unwrap_or(u32::MAX),
            cluster: term.cluster_id(),
        }),
        recorded: attempts_with(&[HeldAttemptAction::Recorded]),
        kills: attempts_with(&[HeldAttemptAction::Kill, HeldAttemptAction::Stale]),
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
    let bytes_max = if may_be_large { CALL_VALUE_BYTES_MAX } else { RESULT_BYTES_MAX };

    let result = std::mem::take(&mut reported.result);
    Some(storable_result(result.into(), bytes_max))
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
            Err(error) => {
                tracing::warn!(worker = self.worker, %error, "invalid message from worker");
                return;
            }
        };

        // The heartbeat comes first, so that the log entry with the reports confirms it.
        if let Some(heartbeat) = message.heartbeat {
            term.registry.record_heartbeat(self.session, &self.link, heartbeat.seq);
            self.note_journal_state(term, heartbeat.is_journal_stalled);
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

        if let Some(machine) = message.machine {
            self.handle_machine_status(term, machine);
        }
    }

    /// Stops or resumes the assignment of runs if the worker's journal has stalled or recovered.
    fn note_journal_state(&self, term: &LeaderTerm, is_stalled: bool) {
        let was_stalled = self.link.is_journal_stalled.swap(is_stalled, Ordering::Relaxed);
        if is_stalled != was_stalled {
            term.registry.set_stalled(self.session, &self.link, is_stalled);
            tracing::warn!(worker = self.worker, is_stalled, "progress of a journal has changed");
        }
    }

    /// Converts an attempt id from the worker. Logs a warning and returns `None` if it is invalid.
    fn parse_attempt(&self, attempt: Option<&Attempt>) -> Option<(RunId, AttemptToken)> {
        match attempt_from_wire(attempt) {
            Ok(parsed) => Some(parsed),
            Err(error) => {
                tracing::warn!(worker = self.worker, %error, "invalid attempt id from worker");
                None
            }
        }
    }

    /// Queues a report for the dispatcher, which proposes `command` with the worker's rights.
    fn queue_report(
        &self,
        term: &LeaderTerm,
        kind: ReportKind,
        run: RunId,
        token: AttemptToken,
        mut command: Command,
    ) {
        disk_guard::guard_report(term, &mut command);
        term.reports.push(Report {
            kind,
            session: self.session,
            link: self.link.clone(),
            run,
            token,
            item: worker_proposal_item(&self.caller, command),
        });
    }

    /// Queues the report of an attempt that has ended. An invalid report is logged and dropped.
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
        let large_result = take_large_result(term, run, token, &mut reported);
        let mut result = match result_from_wire(reported) {
            Ok(result) => result,
            Err(error) => {
                tracing::warn!(
                    worker = self.worker,
                    %run,
                    attempt = %token,
                    %error,
                    "invalid result from worker"
                );
                return;
            }
        };
        if let Some(large_result) = large_result {
            result.result = large_result;
        }

        let command = Command::Complete {
            run,
            token,
            session: self.session,
            position,
            result: Box::new(result),
        };
        self.queue_report(term, ReportKind::Ended, run, token, command);
    }

    /// Queues the report of an attempt that the worker will not start.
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

    /// Queues the jobs of the worker's machine for publication. Wakes the duty that sends local
    /// tasks if this is the first status, or if it names another version of them.
    fn handle_machine_status(&self, term: &LeaderTerm, machine: pb::MachineStatus) {
        let version = machine.local_version;
        if self.link.local_version.lock().replace(version) != Some(version) {
            term.local_tasks.notify_one();
        }

        if let Some(jobs) = machine.jobs
            && jobs.encoded_len() <= MACHINE_LIST_BYTES_MAX
        {
            let publication = Publication {
                worker: self.worker.clone(),
                namespaces: self.caller.access.rights.namespaces.names().cloned(),
                link: self.link.clone(),
                jobs,
            };
            let _ = term.publications.try_send(publication);
        }
    }

    /// Closes the session of a worker that has left. Runs that were assigned to it while it was
    /// leaving are reassigned without waiting for the lease to expire. The attempts in `kept` wait
    /// for the worker to return.
    async fn close(&self, shared: &SharedNodeState, kept: &[Attempt]) {
        let session = self.session;
        let mut kept: BTreeSet<RunId> = kept
            .iter()
            .take(SESSION_ATTEMPT_TOKENS_MAX)
            .filter_map(|attempt| self.parse_attempt(Some(attempt)))
            .map(|(run, _)| run)
            .collect();
        kept.extend(offline_runs(&shared.replica.view(), session));

        let opened_at_position = self.opened_at_position;
        let command = Command::SessionClose { session, opened_at_position, kept };
        let item = worker_proposal_item(&self.caller, command);
        loop {
            match propose_item(shared, item.clone()).await {
                Ok(Reply::Count { more: true, .. }) => {}
                Ok(_) => {
                    self.link.send_and_close(refusal_message("closed", RETRY_AT_ONCE_MS));
                    return;
                }
                // No retry is needed. Either the worker has reopened the session, or the session
                // will end when its lease expires.
                Err(error) => {
                    tracing::info!(%session, %error, "session not closed");
                    return;
                }
            }
        }
    }
}
