//! Group capacity: a run becomes ready only if its group has capacity, and is blocked in the group's own order otherwise.
//!
//! A run uses capacity from when it becomes ready, not from its assignment, so that every run in the ready list may start.

use super::ctx::ApplyContext;
use crate::codec::Kind;
use crate::error::StorageFault;
use crate::limits;
use crate::run::{Run, RunState};
use crate::tables::{GroupCapacity, Key, Table, View, decode_run};
use crate::task::TaskStatus;

impl<V: View> ApplyContext<'_, V> {
    /// Returns the new state of a run that is due and that no other run of its task holds up.
    pub(super) fn state_for_due_run(&self, status: &TaskStatus, run: &Run) -> Result<RunState, StorageFault> {
        if status.pause.is_some() {
            return Ok(RunState::Paused);
        }
        if let Some(until) = self.end_of_wait_for_worker(status, run)? {
            return Ok(RunState::Absent { until });
        }
        let Some(group) = &run.policy.group else {
            return Ok(RunState::Ready);
        };
        let capacity = self.group_capacity(&run.namespace, &group.name)?;
        // Blocked runs come first.
        if capacity.blocked > 0 || capacity.taken >= u64::from(group.limit) {
            return Ok(RunState::Blocked);
        }
        Ok(RunState::Ready)
    }

    fn group_capacity(&self, namespace: &str, group: &str) -> Result<GroupCapacity, StorageFault> {
        Ok(self
            .get(&Key::Group(namespace, group), Kind::GroupCapacity)?
            .unwrap_or_default())
    }

    /// Updates the group's counters after a change of a run, and gives freed capacity to blocked runs.
    pub(super) fn update_group(&mut self, old: Option<&Run>, new: Option<&Run>) -> Result<(), StorageFault> {
        // A retried child gets the task's present policy `parallel`, so it can enter or leave a group.
        if let (Some(old), Some(new)) = (old, new)
            && old.policy.group != new.policy.group
        {
            self.update_group(Some(old), None)?;
            return self.update_group(None, Some(new));
        }
        let Some((run, group)) = old.or(new).and_then(|run| Some((run, run.policy.group.as_ref()?))) else {
            return Ok(());
        };
        let takes = |run: Option<&Run>| u64::from(run.is_some_and(|run| run.state.uses_capacity()));
        let waits = |run: Option<&Run>| u64::from(run.is_some_and(|run| run.state == RunState::Blocked));
        let after = (takes(new), waits(new));
        let previous = (takes(old), waits(old));
        if after == previous {
            return Ok(());
        }
        let before = self.group_capacity(&run.namespace, &group.name)?;
        let capacity = GroupCapacity {
            taken: before.taken + after.0 - previous.0,
            blocked: before.blocked + after.1 - previous.1,
        };
        let key = Key::Group(&run.namespace, &group.name);
        if capacity == GroupCapacity::default() {
            self.delete(&key);
        } else {
            self.put(&key, Kind::GroupCapacity, &capacity);
        }
        // A blocked run that leaves may have held up one with a higher limit.
        if capacity.taken + capacity.blocked < before.taken + before.blocked || capacity.taken < before.taken {
            self.unblock_runs(&run.namespace, &group.name)?;
        }
        Ok(())
    }

    /// Makes blocked runs ready, in order, while the group has capacity.
    fn unblock_runs(&mut self, namespace: &str, group: &str) -> Result<(), StorageFault> {
        let (from, to) = Key::blocked_runs_range(namespace, group);
        for _ in 0..limits::UNBLOCKED_RUNS_MAX {
            let Some((key, _)) = self.staged.scan(Table::Groups, &from, &to, 1)?.pop() else {
                break;
            };
            let id =
                decode_run(&key).ok_or_else(|| StorageFault::Inconsistent("invalid key of a blocked run".into()))?;
            let Some(old) = self.find_run(id)? else {
                return Err(StorageFault::Inconsistent(format!("blocked run {id} has no record")));
            };
            let limit = old.policy.group.as_ref().map_or(0, |group| u64::from(group.limit));
            if self.group_capacity(namespace, group)?.taken >= limit {
                break;
            }
            let mut new = old.clone();
            new.state = RunState::Ready;
            self.set_run(id, Some(&old), Some(&new))?;
        }
        Ok(())
    }
}
