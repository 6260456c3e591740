//! Sets and deletes the rules of namespaces, and counts their tasks.
//!
//! A namespace needs no record to be used: it has one only while it has rules. So deleting a
//! namespace here removes its rules, and leaves its tasks alone.

use crate::access::{Namespace, NamespaceRules};
use crate::apply::access::channel::require_channel;
use crate::apply::ctx::{ApplyContext, HandlerError, require_unchanged};
use crate::command::Reply;
use crate::error::{Rejection, StorageFault, reject_if};
use crate::limits;
use crate::tables::Key;
use crate::task::{TaskStatus, validate};

/// Delay after which a client may submit a task again if its namespace was full.
const QUOTA_RETRY_AFTER_MS: u64 = 5000;

/// Creates or replaces the rules of a namespace.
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
    let old_generation = old.as_ref().map_or(0, |old| old.generation);
    require_unchanged("namespace", name, generation, old_generation)?;

    if old.is_none() {
        let namespaces_max = limits::NAMESPACES_MAX;
        reject_if(
            ctx.meta.namespaces >= namespaces_max,
            "namespace",
            format_args!(
                "{namespaces_max} namespaces have rules, which is the maximum; delete the rules of \
                 another one"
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
    // If no namespace has rules, none has a quota, and the read below can be saved.
    if ctx.meta.namespaces == 0 {
        return Ok(());
    }
    let Some(tasks_max) = NamespaceRules::read(&ctx.staged, namespace)?.tasks_max else {
        return Ok(());
    };

    let task_count: u64 = ctx.get(&Key::TaskCount(namespace))?.unwrap_or(0);
    if task_count >= tasks_max {
        let message = format!(
            "namespace {namespace:?} has {tasks_max} tasks that have a name or have not ended, \
             which is its maximum; dequeue some, because a task with a name stays after its end"
        );
        return Err(Rejection::overloaded(message, QUOTA_RETRY_AFTER_MS).into());
    }
    Ok(())
}

/// Updates the number of tasks that count towards a namespace's quota, when a task's status
/// changes from `old` to `new`.
pub(crate) fn update_task_count(
    ctx: &mut ApplyContext<'_>,
    old: Option<&TaskStatus>,
    new: Option<&TaskStatus>,
) -> Result<(), StorageFault> {
    let was_counted = old.is_some_and(TaskStatus::uses_task_quota);
    let is_counted = new.is_some_and(TaskStatus::uses_task_quota);

    if was_counted != is_counted
        && let Some(status) = new.or(old)
    {
        let change = if is_counted { 1 } else { -1 };
        ctx.add_to_count(&Key::TaskCount(&status.namespace), change)?;
    }
    Ok(())
}
