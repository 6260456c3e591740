//! Occurrences that must or may run.

use super::accepted_id_and_time;
use super::history::{Answer, History, Plan, SubmittedTask};
use super::timeline::{Deadline, Timeline};

/// An occurrence of a task.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Target {
    /// Due time, as passed to its runs.
    pub(super) due_ms: i64,
    /// Earliest start.
    pub(super) release_ms: i64,
    /// Latest start. Optional targets have no deadline, so that they take no start from required
    /// ones.
    pub(super) deadline: Deadline,
    /// Whether a missing run is a violation.
    pub(super) must: bool,
    /// Whether it was triggered.
    pub(super) manual: bool,
}

const NO_DEADLINE: Deadline = Deadline { at_ms: i64::MAX, healed_at_ms: None };

/// Maximum number of occurrences per task. More are a mistake in the plan and would fill the
/// memory.
const OCCURRENCES_PER_TASK_MAX: usize = 1_000_000;

/// Returns the targets of a task, in no particular order.
pub(super) fn task_targets(
    task: &SubmittedTask,
    history: &History,
    timeline: &Timeline,
    ledger: &[(i64, i64)],
) -> Vec<Target> {
    if matches!(task.answer, Answer::Refused { .. }) {
        return Vec::new();
    }
    let mut targets: Vec<Target> = due_times(&task.plan, history.ended_at_ms)
        .into_iter()
        .filter_map(|due| scheduled_target(task, due, history, timeline, ledger))
        .collect();
    targets.extend(task.triggers.iter().filter_map(|trigger| {
        let (deadline, must) = match trigger.answer {
            Answer::Refused { .. } => return None,
            Answer::Unknown => (NO_DEADLINE, false),
            Answer::Accepted { at_ms, .. } => {
                let deadline = timeline.deadline(at_ms);
                if is_required(task, deadline, history) {
                    (deadline, true)
                } else {
                    (NO_DEADLINE, false)
                }
            }
        };
        Some(Target {
            due_ms: trigger.at_ms,
            release_ms: trigger.at_ms,
            deadline,
            must,
            manual: true,
        })
    }));
    targets
}

fn due_times(plan: &Plan, ended: i64) -> Vec<i64> {
    match plan {
        Plan::Times(times) => times.iter().copied().filter(|at| *at <= ended).collect(),
        Plan::Manual => Vec::new(),
        Plan::Every { first_ms, every_ms, last_ms } => {
            let last = last_ms.unwrap_or(ended).min(ended);
            let mut times = Vec::new();
            let mut at = *first_ms;
            while at <= last && times.len() < OCCURRENCES_PER_TASK_MAX {
                times.push(at);
                at = at.saturating_add((*every_ms).max(1));
            }
            times
        }
    }
}

fn scheduled_target(
    task: &SubmittedTask,
    due: i64,
    history: &History,
    timeline: &Timeline,
    ledger: &[(i64, i64)],
) -> Option<Target> {
    let release_ms = due.max(task.asked_at_ms);
    let (deadline, must) = match accepted_id_and_time(&task.answer) {
        None => (NO_DEADLINE, false),
        Some((_, at)) => {
            let deadline = timeline.deadline(due.max(at));
            (deadline, is_required(task, deadline, history))
        }
    };
    // Occurrences after an acknowledged dequeue must not run.
    let gone = task.dequeued.as_ref().and_then(|asked| accepted_id_and_time(&asked.answer));
    if gone.is_some_and(|(_, at)| due > at.saturating_add(history.bounds.early_ms_max)) {
        return None;
    }
    // If the task was due when submitted, the leader set its due time, between submission and
    // answer.
    let latest = accepted_id_and_time(&task.answer)
        .map_or(due, |(_, at)| due.max(if due <= task.asked_at_ms { at } else { due }));
    if task.may_skip && ledger.iter().any(|(first, last)| *first <= latest && *last >= due) {
        return None;
    }
    Some(Target {
        due_ms: due,
        release_ms,
        deadline: if must { deadline } else { NO_DEADLINE },
        must,
        manual: false,
    })
}

/// Returns whether the occurrence must have started: its deadline is within the history and before
/// any attempt to dequeue the task.
fn is_required(task: &SubmittedTask, deadline: Deadline, history: &History) -> bool {
    let dequeued = task.dequeued.as_ref().is_some_and(|asked| {
        !matches!(asked.answer, Answer::Refused { .. }) && asked.at_ms <= deadline.at_ms
    });
    deadline.at_ms <= history.ended_at_ms && !dequeued
}
