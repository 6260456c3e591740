//! Selects the workers for a task with the policy `each_worker`, which gets one child run per
//! worker ([`crate::run::children`]). Also finds out why a worker cannot take its child run.
//!
//! Absent workers are selected too, so that a machine that is down causes a failure instead of
//! being left out unnoticed.

use std::collections::BTreeSet;

use crate::error::StorageFault;
use crate::ids::SessionId;
use crate::limits;
use crate::plan::WorkerRequirements;
use crate::run::Run;
use crate::run::reason::{AbsenceKind, WorkerAbsence};
use crate::tables::{Key, View, keys, read_record};
use crate::workers::session::{AbsentWorker, DrainedWorker, Session};

/// Maximum number of records to read when listing sessions or absent workers.
const WORKERS_READ_MAX: usize = 100_000;

/// Returns the reason why a child run cannot start on the worker that it is bound to. Returns
/// `None` if the worker can take the run, or if the run is not a child run.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn find_worker_absence(
    view: &impl View,
    run: &Run,
) -> Result<Option<WorkerAbsence>, StorageFault> {
    let Some(worker) = run.required_worker() else {
        return Ok(None);
    };
    let Some(kind) = find_absence_kind(view, run, worker)? else {
        return Ok(None);
    };

    // A worker that was drained or forgotten is away on purpose, so its child run is skipped
    // instead of failing. But a run that already has steps, or a failed or lost attempt in its
    // current round of tries, is not skipped, because that would hide them.
    let is_intended = matches!(kind, AbsenceKind::Drained | AbsenceKind::Left);
    let has_no_failures = run.tries.count + run.tries.losses == run.tries.before_retry.unwrap_or(0);
    let skips_child = is_intended && run.steps.is_none() && has_no_failures;
    Ok(Some(WorkerAbsence { worker: worker.to_owned(), kind, skips_child }))
}

/// Whether the worker with this name has a session whose lease has not expired.
///
/// # Errors
/// Fails if a record is damaged.
pub fn is_in_contact(view: &impl View, worker: &str) -> Result<bool, StorageFault> {
    let session = read_session(view, worker)?;
    Ok(session.is_some_and(|session| session.silence.is_none()))
}

fn read_session(view: &impl View, worker: &str) -> Result<Option<Session>, StorageFault> {
    match read_record(view, &Key::Worker(worker))? {
        Some(id) => read_record(view, &Key::Session(id)),
        None => Ok(None),
    }
}

/// Returns the reason why `worker` cannot take `run`, or `None` if it can.
fn find_absence_kind(
    view: &impl View,
    run: &Run,
    worker: &str,
) -> Result<Option<AbsenceKind>, StorageFault> {
    if read_record::<DrainedWorker>(view, &Key::Drained(worker))?.is_some() {
        return Ok(Some(AbsenceKind::Drained));
    }

    let Some(session) = read_session(view, worker)? else {
        return match read_record::<AbsentWorker>(view, &Key::Absent(worker))? {
            Some(absent) => Ok(Some(AbsenceKind::Disconnected(absent.since))),
            None => Ok(Some(AbsenceKind::Left)),
        };
    };

    if let Some(silence) = session.silence {
        return Ok(Some(AbsenceKind::Disconnected(silence.since)));
    }
    if session.closing {
        return Ok(Some(AbsenceKind::Stopped));
    }
    if !WorkerRequirements::from_run(run).allows_session(&session) {
        return Ok(Some(AbsenceKind::Mismatch));
    }
    Ok(None)
}

/// Returns the workers that the cluster remembers although they have no session, sorted by name.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn absent_workers(view: &impl View) -> Result<Vec<AbsentWorker>, StorageFault> {
    keys::Absent::prefix().values(view, WORKERS_READ_MAX)
}

/// Returns the names of the workers that each get a child run of `parent`. If too many workers
/// match, this function returns `CHILDREN_MAX + 1` names. The parent run then fails because it
/// exceeds that limit.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn select_workers(view: &impl View, parent: &Run) -> Result<BTreeSet<String>, StorageFault> {
    let requirements = WorkerRequirements::from_run(parent);
    Ok(known_workers(view)?
        .into_iter()
        .filter(|session| requirements.allows_session(session))
        .map(|session| session.worker)
        .take(limits::CHILDREN_MAX + 1)
        .collect())
}

/// Returns the newest session of each worker that is present or remembered.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn known_workers(view: &impl View) -> Result<Vec<Session>, StorageFault> {
    let mut sessions: Vec<Session> =
        absent_workers(view)?.into_iter().map(|absent| absent.session).collect();

    for (key, session) in keys::Session::prefix().records::<Session>(view, WORKERS_READ_MAX)? {
        let newest: Option<SessionId> = read_record(view, &Key::Worker(&session.worker))?;
        let is_newest = newest == keys::Session::decode(&key);
        if is_newest && (!session.closing || session.is_remembered()) {
            sessions.push(session);
        }
    }
    Ok(sessions)
}

/// Returns the session of the worker with this name, unless that worker has left or is out of
/// contact.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn find_present_worker(view: &impl View, name: &str) -> Result<Option<Session>, StorageFault> {
    let Some(id) = read_record(view, &Key::Worker(name))? else { return Ok(None) };
    let session: Option<Session> = read_record(view, &Key::Session(id))?;
    Ok(session.filter(|session| !session.closing))
}
