//! Supervisors that wait for another run.

use rustix::process::Pid;
use sched_supervisor::MountView;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::net::UnixStream;

/// Maximum number of idle supervisors. Each costs a process and an open file, and short commands keep fewer than this busy.
const IDLE_MAX: usize = 32;

/// The worker's end of a supervisor. An idle supervisor exits when this is dropped, or by itself after some seconds.
#[derive(Clone, Debug)]
pub(super) struct Supervisor {
    pub(super) socket: Arc<UnixStream>,
    /// Known from its first start on.
    pub(super) pid: Option<Pid>,
    /// The view of all its runs.
    pub(super) view: Option<Arc<MountView>>,
}

/// Idle supervisors, the longest idle first. Some may have exited.
#[derive(Debug, Default)]
pub(super) struct IdleSupervisors(VecDeque<Supervisor>);

impl IdleSupervisors {
    pub(super) fn add(&mut self, supervisor: Supervisor) {
        if self.0.len() == IDLE_MAX {
            self.0.pop_front();
        }
        self.0.push_back(supervisor);
    }

    /// Takes the supervisor with this view that was busy last, so that surplus ones stay idle and exit.
    pub(super) fn take(&mut self, view: Option<&MountView>) -> Option<Supervisor> {
        let at = self.0.iter().rposition(|idle| idle.view.as_deref() == view)?;
        self.0.remove(at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn idle_pool_keeps_newest_supervisors_and_matches_by_view() {
        let view = MountView::default();
        let mut idle = IdleSupervisors::default();
        let count = i32::try_from(IDLE_MAX).unwrap() + 2;
        for number in 1..=count {
            idle.add(Supervisor {
                socket: Arc::new(UnixStream::pair().unwrap().0),
                pid: Pid::from_raw(number),
                view: (number == 5).then(|| Arc::new(view.clone())),
            });
        }
        let other = MountView {
            shown_id: (1, 2),
            ..MountView::default()
        };
        assert!(idle.take(Some(&other)).is_none());
        let plain = std::iter::from_fn(|| idle.take(None)).map(|taken| Pid::as_raw(taken.pid));
        let expected = (3..=count).rev().filter(|number| *number != 5);
        assert_eq!(plain.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
        assert_eq!(idle.take(Some(&view)).unwrap().pid, Pid::from_raw(5));
    }
}
