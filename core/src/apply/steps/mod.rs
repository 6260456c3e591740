//! Handles `Step` and `Answer`, and keeps the [steps](crate::run::steps) of a run in line with the
//! run.

pub(crate) mod subtasks;

use super::ctx::{ApplyContext, HandlerError, wrong_run_state};
use crate::alerts::problem::{Problem, ProblemId};
use crate::alerts::report::{Incident, Report};
use crate::api_method::ApiMethod;
use crate::apply::alerts::problems::{close_problem, has_room_for_problem, open_problem};
use crate::apply::runs::due::wake_run;
use crate::apply::steps::subtasks::start_subtasks;
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::ids::{AttemptToken, RunId};
use crate::limits::{OPEN_STEPS_MAX, STEPS_BYTES_MAX, STEPS_MAX};
use crate::run::steps::StepState::{Answered, Failed, Finished, Open, Retrying, TimedOut};
use crate::run::steps::{Step, StepAction, StepKind, Subtask, SubtaskOutcome, invalid_step};
use crate::run::{Run, RunState, Snoozes};
use crate::tables::{Key, Table, View, keys};
use crate::time::Timestamp;

/// More records than this are deleted as a range. Fewer are deleted one by one, because each
/// deleted range slows later reads.
const RECORDS_DELETED_SINGLY_MAX: usize = 32;

/// Handles `Step`. The command changes nothing when it is repeated, so it needs no request key.
pub(crate) fn write(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    token: AttemptToken,
    name: &str,
    action: &StepAction,
) -> Result<Reply, HandlerError> {
    let old = run_of_attempt(ctx, id, token)?;
    let kind = match action {
        StepAction::Start | StepAction::Finish { .. } | StepAction::Fail { .. } => StepKind::Run,
        StepAction::Sleep(_) => StepKind::Sleep,
        StepAction::Wait { .. } => StepKind::Wait,
        StepAction::Gather(_) => StepKind::Gather,
    };
    // A script that goes on after an open step has forgotten `set -e`. Only the jobs of
    // applications have concurrent branches.
    let is_sequential =
        *action == StepAction::Start || kind != StepKind::Run && old.application_queue().is_none();
    if is_sequential && old.awaited_step().is_some_and(|(_, awaited)| awaited != name) {
        return Ok(Reply::Step { step: None, must_suspend: true });
    }
    let stored = ctx.get::<Step>(&Key::Step(id, name))?;
    let now = ctx.now();
    let mut run = old.clone();
    let mut step = stored.clone().unwrap_or_else(|| Step::new(name, kind));
    let after = |ms: u64| Some(now.later_by(ms));
    let opened = |step, until| Step { state: Open, started_at: now, ended_at: None, until, ..step };
    let ended = |step, ran_ms: u64| Step {
        started_at: now.plus_millis(ran_ms.cast_signed().saturating_neg()),
        ended_at: Some(now),
        ..step
    };
    if step.state == Answered
        && matches!(action, StepAction::Wait { is_boolean: true, .. })
        && !is_boolean(&step.value)
    {
        // The early answer is neither yes nor no, so the wait discards it and opens.
        step = Step::new(name, kind);
    }
    // A step that began in the future began before the clock was set back, and its deadline is
    // wrong.
    let is_unopened = step.state == Retrying || step.until.is_some() && step.started_at > now;
    match action {
        _ if step.kind != kind => {
            return Err(
                invalid_step(name, format!("is stored as a {}, not a {kind}", step.kind)).into()
            );
        }
        StepAction::Gather(gather)
            if stored.is_some() && gather.subtasks.len() != step.total as usize =>
        {
            return Err(invalid_step(
                name,
                format!("is stored with {} subtasks, not {}", step.total, gather.subtasks.len()),
            )
            .into());
        }
        _ if step.state.is_closed() => {}
        StepAction::Finish { value, ran_ms } => {
            step = Step {
                state: Finished,
                value: value.clone(),
                error: String::new(),
                error_type: String::new(),
                ..ended(step, *ran_ms)
            };
        }
        StepAction::Fail { error, error_type, ran_ms, retry } => {
            let is_retried = retry.unwrap_or(old.has_try_left(&*ctx.shared_status(id.task)?));
            let state = if is_retried { Retrying } else { Failed };
            step = Step {
                state,
                error: error.clone(),
                error_type: error_type.clone(),
                ..ended(step, *ran_ms)
            };
        }
        _ if step.state == Answered => step = Step { state: Finished, ..ended(step, 0) },
        StepAction::Start => step = opened(step, None),
        _ if !is_unopened => {}
        StepAction::Sleep(ms) => step = opened(step, after(*ms)),
        StepAction::Wait { timeout_ms, prompt, is_boolean } => {
            step = Step {
                prompt: prompt.clone(),
                is_boolean: *is_boolean,
                ..opened(step, after(*timeout_ms))
            };
        }
        StepAction::Gather(gather) => step = start_subtasks(ctx, &old, opened(step, None), gather)?,
    }
    step.close_if_over(now);
    let steps = run.steps.get_or_insert_default();
    if stored.as_ref().is_none_or(|stored| stored.state == Answered) {
        steps.last_number += 1;
        step.number = steps.last_number;
        steps.unhandled.retain(|_, failed_at| *failed_at > step.started_at);
    }
    if step.suspends() {
        steps.awaited.insert(name.to_owned());
        ask_for_approval(ctx, &old, &step)?;
    } else {
        steps.awaited.remove(name);
    }
    if stored.as_ref() != Some(&step) {
        put_step_within_limits(ctx, &mut run, stored.as_ref(), &step)?;
        if step.state.is_closed() || step.suspends() {
            // The run has made progress, so its next step gets all tries. This attempt is the first
            // of them.
            run.tries.count = run.tries.before_retry.unwrap_or(0) + 1;
            run.tries.losses = 0;
            run.snoozes = Snoozes::default();
        }
    }
    ctx.update_run(&old, &run)?;
    Ok(Reply::Step { step: Some(Box::new(step)), must_suspend: run.awaited_step().is_some() })
}

fn is_boolean(value: &str) -> bool {
    matches!(value, "true" | "false")
}

/// Handles `Answer`.
pub(crate) fn answer(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    name: &str,
    value: &str,
) -> Result<Reply, HandlerError> {
    let old = ctx.run(id)?;
    let stored = ctx.get::<Step>(&Key::Step(id, name))?;
    let now = ctx.now();
    let reply = Ok(Reply::Run { run: Some(id), task: id.task });
    let refuse = |state: String, why: &str| {
        Rejection::wrong_state(format!("step {name:?} of run {id}"), state, why)
    };
    let step = match stored.clone() {
        Some(step) if step.kind != StepKind::Wait => {
            return Err(refuse(format!("a {}", step.kind), "only a wait takes an answer").into());
        }
        Some(step) if step.value == value => return reply,
        Some(step) if !step.value.is_empty() => {
            return Err(refuse(format!("answered by {}", step.by), "the first answer wins").into());
        }
        _ if old.state.is_terminal() => {
            return Err(wrong_run_state(&old, "it takes no more answers").into());
        }
        Some(step) if step.is_boolean && !is_boolean(value) => {
            return Err(invalid_step(name, "takes only yes or no (true or false)").into());
        }
        _ if old.is_parent() => {
            return Err(wrong_run_state(&old, "it runs on each worker; answer its children").into());
        }
        Some(step) if step.state == Open && step.until > Some(now) => {
            Step { state: Finished, ..step }
        }
        Some(step) if step.state == Retrying => Step { state: Answered, ..step },
        Some(_) => return Err(refuse("timed out".into(), "it takes no more answers").into()),
        // The step gets its number when the run reaches it.
        None => Step {
            number: u64::MAX,
            state: Answered,
            started_at: now,
            ..Step::new(name, StepKind::Wait)
        },
    };
    let mut run = old.clone();
    let step = Step { value: value.to_owned(), by: ctx.by.clone(), ended_at: Some(now), ..step };
    put_step_within_limits(ctx, &mut run, stored.as_ref(), &step)?;
    update_and_wake_run(ctx, &old, &run)?;
    reply
}

/// Deletes the step `first` of a run, and all later steps. An answer to a step that the run has yet
/// to reach stays.
pub(crate) fn forget_from(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    first: &str,
) -> Result<(), HandlerError> {
    let old = ctx.run(id)?;
    let mut run = old.clone();
    let all = Step::read_all(&ctx.staged, &old)?;
    let start = all.iter().position(|step| step.name == first);
    let steps = run.steps.get_or_insert_default();
    let later =
        &all[start.ok_or_else(|| Rejection::not_found(format!("step {first:?} of run {id}")))?..];
    for step in later.iter().filter(|step| step.state != Answered || step.name == first) {
        if steps.open.remove(&step.name) == Some(None) {
            return Err(wrong_run_state(
                &old,
                &format!("the subtasks of step {:?} go on; cancel the run first", step.name),
            )
            .into());
        }
        steps.unhandled.remove(&step.name);
        steps.count -= 1;
        steps.bytes -= step.bytes();
        ctx.delete(&Key::Step(id, &step.name));
        (0..step.total).for_each(|index| ctx.delete(&Key::Subtask(id, &step.name, index)));
    }
    Ok(ctx.update_run(&old, &run)?)
}

/// Returns a run if `token` is its running attempt, and the caller may speak for that attempt.
/// Attempt tokens are not secret.
fn run_of_attempt(
    ctx: &ApplyContext<'_>,
    id: RunId,
    token: AttemptToken,
) -> Result<Run, HandlerError> {
    let run = ctx.run(id)?;
    let session = match run.state {
        RunState::Running { token: current, session }
            if current == token && run.stopping.is_none() =>
        {
            session
        }
        _ => return Err(Rejection::StaleAttempt { run: id, token }.into()),
    };
    let session = ctx.last_session.read(&ctx.staged, Key::Session(session))?;
    if session.is_none_or(|session| session.principal != ctx.caller.principal)
        && !acts_for_application(ctx, &run)
    {
        return Err(Rejection::NotYours { run: id, token, worker: ctx.by.clone() }.into());
    }
    Ok(run)
}

fn acts_for_application(ctx: &ApplyContext<'_>, run: &Run) -> bool {
    run.application_queue().is_some()
        && ctx.caller.check_method(ApiMethod::Enqueue, Some(&run.namespace)).is_ok()
}

/// Writes a step, and updates the summary in `run`. The caller must store `run`.
fn put_step(ctx: &mut ApplyContext<'_>, run: &mut Run, old: Option<&Step>, new: &Step) {
    let steps = run.steps.get_or_insert_default();
    steps.count += u32::from(old.is_none());
    steps.bytes = steps.bytes + new.bytes() - old.map_or(0, Step::bytes);
    steps.open.remove(&new.name);
    steps.unhandled.remove(&new.name);
    if new.suspends() {
        steps.open.insert(new.name.clone(), new.until);
    } else if matches!(new.state, Failed | TimedOut) && steps.unhandled.len() < OPEN_STEPS_MAX {
        steps.unhandled.insert(new.name.clone(), ctx.now());
    }
    ctx.put(&Key::Step(run.id, &new.name), new);
}

fn put_step_within_limits(
    ctx: &mut ApplyContext<'_>,
    run: &mut Run,
    old: Option<&Step>,
    new: &Step,
) -> Result<(), Rejection> {
    put_step(ctx, run, old, new);
    let steps = run.steps.get_or_insert_default();
    let limit = if steps.count > STEPS_MAX {
        format!("{STEPS_MAX} steps")
    } else if steps.bytes > STEPS_BYTES_MAX {
        format!("{STEPS_BYTES_MAX} bytes in its steps")
    } else if steps.open.len().max(steps.awaited.len()) > OPEN_STEPS_MAX {
        format!("{OPEN_STEPS_MAX} open steps")
    } else {
        return Ok(());
    };
    Err(invalid_step(
        &new.name,
        format!("a run has at most {limit}; move a part of the work into subtasks"),
    ))
}

fn listed_step(ctx: &ApplyContext<'_>, run: RunId, name: &str) -> Result<Step, StorageFault> {
    let missing =
        || StorageFault::Inconsistent(format!("step {name:?} of run {run} has no record"));
    ctx.get(&Key::Step(run, name))?.ok_or_else(missing)
}

/// Stores a run, and ends its suspension if a step that it awaits has closed.
fn update_and_wake_run(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    run: &Run,
) -> Result<(), StorageFault> {
    ctx.update_run(old, run)?;
    if run.is_suspended() && run.awaited_step().is_some_and(|(at, _)| at == Timestamp::MIN) {
        wake_run(ctx, run)?;
    }
    Ok(())
}

/// Closes the sleeps and waits of a run whose time is over. Returns the run as it is stored.
pub(crate) fn close_due_steps(ctx: &mut ApplyContext<'_>, old: &Run) -> Result<Run, StorageFault> {
    let mut run = old.clone();
    let now = ctx.now();
    let Some(steps) = &old.steps else { return Ok(run) };
    for (name, _) in steps.open.iter().filter(|(_, until)| until.is_some_and(|until| until <= now))
    {
        let stored = listed_step(ctx, old.id, name)?;
        let mut step = stored.clone();
        step.close_if_over(now);
        put_step(ctx, &mut run, Some(&stored), &step);
    }
    ctx.update_run(old, &run).map(|()| run)
}

/// Opens a problem for a wait that has a prompt.
fn ask_for_approval(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
    step: &Step,
) -> Result<(), StorageFault> {
    let Some(until) = step.until.filter(|_| !step.prompt.is_empty()) else { return Ok(()) };
    let id = ProblemId::for_approval(run, &step.name);
    if Problem::read(&ctx.staged, &id)?.is_some() || !has_room_for_problem(ctx, &id)? {
        return Ok(());
    }
    let key = run.call_key().map(str::to_owned);
    let incident =
        Incident::Asks { step: step.name.clone(), prompt: step.prompt.clone(), key, until };
    let report = Report::for_run(&ctx.staged, run, incident)?;
    open_problem(ctx, id, |_| report)
}

/// Updates the records that depend on a run's steps or on its outcome as a subtask, after the
/// run was written or deleted.
pub(crate) fn track_steps(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    let Some(old) = old else { return Ok(()) };
    let live = new.filter(|new| !new.state.is_terminal());
    if let Some(link) = old.subtask.as_deref().filter(|_| old.state.is_terminal() != live.is_none())
    {
        // The subtask has ended, or runs again. It is counted after the command, when no
        // handler holds a changed status any more.
        ctx.subtask_changes
            .push((link.clone(), Subtask { run: old.id, outcome: SubtaskOutcome::of(new) }));
    }
    let Some(steps) = &old.steps else { return Ok(()) };
    let live = live.and_then(|new| new.steps.as_ref());
    for name in
        steps.open.keys().filter(|name| live.is_none_or(|live| !live.open.contains_key(*name)))
    {
        let Step { by, value, .. } = ctx.get(&Key::Step(old.id, name))?.unwrap_or_default();
        let ending = Incident::Answered { run: old.id, by, is_no: value == "false" };
        close_problem(ctx, &ProblemId::for_approval(old, name), ending)?;
    }
    if let Some(retried) = live.filter(|_| old.state.is_terminal()) {
        for name in retried.unhandled.keys() {
            ctx.put(
                &Key::Step(old.id, name),
                &Step { state: Retrying, ..listed_step(ctx, old.id, name)? },
            );
        }
    }
    if new.is_none() { delete_steps(ctx, old.id) } else { Ok(()) }
}

pub(crate) fn delete_steps(ctx: &mut ApplyContext<'_>, run: RunId) -> Result<(), StorageFault> {
    for (from, to) in [keys::Step::with(run).all(), keys::Subtask::with(run).all()] {
        let records = ctx.staged.scan(Table::Steps, &from, &to, RECORDS_DELETED_SINGLY_MAX + 1)?;
        if records.len() > RECORDS_DELETED_SINGLY_MAX {
            ctx.staged.delete_range(Table::Steps, from, to);
        } else {
            for (key, _) in records.into_iter() {
                ctx.staged.delete(Table::Steps, key);
            }
        }
    }
    Ok(())
}
