//! The retry budget that all calls of a client share, as a token bucket. The job libraries have the same.
//!
//! Without it, the load on a failing cluster grows with the number of calls that wait for it. A token pays for one more round of all nodes.

use parking_lot::Mutex;
use tokio::time::Instant;

/// Size of the bucket.
const TOKENS_MAX: f64 = 32.0;
/// Tokens added per second: enough for a single call that retries at the longest backoff.
const TOKENS_PER_SECOND: f64 = 4.0;
/// Tokens added for each reply. With two, the number of retries doubles in each wave once the cluster has recovered.
const TOKENS_PER_REPLY: f64 = 2.0;

/// Tokens, and the time of their last refill.
#[derive(Debug)]
pub(crate) struct RetryBudget(Mutex<(f64, Instant)>);

impl RetryBudget {
    pub(crate) fn new() -> Self {
        Self(Mutex::new((TOKENS_MAX, Instant::now())))
    }

    pub(crate) fn record_reply(&self) {
        self.0.lock().0 += TOKENS_PER_REPLY;
    }

    /// Takes a token, if there is one.
    pub(crate) fn try_withdraw(&self) -> bool {
        let (tokens, refilled_at) = &mut *self.0.lock();
        let elapsed = std::mem::replace(refilled_at, Instant::now()).elapsed();
        *tokens = TOKENS_MAX.min(*tokens + TOKENS_PER_SECOND * elapsed.as_secs_f64());
        let has_token = *tokens >= 1.0;
        *tokens -= f64::from(has_token);
        has_token
    }
}
