//! Proposes a log entry once a minute. This ensures that every minute with a leader gets a record
//! of its totals, even if nothing happened in it.

use std::sync::Arc;
use std::time::Duration;

use sched_core::command::Command;
use sched_core::history::minute::{MINUTE_MS, start_of_minute};

use crate::leader::{RETRY_DELAY, propose_one};
use crate::shared::SharedNodeState;

/// Proposes a `Beat` command once a minute, until the leader's term ends.
pub(crate) async fn run(shared: Arc<SharedNodeState>) {
    let mut confirmed = shared.clock.watch_confirmed();
    loop {
        // Wait until a majority of clocks agrees with leader time, because log entries carry no
        // usable timestamp before that. The wait cannot fail, because the watch channel's sender
        // lives as long as the clock.
        let _ = confirmed.wait_for(|is_confirmed| *is_confirmed).await;

        if let Err(error) = propose_one(&shared, Command::Beat).await {
            tracing::debug!(%error, "minute not recorded, retrying");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }

        let now = shared.clock.now();
        let next_minute = start_of_minute(now).plus_millis(MINUTE_MS);
        let wait_ms = next_minute.millis_since(now).unsigned_abs();
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
    }
}
