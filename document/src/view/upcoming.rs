//! Upcoming runs, and runs that wait for capacity.

use super::{Instant, format_instant};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// A task that runs within a range of time.
#[derive(Serialize, JsonSchema, Debug)]
pub struct UpcomingView {
    pub id: u64,
    pub name: Option<String>,
    pub namespace: String,
    /// The zone of its times, by its IANA name.
    pub time_zone: String,
    /// Its first runs within the range, at most 60.
    pub times: Vec<Instant>,
    /// There are more.
    pub more: bool,
}

impl From<v1::TimelineTask> for UpcomingView {
    fn from(task: v1::TimelineTask) -> Self {
        Self {
            id: task.id,
            name: task.name,
            namespace: task.namespace,
            time_zone: Some(task.zone).filter(|zone| !zone.is_empty()).unwrap_or_else(|| "UTC".to_owned()),
            times: task.ahead_unix_ms.into_iter().map(format_instant).collect(),
            more: task.more_ahead,
        }
    }
}

/// A group whose capacity is in use.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ConcurrencyGroupView {
    pub namespace: String,
    pub name: String,
    /// Runs that use its capacity.
    pub taken: u64,
    /// Runs that wait for capacity.
    pub blocked: u64,
}

impl From<v1::Group> for ConcurrencyGroupView {
    fn from(group: v1::Group) -> Self {
        Self { namespace: group.namespace, name: group.name, taken: group.taken, blocked: group.blocked }
    }
}

/// Totals of a past minute, or the expected starts of a future one. A minute without an entry had no leader, or nothing to do.
#[derive(Serialize, JsonSchema, Default, Debug)]
pub struct MinuteTotalsView {
    /// Its beginning.
    pub at: Instant,
    /// Starts to come. With more than 10,000 tasks, they are estimated.
    pub expected: u64,
    /// Runs that were given to a worker.
    pub started: u64,
    pub finished: u32,
    pub failed: u32,
    pub cancelled: u32,
    /// Occurrences.
    pub missed: u64,
    /// Occurrences.
    pub skipped: u64,
}

impl From<v1::Minute> for MinuteTotalsView {
    fn from(minute: v1::Minute) -> Self {
        Self {
            at: format_instant(minute.begins_unix_ms),
            expected: 0,
            started: minute.started.into_iter().map(u64::from).sum(),
            finished: minute.finished,
            failed: minute.failed,
            cancelled: minute.cancelled,
            missed: minute.missed,
            skipped: minute.skipped,
        }
    }
}

impl From<v1::ExpectedMinute> for MinuteTotalsView {
    fn from(minute: v1::ExpectedMinute) -> Self {
        Self { at: format_instant(minute.begins_unix_ms), expected: minute.starts, ..Self::default() }
    }
}
