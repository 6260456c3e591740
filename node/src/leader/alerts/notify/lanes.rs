//! Lanes keep notifications in order, and gather them into messages.
//!
//! A lane has one message under way at a time, through all its attempts. So the end of a problem never overtakes its beginning.

use crate::leader::alerts::outbox::Route;
use crate::shared::shares::{Permit, QuotaKey, Shares};
use sched_core::task::NotifyTarget;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// A lane that gathers notifications sends them when no new one has arrived for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(5);
/// Longest time that a notification waits in a lane for others to join its message.
const GATHERING_PERIOD_MAX: Duration = Duration::from_secs(30);

/// Where a notification goes, and how it is combined with others into messages.
#[derive(Clone, Debug)]
pub(super) struct Destination {
    pub(super) lane: QuotaKey,
    pub(super) route: Route,
    pub(super) to: NotifyTarget,
    pub(super) namespace: String,
    /// Whether it waits for further notifications.
    pub(super) gathers: bool,
    pub(super) items_max: usize,
    /// Whether it reports the end of a run.
    pub(super) is_end: bool,
    /// Whether each namespace gets a message of its own, because the receiver has rejected a shared one.
    pub(super) is_split: bool,
}

/// The notifications of one message. Their content is in the tables.
pub(super) struct Batch {
    pub(super) destination: Destination,
    pub(super) numbers: Vec<u64>,
    /// Failed attempts of this leader.
    pub(super) tries: u32,
    /// Earliest time of the next attempt.
    pub(super) not_before: Instant,
    /// Whether the receiver has asked for that pause, which then holds for all its messages.
    pub(super) pauses_receiver: bool,
}

struct Lane {
    destination: Destination,
    /// The numbers of the waiting notifications, each with its namespace and a permit from that namespace's share.
    waiting: VecDeque<(u64, QuotaKey, Permit)>,
    /// When the first and the last notification came, if a message is wanted.
    arrivals: Option<(Instant, Instant)>,
}

impl Lane {
    fn due_at(&self) -> Option<Instant> {
        let (first, last) = self.arrivals?;
        let waits = self.destination.gathers && self.waiting.len() < self.destination.items_max;
        Some(if waits { (last + QUIET_PERIOD).min(first + GATHERING_PERIOD_MAX) } else { first })
    }
}

/// All lanes that have work.
pub(super) struct Lanes {
    lanes: BTreeMap<QuotaKey, Lane>,
    /// Lanes that want a message and have none under way.
    idle: Vec<QuotaKey>,
    waiting: Shares,
    share: usize,
}

impl Lanes {
    /// Returns lanes in which `share` notifications of a namespace can wait.
    pub(super) fn new(share: usize) -> Self {
        Self { lanes: BTreeMap::new(), idle: Vec::new(), waiting: Shares::default(), share }
    }

    /// Asks for a message, with a notification or without one. If its namespace has used up its share, drops and returns the oldest
    /// notification of that namespace in the lane.
    pub(super) fn push(&mut self, destination: Destination, number: Option<u64>, now: Instant) -> Option<u64> {
        let namespace = QuotaKey::from_name(&destination.namespace);
        let lane = self.lanes.entry(destination.lane).or_insert_with(|| {
            self.idle.push(destination.lane);
            Lane { destination: destination.clone(), waiting: VecDeque::new(), arrivals: None }
        });
        lane.destination = destination;
        lane.arrivals = Some((lane.arrivals.map_or(now, |(first, _)| first), now));
        let is_full = !self.waiting.has_room_for(namespace, self.share);
        let oldest = is_full.then(|| lane.waiting.iter().position(|(_, key, _)| *key == namespace));
        lane.waiting.push_back((number?, namespace, self.waiting.take(namespace)));
        lane.waiting.remove(oldest??).map(|(number, ..)| number)
    }

    /// Returns when the next message is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.idle.iter().filter_map(|key| self.lanes.get(key)?.due_at()).min()
    }

    /// Takes the messages that are due. Their lanes wait until [`Lanes::finish`].
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Batch> {
        let mut batches = Vec::new();
        self.idle.retain(|key| {
            let Some(lane) = self.lanes.get_mut(key).filter(|lane| lane.due_at() <= Some(now)) else {
                return true;
            };
            let count = lane.waiting.len().min(lane.destination.items_max);
            let numbers = lane.waiting.drain(..count).map(|(number, ..)| number).collect();
            lane.arrivals = lane.arrivals.filter(|_| !lane.waiting.is_empty());
            batches.push(Batch {
                destination: lane.destination.clone(),
                numbers,
                tries: 0,
                not_before: now,
                pauses_receiver: false,
            });
            false
        });
        batches
    }

    /// Frees a lane whose message was accepted or given up.
    pub(super) fn finish(&mut self, key: QuotaKey) {
        match self.lanes.get(&key) {
            Some(lane) if lane.arrivals.is_some() => self.idle.push(key),
            _ => drop(self.lanes.remove(&key)),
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
        let (mut lanes, start, mut sizes) = (Lanes::new(1000), Instant::now(), Vec::new());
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
        let (mut lanes, start) = (Lanes::new(10), Instant::now());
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
        let dropped =
            pushed.filter_map(|(number, namespace)| lanes.push(destination(namespace), Some(number), Instant::now()));
        assert_eq!(dropped.collect::<Vec<_>>(), [1, 2]);
    }
}
