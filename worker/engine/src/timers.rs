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
/// Shortest and longest pause before dialling again.
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// Maximum delay before reconnecting while the session's lease is still valid. It is short, because
/// a new leader is elected within seconds, and running attempts may be stopped if the worker
/// reconnects too late.
const BACKOFF_DURING_LEASE_MAX: Duration = Duration::from_millis(400);
/// How long the worker waits for a reply before it resends a request or report. Resending is needed
/// because the leader may have been unable to propose the corresponding command.
const RESEND_INTERVAL: Duration = Duration::from_secs(5);
/// How long a worker that shuts down waits for the leader to record its last results.
const FINAL_RESULTS_COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct Timers {
    heartbeat_every: Duration,
    heartbeat_at: Duration,
    repeat_at: Duration,
    backoff: Duration,
    leaving: Option<DrainState>,
}

#[derive(Debug)]
struct DrainState {
    /// The time at which the attempts that still run are asked to stop.
    stop_at: Duration,
    stopped: bool,
    /// The time at which the worker stops waiting for the leader to record its results. It is set
    /// once no attempt is running.
    gone_by: Option<Duration>,
}

impl Timers {
    pub(crate) fn new(now: Duration) -> Self {
        Self {
            heartbeat_every: Duration::from_secs(2),
            heartbeat_at: now,
            repeat_at: now,
            backoff: BACKOFF_RANGE.0,
            leaving: None,
        }
    }

    pub(crate) fn on_welcome(&mut self, heartbeat_every: Duration, now: Duration) {
        self.heartbeat_every = heartbeat_every;
        self.heartbeat_at = now;
        self.repeat_at = now + RESEND_INTERVAL;
        self.backoff = BACKOFF_RANGE.0;
    }

    /// Returns the next delay before reconnecting. The delay doubles with each call, up to
    /// `longest`.
    fn next_backoff(&mut self, longest: Duration) -> Duration {
        let pause = self.backoff.min(longest);
        self.backoff = (pause * 2).min(longest);
        pause
    }

    /// Returns the pause before following a redirect. It is not zero, because two nodes may
    /// redirect to each other in a loop.
    pub(crate) fn redirect_backoff(&mut self) -> Duration {
        self.next_backoff(BACKOFF_RANGE.1).min(BACKOFF_RANGE.0)
    }
}

impl Engine {
    /// Returns the time of the engine's next deadline. The host must pass an
    /// [`Event::Tick`](crate::Event::Tick) at that time, unless another event comes first.
    pub fn wake_at(&self) -> Duration {
        let leaving = self.timers.leaving.as_ref();
        let stream = match &self.stream {
            LeaderStreamState::Idle(at) => [Some(*at).filter(|_| self.renewing.is_none()), None],
            LeaderStreamState::Dialing { .. } => [None, None],
            LeaderStreamState::Opening { sent, .. } => [Some(*sent + WELCOME_TIMEOUT), None],
            LeaderStreamState::Open { .. } => {
                let repeat_at = Some(self.timers.repeat_at).filter(|_| !self.held.is_empty());
                [Some(self.timers.heartbeat_at), repeat_at]
            }
        };
        let others = [
            self.held.next_stop_time().map(|silence| self.last_contact() + silence),
            self.contact.time_to_next_phase(self.now).map(|left| self.now + left),
            leaving.filter(|leaving| !leaving.stopped).map(|leaving| leaving.stop_at),
            leaving.and_then(|leaving| leaving.gone_by),
        ];
        let all = stream.into_iter().chain(others).flatten();
        all.min().unwrap_or(Duration::MAX)
    }

    /// Checks all deadlines, and performs the actions that are due.
    pub(crate) fn run_timers(&mut self) {
        let now = self.now;
        self.update_contact_phase();
        self.held.stop_attempts_with_expiring_leases(now.saturating_sub(self.last_contact()));
        match &self.stream {
            LeaderStreamState::Idle(at) if *at <= now && self.renewing.is_none() => self.dial(),
            LeaderStreamState::Opening { sent, .. } if *sent + WELCOME_TIMEOUT <= now => {
                self.disconnect("Hello was not answered in time", None);
            }
            LeaderStreamState::Open { .. } => {
                if self.timers.heartbeat_at <= now {
                    self.heartbeat = true;
                    self.timers.heartbeat_at = now + self.timers.heartbeat_every;
                }
                if self.timers.repeat_at <= now {
                    self.timers.repeat_at = now + RESEND_INTERVAL;
                    self.held.requeue_unanswered(now.saturating_sub(RESEND_INTERVAL));
                }
            }
            _ => {}
        }
        self.advance_drain();
        if self.has_good_contact() {
            self.held.assign_free_slots();
        }
        if self.renewing == Some(JournalRenewalStage::Ending) && self.held.running_count() == 0 {
            self.renewing = Some(JournalRenewalStage::Ordered);
            self.push_command(EngineCommand::Renew);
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
        let silent = self.stream.address().map(str::to_owned);
        // The stream can stay open even if the leader is cut off or frozen. So if the worker knows
        // other nodes, it disconnects early and tries those nodes, before it has to stop its
        // running attempts.
        let is_useless = phase >= LeaderContactPhase::Late
            || self.nodes.all.iter().any(|node| Some(node) != silent.as_ref());
        if phase > before && is_useless && self.is_stream_open() {
            self.nodes.silent = silent;
            self.nodes.hint = None;
            self.disconnect("no heartbeat was acknowledged", Some(Duration::ZERO));
        }
        if phase == LeaderContactPhase::GivenUp {
            self.contact.abandon_session();
            self.session = None;
            self.held.on_session_lost();
        }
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

    /// Closes the stream, and reconnects after `pause`. If `pause` is `None`, the delay grows with
    /// each failure.
    pub(crate) fn disconnect(&mut self, reason: &str, pause: Option<Duration>) {
        let Some(address) = self.stream.address() else { return };
        let worker = &self.identity.name;
        let was_open = self.is_stream_open();
        if was_open {
            tracing::info!(worker, address, reason, "disconnected from the leader");
        } else {
            tracing::debug!(worker, address, reason, "no session");
        }
        let longest = if self.phase < LeaderContactPhase::GivenUp {
            BACKOFF_DURING_LEASE_MAX
        } else {
            BACKOFF_RANGE.1
        };
        let pause = pause.unwrap_or_else(|| {
            self.timers.next_backoff(longest).mul_f64(self.identity.pause_factor)
        });
        self.stream = LeaderStreamState::Idle(self.now + pause);
        // Drop the pending messages, because all unanswered reports and requests are sent again
        // after the next `Welcome`.
        self.held.untold.clear();
        self.heartbeat = false;
        self.goodbye = false;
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
        self.timers.backoff = BACKOFF_RANGE.0;
        match self.stream.address() {
            Some(address) if self.nodes.all.iter().any(|node| node == address) => {}
            Some(_) => self.disconnect("another leader is known", Some(Duration::ZERO)),
            None => self.stream = LeaderStreamState::Idle(self.now),
        }
    }

    /// Begins the shutdown, and gives running attempts `timeout` to finish. A repeated call can
    /// only move that deadline earlier.
    pub(crate) fn on_shutdown_requested(&mut self, timeout: Duration) {
        let stop_at = self.now.saturating_add(timeout);
        if let Some(leaving) = &mut self.timers.leaving {
            leaving.stop_at = leaving.stop_at.min(stop_at);
            return;
        }
        let running = self.held.running_count();
        tracing::info!(worker = self.identity.name, running, "worker leaves");
        self.timers.leaving = Some(DrainState { stop_at, stopped: false, gone_by: None });
        self.held.drain();
        self.goodbye = self.is_stream_open();
    }

    fn advance_drain(&mut self) {
        let Some(leaving) = &mut self.timers.leaving else {
            return;
        };
        if !leaving.stopped && leaving.stop_at <= self.now {
            leaving.stopped = true;
            self.held.stop_all();
        }
        if self.held.running_count() == 0 {
            leaving.gone_by.get_or_insert(self.now + FINAL_RESULTS_COMMIT_TIMEOUT);
        }
    }

    /// Whether the shutdown is complete. All attempts must have ended. The leader must also have
    /// recorded their results, unless the wait for the leader has timed out.
    pub fn is_shutdown_complete(&self) -> bool {
        let Some(leaving) = &self.timers.leaving else {
            return false;
        };
        let is_late = leaving.gone_by.is_some_and(|by| by <= self.now);
        self.held.running_count() == 0 && (self.held.is_all_recorded() || is_late)
    }
}
