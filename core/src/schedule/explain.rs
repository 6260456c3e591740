//! Schedules in plain English.
//!
//! Each part is described separately, in the order: frequency, times, days, BYSETPOS, end. Long
//! rules therefore read like a list, but the text is always accurate.

use rrule::Frequency;

use super::civil::{self, DAY_S, from_unix_seconds, to_unix_seconds};
use super::cron::{Cron, DayRule, ExpressionFields, MonthDays, Weekdays};
use super::days::Years;
use super::duration::format_duration;
use super::error::ScheduleError;
use super::parts::{RruleParts, Until};
use super::recurrence::Recurrence;
use super::short_months::{EVERY_MONTH, skipped_period_name};
use super::spec::{RequiredOutcome, Schedule};
use super::times::{ALL_HOURS, ALL_MINUTES_OR_SECONDS};
use super::words::{
    self, format_instant, format_interval, format_list, format_ordinal, format_unit_values,
    set_bits,
};
use super::zone::{Zone, Zones};
use crate::ids::TaskRef;
use crate::time::Timestamp;

/// Note that is appended if a rule selects only a day such as the fifth Monday, which some months
/// do not have.
const SKIPPED_MONTHS_NOTE: &str = " (months without it are skipped)";

/// Maximum number of dates that a description lists. If there are more dates, the description gives
/// only their number.
const LISTED_DATES_MAX: usize = 3;

/// Describes a schedule in one line.
///
/// `hash_key` determines `H` in a cron expression, as in [`Recurrence::compile`].
///
/// # Errors
///
/// Fails if the schedule does not compile.
pub fn explain(
    schedule: &Schedule,
    hash_key: &str,
    zones: &dyn Zones,
) -> Result<String, ScheduleError> {
    // Compile only to reject an invalid schedule.
    Recurrence::compile(schedule, hash_key, zones)?;

    Ok(match schedule {
        Schedule::Now => "once, at once".to_owned(),
        Schedule::At(at) => format!("once, at {}", format_instant(*at)),
        Schedule::In { delay_ms } => {
            format!("once, {} after it is accepted", format_duration(*delay_ms))
        }
        Schedule::Manual => "only when triggered".to_owned(),
        Schedule::After { parents, on, each: true } => describe_after_each(parents, *on),
        Schedule::After { parents, on, each: false } => describe_after_all(parents, *on),
        Schedule::Before { event, before_ms } => {
            format!("once, {} before {}", format_duration(*before_ms), format_instant(*event))
        }
        Schedule::Every { every_ms, anchor } => describe_interval(*every_ms, *anchor),
        Schedule::Cron { expr, zone, .. } => match Cron::parse(expr, hash_key)? {
            Cron::Every(every_ms) => describe_interval(every_ms, Timestamp::EPOCH),
            Cron::Fields(fields) => {
                let descriptions: Vec<String> = fields.iter().map(describe_cron).collect();
                format!("{}, {zone}", descriptions.join("; and "))
            }
        },
        Schedule::Rrule { rules, dtstart, rdates, exdates, zone, .. } => {
            let local_start = Zone::find(zone, zones)?.to_local(to_unix_seconds(*dtstart));
            let mut descriptions = Vec::new();
            for rule in rules {
                let parts = RruleParts::parse(rule)?;
                descriptions.push(describe_rrule(&parts, local_start, *dtstart));
            }

            let extra_dates = describe_dates("and also", rdates);
            let excluded_dates = describe_dates("but not", exdates);
            format!("{}{extra_dates}{excluded_dates}, {zone}", descriptions.join("; and "))
        }
    })
}

/// Describes a task that runs after each run of any of its upstream tasks.
fn describe_after_each(upstream_tasks: &[TaskRef], outcome: RequiredOutcome) -> String {
    let tasks = format_list(&name_tasks(upstream_tasks), "or");
    let condition = match outcome {
        RequiredOutcome::Success => "that succeeds",
        RequiredOutcome::Failure => "that fails",
        RequiredOutcome::Any => "",
    };
    format!("after each run of {tasks} {condition}").trim_end().to_owned()
}

/// Describes a task that runs once, when all of its upstream tasks have ended.
fn describe_after_all(upstream_tasks: &[TaskRef], outcome: RequiredOutcome) -> String {
    let tasks = name_tasks(upstream_tasks).join(", ");
    let condition = match outcome {
        RequiredOutcome::Success => "have succeeded",
        RequiredOutcome::Failure => "have failed",
        RequiredOutcome::Any => "have ended",
    };
    format!("once, when all of these {condition}: {tasks}")
}

fn name_tasks(tasks: &[TaskRef]) -> Vec<String> {
    tasks.iter().map(|task| format!("task {task}")).collect()
}

/// Describes a cron expression.
fn describe_cron(fields: &ExpressionFields) -> String {
    let rule = &fields.rule;
    let times = words::format_times(fields.times);
    let days = describe_cron_days(rule);
    let months = match rule.months {
        EVERY_MONTH => String::new(),
        months => format!(" in {}", words::format_months(months)),
    };
    let years = rule.years.as_ref().map_or_else(String::new, describe_years);

    let daily = if days.is_empty() && times.starts_with("at") { "every day " } else { "" };
    format!("{daily}{times}{days}{months}{years}")
}

/// Describes the year field of a cron expression, as a range if the years are consecutive.
fn describe_years(years: &Years) -> String {
    let years: Vec<i64> = years.iter().copied().collect();
    match years[..] {
        [first, .., last] if last - first + 1 == years.len() as i64 => {
            format!(", from {first} to {last}")
        }
        _ => {
            let numbers: Vec<String> = years.iter().map(i64::to_string).collect();
            format!(", in {}", format_list(&numbers, "and"))
        }
    }
}

fn describe_interval(every_ms: u64, anchor: Timestamp) -> String {
    format!("every {}, counted from {}", format_duration(every_ms), format_instant(anchor))
}

/// Describes RDATEs or EXDATEs. `conjunction` says whether the dates are added or excluded.
fn describe_dates(conjunction: &str, dates: &[Timestamp]) -> String {
    match dates.len() {
        0 => String::new(),
        1..=LISTED_DATES_MAX => {
            let instants: Vec<String> = dates.iter().map(|date| format_instant(*date)).collect();
            format!(", {conjunction} at {}", format_list(&instants, "and"))
        }
        count => format!(", {conjunction} at {count} given instants"),
    }
}

/// Returns a note such as "(months without it are skipped)" if some months or years lack a selected
/// day. Otherwise returns an empty string.
fn short_months_note(days: u32, months: u16) -> String {
    skipped_period_name(days, months)
        .map_or_else(String::new, |periods| format!(" ({periods} without it are skipped)"))
}

/// Describes the day-of-month and weekday fields of a cron expression. The phrase is empty if both
/// fields allow all values.
fn describe_cron_days(rule: &DayRule) -> String {
    let by_day = describe_cron_month_days(&rule.month_days, rule.months);
    let by_weekday = describe_cron_weekdays(&rule.weekdays);

    let alternatives = match (rule.month_days.wildcard, rule.weekdays.wildcard) {
        (true, true) => Vec::new(),
        (false, true) => by_day,
        (true, false) => by_weekday,
        (false, false) if rule.requires_both => {
            let weekdays = format_list(&by_weekday, "or");
            let days = format_list(&by_day, "or");
            vec![format!("{weekdays}, only on {days}")]
        }
        // List both day fields as alternatives, because a day needs to match only one of them.
        (false, false) => [by_day, by_weekday].concat(),
    };

    if alternatives.is_empty() {
        return String::new();
    }
    format!(" on {}", format_list(&alternatives, "or"))
}

/// Returns a phrase for each alternative in the day-of-month field. `months` is the month field.
fn describe_cron_month_days(days: &MonthDays, months: u16) -> Vec<String> {
    let mut phrases = Vec::new();
    if days.days != 0 {
        let numbers = format_unit_values("day", u64::from(days.days));
        let note = short_months_note(days.days, months);
        phrases.push(format!("{numbers} of the month{note}"));
    }
    for days_back in set_bits(u64::from(days.back)) {
        phrases.push(describe_day_from_end(days_back));
    }

    for day in set_bits(u64::from(days.nearest)) {
        phrases.push(format!("the working day nearest to day {day} of the month"));
    }
    for days_back in set_bits(u64::from(days.nearest_back)) {
        phrases.push(match days_back {
            0 => "the last working day of the month".to_owned(),
            _ => format!("the working day nearest to {}", describe_day_from_end(days_back)),
        });
    }
    phrases
}

/// Describes the day that lies `days_back` days before the last day of the month.
fn describe_day_from_end(days_back: u32) -> String {
    match days_back {
        0 => "the last day of the month".to_owned(),
        1 => "the day before the last day of the month".to_owned(),
        _ => format!("{days_back} days before the last day of the month"),
    }
}

/// Returns a phrase for each alternative in the weekday field.
fn describe_cron_weekdays(weekdays: &Weekdays) -> Vec<String> {
    let mut phrases = Vec::new();
    if weekdays.days != 0 {
        phrases.push(words::format_weekdays(weekdays.days));
    }

    for (weekday, name) in words::WEEKDAYS.iter().enumerate() {
        for nth in set_bits(u64::from(weekdays.nth[weekday])) {
            let ordinal = format_ordinal(i64::from(nth));
            phrases.push(format!("the {ordinal} {name} of the month"));
        }
        if weekdays.last & (1 << weekday) != 0 {
            phrases.push(format!("the last {name} of the month"));
        }
    }

    let has_fifth_weekday = weekdays.nth.iter().any(|ordinals| *ordinals & (1 << 5) != 0);
    if has_fifth_weekday && let [only_phrase] = &mut phrases[..] {
        only_phrase.push_str(SKIPPED_MONTHS_NOTE);
    }
    phrases
}

/// Describes an RRULE. `local_start` is `dtstart` converted to local time.
fn describe_rrule(parts: &RruleParts, local_start: i64, dtstart: Timestamp) -> String {
    let (mut text, takes_time_from_start) = match parts.freq {
        Frequency::Hourly | Frequency::Minutely | Frequency::Secondly => {
            describe_absolute_frequency(parts)
        }
        _ => (describe_wall_clock_frequency(parts, local_start), false),
    };

    for (index, filter) in describe_day_filters(parts, local_start).into_iter().enumerate() {
        let conjunction = if index == 0 { "" } else { "and only " };
        text.push_str(&format!(" {conjunction}{filter}"));
    }
    if !parts.positions.is_empty() {
        let positions = list_ordinals(&parts.positions, "and the");
        let period = unit_name(parts.freq);
        text.push_str(&format!(", of these the {positions} in each {period}"));
    }

    if parts.interval > 1 || takes_time_from_start {
        text.push_str(&format!(", counted from {}", format_instant(dtstart)));
    }
    if parts.interval > 1 && parts.freq == Frequency::Weekly {
        let week_start = words::WEEKDAYS[usize::from(parts.week_start)];
        text.push_str(&format!(" in weeks that begin on {week_start}"));
    }

    match parts.count {
        Some(1) => text.push_str(", once"),
        Some(count) => text.push_str(&format!(", {count} times in all")),
        None => {}
    }
    if let Some(until) = parts.until {
        text.push_str(&describe_until(until));
    }
    text
}

/// Lists numbers as ordinals, such as `last, 1st and 2nd`.
fn list_ordinals(numbers: &[i16], conjunction: &str) -> String {
    let ordinals: Vec<String> = numbers.iter().map(|n| format_ordinal(i64::from(*n))).collect();
    format_list(&ordinals, conjunction)
}

fn describe_until(until: Until) -> String {
    match until {
        Until::Instant(at) => format!(", until {}", format_instant(from_unix_seconds(at))),
        Until::Local(at) => {
            format!(", until {} {} local time", words::format_date(at), words::format_time(at))
        }
    }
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
fn describe_wall_clock_frequency(parts: &RruleParts, local_start: i64) -> String {
    let interval = format_interval(parts.interval, unit_name(parts.freq));
    let times_of_day = parts.times_of_day(local_start);
    let times = words::format_times(times_of_day);
    let comma = if words::is_interval(times_of_day) { "," } else { "" };
    format!("{interval}{comma} {times}")
}

/// Describes the frequency of an HOURLY, MINUTELY or SECONDLY rule. The returned flag is true if
/// the rule takes its minutes or seconds from its start time instead of specifying them.
fn describe_absolute_frequency(parts: &RruleParts) -> (String, bool) {
    let mut text = format_interval(parts.interval, unit_name(parts.freq));

    // Collect the rule parts whose unit is smaller than the frequency, such as BYMINUTE in an
    // HOURLY rule. These parts select the times within each period.
    let finer_parts: &[_] = match parts.freq {
        Frequency::Hourly => &[("minute", parts.minutes), ("second", parts.seconds)],
        Frequency::Minutely => &[("second", parts.seconds)],
        _ => &[],
    };
    let finer_values: Vec<String> = finer_parts
        .iter()
        .filter(|(_, mask)| *mask != 0)
        .map(|(unit, mask)| format_unit_values(unit, *mask))
        .collect();
    if !finer_values.is_empty() {
        text.push_str(&format!(" at {}", finer_values.join(", ")));
    }
    let takes_time_from_start = finer_values.len() < finer_parts.len();

    // The other parts filter the periods.
    let is_restricted = |mask: u64| mask != 0 && mask != ALL_MINUTES_OR_SECONDS;
    if parts.freq == Frequency::Secondly && is_restricted(parts.seconds) {
        let seconds = format_unit_values("second", parts.seconds);
        text.push_str(&format!(", only at {seconds}"));
    }
    if parts.freq != Frequency::Hourly && is_restricted(parts.minutes) {
        let minutes = format_unit_values("minute", parts.minutes);
        text.push_str(&format!(", only in {minutes}"));
    }
    if parts.hours != 0 && parts.hours != ALL_HOURS {
        let hours = format_unit_values("hour", u64::from(parts.hours));
        text.push_str(&format!(", only in {hours}"));
    }

    (text, takes_time_from_start)
}

/// Describes the conditions for a day. Each entry is one condition, and all must hold.
fn describe_day_filters(parts: &RruleParts, local_start: i64) -> Vec<String> {
    let mut filters = Vec::new();
    if parts.weekdays != 0 || !parts.nth_weekdays.is_empty() {
        filters.push(describe_weekday_filter(parts));
    }
    if parts.month_days != 0 || parts.month_days_back != 0 {
        filters.push(describe_month_day_filter(parts));
    }

    if !parts.year_days.is_empty() {
        let days = list_ordinals(&parts.year_days, "and");
        filters.push(format!("on the {days} day of the year"));
    }
    if !parts.week_numbers.is_empty() {
        let week_start = words::WEEKDAYS[usize::from(parts.week_start)];
        let weeks = list_ordinals(&parts.week_numbers, "and");
        filters.push(format!("in the {weeks} week of the year, weeks beginning on {week_start}"));
    }
    if !parts.easter.is_empty() {
        let days: Vec<String> =
            parts.easter.iter().map(|offset| describe_easter_offset(*offset)).collect();
        filters.push(format!("on {}", format_list(&days, "and")));
    }

    // The description of an implied day already names the months.
    if filters.is_empty()
        && let Some(implied_day) = describe_implied_day(parts, local_start)
    {
        filters.push(implied_day);
    } else if parts.months != 0 {
        filters.push(format!("in {}", words::format_months(parts.months)));
    }
    filters
}

/// Describes BYDAY.
fn describe_weekday_filter(parts: &RruleParts) -> String {
    let counts_in_year = parts.freq == Frequency::Yearly && parts.months == 0;
    let period = if counts_in_year { "year" } else { "month" };

    let mut days = Vec::new();
    if parts.weekdays != 0 {
        days.push(words::format_weekdays(parts.weekdays));
    }
    for &(nth, weekday) in &parts.nth_weekdays {
        let ordinal = format_ordinal(i64::from(nth));
        let name = words::WEEKDAYS[usize::from(weekday)];
        days.push(format!("the {ordinal} {name} of the {period}"));
    }

    let is_only_fifth = parts.weekdays == 0 && matches!(parts.nth_weekdays[..], [(5 | -5, _)]);
    let note = if is_only_fifth && !counts_in_year { SKIPPED_MONTHS_NOTE } else { "" };
    format!("on {}{note}", format_list(&days, "and"))
}

/// Describes BYMONTHDAY.
fn describe_month_day_filter(parts: &RruleParts) -> String {
    let mut days = Vec::new();
    if parts.month_days != 0 {
        days.push(format_unit_values("day", u64::from(parts.month_days)));
    }
    for from_end in set_bits(u64::from(parts.month_days_back)) {
        let ordinal = format_ordinal(-i64::from(from_end));
        days.push(format!("the {ordinal} day"));
    }

    let note = short_months_note(parts.month_days, parts.months);
    format!("on {} of the month{note}", format_list(&days, "and"))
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
fn describe_implied_day(parts: &RruleParts, local_start: i64) -> Option<String> {
    let day = local_start.div_euclid(DAY_S);
    let (_, month, month_day) = civil::date_from_day(day);
    let months = match parts.months {
        0 => String::new(),
        months => format!(" in {}", words::format_months(months)),
    };

    match parts.freq {
        Frequency::Yearly if parts.months == 0 => {
            let name = words::MONTHS[usize::from(month) - 1];
            let note = short_months_note(1 << month_day, 1 << month);
            Some(format!("on {month_day} {name}{note}"))
        }
        Frequency::Yearly | Frequency::Monthly => {
            let note = short_months_note(1 << month_day, parts.months);
            Some(format!("on day {month_day} of the month{months}{note}"))
        }
        Frequency::Weekly => {
            let name = words::WEEKDAYS[usize::from(civil::weekday_from_day(day))];
            Some(format!("on {name}{months}"))
        }
        _ => None,
    }
}
