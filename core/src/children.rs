//! Runs on each worker: a *parent* run has a *child* run for each suitable worker.
//!
//! The task knows only the parent. A child is an ordinary run that only one worker may take. The children of a parent have consecutive
//! numbers, in the order of their workers' names, and are deleted with it.

use crate::codec::Kind;
use crate::error::StorageFault;
use crate::ids::{RunId, SessionId, TaskId};
use crate::limits;
use crate::plan::WorkerRequirements;
use crate::run::{Run, RunState};
use crate::session::{AbsentWorker, DrainedWorker, Session};
use crate::tables::{Key, Table, View, decode_record, decode_session, read_record};
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

/// Maximum number of sessions, and of absent workers, to read.
const WORKERS_READ_MAX: usize = 100_000;

/// The part of a run's record that only a child has.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Child {
    /// Number of the parent.
    pub parent: u64,
    /// Name of the only worker that may take it.
    pub worker: String,
    /// Whether it was left out on purpose. It is then TERMINATED, and its parent can still finish.
    pub is_skipped: bool,
    /// Time at which it fails if it is still LOST.
    pub lost_until: Option<Timestamp>,
}

/// The children of a parent. Those that are in none of the counts wait or run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Children {
    /// Number of the first child.
    pub first: u64,
    /// All children.
    pub total: u32,
    /// Finished children.
    pub finished: u32,
    /// Failed children.
    pub failed: u32,
    /// Cancelled children.
    pub cancelled: u32,
    /// Skipped children.
    pub skipped: u32,
    /// LOST children. They have not ended.
    pub lost: u32,
    /// Whether the policy `stop_after` has cancelled the waiting children.
    pub is_stopped: bool,
}

impl Children {
    /// Returns the run numbers.
    pub fn numbers(&self) -> Range<u64> {
        self.first..self.first + u64::from(self.total)
    }

    /// Whether all have ended.
    pub fn have_ended(&self) -> bool {
        self.finished + self.failed + self.cancelled + self.skipped == self.total
    }

    /// Returns the count that includes a child.
    pub fn count_mut(&mut self, child: &Run) -> Option<&mut u32> {
        match child.state {
            RunState::Finished => Some(&mut self.finished),
            RunState::Failed => Some(&mut self.failed),
            RunState::Terminated if child.is_skipped() => Some(&mut self.skipped),
            RunState::Terminated => Some(&mut self.cancelled),
            RunState::Lost { .. } => Some(&mut self.lost),
            _ => None,
        }
    }

    /// Returns the state in which the parent ends. One whose children were all skipped has done nothing, so it has not finished.
    pub fn outcome(&self) -> RunState {
        if self.failed > 0 {
            RunState::Failed
        } else if self.cancelled > 0 || self.finished == 0 {
            RunState::Terminated
        } else {
            RunState::Finished
        }
    }

    /// Returns the counts in words: `1 of 3 workers finished, 2 failed`.
    pub fn summary(&self) -> String {
        let workers = if self.total == 1 { "worker" } else { "workers" };
        let mut text = format!("{} of {} {workers} finished", self.finished, self.total);
        let others = [
            (self.failed, "failed"),
            (self.lost, "lost"),
            (self.cancelled, "cancelled"),
            (self.skipped, "skipped"),
        ];
        for (count, word) in others.into_iter().filter(|(count, _)| *count > 0) {
            text.push_str(&format!(", {count} {word}"));
        }
        text
    }
}

impl Run {
    /// Whether children do the run's work, so that no worker gets the run itself.
    pub fn is_parent(&self) -> bool {
        self.policy.each_worker || self.children.is_some()
    }

    /// Returns the parent of a child.
    pub fn parent(&self) -> Option<RunId> {
        self.child.as_ref().map(|child| RunId::new(self.id.task, child.parent))
    }

    /// Returns the worker of a child.
    pub fn required_worker(&self) -> Option<&str> {
        self.child.as_ref().map(|child| child.worker.as_str())
    }

    /// Whether it is a child that was left out on purpose.
    pub fn is_skipped(&self) -> bool {
        self.child.as_ref().is_some_and(|child| child.is_skipped)
    }
}

/// Returns the name of the group that limits a task's children under the policy `parallel`.
pub fn parallel_group_name(task: TaskId) -> String {
    format!("task-{task}/parallel")
}

/// Why the worker of a child cannot take it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WorkerAbsence {
    /// Explanation for operators.
    pub reason: String,
    /// Whether the child is skipped. Otherwise it waits for the worker, and then fails.
    pub skips_child: bool,
}

/// Returns why the worker of a child cannot take it. Returns `None` if it can, or if the run is no child.
///
/// # Errors
/// When the tables cannot be read.
pub fn find_worker_absence(view: &impl View, run: &Run) -> Result<Option<WorkerAbsence>, StorageFault> {
    let Some(worker) = run.required_worker() else {
        return Ok(None);
    };
    let absence = |what: &str, is_intended: bool| {
        Ok(Some(WorkerAbsence {
            reason: format!("worker {worker} {what}"),
            // A skip must not hide a failed or lost attempt.
            skips_child: is_intended && run.tries + run.losses == run.tries_before.unwrap_or(0),
        }))
    };
    let absent_since = |since: Timestamp| absence(&format!("has not been connected since {since}"), false);
    if read_record::<DrainedWorker>(view, &Key::Drained(worker), Kind::Drained)?.is_some() {
        return absence("is drained", true);
    }
    let session: Option<Session> = match read_record(view, &Key::Worker(worker), Kind::WorkerEntry)? {
        Some(id) => read_record(view, &Key::Session(id), Kind::Session)?,
        None => None,
    };
    let Some(session) = session else {
        return match read_record::<AbsentWorker>(view, &Key::Absent(worker), Kind::Absent)? {
            Some(absent) => absent_since(absent.since),
            None => absence("has left the cluster", true),
        };
    };
    match session.silence {
        Some(silence) => absent_since(silence.since),
        None if session.closing => absence("has stopped", false),
        None if WorkerRequirements::from_run(run).allows_session(&session) => Ok(None),
        None => absence("no longer matches the task", false),
    }
}

/// Returns the workers that the cluster remembers although they have no session, by name.
///
/// # Errors
/// When the tables cannot be read.
pub fn absent_workers(view: &impl View) -> Result<Vec<AbsentWorker>, StorageFault> {
    let (from, to) = Key::absent_workers_range();
    let pairs = view.scan(Table::Sessions, &from, &to, WORKERS_READ_MAX)?;
    let decode = |(key, value): &(Vec<u8>, Vec<u8>)| decode_record(Table::Sessions, key, Kind::Absent, value);
    pairs.iter().map(decode).collect()
}

/// Returns the names of the workers that get a child of a parent. Of too many, it returns one more than the limit, so that the run fails.
///
/// # Errors
/// When the tables cannot be read.
pub fn select_workers(view: &impl View, parent: &Run) -> Result<BTreeSet<String>, StorageFault> {
    let mut known: Vec<Session> = absent_workers(view)?.into_iter().map(|absent| absent.session).collect();
    let (from, to) = Key::sessions_range();
    for (key, value) in view.scan(Table::Sessions, &from, &to, WORKERS_READ_MAX)? {
        let session: Session = decode_record(Table::Sessions, &key, Kind::Session, &value)?;
        let newest: Option<SessionId> = read_record(view, &Key::Worker(&session.worker), Kind::WorkerEntry)?;
        if newest == decode_session(&key) && (!session.closing || session.is_remembered()) {
            known.push(session);
        }
    }
    let demands = WorkerRequirements::from_run(parent);
    let suitable = known.into_iter().filter(|session| demands.allows_session(session));
    Ok(suitable
        .map(|session| session.worker)
        .take(limits::CHILDREN_MAX + 1)
        .collect())
}
