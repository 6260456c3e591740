//! Limits the number of requests per second for each token. The leader keeps the counts in memory,
//! so a new leader starts from zero.

use std::collections::HashMap;
use std::time::Duration;

use sched_core::Rejection;

/// Counts each token's requests in the current second.
#[derive(Default)]
pub(crate) struct RateLimiter {
    /// The second that `counts` applies to, counted from boot.
    second: u64,
    counts: HashMap<u64, u32>,
}

impl RateLimiter {
    /// Counts a request against an access token's rate limit.
    ///
    /// # Errors
    /// Fails if the token has already made `rate_max` requests in the current second.
    pub(crate) fn try_acquire(
        &mut self,
        token: u64,
        rate_max: u32,
        since_boot: Duration,
    ) -> Result<(), Rejection> {
        if self.second != since_boot.as_secs() {
            self.second = since_boot.as_secs();
            self.counts.clear();
        }

        let count = self.counts.entry(token).or_default();
        if *count >= rate_max {
            let message = format!("token {token} may make {rate_max} requests per second");
            let until_next_second_ms = 1000 - u64::from(since_boot.subsec_millis());
            return Err(Rejection::overloaded(message, until_next_second_ms));
        }

        *count += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_token_has_its_own_limit_for_each_second() {
        let mut rates = RateLimiter::default();
        let mut count = |token, ms| rates.try_acquire(token, 2, Duration::from_millis(ms)).is_ok();
        assert_eq!([count(1, 1000), count(1, 1500), count(1, 1999)], [true, true, false]);
        assert!(count(2, 1999));
        assert!(count(1, 2000));
    }
}
