//! Finds the failing jobs of a machine whose failures the cluster has not recorded.
//!
//! The worker lists them in each `Hello`, so that a node without a quorum can send their alerts.
//! The addresses of channels are secret, and stay on the nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sched_core::limits::UNRECORDED_FAILURES_MAX;
use sched_core::run::Verdict;
use sched_cron::LineId;
use sched_cron::attempts::{self, AttemptName};
use sched_proto::convert::worker::result_to_wire;
use sched_proto::worker as pb;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::attempt::AttemptRunner;
use crate::executors::{MachineExecutor, line_of};

/// Shortest time between two searches.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of a job's starts that one search reads.
const STARTS_PER_JOB_MAX: usize = 100;

/// The result of the latest search. A worker with a session sends no `Hello`, and so searches not.
#[derive(Default)]
pub(super) struct UnrecordedFailures {
    latest: Mutex<Vec<pb::UnrecordedFailure>>,
    wanted: Notify,
}

impl UnrecordedFailures {
    /// Returns the result of the latest search, and asks for another search.
    pub(super) fn latest(&self) -> Vec<pb::UnrecordedFailure> {
        self.wanted.notify_one();
        self.latest.lock().clone()
    }

    pub(super) async fn keep_listed(
        self: Arc<Self>,
        runner: Arc<AttemptRunner>,
        tasks: watch::Receiver<Option<Arc<pb::WatchedTasks>>>,
    ) {
        loop {
            self.wanted.notified().await;
            let Some(tasks) = tasks.borrow().clone() else { continue };

            let runner = runner.clone();
            let searching =
                spawn_blocking(move || search(runner.executors.machine.as_ref()?, &tasks));
            *self.latest.lock() = searching.await.ok().flatten().unwrap_or_default();
            sleep(SEARCH_INTERVAL).await;
        }
    }
}

fn search(
    executor: &MachineExecutor,
    tasks: &pb::WatchedTasks,
) -> Option<Vec<pb::UnrecordedFailure>> {
    let mut starts = BTreeMap::<LineId, Vec<AttemptName>>::new();
    for name in attempts::list(&executor.paths).ok()? {
        starts.entry(name.line).or_default().push(name);
    }

    let failure_of = |task: &pb::WatchedTask| {
        let starts = starts.get(&line_of(task)?)?;
        find_failure(executor, task, starts)
    };
    Some(tasks.tasks.iter().filter_map(failure_of).take(UNRECORDED_FAILURES_MAX).collect())
}

/// Returns the failures at the end of a job's starts, which are sorted by age, the oldest first.
fn find_failure(
    executor: &MachineExecutor,
    task: &pb::WatchedTask,
    starts: &[AttemptName],
) -> Option<pb::UnrecordedFailure> {
    let time_limit = task.run.as_ref()?.time_limit_ms.map(Duration::from_millis);

    let mut failure = pb::UnrecordedFailure { task: task.task, ..Default::default() };
    for name in starts.iter().rev().take(STARTS_PER_JOB_MAX) {
        let Some(result) = executor.preview_result(name, time_limit) else { continue };

        // An unverified start ends the failures in a row, but is no success.
        if matches!(result.verdict, Verdict::Unverified { .. }) {
            break;
        }
        if result.verdict.is_success() {
            failure.last_success_ms = Some(result.ended_at.as_millis());
            break;
        }
        if matches!(result.verdict, Verdict::Failure { .. }) {
            failure.count += 1;
            failure.result.get_or_insert_with(|| result_to_wire(&result));
        }
    }

    if failure.count == 0 { None } else { Some(failure) }
}
