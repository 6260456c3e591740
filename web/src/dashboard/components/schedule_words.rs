//! Parses and formats schedules as people type them into the task form, such as
//! `every weekday at 8:30`. Each such phrase maps to one field in the task document.

use sched_core::schedule::parse_duration;
use sched_document::{Document, SCHEDULE_FIELDS, name};

/// Schedules that the form suggests. The first is the default for a new task.
pub(crate) const EXAMPLES: [&str; 8] = [
    "every day at 03:00",
    "every weekday at 08:30",
    "every Monday and Thursday at 18:00",
    "every month on day 1 at 06:00",
    "every 15 minutes",
    "every hour",
    "on request",
    "*/10 9-17 * * 1-5",
];

/// Names of the weekdays, indexed by their number in cron expressions.
const WEEKDAYS: [&str; 7] =
    ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// Name and length in milliseconds of each unit of an interval, largest first.
const UNITS: [(&str, u64); 4] =
    [("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1000)];

/// Words that carry no meaning in a schedule. Adjacent separators produce the empty word.
const FILLER_WORDS: [&str; 4] = ["", "every", "on", "and"];

/// Minimum number of fields in a cron expression.
const CRON_FIELDS_MIN: usize = 5;

/// Parses a schedule written in plain English. Returns the name and value of the matching field in
/// a task document. The value is validated later, together with the rest of the document.
pub(crate) fn parse(text: &str) -> Option<(&'static str, String)> {
    let lowercase = text.to_ascii_lowercase();

    // "once at TIME" and "after each TASK" keep the rest of the text as it was typed.
    let prefixes = [("once at ", name::SCHEDULE_AT), ("after each ", name::SCHEDULE_AFTER_EACH)];
    for (prefix, field) in prefixes {
        if lowercase.starts_with(prefix) {
            return Some((field, text[prefix.len()..].trim().to_owned()));
        }
    }

    let words: Vec<&str> =
        lowercase.split([' ', ',']).filter(|word| !FILLER_WORDS.contains(word)).collect();

    // "DAYS at TIMES" becomes a cron expression.
    if let Some(at) = words.iter().position(|word| *word == "at") {
        let (hours, minute) = parse_times(&words[at + 1..].join(" "))?;
        let days = parse_days(&words[..at])?;
        return Some((name::SCHEDULE_CRON, format!("{minute} {hours} {days}")));
    }

    match words[..] {
        ["request" | "manual" | "manually"] => {
            return Some((name::SCHEDULE_MANUAL, true.to_string()));
        }
        ["hourly"] => return parse_interval("1", "hour"),
        // "every day" is not accepted here, because it needs a time of day.
        [unit @ ("hour" | "minute" | "second")] => return parse_interval("1", unit),
        _ => {}
    }

    // A cron expression, or a shortcut such as `@daily`, is passed on unchanged.
    let has_cron_fields = text.split_whitespace().count() >= CRON_FIELDS_MIN;
    if text.starts_with('@') || (has_cron_fields && !lowercase.starts_with("every")) {
        return Some((name::SCHEDULE_CRON, text.to_owned()));
    }

    // Any other text must be an interval, such as "15 minutes" or "1h30m".
    match words[..] {
        [count, unit] => parse_interval(count, unit),
        [duration] if parse_duration(duration).is_ok() => {
            Some((name::SCHEDULE_EVERY, duration.to_owned()))
        }
        _ => None,
    }
}

/// Parses an interval into its document field and value: `15` and `minutes` give `15m`. The unit
/// may be a plural or an abbreviation.
fn parse_interval(count: &str, unit: &str) -> Option<(&'static str, String)> {
    let singular = unit.trim_end_matches('s');
    let (unit_name, _) =
        UNITS.into_iter().find(|(name, _)| *name == singular || name.starts_with(unit))?;
    let count: u32 = count.parse().ok()?;

    let unit_letter = &unit_name[..1];
    Some((name::SCHEDULE_EVERY, format!("{count}{unit_letter}")))
}

/// Parses times of day into the hour and minute fields of a cron expression. For example,
/// `6:30 18:30` gives the hours `6,18` and the minute 30. Returns `None` if the times have
/// different minutes.
fn parse_times(text: &str) -> Option<(String, u8)> {
    let text = text.replace(" am", "am").replace(" pm", "pm");
    let is_list = text.contains(' ');
    let uses_am_or_pm = text.contains('m');

    let mut hours = Vec::new();
    let mut common_minute: Option<u8> = None;
    for time in text.split(' ') {
        // Reject ambiguous lists: in `6 and 7pm`, the 6 could be am or pm.
        let is_12_hour_time = time.ends_with('m');
        let is_24_hour_time = time.contains(':') && !uses_am_or_pm;
        if is_list && !is_12_hour_time && !is_24_hour_time {
            return None;
        }

        let (hour, minute) = parse_time(time)?;
        if common_minute.is_some_and(|common| common != minute) {
            return None;
        }
        common_minute = Some(minute);
        hours.push(hour.to_string());
    }

    Some((hours.join(","), common_minute?))
}

/// Parses `18:30`, `6:30pm` or `6pm` into an hour from 0 to 23 and a minute.
fn parse_time(text: &str) -> Option<(u8, u8)> {
    let (digits, half_day_start) = if let Some(digits) = text.strip_suffix("am") {
        (digits, Some(0))
    } else if let Some(digits) = text.strip_suffix("pm") {
        (digits, Some(12))
    } else {
        (text, None)
    };

    let (hour, minute) = digits.split_once(':').unwrap_or((digits, "0"));
    let mut hour: u8 = hour.parse().ok()?;
    let minute: u8 = minute.parse().ok()?;

    if let Some(start) = half_day_start {
        if !(1..=12).contains(&hour) {
            return None;
        }
        hour = start + hour % 12;
    }

    (hour < 24 && minute < 60).then_some((hour, minute))
}

/// Converts words that name days, such as `weekday`, to the last three fields of a cron expression.
fn parse_days(words: &[&str]) -> Option<String> {
    match words {
        [] => None,
        ["day" | "daily" | "night" | "nightly"] => Some("* * *".to_owned()),
        ["weekday" | "weekdays"] => Some("* * 1-5".to_owned()),
        ["month" | "monthly", "day", day] => {
            let day: u8 = day.parse().ok()?;
            Some(format!("{day} * *"))
        }
        weekdays => {
            let mut numbers = Vec::new();
            for weekday in weekdays {
                numbers.push(parse_weekday(weekday)?.to_string());
            }
            Some(format!("* * {}", numbers.join(",")))
        }
    }
}

/// Returns the cron number of a weekday. The word may be a plural, or an abbreviation of at least
/// three letters.
fn parse_weekday(word: &str) -> Option<usize> {
    let singular = word.trim_end_matches('s');
    if singular.len() < 3 {
        return None;
    }
    WEEKDAYS.iter().position(|day| day.to_ascii_lowercase().starts_with(singular))
}

/// Describes a document's schedule in words. Returns `None` if the document has no schedule that
/// the form can express.
pub(crate) fn format(document: &Document) -> Option<String> {
    let field = SCHEDULE_FIELDS.into_iter().find(|field| document.has(field))?;
    let text = document.list(field).join(",");

    match field {
        name::SCHEDULE_CRON => Some(format_cron(&text).unwrap_or(text)),
        name::SCHEDULE_EVERY => parse_duration(&text).ok().map(format_interval),
        name::SCHEDULE_MANUAL => Some("on request".to_owned()),
        name::SCHEDULE_AT => Some(format!("once at {text}")),
        name::SCHEDULE_AFTER_EACH => Some(format!("after each {text}")),
        _ => None,
    }
}

/// Describes an interval in the largest unit that divides it, such as `every 15 minutes`.
pub(crate) fn format_interval(ms: u64) -> String {
    match UNITS.into_iter().find(|(_, unit_ms)| ms.is_multiple_of(*unit_ms)) {
        Some(("day", unit_ms)) if ms == unit_ms => "every 24 hours".to_owned(),
        Some((unit, unit_ms)) if ms == unit_ms => format!("every {unit}"),
        Some((unit, unit_ms)) => format!("every {} {unit}s", ms / unit_ms),
        None => format!("every {ms}ms"),
    }
}

/// Describes a cron expression in words, such as `every weekday at 08:30`. Returns `None` if there
/// is no phrase for the expression.
fn format_cron(expression: &str) -> Option<String> {
    let fields: Vec<&str> = expression.split(' ').collect();
    let [minute, hours, day_of_month, "*", weekdays] = fields[..] else {
        return None;
    };

    let days = format_days(day_of_month, weekdays)?;

    let mut times = Vec::new();
    for hour in hours.split(',') {
        let (hour, minute) = parse_time(&format!("{hour}:{minute}"))?;
        times.push(format!("{hour:02}:{minute:02}"));
    }

    Some(format!("every {days} at {}", times.join(" and ")))
}

/// Converts the two day fields of a cron expression to the words that follow "every".
fn format_days(day_of_month: &str, weekdays: &str) -> Option<String> {
    match (day_of_month, weekdays) {
        ("*", "*") => Some("day".to_owned()),
        ("*", "1-5") => Some("weekday".to_owned()),
        ("*", _) => {
            let mut names = Vec::new();
            for number in weekdays.split(',') {
                let index: usize = number.parse().ok()?;
                names.push(*WEEKDAYS.get(index)?);
            }
            Some(names.join(" and "))
        }
        (_, "*") => {
            let day: u8 = day_of_month.parse().ok()?;
            Some(format!("month on day {day}"))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_become_a_schedule_or_are_refused() {
        for (words, value) in [
            ("Every night at 2:30", Some("30 2 * * *")),
            ("weekdays at 12 am", Some("0 0 * * 1-5")),
            ("on Tues, Sundays at 6:05pm", Some("5 18 * * 2,0")),
            ("every 5 min", Some("5m")),
            ("every 1h30m", Some("1h30m")),
            ("H 3 * * MON", Some("H 3 * * MON")),
            ("after each Dump", Some("Dump")),
            ("every 5 ms", None),
            ("every 2 months", None),
            ("every day", None),
            ("every day at 24:00", None),
            ("every day at 13pm", None),
            ("every day at 6 and 7pm", None),
            ("every day at 1:00 and 2:30", None),
            ("every second Monday at 3", None),
            ("ä at ö", None),
            ("", None),
        ] {
            assert_eq!(parse(words).map(|(_, value)| value).as_deref(), value, "{words}");
        }
    }

    #[test]
    fn no_sequence_of_words_panics() {
        let words = [
            "every",
            "at",
            "once at",
            "after each",
            "day",
            "s",
            "İ",
            "255pm",
            "3:",
            ",",
            "*",
            "99999999999",
            "",
        ];

        for number in 0..words.len().pow(4) {
            let text = [0, 1, 2, 3]
                .map(|place| words[number / words.len().pow(place) % words.len()])
                .join(" ");
            assert!(parse(&text).is_none_or(|(field, _)| SCHEDULE_FIELDS.contains(&field)));
        }
    }

    #[test]
    fn examples_are_written_as_they_were_typed() {
        for words in EXAMPLES.into_iter().chain([
            "every 24 hours",
            "every 1500ms",
            "every day at 02:30 and 14:30",
            "0 3 1 * 1",
        ]) {
            let (field, value) = parse(words).unwrap();
            let mut document = Document::default();
            document.set(sched_document::field(field).unwrap(), vec![value]);
            assert_eq!(format(&document).as_deref(), Some(words));
        }
    }
}
