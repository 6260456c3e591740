//! The state behind [`crate::forks`]: whom this node may help to elect, and whether it must give up
//! its data. This module sends nothing, and `forks` explains the rules.

use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::types::{LogId, log_id_term};

pub(crate) struct ForkGuard {
    standing: watch::Sender<Standing>,
    /// Notified when a message suggests that this node and a peer have forked.
    pub(crate) suspicion: Notify,
    /// Cancelled once this node's data is marked as forked.
    pub(crate) overruled: CancellationToken,
}

/// How far this node can trust its own log since it has started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// The node has not asked the other voters yet.
    Unchecked,
    /// The node has asked them, and they have reported this much.
    Checked(Floor),
    /// The node has given up its data, and does not have the leader's yet.
    Rebuilding,
    /// The node has caught up with a leader.
    Confirmed,
}

/// What other voters know, and this node may have forgotten.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Floor {
    /// The newest entry that one of them knows to be committed.
    pub(crate) committed: Option<LogId>,
    /// The voter that has reported that entry.
    pub(crate) holder: u64,
    /// The newest term in which one of them has known a leader.
    pub(crate) leader_term: u64,
}

impl ForkGuard {
    pub(crate) fn new(is_rebuilding: bool) -> Self {
        let standing = if is_rebuilding { Standing::Rebuilding } else { Standing::Unchecked };
        Self {
            standing: watch::Sender::new(standing),
            suspicion: Notify::new(),
            overruled: CancellationToken::new(),
        }
    }

    pub(crate) fn standing(&self) -> Standing {
        *self.standing.borrow()
    }

    pub(crate) fn set_standing(&self, standing: Standing) {
        self.standing.send_replace(standing);
    }

    /// Waits until this node has asked the other voters, as it does after each start.
    pub(crate) async fn wait_until_checked(&self) {
        let mut standing = self.standing.subscribe();
        // The wait fails only without a sender, which is `self`.
        let _ = standing.wait_for(|standing| *standing != Standing::Unchecked).await;
    }

    pub(crate) fn is_rebuilding(&self) -> bool {
        self.standing() == Standing::Rebuilding
    }

    /// Whether this node may help to elect a node whose log ends with `last_log`.
    pub(crate) fn may_elect(&self, last_log: Option<LogId>) -> bool {
        match self.standing() {
            Standing::Unchecked | Standing::Rebuilding => false,
            Standing::Checked(floor) => last_log >= floor.committed,
            Standing::Confirmed => true,
        }
    }

    /// Whether this node may vote in `term`. It may have forgotten its vote in a term that already
    /// had a leader.
    pub(crate) fn may_vote_in(&self, term: u64) -> bool {
        match self.standing() {
            Standing::Checked(floor) => term > floor.leader_term,
            _ => true,
        }
    }
}

/// Whether two entries cannot be in the same log, in which terms never decrease.
pub(crate) fn contradicts(one: Option<LogId>, other: Option<LogId>) -> bool {
    let (Some(one), Some(other)) = (one, other) else {
        return false;
    };

    let by_index = one.index().cmp(&other.index());
    let by_term = log_id_term(&one).cmp(&log_id_term(&other));
    by_term.is_ne() && by_term != by_index
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    #[test]
    fn entries_contradict_if_the_term_would_decrease_or_an_index_has_two_terms() {
        let committed = Some(log_id(5, 100));
        for (term, index, expected) in [
            (5, 100, false),
            (5, 90, false),
            (5, 110, false),
            (4, 90, false),
            (6, 110, false),
            (6, 100, true),
            (4, 100, true),
            (6, 90, true),
            (4, 110, true),
        ] {
            let other = Some(log_id(term, index));
            assert_eq!(contradicts(committed, other), expected, "{term}, {index}");
        }
    }
}
