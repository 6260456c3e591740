//! Counts the bytes that the leader holds for workers, by access token.
//!
//! Limits on the number of slots, messages or connections do not bound memory, because a run can
//! have a megabyte. So each token has a share of bytes for each kind of buffer, which all its
//! workers use together. A token that has used up a share slows down only its own workers:
//!
//! | Buffer | Without room |
//! |---|---|
//! | messages and replies on their way to workers | Only the ids of further starts are kept. |
//! | reports that wait for a log entry | The report is dropped, and its worker repeats it. |
//! | progress of attempts | The percentage is kept without its message. |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use sched_core::access::Principal;

/// Number of known tokens from which those without workers are forgotten.
const TOKENS_KEPT_MIN: usize = 1024;

/// A number of bytes in use. Clones share the number.
#[derive(Clone, Default)]
pub(crate) struct ByteCount(Arc<AtomicUsize>);

impl ByteCount {
    pub(super) fn get(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts `bytes` until the returned charge is dropped. This checks no limit.
    pub(super) fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge { count: self.clone(), bytes: 0 };
        charge.grow(bytes);
        charge
    }

    fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }
}

/// Bytes that count until this value is dropped.
pub(crate) struct Charge {
    count: ByteCount,
    bytes: usize,
}

impl Charge {
    pub(super) fn grow(&mut self, bytes: usize) {
        self.count.0.fetch_add(bytes, Ordering::Relaxed);
        self.bytes += bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.count.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// What the leader holds for the workers of one token.
#[derive(Clone, Default)]
pub(crate) struct TokenMemory {
    pub(super) outgoing: ByteCount,
    pub(super) reports: ByteCount,
    pub(super) progress: ByteCount,
}

/// The counts of all tokens whose workers have connected in this term.
#[derive(Default)]
pub(crate) struct WorkerMemory(Mutex<BTreeMap<Principal, TokenMemory>>);

impl WorkerMemory {
    /// Returns the counts of one token.
    pub(super) fn of(&self, principal: Principal) -> TokenMemory {
        let mut tokens = self.0.lock();

        // Look for unused counts only each time that their number has doubled.
        let is_new = !tokens.contains_key(&principal);
        if is_new && tokens.len() >= TOKENS_KEPT_MIN && tokens.len().is_power_of_two() {
            tokens.retain(|_, TokenMemory { outgoing, reports, progress }| {
                outgoing.is_shared() || reports.is_shared() || progress.is_shared()
            });
        }

        tokens.entry(principal).or_default().clone()
    }
}
