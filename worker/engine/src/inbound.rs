//! Handles the messages from the leader, and sends the Hello that opens a stream.
//!
//! Messages can be repeated or invalid. Invalid attempts are logged and ignored, and timings are
//! clamped to a safe range.

use std::time::Duration;

use sched_core::{AttemptToken, RunId, SessionId};
use sched_proto::convert::worker::{
    PROTOCOL_VERSION, attempt_from_wire, journal_id_to_wire, journal_position_to_wire,
};
use sched_proto::worker as pb;

use crate::record::Record;
use crate::timers::Redial;
use crate::{Engine, EngineCommand, JournalRenewalStage, LeaderContactPhase, LeaderStreamState};

/// Shortest and longest session lease that the worker accepts. A lease outside this range indicates
/// an error, and is clamped to the range.
const LEASE_MIN: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_secs(600);

/// Shortest interval between heartbeats. The longest is a fifth of the lease.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Maximum delay before reconnecting after the leader has rejected the worker. It is also the
/// default if the leader specifies no delay.
const REFUSAL_BACKOFF_MAX: Duration = Duration::from_secs(60);

impl Engine {
    /// Sends `Hello` on a new connection. If the leader replies, the session's lease counts from
    /// this moment.
    pub(crate) fn send_hello(&mut self) {
        let LeaderStreamState::Dialing { address } = &self.stream else {
            return;
        };
        let address = address.clone();
        let sent = self.now;
        self.stream = LeaderStreamState::Opening { address, sent };

        let (journal_high, journal_low) = journal_id_to_wire(self.journal.id);
        let hello = pb::Hello {
            protocol_version: PROTOCOL_VERSION,
            worker: self.identity.name.clone(),
            journal_high,
            journal_low,
            journal_position: self.journal.position.map(journal_position_to_wire),
            node: self.identity.node.map(|node| node.0),
            slots: self.identity.slots,
            prefetch: self.identity.prefetch,
            labels: self.identity.labels.clone().into_iter().collect(),
            held: self.held.attempts_for_hello(),
            draining: self.held.is_draining() || self.held.has_journal_failed(),
            queues: self.identity.queues.iter().cloned().collect(),
            openings: self.journal.openings.clone(),
            cluster: String::new(),
            unrecorded_failures: Vec::new(),
            dedicated: self.identity.dedicated,
            temporary: self.identity.temporary,
            boot_id: self.identity.boot_id.clone(),
            history_mark: self.history_mark.clone().into(),
            newest_token_index: self.held.newest_token_index(),
        };
        self.push_command(EngineCommand::Hello(Box::new(hello)));
    }

    /// Handles a batch of messages from the leader, one field after the other.
    pub(crate) fn on_message(&mut self, message: pb::ToWorker) {
        let has_local_tasks = message.local_tasks.is_some();
        if let Some(tasks) = message.local_tasks {
            self.held.offline.tasks = tasks.into();
        }

        // These messages open or close the stream.
        if let Some(welcome) = &message.welcome {
            self.on_welcome(welcome);
        }
        if let Some(redirect) = message.redirect {
            self.on_redirect(redirect.leader);
            return;
        }
        if let Some(refused) = message.refused {
            self.on_refused(&refused);
            return;
        }
        if !self.is_stream_open() {
            // A worker without access loses its local tasks, and the stream then ends with the
            // cause.
            if !has_local_tasks {
                self.disconnect("the leader's first message is no welcome", Redial::AfterBackoff);
            }
            return;
        }

        // The journal needs a mark of each leader, and one that covers the newest attempts.
        self.is_history_mark_due |=
            message.welcome.is_some() || !message.runs.is_empty() || !message.granted.is_empty();
        if !message.history_mark.is_empty() {
            self.keep_history_mark(message.history_mark.into());
        }

        if let Some(ack) = message.heartbeat_ack {
            self.contact.on_heartbeat_ack(ack.seq);
        }

        for (id, token) in self.valid_attempts(&message.recorded) {
            self.held.on_result_committed(id, token);
        }

        for run in message.runs {
            match attempt_from_wire(run.attempt.as_ref()) {
                Ok((id, token)) => self.held.on_run(id, token, Box::new(run)),
                Err(error) => {
                    let worker = &self.identity.name;
                    tracing::warn!(worker, %error, "invalid run from the leader");
                }
            }
        }

        let has_good_contact = self.has_good_contact();
        for (id, token) in self.valid_attempts(&message.granted) {
            self.held.offline.on_granted(id);
            self.held.on_granted(token, has_good_contact);
        }

        for (id, token) in self.valid_attempts(&message.kills) {
            self.held.on_kill(id, token);
        }
    }

    /// Remembers the leader's newest mark, and writes it to the journal if that is due.
    fn keep_history_mark(&mut self, mark: Vec<u8>) {
        if self.is_history_mark_due && !self.held.is_journal_unusable() {
            self.is_history_mark_due = false;
            self.push_command(EngineCommand::Write(Record::HistoryMark { mark: mark.clone() }));
        }
        self.history_mark = mark;
    }

    /// Decodes the attempts that a message from the leader lists, and skips the invalid ones.
    fn valid_attempts(&self, attempts: &[pb::Attempt]) -> Vec<(RunId, AttemptToken)> {
        let mut valid = Vec::new();
        for attempt in attempts {
            match attempt_from_wire(Some(attempt)) {
                Ok((id, token)) => {
                    if self.held.token_matches_run(id, token) {
                        valid.push((id, token));
                    }
                }
                Err(error) => {
                    let worker = &self.identity.name;
                    tracing::warn!(worker, %error, "invalid attempt from the leader");
                }
            }
        }
        valid
    }

    /// Opens the session that the leader has granted, and queues all unanswered messages again.
    fn on_welcome(&mut self, welcome: &pb::Welcome) {
        let LeaderStreamState::Opening { address, sent } = &self.stream else {
            tracing::warn!(worker = self.identity.name, "unexpected Welcome ignored");
            return;
        };
        let address = address.clone();
        let sent = *sent;

        let lease = Duration::from_millis(welcome.lease_ms.into()).clamp(LEASE_MIN, LEASE_MAX);
        let requested_interval = Duration::from_millis(welcome.heartbeat_ms.into());
        let heartbeat_interval = requested_interval.clamp(HEARTBEAT_INTERVAL_MIN, lease / 5);
        self.contact.on_welcome(sent, lease);
        self.timers.on_welcome(heartbeat_interval, self.now);

        let pb::Token { index, position } = welcome.session.unwrap_or_default();
        let session = SessionId(AttemptToken { index, position });
        let term = welcome.term;
        let running = self.held.running_count();
        tracing::info!(
            worker = self.identity.name,
            leader = address,
            term,
            %session,
            running,
            "session open"
        );

        self.session = Some(session);
        if !welcome.cluster.is_empty() {
            self.cluster = Some(welcome.cluster.clone());
        }
        self.nodes.hint = Some(address.clone());
        self.stream = LeaderStreamState::Open { address };

        self.push_command(EngineCommand::Opened);
        self.held.requeue_all_unanswered();
        self.is_goodbye_due = self.held.is_draining();
    }

    /// Leaves a node that is not the leader. If it names another node, that node is dialled next.
    fn on_redirect(&mut self, leader: String) {
        let reason = "the node does not lead";
        let is_elsewhere = !leader.is_empty() && self.stream.address() != Some(leader.as_str());

        if is_elsewhere {
            let pause = self.timers.redirect_backoff();
            self.disconnect(reason, Redial::After(pause));
            self.nodes.hint = Some(leader);
        } else {
            self.disconnect(reason, Redial::AfterBackoff);
            self.nodes.hint = None;
        }
    }

    /// Handles the leader's refusal of this worker. If the leader has rejected the journal, the
    /// worker gives up all attempts and starts over. Otherwise it tries again after a pause.
    fn on_refused(&mut self, refused: &pb::Refused) {
        let worker = &self.identity.name;
        let reason = &refused.reason;

        if refused.new_journal {
            tracing::error!(
                worker,
                reason,
                "journal refused: runs are killed, and this worker joins as a new one"
            );

            self.held.abandon_all_attempts();
            self.contact.abandon_session();
            self.phase = LeaderContactPhase::GivenUp;
            self.session = None;
            self.renewing.get_or_insert(JournalRenewalStage::Ending);
            self.disconnect(reason, Redial::Now);
            return;
        }

        tracing::warn!(worker, reason, "refused by the leader");
        let pause = match refused.retry_after_ms {
            0 => REFUSAL_BACKOFF_MAX,
            ms => Duration::from_millis(ms.into()).min(REFUSAL_BACKOFF_MAX),
        };
        self.disconnect(reason, Redial::After(pause));
    }
}
