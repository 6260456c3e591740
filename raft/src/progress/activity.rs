//! Counts the operations of one kind that begin and end, so that another task can tell whether they
//! make progress. The operations themselves read no clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The operations of one kind, such as the writes to the log.
#[derive(Default)]
pub(crate) struct Activity {
    begun: AtomicU64,
    ended: AtomicU64,
}

/// An operation in progress. It ends when this value is dropped.
pub(crate) struct PendingOperation(Arc<Activity>);

impl Activity {
    pub(crate) fn begin(self: &Arc<Self>) -> PendingOperation {
        self.begun.fetch_add(1, Ordering::Relaxed);
        PendingOperation(self.clone())
    }
}

impl Drop for PendingOperation {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::Relaxed);
    }
}

/// What regular checks of an [`Activity`] have found. It counts checks instead of time, so that a
/// process which was frozen does not blame its disk.
#[derive(Default)]
pub(crate) struct ActivityWatch {
    ended: u64,
    /// Number of consecutive checks in which an operation was pending, and none had ended.
    pub(crate) stuck_checks: u32,
    /// Number of consecutive checks in which there was no operation at all.
    pub(crate) idle_checks: u32,
}

impl ActivityWatch {
    pub(crate) fn check(&mut self, activity: &Activity) {
        let ended = activity.ended.load(Ordering::Relaxed);
        let is_pending = activity.begun.load(Ordering::Relaxed) > ended;

        if ended != self.ended {
            *self = Self { ended, ..Self::default() };
        } else if is_pending {
            self.stuck_checks = self.stuck_checks.saturating_add(1);
            self.idle_checks = 0;
        } else {
            self.idle_checks = self.idle_checks.saturating_add(1);
        }
    }
}
