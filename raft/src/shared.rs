//! Metrics counters, and the progress that the state machine publishes to the rest of the replica.
//!
//! The state machine publishes through channels that never block, so a slow reader cannot delay it.

use std::sync::Arc;

use parking_lot::Mutex;
use sched_core::command::LeaderHint;
use sched_core::history::lineage::Lineage;
use tokio::sync::{broadcast, watch};

use crate::progress::activity::Activity;
use crate::role::Metrics;

/// Number of effect batches that the channel buffers. A receiver that falls further behind misses
/// batches.
const EFFECT_BATCHES_MAX: usize = 1024;

/// Position of the last applied entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct AppliedPosition {
    pub(crate) index: u64,
    pub(crate) term: u64,
}

/// Channels and counters through which the state machine publishes its progress and effects.
#[derive(Clone)]
pub(crate) struct ApplyPublisher {
    pub(crate) applied: Arc<watch::Sender<AppliedPosition>>,
    /// Ids of the members that were removed, as of the last applied entry.
    pub(crate) removed: Arc<watch::Sender<Vec<u64>>>,
    /// The lineage of the tables, kept here so that consensus never waits for a read.
    pub(crate) lineage: Arc<Mutex<Lineage>>,
    pub(crate) applying: Arc<Activity>,
    pub(crate) effects: broadcast::Sender<Arc<[LeaderHint]>>,
    /// Only the counters are set here. [`crate::Replica::metrics`] adds the gauges.
    pub(crate) counters: Arc<Mutex<Metrics>>,
}

impl ApplyPublisher {
    pub(crate) fn new() -> Self {
        Self {
            applied: Arc::default(),
            removed: Arc::default(),
            lineage: Arc::default(),
            applying: Arc::default(),
            effects: broadcast::Sender::new(EFFECT_BATCHES_MAX),
            counters: Arc::default(),
        }
    }

    /// Returns the position of the last applied entry.
    pub(crate) fn applied(&self) -> AppliedPosition {
        *self.applied.borrow()
    }
}
