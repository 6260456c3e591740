//! The janitor deletes history, so that the tables do not grow forever. It consists of two
//! independent loops.
//!
//! [`run`] applies the retention rules. In each round it proposes at most one `Retain` command,
//! which deletes:
//!
//! - Ended runs and tasks that are too old. Tasks are indexed by their next expiry, so a round
//!   reads only what has expired, however long the history is.
//! - The oldest ended tasks, if there are more than the setting `keep_ended_tasks` allows.
//! - Expired *start logs*, which hold the recent start times of a rate-limited group's runs.
//! - Expired *stored replies*, but only in some rounds. The reply to a request is stored under the
//!   request's key, so that a client that repeats the request gets the same reply.
//!
//! [`limit_calls`] deletes calls before they expire, if there are too many.
//! A [job](sched_core::jobs) is a task that workers publish, so it has a [`TaskId`], and a *call*
//! is one of its runs. This loop deletes only finished and discarded calls, which need no more
//! attention.

use std::sync::Arc;
use std::time::Duration;

use sched_core::command::{Command, Reply};
use sched_core::config::Config;
use sched_core::ids::TaskId;
use sched_core::jobs::CallStage;
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::tables::{Table, View, decode_trailing_task_id, keys};
use sched_core::{StorageFault, Timestamp};
use tokio::time::{Instant, sleep};

use crate::leader::{LeaderTerm, key_after, propose_one};
use crate::state;

/// How long the janitor sleeps when there is nothing more to delete.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Pause between two rounds of deletion while there is more to delete. It gives priority to client
/// requests.
const DELAY_BETWEEN_RETENTION_BATCHES: Duration = Duration::from_millis(20);

/// How often to delete the stored replies that have expired. Replies expire constantly, so deleting
/// them in every round would waste log entries. Each range deletion also leaves a tombstone in the
/// database, which slows down later reads.
const REPLY_EXPIRY_INTERVAL: Duration = Duration::from_secs(10);

/// The value of `requests_until` with which `Retain` deletes no stored reply, because none expires
/// this early.
const KEEP_ALL_REPLIES: Timestamp = Timestamp::MIN;

/// Number of excess tasks deleted per round, unless a large backlog has built up. The number is
/// small because all requests wait while a deletion is applied.
const TASKS_PER_SMALL_DELETION_BATCH: usize = 128;

/// Interval between two counts of the stored calls. A count reads the status of every job.
const CALL_COUNT_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of a job's calls that are deleted before the calls are counted again.
const CALLS_PER_ROUND_MAX: u64 = 100_000;

/// Applies the retention rules until the leader's term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut replies_due_at = Instant::now();
    loop {
        // This round deletes stored replies only if `replies_until` is set.
        let now = term.clock.now();
        let replies_until = (replies_due_at <= Instant::now()).then_some(now);
        let planned =
            term.plan(move |view, _| plan_retention_batch(view, now, replies_until)).await;
        if replies_until.is_some() {
            replies_due_at = Instant::now() + REPLY_EXPIRY_INTERVAL;
        }

        // There is no batch if nothing must be deleted, or if planning has panicked, which
        // `LeaderTerm::plan` logs.
        let Some(RetentionBatch { expired, oldest }) = planned.flatten() else {
            term.clock.tick(IDLE_INTERVAL).await;
            continue;
        };
        let is_full = expired.len() + oldest.len() >= TASKS_PER_SMALL_DELETION_BATCH;
        let requests_until = replies_until.unwrap_or(KEEP_ALL_REPLIES);
        let command = Command::Retain { expired, oldest, requests_until };

        match propose_one(&term, command).await {
            // Go on soon if `apply` has left work undone, or if a full batch has deleted something,
            // because more tasks probably wait behind it.
            Ok(Reply::Count { count, more }) if more || (is_full && count > 0) => {
                // `more` does not say what is left, so the next round includes the stored replies.
                if more {
                    replies_due_at = Instant::now();
                }
                sleep(DELAY_BETWEEN_RETENTION_BATCHES).await;
            }
            Ok(_) => term.clock.tick(IDLE_INTERVAL).await,
            Err(error) => {
                tracing::info!(%error, "retention postponed");
                term.clock.tick(IDLE_INTERVAL).await;
            }
        }
    }
}

/// The tasks to clean up in one round.
struct RetentionBatch {
    /// The tasks with expired records.
    expired: Vec<TaskId>,
    /// The oldest ended tasks beyond the cluster's limit.
    oldest: Vec<TaskId>,
}

/// Returns the tasks to clean up in the next round, or `None` if there is nothing to delete. Stored
/// replies count only if `replies_until` is set, and only those that expire by that time.
fn plan_retention_batch(
    view: &impl View,
    now: Timestamp,
    replies_until: Option<Timestamp>,
) -> Result<Option<RetentionBatch>, StorageFault> {
    let (from, to) = keys::Expiry::until(now);
    let page = view.scan(Table::Ended, &from, &to, ITEMS_PER_COMMAND_MAX)?;
    let expired: Vec<_> =
        page.iter().map(|(key, _)| decode_task_id(key)).collect::<Result<_, _>>()?;
    let oldest = excess_ended_tasks(view, now, ITEMS_PER_COMMAND_MAX - expired.len())?;

    // `apply` finds the expired stored replies and start logs by itself, so the batch does not list
    // them. But they need a `Retain` command, even if it names no task.
    let mut has_work = !expired.is_empty() || !oldest.is_empty();
    if let Some(at) = replies_until {
        for (from, to) in [keys::ClientRequest::until(at), keys::CallerKeyExpiry::until(at)] {
            has_work |= !view.scan(Table::Requests, &from, &to, 1)?.is_empty();
        }
    }
    let (from, to) = keys::StartLogExpiry::until(now);
    has_work |= !view.scan(Table::Groups, &from, &to, 1)?.is_empty();

    Ok(has_work.then_some(RetentionBatch { expired, oldest }))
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
    let has_large_backlog = excess > kept / 4;
    let size_max =
        if has_large_backlog { limit } else { TASKS_PER_SMALL_DELETION_BATCH.min(limit) };
    let size = size_max.min(usize::try_from(excess).unwrap_or(usize::MAX));

    let mut tasks = Vec::new();
    let (mut from, to) = keys::EndedTask::until(now);
    // If a dequeued task still has a run in progress, skip the task and delete a newer task
    // instead. The number of skipped tasks is bounded, because each such run occupies a worker
    // slot. Also skip the few dequeued jobs that still have calls.
    while tasks.len() < size {
        let page = view.scan(Table::Ended, &from, &to, size - tasks.len())?;
        let Some((last, _)) = page.last() else { break };
        from = key_after(last);

        for (key, _) in &page {
            let task = decode_task_id(key)?;
            let Some(status) = state::read_task_status(view, task)? else { continue };
            if !status.is_busy() && status.job.is_none_or(|job| job.count(&CallStage::ALL) == 0) {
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

/// Deletes surplus calls until the leader's term ends.
pub(crate) async fn limit_calls(term: Arc<LeaderTerm>) {
    loop {
        term.clock.tick(CALL_COUNT_INTERVAL).await;

        let planned = term.plan(|view, _| excess_calls(view)).await;
        for (job_id, count) in planned.unwrap_or_default() {
            delete_calls(&term, job_id, count).await;
        }
    }
}

/// The finished and discarded calls of a job. The job that wants to keep the fewest sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct JobHistory {
    /// Number of calls that the job keeps if the cluster's limit allows it.
    wanted: u64,
    /// Number of calls that the job has now.
    stored: u64,
    job_id: TaskId,
}

/// Returns how many finished and discarded calls each job must give up. Two limits apply:
///
/// 1. A job that sets the policy `keep_finished` keeps at most that many calls.
/// 2. All jobs together keep at most as many calls as the setting `keep_ended_tasks` says. They
///    share that number equally, and what one job does not need goes to the others.
fn excess_calls(view: &impl View) -> Result<Vec<(TaskId, u64)>, StorageFault> {
    let mut jobs = Vec::new();
    for job_id in state::job_ids(view)? {
        let Some(status) = state::read_task_status(view, job_id)? else { continue };
        let stored = status.job.map_or(0, |job| job.count(&CallStage::HISTORY));

        let mut wanted = stored;

        // The policy `keep_finished` limits a job's calls only if the job's definition sets it
        // explicitly. Otherwise `finished_max` holds the default, which suits the runs of a
        // schedule but is far too low for calls.
        let finished_max = u64::from(status.policy.retention.finished_max);
        if wanted > finished_max
            && let Some(definition) = state::task(view, job_id)?
            && definition.spec.policy.get("keep_finished").is_some()
        {
            wanted = finished_max;
        }

        jobs.push(JobHistory { wanted, stored, job_id });
    }

    // Serve the jobs that want the least first, so that the others share what they leave.
    jobs.sort_unstable();
    let mut allowance = Config::read(view)?.ended_tasks_max();
    let mut excess = Vec::new();
    for (served, job) in jobs.iter().enumerate() {
        let equal_share = allowance / (jobs.len() - served) as u64;
        let kept = job.wanted.min(equal_share);
        allowance -= kept;
        excess.push((job.job_id, CALLS_PER_ROUND_MAX.min(job.stored - kept)));
    }
    Ok(excess)
}

/// Deletes up to `count` of a job's calls, in several commands. It stops at the first error, and
/// the next round then finds the remaining calls again.
async fn delete_calls(term: &LeaderTerm, job_id: TaskId, count: u64) {
    let mut remaining = count;
    while remaining > 0 {
        let command = Command::DeleteCalls { task: job_id, count: remaining as u32 };
        let Ok(Reply::Count { count: deleted, .. }) = propose_one(term, command).await else {
            return;
        };
        if deleted == 0 {
            return;
        }

        remaining = remaining.saturating_sub(deleted);
        sleep(DELAY_BETWEEN_RETENTION_BATCHES).await;
    }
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
    fn calls_are_deleted_for_their_job_and_for_the_cluster() {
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

        let excess = |state: &TestState| {
            let found = excess_calls(&state.tables).unwrap();
            found.into_iter().map(|(_, count)| count).collect::<Vec<_>>()
        };
        assert_eq!(excess(&state), [0, 3, 0]);

        let mut config = Config::default();
        config.set("keep_ended_tasks", "29").unwrap();
        let table = Key::Config.table();
        let key = Key::Config.encode();
        state.tables.write(vec![Change::Put { table, key, value: encode(Kind::Config, &config) }]);
        assert_eq!(excess(&state), [0, 3, 100]);
    }
}
