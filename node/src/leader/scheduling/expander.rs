//! The expander handles runs that must execute on each matching worker. It selects the workers for
//! each ready parent run, and proposes one child run per worker ([`sched_core::run::children`]). It
//! also forgets workers that have been absent for a long time.

use std::sync::Arc;
use std::time::Duration;

use sched_core::command::Command;
use sched_core::limits::ABSENT_WORKER_AGE_MS_MAX;
use sched_core::run::PARENT_CLASS;
use sched_core::tables::{Key, Table, View};
use sched_core::workers::fleet::{absent_workers, select_workers};
use sched_core::{StorageFault, Timestamp};
use tokio::time::{Instant, sleep, timeout_at};

use crate::leader::{LeaderTerm, RETRY_DELAY};
use crate::state;

/// Maximum number of parent runs expanded per round. It is low because a parent can get a thousand
/// child runs.
const PARENTS_PER_ROUND_MAX: usize = 8;

/// Interval between checks for workers that have been absent long enough to be forgotten.
const FORGET_INTERVAL: Duration = Duration::from_secs(3600);

/// Creates the child runs for ready parent runs, until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut forget_at = Instant::now();
    loop {
        if forget_at <= Instant::now() {
            forget_at = Instant::now() + FORGET_INTERVAL;
            let planned = term.plan(|view, node| plan_forgetting(view, node.clock.now())).await;
            term.try_propose(planned.unwrap_or_default(), "absent workers not forgotten").await;
        }

        let commands = term.plan(|view, _| plan_expansions(view)).await.unwrap_or_default();
        if commands.is_empty() {
            // Ignore the result, because both a wake-up and a timeout start the next round.
            let _ = timeout_at(forget_at, term.expand.notified()).await;
            continue;
        }

        let is_applied = term.try_propose(commands, "runs not expanded, retrying").await;
        if !is_applied {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns an `Expand` command, with the selected workers, for each of the first ready parent runs.
fn plan_expansions(view: &impl View) -> Result<Vec<Command>, StorageFault> {
    if state::read_counters_and_flags(view)?.shutdown.is_some() {
        return Ok(Vec::new());
    }

    let (from, to) = Key::ready_runs_range_for_requirements(PARENT_CLASS);
    let mut commands = Vec::new();
    for (key, _) in view.scan(Table::Ready, &from, &to, PARENTS_PER_ROUND_MAX)? {
        let run = state::decode_run_id(&key)?;
        let Some(parent) = state::read_run(view, run)? else {
            return Err(StorageFault::Inconsistent(format!("ready run {run} has no record")));
        };
        let Some(status) = state::read_task_status(view, run.task)? else {
            return Err(StorageFault::Inconsistent(format!("ready run {run} has no task")));
        };

        let workers = select_workers(view, &parent)?;
        commands.push(Command::Expand { run, generation: status.generation, workers });
    }
    Ok(commands)
}

/// Returns a `ForgetWorker` command for each worker that has been absent for too long.
fn plan_forgetting(view: &impl View, now: Timestamp) -> Result<Vec<Command>, StorageFault> {
    // After a restore, keep all absent workers until the scheduler is started. In an old backup,
    // workers appear to have been absent for a long time, although they have had no chance to
    // reconnect.
    if state::read_counters_and_flags(view)?.restored_from.is_some() {
        return Ok(Vec::new());
    }

    let mut absent = absent_workers(view)?;
    absent.retain(|absent| now.millis_since(absent.since) >= ABSENT_WORKER_AGE_MS_MAX);

    let names = absent.into_iter().map(|absent| absent.session.worker);
    Ok(names.map(|worker| Command::ForgetWorker { worker }).collect())
}
