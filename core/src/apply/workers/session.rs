//! Worker sessions: opened, reopened with the same journal, expired, closed.

use super::worker::{check_journal_growth, delete_absent, find_absent, load_session, remember_absent};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::runs::complete::{is_result_recorded, reclaim_run};
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{AttemptToken, RunId, SessionId};
use crate::plan::WorkerRequirements;
use crate::run::WaitReason::{Blocked, Ready};
use crate::run::reason::{Cause, RunReason};
use crate::run::{Run, RunState};
use crate::tables::{Key, Table, View, keys};
use crate::time::Timestamp;
use crate::workers::lease;
use crate::workers::session::{AbsentWorker, HeldAttemptAction, Session, WorkerContactLoss};
use crate::{hash, limits};
use std::collections::BTreeSet;

/// Opens a session, or reopens the one with the same journal, and returns what to do with each attempt that the worker holds.
///
/// A closing session is reopened too: the worker continues with the attempts that were not taken back yet.
///
/// Rejects a journal that contradicts its session, because it was restored or copied. If the worker has a new journal, the old session
/// stays until its leases expire, because its processes may still run.
pub(crate) fn open(
    ctx: &mut ApplyContext<'_>,
    mut session: Session,
    openings: &[u64],
    held: &[(RunId, AttemptToken)],
) -> Result<Reply, HandlerError> {
    let (opened_at_position, journal) = (session.opened_at_position, session.journal);
    let current: Option<SessionId> = ctx.get(&Key::Journal(journal))?;
    let rebound = match current {
        Some(id) => ctx.get::<Session>(&Key::Session(id))?.map(|live| (id, live)),
        None => None,
    };
    let id = match rebound {
        Some((id, live)) => {
            if !ctx.caller.can_resume_session(&live) {
                let problem = format!(
                    "the session of worker {:?} belongs to another token; join with a new journal",
                    live.worker
                );
                return Err(Rejection::Denied { problem }.into());
            }
            check_journal(&live, &session, openings)?;
            claim_name(ctx, &mut session)?;
            if live.worker != session.worker {
                delete_worker_name(ctx, id, &live.worker)?;
                ctx.update_children_of_worker(&live.worker)?;
            }
            session.opened_at = live.opened_at;
            ctx.meta.slots = ctx.meta.slots + session.user_slots() - live.user_slots();
            ctx.put(&Key::Session(id), &session);
            id
        }
        None => {
            claim_name(ctx, &mut session)?;
            let id = SessionId(opened_at_position);
            ctx.meta.sessions += 1;
            ctx.meta.slots += session.user_slots();
            ctx.put(&Key::Session(id), &session);
            ctx.put(&Key::Journal(journal), &id);
            id
        }
    };
    let worker = &session.worker;
    // Write the name for a reopened session, too: a worker with another journal may have had the name meanwhile.
    ctx.put(&Key::Worker(worker), &id);
    delete_absent(ctx, worker)?;
    ctx.update_children_of_worker(worker)?;
    let mut dispositions = Vec::with_capacity(held.len().min(limits::SESSION_ATTEMPT_TOKENS_MAX));
    for (run, token) in held.iter().take(limits::SESSION_ATTEMPT_TOKENS_MAX) {
        let mut found = ctx.find_run(*run)?;
        if let Some(found) = &mut found {
            resume_lost_attempt(ctx, found, *token, id, &session)?;
        }
        let disposition = decide_held_attempt_action(found.as_ref(), *token, id, journal);
        dispositions.push((*run, *token, disposition));
    }
    Ok(Reply::Session { id, opened_at_position, dispositions })
}

/// Returns a job to the worker that still has its attempt after the end of the lease, unless the run has moved on. So a worker that was cut
/// off neither repeats its work nor loses its results.
fn resume_lost_attempt(
    ctx: &mut ApplyContext<'_>,
    run: &mut Run,
    token: AttemptToken,
    id: SessionId,
    session: &Session,
) -> Result<(), HandlerError> {
    let is_own = run.attempts.last().is_some_and(|last| {
        (last.token, last.journal) == (token, session.journal) && last.has_expired() && !last.at_most_once
    });
    if !is_own || run.application_queue().is_none() || run.child.is_some() || ctx.is_command_change_limit_reached() {
        return Ok(());
    }
    let has_capacity = match run.state {
        RunState::Pending(Ready) if run.has_left_group => {
            ctx.state_for_due_run(&ctx.status(run.id.task)?, run)? == RunState::Pending(Ready)
        }
        RunState::Pending(Ready) => true,
        // A rate has counted this start already.
        RunState::Pending(Blocked) => !run.has_concurrency_limit(),
        _ => false,
    };
    if !has_capacity || !WorkerRequirements::from_run(run).allows_session(session) {
        return Ok(());
    }
    let old = run.clone();
    run.take_back_loss(token);
    run.state = RunState::Running { token, session: id };
    run.tries += 1;
    run.has_left_group = false;
    run.reason = RunReason::None;
    if let Some(last) = run.attempts.last_mut() {
        last.ended = None;
    }
    Ok(ctx.update_run(&old, run)?)
}

/// Decides the worker name of a session. A name that is in use can be taken only by a caller with the rights of its holder.
///
/// If the name is taken, a temporary worker gets a suffix, so that no token blocks another by taking its name first. A machine is refused
/// instead, because runs on each worker and drains know it by its name.
fn claim_name(ctx: &ApplyContext<'_>, session: &mut Session) -> Result<(), HandlerError> {
    if !session.is_remembered() && !is_name_free(ctx, &session.worker)? {
        let suffix = format!("~{:08x}", hash::stable_hash(&session.journal.to_le_bytes()) as u32);
        let kept = session.worker.floor_char_boundary(limits::NAME_BYTES_MAX - suffix.len());
        session.worker.replace_range(kept.., &suffix);
    }
    let worker = &session.worker;
    if is_name_free(ctx, worker)? {
        return Ok(());
    }
    let problem = format!(
        "the name {worker:?} belongs to a worker with rights that this token lacks; choose another name, or ask an operator to free it \
         once that worker is GONE: `schedcli workers forget {worker}`"
    );
    Err(Rejection::Denied { problem }.into())
}

fn is_name_free(ctx: &ApplyContext<'_>, worker: &str) -> Result<bool, StorageFault> {
    let holder: Option<Session> = match ctx.get(&Key::Worker(worker))? {
        Some(id) => ctx.get(&Key::Session(id))?,
        None => find_absent(ctx, worker)?.map(|absent| absent.session),
    };
    Ok(holder.is_none_or(|holder| ctx.caller.can_resume_session(&holder)))
}

/// Checks that the journal of an opening continues the journal that its session knows.
fn check_journal(live: &Session, opening: &Session, openings: &[u64]) -> Result<(), Rejection> {
    let other = |problem: String| Err(Rejection::OtherJournal { worker: opening.worker.clone(), problem });
    match (live.position, opening.position) {
        (Some(known), None) => return other(format!("had {} records and is missing", known.length)),
        (Some(known), Some(reported)) => check_journal_growth(known, reported).or_else(other)?,
        (None, _) => {}
    }
    if live.opening != 0 && !openings.contains(&live.opening) {
        return other("does not contain the newest opening of its session".to_owned());
    }
    Ok(())
}

/// Returns what a worker must do with an attempt that it holds.
pub fn decide_held_attempt_action(
    run: Option<&Run>,
    token: AttemptToken,
    session: SessionId,
    journal: u128,
) -> HeldAttemptAction {
    let Some(run) = run else {
        return HeldAttemptAction::Stale;
    };
    let is_current = run.state.current_attempt_and_session() == Some((token, session));
    let own = run.attempts.iter().any(|attempt| attempt.token == token && attempt.journal == journal);
    // The worker has returned and still runs it: let it finish and report.
    let has_returned = own && matches!(run.state, RunState::Lost { token: lost, .. } if lost == token);
    if is_current || has_returned {
        return if run.stopping.is_some() { HeldAttemptAction::Kill } else { HeldAttemptAction::Continue };
    }
    if own && is_result_recorded(run, token) { HeldAttemptAction::Recorded } else { HeldAttemptAction::Stale }
}

/// Takes back the runs of a silent worker that cannot have started, and those whose leases have expired. Looks at a bounded number of runs;
/// the next command continues. Deletes the session with its last run.
///
/// A session that was reopened since the leader's decision stays: its worker was told to continue.
pub(crate) fn expire(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    opened_at_position: AttemptToken,
    silent_ms: u64,
) -> Result<Reply, HandlerError> {
    let session = load_session_unless_reopened(ctx, id, opened_at_position)?;
    let since = ctx.now().plus_millis(-i64::try_from(silent_ms.min(lease::MAX_MS)).unwrap_or(0));
    end_leases(ctx, id, session, since, silent_ms)
}

/// Ends all leases of a session in a restored backup, in the same bounded steps. Its worker was in contact until the backup.
pub(crate) fn abandon(ctx: &mut ApplyContext<'_>, id: SessionId) -> Result<Reply, HandlerError> {
    end_leases(ctx, id, load_session(ctx, id)?, ctx.now(), u64::MAX)
}

/// Ends the leases that are shorter than `silent_ms`. The worker's last contact was at `since`.
fn end_leases(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    mut session: Session,
    since: Timestamp,
    silent_ms: u64,
) -> Result<Reply, HandlerError> {
    let mut silence = session.silence.unwrap_or(WorkerContactLoss { since, ms: 0, next_ms: u64::MAX, resume: None });
    silence.ms = silence.ms.max(silent_ms);
    let from = silence.resume.take();
    if from.is_none() {
        silence.next_ms = u64::MAX;
    }
    let mut count = 0;
    for (seen, run) in held_run_ids(ctx, id, from, limits::RUNS_PER_SESSION_EXPIRY_MAX + 1)?.into_iter().enumerate() {
        if seen == limits::RUNS_PER_SESSION_EXPIRY_MAX || ctx.is_command_change_limit_reached() {
            silence.resume = Some(run);
            break;
        }
        let (run, token) = held_run(ctx, run)?;
        let ends_ms = match (run.state, run.attempts.last()) {
            (RunState::Running { .. }, Some(attempt)) => lease::with_margin_ms(attempt.lease_ms),
            _ => 0,
        };
        if ends_ms > silence.ms {
            silence.next_ms = silence.next_ms.min(ends_ms);
        } else {
            reclaim_run(ctx, &run, token, Cause::LeaseExpired)?;
            count += 1;
        }
    }
    session.silence = Some(silence);
    let stays = close_or_remove(ctx, id, session)?;
    // An earlier command may have passed over a lease that has expired by now.
    let more = stays && (silence.resume.is_some() || silence.next_ms <= silence.ms);
    Ok(Reply::Count { count, more })
}

/// Closes a session at its worker's request. Takes back, in bounded steps, the runs that were assigned while the worker left. The session
/// stays for the runs that the worker has `kept`, until it returns or their leases expire.
///
/// A session that was reopened since the worker left stays: the request is late.
pub(crate) fn close(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    opened_at_position: AttemptToken,
    kept: &BTreeSet<RunId>,
) -> Result<Reply, HandlerError> {
    let session = load_session_unless_reopened(ctx, id, opened_at_position)?;
    let most = kept.len().min(limits::SESSION_ATTEMPT_TOKENS_MAX) + limits::RUNS_PER_SESSION_EXPIRY_MAX + 1;
    let mut others = held_run_ids(ctx, id, None, most)?;
    others.retain(|run| !kept.contains(run));
    let mut count = 0;
    for run in others.iter().take(limits::RUNS_PER_SESSION_EXPIRY_MAX) {
        if ctx.is_command_change_limit_reached() {
            break;
        }
        let (run, token) = held_run(ctx, *run)?;
        reclaim_run(ctx, &run, token, Cause::WorkerLeft)?;
        count += 1;
    }
    close_or_remove(ctx, id, session)?;
    let more = count < others.len() as u64;
    Ok(Reply::Count { count, more })
}

/// Returns the first runs of a session, beginning with `first`.
fn held_run_ids(
    ctx: &ApplyContext<'_>,
    id: SessionId,
    first: Option<RunId>,
    most: usize,
) -> Result<Vec<RunId>, StorageFault> {
    let (from, to) = keys::Running::with(id).all();
    let from = first.map_or(from, |run| Key::Running(id, run).encode());
    let keys = ctx.staged.scan(Table::Running, &from, &to, most)?;
    keys.iter().map(|(key, _)| keys::Running::parts(key).map(|(_, run)| run)).collect()
}

fn held_run(ctx: &ApplyContext<'_>, id: RunId) -> Result<(Run, AttemptToken), StorageFault> {
    let run = ctx.find_run(id)?;
    let held = run.and_then(|run| run.state.current_attempt_and_session().map(|(token, _)| (run, token)));
    held.ok_or_else(|| StorageFault::Inconsistent(format!("run {id} is in the running list but has no session")))
}

/// Deletes a session without runs. A session with runs is marked as closing instead. Returns whether the session stays.
fn close_or_remove(ctx: &mut ApplyContext<'_>, id: SessionId, mut session: Session) -> Result<bool, StorageFault> {
    let stays = !held_run_ids(ctx, id, None, 1)?.is_empty();
    if stays {
        session.closing = true;
        ctx.put(&Key::Session(id), &session);
    } else {
        remove(ctx, id, &session)?;
    }
    ctx.update_children_of_worker(&session.worker)?;
    ctx.free_capacity_of_worker(&session)?;
    Ok(stays)
}

/// Whether the lease of a session has expired.
pub(crate) fn is_lease_expired(ctx: &ApplyContext<'_>, id: SessionId) -> Result<bool, StorageFault> {
    let session: Option<Session> = ctx.get(&Key::Session(id))?;
    Ok(session.is_some_and(|session| session.silence.is_some()))
}

/// Returns a session whose newest opening is still `opened_at_position`.
fn load_session_unless_reopened(
    ctx: &ApplyContext<'_>,
    id: SessionId,
    opened_at_position: AttemptToken,
) -> Result<Session, HandlerError> {
    let session = load_session(ctx, id)?;
    if session.opened_at_position == opened_at_position {
        return Ok(session);
    }
    Err(Rejection::wrong_state(format!("session {id}"), "reopened", "the newer opening renewed its lease").into())
}

fn remove(ctx: &mut ApplyContext<'_>, id: SessionId, session: &Session) -> Result<(), StorageFault> {
    ctx.meta.sessions -= 1;
    ctx.meta.slots -= session.user_slots();
    ctx.delete(&Key::Session(id));
    ctx.delete(&Key::Journal(session.journal));
    if delete_worker_name(ctx, id, &session.worker)? && session.is_remembered() {
        let absent = AbsentWorker {
            since: session.silence.map_or(ctx.now(), |silence| silence.since),
            session: session.clone(),
        };
        remember_absent(ctx, &absent)?;
    }
    ctx.emit_effect(LeaderHint::SessionEnded { session: id });
    Ok(())
}

/// Removes the name of a session, unless a newer session has it. Returns whether it was removed.
fn delete_worker_name(ctx: &mut ApplyContext<'_>, id: SessionId, worker: &str) -> Result<bool, StorageFault> {
    let worker = Key::Worker(worker);
    let is_own = ctx.get::<SessionId>(&worker)? == Some(id);
    if is_own {
        ctx.delete(&worker);
    }
    Ok(is_own)
}
