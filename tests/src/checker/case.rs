//! Everything known about one task.

use std::collections::BTreeMap;

use super::history::{History, Process, StoredRun, StoredTask, SubmittedTask};
use super::timeline::{Deadline, Timeline};

/// A run, as seen by the recorder.
#[derive(Debug)]
pub(super) struct ObservedRun<'a> {
    /// `task:number`.
    pub(super) run: &'a str,
    /// Sorted by start; never empty.
    pub(super) processes: Vec<&'a Process>,
    /// The run in the checked replica.
    pub(super) found: Option<&'a StoredRun>,
}

impl ObservedRun<'_> {
    /// Returns the start of the first process.
    pub(super) fn started_at_ms(&self) -> i64 {
        self.processes.first().map_or(i64::MAX, |process| process.started_at_ms)
    }
}

/// A task, its processes, and its record in a replica.
pub(super) struct TaskCase<'a> {
    pub(super) task: &'a SubmittedTask,
    pub(super) history: &'a History,
    pub(super) timeline: &'a Timeline,
    /// Sorted by first start.
    pub(super) seen: Vec<ObservedRun<'a>>,
    /// The task in the checked replica. If several have this key, the accepted one.
    pub(super) found: Option<&'a StoredTask>,
    /// Time at which that replica was read.
    pub(super) read_at_ms: i64,
}

impl<'a> TaskCase<'a> {
    /// Returns the runs in the checked replica.
    pub(super) fn runs(&self) -> &'a [StoredRun] {
        self.found.map_or(&[], |found| &found.runs)
    }

    /// Returns the deadline for the next attempt, if one ended at this time without completing its
    /// run.
    pub(super) fn restart_deadline(&self, ended_ms: i64) -> Deadline {
        // A dead worker is given up when the lease expires. The shortest one takes about as long as
        // recovery after a heal.
        let bound = self.history.bounds.heal_ms_max.max(self.history.bounds.start_ms_max);
        let longer = self.task.lease_ms.saturating_sub(10_000).max(0);
        let paused = ended_ms.saturating_add(self.task.retry_delay_ms_max);
        let since = paused.max(self.timeline.short_lease_start_ms(ended_ms, bound, longer));
        self.timeline.deadline_within(since, bound)
    }

    /// Extends the deadline of a start of `run` that was due from `since_ms` on, for `unseen`
    /// attempts before it that have no process.
    ///
    /// A machine can die after an attempt was granted and before the recorder hears of it. The
    /// cluster must then wait for the lease. Each such attempt needs a death of its own before its
    /// deadline, and must count as a loss or as running. Attempts that were never granted do not,
    /// nor do lost at-most-once attempts.
    pub(super) fn allow_for_unseen_attempts(
        &self,
        run: Option<&StoredRun>,
        mut deadline: Deadline,
        mut since_ms: i64,
        unseen: u32,
    ) -> Deadline {
        let granted =
            run.map_or(0, |run| run.losses.saturating_add(u32::from(run.state == "RUNNING")));
        for _ in 0..unseen.min(granted) {
            let deaths = self.history.deaths.iter().map(|death| death.to_ms);
            let Some(died) = deaths.filter(|at| since_ms < *at && *at <= deadline.at_ms).max()
            else {
                break;
            };
            deadline.at_ms = deadline.at_ms.max(self.restart_deadline(died).at_ms);
            since_ms = died;
        }
        deadline
    }
}

/// Returns a case for each task, and the processes that belong to no task.
///
/// The first replica is checked; the others are compared with it.
pub(super) fn cases<'a>(
    history: &'a History,
    timeline: &'a Timeline,
) -> (Vec<TaskCase<'a>>, Vec<&'a Process>) {
    let mut by_key: BTreeMap<&str, BTreeMap<&str, Vec<&Process>>> = BTreeMap::new();
    for process in &history.processes {
        by_key.entry(&process.key).or_default().entry(&process.run).or_default().push(process);
    }
    let replica = history.replicas.first();
    let accepted: BTreeMap<&str, u64> = history
        .tasks
        .iter()
        .filter_map(|task| Some((task.key.as_str(), super::accepted_id_and_time(&task.answer)?.0)))
        .collect();
    let mut found: BTreeMap<&str, &StoredTask> = BTreeMap::new();
    for task in replica.iter().flat_map(|replica| &replica.tasks) {
        // Two tasks with one key are reported elsewhere. Here, check the accepted one.
        if !found.contains_key(task.key.as_str())
            || accepted.get(task.key.as_str()) == Some(&task.id)
        {
            found.insert(&task.key, task);
        }
    }
    let cases = history
        .tasks
        .iter()
        .map(|task| {
            let found = found.get(task.key.as_str()).copied();
            let runs: BTreeMap<&str, &StoredRun> = found
                .iter()
                .flat_map(|task| &task.runs)
                .map(|run| (run.run.as_str(), run))
                .collect();
            let mut seen: Vec<ObservedRun<'_>> = by_key
                .remove(task.key.as_str())
                .unwrap_or_default()
                .into_iter()
                .map(|(run, processes)| observed_run(run, processes, &runs))
                .collect();
            seen.sort_by_key(ObservedRun::started_at_ms);
            TaskCase {
                task,
                history,
                timeline,
                seen,
                found,
                read_at_ms: replica.map_or(history.ended_at_ms, |replica| replica.read_at_ms),
            }
        })
        .collect();
    let orphans = by_key.into_values().flat_map(BTreeMap::into_values).flatten().collect();
    (cases, orphans)
}

fn observed_run<'a>(
    run: &'a str,
    mut processes: Vec<&'a Process>,
    found: &BTreeMap<&'a str, &'a StoredRun>,
) -> ObservedRun<'a> {
    processes.sort_by_key(|process| (process.started_at_ms, process.attempt));
    let found = found.get(run).copied();
    ObservedRun { run, processes, found }
}
