//! Decides whether a caller may have its command carried out.
//!
//! Nodes check calls before they propose them, to answer early. The binding decision is made here, at the command's place in the log: once
//! a revocation is applied, no command under that token has an effect, whichever node has proposed or forwarded it.

use super::ctx::{ApplyContext, HandlerError};
use crate::access::{Access, Principal, denied_error};
use crate::alerts::problem::Problem;
use crate::call::Call;
use crate::command::{AccessChange, Command, CommandWithOrigin};
use crate::error::Rejection;
use crate::workers::session::NODE_QUEUE;
use std::rc::Rc;

/// Rejects a command that its caller may not ask for, and makes the caller the current one.
pub(crate) fn authorize(ctx: &mut ApplyContext<'_>, item: &CommandWithOrigin) -> Result<(), HandlerError> {
    let mut access = ctx.load_access(item.principal)?;
    if !access.rights.more.is_empty() {
        access = Rc::new(Access::clone(&access).for_call(call_to_authorize(item)));
    }
    ctx.by.clone_from(&access.name);
    ctx.trace = item.trace;
    if item.command.call() == Call::Connect {
        // A worker's report can create further runs. The worker must not be recorded as their creator.
        ctx.by.clear();
    }
    ctx.caller = access.clone();
    if item.principal == Principal::Leader {
        return Ok(());
    }
    access.check_call(call_to_authorize(item), None)?;
    match &item.command {
        Command::SessionOpen { worker, labels, queues, .. } => access.check_worker(worker, labels, queues)?,
        Command::Submit { spec, .. } | Command::Update { spec, .. } => {
            if matches!(item.command, Command::Submit { .. }) {
                access.check_namespace(&spec.namespace)?;
            }
            let is_of_nodes = spec.action.queue.as_deref() == Some(NODE_QUEUE);
            if is_of_nodes && access.check_call(Call::Backup, None).is_err() {
                return Err(node_queue_error("only admins can submit tasks to it").into());
            }
        }
        Command::SetCalendar { namespace, calendar, .. } => {
            access.check_namespace(namespace)?;
            if let Some(source) = &calendar.source {
                access.check_calendar_source(source)?;
            }
        }
        Command::DeleteCalendar { namespace, .. } | Command::SettleQueue { namespace, .. } => {
            access.check_namespace(namespace)?
        }
        Command::Access(change) => match &**change {
            AccessChange::SetSecret { namespace, .. } | AccessChange::DeleteSecret { namespace, .. } => {
                access.check_namespace(namespace)?;
            }
            _ => {}
        },
        // The context hides tasks and runs of other namespaces.
        _ => {}
    }
    if access.rights.grants().any(|(_, _, tasks)| !tasks.is_any()) {
        hide_other_tasks(ctx, &item.command)?;
    }
    if access.check_call(Call::Backup, None).is_err() && changes_node_queue_task(ctx, &item.command)? {
        return Err(node_queue_error("only admins can change or start its tasks and runs").into());
    }
    Ok(())
}

/// Answers a command for a task to which the caller has no access as if the task did not exist. The context cannot do this: the end of a
/// run also changes its downstream tasks, which the caller need not have access to.
fn hide_other_tasks(ctx: &ApplyContext<'_>, command: &Command) -> Result<(), HandlerError> {
    let (id, missing) = match (command, command.task()) {
        (Command::Retry { run } | Command::Cancel { run } | Command::Resolve { run, .. }, _) => {
            (run.task, Rejection::not_found(format!("run {run}")))
        }
        (_, Some(task)) => (ctx.resolve_task_ref(task)?, Rejection::unknown_task(task)),
        (_, None) => return Ok(()),
    };
    match ctx.find_status(id)? {
        Some(status) if ctx.caller.can_access_task(&ctx.staged, &status.namespace, id)? => Ok(()),
        _ => Err(missing.into()),
    }
}

/// Whether a command changes or starts a stored task of [`NODE_QUEUE`], or one of its runs. The handler rejects what is missing or hidden.
fn changes_node_queue_task(ctx: &ApplyContext<'_>, command: &Command) -> Result<bool, HandlerError> {
    let of_task = |id| ctx.status(id).map(|status| status.queue.as_deref() == Some(NODE_QUEUE));
    let found = match command {
        // A run keeps its queue when its task gets another one.
        Command::Retry { run } | Command::Cancel { run } | Command::Resolve { run, .. } => {
            ctx.run(*run).and_then(|run| Ok(run.queue.as_deref() == Some(NODE_QUEUE) || of_task(run.id.task)?))
        }
        Command::DismissProblem(id) => {
            Problem::read(&ctx.staged, id)?.and_then(|problem| problem.report.task).map_or(Ok(false), of_task)
        }
        command => command.task().map_or(Ok(false), |task| ctx.resolve_task_ref(task).and_then(of_task)),
    };
    match found {
        Err(HandlerError::Reject(_)) => Ok(false),
        found => found,
    }
}

/// Returns the call whose permission a command needs. Revoking the caller's own token is a logout, which needs no admin.
pub(crate) fn call_to_authorize(item: &CommandWithOrigin) -> Call {
    match &item.command {
        Command::Access(change) => match **change {
            AccessChange::RevokeToken { id } if item.principal == Principal::Token(id) => Call::Logout,
            _ => item.command.call(),
        },
        command => command.call(),
    }
}

fn node_queue_error(problem: &str) -> Rejection {
    denied_error(format!("the queue {NODE_QUEUE:?} is for the cluster itself; {problem}"))
}

impl ApplyContext<'_> {
    /// Returns what a principal may do. It is read once per entry, and again after access records have changed.
    pub(crate) fn load_access(&mut self, principal: Principal) -> Result<Rc<Access>, HandlerError> {
        if let Some(known) = self.callers.get(&principal) {
            return Ok(known.clone());
        }
        let access = Rc::new(Access::read_at(&self.staged, principal, || Ok(self.now()))??);
        self.callers.insert(principal, access.clone());
        Ok(access)
    }
}
