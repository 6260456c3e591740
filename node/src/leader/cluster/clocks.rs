//! Keeps a leader with a wrong clock from starting tasks at the wrong time.
//!
//! *Leader time* is the time by which this node, as the leader, decides what is due. A voter's
//! *skew* is how far its clock is from leader time. The *state's time* is the time in the
//! replicated state, which is the newest time that a majority has confirmed.
//!
//! The leader regularly measures the skews, and comes to a *verdict* ([`ClockCheckResult`]):
//!
//! ```text
//! Verdict     Finding                            Due tasks   The leader
//! Unknown     too few voters have replied        as before   asks again
//! Fine        a majority confirms leader time    start       slowly follows the median clock
//! StateAhead  as Fine, but the state's time is   wait        sets the state's time back, if all
//!             too far ahead                                  voters confirm leader time
//! Apart       a majority agrees on another time  wait        tries to hand over leadership
//! Unsettled   no majority agrees on any time     wait        hands over if another clock is
//!                                                            closer to the state's time
//! ```
//!
//! `Unsettled` happens, for example, if one of three nodes is down and one is wrong. The condition
//! for handing over keeps leadership from passing back and forth. A leader whose time is already
//! confirmed goes on as before, because its time follows the monotonic clock, which nobody can set.
//!
//! A term begins with due tasks waiting. So until its *first verdict* other than `Unknown`, the
//! leader hurries: it waits only for a majority of the voters, and asks again soon.
//!
//! Clocks may be set while nodes run: a machine without a battery boots with an arbitrary time, and
//! NTP corrects it later. A single voter has no clock to compare with and follows its own.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use sched_core::command::Command;
use sched_core::{NodeId, Timestamp};
use sched_proto::metadata;
use sched_proto::v1::scheduler_client::SchedulerClient;
use sched_proto::v1::{StatusReply, StatusRequest};
use sched_raft::Member;
use tokio::time::{sleep, timeout};

use crate::auth::internal_request;
use crate::health::SKEW_MS_MAX;
use crate::leader::{LeaderTerm, propose_one};
use crate::shared::SharedNodeState;

/// Interval between comparisons.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);

/// How often the leader checks its own clock if it is the only voter in the cluster.
const SINGLE_VOTER_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Delay between the first and the second clock comparison of a term. The first comparison needs
/// replies from only a majority of the voters. If it got them, the second comparison includes all
/// voters. Otherwise the leader tries again to reach a majority.
const FIRST_COMPARE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Delay before the leader retries a voter that did not reply to the first clock comparison of the
/// term. It is short, because no due task starts until that comparison is complete.
const VOTER_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Timeout for a term's first clock comparison. The set of voters may change during the comparison,
/// so without a timeout the leader could keep waiting for nodes that are no longer voters.
const FIRST_COMPARE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for one voter's reply. A slower reply would give too imprecise a clock measurement.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Clock differences up to this value are attributed to network latency and are not corrected.
const IGNORED_SKEW_MS_MAX: i64 = 5;

/// How far one voter's clock differs from the leader's time. This node is the leader.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ClockSkew {
    /// Node id.
    pub(crate) node: u64,
    /// Client address.
    pub(crate) address: String,
    /// Positive if the voter's clock is ahead of leader time, negative if behind.
    pub(crate) ahead_ms: i64,
}

impl ClockSkew {
    fn exceeds_limit(&self) -> bool {
        self.ahead_ms.saturating_abs() > SKEW_MS_MAX
    }
}

/// Compares clocks until the term ends. No due task is started until the first comparison is
/// complete, which happens as soon as a majority has replied.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut awaits_first_verdict = true;
    let mut jump_detector = ClockJumpDetector::new(&term);
    loop {
        let voters = term.replica.members().iter().filter(|member| member.voter).count();
        if voters == 1 {
            jump_detector.follow_wall_clock(&term);
        } else {
            term.clock.detach_from_wall_clock();
        }

        let verdict = compare_clocks(&term, voters, awaits_first_verdict).await;
        act_on_verdict(&term, &verdict, voters, awaits_first_verdict).await;

        // The pause has one of three lengths:
        // - Until the first verdict, ask again soon, because due tasks wait. Do so once more after
        //   it, because it may rest on only a majority, and another voter's clock may be wrong.
        // - A single voter asks nobody, so it can check often whether its clock was set.
        // - Otherwise the normal interval applies.
        let pause = if awaits_first_verdict {
            FIRST_COMPARE_RETRY_DELAY
        } else if voters == 1 && !verdict.doubts_leader_time() {
            SINGLE_VOTER_CHECK_INTERVAL
        } else {
            COMPARE_INTERVAL
        };
        if verdict != ClockCheckResult::Unknown {
            awaits_first_verdict = false;
        }
        sleep(pause).await;
    }
}

/// Measures and evaluates the voters' clocks. While the term awaits its first verdict, this waits
/// only for a majority, but asks all voters if these replies show a wrong time.
async fn compare_clocks(
    term: &LeaderTerm,
    voters: usize,
    awaits_first_verdict: bool,
) -> ClockCheckResult {
    if awaits_first_verdict {
        // Together with this node, half of the voters (rounded down) are a majority.
        let skews = collect_first_replies(term, voters / 2).await;
        let verdict = evaluate_voter_skews(term, voters, &skews);
        if matches!(verdict, ClockCheckResult::Fine { .. } | ClockCheckResult::Unknown) {
            return verdict;
        }
    }

    let skews = measure_skews(term, voters).await;
    let verdict = evaluate_voter_skews(term, voters, &skews);
    record_skews(term, skews);
    verdict
}

/// Confirms leader time, or stops starting due tasks and tries to remove the cause.
async fn act_on_verdict(
    term: &LeaderTerm,
    verdict: &ClockCheckResult,
    voters: usize,
    awaits_first_verdict: bool,
) {
    term.state_ahead.store(false, Ordering::Relaxed);

    match *verdict {
        ClockCheckResult::Unknown => {}
        ClockCheckResult::Fine { ahead_ms } => {
            confirm_leader_time(term, ahead_ms, awaits_first_verdict)
        }
        ClockCheckResult::Apart { ms } => {
            term.clock.set_confirmed(false);
            suspend_starting_due_tasks(term, "this leader's clock differs from the majority's", ms);
            term.hand_over().await;
        }
        // Only a majority for another time outweighs the majority that has confirmed leader time.
        // `record_skews` has reported the clocks that differ.
        ClockCheckResult::Unsettled { .. } if term.clock.is_confirmed() => {}
        ClockCheckResult::Unsettled { ms, make_way } => {
            let reason = "no majority of the voters' clocks agrees on any time";
            suspend_starting_due_tasks(term, reason, ms);
            if make_way {
                term.hand_over().await;
            }
        }
        ClockCheckResult::StateAhead { ms } => {
            // Do not hand over leadership, because that would not help. The time in the replicated
            // state would also be ahead of the new leader's clock.
            term.clock.set_confirmed(true);
            term.state_ahead.store(true, Ordering::Relaxed);
            let reason = "the state's time is ahead of the majority's clocks";
            suspend_starting_due_tasks(term, reason, ms);

            // Set back the time in the replicated state only if all voters have replied and their
            // clocks agree. Otherwise wait until the clocks catch up or an operator resets the
            // time.
            if !awaits_first_verdict && all_clocks_agree(term, voters) {
                rewind_clock(term, ms).await;
            }
        }
    }
}

/// Detects jumps of the system clock when this node is the only voter.
struct ClockJumpDetector {
    /// The time since boot, as of the last check.
    since_boot: Duration,
    /// The wall-clock time, as of the last check.
    wall_time: Timestamp,
}

impl ClockJumpDetector {
    fn new(shared: &SharedNodeState) -> Self {
        Self { since_boot: shared.clock.since_boot(), wall_time: shared.clock.now() }
    }

    /// Makes leader time follow the wall clock. If the wall clock has jumped, no due task is
    /// started until the new time is confirmed.
    fn follow_wall_clock(&mut self, term: &LeaderTerm) {
        term.clock.follow_wall_clock();
        let previous = std::mem::replace(self, Self::new(term));

        // Without a jump, the wall clock advances as much as the time since boot.
        let elapsed = self.since_boot - previous.since_boot;
        let elapsed_ms = i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX);
        let ahead_ms = self.wall_time.millis_since(previous.wall_time).saturating_sub(elapsed_ms);
        if ahead_ms.saturating_abs() > SKEW_MS_MAX {
            tracing::warn!(ahead_ms, term = term.number, "system clock was changed, following it");
            term.clock_apart.store(true, Ordering::Relaxed);
        }
    }
}

/// Whether all voters have replied and their clocks confirm leader time.
fn all_clocks_agree(term: &LeaderTerm, voters: usize) -> bool {
    let skews = term.clocks.lock();
    skews.len() == voters && !skews.iter().any(ClockSkew::exceeds_limit)
}

/// Rewinds the time in the replicated state to match the leader's clock. Occurrences in between
/// become due again, but `Fire` gives none of them a second run.
async fn rewind_clock(term: &LeaderTerm, ms: i64) {
    let to = term.clock.now();
    tracing::warn!(
        ms,
        %to,
        term = term.number,
        "all voters' clocks were set back, setting back the state's time"
    );

    if let Err(error) = propose_one(term, Command::ResetClock { to }).await {
        tracing::warn!(%error, term = term.number, "state's time not set back");
    }
}

/// Evaluates the measured skews together with the time in the replicated state.
fn evaluate_voter_skews(
    shared: &SharedNodeState,
    voters: usize,
    skews: &[ClockSkew],
) -> ClockCheckResult {
    // This node votes with leader time, so its wall clock must not count as a second vote.
    let others_ahead_ms = skews
        .iter()
        .filter(|skew| skew.node != shared.replica.node().0)
        .map(|skew| skew.ahead_ms)
        .collect();
    let state_ahead_ms = shared.metadata().now.millis_since(shared.clock.now());

    evaluate_clocks(voters, others_ahead_ms, state_ahead_ms)
}

/// Asks the other voters for their clocks until `enough` have replied. Each voter is retried
/// independently, so a slow voter does not delay the other voters. Retries are needed during a
/// rolling restart, when a voter may not be listening yet and the old leader may stop in the middle
/// of its reply.
async fn collect_first_replies(shared: &SharedNodeState, enough: usize) -> Vec<ClockSkew> {
    let requests: FuturesUnordered<_> = other_voters(shared)
        .into_iter()
        .map(|member| measure_skew_with_retry(shared, member.node))
        .collect();

    // On a timeout, return the replies received so far. Although there are fewer than `enough`,
    // they may still form a majority, because the set of voters may have changed in the meantime.
    requests.take(enough).take_until(sleep(FIRST_COMPARE_TIMEOUT)).collect().await
}

/// Asks a voter for its current time, and retries until the voter replies. Each try looks up the
/// voter's address again, because the address may have changed.
async fn measure_skew_with_retry(shared: &SharedNodeState, node: NodeId) -> ClockSkew {
    loop {
        let member = other_voters(shared).into_iter().find(|member| member.node == node);
        if let Some(member) = member
            && let Some(skew) = measure_skew(shared, member).await
        {
            return skew;
        }
        sleep(VOTER_RETRY_DELAY).await;
    }
}

fn other_voters(shared: &SharedNodeState) -> Vec<Member> {
    let this_node = shared.replica.node();
    let mut members = shared.replica.members();
    members.retain(|member| member.voter && member.node != this_node);
    members
}

/// Stores the measured clock differences. Logs one message when a voter's clock exceeds the allowed
/// difference, and another when it is within the limit again.
fn record_skews(term: &LeaderTerm, new_skews: Vec<ClockSkew>) {
    let mut skews = term.clocks.lock();

    for skew in &new_skews {
        let ClockSkew { node, address, ahead_ms } = skew;
        let was_wrong = skews.iter().any(|old| old.node == *node && old.exceeds_limit());
        match (was_wrong, skew.exceeds_limit()) {
            (false, true) => tracing::error!(
                node,
                address,
                ahead_ms,
                term = term.number,
                "a voter's clock differs from leader time, check its NTP"
            ),
            (true, false) => {
                tracing::info!(node, address, term = term.number, "a voter's clock is right again")
            }
            _ => {}
        }
    }

    *skews = new_skews;
}

/// Marks leader time as confirmed, moves it towards the voters' median, which is `ahead_ms` ahead,
/// and lets due tasks start.
fn confirm_leader_time(term: &LeaderTerm, ahead_ms: i64, awaits_first_verdict: bool) {
    term.clock.set_confirmed(true);

    // Do not adjust leader time on the term's first verdict. The next comparison follows almost
    // immediately, and can make the adjustment.
    if !awaits_first_verdict && ahead_ms.abs() > IGNORED_SKEW_MS_MAX {
        term.clock.slew(ahead_ms, COMPARE_INTERVAL);
    }

    let was_suspended = term.clock_apart.swap(false, Ordering::Relaxed);
    if was_suspended {
        // Every term begins suspended, so the first verdict is no recovery that is worth a warning.
        if !awaits_first_verdict {
            tracing::warn!(term = term.number, "clocks agree again, firing tasks again");
        }
        term.ticker.request_full_scan();
    }
}

fn suspend_starting_due_tasks(term: &LeaderTerm, reason: &str, ms: i64) {
    term.clock_apart.store(true, Ordering::Relaxed);
    tracing::error!(
        term = term.number,
        ms,
        "{reason}: no tasks are fired; check the clocks (NTP) of all nodes"
    );
}

impl LeaderTerm {
    /// If the clock in the replicated state is too far ahead, returns the time to set it back to:
    /// the current leader time. This also requires that a majority of the nodes' clocks agree with
    /// leader time. In all other cases, returns `None`.
    pub(crate) fn rewind_target(&self) -> Option<Timestamp> {
        self.state_ahead.load(Ordering::Relaxed).then(|| self.clock.now())
    }
}

/// Asks the other voters for their current time, and waits until `enough` voters have replied.
/// Voters that time out are left out. The result includes this node's wall clock, because leader
/// time does not follow its jumps.
pub(crate) async fn measure_skews(shared: &SharedNodeState, enough: usize) -> Vec<ClockSkew> {
    let requests: FuturesUnordered<_> =
        other_voters(shared).into_iter().map(|member| measure_skew(shared, member)).collect();
    let mut skews: Vec<_> = requests.filter_map(std::future::ready).take(enough).collect().await;

    skews.push(ClockSkew {
        node: shared.replica.node().0,
        address: shared.config.advertise.clone(),
        ahead_ms: shared.clock.wall_ahead_ms(),
    });
    skews
}

async fn measure_skew(shared: &SharedNodeState, member: Member) -> Option<ClockSkew> {
    let (reply, reply_age_ms) = fetch_member_status(shared, &member).await?;
    let member_now_ms = reply.now_unix_ms.saturating_add(reply_age_ms);
    let ahead_ms = member_now_ms.saturating_sub(shared.clock.now().as_millis());
    Some(ClockSkew { node: member.node.0, address: member.client_address, ahead_ms })
}

/// Fetches a member's status. Also returns the reply's estimated age in milliseconds, which is half
/// the round trip. The reply is ignored if it comes from a different node or cluster that now uses
/// the member's address.
pub(crate) async fn fetch_member_status(
    shared: &SharedNodeState,
    member: &Member,
) -> Option<(StatusReply, i64)> {
    let mut client = SchedulerClient::new(shared.channels.get(&member.client_address)?);
    let mut request = internal_request(shared, StatusRequest {});
    // Mark the request as forwarded, so that the member replies with its own status instead of
    // asking its leader.
    metadata::set_forwarded_for(request.metadata_mut(), shared.replica.node().0, 0);

    let sent_at = shared.clock.since_boot();
    let Ok(Ok(response)) = timeout(REPLY_TIMEOUT, client.status(request)).await else {
        return None;
    };
    let reply = response.into_inner();
    let cluster = shared.cluster_id();
    if reply.node != member.node.0 || reply.cluster != cluster {
        return None;
    }

    let round_trip = shared.clock.since_boot() - sent_at;
    let reply_age_ms = i64::try_from(round_trip.as_millis() / 2).unwrap_or(0);
    Some((reply, reply_age_ms))
}

/// The verdict of one clock comparison.
#[derive(PartialEq, Eq, Debug)]
enum ClockCheckResult {
    /// Too few voters replied.
    Unknown,
    /// A majority confirms leader time. The median of the clocks is `ahead_ms` ahead of it.
    Fine { ahead_ms: i64 },
    /// A majority of voters agrees on a different time. This node's clock is `ms` milliseconds
    /// ahead of that time.
    Apart { ms: i64 },
    /// No majority agrees on any time. `ms` is the largest difference between this node's clock and
    /// another clock. It is positive if this node is ahead.
    ///
    /// `make_way` tells this leader to hand over leadership. To decide this, the leader compares
    /// each clock with the time in the replicated state, which is the newest time that a majority
    /// has confirmed. It hands over if another voter's clock is closer to that time than its own
    /// clock. This comparison does not prove which clock is right, but it stops leadership from
    /// moving back and forth.
    Unsettled { ms: i64, make_way: bool },
    /// The time in the replicated state is ahead of the clocks of a majority of voters.
    StateAhead { ms: i64 },
}

impl ClockCheckResult {
    /// Whether a majority has replied, but does not confirm leader time.
    fn doubts_leader_time(&self) -> bool {
        matches!(self, Self::Apart { .. } | Self::Unsettled { .. })
    }
}

/// Evaluates the clocks of this node and of the voters that replied. Returns `Unknown` if these
/// nodes do not form a majority. Leader time is accepted only if it is close to the clocks of a
/// majority of all voters. A majority is needed because comparing just two clocks cannot show which
/// clock is wrong.
fn evaluate_clocks(voters: usize, mut ahead_ms: Vec<i64>, state_ahead_ms: i64) -> ClockCheckResult {
    // All times are relative to leader time, so this node's own clock is at 0.
    ahead_ms.push(0);
    if ahead_ms.len() <= voters / 2 {
        return ClockCheckResult::Unknown;
    }

    // An even number of clocks has two middle values. Use the value closer to this node's clock as
    // the median.
    ahead_ms.sort_unstable();
    let lower = ahead_ms[(ahead_ms.len() - 1) / 2];
    let upper = ahead_ms[ahead_ms.len() / 2];
    let median = if distance(lower, 0) <= distance(upper, 0) { lower } else { upper };

    let has_majority_at = |time: i64| {
        let agreeing_clocks =
            ahead_ms.iter().filter(|clock| distance(**clock, time) <= SKEW_MS_MAX);
        agreeing_clocks.count() > voters / 2
    };

    // A majority confirms leader time, so only the time in the replicated state can be wrong.
    if has_majority_at(0) {
        let state_ahead_of_median_ms = state_ahead_ms.saturating_sub(median);
        if state_ahead_of_median_ms > SKEW_MS_MAX {
            return ClockCheckResult::StateAhead { ms: state_ahead_of_median_ms };
        }
        return ClockCheckResult::Fine { ahead_ms: median };
    }

    if ahead_ms.iter().any(|clock| has_majority_at(*clock)) {
        return ClockCheckResult::Apart { ms: median.saturating_neg() };
    }

    // No majority agrees on any time. Make way if another clock is closer to the state's time.
    let farthest_clock =
        ahead_ms.iter().copied().max_by_key(|clock| distance(*clock, 0)).unwrap_or(0);
    let own_distance = distance(0, state_ahead_ms);
    let best_distance =
        ahead_ms.iter().map(|clock| distance(*clock, state_ahead_ms)).min().unwrap_or(0);
    ClockCheckResult::Unsettled {
        ms: farthest_clock.saturating_neg(),
        make_way: own_distance > best_distance.saturating_add(SKEW_MS_MAX),
    }
}

/// Returns the absolute difference between two times.
fn distance(a: i64, b: i64) -> i64 {
    a.saturating_sub(b).saturating_abs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_majority_decides_which_clock_is_wrong() {
        use ClockCheckResult::{Apart, Fine, StateAhead, Unknown, Unsettled};
        assert_eq!(evaluate_clocks(3, vec![], 0), Unknown);
        assert_eq!(evaluate_clocks(1, vec![], -5), Fine { ahead_ms: 0 });
        assert_eq!(evaluate_clocks(3, vec![3, 9000], 0), Fine { ahead_ms: 3 });
        assert_eq!(
            evaluate_clocks(3, vec![9000], 0),
            Unsettled { ms: -9000, make_way: false },
            "two clocks differ: unknown which is right"
        );

        // The state's time was confirmed once: only the node that is farther from it hands over.
        for (others, state_ahead_ms, ms, make_way) in [
            (vec![9000], 9100, -9000, true),
            (vec![-9000], -9100, 9000, true),
            (vec![-9000], -100, 9000, false),
            (vec![9000, -9000], -100, -9000, false),
            (vec![i64::MAX], i64::MIN, -i64::MAX, false),
        ] {
            assert_eq!(
                evaluate_clocks(3, others.clone(), state_ahead_ms),
                Unsettled { ms, make_way },
                "{others:?} {state_ahead_ms}"
            );
        }

        assert_eq!(evaluate_clocks(5, vec![1, 9000, 9100, 9200], 0), Apart { ms: -9000 });
        assert_eq!(evaluate_clocks(3, vec![400], 0), Fine { ahead_ms: 0 });
        assert_eq!(evaluate_clocks(5, vec![1, 2, 9000, -9000], 0), Fine { ahead_ms: 1 });
        assert_eq!(evaluate_clocks(3, vec![900, 1000], 0), Apart { ms: -900 });
        assert_eq!(evaluate_clocks(3, vec![-900, -1000], 0), Apart { ms: 900 });
        assert_eq!(evaluate_clocks(3, vec![1, 2], 60_000), StateAhead { ms: 59_999 });
        assert_eq!(evaluate_clocks(1, vec![], 60_000), StateAhead { ms: 60_000 });
    }
}
