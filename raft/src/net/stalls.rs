//! What the members have told this leader about their [progress](crate::progress).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::role::Stall;

/// A stalled member repeats its report with each heartbeat. The end of a stall is not reported,
/// because a member that acknowledges entries gets no heartbeats.
const REPORT_LIFETIME: Duration = Duration::from_secs(2);

/// For this long after a stall, a member does not count as a better leader. A slow disk recovers
/// with each sync, and stalls again with the next, which is noticed within ten seconds even if it
/// is only a probe. A longer time would delay the replacement of a leader that really hangs.
const SUSPICION_TIME: Duration = Duration::from_secs(11);

/// The newest stall of each member, with the time of its last report.
#[derive(Default)]
pub(crate) struct ReportedStalls(Mutex<BTreeMap<u64, (Stall, Instant)>>);

impl ReportedStalls {
    pub(crate) fn record(&self, member: u64, stall: Stall) {
        self.0.lock().insert(member, (stall, Instant::now()));
    }

    /// Returns what stands still on a member now.
    pub(crate) fn current(&self, member: u64) -> Option<Stall> {
        self.reported_within(member, REPORT_LIFETIME)
    }

    pub(crate) fn has_stalled_lately(&self, member: u64) -> bool {
        self.reported_within(member, SUSPICION_TIME).is_some()
    }

    fn reported_within(&self, member: u64, time: Duration) -> Option<Stall> {
        let (stall, reported_at) = *self.0.lock().get(&member)?;
        if reported_at.elapsed() < time { Some(stall) } else { None }
    }
}
