//! Moves the blocking work of runs to separate threads, and limits the number of threads for each
//! namespace.
//!
//! Such work cannot be cancelled, so it can outlive its run. Without a limit, one namespace could
//! take all threads of the process.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

/// Limits how many threads each namespace may use for one kind of blocking work.
pub(crate) struct NamespaceThreads {
    per_namespace: usize,
    in_use: Mutex<BTreeMap<String, Weak<Semaphore>>>,
}

impl NamespaceThreads {
    pub(crate) const fn new(per_namespace: usize) -> Self {
        Self { per_namespace, in_use: Mutex::new(BTreeMap::new()) }
    }

    /// Does the work as soon as the namespace has a free thread. Returns `None` if the runtime
    /// stops.
    pub(crate) async fn offload<T: Send + 'static>(
        &self,
        namespace: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = self.threads_of(namespace).acquire_owned().await.ok()?;

        // The thread holds the permit, because the work goes on even if this future is dropped.
        let thread = tokio::task::spawn_blocking(move || {
            let output = work();
            drop(permit);
            output
        });
        thread.await.ok()
    }

    /// Returns a namespace's semaphore, which exists only while work holds or awaits a permit.
    fn threads_of(&self, namespace: &str) -> Arc<Semaphore> {
        let mut in_use = self.in_use.lock();
        in_use.retain(|_, threads| threads.strong_count() > 0);
        if let Some(threads) = in_use.get(namespace).and_then(Weak::upgrade) {
            return threads;
        }

        let threads = Arc::new(Semaphore::new(self.per_namespace));
        in_use.insert(namespace.to_owned(), Arc::downgrade(&threads));
        threads
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn abandoned_work_keeps_the_thread_of_its_own_namespace() {
        let threads = NamespaceThreads::new(1);
        let (release, released) = std::sync::mpsc::channel::<()>();
        assert!(threads.offload("shop", move || released.recv()).now_or_never().is_none());
        assert_eq!(threads.threads_of("shop").available_permits(), 0);
        assert_eq!(threads.offload("bank", || 1).await, Some(1));
        drop(release);
        assert_eq!(threads.offload("shop", || 2).await, Some(2));
    }
}
