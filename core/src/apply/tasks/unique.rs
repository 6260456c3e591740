//! Unique tasks are tasks with the policy [`IfExists`], which deduplicates submissions by name.
//!
//! At most two unfinished tasks share a name: a task that has started, and its *successor*, which waits for the started task to end. A
//! further submission is merged into the task that has not started. Looking up the shared name returns the newest task. If an operator
//! retries an ended task, these ordering rules do not apply to that task.
//!
//! A unique task never takes over the name of a non-unique task. Without this rule, reapplying a task file could repeat a one-time task,
//! such as a migration.

use super::move_task::reschedule;
use super::submit::task_reply;
use super::update::update;
use crate::apply::ctx::{ApplyContext, HandlerError, wrong_task_state};
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::run::WaitReason::{Delayed, Successor};
use crate::run::queue::NODE_QUEUE;
use crate::run::{Run, RunState};
use crate::tables::Key;
use crate::task::{IfExists, NextRun, Policy, Task, TaskSpec, TaskState, TaskStatus, with_param_defaults};

fn unique_tasks_key(spec: &TaskSpec) -> Key<'_> {
    Key::UniqueTasks(&spec.namespace, spec.name.as_deref().unwrap_or_default())
}

impl ApplyContext<'_> {
    /// Registers the name of a new task. If a waiting task has the same name and the submission is merged into that task, returns the reply
    /// for the waiting task instead.
    pub(crate) fn claim_name(
        &mut self,
        id: TaskId,
        spec: &TaskSpec,
        policy: &Policy,
        first: NextRun,
    ) -> Result<Option<Reply>, HandlerError> {
        let Some(name) = &spec.name else { return Ok(None) };
        let (key, taken) = (Key::Name(&spec.namespace, name), |by| Rejection::NameTaken { name: name.clone(), by });
        if let Some(by) = self.get(&key)? {
            let holder = self.status(by)?;
            if holder.policy.if_exists.is_none() || policy.if_exists.is_none() && holder.is_unfinished_unique() {
                return Err(taken(by).into());
            }
        }
        if let Some(rule) = policy.if_exists {
            let mut tasks = self.unique_tasks(spec)?;
            if let Some(&last) = tasks.last() {
                let status = self.status(last)?;
                if status.state != TaskState::Terminated && !self.live_runs(last, &status)?.iter().any(Run::has_started)
                {
                    if status.spooled_dequeue.is_some_and(|seq| seq >= self.meta.spool_head) {
                        let advice =
                            "its dequeue is in the spool, and would end this call too; start the scheduler first";
                        return Err(wrong_task_state(last, &status, advice).into());
                    }
                    let has_expired = status.bounds.expires.is_some_and(|at| at < self.now());
                    return match rule {
                        IfExists::Keep if !has_expired => Ok(Some(task_reply(last, spec.name.clone(), &status))),
                        // Do not replace a task in the nodes' internal queue, because only admins may change such tasks.
                        _ if status.queue.as_deref() == Some(NODE_QUEUE) => Err(taken(last).into()),
                        _ => self.replace_waiting_task(last, spec, policy, first).map(Some),
                    };
                }
            }
            tasks.push(id);
            self.put(&unique_tasks_key(spec), &tasks);
        }
        self.put(&key, &id);
        Ok(None)
    }

    /// Frees the name of a task, unless a later task has taken it.
    pub(crate) fn free_name(&mut self, id: TaskId, spec: &TaskSpec) -> Result<(), StorageFault> {
        if let Some(key) = spec.name.as_ref().map(|name| Key::Name(&spec.namespace, name))
            && self.get(&key)? == Some(id)
        {
            self.delete(&key);
        }
        Ok(())
    }

    /// Replaces a waiting task's definition and start time. The task and its run keep their ids, because earlier submitters may be waiting
    /// on these ids.
    fn replace_waiting_task(
        &mut self,
        id: TaskId,
        spec: &TaskSpec,
        policy: &Policy,
        first: NextRun,
    ) -> Result<Reply, HandlerError> {
        update(self, &TaskRef::Id(id), self.status(id)?.generation, spec, policy, None, None)?;
        let old = self.status(id)?;
        let mut status = old.clone();
        if old.next != NextRun::Never || !old.is_busy() {
            reschedule(self, id, &mut status, &spec.schedule, Default::default(), first)?;
        } else {
            let until = spec.schedule.instant().filter(|at| *at > self.now());
            for number in &old.live {
                let run = self.listed_run(RunId::new(id, *number))?;
                let mut new = run.clone();
                new.params =
                    with_param_defaults(&spec.params, if run.origin.is_scheduled() { &[] } else { &run.params });
                (new.scheduled_at, new.state) = match (until, run.state) {
                    (Some(until), _) => (until, RunState::Pending(Delayed { until })),
                    (None, RunState::Pending(Delayed { .. })) => (self.now(), self.state_for_due_run(&status, &run)?),
                    // The run keeps its place in the queue, so that frequent resubmissions of the task cannot postpone the run forever.
                    (None, state) => (run.scheduled_at, state),
                };
                self.update_run(&run, &new)?;
            }
        }
        self.update_status(id, &old, &status)?;
        Ok(task_reply(id, spec.name.clone(), &status))
    }

    /// Whether the task is unique (has the policy `if_exists`) and another task has since taken over its name.
    pub(crate) fn is_superseded(&self, id: TaskId, status: &TaskStatus) -> Result<bool, StorageFault> {
        if status.policy.if_exists.is_none() {
            return Ok(false);
        }
        let spec = self.unique_spec(id)?;
        let holder: Option<TaskId> = self.get(&Key::Name(&spec.namespace, spec.name.as_deref().unwrap_or_default()))?;
        Ok(holder != Some(id))
    }

    /// Whether a unique task must wait for an earlier task with the same name.
    pub(crate) fn has_predecessor(&self, id: TaskId, status: &TaskStatus) -> Result<bool, StorageFault> {
        Ok(status.policy.if_exists.is_some() && self.unique_tasks(&self.unique_spec(id)?)?.get(1) == Some(&id))
    }

    /// Removes an ended unique task from the list of tasks that share its name. If a successor with the same name was waiting for the ended
    /// task, the successor may now run.
    pub(crate) fn leave_unique_tasks(&mut self, id: TaskId) -> Result<(), StorageFault> {
        let spec = self.unique_spec(id)?;
        let other = match self.unique_tasks(&spec)?[..] {
            [own, other] | [other, own] if own == id => other,
            [own] if own == id => {
                self.delete(&unique_tasks_key(&spec));
                return Ok(());
            }
            _ => return Ok(()),
        };
        self.put(&unique_tasks_key(&spec), &vec![other]);
        let Some(status) = self.find_status(other)? else {
            return Ok(());
        };
        if let Some(name) = spec.name.as_ref().filter(|_| status.state != TaskState::Terminated) {
            self.put(&Key::Name(&spec.namespace, name), &other);
        }
        for run in self.live_runs(other, &status)? {
            if run.state == RunState::Pending(Successor) {
                self.advance_due_run(&status, &run)?;
            }
        }
        Ok(())
    }

    fn unique_tasks(&self, spec: &TaskSpec) -> Result<Vec<TaskId>, StorageFault> {
        Ok(self.get(&unique_tasks_key(spec))?.unwrap_or_default())
    }

    fn unique_spec(&self, id: TaskId) -> Result<TaskSpec, StorageFault> {
        let spec = self.get(&Key::Task(id))?.map(|task: Task| task.spec);
        spec.ok_or_else(|| StorageFault::Inconsistent(format!("task {id} has no definition")))
    }

    fn live_runs(&self, id: TaskId, status: &TaskStatus) -> Result<Vec<Run>, StorageFault> {
        let run = |number: &u64| self.listed_run(RunId::new(id, *number));
        status.live.iter().map(run).collect()
    }
}
