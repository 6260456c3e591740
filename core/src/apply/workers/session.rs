//! Handlers that open, reopen, expire and close worker sessions.
//!
//! A [session](crate::workers::session) owns the attempts of one worker. It belongs to the worker's
//! *journal*, the worker's own record of its attempts, so it outlasts connections. Each
//! `SessionOpen` is an *opening*, and the log position of the first one is the session's id. A
//! *lease* is the time for which the cluster waits for a silent worker. The session has one, and
//! each attempt has its own, which can be longer.
//!
//! - [`open`] creates or reopens the session, and decides on each attempt that the worker holds.
//! - [`expire`] takes back the runs of a silent worker, each when its lease has ended.
//! - [`close`] takes back the runs of a worker that leaves, except those that continue without it.
//!
//! After `expire` or `close`, a session that still holds runs is *closing*, and gets no new ones.
//! It is deleted once it holds none. Both commands name the opening that they were meant for, and
//! are rejected if the worker has reopened the session since.

use std::collections::BTreeSet;

use super::worker::{
    check_journal_growth, delete_absent, find_absent, load_session, remember_absent,
};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::runs::children::update_children_of_worker;
use crate::apply::runs::complete::{is_result_recorded, reclaim_run};
use crate::apply::runs::group::{free_capacity_of_worker, state_in_group};
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{AttemptToken, RunId, SessionId};
use crate::plan::WorkerRequirements;
use crate::run::WaitReason::{Backlog, Blocked, Ready};
use crate::run::reason::{Cause, RunReason};
use crate::run::{Run, RunState};
use crate::tables::{Key, Table, View, keys};
use crate::time::Timestamp;
use crate::workers::lease;
use crate::workers::session::{AbsentWorker, HeldAttemptAction, Session, WorkerContactLoss};
use crate::{hash, limits};

/// Opens a worker session, or reopens the existing session that has the same journal. The reply
/// tells the worker what to do with each attempt that it still has.
///
/// A session that is closing can be reopened too. The worker then continues with the attempts that
/// the cluster has not taken back yet.
///
/// Rejects a journal that contradicts what the session has recorded, because such a journal was
/// restored or copied. If the worker has a new journal, the old session stays until its leases
/// expire, because the old session's processes may still be running.
///
/// `openings` holds the nonces that the worker wrote to its journal before its openings, and `held`
/// lists the attempts that it still has.
pub(crate) fn open(
    ctx: &mut ApplyContext<'_>,
    mut session: Session,
    openings: &[u64],
    held: &[(RunId, AttemptToken)],
) -> Result<Reply, HandlerError> {
    let id = match find_session_of_journal(ctx, session.journal)? {
        Some((id, live)) => {
            reopen_session(ctx, id, &live, &mut session, openings)?;
            id
        }
        None => create_session(ctx, &mut session)?,
    };

    // Point the worker name at this session even if the session was only reopened, because a worker
    // with another journal may have taken the name in the meantime.
    let worker = &session.worker;
    ctx.put(&Key::Worker(worker), &id);
    delete_absent(ctx, worker)?;
    update_children_of_worker(ctx, worker)?;

    let mut dispositions = Vec::with_capacity(held.len().min(limits::SESSION_ATTEMPT_TOKENS_MAX));
    for &(run_id, token) in held.iter().take(limits::SESSION_ATTEMPT_TOKENS_MAX) {
        let mut run = ctx.find_run(run_id)?;
        if let Some(run) = &mut run {
            resume_lost_attempt(ctx, run, token, id, &session)?;
        }
        let disposition = decide_held_attempt_action(run.as_ref(), token, id, session.journal);
        dispositions.push((run_id, token, disposition));
    }

    Ok(Reply::Session { id, opened_at_position: session.opened_at_position, dispositions })
}

fn find_session_of_journal(
    ctx: &ApplyContext<'_>,
    journal: u128,
) -> Result<Option<(SessionId, Session)>, StorageFault> {
    let Some(id) = ctx.get::<SessionId>(&Key::Journal(journal))? else {
        return Ok(None);
    };
    let session = ctx.get::<Session>(&Key::Session(id))?;
    Ok(session.map(|session| (id, session)))
}

/// Replaces the stored session `live` with `session`, which a worker with the same journal opens.
fn reopen_session(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    live: &Session,
    session: &mut Session,
    openings: &[u64],
) -> Result<(), HandlerError> {
    if !ctx.caller.can_resume_session(live) {
        let message = format!(
            "the session of worker {:?} belongs to another token; join with a new journal",
            live.worker
        );
        return Err(Rejection::Denied { problem: message }.into());
    }
    check_journal(live, session, openings)?;

    claim_name(ctx, session)?;
    if live.worker != session.worker {
        delete_worker_name(ctx, id, &live.worker)?;
        update_children_of_worker(ctx, &live.worker)?;
    }

    session.opened_at = live.opened_at;
    ctx.meta.slots = ctx.meta.slots + session.user_slots() - live.user_slots();
    ctx.put(&Key::Session(id), &*session);
    Ok(())
}

/// Stores a new session, and returns its id.
fn create_session(
    ctx: &mut ApplyContext<'_>,
    session: &mut Session,
) -> Result<SessionId, HandlerError> {
    claim_name(ctx, session)?;

    let id = SessionId(session.opened_at_position);
    ctx.meta.sessions += 1;
    ctx.meta.slots += session.user_slots();
    ctx.put(&Key::Session(id), &*session);
    ctx.put(&Key::Journal(session.journal), &id);
    Ok(id)
}

/// Lets a reconnecting worker continue a job's attempt, even though the attempt's lease has
/// expired. This way, the worker does not repeat its work or lose its results. This is possible
/// only while the run is still waiting for its next attempt.
fn resume_lost_attempt(
    ctx: &mut ApplyContext<'_>,
    run: &mut Run,
    token: AttemptToken,
    id: SessionId,
    session: &Session,
) -> Result<(), HandlerError> {
    let is_resumable_attempt = run.attempts.last().is_some_and(|last| {
        let is_held_attempt = last.token == token && last.journal == session.journal;
        is_held_attempt && last.has_expired() && !last.at_most_once
    });
    if !is_resumable_attempt || run.application_queue().is_none() || run.child.is_some() {
        return Ok(());
    }
    if ctx.is_command_change_limit_reached() {
        return Ok(());
    }

    let has_capacity = match run.state {
        RunState::Pending(Ready) if run.has_left_group => {
            state_in_group(ctx, run)? == RunState::Pending(Ready)
        }
        RunState::Pending(Ready) => true,
        // A blocked run may resume unless it has a concurrency limit. A rate limit does not matter
        // here, because this attempt's start was already counted against that limit.
        RunState::Pending(Blocked | Backlog) => !run.has_concurrency_limit(),
        _ => false,
    };
    if !has_capacity || !WorkerRequirements::from_run(run).allows_session(session) {
        return Ok(());
    }

    let old = run.clone();
    run.take_back_loss(token);
    run.state = RunState::Running { token, session: id };
    run.tries.count += 1;
    run.has_left_group = false;
    run.reason = RunReason::None;

    if let Some(last) = run.attempts.last_mut() {
        last.ended = None;
        if last.is_prefetched && run.call.is_some() {
            // The job may have been paused or changed while the worker was away. No job has
            // generation 0, so the call counts as outdated.
            run.generation = 0;
            ctx.emit_effect(LeaderHint::Recall { run: run.id, token, session: id });
        }
    }

    Ok(ctx.update_run(&old, run)?)
}

/// Chooses the worker name for a session. A caller can take a name that is in use only if the
/// caller has the rights of the name's current holder.
///
/// If the name is not available, a temporary worker gets a suffix added to its name. Otherwise, one
/// caller could lock out another caller's worker by taking its name first. A permanent worker
/// cannot be renamed like this, because drains and per-worker runs refer to it by name. It is
/// rejected if its name is not available.
fn claim_name(ctx: &ApplyContext<'_>, session: &mut Session) -> Result<(), HandlerError> {
    if !session.is_remembered() && !is_name_free(ctx, &session.worker)? {
        let journal_hash = hash::stable_hash(&session.journal.to_le_bytes()) as u32;
        let suffix = format!("~{journal_hash:08x}");
        let kept_bytes = session.worker.floor_char_boundary(limits::NAME_BYTES_MAX - suffix.len());
        session.worker.replace_range(kept_bytes.., &suffix);
    }

    let worker = &session.worker;
    if is_name_free(ctx, worker)? {
        return Ok(());
    }

    let message = format!(
        "the name {worker:?} belongs to a worker with rights that this token lacks; choose \
         another name, or ask an operator to free it once that worker is GONE: `schedcli workers \
         forget {worker}`"
    );
    Err(Rejection::Denied { problem: message }.into())
}

/// Whether the caller may use a worker name. It may if the name has no holder, or if the caller can
/// resume the holder's session.
fn is_name_free(ctx: &ApplyContext<'_>, worker: &str) -> Result<bool, StorageFault> {
    let holder: Option<Session> = match ctx.get(&Key::Worker(worker))? {
        Some(id) => ctx.get(&Key::Session(id))?,
        None => find_absent(ctx, worker)?.map(|absent| absent.session),
    };
    Ok(holder.is_none_or(|holder| ctx.caller.can_resume_session(&holder)))
}

/// Checks that a reconnecting worker's journal is a continuation of the journal last recorded in
/// `live`, the worker's existing session.
fn check_journal(live: &Session, opening: &Session, openings: &[u64]) -> Result<(), Rejection> {
    let other_journal =
        |problem: String| Rejection::OtherJournal { worker: opening.worker.clone(), problem };

    if let Some(known) = live.position {
        let Some(reported) = opening.position else {
            return Err(other_journal(format!("had {} records and is missing", known.length)));
        };
        check_journal_growth(known, reported).map_err(other_journal)?;
    }

    // The worker writes a nonce to its journal before each opening, so a copy that was made earlier
    // lacks the newest nonce. The nonce 0 means that the worker keeps no journal on disk.
    if live.opening != 0 && !openings.contains(&live.opening) {
        let message = "does not contain the newest opening of its session";
        return Err(other_journal(message.to_owned()));
    }
    Ok(())
}

/// Decides what a worker must do with an attempt that the worker still has.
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
    let is_from_journal =
        run.attempts.iter().any(|attempt| attempt.token == token && attempt.journal == journal);

    // If the run was marked as lost, but its worker has reconnected and still runs the attempt, let
    // the worker finish and report.
    let has_returned =
        is_from_journal && matches!(run.state, RunState::Lost { token: lost, .. } if lost == token);
    if is_current || has_returned {
        return if run.stopping.is_some() {
            HeldAttemptAction::Kill
        } else {
            HeldAttemptAction::Continue
        };
    }

    if is_from_journal && is_result_recorded(run, token) {
        HeldAttemptAction::Recorded
    } else {
        HeldAttemptAction::Stale
    }
}

/// Takes runs back from a worker that has lost contact. A run is taken back if it cannot have
/// started, or if its lease has expired. One command examines a limited number of runs, and the
/// next command continues with the rest. The session is deleted once it has no runs left.
///
/// If the session was reopened after the leader decided to expire it, the session is kept, because
/// its worker was told to continue.
pub(crate) fn expire(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    opened_at_position: AttemptToken,
    silent_ms: u64,
) -> Result<Reply, HandlerError> {
    let session = load_session_unless_reopened(ctx, id, opened_at_position)?;
    let capped_silent_ms = i64::try_from(silent_ms.min(lease::MAX_MS)).unwrap_or(0);
    let since = ctx.now().plus_millis(-capped_silent_ms);
    end_leases(ctx, id, session, since, silent_ms)
}

/// Ends all leases of a session that was restored from a backup. Like `expire`, it handles a
/// limited number of runs per command. The worker is treated as having been in contact until the
/// backup was made.
pub(crate) fn abandon(ctx: &mut ApplyContext<'_>, id: SessionId) -> Result<Reply, HandlerError> {
    let session = (*load_session(ctx, id)?).clone();
    let longer_than_any_lease_ms = u64::MAX;
    end_leases(ctx, id, session, ctx.now(), longer_than_any_lease_ms)
}

/// Ends the expired leases of a silent worker. The worker was last heard from at `since`, and has
/// been silent for `silent_ms`. Every lease shorter than `silent_ms` has expired.
///
/// A *pass* examines each run of the session once, and may take several commands. It collects the
/// shortest lease that has not expired in `silence.next_ms`, which is `u64::MAX` until it finds
/// one. The next pass is due when the silence has lasted that long.
fn end_leases(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    mut session: Session,
    since: Timestamp,
    silent_ms: u64,
) -> Result<Reply, HandlerError> {
    let mut silence = session.silence.unwrap_or(WorkerContactLoss {
        since,
        ms: 0,
        next_ms: u64::MAX,
        resume: None,
    });
    silence.ms = silence.ms.max(silent_ms);

    // Continue where the previous command stopped, or begin a new pass over the session's runs.
    let first_run = silence.resume.take();
    if first_run.is_none() {
        silence.next_ms = u64::MAX;
    }

    // Read one run more than this command examines, to learn where the next one must continue.
    let runs_max = limits::RUNS_PER_SESSION_EXPIRY_MAX;
    let run_ids = held_run_ids(ctx, id, first_run, runs_max + 1)?;

    let mut count = 0;
    for (position, run_id) in run_ids.into_iter().enumerate() {
        if position == runs_max || ctx.is_command_change_limit_reached() {
            silence.resume = Some(run_id);
            break;
        }

        let (run, token) = held_run(ctx, run_id)?;
        let lease_ms = match (run.state, run.attempts.last()) {
            (RunState::Running { .. }, Some(attempt)) => lease::with_margin_ms(attempt.lease_ms),
            // A run that is only assigned cannot outlast the session's lease, which has expired.
            _ => 0,
        };
        if lease_ms > silence.ms {
            silence.next_ms = silence.next_ms.min(lease_ms);
        } else {
            reclaim_run(ctx, &run, token, Cause::LeaseExpired)?;
            count += 1;
        }
    }

    session.silence = Some(silence);
    let stays = close_or_remove(ctx, id, session)?;

    // Another command is needed in two cases: some runs have not been examined yet, or a lease has
    // expired since an earlier command examined it.
    let more = stays && (silence.resume.is_some() || silence.next_ms <= silence.ms);
    Ok(Reply::Count { count, more })
}

/// Closes a session at its worker's request. The cluster takes back any runs that it assigned while
/// the worker was shutting down. One command takes back only a limited number of runs. `kept` lists
/// the runs that continue without the worker. If there are any, the session stays until the worker
/// reconnects or the leases of these runs expire.
///
/// If the session was reopened after the worker left, the request is outdated, and the session
/// stays open.
pub(crate) fn close(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    opened_at_position: AttemptToken,
    kept: &BTreeSet<RunId>,
) -> Result<Reply, HandlerError> {
    let session = load_session_unless_reopened(ctx, id, opened_at_position)?;

    let runs_max = limits::RUNS_PER_SESSION_EXPIRY_MAX;
    let kept_count = kept.len().min(limits::SESSION_ATTEMPT_TOKENS_MAX);
    let mut to_reclaim = held_run_ids(ctx, id, None, kept_count + runs_max + 1)?;
    to_reclaim.retain(|run| !kept.contains(run));

    let mut count = 0;
    for run_id in to_reclaim.iter().take(runs_max) {
        if ctx.is_command_change_limit_reached() {
            break;
        }
        let (run, token) = held_run(ctx, *run_id)?;
        reclaim_run(ctx, &run, token, Cause::WorkerLeft)?;
        count += 1;
    }

    close_or_remove(ctx, id, session)?;
    let more = count < to_reclaim.len() as u64;
    Ok(Reply::Count { count, more })
}

/// Returns the ids of up to `limit` runs that are assigned to a session, starting at the run
/// `first`.
fn held_run_ids(
    ctx: &ApplyContext<'_>,
    id: SessionId,
    first: Option<RunId>,
    limit: usize,
) -> Result<Vec<RunId>, StorageFault> {
    let (from, to) = keys::Running::with(id).all();
    let from = first.map_or(from, |run| Key::Running(id, run).encode());
    let keys = ctx.staged.scan(Table::Running, &from, &to, limit)?;
    keys.iter().map(|(key, _)| keys::Running::parts(key).map(|(_, run)| run)).collect()
}

/// Returns a run that a session holds, and the token of its current attempt.
fn held_run(ctx: &ApplyContext<'_>, id: RunId) -> Result<(Run, AttemptToken), StorageFault> {
    if let Some(run) = ctx.find_run(id)?
        && let Some((token, _)) = run.state.current_attempt_and_session()
    {
        return Ok((run, token));
    }
    Err(StorageFault::Inconsistent(format!("run {id} is in the running list but has no session")))
}

/// Deletes the session if it holds no runs. If it still holds runs, marks the session as closing
/// instead. Returns whether the session still exists.
fn close_or_remove(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    mut session: Session,
) -> Result<bool, StorageFault> {
    let stays = !held_run_ids(ctx, id, None, 1)?.is_empty();
    if stays {
        session.closing = true;
        ctx.put(&Key::Session(id), &session);
    } else {
        remove(ctx, id, &session)?;
    }

    update_children_of_worker(ctx, &session.worker)?;
    free_capacity_of_worker(ctx, &session)?;
    Ok(stays)
}

/// Whether the lease of a session has expired.
pub(crate) fn is_lease_expired(
    ctx: &ApplyContext<'_>,
    id: SessionId,
) -> Result<bool, StorageFault> {
    let session: Option<Session> = ctx.get(&Key::Session(id))?;
    Ok(session.is_some_and(|session| session.silence.is_some()))
}

/// Loads a session. Rejects the command if the session was reopened after the log position
/// `opened_at_position`.
fn load_session_unless_reopened(
    ctx: &ApplyContext<'_>,
    id: SessionId,
    opened_at_position: AttemptToken,
) -> Result<Session, HandlerError> {
    let session = (*load_session(ctx, id)?).clone();
    if session.opened_at_position == opened_at_position {
        return Ok(session);
    }

    let advice = "the newer opening renewed its lease";
    Err(Rejection::wrong_state(format!("session {id}"), "reopened", advice).into())
}

/// Deletes a session. If the cluster remembers its worker, records that worker as absent.
fn remove(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    session: &Session,
) -> Result<(), StorageFault> {
    ctx.meta.sessions -= 1;
    ctx.meta.slots -= session.user_slots();
    ctx.delete(&Key::Session(id));
    ctx.delete(&Key::Journal(session.journal));

    let had_name = delete_worker_name(ctx, id, &session.worker)?;
    if had_name && session.is_remembered() {
        let absent = AbsentWorker {
            since: session.silence.map_or(ctx.now(), |silence| silence.since),
            session: session.clone(),
        };
        remember_absent(ctx, &absent)?;
    }

    ctx.emit_effect(LeaderHint::SessionEnded { session: id });
    Ok(())
}

/// Deletes the entry that maps a worker name to session `id`, unless a newer session has taken the
/// name. Returns whether the entry was deleted.
fn delete_worker_name(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    worker: &str,
) -> Result<bool, StorageFault> {
    let key = Key::Worker(worker);
    let has_name = ctx.get::<SessionId>(&key)? == Some(id);
    if has_name {
        ctx.delete(&key);
    }
    Ok(has_name)
}
