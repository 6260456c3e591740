//! The signal that stops a running attempt. It first asks the attempt to stop, and can then
//! escalate to killing it. Only the cause of the first request is recorded.

use std::future::pending;

pub use sched_engine::{StopCause, StopUrgency};
use tokio::sync::watch;

#[derive(Clone, Copy, Default, Debug)]
struct StopRequest {
    urgency: StopUrgency,
    cause: Option<StopCause>,
}

/// The sending half of a stop signal. Clones stop the same attempt.
#[derive(Clone, Default, Debug)]
pub struct StopRequester(watch::Sender<StopRequest>);

impl StopRequester {
    /// Returns a requester that has not asked for a stop yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the receiving half, for the attempt.
    pub fn signal(&self) -> StopSignal {
        StopSignal(self.0.subscribe())
    }

    /// Raises the urgency of the stop request, and never lowers it. Only the first cause is
    /// recorded, because that cause is why the attempt ends.
    pub fn escalate(&self, urgency: StopUrgency, cause: StopCause) {
        self.0.send_if_modified(|request| {
            if urgency <= request.urgency {
                return false;
            }

            request.urgency = urgency;
            request.cause.get_or_insert(cause);
            true
        });
    }

    /// Returns why the attempt was asked to stop, if it was.
    pub fn cause(&self) -> Option<StopCause> {
        self.0.borrow().cause
    }
}

/// The receiving half of a stop signal, which the attempt watches.
#[derive(Clone, Debug)]
pub struct StopSignal(watch::Receiver<StopRequest>);

impl StopSignal {
    /// Returns the current urgency of the stop request.
    pub fn urgency(&self) -> StopUrgency {
        self.0.borrow().urgency
    }

    /// Returns why the attempt was asked to stop, or `None` if it was not asked.
    pub fn cause(&self) -> Option<StopCause> {
        self.0.borrow().cause
    }

    /// Waits for any stop request. Cancel-safe.
    pub async fn requested(&mut self) {
        self.wait_for_urgency(StopUrgency::Terminate).await;
    }

    /// Waits for a stop request that is more urgent than `urgency`. Cancel-safe.
    pub async fn wait_for_urgency_above(&mut self, urgency: StopUrgency) {
        match urgency {
            StopUrgency::None => self.requested().await,
            StopUrgency::Terminate => self.wait_for_urgency(StopUrgency::Kill).await,
            StopUrgency::Kill => pending().await,
        }
    }

    /// Waits for a stop request of at least this urgency. Cancel-safe.
    pub async fn wait_for_urgency(&mut self, urgency: StopUrgency) {
        if self.0.wait_for(|request| request.urgency >= urgency).await.is_err() {
            // Wait forever, because all requesters are dropped and no stop request can arrive.
            pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn urgency_only_rises_and_the_first_cause_stays() {
        let stopper = StopRequester::new();
        let mut signal = stopper.signal();
        assert_eq!((signal.urgency(), stopper.cause()), (StopUrgency::None, None));
        stopper.escalate(StopUrgency::Terminate, StopCause::Cancelled);
        signal.requested().await;
        stopper.escalate(StopUrgency::Kill, StopCause::ContactLost);
        signal.requested().await;
        signal.wait_for_urgency(StopUrgency::Kill).await;
        stopper.escalate(StopUrgency::Terminate, StopCause::Leaving);
        assert_eq!(
            (signal.urgency(), stopper.cause()),
            (StopUrgency::Kill, Some(StopCause::Cancelled))
        );
    }
}
