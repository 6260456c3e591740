//! The log position that each member has acknowledged to this leader. With this position, the
//! leader can tell a member that has lost acknowledged entries from a member that only lags.
//!
//! A member loses entries if its disk is replaced with an older copy. The leader still has them, so
//! it sends them again, and the member is as good as before. But an operator must hear of it,
//! because the same accident on a majority loses data (see [`crate::forks`]). Positions that were
//! acknowledged to earlier leaders are unknown, so such a member merely seems to lag.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::raft::AppendError;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::wire::StreamAppendResult;
use crate::types::LogId;

/// How long a rollback is reported. It is mended within moments, but an alarm needs time to reach
/// people.
const ROLLBACK_REPORT_TIME: Duration = Duration::from_secs(600);

/// The newest acknowledgement of each member.
#[derive(Default)]
pub(crate) struct AckedPositions {
    members: Mutex<BTreeMap<u64, Acknowledgement>>,
}

/// The newest entry that a member acknowledged to the leader of `term`.
#[derive(Default)]
struct Acknowledgement {
    term: u64,
    matched: Option<LogId>,
    /// When the member last turned out to lack an entry that it had acknowledged.
    rolled_back_at: Option<Instant>,
}

impl AckedPositions {
    /// Records a member's reply to an append that this node has sent as the leader of `term`.
    pub(crate) fn record_reply(&self, member: u64, term: u64, reply: &StreamAppendResult) {
        let mut members = self.members.lock();
        let newest = members.entry(member).or_default();
        if term < newest.term {
            return;
        }
        if term > newest.term {
            newest.term = term;
            newest.matched = None;
        }

        match reply {
            Ok(matched) => newest.matched = newest.matched.max(*matched),
            Err(AppendError::Conflict { log_id: lacking, .. })
                if newest.matched >= Some(*lacking) =>
            {
                newest.matched = None;
                newest.rolled_back_at = Some(Instant::now());
                tracing::error!(
                    member,
                    index = lacking.index(),
                    "a member is back from an older copy of its disk; sending its entries again"
                );
            }
            Err(_) => {}
        }
    }

    /// Whether `member` has recently turned out to lack entries that it had acknowledged.
    pub(crate) fn was_rolled_back(&self, member: u64) -> bool {
        let rolled_back_at =
            self.members.lock().get(&member).and_then(|newest| newest.rolled_back_at);
        rolled_back_at.is_some_and(|at| at.elapsed() < ROLLBACK_REPORT_TIME)
    }
}
