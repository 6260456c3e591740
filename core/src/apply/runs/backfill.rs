//! Handles `Backfill`, which creates runs for past occurrences.
//!
//! The leader computes the times of the occurrences from the task's schedule. The command carries
//! the task's *generation* (its version number) at that moment, and is rejected if the task has
//! changed since.
//!
//! By default the runs start one after the other. The run that may execute holds the task's *turn*
//! (`TaskStatus::turn`), and the others are *deferred*: they wait in the task's status until it is
//! their turn.

use std::collections::BTreeSet;

use super::{InitialRunState, NewRun, TOO_MANY_RUNS_RETRY_AFTER_MS};
use crate::apply::ctx::{ApplyContext, HandlerError, require_generation, wrong_task_state};
use crate::apply::history::lineage::reject_backfill_of_loss;
use crate::apply::runs::{create_run, update_task_state};
use crate::apply::tasks::spool::reject_if_shut_down;
use crate::command::{CommandWithOrigin, Reply};
use crate::error::Rejection;
use crate::history::outcomes::outcome_at;
use crate::ids::{RunId, TaskId, TaskRef};
use crate::limits;
use crate::run::RunOrigin;
use crate::task::{OccurrenceOutcome, ScheduleKind, TaskState, TaskStatus};
use crate::time::Timestamp;

/// Creates a run for each occurrence in `times`. The runs start one after the other unless
/// `at_once` is set. Occurrences that need no run are left out unless `repeat` is set.
pub(crate) fn backfill(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
    task: &TaskRef,
    generation: u64,
    times: &[Timestamp],
    at_once: bool,
    repeat: bool,
) -> Result<Reply, HandlerError> {
    reject_if_shut_down(ctx)?;
    let (id, old) = ctx.find_task(task)?;
    if matches!(old.state, TaskState::Terminated | TaskState::Spooled)
        || old.kind != ScheduleKind::Periodic
    {
        let expected = "only a recurring task that was not dequeued can be backfilled";
        return Err(wrong_task_state(id, &old, expected).into());
    }
    require_generation(id, &old, generation)?;

    let requested_count = times.len();
    let times =
        if repeat { times.to_vec() } else { occurrences_needing_run(ctx, id, &old, times)? };
    if !repeat {
        reject_backfill_of_loss(ctx, &old, &times)?;
    }

    let unfinished_runs = old.live.len() + old.deferred.len() + times.len();
    if unfinished_runs > limits::LIVE_RUNS_MAX {
        let message = format!(
            "task {id} would have {unfinished_runs} unfinished runs, more than {}; backfill a \
             shorter range",
            limits::LIVE_RUNS_MAX
        );
        return Err(Rejection::overloaded(message, TOO_MANY_RUNS_RETRY_AFTER_MS).into());
    }

    let mut status = old.clone();
    let mut runs = Vec::with_capacity(times.len());
    for at in &times {
        let initial_state = if at_once || status.can_start_sequential_run() {
            InitialRunState::Ready
        } else {
            InitialRunState::Deferred
        };
        let new = NewRun {
            origin: RunOrigin::Backfill(item.request.clone()),
            scheduled_at: *at,
            ..NewRun::default()
        };
        let run = create_run(ctx, id, &mut status, new, initial_state)?;
        runs.push((run, *at));
    }

    // Creating the first run has given it the task's turn, if that was free. Undo this if all runs
    // start at once, because none of them waits for another.
    if at_once {
        status.turn = old.turn;
    }
    update_task_state(ctx, &mut status, None);
    ctx.update_status(id, &old, &status)?;

    let left_out = (requested_count - times.len()) as u64;
    Ok(Reply::Backfilled { runs, left_out })
}

/// Returns the occurrences in `times` that still need a run. An occurrence is left out if it has
/// succeeded or has an unfinished run. A LOST run counts as unfinished, because it may still be
/// running.
fn occurrences_needing_run(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
    times: &[Timestamp],
) -> Result<Vec<Timestamp>, HandlerError> {
    let mut open: BTreeSet<Timestamp> = times.iter().copied().collect();

    for number in status.live.iter().chain(&status.deferred).chain(&status.lost) {
        let run = ctx.run(RunId::new(id, *number))?;
        if run.has_occurrence() {
            open.remove(&run.scheduled_at);
        }
    }

    for at in times {
        if outcome_at(&ctx.staged, id, *at)? == Some(OccurrenceOutcome::Finished) {
            open.remove(at);
        }
    }
    Ok(open.into_iter().collect())
}
