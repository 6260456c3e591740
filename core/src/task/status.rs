//! A task's status: its initial value, and queries about its runs.

use super::{
    ExecutionLocation, NextRun, OverlapPolicy, Policy, RecentActivity, ScheduleKind, TaskSpec, TaskState, TaskStatus,
};
use crate::lease;
use crate::schedule::RequiredOutcome;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// A pause: the task keeps its place in the tables but is not fired, and its runs wait.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Pause {
    /// For people.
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
        Self {
            number: self.number.min(other.number),
            ended_at: self.ended_at.min(other.ended_at),
        }
    }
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
            occurrences: 0,
            waits_for: Vec::new(),
            waits_on: RequiredOutcome::default(),
            fail_reason: None,
            to_follow: 0,
            dependents: 0,
            next,
            pause: None,
            last_scheduled: None,
            runs_created: 0,
            newest_run: 0,
            live: Vec::new(),
            deferred: Vec::new(),
            lost: Vec::new(),
            finished: 0,
            failed: 0,
            recent: RecentActivity::default(),
            finished_kept: 0,
            failed_kept: 0,
            oldest: [None; 2],
            ledger_lines: 0,
            ended_at: None,
            turn: None,
            caught_up_at: None,
            queue: spec.action.queue.clone(),
        }
    }

    /// Returns the bounds of the kept runs with an outcome. They exist at least while such runs do.
    pub fn retention_cursor_mut(&mut self, outcome: RunOutcome) -> &mut Option<RetentionCursor> {
        &mut self.oldest[usize::from(outcome == RunOutcome::Failed)]
    }

    /// Returns when an ended task is deleted. One that was dequeued during a run stays until the run ends.
    pub fn expires_at(&self) -> Option<Timestamp> {
        let ended_at = self.ended_at.filter(|_| self.state.is_ended() && !self.is_busy())?;
        Some(ended_at.plus_millis(self.policy.retention.age_ms_max(self.state != TaskState::Failed)))
    }

    /// Returns the earliest time at which retention by age may delete the task or one of its runs.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        let of_runs = self.oldest.iter().zip([true, false]).filter_map(|(oldest, finished)| {
            Some(
                (*oldest)?
                    .ended_at
                    .plus_millis(self.policy.retention.age_ms_max(finished)),
            )
        });
        of_runs.chain(self.expires_at()).min()
    }

    /// Whether the next run of a backfill or catch-up may start. If runs may overlap, it waits only for runs of that kind.
    pub fn can_start_sequential_run(&self) -> bool {
        match self.policy.task_overlap() {
            OverlapPolicy::Allow => self.turn.is_none(),
            OverlapPolicy::Skip | OverlapPolicy::QueueOne | OverlapPolicy::QueueAll | OverlapPolicy::Replace => {
                self.live.is_empty()
            }
        }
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

/// The index of ended runs that a run belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum RunOutcome {
    /// Finished runs.
    Finished = 1,
    /// Failed and terminated runs.
    Failed = 2,
}
