//! Handles `Assign`, which assigns runs to worker sessions, and `Grant`, which permits an assigned
//! attempt to start.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::begin_attempt;
use crate::apply::authorize::load_access;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::jobs::backlog::{
    call_fail_reason, end_call_if_unwanted, return_call_if_outdated,
};
use crate::apply::runs::group::state_in_group;
use crate::apply::runs::rate::{count_start, exceeds_rate};
use crate::apply::runs::{fail_run, record_first_start};
use crate::apply::tasks::spool::reject_if_shut_down;
use crate::apply::workers::worker::{is_drained, update_reporting_session};
use crate::command::{AssignItem, LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{AttemptToken, RunId, SessionId};
use crate::plan::WorkerRequirements;
use crate::run::RunState;
use crate::run::WaitReason::Blocked;
use crate::run::queue::Isolation;
use crate::run::reason::RunReason;
use crate::tables::Key;
use crate::task::DeliveryGuarantee;
use crate::workers::lease;
use crate::workers::session::{JournalPosition, Session};
use crate::{hash, limits};

/// Assigns runs to worker sessions. Each item is checked again, because the state may have changed
/// since the leader planned the assignment. A rejected item changes nothing.
pub(crate) fn assign(
    ctx: &mut ApplyContext<'_>,
    items: &[AssignItem],
) -> Result<Reply, HandlerError> {
    reject_if_shut_down(ctx)?;
    let mut sessions: BTreeMap<SessionId, Option<Session>> = BTreeMap::new();
    let mut tokens = Vec::with_capacity(items.len());
    for item in items.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if ctx.is_command_change_limit_reached() {
            tokens.push(None);
            continue;
        }
        let session = match sessions.entry(item.session) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let session: Option<Session> = ctx.get(&Key::Session(item.session))?;
                let session = match session.filter(|session| !session.closing) {
                    Some(session) if may_get_runs(ctx, &session)? => Some(session),
                    _ => None,
                };
                place.insert(session)
            }
        };
        tokens.push(match session {
            Some(session) => assign_one(ctx, *item, session)?,
            None => None,
        });
    }
    Ok(Reply::Assigned(tokens))
}

/// Assigns the run that the previous command in this log entry has created. If that command was
/// rejected, nothing is assigned.
pub(crate) fn assign_run_of_submitted_task(
    ctx: &mut ApplyContext<'_>,
    session: SessionId,
) -> Result<Reply, HandlerError> {
    let Some(run) = ctx.submitted else {
        return Ok(Reply::Assigned(vec![None]));
    };

    assign(ctx, &[AssignItem::new(run, session)])
}

/// Whether a worker may get new runs: it is not drained, and its token is valid.
fn may_get_runs(ctx: &mut ApplyContext<'_>, session: &Session) -> Result<bool, StorageFault> {
    if is_drained(ctx, &session.worker)? {
        return Ok(false);
    }
    match load_access(ctx, session.principal) {
        Ok(_) => Ok(true),
        Err(HandlerError::Reject(_)) => Ok(false),
        Err(HandlerError::Fault(fault)) => Err(fault),
    }
}

fn assign_one(
    ctx: &mut ApplyContext<'_>,
    item: AssignItem,
    session: &Session,
) -> Result<Option<AttemptToken>, HandlerError> {
    let Some(old) = ctx.find_run(item.run)?.filter(|run| run.state.is_ready() && !run.is_parent())
    else {
        return Ok(None);
    };
    if !WorkerRequirements::from_run(&old).allows_session(session) {
        return Ok(None);
    }
    let status = ctx.shared_status(item.run.task)?;
    if old.call.is_some()
        && (status.is_cancelling_calls() || call_fail_reason(ctx, &status, &old).is_some())
    {
        let mut changed = (*status).clone();
        if end_call_if_unwanted(ctx, &mut changed, &old)? {
            ctx.update_status(item.run.task, &status, &changed)?;
            return Ok(None);
        }
    }
    if old.call.is_some() && return_call_if_outdated(ctx, &status, &old)? {
        return Ok(None);
    }
    if item.prefetch && !old.may_be_prefetched(&status) {
        return Ok(None);
    }
    if let Some(expires) = status.bounds.expires.filter(|at| *at < ctx.now())
        && old.origin.is_scheduled()
        && !old.has_started()
        && old.tries.before_retry.is_none()
    {
        ctx.change_status(item.run.task, |ctx, status| {
            fail_run(ctx, status, &old, RunReason::Expired(expires))
        })?;
        return Ok(None);
    }
    let mut new = old.clone();
    new.has_left_group = false;
    if old.has_left_group && state_in_group(ctx, &old)? == RunState::Pending(Blocked)
        || exceeds_rate(ctx, &old, 0)?
    {
        new.state = RunState::Pending(Blocked);
        ctx.update_run(&old, &new)?;
        return Ok(None);
    }
    count_start(ctx, &old)?;
    let token = ctx.new_attempt_token();
    let holder = item.session;
    let lease_ms = match old.isolation() {
        Some(Isolation::Alone) => status.lease_ms().max(lease::LONE_RUN_LEASE_MS_MIN),
        _ => status.lease_ms(),
    };
    new.state = if lease::needs_grant(
        status.policy.delivery == Some(DeliveryGuarantee::AtMostOnce),
        lease_ms,
    ) {
        RunState::Assigned { token, session: holder }
    } else {
        RunState::Running { token, session: holder }
    };
    new.reason = RunReason::None;
    // Leave child runs out of the start statistics, because their parent's start was already
    // counted.
    let is_first_start = old.attempts_count == 0 && old.child.is_none();
    begin_attempt(&mut new, token, session, &status.policy, lease_ms, item.prefetch, ctx.now());
    ctx.update_run(&old, &new)?;
    ctx.emit_effect(LeaderHint::StartAttempt {
        run: item.run,
        token,
        session: holder,
        namespace: hash::identity_hash(old.namespace.as_bytes()),
    });
    if is_first_start {
        record_first_start(ctx, &status, &old);
    }
    Ok(Some(token))
}

/// Permits an assigned attempt to start. From now on, the attempt may be running, and it has its
/// own lease. Repeated requests get the same reply.
///
/// The worker records the start in its journal before it asks, and sends the journal's position. If
/// the worker later reports a shorter journal, the cluster knows that the start record was lost.
pub(crate) fn grant(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    token: AttemptToken,
    holder: SessionId,
    position: Option<JournalPosition>,
) -> Result<Reply, HandlerError> {
    let old = ctx.run(id)?;
    if old.state.current_attempt_and_session() != Some((token, holder)) || old.stopping.is_some() {
        return Err(Rejection::StaleAttempt { run: id, token }.into());
    }
    if update_reporting_session(ctx, holder, position)?.closing {
        return Err(Rejection::NoSession { session: holder }.into());
    }
    let mut new = old.clone();
    new.state = RunState::Running { token, session: holder };
    if let (Some(attempt), Some(position)) = (new.attempts.last_mut(), position) {
        attempt.journal_length = position.length;
    }
    ctx.update_run(&old, &new)?;
    Ok(Reply::Done)
}
