//! A token bucket that limits the retries of all calls that a client makes. The Python and
//! TypeScript job libraries use the same scheme.
//!
//! Without this budget, the load on a failing cluster would grow with the number of waiting calls.
//! One token lets a call try every node once more.

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of tokens in the retry budget's token bucket.
const TOKENS_MAX: f64 = 32.0;
/// Tokens added per second: enough for a single call that retries at the longest backoff.
const TOKENS_PER_SECOND: f64 = 4.0;
/// Tokens added for each reply. Once the cluster has recovered, each reply lets two waiting calls
/// retry, so the number of retries doubles with every round.
const TOKENS_PER_REPLY: f64 = 2.0;

/// The tokens left in the retry budget, and the time of the last refill.
#[derive(Debug)]
pub(crate) struct RetryBudget(Mutex<(f64, Instant)>);

impl RetryBudget {
    pub(crate) fn new() -> Self {
        Self(Mutex::new((TOKENS_MAX, Instant::now())))
    }

    pub(crate) fn record_reply(&self) {
        self.0.lock().0 += TOKENS_PER_REPLY;
    }

    /// Takes a token from the retry budget. Returns false if no token is left.
    pub(crate) fn try_withdraw(&self) -> bool {
        let (tokens, refilled_at) = &mut *self.0.lock();
        let elapsed = std::mem::replace(refilled_at, Instant::now()).elapsed();
        *tokens = TOKENS_MAX.min(*tokens + TOKENS_PER_SECOND * elapsed.as_secs_f64());
        let has_token = *tokens >= 1.0;
        *tokens -= f64::from(has_token);
        has_token
    }
}
