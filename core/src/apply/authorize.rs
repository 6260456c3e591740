//! Checks that a caller is authorized to issue its command.
//!
//! Nodes also check requests before proposing them, but only to reject them early. The
//! authoritative check happens here, at the command's position in the log. So once a token's
//! revocation is applied, no command with that token takes effect, whichever node proposed or
//! forwarded it.
//!
//! The *principal* of a command says who has sent it: the leader itself, a holder of the cluster
//! key, or the holder of a token. The leader may do everything. For the others, [`authorize`]
//! checks in this order:
//!
//! 1. The token or key is still valid.
//! 2. The caller's role allows the command's API method.
//! 3. The caller may use the worker name, namespace or queue that the command names.
//! 4. If the caller's rights cover only some tasks, the command's task is one of them.
//! 5. Only an admin acts on a task in [`NODE_QUEUE`], whose runs execute on the nodes themselves.

use std::rc::Rc;

use super::ctx::{ApplyContext, HandlerError};
use crate::access::{Access, Principal, denied_error};
use crate::alerts::problem::Problem;
use crate::api_method::ApiMethod;
use crate::command::{AccessChange, Command, CommandWithOrigin};
use crate::error::Rejection;
use crate::run::queue::NODE_QUEUE;

/// Rejects a command if its caller is not authorized. Also stores the caller in `ctx`, for the
/// command's handler.
pub(crate) fn authorize(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
) -> Result<(), HandlerError> {
    let mut access = load_access(ctx, item.principal)?;

    // A person who has signed on can have different roles in different namespaces. Keep only the
    // grants whose role allows this method, so that the handlers can ignore roles.
    let has_several_grants = !access.rights.more.is_empty();
    if has_several_grants {
        let method = method_to_authorize(item);
        access = Rc::new(Access::clone(&access).for_method(method));
    }

    ctx.by.clone_from(&access.name);
    ctx.trace = item.trace;
    if item.command.method() == ApiMethod::Connect {
        // Clear the caller's name, because a worker's report can create further runs, and the
        // worker must not be recorded as their creator.
        ctx.by.clear();
    }
    ctx.caller = access.clone();

    if item.principal == Principal::Leader {
        return Ok(());
    }

    access.check_method(method_to_authorize(item), None)?;
    check_arguments(&access, &item.command)?;

    let is_limited_to_some_tasks = access.rights.grants().any(|(_, _, tasks)| !tasks.is_any());
    if is_limited_to_some_tasks {
        require_access_to_task(ctx, &item.command)?;
    }

    if !can_use_node_queue(&access) && changes_node_queue_task(ctx, &item.command)? {
        return Err(node_queue_error("only admins can change or start its tasks and runs").into());
    }
    Ok(())
}

/// Rejects a command that names a worker, a namespace or a queue that the caller may not use.
fn check_arguments(access: &Access, command: &Command) -> Result<(), HandlerError> {
    match command {
        Command::SessionOpen { worker, labels, queues, .. } => {
            access.check_worker(worker, labels, queues)?
        }
        Command::Submit { spec, .. } | Command::Update { spec, .. } => {
            if matches!(command, Command::Submit { .. }) {
                access.check_namespace(&spec.namespace)?;
            }

            let is_in_node_queue = spec.action.queue.as_deref() == Some(NODE_QUEUE);
            if is_in_node_queue && !can_use_node_queue(access) {
                return Err(node_queue_error("only admins can submit tasks to it").into());
            }
        }
        Command::SetCalendar { namespace, .. }
        | Command::DeleteCalendar { namespace, .. }
        | Command::SettleQueue { namespace, .. }
        | Command::CancelById { namespace, .. }
        | Command::Enqueue { namespace, .. } => access.check_namespace(namespace)?,
        Command::Access(change) => match &**change {
            AccessChange::SetSecret { namespace, .. }
            | AccessChange::DeleteSecret { namespace, .. } => {
                access.check_namespace(namespace)?;
            }
            _ => {}
        },
        // Other commands need no namespace check here, because `ApplyContext` hides tasks and runs
        // outside the caller's namespaces.
        _ => {}
    }
    Ok(())
}

/// Whether the caller may use [`NODE_QUEUE`], which takes the right to make backups.
fn can_use_node_queue(access: &Access) -> bool {
    access.check_method(ApiMethod::Backup, None).is_ok()
}

/// Rejects a command as "not found" if the caller has no access to the command's task.
/// `ApplyContext` cannot simply hide every inaccessible task, because ending a run must update its
/// downstream tasks even if the caller has no access to them.
fn require_access_to_task(ctx: &ApplyContext<'_>, command: &Command) -> Result<(), HandlerError> {
    let (id, rejection) = match (command.run(), command.task()) {
        (Some(run), _) => (run.task, Rejection::not_found(format!("run {run}"))),
        (_, Some(task)) => (ctx.resolve_task_ref(task)?, Rejection::unknown_task(task)),
        (_, None) => return Ok(()),
    };

    match ctx.find_status(id)? {
        Some(status) if ctx.caller.can_access_task(&ctx.staged, &status.namespace, id)? => Ok(()),
        _ => Err(rejection.into()),
    }
}

/// Whether a command changes or starts an existing task in [`NODE_QUEUE`], or a run of such a task.
/// Returns false if the task or run is missing or hidden from the caller, because the handler then
/// rejects the command anyway.
fn changes_node_queue_task(
    ctx: &ApplyContext<'_>,
    command: &Command,
) -> Result<bool, HandlerError> {
    match is_target_in_node_queue(ctx, command) {
        Err(HandlerError::Reject(_)) => Ok(false),
        result => result,
    }
}

/// Whether the run or task on which a command acts is in [`NODE_QUEUE`].
fn is_target_in_node_queue(
    ctx: &ApplyContext<'_>,
    command: &Command,
) -> Result<bool, HandlerError> {
    let task = if let Some(id) = command.run() {
        // Check the queues of both the run and its task, because a run keeps its queue when the
        // task moves to another queue.
        let run = ctx.run(id)?;
        if run.queue.as_deref() == Some(NODE_QUEUE) {
            return Ok(true);
        }
        Some(run.id.task)
    } else if let Command::DismissProblem(id) = command {
        Problem::read(&ctx.staged, id)?.and_then(|problem| problem.report.task)
    } else if let Some(task) = command.task() {
        Some(ctx.resolve_task_ref(task)?)
    } else {
        None
    };

    let Some(task) = task else {
        return Ok(false);
    };
    Ok(ctx.status(task)?.queue.as_deref() == Some(NODE_QUEUE))
}

/// Returns the API method whose permission this command requires. Revoking the caller's own token
/// counts as a logout, which needs no admin rights.
pub(crate) fn method_to_authorize(item: &CommandWithOrigin) -> ApiMethod {
    match &item.command {
        Command::Access(change) => match **change {
            AccessChange::RevokeToken { id } if item.principal == Principal::Token(id) => {
                ApiMethod::Logout
            }
            _ => item.command.method(),
        },
        command => command.method(),
    }
}

fn node_queue_error(message: &str) -> Rejection {
    denied_error(format!("the queue {NODE_QUEUE:?} is for the cluster itself; {message}"))
}

/// Returns a principal's rights. The result is cached until the log entry ends or an access
/// record changes.
pub(crate) fn load_access(
    ctx: &mut ApplyContext<'_>,
    principal: Principal,
) -> Result<Rc<Access>, HandlerError> {
    if let Some(cached) = ctx.callers.get(&principal) {
        return Ok(cached.clone());
    }

    // The outer error is a storage fault, and the inner error is a rejection.
    let access = Access::read_at(&ctx.staged, principal, || Ok(ctx.now()))??;
    let access = Rc::new(access);
    ctx.callers.insert(principal, access.clone());
    Ok(access)
}
