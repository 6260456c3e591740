//! Formats calendars for display.

use sched_proto::show::format_epoch_day;
use sched_proto::v1;

use super::{format_key_values, time};
use crate::table::Table;

/// Shows a calendar after a change.
pub(crate) fn format_changed_calendar(handle: &v1::SetCalendarReply) -> String {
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
pub(crate) fn format_calendar_details(view: &v1::GetCalendarReply) -> String {
    let calendar = view.calendar.clone().unwrap_or_default();
    let some = |text: &str| Some(text.to_owned());
    let users: Vec<String> = view.used_by.iter().map(u64::to_string).collect();
    let of_source = |part: fn(&v1::CalendarSource) -> String| calendar.source.as_ref().map(part);
    let at = |part: fn(&v1::CalendarSource) -> i64| {
        time::format_instant(calendar.source.as_ref().map(part), &calendar.zone)
    };
    let mut text = format_key_values(&[
        ("name", some(&view.name)),
        ("description", some(&calendar.description)),
        ("tz", some(&calendar.zone)),
        ("generation", some(&view.generation.to_string())),
        ("changed", time::format_instant(Some(view.changed_at_unix_ms), &calendar.zone)),
        ("source", of_source(|source| source.url.clone())),
        ("only", of_source(|source| source.only_texts.join(", "))),
        ("except", of_source(|source| source.except_texts.join(", "))),
        ("open", of_source(|source| source.open.join(", "))),
        ("read", at(|source| source.read_at_unix_ms)),
        ("next read", at(|source| source.next_at_unix_ms)),
        ("problem", of_source(|source| source.problem.clone())),
        ("used by", Some(users.join(" "))),
    ]);
    if calendar.days.is_empty() && calendar.intervals.is_empty() {
        return text;
    }
    let mut table = Table::new(&["FROM", "TO"]);
    for day in &calendar.days {
        table.add_row([format_epoch_day(*day), "whole day".to_owned()]);
    }
    for interval in &calendar.intervals {
        let clock =
            |instant: i64| time::format_instant(Some(instant), &calendar.zone).unwrap_or_default();
        table.add_row([clock(interval.from_unix_ms), clock(interval.to_unix_ms)]);
    }
    text.push('\n');
    text.push_str(&table.render());
    text
}

/// Lists calendars.
pub(crate) fn format_calendar_table(calendars: &[v1::CalendarSummary]) -> String {
    Table::format(
        ["NAME", "GENERATION", "DAYS", "INTERVALS", "TZ", "CHANGED", "SOURCE", "DESCRIPTION"],
        calendars,
        |calendar| {
            [
                calendar.name.clone(),
                calendar.generation.to_string(),
                calendar.days.to_string(),
                calendar.intervals.to_string(),
                calendar.zone.clone(),
                time::format_instant(Some(calendar.changed_at_unix_ms), &calendar.zone)
                    .unwrap_or_default(),
                format_source_status(calendar),
                calendar.description.clone(),
            ]
        },
    )
}

/// Formats the time at which a calendar's source URL was last read. Adds `FAILING` if later reads
/// have failed.
fn format_source_status(calendar: &v1::CalendarSummary) -> String {
    let Some(source) = &calendar.source else {
        return "-".to_owned();
    };
    let read = time::format_instant_without_weekday(source.read_at_unix_ms, &calendar.zone);
    match source.failures {
        0 => format!("read {read}"),
        _ => format!("FAILING, read {read}"),
    }
}
