//! Schedules in plain English.
//!
//! Each part is described separately, in the order: frequency, times, days, BYSETPOS, end. Long
//! rules therefore read like a list, but the text is always accurate.

use rrule::Frequency;

use super::civil::{self, DAY_S, from_unix_seconds, to_unix_seconds};
use super::cron::{Cron, DayRule, ExpressionFields};
use super::duration::format_duration;
use super::error::ScheduleError;
use super::parts::{RruleParts, Until};
use super::recurrence::Recurrence;
use super::short_months::{EVERY_MONTH, skipped_period_name};
use super::spec::{RequiredOutcome, Schedule};
use super::times::{ALL_HOURS, ALL_MINUTES_OR_SECONDS};
use super::words::{
    self, format_instant, format_interval, format_list, format_ordinal, format_unit_values,
};
use super::zone::{Zone, Zones};
use crate::time::Timestamp;

/// Note that is appended if a rule selects only a day such as the fifth Monday, which some months
/// do not have.
const SKIPPED_MONTHS_NOTE: &str = " (months without it are skipped)";
/// Maximum number of dates that a description lists. If there are more dates, the description gives
/// only their number.
const LISTED_DATES_MAX: usize = 3;

/// Describes a schedule in one line.
///
/// `hash_key` is the task's name, which determines `H` in a cron expression.
///
/// # Errors
///
/// Fails if the schedule does not compile.
pub fn explain(
    schedule: &Schedule,
    hash_key: &str,
    zones: &dyn Zones,
) -> Result<String, ScheduleError> {
    Recurrence::compile(schedule, hash_key, zones)?;
    Ok(match schedule {
        Schedule::Now => "once, at once".to_owned(),
        Schedule::At(at) => format!("once, at {}", format_instant(*at)),
        Schedule::In { delay_ms } => {
            format!("once, {} after it is accepted", format_duration(*delay_ms))
        }
        Schedule::Manual => "only when triggered".to_owned(),
        Schedule::After { parents, on, each } => {
            let parents: Vec<String> =
                parents.iter().map(|parent| format!("task {parent}")).collect();
            let (each_run, all_tasks) = match on {
                RequiredOutcome::Success => ("that succeeds", "have succeeded"),
                RequiredOutcome::Failure => ("that fails", "have failed"),
                RequiredOutcome::Any => ("", "have ended"),
            };
            if *each {
                format!("after each run of {} {each_run}", format_list(&parents, "or"))
                    .trim_end()
                    .to_owned()
            } else {
                format!("once, when all of these {all_tasks}: {}", parents.join(", "))
            }
        }
        Schedule::Before { event, before_ms } => {
            format!("once, {} before {}", format_duration(*before_ms), format_instant(*event))
        }
        Schedule::Every { every_ms, anchor } => describe_interval(*every_ms, *anchor),
        Schedule::Cron { expr, zone, .. } => match Cron::parse(expr, hash_key)? {
            Cron::Every(every_ms) => describe_interval(every_ms, Timestamp::EPOCH),
            Cron::Fields(fields) => {
                let each: Vec<String> = fields.iter().map(describe_cron).collect();
                format!("{}, {zone}", each.join("; and "))
            }
        },
        Schedule::Rrule { rules, dtstart, rdates, exdates, zone: name, .. } => {
            let local = Zone::find(name, zones)?.to_local(to_unix_seconds(*dtstart));
            let each: Result<Vec<String>, ScheduleError> = rules
                .iter()
                .map(|rule| Ok(describe_rrule(&RruleParts::parse(rule)?, local, *dtstart)))
                .collect();
            let mut text = each?.join("; and ");
            text.push_str(&describe_dates("and also", rdates));
            text.push_str(&describe_dates("but not", exdates));
            format!("{text}, {name}")
        }
    })
}

/// Describes a cron expression.
fn describe_cron(fields: &ExpressionFields) -> String {
    let ExpressionFields { rule, times, .. } = fields;
    let when = words::format_times(*times);
    let (days, months) = describe_cron_days(rule);
    let daily = if days.is_empty() && when.starts_with("at") { "every day " } else { "" };
    let years = rule.years.as_ref().map_or_else(String::new, |years| {
        let years: Vec<i64> = years.iter().copied().collect();
        match years[..] {
            [first, .., last] if last - first + 1 == years.len() as i64 => {
                format!(", from {first} to {last}")
            }
            _ => {
                let years: Vec<String> = years.iter().map(i64::to_string).collect();
                format!(", in {}", format_list(&years, "and"))
            }
        }
    });
    format!("{daily}{when}{days}{months}{years}")
}

fn describe_interval(every_ms: u64, anchor: Timestamp) -> String {
    format!("every {}, counted from {}", format_duration(every_ms), format_instant(anchor))
}

fn describe_dates(how: &str, dates: &[Timestamp]) -> String {
    match dates.len() {
        0 => String::new(),
        1..=LISTED_DATES_MAX => {
            let shown: Vec<String> = dates.iter().map(|date| format_instant(*date)).collect();
            format!(", {how} at {}", format_list(&shown, "and"))
        }
        many => format!(", {how} at {many} given instants"),
    }
}

/// Returns a note such as "(months without it are skipped)" if some months or years lack a selected
/// day. Otherwise returns an empty string.
fn short_months_note(days: u32, months: u16) -> String {
    skipped_period_name(days, months)
        .map_or_else(String::new, |what| format!(" ({what} without it are skipped)"))
}

/// Returns two phrases for a cron expression: one for its day fields and one for its month field. A
/// phrase is empty if its fields allow all values.
fn describe_cron_days(rule: &DayRule) -> (String, String) {
    let mut by_day = Vec::new();
    let days = &rule.month_days;
    if days.days != 0 {
        by_day.push(format!(
            "{} of the month{}",
            format_unit_values("day", u64::from(days.days)),
            short_months_note(days.days, rule.months)
        ));
    }
    let from_end = |back: u32| match back {
        0 => "the last day of the month".to_owned(),
        1 => "the day before the last day of the month".to_owned(),
        n => format!("{n} days before the last day of the month"),
    };
    by_day.extend((0..31u32).filter(|n| days.back >> n & 1 == 1).map(from_end));
    for day in (1..32).filter(|n| days.nearest >> n & 1 == 1) {
        by_day.push(format!("the working day nearest to day {day} of the month"));
    }
    for back in (0..31u32).filter(|n| days.nearest_back >> n & 1 == 1) {
        by_day.push(match back {
            0 => "the last working day of the month".to_owned(),
            n => format!("the working day nearest to {}", from_end(n)),
        });
    }
    let mut by_weekday = Vec::new();
    let weekdays = &rule.weekdays;
    if weekdays.days != 0 {
        by_weekday.push(words::format_weekdays(weekdays.days));
    }
    for (number, name) in words::WEEKDAYS.iter().enumerate() {
        for nth in (1..=5).filter(|n| weekdays.nth[number] >> n & 1 == 1) {
            by_weekday.push(format!("the {} {name} of the month", format_ordinal(nth)));
        }
        if weekdays.last >> number & 1 == 1 {
            by_weekday.push(format!("the last {name} of the month"));
        }
    }
    if let [only] = &mut by_weekday[..]
        && weekdays.nth.iter().any(|nth| nth >> 5 & 1 == 1)
    {
        only.push_str(SKIPPED_MONTHS_NOTE);
    }
    let either = match (days.wildcard, weekdays.wildcard) {
        (true, true) => Vec::new(),
        (false, true) => by_day,
        (true, false) => by_weekday,
        (false, false) if rule.both => {
            vec![format!(
                "{}, only on {}",
                format_list(&by_weekday, "or"),
                format_list(&by_day, "or")
            )]
        }
        // List both day fields as alternatives, because a day needs to match only one of them.
        (false, false) => [by_day, by_weekday].concat(),
    };
    let on = if either.is_empty() {
        String::new()
    } else {
        format!(" on {}", format_list(&either, "or"))
    };
    let months = match rule.months {
        EVERY_MONTH => String::new(),
        some => format!(" in {}", words::format_months(some)),
    };
    (on, months)
}

/// Describes an RRULE. `local` is `dtstart` converted to local time.
fn describe_rrule(parts: &RruleParts, local: i64, dtstart: Timestamp) -> String {
    let (mut text, implied) = match parts.freq {
        Frequency::Hourly | Frequency::Minutely | Frequency::Secondly => {
            describe_absolute_frequency(parts)
        }
        _ => (describe_wall_clock_frequency(parts, local), false),
    };
    for (number, filter) in describe_day_filters(parts, local).into_iter().enumerate() {
        let only = if number == 0 { "" } else { "and only " };
        text.push_str(&format!(" {only}{filter}"));
    }
    if !parts.positions.is_empty() {
        let positions: Vec<String> =
            parts.positions.iter().map(|n| format_ordinal(i64::from(*n))).collect();
        let period = unit_name(parts.freq);
        text.push_str(&format!(
            ", of these the {} in each {period}",
            format_list(&positions, "and the")
        ));
    }
    if parts.interval > 1 || implied {
        text.push_str(&format!(", counted from {}", format_instant(dtstart)));
    }
    if parts.interval > 1 && parts.freq == Frequency::Weekly {
        let first = words::WEEKDAYS[usize::from(parts.week_start)];
        text.push_str(&format!(" in weeks that begin on {first}"));
    }
    if let Some(count) = parts.count {
        text.push_str(&match count {
            1 => ", once".to_owned(),
            n => format!(", {n} times in all"),
        });
    }
    match parts.until {
        Some(Until::Instant(at)) => {
            text.push_str(&format!(", until {}", format_instant(from_unix_seconds(at))));
        }
        Some(Until::Local(at)) => {
            text.push_str(&format!(
                ", until {} {} local time",
                words::format_date(at),
                words::format_time(at)
            ));
        }
        None => {}
    }
    text
}

fn unit_name(freq: Frequency) -> &'static str {
    match freq {
        Frequency::Yearly => "year",
        Frequency::Monthly => "month",
        Frequency::Weekly => "week",
        Frequency::Daily => "day",
        Frequency::Hourly => "hour",
        Frequency::Minutely => "minute",
        Frequency::Secondly => "second",
    }
}

/// Describes the frequency and the times of a wall-clock rule.
fn describe_wall_clock_frequency(parts: &RruleParts, local: i64) -> String {
    let times_of_day = parts.times_of_day(local);
    let times = words::format_times(times_of_day);
    let comma = if words::is_interval(times_of_day) { "," } else { "" };
    format!("{}{comma} {times}", format_interval(parts.interval, unit_name(parts.freq)))
}

/// Describes the frequency of an HOURLY, MINUTELY or SECONDLY rule. The returned flag is true if
/// the rule takes its minutes or seconds from its start time instead of specifying them.
fn describe_absolute_frequency(parts: &RruleParts) -> (String, bool) {
    let mut text = format_interval(parts.interval, unit_name(parts.freq));
    let minutes = parts.minutes != 0;
    let seconds = parts.seconds != 0;
    let at = |unit: &str, mask: u64| format_unit_values(unit, mask);
    // Collect the rule parts whose unit is smaller than the frequency, such as BYMINUTE in an
    // HOURLY rule. These parts select the times within each period.
    let finer: &[_] = match parts.freq {
        Frequency::Hourly => &[("minute", parts.minutes), ("second", parts.seconds)],
        Frequency::Minutely => &[("second", parts.seconds)],
        _ => &[],
    };
    let given: Vec<String> =
        finer.iter().filter(|(_, mask)| *mask != 0).map(|(unit, mask)| at(unit, *mask)).collect();
    if !given.is_empty() {
        text.push_str(&format!(" at {}", given.join(", ")));
    }
    let implied = given.len() < finer.len();
    if parts.freq == Frequency::Secondly && seconds && parts.seconds != ALL_MINUTES_OR_SECONDS {
        text.push_str(&format!(", only at {}", at("second", parts.seconds)));
    }
    if parts.freq != Frequency::Hourly && minutes && parts.minutes != ALL_MINUTES_OR_SECONDS {
        text.push_str(&format!(", only in {}", at("minute", parts.minutes)));
    }
    if parts.hours != 0 && parts.hours != ALL_HOURS {
        text.push_str(&format!(", only in {}", at("hour", u64::from(parts.hours))));
    }
    (text, implied)
}

/// Describes the conditions for a day. Each entry is one condition, and all must hold.
fn describe_day_filters(parts: &RruleParts, local: i64) -> Vec<String> {
    let mut filters = Vec::new();
    let signed = |numbers: &[i16]| -> Vec<String> {
        numbers.iter().map(|n| format_ordinal(i64::from(*n))).collect()
    };
    if parts.weekdays != 0 || !parts.nth_weekdays.is_empty() {
        filters.push(describe_weekday_filter(parts));
    }
    if parts.month_days != 0 || parts.month_days_back != 0 {
        let mut days = Vec::new();
        if parts.month_days != 0 {
            days.push(format_unit_values("day", u64::from(parts.month_days)));
        }
        let back = (1..32).filter(|n| parts.month_days_back >> n & 1 == 1);
        days.extend(back.map(|n| format!("the {} day", format_ordinal(-n))));
        filters.push(format!(
            "on {} of the month{}",
            format_list(&days, "and"),
            short_months_note(parts.month_days, parts.months)
        ));
    }
    if !parts.year_days.is_empty() {
        filters.push(format!(
            "on the {} day of the year",
            format_list(&signed(&parts.year_days), "and")
        ));
    }
    if !parts.week_numbers.is_empty() {
        let first = words::WEEKDAYS[usize::from(parts.week_start)];
        let weeks = format_list(&signed(&parts.week_numbers), "and");
        filters.push(format!("in the {weeks} week of the year, weeks beginning on {first}"));
    }
    if !parts.easter.is_empty() {
        let days: Vec<String> =
            parts.easter.iter().map(|offset| describe_easter_offset(*offset)).collect();
        filters.push(format!("on {}", format_list(&days, "and")));
    }
    if filters.is_empty()
        && let Some(implied) = describe_implied_day(parts, local)
    {
        filters.push(implied);
    } else if parts.months != 0 {
        filters.push(format!("in {}", words::format_months(parts.months)));
    }
    filters
}

/// Describes BYDAY.
fn describe_weekday_filter(parts: &RruleParts) -> String {
    let of = if parts.freq == Frequency::Yearly && parts.months == 0 { "year" } else { "month" };
    let mut days = Vec::new();
    if parts.weekdays != 0 {
        days.push(words::format_weekdays(parts.weekdays));
    }
    let nth = parts.nth_weekdays.iter();
    days.extend(nth.map(|(n, day)| {
        let name = words::WEEKDAYS[usize::from(*day)];
        format!("the {} {name} of the {of}", format_ordinal(i64::from(*n)))
    }));
    let skipped = match parts.nth_weekdays[..] {
        [(5 | -5, _)] if parts.weekdays == 0 && of == "month" => SKIPPED_MONTHS_NOTE,
        _ => "",
    };
    format!("on {}{skipped}", format_list(&days, "and"))
}

fn describe_easter_offset(offset: i16) -> String {
    let days = offset.unsigned_abs();
    let unit = if days == 1 { "day" } else { "days" };
    match offset {
        0 => "Easter Sunday".to_owned(),
        1.. => format!("{days} {unit} after Easter Sunday"),
        _ => format!("{days} {unit} before Easter Sunday"),
    }
}

/// Describes the day on which a rule occurs if the rule specifies no days. The day is then derived
/// from the rule's start date.
fn describe_implied_day(parts: &RruleParts, local: i64) -> Option<String> {
    let day = local.div_euclid(DAY_S);
    let (_, month, month_day) = civil::date_from_day(day);
    let months = match parts.months {
        0 => String::new(),
        some => format!(" in {}", words::format_months(some)),
    };
    match parts.freq {
        Frequency::Yearly if parts.months == 0 => {
            let name = words::MONTHS[usize::from(month) - 1];
            let short = short_months_note(1 << month_day, 1 << month);
            Some(format!("on {month_day} {name}{short}"))
        }
        Frequency::Yearly | Frequency::Monthly => {
            let short = short_months_note(1 << month_day, parts.months);
            Some(format!("on day {month_day} of the month{months}{short}"))
        }
        Frequency::Weekly => {
            let name = words::WEEKDAYS[usize::from(civil::weekday_from_day(day))];
            Some(format!("on {name}{months}"))
        }
        _ => None,
    }
}
