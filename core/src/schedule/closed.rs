//! Time intervals during which a calendar is closed, so that its tasks do not run.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// A half-open interval of time: `to` is not included.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Interval {
    /// Start.
    pub from: Timestamp,
    /// End.
    pub to: Timestamp,
}

/// Merges intervals that touch or overlap, and drops empty intervals. The input must be sorted.
pub(crate) fn merge_intervals(intervals: Vec<Interval>) -> Vec<Interval> {
    let mut merged: Vec<Interval> = Vec::with_capacity(intervals.len());
    for interval in intervals.into_iter().filter(|interval| interval.from < interval.to) {
        match merged.last_mut() {
            Some(last) if last.to >= interval.from => last.to = last.to.max(interval.to),
            _ => merged.push(interval),
        }
    }
    merged
}

/// A compiled calendar, which lists the time intervals in which the calendar is closed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClosedTimes(pub(crate) Vec<Interval>);

impl ClosedTimes {
    /// If the calendar is closed at the time `at`, returns the interval that contains this time.
    pub fn closed_interval_at(&self, at: Timestamp) -> Option<Interval> {
        // Only the last interval that has started by `at` can contain it.
        let started_count = self.0.partition_point(|interval| interval.from <= at);
        let last = self.0[..started_count].last()?;
        (at < last.to).then_some(*last)
    }

    /// Returns the start of the first closed interval that starts after an instant.
    pub fn next_closed_start(&self, after: Timestamp) -> Option<Timestamp> {
        let index = self.0.partition_point(|interval| interval.from <= after);
        self.0.get(index).map(|interval| interval.from)
    }
}

/// The compiled calendars of one task.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Calendars {
    named: Vec<(String, Arc<ClosedTimes>)>,
    /// The highest generation of any calendar in the cluster at the time when these calendars were
    /// read.
    generation: u64,
}

impl Calendars {
    /// Bundles a task's compiled calendars, in the order in which the task lists them. A calendar
    /// that is missing counts as always open.
    pub fn new(named: Vec<(String, Arc<ClosedTimes>)>, generation: u64) -> Self {
        Self { named, generation }
    }

    /// Returns the highest generation that any calendar in the cluster had when these calendars
    /// were read.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Whether all calendars are always open.
    pub fn is_empty(&self) -> bool {
        self.named.iter().all(|(_, closed)| closed.0.is_empty())
    }

    /// Returns each calendar's name and the time at which its last closed interval ends. Calendars
    /// without closed intervals are left out.
    pub fn last_closed_times(&self) -> impl Iterator<Item = (&str, Timestamp)> {
        self.named.iter().filter_map(|(name, closed)| Some((name.as_str(), closed.0.last()?.to)))
    }

    /// Finds the first calendar that is closed at the time `at`. Returns the calendar's name, and
    /// its interval that contains this time.
    pub fn closed_interval_at(&self, at: Timestamp) -> Option<(&str, Interval)> {
        self.named
            .iter()
            .find_map(|(name, closed)| Some((name.as_str(), closed.closed_interval_at(at)?)))
    }

    /// Returns the earliest time after `after` at which one of the calendars closes.
    pub fn next_closed_start(&self, after: Timestamp) -> Option<Timestamp> {
        self.named.iter().filter_map(|(_, closed)| closed.next_closed_start(after)).min()
    }
}
