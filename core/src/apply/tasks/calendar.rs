//! Handles `SetCalendar`, `DeleteCalendar` and `SourceRead`. These commands do not change any
//! task's next run time, because calendars are checked only when an occurrence is due.

use crate::apply::ctx::{ApplyContext, HandlerError, require_unchanged};
use crate::calendar::{Calendar, CalendarSpec, SourceStatus};
use crate::command::{LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::limits;
use crate::schedule::Bounds;
use crate::tables::{Key, keys};

/// Creates or replaces a calendar, and replies with its new generation.
pub(crate) fn set(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
    spec: &CalendarSpec,
    generation: Option<u64>,
) -> Result<Reply, HandlerError> {
    let old = calendar(ctx, namespace, name)?;
    require_calendar_generation(name, old.as_ref(), generation)?;
    if old.is_none() {
        update_calendar_count(ctx, namespace, 1)?;
    }

    let new_generation = advance_calendar_generation(ctx);
    let calendar =
        Calendar { spec: spec.clone(), generation: new_generation, changed_at: ctx.now() };
    ctx.put_charged(namespace, &Key::Calendar(namespace, name), &calendar)?;

    // Have the leader recheck all runs that wait for upstream occurrences. A run never waits for an
    // occurrence that a calendar excludes, so changing a calendar may change which occurrences
    // these runs need.
    ctx.emit_effect(LeaderHint::WakeReleaser { task: None, at: None });

    if spec.source.is_some() {
        // Record a successful fetch, because the leader fetched the calendar's source just before
        // proposing this command.
        let status = SourceStatus::after_success(ctx.now());
        ctx.put_charged(namespace, &Key::SourceStatus(namespace, name), &status)?;
    } else if old.is_some_and(|old| old.spec.source.is_some()) {
        ctx.delete_charged(namespace, &Key::SourceStatus(namespace, name))?;
    }

    Ok(Reply::Calendar { generation: calendar.generation })
}

/// Deletes a calendar, unless a task uses it.
pub(crate) fn delete(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
    generation: Option<u64>,
) -> Result<Reply, HandlerError> {
    let Some(old) = calendar(ctx, namespace, name)? else {
        let subject = format!("calendar {name:?} in namespace {namespace:?}");
        return Err(Rejection::not_found(subject).into());
    };
    require_calendar_generation(name, Some(&old), generation)?;
    require_unused(ctx, namespace, name)?;

    ctx.delete_charged(namespace, &Key::Calendar(namespace, name))?;
    if old.spec.source.is_some() {
        ctx.delete_charged(namespace, &Key::SourceStatus(namespace, name))?;
    }

    update_calendar_count(ctx, namespace, -1)?;
    advance_calendar_generation(ctx);
    Ok(Reply::Done)
}

/// Records an attempt to read the source of a calendar. Neither the calendar nor its generation
/// changes.
pub(crate) fn record_source_fetch_attempt(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
    generation: u64,
    error: Option<&str>,
) -> Result<Reply, HandlerError> {
    let calendar = calendar(ctx, namespace, name)?;
    require_calendar_generation(name, calendar.as_ref(), Some(generation))?;

    let key = Key::SourceStatus(namespace, name);
    let Some(status) = ctx.get::<SourceStatus>(&key)? else {
        let subject = format!("the source of calendar {name:?} in namespace {namespace:?}");
        return Err(Rejection::not_found(subject).into());
    };

    let status = match error {
        Some(error) => status.after_failure(ctx.now(), error),
        None => SourceStatus::after_success(ctx.now()),
    };
    ctx.put_charged(namespace, &key, &status)?;
    Ok(Reply::Done)
}

/// Increments and returns the cluster's calendar generation, so that `Fire` items that were planned
/// with the old calendars are rejected.
fn advance_calendar_generation(ctx: &mut ApplyContext<'_>) -> u64 {
    ctx.meta.calendar_generation += 1;
    ctx.meta.calendar_generation
}

fn require_calendar_generation(
    name: &str,
    old: Option<&Calendar>,
    expected: Option<u64>,
) -> Result<(), Rejection> {
    require_unchanged("calendar", name, expected, old.map_or(0, |old| old.generation))
}

/// Rejects the deletion of a calendar that tasks use, and names some of these tasks.
fn require_unused(ctx: &ApplyContext<'_>, namespace: &str, name: &str) -> Result<(), HandlerError> {
    let named_max = limits::CALENDAR_USERS_NAMED_MAX;
    let users = keys::CalendarUse::with(namespace).with(name).ids(&ctx.staged, named_max + 1)?;
    if users.is_empty() {
        return Ok(());
    }

    let ids: Vec<_> = users.iter().take(named_max).map(ToString::to_string).collect();
    let others = if users.len() > named_max { " and others" } else { "" };
    let state = format!("in use by task {}{others}", ids.join(", "));
    let advice = "dequeue these tasks, or set the calendar without days and intervals";
    Err(Rejection::wrong_state(format!("calendar {name:?}"), state, advice).into())
}

/// Adjusts the number of calendars in the namespace and in the cluster. Rejects an increase beyond
/// either limit.
fn update_calendar_count(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    change: i64,
) -> Result<(), HandlerError> {
    let count_in_namespace = ctx.add_to_count(&Key::CalendarCount(namespace), change)?;
    ctx.meta.calendars = ctx.meta.calendars.saturating_add_signed(change);

    if change > 0 && count_in_namespace > limits::CALENDARS_MAX {
        return Err(too_many_calendars("the namespace has", limits::CALENDARS_MAX));
    }
    if change > 0 && ctx.meta.calendars > limits::CALENDARS_TOTAL_MAX {
        return Err(too_many_calendars("there are", limits::CALENDARS_TOTAL_MAX));
    }
    Ok(())
}

fn too_many_calendars(subject: &str, limit: u64) -> HandlerError {
    let message = format!("{subject} {limit} calendars, the maximum; delete one that no task uses");
    Rejection::invalid("name", message).into()
}

fn calendar(
    ctx: &ApplyContext<'_>,
    namespace: &str,
    name: &str,
) -> Result<Option<Calendar>, StorageFault> {
    ctx.get(&Key::Calendar(namespace, name))
}

/// Rejects a task that names a missing calendar.
pub(crate) fn require_calendars(
    ctx: &ApplyContext<'_>,
    namespace: &str,
    bounds: &Bounds,
) -> Result<(), HandlerError> {
    for name in &bounds.calendars {
        if calendar(ctx, namespace, name)?.is_none() {
            let message = format!(
                "there is no calendar {name:?} in namespace {namespace:?}; create it first, \
                 for example: schedcli calendar set {name} --day 2027-01-01"
            );
            return Err(Rejection::invalid("schedule.calendars", message).into());
        }
    }
    Ok(())
}
