//! Tasks that wait for other tasks. Each is listed under its parents, and becomes due when they have ended, or when one of them ends in the
//! wrong way. A task that runs after each run of its parents stays listed.
//!
//! Such a task is fired like any other, so that pauses, shutdown and ledger apply to it, and a chain of failures is processed in bounded
//! steps.

use super::ctx::{ApplyContext, HandlerError};
use crate::error::{Rejection, StorageFault};
use crate::ids::{TaskId, TaskRef};
use crate::limits;
use crate::schedule::RequiredOutcome;
use crate::tables::{Key, Table, View, decode_trailing_task_id};
use crate::task::{NextRun, ScheduleKind, TaskState, TaskStatus};

impl<V: View> ApplyContext<'_, V> {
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
                return Err(invalid(problem).into());
            }
            if parent_status.dependents >= limits::DEPENDENTS_MAX {
                return Err(invalid(too_many_dependents_message(parent)).into());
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
                status.fail_reason = Some(format!("task {parent} no longer exists"));
                continue;
            };
            if let Some(problem) = parent_fail_reason(parent, &old, status.waits_on) {
                status.fail_reason = Some(problem);
            } else if old.dependents >= limits::DEPENDENTS_MAX {
                // Tasks in the spool were not counted when this one was submitted.
                status.fail_reason = Some(too_many_dependents_message(parent));
            } else if !old.has_final_outcome() {
                status.waits_for.push(parent);
                self.put_key(&Key::Dependent(parent, id));
                let mut new = old.clone();
                new.dependents += 1;
                self.set_status(parent, Some(&old), Some(&new))?;
            }
        }
        if status.kind == ScheduleKind::Chained && status.waits_for.is_empty() && status.fail_reason.is_none() {
            status.fail_reason = Some("all tasks that it follows have ended".to_owned());
        }
        self.make_due_if_done_waiting(id, status)
    }

    /// Makes a task due if it waits for nothing more, or its wait can no longer succeed.
    fn make_due_if_done_waiting(&mut self, id: TaskId, status: &mut TaskStatus) -> Result<(), StorageFault> {
        if status.fail_reason.is_some() {
            self.stop_waiting(id, status)?;
        }
        status.next = if status.waits_for.is_empty() {
            NextRun::At(self.now())
        } else {
            NextRun::Never
        };
        Ok(())
    }

    /// Removes a task from the lists of its parents. The caller writes `status`.
    pub(super) fn stop_waiting(&mut self, id: TaskId, status: &mut TaskStatus) -> Result<(), StorageFault> {
        for parent in std::mem::take(&mut status.waits_for) {
            self.delete(&Key::Dependent(parent, id));
            if let Some(old) = self.find_status(parent)? {
                let mut new = old.clone();
                new.dependents = new.dependents.saturating_sub(1);
                self.set_status(parent, Some(&old), Some(&new))?;
            }
        }
        Ok(())
    }

    /// Returns the waiting task that a key in its parent's list names.
    fn read_dependent(&self, key: &[u8]) -> Result<(TaskId, TaskStatus), StorageFault> {
        let child = decode_trailing_task_id(key)
            .ok_or_else(|| StorageFault::Inconsistent("invalid key of a waiting task".into()))?;
        let missing = || StorageFault::Inconsistent(format!("waiting task {child} has no record"));
        Ok((child, self.find_status(child)?.ok_or_else(missing)?))
    }

    /// Updates the tasks that wait for a task that has ended. The caller sets its `dependents` to 0.
    pub(super) fn release_dependents(&mut self, parent: TaskId, ended: TaskState) -> Result<(), StorageFault> {
        let (from, to) = Key::dependents_range(parent);
        let most = usize::try_from(limits::DEPENDENTS_MAX).unwrap_or(usize::MAX);
        for (key, _) in self.staged.scan(Table::Groups, &from, &to, most)? {
            let (child, old) = self.read_dependent(&key)?;
            self.delete(&Key::Dependent(parent, child));
            let mut new = old.clone();
            new.waits_for.retain(|id| *id != parent);
            if old.kind != ScheduleKind::Chained {
                new.fail_reason = outcome_fail_reason(parent, ended, old.waits_on);
                self.make_due_if_done_waiting(child, &mut new)?;
            } else if new.waits_for.is_empty() && new.next == NextRun::Never {
                // Runs that it still has to follow come first; it ends after the last of them.
                new.fail_reason = Some(format!("task {parent}, which it follows, is {}", ended.as_str()));
                new.next = NextRun::At(self.now());
            }
            self.set_status(child, Some(&old), Some(&new))?;
        }
        Ok(())
    }

    /// Updates the tasks that wait for a recurring task, after one of its runs has ended. That run is all they wait for, or one of the runs
    /// they follow. Returns the number of tasks that keep waiting.
    pub(super) fn update_dependents_after_run(
        &mut self,
        parent: TaskId,
        ended: TaskState,
        is_current: bool,
    ) -> Result<u32, StorageFault> {
        let (from, to) = Key::dependents_range(parent);
        let most = usize::try_from(limits::DEPENDENTS_MAX).unwrap_or(usize::MAX);
        let mut left = 0;
        for (key, _) in self.staged.scan(Table::Groups, &from, &to, most)? {
            let (child, old) = self.read_dependent(&key)?;
            let mut new = old.clone();
            if old.kind == ScheduleKind::Chained {
                left += 1;
                self.make_due_after_parent_run(child, &mut new, parent, ended);
            } else if !is_current {
                // It waits for the next run, not for a past one.
                left += 1;
            } else {
                self.delete(&Key::Dependent(parent, child));
                new.waits_for.retain(|id| *id != parent);
                new.fail_reason = outcome_fail_reason(parent, ended, old.waits_on);
                self.make_due_if_done_waiting(child, &mut new)?;
            }
            self.set_status(child, Some(&old), Some(&new))?;
        }
        Ok(left)
    }

    /// Makes a task due after a run of a parent, unless the run ended in the wrong way or the task is paused. The caller writes `status`.
    fn make_due_after_parent_run(&mut self, id: TaskId, status: &mut TaskStatus, parent: TaskId, ended: TaskState) {
        let now = self.now();
        let success = ended == TaskState::Finished;
        if !status.waits_on.is_met_by(success) {
            let (ended_as, wanted) = (ended.as_str(), status.waits_on.as_str());
            let reason = format!("the run of task {parent} ended {ended_as}, expected {wanted}");
            self.record_skipped(id, status, now, reason);
        } else if status.pause.is_some() {
            self.record_skipped(id, status, now, "paused".to_owned());
        } else if status.next == NextRun::Never {
            status.next = NextRun::At(now);
        } else {
            status.to_follow = status.to_follow.saturating_add(1);
        }
    }
}

fn too_many_dependents_message(parent: impl std::fmt::Display) -> String {
    let most = limits::DEPENDENTS_MAX;
    format!("task {parent} already has {most} waiting tasks, which is the maximum")
}

/// Returns why waiting for a task is useless, if it has ended.
fn parent_fail_reason(parent: TaskId, status: &TaskStatus, on: RequiredOutcome) -> Option<String> {
    if status.has_final_outcome() {
        outcome_fail_reason(parent, status.state, on)
    } else {
        None
    }
}

fn outcome_fail_reason(parent: TaskId, ended: TaskState, on: RequiredOutcome) -> Option<String> {
    let (wanted, ended_as) = (on.as_str(), ended.as_str());
    match ended {
        TaskState::Terminated => Some(format!("task {parent} was dequeued")),
        _ if on.is_met_by(ended == TaskState::Finished) => None,
        _ => Some(format!("task {parent} ended {ended_as}, expected {wanted}")),
    }
}
