//! Handlers for `DrainWorker` and `UndrainWorker`, which stop and resume the assignment of runs to
//! a worker, and for `ForgetWorker`, which deletes the record of an absent worker.
//!
//! A worker is *absent* if its [session](crate::workers::session) has ended but the cluster
//! remembers it. Tasks that run on each worker still create a [child run](crate::run::children) for
//! it, so that a machine that is down is noticed. Whether such a child waits or is skipped depends
//! on its worker, so each change of a worker here also updates that worker's children.
//!
//! The last functions of the file load the session of a worker that has sent a command.

use std::rc::Rc;

use crate::access::Principal;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::runs::children::update_children_of_worker;
use crate::apply::runs::group::free_capacity_of_worker;
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault, reject_if};
use crate::ids::SessionId;
use crate::limits;
use crate::tables::{Key, keys};
use crate::workers::session::{AbsentWorker, DrainedWorker, JournalPosition, Session};

/// Drains a worker: it gets no new runs, but finishes its current ones. This state is stored under
/// the worker's name, so the worker stays drained when it reconnects. Draining a drained worker
/// changes nothing.
pub(crate) fn drain(
    ctx: &mut ApplyContext<'_>,
    worker: &str,
    note: &str,
) -> Result<Reply, HandlerError> {
    if is_drained(ctx, worker)? {
        return Ok(Reply::Done);
    }
    require_worker(ctx, worker)?;

    let drained = keys::Drained::prefix().scan(&ctx.staged, limits::DRAINED_WORKERS_MAX)?;
    reject_if(
        drained.len() >= limits::DRAINED_WORKERS_MAX,
        "worker",
        format_args!(
            "{} workers are drained, which is the maximum; undrain workers that no longer exist",
            drained.len()
        ),
    )?;

    let record = DrainedWorker {
        worker: worker.to_owned(),
        since: ctx.now(),
        by: ctx.by.clone(),
        note: note.to_owned(),
    };
    ctx.put(&Key::Drained(worker), &record);

    if let Some(id) = ctx.get(&Key::Worker(worker))?
        && let Some(session) = ctx.get(&Key::Session(id))?
    {
        free_capacity_of_worker(ctx, &session)?;
    }
    update_children_of_worker(ctx, worker)?;
    ctx.emit_effect(LeaderHint::WorkerDrained { worker: worker.to_owned(), drained: true });
    Ok(Reply::Done)
}

/// Ends a drain, so that the worker gets new runs again. Drains are stored by worker name, so a
/// later worker with the same name is not drained either.
pub(crate) fn undrain(ctx: &mut ApplyContext<'_>, worker: &str) -> Result<Reply, HandlerError> {
    if !is_drained(ctx, worker)? {
        require_worker(ctx, worker)?;
        return Ok(Reply::Done);
    }

    ctx.delete(&Key::Drained(worker));
    update_children_of_worker(ctx, worker)?;
    ctx.emit_effect(LeaderHint::WorkerDrained { worker: worker.to_owned(), drained: false });
    Ok(Reply::Done)
}

/// Deletes the record of an absent worker. Child runs that wait for this worker are skipped, and no
/// new child runs are created for it. If the worker's name is drained, it stays drained.
pub(crate) fn forget(ctx: &mut ApplyContext<'_>, worker: &str) -> Result<Reply, HandlerError> {
    require_worker(ctx, worker)?;
    if find_absent(ctx, worker)?.is_none() {
        let expected = "only a worker that is GONE can be forgotten; stop it first";
        let subject = format!("worker {worker:?}");
        return Err(Rejection::wrong_state(subject, "in a session", expected).into());
    }

    delete_absent(ctx, worker)?;
    update_children_of_worker(ctx, worker)?;
    Ok(Reply::Done)
}

pub(crate) fn find_absent(
    ctx: &ApplyContext<'_>,
    worker: &str,
) -> Result<Option<AbsentWorker>, StorageFault> {
    ctx.get(&Key::Absent(worker))
}

/// Records a worker as absent after its session has ended. If too many absent workers use the same
/// access token, the worker that has been absent longest is forgotten.
pub(crate) fn remember_absent(
    ctx: &mut ApplyContext<'_>,
    absent: &AbsentWorker,
) -> Result<(), StorageFault> {
    let worker = &absent.session.worker;
    ctx.put(&Key::Absent(worker), absent);

    let Principal::Token(token) = absent.session.principal else {
        return Ok(());
    };
    ctx.put_key(&Key::AbsentOfToken(token, absent.since, worker));

    let absent_max = limits::ABSENT_WORKERS_PER_TOKEN_MAX;
    let entries = keys::AbsentOfToken::with(token).scan(&ctx.staged, absent_max + 1)?;
    if entries.len() > absent_max
        && let Some((key, _)) = entries.first()
    {
        let (_, _, oldest) = keys::AbsentOfToken::parts(key)?;
        delete_absent(ctx, oldest)?;
        update_children_of_worker(ctx, oldest)?;
    }
    Ok(())
}

/// Deletes the record of an absent worker, if the record exists. The caller must update the
/// worker's child runs.
pub(crate) fn delete_absent(ctx: &mut ApplyContext<'_>, worker: &str) -> Result<(), StorageFault> {
    let Some(absent) = find_absent(ctx, worker)? else {
        return Ok(());
    };

    ctx.delete(&Key::Absent(worker));
    if let Principal::Token(token) = absent.session.principal {
        ctx.delete(&Key::AbsentOfToken(token, absent.since, worker));
    }
    Ok(())
}

/// Whether an operator has drained the worker.
pub(crate) fn is_drained(ctx: &ApplyContext<'_>, worker: &str) -> Result<bool, StorageFault> {
    Ok(ctx.get::<DrainedWorker>(&Key::Drained(worker))?.is_some())
}

/// Rejects unknown worker names, which are usually typing errors.
fn require_worker(ctx: &ApplyContext<'_>, worker: &str) -> Result<(), HandlerError> {
    let has_session = ctx.get::<SessionId>(&Key::Worker(worker))?.is_some();
    if has_session || find_absent(ctx, worker)?.is_some() {
        return Ok(());
    }
    Err(Rejection::not_found(format!("worker {worker:?}")).into())
}

/// Loads the session that sent a report, and stores the reported journal position if it is further
/// on.
///
/// The *journal* is the worker's own record of its attempts on disk, and a position is its length
/// and hash. A shorter length than the stored one is accepted, because reports can arrive out of
/// order. The same length with a different hash cannot come from the same journal, so such a report
/// is rejected.
pub(crate) fn update_reporting_session(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
    position: Option<JournalPosition>,
) -> Result<Rc<Session>, HandlerError> {
    let mut session = load_session(ctx, id)?;
    let Some(reported) = position else { return Ok(session) };
    let Some(known) = session.position else { return Ok(session) };

    if reported.length < known.length {
        return Ok(session);
    }

    if let Err(problem) = check_journal_growth(known, reported) {
        return Err(Rejection::OtherJournal { worker: session.worker.clone(), problem }.into());
    }

    if reported.length > known.length {
        Rc::make_mut(&mut session).position = Some(reported);
        ctx.put(&Key::Session(id), &*session);
    }
    Ok(session)
}

/// Checks that a journal could have reached the position `reported` by appending records after the
/// position `known`.
pub(crate) fn check_journal_growth(
    known: JournalPosition,
    reported: JournalPosition,
) -> Result<(), String> {
    if reported.length < known.length {
        return Err(format!("has {} records, but had {} before", reported.length, known.length));
    }
    if reported.length == known.length && reported.head != known.head {
        return Err(format!("has {} records, but they differ from before", reported.length));
    }
    Ok(())
}

/// Returns a session. Rejects the command if the session is missing or belongs to another token.
pub(crate) fn load_session(
    ctx: &ApplyContext<'_>,
    id: SessionId,
) -> Result<Rc<Session>, HandlerError> {
    let session = ctx.last_session.read(&ctx.staged, Key::Session(id))?;

    // A worker can only act on its own session.
    let caller = ctx.caller.principal;
    let has_token = matches!(caller, Principal::Token(_));
    match session {
        Some(session) if !has_token || session.principal == caller => Ok(session),
        _ => Err(Rejection::NoSession { session: id }.into()),
    }
}
