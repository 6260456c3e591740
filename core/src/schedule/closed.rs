//! Times that calendars close.

use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A half-open interval of time: `to` is not included.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Interval {
    /// Start.
    pub from: Timestamp,
    /// End.
    pub to: Timestamp,
}

/// Joins touching and overlapping intervals, which must ascend, and drops empty ones.
pub(crate) fn merge_intervals(intervals: Vec<Interval>) -> Vec<Interval> {
    let mut joined: Vec<Interval> = Vec::with_capacity(intervals.len());
    for interval in intervals.into_iter().filter(|interval| interval.from < interval.to) {
        match joined.last_mut() {
            Some(last) if last.to >= interval.from => last.to = last.to.max(interval.to),
            _ => joined.push(interval),
        }
    }
    joined
}

/// A compiled calendar: its closed times as instants.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClosedTimes(pub(crate) Vec<Interval>);

impl ClosedTimes {
    /// Returns the closed interval that contains an instant.
    pub fn closed_interval_at(&self, at: Timestamp) -> Option<Interval> {
        let after = self.0.partition_point(|interval| interval.from <= at);
        let last = self.0.get(after.checked_sub(1)?)?;
        (at < last.to).then_some(*last)
    }

    /// Returns the start of the first closed interval that starts after an instant.
    pub fn next_closed_start(&self, after: Timestamp) -> Option<Timestamp> {
        let at = self.0.partition_point(|interval| interval.from <= after);
        self.0.get(at).map(|interval| interval.from)
    }
}

/// The compiled calendars of one task.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Calendars {
    named: Vec<(String, Arc<ClosedTimes>)>,
    /// The newest generation of any calendar when these were read.
    generation: u64,
}

impl Calendars {
    /// Returns the calendars of a task, in the order in which it names them. A missing calendar closes nothing.
    pub fn new(named: Vec<(String, Arc<ClosedTimes>)>, generation: u64) -> Self {
        Self { named, generation }
    }

    /// Returns the newest generation of any calendar when these were read.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Whether the calendars close no time at all.
    pub fn is_empty(&self) -> bool {
        self.named.iter().all(|(_, closed)| closed.0.is_empty())
    }

    /// Returns the end of the last closed interval of each calendar that has any.
    pub fn last_closed_times(&self) -> impl Iterator<Item = (&str, Timestamp)> {
        self.named.iter().filter_map(|(name, closed)| Some((name.as_str(), closed.0.last()?.to)))
    }

    /// Returns the first calendar that closes an instant, and its closed interval.
    pub fn closed_interval_at(&self, at: Timestamp) -> Option<(&str, Interval)> {
        self.named.iter().find_map(|(name, closed)| Some((name.as_str(), closed.closed_interval_at(at)?)))
    }

    /// Returns the start of the first closed interval of any calendar that starts after an instant.
    pub fn next_closed_start(&self, after: Timestamp) -> Option<Timestamp> {
        self.named.iter().filter_map(|(_, closed)| closed.next_closed_start(after)).min()
    }
}
