//! Wakes callers that watch tasks, runs or access records. This works on every node and without polling, because the effects of applied
//! commands trigger the wake-ups.
//!
//! A wake-up carries no data. It only tells the watcher to read the tables again. So if this node misses some effects, it can simply wake
//! all watchers.

use parking_lot::Mutex;
use sched_core::LeaderHint;
use sched_core::ids::TaskId;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::{Notify, watch};

/// Watchers by task.
#[derive(Default)]
pub(crate) struct Watchers {
    by_task: Mutex<HashMap<TaskId, (Arc<Notify>, usize)>>,
    /// A counter that increases whenever an access record changes.
    access: watch::Sender<u64>,
}

impl Watchers {
    /// Returns a handle that is notified whenever the task or one of its runs changes. Drop the handle to stop watching.
    pub(crate) fn watch(self: &Arc<Self>, task: TaskId) -> TaskWatcher {
        let mut by_task = self.by_task.lock();
        let (notify, watchers) = by_task.entry(task).or_default();
        *watchers += 1;
        TaskWatcher { watchers: self.clone(), task, notify: notify.clone() }
    }

    /// Whether a task has a watcher on this node.
    pub(crate) fn is_watched(&self, task: TaskId) -> bool {
        self.by_task.lock().contains_key(&task)
    }

    /// Returns a receiver that is notified when rights or rules have changed.
    pub(crate) fn access_changes(&self) -> watch::Receiver<u64> {
        self.access.subscribe()
    }

    /// Notifies all watchers. Called when some effects were missed, so it is unknown which records have changed.
    pub(crate) fn notify_all(&self) {
        self.by_task.lock().values().for_each(|(notify, _)| notify.notify_waiters());
        self.access.send_modify(|changes| *changes += 1);
    }

    /// Notifies the watchers of the changed records.
    pub(crate) fn notify(&self, batch: &[LeaderHint]) {
        if batch.contains(&LeaderHint::AccessChanged) {
            self.access.send_modify(|changes| *changes += 1);
        }
        let by_task = self.by_task.lock();
        if by_task.is_empty() {
            return;
        }
        for effect in batch {
            let task = match effect {
                LeaderHint::RunChanged { run } => run.task,
                LeaderHint::TaskChanged { task } => *task,
                _ => continue,
            };
            if let Some((notify, _)) = by_task.get(&task) {
                notify.notify_waiters();
            }
        }
    }
}

/// One watcher of a task.
pub(crate) struct TaskWatcher {
    watchers: Arc<Watchers>,
    task: TaskId,
    notify: Arc<Notify>,
}

impl TaskWatcher {
    /// Returns a future that completes at the next change. To miss no change, first call `enable` on the future, then check the state, and
    /// then await the future.
    pub(crate) fn changed(&self) -> tokio::sync::futures::Notified<'_> {
        self.notify.notified()
    }
}

impl Drop for TaskWatcher {
    fn drop(&mut self) {
        let mut by_task = self.watchers.by_task.lock();
        if let Some((_, watchers)) = by_task.get_mut(&self.task) {
            *watchers -= 1;
            if *watchers == 0 {
                by_task.remove(&self.task);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;

    #[tokio::test]
    async fn a_change_before_the_await_is_noticed() {
        let watchers = Arc::new(Watchers::default());
        let watch = watchers.watch(TaskId(1));
        let other = watchers.watch(TaskId(1));
        {
            let mut changed = pin!(watch.changed());
            changed.as_mut().enable();
            watchers
                .notify(&[LeaderHint::TaskChanged { task: TaskId(2) }, LeaderHint::TaskChanged { task: TaskId(1) }]);
            changed.await;
        }
        drop(other);
        assert_eq!(watchers.by_task.lock().len(), 1);
        drop(watch);
        assert!(watchers.by_task.lock().is_empty());
    }
}
