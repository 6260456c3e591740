//! Stores and deletes notifications. A notification is stored atomically with the change that
//! causes it.
//!
//! The notifications that wait to be sent form a queue: they are numbered from `notice_head` up to
//! `notice_tail`. They can be deleted in any order, so the queue can have holes.
//!
//! A task can follow cron's rule, by which any output is worth a message. A successful run of such
//! a task that has output ends with the reason `Printed`. Receivers are told only when the task
//! *begins* to print, and not for each such run.

use crate::alerts::channel::Channel;
use crate::alerts::notice::{Event, Notification};
use crate::alerts::problem::find_receivers;
use crate::alerts::report::{Incident, Report, RunSummary};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::{LeaderHint, Reply};
use crate::error::StorageFault;
use crate::ids::RunId;
use crate::limits;
use crate::run::{Run, RunState};
use crate::tables::Key;
use crate::task::{FLAPPING_GAP_MS_MAX, NotifyRule, NotifyTarget, TaskStatus};

/// Number of earlier runs that are searched for output, so that a task that prints now and then is
/// not announced each time.
const PRINTING_RUNS_MAX: usize = 60;

/// Stores a notification that a run has ended, for each receiver that subscribes to the end of
/// every run. If the task has begun to print, the receivers of its problems get one too, except
/// for pagers: output is not an incident.
pub(crate) fn notify_of_end(
    ctx: &mut ApplyContext<'_>,
    status: &TaskStatus,
    run: &Run,
) -> Result<(), StorageFault> {
    for rule in &status.policy.notify {
        let NotifyRule::End(to) = rule else { continue };
        notify_of_run(ctx, to.clone(), run, Incident::RunEnded)?;
    }

    if !run.reason.has_printed() || has_printed_before(ctx, run.id)? {
        return Ok(());
    }

    for to in find_receivers(&ctx.staged, &status.namespace, &status.policy.notify)? {
        let channel = match to.channel() {
            Some(name) => Channel::read(&ctx.staged, name)?,
            None => None,
        };
        let is_pager = channel.is_some_and(|channel| channel.format.tracks_incidents());
        if !is_pager {
            notify_of_run(ctx, to, run, Incident::Printed)?;
        }
    }
    Ok(())
}

/// Whether an earlier run of the task has printed output. The search goes back from `id`, and stops
/// at the first run that succeeded without output and ended more than [`FLAPPING_GAP_MS_MAX`] ago.
fn has_printed_before(ctx: &ApplyContext<'_>, id: RunId) -> Result<bool, StorageFault> {
    let recent_since = ctx.now().plus_millis(-FLAPPING_GAP_MS_MAX);
    for number in (1..id.number).rev().take(PRINTING_RUNS_MAX) {
        let Some(run) = ctx.find_run(RunId { number, ..id })? else {
            continue;
        };
        if run.reason.has_printed() {
            return Ok(true);
        }
        if run.state == RunState::Finished && run.times.ended_at < Some(recent_since) {
            break;
        }
    }
    Ok(false)
}

/// Queues a notification about the end of a run. `incident` builds its incident from the run's
/// summary.
fn notify_of_run(
    ctx: &mut ApplyContext<'_>,
    to: NotifyTarget,
    run: &Run,
    incident: fn(RunSummary) -> Incident,
) -> Result<(), StorageFault> {
    let event = Event::End {
        state: run.state,
        reason: run.reason.clone(),
        exit_code: run.exit_code,
        attempts: run.attempts_count,
        scheduled_at: run.scheduled_at,
    };
    let summary = RunSummary::new(run, ctx.now());
    let report = Report::for_run(&ctx.staged, run, incident(summary))?;

    let namespace = run.namespace.clone();
    let notice = Notification { to, namespace, at: ctx.now(), event, report };
    notify(ctx, &notice);
    Ok(())
}

/// Queues a notification for sending. If a namespace has more than its share of the queued
/// notifications, the leader drops the excess.
pub(crate) fn notify(ctx: &mut ApplyContext<'_>, notice: &Notification) {
    ctx.insert_charged(&notice.namespace, &Key::Notice(ctx.meta.notice_tail), notice);
    ctx.meta.notice_tail += 1;
    ctx.emit_effect(LeaderHint::WakeNotifier);
}

/// Deletes the given notifications, and advances the head of the notification queue past the
/// deleted entries.
pub(crate) fn delete_notices(
    ctx: &mut ApplyContext<'_>,
    numbers: &[u64],
) -> Result<Reply, HandlerError> {
    let mut count = 0;
    for number in numbers.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        let key = Key::Notice(*number);
        if let Some(notice) = ctx.get::<Notification>(&key)? {
            ctx.delete_charged(&notice.namespace, &key)?;
            count += 1;
        }
    }

    for _ in 0..limits::ITEMS_PER_COMMAND_MAX {
        let head = ctx.meta.notice_head;
        if head == ctx.meta.notice_tail || ctx.get::<Notification>(&Key::Notice(head))?.is_some() {
            break;
        }
        ctx.meta.notice_head += 1;
    }

    Ok(Reply::Count { count, more: false })
}
