//! Empties the spool, which holds the operations that were accepted while the scheduler was shut
//! down. Operations are released oldest first, and their tasks enter the waiting queue with newly
//! computed run times.

use std::sync::Arc;

use sched_core::command::{Command, SpoolAction, SpoolReleaseItem};
use sched_core::ids::TaskId;
use sched_core::plan::{retry_search_later, run_time_on_resume};
use sched_core::schedule::Occurrences;
use sched_core::tables::View;
use sched_core::task::{NextRun, catch_panic, compile_schedule};
use sched_core::{StorageFault, Timestamp};

use crate::leader::{LeaderTerm, RETRY_DELAY};
use crate::schedules::calendars::CalendarCache;
use crate::state;
use crate::zones::SystemZones;

/// Maximum number of spooled operations released per step. Each operation may need a search for its
/// task's next run time.
const OPERATIONS_PER_STEP: u64 = 128;

/// Releases the operations in the spool, and then waits for more. Runs until the leader's term
/// ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut confirmed = term.clock.watch_confirmed();
    loop {
        // Wait until a majority of the voters' clocks agree with the leader's time. A run time
        // computed from a wrong clock would stay wrong under the next leader. The wait cannot fail,
        // because the clock outlives this loop.
        let _ = confirmed.wait_for(|is_confirmed| *is_confirmed).await;

        let items = term
            .plan(|view, node| plan_spool_release(view, &node.zones, node.clock.now()))
            .await
            .unwrap_or_default();
        if items.is_empty() {
            term.drain.notified().await;
            continue;
        }

        let commands = vec![Command::Drain { items }];
        let is_applied = term.try_propose(commands, "spool not released, retrying").await;
        if !is_applied {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns the oldest operations in the spool, with a new run time for each task that they enqueue.
fn plan_spool_release(
    view: &impl View,
    zones: &SystemZones,
    now: Timestamp,
) -> Result<Vec<SpoolReleaseItem>, StorageFault> {
    let meta = state::read_counters_and_flags(view)?;
    if meta.shutdown.is_some() {
        return Ok(Vec::new());
    }

    let mut items = Vec::new();
    let mut calendars = CalendarCache::default();
    let end = meta.spool_tail.min(meta.spool_head + OPERATIONS_PER_STEP);
    for seq in meta.spool_head..end {
        let Some(operation) = state::spool_op(view, seq)? else { break };
        let (generation, next) = match operation.action {
            SpoolAction::Enqueue(task) => compute_run_time(view, zones, &mut calendars, task, now)?,
            // These operations enqueue nothing, so the generation and run time are placeholders.
            SpoolAction::Dequeue { .. } | SpoolAction::Trigger { .. } => (0, NextRun::Never),
        };
        items.push(SpoolReleaseItem { seq, generation, next });
    }
    Ok(items)
}

/// Returns a task's generation and its recomputed next run time.
fn compute_run_time(
    view: &impl View,
    zones: &SystemZones,
    calendars: &mut CalendarCache,
    id: TaskId,
    now: Timestamp,
) -> Result<(u64, NextRun), StorageFault> {
    // An earlier operation in the spool may have deleted the task. In that case, return a
    // placeholder and let `apply` report the missing task.
    let task = state::task(view, id)?;
    let status = state::read_task_status(view, id)?;
    let Some((task, status)) = task.zip(status) else {
        return Ok((0, NextRun::Never));
    };

    let compiled = compile_schedule(&task.spec, zones);
    if let Err(error) = &compiled {
        tracing::error!(task = %id, %error, "schedule does not compile, will retry later");
    }
    let calendars = calendars.for_task(view, zones, &status)?;

    let next = compiled.ok().and_then(|recurrence| {
        catch_panic(|| run_time_on_resume(&Occurrences::new(&recurrence, &calendars), now))
    });
    let next = next.unwrap_or_else(|| retry_search_later(now, now));
    Ok((status.generation, next))
}
