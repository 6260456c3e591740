//! The janitor applies the retention rules. It deletes ended runs and tasks once they are too old.
//! If there are too many ended tasks, it deletes the oldest ones. It also deletes expired replies
//! that were stored under request keys.
//!
//! Tasks are indexed by their next expiry, so a round reads only what has expired, however long the
//! history is.
//!
//! Calls that need no more attention are also deleted if there are too many, or if disk space is
//! short.

use std::sync::Arc;
use std::time::Duration;

use sched_core::command::{Command, Reply};
use sched_core::config::Config;
use sched_core::ids::TaskId;
use sched_core::jobs::CallStage;
use sched_core::jobs::calls::{ALL_POSITIONS, Order, scan_calls};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::tables::{Table, View, decode_trailing_task_id, keys};
use sched_core::{StorageFault, Timestamp};
use tokio::time::{Instant, sleep};

use crate::leader::{LeaderTerm, propose_one};
use crate::state;

/// How long the janitor sleeps when there is nothing more to delete.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two rounds of deletion while there is more to delete. It gives priority to client
/// calls.
const DELAY_BETWEEN_RETENTION_BATCHES: Duration = Duration::from_millis(20);
/// How often to delete the stored replies that have expired. Replies expire constantly, so deleting
/// them in every round would waste log entries.
const REPLY_EXPIRY_INTERVAL: Duration = Duration::from_secs(10);
/// Number of excess tasks deleted per round, unless a large backlog has built up. The number is
/// small because all calls wait while a deletion is applied.
const TASKS_PER_SMALL_DELETION_BATCH: usize = 128;
/// Interval between two counts of the stored calls. A count reads the status of every job.
const CALL_COUNT_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of a job's calls that are deleted before the calls are counted again.
const CALLS_PER_ROUND_MAX: u64 = 100_000;
/// Calls that have ended within this time are not deleted to free disk space, so that their callers
/// can still read the results.
const RESULT_KEPT_MS_MIN: i64 = 30_000;

/// Applies the retention rules until the leader's term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut replies_at = Instant::now();
    loop {
        let now = term.clock.now();
        let with_replies = replies_at <= Instant::now();
        let planned = term.plan(move |view, _| plan_retention_batch(view, now, with_replies)).await;
        if with_replies {
            replies_at = Instant::now() + REPLY_EXPIRY_INTERVAL;
        }
        // There is no need to log a panic here, because `offload` has already logged it.
        let Some([expired, oldest]) = planned.flatten() else {
            term.clock.tick(IDLE_INTERVAL).await;
            continue;
        };
        let is_full = expired.len() + oldest.len() >= TASKS_PER_SMALL_DELETION_BATCH;
        // Delete expired stored replies only in some rounds, because each range deletion leaves a
        // tombstone that slows down later reads.
        let requests_until = if with_replies { now } else { Timestamp::MIN };
        match propose_one(&term, Command::Retain { expired, oldest, requests_until }).await {
            Ok(Reply::Count { count, more }) if more || (is_full && count > 0) => {
                if more {
                    replies_at = Instant::now();
                }
                sleep(DELAY_BETWEEN_RETENTION_BATCHES).await;
            }
            Ok(_) => term.clock.tick(IDLE_INTERVAL).await,
            Err(e) => {
                tracing::info!(error = %e, "retention postponed");
                term.clock.tick(IDLE_INTERVAL).await;
            }
        }
    }
}

/// Deletes surplus calls until the leader's term ends.
pub(crate) async fn limit_calls(term: Arc<LeaderTerm>) {
    loop {
        term.clock.tick(CALL_COUNT_INTERVAL).await;
        let needs_space = term.disk.stays_tight() || !term.low_disks.lock().is_empty();
        let planned =
            term.plan(move |view, node| excess_calls(view, node.clock.now(), needs_space)).await;
        for (task, mut left) in planned.unwrap_or_default() {
            // After an error, the next round finds the remaining calls again.
            while left > 0
                && let Ok(Reply::Count { count: deleted @ 1.., .. }) =
                    propose_one(&term, Command::DeleteCalls { task, count: left as u32 }).await
            {
                left = left.saturating_sub(deleted);
                sleep(DELAY_BETWEEN_RETENTION_BATCHES).await;
            }
        }
    }
}

/// Returns how many finished and discarded calls each job must give up. The jobs share the setting
/// `keep_ended_tasks` equally, and what one job does not need goes to the others. If the cluster
/// `needs_space`, each job gives up at least its oldest quarter.
fn excess_calls(
    view: &impl View,
    now: Timestamp,
    needs_space: bool,
) -> Result<Vec<(TaskId, u64)>, StorageFault> {
    let mut jobs = Vec::new();
    for task in state::job_ids(view)? {
        let Some(status) = state::read_task_status(view, task)? else { continue };
        let stored = status.job.map_or(0, |job| job.count(&CallStage::HISTORY));
        let mut wanted = stored;
        let most = u64::from(status.policy.retention.finished_max);
        if needs_space {
            let old = ALL_POSITIONS.start..(now.plus_millis(-RESULT_KEPT_MS_MIN), 0);
            let limit = stored.div_ceil(4).min(CALLS_PER_ROUND_MAX) as usize;
            wanted -= scan_calls(view, task, &CallStage::HISTORY, old, Order::OldestFirst, limit)?
                .len() as u64;
        }
        // The default of `keep_finished` is meant for schedules, and is far too low for calls.
        if wanted > most
            && state::task(view, task)?
                .is_some_and(|job| job.spec.policy.get("keep_finished").is_some())
        {
            wanted = most;
        }
        jobs.push((wanted, stored, task));
    }
    jobs.sort_unstable();
    let mut left = Config::read(view)?.ended_tasks_max();
    let mut excess = Vec::new();
    for (served, &(wanted, stored, task)) in jobs.iter().enumerate() {
        let kept = wanted.min(left / (jobs.len() - served) as u64);
        left -= kept;
        excess.push((task, CALLS_PER_ROUND_MAX.min(stored - kept)));
    }
    Ok(excess)
}

/// Returns the tasks to clean up in the next round: the tasks with expired records, and the oldest
/// ended tasks beyond the cluster's limit. Returns `None` if there is nothing to delete.
fn plan_retention_batch(
    view: &impl View,
    now: Timestamp,
    with_replies: bool,
) -> Result<Option<[Vec<TaskId>; 2]>, StorageFault> {
    let (from, to) = keys::Expiry::until(now);
    let keys = view.scan(Table::Ended, &from, &to, ITEMS_PER_COMMAND_MAX)?;
    let expired: Vec<_> =
        keys.iter().map(|(key, _)| decode_task_id(key)).collect::<Result<_, _>>()?;
    let oldest = excess_ended_tasks(view, now, ITEMS_PER_COMMAND_MAX - expired.len())?;
    let mut has_work = !expired.is_empty() || !oldest.is_empty();
    for (from, to) in [keys::ClientRequest::until(now), keys::CallerKeyExpiry::until(now)] {
        has_work |= with_replies && !view.scan(Table::Requests, &from, &to, 1)?.is_empty();
    }
    let (from, to) = keys::StartLogExpiry::until(now);
    has_work |= !view.scan(Table::Groups, &from, &to, 1)?.is_empty();
    Ok(has_work.then_some([expired, oldest]))
}

/// Returns the oldest ended tasks that must be deleted to stay within the setting
/// `keep_ended_tasks`. At most `limit` tasks are returned.
fn excess_ended_tasks(
    view: &impl View,
    now: Timestamp,
    limit: usize,
) -> Result<Vec<TaskId>, StorageFault> {
    let kept = Config::read(view)?.ended_tasks_max();
    let excess = state::read_counters_and_flags(view)?.ended_tasks.saturating_sub(kept);
    let size = if excess > kept / 4 { limit } else { TASKS_PER_SMALL_DELETION_BATCH.min(limit) };
    let size = size.min(usize::try_from(excess).unwrap_or(usize::MAX));
    let mut tasks = Vec::new();
    let (mut from, to) = keys::EndedTask::until(now);
    // If a dequeued task still has a run in progress, skip the task and delete a newer task
    // instead. The number of skipped tasks is bounded, because each such run occupies a worker
    // slot. Also skip the few dequeued jobs that still have calls.
    while tasks.len() < size {
        let page = view.scan(Table::Ended, &from, &to, size - tasks.len())?;
        let Some((last, _)) = page.last() else { break };
        from = [last.as_slice(), &[0]].concat();
        for (key, _) in &page {
            let task = decode_task_id(key)?;
            let status = state::read_task_status(view, task)?.filter(|status| !status.is_busy());
            if status
                .is_some_and(|status| status.job.is_none_or(|job| job.count(&CallStage::ALL) == 0))
            {
                tasks.push(task);
            }
        }
    }
    Ok(tasks)
}

fn decode_task_id(key: &[u8]) -> Result<TaskId, StorageFault> {
    decode_trailing_task_id(key)
        .ok_or_else(|| StorageFault::Inconsistent("key of the index of ended tasks".into()))
}

#[cfg(test)]
mod tests {
    use sched_core::ids::TaskRef;
    use sched_core::jobs::{CallFilter, SweepAction};
    use sched_core::tables::codec::{Kind, encode};
    use sched_core::tables::{Change, Key};

    use super::*;
    use crate::testing::{TestState, calls_command};

    #[test]
    fn calls_are_deleted_for_their_job_for_the_disk_and_for_the_cluster() {
        let mut state = TestState::default();
        for (id, calls, policy) in
            [(1, 4, &[][..]), (2, 8, &[("keep_finished", "5")]), (3, 120, &[])]
        {
            state.apply(0, calls_command(&format!("shop.job{id}"), policy, calls, 2));
            let filter =
                CallFilter { stages: CallStage::UNFINISHED.to_vec(), ..CallFilter::default() };
            state.apply(
                0,
                Command::ChangeCalls {
                    task: TaskRef::Id(TaskId(id)),
                    action: SweepAction::Cancel,
                    filter,
                },
            );
        }
        let excess = |state: &TestState, now_ms, needs_space| {
            let found =
                excess_calls(&state.tables, Timestamp::from_millis(now_ms), needs_space).unwrap();
            found.into_iter().map(|(_, count)| count).collect::<Vec<_>>()
        };
        assert_eq!(excess(&state, 60_000, false), [0, 3, 0]);
        assert_eq!(excess(&state, 1000, true), [0, 3, 0], "fresh results stay");
        assert_eq!(excess(&state, 60_000, true), [1, 3, 30]);
        let mut config = Config::default();
        config.set("keep_ended_tasks", "29").unwrap();
        let table = Key::Config.table();
        let key = Key::Config.encode();
        state.tables.write(vec![Change::Put { table, key, value: encode(Kind::Config, &config) }]);
        assert_eq!(excess(&state, 0, false), [0, 3, 100]);
    }
}
