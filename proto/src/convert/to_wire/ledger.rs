//! Lines of a task's ledger.

use super::{occurrence_outcome, run_id};
use crate::v1;
use sched_core::outcomes::Span;
use sched_core::run::{LedgerLine, LedgerLineContent};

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
        LedgerLineContent::Missed { first, last, count, reason } => Fact::Missed(v1::LedgerMissed {
            first_unix_ms: first.as_millis(),
            last_unix_ms: last.as_millis(),
            count: *count,
            reason: reason.clone(),
        }),
        LedgerLineContent::Skipped { scheduled_at, reason } => {
            Fact::Skipped(v1::LedgerSkipped { scheduled_at_unix_ms: scheduled_at.as_millis(), reason: reason.clone() })
        }
        LedgerLineContent::Closed { first, last, count, calendar } => Fact::Closed(v1::LedgerClosed {
            first_unix_ms: first.as_millis(),
            last_unix_ms: last.as_millis(),
            count: *count,
            calendar: calendar.clone(),
        }),
        LedgerLineContent::StaleReport { run, token, worker, verdict } => Fact::StaleReport(v1::LedgerStaleReport {
            run: Some(run_id(*run)),
            token_index: token.index,
            token_position: token.position,
            worker: worker.clone(),
            verdict: verdict.clone(),
        }),
        LedgerLineContent::Resolved { run, resolution, principal } => Fact::Resolved(v1::LedgerResolved {
            run: Some(run_id(*run)),
            resolution: resolution.clone(),
            principal: principal.clone(),
        }),
        LedgerLineContent::DrainFailed { reason } => {
            Fact::DrainFailed(v1::LedgerDrainFailed { reason: reason.clone() })
        }
    };
    v1::LedgerLine { at_unix_ms: line.at.as_millis(), fact: Some(fact) }
}
