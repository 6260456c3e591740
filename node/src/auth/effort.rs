//! Limits work whose cost grows with the size of a request: parsing, regular expressions and
//! schedules. This work runs on separate threads. Only a few computations run at a time, and
//! callers take turns.

use std::sync::Arc;
use std::time::Duration;

use sched_core::access::Principal;
use sched_raft::CommandOrigin;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::Status;

use super::fair_semaphore::FairSemaphore;
use crate::offload::offload;
use crate::status;

/// Maximum number of computations that run at the same time.
const THREADS_MAX: usize = 4;
/// How long one caller may work through a list of items before other callers get a turn.
const TIME_SLICE: Duration = Duration::from_millis(20);
/// Total memory budget for request bodies. A body counts while it is being parsed and until its
/// request is answered.
const MEMORY_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Reservations below this size do not count against the memory budget, so that large requests
/// cannot block small requests.
const COUNTED_MEMORY_BYTES_MIN: usize = 64 * 1024;
/// Retry delay for requests that are rejected because the memory budget is used up.
const RETRY_AFTER_MS: u64 = 500;

/// Limits the threads and the memory that expensive requests use.
pub(crate) struct WorkLimiter {
    threads: Arc<FairSemaphore>,
    memory: Arc<Semaphore>,
}

impl Default for WorkLimiter {
    fn default() -> Self {
        Self {
            threads: Arc::new(FairSemaphore::new(THREADS_MAX)),
            memory: Arc::new(Semaphore::new(MEMORY_BYTES_MAX)),
        }
    }
}

impl WorkLimiter {
    /// Waits for the caller's turn, then runs `work` on another thread.
    ///
    /// # Errors
    /// Fails if `work` panics.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        caller: Principal,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let origin = match caller {
            Principal::Token(id) => CommandOrigin(id),
            _ => CommandOrigin::default(),
        };
        let permit = FairSemaphore::acquire_owned(self.threads.clone(), origin).await;

        offload(move || {
            // Hold the permit inside the closure, because the work keeps running even if the
            // request is cancelled.
            let _permit = permit;
            work()
        })
        .await
    }

    /// Runs `work` on each item, and returns the results in order. Other callers get a turn after
    /// each time slice.
    ///
    /// # Errors
    /// Fails if `work` panics.
    pub(crate) async fn run_each<I: Send + 'static, T: Send + 'static>(
        &self,
        caller: Principal,
        items: Vec<I>,
        mut work: impl FnMut(I) -> T + Send + 'static,
    ) -> Result<Vec<T>, Status> {
        let mut results = Vec::with_capacity(items.len());
        let mut items = items.into_iter();

        while items.len() > 0 {
            // Each turn takes the state to another thread, and hands it back for the next turn.
            let turn = move || {
                let deadline = Instant::now() + TIME_SLICE;
                for item in items.by_ref() {
                    results.push(work(item));
                    if Instant::now() >= deadline {
                        break;
                    }
                }
                (results, items, work)
            };
            (results, items, work) = self.run(caller, turn).await?;
        }

        Ok(results)
    }

    /// Reserves `bytes` of the memory budget until the returned permit is dropped.
    ///
    /// # Errors
    /// Fails if other requests have already reserved too much of the budget.
    pub(crate) fn reserve_memory(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let counted = if bytes < COUNTED_MEMORY_BYTES_MIN { 0 } else { bytes };
        let counted = u32::try_from(counted).unwrap_or(u32::MAX);
        self.memory.clone().try_acquire_many_owned(counted).map_err(|_| {
            status::overloaded("too many large requests are being answered", RETRY_AFTER_MS)
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::poll;

    use super::*;

    #[test]
    fn memory_limit_applies_to_large_requests_only() {
        let effort = WorkLimiter::default();
        let all = effort.reserve_memory(MEMORY_BYTES_MAX).unwrap();
        assert!(
            effort.reserve_memory(COUNTED_MEMORY_BYTES_MIN).is_err()
                && effort.reserve_memory(COUNTED_MEMORY_BYTES_MIN - 1).is_ok()
        );
        drop(all);
        assert!(effort.reserve_memory(MEMORY_BYTES_MAX).is_ok());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn cancelled_call_holds_its_thread_permit_until_the_work_ends() {
        let effort = WorkLimiter::default();
        let caller = Principal::Token(1);
        let mut ends = Vec::new();
        for _ in 0..THREADS_MAX {
            let (end, ended) = std::sync::mpsc::channel::<()>();
            assert!(poll!(Box::pin(effort.run(caller, move || ended.recv()))).is_pending());
            ends.push(end);
        }
        assert!(poll!(Box::pin(effort.threads.acquire(CommandOrigin(2)))).is_pending());
        ends.pop();
        assert_eq!(effort.run_each(caller, vec![1, 2, 3], |n| 2 * n).await.unwrap(), [2, 4, 6]);
    }
}
