//! Calendars.

use super::{Instant, format_instant};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// A calendar after a change.
#[derive(Serialize, JsonSchema, Debug)]
pub struct ChangedCalendarView {
    pub name: String,
    pub generation: u64,
    pub days: u32,
    pub intervals: u32,
    /// Ignored parts of its source, and assumptions.
    pub warnings: Vec<String>,
}

impl ChangedCalendarView {
    pub fn new(name: &str, reply: v1::SetCalendarReply) -> Self {
        Self {
            name: name.to_owned(),
            generation: reply.generation,
            days: reply.days,
            intervals: reply.intervals,
            warnings: reply.warnings,
        }
    }
}

/// A calendar with all details.
#[derive(Serialize, JsonSchema, Debug)]
pub struct CalendarView {
    pub name: String,
    pub generation: u64,
    pub description: String,
    pub tz: String,
    pub changed_at: Instant,
    pub days: Vec<String>,
    pub intervals: Vec<IntervalView>,
    /// The file that it follows.
    pub source: Option<SourceView>,
    /// Tasks; the first 100.
    pub used_by: Vec<u64>,
}

/// An iCalendar file that a calendar follows, and the status of its readings.
#[derive(Serialize, JsonSchema, Debug)]
pub struct SourceView {
    pub url: String,
    pub tz: Option<String>,
    pub only: Vec<String>,
    pub except: Vec<String>,
    pub open: Vec<String>,
    pub invert: bool,
    pub strict: bool,
    /// Last successful reading. The calendar is as it was then.
    pub read_at: Instant,
    /// Next attempt.
    pub next_at: Instant,
    /// Failed attempts since the last successful reading.
    pub failures: u32,
    /// Why the newest attempt failed.
    pub problem: Option<String>,
}

impl From<v1::CalendarSource> for SourceView {
    fn from(source: v1::CalendarSource) -> Self {
        let given = |text: String| Some(text).filter(|text| !text.is_empty());
        Self {
            url: source.url,
            tz: given(source.zone),
            only: source.only_texts,
            except: source.except_texts,
            open: source.open,
            invert: source.invert,
            strict: source.strict,
            read_at: format_instant(source.read_at_unix_ms),
            next_at: format_instant(source.next_at_unix_ms),
            failures: source.failures,
            problem: given(source.problem),
        }
    }
}

/// A stretch of time.
#[derive(Serialize, JsonSchema, Debug)]
pub struct IntervalView {
    pub from: Instant,
    pub to: Instant,
}

impl CalendarView {
    pub fn new(name: &str, reply: v1::GetCalendarReply) -> Self {
        let calendar = reply.calendar.unwrap_or_default();
        Self {
            name: name.to_owned(),
            generation: reply.generation,
            description: calendar.description,
            tz: calendar.zone,
            changed_at: format_instant(reply.changed_at_unix_ms),
            days: calendar.days.iter().map(|day| format_epoch_day(*day)).collect(),
            intervals: calendar
                .intervals
                .iter()
                .map(|interval| IntervalView {
                    from: format_instant(interval.from_unix_ms),
                    to: format_instant(interval.to_unix_ms),
                })
                .collect(),
            source: calendar.source.map(SourceView::from),
            used_by: reply.used_by,
        }
    }
}

/// A calendar in a list.
#[derive(Serialize, JsonSchema, Debug)]
pub struct CalendarSummary {
    pub name: String,
    pub generation: u64,
    pub description: String,
    pub tz: String,
    pub changed_at: Instant,
    pub days: u32,
    pub intervals: u32,
    /// The file that it follows.
    pub source: Option<SourceView>,
}

impl From<v1::CalendarSummary> for CalendarSummary {
    fn from(summary: v1::CalendarSummary) -> Self {
        Self {
            name: summary.name,
            generation: summary.generation,
            description: summary.description,
            tz: summary.zone,
            changed_at: format_instant(summary.changed_at_unix_ms),
            days: summary.days,
            intervals: summary.intervals,
            source: summary.source.map(SourceView::from),
        }
    }
}

const EPOCH: jiff::civil::Date = jiff::civil::date(1970, 1, 1);

/// Reads a date, for example `2027-12-24`, as a number of days since 1970.
pub fn parse_epoch_day(date: &str) -> Option<i32> {
    let date: jiff::civil::Date = date.parse().ok()?;
    Some(date.since(EPOCH).ok()?.get_days())
}

/// Writes the day with this number.
pub fn format_epoch_day(day: i32) -> String {
    match EPOCH.checked_add(jiff::Span::new().try_days(day).unwrap_or_default()) {
        Ok(date) => date.to_string(),
        Err(_) => format!("{day} days after 1970-01-01"),
    }
}
