//! Parses the content lines of an iCalendar file. Joins folded lines, decodes them, and splits each
//! line into name, parameters and value.

use std::borrow::Cow;
use std::fmt;

use jiff::civil::{Date, DateTime, Time};
use sched_core::text::truncate_for_message;

/// Properties that contain times.
const TIME_PROPERTIES: [&str; 8] =
    ["DTEND", "DTSTART", "DURATION", "EXDATE", "EXRULE", "RDATE", "RECURRENCE-ID", "RRULE"];
/// Maximum number of parameters in a line. Real lines have up to ten. The parameters are scanned
/// once for every item in the line's value, so without a limit, parsing one line could take hours.
const PARAMETERS_MAX: usize = 32;
/// Maximum length of a date or time, including spaces. The limit bounds the work, because the same
/// value may be parsed again for every event.
const DATE_TIME_BYTES_MAX: usize = 32;

/// A problem in a file, with its location.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("line {line}: {what}")]
pub(super) struct LineError {
    pub(super) line: usize,
    pub(super) what: String,
}

impl LineError {
    pub(super) fn new(line: usize, what: impl Into<String>) -> Self {
        Self { line, what: what.into() }
    }
}

/// The form in which a file gives a date or time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DateOrTimeKind {
    /// A date.
    Day,
    /// A local time.
    Local,
    /// A time in UTC.
    Utc,
}

/// A date or a time as the file gives it. A date is stored as midnight at the start of that day.
#[derive(Clone, Copy, Debug)]
pub(super) struct DateOrTime {
    pub(super) local: DateTime,
    pub(super) form: DateOrTimeKind,
}

/// One content line.
#[derive(Clone, Debug)]
pub(super) struct Line {
    /// Line number at which the content line begins in the file, counted from 1.
    pub(super) number: usize,
    /// Name of the property, in upper case.
    pub(super) name: String,
    parameters: Vec<(String, String)>,
    pub(super) value: String,
}

impl Line {
    /// Splits a content line. Returns `None` if it is not `NAME:VALUE`, or has too many parameters.
    pub(super) fn new(number: usize, bytes: &[u8]) -> Option<Self> {
        let text = decode_line(bytes);
        let text = text.trim();
        let name_end = text.find([':', ';'])?;
        let name = text[..name_end].to_ascii_uppercase();
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            return None;
        }
        let mut rest = &text[name_end..];
        let mut parameters: Vec<(String, String)> = Vec::new();
        while let Some(after) = rest.strip_prefix(';') {
            if parameters.len() == PARAMETERS_MAX {
                return None;
            }
            let (parameter, after) = after.split_once('=')?;
            let (value, after) = match after.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"')?,
                None => after.split_at(after.find([':', ';'])?),
            };
            parameters.push((parameter.trim().to_ascii_uppercase(), value.to_owned()));
            rest = after;
        }
        let mut value = rest.strip_prefix(':')?;
        // Some programs leave out the quotes around a zone such as "(UTC+01:00) Paris". The code
        // above then mistakes the zone's colon for the start of the value. An iCalendar time never
        // contains a colon, so move the text before the value's last colon back into the parameter.
        if let (Some((_, last)), Some((more, time))) =
            (parameters.last_mut(), value.rsplit_once(':'))
            && TIME_PROPERTIES.contains(&name.as_str())
        {
            last.push(':');
            last.push_str(more);
            value = time;
        }
        Some(Self { number, name, parameters, value: value.trim().to_owned() })
    }

    /// Creates a `LineError` with this line's number and property name.
    pub(super) fn problem_at_line(&self, what: impl fmt::Display) -> LineError {
        LineError::new(self.number, format!("{} {what}", self.name))
    }

    /// Returns the value of a parameter.
    pub(super) fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.iter().find(|(other, _)| other == name).map(|(_, value)| value.as_str())
    }

    /// Returns the comma-separated items of the line's value.
    pub(super) fn items(&self) -> impl Iterator<Item = &str> {
        self.value.split(',').map(str::trim).filter(|item| !item.is_empty())
    }

    /// Returns the value with its backslash escapes resolved.
    pub(super) fn text(&self) -> String {
        let mut text = String::with_capacity(self.value.len());
        let mut chars = self.value.chars();
        while let Some(c) = chars.next() {
            text.push(match c {
                '\\' => match chars.next() {
                    Some('n' | 'N') | None => ' ',
                    Some(escaped) => escaped,
                },
                c => c,
            });
        }
        text
    }

    /// Parses a date or a time that appears in this line. Dates are recognized with and without
    /// `VALUE=DATE`.
    pub(super) fn parse_date_or_time(&self, text: &str) -> Result<DateOrTime, LineError> {
        let bad = || {
            let shown = truncate_for_message(text);
            self.problem_at_line(format!(
                "{shown:?} is not a date or a time; expected for example 20270101 or \
                 20270101T090000Z"
            ))
        };
        if text.len() > DATE_TIME_BYTES_MAX {
            return Err(bad());
        }
        let (plain, is_utc) = match text.trim().strip_suffix('Z') {
            Some(plain) => (plain, true),
            None => (text.trim(), false),
        };
        let (day, clock) =
            plain.split_once('T').map_or((plain, None), |(day, clock)| (day, Some(clock)));
        let day = parse_date(day).ok_or_else(bad)?;
        let is_day = self.parameter("VALUE").is_some_and(|kind| kind.eq_ignore_ascii_case("DATE"));
        Ok(match clock {
            Some(clock) if !is_day => DateOrTime {
                local: day.to_datetime(parse_time(clock).ok_or_else(bad)?),
                form: if is_utc { DateOrTimeKind::Utc } else { DateOrTimeKind::Local },
            },
            _ => DateOrTime { local: day.to_datetime(Time::midnight()), form: DateOrTimeKind::Day },
        })
    }
}

/// Whether a malformed line starts with the name of a time property, such as DTSTART.
pub(super) fn is_time_property(bytes: &[u8]) -> bool {
    TIME_PROPERTIES.iter().any(|name| {
        bytes.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name.as_bytes()))
    })
}

/// Joins folded (continued) lines, and returns each non-empty line with its line number.
///
/// It works on bytes, because some programs fold a line in the middle of a multi-byte character.
pub(super) fn unfold_lines(bytes: &[u8]) -> impl Iterator<Item = (usize, Cow<'_, [u8]>)> {
    let newline = if bytes.contains(&b'\n') { b'\n' } else { b'\r' };
    let mut raw = bytes
        .split(move |byte| *byte == newline)
        .map(trim_carriage_returns)
        .enumerate()
        .filter(|(_, line)| !line.is_empty())
        .peekable();
    std::iter::from_fn(move || {
        let (index, first) = raw.next()?;
        let mut line = Cow::Borrowed(first);
        while let Some((_, more)) = raw.next_if(|(_, next)| matches!(next[0], b' ' | b'\t')) {
            line.to_mut().extend_from_slice(&more[1..]);
        }
        Some((index + 1, line))
    })
}

fn trim_carriage_returns(line: &[u8]) -> &[u8] {
    let end = line.iter().rposition(|byte| *byte != b'\r').map_or(0, |last| last + 1);
    &line[..end]
}

/// Decodes a line as UTF-8, or else as Latin-1. A wrong guess garbles only names, because times are
/// ASCII.
pub(super) fn decode_line(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.iter().map(|byte| char::from(*byte)).collect(),
    }
}

fn is_digits(text: &str, count: usize) -> bool {
    text.len() == count && text.bytes().all(|b| b.is_ascii_digit())
}

fn parse_date(text: &str) -> Option<Date> {
    // Reject the year 0, because timestamps start at the year 1.
    text.parse::<Date>().ok().filter(|date| is_digits(text, 8) && date.year() > 0)
}

fn parse_time(text: &str) -> Option<Time> {
    // Without the `T`, jiff rejects digits that could also be a year and a month. It reads a leap
    // second (60) as second 59.
    format!("T{text}").parse::<Time>().ok().filter(|_| is_digits(text, 6))
}
