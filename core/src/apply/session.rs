//! Worker sessions: opened, reopened with the same journal, expired, closed.

use super::complete::{is_recorded, lose};
use super::ctx::{Ctx, Stop};
use crate::access::Principal;
use crate::codec::Kind;
use crate::command::{Effect, Fault, Reject, Reply};
use crate::ids::{RunId, SessionId, Token};
use crate::limits;
use crate::run::{Run, RunState};
use crate::session::{Disposition, JournalPosition, Session};
use crate::tables::{Key, Table, View, decode_run};

/// Opens a session, or reopens the one with the same journal, and returns what to do with each attempt that the worker holds.
///
/// A closing session is reopened too: the worker continues with the attempts that were not taken back yet.
///
/// Rejects a journal that contradicts its session, because it was restored or copied. If the worker has a new journal, the old session
/// stays until its lease expires, because its processes may still run.
pub(super) fn open<V: View>(
    ctx: &mut Ctx<'_, V>,
    session: Session,
    openings: &[u64],
    held: &[(RunId, Token)],
) -> Result<Reply, Stop> {
    let (bound, journal) = (session.bound, session.journal);
    let current: Option<SessionId> = ctx.get(&Key::Journal(journal), Kind::JournalEntry)?;
    let rebound = match current {
        Some(id) => ctx
            .get::<Session>(&Key::Session(id), Kind::Session)?
            .map(|live| (id, live)),
        None => None,
    };
    let id = match rebound {
        Some((id, live)) => {
            if !ctx.caller.may_continue(&live) {
                let problem = format!(
                    "the session of worker {:?} belongs to another token; join with a new journal",
                    live.worker
                );
                return Err(Reject::Denied { problem }.into());
            }
            check_journal(&live, &session, openings)?;
            if live.worker != session.worker {
                forget_name(ctx, id, &live.worker)?;
                ctx.put(&Key::Worker(&session.worker), Kind::WorkerEntry, &id);
            }
            let opened_at = live.opened_at;
            ctx.put(&Key::Session(id), Kind::Session, &Session { opened_at, ..session });
            id
        }
        None => {
            let id = SessionId(bound);
            ctx.put(&Key::Session(id), Kind::Session, &session);
            ctx.put(&Key::Worker(&session.worker), Kind::WorkerEntry, &id);
            ctx.put(&Key::Journal(journal), Kind::JournalEntry, &id);
            id
        }
    };
    let mut dispositions = Vec::with_capacity(held.len().min(limits::HELD_TOKENS_MAX));
    for (run, token) in held.iter().take(limits::HELD_TOKENS_MAX) {
        let disposition = dispose(ctx.find_run(*run)?.as_ref(), *token, id, journal);
        dispositions.push((*run, *token, disposition));
    }
    ctx.effect(Effect::WakeDispatcher);
    Ok(Reply::Session {
        id,
        bound,
        dispositions,
    })
}

/// Checks that the journal of an opening continues the journal that its session knows.
fn check_journal(live: &Session, opening: &Session, openings: &[u64]) -> Result<(), Reject> {
    let other = |problem: String| {
        Err(Reject::OtherJournal {
            worker: opening.worker.clone(),
            problem,
        })
    };
    match (live.position, opening.position) {
        (Some(known), None) => return other(format!("had {} records and is missing", known.length)),
        (Some(known), Some(reported)) => check_growth(known, reported).or_else(other)?,
        (None, _) => {}
    }
    if live.opening != 0 && !openings.contains(&live.opening) {
        return other("does not contain the newest opening of its session".to_owned());
    }
    Ok(())
}

/// Checks that a journal can have grown from `known` to `reported`.
fn check_growth(known: JournalPosition, reported: JournalPosition) -> Result<(), String> {
    if reported.length < known.length {
        return Err(format!(
            "has {} records, but had {} before",
            reported.length, known.length
        ));
    }
    if reported.length == known.length && reported.head != known.head {
        return Err(format!("has {} records, but they differ from before", reported.length));
    }
    Ok(())
}

/// Returns the reporting session and updates its journal position. Reports can arrive out of order, so a lower position is valid; the same
/// length with another hash is not.
pub(super) fn reporter<V: View>(
    ctx: &mut Ctx<'_, V>,
    id: SessionId,
    position: Option<JournalPosition>,
) -> Result<Session, Stop> {
    let mut session = live(ctx, id)?;
    let (Some(reported), Some(known)) = (position, session.position) else {
        return Ok(session);
    };
    if reported.length >= known.length {
        if let Err(problem) = check_growth(known, reported) {
            return Err(Reject::OtherJournal {
                worker: session.worker,
                problem,
            }
            .into());
        }
        if reported.length > known.length {
            session.position = Some(reported);
            ctx.put(&Key::Session(id), Kind::Session, &session);
        }
    }
    Ok(session)
}

fn dispose(run: Option<&Run>, token: Token, session: SessionId, journal: u128) -> Disposition {
    let Some(run) = run else { return Disposition::Stale };
    if run.state.holder() == Some((token, session)) {
        return if run.stopping.is_some() {
            Disposition::Kill
        } else {
            Disposition::Continue
        };
    }
    let own = run
        .attempts
        .iter()
        .any(|attempt| attempt.token == token && attempt.journal == journal);
    if own && matches!(run.state, RunState::Lost { token: lost, .. } if lost == token) {
        // The worker has returned and still runs it: let it finish and report.
        return if run.stopping.is_some() {
            Disposition::Kill
        } else {
            Disposition::Continue
        };
    }
    if own && is_recorded(run, token) {
        Disposition::Recorded
    } else {
        Disposition::Stale
    }
}

/// Ends a session whose lease has expired. Takes back its runs in bounded steps, and deletes the session with the last of them.
///
/// A session that was reopened since the leader's decision stays: its worker was told to continue.
pub(super) fn expire<V: View>(ctx: &mut Ctx<'_, V>, id: SessionId, bound: Token) -> Result<Reply, Stop> {
    let mut session = live_since(ctx, id, bound)?;
    let (from, to) = Key::running_of(id);
    let held = ctx
        .staged
        .scan(Table::Running, &from, &to, limits::EXPIRE_RUNS_MAX + 1)?;
    let mut count = 0;
    for (key, _) in held.iter().take(limits::EXPIRE_RUNS_MAX) {
        if ctx.is_round_full() {
            break;
        }
        let run = decode_run(key).ok_or_else(|| Fault::Inconsistent("invalid key in the running list".into()))?;
        let old = ctx
            .find_run(run)?
            .ok_or_else(|| Fault::Inconsistent(format!("running run {run} has no record")))?;
        let Some((token, _)) = old.state.holder() else {
            return Err(Fault::Inconsistent(format!("run {run} is in the running list but has no session")).into());
        };
        let old_status = ctx.status(run.task)?;
        let mut status = old_status.clone();
        lose(
            ctx,
            &mut status,
            &old,
            old.clone(),
            token,
            "the session of its worker expired",
        )?;
        ctx.set_status(run.task, Some(&old_status), Some(&status))?;
        count += 1;
    }
    let more = count < held.len() as u64;
    if more {
        session.closing = true;
        ctx.put(&Key::Session(id), Kind::Session, &session);
    } else {
        remove(ctx, id, &session)?;
    }
    Ok(Reply::Count { count, more })
}

/// Closes a session at its worker's request. One that still holds runs gets no new ones, and stays until the leader expires it.
///
/// A session that was reopened since the worker left stays: the request is late.
pub(super) fn close<V: View>(ctx: &mut Ctx<'_, V>, id: SessionId, bound: Token) -> Result<Reply, Stop> {
    let mut session = live_since(ctx, id, bound)?;
    let (from, to) = Key::running_of(id);
    let more = !ctx.staged.scan(Table::Running, &from, &to, 1)?.is_empty();
    if more {
        session.closing = true;
        ctx.put(&Key::Session(id), Kind::Session, &session);
    } else {
        remove(ctx, id, &session)?;
    }
    Ok(Reply::Count { count: 0, more })
}

fn live<V: View>(ctx: &Ctx<'_, V>, id: SessionId) -> Result<Session, Stop> {
    let session: Option<Session> = ctx.get(&Key::Session(id), Kind::Session)?;
    let caller = ctx.caller.principal;
    // A worker can only act on its own session.
    let own = session.filter(|session| !matches!(caller, Principal::Token(_)) || session.principal == caller);
    own.ok_or_else(|| Reject::NoSession { session: id }.into())
}

/// Returns a session whose newest opening is still `bound`.
fn live_since<V: View>(ctx: &Ctx<'_, V>, id: SessionId, bound: Token) -> Result<Session, Stop> {
    let session = live(ctx, id)?;
    if session.bound == bound {
        return Ok(session);
    }
    Err(Reject::wrong_state(
        format!("session {id}"),
        "reopened",
        "the newer opening renewed its lease",
    )
    .into())
}

fn remove<V: View>(ctx: &mut Ctx<'_, V>, id: SessionId, session: &Session) -> Result<(), Fault> {
    ctx.delete(&Key::Session(id));
    ctx.delete(&Key::Journal(session.journal));
    forget_name(ctx, id, &session.worker)?;
    ctx.effect(Effect::SessionEnded { session: id });
    Ok(())
}

/// Removes the name of a session, unless a newer session has it.
fn forget_name<V: View>(ctx: &mut Ctx<'_, V>, id: SessionId, worker: &str) -> Result<(), Fault> {
    let worker = Key::Worker(worker);
    if ctx.get::<SessionId>(&worker, Kind::WorkerEntry)? == Some(id) {
        ctx.delete(&worker);
    }
    Ok(())
}
