//! Calendars.

use super::{format_key_values, time};
use crate::table::Table;
use sched_document::view::{CalendarSummary, CalendarView, ChangedCalendarView, Instant, SourceView};

/// Shows a calendar after a change.
pub(crate) fn format_changed_calendar(handle: &ChangedCalendarView) -> String {
    let mut table = Table::new(&["NAME", "GENERATION", "DAYS", "INTERVALS"]);
    table.add_row([
        handle.name.clone(),
        handle.generation.to_string(),
        handle.days.to_string(),
        handle.intervals.to_string(),
    ]);
    table.render()
}

/// Shows one calendar.
pub(crate) fn format_calendar_details(view: &CalendarView) -> String {
    let some = |text: &str| Some(text.to_owned());
    let users: Vec<String> = view.used_by.iter().map(u64::to_string).collect();
    let of_source = |part: fn(&SourceView) -> String| view.source.as_ref().map(part);
    let at = |part: fn(&SourceView) -> Instant| time::format_instant(view.source.as_ref().map(part), &view.tz);
    let mut text = format_key_values(&[
        ("name", some(&view.name)),
        ("description", some(&view.description)),
        ("tz", some(&view.tz)),
        ("generation", some(&view.generation.to_string())),
        ("changed", time::format_instant(Some(view.changed_at), &view.tz)),
        ("source", of_source(|source| source.url.clone())),
        ("only", of_source(|source| source.only.join(", "))),
        ("except", of_source(|source| source.except.join(", "))),
        ("open", of_source(|source| source.open.join(", "))),
        ("read", at(|source| source.read_at)),
        ("next read", at(|source| source.next_at)),
        ("problem", of_source(|source| source.problem.clone().unwrap_or_default())),
        ("used by", Some(users.join(" "))),
    ]);
    if view.days.is_empty() && view.intervals.is_empty() {
        return text;
    }
    let mut table = Table::new(&["FROM", "TO"]);
    for day in &view.days {
        table.add_row([day.clone(), "whole day".to_owned()]);
    }
    for interval in &view.intervals {
        let clock = |instant: Instant| time::format_instant(Some(instant), &view.tz).unwrap_or_default();
        table.add_row([clock(interval.from), clock(interval.to)]);
    }
    text.push('\n');
    text.push_str(&table.render());
    text
}

/// Lists calendars.
pub(crate) fn format_calendar_table(calendars: &[CalendarSummary]) -> String {
    let mut table = Table::new(&["NAME", "GENERATION", "DAYS", "INTERVALS", "TZ", "CHANGED", "SOURCE", "DESCRIPTION"]);
    for calendar in calendars {
        table.add_row([
            calendar.name.clone(),
            calendar.generation.to_string(),
            calendar.days.to_string(),
            calendar.intervals.to_string(),
            calendar.tz.clone(),
            time::format_instant(Some(calendar.changed_at), &calendar.tz).unwrap_or_default(),
            format_source_status(calendar),
            calendar.description.clone(),
        ]);
    }
    table.render()
}

/// Writes when the source of a calendar was read, and whether it fails since.
fn format_source_status(calendar: &CalendarSummary) -> String {
    let Some(source) = &calendar.source else {
        return "-".to_owned();
    };
    let read = time::format_instant_without_weekday(source.read_at, &calendar.tz);
    match source.failures {
        0 => format!("read {read}"),
        _ => format!("FAILING, read {read}"),
    }
}
