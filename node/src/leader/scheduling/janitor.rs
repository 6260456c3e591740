//! The janitor applies the retention rules. It deletes ended runs and tasks once they are too old. If there are too many ended tasks, it
//! deletes the oldest ones. It also deletes expired replies that were stored under request keys.
//!
//! Tasks are indexed by their next expiry, so a round reads only what has expired, however long the history is.

use crate::leader::propose_one;
use crate::shared::{SharedNodeState, StopOnFault, offload};
use crate::state;
use sched_core::command::{Command, Reply};
use sched_core::config::Config;
use sched_core::ids::TaskId;
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::tables::{Table, View, decode_trailing_task_id, keys};
use sched_core::{StorageFault, Timestamp};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the janitor sleeps when there is nothing more to delete.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two rounds of deletion while there is more to delete. It gives priority to client calls.
const DELAY_BETWEEN_RETENTION_BATCHES: Duration = Duration::from_millis(20);
/// How often to delete the stored replies that have expired. Replies expire constantly, so deleting them in every round would waste log
/// entries.
const REPLY_EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// Number of excess tasks deleted per round, unless a large backlog has built up. The number is small because all calls wait while a
/// deletion is applied.
const TASKS_PER_SMALL_DELETION_BATCH: usize = 128;

/// Applies the retention rules until the leader's term ends.
pub(crate) async fn run(shared: Arc<SharedNodeState>) {
    let mut replies_at = Instant::now();
    loop {
        let (view, now) = (shared.replica.view(), shared.clock.now());
        let with_replies = replies_at <= Instant::now();
        let planned = offload(move || plan_retention_batch(&view, now, with_replies)).await;
        if with_replies {
            replies_at = Instant::now() + REPLY_EXPIRY_INTERVAL;
        }
        // There is no need to log a panic here, because `offload` has already logged it.
        let Some([expired, oldest]) = planned.ok().and_then(StopOnFault::or_stop) else {
            sleep(IDLE_INTERVAL).await;
            continue;
        };
        let is_full = expired.len() + oldest.len() >= TASKS_PER_SMALL_DELETION_BATCH;
        // Delete expired stored replies only in some rounds, because each range deletion leaves a tombstone that slows down later reads.
        let requests_until = if with_replies { now } else { Timestamp::MIN };
        match propose_one(&shared, Command::Retain { expired, oldest, requests_until }).await {
            Ok(Reply::Count { count, more }) if more || (is_full && count > 0) => {
                if more {
                    replies_at = Instant::now();
                }
                sleep(DELAY_BETWEEN_RETENTION_BATCHES).await;
            }
            Ok(_) => sleep(IDLE_INTERVAL).await,
            Err(e) => {
                tracing::info!(error = %e, "retention postponed");
                sleep(IDLE_INTERVAL).await;
            }
        }
    }
}

/// Returns the tasks to clean up in the next round: the tasks with expired records, and the oldest ended tasks beyond the cluster's limit.
/// Returns `None` if there is nothing to delete.
fn plan_retention_batch(
    view: &impl View,
    now: Timestamp,
    with_replies: bool,
) -> Result<Option<[Vec<TaskId>; 2]>, StorageFault> {
    let (from, to) = keys::Expiry::until(now);
    let keys = view.scan(Table::Ended, &from, &to, ITEMS_PER_COMMAND_MAX)?;
    let expired: Vec<_> = keys.iter().map(|(key, _)| decode_task_id(key)).collect::<Result<_, _>>()?;
    let oldest = excess_ended_tasks(view, now, ITEMS_PER_COMMAND_MAX - expired.len())?;
    let mut has_work = !expired.is_empty() || !oldest.is_empty();
    for (from, to) in [keys::ClientRequest::until(now), keys::CallerKeyExpiry::until(now)] {
        has_work |= with_replies && !view.scan(Table::Requests, &from, &to, 1)?.is_empty();
    }
    let (from, to) = keys::StartLogExpiry::until(now);
    has_work |= !view.scan(Table::Groups, &from, &to, 1)?.is_empty();
    Ok(has_work.then_some([expired, oldest]))
}

/// Returns the oldest ended tasks that must be deleted to stay within the setting `keep_ended_tasks`. At most `limit` tasks are returned.
fn excess_ended_tasks(view: &impl View, now: Timestamp, limit: usize) -> Result<Vec<TaskId>, StorageFault> {
    let kept = Config::read(view)?.ended_tasks_max();
    let excess = state::read_counters_and_flags(view)?.ended_tasks.saturating_sub(kept);
    let size = if excess > kept / 4 { limit } else { TASKS_PER_SMALL_DELETION_BATCH.min(limit) };
    let size = size.min(usize::try_from(excess).unwrap_or(usize::MAX));
    let mut tasks = Vec::new();
    let (mut from, to) = keys::EndedTask::until(now);
    // If a dequeued task still has a run in progress, skip the task and delete a newer task instead. The number of skipped tasks is
    // bounded, because each such run occupies a worker slot.
    while tasks.len() < size {
        let page = view.scan(Table::Ended, &from, &to, size - tasks.len())?;
        let Some((last, _)) = page.last() else { break };
        from = [last.as_slice(), &[0]].concat();
        for (key, _) in &page {
            let task = decode_task_id(key)?;
            if state::read_task_status(view, task)?.is_some_and(|status| !status.is_busy()) {
                tasks.push(task);
            }
        }
    }
    Ok(tasks)
}

fn decode_task_id(key: &[u8]) -> Result<TaskId, StorageFault> {
    decode_trailing_task_id(key).ok_or_else(|| StorageFault::Inconsistent("key of the index of ended tasks".into()))
}
