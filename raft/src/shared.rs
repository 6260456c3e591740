//! Metrics counters, and the progress that apply publishes to the rest of the replica.

use crate::role::Metrics;
use sched_core::command::LeaderHint;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{broadcast, watch};

/// Effect batches a slow receiver may lag behind before it misses some.
const EFFECT_BATCHES_MAX: usize = 1024;

/// Position of the last applied entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct AppliedPosition {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// A metrics counter.
#[derive(Default)]
pub(crate) struct Counter(AtomicU64);

impl Counter {
    pub(crate) fn add(&self, n: usize) {
        // Relaxed is enough: no other memory depends on the counter.
        self.0.fetch_add(n as u64, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) proposed_items: Counter,
    pub(crate) proposed_entries: Counter,
    pub(crate) overloaded: Counter,
    pub(crate) unknown: Counter,
    pub(crate) applied_entries: Counter,
    pub(crate) applied_items: Counter,
    pub(crate) applied_batches: Counter,
    pub(crate) elections_won: Counter,
    pub(crate) delays: Counter,
    pub(crate) snapshots_built: Counter,
    pub(crate) snapshots_sent: Counter,
    pub(crate) snapshots_installed: Counter,
    pub(crate) peer_refused: Counter,
    pub(crate) refused_by_peers: Counter,
}

impl Counters {
    /// Copies these counters to `metrics`.
    pub(crate) fn copy_to(&self, metrics: &mut Metrics) {
        metrics.proposed_items = self.proposed_items.get();
        metrics.proposed_entries = self.proposed_entries.get();
        metrics.overloaded = self.overloaded.get();
        metrics.unknown = self.unknown.get();
        metrics.applied_entries = self.applied_entries.get();
        metrics.applied_items = self.applied_items.get();
        metrics.applied_batches = self.applied_batches.get();
        metrics.delays = self.delays.get();
        metrics.elections_won = self.elections_won.get();
        metrics.snapshots_built = self.snapshots_built.get();
        metrics.snapshots_sent = self.snapshots_sent.get();
        metrics.snapshots_installed = self.snapshots_installed.get();
        metrics.peer_refused = self.peer_refused.get();
        metrics.refused_by_peers = self.refused_by_peers.get();
    }
}

/// Where apply publishes its progress, effects and counters.
#[derive(Clone)]
pub(crate) struct ApplyPublisher {
    pub(crate) applied: Arc<watch::Sender<AppliedPosition>>,
    /// Ids of the members that were removed, as of the last applied entry.
    pub(crate) removed: Arc<watch::Sender<Vec<u64>>>,
    pub(crate) effects: broadcast::Sender<Arc<[LeaderHint]>>,
    pub(crate) counters: Arc<Counters>,
}

impl ApplyPublisher {
    pub(crate) fn new() -> Self {
        Self {
            applied: Arc::new(watch::Sender::new(AppliedPosition::default())),
            removed: Arc::default(),
            effects: broadcast::Sender::new(EFFECT_BATCHES_MAX),
            counters: Arc::new(Counters::default()),
        }
    }

    /// Returns the position of the last applied entry.
    pub(crate) fn applied(&self) -> AppliedPosition {
        *self.applied.borrow()
    }
}
