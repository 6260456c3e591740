//! Decides which runs of a task wait for each other, by overlap policy and origin ([`crate::run::origin`]).
//!
//! A *regular* run is one that does not yield. It waits for at most one run of a backfill: the one that has the task's turn. Runs of a
//! backfill that start at once take no turn, so nothing waits for them. All methods leave it to the caller to write `status`.

use super::InitialRunState;
use super::retry::insert_sorted;
use crate::apply::ctx::ApplyContext;
use crate::error::StorageFault;
use crate::ids::{RunId, TaskId};
use crate::run::WaitReason::{Blocked, Deferred, Delayed, Needing, Paused, Ready, Successor};
use crate::run::reason::StopReason;
use crate::run::{Run, RunOrigin, RunState};
use crate::task::{OverlapPolicy, TaskStatus};

impl ApplyContext<'_> {
    /// Decides whether a run may start now, or must wait for other runs of its task.
    pub(crate) fn place_run(
        &self,
        task: TaskId,
        status: &TaskStatus,
        origin: &RunOrigin,
    ) -> Result<InitialRunState, StorageFault> {
        let waits = if origin.yields() {
            !status.can_start_sequential_run()
        } else if status.policy.task_overlap() == OverlapPolicy::Allow {
            origin.is_sequential() && self.has_obstacle_to_catch_up(task, status)?
        } else {
            // Occurrences keep their order, also while the earlier one waits for its needs.
            origin.is_scheduled() && status.has_regular_live_run() || self.has_obstacle(task, status, None)?
        };
        Ok(if waits { InitialRunState::Deferred } else { InitialRunState::Ready })
    }

    /// Whether a live run besides `except` keeps others from starting. A run lets them pass while it waits for its needs, and a
    /// run of a backfill also while it is delayed.
    fn has_obstacle(&self, task: TaskId, status: &TaskStatus, except: Option<u64>) -> Result<bool, StorageFault> {
        let state = |number| self.listed_run(RunId::new(task, number)).map(|run| run.state);
        for number in status.regular_runs(&status.live).filter(|number| Some(*number) != except) {
            if status.policy.needs.is_empty() || !matches!(state(number)?, RunState::Pending(Needing { .. })) {
                return Ok(true);
            }
        }
        let Some(turn) = status.turn.filter(|turn| Some(*turn) != except) else {
            return Ok(false);
        };
        Ok(!matches!(state(turn)?, RunState::Pending(Delayed { .. } | Needing { .. })))
    }

    /// Whether a catch-up run must wait although runs may overlap: for another one, or for the run of a backfill that is under way.
    fn has_obstacle_to_catch_up(&self, task: TaskId, status: &TaskStatus) -> Result<bool, StorageFault> {
        for number in status.turn.into_iter().chain(status.regular_runs(&status.live)) {
            let run = self.listed_run(RunId::new(task, number))?;
            let lets_pass = matches!(run.state, RunState::Pending(Delayed { .. } | Needing { .. }));
            if run.origin.is_sequential() && !(run.origin.yields() && lets_pass) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Defers a live run that must not start beside another one, and returns whether it did. The caller writes `run`.
    pub(crate) fn defer_if_overlapping(&self, status: &mut TaskStatus, run: &mut Run) -> Result<bool, StorageFault> {
        let number = run.id.number;
        let is_exempt = run.child.is_some()
            || status.policy.task_overlap() == OverlapPolicy::Allow
            || (run.origin.yields() && status.turn != Some(number));
        if is_exempt || !self.has_obstacle(run.id.task, status, Some(number))? {
            return Ok(false);
        }
        status.remove_live_run(number);
        insert_sorted(&mut status.deferred, number);
        run.state = RunState::Pending(Deferred);
        Ok(true)
    }

    /// Ends the delay of a run.
    pub(crate) fn end_delay(&mut self, status: &mut TaskStatus, old: &Run) -> Result<(), StorageFault> {
        let mut new = old.clone();
        if std::mem::take(&mut new.has_lost_turn) && status.turn != Some(old.id.number) {
            status.remove_live_run(old.id.number);
            insert_sorted(&mut status.deferred, old.id.number);
            new.state = RunState::Pending(Deferred);
            self.update_run(old, &new)?;
            return self.release_next_deferred_run(status, old.id.task);
        }
        if !self.defer_if_overlapping(status, &mut new)? {
            new.state = self.state_for_due_run(status, old)?;
        }
        self.update_run(old, &new)
    }

    /// Releases the next deferred run if no other run is in its way: the oldest regular one, or else the oldest.
    pub(crate) fn release_next_deferred_run(
        &mut self,
        status: &mut TaskStatus,
        task: TaskId,
    ) -> Result<(), StorageFault> {
        let regular = status.regular_runs(&status.deferred).next();
        let is_free = match regular {
            Some(_) if status.policy.task_overlap() != OverlapPolicy::Allow => {
                !self.has_obstacle(task, status, None)?
            }
            Some(_) => !self.has_obstacle_to_catch_up(task, status)?,
            None => status.can_start_sequential_run(),
        };
        match regular.or(status.deferred.first().copied()) {
            Some(number) if is_free => self.release_deferred_run(status, &self.listed_run(RunId::new(task, number))?),
            _ => Ok(()),
        }
    }

    fn release_deferred_run(&mut self, status: &mut TaskStatus, old: &Run) -> Result<(), StorageFault> {
        let mut new = old.clone();
        status.deferred.retain(|number| *number != old.id.number);
        status.held_up_at = status.held_up_at.map(|_| self.now());
        self.release_run(status, &mut new)?;
        self.update_run(old, &new)
    }

    /// Applies a changed overlap policy to the runs that wait.
    pub(crate) fn apply_changed_overlap(&mut self, status: &mut TaskStatus, task: TaskId) -> Result<(), StorageFault> {
        // Defer the newest runs first, so that the oldest run stays live.
        for number in status.live.clone().into_iter().rev() {
            let old = self.listed_run(RunId::new(task, number))?;
            let mut new = old.clone();
            let is_due = matches!(old.state, RunState::Pending(Ready | Blocked | Paused | Successor));
            if is_due && self.defer_if_overlapping(status, &mut new)? {
                self.update_run(&old, &new)?;
            }
        }
        for number in status.deferred.clone() {
            let old = self.listed_run(RunId::new(task, number))?;
            if self.place_run(task, status, &old.origin)? == InitialRunState::Ready {
                self.release_deferred_run(status, &old)?;
            }
        }
        Ok(())
    }

    /// Under the policy `replace`, cancels the regular runs before a new one: deferred ones first, so that none of them starts.
    pub(crate) fn replace_runs(
        &mut self,
        status: &mut TaskStatus,
        new: RunId,
        reason: StopReason,
    ) -> Result<(), StorageFault> {
        if status.policy.task_overlap() != OverlapPolicy::Replace {
            return Ok(());
        }
        let regular = status.regular_runs(&status.deferred).chain(status.regular_runs(&status.live));
        for number in regular.filter(|number| *number != new.number).collect::<Vec<_>>() {
            let run = self.listed_run(RunId::new(new.task, number))?;
            self.stop_run(status, &run, reason)?;
        }
        Ok(())
    }
}
