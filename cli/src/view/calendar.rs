//! Formats calendars for display.

use sched_proto::show::format_epoch_day;
use sched_proto::v1;

use super::{format_key_values, time};
use crate::table::Table;

/// Shows a calendar after a change.
pub(crate) fn format_changed_calendar(reply: &v1::SetCalendarReply) -> String {
    let mut table = Table::new(&["NAME", "GENERATION", "DAYS", "INTERVALS"]);
    table.add_row([
        reply.name.clone(),
        reply.generation.to_string(),
        reply.days.to_string(),
        reply.intervals.to_string(),
    ]);
    table.render()
}

/// Shows one calendar.
pub(crate) fn format_calendar_details(view: &v1::GetCalendarReply) -> String {
    let calendar = view.calendar.clone().unwrap_or_default();
    let source = calendar.source.as_ref();
    let format_time = |unix_ms: i64| time::format_instant(Some(unix_ms), &calendar.zone);
    let task_ids: Vec<String> = view.used_by.iter().map(u64::to_string).collect();

    let mut text = format_key_values(&[
        ("name", Some(view.name.clone())),
        ("description", Some(calendar.description.clone())),
        ("tz", Some(calendar.zone.clone())),
        ("generation", Some(view.generation.to_string())),
        ("changed", format_time(view.changed_at_unix_ms)),
        ("source", source.map(|source| source.url.clone())),
        ("only", source.map(|source| source.only_texts.join(", "))),
        ("except", source.map(|source| source.except_texts.join(", "))),
        ("open", source.map(|source| source.open.join(", "))),
        ("read", source.and_then(|source| format_time(source.read_at_unix_ms))),
        ("next read", source.and_then(|source| format_time(source.next_at_unix_ms))),
        ("problem", source.map(|source| source.problem.clone())),
        ("used by", Some(task_ids.join(" "))),
    ]);
    if calendar.days.is_empty() && calendar.intervals.is_empty() {
        return text;
    }

    let mut table = Table::new(&["FROM", "TO"]);
    for day in &calendar.days {
        table.add_row([format_epoch_day(*day), "whole day".to_owned()]);
    }
    for interval in &calendar.intervals {
        let from = format_time(interval.from_unix_ms).unwrap_or_default();
        let to = format_time(interval.to_unix_ms).unwrap_or_default();
        table.add_row([from, to]);
    }

    text.push('\n');
    text.push_str(&table.render());
    text
}

/// Lists calendars.
pub(crate) fn format_calendar_table(calendars: &[v1::CalendarSummary]) -> String {
    let header =
        ["NAME", "GENERATION", "DAYS", "INTERVALS", "TZ", "CHANGED", "SOURCE", "DESCRIPTION"];
    Table::format(header, calendars, |calendar| {
        let changed_at = time::format_instant(Some(calendar.changed_at_unix_ms), &calendar.zone);
        [
            calendar.name.clone(),
            calendar.generation.to_string(),
            calendar.days.to_string(),
            calendar.intervals.to_string(),
            calendar.zone.clone(),
            changed_at.unwrap_or_default(),
            format_source_status(calendar),
            calendar.description.clone(),
        ]
    })
}

/// Formats the time at which a calendar's source URL was last read. Adds `FAILING` if later reads
/// have failed.
fn format_source_status(calendar: &v1::CalendarSummary) -> String {
    let Some(source) = &calendar.source else {
        return "-".to_owned();
    };

    let read_at = time::format_instant_without_weekday(source.read_at_unix_ms, &calendar.zone);
    match source.failures {
        0 => format!("read {read_at}"),
        _ => format!("FAILING, read {read_at}"),
    }
}
