//! Limits the rate of bulk transfers, which would otherwise delay the log.
//!
//! The sender waits before each chunk. Unused time is not saved up, so a pause is never followed by
//! a burst.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// A transfer that has fallen behind may send faster to catch up, but it can recover at most this
/// much time. Without catching up, every timer that fires late would reduce the transfer rate.
const CATCH_UP_DELAY_MAX: Duration = Duration::from_millis(10);

/// Spreads the chunks of a transfer over time.
#[derive(Debug)]
pub struct RateLimiter {
    bytes_per_second: u32,
    /// Earliest time at which the next chunk may be sent.
    next: Instant,
}

impl RateLimiter {
    /// Creates a rate limiter for one transfer, which begins now.
    pub fn new(bytes_per_second: u32) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), next: Instant::now() }
    }

    /// Waits until a chunk of this size may be sent.
    pub async fn wait(&mut self, bytes: usize) {
        // If the sender has fallen behind, let it catch up by at most `CATCH_UP_DELAY_MAX`, so that
        // a long delay is not followed by a burst of chunks.
        let now = Instant::now();
        let earliest = now.checked_sub(CATCH_UP_DELAY_MAX).unwrap_or(now);
        self.next = self.next.max(earliest);
        sleep_until(self.next).await;

        let chunk_duration = Duration::from_secs(bytes as u64) / self.bytes_per_second;
        self.next += chunk_duration;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_transfer_keeps_its_rate_and_does_not_catch_up_in_a_burst() {
        let begin = Instant::now();
        let mut pace = RateLimiter::new(1000);
        for _ in 0..=20 {
            pace.wait(100).await;
        }
        let took = begin.elapsed();
        assert!(took >= Duration::from_secs(2), "{took:?}");
        assert!(took < Duration::from_millis(2100), "{took:?}");

        // The receiver stalls.
        advance(Duration::from_secs(60)).await;
        let begin = Instant::now();
        for _ in 0..=10 {
            pace.wait(100).await;
        }
        let took = begin.elapsed();
        assert!(took >= Duration::from_secs(1) - CATCH_UP_DELAY_MAX, "{took:?}");
    }
}
