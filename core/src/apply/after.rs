//! Tasks that wait for other tasks. Each is listed under its parents, and becomes due when they have ended, or when one of them ends in the
//! wrong way. A task that runs after each run of its parents stays listed.
//!
//! Such a task is fired like any other, so that pauses, shutdown and ledger apply to it, and a chain of failures is processed in bounded
//! steps.

use super::ctx::{ApplyContext, HandlerError};
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::ledger::MissedRange;
use crate::limits;
use crate::needs::needing_tasks;
use crate::reason::NoRunReason;
use crate::run::{Run, RunState};
use crate::schedule::{RequiredOutcome, Schedule};
use crate::tables::{Key, keys};
use crate::task::{NextRun, ScheduleKind, Task, TaskSpec, TaskState, TaskStatus};

impl ApplyContext<'_> {
    /// Finds the parents of a new task. The caller writes `status`.
    pub(super) fn find_parents(
        &self,
        status: &mut TaskStatus,
        parents: &[TaskRef],
        on: RequiredOutcome,
    ) -> Result<(), HandlerError> {
        let field = match status.kind {
            ScheduleKind::Chained => "schedule.after_each",
            _ => "schedule.after",
        };
        let invalid = |problem: String| Rejection::invalid(field, problem);
        let mut has_runs_to_follow = false;
        for parent in parents {
            let found = self.resolve_task_ref(parent).and_then(|id| Ok((id, self.status(id)?)));
            let (id, parent_status) = match found {
                // Tasks of other namespaces look like tasks that do not exist.
                Ok((id, found)) if found.namespace == status.namespace => (id, found),
                Ok(_) | Err(HandlerError::Reject(_)) => {
                    let name = match parent {
                        TaskRef::Name { namespace, name } if *namespace == status.namespace => name.clone(),
                        other => other.to_string(),
                    };
                    let (field, namespace) = (field.to_owned(), status.namespace.clone());
                    return Err(Rejection::UnknownParent { field, namespace, name }.into());
                }
                Err(fault) => return Err(fault),
            };
            if parent_status.state == TaskState::Terminated {
                return Err(invalid(format!("task {parent} was dequeued, so it will never end")).into());
            }
            if status.kind == ScheduleKind::Chained && parent_status.kind == ScheduleKind::OneShot {
                let problem = format!("task {parent} runs only once; use `after` to run a task once after it");
                return Err(invalid(problem).into());
            }
            has_runs_to_follow |= !parent_status.state.is_ended();
            if let Some(problem) = parent_fail_reason(id, &parent_status, on) {
                return Err(invalid(problem.to_string()).into());
            }
            if parent_status.dependents >= limits::DEPENDENTS_MAX {
                return Err(invalid(NoRunReason::UpstreamFull(id).to_string()).into());
            }
            if !status.waits_for.contains(&id) {
                status.waits_for.push(id);
            }
        }
        if status.kind == ScheduleKind::Chained && !has_runs_to_follow {
            return Err(invalid("all these tasks have ended, so there are no runs to follow".to_owned()).into());
        }
        status.waits_on = on;
        Ok(())
    }

    /// Lists a task under its parents. The caller writes `status`.
    pub(super) fn wait_for_parents(&mut self, id: TaskId, status: &mut TaskStatus) -> Result<(), StorageFault> {
        for parent in std::mem::take(&mut status.waits_for) {
            let Some(old) = self.find_status(parent)? else {
                status.fail_reason = Some(NoRunReason::UpstreamDeleted(parent));
                continue;
            };
            if let Some(problem) = parent_fail_reason(parent, &old, status.waits_on) {
                status.fail_reason = Some(problem);
            } else if status.kind == ScheduleKind::Chained && old.kind == ScheduleKind::OneShot {
                // It was changed while this one was in the spool.
                status.fail_reason = Some(NoRunReason::UpstreamRunsOnce(parent));
            } else if old.dependents >= limits::DEPENDENTS_MAX {
                // Tasks in the spool were not counted when this one was submitted.
                status.fail_reason = Some(NoRunReason::UpstreamFull(parent));
            } else if !old.has_final_outcome() {
                status.waits_for.push(parent);
                self.put_key(&Key::Dependent(parent, id));
                let mut new = old.clone();
                new.dependents += 1;
                self.update_status(parent, &old, &new)?;
            } else if status.kind != ScheduleKind::Chained
                && let Some(input) = self.input_from_ended_task(parent, &old)?
            {
                self.add_input(id, status, &input)?;
            }
        }
        if status.kind != ScheduleKind::Chained {
            return self.make_due_if_done_waiting(id, status);
        }
        if let Some(reason) = status.fail_reason.clone() {
            status.is_orphan = true;
            self.record_not_followed(id, status, MissedRange::single(self.now(), reason))?;
        } else if status.waits_for.is_empty() {
            status.fail_reason = Some(NoRunReason::AllUpstreamEnded);
        }
        self.make_due_if_done_waiting(id, status)?;
        self.make_due_for_run_to_follow(id, status)
    }

    /// Returns the input from the last run of a task. `None` if that run was deleted or is a backfill: an empty input would pass for
    /// its result.
    fn input_from_ended_task(
        &self,
        id: TaskId,
        status: &TaskStatus,
    ) -> Result<Option<(String, Vec<u8>)>, StorageFault> {
        let newest = self.find_run(RunId::new(id, status.newest_run))?;
        let newest = newest.filter(|run| !run.origin.is_backfill());
        if newest.is_none() && status.newest_run > 0 {
            return Ok(None);
        }
        self.input_from(id, newest.as_ref()).map(Some)
    }

    /// Makes a task due if it waits for nothing more, or its wait can no longer succeed.
    fn make_due_if_done_waiting(&mut self, id: TaskId, status: &mut TaskStatus) -> Result<(), StorageFault> {
        if status.fail_reason.is_some() {
            self.stop_waiting(id, status)?;
        }
        status.next = if status.waits_for.is_empty() { NextRun::At(self.now()) } else { NextRun::Never };
        Ok(())
    }

    /// Removes a task from the lists of its parents. The caller writes `status`.
    pub(super) fn stop_waiting(&mut self, id: TaskId, status: &mut TaskStatus) -> Result<(), StorageFault> {
        for parent in std::mem::take(&mut status.waits_for) {
            self.delete(&Key::Dependent(parent, id));
            if let Some(old) = self.find_status(parent)? {
                let mut new = old.clone();
                new.dependents = new.dependents.saturating_sub(1);
                self.update_status(parent, &old, &new)?;
            }
        }
        Ok(())
    }

    /// Returns the tasks that are listed under a parent.
    fn dependents(&self, parent: TaskId) -> Result<Vec<TaskId>, StorageFault> {
        keys::Dependent::with(parent).ids(&self.staged, limits::DEPENDENTS_MAX as usize)
    }

    /// Returns the names of the tasks that depend on a task.
    pub(super) fn dependent_names(&self, parent: TaskId) -> Result<Vec<String>, HandlerError> {
        let (spec, mut ids) = (self.task(parent)?.spec, self.dependents(parent)?);
        if let Some(name) = &spec.name {
            ids.extend(needing_tasks(&self.staged, &spec.namespace, name)?);
        }
        ids.into_iter().map(|id| Ok(self.name_or_id(id)?)).collect()
    }

    /// Returns a task that follows each run of a task.
    pub(super) fn find_follower(&self, parent: TaskId) -> Result<Option<TaskId>, StorageFault> {
        for id in self.dependents(parent)? {
            if self.dependent_status(id)?.kind == ScheduleKind::Chained {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    fn dependent_status(&self, child: TaskId) -> Result<TaskStatus, StorageFault> {
        let missing = || StorageFault::Inconsistent(format!("waiting task {child} has no record"));
        self.find_status(child)?.ok_or_else(missing)
    }

    /// Updates the tasks that wait for a task that has ended. The caller sets its `dependents` to 0.
    pub(super) fn release_dependents(&mut self, parent: TaskId, ended: &TaskStatus) -> Result<(), StorageFault> {
        let input = self.input_from_ended_task(parent, ended)?;
        let is_dequeued = ended.state == TaskState::Terminated;
        let name = &self.name_or_id(parent)?;
        // A follower is meant to end with the schedule of its parent. Any other end is a surprise for its owner.
        let is_lost = is_dequeued || ended.is_orphan;
        let reason = NoRunReason::UpstreamEnded(name.clone(), ended.state);
        for child in self.dependents(parent)? {
            let old = self.dependent_status(child)?;
            let mut new = old.clone();
            if old.kind != ScheduleKind::Chained {
                self.end_wait_for_parent(child, &mut new, parent, ended.state, input.as_ref())?;
                self.update_status(child, &old, &new)?;
                continue;
            }
            self.delete(&Key::Dependent(parent, child));
            new.waits_for.retain(|id| *id != parent);
            if is_lost {
                new.is_orphan = new.waits_for.is_empty();
                self.record_not_followed(child, &mut new, MissedRange::single(self.now(), reason.clone()))?;
            }
            if new.waits_for.is_empty() {
                // Runs that it still has to follow come first; it ends after the last of them.
                new.fail_reason = Some(reason.clone());
                new.is_orphan = is_lost;
                if new.next == NextRun::Never {
                    new.next = NextRun::At(self.now());
                }
            } else if is_dequeued {
                // Its definition must not seem to name a later task with the same name.
                let references = [TaskRef::Id(parent), TaskRef::parse(name, &ended.namespace)];
                self.edit_parents(child, |parents| parents.retain(|other| !references.contains(other)))?;
                new.generation += 1;
            }
            self.update_status(child, &old, &new)?;
        }
        Ok(())
    }

    /// Removes a parent from those that a task waits for before its only run. The caller writes `status`.
    fn end_wait_for_parent(
        &mut self,
        id: TaskId,
        status: &mut TaskStatus,
        parent: TaskId,
        ended: TaskState,
        input: Option<&(String, Vec<u8>)>,
    ) -> Result<(), StorageFault> {
        self.delete(&Key::Dependent(parent, id));
        status.waits_for.retain(|other| *other != parent);
        status.fail_reason = outcome_fail_reason(parent, ended, status.waits_on);
        if let Some(input) = input {
            self.add_input(id, status, input)?;
        }
        self.make_due_if_done_waiting(id, status)
    }

    /// Updates the tasks that wait for a task of this kind, after one of its runs has ended. Returns the number of tasks that keep waiting.
    pub(super) fn update_dependents_after_run(&mut self, kind: ScheduleKind, run: &Run) -> Result<u32, StorageFault> {
        let (parent, is_success) = (run.id.task, run.state == RunState::Finished);
        let ended = if is_success { TaskState::Finished } else { TaskState::Failed };
        let input = self.input_from(parent, Some(run))?;
        // A recurring task does not end, so its next run counts. A backfill repeats an earlier one.
        let ends_wait = kind != ScheduleKind::OneShot && !run.origin.is_backfill();
        let mut left = 0;
        for child in self.dependents(parent)? {
            let old = self.dependent_status(child)?;
            let mut new = old.clone();
            match old.kind {
                ScheduleKind::Chained if old.waits_on.is_met_by(is_success) => {
                    self.add_run_to_follow(child, &mut new, run, &input)?;
                }
                ScheduleKind::Chained => {
                    let reason = NoRunReason::UpstreamRunOutcome(run.id, run.state, old.waits_on);
                    let day = run.origin.is_backfill().then(|| run.occurrence_time());
                    self.record_skipped(child, &mut new, day.unwrap_or(self.now()), reason);
                }
                _ if ends_wait => self.end_wait_for_parent(child, &mut new, parent, ended, Some(&input))?,
                _ => {}
            }
            left += u32::from(new.waits_for.contains(&parent));
            if new != old {
                self.update_status(child, &old, &new)?;
            }
        }
        Ok(left)
    }

    /// Writes the new name of a task into the definitions of the tasks that wait for it.
    pub(super) fn rename_parent(&mut self, id: TaskId, old: &TaskSpec, new: &TaskSpec) -> Result<(), StorageFault> {
        if old.name.is_none() || old.name == new.name {
            return Ok(());
        }
        let (before, after) = (reference_to(id, old), reference_to(id, new));
        for child in self.dependents(id)? {
            self.edit_parents(child, |parents| {
                let named = parents.iter_mut().filter(|parent| **parent == before);
                named.for_each(|parent| parent.clone_from(&after));
            })?;
            // An update that was derived from the old definition must not bring the old name back.
            let old = self.dependent_status(child)?;
            let mut new = old.clone();
            new.generation += 1;
            self.update_status(child, &old, &new)?;
        }
        Ok(())
    }

    /// Writes the present names of its parents into the definition of a task that leaves the spool, where no parent has listed it.
    pub(super) fn refresh_parent_names(&mut self, id: TaskId, parents: &[TaskId]) -> Result<(), StorageFault> {
        let mut present = Vec::new();
        for parent in parents {
            let task: Option<Task> = self.get(&Key::Task(*parent))?;
            present.extend(task.map(|task| reference_to(*parent, &task.spec)));
        }
        if present.is_empty() {
            return Ok(());
        }
        self.edit_parents(id, |written| {
            // Otherwise a parent is gone or named twice, and the positions differ.
            if written.len() == present.len() {
                let named = written.iter_mut().zip(present).filter(|(old, _)| matches!(old, TaskRef::Name { .. }));
                named.for_each(|(old, new)| *old = new);
            }
        })
    }

    fn edit_parents(&mut self, id: TaskId, edit: impl FnOnce(&mut Vec<TaskRef>)) -> Result<(), StorageFault> {
        if let Some(mut task) = self.get::<Task>(&Key::Task(id))?
            && let Schedule::After { parents, .. } = &mut task.spec.schedule
        {
            edit(parents);
            self.put(&Key::Task(id), &task);
        }
        Ok(())
    }
}

/// Returns how a definition names a task.
fn reference_to(id: TaskId, spec: &TaskSpec) -> TaskRef {
    let namespace = spec.namespace.clone();
    spec.name.clone().map_or(TaskRef::Id(id), |name| TaskRef::Name { namespace, name })
}

/// Returns why waiting for a task is useless, if it has ended.
fn parent_fail_reason(parent: TaskId, status: &TaskStatus, on: RequiredOutcome) -> Option<NoRunReason> {
    if status.has_final_outcome() { outcome_fail_reason(parent, status.state, on) } else { None }
}

fn outcome_fail_reason(parent: TaskId, ended: TaskState, on: RequiredOutcome) -> Option<NoRunReason> {
    let is_met = ended != TaskState::Terminated && on.is_met_by(ended == TaskState::Finished);
    (!is_met).then_some(NoRunReason::UpstreamOutcome(parent, ended, on))
}
