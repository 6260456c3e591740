//! The timers of consensus: when a leader sends heartbeats, when a node asks for votes, and when it
//! grants a vote.
//!
//! openraft's own timers are fixed, and tie the timeout of each call to them: a heartbeat counts
//! only if it is answered within one interval, and a vote within one election timeout. A busy
//! machine misses both deadlines. So openraft's timers are switched off, its leader lease is set
//! long and bypassed, and this module controls the timing instead. Timing does not affect safety:
//! any node may ask for votes at any time, and reads never rely on a lease.
//!
//! - A follower that hears its leader has a *lease*, and helps to elect nobody else. After the
//!   lease and a random time, it asks the voters whether they would elect it (pre-vote). It begins
//!   a new term only if a quorum agrees.
//! - Time in which this node did not run does not count towards a timeout, because the leader's
//!   messages may be waiting in a socket.
//! - All timeouts double when they prove too short, up to [`TIMEOUT_FACTOR_MAX`], and halve after
//!   15 s without trouble.
//! - While a vote is written to a slow disk, the election in progress is not disturbed.
//! - A leader stops its heartbeats if no quorum replies. Followers may be receiving the heartbeats
//!   while their replies are lost, and stopping lets them elect a new leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::network::RPCOption;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::{RaftNetworkV2, ServerState};
use sched_core::hash::stable_hash;
use tokio::time::{Instant, sleep_until};

use crate::core::RaftGroup;
use crate::record::new_vote;
use crate::timers::TIMEOUT_FACTOR_MAX;
use crate::types::TypeConfig;

/// Sends heartbeats while this node is the leader. Otherwise, asks for votes when the election
/// timeout expires.
pub(crate) async fn run(core: Arc<RaftGroup>) {
    let timers = &core.timers;
    let draw = |before: u64| stable_hash(&before.to_le_bytes()) >> 8;
    let mut random = draw(core.options.seed);
    let mut rounds = FuturesUnordered::new();
    let mut acked = None;
    let mut next = Instant::now();
    loop {
        tokio::select! {
            biased;
            () = core.stop.cancelled() => return,
            Some(won) = rounds.next() => {
                // The pre-vote is over. Check that an election is still needed, because the leader
                // may have returned or another election may have begun meanwhile.
                if won == Some(timers.term()) && timers.may_join_election() {
                    rounds.clear();
                    // Ignore the error. It means that consensus has stopped, which
                    // `watch_fatal_error` reports.
                    let _ = core.raft.trigger().elect(false).await;
                }
                continue;
            }
            () = timers.skip_timeout.notified() => {
                if rounds.is_empty() && timers.may_join_election() {
                    rounds.push(pre_vote(&core, timers.record_election_timeout()));
                }
                continue;
            }
            () = sleep_until(next) => {}
        }
        let late = next.elapsed();
        if timers.record_timer_delay(late) {
            core.board.counters.lock().delays += 1;
            tracing::warn!(late_ms = late.as_millis() as u64, "consensus did not run in time");
        }
        let mut pause = timers.heartbeat;
        let (state, is_alone, may_lead) = election_status(&core);
        if state == ServerState::Leader {
            let newest = core.raft.data_metrics().borrow_watched().last_quorum_acked;
            if is_alone || std::mem::replace(&mut acked, newest) != newest {
                timers.record_quorum_contact();
            }
            let _ = core.raft.trigger().heartbeat().await;
        } else if is_alone {
            // This node is the only voter, so it elects itself. Do not start an election while an
            // earlier election is in progress, because each election costs a new term and a disk
            // write. openraft publishes the node's new state only after the vote is on disk.
            if timers.may_join_election()
                && (state != ServerState::Candidate || timers.time_until_election(random).is_zero())
            {
                let _ = core.raft.trigger().elect(false).await;
            }
        } else if may_lead {
            if timers.time_until_election(random).is_zero() {
                random = draw(random);
                rounds.push(pre_vote(&core, timers.record_election_timeout()));
            }
            pause = pause.min(timers.time_until_election(random));
        }
        next = Instant::now() + pause;
    }
}

/// Returns this node's Raft state, whether it is the only voter, and whether it may be elected. A
/// removed voter may still be elected until its removal is committed.
fn election_status(core: &RaftGroup) -> (ServerState, bool, bool) {
    let metrics = core.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let effective = &metrics.membership_config;
    let committed = &metrics.committed_membership_config;
    let may_lead =
        effective.voter_ids().chain(committed.voter_ids()).any(|voter| voter == core.node);
    (metrics.state, effective.voter_ids().eq([core.node]), may_lead)
}

/// Asks the voters whether they would elect this node. If a quorum agrees, returns `Some(term)`,
/// where `term` is this node's current term.
async fn pre_vote(core: &RaftGroup, term: u64) -> Option<u64> {
    let membership = core.membership();
    let last = core.raft.data_metrics().borrow_watched().last_log;
    let request =
        VoteRequest::<TypeConfig>::new(new_vote(term.saturating_add(1), core.node, false), last);
    let limit = core.timers.spread.start * TIMEOUT_FACTOR_MAX;
    let others = membership.voter_ids().filter(|voter| *voter != core.node);
    let ask = |voter| {
        let mut net = core.factory.create_client(voter, membership.get_node(&voter)?, false);
        let request = request.clone();
        Some(async move { (voter, net.pre_vote(request, RPCOption::new(limit)).await) })
    };
    let mut answers: FuturesUnordered<_> = others.filter_map(ask).collect();
    let mut granted = BTreeSet::from([core.node]);
    let groups = membership.membership().get_joint_config();
    while !groups.iter().all(|voters| 2 * voters.intersection(&granted).count() > voters.len()) {
        if let (voter, Ok(answer)) = answers.next().await?
            && answer.vote_granted
        {
            granted.insert(voter);
        }
    }
    Some(term)
}

/// Answers whether this node would vote for the candidate. Terms are not compared, because the
/// candidate learns of any higher term in the real election.
pub(crate) fn answer_pre_vote(
    core: &RaftGroup,
    request: &VoteRequest<TypeConfig>,
) -> VoteResponse<TypeConfig> {
    let mut answer = denied_vote_response(core);
    answer.vote_granted =
        core.timers.may_join_election() && request.last_log_id >= answer.last_log_id;
    // The candidate lacks entries, as a spare follower does. Of three voters, only this one can
    // then replace the leader, so it need not wait. With more voters, several would begin at once
    // and split the vote.
    let voters: Vec<_> = core.membership().voter_ids().collect();
    let was_follower = answer.vote.is_committed() && !core.is_leader();
    if request.last_log_id < answer.last_log_id
        && was_follower
        && voters.len() == 3
        && voters.contains(&core.node)
    {
        core.timers.skip_timeout.notify_one();
    }
    answer
}

/// Returns the reply to a candidate that gets no vote.
pub(crate) fn denied_vote_response(core: &RaftGroup) -> VoteResponse<TypeConfig> {
    let vote = core.raft.server_metrics().borrow_watched().vote;
    VoteResponse::new(vote, core.raft.data_metrics().borrow_watched().last_log, false)
}
