//! The state behind elections: how long the leader has been silent, and how long this node waits
//! for it.
//!
//! The log and the network code report votes and messages to this module. [`crate::election`] acts
//! on the resulting state, and explains the rules. This module only counts time and sends nothing,
//! so its tests need no cluster.
//!
//! Three durations matter:
//!
//! - The *silence* is the time since a follower heard from its leader, or a leader from a quorum.
//! - The *lease* is the silence up to which the leader counts as alive. It has nothing to do with
//!   the leases of workers.
//! - The *election timeout* is a random time within the range `spread`. A follower waits for it
//!   after the lease has ended, so that the followers do not all ask for votes at once.
//!
//! ```text
//! last message from the leader
//! |------- lease -------|---- election timeout ----|
//!  denies votes          may vote for another node  asks for votes itself
//! ```
//!
//! The lease and the election timeout are both multiplied by a *factor*. It doubles when they prove
//! too short, and halves after a time without trouble.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::options::Options;
use crate::types::Vote;

/// Maximum factor by which the election timeouts can grow. Even at this factor, a dead leader is
/// replaced after 3 to 4 s, before the leases of workers expire.
pub(crate) const TIMEOUT_FACTOR_MAX: u32 = 4;

/// If the election timeouts have been increased, they are halved once this much time has passed
/// without delays or failed elections.
const TIMEOUT_DECAY_INTERVAL: Duration = Duration::from_secs(15);

/// A leader gives up its role if it has not heard from a quorum for this many lease periods.
pub(crate) const LEASES_WITHOUT_QUORUM_MAX: u32 = 3;

/// Number of different values that the random part of the election timeout can take.
const RANDOM_STEPS: u32 = 1024;

/// Tracks how long the leader has been silent, and how long this node waits before it starts an
/// election.
pub(crate) struct ElectionTimers {
    pub(crate) heartbeat: Duration,
    /// Range for the random part of the election timeout. Its upper bound is also the length of the
    /// leader's lease.
    pub(crate) spread: Range<Duration>,
    /// Notified when this node should ask for votes without waiting for its timeout.
    pub(crate) skip_timeout: Notify,
    state: Mutex<State>,
}

struct State {
    /// The newest vote that this node has passed to the log for writing. Other nodes cannot have
    /// seen a newer vote from this node.
    vote: Option<Vote>,

    /// Time of the last update to `silence` and `waited`.
    counted_at: Instant,
    /// On a follower, the time since it last heard from its leader. On a leader, the time since a
    /// quorum last replied. `None` if there is no leader.
    silence: Option<Duration>,
    /// Time since this node last voted or asked for votes.
    waited: Duration,
    /// Earliest time at which a new election may start. Until then, nodes may still be saving their
    /// votes for the current election to disk. `None` while this node is saving a vote.
    writes_until: Option<Instant>,

    /// Whether this node makes way for another leader, because it stands still.
    has_resigned: bool,

    /// Multiplier for the election timeouts.
    factor: u32,
    /// The last time that `factor` was changed or turned out to be still needed.
    adapted_at: Instant,
    /// The latest term in which this node's election timeout expired, and the time of the first
    /// expiry in that term.
    expired: Option<(u64, Instant)>,
}

impl State {
    fn term(&self) -> u64 {
        self.vote.map_or(0, |vote| vote.leader_id().term)
    }

    fn is_awaiting_election_writes(&self) -> bool {
        self.writes_until.is_none_or(|until| self.counted_at < until)
    }

    fn increase_timeouts(&mut self, reason: &str) {
        self.adapted_at = self.counted_at;
        if self.factor < TIMEOUT_FACTOR_MAX {
            self.factor *= 2;
            tracing::info!(factor = self.factor, reason, "election timeouts grow");
        }
    }
}

impl ElectionTimers {
    pub(crate) fn new(heartbeat_ms: u64, spread_ms: Range<u64>) -> Arc<Self> {
        let now = Instant::now();
        let ms = Duration::from_millis;
        Arc::new(Self {
            heartbeat: ms(heartbeat_ms),
            spread: ms(spread_ms.start)..ms(spread_ms.end),
            skip_timeout: Notify::new(),
            state: Mutex::new(State {
                vote: None,
                counted_at: now,
                silence: None,
                waited: Duration::ZERO,
                writes_until: Some(now),
                has_resigned: false,
                factor: 1,
                adapted_at: now,
                expired: None,
            }),
        })
    }

    pub(crate) fn from_options(options: &Options) -> Arc<Self> {
        let spread = options.election_timeout_ms_min..options.election_timeout_ms_max;
        Self::new(options.heartbeat_ms, spread)
    }

    /// Updates the elapsed times and returns the state. A gap between two calls counts as at most
    /// two heartbeat intervals, and at most as the shortest timeout. [`crate::election::run`] calls
    /// this once per heartbeat, so a longer gap means that this node itself stalled.
    fn current_state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let now = Instant::now();

        let gap_max = self.spread.start.min(2 * self.heartbeat);
        let elapsed = now.duration_since(state.counted_at).min(gap_max);
        state.counted_at = now;
        state.silence = state.silence.map(|silence| silence + elapsed);
        state.waited += elapsed;

        if state.factor > 1 && now >= state.adapted_at + TIMEOUT_DECAY_INTERVAL {
            state.factor /= 2;
            state.adapted_at = now;
            tracing::info!(factor = state.factor, "election timeouts shrink");
        }

        state
    }

    /// Returns the term of this node's newest vote.
    pub(crate) fn term(&self) -> u64 {
        self.current_state().term()
    }

    /// Notes that a quorum has replied to this leader.
    pub(crate) fn record_quorum_contact(&self) {
        self.current_state().silence = Some(Duration::ZERO);
    }

    /// Returns the current length of the leader's lease.
    pub(crate) fn lease(&self) -> Duration {
        self.spread.end * self.current_state().factor
    }

    /// Returns the timeout for a heartbeat request. The next heartbeat to the same member is sent
    /// only after that request has ended.
    pub(crate) fn heartbeat_timeout(&self) -> Duration {
        self.spread.start * self.current_state().factor
    }

    /// Returns how long a candidate waits for the reply to a pre-vote.
    pub(crate) fn pre_vote_timeout(&self) -> Duration {
        self.spread.start * TIMEOUT_FACTOR_MAX
    }

    /// Returns an upper bound on how long any node waits to hear from its leader.
    pub(crate) fn leader_timeout_max(&self) -> Duration {
        2 * self.spread.end * TIMEOUT_FACTOR_MAX
    }

    /// Records the vote that was read from the log at startup.
    pub(crate) fn set_initial_vote(&self, vote: Option<Vote>) {
        self.current_state().vote = vote;
    }

    /// Records a new vote, then awaits `write`, which stores the vote. New elections are then
    /// postponed by twice the duration of the write, because the current election needs two more
    /// such writes: first on the winner, then on its followers.
    pub(crate) async fn track_vote_write<T>(
        &self,
        vote: Vote,
        write: impl Future<Output = T>,
    ) -> T {
        let began_at = {
            let mut state = self.current_state();
            state.vote = Some(vote);
            state.writes_until = None;
            // A committed vote names a leader. Any other vote belongs to an undecided election.
            state.silence = if vote.is_committed() { Some(Duration::ZERO) } else { None };
            state.counted_at
        };

        let result = write.await;

        let mut state = self.current_state();
        let write_time = state.counted_at.duration_since(began_at);
        let postponement = (2 * write_time).min(self.leader_timeout_max());
        state.writes_until = Some(state.counted_at + postponement);
        state.waited = Duration::ZERO;
        result
    }

    /// Records that a message arrived from `leader`. Does nothing if this node already has a newer
    /// vote.
    pub(crate) fn record_leader_contact(&self, leader: &Vote) {
        let mut state = self.current_state();
        if state.vote.is_some_and(|own_vote| own_vote > *leader) {
            return;
        }

        // Increase the timeouts only if the leader was silent for less than the maximum timeout. A
        // longer silence was an outage, for which longer timeouts would not have helped.
        let lease = self.spread.end * state.factor;
        let late_range = lease..self.leader_timeout_max();
        let was_late = state.silence.is_some_and(|silence| late_range.contains(&silence));
        if state.vote == Some(*leader) && was_late {
            state.increase_timeouts("the leader was late");
        }

        state.silence = Some(Duration::ZERO);
    }

    /// Returns this node's newest vote, even if it is still being written.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.current_state().vote
    }

    /// Whether this node has accepted `leader`, and has not voted for another node since.
    pub(crate) fn is_following(&self, leader: &Vote) -> bool {
        self.vote() == Some(*leader)
    }

    /// Whether there is a leader whose lease has not expired.
    pub(crate) fn has_leader(&self) -> bool {
        let state = self.current_state();
        state.silence.is_some_and(|silence| silence < self.spread.end * state.factor)
    }

    /// Whether this node is willing to vote in a new election.
    pub(crate) fn may_join_election(&self) -> bool {
        !self.has_leader() && !self.current_state().is_awaiting_election_writes()
    }

    /// Sets whether this node makes way for another leader.
    pub(crate) fn set_resigned(&self, has_resigned: bool) {
        self.current_state().has_resigned = has_resigned;
    }

    pub(crate) fn has_resigned(&self) -> bool {
        self.current_state().has_resigned
    }

    /// Whether this leader has paused its heartbeats, because it has resigned or gets no replies
    /// from a quorum. Followers that still heard it would otherwise never elect another leader.
    /// Unless it has resigned, the leader periodically resumes the heartbeats for one lease period,
    /// in case no other node can win an election.
    pub(crate) fn is_withholding_heartbeats(&self) -> bool {
        let state = self.current_state();
        if state.has_resigned {
            return true;
        }

        let base_lease = self.spread.end;
        let silence_max = base_lease * state.factor * LEASES_WITHOUT_QUORUM_MAX;
        let Some(overdue) = state.silence.and_then(|silence| silence.checked_sub(silence_max))
        else {
            return false;
        };

        // Each cycle is a pause, followed by one lease period of heartbeats.
        let pause = self.leader_timeout_max() + base_lease;
        let cycle = pause + base_lease;
        overdue.as_millis() % cycle.as_millis() < pause.as_millis()
    }

    /// Returns how long this node still waits before it asks for votes. `random` selects a timeout
    /// within the range `spread`.
    pub(crate) fn time_until_election(&self, random: u64) -> Duration {
        let state = self.current_state();
        if state.is_awaiting_election_writes() {
            return self.heartbeat;
        }

        let step = (random % u64::from(RANDOM_STEPS)) as u32;
        let random_part = (self.spread.end - self.spread.start) * step / RANDOM_STEPS;
        let timeout = (self.spread.start + random_part) * state.factor;

        // The timeout must pass both after the leader's lease, and after this node last voted or
        // asked for votes.
        let lease = self.spread.end * state.factor;
        let wait_for_leader = match state.silence {
            Some(silence) => (lease + timeout).saturating_sub(silence),
            None => Duration::ZERO,
        };
        let wait_after_vote = timeout.saturating_sub(state.waited);
        wait_for_leader.max(wait_after_vote)
    }

    /// Records that the election timeout has expired, so this node is asking for votes. Returns the
    /// node's current term.
    pub(crate) fn record_election_timeout(&self) -> u64 {
        let mut state = self.current_state();
        let term = state.term();
        let now = state.counted_at;
        state.waited = Duration::ZERO;

        // Count only the first time that the election timeout expires in each term. Further
        // expiries mean that the pre-vote found no quorum, which is no sign that the timeouts are
        // too short.
        if state.expired.is_some_and(|(expired_term, _)| expired_term == term) {
            return term;
        }

        // A second term that times out soon after the first suggests that timeouts are too short.
        let repeat_window = 4 * self.spread.end * state.factor;
        if state.expired.is_some_and(|(_, expired_at)| now < expired_at + repeat_window) {
            state.increase_timeouts("an election failed, or its leader did not last");
        }
        state.expired = Some((term, now));
        term
    }

    /// Records how late a timer fired on this node. Returns whether the delay reached the minimum
    /// election timeout.
    pub(crate) fn record_timer_delay(&self, delay: Duration) -> bool {
        let is_long = delay >= self.spread.start;
        let mut state = self.current_state();

        // Ignore a delay that is at least twice as long as the leader's lease. Such a delay means
        // that the process was frozen. Even doubled election timeouts would not cover such a delay,
        // so doubling them would only slow the next election.
        let shortest_timeout = self.spread.start * state.factor;
        let freeze_min = 2 * self.spread.end * state.factor;
        if (shortest_timeout..freeze_min).contains(&delay) {
            state.increase_timeouts("this node did not run");
        } else if is_long && delay < shortest_timeout {
            // Only the increased timeouts cover this delay, so they are still needed.
            state.adapted_at = state.counted_at;
        }

        is_long
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;
    use crate::record::new_vote;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    async fn follower_timers() -> Arc<ElectionTimers> {
        let timers = ElectionTimers::new(50, 250..500);
        timers.track_vote_write(new_vote(1, 1, true), async {}).await;
        timers
    }

    /// Lets time pass in which the node runs.
    async fn advance_while_running(timers: &ElectionTimers, time: Duration) {
        for _ in 0..time.as_millis() / 50 {
            advance(ms(50)).await;
            drop(timers.current_state());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn follower_times_out_on_silent_leader_within_a_second() {
        let timers = follower_timers().await;
        advance_while_running(&timers, ms(450)).await;
        assert!(timers.has_leader());
        advance_while_running(&timers, ms(300)).await;
        assert!(timers.may_join_election());
        assert_eq!(
            (timers.time_until_election(0), timers.time_until_election(512)),
            (ms(0), ms(125))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn process_pause_does_not_count_towards_election_timeout() {
        let timers = follower_timers().await;
        advance(Duration::from_secs(25)).await;
        assert!(timers.has_leader());
        assert_eq!(timers.time_until_election(0), ms(650));
    }

    #[tokio::test(start_paused = true)]
    async fn timeouts_grow_with_repeated_elections_and_shrink_afterwards() {
        let timers = follower_timers().await;
        for (term, lease) in [(2, 500), (3, 1000), (4, 2000), (5, 2000)] {
            advance_while_running(&timers, ms(1000)).await;
            // Rounds in the same term count once.
            timers.record_election_timeout();
            timers.record_election_timeout();
            assert_eq!(timers.lease(), ms(lease), "before term {term}");
            timers.track_vote_write(new_vote(term, 2, false), async {}).await;
        }
        for lease in [1000, 500, 500] {
            advance_while_running(&timers, TIMEOUT_DECAY_INTERVAL).await;
            assert_eq!(timers.lease(), ms(lease));
        }
        timers.record_election_timeout();
        assert_eq!(timers.lease(), ms(500), "a single election");
    }

    #[tokio::test(start_paused = true)]
    async fn timeouts_grow_when_the_leader_or_this_node_is_late() {
        let timers = follower_timers().await;
        for (silence, lease) in [(450, 500), (600, 1000), (10_000, 1000)] {
            advance_while_running(&timers, ms(silence)).await;
            timers.record_leader_contact(&new_vote(1, 1, true));
            assert_eq!(timers.lease(), ms(lease), "after {silence} ms");
        }
        assert!(timers.record_timer_delay(ms(2000)));
        assert_eq!(timers.lease(), ms(1000), "after a freeze");
        assert!(!timers.record_timer_delay(ms(100)) && timers.record_timer_delay(ms(500)));
        assert_eq!(timers.lease(), ms(2000));
    }

    #[tokio::test(start_paused = true)]
    async fn old_leader_is_ignored_while_new_vote_is_written() {
        let timers = follower_timers().await;
        let old = new_vote(1, 1, true);
        assert!(timers.is_following(&old));

        let write = async {
            timers.record_leader_contact(&old);
            assert!(
                !timers.is_following(&old) && !timers.has_leader() && !timers.may_join_election()
            );
            sleep(ms(1000)).await;
        };
        timers.track_vote_write(new_vote(2, 2, false), write).await;

        advance_while_running(&timers, ms(1900)).await;
        assert!(
            !timers.may_join_election() && !timers.time_until_election(0).is_zero(),
            "the others write, too"
        );
        advance_while_running(&timers, ms(200)).await;
        assert!(timers.may_join_election() && timers.time_until_election(0).is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn leader_without_quorum_withholds_heartbeats_beyond_follower_timeout() {
        let timers = follower_timers().await;
        for (time, is_muted) in [(1450, false), (50, true), (4450, true), (50, false), (500, true)]
        {
            advance_while_running(&timers, ms(time)).await;
            assert_eq!(timers.is_withholding_heartbeats(), is_muted);
        }
    }
}
