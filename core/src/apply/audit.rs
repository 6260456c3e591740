//! Writes the audit log. Changes that one caller makes in the same Raft log entry share an audit
//! line.
//!
//! [`crate::access::AuditChain`] describes the lines of one caller, in which a later change shows.

use core::net::IpAddr;
use std::collections::BTreeMap;

use super::authorize::method_to_authorize;
use super::ctx::ApplyContext;
use crate::access::{
    Access, AnswerVerdict, AuditChain, AuditLine, AuditObject, AuditOutcome, Principal, Refusal,
};
use crate::api_method::ApiMethod;
use crate::command::{Command, CommandWithOrigin, Reply};
use crate::error::StorageFault;
use crate::ids::TaskRef;
use crate::limits;
use crate::tables::codec::{Kind, encode};
use crate::tables::{
    AuditLogPart, Key, SchedulerMetadata, Table, View, decode_record, decode_trailing_number, keys,
};
use crate::time::Timestamp;

/// A full part of the log is cut to this much below its limit, so that most lines delete nothing.
const PRUNED_BYTES: u64 = 32 * 1024;

/// Number of lines that the largest chain loses before the sizes are compared again.
const LINES_PER_PRUNING: usize = 64;

/// The chain of all sign-ons. They are made with the cluster key, but anyone can cause them.
const SIGN_ON_CHAIN: &str = "sign-on";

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
    chain: String,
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
        chain: impl FnOnce() -> String,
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
        if line.objects.is_empty() {
            name.clone_into(&mut line.name);
            line.chain = chain();
        }
        add_object(&mut line.objects, object);
    }

    /// Adds an audit line for rejected requests that the leader has counted.
    pub(crate) fn add_refused(&mut self, refusal: &Refusal, caller: Option<&Access>) {
        let key = AuditLineKey {
            log: AuditLogPart::Tasks,
            principal: refusal.principal,
            address: refusal.address,
            method: refusal.method,
            is_refused: true,
        };

        let line = self.0.entry(key).or_default();
        if let Some(caller) = caller {
            line.name.clone_from(&caller.name);
            line.chain = caller.audit_chain();
        }
        line.refused = line.refused.saturating_add(refusal.times);
    }
}

/// Adds an object to those of a line. Calls are added to the count of earlier calls.
fn add_object(objects: &mut Vec<AuditObject>, object: AuditObject) {
    if let Some(AuditObject::Calls { count, last, .. }) = objects.last_mut()
        && let AuditObject::Calls { count: added, last: newest, .. } = object
    {
        *count += added;
        *last = newest;
    } else {
        objects.push(object);
    }
}

/// The state before a command, as far as it is needed to tell whether the command changes anything.
pub(crate) struct StateBefore {
    change_count: usize,
    /// Only commands for the whole cluster change nothing but the metadata. The frequent commands
    /// need no copy of it.
    meta: Option<Box<SchedulerMetadata>>,
}

impl StateBefore {
    /// Notes the state before `item`. Returns `None` for the leader's own commands, which are not
    /// audited unless they change access records.
    pub(crate) fn note(ctx: &ApplyContext<'_>, item: &CommandWithOrigin) -> Option<Self> {
        if item.principal == Principal::Leader && !matches!(item.command, Command::Access(_)) {
            return None;
        }

        let is_for_cluster =
            AuditLogPart::for_method(item.command.method()) == AuditLogPart::Cluster;
        let meta = is_for_cluster.then(|| Box::new(ctx.meta.clone()));
        Some(Self { change_count: ctx.staged.change_count(), meta })
    }

    fn has_changed(&self, ctx: &ApplyContext<'_>) -> bool {
        ctx.staged.change_count() != self.change_count
            || self.meta.as_ref().is_some_and(|meta| **meta != ctx.meta)
    }
}

/// Adds an accepted command to the audit log, unless it has changed nothing.
pub(crate) fn record_command(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
    reply: &Reply,
    before: &StateBefore,
) {
    if !before.has_changed(ctx) {
        return;
    }
    let Some(object) = changed_object(&item.command, reply) else {
        return;
    };

    let method = method_to_authorize(item);
    let caller = &ctx.caller;
    let chain = || match method {
        ApiMethod::SignOn => SIGN_ON_CHAIN.to_owned(),
        _ => caller.audit_chain(),
    };
    ctx.lines.add_done(method, item.principal, &caller.name, chain, item.address, object);
}

/// Returns the object that a command has changed, or `None` for worker reports and internal
/// bookkeeping, which are not audited.
fn changed_object(command: &Command, reply: &Reply) -> Option<AuditObject> {
    Some(match (command, reply) {
        (_, Reply::Task { unchanged: true, .. }) => return None,
        (_, Reply::Task { id, .. }) => AuditObject::Task(*id),
        (
            Command::Answer { name, value, .. } | Command::AnswerCall { name, value, .. },
            Reply::Run { run, task },
        ) => {
            let verdict = AnswerVerdict::of(value);
            AuditObject::Answer { task: *task, run: *run, name: name.clone(), verdict }
        }
        (Command::Retry { run, from: Some(name) } | Command::EndSleep { run, name }, _) => {
            AuditObject::Step { run: *run, name: name.clone() }
        }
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
        (Command::CancelById { namespace, external_id, .. }, _) => {
            AuditObject::ExternalId { namespace: namespace.clone(), name: external_id.clone() }
        }
        (Command::UpdateGroupKey { task, group_key, .. }, _) => {
            AuditObject::GroupKey { task: task.clone(), name: group_key.clone() }
        }
        (Command::Enqueue { .. }, Reply::Runs(runs)) => {
            let count = runs.len() as u64;
            AuditObject::Calls { count, first: *runs.first()?, last: *runs.last()? }
        }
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

/// Writes the audit lines for the current log entry, and counts its calls.
pub(crate) fn write_audit(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    if ctx.meta.has_due_call_counts {
        append_due_call_counts(ctx)?;
    }

    let PendingAuditLines(pending_lines) = std::mem::take(&mut ctx.lines);
    for (key, pending) in pending_lines {
        let outcome = if key.is_refused {
            AuditOutcome::Refused(pending.refused)
        } else {
            AuditOutcome::Done
        };
        let line = AuditLine {
            chain: pending.chain,
            previous: [0; 32],
            at: ctx.now(),
            index: ctx.index(),
            principal: key.principal,
            name: pending.name,
            address: key.address,
            method: key.method,
            outcome,
            objects: pending.objects,
        };

        if matches!(line.objects[..], [AuditObject::Calls { .. }]) {
            count_calls(ctx, line)?;
        } else {
            append_line(ctx, key.log, line)?;
        }
    }
    Ok(())
}

/// Adds the calls in `line` to their token's count for this minute. The count keeps the address of
/// the last request.
fn count_calls(ctx: &mut ApplyContext<'_>, mut line: AuditLine) -> Result<(), StorageFault> {
    let token = match line.principal {
        Some(Principal::Token(id)) => id,
        _ => 0,
    };
    let key = Key::CallCount(ctx.meta.minute_began, token);

    if let Some(earlier) = ctx.get::<AuditLine>(&key)? {
        for calls in std::mem::replace(&mut line.objects, earlier.objects) {
            add_object(&mut line.objects, calls);
        }
    }
    ctx.put(&key, &line);
    Ok(())
}

/// Turns a limited batch of the counts of other minutes into lines. Later minutes have counts if
/// the clock was set back.
fn append_due_call_counts(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    let minute = ctx.meta.minute_began;
    let earlier = keys::CallCount::until(minute.plus_millis(-1));
    let later = keys::CallCount::starting_at(minute.plus_millis(1));

    ctx.meta.has_due_call_counts = false;
    for (from, to) in [earlier, later] {
        let counts = ctx.staged.scan(Table::Audit, &from, &to, limits::ITEMS_PER_COMMAND_MAX)?;
        ctx.meta.has_due_call_counts |= counts.len() == limits::ITEMS_PER_COMMAND_MAX;

        for (key, value) in counts {
            let line: AuditLine = decode_record(Table::Audit, &key, &value)?;
            ctx.staged.delete(Table::Audit, key);
            append_line(ctx, AuditLogPart::Tasks, AuditLine { at: ctx.now(), ..line })?;
        }
    }
    Ok(())
}

/// Appends a line to its chain, and keeps its part of the log within the limit.
fn append_line(
    ctx: &mut ApplyContext<'_>,
    part: AuditLogPart,
    mut line: AuditLine,
) -> Result<(), StorageFault> {
    let old_chain = read_chain(ctx, part, &line.chain)?;
    line.previous = old_chain.hash;
    let record = encode(Kind::AuditLine, &line);
    let bytes = line.counted_bytes(record.len());

    let position = &mut ctx.meta.audit[part as usize];
    let number = position.next;
    position.next += 1;
    position.bytes += bytes;

    ctx.staged.put(Table::Audit, Key::Audit(part, number).encode(), record);
    ctx.put_key(&Key::ChainedLine(part, &line.chain, number));
    let chain = AuditChain { hash: line.hash(), bytes: old_chain.bytes + bytes, ..old_chain };
    store_chain(ctx, part, &line.chain, &old_chain, &chain);

    if ctx.meta.audit[part as usize].bytes > limits::AUDIT_PART_BYTES_MAX {
        while ctx.meta.audit[part as usize].bytes > limits::AUDIT_PART_BYTES_MAX - PRUNED_BYTES {
            shorten_largest_chain(ctx, part)?;
        }
    }
    Ok(())
}

fn read_chain(
    ctx: &ApplyContext<'_>,
    part: AuditLogPart,
    name: &str,
) -> Result<AuditChain, StorageFault> {
    Ok(ctx.get(&Key::AuditChain(part, name))?.unwrap_or_default())
}

/// Stores a chain's record and its entry in the index by size, or deletes both if it is empty.
fn store_chain(
    ctx: &mut ApplyContext<'_>,
    part: AuditLogPart,
    name: &str,
    old: &AuditChain,
    new: &AuditChain,
) {
    if old.size_class() != new.size_class() {
        if let Some(class) = old.size_class() {
            ctx.delete(&Key::ChainSize(part, class, name));
        }
        if let Some(class) = new.size_class() {
            ctx.put_key(&Key::ChainSize(part, class, name));
        }
    }

    if new.bytes == 0 {
        ctx.delete(&Key::AuditChain(part, name));
    } else {
        ctx.put(&Key::AuditChain(part, name), new);
    }
}

/// Deletes some of the oldest lines of the largest chain.
fn shorten_largest_chain(
    ctx: &mut ApplyContext<'_>,
    part: AuditLogPart,
) -> Result<(), StorageFault> {
    let no_lines = || StorageFault::Inconsistent("the audit log has a size but no lines".into());

    let (from, to) = keys::ChainSize::with(part).all();
    let (size_key, _) =
        ctx.staged.scan_back(Table::Audit, &from, &to, 1)?.pop().ok_or_else(no_lines)?;
    let (_, _, name) = keys::ChainSize::parts(&size_key)?;

    let first = read_chain(ctx, part, name)?.first;
    let (from, to) = keys::ChainedLine::with(part).with(name).starting_at(first);
    let oldest = ctx.staged.scan(Table::Audit, &from, &to, LINES_PER_PRUNING)?;
    if oldest.is_empty() {
        return Err(no_lines());
    }

    for (key, _) in oldest {
        let number = decode_trailing_number(&key).ok_or_else(no_lines)?;
        delete_line(ctx, part, number)?;
    }
    Ok(())
}

/// Deletes a line, which must be the oldest of its chain.
fn delete_line(
    ctx: &mut ApplyContext<'_>,
    part: AuditLogPart,
    number: u64,
) -> Result<(), StorageFault> {
    let key = Key::Audit(part, number).encode();
    let Some(record) = ctx.staged.get(Table::Audit, &key)? else {
        return Err(StorageFault::Inconsistent(format!("audit line {number} has no record")));
    };
    let line: AuditLine = decode_record(Table::Audit, &key, &record)?;
    let bytes = line.counted_bytes(record.len());

    ctx.staged.delete(Table::Audit, key);
    ctx.delete(&Key::ChainedLine(part, &line.chain, number));
    ctx.meta.audit[part as usize].bytes -= bytes;

    let old_chain = read_chain(ctx, part, &line.chain)?;
    let chain = AuditChain { bytes: old_chain.bytes - bytes, first: number + 1, ..old_chain };
    store_chain(ctx, part, &line.chain, &old_chain, &chain);
    Ok(())
}

/// Deletes a limited batch of expired audit lines. Returns how many lines it deleted.
///
/// A new cluster's earliest lines have no timestamp, because they were written before a
/// majority had confirmed the time. They are deleted together with the first line that has a
/// timestamp.
pub(crate) fn prune_audit_log(ctx: &mut ApplyContext<'_>) -> Result<u64, StorageFault> {
    let mut count = 0;
    for part in AuditLogPart::ALL {
        let mut next = ctx.meta.audit[part as usize].first;
        let mut undecided = Vec::new();

        for _ in 0..limits::ITEMS_PER_COMMAND_MAX {
            let (from, to) = keys::Audit::with(part).starting_at(next);
            let Some((key, value)) = ctx.staged.scan(Table::Audit, &from, &to, 1)?.pop() else {
                break;
            };
            let (_, number) = keys::Audit::parts(&key)?;
            let line: AuditLine = decode_record(Table::Audit, &key, &value)?;
            next = number + 1;
            undecided.push(number);

            // If the line has no timestamp, a later line decides whether it stays.
            if line.at == Timestamp::EPOCH {
                continue;
            }
            if ctx.now().millis_since(line.at) < limits::AUDIT_AGE_MS_MAX {
                break;
            }

            for number in undecided.drain(..) {
                delete_line(ctx, part, number)?;
                count += 1;
            }
        }

        ctx.meta.audit[part as usize].first = undecided.first().copied().unwrap_or(next);
    }
    Ok(count)
}
