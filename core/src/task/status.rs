//! A task's status: its initial value, and queries about its runs.

use super::{ExecutionLocation, NextRun, OverlapPolicy, Policy, ScheduleKind, TaskSpec, TaskState, TaskStatus};
use crate::run::{Run, RunOrigin, RunOutcome, RunState};
use crate::time::Timestamp;
use crate::workers::lease;
use serde::{Deserialize, Serialize};

/// A pause: the task keeps its place in the tables but is not fired, and its runs wait.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pause {
    /// Note for operators.
    pub note: String,
    /// When it resumes by itself.
    pub until: Option<Timestamp>,
    /// Since when, by leader time.
    pub since: Timestamp,
}

/// Lower bounds of the kept runs with one outcome. Retention starts here, without a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RetentionCursor {
    /// No kept run has a lower number.
    pub number: u64,
    /// Retention by age has nothing to delete before a run with this end expires.
    pub ended_at: Timestamp,
}

impl RetentionCursor {
    /// Returns the bounds of these runs and those of `other`.
    #[must_use]
    pub fn merge(self, other: Option<Self>) -> Self {
        let other = other.unwrap_or(self);
        Self { number: self.number.min(other.number), ended_at: self.ended_at.min(other.ended_at) }
    }
}

/// An ended run that retention keeps, because it is the newest of its kind. A task that can run again or has a name has four, which are
/// mostly the same:
///
/// 1. the one with the highest number, which `logs` and `wait` read;
/// 2. the one with the latest scheduled time;
/// 3. the latest that finished;
/// 4. the latest that finished and has an occurrence, which other tasks may need.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CurrentRun {
    /// Run number.
    pub number: u64,
    /// Due time.
    pub scheduled_at: Timestamp,
    /// Whether retention by age has passed it, and must come back once another run replaces it.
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
            ..Self::default()
        }
    }

    /// Returns the bounds of the kept runs with an outcome. They exist at least while such runs do.
    pub fn retention_cursor_mut(&mut self, outcome: RunOutcome) -> &mut Option<RetentionCursor> {
        &mut self.oldest[usize::from(outcome == RunOutcome::Failed)]
    }

    /// Lets a run that has just ended replace the current runs that are older.
    pub(crate) fn update_current_runs(&mut self, run: &Run, now: Timestamp) {
        // A task without a name is deleted with its only run, which needs no protection.
        let is_only = self.newest_run == 1 && self.next == NextRun::Never && self.waits_for.is_empty();
        if self.kind == ScheduleKind::OneShot && is_only && !self.is_named {
            return;
        }
        let new = CurrentRun { number: run.id.number, scheduled_at: run.scheduled_at, is_overdue: false };
        // The time of a backfill can be compared with that of other runs only if the task has a recurring schedule.
        let is_dated = run.origin.is_current() || self.kind == ScheduleKind::Periodic;
        // A run from the future is from before the clock was set back.
        let is_later = |old: CurrentRun| {
            is_dated && (new.scheduled_at, new.number) >= (old.scheduled_at, old.number) || old.scheduled_at > now
        };
        let has_finished = run.state == RunState::Finished;
        let replaces = [
            self.current[0].is_none_or(|old| new.number >= old.number),
            self.current[1].is_none_or(is_later),
            self.current[2].is_none_or(is_later) && has_finished,
            self.current[3].is_none_or(is_later) && has_finished && run.has_occurrence(),
        ];
        for (current, replaces) in self.current.iter_mut().zip(replaces) {
            if replaces && current.replace(new).is_some_and(|old| old.is_overdue) {
                self.oldest.iter_mut().flatten().for_each(|oldest| oldest.ended_at = Timestamp::MIN);
            }
        }
    }

    /// Whether the task has ended, and stays until it is dequeued. Its name would otherwise be free, and its file would run it again.
    pub fn is_kept_for_name(&self) -> bool {
        self.is_named
            && self.policy.if_exists.is_none()
            && matches!(self.state, TaskState::Finished | TaskState::Failed)
    }

    /// Whether the task is [unique](super::IfExists), and waits or runs.
    pub fn is_unfinished_unique(&self) -> bool {
        self.policy.if_exists.is_some() && (!self.state.is_ended() || self.is_busy())
    }

    /// Whether the task counts against the limit of its namespace.
    pub fn uses_task_quota(&self) -> bool {
        !self.state.is_ended() || self.is_kept_for_name()
    }

    /// Returns when the LOST runs of an ended task fail, and the task is deleted unless it is kept for its name. One that was dequeued
    /// during a run stays until the run ends.
    pub fn expires_at(&self) -> Option<Timestamp> {
        if self.is_kept_for_name() && self.lost.is_empty() {
            return None;
        }
        let ended_at = self.ended_at.filter(|_| self.state.is_ended() && !self.is_busy())?;
        Some(ended_at.plus_millis(self.policy.retention.age_ms_max(self.state != TaskState::Failed)))
    }

    /// Returns the earliest time at which retention by age may delete the task or one of its runs.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        let of_runs = self.oldest.iter().zip([true, false]).filter_map(|(oldest, finished)| {
            Some((*oldest)?.ended_at.plus_millis(self.policy.retention.age_ms_max(finished)))
        });
        of_runs.chain(self.expires_at()).min()
    }

    /// Whether the next run of a backfill or catch-up may start. If runs may overlap, it waits only for runs of that kind.
    pub fn can_start_sequential_run(&self) -> bool {
        self.turn.is_none() && (self.policy.task_overlap() == OverlapPolicy::Allow || !self.has_regular_live_run())
    }

    /// Returns those of the task's runs that do not yield.
    pub fn regular_runs<'a>(&'a self, numbers: &'a [u64]) -> impl DoubleEndedIterator<Item = u64> + 'a {
        let numbers = numbers.iter().copied();
        numbers.filter(|number| self.yielding.binary_search(number).is_err())
    }

    /// Whether a live run does not yield.
    pub fn has_regular_live_run(&self) -> bool {
        self.regular_runs(&self.live).next().is_some()
    }

    /// Returns the number of live and deferred runs that share a limit with a run of this origin.
    pub fn count_unfinished_runs(&self, origin: &RunOrigin) -> usize {
        let regular = self.regular_runs(&self.live).count() + self.regular_runs(&self.deferred).count();
        if origin.yields() { self.live.len() + self.deferred.len() - regular } else { regular }
    }

    /// Whether the occurrence `at` overlaps a run only because a backfill has delayed that run. This ends once the regular run has itself
    /// lasted a whole interval.
    pub fn is_held_up_by_backfill(&self, at: Timestamp) -> bool {
        let interval_ms = at.millis_since(self.last_scheduled.unwrap_or(at));
        let is_late = |since| !self.has_regular_live_run() || at.millis_since(since) < interval_ms;
        self.held_up_at.is_some_and(is_late)
    }

    /// Whether the outcome of a run says how the task is now. A retried or LOST run does not, once a later run has an outcome.
    pub fn shows_health(&self, run: &Run) -> bool {
        let has_had_outcome = run.tries_before.is_some() || run.state.is_lost();
        run.origin.is_current() && !(has_had_outcome && run.id.number < self.recent.health_run)
    }

    /// Returns the lease of an attempt that is assigned now, in milliseconds.
    pub fn lease_ms(&self) -> u64 {
        // Before the first occurrence the period is unknown: a daily task may be run by hand a second before it.
        let period = match (self.kind, self.last_scheduled, self.next) {
            (ScheduleKind::Periodic, Some(last), NextRun::At(next)) => u64::try_from(next.millis_since(last)).ok(),
            _ => None,
        };
        self.policy.lease_ms.unwrap_or(match self.policy.site {
            ExecutionLocation::Worker | ExecutionLocation::Remote => lease::SESSION_LEASE_MS,
            ExecutionLocation::Machine => lease::default_detached_lease_ms(period),
        })
    }

    /// Adds a run to the live runs. A backfill or catch-up run also takes the task's `turn`, if that is free.
    pub(crate) fn add_live_run(&mut self, run: &Run) {
        if let Err(at) = self.live.binary_search(&run.id.number) {
            self.live.insert(at, run.id.number);
            self.turn = self.turn.or(run.origin.is_sequential().then_some(run.id.number));
        }
    }

    /// Removes a run from the live runs, so that others need not wait for it.
    pub fn remove_live_run(&mut self, number: u64) {
        self.live.retain(|live| *live != number);
        if self.turn == Some(number) {
            self.turn = None;
        }
    }

    /// Whether the task's outcome is final for the tasks that wait for it: it was dequeued, or has ended without a LOST run. A LOST run may
    /// still turn out to have finished.
    pub fn has_final_outcome(&self) -> bool {
        self.state == TaskState::Terminated || self.state.is_ended() && self.lost.is_empty()
    }

    /// Whether a run is in progress or waiting. A LOST run does not count.
    pub fn is_busy(&self) -> bool {
        !self.deferred.is_empty() || !self.live.is_empty()
    }
}
