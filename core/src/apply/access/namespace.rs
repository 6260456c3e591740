//! Sets and deletes the rules of namespaces, and counts their tasks.

use crate::access::{Namespace, NamespaceRules};
use crate::apply::access::channel::require_channel;
use crate::apply::ctx::{ApplyContext, HandlerError, require_unchanged};
use crate::command::Reply;
use crate::error::{Rejection, StorageFault, reject_if};
use crate::limits;
use crate::tables::Key;
use crate::task::{TaskStatus, validate};

pub(super) fn set(
    ctx: &mut ApplyContext<'_>,
    name: &str,
    rules: &NamespaceRules,
    generation: Option<u64>,
) -> Result<Reply, HandlerError> {
    validate::validate_name("namespace", name)?;
    rules.validate()?;
    for channel in &rules.notify {
        require_channel(ctx, "notify", channel)?;
    }
    let old: Option<Namespace> = ctx.get(&Key::Namespace(name))?;
    require_unchanged("namespace", name, generation, old.as_ref().map_or(0, |old| old.generation))?;
    let most = limits::NAMESPACES_MAX;
    if old.is_none() {
        reject_if(
            ctx.meta.namespaces >= most,
            "namespace",
            format_args!(
                "{most} namespaces have rules, which is the maximum; delete the rules of another \
                 one"
            ),
        )?;
        ctx.meta.namespaces += 1;
    }
    let record = Namespace { rules: rules.clone(), generation: ctx.index() };
    ctx.put(&Key::Namespace(name), &record);
    Ok(Reply::Done)
}

pub(super) fn delete(ctx: &mut ApplyContext<'_>, name: &str) -> Result<Reply, HandlerError> {
    let key = Key::Namespace(name);
    if ctx.get::<Namespace>(&key)?.is_none() {
        return Err(Rejection::not_found(format!("the record of namespace {name:?}")).into());
    }
    ctx.delete(&key);
    ctx.meta.namespaces -= 1;
    Ok(Reply::Done)
}

/// Rejects a new task if its namespace has the maximum number of tasks.
pub(crate) fn require_task_quota(
    ctx: &ApplyContext<'_>,
    namespace: &str,
) -> Result<(), HandlerError> {
    if ctx.meta.namespaces == 0 {
        return Ok(());
    }
    let most = NamespaceRules::read(&ctx.staged, namespace)?.tasks_max;
    match most {
        Some(most) if ctx.get(&Key::TaskCount(namespace))?.unwrap_or(0u64) >= most => {
            Err(Rejection::overloaded(
                format!(
                    "namespace {namespace:?} has {most} tasks that have a name or have not \
                     ended, which is its maximum; dequeue some, because a task with a name \
                     stays after its end"
                ),
                5000,
            )
            .into())
        }
        _ => Ok(()),
    }
}

/// Updates the number of tasks that count towards a namespace's quota, when a task's status
/// changes from `old` to `new`.
pub(crate) fn update_task_count(
    ctx: &mut ApplyContext<'_>,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) -> Result<(), StorageFault> {
    let counts = |status: Option<&TaskStatus>| status.is_some_and(TaskStatus::uses_task_quota);
    let change = i64::from(counts(new)) - i64::from(counts(old));
    if let Some(status) = new.or(old).filter(|_| change != 0) {
        ctx.add_to_count(&Key::TaskCount(&status.namespace), change)?;
    }
    Ok(())
}
