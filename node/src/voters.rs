//! Rules for changing the set of voters. They apply both to changes by operators and to automatic
//! changes by the leader.
//!
//! A *voter* is a member that counts towards the quorum. Other members only receive the log.
//!
//! The rules prevent changes that would break the quorum or slow down writes. The functions here
//! only check a change, and their callers make it.

use std::collections::BTreeSet;
use std::time::Duration;

use sched_core::{NodeId, Rejection};
use sched_raft::Member;

/// Maximum number of voters. More would slow down every write and hardly add safety.
pub(crate) const VOTERS_MAX: usize = 5;

/// Maximum number of log entries by which a node may lag when it becomes a voter. A voter that is
/// further behind would delay every write. The limit equals about one second of entries at full
/// load.
const LAG_ENTRIES_MAX: u64 = 1000;

/// Timeout for transferring leadership.
pub(crate) const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that a member is reachable and nearly up to date, so that making it a voter does not
/// delay writes.
pub(crate) fn check_can_vote(member: &Member) -> Result<(), Rejection> {
    let node = format!("node {}", member.node.0);
    if member.voter {
        return Ok(());
    }

    match (member.reachable, member.lag_entries) {
        (Some(true), Some(lag)) if lag <= LAG_ENTRIES_MAX => Ok(()),
        (Some(true), Some(lag)) => Err(Rejection::wrong_state(
            node,
            format!("{lag} entries behind"),
            format!("it may vote when it is within {LAG_ENTRIES_MAX}; wait and try again"),
        )),
        (Some(true), None) => Err(Rejection::wrong_state(
            node,
            "without data",
            "it may vote when it has received a copy; wait and try again",
        )),
        _ => Err(Rejection::wrong_state(node, "not reachable", "start it, wait and try again")),
    }
}

/// Checks that the leader can reach a majority of the new voter set `after`. Without such a
/// majority, the membership change itself might commit, but no later log entry could.
pub(crate) fn check_quorum(
    members: &[Member],
    leader: NodeId,
    after: &BTreeSet<NodeId>,
) -> Result<(), Rejection> {
    let invalid = |message: String| Rejection::invalid("change", message);
    if after.is_empty() {
        return Err(invalid("no voter would be left; promote another node first".to_owned()));
    }
    if after.len() > VOTERS_MAX {
        let count = after.len();
        return Err(invalid(format!(
            "{count} nodes would vote; at most {VOTERS_MAX} can, demote or remove one first"
        )));
    }

    let reached = members
        .iter()
        .filter(|member| after.contains(&member.node))
        .filter(|member| member.node == leader || member.reachable == Some(true))
        .count();
    let majority = after.len() / 2 + 1;
    if reached < majority {
        return Err(invalid(format!(
            "of the {} voters afterwards the leader reaches {reached}, a majority is {majority}; \
             start the others, or replace them first",
            after.len()
        )));
    }
    Ok(())
}
