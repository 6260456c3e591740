//! The timers of consensus: when a leader sends heartbeats, when a node asks for votes, and when it
//! grants a vote.
//!
//! openraft's own timers are fixed, and tie the timeout of each request to them: a heartbeat counts
//! only if it is answered within one interval, and a vote within one election timeout. A busy
//! machine misses both deadlines. So openraft's timers are switched off, its leader lease is set
//! long and bypassed, and this module controls the timing instead. Timing does not affect safety:
//! any node may ask for votes at any time, and reads never rely on a lease.
//!
//! - A follower that hears its leader has a *lease*, and helps to elect no other node. After the
//!   lease and a random time, it asks the voters whether they would elect it (pre-vote). It begins
//!   a new term only if a quorum agrees.
//! - Time in which this node did not run does not count towards a timeout, because the leader's
//!   messages may be waiting in a socket.
//! - All timeouts double when they prove too short, up to
//!   [`TIMEOUT_FACTOR_MAX`](crate::timers::TIMEOUT_FACTOR_MAX), and halve after 15 s without
//!   trouble.
//! - While a vote is written to a slow disk, the election in progress is not disturbed.
//! - A node that [stands still](crate::progress), or [may have forgotten](crate::forks) entries,
//!   takes no part in elections.
//! - A node that was the leader when it stopped asks for votes once, right after its start. If a
//!   quorum is up by then, a cluster whose nodes have all restarted waits for no timeout.
//! - A leader stops its heartbeats if no quorum replies. Followers may be receiving the heartbeats
//!   while their replies are lost, and stopping lets them elect a new leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::network::RPCOption;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{RaftNetworkV2, ServerState};
use sched_core::hash::stable_hash;
use tokio::time::{Instant, sleep_until, timeout};

use crate::core::RaftGroup;
use crate::forks::guard::contradicts;
use crate::timers::ElectionTimers;
use crate::types::{LogId, TypeConfig, Vote};

/// Drives heartbeats and elections until the replica stops. At each tick, which comes once per
/// heartbeat interval or when the election timeout expires, it acts on this node's role:
///
/// - The leader notes whether a quorum has replied since the last tick, and sends heartbeats.
/// - The only voter elects itself, without a pre-vote.
/// - Any other voter begins a pre-vote once its election timeout has expired. If it wins the
///   pre-vote, it starts the real election.
/// - A learner does nothing.
pub(crate) async fn run(core: Arc<RaftGroup>) {
    let timers = &core.timers;
    let mut random = next_random(core.options.seed);
    let mut pre_votes = FuturesUnordered::new();
    let mut last_quorum_ack = None;
    let mut next_tick = Instant::now();

    loop {
        // Wait for the next tick, and start or finish pre-votes meanwhile.
        tokio::select! {
            biased;
            () = core.stop.cancelled() => return,
            Some(won_term) = pre_votes.next() => {
                // The pre-vote is over. Check that an election is still needed, because the leader
                // may have returned or another election may have begun meanwhile.
                if won_term == Some(timers.term()) && timers.may_join_election() {
                    pre_votes.clear();
                    start_election(&core).await;
                }
                continue;
            }
            () = timers.skip_timeout.notified() => {
                if pre_votes.is_empty() && timers.may_join_election() && is_fit_to_lead(&core) {
                    let term = timers.record_election_timeout();
                    pre_votes.push(pre_vote(&core, term));
                }
                continue;
            }
            () = sleep_until(next_tick) => {}
        }
        record_tick_delay(&core, next_tick.elapsed());

        let mut pause = timers.heartbeat;
        let status = election_status(&core);
        if status.state == ServerState::Leader {
            let quorum_ack = core.raft.data_metrics().borrow_watched().last_quorum_acked;
            if status.is_only_voter {
                timers.record_quorum_contact();
            } else if quorum_ack != last_quorum_ack {
                last_quorum_ack = quorum_ack;
                timers.record_quorum_contact();
            }
            // An error means that consensus has stopped, which `watch_fatal_error` reports.
            let _ = core.raft.trigger().heartbeat().await;
        } else if status.is_only_voter {
            if should_elect_itself(timers, status.state, random) {
                start_election(&core).await;
            }
        } else if status.may_lead && is_fit_to_lead(&core) {
            if timers.time_until_election(random).is_zero() {
                random = next_random(random);
                let term = timers.record_election_timeout();
                pre_votes.push(pre_vote(&core, term));
            }
            pause = pause.min(timers.time_until_election(random));
        }

        next_tick = Instant::now() + pause;
    }
}

/// Makes a node that has just started ask for votes at once, if its last vote names it as the
/// leader. That node has the longest log, and no other begins at the same time. If the others have
/// elected a successor meanwhile, they deny the pre-vote, and nothing changes.
pub(crate) fn skip_timeout_of_former_leader(core: &RaftGroup) {
    let leader = core.timers.vote().filter(|vote| vote.is_committed());
    let was_leader = leader.is_some_and(|vote| vote.leader_id().voted_for == core.node);

    // The only voter never waits for a timeout.
    let status = election_status(core);
    if was_leader && status.may_lead && !status.is_only_voter {
        core.timers.skip_timeout.notify_one();
    }
}

/// Returns the pseudo-random number that follows `previous`.
fn next_random(previous: u64) -> u64 {
    stable_hash(&previous.to_le_bytes()) >> 8
}

/// Whether this node makes progress, and has all entries that it knows to be committed elsewhere.
fn is_fit_to_lead(core: &RaftGroup) -> bool {
    let last_log = core.raft.data_metrics().borrow_watched().last_log;
    core.stall().is_none() && core.forks.may_elect(last_log)
}

/// Whether this node may help to elect a candidate whose log ends with `last_log`.
pub(crate) fn is_acceptable_candidate(core: &RaftGroup, last_log: Option<LogId>) -> bool {
    core.stall().is_none()
        && core.forks.may_elect(last_log)
        && !contradicts(core.committed(), last_log)
}

/// Makes this node a candidate in a new term.
async fn start_election(core: &RaftGroup) {
    let with_pre_vote = false;
    // Ignore the error. It means that consensus has stopped, which `watch_fatal_error` reports.
    let _ = core.raft.trigger().elect(with_pre_vote).await;
}

/// Tells the timers how late a tick was. A long delay is also counted and logged.
fn record_tick_delay(core: &RaftGroup, delay: Duration) {
    let is_long = core.timers.record_timer_delay(delay);
    if is_long {
        core.board.counters.lock().delays += 1;
        tracing::warn!(late_ms = delay.as_millis() as u64, "consensus did not run in time");
    }
}

/// This node's part in elections.
struct ElectionStatus {
    state: ServerState,
    is_only_voter: bool,
    /// Whether this node may be elected. A removed voter may still be elected until its removal is
    /// committed.
    may_lead: bool,
}

fn election_status(core: &RaftGroup) -> ElectionStatus {
    let metrics = core.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let effective = &metrics.membership_config;
    let committed = &metrics.committed_membership_config;

    let is_only_voter = effective.voter_ids().eq([core.node]);
    let may_lead =
        effective.voter_ids().chain(committed.voter_ids()).any(|voter| voter == core.node);
    ElectionStatus { state: metrics.state, is_only_voter, may_lead }
}

/// Whether a node that is the only voter should elect itself now.
///
/// It does not start an election while an earlier election is in progress, because each election
/// costs a new term and a disk write. openraft publishes the node's new state only after the vote
/// is on disk.
fn should_elect_itself(timers: &ElectionTimers, state: ServerState, random: u64) -> bool {
    if !timers.may_join_election() {
        return false;
    }
    state != ServerState::Candidate || timers.time_until_election(random).is_zero()
}

/// Asks the voters whether they would elect this node. If a quorum agrees, returns `Some(term)`,
/// where `term` is this node's current term.
async fn pre_vote(core: &RaftGroup, term: u64) -> Option<u64> {
    let membership = core.membership();
    let last_log = core.raft.data_metrics().borrow_watched().last_log;
    let vote = Vote::new(term.saturating_add(1), core.node);
    let request = VoteRequest::<TypeConfig>::new(vote, last_log);
    let timeout = core.timers.pre_vote_timeout();

    // Ask all other voters at the same time.
    let mut replies = FuturesUnordered::new();
    for voter in membership.voter_ids().filter(|voter| *voter != core.node) {
        let Some(addresses) = membership.get_node(&voter) else { continue };
        let mut client = core.factory.create_client(voter, addresses);
        let request = request.clone();
        replies.push(async move {
            let reply = client.pre_vote(request, RPCOption::new(timeout)).await;
            (voter, reply)
        });
    }

    // The pre-vote is lost if the replies run out before a quorum has agreed.
    let mut supporters = BTreeSet::from([core.node]);
    let voter_sets = membership.membership().get_joint_config();
    while !is_quorum(&supporters, voter_sets) {
        let (voter, reply) = replies.next().await?;
        if reply.is_ok_and(|reply| reply.vote_granted) {
            supporters.insert(voter);
        }
    }
    Some(term)
}

/// Whether `nodes` include a majority of each set of voters. A joint consensus has several sets.
pub(crate) fn is_quorum(nodes: &BTreeSet<u64>, voter_sets: &[BTreeSet<u64>]) -> bool {
    voter_sets.iter().all(|voters| 2 * voters.intersection(nodes).count() > voters.len())
}

/// Answers whether this node would vote for the candidate. Terms are not compared, because the
/// candidate learns of any higher term in the real election.
pub(crate) async fn answer_pre_vote(
    core: &RaftGroup,
    request: &VoteRequest<TypeConfig>,
) -> VoteResponse<TypeConfig> {
    // Nodes that have started together end their checks together. A denial just before would cost
    // the candidate a whole timeout. A check that outlasts the candidate's wait ends in a denial.
    let _ = timeout(core.timers.pre_vote_timeout(), core.forks.wait_until_checked()).await;

    let mut reply = denied_vote_response(core);
    let candidate_lacks_entries = request.last_log_id < reply.last_log_id;
    reply.vote_granted = core.timers.may_join_election()
        && !candidate_lacks_entries
        && is_acceptable_candidate(core, request.last_log_id);

    // The candidate has lost contact with the leader, but may lack entries that this node has, for
    // example because it got them in batches (see `net/spare.rs`). Of three voters, only this node
    // can then replace the leader, so it need not wait for its own election timeout. With more
    // voters, several would begin at once and split the vote.
    let voters: Vec<_> = core.membership().voter_ids().collect();
    let is_one_of_three_voters = voters.len() == 3 && voters.contains(&core.node);
    let was_follower = reply.vote.is_committed() && !core.is_leader();
    if candidate_lacks_entries && was_follower && is_one_of_three_voters {
        core.timers.skip_timeout.notify_one();
    }

    reply
}

/// Returns the reply to a candidate that gets no vote.
pub(crate) fn denied_vote_response(core: &RaftGroup) -> VoteResponse<TypeConfig> {
    let vote = core.raft.server_metrics().borrow_watched().vote;
    let last_log = core.raft.data_metrics().borrow_watched().last_log;
    let is_granted = false;
    VoteResponse::new(vote, last_log, is_granted)
}
