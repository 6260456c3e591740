//! Kills a run at its last deadline if the supervisor's main thread cannot.
//!
//! That thread writes the run's output to the attempt file, and so stands still while the disk
//! hangs. A run that outlived its lease would then overlap with its next attempt on another worker.
//! The *backstop* is a second thread, which never touches the disk.
//!
//! A main thread that stands still reads no renewals of the lease either. So a disk that hangs for
//! longer than a lease ends the run, even if its worker is well.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::clock::time_since_boot;
use crate::order::StopReason;
use crate::tree::ProcessTree;

/// Time after a deadline in which the main thread normally begins to kill the run. It is well
/// within the margin at the end of the shortest lease.
const MAIN_THREAD_TIME: Duration = Duration::from_millis(300);

/// Longest sleep, because timers stop while the machine is suspended. It is also the pause between
/// two rounds of SIGKILL.
const SLEEP_MAX: Duration = Duration::from_millis(500);

/// What the main thread and the backstop share.
#[derive(Default)]
pub(crate) struct Backstop {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Default)]
struct State {
    /// The time since boot by which the run must be dead, and why.
    deadline: Option<(Duration, StopReason)>,
    /// Set once the backstop has killed the run.
    killed_for: Option<StopReason>,
    has_ended: bool,
}

impl Backstop {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_deadline(&self, deadline: Option<(Duration, StopReason)>) {
        self.state().deadline = deadline;
    }

    /// Returns why the backstop has killed the run, if it has.
    pub(crate) fn killed_for(&self) -> Option<StopReason> {
        self.state().killed_for
    }

    /// Makes [`guard`](Self::guard) return.
    pub(crate) fn end(&self) {
        self.state().has_ended = true;
        self.ended.notify_one();
    }

    /// Watches the deadline until the run has ended.
    pub(crate) fn guard(&self, tree: &ProcessTree) {
        let mut state = self.state();
        while !state.has_ended {
            let mut sleep = SLEEP_MAX;
            if let Some((deadline, reason)) = state.deadline {
                let remaining = (deadline + MAIN_THREAD_TIME).saturating_sub(time_since_boot());
                if remaining.is_zero() {
                    state.killed_for.get_or_insert(reason);
                    let _ = tree.kill();
                } else {
                    sleep = sleep.min(remaining);
                }
            }

            let woken = self.ended.wait_timeout(state, sleep);
            state = woken.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}
