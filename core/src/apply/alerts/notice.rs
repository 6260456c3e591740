//! Stores and deletes notifications. A notification is stored atomically with the change that causes it.

use crate::alerts::notice::{Event, Notification};
use crate::alerts::report::{Incident, Report, RunSummary};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::{LeaderHint, Reply};
use crate::error::StorageFault;
use crate::limits;
use crate::run::Run;
use crate::tables::Key;
use crate::task::{NotifyRule, TaskStatus};

impl ApplyContext<'_> {
    /// Stores a notification that a run has ended, for each receiver that subscribes to the end of every run.
    pub(crate) fn notify_of_end(&mut self, status: &TaskStatus, run: &Run) -> Result<(), StorageFault> {
        for rule in &status.policy.notify {
            let NotifyRule::End(to) = rule else { continue };
            let event = Event::End {
                state: run.state,
                reason: run.reason.clone(),
                exit_code: run.exit_code,
                attempts: run.attempts_count,
                scheduled_at: run.scheduled_at,
            };
            self.notify(&Notification {
                to: to.clone(),
                namespace: status.namespace.clone(),
                at: self.now(),
                event,
                report: Report::for_run(&self.staged, run, Incident::RunEnded(RunSummary::new(run, self.now())))?,
            });
        }
        Ok(())
    }

    /// Queues a notification for sending. If a namespace has more than its share of the queued notifications, the leader drops the excess.
    pub(crate) fn notify(&mut self, notice: &Notification) {
        self.put(&Key::Notice(self.meta.notice_tail), notice);
        self.meta.notice_tail += 1;
        self.emit_effect(LeaderHint::WakeNotifier);
    }
}

/// Deletes the given notifications, and advances the head of the notification queue past the deleted entries.
pub(crate) fn delete_notices(ctx: &mut ApplyContext<'_>, numbers: &[u64]) -> Result<Reply, HandlerError> {
    let mut count = 0;
    for number in numbers.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        let key = Key::Notice(*number);
        if ctx.get::<Notification>(&key)?.is_some() {
            ctx.delete(&key);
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
