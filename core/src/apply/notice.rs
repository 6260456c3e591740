//! Notifications: each is stored with the change that causes it. Alarms.

use super::ctx::{ApplyContext, HandlerError};
use crate::codec::Kind;
use crate::command::{LeaderHint, Reply};
use crate::config::Config;
use crate::error::Rejection;
use crate::ids::TaskId;
use crate::limits;
use crate::notice::{Alarm, Event, Notification};
use crate::run::{LedgerLineContent, Run, RunState};
use crate::tables::{Key, View};
use crate::task::{NotifyEvent, NotifyTarget, TaskStatus};

impl<V: View> ApplyContext<'_, V> {
    /// Notifies the receivers of a run's new state. `recovered`: it finished after a failure.
    pub(super) fn notify_of_run(&mut self, status: &TaskStatus, run: &Run, shows_health: bool, recovered: bool) {
        let applies = |on| match on {
            NotifyEvent::End => run.state.is_terminal(),
            NotifyEvent::Failure => shows_health && matches!(run.state, RunState::Failed | RunState::Lost { .. }),
            NotifyEvent::Recovery => shows_health && run.state == RunState::Finished && recovered,
            NotifyEvent::Miss => false,
        };
        for notify in status.policy.notify.iter().filter(|notify| applies(notify.on)) {
            let event = Event::Run {
                on: notify.on,
                run: run.id,
                state: run.state,
                reason: run.reason.clone(),
                exit_code: run.exit_code,
                attempts: run.attempts_count,
                scheduled_at: run.scheduled_at,
                ended_at: run.ended_at,
            };
            self.notify(&notify.to, &status.namespace, event);
        }
    }

    /// Notifies the receivers of occurrences without a run, which the next ledger line records.
    pub(super) fn notify_of_missed_occurrences(&mut self, task: TaskId, status: &TaskStatus, fact: &LedgerLineContent) {
        let (first, last, count, reason) = match fact {
            LedgerLineContent::Missed {
                first,
                last,
                count,
                reason,
            } => (*first, *last, *count, reason),
            LedgerLineContent::Skipped { scheduled_at, reason } => (*scheduled_at, *scheduled_at, 1, reason),
            _ => return,
        };
        for notify in status
            .policy
            .notify
            .iter()
            .filter(|notify| notify.on == NotifyEvent::Miss)
        {
            let event = Event::Miss {
                task,
                line: status.ledger_lines,
                first,
                last,
                count,
                reason: reason.clone(),
            };
            self.notify(&notify.to, &status.namespace, event);
        }
    }

    /// Stores a notification. The leader drops those beyond the share of their namespace.
    fn notify(&mut self, to: &NotifyTarget, namespace: &str, event: Event) {
        let notice = Notification {
            to: to.clone(),
            namespace: namespace.to_owned(),
            at: self.now(),
            event,
        };
        self.put(&Key::Notice(self.meta.notice_tail), Kind::Notice, &notice);
        self.meta.notice_tail += 1;
        self.emit_effect(LeaderHint::WakeNotifier);
    }
}

/// Deletes notifications, and moves the head behind those that are gone.
pub(super) fn delete_notices<V: View>(ctx: &mut ApplyContext<'_, V>, numbers: &[u64]) -> Result<Reply, HandlerError> {
    let mut count = 0;
    for number in numbers.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        let key = Key::Notice(*number);
        if ctx.get::<Notification>(&key, Kind::Notice)?.is_some() {
            ctx.delete(&key);
            count += 1;
        }
    }
    for _ in 0..limits::ITEMS_PER_COMMAND_MAX {
        let head = ctx.meta.notice_head;
        if head == ctx.meta.notice_tail || ctx.get::<Notification>(&Key::Notice(head), Kind::Notice)?.is_some() {
            break;
        }
        ctx.meta.notice_head += 1;
    }
    Ok(Reply::Count { count, more: false })
}

/// Raises and ends alarms.
pub(super) fn update_alarms<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    raised: &[Alarm],
    over: &[String],
) -> Result<Reply, HandlerError> {
    let receivers = Config::read(&*ctx.staged)?.alarm_receivers().to_vec();
    let mut count = 0;
    for alarm in raised.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        let key = Key::Alarm(&alarm.name);
        let known: Option<Alarm> = ctx.get(&key, Kind::Alarm)?;
        if known.is_none() && ctx.meta.alarms >= limits::ALARMS_MAX {
            return Err(Rejection::overloaded(
                format!("there are {} alarms, which is the maximum", limits::ALARMS_MAX),
                60_000,
            )
            .into());
        }
        let since = known.as_ref().map_or(ctx.now(), |known| known.since);
        let alarm = Alarm { since, ..alarm.clone() };
        ctx.put(&key, Kind::Alarm, &alarm);
        if known.is_none() {
            ctx.meta.alarms += 1;
            count += 1;
            notify_alarm_receivers(ctx, &receivers, &alarm, false);
        }
    }
    for name in over.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        let key = Key::Alarm(name);
        let Some(alarm) = ctx.get::<Alarm>(&key, Kind::Alarm)? else {
            continue;
        };
        ctx.delete(&key);
        ctx.meta.alarms -= 1;
        count += 1;
        notify_alarm_receivers(ctx, &receivers, &alarm, true);
    }
    Ok(Reply::Count { count, more: false })
}

fn notify_alarm_receivers<V: View>(
    ctx: &mut ApplyContext<'_, V>,
    receivers: &[NotifyTarget],
    alarm: &Alarm,
    over: bool,
) {
    for to in receivers {
        let alarm = alarm.clone();
        ctx.notify(to, "", Event::Alarm { alarm, over });
    }
}
