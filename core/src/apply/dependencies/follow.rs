//! Maintains each downstream task's backlog: the ended upstream runs for which the task still has
//! to run ([`crate::dependencies::follow`]). If a function changes `status`, the caller must store
//! the changed status.
//!
//! To *follow* an upstream run is to create a downstream run for it. The backlog is a queue of
//! [`FollowedRun`] records, whose numbers are the range `status.to_follow`. It has two uses:
//!
//! - With `after_each`, each ended upstream run adds an entry, and each firing takes the oldest.
//! - With `after`, the task runs only once. A single entry without an `origin` collects the results
//!   of all upstream tasks, which become the inputs of that run.

use crate::apply::alerts::problems::report_missed;
use crate::apply::ctx::ApplyContext;
use crate::apply::runs::{NewRun, record_skipped};
use crate::dependencies::follow::FollowedRun;
use crate::error::StorageFault;
use crate::history::ledger::{LedgerLineContent, MissedRange};
use crate::ids::TaskId;
use crate::limits;
use crate::run::reason::NoRunReason;
use crate::run::{Run, RunOrigin, RunState, add_starter};
use crate::tables::Key;
use crate::task::{NextRun, ScheduleKind, Task, TaskStatus};

/// What an ended upstream run passes on to a downstream run.
pub(crate) struct UpstreamInput {
    /// The upstream task's name, and the run's result.
    named_result: (String, Vec<u8>),
    /// Names of the callers that have started the run.
    starters: Vec<String>,
}

impl NewRun {
    /// Passes the origin, time, parameters, inputs and starters from an upstream run on to the new
    /// run.
    pub(crate) fn follow(&mut self, followed: FollowedRun) {
        let scheduled_at = followed.downstream_scheduled_at();
        if let Some(origin) = followed.origin {
            self.origin = origin;
            self.scheduled_at = scheduled_at;
        }
        self.params = followed.params;
        self.inputs = followed.inputs;
        self.other_starters = followed.starters;
    }
}

/// Returns the name of a task, or its id if it has no name.
pub(crate) fn name_or_id(ctx: &ApplyContext<'_>, id: TaskId) -> Result<String, StorageFault> {
    let task: Option<Task> = ctx.get(&Key::Task(id))?;
    Ok(task.and_then(|task| task.spec.name).unwrap_or_else(|| id.to_string()))
}

/// Returns a task's name and the result of `run`, as an input for downstream tasks. The result
/// is empty unless the run has finished, because in other states `run.result` holds data for
/// the next attempt.
pub(crate) fn input_from(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    run: Option<&Run>,
) -> Result<UpstreamInput, StorageFault> {
    let result = match run {
        Some(run) if run.state == RunState::Finished => run.result.clone(),
        _ => Vec::new(),
    };

    let mut starters = Vec::new();
    for name in run.iter().flat_map(|run| run.creator.starters()) {
        add_starter(&mut starters, name);
    }
    Ok(UpstreamInput { named_result: (name_or_id(ctx, task)?, result), starters })
}

/// Appends an ended upstream run to a downstream task's backlog, and makes the downstream task
/// due.
pub(crate) fn add_run_to_follow(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    run: &Run,
    input: &UpstreamInput,
) -> Result<(), StorageFault> {
    let followed = FollowedRun {
        origin: Some(RunOrigin::After {
            run: run.id,
            scheduled_at: run.occurrence_time(),
            is_backfill: run.origin.is_backfill(),
        }),
        ended_at: ctx.now(),
        params: run.params.clone(),
        inputs: vec![input.named_result.clone()],
        starters: input.starters.clone(),
    };

    let at = followed.downstream_scheduled_at();
    let waits_for_resume = followed.origin.as_ref().is_some_and(RunOrigin::waits_for_resume);
    let backlog_len = status.to_follow.end - status.to_follow.start;
    if status.pause.is_some() && !waits_for_resume {
        record_skipped(ctx, id, status, at, NoRunReason::Paused(String::new()))?;
    } else if backlog_len >= limits::RUNS_TO_FOLLOW_MAX {
        let reason = NoRunReason::UpstreamBacklog(run.id);
        record_not_followed(ctx, id, status, MissedRange::single(at, reason))?;
    } else {
        push_run_to_follow(ctx, id, status, &followed);
        if status.next == NextRun::Never {
            status.next = NextRun::At(followed.ended_at);
        }
    }
    Ok(())
}

/// Stores an upstream task's result as an input for the downstream task `id`, which has the
/// schedule `after`. The downstream task fails if its inputs become too large.
pub(crate) fn add_input(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    input: &UpstreamInput,
) -> Result<(), StorageFault> {
    // The inputs are collected in a single entry of the backlog, which has no origin.
    let earlier = take_run_to_follow(ctx, id, status)?;
    let (mut inputs, mut starters) =
        earlier.map(|earlier| (earlier.inputs, earlier.starters)).unwrap_or_default();
    inputs.push(input.named_result.clone());
    for name in &input.starters {
        add_starter(&mut starters, name);
    }

    let bytes: usize = inputs.iter().map(|(_, result)| result.len()).sum();
    if bytes > limits::INPUTS_BYTES_MAX {
        status.fail_reason.get_or_insert(NoRunReason::InputsTooLarge(bytes as u64));
        return Ok(());
    }

    let collected =
        FollowedRun { origin: None, ended_at: ctx.now(), params: Vec::new(), inputs, starters };
    push_run_to_follow(ctx, id, status, &collected);
    Ok(())
}

fn push_run_to_follow(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    followed: &FollowedRun,
) {
    ctx.insert_charged(&status.namespace, &Key::Followed(id, status.to_follow.end), followed);
    status.to_follow.end += 1;
}

fn oldest_run_to_follow(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &TaskStatus,
) -> Result<Option<FollowedRun>, StorageFault> {
    if status.to_follow.is_empty() {
        return Ok(None);
    }

    let Some(oldest) = ctx.get(&Key::Followed(id, status.to_follow.start))? else {
        let message = format!("a run that task {id} has to follow has no record");
        return Err(StorageFault::Inconsistent(message));
    };
    Ok(Some(oldest))
}

/// Removes and returns the oldest upstream run in a task's backlog.
pub(crate) fn take_run_to_follow(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<Option<FollowedRun>, StorageFault> {
    let oldest = oldest_run_to_follow(ctx, id, status)?;
    if oldest.is_some() {
        ctx.delete_charged(&status.namespace, &Key::Followed(id, status.to_follow.start))?;
        status.to_follow.start += 1;
    }
    Ok(oldest)
}

/// If upstream runs are waiting in the task's backlog, makes the task due. The due time is the
/// end time of the oldest of these runs.
pub(crate) fn make_due_for_run_to_follow(
    ctx: &ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    if let Some(oldest) = oldest_run_to_follow(ctx, id, status)? {
        // Cap the due time at now, because the clock may have been set back since the upstream
        // run ended.
        status.next = NextRun::At(oldest.ended_at.min(ctx.now()));
    }
    Ok(())
}

/// Discards a task's backlog of upstream runs after its schedule has changed. The backlog is
/// kept if both the old and the new schedule are `after_each`.
pub(crate) fn drop_outdated_upstream_backlog(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
) -> Result<(), StorageFault> {
    let oldest = oldest_run_to_follow(ctx, id, status)?;
    let was_chained = oldest.is_some_and(|oldest| oldest.origin.is_some());
    if was_chained && status.kind == ScheduleKind::Chained {
        return Ok(());
    }
    drop_runs_to_follow(ctx, id, status, NoRunReason::Rescheduled)
}

/// Discards a task's backlog of upstream runs, and records them as missed in a single ledger
/// line.
pub(crate) fn drop_runs_to_follow(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    reason: NoRunReason,
) -> Result<(), StorageFault> {
    let mut times = Vec::new();
    while let Some(followed) = take_run_to_follow(ctx, id, status)? {
        if followed.origin.is_some() {
            times.push(followed.downstream_scheduled_at());
        }
    }

    if let Some(first) = times.iter().min()
        && let Some(last) = times.iter().max()
    {
        let range = MissedRange {
            last: *last,
            count: times.len() as u64,
            ..MissedRange::single(*first, reason)
        };
        record_not_followed(ctx, id, status, range)?;
    }
    Ok(())
}

/// Records that a downstream task has missed runs, and opens a problem for the task.
pub(crate) fn record_not_followed(
    ctx: &mut ApplyContext<'_>,
    id: TaskId,
    status: &mut TaskStatus,
    range: MissedRange,
) -> Result<(), StorageFault> {
    status.recent.missed_at = Some(ctx.now());
    report_missed(ctx, id, status, &range)?;
    ctx.append_ledger_line(id, status, LedgerLineContent::Missed(range))?;
    Ok(())
}
