//! Gaps and folds of the local clock (daylight saving time).

use std::collections::{BTreeMap, BTreeSet};

use jiff::tz::TimeZone;
use sched_core::schedule::{
    DstPolicy, NextOccurrence, Recurrence, RepeatedTimePolicy, SkippedTimePolicy, Zones as _,
};

use crate::support::{
    BundledZones, Rng, compile_valid, cron_in, format_instants, from_unix_second,
    occurrences_after, rrule_in, seeds, stride, t, to_unix_second,
};

const ZONES: [&str; 44] = [
    "Africa/Cairo",
    "Africa/Casablanca",
    "Africa/El_Aaiun",
    "Africa/Monrovia",
    "America/Adak",
    "America/Asuncion",
    "America/Caracas",
    "America/Godthab",
    "America/Havana",
    "America/New_York",
    "America/Santiago",
    "America/Sao_Paulo",
    "America/Scoresbysund",
    "America/St_Johns",
    "Antarctica/Casey",
    "Antarctica/Troll",
    "Asia/Amman",
    "Asia/Beirut",
    "Asia/Gaza",
    "Asia/Jerusalem",
    "Asia/Kathmandu",
    "Asia/Kolkata",
    "Asia/Manila",
    "Asia/Pyongyang",
    "Asia/Tehran",
    "Asia/Tokyo",
    "Atlantic/Azores",
    "Australia/Adelaide",
    "Australia/Lord_Howe",
    "Australia/Sydney",
    "Etc/GMT+12",
    "Europe/Dublin",
    "Europe/Istanbul",
    "Europe/Lisbon",
    "Europe/London",
    "Europe/Moscow",
    "Europe/Zurich",
    "Pacific/Apia",
    "Pacific/Auckland",
    "Pacific/Chatham",
    "Pacific/Enderbury",
    "Pacific/Kiritimati",
    "Pacific/Kwajalein",
    "UTC",
];

/// Schedule, zone, start of the search, and the occurrences with `dst = shift` and with
/// `dst = skip`.
type Row =
    (&'static str, &'static str, &'static str, &'static [&'static str], &'static [&'static str]);

const CRON_CASES: [Row; 15] = [
    // In Zurich, both the gap and the fold are at 01:00Z.
    (
        "30 2 * * *",
        "Europe/Zurich",
        "2026-03-28T00:00:00Z",
        &["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"],
        &["2026-03-28T01:30:00Z", "2026-03-30T00:30:00Z"],
    ),
    (
        "30 2 * * *",
        "Europe/Zurich",
        "2026-10-24T00:00:00Z",
        &["2026-10-24T00:30:00Z", "2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"],
        &["2026-10-24T00:30:00Z", "2026-10-25T00:30:00Z", "2026-10-26T01:30:00Z"],
    ),
    // A search that starts in the second pass of the fold.
    (
        "30 2 * * *",
        "Europe/Zurich",
        "2026-10-25T01:10:00Z",
        &["2026-10-26T01:30:00Z"],
        &["2026-10-26T01:30:00Z"],
    ),
    // All occurrences in the gap become one, which coincides with the one at the end of the gap.
    (
        "*/10 2,3 * * *",
        "Europe/Zurich",
        "2026-03-28T03:00:00Z",
        &["2026-03-29T01:00:00Z", "2026-03-29T01:10:00Z", "2026-03-29T01:20:00Z"],
        &["2026-03-29T01:00:00Z", "2026-03-29T01:10:00Z", "2026-03-29T01:20:00Z"],
    ),
    (
        "* 2 * * *",
        "Europe/Zurich",
        "2026-03-28T02:00:00Z",
        &["2026-03-29T01:00:00Z", "2026-03-30T00:00:00Z"],
        &["2026-03-30T00:00:00Z", "2026-03-30T00:01:00Z"],
    ),
    // Hours with a wildcard or a step count absolute time: they occur in both passes of a fold, and
    // never in a gap.
    (
        "*/30 * * * *",
        "Europe/Zurich",
        "2026-10-24T23:59:00Z",
        &[
            "2026-10-25T00:00:00Z",
            "2026-10-25T00:30:00Z",
            "2026-10-25T01:00:00Z",
            "2026-10-25T01:30:00Z",
        ],
        &[
            "2026-10-25T00:00:00Z",
            "2026-10-25T00:30:00Z",
            "2026-10-25T01:00:00Z",
            "2026-10-25T01:30:00Z",
        ],
    ),
    (
        "0 */2 * * *",
        "Europe/Zurich",
        "2026-03-28T22:00:00Z",
        &["2026-03-28T23:00:00Z", "2026-03-29T02:00:00Z"],
        &["2026-03-28T23:00:00Z", "2026-03-29T02:00:00Z"],
    ),
    // Lord Howe Island changes by half an hour.
    (
        "15 2 * * *",
        "Australia/Lord_Howe",
        "2026-10-02T16:00:00Z",
        &["2026-10-03T15:30:00Z", "2026-10-04T15:15:00Z"],
        &["2026-10-04T15:15:00Z", "2026-10-05T15:15:00Z"],
    ),
    (
        "45 1 * * *",
        "Australia/Lord_Howe",
        "2026-04-03T16:00:00Z",
        &["2026-04-04T14:45:00Z", "2026-04-05T15:15:00Z"],
        &["2026-04-04T14:45:00Z", "2026-04-05T15:15:00Z"],
    ),
    // In Havana, clocks skip and repeat midnight.
    (
        "0 0 * * *",
        "America/Havana",
        "2025-03-08T06:00:00Z",
        &["2025-03-09T05:00:00Z", "2025-03-10T04:00:00Z"],
        &["2025-03-10T04:00:00Z", "2025-03-11T04:00:00Z"],
    ),
    // `@` words use the zone too.
    (
        "@daily",
        "America/Havana",
        "2025-03-08T06:00:00Z",
        &["2025-03-09T05:00:00Z", "2025-03-10T04:00:00Z"],
        &["2025-03-10T04:00:00Z", "2025-03-11T04:00:00Z"],
    ),
    (
        "30 0 * * *",
        "America/Havana",
        "2025-11-01T05:00:00Z",
        &["2025-11-02T04:30:00Z", "2025-11-03T05:30:00Z"],
        &["2025-11-02T04:30:00Z", "2025-11-03T05:30:00Z"],
    ),
    // Apia skipped 30 December 2011.
    (
        "0 10 * * *",
        "Pacific/Apia",
        "2011-12-29T00:00:00Z",
        &["2011-12-29T20:00:00Z", "2011-12-30T10:00:00Z", "2011-12-30T20:00:00Z"],
        &["2011-12-29T20:00:00Z", "2011-12-30T20:00:00Z"],
    ),
    // In Casablanca, clocks go back for Ramadan.
    (
        "30 2 * * *",
        "Africa/Casablanca",
        "2026-02-14T02:00:00Z",
        &["2026-02-15T01:30:00Z", "2026-02-16T02:30:00Z"],
        &["2026-02-15T01:30:00Z", "2026-02-16T02:30:00Z"],
    ),
    (
        "30 2 * * *",
        "Africa/Casablanca",
        "2026-03-21T03:00:00Z",
        &["2026-03-22T02:00:00Z", "2026-03-23T01:30:00Z"],
        &["2026-03-23T01:30:00Z", "2026-03-24T01:30:00Z"],
    ),
];

#[test]
fn cron_follows_dst_policy_in_gaps_and_folds() {
    for (expr, zone, from, shift, skip) in CRON_CASES {
        for (dst, expected) in [(DstPolicy::Shift, shift), (DstPolicy::Skip, skip)] {
            let found = occurrences_after(
                &compile_valid(&cron_in(expr, zone, dst)),
                t(from),
                expected.len(),
            );
            assert_eq!(format_instants(&found), expected, "{expr} {zone} {dst:?}");
        }
    }
}

const RRULE_CASES: [Row; 8] = [
    // The start is 02:30 local time.
    (
        "FREQ=DAILY",
        "Europe/Zurich",
        "2026-03-28T01:30:00Z",
        &["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"],
        &["2026-03-28T01:30:00Z", "2026-03-30T00:30:00Z"],
    ),
    (
        "FREQ=WEEKLY",
        "Europe/Zurich",
        "2026-03-22T01:30:00Z",
        &["2026-03-22T01:30:00Z", "2026-03-29T01:00:00Z", "2026-04-05T00:30:00Z"],
        &["2026-03-22T01:30:00Z", "2026-04-05T00:30:00Z"],
    ),
    // UNTIL is an instant or a local time, as written.
    (
        "FREQ=DAILY;UNTIL=20260330T003000Z",
        "Europe/Zurich",
        "2026-03-28T01:30:00Z",
        &["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"],
        &["2026-03-28T01:30:00Z", "2026-03-30T00:30:00Z"],
    ),
    (
        "FREQ=DAILY;UNTIL=20260329T023000",
        "Europe/Zurich",
        "2026-03-28T01:30:00Z",
        &["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z"],
        &["2026-03-28T01:30:00Z"],
    ),
    // COUNT does not include dropped occurrences.
    (
        "FREQ=DAILY;COUNT=3",
        "Europe/Zurich",
        "2026-03-28T01:30:00Z",
        &["2026-03-28T01:30:00Z", "2026-03-29T01:00:00Z", "2026-03-30T00:30:00Z"],
        &["2026-03-28T01:30:00Z", "2026-03-30T00:30:00Z", "2026-03-31T00:30:00Z"],
    ),
    // Absolute time: every sixth hour, whatever the local time.
    (
        "FREQ=HOURLY;INTERVAL=6",
        "Europe/Zurich",
        "2026-03-28T21:00:00Z",
        &["2026-03-28T21:00:00Z", "2026-03-29T03:00:00Z", "2026-03-29T09:00:00Z"],
        &["2026-03-28T21:00:00Z", "2026-03-29T03:00:00Z", "2026-03-29T09:00:00Z"],
    ),
    // The filter uses local time: 02:15 occurs twice.
    (
        "FREQ=HOURLY;BYHOUR=2;BYMINUTE=15",
        "Europe/Zurich",
        "2026-10-24T12:00:00Z",
        &["2026-10-25T00:15:00Z", "2026-10-25T01:15:00Z", "2026-10-26T01:15:00Z"],
        &["2026-10-25T00:15:00Z", "2026-10-25T01:15:00Z", "2026-10-26T01:15:00Z"],
    ),
    // An hour is always 3600 seconds, even if the clock changes by half an hour.
    (
        "FREQ=HOURLY",
        "Australia/Lord_Howe",
        "2026-10-03T14:40:00Z",
        &["2026-10-03T14:40:00Z", "2026-10-03T15:40:00Z", "2026-10-03T16:40:00Z"],
        &["2026-10-03T14:40:00Z", "2026-10-03T15:40:00Z", "2026-10-03T16:40:00Z"],
    ),
];

#[test]
fn rrules_follow_dst_policy_in_gaps_and_folds() {
    for (rule, zone, start, shift, skip) in RRULE_CASES {
        for (dst, expected) in [(DstPolicy::Shift, shift), (DstPolicy::Skip, skip)] {
            let recurrence = compile_valid(&rrule_in(rule, start, zone, dst));
            let found = occurrences_after(&recurrence, t("1970-01-01T00:00:00Z"), expected.len());
            assert_eq!(format_instants(&found), expected, "{rule} {zone} {dst:?}");
            if rule.contains("UNTIL") || rule.contains("COUNT") {
                assert_eq!(
                    recurrence.next_after(found[found.len() - 1]),
                    NextOccurrence::Exhausted,
                    "{rule} {dst:?}"
                );
            }
        }
    }
}

/// A schedule that occurs at given local times.
#[derive(Clone, Copy, Debug)]
struct Times {
    hours: Option<&'static [i64]>,
    minutes: &'static [i64],
}

impl Times {
    const fn daily(hours: &'static [i64], minutes: &'static [i64]) -> Self {
        Self { hours: Some(hours), minutes }
    }

    /// Whether a minute of local time, counted from 1970, is one of them.
    fn has(self, local: i64) -> bool {
        self.hours.is_none_or(|hours| hours.contains(&local.div_euclid(60).rem_euclid(24)))
            && self.minutes.contains(&local.rem_euclid(60))
    }
}

fn jiff_instant(unix_second: i64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(unix_second).expect("in range")
}

fn bundled_zone(name: &str) -> TimeZone {
    let zone = BundledZones::new().zone(name);
    zone.unwrap_or_else(|| panic!("{name} is in the bundled data"))
}

/// Returns the minutes around a clock change as (instant, local time), in minutes.
fn minutes_around_change(zone: &TimeZone, change: i64) -> Option<Vec<(i64, i64)>> {
    let from = change / 60 - 2000;
    let read = |minute: i64| {
        let offset = zone.to_offset(jiff::Timestamp::from_second(minute * 60).ok()?).seconds();
        // Some zones had offsets with seconds in the seventies; a model in minutes cannot represent
        // them.
        (offset % 60 == 0).then_some((minute, minute + i64::from(offset / 60)))
    };
    (from..from + 4000).map(read).collect()
}

/// Returns the expected instants: those at which the clock shows one of the times, and those of
/// skipped times.
fn expected_instants(
    clock: &[(i64, i64)],
    shown: &BTreeMap<i64, Vec<i64>>,
    times: Times,
    dst: DstPolicy,
) -> Vec<i64> {
    let (gap, fold) = match dst {
        DstPolicy::Shift => (SkippedTimePolicy::Shift, RepeatedTimePolicy::First),
        DstPolicy::Skip => (SkippedTimePolicy::Skip, RepeatedTimePolicy::First),
        DstPolicy::Exactly(gap, fold) => (gap, fold),
    };
    let mut found = BTreeSet::new();
    for (local, instants) in shown {
        if times.has(*local) {
            match fold {
                RepeatedTimePolicy::First => found.extend(instants.first()),
                RepeatedTimePolicy::Second => found.extend(instants.last()),
                RepeatedTimePolicy::Both => found.extend(instants),
            }
        }
    }
    for pair in clock.windows(2) {
        let (_, last) = pair[0];
        let (instant, local) = pair[1];
        for skipped in
            (last + 1..local).filter(|local| times.has(*local) && !shown.contains_key(local))
        {
            match gap {
                SkippedTimePolicy::Shift => found.insert(instant),
                SkippedTimePolicy::Later => found.insert(instant + skipped - last - 1),
                SkippedTimePolicy::Skip => false,
            };
        }
    }
    found.remove(&clock[0].0);
    found.into_iter().collect()
}

/// Returns the clock changes of a zone from 1970 to 2100; after 2040 only every ninth, because they
/// are regular.
fn changes(zone: &TimeZone) -> Vec<i64> {
    let all = zone.following(jiff_instant(200_000));
    let all = all.map(|change| change.timestamp().as_second()).take_while(|at| *at < 4_102_444_800);
    let all: Vec<i64> = all.collect();
    all.iter()
        .enumerate()
        .filter(|(i, at)| **at < 2_208_988_800 || i % 9 == 0)
        .map(|(_, at)| *at)
        .collect()
}

/// Returns the occurrences after minute `from`, up to minute `to`.
fn occurrences_between(recurrence: &Recurrence, from: i64, to: i64) -> Vec<i64> {
    let mut found = Vec::new();
    let mut at = from_unix_second(from * 60);
    while let NextOccurrence::At(next) = recurrence.next_after(at) {
        assert!(next > at, "{next} is not after {at}");
        if to_unix_second(next) > to * 60 {
            break;
        }
        found.push(to_unix_second(next) / 60);
        at = next;
    }
    found
}

/// Cron expressions, and equivalent rules that start at [`WALL_CLOCK_RULE_START`].
const WALL_CLOCK_CASES: [(&str, Times); 5] = [
    ("0 0 * * *", Times::daily(&[0], &[0])),
    ("*/15 2 * * *", Times::daily(&[2], &[0, 15, 30, 45])),
    ("30 1,23 * * *", Times::daily(&[1, 23], &[30])),
    ("FREQ=DAILY;BYHOUR=2;BYMINUTE=5,55;BYSECOND=0", Times::daily(&[2], &[5, 55])),
    (
        "FREQ=MONTHLY;BYMONTHDAY=1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,\
         25,26,27,28,29,30,31;BYHOUR=0,3;BYMINUTE=30;BYSECOND=0",
        Times::daily(&[0, 3], &[30]),
    ),
];

/// Earlier than every examined clock change.
const WALL_CLOCK_RULE_START: &str = "1969-12-01T00:00:00Z";

fn compile_wall_clock_rule(rule: &str, zone: &str, dst: DstPolicy) -> Recurrence {
    compile_valid(&if rule.starts_with("FREQ") {
        rrule_in(rule, WALL_CLOCK_RULE_START, zone, dst)
    } else {
        cron_in(rule, zone, dst)
    })
}

// Tier: ci.
#[test]
fn occurrences_around_clock_changes_match_the_model() {
    let mut compared = 0;
    let mut number = 0;
    for name in ZONES {
        let zone = bundled_zone(name);
        let mut wall = Vec::new();
        for (rule, times) in WALL_CLOCK_CASES {
            for (dst, _) in DstPolicy::ALL {
                wall.push((compile_wall_clock_rule(rule, name, dst), times, dst));
            }
        }
        // Only an exact policy makes such an expression follow the wall clock.
        let hourly = Times { hours: None, minutes: &[0, 20, 40] };
        for (dst, _) in DstPolicy::ALL.into_iter().skip(2) {
            wall.push((compile_wall_clock_rule("*/20 * * * *", name, dst), hourly, dst));
        }
        let stepped = compile_valid(&cron_in("*/20 * * * *", name, DstPolicy::Shift));
        let rule = rrule_in(
            "FREQ=MINUTELY;INTERVAL=20;BYHOUR=1,2",
            "1970-01-01T00:00:00Z",
            name,
            DstPolicy::Shift,
        );
        let filtered = compile_valid(&rule);
        for change in changes(&zone).into_iter().step_by(stride()) {
            let Some(clock) = minutes_around_change(&zone, change) else {
                continue;
            };
            let from = clock[0].0;
            let to = clock[clock.len() - 1].0;
            let place = format!("{name} at {}", from_unix_second(change));
            // The instants at which the clock shows each time.
            let mut shown: BTreeMap<i64, Vec<i64>> = BTreeMap::new();
            for (instant, local) in &clock {
                shown.entry(*local).or_default().push(*instant);
            }
            // Each change tests the policies without an exact fold, and one of the others.
            number += 1;
            let others = DstPolicy::ALL[2 + number % 9].0;
            let tested = [DstPolicy::Shift, DstPolicy::Skip, others];
            for (recurrence, times, dst) in wall.iter().filter(|(.., dst)| tested.contains(dst)) {
                let expected = expected_instants(&clock, &shown, *times, *dst);
                let found = occurrences_between(recurrence, from, to);
                assert_eq!(found, expected, "{place} {dst:?} {times:?}");
                compared += 1;
            }
            let when = |passes: &dyn Fn(i64, i64) -> bool| -> Vec<i64> {
                clock[1..]
                    .iter()
                    .filter(|(at, local)| passes(*at, *local))
                    .map(|(at, _)| *at)
                    .collect()
            };
            let expected = when(&|_, local| local % 20 == 0);
            assert_eq!(occurrences_between(&stepped, from, to), expected, "{place}");
            let expected = when(&|at, local| {
                at % 20 == 0 && (1..=2).contains(&local.div_euclid(60).rem_euclid(24))
            });
            assert_eq!(occurrences_between(&filtered, from, to), expected, "{place}");
        }
    }
    assert!(compared > 20_000 / stride(), "{compared} changes compared");
}

#[test]
fn daily_cron_occurs_once_per_day_from_1970_to_2100() {
    for name in ZONES.into_iter().step_by(stride()) {
        let zone = bundled_zone(name);
        let recurrence = compile_valid(&cron_in("30 2 * * *", name, DstPolicy::Shift));
        let mut days = 0;
        let mut shifted = 0;
        let mut at = from_unix_second(0);
        while let NextOccurrence::At(next) = recurrence.next_after(at)
            && to_unix_second(next) < 4_102_444_800
        {
            assert!(next > at, "{name}: {next} is not after {at}");
            at = next;
            days += 1;
            let shown = zone.to_datetime(jiff_instant(to_unix_second(at))).time();
            shifted += i32::from(shown != jiff::civil::time(2, 30, 0, 0));
        }
        // 130 years have 47,482 days. A zone can skip or repeat a day, and few zones change at
        // 02:30, at most once a year.
        assert!((47_480..=47_483).contains(&days), "{name}: {days} days");
        assert!(shifted <= 140, "{name}: {shifted} days shifted");
    }
}

/// Tests a daily time in the middle of every gap and fold of every zone. It occurs once a day: at
/// the first instant with that local time, or at the clock change if it is skipped.
#[test]
fn daily_time_inside_any_gap_or_fold_occurs_once() {
    let zones = BundledZones::new();
    let mut compared = 0;
    for name in zones.names().into_iter().step_by(stride()) {
        let Some(zone) = zones.zone(&name) else { continue };
        for change in changes(&zone).into_iter().filter(|at| *at < 2_145_916_800) {
            let offset = |at: i64| i64::from(zone.to_offset(jiff_instant(at)).seconds());
            let before = offset(change - 1);
            let after = offset(change);
            let middle = (change + (before + after) / 2).div_euclid(60) * 60;
            let size = (before - after).abs();
            // Changes of less than two minutes have no minute in the middle; changes of a day
            // include every time of day.
            if !(120..=43_200).contains(&size) {
                continue;
            }
            let time = middle.rem_euclid(86_400) / 60;
            let expr = format!("{} {} * * *", time % 60, time / 60);
            let next = |dst: DstPolicy| {
                let recurrence = compile_valid(&cron_in(&expr, &name, dst));
                let first = recurrence.next_after(from_unix_second(change - size - 1)).at();
                first.map(|at| {
                    (to_unix_second(at), recurrence.next_after(at).at().map(to_unix_second))
                })
            };
            let [(shifted, after_shifted), (skipped, _)] =
                [DstPolicy::Shift, DstPolicy::Skip].map(|dst| next(dst).expect("it is daily"));
            let place = format!("{name} {expr} at {}", from_unix_second(change));
            let first_time = middle - before;
            if after > before {
                assert_eq!(shifted, change, "{place}");
                assert!(skipped > change + size, "{place}: {}", from_unix_second(skipped));
            } else {
                assert_eq!((shifted, skipped), (first_time, first_time), "{place}");
            }
            // It does not occur again in the second pass of a fold, and is not lost on the next
            // day.
            let later = after_shifted.expect("it is daily") - shifted;
            assert!((43_000..130_000).contains(&later), "{place}: again after {later} s");
            compared += 1;
        }
    }
    // The number of changes depends on the zone data.
    assert!(compared > 7_000 / stride(), "{compared} changes compared");
}

/// A search from any instant gives the same result as walking from occurrence to occurrence.
#[test]
fn search_from_any_instant_matches_sequential_iteration() {
    const RULES: [&str; 10] = [
        "FREQ=DAILY;BYHOUR=0,1,2,3;BYMINUTE=0,30",
        "FREQ=DAILY;INTERVAL=3",
        "FREQ=WEEKLY;INTERVAL=2;BYDAY=SU,WE;BYHOUR=2",
        "FREQ=MONTHLY;BYDAY=SU;BYSETPOS=-1,1;BYHOUR=1,2",
        "FREQ=YEARLY;BYMONTH=3,10;BYDAY=-1SU,2SU;BYHOUR=2,3",
        "FREQ=HOURLY;INTERVAL=7",
        "FREQ=HOURLY;INTERVAL=5;BYMINUTE=15,45",
        "FREQ=HOURLY;BYMINUTE=5,10;BYSETPOS=-1",
        "FREQ=MINUTELY;INTERVAL=45;BYHOUR=1,2,3",
        "FREQ=SECONDLY;INTERVAL=1000;BYDAY=SU",
    ];
    for seed in seeds("search_from_any_instant_matches_sequential_iteration") {
        let mut rng = Rng(seed);
        for _ in 0..400 {
            let zone = *rng.pick(&ZONES);
            let rule = *rng.pick(&RULES);
            let dst = *rng.pick(&[DstPolicy::Shift, DstPolicy::Skip]);
            let start = from_unix_second(rng.in_range(0, 3_000_000_000));
            let recurrence = compile_valid(&rrule_in(rule, &start.to_string(), zone, dst));
            let walked = occurrences_after(&recurrence, start.plus_millis(-1), 100);
            let last = walked[walked.len() - 1].millis_since(start);
            for _ in 0..20 {
                let from = start.plus_millis(rng.in_range(-1000, last - 1));
                let expected = walked.iter().find(|at| **at > from).copied();
                assert_eq!(
                    recurrence.next_after(from).at(),
                    expected,
                    "{rule} {zone} {dst:?} from {start} after {from}"
                );
            }
        }
    }
}
