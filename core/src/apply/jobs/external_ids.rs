//! Handles `CancelById`, which cancels calls by their *external id*.
//!
//! An external id is the caller's own name for a call, such as the id of a task in another job
//! library. It only finds calls: several may have the same id, and all jobs of a namespace share
//! their ids.
//!
//! A caller may know an id before its call exists, as for the later links of a chain. So a
//! cancelled id is remembered for a day, and [`has_cancelled_id`] is asked before each attempt. The
//! same check ends a call that was spared because it had started, should it want another attempt.

use crate::access::account::Fullness;
use crate::access::denied_error;
use crate::api_method::ApiMethod;
use crate::apply::accounts::door::limit_growth;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::apply::requests::register_key;
use crate::apply::runs::stop_run;
use crate::command::{LeaderHint, Reply, StoredReply};
use crate::error::StorageFault;
use crate::ids::RunId;
use crate::jobs::calls::calls_with_external_id;
use crate::run::reason::StopReason;
use crate::run::{Run, RunState};
use crate::tables::Key;

/// A cancelled id is stored as a request key of this owner, which no token has. So it shares the
/// quota and the expiry of request keys.
const CANCELLED_IDS_OWNER: u64 = u64::MAX;

/// Maximum number of calls that one command examines. Further calls with the same id are cancelled
/// when their turn comes.
const EXAMINED_CALLS_MAX: usize = 100;

/// Cancels the calls with an external id, and returns those that had not ended. With
/// `spares_started`, a call that has started runs to the end of its attempt.
pub(crate) fn cancel_by_id(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    external_id: &str,
    spares_started: bool,
) -> Result<Vec<RunId>, HandlerError> {
    if !ctx.caller.can_access_namespace(namespace) {
        let message = format!("an external id needs access to all tasks of {namespace:?}");
        return Err(denied_error(message).into());
    }
    ctx.require_entry_capacity()?;
    remember_cancelled_id(ctx, namespace, external_id)?;

    let mut unfinished = Vec::new();
    let ids = calls_with_external_id(&ctx.staged, namespace, external_id, None, EXAMINED_CALLS_MAX);
    for id in ids? {
        let run = ctx.listed_run(id)?;
        if run.call_stage().is_none_or(|stage| stage.is_ended()) {
            continue;
        }

        unfinished.push(id);
        if spares_started && matches!(run.state, RunState::Running { .. }) {
            recall_if_prefetched(ctx, &run)?;
        } else {
            ctx.change_status(id.task, |ctx, status| {
                stop_run(ctx, status, &run, StopReason::Cancelled)
            })?;
        }
    }

    // An id that cancels nothing frees no room, and is stored for a day.
    if unfinished.is_empty() {
        limit_growth(ctx, Fullness::Full)?;
    }
    Ok(unfinished)
}

fn remember_cancelled_id(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    external_id: &str,
) -> Result<(), HandlerError> {
    let key = Key::CallerRequest(namespace, external_id, CANCELLED_IDS_OWNER);
    if ctx.get::<StoredReply>(&key)?.is_some() {
        return Ok(());
    }

    let charged_namespace = register_key(ctx, namespace, external_id, CANCELLED_IDS_OWNER)?;
    let record = StoredReply { method: ApiMethod::CancelById, content: 0, reply: Reply::Done };
    ctx.insert_charged(&charged_namespace, &key, &record);
    Ok(())
}

/// Asks the worker of a prefetched call to give it back. Only the worker knows whether it has
/// started.
fn recall_if_prefetched(ctx: &mut ApplyContext<'_>, run: &Run) -> Result<(), StorageFault> {
    let Some((token, session)) = run.state.current_attempt_and_session() else { return Ok(()) };
    if !run.attempts.last().is_some_and(|attempt| attempt.is_prefetched) {
        return Ok(());
    }

    // No job has generation 0, so the call counts as outdated, and a new leader repeats the recall.
    ctx.update_run(run, &Run { generation: 0, ..run.clone() })?;
    ctx.emit_effect(LeaderHint::Recall { run: run.id, token, session });
    Ok(())
}

/// Whether a call must get no attempt, because its external id was cancelled. An operator's retry
/// overrules that.
pub(crate) fn has_cancelled_id(ctx: &ApplyContext<'_>, run: &Run) -> Result<bool, StorageFault> {
    let Some(external_id) = run.external_id() else { return Ok(false) };
    if run.tries.before_retry.is_some() {
        return Ok(false);
    }

    let key = Key::CallerRequest(&run.namespace, external_id, CANCELLED_IDS_OWNER);
    Ok(ctx.get::<StoredReply>(&key)?.is_some())
}
