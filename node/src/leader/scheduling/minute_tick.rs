//! Proposes an entry in each minute. So each minute with a leader has a record of its totals, also one in which nothing happened.

use crate::leader::{RETRY_DELAY, propose_one};
use crate::shared::SharedNodeState;
use sched_core::command::Command;
use sched_core::history::minute::{MINUTE_MS, start_of_minute};
use std::sync::Arc;
use std::time::Duration;

/// Proposes once a minute until the leader's term ends.
pub(crate) async fn run(shared: Arc<SharedNodeState>) {
    let mut confirmed = shared.clock.watch_confirmed();
    loop {
        // Until a majority's clocks confirm leader time, entries have none. The sender lives as long as the clock, so the wait cannot fail.
        let _ = confirmed.wait_for(|yes| *yes).await;
        if let Err(e) = propose_one(&shared, Command::Beat).await {
            tracing::debug!(error = %e, "minute not recorded, retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        let now = shared.clock.now();
        let left = start_of_minute(now).plus_millis(MINUTE_MS).millis_since(now);
        tokio::time::sleep(Duration::from_millis(left.unsigned_abs())).await;
    }
}
