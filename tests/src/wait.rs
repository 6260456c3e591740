//! Waits for events in other processes.

use std::future::Future;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

/// Shortest pause between polls. Other processes do not notify this one.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(25);
/// Longest pause. It grows with the cost of a poll: a test that started `schedcli` without a pause
/// would take a whole core.
const POLL_PAUSE_MAX: Duration = Duration::from_millis(400);

/// Polls `look` until it succeeds; fails with its last error after `limit`.
///
/// # Errors
/// Contains what was waited for, the limit, and the last error.
pub async fn eventually<T>(
    what: &str,
    limit: Duration,
    look: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    poll(what, limit, POLL_PAUSE_MAX, look).await
}

/// Like [`eventually`], with short pauses: for events whose time is measured.
///
/// # Errors
/// As [`eventually`].
pub async fn promptly<T>(
    what: &str,
    limit: Duration,
    look: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    poll(what, limit, POLL_PAUSE_MIN, look).await
}

async fn poll<T>(
    what: &str,
    limit: Duration,
    pause_max: Duration,
    mut look: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let end = Instant::now() + limit;
    let mut last = anyhow::anyhow!("the first check did not complete");
    loop {
        let began = Instant::now();
        match timeout_at(end, look()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => last = error,
            Err(_) => return Err(last).with_context(|| format!("{what}: not within {limit:?}")),
        }
        sleep((began.elapsed() * 4).clamp(POLL_PAUSE_MIN, pause_max)).await;
        if Instant::now() >= end {
            return Err(last).with_context(|| format!("{what}: not within {limit:?}"));
        }
    }
}

/// Runs `work` until it is done or the program gets SIGTERM or SIGINT. Then the processes it
/// started are cleaned up, which does not happen if the program is killed by the signal.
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
