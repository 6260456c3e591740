//! Converts the lines of a task's ledger, which records what became of the task's occurrences.

use sched_core::history::ledger::{LedgerLine, LedgerLineContent, MissedRange};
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
    let blank = v1::LedgerLine { at_unix_ms: line.at.as_millis(), ..v1::LedgerLine::default() };

    match &line.fact {
        LedgerLineContent::Missed(range) => v1::LedgerLine {
            fact: v1::LedgerFact::Missed.into(),
            first_unix_ms: Some(range.first.as_millis()),
            last_unix_ms: Some(range.last.as_millis()),
            count: range.count,
            reason: range.explanation(),
            reason_code: <&str>::from(&range.reason).to_owned(),
            ..blank
        },
        LedgerLineContent::Skipped { scheduled_at, reason } => v1::LedgerLine {
            fact: v1::LedgerFact::Skipped.into(),
            first_unix_ms: Some(scheduled_at.as_millis()),
            last_unix_ms: Some(scheduled_at.as_millis()),
            count: 1,
            reason: reason.to_string(),
            reason_code: <&str>::from(reason).to_owned(),
            ..blank
        },
        // Occurrences that fell into the closed times of a calendar are shown as skipped.
        LedgerLineContent::Closed(range) => v1::LedgerLine {
            fact: v1::LedgerFact::Skipped.into(),
            first_unix_ms: Some(range.first.as_millis()),
            last_unix_ms: Some(range.last.as_millis()),
            count: range.count,
            reason: format!("calendar {}", range.calendar),
            reason_code: "closed".to_owned(),
            ..blank
        },
        LedgerLineContent::StaleReport { run, worker, verdict, .. } => {
            let verdict = verdict.as_str();
            let reason = format!(
                "worker {worker} reported {verdict} of run {run}, which it was to have given up"
            );
            v1::LedgerLine { fact: v1::LedgerFact::StaleReport.into(), count: 1, reason, ..blank }
        }
        LedgerLineContent::Resolved { run, resolution, principal } => {
            let by = if principal.is_empty() { "hand" } else { principal };
            let reason = format!("lost run {run} resolved as {}, by {by}", resolution.as_str());
            v1::LedgerLine { fact: v1::LedgerFact::Resolved.into(), count: 1, reason, ..blank }
        }
        LedgerLineContent::DrainFailed(failure) => v1::LedgerLine {
            fact: v1::LedgerFact::DrainFailed.into(),
            count: 0,
            reason: failure.to_string(),
            ..blank
        },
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
