//! Writes the audit log. Changes that one caller makes in the same Raft log entry share an audit
//! line.
//!
//! Each line stores the hash of the line before it, so the lines form a chain in which a later
//! change shows.

use core::net::IpAddr;
use std::collections::BTreeMap;

use super::authorize::method_to_authorize;
use super::ctx::ApplyContext;
use crate::access::{AuditLine, AuditObject, AuditOutcome, Principal, Refusal};
use crate::api_method::ApiMethod;
use crate::command::{Command, CommandWithOrigin, Reply};
use crate::error::StorageFault;
use crate::ids::TaskRef;
use crate::limits;
use crate::tables::{AuditLogPart, AuditLogPosition, Key};
use crate::time::Timestamp;

/// Audit lines collected while a log entry is applied. They are written after the entry's last
/// command.
#[derive(Default)]
pub(crate) struct PendingAuditLines(BTreeMap<AuditLineKey, PendingAuditLine>);

/// Groups requests into audit lines. Requests share a line if all of these fields are equal.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AuditLineKey {
    log: AuditLogPart,
    principal: Option<Principal>,
    address: Option<IpAddr>,
    method: ApiMethod,
    is_refused: bool,
}

#[derive(Default)]
struct PendingAuditLine {
    name: String,
    /// Number of refused requests.
    refused: u64,
    objects: Vec<AuditObject>,
}

impl PendingAuditLines {
    /// Adds an object to the line for a caller's successful requests.
    pub(crate) fn add_done(
        &mut self,
        method: ApiMethod,
        principal: Principal,
        name: &str,
        address: Option<IpAddr>,
        object: AuditObject,
    ) {
        let key = AuditLineKey {
            log: AuditLogPart::for_method(method),
            principal: Some(principal),
            address,
            method,
            is_refused: false,
        };

        let line = self.0.entry(key).or_default();
        name.clone_into(&mut line.name);
        line.objects.push(object);
    }

    /// Adds an audit line for rejected requests that the leader has counted.
    pub(crate) fn add_refused(&mut self, refusal: &Refusal, name: String) {
        let key = AuditLineKey {
            log: AuditLogPart::Tasks,
            principal: refusal.principal,
            address: refusal.address,
            method: refusal.method,
            is_refused: true,
        };

        let line = self.0.entry(key).or_default();
        line.name = name;
        line.refused = line.refused.saturating_add(refusal.times);
    }
}

/// Adds an accepted command to the audit log. The leader's own commands are left out, unless they
/// change access records.
pub(crate) fn record_command(ctx: &mut ApplyContext<'_>, item: &CommandWithOrigin, reply: &Reply) {
    if item.principal == Principal::Leader && !matches!(item.command, Command::Access(_)) {
        return;
    }
    let Some(object) = changed_object(&item.command, reply) else {
        return;
    };

    let method = method_to_authorize(item);
    ctx.lines.add_done(method, item.principal, &ctx.caller.name, item.address, object);
}

/// Returns the object that a command has changed, or `None` for worker reports and internal
/// bookkeeping, which are not audited.
fn changed_object(command: &Command, reply: &Reply) -> Option<AuditObject> {
    Some(match (command, reply) {
        (_, Reply::Task { unchanged: true, .. }) => return None,
        (_, Reply::Task { id, .. }) => AuditObject::Task(*id),
        (_, Reply::Run { run: Some(run), .. }) => AuditObject::Run(*run),
        (_, Reply::Run { run: None, task }) => AuditObject::Task(*task),
        (
            Command::SetCalendar { namespace, name, .. }
            | Command::DeleteCalendar { namespace, name, .. },
            _,
        ) => AuditObject::Calendar { namespace: namespace.clone(), name: name.clone() },
        (
            Command::DrainWorker { worker, .. }
            | Command::UndrainWorker { worker }
            | Command::ForgetWorker { worker },
            _,
        ) => AuditObject::Worker(worker.clone()),
        // Audit only new sessions, not a worker that reconnects to its old one. A session's id is
        // the log position of its first opening, and `opened_at_position` is that of its newest
        // opening, so the two are equal only for a new session.
        (Command::SessionOpen { worker, .. }, Reply::Session { id, opened_at_position, .. })
            if id.0 == *opened_at_position =>
        {
            AuditObject::Worker(worker.clone())
        }
        (Command::DismissProblem(id), _) => AuditObject::Problem(id.clone()),
        (Command::SettleQueue { namespace, queue, .. }, _) => {
            AuditObject::Queue { namespace: namespace.clone(), name: queue.clone() }
        }
        (Command::Enqueue { .. }, Reply::Runs(runs)) => match runs[..] {
            [] => return None,
            [only] => AuditObject::Run(only),
            [first, .., last] => AuditObject::Runs { first, last },
        },
        (Command::Configure { .. }, _) => AuditObject::Settings,
        (Command::ClearSpool { .. }, _) => AuditObject::Spool,
        (Command::Shutdown { .. } | Command::Start, _) => AuditObject::Scheduler,
        (Command::ResetClock { .. }, _) => AuditObject::Clock,
        (Command::Upgrade { .. }, _) => AuditObject::FeatureLevel,
        (Command::Access(change), reply) => change.changed_object(reply)?,
        // Any other command is audited only if it names a task.
        (command, _) => match command.task()? {
            TaskRef::Id(id) => AuditObject::Task(*id),
            TaskRef::Name { namespace, name } => {
                AuditObject::NamedTask { namespace: namespace.clone(), name: name.clone() }
            }
        },
    })
}

/// Writes the audit lines for the current log entry. If the audit log then exceeds its size
/// limit, this deletes the oldest lines.
pub(crate) fn write_audit(ctx: &mut ApplyContext<'_>) {
    let PendingAuditLines(pending_lines) = std::mem::take(&mut ctx.lines);
    for (key, pending) in pending_lines {
        let mut head = ctx.meta.audit[key.log as usize];
        let outcome = if key.is_refused {
            AuditOutcome::Refused(pending.refused)
        } else {
            AuditOutcome::Done
        };
        let line = AuditLine {
            previous: head.hash,
            at: ctx.now(),
            index: ctx.index(),
            principal: key.principal,
            name: pending.name,
            address: key.address,
            method: key.method,
            outcome,
            objects: pending.objects,
        };

        ctx.put(&Key::Audit(key.log, head.next), &line);
        head.hash = line.hash();
        head.next += 1;

        if head.next - head.first > limits::AUDIT_LINES_MAX {
            ctx.delete(&Key::Audit(key.log, head.first));
            head.first += 1;
        }
        ctx.meta.audit[key.log as usize] = head;
    }
}

/// Deletes a limited batch of expired audit lines. Returns how many lines it deleted.
///
/// A new cluster's earliest lines have no timestamp, because they were written before a
/// majority had confirmed the time. They are deleted together with the first line that has a
/// timestamp.
pub(crate) fn prune_audit_log(ctx: &mut ApplyContext<'_>) -> Result<u64, StorageFault> {
    let mut count = 0;
    for log in AuditLogPart::ALL {
        let AuditLogPosition { first, next, hash } = ctx.meta.audit[log as usize];

        // Find the first line that stays.
        let batch_end = next.min(first + limits::ITEMS_PER_COMMAND_MAX as u64);
        let mut first_kept = first;
        for number in first..batch_end {
            let line: Option<AuditLine> = ctx.get(&Key::Audit(log, number))?;
            match line.map(|line| line.at) {
                // The line has no timestamp, so a later line decides whether it stays.
                Some(Timestamp::EPOCH) => {}
                Some(at) if ctx.now().millis_since(at) < limits::AUDIT_AGE_MS_MAX => break,
                _ => first_kept = number + 1,
            }
        }

        for number in first..first_kept {
            ctx.delete(&Key::Audit(log, number));
            count += 1;
        }
        ctx.meta.audit[log as usize] = AuditLogPosition { first: first_kept, next, hash };
    }
    Ok(count)
}
