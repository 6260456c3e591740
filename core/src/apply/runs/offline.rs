//! Adopts the attempts that a worker has started without the cluster (see
//! [`TaskStatus::is_local`]).
//!
//! The worker reports such an attempt with `Grant` while it runs, and with `Complete` when it has
//! ended. Both carry an [offline token](crate::AttemptToken::is_offline) and a [provisional run
//! id](RunId::provisional). The attempt becomes the current attempt of the run that its occurrence
//! already has, or else of a new run. From then on, it is treated like every other attempt.

use super::complete::{self, AttemptReport, restore_lost_run};
use super::{InitialRunState, NewRun, begin_attempt};
use crate::apply::ctx::{ApplyContext, HandlerError, wrong_run_state, wrong_task_state};
use crate::apply::runs::children::{create_only_child, unfinished_children_of_task};
use crate::apply::runs::{create_run, update_task_state};
use crate::apply::workers::worker::update_reporting_session;
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::{LedgerLine, LedgerLineContent};
use crate::ids::{RunId, TaskId};
use crate::plan::WorkerRequirements;
use crate::run::reason::RunReason;
use crate::run::{AttemptEnd, Run, RunOrigin, RunResult, RunState};
use crate::tables::{Key, keys};
use crate::task::{NextRun, TaskState, TaskStatus};
use crate::time::Timestamp;
use crate::workers::session::Session;
use crate::{hash, limits};

/// Records an offline attempt, and its result if it has ended. A repeated report changes nothing.
///
/// [`Rejection::WrongState`] means that the report is too early, and that the worker must repeat
/// it.
pub(crate) fn adopt(
    ctx: &mut ApplyContext<'_>,
    report: &AttemptReport,
    result: Option<&RunResult>,
) -> Result<Reply, HandlerError> {
    ctx.require_entry_capacity()?;
    let task = report.run.task;
    let at = report.run.provisional_time();
    let token = report.token;
    let session = update_reporting_session(ctx, report.session, report.position)?;
    if session.closing {
        return Err(Rejection::NoSession { session: report.session }.into());
    }
    let old = ctx.status(task)?;
    let found = find_run(ctx, task, &old, at, &session)?;
    let is_adopted = |run: &Run| {
        run.attempts.iter().any(|known| (known.token, known.journal) == (token, session.journal))
    };
    let run = match found {
        Some(run) if is_adopted(&run) => run.id,
        None if old.reported_offline.get(&session.journal) >= Some(&at) => return Ok(Reply::Done),
        found => {
            check_report(ctx, &old, report, &session)?;
            let mut status = old.clone();
            let run =
                found.map_or_else(|| create_late_run(ctx, task, &mut status, at, &session), Ok)?;
            // Only the newest occurrence gets its remaining tries, so that a long outage does not
            // end in a burst of them.
            let may_repeat = result.is_some() && status.last_scheduled <= Some(at);
            attach_attempt(ctx, &mut status, &run, report, &session, may_repeat)?;
            update_task_state(ctx, &mut status, None);
            ctx.update_status(task, &old, &status)?;
            run.id
        }
    };
    result.map_or(Ok(Reply::Done), |result| {
        complete::complete(ctx, &AttemptReport { run, ..*report }, result)
    })
}

/// Returns the unfinished run that would start the occurrence on this worker.
fn find_run(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    at: Timestamp,
    session: &Session,
) -> Result<Option<Run>, HandlerError> {
    let listed = status.live.iter().chain(&status.deferred).chain(&status.lost);
    for id in listed
        .map(|number| RunId::new(task, *number))
        .chain(unfinished_children_of_task(ctx, task)?)
    {
        let run = ctx.listed_run(id)?;
        let is_free = run.state.is_pending()
            || run.attempts.last().is_some_and(|last| last.journal == session.journal);
        let is_for_worker = run.required_worker().is_none_or(|worker| worker == session.worker);
        if run.scheduled_at == at && run.has_occurrence() && is_free && is_for_worker {
            return if run.is_parent() {
                Err(wrong_run_state(&run, "it needs its children").into())
            } else {
                Ok(Some(run))
            };
        }
    }
    Ok(None)
}

fn check_report(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    report: &AttemptReport,
    session: &Session,
) -> Result<(), Rejection> {
    let run = report.run;
    let at = report.run.provisional_time();
    let may_run =
        session.is_remembered() && WorkerRequirements::for_task(status).allows_session(session);
    if !may_run || !status.is_tied_to_machine() || status.state == TaskState::Spooled {
        return Err(Rejection::NotYours {
            run,
            token: report.token,
            worker: session.worker.clone(),
        });
    }
    // The ticker must pass the occurrence first. Otherwise it would create a second run for it.
    let will_fire = matches!(status.next, NextRun::At(next) if next <= at)
        && status.pause.is_none()
        && !status.state.is_ended();
    if will_fire || at > ctx.now() || status.live.len() > limits::LIVE_RUNS_MAX {
        return Err(wrong_task_state(run.task, status, "it is not ready for this occurrence"));
    }
    Ok(())
}

/// Creates the run of an occurrence that was recorded as missed or skipped, and takes that record
/// back. The run of a task for each worker is the only child of a new parent.
fn create_late_run(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &mut TaskStatus,
    at: Timestamp,
    session: &Session,
) -> Result<Run, StorageFault> {
    for (key, mut line) in keys::Ledger::with(task)
        .records::<LedgerLine>(&ctx.staged, limits::LEDGER_LINES_MAX as usize)?
    {
        let key = Key::Ledger(task, keys::Ledger::parts(&key)?.1);
        match &mut line.fact {
            // The line stands for all workers, and the others may not have run the occurrence.
            _ if status.policy.run.each_worker => {}
            LedgerLineContent::Skipped { scheduled_at, .. } if *scheduled_at == at => {
                ctx.delete(&key)
            }
            LedgerLineContent::Missed(range) if (range.first..=range.last).contains(&at) => {
                range.count = range.count.saturating_sub(1);
                if range.count == 0 { ctx.delete(&key) } else { ctx.put(&key, &line) }
            }
            _ => {}
        }
    }
    let new = NewRun { origin: RunOrigin::Scheduled, scheduled_at: at, ..NewRun::default() };
    let id = create_run(ctx, task, status, new, InitialRunState::Ready)?;
    let run = ctx.listed_run(id)?;
    if run.is_parent() { create_only_child(ctx, status, &run, &session.worker) } else { Ok(run) }
}

/// Makes the offline attempt the current attempt of `old`.
fn attach_attempt(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    &AttemptReport { token, session: holder, .. }: &AttemptReport,
    session: &Session,
    may_repeat: bool,
) -> Result<(), StorageFault> {
    let state = RunState::Running { token, session: holder };
    let mut new = Run {
        state,
        reason: RunReason::None,
        needs: Vec::new(),
        has_left_group: false,
        ..old.clone()
    };
    // An assigned attempt cannot have started, even if it was granted: the worker would then not
    // have started the occurrence offline.
    if let Some(assigned) = new.attempts.last_mut().filter(|_| !old.state.is_pending()) {
        assigned.ended = Some(AttemptEnd::Refused);
        new.tries.count = new.tries.count.saturating_sub(1);
    }
    begin_attempt(&mut new, token, session, &status.policy, status.lease_ms(), false, ctx.now());
    if let Some(attempt) = new.attempts.last_mut() {
        attempt.at_most_once |= !may_repeat;
    }
    ctx.update_run(old, &new)?;
    status.deferred.retain(|number| *number != new.id.number);
    restore_lost_run(status, &new);

    let reported = &mut status.reported_offline;
    if reported.len() >= limits::CHILDREN_MAX {
        reported.pop_first();
    }
    let newest = reported.entry(session.journal).or_insert(new.scheduled_at);
    *newest = new.scheduled_at.max(*newest);

    // The hint makes the attempt occupy a slot. The leader sends no start for an offline token.
    let namespace = hash::identity_hash(new.namespace.as_bytes());
    ctx.emit_effect(LeaderHint::StartAttempt { run: new.id, token, session: holder, namespace });
    if new.stopping.is_some() {
        ctx.emit_effect(LeaderHint::Kill { run: new.id, token, session: holder });
    }
    Ok(())
}
