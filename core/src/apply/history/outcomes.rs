//! Writes the outcomes of occurrences ([`crate::history::outcomes`]). The methods change `status`
//! only in memory, so their callers must store it.

use crate::apply::ctx::ApplyContext;
use crate::error::StorageFault;
use crate::history::outcomes::{OutcomeRecord, Span, find_record, outcome_at};
use crate::ids::TaskId;
use crate::limits;
use crate::run::{Run, RunState};
use crate::tables::Key;
use crate::task::{OccurrenceOutcome, ScheduleKind, TaskStatus};
use crate::time::Timestamp;

/// Records the end of a run as the outcome of its occurrence. If the run was cancelled before
/// it started, an existing outcome is kept.
pub(crate) fn record_run_outcome(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    let task = run.id.task;
    let at = run.scheduled_at;
    if status.kind != ScheduleKind::Periodic || !run.has_occurrence() {
        return Ok(());
    }
    let outcome = match run.state {
        RunState::Finished => OccurrenceOutcome::Finished,
        RunState::Failed => OccurrenceOutcome::Failed,
        _ if run.has_started() => OccurrenceOutcome::Cancelled,
        _ => {
            return record_outcome_without_run(
                ctx,
                task,
                status,
                (at, at, 1),
                OccurrenceOutcome::Cancelled,
            );
        }
    };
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
        return add_outcome_record(ctx, task, status, &Key::Outcomes(task, true, last), &[range]);
    }
    match outcome_at(&ctx.staged, task, first)? {
        Some(_) => Ok(()),
        None => set_outcome(ctx, task, status, first, outcome),
    }
}

fn set_outcome(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    at: Timestamp,
    outcome: OccurrenceOutcome,
) -> Result<(), StorageFault> {
    let mut spans = vec![Span { first: at, last: at, count: 1, outcome }];
    let Some((until, record)) = find_record(&ctx.staged, task, false, at)? else {
        return add_outcome_record(
            ctx,
            task,
            status,
            &Key::Outcomes(task, false, Timestamp::MAX),
            &spans,
        );
    };
    spans.extend(record.into_spans().flat_map(|span| span.around(at, at)).flatten());
    spans.sort_by_key(|span| span.first);
    spans.dedup_by(|next, span| span.append(next));
    let is_full = spans.len() > limits::OUTCOME_SPANS_PER_RECORD_MAX;
    let (older, newer) = spans.split_at(if is_full { spans.len() / 2 } else { 0 });
    let record = OutcomeRecord::new(ctx.now(), newer);
    ctx.put(&Key::Outcomes(task, false, until), &record);
    match older.last() {
        Some(span) => {
            add_outcome_record(ctx, task, status, &Key::Outcomes(task, false, span.last), older)
        }
        None => Ok(()),
    }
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
    status.outcome_records += u32::from(ctx.get::<OutcomeRecord>(key)?.is_none());
    ctx.put(key, &OutcomeRecord::new(ctx.now(), spans));
    for _ in 0..status.outcome_records.saturating_sub(1).min(2) {
        let mut oldest = Vec::new();
        for is_range in [false, true] {
            let found = find_record(&ctx.staged, task, is_range, Timestamp::MIN)?;
            oldest.extend(found.map(|(until, record)| (until, is_range, record.written_at)));
        }
        if let Some((until, is_range, written_at)) = oldest.into_iter().min()
            && (ctx.now().millis_since(written_at) > limits::OUTCOME_AGE_MS_MAX
                || status.outcome_records > limits::OUTCOME_RECORDS_MAX)
        {
            ctx.delete(&Key::Outcomes(task, is_range, until));
            status.outcome_records -= 1;
        }
    }
    Ok(())
}
