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
const UNITS: [(&str, u64); 4] =
    [("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1000)];

/// Parses a schedule written in plain English. Returns the name and value of the matching field in
/// a task document. The value is validated later, together with the rest of the document.
pub(crate) fn parse(text: &str) -> Option<(&'static str, String)> {
    let lower = text.to_ascii_lowercase();
    for (prefix, field) in
        [("once at ", name::SCHEDULE_AT), ("after each ", name::SCHEDULE_AFTER_EACH)]
    {
        if lower.starts_with(prefix) {
            return Some((field, text[prefix.len()..].trim().to_owned()));
        }
    }
    let is_meaningful = |word: &&str| !["", "every", "on", "and"].contains(word);
    let words: Vec<&str> = lower.split([' ', ',']).filter(is_meaningful).collect();
    if let Some(at) = words.iter().position(|word| *word == "at") {
        let (hours, minute) = parse_times(&words[at + 1..].join(" "))?;
        return Some((
            name::SCHEDULE_CRON,
            format!("{minute} {hours} {}", parse_days(&words[..at])?),
        ));
    }
    let interval = |count: &str, unit: &str| {
        let (unit, _) = UNITS
            .iter()
            .find(|(name, _)| *name == unit.trim_end_matches('s') || name.starts_with(unit))?;
        Some((name::SCHEDULE_EVERY, format!("{}{}", count.parse::<u32>().ok()?, &unit[..1])))
    };
    match words[..] {
        ["request" | "manual" | "manually"] => Some((name::SCHEDULE_MANUAL, true.to_string())),
        ["hourly"] => interval("1", "hour"),
        // "every day" is not accepted here, because it needs a time of day.
        [unit @ ("hour" | "minute" | "second")] => interval("1", unit),
        _ if text.starts_with('@')
            || (text.split_whitespace().count() >= 5 && !lower.starts_with("every")) =>
        {
            Some((name::SCHEDULE_CRON, text.to_owned()))
        }
        [count, unit] => interval(count, unit),
        [duration] if parse_duration(duration).is_ok() => {
            Some((name::SCHEDULE_EVERY, duration.to_owned()))
        }
        _ => None,
    }
}

/// Parses times of day into the hour and minute fields of a cron expression. For example,
/// `6:30 18:30` gives the hours `6,18` and the minute 30. Returns `None` if the times have
/// different minutes.
fn parse_times(text: &str) -> Option<(String, u8)> {
    let text = text.replace(" am", "am").replace(" pm", "pm");
    // Reject ambiguous lists: in `6 and 7pm`, the 6 could be am or pm.
    let is_clear = |time: &str| {
        !text.contains(' ') || time.ends_with('m') || (time.contains(':') && !text.contains('m'))
    };
    let times: Vec<_> = text
        .split(' ')
        .map(|time| parse_time(time).filter(|_| is_clear(time)))
        .collect::<Option<_>>()?;
    let (_, minute) = *times.first()?;
    let hours: Option<Vec<_>> =
        times.iter().map(|(hour, own)| (*own == minute).then(|| hour.to_string())).collect();
    Some((hours?.join(","), minute))
}

/// Reads `18:30`, `6:30pm` or `6pm`.
fn parse_time(text: &str) -> Option<(u8, u8)> {
    let half = [("am", 0), ("pm", 12)]
        .into_iter()
        .find_map(|(word, hours)| Some((text.strip_suffix(word)?, hours)));
    let digits = half.map_or(text, |(digits, _)| digits);
    let (hour, minute) = digits.split_once(':').unwrap_or((digits, "0"));
    let (hour, minute): (u8, u8) = (hour.parse().ok()?, minute.parse().ok()?);
    let hour = match half {
        Some((_, hours)) => (1..=12).contains(&hour).then_some(hour % 12 + hours)?,
        None => hour,
    };
    (hour < 24 && minute < 60).then_some((hour, minute))
}

/// Converts words that name days, such as `weekday`, to the last three fields of a cron expression.
fn parse_days(words: &[&str]) -> Option<String> {
    let weekday = |word: &&str| {
        let word = word.trim_end_matches('s');
        let number = WEEKDAYS
            .iter()
            .position(|day| word.len() >= 3 && day.to_ascii_lowercase().starts_with(word));
        number.map(|number| number.to_string())
    };
    Some(match words {
        [] => return None,
        ["day" | "daily" | "night" | "nightly"] => "* * *".to_owned(),
        ["weekday" | "weekdays"] => "* * 1-5".to_owned(),
        ["month" | "monthly", "day", day] => format!("{} * *", day.parse::<u8>().ok()?),
        days => format!("* * {}", days.iter().map(weekday).collect::<Option<Vec<_>>>()?.join(",")),
    })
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

pub(crate) fn format_interval(ms: u64) -> String {
    match UNITS.into_iter().find(|(_, unit_ms)| ms.is_multiple_of(*unit_ms)) {
        Some(("day", unit_ms)) if ms == unit_ms => "every 24 hours".to_owned(),
        Some((unit, unit_ms)) if ms == unit_ms => format!("every {unit}"),
        Some((unit, unit_ms)) => format!("every {} {unit}s", ms / unit_ms),
        None => format!("every {ms}ms"),
    }
}

fn format_cron(expression: &str) -> Option<String> {
    let [minute, hours, day, "*", weekdays] = expression.split(' ').collect::<Vec<_>>()[..] else {
        return None;
    };
    let weekday = |number: &str| WEEKDAYS.get(number.parse::<usize>().ok()?).copied();
    let days = match (day, weekdays) {
        ("*", "*") => "day".to_owned(),
        ("*", "1-5") => "weekday".to_owned(),
        ("*", _) => weekdays.split(',').map(weekday).collect::<Option<Vec<_>>>()?.join(" and "),
        (_, "*") => format!("month on day {}", day.parse::<u8>().ok()?),
        _ => return None,
    };
    let time = |hour| {
        parse_time(&format!("{hour}:{minute}"))
            .map(|(hour, minute)| format!("{hour:02}:{minute:02}"))
    };
    let times: Option<Vec<_>> = hours.split(',').map(time).collect();
    Some(format!("every {days} at {}", times?.join(" and ")))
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
