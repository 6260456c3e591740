//! Waits for events in other processes.

use anyhow::{Context, Result, bail};
use std::future::Future;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

/// Polling interval. Other processes do not notify this one, and each poll costs a call.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Polls `look` until it succeeds; fails with its last error after `limit`.
///
/// # Errors
/// Contains what was waited for, the limit, and the last error.
pub async fn eventually<T>(what: &str, limit: Duration, mut look: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let end = Instant::now() + limit;
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = anyhow::anyhow!("the first check did not complete");
    loop {
        ticks.tick().await;
        match timeout_at(end, look()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last = error,
            Err(_) => return Err(last).with_context(|| format!("{what}: not within {limit:?}")),
        }
        if Instant::now() >= end {
            return Err(last).with_context(|| format!("{what}: not within {limit:?}"));
        }
    }
}

/// Runs `work` until it is done or the program gets SIGTERM or SIGINT. Then the processes it started are cleaned up, which does not happen
/// if the program is killed by the signal.
///
/// # Errors
/// `work` failed, or a signal arrived.
pub async fn run_until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = work => done,
        _ = terminate.recv() => bail!("ended by SIGTERM"),
        interrupt = tokio::signal::ctrl_c() => {
            interrupt?;
            bail!("ended by SIGINT")
        }
    }
}
