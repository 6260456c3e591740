//! A task's ledger: its lines, and the outcomes of all its occurrences.

use super::{Instant, RunView, State, format_instant, format_optional_instant, format_run_id};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;
use std::cmp::Reverse;

/// A line of a task's ledger.
#[derive(Serialize, JsonSchema, Debug)]
pub struct LedgerView {
    pub at: Instant,
    /// `missed`, `skipped` or `drain_failed`.
    pub fact: &'static str,
    pub first: Option<Instant>,
    pub last: Option<Instant>,
    pub count: u64,
    pub reason: String,
}

/// Shows a line.
pub(super) fn ledger_view(line: v1::LedgerLine) -> LedgerView {
    use v1::ledger_line::Fact;
    let (fact, first, last, count, reason) = match line.fact {
        Some(Fact::Missed(missed)) => (
            "missed",
            Some(missed.first_unix_ms),
            Some(missed.last_unix_ms),
            missed.count,
            missed.reason,
        ),
        Some(Fact::Skipped(skipped)) => {
            let at = Some(skipped.scheduled_at_unix_ms);
            ("skipped", at, at, 1, skipped.reason)
        }
        Some(Fact::StaleReport(report)) => {
            let run = format_run_id(report.run.unwrap_or_default());
            let reason = format!(
                "worker {} reported {} of run {run}, which it was to have given up",
                report.worker, report.verdict
            );
            ("stale_report", None, None, 1, reason)
        }
        Some(Fact::Resolved(resolved)) => {
            let run = format_run_id(resolved.run.unwrap_or_default());
            let by = match resolved.principal.as_str() {
                "" => "by hand".to_owned(),
                principal => format!("by {principal}"),
            };
            let reason = format!("lost run {run} resolved as {}, {by}", resolved.resolution);
            ("resolved", None, None, 1, reason)
        }
        Some(Fact::Closed(closed)) => (
            "skipped",
            Some(closed.first_unix_ms),
            Some(closed.last_unix_ms),
            closed.count,
            format!("calendar {}", closed.calendar),
        ),
        Some(Fact::DrainFailed(failed)) => ("drain_failed", None, None, 0, failed.reason),
        None => ("unknown", None, None, 0, String::new()),
    };
    LedgerView {
        at: format_instant(line.at_unix_ms),
        fact,
        first: format_optional_instant(first),
        last: format_optional_instant(last),
        count,
        reason,
    }
}

/// Outcome of an occurrence, or of several consecutive ones.
#[derive(Serialize, JsonSchema, Debug)]
pub struct OccurrenceView {
    /// When it was due; the first of several. For a line about another event, the time of that event.
    pub scheduled_at: Instant,
    /// When the last of several was due.
    pub last: Option<Instant>,
    pub count: u64,
    /// With a run: `ran`, `running`, `waiting`, `lost`, `expired`, `not_run`. Without one: `missed`, `skipped`, `expired`. About no
    /// occurrence: `stale_report`, `resolved` and `drain_failed`.
    pub fact: &'static str,
    pub late_ms: Option<i64>,
    pub run: Option<String>,
    pub state: Option<State<v1::RunState>>,
    pub reason: String,
}

/// Returns all occurrences, the newest first.
pub fn list_occurrences_newest_first(runs: Vec<v1::Run>, lines: Vec<v1::LedgerLine>) -> Vec<OccurrenceView> {
    let mut list: Vec<_> = runs
        .into_iter()
        .map(|run| occurrence_from_run(RunView::new(run)))
        .collect();
    list.extend(
        lines
            .into_iter()
            .map(|line| occurrence_from_ledger_line(ledger_view(line))),
    );
    list.sort_by_key(|view| Reverse(view.last.unwrap_or(view.scheduled_at)));
    list
}

fn occurrence_from_run(run: RunView) -> OccurrenceView {
    // A parent has no attempts of its own.
    let has_run_children = run.children.as_ref().is_some_and(|all| all.skipped < all.total);
    let fact = match run.state.0 {
        v1::RunState::Pending => "waiting",
        v1::RunState::Assigned | v1::RunState::Running => "running",
        v1::RunState::Lost => "lost",
        _ if run.attempts > 0 || has_run_children => "ran",
        _ => expired_or_given_outcome("not_run", &run.reason),
    };
    OccurrenceView {
        scheduled_at: run.scheduled_at,
        last: None,
        count: 1,
        fact,
        late_ms: run.late_ms,
        run: Some(run.run),
        state: Some(run.state),
        reason: run.reason,
    }
}

fn occurrence_from_ledger_line(line: LedgerView) -> OccurrenceView {
    OccurrenceView {
        scheduled_at: line.first.unwrap_or(line.at),
        last: line.last.filter(|_| line.count > 1),
        count: line.count,
        fact: match line.fact {
            "missed" => expired_or_given_outcome("missed", &line.reason),
            fact => fact,
        },
        late_ms: None,
        run: None,
        state: None,
        reason: line.reason,
    }
}

/// An occurrence that did not start before its expiry has that in its reason.
fn expired_or_given_outcome(fact: &'static str, reason: &str) -> &'static str {
    if reason.starts_with("expired") { "expired" } else { fact }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parent_has_run_unless_all_its_children_were_skipped() {
        for (state, skipped, fact) in [
            (v1::RunState::Finished, 1, "ran"),
            (v1::RunState::Terminated, 2, "not_run"),
        ] {
            let parent = v1::Run {
                state: state.into(),
                children: Some(v1::Children {
                    total: 2,
                    finished: 2 - skipped,
                    skipped,
                    ..v1::Children::default()
                }),
                ..v1::Run::default()
            };
            assert_eq!(occurrence_from_run(RunView::new(parent)).fact, fact);
        }
    }
}
