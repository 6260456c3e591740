//! A token bucket that limits the retries of all requests that a client sends. The Python and
//! TypeScript job libraries use the same scheme.
//!
//! Without this budget, the load on a failing cluster would grow with the number of waiting
//! requests. One token lets a request try every node once more.

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of tokens in the retry budget's token bucket.
const TOKENS_MAX: f64 = 32.0;

/// Tokens added per second: enough for a single request that retries at the longest backoff.
const TOKENS_PER_SECOND: f64 = 4.0;

/// Tokens added for each reply. Once the cluster has recovered, each reply lets two waiting
/// requests retry, so the number of retries doubles with every round.
const TOKENS_PER_REPLY: f64 = 2.0;

/// The retry budget that all requests of a client share.
#[derive(Debug)]
pub(crate) struct RetryBudget {
    bucket: Mutex<TokenBucket>,
}

/// The tokens left in the retry budget, and the time of the last refill.
#[derive(Debug)]
struct TokenBucket {
    tokens: f64,
    refilled_at: Instant,
}

impl RetryBudget {
    pub(crate) fn new() -> Self {
        let bucket = TokenBucket { tokens: TOKENS_MAX, refilled_at: Instant::now() };
        Self { bucket: Mutex::new(bucket) }
    }

    pub(crate) fn record_reply(&self) {
        self.bucket.lock().tokens += TOKENS_PER_REPLY;
    }

    /// Takes a token from the retry budget. Returns false if no token is left.
    pub(crate) fn try_withdraw(&self) -> bool {
        let mut bucket = self.bucket.lock();

        let refill = TOKENS_PER_SECOND * bucket.refilled_at.elapsed().as_secs_f64();
        bucket.tokens = TOKENS_MAX.min(bucket.tokens + refill);
        bucket.refilled_at = Instant::now();

        if bucket.tokens < 1.0 {
            return false;
        }
        bucket.tokens -= 1.0;
        true
    }
}
