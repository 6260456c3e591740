//! A slow model of RRULEs: it examines each day or slot, and uses another calendar library
//! (chrono). Only the interpretation of RFC 5545 is shared with the engine.

use std::collections::BTreeSet;

use chrono::{DateTime, Datelike, Days, NaiveDate, NaiveDateTime, NaiveTime, Timelike};
use sched_core::schedule::{DstPolicy, NextOccurrence, Recurrence, Schedule, ScheduleError};

use crate::support::{Rng, compile, from_unix_second, seeds, stride, to_unix_second};

const FREQS: [&str; 7] = ["YEARLY", "MONTHLY", "WEEKLY", "DAILY", "HOURLY", "MINUTELY", "SECONDLY"];
const WEEKDAYS: [&str; 7] = ["MO", "TU", "WE", "TH", "FR", "SA", "SU"];

/// Number of days or slots that the model examines.
const EXAMINED_STEPS: i64 = 4000;
/// Rule sets per seed; `RULES=n` changes the number.
const RULE_SETS_PER_SEED: usize = 3000;

#[derive(Clone, Debug, Default)]
struct Rule {
    freq: usize,
    interval: i64,
    wkst: i64,
    count: Option<usize>,
    until: Option<NaiveDateTime>,
    months: Vec<i64>,
    month_days: Vec<i64>,
    year_days: Vec<i64>,
    weeks: Vec<i64>,
    easter: Vec<i64>,
    /// (ordinal or 0, weekday)
    weekdays: Vec<(i64, i64)>,
    hours: Vec<i64>,
    minutes: Vec<i64>,
    seconds: Vec<i64>,
    positions: Vec<i64>,
}

fn random_rule(rng: &mut Rng, start: NaiveDateTime) -> Rule {
    let freq = rng.in_range(0, 6) as usize;
    let mut rule = Rule { freq, interval: 1, ..Rule::default() };
    if rng.percent(50) {
        rule.interval = rng.in_range(2, [4, 14, 9, 40, 60, 500, 9000][freq]);
    }
    if rng.percent(30) {
        rule.wkst = rng.in_range(0, 6);
    }
    if rng.percent(30) {
        rule.months = rng.distinct_numbers(1, 12, 4);
    }
    if rng.percent(25) {
        rule.month_days =
            rng.distinct_numbers(-31, 31, 4).into_iter().filter(|d| *d != 0).collect();
    }
    if rng.percent(8) {
        rule.year_days =
            rng.distinct_numbers(-366, 366, 6).into_iter().filter(|d| *d != 0).collect();
    }
    if rng.percent(if freq == 0 { 10 } else { 2 }) {
        // Counted from the end, the last days of a year can belong to week -52 or -53 of the next
        // year. python-dateutil and the engine do not support that.
        rule.weeks = rng.distinct_numbers(-51, 53, 4).into_iter().filter(|n| *n != 0).collect();
    }
    if rng.percent(if freq == 0 { 8 } else { 2 }) {
        rule.easter = rng.distinct_numbers(-80, 240, 4);
    }
    if rng.percent(45) {
        for _ in 0..rng.in_range(1, 4) {
            let nth = match freq {
                0 if rng.percent(15) => rng.in_range(-53, 53),
                0 | 1 if rng.percent(50) => rng.in_range(-5, 5),
                _ => 0,
            };
            rule.weekdays.push((nth, rng.in_range(0, 6)));
        }
    }
    if rng.percent(if freq >= 4 { 50 } else { 30 }) {
        rule.hours = rng.distinct_numbers(0, 23, 4);
    }
    if rng.percent(30) {
        rule.minutes = rng.distinct_numbers(0, 59, 4);
    }
    if rng.percent(25) {
        rule.seconds = rng.distinct_numbers(0, 59, 4);
    }
    if rng.percent(15) {
        rule.positions = rng.distinct_numbers(-5, 5, 3).into_iter().filter(|p| *p != 0).collect();
    }
    if rng.percent(20) {
        rule.count = Some(rng.in_range(1, 60) as usize);
    } else if rng.percent(15) {
        rule.until = Some(start + chrono::Duration::seconds(rng.in_range(60, 300_000_000)));
    }
    rule
}

fn format_rule(rule: &Rule) -> String {
    let mut text = format!(
        "FREQ={};INTERVAL={};WKST={}",
        FREQS[rule.freq], rule.interval, WEEKDAYS[rule.wkst as usize]
    );
    let mut list = |name: &str, values: &[i64]| {
        if !values.is_empty() {
            let values: Vec<String> = values.iter().map(i64::to_string).collect();
            text.push_str(&format!(";{name}={}", values.join(",")));
        }
    };
    list("BYMONTH", &rule.months);
    list("BYMONTHDAY", &rule.month_days);
    list("BYYEARDAY", &rule.year_days);
    list("BYWEEKNO", &rule.weeks);
    list("BYEASTER", &rule.easter);
    list("BYHOUR", &rule.hours);
    list("BYMINUTE", &rule.minutes);
    list("BYSECOND", &rule.seconds);
    list("BYSETPOS", &rule.positions);
    if !rule.weekdays.is_empty() {
        let named = |(nth, day): &(i64, i64)| match nth {
            0 => WEEKDAYS[*day as usize].to_owned(),
            _ => format!("{nth}{}", WEEKDAYS[*day as usize]),
        };
        text.push_str(&format!(
            ";BYDAY={}",
            rule.weekdays.iter().map(named).collect::<Vec<_>>().join(",")
        ));
    }
    if let Some(count) = rule.count {
        text.push_str(&format!(";COUNT={count}"));
    }
    if let Some(until) = rule.until {
        text.push_str(&format!(";UNTIL={}", until.format("%Y%m%dT%H%M%SZ")));
    }
    text
}

/// Easter by Butcher's algorithm.
fn easter(year: i32) -> NaiveDate {
    let a = year % 19;
    let b = year / 100;
    let c = year % 100;
    let d = b / 4;
    let e = b % 4;
    let g = (b - (b + 8) / 25 + 1) / 3;
    let h = (19 * a + b - d - g + 15) % 30;
    let l = (32 + 2 * e + 2 * (c / 4) - h - c % 4) % 7;
    let m = (a + 11 * h + 22 * l) / 451;
    let month_and_day = h + l - 7 * m + 114;
    NaiveDate::from_ymd_opt(year, (month_and_day / 31) as u32, (month_and_day % 31 + 1) as u32)
        .expect("a date")
}

fn weekday(date: NaiveDate) -> i64 {
    i64::from(date.weekday().num_days_from_monday())
}

/// Returns which occurrence of its weekday the date is, counted from `first` and back from `last`.
fn ordinals(date: NaiveDate, first: NaiveDate, last: NaiveDate) -> (i64, i64) {
    ((date - first).num_days() / 7 + 1, (last - date).num_days() / 7 + 1)
}

/// Returns a date's week number, counted from the start and from the end of its year. A week
/// belongs to the year that has four of its days.
fn week_numbers(date: NaiveDate, wkst: i64) -> [i64; 2] {
    let fourth = |date: NaiveDate| {
        let into = (weekday(date) - wkst).rem_euclid(7);
        date + chrono::Duration::days(3 - into)
    };
    let middle = fourth(date);
    let weeks_before = |year: i32| {
        (fourth(NaiveDate::from_ymd_opt(year, 1, 4).expect("a date")) - middle).num_days() / 7
    };
    [1 - weeks_before(middle.year()), -weeks_before(middle.year() + 1)]
}

impl Rule {
    fn day_passes(&self, date: NaiveDate, start: NaiveDateTime) -> bool {
        let any = |list: &[i64], values: &[i64]| {
            list.is_empty() || values.iter().any(|v| list.contains(v))
        };
        let year_end = NaiveDate::from_ymd_opt(date.year(), 12, 31).expect("a date");
        let month_first = date.with_day(1).expect("a date");
        let month_end =
            month_first.checked_add_months(chrono::Months::new(1)).expect("a date") - Days::new(1);
        let no_day_part = self.weeks.is_empty()
            && self.year_days.is_empty()
            && self.month_days.is_empty()
            && self.weekdays.is_empty()
            && self.easter.is_empty();
        let implied = match self.freq {
            0 if no_day_part => {
                date.day() == start.day()
                    && (!self.months.is_empty() || date.month() == start.month())
            }
            1 if no_day_part => date.day() == start.day(),
            2 if no_day_part => date.weekday() == start.weekday(),
            _ => true,
        };
        let back = |n: u32, last: u32| i64::from(n) - i64::from(last) - 1;
        let weekday_passes = self.weekdays.is_empty()
            || self.weekdays.iter().any(|(nth, day)| {
                let year_first = NaiveDate::from_ymd_opt(date.year(), 1, 1).expect("a date");
                let (from, to) = if self.freq == 0 && self.months.is_empty() {
                    ordinals(date, year_first, year_end)
                } else {
                    ordinals(date, month_first, month_end)
                };
                *day == weekday(date) && (*nth == 0 || *nth == from || *nth == -to)
            });
        implied
            && any(&self.months, &[i64::from(date.month())])
            && any(&self.month_days, &[i64::from(date.day()), back(date.day(), month_end.day())])
            && any(
                &self.year_days,
                &[i64::from(date.ordinal()), back(date.ordinal(), year_end.ordinal())],
            )
            && any(&self.weeks, &week_numbers(date, self.wkst))
            && any(&self.easter, &[(date - easter(date.year())).num_days()])
            && weekday_passes
    }

    /// Keeps the members selected by BYSETPOS.
    fn apply_positions(&self, set: Vec<NaiveDateTime>) -> Vec<NaiveDateTime> {
        let len = set.len() as i64;
        let named =
            |i: i64| self.positions.iter().any(|p| if *p > 0 { p - 1 == i } else { len + p == i });
        let kept = set
            .into_iter()
            .enumerate()
            .filter(|(i, _)| self.positions.is_empty() || named(*i as i64));
        kept.map(|(_, at)| at).collect()
    }

    /// Returns the number of the period that contains a day.
    fn period(&self, date: NaiveDate) -> i64 {
        match self.freq {
            0 => i64::from(date.year()),
            1 => i64::from(date.year()) * 12 + i64::from(date.month0()),
            2 => (i64::from(date.num_days_from_ce()) - 1 - self.wkst).div_euclid(7),
            _ => i64::from(date.num_days_from_ce()),
        }
    }

    /// Returns the occurrences, and the time up to which the model is complete.
    fn occurrences(&self, start: NaiveDateTime) -> (Vec<NaiveDateTime>, NaiveDateTime) {
        let (mut all, mut end) = if self.freq <= 3 {
            self.occurrences_by_period(start)
        } else {
            self.occurrences_by_slot(start)
        };
        all.retain(|at| *at >= start && self.until.is_none_or(|until| *at <= until));
        if let Some(count) = self.count {
            if all.len() >= count {
                end = NaiveDateTime::MAX;
            }
            all.truncate(count);
        }
        if self.until.is_some_and(|until| until < end) {
            end = NaiveDateTime::MAX;
        }
        (all, end)
    }

    fn times(&self, start: NaiveDateTime) -> Vec<NaiveTime> {
        let or = |list: &[i64], implied: u32| {
            if list.is_empty() { vec![i64::from(implied)] } else { list.to_vec() }
        };
        let mut times = Vec::new();
        for hour in or(&self.hours, start.hour()) {
            for minute in or(&self.minutes, start.minute()) {
                for second in or(&self.seconds, start.second()) {
                    let time = NaiveTime::from_hms_opt(hour as u32, minute as u32, second as u32);
                    times.push(time.expect("a time"));
                }
            }
        }
        times
    }

    fn occurrences_by_period(&self, start: NaiveDateTime) -> (Vec<NaiveDateTime>, NaiveDateTime) {
        let times = self.times(start);
        let mut all = Vec::new();
        let mut set: Vec<NaiveDateTime> = Vec::new();
        let mut date = match self.freq {
            0 => NaiveDate::from_ymd_opt(start.year(), 1, 1).expect("a date"),
            1 => start.date().with_day(1).expect("a date"),
            2 => start.date() - Days::new((weekday(start.date()) - self.wkst).rem_euclid(7) as u64),
            _ => start.date(),
        };
        let first = self.period(date);
        let mut current = first;
        for _ in 0..EXAMINED_STEPS {
            if self.period(date) != current {
                all.extend(self.apply_positions(std::mem::take(&mut set)));
                current = self.period(date);
            }
            if (current - first) % self.interval == 0 && self.day_passes(date, start) {
                set.extend(times.iter().map(|time| date.and_time(*time)));
            }
            date = date + Days::new(1);
        }
        // The last period may be incomplete, so the model ends at its start.
        while self.period(date - Days::new(1)) == current {
            date = date - Days::new(1);
        }
        (all, date.and_time(NaiveTime::MIN))
    }

    fn occurrences_by_slot(&self, start: NaiveDateTime) -> (Vec<NaiveDateTime>, NaiveDateTime) {
        let unit = [3600, 60, 1][self.freq - 4];
        let origin = start.and_utc().timestamp().div_euclid(unit) * unit;
        let has = |list: &[i64], value: u32| list.is_empty() || list.contains(&i64::from(value));
        let mut all = Vec::new();
        for slot in 0..EXAMINED_STEPS {
            let at = origin + slot * self.interval * unit;
            let shown = DateTime::from_timestamp(at, 0).expect("an instant").naive_utc();
            let passes = self.day_passes(shown.date(), start)
                && has(&self.hours, shown.hour())
                && (unit > 60 || has(&self.minutes, shown.minute()))
                && (unit > 1 || has(&self.seconds, shown.second()));
            if !passes {
                continue;
            }
            let or = |list: &[i64], implied: u32, finer: bool| match (finer, list) {
                (false, _) => vec![0],
                (true, []) => vec![i64::from(implied)],
                (true, list) => list.to_vec(),
            };
            let mut set = Vec::new();
            for minute in or(&self.minutes, start.minute(), unit > 60) {
                for second in or(&self.seconds, start.second(), unit > 1) {
                    set.push(shown + chrono::Duration::seconds(minute * 60 + second));
                }
            }
            all.extend(self.apply_positions(set));
        }
        let end = origin + EXAMINED_STEPS * self.interval * unit;
        (all, DateTime::from_timestamp(end, 0).expect("an instant").naive_utc())
    }
}

/// Returns some instants in seconds, often none.
fn random_dates(rng: &mut Rng, start: i64, among: &[i64]) -> Vec<i64> {
    if !rng.percent(25) {
        return Vec::new();
    }
    (0..rng.in_range(1, 6))
        .map(|_| match among {
            [] => start + rng.in_range(-1000, 50_000_000),
            _ if rng.percent(30) => start + rng.in_range(-1000, 50_000_000),
            _ => *rng.pick(among),
        })
        .collect()
}

/// Compares a random set of rules and dates with the model: the first occurrences, and those after
/// some instants.
fn check(rng: &mut Rng) {
    let start_s = rng.in_range(0, 1_800_000_000);
    let start = DateTime::from_timestamp(start_s, 0).expect("an instant").naive_utc();
    let several = if rng.percent(25) { rng.in_range(2, 4) } else { 1 };
    let rules: Vec<Rule> = (0..several).map(|_| random_rule(rng, start)).collect();
    // The model of the set is complete up to the earliest end of its rules.
    let mut end = 300_000_000_000;
    let mut included = BTreeSet::new();
    let mut one_is_empty = false;
    for rule in &rules {
        let (found, known_until) = rule.occurrences(start);
        one_is_empty |= found.is_empty();
        included.extend(found.into_iter().map(|at| at.and_utc().timestamp()));
        end = end.min(known_until.and_utc().timestamp());
    }
    let rdates = random_dates(rng, start_s, &[]);
    included.extend(&rdates);
    let among: Vec<i64> = included.iter().copied().take(50).collect();
    let exdates = random_dates(rng, start_s, &among);
    let schedule = Schedule::Rrule {
        rules: rules.iter().map(format_rule).collect(),
        dtstart: from_unix_second(start_s),
        rdates: rdates.into_iter().map(from_unix_second).collect(),
        exdates: exdates.iter().copied().map(from_unix_second).collect(),
        zone: "UTC".to_owned(),
        dst: DstPolicy::Shift,
    };
    let expected: Vec<i64> =
        included.into_iter().filter(|at| *at < end && !exdates.contains(at)).collect();
    match compile(&schedule) {
        Ok(recurrence) => check_occurrences(rng, &schedule, &recurrence, (start_s, end), &expected),
        Err(ScheduleError::Impossible { .. } | ScheduleError::TooCostly { .. }) if one_is_empty => {
        }
        Err(error) => {
            panic!("{schedule}: refused, but the model has {:?}: {error}", expected.first())
        }
    }
}

fn check_occurrences(
    rng: &mut Rng,
    schedule: &Schedule,
    ours: &Recurrence,
    (start, end): (i64, i64),
    expected: &[i64],
) {
    // Asks for one more than the model has, to check the end; long lists are cut.
    let most = expected.len().min(500);
    let expected_first = &expected[..most];
    let mut found = Vec::new();
    let mut at = from_unix_second(start - 2000);
    while found.len() <= most
        && let Some(next) = ours.next_after(at).at().filter(|next| to_unix_second(*next) < end)
    {
        assert!(next > at, "{schedule}: {next} is not after {at}");
        found.push(to_unix_second(next));
        at = next;
    }
    found.truncate(if most < expected.len() { most } else { found.len() });
    assert_eq!(found, expected_first, "{schedule}");
    for _ in 0..8 {
        let from = rng.in_range(start - 1000, end.min(start + 400_000_000) - 1);
        let next = ours.next_after(from_unix_second(from));
        assert!(
            !matches!(next, NextOccurrence::GaveUp { .. }),
            "{schedule} after {}",
            from_unix_second(from)
        );
        let expected = expected.iter().find(|at| **at > from).copied();
        let found = next.at().map(to_unix_second).filter(|at| *at < end);
        assert_eq!(found, expected, "{schedule} after {}", from_unix_second(from));
    }
}

// Tier: ci.
#[test]
fn rrule_occurrences_match_the_day_by_day_model() {
    let sets = std::env::var("RULES")
        .map_or(RULE_SETS_PER_SEED / stride(), |sets| sets.parse().expect("RULES is a number"));
    for seed in seeds("rrule_occurrences_match_the_day_by_day_model") {
        let mut rng = Rng(seed);
        (0..sets).for_each(|_| check(&mut rng));
    }
}
