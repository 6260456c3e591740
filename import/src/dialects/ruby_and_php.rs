//! Translates the cron dialects of the Ruby library `fugit` and the PHP library `cron-expression`.

use crate::clock::{from_jiff, next_backward_clock_change, next_forward_clock_change};
use crate::error::TranslationError;
use crate::expression::{Context, FUGIT_FIRST_WEEK, ScheduleForm, SearchBehavior, Translation, WeekFilter};
use crate::fields::{
    Field, FieldSpec, Fields, HOUR, MINUTE, MONTH, MONTH_DAY, ReversedRange, SECOND, STAR_ONLY_SYNTAX, SyntaxRules,
    WEEKDAY, WEEKDAY_SUNDAY_0_OR_7, WEEKDAY_WILDCARD_INCLUDES_7, is_wildcard, split_fields,
};
use sched_core::schedule::{DstPolicy, RepeatedTimePolicy, Schedule, SkippedTimePolicy, expand_cron_macro, range_bits};

const FUGIT_SYNTAX: SyntaxRules = SyntaxRules { reversed: ReversedRange::Round, ..STAR_ONLY_SYNTAX };

/// Translates a fugit expression. It has five fields, or six fields that start with the seconds. A time zone may follow.
pub(super) fn translate_fugit(text: &str, context: &Context<'_>) -> Result<Translation, TranslationError> {
    let text = if text == "@noon" { "0 12 * * *" } else { expand_cron_macro(text) };
    let mut words: Vec<&str> = text.split_ascii_whitespace().collect();
    let may_have_zone = words.len() > 5;
    let zone = words.pop_if(|word| may_have_zone && context.zones.zone(word).is_some()).map(str::to_owned);
    if words.len() == 5 {
        words.insert(0, "0");
    }
    let words = words.join(" ");
    let [second, minute, hour, day, month, weekday] = split_fields(&words)?;
    let days: Field = day.split(',').map(parse_fugit_month_day).collect::<Result<_, _>>()?;
    let months = parse_fugit_field(&MONTH, month)?;
    // fugit skips a month that is too short to contain any of the selected days, even if the weekday field alone would match in that month.
    let longest = |month: u8| match month {
        2 => 29,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    };
    let has_day = |number: &u8| {
        month == "*" || !days.special.is_empty() || days.numbers & range_bits(1, longest(*number), 1) != 0
    };
    let kept = (1..=12).filter(has_day).fold(0, |bits, month| bits | 1 << month);
    let months = MONTH.field_from_bits(month, months.numbers & kept);
    if months.is_empty() {
        return Err(TranslationError::Refused("no month has the day there".to_owned()));
    }
    // Hour 24 is hour 0.
    let mut hours = parse_fugit_field(&FieldSpec { most: 24, ..HOUR }, hour)?;
    hours.numbers = (hours.numbers | hours.numbers >> 24) & HOUR.wildcard_bits();
    let is_open = day.split(',').any(|item| matches!(item, "*" | "*/1"));
    let Weekdays { field, back, weeks } = parse_fugit_weekdays(weekday)?;
    let fields = Fields {
        seconds: parse_fugit_field(&SECOND, second)?,
        both: is_open || field.is_none(),
        ..Fields::from_five_fields(
            parse_fugit_field(&MINUTE, minute)?,
            hours,
            days,
            months,
            field.unwrap_or_else(|| WEEKDAY.wildcard()),
        )
    };
    let fold = fugit_repeated_time_policy(&fields, zone.as_deref(), context);
    let mut written = Vec::new();
    if back.is_empty() || !is_open || !fields.weekdays.is_empty() {
        written.push(fields.to_native_cron()?);
    }
    for (weekday, nth) in back {
        // Express "the nth last weekday" as a range of days. For example, the second last Friday lies 7 to 13 days before the last day of
        // the month.
        let days = (7 * (nth - 1)..7 * nth).filter(|day| *day <= 30);
        let days = Field { special: days.map(|day| format!("L-{day}")).collect(), ..Field::default() };
        let fields = Fields { days, weekdays: WEEKDAY.field_from_bits("", 1 << weekday), both: true, ..fields.clone() };
        written.push(fields.to_native_cron()?);
    }
    let form = match weeks {
        None => ScheduleForm::Cron(written.clone(), (SkippedTimePolicy::Skip, fold)),
        Some(weeks) => ScheduleForm::Other(nth_week_schedule(&fields, weeks, fold, zone.as_deref(), context)?),
    };
    let weeks = weeks.map(|weeks| WeekFilter { days: if is_open { 0 } else { fields.days.numbers }, ..weeks });
    Ok(Translation { form, zone, search: SearchBehavior::OtherTimeOnTheClock { weeks }, pool: written })
}

fn parse_fugit_field(unit: &FieldSpec, text: &str) -> Result<Field, TranslationError> {
    // Drop `/1` after a single value, because fugit reads `5/1` as plain `5`.
    let items = text.split(',').map(|item| match item.strip_suffix("/1") {
        Some(start) if start.bytes().all(|byte| byte.is_ascii_alphanumeric()) => start,
        _ => item,
    });
    unit.parse_field(&items.collect::<Vec<_>>().join(","), FUGIT_SYNTAX)
}

/// Parses a day of the month. `-1` and `L` mean the last day.
fn parse_fugit_month_day(item: &str) -> Result<Field, TranslationError> {
    let back = match item.to_ascii_lowercase().as_str() {
        "l" | "last" => Some(1),
        day => day.strip_prefix('-').map(|day| MONTH_DAY.parse_number(day)).transpose()?,
    };
    Ok(match back {
        None => parse_fugit_field(&MONTH_DAY, item)?,
        Some(1) => Field::from_special_forms("L"),
        Some(back) => Field::from_special_forms(format!("L-{}", back - 1)),
    })
}

/// The weekday field of a cron expression, as the Ruby library fugit parses it.
struct Weekdays {
    /// `None` allows every day.
    field: Option<Field>,
    /// Weekdays counted from the end of the month, as pairs of a weekday and `n`. For example, Friday with `n` = 2 is the second-to-last
    /// Friday. The case `n` = 1 is stored in `field` instead.
    back: Vec<(u8, u8)>,
    weeks: Option<WeekFilter>,
}

fn parse_fugit_weekdays(text: &str) -> Result<Weekdays, TranslationError> {
    let mut field = Field::default();
    let mut nths: Vec<(u8, i8)> = Vec::new();
    let mut weeks = Vec::new();
    // fugit ignores a `*` in the list. If no other item selects a weekday, every weekday matches.
    for item in text.split(',').filter(|item| *item != "*") {
        let rejected = || WEEKDAY.invalid_value_error(item);
        let (day, week) = match item.split_once('%') {
            Some((day, week)) => (day, Some(parse_week_filter(week).ok_or_else(rejected)?)),
            None => (item, None),
        };
        weeks.push(week);
        if let Some((day, nth)) = day.split_once('#') {
            let nth = match nth.to_ascii_lowercase().as_str() {
                "l" | "last" => Some(-1),
                nth => nth.parse().ok().filter(|nth| *nth != 0 && (-5..=5).contains(nth)),
            };
            nths.push((WEEKDAY_SUNDAY_0_OR_7.parse_number(day)? % 7, nth.ok_or_else(rejected)?));
            continue;
        }
        let (range, step) = day.split_once('/').unwrap_or((day, ""));
        field.add(match range.split_once('-') {
            // If a range has a step and its end is before its start, it selects no days.
            Some((first, last)) if !step.is_empty() => {
                let (first, last) =
                    (WEEKDAY_SUNDAY_0_OR_7.parse_number(first)?, WEEKDAY_SUNDAY_0_OR_7.parse_number(last)?);
                WEEKDAY_SUNDAY_0_OR_7
                    .field_from_bits(day, range_bits(first, last, WEEKDAY_SUNDAY_0_OR_7.parse_step(step, day)?))
            }
            // fugit ignores a step after a single weekday, as in `1/2`.
            None if range != "*" => {
                WEEKDAY_SUNDAY_0_OR_7.field_from_bits(range, 1 << WEEKDAY_SUNDAY_0_OR_7.parse_number(range)?)
            }
            _ => WEEKDAY_SUNDAY_0_OR_7.parse_field(day, FUGIT_SYNTAX)?,
        });
    }
    // If a weekday has several `#n` entries, fugit uses only the entry with the smallest `n`.
    nths.sort_unstable();
    nths.dedup_by_key(|(day, _)| *day);
    nths.retain(|(day, _)| field.numbers >> day & 1 == 0);
    let mut back = Vec::new();
    for (day, nth) in nths {
        match nth {
            1.. => field.special.push(format!("{day}#{nth}")),
            -1 => field.special.push(format!("{day}L")),
            _ => back.push((day, nth.unsigned_abs())),
        }
    }
    let first = weeks.first().copied().flatten();
    if weeks.iter().any(|weeks| *weeks != first) {
        return Err(TranslationError::Unsupported("weekdays in different weeks have no counterpart here".to_owned()));
    }
    Ok(Weekdays { field: (!field.is_empty() || !back.is_empty()).then_some(field), back, weeks: first })
}

/// Parses the text after `%`, such as `2` or `2+1`. It selects every nth week, with an optional offset.
fn parse_week_filter(text: &str) -> Option<WeekFilter> {
    let (every, plus) = text.split_once('+').unwrap_or((text, "0"));
    let every = every.parse::<u16>().ok().filter(|every| *every > 0)?;
    Some(WeekFilter { every: every.into(), plus: plus.parse::<u16>().ok()?.into(), days: 0 })
}

/// Returns the policy for local times that occur twice when the clock is set back. The fugit library skips a run that has the same local
/// time as the previous run. So a job runs again in the repeated period only if that period contains at least two of the job's run times.
fn fugit_repeated_time_policy(fields: &Fields, zone: Option<&str>, context: &Context<'_>) -> RepeatedTimePolicy {
    let zone = context.zones.zone(zone.unwrap_or(context.zone));
    let Some(fold) = zone.and_then(|zone| next_backward_clock_change(&zone, context.now)) else {
        return RepeatedTimePolicy::First;
    };
    let (first, length) = fold.affected_local_seconds();
    let runs = (first..first + length).filter(|second| {
        let (hour, minute) = (second / 3600 % 24, second / 60 % 60);
        fields.hours.numbers >> hour & 1 == 1
            && fields.minutes.numbers >> minute & 1 == 1
            && fields.seconds.numbers >> (second % 60) & 1 == 1
    });
    if runs.take(2).count() == 2 { RepeatedTimePolicy::Both } else { RepeatedTimePolicy::First }
}

/// Builds an rrule schedule that runs on the given weekdays in every nth week. If the expression also selects days of the month, a second
/// rule covers those days.
fn nth_week_schedule(
    fields: &Fields,
    weeks: WeekFilter,
    fold: RepeatedTimePolicy,
    zone: Option<&str>,
    context: &Context<'_>,
) -> Result<Schedule, TranslationError> {
    if !fields.days.special.is_empty() {
        let what = "every nth week together with the last days of the month has no counterpart here";
        return Err(TranslationError::Unsupported(what.to_owned()));
    }
    let numbers = |bits: u64| (0..60u8).filter(move |number| bits >> number & 1 == 1);
    let list = |bits: u64| numbers(bits).map(|number| number.to_string()).collect::<Vec<_>>().join(",");
    let days: Vec<_> =
        numbers(fields.weekdays.numbers).map(|day| WEEKDAY.names[usize::from(day)][..2].to_uppercase()).collect();
    let mut times = format!(
        ";BYHOUR={};BYMINUTE={};BYSECOND={}",
        list(fields.hours.numbers),
        list(fields.minutes.numbers),
        list(fields.seconds.numbers),
    );
    if fields.months.numbers != MONTH.wildcard_bits() {
        times.push_str(&format!(";BYMONTH={}", list(fields.months.numbers)));
    }
    let mut rules = vec![format!("FREQ=WEEKLY;INTERVAL={};WKST=TU;BYDAY={}{times}", weeks.every, days.join(","))];
    if !fields.both {
        rules.push(format!("FREQ=DAILY;BYMONTHDAY={}{times}", list(fields.days.numbers)));
    }
    let name = zone.unwrap_or(context.zone);
    // Find the first week that the filter selects, counted from `FUGIT_FIRST_WEEK`.
    let first = (-1 - weeks.plus).rem_euclid(weeks.every);
    let start = FUGIT_FIRST_WEEK.checked_add(jiff::Span::new().weeks(first)).ok();
    let start = start.and_then(|start| start.to_zoned(context.zones.zone(name)?).ok());
    let start = start.ok_or_else(|| TranslationError::Refused(format!("{name:?} is not a known time zone")))?;
    Ok(Schedule::Rrule {
        rules,
        dtstart: from_jiff(start.timestamp()),
        rdates: Vec::new(),
        exdates: Vec::new(),
        zone: name.to_owned(),
        dst: DstPolicy::Exactly(SkippedTimePolicy::Skip, fold),
    })
}

/// Translates an expression for the PHP library cron-expression. Applications ask this library once a minute whether a job is due.
pub(super) fn translate_php(text: &str, context: &Context<'_>) -> Result<Translation, TranslationError> {
    let [minute, hour, day, month, weekday] = split_fields(expand_cron_macro(text))?;
    if day.contains(',') && day.contains(['L', 'W']) {
        return Err(MONTH_DAY.invalid_value_error(day));
    }
    let field = |unit: &FieldSpec, text: &str| parse_php_field(unit, text).map(|(field, _)| field);
    let (mut days, days_fail) = parse_php_field(&MONTH_DAY, day)?;
    let (mut weekdays, weekdays_fail) = parse_php_field(&PHP_WEEKDAY, weekday)?;
    let mut both = is_wildcard(day) || is_wildcard(weekday);
    // Normally, a job starts if either the day-of-month field or the weekday field matches. But if one of these fields makes the PHP
    // library fail, a match in the other field does not start the job. So only the failing field selects days, and the other field is
    // replaced by a wildcard.
    if !both && (days_fail || weekdays_fail) {
        both = true;
        if !days_fail {
            days = MONTH_DAY.wildcard();
        }
        if !weekdays_fail {
            weekdays = WEEKDAY.wildcard();
        }
    }
    let fields = Fields {
        both,
        ..Fields::from_five_fields(field(&MINUTE, minute)?, field(&HOUR, hour)?, days, field(&MONTH, month)?, weekdays)
    };
    // If the clock is set forward by only half an hour, the PHP library does not notice, so the skipped times do not run.
    let gap = context.zones.zone(context.zone).and_then(|zone| next_forward_clock_change(&zone, context.now));
    let gap = if gap.is_some_and(|gap| gap.affected_local_seconds().1 < 3600) {
        SkippedTimePolicy::Skip
    } else {
        SkippedTimePolicy::Later
    };
    fields.to_translation((gap, RepeatedTimePolicy::Both))
}

/// The weekday field of the PHP library. Both 0 and 7 mean Sunday, and the name `sun` is read as 7.
const PHP_WEEKDAY: FieldSpec =
    FieldSpec { names: &["-", "mon", "tue", "wed", "thu", "fri", "sat", "sun"], ..WEEKDAY_WILDCARD_INCLUDES_7 };

/// Parses a field. Some list items make the PHP library fail, so the items after them never match. The returned flag is true if the field
/// has such an item.
fn parse_php_field(unit: &FieldSpec, text: &str) -> Result<(Field, bool), TranslationError> {
    let (mut numbers, mut special, mut fails) = (0, Vec::new(), false);
    for item in text.split(',') {
        if let Some(form) = parse_php_special_day(unit, item)? {
            special.push(form);
            continue;
        }
        match parse_php_list_item(unit, item)? {
            Some(more) => numbers |= more,
            None => {
                fails = true;
                break;
            }
        }
    }
    let unit = if *unit == PHP_WEEKDAY { &WEEKDAY } else { unit };
    let field = unit.field_from_bits(text, numbers);
    Ok((Field { special, ..field }, fails))
}

/// Parses a special day such as `L`, `15W` or `1#2`. Returns `None` for any other item.
fn parse_php_special_day(unit: &FieldSpec, item: &str) -> Result<Option<String>, TranslationError> {
    let weekday = |day: &str| Ok(PHP_WEEKDAY.parse_number(day)? % 7);
    Ok(match (*unit, item.split_once('#')) {
        (PHP_WEEKDAY, Some((day, nth @ ("1" | "2" | "3" | "4" | "5")))) => Some(format!("{}#{nth}", weekday(day)?)),
        (PHP_WEEKDAY, None) if item.ends_with('L') => Some(format!("{}L", weekday(&item[..item.len() - 1])?)),
        (MONTH_DAY, None) if item == "L" => Some("L".to_owned()),
        (MONTH_DAY, None) if item.ends_with('W') => {
            Some(format!("{}W", MONTH_DAY.parse_number(&item[..item.len() - 1])?))
        }
        _ => None,
    })
}

/// Parses one list item into a bit set of the matching values. Returns `None` if the PHP library fails when it evaluates the item.
fn parse_php_list_item(unit: &FieldSpec, item: &str) -> Result<Option<u64>, TranslationError> {
    let is_weekday = *unit == PHP_WEEKDAY;
    if item == "*" || item == "?" && (is_weekday || *unit == MONTH_DAY) {
        return Ok(Some(unit.wildcard_bits() & if is_weekday { WEEKDAY.wildcard_bits() } else { u64::MAX }));
    }
    // Sunday counts as 0 at the start of a range, and as 7 at the end of a range.
    let range = match item.split_once('-') {
        Some(("7", last)) if is_weekday => format!("0-{last}"),
        Some((first, "0")) if is_weekday => format!("{first}-7"),
        _ => item.to_owned(),
    };
    let Some(numbers) = parse_php_range(unit, &range)? else {
        return Ok(None);
    };
    if !is_weekday {
        return Ok(Some(numbers));
    }
    // The PHP library numbers Sunday as 7 if the item contains a 7 or is `sun`, and as 0 otherwise.
    let is_seven = range.contains('7') || range.eq_ignore_ascii_case("sun");
    let sunday = numbers >> if is_seven { 7 } else { 0 } & 1;
    Ok(Some(numbers & 0b111_1110 | sunday))
}

fn parse_php_range(unit: &FieldSpec, text: &str) -> Result<Option<u64>, TranslationError> {
    let (range, step) = match text.split_once('/') {
        Some((range, step)) => (range, Some(step)),
        None => (text, None),
    };
    let (first, last) = match range.split_once('-') {
        Some((first, last)) => (first, last),
        None if range == "*" => ("", ""),
        None if step.is_some() && unit.parse_number(range).is_ok() => return Err(unit.invalid_value_error(text)),
        None => (range, range),
    };
    let ends = match first {
        "" => (unit.least, unit.most),
        _ => (unit.parse_number(first)?, unit.parse_number(last)?),
    };
    let Some(step) = step else {
        return Ok(Some(range_bits(ends.0, ends.1, 1)));
    };
    let step = step.parse::<usize>().ok().filter(|step| *step > 0).ok_or_else(|| unit.invalid_value_error(text))?;
    // In a range with a step, the PHP library reads a month or weekday name as 0.
    let number = |text: &str, number: u8| {
        if text.starts_with(|c: char| c.is_ascii_alphabetic()) { 0 } else { number }
    };
    let ends = (number(first, ends.0), number(last, ends.1));
    if ends.0 < unit.least || ends.0 > ends.1 {
        return Ok(None);
    }
    // If the step exceeds the field's maximum, the PHP library selects a single value: the field's minimum plus `step % count`.
    let count = usize::from(unit.most - unit.least) + 1;
    Ok(Some(match u8::try_from(step) {
        Ok(step) if step <= unit.most => range_bits(ends.0, ends.1, step),
        _ => 1 << (usize::from(unit.least) + step % count),
    }))
}
