//! Lists what happened to each *occurrence* of a task, which is a time at which the task was due.
//!
//! No single record has that answer, so three are merged:
//!
//! - A *run* exists for each occurrence that got one. It has the most detail.
//! - A *ledger line* records occurrences that got no run, because they were missed or skipped. It
//!   can also record an event that appears in no run's record.
//! - An *outcome* is one word for an occurrence, such as `finished`. Outcomes are kept longer than
//!   runs and ledger lines. They come as *spans* of evenly spaced occurrences with the same
//!   outcome, and as *ranges* of missed or skipped occurrences, of which only the first and the
//!   last time are known (see [`sched_core::history::outcomes`]).
//!
//! Each run and each ledger line becomes an entry of the list. The outcomes overlap with them, so
//! only the parts that no such entry covers are added. These entries are called *summaries*.

use std::cmp::Reverse;

use sched_core::history::outcomes::Span;
use sched_core::task::OccurrenceOutcome;
use sched_proto::convert::to_wire;
use sched_proto::show::{Instant, State};
use sched_proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

/// The `reason` of a summary, which is an entry that has an occurrence's outcome, but no run or
/// ledger line for it. [`merge_adjacent_summaries`] recognizes summaries by this text.
const SUMMARY_REASON: &str = "only the outcome is listed";

/// Outcome of one occurrence, or of several consecutive occurrences.
#[derive(Serialize, JsonSchema, Debug)]
pub struct OccurrenceView {
    /// Due time of the first occurrence in this entry. If the entry describes an event other than
    /// an occurrence, this is the time of that event.
    pub scheduled_at: Instant,
    /// Due time of the last occurrence, if the entry covers several.
    pub last: Option<Instant>,
    /// Number of occurrences.
    pub count: u64,
    /// Says what happened. For an occurrence with a run, the value is `ran`, `running`, `waiting`,
    /// `lost`, `expired`, `unknown` or `not_run`. For an occurrence without a run, it is `missed`,
    /// `skipped` or `expired`. For other events, it is `stale_report`, `resolved` or
    /// `drain_failed`. If the run or ledger line was deleted and only the outcome remains, it is
    /// `finished`, `failed`, `cancelled`, `missed` or `skipped`.
    pub fact: String,
    /// Delay from the due time until the run was first assigned to a worker.
    pub late_ms: Option<i64>,
    /// Its run.
    pub run: Option<v1::RunId>,
    /// State of its run.
    pub state: Option<State<v1::RunState>>,
    /// Explanation for people.
    pub reason: String,
}

/// Returns the occurrences that are earlier than `before_unix_ms`, newest first. If an occurrence's
/// run or ledger line was deleted, the occurrence is taken from `outcomes`. The caller must fetch
/// `outcomes` before `runs` and `lines`. Otherwise a new run could appear only in `outcomes`, and
/// would look deleted.
pub fn list_occurrences_newest_first(
    runs: Vec<v1::Run>,
    lines: Vec<v1::LedgerLine>,
    outcomes: &v1::ListOutcomesReply,
    before_unix_ms: Option<i64>,
) -> Vec<OccurrenceView> {
    // A job's calls are runs too, but they do not come from its schedule, so they are left out.
    let mut list: Vec<_> =
        runs.into_iter().filter(|run| run.call.is_none()).map(occurrence_from_run).collect();
    list.extend(lines.into_iter().map(occurrence_from_ledger_line));
    if let Some(before_unix_ms) = before_unix_ms {
        let before = Instant::from(before_unix_ms);
        list.retain(|view| view.scheduled_at < before);
    }
    list.sort_by_key(|view| view.scheduled_at);

    // Add summaries for the outcomes that have neither a run nor a ledger line.
    let mut summaries = Vec::new();
    for (spans, is_range) in [(&outcomes.spans, false), (&outcomes.ranges, true)] {
        for span in spans {
            let parts = unlisted_parts(span, is_range, &list);
            summaries.extend(parts.into_iter().map(occurrence_from_span));
        }
    }
    list.extend(summaries);

    list.sort_by_key(|view| Reverse(view.last.unwrap_or(view.scheduled_at)));
    merge_adjacent_summaries(&mut list);
    list
}

/// Returns the parts of `span` that are not covered by a run or ledger line in `listed`. `listed`
/// must be sorted by time, oldest first. `is_range` says whether the span is a range of missed or
/// skipped occurrences, which no run covers.
fn unlisted_parts(span: &v1::OutcomeSpan, is_range: bool, listed: &[OccurrenceView]) -> Vec<Span> {
    let mut parts = Vec::new();
    let mut remainder = decode_span(span);

    // Cut each listed entry out of the span, from oldest to newest.
    for view in listed {
        let Some(rest) = remainder else { break };

        let first = view.scheduled_at.0;
        let last = view.last.unwrap_or(view.scheduled_at).0;
        let overlaps = first <= rest.last && last >= rest.first;
        if !overlaps {
            continue;
        }

        // A ledger line covers the span only if the line and the span have the same outcome. The
        // outcomes can differ if the line records an occurrence as missed, and a backfill later ran
        // that occurrence. An expired occurrence has the outcome `missed`.
        let is_covered = match view.run {
            Some(_) => !is_range,
            None => view.fact.replace("expired", "missed") == rest.outcome.as_str(),
        };
        if is_covered {
            let [before, after] = rest.around(first, last);
            parts.extend(before);
            remainder = after;
        }
    }

    parts.extend(remainder);
    parts
}

/// Converts a span from its protobuf message. Returns `None` if its outcome is unknown.
fn decode_span(span: &v1::OutcomeSpan) -> Option<Span> {
    let outcome = OccurrenceOutcome::ALL
        .into_iter()
        .find(|outcome| to_wire::occurrence_outcome(*outcome) == span.outcome())?;
    Some(Span {
        first: Instant::from(span.first_unix_ms).0,
        last: Instant::from(span.last_unix_ms).0,
        count: span.count,
        outcome,
    })
}

/// Merges adjacent summaries with the same outcome into one. `list` must be sorted newest first.
fn merge_adjacent_summaries(list: &mut Vec<OccurrenceView>) {
    list.dedup_by(|older, newer| {
        let are_summaries = older.reason == SUMMARY_REASON && newer.reason == SUMMARY_REASON;
        if !are_summaries || older.fact != newer.fact {
            return false;
        }

        // Extend the newer entry. `dedup_by` removes the older one.
        newer.last = newer.last.or(Some(newer.scheduled_at));
        newer.scheduled_at = newer.scheduled_at.min(older.scheduled_at);
        newer.count = newer.count.saturating_add(older.count);
        true
    });
}

fn occurrence_from_span(span: Span) -> OccurrenceView {
    OccurrenceView {
        scheduled_at: Instant(span.first),
        last: (span.count > 1).then_some(Instant(span.last)),
        count: span.count,
        fact: span.outcome.as_str().to_owned(),
        late_ms: None,
        run: None,
        state: None,
        reason: SUMMARY_REASON.to_owned(),
    }
}

fn occurrence_from_run(run: v1::Run) -> OccurrenceView {
    // A parent run has no attempts of its own, so it counts as `ran` unless all its child runs were
    // skipped.
    let has_run_children =
        run.children.as_ref().is_some_and(|children| children.skipped < children.total);

    let fact = match run.state() {
        v1::RunState::Pending => "waiting",
        v1::RunState::Assigned | v1::RunState::Running => "running",
        v1::RunState::Lost => "lost",
        // The run has ended.
        _ => {
            if run.attempts_count > 0 || has_run_children {
                "ran"
            } else if run.reason_code == "expired" {
                "expired"
            } else if run.reason_code == "may_have_started" {
                "unknown"
            } else {
                "not_run"
            }
        }
    };

    OccurrenceView {
        scheduled_at: run.scheduled_at_unix_ms.into(),
        last: None,
        count: 1,
        fact: fact.to_owned(),
        late_ms: run.late_ms,
        run: run.id,
        state: Some(State(run.state())),
        reason: run.reason,
    }
}

fn occurrence_from_ledger_line(line: v1::LedgerLine) -> OccurrenceView {
    let last_unix_ms = if line.count > 1 { line.last_unix_ms } else { None };
    let fact = match line.fact() {
        v1::LedgerFact::Missed if line.reason_code == "expired" => line.reason_code,
        fact => State(fact).to_string(),
    };

    OccurrenceView {
        scheduled_at: line.first_unix_ms.unwrap_or(line.at_unix_ms).into(),
        last: last_unix_ms.map(Instant::from),
        count: line.count,
        fact,
        late_ms: None,
        run: None,
        state: None,
        reason: line.reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_stand_in_only_for_runs_and_lines_that_are_gone() {
        let span = |first_unix_ms, last_unix_ms, count, outcome: v1::Mark| v1::OutcomeSpan {
            first_unix_ms,
            last_unix_ms,
            count,
            outcome: outcome.into(),
        };
        let outcomes = v1::ListOutcomesReply {
            spans: vec![span(10, 13, 2, v1::Mark::Finished), span(20, 50, 4, v1::Mark::Finished)],
            ranges: vec![span(1, 5, 3, v1::Mark::Missed), span(60, 80, 3, v1::Mark::Missed)],
            is_cut: false,
        };
        let run = v1::Run {
            id: Some(v1::RunId { task: 1, number: 1 }),
            scheduled_at_unix_ms: 40,
            state: v1::RunState::Running.into(),
            ..v1::Run::default()
        };
        let line = v1::LedgerLine {
            at_unix_ms: 90,
            fact: v1::LedgerFact::Missed.into(),
            first_unix_ms: Some(60),
            last_unix_ms: Some(80),
            count: 3,
            reason: "paused".into(),
            reason_code: "paused".into(),
        };

        let list = list_occurrences_newest_first(vec![run], vec![line], &outcomes, None);

        let shown: Vec<_> = list
            .iter()
            .map(|view| (view.scheduled_at.0.as_millis(), view.count, view.fact.as_str()))
            .collect();
        let expected = [
            (60, 3, "missed"),
            (50, 1, "finished"),
            (40, 1, "running"),
            (10, 4, "finished"),
            (1, 3, "missed"),
        ];
        assert_eq!(shown, expected);
    }

    #[test]
    fn run_that_may_have_started_in_a_lost_history_is_not_said_to_have_not_run() {
        let run = v1::Run {
            state: v1::RunState::Failed.into(),
            reason_code: "may_have_started".to_owned(),
            ..v1::Run::default()
        };
        assert_eq!(occurrence_from_run(run).fact, "unknown");
    }

    #[test]
    fn parent_has_run_unless_all_its_children_were_skipped() {
        for (state, skipped, fact) in
            [(v1::RunState::Finished, 1, "ran"), (v1::RunState::Terminated, 2, "not_run")]
        {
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
            assert_eq!(occurrence_from_run(parent).fact, fact);
        }
    }
}
