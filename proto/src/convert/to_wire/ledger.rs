//! Lines of a task's ledger.

use sched_core::history::ledger::{
    CalendarSkippedRange, LedgerLine, LedgerLineContent, MissedRange,
};
use sched_core::history::outcomes::Span;

use super::occurrence_outcome;
use crate::v1;

/// Converts a series of occurrences that had the same outcome.
pub fn outcome_span(span: &Span) -> v1::OutcomeSpan {
    v1::OutcomeSpan {
        first_unix_ms: span.first.as_millis(),
        last_unix_ms: span.last.as_millis(),
        count: span.count,
        outcome: occurrence_outcome(span.outcome).into(),
    }
}

/// A line of a task's ledger.
pub fn ledger_line(line: &LedgerLine) -> v1::LedgerLine {
    use v1::LedgerFact::{DrainFailed, Missed, Resolved, Skipped, StaleReport};
    let (fact, range, count, reason) = match &line.fact {
        LedgerLineContent::Missed(range) => {
            (Missed, Some((&range.first, &range.last)), range.count, range.explanation())
        }
        LedgerLineContent::Skipped { scheduled_at, reason } => {
            (Skipped, Some((scheduled_at, scheduled_at)), 1, reason.to_string())
        }
        LedgerLineContent::Closed(CalendarSkippedRange { first, last, count, calendar }) => {
            (Skipped, Some((first, last)), *count, format!("calendar {calendar}"))
        }
        LedgerLineContent::StaleReport { run, worker, verdict, .. } => {
            let verdict = verdict.as_str();
            let reason = format!(
                "worker {worker} reported {verdict} of run {run}, which it was to have given up"
            );
            (StaleReport, None, 1, reason)
        }
        LedgerLineContent::Resolved { run, resolution, principal } => {
            let by = if principal.is_empty() { "hand" } else { principal };
            (
                Resolved,
                None,
                1,
                format!("lost run {run} resolved as {}, by {by}", resolution.as_str()),
            )
        }
        LedgerLineContent::DrainFailed(reason) => (DrainFailed, None, 0, reason.to_string()),
    };
    let reason_code = match &line.fact {
        LedgerLineContent::Missed(MissedRange { reason, .. })
        | LedgerLineContent::Skipped { reason, .. } => reason.into(),
        LedgerLineContent::Closed(_) => "closed",
        _ => "",
    };
    v1::LedgerLine {
        reason_code: reason_code.to_owned(),
        at_unix_ms: line.at.as_millis(),
        fact: fact.into(),
        first_unix_ms: range.map(|(first, _)| first.as_millis()),
        last_unix_ms: range.map(|(_, last)| last.as_millis()),
        count,
        reason,
    }
}

/// Converts a range of missed occurrences to its wire form.
pub fn missed_range(range: &MissedRange) -> v1::LedgerMissed {
    v1::LedgerMissed {
        first_unix_ms: range.first.as_millis(),
        last_unix_ms: range.last.as_millis(),
        count: range.count,
        reason: range.explanation(),
    }
}
