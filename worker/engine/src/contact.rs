//! Tracks the worker's contact with the leader. The longer the leader is silent, the less the
//! worker may do.
//!
//! The worker measures the silence from the *send time* of the last acknowledged heartbeat, on a
//! clock that keeps running while the machine is suspended. The leader's timer for the lease starts
//! after that send time, so the worker always gives up its runs before the leader reassigns them.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of unacknowledged heartbeats that are remembered. A late acknowledgement of an
/// older heartbeat does not extend the lease.
const UNACKED_HEARTBEATS_MAX: usize = 64;

/// Determines what a worker may still do, depending on how long the leader has been silent. The
/// times given for the variants assume a lease of 10 s.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LeaderContactPhase {
    /// Contact is recent, so attempts may start.
    Good,
    /// After 4 s of silence, the worker starts no new attempts.
    NoStarts,
    /// After 6 s of silence, the worker closes its stream to the leader, even if it knows no other
    /// node to connect to.
    Late,
    /// After 8 s of silence, the worker closes any new stream that it has opened since the `Late`
    /// phase began.
    VeryLate,
    /// The leader has been silent for 10 s, or the worker has no session. The worker rejects the
    /// attempts that it has not started yet.
    GivenUp,
}

/// How long the leader must be silent before each contact phase begins, in tenths of the lease.
const PHASE_THRESHOLDS: [(u32, LeaderContactPhase); 4] = [
    (4, LeaderContactPhase::NoStarts),
    (6, LeaderContactPhase::Late),
    (8, LeaderContactPhase::VeryLate),
    (10, LeaderContactPhase::GivenUp),
];

/// Tracks heartbeats and their acknowledgements, to tell how long the leader has been silent.
#[derive(Debug, Default)]
pub struct LeaderContact {
    lease: Duration,
    /// Send time of the last acknowledged heartbeat, or `None` before the first session.
    last_contact: Option<Duration>,
    has_session: bool,
    /// Sequence number and send time of each unacknowledged heartbeat, oldest first.
    outstanding: VecDeque<(u64, Duration)>,
    /// Sequence number of the last heartbeat on this stream. The first one has number 1.
    last_seq: u64,
}

impl LeaderContact {
    /// Records that the leader replied with `Welcome` to the `Hello` that was sent at `sent`.
    /// Forgets the heartbeats of earlier streams, because they will never be acknowledged.
    pub fn on_welcome(&mut self, sent: Duration, lease: Duration) {
        self.lease = lease;
        self.has_session = true;
        self.last_contact = self.last_contact.max(Some(sent));
        self.outstanding.clear();
        self.last_seq = 0;
    }

    /// Records that a heartbeat is sent at `now`, and returns its sequence number.
    pub fn on_heartbeat_sent(&mut self, now: Duration) -> u64 {
        self.last_seq += 1;
        if self.outstanding.len() == UNACKED_HEARTBEATS_MAX {
            self.outstanding.pop_front();
        }
        self.outstanding.push_back((self.last_seq, now));
        self.last_seq
    }

    /// Records that the leader has acknowledged heartbeat `seq`, and thereby all earlier
    /// heartbeats. A sequence number that was never sent is ignored, and does not extend the lease.
    pub fn on_heartbeat_ack(&mut self, seq: u64) {
        if seq > self.last_seq {
            return;
        }

        while let Some((sent_seq, sent)) = self.outstanding.front().copied()
            && sent_seq <= seq
        {
            self.outstanding.pop_front();
            self.last_contact = self.last_contact.max(Some(sent));
        }
    }

    /// Records that this worker has lost its session.
    pub fn abandon_session(&mut self) {
        self.has_session = false;
    }

    /// Returns the send time of the last acknowledged heartbeat, and the length of the session's
    /// lease. Returns `None` before the first session.
    pub fn lease(&self) -> Option<(Duration, Duration)> {
        let last_contact = self.last_contact?;
        Some((last_contact, self.lease))
    }

    /// Returns the contact phase at `now`, which determines what the worker may still do.
    pub fn phase(&self, now: Duration) -> LeaderContactPhase {
        let Some(silence) = self.silence(now) else {
            return LeaderContactPhase::GivenUp;
        };

        let latest_threshold = PHASE_THRESHOLDS
            .iter()
            .rev()
            .find(|(tenths, _)| silence >= self.lease_tenths_as_duration(*tenths));
        latest_threshold.map_or(LeaderContactPhase::Good, |(_, phase)| *phase)
    }

    /// Returns the time until the next phase begins if the leader stays silent. Returns `None` if
    /// the last phase has been reached.
    pub fn time_to_next_phase(&self, now: Duration) -> Option<Duration> {
        let silence = self.silence(now)?;
        let next_threshold = PHASE_THRESHOLDS
            .iter()
            .map(|(tenths, _)| self.lease_tenths_as_duration(*tenths))
            .find(|threshold| *threshold > silence)?;
        Some(next_threshold - silence)
    }

    /// Returns how long the leader has been silent, or `None` if the worker has no session.
    fn silence(&self, now: Duration) -> Option<Duration> {
        if !self.has_session {
            return None;
        }
        let last_contact = self.last_contact?;
        Some(now.saturating_sub(last_contact))
    }

    fn lease_tenths_as_duration(&self, tenths: u32) -> Duration {
        self.lease * tenths / 10
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn contact_phase_depends_on_time_since_last_contact() {
        let mut contact = LeaderContact::default();
        assert_eq!(contact.phase(secs(100)), LeaderContactPhase::GivenUp);
        assert_eq!(contact.time_to_next_phase(secs(100)), None);
        contact.on_welcome(secs(100), secs(10));
        let table = [
            (0, LeaderContactPhase::Good, Some(4)),
            (3, LeaderContactPhase::Good, Some(1)),
            (4, LeaderContactPhase::NoStarts, Some(2)),
            (6, LeaderContactPhase::Late, Some(2)),
            (8, LeaderContactPhase::VeryLate, Some(2)),
            (9, LeaderContactPhase::VeryLate, Some(1)),
            (10, LeaderContactPhase::GivenUp, None),
            (1000, LeaderContactPhase::GivenUp, None),
        ];

        for (age, phase, change) in table {
            assert_eq!(
                (contact.phase(secs(100 + age)), contact.time_to_next_phase(secs(100 + age))),
                (phase, change.map(secs))
            );
        }
    }

    #[test]
    fn ack_renews_lease_from_heartbeat_send_time() {
        let mut contact = LeaderContact::default();
        contact.on_welcome(secs(100), secs(10));
        let first = contact.on_heartbeat_sent(secs(102));
        let second = contact.on_heartbeat_sent(secs(104));
        contact.on_heartbeat_ack(first);
        assert_eq!(contact.phase(secs(106)), LeaderContactPhase::NoStarts, "102 + 4");
        contact.on_heartbeat_ack(second);
        assert_eq!(contact.phase(secs(107)), LeaderContactPhase::Good);
        contact.on_heartbeat_ack(first);
        assert_eq!(
            contact.phase(secs(108)),
            LeaderContactPhase::NoStarts,
            "a repeat takes nothing back and adds nothing"
        );
    }

    #[test]
    fn ack_of_unsent_or_stale_heartbeat_does_not_renew_lease() {
        let mut contact = LeaderContact::default();
        contact.on_welcome(secs(100), secs(10));
        contact.on_heartbeat_sent(secs(109));
        contact.on_heartbeat_ack(99);
        assert_eq!(contact.phase(secs(109)), LeaderContactPhase::VeryLate);
        contact.on_welcome(secs(103), secs(10));
        contact.on_heartbeat_ack(1);
        assert_eq!(contact.phase(secs(109)), LeaderContactPhase::Late);
        contact.on_welcome(secs(101), secs(10));
        assert_eq!(
            contact.phase(secs(109)),
            LeaderContactPhase::Late,
            "an older Hello takes nothing back"
        );
    }

    #[test]
    fn unacknowledged_heartbeats_are_bounded() {
        let mut contact = LeaderContact::default();
        contact.on_welcome(secs(0), secs(10));
        for i in 0..1000 {
            contact.on_heartbeat_sent(secs(i));
        }
        assert_eq!(contact.outstanding.len(), UNACKED_HEARTBEATS_MAX);
        contact.on_heartbeat_ack(1000);
        assert_eq!(contact.phase(secs(1000)), LeaderContactPhase::Good);
    }
}
