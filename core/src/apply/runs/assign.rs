//! Handles `Assign`, which assigns runs to worker sessions, and `Grant`, which permits an assigned
//! attempt to start.
//!
//! Most attempts count as `Running` from their assignment on. Some, such as at-most-once attempts,
//! need a *grant* ([`lease::needs_grant`]): the run stays `Assigned` until its worker asks for
//! permission to start. If the worker is lost before that, the cluster knows that the action has
//! not started, and can safely give the run to another worker. An assignment to a worker that is
//! waiting for one can include the grant, which saves a commit.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::begin_attempt;
use crate::apply::accounts::room::hold_back_start;
use crate::apply::authorize::load_access;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::history::lineage::find_loss_covering;
use crate::apply::jobs::backlog::{
    call_fail_reason, end_call_if_unwanted, return_call, return_call_if_outdated,
};
use crate::apply::jobs::external_ids::has_cancelled_id;
use crate::apply::runs::group::state_in_group;
use crate::apply::runs::rate::{count_start, exceeds_rate};
use crate::apply::runs::{fail_run, record_first_start, stop_run};
use crate::apply::tasks::spool::reject_if_shut_down;
use crate::apply::workers::worker::{is_drained, update_reporting_session};
use crate::command::{AssignItem, LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{AttemptToken, RunId, SessionId};
use crate::plan::WorkerRequirements;
use crate::run::WaitReason::Blocked;
use crate::run::queue::Isolation;
use crate::run::reason::{RunReason, StopReason};
use crate::run::{Run, RunState};
use crate::tables::Key;
use crate::task::{DeliveryGuarantee, TaskStatus};
use crate::time::Timestamp;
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

    // Each session is read and checked only once.
    let mut sessions: BTreeMap<SessionId, Option<Session>> = BTreeMap::new();
    let mut tokens = Vec::with_capacity(items.len());
    for item in items.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if ctx.is_command_change_limit_reached() {
            tokens.push(None);
            continue;
        }

        let session = match sessions.entry(item.session) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(find_eligible_session(ctx, item.session)?),
        };
        let token = match session {
            Some(session) => assign_one(ctx, *item, session)?,
            None => None,
        };
        tokens.push(token);
    }
    Ok(Reply::Assigned(tokens))
}

/// Assigns the run that the previous command in this log entry has created. If that command was
/// rejected, nothing is assigned.
pub(crate) fn assign_run_of_submitted_task(
    ctx: &mut ApplyContext<'_>,
    session: SessionId,
    grant: bool,
) -> Result<Reply, HandlerError> {
    let Some(run) = ctx.submitted else {
        return Ok(Reply::Assigned(vec![None]));
    };

    assign(ctx, &[AssignItem { grant, ..AssignItem::new(run, session) }])
}

/// Returns a session if it may get new runs: it is not closing, its worker is not drained, and its
/// token is valid.
fn find_eligible_session(
    ctx: &mut ApplyContext<'_>,
    id: SessionId,
) -> Result<Option<Session>, StorageFault> {
    let Some(session) = ctx.get::<Session>(&Key::Session(id))? else { return Ok(None) };
    if session.closing || is_drained(ctx, &session.worker)? {
        return Ok(None);
    }

    match load_access(ctx, session.principal) {
        Ok(_) => Ok(Some(session)),
        Err(HandlerError::Reject(_)) => Ok(None),
        Err(HandlerError::Fault(fault)) => Err(fault),
    }
}

/// Assigns a run to a session, and returns the token of the new attempt. Returns `None` if the run
/// may not start there now.
fn assign_one(
    ctx: &mut ApplyContext<'_>,
    item: AssignItem,
    session: &Session,
) -> Result<Option<AttemptToken>, HandlerError> {
    let Some(old) = ctx.find_run(item.run)? else { return Ok(None) };
    let needs_worker = old.state.is_ready() && !old.is_parent();
    if !needs_worker || !WorkerRequirements::from_run(&old).allows_session(session) {
        return Ok(None);
    }

    let status = ctx.shared_status(item.run.task)?;
    if old.call.is_some() {
        let is_withdrawn = withdraw_call_if_needed(ctx, &status, &old)?;
        if is_withdrawn {
            return Ok(None);
        }
    }
    if item.prefetch && !old.may_be_prefetched(&status) {
        return Ok(None);
    }

    if let Some(expires) = expiry_of_occurrence(&status, &old)
        && expires < ctx.now()
    {
        ctx.change_status(item.run.task, |ctx, status| {
            fail_run(ctx, status, &old, RunReason::Expired(expires))
        })?;
        return Ok(None);
    }

    if let Some(lost_until) = find_loss_covering(ctx, &status, &old) {
        ctx.change_status(item.run.task, |ctx, status| {
            fail_run(ctx, status, &old, RunReason::MayHaveStarted { lost_until })
        })?;
        return Ok(None);
    }

    if hold_back_start(ctx, &status, &old)? {
        return Ok(None);
    }

    // A run that has given up its place in its group must get a place again.
    let cannot_rejoin_group =
        old.has_left_group && state_in_group(ctx, &old)? == RunState::Pending(Blocked);
    // This run starts now, so the reservations of other ready runs do not count against it.
    let starts_ahead = 0;
    if cannot_rejoin_group || exceeds_rate(ctx, &old, starts_ahead)? {
        let new = Run { state: RunState::Pending(Blocked), has_left_group: false, ..old.clone() };
        ctx.update_run(&old, &new)?;
        return Ok(None);
    }

    let token = start_attempt(ctx, &status, &old, item, session)?;
    Ok(Some(token))
}

/// Ends a call that must not run any more, or sends it back to the backlog if its job has changed.
/// Returns whether it did either.
fn withdraw_call_if_needed(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    call: &Run,
) -> Result<bool, StorageFault> {
    if has_cancelled_id(ctx, call)? {
        let mut new_status = status.clone();
        stop_run(ctx, &mut new_status, call, StopReason::Cancelled)?;
        ctx.update_status(call.id.task, status, &new_status)?;
        return Ok(true);
    }

    if status.is_cancelling_calls() || call_fail_reason(ctx, status, call).is_some() {
        let mut new_status = status.clone();
        let has_ended = end_call_if_unwanted(ctx, &mut new_status, call)?;
        if has_ended {
            ctx.update_status(call.id.task, status, &new_status)?;
            return Ok(true);
        }
    }

    // The start would be logged with an outdated time, and stop counting too early.
    if ctx.time_unconfirmed && call.group_key_rate().is_some() {
        return_call(ctx, call)?;
        return Ok(true);
    }
    return_call_if_outdated(ctx, status, call)
}

/// Returns the latest time at which a scheduled run may start. A run that has started before, or
/// was retried by an operator, does not expire.
fn expiry_of_occurrence(status: &TaskStatus, run: &Run) -> Option<Timestamp> {
    let expires = status.bounds.expires?;
    if !run.origin.is_scheduled() || run.has_started() || run.tries.before_retry.is_some() {
        return None;
    }
    Some(expires)
}

/// Stores a run with a new attempt on `session`, and tells the leader to send that attempt to the
/// worker. Returns the attempt's token.
fn start_attempt(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    old: &Run,
    item: AssignItem,
    session: &Session,
) -> Result<AttemptToken, StorageFault> {
    count_start(ctx, old)?;
    let token = ctx.new_attempt_token();

    let lease_ms = match old.isolation() {
        Some(Isolation::Alone) => status.lease_ms().max(lease::LONE_RUN_LEASE_MS_MIN),
        _ => status.lease_ms(),
    };
    let is_at_most_once = status.policy.delivery == Some(DeliveryGuarantee::AtMostOnce);
    // A run that must execute alone gets its grant only once the worker's other runs have ended.
    let is_granted = item.grant && !item.prefetch && old.isolation().is_none();
    let state = if lease::needs_grant(is_at_most_once, lease_ms) && !is_granted {
        RunState::Assigned { token, session: item.session }
    } else {
        RunState::Running { token, session: item.session }
    };

    let mut new = old.clone();
    new.state = state;
    new.reason = RunReason::None;
    new.has_left_group = false;
    begin_attempt(&mut new, token, session, &status.policy, lease_ms, item.prefetch, ctx.now());
    ctx.update_run(old, &new)?;

    ctx.emit_effect(LeaderHint::StartAttempt {
        run: item.run,
        token,
        session: item.session,
        namespace: hash::identity_hash(old.namespace.as_bytes()),
    });
    // Leave child runs out of the start statistics, because their parent's start was already
    // counted.
    if old.attempts_count == 0 && old.child.is_none() {
        record_first_start(ctx, status, old);
    }
    Ok(token)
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
    let session = update_reporting_session(ctx, holder, position)?;
    if session.closing {
        return Err(Rejection::NoSession { session: holder }.into());
    }

    let mut new = old.clone();
    new.state = RunState::Running { token, session: holder };
    if let Some(position) = position
        && let Some(attempt) = new.attempts.last_mut()
    {
        attempt.journal_length = position.length;
    }
    ctx.update_run(&old, &new)?;
    Ok(Reply::Done)
}
