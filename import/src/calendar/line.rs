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

/// An error in a file, with its location.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("line {line}: {message}")]
pub(super) struct LineError {
    pub(super) line: usize,
    pub(super) message: String,
}

impl LineError {
    pub(super) fn new(line: usize, message: impl Into<String>) -> Self {
        Self { line, message: message.into() }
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
    pub(super) fn parse(number: usize, bytes: &[u8]) -> Option<Self> {
        let text = decode_line(bytes);
        let text = text.trim();

        let name_end = text.find([':', ';'])?;
        let name = text[..name_end].to_ascii_uppercase();
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-') {
            return None;
        }

        // Read the parameters, each of which is `;NAME=VALUE` or `;NAME="VALUE"`.
        let mut rest = &text[name_end..];
        let mut parameters: Vec<(String, String)> = Vec::new();
        while let Some(parameter) = rest.strip_prefix(';') {
            if parameters.len() == PARAMETERS_MAX {
                return None;
            }

            let (key, after_key) = parameter.split_once('=')?;
            let (value, after_value) = match after_key.strip_prefix('"') {
                Some(quoted) => quoted.split_once('"')?,
                None => after_key.split_at(after_key.find([':', ';'])?),
            };
            parameters.push((key.trim().to_ascii_uppercase(), value.to_owned()));
            rest = after_value;
        }
        let mut value = rest.strip_prefix(':')?;

        // Some programs leave out the quotes around a zone such as "(UTC+01:00) Paris". The code
        // above then mistakes the zone's colon for the start of the value. An iCalendar time never
        // contains a colon, so move the text before the value's last colon back into the parameter.
        if let Some((_, zone)) = parameters.last_mut()
            && let Some((rest_of_zone, time)) = value.rsplit_once(':')
            && TIME_PROPERTIES.contains(&name.as_str())
        {
            zone.push(':');
            zone.push_str(rest_of_zone);
            value = time;
        }

        Some(Self { number, name, parameters, value: value.trim().to_owned() })
    }

    /// Creates a `LineError` with this line's number and property name.
    pub(super) fn error_at_line(&self, message: impl fmt::Display) -> LineError {
        LineError::new(self.number, format!("{} {message}", self.name))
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
            match c {
                '\\' => match chars.next() {
                    Some('n' | 'N') | None => text.push(' '),
                    Some(escaped) => text.push(escaped),
                },
                _ => text.push(c),
            }
        }
        text
    }

    /// Parses a date or a time that appears in this line. Dates are recognized with and without
    /// `VALUE=DATE`.
    pub(super) fn parse_date_or_time(&self, text: &str) -> Result<DateOrTime, LineError> {
        let syntax_error = || {
            let excerpt = truncate_for_message(text);
            self.error_at_line(format!(
                "{excerpt:?} is not a date or a time; expected for example 20270101 or \
                 20270101T090000Z"
            ))
        };
        if text.len() > DATE_TIME_BYTES_MAX {
            return Err(syntax_error());
        }

        let (local_text, form) = match text.trim().strip_suffix('Z') {
            Some(local_text) => (local_text, DateOrTimeKind::Utc),
            None => (text.trim(), DateOrTimeKind::Local),
        };
        let (date_text, time_text) = match local_text.split_once('T') {
            Some((date_text, time_text)) => (date_text, Some(time_text)),
            None => (local_text, None),
        };
        let date = parse_date(date_text).ok_or_else(syntax_error)?;

        let is_day = self.parameter("VALUE").is_some_and(|kind| kind.eq_ignore_ascii_case("DATE"));
        if !is_day && let Some(time_text) = time_text {
            let time = parse_time(time_text).ok_or_else(syntax_error)?;
            return Ok(DateOrTime { local: date.to_datetime(time), form });
        }

        Ok(DateOrTime { local: date.to_datetime(Time::midnight()), form: DateOrTimeKind::Day })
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
    let mut raw_lines = bytes
        .split(move |byte| *byte == newline)
        .map(trim_carriage_returns)
        .enumerate()
        .filter(|(_, line)| !line.is_empty())
        .peekable();

    std::iter::from_fn(move || {
        let (index, first) = raw_lines.next()?;
        let mut line = Cow::Borrowed(first);
        while let Some((_, continuation)) =
            raw_lines.next_if(|(_, next)| matches!(next[0], b' ' | b'\t'))
        {
            line.to_mut().extend_from_slice(&continuation[1..]);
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
    if !is_digits(text, 8) {
        return None;
    }

    // Reject the year 0, because timestamps start at the year 1.
    text.parse::<Date>().ok().filter(|date| date.year() > 0)
}

fn parse_time(text: &str) -> Option<Time> {
    if !is_digits(text, 6) {
        return None;
    }

    // Without the `T`, jiff rejects digits that could also be a year and a month. It reads a leap
    // second (60) as second 59.
    format!("T{text}").parse::<Time>().ok()
}
