//! The janitor applies the retention rules. It deletes ended runs and tasks by age, ended tasks by number, and expired replies.
//!
//! Retention ages differ between tasks, so each round scans a few thousand entries of the indexes of ended runs and tasks. The next round
//! continues where the last one stopped.

use super::propose_one;
use crate::shared::{OrStop, Shared, offload};
use crate::state;
use sched_core::Timestamp;
use sched_core::command::{Command, Fault, Reply};
use sched_core::config::Config;
use sched_core::ids::{RunId, TaskId};
use sched_core::limits::ROUND_ITEMS_MAX;
use sched_core::tables::{Key, Table, TaskOutcome, View, decode_ended, decode_label_task};
use sched_core::task::TaskState;
use std::sync::Arc;
use std::time::Duration;

/// Pause after a full scan that found nothing.
const PERIOD: Duration = Duration::from_secs(10);
/// Pause after a round that deleted something, because client calls have priority.
const PACE: Duration = Duration::from_millis(20);
/// Pause within a scan that has found nothing yet.
const STEP: Duration = Duration::from_millis(250);
/// Index entries read per round of one scan.
const READ_MAX: usize = 2048;
/// Tasks beyond the limit that a round deletes while the janitor keeps up. All calls wait while a round is applied.
const SMALL_ROUND: usize = 128;

/// Applies the retention rules until the leader's term ends.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut scans = Scans::default();
    loop {
        let (view, now) = (shared.replica.view(), shared.clock.now());
        let planned = offload(move || {
            let round = scans.round(&view, now);
            (round, scans)
        });
        let Ok((round, kept)) = planned.await else {
            scans = Scans::default();
            tokio::time::sleep(PERIOD).await;
            continue;
        };
        scans = kept;
        let round = round.or_stop();
        let pause = if scans.are_complete() { PERIOD } else { STEP };
        if round.is_empty() {
            tokio::time::sleep(pause).await;
            continue;
        }
        // Replies expire all the time, so their deletion alone is no reason for another round now.
        let deletes = !round.runs.is_empty() || !round.tasks.is_empty();
        let command = Command::Retain {
            runs: round.runs,
            tasks: round.tasks,
            requests_until: now,
        };
        match propose_one(&shared, command).await {
            Ok(Reply::Count { count, more }) if more || (count > 0 && deletes) => {
                tracing::debug!(count, "retention");
                tokio::time::sleep(PACE).await;
            }
            Ok(_) => tokio::time::sleep(pause).await,
            Err(e) => {
                tracing::info!(error = %e, "retention postponed");
                tokio::time::sleep(PERIOD).await;
            }
        }
    }
}

#[derive(Default)]
struct Round {
    runs: Vec<RunId>,
    tasks: Vec<TaskId>,
    requests: bool,
}

impl Round {
    fn is_empty(&self) -> bool {
        self.runs.is_empty() && self.tasks.is_empty() && !self.requests
    }
}

/// Positions of the scans; an empty one starts at the oldest entry.
#[derive(Default)]
struct Scans {
    finished: Vec<u8>,
    failed: Vec<u8>,
    tasks: Vec<u8>,
}

impl Scans {
    /// Whether all scans are complete.
    fn are_complete(&self) -> bool {
        self.finished.is_empty() && self.failed.is_empty() && self.tasks.is_empty()
    }

    fn round(&mut self, view: &impl View, now: Timestamp) -> Result<Round, Fault> {
        let mut round = Round::default();
        for (outcome, position) in [
            (TaskOutcome::Finished, &mut self.finished),
            (TaskOutcome::Failed, &mut self.failed),
        ] {
            let range = Key::ended_all(outcome);
            for key in page(view, range, position, ROUND_ITEMS_MAX - round.runs.len())? {
                let (ended_at, run) = decode_ended(&key).ok_or_else(damaged)?;
                if is_expired(view, run.task, ended_at, now, outcome == TaskOutcome::Finished)? {
                    round.runs.push(run);
                }
            }
        }
        for key in page(view, Key::ended_tasks_until(now), &mut self.tasks, ROUND_ITEMS_MAX)? {
            let task = decode_label_task(&key).ok_or_else(damaged)?;
            // A task dequeued during a run stays until the run ends.
            let status = state::status(view, task)?.filter(|status| !status.is_busy());
            if let Some((ended_at, state)) = status.and_then(|status| Some((status.ended_at?, status.state)))
                && is_expired(view, task, ended_at, now, state != TaskState::Failed)?
            {
                round.tasks.push(task);
            }
        }
        add_excess(view, now, &mut round)?;
        for (from, to) in [Key::client_requests_until(now), Key::caller_expiries_until(now)] {
            round.requests |= !view.scan(Table::Requests, &from, &to, 1)?.is_empty();
        }
        Ok(round)
    }
}

/// Adds the oldest ended tasks beyond the cluster's limit, up to the size of the round.
fn add_excess(view: &impl View, now: Timestamp, round: &mut Round) -> Result<(), Fault> {
    let ended = state::meta(view)?.ended_tasks;
    let kept = Config::read(view)?.ended_tasks_max();
    let excess = ended.saturating_sub(kept);
    let is_behind = excess > kept / 4;
    let size = if is_behind { ROUND_ITEMS_MAX } else { SMALL_ROUND };
    let limit = size.saturating_sub(round.tasks.len());
    let excess = usize::try_from(excess).unwrap_or(usize::MAX).min(limit);
    if excess == 0 {
        return Ok(());
    }
    let (from, to) = Key::ended_tasks_until(now);
    let mut found = 0;
    // A task dequeued during a run stays until the run ends. A newer one is deleted in its place.
    for (key, _) in view.scan(Table::Ended, &from, &to, READ_MAX)? {
        let task = decode_label_task(&key).ok_or_else(damaged)?;
        let busy = state::status(view, task)?.is_none_or(|status| status.is_busy());
        if found == excess {
            break;
        }
        if !busy && !round.tasks.contains(&task) {
            round.tasks.push(task);
            found += 1;
        }
    }
    Ok(())
}

fn damaged() -> Fault {
    Fault::Inconsistent("key of the index of ended runs".into())
}

/// Returns the next keys of a scan and advances its position, or resets it after the last key.
fn page(
    view: &impl View,
    (from, to): (Vec<u8>, Vec<u8>),
    position: &mut Vec<u8>,
    limit: usize,
) -> Result<Vec<Vec<u8>>, Fault> {
    let limit = READ_MAX.min(limit);
    let low = if position.is_empty() { &from } else { &*position };
    let keys: Vec<Vec<u8>> = view
        .scan(Table::Ended, low, &to, limit)?
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    position.clear();
    if let Some(last) = keys.last()
        && keys.len() == limit
    {
        position.clone_from(last);
        position.push(0);
    }
    Ok(keys)
}

fn is_expired(
    view: &impl View,
    task: TaskId,
    ended_at: Timestamp,
    now: Timestamp,
    finished: bool,
) -> Result<bool, Fault> {
    let Some(status) = state::status(view, task)? else {
        return Ok(false);
    };
    Ok(now.millis_since(ended_at) >= status.policy.retention.age_ms_max(finished))
}
