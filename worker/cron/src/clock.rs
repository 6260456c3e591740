//! Decides which minutes are due, also when the clock jumps. The rules are those of cron(8).
//!
//! Cron counts minutes of local time, so a change to or from summer time is a jump like any other.

use std::fs;
use std::time::SystemTime;

use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use sched_crontab::{LocalMinute, Times};

use crate::Paths;

pub(crate) const MINUTE_MS: i64 = 60_000;

/// After a jump of at most this many minutes, every skipped minute is made up for. The likely cause
/// is a busy machine.
const SMALL_JUMP_MINUTES_MAX: i64 = 5;

/// A longer jump is a correction of a wrong clock. Nothing is made up for, and nothing is held
/// back.
const JUMP_MINUTES_MAX: i64 = 180;

/// Returns the time in milliseconds since 1970 UTC.
pub(crate) fn now_ms() -> i64 {
    Timestamp::try_from(SystemTime::now()).map_or(0, Timestamp::as_millisecond)
}

/// The time zone in which the lines of a machine are due.
pub(crate) struct Zone {
    /// Its IANA name. It is empty if the machine does not tell it.
    pub(crate) name: String,
    pub(crate) rules: TimeZone,
}

impl Zone {
    /// Reads the zone as the C library does: from `$TZ`, or else from `/etc/localtime`, or else
    /// UTC.
    pub(crate) fn read(paths: &Paths) -> Self {
        let variable = std::env::var("TZ").unwrap_or_default();
        let variable = variable.trim_start_matches(':');
        let file = match variable {
            "" => paths.resolve("/etc/localtime"),
            _ if variable.starts_with('/') => variable.into(),
            _ => format!("/usr/share/zoneinfo/{variable}").into(),
        };

        let data = fs::read(&file).unwrap_or_default();
        let Ok(rules) = TimeZone::tzif("local", &data) else {
            return match TimeZone::posix(variable) {
                Ok(rules) => Self { name: String::new(), rules },
                Err(_) => Self { name: "UTC".to_owned(), rules: TimeZone::UTC },
            };
        };

        // The name is in the path of the file, or in that of its link's target. A mere copy has its
        // name only in `/etc/timezone`.
        let target = fs::read_link(&file).unwrap_or(file);
        let name = match target.to_string_lossy().split_once("zoneinfo/") {
            Some((_, name)) => name.to_owned(),
            None => fs::read_to_string(paths.resolve("/etc/timezone")).unwrap_or_default(),
        };
        Self { name: name.trim().to_owned(), rules }
    }

    fn offset_ms(&self, at_ms: i64) -> i64 {
        let at = Timestamp::from_millisecond(at_ms).unwrap_or_default();
        i64::from(self.rules.to_offset(at).seconds()) * 1000
    }

    /// Returns the number of the local minute at a time. Local minutes count from 1970.
    pub(crate) fn local_minute(&self, at_ms: i64) -> i64 {
        (at_ms + self.offset_ms(at_ms)).div_euclid(MINUTE_MS)
    }

    /// Returns the time at which a recent local minute began. A minute that the change to summer
    /// time has left out counts as the current one.
    pub(crate) fn start_ms(&self, local_minute: i64, now_ms: i64) -> i64 {
        let offset_ms = self.offset_ms(now_ms);
        let start_ms = local_minute * MINUTE_MS - offset_ms;
        if self.offset_ms(start_ms) == offset_ms {
            return start_ms;
        }
        now_ms - now_ms.rem_euclid(MINUTE_MS)
    }
}

/// Which lines may start for a minute. A line is *fixed* if it names its times of day.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Selection {
    All,
    Fixed,
    NotFixed,
}

/// A local minute whose lines are to start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DueMinute {
    pub(crate) number: i64,
    pub(crate) selection: Selection,
}

impl DueMinute {
    /// Whether a line with this schedule starts.
    pub(crate) fn starts(self, times: &Times) -> bool {
        let is_selected = match self.selection {
            Selection::All => true,
            Selection::Fixed => times.is_fixed(),
            Selection::NotFixed => !times.is_fixed(),
        };
        is_selected && times.matches(self.on_the_wall())
    }

    fn on_the_wall(self) -> LocalMinute {
        let as_if_utc = Timestamp::from_millisecond(self.number * MINUTE_MS).unwrap_or_default();
        let time = Offset::UTC.to_datetime(as_if_utc);
        LocalMinute {
            minute: time.minute().cast_unsigned(),
            hour: time.hour().cast_unsigned(),
            day: time.day().cast_unsigned(),
            month: time.month().cast_unsigned(),
            weekday: time.weekday().to_sunday_zero_offset().cast_unsigned(),
        }
    }
}

/// How far the lines have been started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MinuteClock {
    /// The local minute that was handled last.
    pub(crate) seen: i64,
    /// The latest local minute whose fixed lines have started. It is ahead of `seen` while the
    /// clock repeats a time.
    pub(crate) reached: i64,
}

impl MinuteClock {
    /// Returns a clock on which `minute` is over.
    pub(crate) fn after(minute: i64) -> Self {
        Self { seen: minute, reached: minute }
    }

    /// Moves on to the local minute `now`, and returns the minutes that have become due.
    pub(crate) fn advance(&mut self, now: i64) -> Vec<DueMinute> {
        if now == self.seen {
            return Vec::new();
        }
        self.seen = now;

        let due = |selection| move |number| DueMinute { number, selection };
        let jump = now - self.reached;
        if -JUMP_MINUTES_MAX < jump && jump <= 0 {
            return vec![due(Selection::NotFixed)(now)];
        }

        let skipped = self.reached + 1..=now;
        self.reached = now;
        match jump {
            1..=SMALL_JUMP_MINUTES_MAX => skipped.map(due(Selection::All)).collect(),
            _ if (1..=JUMP_MINUTES_MAX).contains(&jump) => {
                let mut minutes: Vec<_> = skipped.map(due(Selection::Fixed)).collect();
                minutes.push(due(Selection::NotFixed)(now));
                minutes
            }
            _ => vec![due(Selection::All)(now)],
        }
    }
}

#[cfg(test)]
mod tests {
    use sched_crontab::Schedule;

    use super::*;

    /// Returns for which minutes a line starts, if the clock shows these minutes after midnight.
    fn starts(schedule: &str, readings: &[i64]) -> Vec<i64> {
        let Ok((Schedule::Times(times), _)) = Schedule::parse(schedule.as_bytes()) else {
            panic!("{schedule}")
        };

        let mut clock = MinuteClock::after(readings[0]);
        let due = readings.iter().flat_map(|now| clock.advance(*now));
        due.filter(|minute| minute.starts(&times)).map(|minute| minute.number).collect()
    }

    #[test]
    fn jumps_of_the_clock_are_handled_as_by_cron() {
        for (case, schedule, readings, expected) in [
            ("the minute of the start", "* * * * *", &[0, 0, 1, 1, 2][..], &[1, 2][..]),
            ("a busy machine", "* * * * *", &[0, 3], &[1, 2, 3]),
            ("summer time, fixed", "30 2 * * *", &[119, 180, 181], &[150]),
            ("summer time, not fixed", "*/30 * * * *", &[119, 180, 181], &[180]),
            ("winter time, fixed", "0 2 * * *", &[119, 120, 179, 120, 121, 180], &[120]),
            ("winter time, not fixed", "0 * * * *", &[119, 120, 179, 120, 180], &[120, 120, 180]),
            ("a correction forward", "30 2 * * *", &[0, 400], &[]),
            ("a correction back", "30 2 * * *", &[149, 150, 400, 149, 150], &[150, 150]),
        ] {
            assert_eq!(starts(schedule, readings), expected, "{case}");
        }
    }

    #[test]
    fn minute_that_summer_time_has_left_out_is_due_at_the_change() {
        let rules = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let zone = Zone { name: String::new(), rules };
        let change_ms = "2027-03-28T01:00:00Z".parse::<Timestamp>().unwrap().as_millisecond();

        let now_ms = change_ms + MINUTE_MS + 500;
        let now = zone.local_minute(now_ms);
        assert_eq!(zone.start_ms(now - 1, now_ms), change_ms);
        assert_eq!(zone.start_ms(now - 31, now_ms), change_ms + MINUTE_MS);
    }
}
