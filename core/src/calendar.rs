//! Calendars: named sets of closed days and intervals. A task does not run while one of its
//! calendars is closed.
//!
//! A calendar is stored as the user gave it: as local days in a time zone, and as intervals between
//! instants. Time zone data differs between hosts, so only the leader converts a calendar into
//! [`ClosedTimes`]. The leader does this when an occurrence is due, and `apply` checks that no
//! calendar has changed in the meantime.
//!
//! A calendar can take its contents from an iCalendar file ([`CalendarSource`]). The leader reads
//! the file every day, and updates the calendar if the contents have changed.

use serde::{Deserialize, Serialize};

use crate::schedule::{ClosedTimes, Interval, ScheduleError, Zones, day_bounds, merge_intervals};
use crate::task::TaskStatus;
use crate::time::Timestamp;

/// Warning threshold for calendars that are running out. If a calendar's last closed time is at
/// most this far in the future, someone has probably forgotten to extend the calendar.
pub const CALENDAR_END_WARNING_MS: i64 = 30 * 86_400_000;

/// Interval at which a calendar's source file is read again.
pub const SOURCE_REFRESH_INTERVAL_MS: i64 = 86_400_000;

/// Delay after the first failed attempt to read a source. Each further delay is three times as
/// long, up to [`SOURCE_RETRY_MS_MAX`].
const SOURCE_RETRY_MS: i64 = 5 * 60_000;

/// Longest delay between two attempts to read a calendar's source.
const SOURCE_RETRY_MS_MAX: i64 = 6 * 3_600_000;

/// An alarm is raised once reading a calendar's source has failed this many times in a row. The
/// retries take long enough that a mere restart of the source's server raises no alarm.
const SOURCE_FAILURES_MAX: u32 = 3;

/// A calendar's definition. The days are sorted and unique. The intervals are sorted, and neither
/// overlap nor touch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CalendarSpec {
    /// Free text.
    pub description: String,
    /// IANA name of the time zone in which the calendar's days are interpreted.
    pub zone: String,
    /// Whole local days, as days since 1970-01-01.
    pub days: Vec<i32>,
    /// Intervals during which the calendar is closed.
    pub intervals: Vec<Interval>,
    /// The iCalendar file from which the days and intervals are refreshed, if any.
    pub source: Option<Box<CalendarSource>>,
}

/// Location and import options of an iCalendar file that is read again every day.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CalendarSource {
    /// URL of the file: http or https. The URL can contain secrets, so it is hidden from users with
    /// the viewer role.
    pub url: String,
    /// IANA time zone for whole days, and for times that specify no zone. If this is empty, the
    /// zone named in the file is used.
    pub zone: String,
    /// Only events that contain one of these strings are imported. If the list is empty, all events
    /// are imported.
    pub only: Vec<String>,
    /// Events that contain one of these strings are ignored.
    pub except: Vec<String>,
    /// Days and intervals during which the calendar stays open, regardless of the file's events.
    /// They are stored as strings, in the syntax that users enter.
    pub open: Vec<String>,
    /// Whether the calendar is closed outside the events instead of during them.
    pub invert: bool,
    /// Rejects the file if anything in it cannot be read.
    pub strict: bool,
}

/// The result of recent attempts to read a calendar's source, and the time of the next attempt.
/// Each calendar with a source has this record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SourceStatus {
    /// Time at which the source was last read successfully.
    pub read_at: Timestamp,
    /// Time of the next attempt.
    pub next_at: Timestamp,
    /// Number of failed attempts since the source was last read successfully.
    pub failures: u32,
    /// Error message of the latest attempt. Empty if that attempt succeeded.
    pub problem: String,
}

impl SourceStatus {
    /// Returns the status of a calendar source that was just read successfully.
    pub fn after_success(now: Timestamp) -> Self {
        Self {
            read_at: now,
            next_at: now.plus_millis(SOURCE_REFRESH_INTERVAL_MS),
            failures: 0,
            problem: String::new(),
        }
    }

    /// Returns the calendar source's new status after a failed attempt to read it.
    #[must_use]
    pub fn after_failure(&self, now: Timestamp, error: &str) -> Self {
        let delay = SOURCE_RETRY_MS.saturating_mul(3i64.saturating_pow(self.failures));
        Self {
            read_at: self.read_at,
            next_at: now.plus_millis(delay.min(SOURCE_RETRY_MS_MAX)),
            failures: self.failures.saturating_add(1),
            problem: error.to_owned(),
        }
    }

    /// Whether the calendar's source must be read now. Also returns true if `next_at` is more than
    /// one refresh interval in the future, which means that the clock has been set back.
    pub fn is_due(&self, now: Timestamp) -> bool {
        self.next_at <= now || self.next_at.millis_since(now) > SOURCE_REFRESH_INTERVAL_MS
    }

    /// Whether the source has failed often enough for an alarm.
    pub fn is_failing(&self) -> bool {
        self.failures >= SOURCE_FAILURES_MAX
    }
}

impl CalendarSpec {
    /// Returns a normalized calendar: sorts the days and joins the intervals.
    pub fn new(
        description: String,
        zone: String,
        mut days: Vec<i32>,
        mut intervals: Vec<Interval>,
    ) -> Self {
        days.sort_unstable();
        days.dedup();
        intervals.sort_unstable();
        Self { description, zone, days, intervals: merge_intervals(intervals), source: None }
    }

    /// Returns the number of days and intervals.
    pub fn entry_count(&self) -> usize {
        self.days.len() + self.intervals.len()
    }
}

/// A stored calendar.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Calendar {
    /// The definition.
    pub spec: CalendarSpec,
    /// Version number that grows with every change. No two calendars ever have the same generation,
    /// even if a calendar is deleted and created again under the same name.
    pub generation: u64,
    /// Time of the last change, according to the leader's clock.
    pub changed_at: Timestamp,
}

impl ClosedTimes {
    /// Converts a calendar's days into instants.
    ///
    /// # Errors
    /// Fails if the zone is unknown.
    pub fn compile(spec: &CalendarSpec, zones: &dyn Zones) -> Result<Self, ScheduleError> {
        let mut intervals = spec.intervals.clone();
        for (from, to) in day_bounds(&spec.days, &spec.zone, zones)? {
            intervals.push(Interval { from, to });
        }

        intervals.sort_unstable();
        Ok(Self(merge_intervals(intervals)))
    }
}

/// Returns the calendars that cannot be deleted because this task uses them. The list is empty if
/// the task has ended.
pub fn calendars_in_use(status: &TaskStatus) -> &[String] {
    if status.state.is_ended() { &[] } else { &status.bounds.calendars }
}

/// The days that a calendar may name, as days since 1970-01-01: 0001-01-01 to 9999-12-31.
pub const SUPPORTED_DAYS: std::ops::RangeInclusive<i32> = -719_162..=2_932_896;

#[cfg(test)]
mod tests {
    use super::*;

    fn t(s: i64) -> Timestamp {
        Timestamp::from_millis(s * 1000)
    }

    fn interval(from: i64, to: i64) -> Interval {
        Interval { from: t(from), to: t(to) }
    }

    struct BundledZones;
    impl Zones for BundledZones {
        fn zone(&self, name: &str) -> Option<jiff::tz::TimeZone> {
            jiff::tz::TimeZoneDatabase::bundled().get(name).ok()
        }
    }

    fn compile_days(zone: &str, days: Vec<i32>) -> Option<ClosedTimes> {
        let spec = CalendarSpec::new(String::new(), zone.into(), days, Vec::new());
        ClosedTimes::compile(&spec, &BundledZones).ok()
    }

    #[test]
    fn touching_intervals_are_joined() {
        let parts = vec![
            interval(30, 40),
            interval(0, 10),
            interval(10, 20),
            interval(5, 5),
            interval(15, 18),
        ];
        let spec = CalendarSpec::new(String::new(), "UTC".into(), vec![3, 1, 3], parts);
        assert_eq!(spec.days, [1, 3]);
        assert_eq!(spec.intervals, [interval(0, 20), interval(30, 40)]);
        assert_eq!(spec.entry_count(), 4);
    }

    #[test]
    fn source_is_read_daily_and_retried_with_backoff() {
        const MINUTE: i64 = 60;
        let first = SourceStatus::after_success(t(100));
        assert!(!first.is_due(t(100 + 86_399)) && first.is_due(t(100 + 86_400)));

        let mut status = first.clone();
        let mut now = t(100 + 86_400);
        let mut delays = Vec::new();
        for _ in 0..6 {
            status = status.after_failure(now, "no answer");
            delays.push((status.next_at.millis_since(now) / 1000 / MINUTE, status.is_failing()));
            now = status.next_at;
        }
        let expected = [(5, false), (15, false), (45, true), (135, true), (360, true), (360, true)];
        assert_eq!(delays, expected);
        assert_eq!((status.read_at, status.problem.as_str()), (first.read_at, "no answer"));

        let often = SourceStatus { failures: u32::MAX, ..status };
        assert_eq!(often.after_failure(now, "").next_at.millis_since(now), SOURCE_RETRY_MS_MAX);
        assert!(!SourceStatus::after_success(now).is_failing());

        // The clock was a year ahead when it was read.
        assert!(SourceStatus::after_success(t(31_536_000)).is_due(t(0)));
    }

    #[test]
    fn interval_ends_are_exclusive() {
        let closed = ClosedTimes(vec![interval(10, 20), interval(30, 40)]);
        for (at, expected) in [
            (9, None),
            (10, Some(interval(10, 20))),
            (19, Some(interval(10, 20))),
            (20, None),
            (39, Some(interval(30, 40))),
            (40, None),
        ] {
            assert_eq!(closed.closed_interval_at(t(at)), expected, "{at}");
        }
        assert_eq!(closed.next_closed_start(t(9)), Some(t(10)));
        assert_eq!(closed.next_closed_start(t(10)), Some(t(30)));
        assert_eq!(closed.next_closed_start(t(30)), None);
    }

    /// (zone, day, first instant, first instant of the next day): days that are not 24 hours long,
    /// or do not start at midnight.
    #[test]
    fn calendar_days_begin_and_end_in_local_time() {
        for (zone, day, from, to) in [
            ("UTC", "2027-01-01", "2027-01-01T00:00:00Z", "2027-01-02T00:00:00Z"),
            ("Europe/Zurich", "2027-03-28", "2027-03-27T23:00:00Z", "2027-03-28T22:00:00Z"),
            ("Europe/Zurich", "2027-10-31", "2027-10-30T22:00:00Z", "2027-10-31T23:00:00Z"),
            // The clock jumps from 00:00 to 01:00.
            ("America/Havana", "2024-03-10", "2024-03-10T05:00:00Z", "2024-03-11T04:00:00Z"),
            ("Pacific/Kiritimati", "2027-01-01", "2026-12-31T10:00:00Z", "2027-01-01T10:00:00Z"),
        ] {
            let date: jiff::civil::Date = day.parse().expect("a date");
            let epoch = jiff::civil::date(1970, 1, 1);
            let days = date.since((jiff::Unit::Day, epoch)).expect("days").get_days();
            let closed = compile_days(zone, vec![days]).expect("compiles");
            let expected = Interval {
                from: from.parse().expect("an instant"),
                to: to.parse().expect("an instant"),
            };
            assert_eq!(closed.0, [expected], "{zone} {day}");
        }

        // Apia skipped 30 December 2011. Consecutive days are one interval. The first and the last
        // supported day compile like any other.
        let apia = |days| compile_days("Pacific/Apia", days);
        assert_eq!(apia(vec![15_338]), Some(ClosedTimes(Vec::new())));
        let row = apia((15_330..15_345).collect()).expect("compiles");
        assert_eq!(row.0.len(), 1);
        let ends = apia(vec![*SUPPORTED_DAYS.start(), *SUPPORTED_DAYS.end()]).expect("compiles");
        assert_eq!(ends.0.len(), 2);
        assert!(compile_days("Mars/Olympus", vec![1]).is_none());
    }
}
