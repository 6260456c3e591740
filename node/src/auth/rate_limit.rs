//! Limits the number of requests per second for each token. The leader keeps the counts in memory,
//! so a new leader starts from zero.

use std::collections::HashMap;
use std::time::Duration;

use sched_core::Rejection;

/// Counts each token's calls in the current second.
#[derive(Default)]
pub(crate) struct RateLimiter {
    /// The second that `calls` applies to, counted from boot.
    second: u64,
    calls: HashMap<u64, u32>,
}

impl RateLimiter {
    /// Counts a call against an access token's rate limit.
    ///
    /// # Errors
    /// Fails if the token has already made `most` calls in the current second.
    pub(crate) fn try_acquire(
        &mut self,
        token: u64,
        most: u32,
        boot: Duration,
    ) -> Result<(), Rejection> {
        if self.second != boot.as_secs() {
            self.second = boot.as_secs();
            self.calls.clear();
        }
        let calls = self.calls.entry(token).or_default();
        if *calls < most {
            *calls += 1;
            return Ok(());
        }
        Err(Rejection::overloaded(
            format!("token {token} may make {most} requests per second"),
            1000 - u64::from(boot.subsec_millis()),
        ))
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
