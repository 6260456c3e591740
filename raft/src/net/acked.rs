//! The log position that each member has acknowledged to this leader. It distinguishes a log that went backwards from one that only lags.
//!
//! A log goes backwards if its data folder is a copy or was restored from a backup. Raft assumes that this never happens: the leader would
//! count on entries that no longer exist, or stop. So openraft does not see such a reply. The member is treated as unreachable, and a log
//! line says to replace it. Positions acknowledged to earlier leaders are unknown, so their loss is not detected.

use crate::types::LogId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// By member: the leader's term, and the newest entry acknowledged in it.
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

    /// Whether a member that lacks the entry at `lacking` had acknowledged it to the leader of `term`.
    pub(crate) fn has_lost_acked_entry(&self, member: u64, term: u64, lacking: LogId) -> bool {
        let members = self.members.lock();
        members.get(&member).is_some_and(|(known, matched)| *known == term && *matched >= Some(lacking))
    }
}
