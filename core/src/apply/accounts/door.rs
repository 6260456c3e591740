//! The door of the cluster: the one place that refuses a command for lack of room.
//!
//! The check runs after the command's handler, on the accounts that the handler has grown. So it
//! needs to know nothing about what a command stores, and a refusal is rolled back like any other.

use crate::access::account::{Fullness, Usage};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::{Admission, Command, CommandWithOrigin};
use crate::error::{Rejection, StorageFault};
use crate::ids::RequestKey;
use crate::run::RunState;
use crate::tables::DiskLevel;

/// Time after which a request should be repeated if there was no room for it.
const RETRY_AFTER_MS: u64 = 5000;

/// Rejects the command that has just been handled, if it has grown an account further than its kind
/// may.
pub(crate) fn admit(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
) -> Result<(), HandlerError> {
    // A key that the caller has chosen is stored for a day, whatever the command does.
    let has_caller_key = matches!(item.request, Some(RequestKey::Caller { .. }));

    match item.command.admission() {
        Admission::NewWork if is_continuation(ctx, &item.command)? => {
            limit_growth(ctx, Fullness::Closed)
        }
        Admission::NewWork => limit_growth(ctx, Fullness::Open),
        Admission::Deployment if ctx.meta.disks.level == DiskLevel::Low => {
            limit_growth(ctx, Fullness::Open)
        }
        Admission::Deployment => limit_growth(ctx, Fullness::Full),
        Admission::AcceptedWork | Admission::Relief if has_caller_key => {
            limit_growth(ctx, Fullness::Full)
        }
        Admission::AcceptedWork | Admission::Relief => Ok(()),
    }
}

/// Whether a command only enqueues calls that continue one running run. That run holds a slot until
/// they are stored, so a refusal could block the workers that would make room.
fn is_continuation(ctx: &ApplyContext<'_>, command: &Command) -> Result<bool, StorageFault> {
    let Command::Enqueue { namespace, calls, .. } = command else { return Ok(false) };
    let Some(id) = calls.first().and_then(|call| call.continues) else { return Ok(false) };

    let has_one_origin = calls.iter().all(|call| call.continues == Some(id));
    if !has_one_origin || ctx.meta.disks.level == DiskLevel::Low {
        return Ok(false);
    }

    let Some(run) = ctx.find_run(id)? else { return Ok(false) };
    Ok(run.namespace == *namespace && matches!(run.state, RunState::Running { .. }))
}

/// Rejects the current command if it has grown an account, and that account is now beyond the zone
/// `fullness_max`.
pub(crate) fn limit_growth(
    ctx: &mut ApplyContext<'_>,
    fullness_max: Fullness,
) -> Result<(), HandlerError> {
    for index in 0..ctx.accounts.before_command.len() {
        let (position, change_before) = ctx.accounts.before_command[index];
        let after = ctx.usage_with(position, ctx.accounts.accounts[position].change)?;
        if after.fullness() <= fullness_max {
            continue;
        }

        let before = ctx.usage_with(position, change_before)?;
        if after.used_bytes() > before.used_bytes() {
            let namespace = &ctx.accounts.accounts[position].namespace;
            return Err(no_room_error(namespace, &before).into());
        }
    }
    Ok(())
}

/// Returns the rejection of a command for which a namespace has no room.
pub(crate) fn no_room_error(namespace: &str, usage: &Usage) -> Rejection {
    if usage.disks.level == DiskLevel::Low {
        let message = "too few nodes have free disk space; free up space, or delete tasks and runs";
        return Rejection::overloaded(message, RETRY_AFTER_MS);
    }

    let message = format!(
        "namespace {namespace:?} takes {} bytes, and this request would exceed its quota of {}; \
         add workers, cancel or dismiss calls, or raise the quota with `schedcli namespace set \
         {namespace} --backlog-max SIZE`",
        usage.used_bytes(),
        usage.quota()
    );
    Rejection::overloaded(message, RETRY_AFTER_MS)
}
