//! Finds the scheduled starts that tasks missed while they were paused. The dashboard shows them
//! next to the problems. They cause no alert, because a pause is deliberate.
//!
//! Such starts are recorded in two places. While a pause lasts, the task's `pause` counts them.
//! Afterwards they are a line in the task's *ledger*, its record of occurrences without a run. A
//! *backfill* can create their runs later, and the starts then no longer count as missed.

use futures::future::try_join_all;
use sched_proto::v1::{self, TaskOrder};

use super::charts::DAY_MS;
use super::items::task_ref_by_id;
use super::request::PageRequest;
use crate::error::HttpError;

/// Maximum number of tasks read from each of the two lists: paused tasks, and tasks with missed
/// starts.
const TASKS_MAX: u32 = 10;

/// Missed starts of a task.
pub(crate) struct MissedStarts {
    pub(crate) task: v1::Task,
    pub(crate) starts: v1::LedgerMissed,
    /// Whether the task is still paused, and so keeps missing starts.
    pub(crate) is_paused: bool,
}

/// Returns the scheduled starts that tasks missed in the last day because they were paused, except
/// for starts that were backfilled. Starts recorded in the tasks' ledgers come first, then starts
/// from ongoing pauses.
pub(crate) async fn find_missed_starts(
    request: &PageRequest,
) -> Result<Vec<MissedStarts>, HttpError> {
    let (missed_tasks, paused_tasks) = tokio::try_join!(
        fetch_tasks(request, TaskOrder::Missed),
        fetch_tasks(request, TaskOrder::Paused)
    )?;
    let since = request.clock.now - DAY_MS;

    let ledger_reads = missed_tasks
        .into_iter()
        .filter(|task| task.missed_at_unix_ms.is_some_and(|at| at > since))
        .map(|task| newest_missed_in_ledger(request, task));
    let ledger_entries = try_join_all(ledger_reads).await?;
    let mut candidates: Vec<_> = ledger_entries.into_iter().flatten().collect();

    // Add the starts that are being missed in ongoing pauses.
    for task in paused_tasks {
        let starts = task.pause.as_ref().and_then(|pause| pause.missed.clone());
        if let Some(starts) = starts
            && starts.last_unix_ms > since
        {
            candidates.push(MissedStarts { task, starts, is_paused: true });
        }
    }

    // Leave out the starts that were backfilled.
    let backfill_checks = candidates.iter().map(|missed| is_backfilled(request, missed));
    let backfill_flags = try_join_all(backfill_checks).await?;
    let still_missed = candidates
        .into_iter()
        .zip(backfill_flags)
        .filter(|(_, was_backfilled)| !was_backfilled)
        .map(|(missed, _)| missed)
        .collect();
    Ok(still_missed)
}

async fn fetch_tasks(request: &PageRequest, order: TaskOrder) -> Result<Vec<v1::Task>, HttpError> {
    let tasks_request = v1::ListTasksRequest {
        order: order.into(),
        limit: TASKS_MAX,
        ..v1::ListTasksRequest::default()
    };
    Ok(request.read_local(tasks_request).await?.tasks)
}

/// Finds the newest entry about missed starts in a task's ledger. Returns the entry only if a pause
/// caused the missed starts.
async fn newest_missed_in_ledger(
    request: &PageRequest,
    task: v1::Task,
) -> Result<Option<MissedStarts>, HttpError> {
    let ledger = request.fetch_task(&task.id.to_string()).await?.ledger;
    let Some(entry) = ledger.into_iter().find(|entry| entry.fact() == v1::LedgerFact::Missed)
    else {
        return Ok(None);
    };
    if entry.reason_code != "paused" {
        return Ok(None);
    }

    let starts = v1::LedgerMissed {
        first_unix_ms: entry.first_unix_ms(),
        last_unix_ms: entry.last_unix_ms(),
        count: entry.count,
        reason: entry.reason,
    };
    Ok(Some(MissedStarts { task, starts, is_paused: false }))
}

/// Whether the last missed occurrence has been given a run in the meantime, and that run has
/// finished or is under way. If so, a backfill would skip the occurrence.
async fn is_backfilled(request: &PageRequest, missed: &MissedStarts) -> Result<bool, HttpError> {
    let last_start = missed.starts.last_unix_ms;

    let runs_request = v1::ListRunsRequest {
        task: task_ref_by_id(missed.task.id),
        limit: 1,
        since_unix_ms: Some(last_start),
        until_unix_ms: Some(last_start.saturating_add(1)),
        ..v1::ListRunsRequest::default()
    };
    let runs = request.read_local(runs_request).await?.runs;
    let is_finished_or_under_way =
        |run: &v1::Run| !matches!(run.state(), v1::RunState::Failed | v1::RunState::Terminated);
    if runs.iter().any(is_finished_or_under_way) {
        return Ok(true);
    }

    // The run may have been deleted already. Outcomes are kept longer than runs, so check the
    // stored outcome too.
    let outcomes_request = v1::ListOutcomesRequest {
        task: task_ref_by_id(missed.task.id),
        before_unix_ms: Some(last_start.saturating_add(1)),
    };
    let mut spans = request.read_local(outcomes_request).await?.spans;
    let Some(newest) = spans.pop() else {
        return Ok(false);
    };
    Ok(newest.last_unix_ms == last_start && newest.outcome() == v1::Mark::Finished)
}
