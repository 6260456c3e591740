//! Writes the outcomes of occurrences ([`crate::history::outcomes`]). The functions change `status`
//! only in memory, so their callers must store it.
//!
//! A *span* is a series of evenly spaced occurrences with the same outcome, and a span record holds
//! several of them. A *range* is a series without runs, of which only the first time, the last time
//! and the count are known. Each range has a record of its own.

use crate::apply::ctx::ApplyContext;
use crate::error::StorageFault;
use crate::history::outcomes::{
    OutcomeRecord, RANGE_RECORDS, SPAN_RECORDS, Span, find_record, outcome_at,
};
use crate::ids::TaskId;
use crate::limits;
use crate::run::{Run, RunState};
use crate::tables::Key;
use crate::task::{OccurrenceOutcome, ScheduleKind, TaskStatus};
use crate::time::Timestamp;

/// Maximum number of old outcome records that are deleted when a record is added.
const RECORDS_DELETED_PER_ADDITION_MAX: u32 = 2;

/// Records the end of a run as the outcome of its occurrence. If the run was cancelled before
/// it started, an existing outcome is kept.
pub(crate) fn record_run_outcome(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    if status.kind != ScheduleKind::Periodic || !run.has_occurrence() {
        return Ok(());
    }

    let task = run.id.task;
    let at = run.scheduled_at;
    let outcome = match run.state {
        RunState::Finished => OccurrenceOutcome::Finished,
        RunState::Failed => OccurrenceOutcome::Failed,
        _ => OccurrenceOutcome::Cancelled,
    };

    if outcome == OccurrenceOutcome::Cancelled && !run.has_started() {
        return record_outcome_without_run(ctx, task, status, (at, at, 1), outcome);
    }
    set_outcome(ctx, task, status, at, outcome)
}

/// Records `outcome` for the `count` occurrences from `first` to `last`, for which no run
/// started. An occurrence that already has an outcome keeps that outcome.
pub(crate) fn record_outcome_without_run(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    (first, last, count): (Timestamp, Timestamp, u64),
    outcome: OccurrenceOutcome,
) -> Result<(), StorageFault> {
    if status.kind != ScheduleKind::Periodic {
        return Ok(());
    }

    if first < last {
        let range = Span { first, last, count, outcome };
        let key = range_record_key(task, last);
        return add_outcome_record(ctx, task, status, &key, &[range]);
    }

    match outcome_at(&ctx.staged, task, first)? {
        Some(_) => Ok(()),
        None => set_outcome(ctx, task, status, first, outcome),
    }
}

/// Sets the outcome of the occurrence at `at`, and replaces any earlier outcome.
fn set_outcome(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    at: Timestamp,
    outcome: OccurrenceOutcome,
) -> Result<(), StorageFault> {
    let mut spans = vec![Span { first: at, last: at, count: 1, outcome }];
    let Some((until, old_record)) = find_record(&ctx.staged, task, SPAN_RECORDS, at)? else {
        let key = span_record_key(task, Timestamp::MAX);
        return add_outcome_record(ctx, task, status, &key, &spans);
    };

    // Cut the occurrence out of the record's spans, and then join the neighbours that fit together.
    let old_spans = old_record.clone().into_spans();
    spans.extend(old_spans.flat_map(|span| span.around(at, at)).flatten());
    spans.sort_by_key(|span| span.first);
    spans.dedup_by(|next, span| span.append(next));

    // If the record is full, its older half moves to a new record.
    let is_full = spans.len() > limits::OUTCOME_SPANS_PER_RECORD_MAX;
    let older_count = if is_full { spans.len() / 2 } else { 0 };
    let (older, newer) = spans.split_at(older_count);

    let record = OutcomeRecord::new(ctx.now(), newer);
    ctx.replace_charged(&status.namespace, &span_record_key(task, until), &old_record, &record);
    if let Some(last_span) = older.last() {
        let key = span_record_key(task, last_span.last);
        add_outcome_record(ctx, task, status, &key, older)?;
    }
    Ok(())
}

/// Adds an outcome record, and deletes up to two expired or excess records, so that the leader
/// needs no separate cleanup for outcomes.
fn add_outcome_record(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    key: &Key<'_>,
    spans: &[Span],
) -> Result<(), StorageFault> {
    // Count the record only if its key is new, because the same range can be recorded again
    // after the clock was set back.
    if ctx.get::<OutcomeRecord>(key)?.is_none() {
        status.outcome_records += 1;
    }
    ctx.put_charged(&status.namespace, key, &OutcomeRecord::new(ctx.now(), spans))?;

    let other_records = status.outcome_records.saturating_sub(1);
    for _ in 0..other_records.min(RECORDS_DELETED_PER_ADDITION_MAX) {
        let Some(oldest) = find_oldest_record(ctx, task)? else {
            continue;
        };

        let is_expired = ctx.now().millis_since(oldest.written_at) > limits::OUTCOME_AGE_MS_MAX;
        if is_expired || status.outcome_records > limits::OUTCOME_RECORDS_MAX {
            let key = Key::Outcomes(task, oldest.is_range, oldest.until);
            ctx.delete_charged(&status.namespace, &key)?;
            status.outcome_records -= 1;
        }
    }
    Ok(())
}

/// The key parts and the age of a stored outcome record. Records are ordered by `until` first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StoredRecord {
    until: Timestamp,
    is_range: bool,
    written_at: Timestamp,
}

/// Returns the task's outcome record that ends first, whether it holds spans or a range.
fn find_oldest_record(
    ctx: &ApplyContext<'_>,
    task: TaskId,
) -> Result<Option<StoredRecord>, StorageFault> {
    let mut candidates = Vec::new();
    for is_range in [SPAN_RECORDS, RANGE_RECORDS] {
        if let Some((until, record)) = find_record(&ctx.staged, task, is_range, Timestamp::MIN)? {
            candidates.push(StoredRecord { until, is_range, written_at: record.written_at });
        }
    }
    Ok(candidates.into_iter().min())
}

fn span_record_key(task: TaskId, until: Timestamp) -> Key<'static> {
    Key::Outcomes(task, SPAN_RECORDS, until)
}

fn range_record_key(task: TaskId, until: Timestamp) -> Key<'static> {
    Key::Outcomes(task, RANGE_RECORDS, until)
}
