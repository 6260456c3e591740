//! Formats the table of `schedcli ledger`, which shows what happened to each occurrence of a task.

use sched_document::view::OccurrenceView;
use sched_proto::show::{Instant, format_run_id};

use super::{Table, or_dash, time};

/// Formats a table with the outcome of each occurrence. Times are shown in `zone`, or in UTC if
/// `zone` is `None`.
pub(crate) fn occurrence_table(list: &[OccurrenceView], zone: Option<&str>) -> String {
    let format_time = |instant: Instant| match zone {
        Some(zone) => time::format_occurrence(instant, zone),
        None => instant.to_string(),
    };

    let header = ["SCHEDULED", "LAST", "COUNT", "FACT", "LATE MS", "RUN", "STATE", "REASON"];
    Table::format(header, list, |occurrence| {
        let reason = match zone {
            Some(zone) => time::localize_instants(&occurrence.reason, zone),
            None => occurrence.reason.clone(),
        };

        [
            format_time(occurrence.scheduled_at),
            or_dash(occurrence.last.map(format_time)),
            occurrence.count.to_string(),
            occurrence.fact.clone(),
            or_dash(occurrence.late_ms),
            or_dash(occurrence.run.map(format_run_id)),
            or_dash(occurrence.state),
            reason,
        ]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_table_has_the_whole_reason() {
        let list = [OccurrenceView {
            scheduled_at: Instant::from(0_i64),
            last: None,
            count: 1,
            fact: "missed".to_owned(),
            late_ms: None,
            run: None,
            state: None,
            reason: "x".repeat(100),
        }];
        assert!(occurrence_table(&list, None).contains(&list[0].reason));
    }
}
