//! A semaphore that gives its permits to the waiting clients in turn.
//!
//! The async runtime executes its tasks in the order in which they arrive. If one client sent
//! thousands of requests at once, other clients and workers would have to wait until all of these
//! requests were authenticated, decoded and checked. To prevent that, only a few requests do this
//! work at a time. The remaining requests wait for a permit, and waiting costs next to nothing.

use std::future::poll_fn;
use std::ops::Deref;
use std::pin::Pin;

use parking_lot::Mutex;
use sched_raft::{CommandOrigin, FairQueue, Ticket};
use tokio::sync::oneshot;

/// Number of requests that the authenticator processes concurrently. A small number is enough,
/// because a request uses the CPU for only microseconds and then waits for the Raft log.
const PERMITS_DEFAULT: usize = 16;

/// A semaphore that shares its permits fairly.
pub(crate) struct FairSemaphore {
    state: Mutex<State>,
}

struct State {
    /// Number of free permits. It is 0 whenever a request is waiting.
    free: usize,
    waiting: FairQueue<CommandOrigin, oneshot::Sender<()>>,
}

impl Default for FairSemaphore {
    fn default() -> Self {
        Self::new(PERMITS_DEFAULT)
    }
}

impl FairSemaphore {
    pub(crate) fn new(permits: usize) -> Self {
        let state = State { free: permits, waiting: FairQueue::default() };
        Self { state: Mutex::new(state) }
    }

    /// Waits for a permit.
    pub(crate) async fn acquire(&self, origin: CommandOrigin) -> Permit<&Self> {
        Self::acquire_owned(self, origin).await
    }

    /// Waits for a permit. `this` is a reference or an `Arc` to the semaphore, and the permit holds
    /// on to it. Pass an `Arc` to get a permit that does not borrow the semaphore.
    pub(crate) async fn acquire_owned<S: Deref<Target = Self>>(
        this: S,
        origin: CommandOrigin,
    ) -> Permit<S> {
        let (ticket, granted) = {
            let mut state = this.state.lock();
            if state.free > 0 {
                state.free -= 1;
                drop(state);
                return Permit { semaphore: this, ticket: None };
            }

            let (grant, granted) = oneshot::channel();
            let ticket = state.waiting.push(origin, 1, grant);
            (ticket, granted)
        };

        // Create the permit before waiting, so that a cancelled request drops it and thereby leaves
        // the queue.
        let permit = Permit { semaphore: this, ticket: Some(ticket) };
        // The wait cannot fail, because the channel's sender stays in the queue until the permit is
        // granted.
        let _ = granted.await;
        permit
    }
}

/// Either a granted permit or a place in the queue of callers that wait for a permit.
pub(crate) struct Permit<S: Deref<Target = FairSemaphore>> {
    semaphore: S,
    ticket: Option<Ticket>,
}

impl<S: Deref<Target = FairSemaphore>> Permit<S> {
    /// Runs `future`, and releases the permit as soon as the future first has to wait, for example
    /// for the Raft log.
    pub(crate) async fn hold_for_first_poll<F: Future>(self, mut future: Pin<&mut F>) -> F::Output {
        let mut permit = Some(self);
        poll_fn(|cx| {
            let polled = future.as_mut().poll(cx);
            drop(permit.take());
            polled
        })
        .await
    }
}

impl<S: Deref<Target = FairSemaphore>> Drop for Permit<S> {
    fn drop(&mut self) {
        let mut state = self.semaphore.state.lock();

        // A permit that is still in the queue was never granted, so there is nothing to pass on.
        let withdrawn = self.ticket.and_then(|ticket| state.waiting.withdraw(ticket));
        if withdrawn.is_some() {
            return;
        }

        let Some(next) = state.waiting.pop() else {
            state.free += 1;
            return;
        };
        drop(state);

        // Ignore a send error, which means that the chosen waiter was just cancelled. When the
        // cancelled waiter's `Permit` is dropped, it wakes the next waiter in line.
        let _ = next.send(());
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::poll;

    use super::*;

    const FLOOD: CommandOrigin = CommandOrigin(1);
    const OTHER: CommandOrigin = CommandOrigin(2);

    #[tokio::test]
    async fn single_call_overtakes_many_queued_calls_of_another_client() {
        let semaphore = FairSemaphore::new(1);
        let held = semaphore.acquire(FLOOD).await;
        let mut flood: Vec<_> = (0..10).map(|_| Box::pin(semaphore.acquire(FLOOD))).collect();
        for call in &mut flood {
            assert!(poll!(call).is_pending());
        }
        let mut other = Box::pin(semaphore.acquire(OTHER));
        assert!(poll!(&mut other).is_pending());
        drop(held);
        assert!(poll!(&mut other).is_pending(), "one call of the flood came first");
        assert!(poll!(&mut flood[0]).is_ready());
        assert!(poll!(&mut other).is_ready());
        assert!(poll!(&mut flood[1]).is_ready());
    }

    #[tokio::test]
    async fn cancelled_waiters_pass_their_permit_on() {
        let semaphore = FairSemaphore::new(1);
        let held = semaphore.acquire(FLOOD).await;
        let mut calls: Vec<_> = (0..3).map(|_| Box::pin(semaphore.acquire(FLOOD))).collect();
        for call in &mut calls {
            assert!(poll!(call).is_pending());
        }
        drop(calls.remove(0));
        drop(held);
        // This one has its permit already, and has not noticed.
        drop(calls.remove(0));
        assert!(poll!(&mut calls[0]).is_ready());
        drop(calls);
        assert_eq!(semaphore.state.lock().free, 1);
    }

    #[tokio::test]
    async fn permit_is_released_at_the_first_pending_poll() {
        let semaphore = FairSemaphore::new(1);
        let permit = semaphore.acquire(FLOOD).await;
        let call = std::pin::pin!(async {
            assert_eq!(semaphore.state.lock().free, 0);
            pending::<()>().await;
        });
        let mut call = Box::pin(permit.hold_for_first_poll(call));
        assert!(poll!(&mut call).is_pending());
        assert_eq!(semaphore.state.lock().free, 1);
    }
}
