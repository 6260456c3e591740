//! Lines of a task's ledger.

use super::{occurrence_outcome, run_id};
use crate::v1;
use sched_core::ledger::{CalendarSkippedRange, LedgerLine, LedgerLineContent, MissedRange};
use sched_core::outcomes::Span;

/// Occurrences with the same outcome.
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
    use v1::ledger_line::Fact;
    let fact = match &line.fact {
        LedgerLineContent::Missed(range) => Fact::Missed(missed_range(range)),
        LedgerLineContent::Skipped { scheduled_at, reason } => Fact::Skipped(v1::LedgerSkipped {
            scheduled_at_unix_ms: scheduled_at.as_millis(),
            reason: reason.to_string(),
        }),
        LedgerLineContent::Closed(CalendarSkippedRange { first, last, count, calendar }) => {
            Fact::Closed(v1::LedgerClosed {
                first_unix_ms: first.as_millis(),
                last_unix_ms: last.as_millis(),
                count: *count,
                calendar: calendar.clone(),
            })
        }
        LedgerLineContent::StaleReport { run, token, worker, verdict } => Fact::StaleReport(v1::LedgerStaleReport {
            run: Some(run_id(*run)),
            token_index: token.index,
            token_position: token.position,
            worker: worker.clone(),
            verdict: verdict.as_str().to_owned(),
        }),
        LedgerLineContent::Resolved { run, resolution, principal } => Fact::Resolved(v1::LedgerResolved {
            run: Some(run_id(*run)),
            resolution: resolution.as_str().to_owned(),
            principal: principal.clone(),
        }),
        LedgerLineContent::DrainFailed(reason) => {
            Fact::DrainFailed(v1::LedgerDrainFailed { reason: reason.to_string() })
        }
    };
    v1::LedgerLine { at_unix_ms: line.at.as_millis(), fact: Some(fact) }
}

/// Missed occurrences.
pub fn missed_range(range: &MissedRange) -> v1::LedgerMissed {
    v1::LedgerMissed {
        first_unix_ms: range.first.as_millis(),
        last_unix_ms: range.last.as_millis(),
        count: range.count,
        reason: range.explanation(),
    }
}
