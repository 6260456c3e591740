//! Metrics counters, and the progress that the state machine publishes to the rest of the replica.
//!
//! The state machine publishes through channels that never block, so a slow reader cannot delay it.

use crate::role::Metrics;
use sched_core::command::LeaderHint;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{broadcast, watch};

/// Number of effect batches that the channel buffers. A receiver that falls further behind misses batches.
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

/// Defines the counters. Each counter is documented at the field with the same name in [`Metrics`].
macro_rules! counters {
    ($($name:ident,)*) => {
        #[derive(Default)]
        pub(crate) struct Counters {
            $(pub(crate) $name: Counter,)*
        }

        impl Counters {
            /// Copies these counters to `metrics`.
            pub(crate) fn copy_to(&self, metrics: &mut Metrics) {
                $(metrics.$name = self.$name.get();)*
            }
        }
    };
}

counters! {
    proposed_items,
    proposed_entries,
    overloaded,
    unknown,
    applied_entries,
    applied_items,
    elections_won,
    delays,
    snapshots_built,
    snapshots_sent,
    snapshots_installed,
    peer_refused,
    refused_by_peers,
    appends_sent,
    heartbeats_sent,
    quorum_rounds,
}

/// Channels and counters through which the state machine publishes its progress and effects.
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
            applied: Arc::default(),
            removed: Arc::default(),
            effects: broadcast::Sender::new(EFFECT_BATCHES_MAX),
            counters: Arc::default(),
        }
    }

    /// Returns the position of the last applied entry.
    pub(crate) fn applied(&self) -> AppliedPosition {
        *self.applied.borrow()
    }
}
