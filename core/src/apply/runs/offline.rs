//! Adopts the attempts that a worker has started without the cluster.
//!
//! A worker knows the due times of the recurring commands that only it can run
//! ([`TaskStatus::is_local`]), and starts them on its own while it has no session. The cluster
//! learns of such an *offline* attempt afterwards. By then it may have created a run for the
//! occurrence, or have recorded it as missed or skipped in the task's ledger.
//!
//! The starts of a [watched task](crate::task::watched) take the same way, with or without a
//! session.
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
use crate::dependencies::needs::has_had_run;
use crate::error::{Rejection, StorageFault};
use crate::history::ledger::{LedgerLine, LedgerLineContent};
use crate::ids::{AttemptToken, RunId, TaskId};
use crate::plan::WorkerRequirements;
use crate::run::reason::RunReason;
use crate::run::{AttemptEnd, Run, RunOrigin, RunResult, RunState, Verdict};
use crate::tables::{Key, keys};
use crate::task::{DeliveryGuarantee, NextRun, TaskState, TaskStatus};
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
    let session = update_reporting_session(ctx, report.session, report.position)?;
    if session.closing {
        return Err(Rejection::NoSession { session: report.session }.into());
    }

    let task = report.run.task;
    let at = report.run.provisional_time();
    let status = ctx.status(task)?;
    // A worker's report counts as a repetition if it has reported this occurrence or a later one.
    let is_reported = status.reported_offline.get(&session.journal) >= Some(&at);
    let run = match find_run_of_occurrence(ctx, task, &status, at, &session)? {
        Some(run) if has_attempt(&run, report.token, &session) => {
            if let Some(result) = result {
                allow_remaining_tries(ctx, &status, &run, result)?;
            }
            run.id
        }
        None if is_reported => return Ok(Reply::Done),
        // A machine that has returned from a copy of its disk has a new journal, and old records.
        None if status.is_watched() && has_had_run(&ctx.staged, task, at)? => {
            return Ok(Reply::Done);
        }
        existing_run => {
            let has_ended = result.is_some();
            adopt_new_attempt(ctx, &status, existing_run, report, &session, has_ended)?
        }
    };

    match result {
        Some(result) => complete::complete(ctx, &AttemptReport { run, ..*report }, result),
        None => Ok(Reply::Done),
    }
}

/// Lets the newest occurrence of a watched task have its remaining tries, now that its attempt is
/// known to have failed. While it ran, the cluster could not have stopped it before another try.
fn allow_remaining_tries(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    old: &Run,
    result: &RunResult,
) -> Result<(), StorageFault> {
    let has_failed = matches!(result.verdict, Verdict::Failure { .. });
    let is_newest = status.last_scheduled <= Some(old.scheduled_at);
    let is_repeatable = status.policy.delivery == Some(DeliveryGuarantee::AtLeastOnce);
    if !(status.is_watched() && has_failed && is_newest && is_repeatable) {
        return Ok(());
    }

    let mut new = old.clone();
    if let Some(attempt) = new.attempts.last_mut() {
        attempt.at_most_once = false;
    }
    ctx.update_run(old, &new)
}

/// Whether the run lists the attempt `token` of this worker.
fn has_attempt(run: &Run, token: AttemptToken, session: &Session) -> bool {
    run.attempts.iter().any(|attempt| attempt.token == token && attempt.journal == session.journal)
}

/// Adds an attempt that is reported for the first time to `existing_run`, or else to a new run.
/// Stores the task's status, and returns the id of the run.
fn adopt_new_attempt(
    ctx: &mut ApplyContext<'_>,
    old_status: &TaskStatus,
    existing_run: Option<Run>,
    report: &AttemptReport,
    session: &Session,
    has_ended: bool,
) -> Result<RunId, HandlerError> {
    check_report(ctx, old_status, report, session)?;

    let task = report.run.task;
    let at = report.run.provisional_time();
    let mut status = old_status.clone();
    let run = match existing_run {
        Some(run) => run,
        None => create_late_run(ctx, task, &mut status, at, session)?,
    };

    // Only the newest occurrence gets its remaining tries, so that a long outage does not end in a
    // burst of them.
    let may_repeat = has_ended && status.last_scheduled <= Some(at);
    attach_attempt(ctx, &mut status, &run, report, session, may_repeat)?;

    update_task_state(ctx, &mut status, None);
    ctx.update_status(task, old_status, &status)?;
    Ok(run.id)
}

/// Returns the unfinished run that would start the occurrence on this worker.
fn find_run_of_occurrence(
    ctx: &ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    at: Timestamp,
    session: &Session,
) -> Result<Option<Run>, HandlerError> {
    let numbers = status.live.iter().chain(&status.deferred).chain(&status.lost);
    let listed_runs = numbers.map(|number| RunId::new(task, *number));
    let children = unfinished_children_of_task(ctx, task)?;

    for id in listed_runs.chain(children) {
        let run = ctx.listed_run(id)?;
        let is_same_occurrence = run.scheduled_at == at && run.has_occurrence();
        let is_free = run.state.is_pending()
            || run.attempts.last().is_some_and(|last| last.journal == session.journal);
        let is_for_worker = run.required_worker().is_none_or(|worker| worker == session.worker);
        if !is_same_occurrence || !is_free || !is_for_worker {
            continue;
        }

        if run.is_parent() {
            return Err(wrong_run_state(&run, "it needs its children").into());
        }
        return Ok(Some(run));
    }
    Ok(None)
}

/// Rejects the report if its worker may not run the task offline, or if the report is too early.
fn check_report(
    ctx: &ApplyContext<'_>,
    status: &TaskStatus,
    report: &AttemptReport,
    session: &Session,
) -> Result<(), Rejection> {
    let run = report.run;
    let may_run =
        session.is_remembered() && WorkerRequirements::for_task(status).allows_session(session);
    let starts_on_machine = status.is_tied_to_machine() || status.is_watched();
    if !may_run || !starts_on_machine || status.state == TaskState::Spooled {
        return Err(Rejection::NotYours {
            run,
            token: report.token,
            worker: session.worker.clone(),
        });
    }

    // The ticker must pass the occurrence first. Otherwise it would create a second run for it.
    // For a watched task it is the other way round: the ticker waits for the next one's report.
    let at = run.provisional_time();
    let is_awaited = status.is_watched() && status.next == NextRun::At(at);
    let will_fire = matches!(status.next, NextRun::At(next) if next <= at)
        && status.pause.is_none()
        && !status.state.is_ended()
        && !is_awaited;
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
    remove_occurrence_from_ledger(ctx, task, status, at)?;

    let new = NewRun { origin: RunOrigin::Scheduled, scheduled_at: at, ..NewRun::default() };
    let id = create_run(ctx, task, status, new, InitialRunState::Ready)?;
    let run = ctx.listed_run(id)?;
    if run.is_parent() { create_only_child(ctx, status, &run, &session.worker) } else { Ok(run) }
}

/// Takes the occurrence `at` out of the ledger lines that record it as skipped or missed.
fn remove_occurrence_from_ledger(
    ctx: &mut ApplyContext<'_>,
    task: TaskId,
    status: &TaskStatus,
    at: Timestamp,
) -> Result<(), StorageFault> {
    let limit = limits::LEDGER_LINES_MAX as usize;
    let lines = keys::Ledger::with(task).records::<LedgerLine>(&ctx.staged, limit)?;
    for (encoded_key, mut line) in lines {
        let (_, number) = keys::Ledger::parts(&encoded_key)?;
        // The line stands for all workers, and the others may not have run the occurrence.
        if status.policy.run.each_worker {
            continue;
        }

        let key = Key::Ledger(task, number);
        match &mut line.fact {
            LedgerLineContent::Skipped { scheduled_at, .. } if *scheduled_at == at => {
                ctx.delete_charged(&status.namespace, &key)?;
            }
            LedgerLineContent::Missed(range) if (range.first..=range.last).contains(&at) => {
                range.count = range.count.saturating_sub(1);
                if range.count == 0 {
                    ctx.delete_charged(&status.namespace, &key)?;
                } else {
                    ctx.put_charged(&status.namespace, &key, &line)?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Makes the offline attempt the current attempt of `old`. Unless `may_repeat` is set, the attempt
/// counts as at-most-once. The caller must store `status`.
fn attach_attempt(
    ctx: &mut ApplyContext<'_>,
    status: &mut TaskStatus,
    old: &Run,
    report: &AttemptReport,
    session: &Session,
    may_repeat: bool,
) -> Result<(), StorageFault> {
    let token = report.token;
    let holder = report.session;
    let mut new = Run {
        state: RunState::Running { token, session: holder },
        reason: RunReason::None,
        needs: Vec::new(),
        has_left_group: false,
        ..old.clone()
    };

    // The cluster may have assigned the run to this worker before it lost contact. That attempt
    // cannot have started, even if it was granted: the worker would then not have started the
    // occurrence offline. So record it as refused, and refund its try.
    if !old.state.is_pending()
        && let Some(attempt) = new.attempts.last_mut()
    {
        attempt.ended = Some(AttemptEnd::Refused);
        new.tries.count = new.tries.count.saturating_sub(1);
    }

    let lease_ms = status.lease_ms();
    let is_prefetched = false;
    begin_attempt(&mut new, token, session, &status.policy, lease_ms, is_prefetched, ctx.now());
    if !may_repeat && let Some(attempt) = new.attempts.last_mut() {
        attempt.at_most_once = true;
    }

    ctx.update_run(old, &new)?;
    status.deferred.retain(|number| *number != new.id.number);
    restore_lost_run(status, &new);

    // Remember the worker's newest occurrence, by which `adopt` recognizes a repeated report.
    let reported = &mut status.reported_offline;
    if reported.len() >= limits::CHILDREN_MAX {
        reported.pop_first();
    }
    let newest = reported.entry(session.journal).or_insert(new.scheduled_at);
    *newest = new.scheduled_at.max(*newest);

    // The hint makes the attempt occupy a slot. The leader sends no start for an offline token.
    if new.occupies_slot() {
        let namespace = hash::identity_hash(new.namespace.as_bytes());
        let hint = LeaderHint::StartAttempt { run: new.id, token, session: holder, namespace };
        ctx.emit_effect(hint);
    }
    if new.stopping.is_some() {
        ctx.emit_effect(LeaderHint::Kill { run: new.id, token, session: holder });
    }
    Ok(())
}
