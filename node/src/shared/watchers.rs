//! Wakes callers that watch tasks, runs or access records. This works on every node and without
//! polling, because the effects of applied commands trigger the wake-ups.
//!
//! A wake-up carries no data. It only tells the watcher to read the tables again. So if this node
//! misses some effects, it can simply wake all watchers.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use sched_core::LeaderHint;
use sched_core::ids::{RunId, TaskId};
use sched_core::run::Run;
use tokio::sync::{Notify, watch};

/// What is watched: a task with all of its runs (`None`), or the one run with this number. Single
/// runs are watched only for jobs, whose runs are the calls.
type Subject = (TaskId, Option<u64>);

/// The watchers of one subject.
#[derive(Default)]
struct Subscription {
    notify: Arc<Notify>,
    watcher_count: usize,
}

/// Watchers by task.
#[derive(Default)]
pub(crate) struct Watchers {
    by_task: Mutex<HashMap<Subject, Subscription>>,
    /// A counter that increases whenever an access record changes.
    access: watch::Sender<u64>,
}

impl Watchers {
    /// Returns a handle that is notified whenever the task or one of its runs changes. If `call` is
    /// set, it is notified only for the run with that number. Drop the handle to stop watching.
    pub(crate) fn watch(self: &Arc<Self>, task: TaskId, call: Option<u64>) -> TaskWatcher {
        let subject = (task, call);
        let mut by_task = self.by_task.lock();
        let subscription = by_task.entry(subject).or_default();
        subscription.watcher_count += 1;
        TaskWatcher { watchers: self.clone(), subject, notify: subscription.notify.clone() }
    }

    /// Watches a run. A call is watched alone, because its job may have thousands of watchers and
    /// changes. For any other run the whole task is watched, so that a parent's watcher also
    /// notices its children.
    pub(crate) fn watch_run(self: &Arc<Self>, run: &Run) -> TaskWatcher {
        let call = if run.call.is_some() { Some(run.id.number) } else { None };
        self.watch(run.id.task, call)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_task.lock().is_empty()
    }

    /// Whether a run or its task has a watcher on this node.
    pub(crate) fn is_watched(&self, run: RunId) -> bool {
        let by_task = self.by_task.lock();
        by_task.contains_key(&(run.task, None))
            || by_task.contains_key(&(run.task, Some(run.number)))
    }

    /// Returns a receiver that is notified when rights or rules have changed.
    pub(crate) fn access_changes(&self) -> watch::Receiver<u64> {
        self.access.subscribe()
    }

    /// Notifies all watchers. Called when some effects were missed, so it is unknown which records
    /// have changed.
    pub(crate) fn notify_all(&self) {
        for subscription in self.by_task.lock().values() {
            subscription.notify.notify_waiters();
        }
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
            let subjects: &[Subject] = match effect {
                LeaderHint::RunChanged { run } => &[(run.task, None), (run.task, Some(run.number))],
                LeaderHint::TaskChanged { task } => &[(*task, None)],
                _ => continue,
            };
            for subscription in subjects.iter().filter_map(|subject| by_task.get(subject)) {
                subscription.notify.notify_waiters();
            }
        }
    }
}

/// One watcher of a task.
pub(crate) struct TaskWatcher {
    watchers: Arc<Watchers>,
    subject: Subject,
    notify: Arc<Notify>,
}

impl TaskWatcher {
    /// Returns a future that completes at the next change. To miss no change, create it before the
    /// state is checked.
    pub(crate) fn changed(&self) -> tokio::sync::futures::Notified<'_> {
        self.notify.notified()
    }
}

impl Drop for TaskWatcher {
    fn drop(&mut self) {
        let mut by_task = self.watchers.by_task.lock();
        if let Some(subscription) = by_task.get_mut(&self.subject) {
            subscription.watcher_count -= 1;
            if subscription.watcher_count == 0 {
                by_task.remove(&self.subject);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    #[test]
    fn change_of_a_call_wakes_only_its_own_watchers_and_those_of_the_task() {
        let watchers = Arc::new(Watchers::default());
        let run = RunId::new(TaskId(1), 7);
        let other = watchers.watch(run.task, Some(8));
        assert!(!watchers.is_watched(run));
        let own = watchers.watch(run.task, Some(7));
        assert!(watchers.is_watched(run));
        let whole = watchers.watch(run.task, None);
        let changes = [&other, &own, &whole].map(TaskWatcher::changed);
        watchers.notify(&[LeaderHint::RunChanged { run }]);
        assert_eq!(changes.map(|changed| pin!(changed).enable()), [false, true, true]);
    }

    #[tokio::test]
    async fn a_change_before_the_await_is_noticed() {
        let watchers = Arc::new(Watchers::default());
        let watch = watchers.watch(TaskId(1), None);
        let other = watchers.watch(TaskId(1), None);
        {
            let mut changed = pin!(watch.changed());
            changed.as_mut().enable();
            watchers.notify(&[
                LeaderHint::TaskChanged { task: TaskId(2) },
                LeaderHint::TaskChanged { task: TaskId(1) },
            ]);
            changed.await;
        }
        drop(other);
        assert_eq!(watchers.by_task.lock().len(), 1);
        drop(watch);
        assert!(watchers.by_task.lock().is_empty());
    }
}
