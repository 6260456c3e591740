//! The state machine: applies log entries to the tables, deterministically and without I/O of its
//! own.
//!
//! Each command has its own file. `authorize` checks the caller first. Handlers validate a command,
//! then change records through the `ApplyContext`, which maintains the indexes. If a handler
//! rejects a command, its staged changes are rolled back.
//!
//! All nodes apply the same entries and must reach the same state. These conventions recur in the
//! handlers:
//!
//! - Changes are *staged*: they collect in memory, where later commands of the entry see them, and
//!   the node writes them afterwards.
//! - The leader plans a command on a state that may be outdated when the command is applied. So the
//!   command names the task's *generation*, a version number, and the handler compares it.
//! - An *effect* is a hint that a handler returns beside its reply, for example to wake one of the
//!   leader's loops. It is not stored.
//! - A helper that takes `&mut TaskStatus` changes only that copy of the status. The handler stores
//!   it with `update_status`, which compares the old and the new status to update the indexes.

mod access;
mod accounts;
pub(crate) mod alerts;
mod audit;
mod authorize;
mod clock;
mod configure;
mod ctx;
pub(crate) mod dependencies;
mod history;
pub(crate) mod index;
mod jobs;
mod requests;
mod runs;
mod steps;
mod switch;
pub(crate) mod tasks;
mod upgrade;
pub(crate) mod workers;

use accounts::{door, room};
use alerts::{notice, problems};
pub use ctx::LogPosition;
use ctx::{ApplyContext, HandlerError};
use dependencies::needs;
use history::{lineage, retain};
use jobs::{enqueue, sweep};
use runs::complete::AttemptReport;
use runs::{assign, backfill, cancel, children, complete, due, queue, resolve, retry, trigger};
use tasks::{calendar, dequeue, fire, move_task, pause, search, spool, submit, update};
pub use workers::session::decide_held_attempt_action;
use workers::{session, worker};

use crate::apply::jobs::backlog::settle_calls;
use crate::apply::runs::queue::write_queue_counts;
use crate::apply::steps::answers;
use crate::command::{Command, CommandWithOrigin, Entry, Outcome, Reply};
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId};
use crate::run::steps::StepAction;
use crate::tables::{MemTables, StagedView, View};
use crate::time::Timestamp;

/// Applies an entry: stages its changes and returns one outcome per item, in order.
///
/// # Errors
/// Fails if this node's tables are damaged or cannot be read. The node must then stop without
/// writing the staged changes.
pub fn apply_entry<V: View>(
    staged: &mut StagedView<V>,
    at: LogPosition,
    entry: &Entry,
) -> Result<Vec<Outcome>, StorageFault> {
    if entry.term != at.term {
        let reject = Rejection::WrongTerm { proposed: entry.term, committed: at.term };
        let refused = Outcome { reply: Err(reject), effects: Vec::new() };
        return Ok(vec![refused; entry.items.len()]);
    }

    let mut ctx = ApplyContext::begin(staged, at, entry.now)?;
    lineage::enter_epoch(&mut ctx, entry.epoch)?;

    let mut outcomes = Vec::with_capacity(entry.items.len());
    for (position, item) in entry.items.iter().enumerate() {
        let last_task_before = ctx.meta.last_task;
        let mut outcome = apply_item(&mut ctx, item)?;
        ctx.submitted = submitted_run(&ctx, &item.command, &outcome, last_task_before);

        // Update the counters of jobs only at the end of the entry, or if the next command needs
        // them.
        let next_item = entry.items.get(position + 1);
        if next_item.is_none_or(|next| needs_settled_calls(&next.command)) {
            settle_calls(&mut ctx)?;
            outcome.effects.append(&mut ctx.take_effects());
        }
        outcomes.push(outcome);
    }

    write_queue_counts(&mut ctx)?;
    ctx.write_accounts()?;
    audit::write_audit(&mut ctx)?;
    ctx.finish();
    Ok(outcomes)
}

/// Returns the first call that a command has enqueued, or the first run of the task that it has
/// created. `last_task_before` is the highest task id before the command.
fn submitted_run(
    ctx: &ApplyContext<'_>,
    command: &Command,
    outcome: &Outcome,
    last_task_before: u64,
) -> Option<RunId> {
    if matches!(command, Command::Enqueue { .. })
        && let Ok(Reply::Runs(runs)) = &outcome.reply
    {
        return runs.first().copied();
    }

    let has_created_task = ctx.meta.last_task > last_task_before;
    let first_run = RunId::new(TaskId(ctx.meta.last_task), 1);
    has_created_task.then_some(first_run)
}

/// Whether the counters of jobs must be up to date before this command. The commands that come in
/// large numbers do not read them.
fn needs_settled_calls(command: &Command) -> bool {
    !matches!(
        command,
        Command::Enqueue { .. }
            | Command::Complete { .. }
            | Command::Nack { .. }
            | Command::Step { action: StepAction::Finish { .. }, .. }
    )
}

impl MemTables {
    /// Applies `items` to the in-memory tables, as one log entry with Raft term 1.
    ///
    /// # Errors
    /// Returns the same errors as [`apply_entry`].
    pub fn apply(
        &mut self,
        index: u64,
        now: Timestamp,
        items: Vec<CommandWithOrigin>,
    ) -> Result<Vec<Outcome>, StorageFault> {
        let entry = Entry { term: 1, epoch: 0, now, items };
        let mut staged = StagedView::new(&*self);
        let outcomes = apply_entry(&mut staged, LogPosition { index, term: 1 }, &entry)?;
        let changes = staged.into_changes();
        self.write(changes);
        Ok(outcomes)
    }
}

/// Applies one command of an entry. If the command is rejected, its changes are rolled back.
fn apply_item(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
) -> Result<Outcome, StorageFault> {
    let savepoint = ctx.savepoint();
    match authorize_and_execute(ctx, item) {
        Ok(reply) => Ok(Outcome { reply: Ok(reply), effects: ctx.take_effects() }),
        Err(HandlerError::Reject(reject)) => {
            ctx.rollback(savepoint);
            Ok(Outcome { reply: Err(reject), effects: Vec::new() })
        }
        Err(HandlerError::Fault(fault)) => Err(fault),
    }
}

fn authorize_and_execute(
    ctx: &mut ApplyContext<'_>,
    item: &CommandWithOrigin,
) -> Result<Reply, HandlerError> {
    authorize::authorize(ctx, item)?;
    requests::apply_once(ctx, item, execute)
}

/// Runs a command's handler, checks that there is room for what it has stored, and adds the command
/// to the audit log.
fn execute(ctx: &mut ApplyContext<'_>, item: &CommandWithOrigin) -> Result<Reply, HandlerError> {
    let before = audit::StateBefore::note(ctx, item);
    let reply = dispatch(ctx, item)?;
    door::admit(ctx, item)?;

    if let Some(before) = before {
        audit::record_command(ctx, item, &reply, &before);
    }
    Ok(reply)
}

/// Calls the handler of a command.
fn dispatch(ctx: &mut ApplyContext<'_>, item: &CommandWithOrigin) -> Result<Reply, HandlerError> {
    match &item.command {
        Command::Submit { spec, policy, first } => submit::submit(ctx, spec, policy, *first),
        Command::Dequeue { task, kill } => dequeue::dequeue(ctx, task, *kill),
        Command::Move { task, generation, schedule, next, due } => {
            move_task::move_task(ctx, task, *generation, schedule, *next, due.as_ref())
        }
        Command::Trigger { task, params } => trigger::trigger(ctx, item, task, params),
        Command::Retry { run, from } => {
            if let Some(first_step) = from {
                steps::forget_from(ctx, *run, first_step)?;
            }
            retry::retry(ctx, *run)
        }
        Command::Step { run, token, name, action } => steps::write(ctx, *run, *token, name, action),
        Command::Answer { run, name, value } => answers::answer(ctx, *run, name, value),
        Command::AnswerCall { task, key, name, value } => {
            answers::answer_call(ctx, task, key, name, value)
        }
        Command::EndSleep { run, name } => answers::end_sleep(ctx, *run, name),
        Command::Cancel { run } => cancel::cancel(ctx, *run),
        Command::CancelPending { run } => cancel::cancel_pending(ctx, *run),
        Command::CancelAll { task, only_backfills } => {
            cancel::cancel_all(ctx, task, *only_backfills)
        }
        Command::Pause { task, until, note } => pause::pause(ctx, task, *until, note),
        Command::Resume { task, generation, next, paused } => {
            pause::resume(ctx, task, *generation, *next, paused.as_ref())
        }
        Command::ClearSpool { upto } => spool::clear(ctx, *upto),
        Command::Shutdown { message } => switch::shutdown(ctx, message),
        Command::Start => switch::start_scheduler(ctx),
        Command::Drain { items } => spool::apply_spooled_operations(ctx, items),
        Command::Fire { leader_since, items } => fire::fire_due_tasks(ctx, *leader_since, items),
        Command::Burst { has_more } => Ok(fire::update_backlog_period(ctx, *has_more)),
        Command::Due { runs } => due::process_due_runs(ctx, runs),
        Command::Assign { items } => assign::assign(ctx, items),
        Command::AssignSubmitted { session, grant } => {
            assign::assign_run_of_submitted_task(ctx, *session, *grant)
        }
        // An offline token belongs to an attempt that a worker started without the cluster, so the
        // cluster must first adopt the attempt.
        &Command::Grant { run, token, session, position } if token.is_offline() => {
            let report = AttemptReport { run, token, session, position };
            runs::offline::adopt(ctx, &report, None)
        }
        &Command::Complete { run, token, session, position, ref result } if token.is_offline() => {
            let report = AttemptReport { run, token, session, position };
            runs::offline::adopt(ctx, &report, Some(result))
        }
        Command::Grant { run, token, session, position } => {
            assign::grant(ctx, *run, *token, *session, *position)
        }
        &Command::Complete { run, token, session, position, ref result } => {
            let report = AttemptReport { run, token, session, position };
            complete::complete(ctx, &report, result)
        }
        &Command::Nack { run, token, session, ref reason } => {
            let report = AttemptReport { run, token, session, position: None };
            let requeue_if_lost = false;
            complete::requeue_unstarted_run(ctx, &report, reason, requeue_if_lost)
        }
        &Command::NotStarted { run, token, session, position, ref reason } => {
            let report = AttemptReport { run, token, session, position };
            let requeue_if_lost = true;
            complete::requeue_unstarted_run(ctx, &report, reason, requeue_if_lost)
        }
        Command::Resolve { run, resolution } => resolve::resolve_lost_run(ctx, *run, *resolution),
        Command::ResetClock { to } => clock::reset(ctx, *to),
        Command::SetZoneData { version } => {
            ctx.meta.zone_data.clone_from(version);
            Ok(Reply::Done)
        }
        Command::SessionOpen {
            worker,
            journal,
            node,
            slots,
            labels,
            held,
            queues,
            position,
            openings,
            dedicated,
            temporary,
        } => {
            let session = crate::workers::session::Session {
                worker: worker.clone(),
                journal: *journal,
                node: *node,
                slots: *slots,
                labels: labels.clone(),
                opened_at_position: ctx.new_attempt_token(),
                opened_at: ctx.now(),
                closing: false,
                silence: None,
                queues: queues.clone(),
                position: *position,
                opening: openings.last().copied().unwrap_or(0),
                principal: item.principal,
                namespaces: ctx.caller.rights.namespaces.clone(),
                dedicated: *dedicated,
                temporary: *temporary,
            };
            session::open(ctx, session, openings, held)
        }
        Command::SessionExpire { session, opened_at_position, silent_ms } => {
            session::expire(ctx, *session, *opened_at_position, *silent_ms)
        }
        Command::SessionAbandon { session } => session::abandon(ctx, *session),
        Command::SessionClose { session, opened_at_position, kept } => {
            session::close(ctx, *session, *opened_at_position, kept)
        }
        Command::DrainWorker { worker, note } => worker::drain(ctx, worker, note),
        Command::UndrainWorker { worker } => worker::undrain(ctx, worker),
        Command::ForgetWorker { worker } => worker::forget(ctx, worker),
        Command::Expand { run, generation, workers } => {
            children::expand(ctx, *run, *generation, workers)
        }
        Command::Release { run, generation, time_before_jitter, needed } => {
            needs::release(ctx, *run, *generation, *time_before_jitter, needed)
        }
        Command::Backfill { task, generation, times, at_once, repeat } => {
            backfill::backfill(ctx, item, task, *generation, times, *at_once, *repeat)
        }
        Command::Update { task, generation, spec, policy, next, due } => {
            update::update(ctx, task, *generation, spec, policy, *next, due.as_ref())
        }
        Command::Configure { set, unset } => configure::configure(ctx, set, unset),
        Command::DeleteHistory { task, runs, lines_before } => {
            history::delete(ctx, task, runs, *lines_before)
        }
        Command::Retain { expired, oldest, requests_until } => {
            retain::apply_retention(ctx, expired, oldest, *requests_until)
        }
        Command::SetCalendar { namespace, name, calendar, generation } => {
            calendar::set(ctx, namespace, name, calendar, *generation)
        }
        Command::DeleteCalendar { namespace, name, generation } => {
            calendar::delete(ctx, namespace, name, *generation)
        }
        Command::SearchedAgain { task, generation, next } => {
            search::store_search_result(ctx, *task, *generation, *next)
        }
        Command::Access(change) => access::apply_change(ctx, change),
        // `Beat` needs no handler. Its purpose is to write the previous minute's statistics, which
        // happens at the start of any log entry.
        Command::Beat => Ok(Reply::Done),
        Command::NoticesDone { numbers } => notice::delete_notices(ctx, numbers),
        Command::Problems { open, close, review } => problems::update(ctx, open, close, review),
        Command::DismissProblem(id) => problems::dismiss(ctx, id),
        Command::SettleQueue { namespace, queue, retry, until } => {
            queue::settle(ctx, namespace, queue, *retry, *until)
        }
        Command::Enqueue { namespace, calls, new_jobs } => {
            enqueue::enqueue(ctx, namespace, calls, new_jobs).map(Reply::Runs)
        }
        Command::Publish { task, add, remove, policy, retires } => {
            jobs::publish(ctx, task, *add, remove, policy.as_ref(), *retires)
        }
        Command::ChangeCalls { task, action, filter } => {
            let progress = sweep::change_calls(ctx, task, action.clone(), filter)?;
            Ok(Reply::Sweep(Box::new(progress)))
        }
        Command::CancelById { namespace, external_id, spares_started } => {
            jobs::external_ids::cancel_by_id(ctx, namespace, external_id, *spares_started)
                .map(Reply::Runs)
        }
        Command::UpdateGroupKey { task, group_key, change } => {
            jobs::group_keys::update(ctx, task, group_key, change)
        }
        Command::Sweep { task } => sweep::take_step(ctx, *task),
        Command::DeleteCall { run } => history::delete_call(ctx, *run),
        Command::DeleteCalls { task, count } => jobs::delete_oldest_calls(ctx, *task, *count),
        Command::DeleteEarly { runs, tasks } => retain::delete_early(ctx, runs, tasks),
        Command::WakeForRoom { namespace } => room::wake(ctx, namespace),
        Command::SetDiskState(disks) => {
            ctx.meta.disks = *disks;
            Ok(Reply::Done)
        }
        Command::Upgrade { level, now } => upgrade::upgrade(ctx, *level, *now),
        Command::Restored { message, at } => upgrade::mark_restored(ctx, message, *at),
        Command::Remembered { witness, lineage } => {
            lineage::compare_with_witness(ctx, witness, lineage)
        }
        Command::SourceRead { namespace, name, generation, problem } => {
            let error = problem.as_deref();
            calendar::record_source_fetch_attempt(ctx, namespace, name, *generation, error)
        }
    }
}

#[cfg(test)]
mod tests;
