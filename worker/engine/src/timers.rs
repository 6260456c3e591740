//! The engine's timers. They detect lost contact with the leader, and drive reconnects, heartbeats,
//! resends and shutdown.
//!
//! The engine has no clock. It checks all deadlines after each event, and tells the host when to
//! wake it next.

use std::time::Duration;

use crate::contact::LeaderContactPhase;
use crate::{Engine, EngineCommand, JournalRenewalStage, LeaderStreamState};

/// Timeout for the leader's reply to `Hello`. It must be long enough for the leader to commit the
/// session, even on a busy cluster.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(6);

/// Shortest pause before dialling again.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// Longest pause before dialling again.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// Maximum delay before reconnecting while the session's lease is still valid. It is short, because
/// a new leader is elected within seconds, and running attempts may be stopped if the worker
/// reconnects too late.
const BACKOFF_DURING_LEASE_MAX: Duration = Duration::from_millis(400);

/// How long the worker waits for a reply before it resends a request or report. Resending is needed
/// because the leader may have been unable to propose the corresponding command.
const RESEND_INTERVAL: Duration = Duration::from_secs(5);

/// How long a worker that shuts down waits for the leader to record its last results.
const FINAL_RESULTS_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

/// When the worker dials again after it has closed its stream.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Redial {
    Now,
    After(Duration),
    /// After a pause that grows with each failure.
    AfterBackoff,
}

#[derive(Debug)]
pub(crate) struct Timers {
    heartbeat_interval: Duration,
    heartbeat_at: Duration,
    resend_at: Duration,
    backoff: Duration,
    drain: Option<DrainState>,
}

#[derive(Debug)]
struct DrainState {
    /// The time at which the attempts that still run are asked to stop.
    stop_at: Duration,
    has_stopped_attempts: bool,
    /// The time at which the worker stops waiting for the leader to record its results. It is set
    /// once no attempt is running.
    give_up_at: Option<Duration>,
}

impl Timers {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            heartbeat_interval: Duration::from_secs(2),
            heartbeat_at: now,
            resend_at: now,
            backoff: BACKOFF_MIN,
            drain: None,
        }
    }

    pub(crate) fn on_welcome(&mut self, heartbeat_interval: Duration, now: Duration) {
        self.heartbeat_interval = heartbeat_interval;
        self.heartbeat_at = now;
        self.resend_at = now + RESEND_INTERVAL;
        self.backoff = BACKOFF_MIN;
    }

    /// Returns the next delay before reconnecting. The delay doubles with each call, up to
    /// `backoff_max`.
    fn next_backoff(&mut self, backoff_max: Duration) -> Duration {
        let pause = self.backoff.min(backoff_max);
        self.backoff = (pause * 2).min(backoff_max);
        pause
    }

    /// Returns the pause before following a redirect. It is not zero, because two nodes may
    /// redirect to each other in a loop.
    pub(crate) fn redirect_backoff(&mut self) -> Duration {
        self.next_backoff(BACKOFF_MAX).min(BACKOFF_MIN)
    }
}

impl Engine {
    /// Returns the time of the engine's next deadline. The host must pass an
    /// [`Event::Tick`](crate::Event::Tick) at that time, unless another event comes first.
    pub fn wake_at(&self) -> Duration {
        let lease_stop = self.held.next_stop_silence().map(|silence| self.last_contact() + silence);
        let next_phase = self.contact.time_to_next_phase(self.now).map(|wait| self.now + wait);

        let drain = self.timers.drain.as_ref();
        let drain_stop =
            drain.filter(|drain| !drain.has_stopped_attempts).map(|drain| drain.stop_at);
        let drain_end = drain.and_then(|drain| drain.give_up_at);

        let stall =
            if self.held.is_journal_unusable() { None } else { self.journal_watch.stalls_at() };

        let deadlines =
            [self.stream_deadline(), lease_stop, next_phase, drain_stop, drain_end, stall];
        deadlines.into_iter().flatten().min().unwrap_or(Duration::MAX)
    }

    /// Returns the time at which [`run_stream_timers`](Self::run_stream_timers) next has work.
    fn stream_deadline(&self) -> Option<Duration> {
        match &self.stream {
            LeaderStreamState::Idle(at) if self.renewing.is_none() => Some(*at),
            LeaderStreamState::Idle(_) | LeaderStreamState::Dialing { .. } => None,
            LeaderStreamState::Opening { sent, .. } => Some(*sent + WELCOME_TIMEOUT),
            LeaderStreamState::Open { .. } => {
                if self.held.is_empty() {
                    Some(self.timers.heartbeat_at)
                } else {
                    Some(self.timers.heartbeat_at.min(self.timers.resend_at))
                }
            }
        }
    }

    /// Checks all deadlines, and performs the actions that are due.
    pub(crate) fn run_timers(&mut self) {
        self.update_contact_phase();
        self.update_journal_stall();
        let silence = self.now.saturating_sub(self.last_contact());
        self.held.stop_attempts_with_expiring_leases(silence);

        self.run_stream_timers();
        self.advance_drain();

        if self.has_good_contact() {
            self.held.assign_free_slots();
        }

        // A rejected journal is replaced once its last attempt has ended.
        if self.renewing == Some(JournalRenewalStage::Ending) && self.held.running_count() == 0 {
            self.renewing = Some(JournalRenewalStage::Ordered);
            self.push_command(EngineCommand::Renew);
        }
    }

    /// Does what is due in the stream's state: dials, times out `Hello`, or queues a heartbeat and
    /// the unanswered messages.
    fn run_stream_timers(&mut self) {
        let now = self.now;
        match &self.stream {
            LeaderStreamState::Idle(at) if *at <= now && self.renewing.is_none() => self.dial(),
            LeaderStreamState::Opening { sent, .. } if *sent + WELCOME_TIMEOUT <= now => {
                self.disconnect("Hello was not answered in time", Redial::AfterBackoff);
            }
            LeaderStreamState::Open { .. } => {
                if self.timers.heartbeat_at <= now {
                    self.is_heartbeat_due = true;
                    self.timers.heartbeat_at = now + self.timers.heartbeat_interval;
                }

                if self.timers.resend_at <= now {
                    self.timers.resend_at = now + RESEND_INTERVAL;
                    self.held.requeue_unanswered(now.saturating_sub(RESEND_INTERVAL));
                }
            }
            _ => {}
        }
    }

    /// Recomputes the `LeaderContactPhase`, which depends on how long the leader has been silent.
    /// If the leader has been silent for too long, reconnects or gives up the session.
    fn update_contact_phase(&mut self) {
        let phase = self.contact.phase(self.now);
        let before = std::mem::replace(&mut self.phase, phase);
        if phase == before {
            return;
        }

        tracing::info!(
            worker = self.identity.name,
            ?before,
            now = ?phase,
            "contact with the leader"
        );

        // The stream can stay open even if the leader is cut off or frozen. So if the worker knows
        // other nodes, it disconnects early and tries those nodes, before it has to stop its
        // running attempts.
        let address = self.stream.address().map(str::to_owned);
        let is_other_node = |node: &String| Some(node) != address.as_ref();
        let should_reconnect =
            phase >= LeaderContactPhase::Late || self.nodes.all.iter().any(is_other_node);
        let has_worsened = phase > before;
        if has_worsened && should_reconnect && self.is_stream_open() {
            self.nodes.silent = address;
            self.nodes.hint = None;
            self.disconnect("no heartbeat was acknowledged", Redial::Now);
        }

        if phase == LeaderContactPhase::GivenUp {
            self.contact.abandon_session();
            self.session = None;
            self.held.on_session_lost();
        }
    }

    /// Gives back the attempts that have not started once the journal stalls, and tells the leader
    /// at once when it stalls or recovers.
    fn update_journal_stall(&mut self) {
        if self.held.has_journal_failed() {
            return;
        }

        // Heartbeats wake the engine often enough for this, so it needs no deadline of its own.
        if self.journal.position.is_some() && self.journal_watch.needs_probe(self.now) {
            self.held.probe_journal();
        }

        let is_stalled = self.journal_watch.stalls_at().is_some_and(|at| at <= self.now);
        if is_stalled == self.held.is_journal_unusable() {
            return;
        }

        let worker = &self.identity.name;
        if is_stalled {
            tracing::error!(
                worker,
                "writes to the journal do not return: the worker takes no runs"
            );
        } else {
            tracing::info!(worker, "the journal makes progress again");
        }
        self.held.set_journal_stalled(is_stalled);
        self.is_heartbeat_due = self.is_stream_open();
    }

    fn dial(&mut self) {
        self.stream = match self.nodes.pick() {
            Some(address) => {
                self.push_command(EngineCommand::Dial(address.clone()));
                LeaderStreamState::Dialing { address }
            }
            // No node is known, so wait for `Event::Nodes`.
            None => LeaderStreamState::Idle(Duration::MAX),
        };
    }

    /// Closes the stream, and schedules the next dial. Does nothing if there is no stream.
    pub(crate) fn disconnect(&mut self, reason: &str, redial: Redial) {
        let Some(address) = self.stream.address() else { return };

        let worker = &self.identity.name;
        if self.is_stream_open() {
            tracing::info!(worker, address, reason, "disconnected from the leader");
        } else {
            tracing::debug!(worker, address, reason, "no session");
        }

        let backoff_max = if self.phase < LeaderContactPhase::GivenUp {
            BACKOFF_DURING_LEASE_MAX
        } else {
            BACKOFF_MAX
        };
        let pause = match redial {
            Redial::Now => Duration::ZERO,
            Redial::After(pause) => pause,
            Redial::AfterBackoff => {
                let backoff = self.timers.next_backoff(backoff_max);
                backoff.mul_f64(self.identity.pause_factor)
            }
        };
        self.stream = LeaderStreamState::Idle(self.now + pause);

        // Drop the pending messages, because all unanswered reports and requests are sent again
        // after the next `Welcome`.
        self.held.pending_messages.clear();
        self.is_heartbeat_due = false;
        self.is_goodbye_due = false;
        self.push_command(EngineCommand::HangUp);
    }

    /// Handles a new list of node addresses, for example after a leader change.
    pub(crate) fn on_node_addresses_changed(&mut self, nodes: Vec<String>) {
        if nodes.is_empty() {
            // Keep the old addresses, because the old leader may still be reachable.
            return;
        }

        self.nodes.all = nodes;
        self.nodes.hint = None;
        // Reset the backoff, because earlier failures do not apply to a new leader. Quick retries
        // matter, because a new leader rejects workers until it is ready.
        self.timers.backoff = BACKOFF_MIN;

        match self.stream.address() {
            Some(address) if self.nodes.all.iter().any(|node| node == address) => {}
            Some(_) => self.disconnect("another leader is known", Redial::Now),
            None => self.stream = LeaderStreamState::Idle(self.now),
        }
    }

    /// Begins the shutdown, and gives running attempts `timeout` to finish. A repeated call can
    /// only move that deadline earlier.
    pub(crate) fn on_shutdown_requested(&mut self, timeout: Duration) {
        let stop_at = self.now.saturating_add(timeout);
        if let Some(drain) = &mut self.timers.drain {
            drain.stop_at = drain.stop_at.min(stop_at);
            return;
        }

        let running = self.held.running_count();
        tracing::info!(worker = self.identity.name, running, "worker leaves");

        self.timers.drain =
            Some(DrainState { stop_at, has_stopped_attempts: false, give_up_at: None });
        self.held.drain();
        self.is_goodbye_due = self.is_stream_open();
    }

    /// During a shutdown, stops the running attempts once their time is up. When none is left,
    /// starts the timeout for the leader to record their results.
    fn advance_drain(&mut self) {
        let Some(drain) = &mut self.timers.drain else {
            return;
        };

        if !drain.has_stopped_attempts && drain.stop_at <= self.now {
            drain.has_stopped_attempts = true;
            self.held.stop_all_for_shutdown();
        }
        if self.held.running_count() == 0 {
            drain.give_up_at.get_or_insert(self.now + FINAL_RESULTS_COMMIT_TIMEOUT);
        }
    }

    /// Whether the shutdown is complete. All attempts must have ended. The leader must also have
    /// recorded their results, unless the wait for the leader has timed out.
    pub fn is_shutdown_complete(&self) -> bool {
        let Some(drain) = &self.timers.drain else {
            return false;
        };
        let has_timed_out = drain.give_up_at.is_some_and(|at| at <= self.now);
        self.held.running_count() == 0 && (self.held.is_all_recorded() || has_timed_out)
    }
}
