//! Finds the scheduled starts that tasks missed while they were paused. The dashboard shows them
//! next to the problems. They cause no alert, because a pause is deliberate.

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
    let (listed, paused) = tokio::try_join!(
        fetch_tasks(request, TaskOrder::Missed),
        fetch_tasks(request, TaskOrder::Paused)
    )?;
    let since = request.clock.now - DAY_MS;
    let listed =
        listed.into_iter().filter(|task| task.missed_at_unix_ms.is_some_and(|at| at > since));
    let listed = try_join_all(listed.map(|task| newest_missed_in_ledger(request, task))).await?;
    let mut missed: Vec<_> = listed.into_iter().flatten().collect();
    let in_pause = |task: v1::Task| {
        let starts = task.pause.clone()?.missed.filter(|starts| starts.last_unix_ms > since)?;
        Some(MissedStarts { task, starts, is_paused: true })
    };
    missed.extend(paused.into_iter().filter_map(in_pause));
    let made_up = try_join_all(missed.iter().map(|missed| is_backfilled(request, missed))).await?;
    let left = missed.into_iter().zip(made_up).filter(|(_, made_up)| !made_up);
    Ok(left.map(|(missed, _)| missed).collect())
}

async fn fetch_tasks(request: &PageRequest, order: TaskOrder) -> Result<Vec<v1::Task>, HttpError> {
    let call = v1::ListTasksRequest {
        order: order.into(),
        limit: TASKS_MAX,
        ..v1::ListTasksRequest::default()
    };
    Ok(request.read_local(call).await?.tasks)
}

/// Finds the newest entry about missed starts in a task's ledger. Returns the entry only if a pause
/// caused the missed starts.
async fn newest_missed_in_ledger(
    request: &PageRequest,
    task: v1::Task,
) -> Result<Option<MissedStarts>, HttpError> {
    let ledger = request.fetch_task(&task.id.to_string()).await?.ledger;
    let line = ledger.into_iter().find(|line| line.fact() == v1::LedgerFact::Missed);
    let line = line.filter(|line| line.reason_code == "paused").map(|line| v1::LedgerMissed {
        first_unix_ms: line.first_unix_ms(),
        last_unix_ms: line.last_unix_ms(),
        count: line.count,
        reason: line.reason,
    });
    Ok(line.map(|starts| MissedStarts { task, starts, is_paused: false }))
}

/// Whether the last missed occurrence has been given a run in the meantime, and that run has
/// finished or is under way. If so, a backfill would skip the occurrence.
async fn is_backfilled(request: &PageRequest, missed: &MissedStarts) -> Result<bool, HttpError> {
    let last = missed.starts.last_unix_ms;
    let call = v1::ListRunsRequest {
        task: task_ref_by_id(missed.task.id),
        limit: 1,
        since_unix_ms: Some(last),
        until_unix_ms: Some(last.saturating_add(1)),
        ..v1::ListRunsRequest::default()
    };
    let runs = request.read_local(call).await?.runs;
    let is_in_vain =
        |run: &v1::Run| matches!(run.state(), v1::RunState::Failed | v1::RunState::Terminated);
    if !runs.iter().all(is_in_vain) {
        return Ok(true);
    }
    // The run may have been deleted already. Outcomes are kept longer than runs, so check the
    // stored outcome too.
    let call = v1::ListOutcomesRequest {
        task: task_ref_by_id(missed.task.id),
        before_unix_ms: Some(last.saturating_add(1)),
    };
    let newest = request.read_local(call).await?.spans.pop();
    Ok(newest.is_some_and(|span| span.last_unix_ms == last && span.outcome() == v1::Mark::Finished))
}
