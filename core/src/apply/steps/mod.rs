//! Handles `Step`, and keeps the [steps](crate::run::steps) of a run in line with the
//! run.
//!
//! A *step* is a named part of a run's work whose outcome is stored, so that later attempts need
//! not repeat it. It is a piece of the job's own code, a *sleep*, a *wait* for one of the
//! [`answers`], or a
//! *gather*, which starts other runs as [`subtasks`] and waits for them.
//!
//! 1. An attempt sends `Step` when it reaches a step, and when the step's code has ended.
//!    [`transition`] has the table of what each action does to the step.
//! 2. A step that has begun and is not over is *open*. If it is a piece of code, the attempt now
//!    runs that code. Any other open step *suspends* the run: the run *awaits* the step, and the
//!    reply tells the attempt to end with a snooze and give up its worker.
//! 3. The step *closes* when its time is over, its answer arrives, or its subtasks have ended. The
//!    run then gets a new attempt, which starts from the top and is given the stored outcomes.
//!
//! A run also suspends while its namespace has no [room](super::accounts::room) for more steps.
//!
//! Each step has a record of its own, and the run's record has a summary of them (`Run::steps`).
//! [`put_step`] changes both together. The summary's `open` lists the steps that suspend the run
//! now, and `awaited` those that did when the attempt asked. So a step that is only in `awaited`
//! has closed since, and the run must be woken.
//!
//! Several functions here write first, and then reject the command. That is safe, because `apply`
//! rolls back all writes of a rejected command.

pub(crate) mod answers;
pub(crate) mod approvals;
pub(crate) mod subtasks;

use super::ctx::{ApplyContext, HandlerError, wrong_run_state};
use crate::api_method::ApiMethod;
use crate::apply::accounts::door::no_room_error;
use crate::apply::accounts::room::{Room, claim_room, may_store_unrepeatable_step};
use crate::apply::runs::due::wake_run;
use crate::apply::steps::answers::{forget_unread_answers, require_approver, take_answer};
use crate::apply::steps::approvals::{ask_for_approval, close_approval_request};
use crate::apply::steps::subtasks::start_subtasks;
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::ids::{AttemptToken, RunId};
use crate::jobs::ReleaseId;
use crate::limits::{OPEN_STEPS_MAX, STEPS_BYTES_MAX, STEPS_MAX};
use crate::run::answers::ExpectedAnswer;
use crate::run::steps::StepState::{Failed, Finished, Open, Retrying, TimedOut};
use crate::run::steps::{
    RoomWait, Step, StepAction, StepKind, StepState, Subtask, SubtaskOutcome, Wait, invalid_step,
};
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
    let (old, release) = run_of_attempt(ctx, id, token)?;
    if is_behind_open_step(&old, name, action) {
        return Ok(step_reply(&old, None));
    }
    if old.room_wait().is_some() && !action.has_run() {
        return put_off_step(ctx, &old, name, action);
    }

    let stored = ctx.get::<Step>(&Key::Step(id, name))?;
    if let Some(stored) = &stored {
        check_action_fits_step(stored, action)?;
    }

    let kind = kind_of_action(action).unwrap_or_default();
    let rewinds = old.steps.as_ref().map_or(0, |steps| steps.rewinds);
    let step = stored.clone().unwrap_or_else(|| Step { rewinds, ..Step::new(name, kind) });
    let must_begin = step.state == Retrying;
    if must_begin && ctx.time_unconfirmed && action.needs_confirmed_time() {
        return Ok(postpone_step(step, action, ctx.now()));
    }

    let room = match action {
        _ if !takes_room(stored.as_ref(), action) => Room::Enough,
        StepAction::Withheld { .. } => Room::None,
        _ => match claim_room(ctx, &old)? {
            Room::None
                if is_unrepeatable(&old, action) && may_store_unrepeatable_step(ctx, &old)? =>
            {
                Room::ForOneStep
            }
            room => room,
        },
    };
    if room == Room::None {
        return put_off_step(ctx, &old, name, action);
    }

    let mut run = old.clone();
    let mut step = transition(ctx, &mut run, step, action)?;
    record_reached_step(ctx, &mut run, stored.as_ref(), &mut step, room)?;
    record_release(ctx, &mut run, release)?;
    if run.application_queue().is_none() {
        track_failed_tries(ctx, &mut run, &step, must_begin && !action.has_run())?;
    }

    ctx.update_run(&old, &run)?;
    Ok(step_reply(&run, Some(step)))
}

/// Notes a failed try of a script's step. Unlike a job, a script sees that failure. If it then
/// begins another step, it has handled the failure, which later attempts must therefore see too.
fn track_failed_tries(
    ctx: &mut ApplyContext<'_>,
    run: &mut Run,
    step: &Step,
    has_begun: bool,
) -> Result<(), StorageFault> {
    let failed_tries = &mut run.steps.get_or_insert_default().failed_tries;
    failed_tries.remove(&step.name);
    if step.state == Retrying {
        failed_tries.insert(step.name.clone());
    }
    if !has_begun && failed_tries.len() <= OPEN_STEPS_MAX {
        return Ok(());
    }

    for name in std::mem::take(failed_tries) {
        let stored = listed_step(ctx, run.id, &name)?;
        put_step(ctx, run, Some(&stored), &Step { state: Failed, ..stored.clone() });
        run.steps.get_or_insert_default().unhandled.remove(&name);
    }
    Ok(())
}

/// Notes that `release` has written a step, so that the run does not go back to older code.
fn record_release(
    ctx: &mut ApplyContext<'_>,
    run: &mut Run,
    release: Option<ReleaseId>,
) -> Result<(), HandlerError> {
    let known_release = run.steps.as_ref().and_then(|steps| steps.release);
    let Some(release) = release.filter(|release| Some(*release) != known_release) else {
        return Ok(());
    };

    let status = ctx.shared_status(run.id.task)?;
    if !run.has_newer_steps(&status, release) {
        run.steps.get_or_insert_default().release = Some(release);
        run.avoid_older_releases(&status);
    }
    Ok(())
}

/// Returns the reply for a step that cannot begin, because the leader's time is not confirmed.
///
/// Nothing is stored. The attempt sees an open step, so it snoozes and gives its slot back. No
/// delay ends without a confirmed time, so the next attempt can store the step.
fn postpone_step(mut step: Step, action: &StepAction, now: Timestamp) -> Reply {
    open_step(&mut step, now, None);
    if let StepAction::Gather(gather) = action {
        step.total = gather.subtasks.len() as u32;
    }
    Reply::Step { step: Some(Box::new(step)), must_suspend: true, needs_room: false }
}

fn step_reply(run: &Run, step: Option<Step>) -> Reply {
    let needs_room = run.room_wait().is_some();
    let must_suspend = needs_room || run.awaited_step().is_some();
    Reply::Step { step: step.map(Box::new), must_suspend, needs_room }
}

/// Whether an action stores something new, instead of meeting what is stored.
fn takes_room(stored: Option<&Step>, action: &StepAction) -> bool {
    match stored.map(|step| step.state) {
        None | Some(Retrying) => true,
        Some(Open) => action.has_run(),
        Some(Finished | Failed | TimedOut) => false,
    }
}

/// Whether an action brings the outcome of code that must not run again.
fn is_unrepeatable(run: &Run, action: &StepAction) -> bool {
    action.has_run() && run.attempts.last().is_some_and(|attempt| attempt.at_most_once)
}

/// Tells the attempt to wait for room, without storing its step. A later attempt repeats the step.
fn put_off_step(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    name: &str,
    action: &StepAction,
) -> Result<Reply, HandlerError> {
    // Such an attempt keeps the outcome, and repeats the request.
    if is_unrepeatable(old, action) {
        let usage = ctx.usage(&old.namespace)?;
        return Err(no_room_error(&old.namespace, &usage).into());
    }

    let mut run = old.clone();
    run.steps.get_or_insert_default().room_wait = Some(RoomWait::ForStep(name.to_owned()));
    ctx.update_run(old, &run)?;
    Ok(step_reply(&run, None))
}

/// Returns the kind of step that an action is meant for, if that is known.
fn kind_of_action(action: &StepAction) -> Option<StepKind> {
    match action {
        StepAction::Start | StepAction::Finish { .. } | StepAction::Fail { .. } => {
            Some(StepKind::Run)
        }
        StepAction::Sleep(_) => Some(StepKind::Sleep),
        StepAction::Wait(_) => Some(StepKind::Wait),
        StepAction::Gather(_) => Some(StepKind::Gather),
        StepAction::Withheld { .. } => None,
    }
}

/// Whether the attempt must suspend for another step before it may begin the step `name`.
///
/// An attempt that awaits a step may still report the end of a step's code, but may start no more
/// code. The job of an application may open further sleeps, waits and gathers, because it can have
/// concurrent branches. A script has none: if it goes on, it has ignored the request to suspend,
/// for example because it lacks `set -e`.
fn is_behind_open_step(run: &Run, name: &str, action: &StepAction) -> bool {
    if action.has_run() {
        return false;
    }

    let is_sequential = *action == StepAction::Start || run.application_queue().is_none();
    is_sequential && run.awaited_step().is_some_and(|(_, awaited)| awaited != name)
}

/// Rejects an action that is meant for another kind of step, or for another number of subtasks.
fn check_action_fits_step(stored: &Step, action: &StepAction) -> Result<(), Rejection> {
    if let Some(kind) = kind_of_action(action)
        && stored.kind != kind
    {
        let message = format!("is stored as a {}, not a {kind}", stored.kind);
        return Err(invalid_step(&stored.name, message));
    }

    if let StepAction::Gather(gather) = action
        && gather.subtasks.len() != stored.total as usize
    {
        let message =
            format!("is stored with {} subtasks, not {}", stored.total, gather.subtasks.len());
        return Err(invalid_step(&stored.name, message));
    }
    Ok(())
}

/// Applies an action to a step of `run`. A gather that opens also starts its subtasks, and a wait
/// takes an answer from the mailbox if it can. The caller must store `run` and the returned step.
///
/// The state `Retrying` means that the step must begin. So a new step has that state too.
///
/// | state | `Start` | `Sleep`, `Wait`, `Gather` | `Finish` | `Fail` |
/// |---|---|---|---|---|
/// | `Retrying`, or a new step | `Open` | `Open` | `Finished` | `Retrying` or `Failed` |
/// | `Open` | `Open` | no change | `Finished` | `Retrying` or `Failed` |
/// | `Finished`, `Failed`, `TimedOut` | no change | no change | no change | no change |
///
/// After that, an open step closes if its time is over or all its subtasks have ended.
fn transition(
    ctx: &mut ApplyContext<'_>,
    run: &mut Run,
    mut step: Step,
    action: &StepAction,
) -> Result<Step, HandlerError> {
    use StepAction::{Fail, Finish, Gather, Sleep, Start, Wait, Withheld};
    let now = ctx.now();

    if let Wait(wait) = action {
        drop_unfit_answer(run, &mut step, wait);
    }

    // A step that began in the future began before the clock was set back. Its deadline is wrong,
    // so it must open again.
    if step.state == Open && step.until.is_some() && step.started_at > now {
        step.state = Retrying;
    }

    match (step.state, action) {
        (Retrying | Open, Start) => open_step(&mut step, now, None),
        (Retrying, Sleep(ms)) => open_step(&mut step, now, Some(now.later_by(*ms))),
        (Retrying, Wait(wait)) => open_wait(&mut step, now, wait),
        (Retrying, Gather(gather)) => {
            open_step(&mut step, now, None);
            step = start_subtasks(ctx, run, step, gather)?;
        }
        (Open, Sleep(_) | Wait(_) | Gather(_)) => {}
        (Retrying | Open, Finish { value, ran_ms }) => {
            end_step(&mut step, Finished, now, *ran_ms);
            step.value.clone_from(value);
            step.error.clear();
            step.error_type.clear();
        }
        (Retrying | Open, Fail { error, error_type, ran_ms, retry }) => {
            let status = ctx.shared_status(run.id.task)?;
            let is_retried = retry.unwrap_or(run.has_try_left(&status));
            let state = if is_retried { Retrying } else { Failed };
            end_step(&mut step, state, now, *ran_ms);
            step.error.clone_from(error);
            step.error_type.clone_from(error_type);
        }
        (Finished | Failed | TimedOut, _) | (_, Withheld { .. }) => {}
    }

    if step.kind == StepKind::Wait && step.state == Open {
        take_answer(ctx, run, &mut step)?;
    }
    step.close_if_over(now);
    Ok(step)
}

fn open_wait(step: &mut Step, now: Timestamp, wait: &Wait) {
    open_step(step, now, Some(now.later_by(wait.timeout_ms)));
    step.prompt.clone_from(&wait.prompt);
    step.is_boolean = wait.is_boolean;

    step.expected.clone_from(&wait.expected);
    if step.expected.is_empty() {
        step.expected.push(ExpectedAnswer { name: step.name.clone(), schema: String::new() });
    }
}

/// Opens a wait again, until its old timeout, if its job cannot read the answer. The answer stays
/// if a later step exists, because an earlier attempt may have acted on it.
fn drop_unfit_answer(run: &mut Run, step: &mut Step, wait: &Wait) {
    let Some((number, reason)) = &wait.unfit else { return };
    let steps = run.steps.get_or_insert_default();
    let has_that_answer = step.answer.as_ref().is_some_and(|answer| answer.number == *number);
    if !has_that_answer || step.number != steps.last_number {
        return;
    }

    step.state = Open;
    step.ended_at = None;
    step.answer = None;
    step.value.clear();
    step.by.clear();
    step.error.clone_from(reason);
    steps.mailbox.recent.clear();
}

/// Begins a try of a step. `until` is the end of a sleep, or the timeout of a wait.
fn open_step(step: &mut Step, now: Timestamp, until: Option<Timestamp>) {
    step.state = Open;
    step.started_at = now;
    step.ended_at = None;
    step.until = until;
}

/// Ends a try of a step that has taken `ran_ms`.
fn end_step(step: &mut Step, state: StepState, now: Timestamp, ran_ms: u64) {
    step.state = state;
    step.started_at = now.plus_millis(ran_ms.cast_signed().saturating_neg());
    step.ended_at = Some(now);
}

/// Records that an attempt has reached a step, with all that follows from it: the step's number,
/// a request for approval, and new tries for a run that has made progress. Stores the step. The
/// caller must store `run`.
fn record_reached_step(
    ctx: &mut ApplyContext<'_>,
    run: &mut Run,
    old_step: Option<&Step>,
    step: &mut Step,
    room: Room,
) -> Result<(), HandlerError> {
    let steps = run.steps.get_or_insert_default();

    // A step whose code is about to run gets the room for its outcome, too.
    let is_starting = step.kind == StepKind::Run && step.state == Open;
    if room == Room::ForOneStep && !is_starting {
        steps.room_wait.get_or_insert(RoomWait::AfterStep);
    }

    if old_step.is_none() {
        steps.last_number += 1;
        step.number = steps.last_number;

        // If an earlier step has failed and the job has gone on to this one, the job has caught
        // that failure. A retry of the run must then replay the failure, and not repeat its step.
        steps.unhandled.retain(|_, failed_at| *failed_at > step.started_at);
    }

    if step.suspends() {
        steps.awaited.insert(step.name.clone());
        ask_for_approval(ctx, run, step)?;
    } else {
        steps.awaited.remove(&step.name);
    }

    if old_step != Some(&*step) {
        put_step(ctx, run, old_step, step);
        check_limits(ctx, run, &step.name)?;
        if step.state.is_closed() || step.suspends() {
            // The run has made progress, so its next step gets all tries. This attempt is the first
            // of them.
            run.tries.count = run.tries.before_retry.unwrap_or(0) + 1;
            run.tries.losses = 0;
            run.snoozes = Snoozes::default();
        }
    }
    Ok(())
}

/// Deletes the step `first` of a run and all later steps, for `Retry`. If the run has not reached
/// that step, it deletes the unread answers with its name.
pub(crate) fn forget_from(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    first: &str,
) -> Result<(), HandlerError> {
    let old = ctx.run(id)?;

    // This erases answers, and repeats what they have allowed.
    require_approver(ctx, &old)?;

    let Some(first_step) = ctx.get::<Step>(&Key::Step(id, first))? else {
        return forget_unread_answers(ctx, &old, first);
    };
    for name in old.steps.iter().flat_map(|steps| steps.open.keys()) {
        let step = listed_step(ctx, id, name)?;
        if step.kind == StepKind::Gather && step.number >= first_step.number {
            let expected = format!("the subtasks of step {name:?} go on; cancel the run first");
            return Err(wrong_run_state(&old, &expected).into());
        }
    }

    forget_steps(ctx, &old, first)?;
    Ok(())
}

/// Deletes the step `first` and all later steps, none of which may be an open gather. The answers
/// in the mailbox stay. Returns the run as it is stored.
pub(crate) fn forget_steps(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    first: &str,
) -> Result<Run, StorageFault> {
    let mut run = old.clone();
    let steps = run.steps.get_or_insert_default();
    steps.rewinds = steps.rewinds.saturating_add(1);
    steps.mailbox.recent.clear();

    let all_steps = Step::read_all(&ctx.staged, old)?;
    for step in all_steps.iter().skip_while(|step| step.name != first) {
        steps.open.remove(&step.name);
        steps.unhandled.remove(&step.name);
        steps.failed_tries.remove(&step.name);
        steps.count -= 1;
        steps.bytes -= step.bytes();

        ctx.delete(&Key::Step(old.id, &step.name));
        for index in 0..step.total {
            ctx.delete(&Key::Subtask(old.id, &step.name, index));
        }
    }

    ctx.update_run(old, &run)?;
    Ok(run)
}

/// Returns a run if `token` is its running attempt, and the caller may speak for that attempt.
/// Attempt tokens are not secret. Also returns the release of the attempt's worker.
fn run_of_attempt(
    ctx: &ApplyContext<'_>,
    id: RunId,
    token: AttemptToken,
) -> Result<(Run, Option<ReleaseId>), HandlerError> {
    let run = ctx.run(id)?;
    let session_id = match run.state {
        RunState::Running { token: current, session }
            if current == token && run.stopping.is_none() =>
        {
            session
        }
        _ => return Err(Rejection::StaleAttempt { run: id, token }.into()),
    };

    let session = ctx.last_session.read(&ctx.staged, Key::Session(session_id))?;
    let release = session.as_ref().and_then(|session| ReleaseId::of_worker(&session.labels));
    let owns_session = session.is_some_and(|session| session.principal == ctx.caller.principal);
    if !owns_session && !acts_for_application(ctx, &run) {
        return Err(Rejection::NotYours { run: id, token, worker: ctx.by.clone() }.into());
    }
    Ok((run, release))
}

/// Whether the run is in an application's queue, and the caller may enqueue in its namespace.
fn acts_for_application(ctx: &ApplyContext<'_>, run: &Run) -> bool {
    run.application_queue().is_some()
        && ctx.caller.check_method(ApiMethod::Enqueue, Some(&run.namespace)).is_ok()
}

/// Writes a step, and updates the summary in `run`. The caller must store `run`.
fn put_step(ctx: &mut ApplyContext<'_>, run: &mut Run, old: Option<&Step>, new: &Step) {
    let steps = run.steps.get_or_insert_default();
    if old.is_none() {
        steps.count += 1;
    }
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

/// Rejects the command that has written the step or answer `name`, if the run now exceeds a limit.
fn check_limits(ctx: &mut ApplyContext<'_>, run: &Run, name: &str) -> Result<(), HandlerError> {
    let Some(steps) = &run.steps else { return Ok(()) };
    let bytes_max = ctx.usage(&run.namespace)?.steps_bytes_max();

    let limit = if steps.count > STEPS_MAX {
        format!("{STEPS_MAX} steps")
    } else if steps.bytes > STEPS_BYTES_MAX {
        format!("{STEPS_BYTES_MAX} bytes in its steps")
    } else if steps.bytes > bytes_max {
        format!("{bytes_max} bytes in its steps, unless its namespace gets a larger quota")
    } else if steps.open.len().max(steps.awaited.len()) > OPEN_STEPS_MAX {
        format!("{OPEN_STEPS_MAX} open steps")
    } else {
        return Ok(());
    };

    let message = format!("a run has at most {limit}; move a part of the work into subtasks");
    Err(invalid_step(name, message).into())
}

/// Returns a step that must exist, because its run lists it. A missing step is a storage fault.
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

    if run.is_suspended() && run.has_awaited_step_closed() {
        wake_run(ctx, run)?;
    }
    Ok(())
}

/// Closes the sleeps and waits of a run whose time is over. Returns the run as it is stored.
pub(crate) fn close_due_steps(ctx: &mut ApplyContext<'_>, old: &Run) -> Result<Run, StorageFault> {
    let mut run = old.clone();
    let Some(steps) = &old.steps else { return Ok(run) };

    let now = ctx.now();
    let due_steps = steps.open.iter().filter(|(_, until)| until.is_some_and(|until| until <= now));
    for (name, _) in due_steps {
        let stored = listed_step(ctx, old.id, name)?;
        let mut step = stored.clone();
        step.close_if_over(now);
        put_step(ctx, &mut run, Some(&stored), &step);
    }

    ctx.update_run(old, &run)?;
    Ok(run)
}

/// Updates the records that depend on a run's steps or on its outcome as a subtask, after the
/// run was written or deleted.
pub(crate) fn track_steps(
    ctx: &mut ApplyContext<'_>,
    old: Option<&Run>,
    new: Option<&Run>,
) -> Result<(), StorageFault> {
    let Some(old) = old else { return Ok(()) };
    let was_live = !old.state.is_terminal();
    let live_run = new.filter(|new| !new.state.is_terminal());

    let has_ended_or_restarted = was_live != live_run.is_some();
    if has_ended_or_restarted {
        note_subtask_outcome(ctx, old, new);
    }

    let Some(old_steps) = &old.steps else { return Ok(()) };
    let live_steps = live_run.and_then(|run| run.steps.as_ref());

    for name in old_steps.open.keys() {
        let is_still_open = live_steps.is_some_and(|steps| steps.open.contains_key(name));
        if !is_still_open {
            close_approval_request(ctx, old, name)?;
        }
    }

    // A retried run repeats the steps whose failure it has not handled.
    if !was_live && let Some(steps) = live_steps {
        for name in steps.unhandled.keys() {
            mark_for_repetition(ctx, old.id, name)?;
        }
    }

    if new.is_none() {
        delete_steps(ctx, old.id)?;
    }
    Ok(())
}

/// If a run is a subtask, remembers its new outcome for the gather that waits for it.
///
/// The gather is updated only after the command. That can wake its run, which stores the status of
/// that run's task. A handler that still held a copy of this status would overwrite the change.
fn note_subtask_outcome(ctx: &mut ApplyContext<'_>, old: &Run, new: Option<&Run>) {
    let Some(link) = old.subtask.as_deref() else { return };

    let subtask = Subtask { run: old.id, outcome: SubtaskOutcome::of(new) };
    ctx.subtask_changes.push((link.clone(), subtask));
}

/// Makes the next attempt begin a failed step again.
///
/// This does not use [`put_step`], because the run is already stored. Its summary goes on listing
/// the step as unhandled until an attempt writes the step.
fn mark_for_repetition(
    ctx: &mut ApplyContext<'_>,
    run: RunId,
    name: &str,
) -> Result<(), StorageFault> {
    let mut step = listed_step(ctx, run, name)?;
    step.state = Retrying;

    ctx.put(&Key::Step(run, name), &step);
    Ok(())
}

/// Deletes the records of a run's steps, the outcomes of their subtasks, and its unread answers.
pub(crate) fn delete_steps(ctx: &mut ApplyContext<'_>, run: RunId) -> Result<(), StorageFault> {
    let ranges = [
        keys::Step::with(run).all(),
        keys::Subtask::with(run).all(),
        keys::Answer::with(run).all(),
    ];
    for (from, to) in ranges {
        let records = ctx.staged.scan(Table::Steps, &from, &to, RECORDS_DELETED_SINGLY_MAX + 1)?;
        if records.len() > RECORDS_DELETED_SINGLY_MAX {
            ctx.staged.delete_range(Table::Steps, from, to);
        } else {
            for (key, _) in records {
                ctx.staged.delete(Table::Steps, key);
            }
        }
    }
    Ok(())
}
