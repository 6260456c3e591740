//! Leadership transfer before a shutdown.
//!
//! Without a transfer, the cluster would have no leader for an election timeout. The voters are
//! tried in turn, the most up-to-date one first.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::core::RaftGroup;
use crate::error::RaftError;
use crate::replica::members;
use crate::role::{Member, Role};

/// Time for one voter to win the election before the next voter is tried.
const TRANSFER_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(700);

/// See [`crate::Replica::transfer_leadership`].
pub(crate) async fn transfer_leadership(
    core: &RaftGroup,
    timeout: Duration,
) -> Result<(), RaftError> {
    let deadline = Instant::now() + timeout;
    let mut roles = core.roles.subscribe();
    let mut turn = 0;

    // Once a transfer has begun, keep waiting even if this node has stepped down. On a busy
    // machine, the successor can need longer than `TRANSFER_ATTEMPT_TIMEOUT` to become leader.
    while core.is_leader() || turn > 0 {
        if core.is_leader() {
            let Some(next) = pick_successor(core, turn) else {
                return Err(RaftError::Membership(
                    "there is no other voter to transfer leadership to".to_owned(),
                ));
            };
            turn += 1;
            tracing::info!(node = core.node, next, "transferring leadership");
            core.raft.trigger().transfer_leader(next).await.map_err(RaftError::stopped)?;
        }

        let has_other_leader =
            |role: &Role| role.leader.as_ref().is_some_and(|leader| leader.node.0 != core.node);
        let attempt_deadline = deadline.min(Instant::now() + TRANSFER_ATTEMPT_TIMEOUT);
        match timeout_at(attempt_deadline, roles.wait_for(has_other_leader)).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(_)) => return Err(RaftError::stopped("shutdown was requested")),
            Err(_elapsed) => {}
        }

        if Instant::now() >= deadline {
            return Err(RaftError::Timeout {
                what: "leadership transfer",
                after_ms: timeout.as_millis() as u64,
            });
        }
    }
    Ok(())
}

/// Ranks the other voters as possible successors, and returns the voter at index `turn`. The index
/// wraps around at the end of the list.
fn pick_successor(core: &RaftGroup, turn: usize) -> Option<u64> {
    let other_voters = members(core)
        .into_iter()
        .filter(|member| member.node.0 != core.node && member.voter)
        .collect();
    let successors = rank_successors(other_voters);

    let index = turn.checked_rem(successors.len())?;
    successors.get(index).copied()
}

/// Ranks voters as successors: reachable voters come first, and among them the most up-to-date.
/// Trying a voter that is down would leave the cluster without a leader for
/// [`TRANSFER_ATTEMPT_TIMEOUT`].
fn rank_successors(mut voters: Vec<Member>) -> Vec<u64> {
    voters.sort_by_key(|member| {
        let is_unfit = member.reachable != Some(true) || member.stall.is_some();
        (is_unfit, member.lag_entries.unwrap_or(u64::MAX))
    });
    voters.into_iter().map(|member| member.node.0).collect()
}

#[cfg(test)]
mod tests {
    use sched_core::NodeId;

    use super::*;

    #[test]
    fn reachable_voters_rank_first_as_successors() {
        let voter = |node, reachable, lag_entries| Member {
            node: NodeId(node),
            name: String::new(),
            peer_address: String::new(),
            client_address: String::new(),
            voter: true,
            reachable,
            lag_entries,
            needs_snapshot: false,
            stall: None,
            was_rolled_back: false,
            refuses: None,
        };

        let voters = vec![
            // It has stopped a moment ago, with all entries.
            voter(1, Some(false), Some(0)),
            voter(2, Some(true), Some(9)),
            voter(3, Some(true), Some(0)),
            voter(4, None, None),
        ];
        assert_eq!(rank_successors(voters), [3, 2, 1, 4]);
    }
}
