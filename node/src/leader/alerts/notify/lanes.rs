//! A lane is a queue of notifications for one receiver. It keeps them in order and batches them
//! into messages.
//!
//! A lane sends its next message only after all attempts to send the previous message are over. A
//! receiver therefore never learns that a problem was closed before it learns that the problem was
//! opened.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sched_core::task::NotifyTarget;
use tokio::time::Instant;

use crate::leader::alerts::outbox::Route;
use crate::shared::shares::{Permit, QuotaKey, Shares};

/// A batch of notifications is sent once no new notification has arrived for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(5);

/// Longest time that a notification is held back to be batched with later notifications.
const GATHERING_PERIOD_MAX: Duration = Duration::from_secs(30);

/// Describes where a notification is sent, and how it is batched with other notifications.
#[derive(Clone, Debug)]
pub(super) struct Destination {
    pub(super) lane: QuotaKey,
    pub(super) route: Route,
    pub(super) to: NotifyTarget,
    pub(super) namespace: String,
    /// Whether sending is delayed so that further notifications can join the same message.
    pub(super) gathers: bool,
    pub(super) items_max: usize,
    /// Whether the notification reports the end of a run, rather than a problem.
    pub(super) is_end: bool,
    /// Whether to send a separate message for each namespace. This is set after the receiver
    /// rejects a message that combined several namespaces.
    pub(super) is_split: bool,
}

/// The notifications that are sent as one message. The batch holds only their numbers; their
/// content is in the tables.
pub(super) struct Batch {
    pub(super) destination: Destination,
    pub(super) numbers: Vec<u64>,
    /// Number of failed attempts to send this batch under the current leader.
    pub(super) tries: u32,
    /// Earliest time of the next attempt.
    pub(super) not_before: Instant,
    /// Whether `not_before` comes from the receiver's `Retry-After` header. If so, all messages to
    /// that receiver wait until then.
    pub(super) pauses_receiver: bool,
}

/// A notification that waits in a lane.
struct WaitingNotice {
    number: u64,
    namespace: QuotaKey,
    /// Counts against the namespace's quota until the notification leaves the lane.
    _permit: Permit,
}

/// Arrival times of the first and the last waiting notification of a lane.
#[derive(Clone, Copy)]
struct Arrivals {
    first: Instant,
    last: Instant,
}

struct Lane {
    destination: Destination,
    waiting: VecDeque<WaitingNotice>,
    /// `None` if there is nothing to send.
    arrivals: Option<Arrivals>,
}

impl Lane {
    /// Returns when the lane's next message is due, or `None` if there is nothing to send.
    fn due_at(&self) -> Option<Instant> {
        let Arrivals { first, last } = self.arrivals?;

        let is_gathering =
            self.destination.gathers && self.waiting.len() < self.destination.items_max;
        if is_gathering {
            Some((last + QUIET_PERIOD).min(first + GATHERING_PERIOD_MAX))
        } else {
            Some(first)
        }
    }

    /// Removes the oldest notifications, as many as fit into one message.
    fn take_batch(&mut self, now: Instant) -> Batch {
        let count = self.waiting.len().min(self.destination.items_max);
        let numbers = self.waiting.drain(..count).map(|notice| notice.number).collect();
        if self.waiting.is_empty() {
            self.arrivals = None;
        }

        Batch {
            destination: self.destination.clone(),
            numbers,
            tries: 0,
            not_before: now,
            pauses_receiver: false,
        }
    }
}

/// All lanes (ordered notification queues) that have a message waiting or in flight.
pub(super) struct Lanes {
    lanes: BTreeMap<QuotaKey, Lane>,
    /// Lanes that have something to send and no message in flight.
    idle: Vec<QuotaKey>,
    waiting: Shares,
    share: usize,
}

impl Lanes {
    /// Creates an empty set of lanes. `share` limits the number of waiting notifications per
    /// namespace.
    pub(super) fn new(share: usize) -> Self {
        Self { lanes: BTreeMap::new(), idle: Vec::new(), waiting: Shares::default(), share }
    }

    /// Queues the notification with this `number` in the lane for `destination`, and schedules a
    /// message. If `number` is `None`, only the message is scheduled.
    ///
    /// If the destination's namespace has used up its quota, this drops the namespace's oldest
    /// notification in the lane, and returns the dropped notification's number.
    pub(super) fn push(
        &mut self,
        destination: Destination,
        number: Option<u64>,
        now: Instant,
    ) -> Option<u64> {
        let namespace = QuotaKey::from_name(&destination.namespace);
        let lane = self.lanes.entry(destination.lane).or_insert_with(|| {
            self.idle.push(destination.lane);
            Lane { destination: destination.clone(), waiting: VecDeque::new(), arrivals: None }
        });
        lane.destination = destination;

        let first = lane.arrivals.map_or(now, |arrivals| arrivals.first);
        lane.arrivals = Some(Arrivals { first, last: now });
        let number = number?;

        let index_to_drop = if self.waiting.has_room_for(namespace, self.share) {
            None
        } else {
            lane.waiting.iter().position(|notice| notice.namespace == namespace)
        };
        let permit = self.waiting.take(namespace);
        lane.waiting.push_back(WaitingNotice { number, namespace, _permit: permit });

        let dropped = lane.waiting.remove(index_to_drop?)?;
        Some(dropped.number)
    }

    /// Returns when the next message is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.idle.iter().filter_map(|key| self.lanes.get(key)?.due_at()).min()
    }

    /// Removes and returns the batches that are due. A lane yields no further batch until
    /// [`Lanes::finish`] is called for it.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Batch> {
        let mut batches = Vec::new();
        self.idle.retain(|key| match self.lanes.get_mut(key) {
            Some(lane) if lane.due_at() <= Some(now) => {
                batches.push(lane.take_batch(now));
                false
            }
            _ => true,
        });
        batches
    }

    /// Lets a lane send its next message, after the previous message was delivered or abandoned.
    pub(super) fn finish(&mut self, key: QuotaKey) {
        match self.lanes.get(&key) {
            Some(lane) if lane.arrivals.is_some() => self.idle.push(key),
            _ => {
                self.lanes.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn destination(namespace: &str) -> Destination {
        Destination {
            lane: QuotaKey(1),
            route: Route::new(namespace, ""),
            to: NotifyTarget::Channel("ops".to_owned()),
            namespace: namespace.to_owned(),
            gathers: true,
            items_max: 200,
            is_end: false,
            is_split: false,
        }
    }

    #[test]
    fn hundred_failures_within_a_minute_make_two_messages() {
        let mut lanes = Lanes::new(1000);
        let start = Instant::now();
        let mut sizes = Vec::new();
        for step in 0..200 {
            let now = start + Duration::from_millis(600 * step);
            if step < 100 {
                lanes.push(destination(&step.to_string()), Some(step), now);
            }
            for batch in lanes.take_due(now) {
                sizes.push(batch.numbers.len());
                lanes.finish(batch.destination.lane);
            }
        }
        assert_eq!(sizes, [51, 49]);
        assert!(lanes.lanes.is_empty());
    }

    #[test]
    fn message_waits_for_the_one_before_it() {
        let mut lanes = Lanes::new(10);
        let start = Instant::now();
        lanes.push(destination("a"), Some(0), start);
        assert_eq!(lanes.next_due(), Some(start + QUIET_PERIOD));
        let later = start + 2 * GATHERING_PERIOD_MAX;
        assert_eq!(lanes.take_due(later)[0].numbers, [0]);
        lanes.push(destination("a"), Some(1), start);
        assert!(lanes.take_due(later).is_empty() && lanes.next_due().is_none());
        lanes.finish(QuotaKey(1));
        assert_eq!(lanes.take_due(later)[0].numbers, [1]);
    }

    #[test]
    fn flood_in_a_shared_lane_drops_only_its_own_oldest_notifications() {
        let mut lanes = Lanes::new(3);
        let pushed = (0..).zip(["b", "a", "a", "a", "a", "a", "b"]);
        let dropped = pushed.filter_map(|(number, namespace)| {
            lanes.push(destination(namespace), Some(number), Instant::now())
        });
        assert_eq!(dropped.collect::<Vec<_>>(), [1, 2]);
    }
}
