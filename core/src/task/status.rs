//! A task's status: its initial value, and queries about its runs.
//!
//! The status lists each run that has not ended in exactly one of three lists. Child runs and calls
//! are in none of them.
//!
//! - A *live* run may execute: it has a worker, or waits for something such as a worker or a retry.
//! - A *deferred* run waits for live runs of the same task to end.
//! - A *LOST* run has an unknown outcome. No run of the task is deferred for it.
//!
//! Two kinds of runs make up for the past. A *backfill* runs past occurrences at a user's request,
//! and a *catch-up* runs occurrences that were missed. Both are *sequential*: they start one after
//! the other, unless a backfill asks for all at once, and the live one holds the task's *turn*.
//! Backfill runs also *yield*: they let the task's other runs, the *regular* ones, go first.
//!
//! *Retention* deletes ended runs by their age and number. The status remembers where it has to
//! start (`RetentionCursor`), and which runs it must spare (`CurrentRun`).

use serde::{Deserialize, Serialize};

use super::{
    ExecutionLocation, NextRun, OverlapPolicy, Policy, ScheduleKind, TaskSpec, TaskState,
    TaskStatus,
};
use crate::jobs::CallStage;
use crate::run::{Run, RunOrigin, RunOutcome, RunState};
use crate::time::Timestamp;
use crate::workers::lease;

/// Details of a task's pause. A paused task stays in the tables, but its schedule creates no runs,
/// and its pending runs wait.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pause {
    /// Note for operators.
    pub note: String,
    /// Time at which the task resumes automatically.
    pub until: Option<Timestamp>,
    /// Start of the pause, by the leader's clock.
    pub since: Timestamp,
}

/// The position at which retention starts deleting a task's runs. Storing this position saves a
/// search. One cursor covers either the task's finished runs or its failed runs. It holds lower
/// bounds for the numbers and end times of these runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RetentionCursor {
    /// Lower bound for the run numbers of the stored runs.
    pub number: u64,
    /// Lower bound for the end times of the stored runs. The earliest time at which a run can
    /// expire is this time plus the retention period.
    pub ended_at: Timestamp,
}

impl RetentionCursor {
    /// Returns a cursor that covers both `self` and `other`, by taking the minimum of each field.
    #[must_use]
    pub fn merge(self, other: Option<Self>) -> Self {
        let other = other.unwrap_or(self);
        Self { number: self.number.min(other.number), ended_at: self.ended_at.min(other.ended_at) }
    }
}

/// An ended run that retention keeps, because it is the newest of its kind. If a task can run again
/// or has a name, the following four runs are kept. Usually they are all the same run:
///
/// 1. the run with the highest number, which `logs` and `wait` read;
/// 2. the run with the latest scheduled time;
/// 3. the latest run that finished;
/// 4. the latest finished run that belongs to an occurrence, because downstream tasks may depend on
///    it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CurrentRun {
    /// Run number.
    pub number: u64,
    /// Due time.
    pub scheduled_at: Timestamp,
    /// Whether retention has kept this run although the run is old enough to be deleted. If so,
    /// retention must check the run again once a newer run replaces it.
    pub is_overdue: bool,
}

impl TaskStatus {
    /// Returns the status of a task that was just accepted.
    pub(crate) fn new(spec: &TaskSpec, policy: &Policy, next: NextRun) -> Self {
        Self {
            state: TaskState::Spooled,
            generation: 1,
            kind: ScheduleKind::from_schedule(&spec.schedule),
            policy: policy.clone(),
            bounds: spec.bounds.clone(),
            namespace: spec.namespace.clone(),
            next,
            is_named: spec.name.is_some(),
            has_params: !spec.params.is_empty(),
            queue: spec.action.queue.clone(),
            job: spec.action.is_job.then(Box::default),
            ..Self::default()
        }
    }

    /// Takes `count` new run numbers, and returns the first. `skipped_total` is the number of ids
    /// that the cluster has skipped so far.
    pub(crate) fn take_run_numbers(&mut self, count: u64, skipped_total: u64) -> u64 {
        self.runs_created += skipped_total - self.skipped_ids.end;
        self.skipped_ids.end = skipped_total;

        let first = self.runs_created + 1;
        self.runs_created += count;
        first
    }

    /// Returns how many of the numbers up to `runs_created` were skipped.
    pub fn skipped_run_numbers(&self) -> u64 {
        self.skipped_ids.end - self.skipped_ids.start
    }

    /// Returns the retention cursor for the stored runs that have this outcome. The cursor is
    /// always `Some` while such runs exist.
    pub fn retention_cursor_mut(&mut self, outcome: RunOutcome) -> &mut Option<RetentionCursor> {
        let [finished, failed] = &mut self.oldest;
        match outcome {
            RunOutcome::Finished => finished,
            RunOutcome::Failed => failed,
        }
    }

    /// Records the ended `run` in the field `current`, where it replaces older runs.
    pub(crate) fn update_current_runs(&mut self, run: &Run, now: Timestamp) {
        // Runs in `current` are protected from automatic deletion. An unnamed task's only run does
        // not need this protection, because the task is deleted together with that run.
        let is_only_run = self.newest_run == self.skipped_run_numbers() + 1
            && self.next == NextRun::Never
            && self.waits_for.is_empty();
        if self.kind == ScheduleKind::OneShot && is_only_run && !self.is_named {
            return;
        }

        let new =
            CurrentRun { number: run.id.number, scheduled_at: run.scheduled_at, is_overdue: false };
        // The scheduled time of a backfill run is comparable with the times of other runs only if
        // the task has a recurring schedule.
        let has_comparable_time = run.origin.is_current() || self.kind == ScheduleKind::Periodic;
        // Also replace the `old` run if its scheduled time is in the future. Such a time means that
        // the clock was set back after that run was created.
        let is_later = |old: CurrentRun| {
            let is_newer = (new.scheduled_at, new.number) >= (old.scheduled_at, old.number);
            (has_comparable_time && is_newer) || old.scheduled_at > now
        };

        // Decide which of the four kept runs this run replaces, in the order of `CurrentRun`.
        let [highest, latest, latest_finished, latest_occurrence] = self.current;
        let has_finished = run.state == RunState::Finished;
        let replacements = [
            highest.is_none_or(|old| new.number >= old.number),
            latest.is_none_or(is_later),
            has_finished && latest_finished.is_none_or(is_later),
            has_finished && run.has_occurrence() && latest_occurrence.is_none_or(is_later),
        ];

        let mut has_replaced_overdue_run = false;
        for (current, is_replaced) in self.current.iter_mut().zip(replacements) {
            if is_replaced {
                has_replaced_overdue_run |= current.is_some_and(|old| old.is_overdue);
                *current = Some(new);
            }
        }

        // Retention may now delete the replaced run. The earliest possible end time puts
        // `next_expiry` in the past, which makes retention check the stored runs again.
        if has_replaced_overdue_run {
            for cursor in self.oldest.iter_mut().flatten() {
                cursor.ended_at = Timestamp::MIN;
            }
        }
    }

    /// Whether the task has ended but is kept to reserve its name. Such a task stays until it is
    /// dequeued. If the name were free, reapplying the file that defines the task would run it a
    /// second time.
    pub fn is_kept_for_name(&self) -> bool {
        self.is_named && matches!(self.state, TaskState::Finished | TaskState::Failed)
    }

    /// Whether the task counts towards its namespace's limit on the number of tasks.
    pub fn uses_task_quota(&self) -> bool {
        !self.state.is_ended() || self.is_kept_for_name()
    }

    /// Returns the time at which an ended task expires. At that time its LOST runs fail, and the
    /// task is deleted unless it is kept to reserve its name. A task that was dequeued during a run
    /// does not expire before the run ends, nor a job before its last call is deleted.
    pub fn expires_at(&self) -> Option<Timestamp> {
        let has_calls = self.job.as_ref().is_some_and(|job| job.count(&CallStage::ALL) > 0);
        let only_reserves_name = self.is_kept_for_name() && self.lost.is_empty();
        if has_calls || only_reserves_name {
            return None;
        }
        if !self.state.is_ended() || self.is_busy() {
            return None;
        }

        let age_ms_max = self.policy.retention.age_ms_max(self.state != TaskState::Failed);
        Some(self.ended_at?.plus_millis(age_ms_max))
    }

    /// Whether the task may be deleted before it expires, to free disk space.
    pub fn may_be_deleted_early(&self) -> bool {
        self.expires_at().is_some() && !self.is_kept_for_name() && self.lost.is_empty()
    }

    /// Returns the earliest time at which the task or one of its runs may be old enough for
    /// retention to delete it.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        let retention = &self.policy.retention;

        let outcomes = [RunOutcome::Finished, RunOutcome::Failed];
        let run_expiries = self.oldest.into_iter().zip(outcomes).filter_map(|(cursor, outcome)| {
            let age_ms_max = retention.age_ms_max(outcome == RunOutcome::Finished);
            Some(cursor?.ended_at.plus_millis(age_ms_max))
        });

        let oldest_calls = self.job.iter().flat_map(|job| job.oldest);
        let call_expiries = oldest_calls.zip(CallStage::ENDED).filter_map(|(ended_at, stage)| {
            let age_ms_max = retention.age_ms_max(stage != CallStage::Failed);
            Some(ended_at?.plus_millis(age_ms_max))
        });

        run_expiries.chain(call_expiries).chain(self.expires_at()).min()
    }

    /// Whether the next run of a backfill or catch-up may start. If the overlap policy is `allow`,
    /// that run waits only for other backfill or catch-up runs.
    pub fn can_start_sequential_run(&self) -> bool {
        self.turn.is_none()
            && (self.policy.task_overlap() == OverlapPolicy::Allow || !self.has_regular_live_run())
    }

    /// Returns the regular runs among `numbers`. A run is regular unless it is in `yielding`, the
    /// list of runs that let other runs go first.
    pub fn regular_runs<'a>(
        &'a self,
        numbers: &'a [u64],
    ) -> impl DoubleEndedIterator<Item = u64> + 'a {
        numbers.iter().copied().filter(|number| self.yielding.binary_search(number).is_err())
    }

    /// Whether any live run is regular. A run is regular unless it is in `yielding`, the list of
    /// runs that let other runs go first.
    pub fn has_regular_live_run(&self) -> bool {
        self.regular_runs(&self.live).next().is_some()
    }

    /// Counts the live and deferred runs that share a limit with a run from `origin`. There are two
    /// separate limits: one for the runs in `self.yielding`, and one for regular runs.
    /// `origin.yields()` decides which runs are counted.
    pub fn count_unfinished_runs(&self, origin: &RunOrigin) -> usize {
        let regular =
            self.regular_runs(&self.live).count() + self.regular_runs(&self.deferred).count();
        if origin.yields() { self.live.len() + self.deferred.len() - regular } else { regular }
    }

    /// Whether a backfill is the only reason why the previous run has not ended when the occurrence
    /// `at` becomes due. This happens if that run had to wait for the backfill. Returns false once
    /// that run has itself been going for a whole interval of the schedule, because it would then
    /// overlap anyway.
    pub fn is_held_up_by_backfill(&self, at: Timestamp) -> bool {
        let Some(held_up_at) = self.held_up_at else { return false };

        let interval_ms = at.millis_since(self.last_scheduled.unwrap_or(at));
        !self.has_regular_live_run() || at.millis_since(held_up_at) < interval_ms
    }

    /// Whether the outcome of this run reflects the task's current health. If the run is LOST or an
    /// operator has retried it, it counts only until a newer run of the task has an outcome.
    pub fn shows_health(&self, run: &Run) -> bool {
        let has_had_outcome = run.tries.before_retry.is_some() || run.state.is_lost();
        let is_superseded = has_had_outcome && run.id.number < self.recent.health_run;
        run.origin.is_current() && !is_superseded
    }

    /// Returns the time from the task's last occurrence to its next one, which is unknown until the
    /// first. The time from now to the next occurrence is no substitute: a user may start a daily
    /// task by hand one second before it is due.
    pub(crate) fn period_ms(&self) -> Option<u64> {
        match (self.kind, self.last_scheduled, self.next) {
            (ScheduleKind::Periodic, Some(last), NextRun::At(next)) => {
                u64::try_from(next.millis_since(last)).ok()
            }
            _ => None,
        }
    }

    /// Returns the lease duration for a newly assigned attempt, in milliseconds.
    pub fn lease_ms(&self) -> u64 {
        self.policy.lease_ms.unwrap_or(match self.policy.site {
            ExecutionLocation::Worker | ExecutionLocation::Remote => lease::SESSION_LEASE_MS,
            ExecutionLocation::Machine => lease::default_detached_lease_ms(self.period_ms()),
            ExecutionLocation::Watched => super::watched::LEASE_MS,
        })
    }

    /// Adds a run to the live runs. A backfill or catch-up run also takes the turn (`self.turn`) if
    /// no other run holds it. Deferred runs wait for the run that holds the turn.
    pub(crate) fn add_live_run(&mut self, run: &Run) {
        let number = run.id.number;
        let Err(position) = self.live.binary_search(&number) else { return };

        self.live.insert(position, number);
        if self.turn.is_none() && run.origin.is_sequential() {
            self.turn = Some(number);
        }
    }

    /// Removes a run from the live runs, so that other runs need not wait for it.
    pub fn remove_live_run(&mut self, number: u64) {
        self.live.retain(|live| *live != number);
        if self.turn == Some(number) {
            self.turn = None;
        }
    }

    /// Whether the task's outcome is final for its downstream tasks. This is the case if the task
    /// was dequeued, or has ended without a LOST run. A LOST run may still turn out to have
    /// finished.
    pub fn has_final_outcome(&self) -> bool {
        self.state == TaskState::Terminated || (self.state.is_ended() && self.lost.is_empty())
    }

    /// Whether other tasks get the results of this task's runs as inputs.
    pub fn passes_on_results(&self) -> bool {
        self.dependents > 0 || self.is_needed
    }

    /// Whether a run is in progress or waiting. A LOST run does not count.
    pub fn is_busy(&self) -> bool {
        !self.deferred.is_empty() || !self.live.is_empty()
    }
}
