//! The log position that each member has acknowledged to this leader. With this position, the
//! leader can tell a member that has lost acknowledged entries from a member that only lags.
//!
//! A member can lose entries if its data folder is a copy or was restored from a backup. Raft
//! assumes that this never happens. After such a loss, the leader would either stop, or rely on
//! entries that no longer exist. So a reply that reveals such a loss is not passed to openraft. The
//! member is treated as unreachable, and a logged message tells the operator to replace the member.
//! Positions acknowledged to earlier leaders are unknown, so this leader cannot detect the loss of
//! those entries.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::types::LogId;

/// The newest acknowledgement of each member.
#[derive(Default)]
pub(crate) struct AckedPositions {
    members: Mutex<BTreeMap<u64, Acknowledgement>>,
}

/// The newest entry that a member acknowledged to the leader of `term`.
struct Acknowledgement {
    term: u64,
    matched: Option<LogId>,
}

impl AckedPositions {
    /// Records that `member` has acknowledged all log entries up to `matched`. `term` is the term
    /// of the leader that received the acknowledgement.
    pub(crate) fn record(&self, member: u64, term: u64, matched: Option<LogId>) {
        let mut members = self.members.lock();
        let newest = members.entry(member).or_insert(Acknowledgement { term, matched: None });

        if newest.term < term {
            *newest = Acknowledgement { term, matched: None };
        }
        if newest.term == term {
            newest.matched = newest.matched.max(matched);
        }
    }

    /// Whether `member` has lost log data. `lacking` identifies an entry that the member does not
    /// have. That entry counts as lost if the member once acknowledged it to the leader of `term`.
    pub(crate) fn has_lost_acked_entry(&self, member: u64, term: u64, lacking: LogId) -> bool {
        let members = self.members.lock();
        members
            .get(&member)
            .is_some_and(|newest| newest.term == term && newest.matched >= Some(lacking))
    }
}
