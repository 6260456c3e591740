//! The order in which waiting notifications are sent. A receiver that hangs does not block the others.
//!
//! Only numbers and receivers are in memory; the notifications themselves are read from the tables.

use sched_core::limits::PENDING_NOTIFICATIONS_MAX;
use sched_core::task::NotifyTarget;
use std::collections::VecDeque;
use tokio::time::Instant;

/// Maximum number in flight.
const IN_FLIGHT_MAX: usize = 16;
/// Maximum number in flight per receiver, so that one that hangs does not block all others.
const IN_FLIGHT_PER_RECEIVER_MAX: usize = 4;

/// A notification that waits for its next attempt.
#[derive(Clone, Debug)]
pub(super) struct PendingNotice {
    pub(super) number: u64,
    to: NotifyTarget,
    /// Failed attempts of this leader.
    pub(super) tries: u32,
    /// Earliest time of the next attempt.
    pub(super) not_before: Option<Instant>,
}

/// Waiting notifications, and the receivers of those in flight.
#[derive(Default)]
pub(super) struct Queue {
    /// Number of the first notification that is not in the queue yet.
    pub(super) next: u64,
    waiting: VecDeque<PendingNotice>,
    in_flight: Vec<NotifyTarget>,
}

impl Queue {
    /// Adds a new notification.
    pub(super) fn push(&mut self, number: u64, to: NotifyTarget) {
        self.requeue(PendingNotice {
            number,
            to,
            tries: 0,
            not_before: None,
        });
    }

    /// Adds a notification after a failed attempt.
    pub(super) fn requeue(&mut self, waiting: PendingNotice) {
        self.waiting.push_back(waiting);
    }

    /// Takes the oldest notification that can be sent now. The caller must call [`Queue::mark_send_finished`] afterwards.
    pub(super) fn take_sendable(&mut self, now: Instant) -> Option<PendingNotice> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        let may_go = |waiting: &PendingNotice| {
            waiting.not_before.is_none_or(|at| at <= now) && self.has_capacity_for(&waiting.to)
        };
        let index = self.waiting.iter().position(may_go)?;
        let waiting = self.waiting.remove(index)?;
        self.in_flight.push(waiting.to.clone());
        Some(waiting)
    }

    /// Forgets notifications before `head`, which the state has dropped, once there are many. Returns their number.
    pub(super) fn forget_before(&mut self, head: u64) -> u64 {
        let before = self.waiting.len() as u64;
        // Rarely, because it looks at all of them.
        if before <= 2 * PENDING_NOTIFICATIONS_MAX {
            return 0;
        }
        self.waiting.retain(|waiting| waiting.number >= head);
        before - self.waiting.len() as u64
    }

    fn has_capacity_for(&self, to: &NotifyTarget) -> bool {
        self.in_flight.iter().filter(|other| *other == to).count() < IN_FLIGHT_PER_RECEIVER_MAX
    }

    /// Marks a notification as no longer in flight.
    pub(super) fn mark_send_finished(&mut self, waiting: &PendingNotice) {
        if let Some(index) = self.in_flight.iter().position(|to| *to == waiting.to) {
            self.in_flight.swap_remove(index);
        }
    }

    /// Returns the earliest time at which a delayed notification can be sent.
    pub(super) fn next_due(&self) -> Option<Instant> {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return None;
        }
        let free = self.waiting.iter().filter(|waiting| self.has_capacity_for(&waiting.to));
        free.filter_map(|waiting| waiting.not_before).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn webhook(url: &str) -> NotifyTarget {
        NotifyTarget::Webhook { url: url.into() }
    }

    #[test]
    fn a_hanging_receiver_does_not_block_others() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        (0..100).for_each(|number| queue.push(number, webhook("http://hangs")));
        queue.push(100, webhook("http://answers"));
        let taken: Vec<_> = std::iter::from_fn(|| queue.take_sendable(now)).collect();
        let numbers: Vec<_> = taken.iter().map(|waiting| waiting.number).collect();
        assert_eq!(numbers, [0, 1, 2, 3, 100]);
        queue.mark_send_finished(&taken[0]);
        assert_eq!(queue.take_sendable(now).unwrap().number, 4);
        assert!(queue.take_sendable(now).is_none());
    }

    #[test]
    fn notifications_in_flight_are_bounded() {
        let mut queue = Queue::default();
        for number in 0..2 * IN_FLIGHT_MAX as u64 {
            queue.push(number, webhook(&format!("http://{number}")));
        }
        assert_eq!(
            std::iter::from_fn(|| queue.take_sendable(Instant::now())).count(),
            IN_FLIGHT_MAX
        );
    }

    #[test]
    fn notifications_that_the_state_has_dropped_are_forgotten() {
        let (mut queue, last) = (Queue::default(), 2 * PENDING_NOTIFICATIONS_MAX);
        (0..last).for_each(|number| queue.push(number, webhook("http://hangs")));
        assert_eq!(queue.forget_before(PENDING_NOTIFICATIONS_MAX), 0);
        queue.push(last, webhook("http://hangs"));
        assert_eq!(
            queue.forget_before(PENDING_NOTIFICATIONS_MAX),
            PENDING_NOTIFICATIONS_MAX
        );
        assert_eq!(
            queue.take_sendable(Instant::now()).unwrap().number,
            PENDING_NOTIFICATIONS_MAX
        );
    }

    #[test]
    fn a_delayed_notification_does_not_block_others() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        let later = now + Duration::from_secs(1);
        queue.push(1, webhook("http://x"));
        let mut first = queue.take_sendable(now).unwrap();
        queue.mark_send_finished(&first);
        first.not_before = Some(later);
        queue.requeue(first);
        assert_eq!(queue.next_due(), Some(later));
        queue.push(2, webhook("http://x"));
        assert_eq!(queue.take_sendable(now).unwrap().number, 2);
        assert!(queue.take_sendable(now).is_none());
        assert_eq!(queue.take_sendable(later).unwrap().number, 1);
    }
}
