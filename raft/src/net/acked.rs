//! The log position that each member has acknowledged to this leader. With it, the leader can tell a member that has lost acknowledged
//! entries from a member that only lags.
//!
//! A member can lose entries if its data folder is a copy or was restored from a backup. Raft assumes that this never happens: the leader
//! would count on entries that no longer exist, or stop. So a reply that reveals such a loss is not passed to openraft. The member is
//! treated as unreachable, and a logged message tells the operator to replace the member. Positions acknowledged to earlier leaders are
//! unknown, so their loss is not detected.

use crate::types::LogId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Maps each member to a leader term, and to the newest entry that the member acknowledged in that term.
#[derive(Default)]
pub(crate) struct AckedPositions {
    members: Mutex<BTreeMap<u64, (u64, Option<LogId>)>>,
}

impl AckedPositions {
    /// Records that a member has acknowledged the log up to `matched` to the leader of `term`.
    pub(crate) fn record(&self, member: u64, term: u64, matched: Option<LogId>) {
        let mut members = self.members.lock();
        let known = members.entry(member).or_insert((term, None));
        if known.0 < term {
            *known = (term, None);
        }
        if known.0 == term {
            known.1 = known.1.max(matched);
        }
    }

    /// Whether `member` has lost log data. This is true if it once acknowledged the entry at index `lacking` to the leader of `term`, but
    /// no longer has that entry.
    pub(crate) fn has_lost_acked_entry(&self, member: u64, term: u64, lacking: LogId) -> bool {
        let members = self.members.lock();
        members.get(&member).is_some_and(|(known, matched)| *known == term && *matched >= Some(lacking))
    }
}
