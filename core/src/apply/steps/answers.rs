//! Handles `Answer`, `AnswerCall` and `EndSleep`. [`crate::run::answers`] describes the mailbox.
//!
//! What becomes of an answer is decided by the first of these rows that applies:
//!
//! | The answer | Outcome |
//! |---|---|
//! | comes from a caller whom the task's policies exclude | It is refused. |
//! | has an open wait | The wait takes it. |
//! | repeats a recent one, and is a decision or comes after the run's end | It changes nothing. |
//! | comes after the run's end, or after the timeout of its only wait | It is refused. |
//! | contradicts a decision | It is refused. |
//! | is for a task that controls its answers | It is refused, because nobody was asked yet. |
//! | is any other | It goes into the mailbox. |
//!
//! A *decision* is a yes or a no, or the answer to a prompt. Decisions do not queue up, because a
//! second click on "yes" would approve whatever the run asks next under that name.

use super::{check_limits, put_step, update_and_wake_run};
use crate::access::account::Fullness;
use crate::access::denied_error;
use crate::apply::accounts::door::limit_growth;
use crate::apply::ctx::{ApplyContext, HandlerError, wrong_run_state};
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::ids::{RunId, TaskId, TaskRef};
use crate::jobs::calls::calls_with_key;
use crate::jobs::not_a_job;
use crate::limits::{
    HELD_ANSWER_MS, HELD_ANSWERS_BYTES_MAX, HELD_ANSWERS_MAX, SMALL_VALUE_BYTES_MAX,
    UNREAD_ANSWERS_MAX,
};
use crate::run::Run;
use crate::run::answers::{Answer, AnswerId, HeldAnswer};
use crate::run::steps::{Step, StepKind, StepState, invalid_step};
use crate::tables::Key;

/// Time after which an answer should be repeated if there is no place for it.
const RETRY_AFTER_MS: u64 = 5000;

/// Handles `Answer`.
pub(crate) fn answer(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    name: &str,
    value: &str,
) -> Result<Reply, HandlerError> {
    let old = ctx.run(id)?;
    if old.is_parent() {
        return Err(wrong_run_state(&old, "it runs on each worker; answer its children").into());
    }
    require_approver(ctx, &old)?;

    let answer = new_answer(ctx, name, value);
    let open_wait = old.find_open_wait(&ctx.staged, name, ctx.now())?;
    if let Some(wait) = open_wait
        && !old.state.is_terminal()
    {
        answer_open_wait(ctx, &old, &wait, answer)?;
    } else if is_for_mailbox(ctx, &old, &answer)? {
        let mut run = old.clone();
        add_to_mailbox(ctx, &mut run, &answer);
        check_limits(ctx, &run, name)?;
        ctx.update_run(&old, &run)?;

        // An answer that nobody has asked for is new work.
        limit_growth(ctx, Fullness::Open)?;
    }
    Ok(Reply::Run { run: Some(id), task: id.task })
}

fn new_answer(ctx: &ApplyContext<'_>, name: &str, value: &str) -> Answer {
    Answer { name: name.to_owned(), value: value.to_owned(), by: ctx.by.clone(), at: ctx.now() }
}

/// Rejects a caller whom the policies of the run's task exclude from answering it.
pub(super) fn require_approver(ctx: &mut ApplyContext<'_>, run: &Run) -> Result<(), HandlerError> {
    let status = ctx.shared_status(run.id.task)?;
    let policy = &status.policy;
    let caller = &ctx.by;

    if !policy.admits_approver(caller) {
        let approvers = policy.approvers.join(", ");
        let message = format!("{caller} is not an approver of run {}; ask {approvers}", run.id);
        return Err(denied_error(message).into());
    }

    if policy.no_self_approval && ctx.starters(run)?.contains(caller) {
        let message = format!("{caller} has started run {}; someone else must decide", run.id);
        return Err(denied_error(message).into());
    }
    Ok(())
}

fn answer_open_wait(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    wait: &Step,
    mut answer: Answer,
) -> Result<(), HandlerError> {
    if wait.is_boolean && answer.decision().is_none() {
        return Err(invalid_step(&wait.name, "takes only yes or no (true or false)").into());
    }
    if let Some(expected) = wait.expected_answer(&answer.name) {
        answer.name.clone_from(&expected.name);
    }
    let is_bulky = answer.value.len() > SMALL_VALUE_BYTES_MAX;

    let mut run = old.clone();
    let id = run.steps.get_or_insert_default().mailbox.register(&answer);
    let mut step = wait.clone();
    close_wait(&mut step, id, answer);

    put_step(ctx, &mut run, Some(wait), &step);
    check_limits(ctx, &run, &step.name)?;
    update_and_wake_run(ctx, old, &run)?;

    // An answer that ends a wait lets the run finish.
    if is_bulky {
        limit_growth(ctx, Fullness::Crowded)?;
    }
    Ok(())
}

fn close_wait(step: &mut Step, id: AnswerId, answer: Answer) {
    step.state = StepState::Finished;
    step.ended_at = Some(answer.at.max(step.started_at));
    step.answer = Some(id);
    step.value = answer.value;
    step.by = answer.by;
    step.error.clear();
}

/// Decides about an answer without an open wait. Returns `false` for a repetition that changes
/// nothing.
fn is_for_mailbox(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
    answer: &Answer,
) -> Result<bool, HandlerError> {
    let name = &answer.name;
    let refuse = |state: &str, expected| Err(wrong_step_state(run.id, name, state, expected));

    let step = ctx.get::<Step>(&Key::Step(run.id, name))?;
    if let Some(step) = step.as_ref().filter(|step| step.kind != StepKind::Wait) {
        return refuse(&format!("a {}", step.kind), "only a wait takes an answer");
    }

    let mailbox = run.steps.as_ref().map(|steps| &steps.mailbox);
    let has_prompt = step.as_ref().is_some_and(|step| !step.prompt.is_empty());
    let is_decision = has_prompt || answer.decision().is_some();
    let is_repeated = mailbox.is_some_and(|mailbox| mailbox.has_seen(answer));
    if is_repeated && (is_decision || run.state.is_terminal()) {
        return Ok(false);
    }
    if run.state.is_terminal() {
        return Err(wrong_run_state(run, "it takes no more answers").into());
    }

    if let Some(step) = &step {
        if step.suspends() && step.expected_answer(name).is_none() {
            let names: Vec<_> = step.expected.iter().map(|expected| &expected.name).collect();
            return Err(invalid_step(name, format!("takes the answers {names:?}")).into());
        }

        // The libraries give this name to the second wait for a name.
        let is_loop = ctx.get::<Step>(&Key::Step(run.id, &format!("{name}#2")))?.is_some();
        let has_timed_out = matches!(step.state, StepState::Open | StepState::TimedOut);
        if has_timed_out && (is_decision || !is_loop) {
            return refuse("timed out", "it takes no more answers");
        }
        if step.answer.is_some() && (is_decision || step.is_boolean) {
            return refuse(&format!("answered by {}", step.by), "the first answer wins");
        }
    }

    let opposite = answer.decision().map(|yes| new_answer(ctx, name, &(!yes).to_string()));
    if mailbox.zip(opposite).is_some_and(|(mailbox, opposite)| mailbox.has_seen(&opposite)) {
        return refuse("answered", "the first answer wins");
    }
    if ctx.shared_status(run.id.task)?.policy.controls_answers() {
        return refuse("not open", "a task with approvers takes an answer only once it asks");
    }

    if mailbox.is_some_and(|mailbox| mailbox.unread.len() >= UNREAD_ANSWERS_MAX) {
        let message = format!("run {} has {UNREAD_ANSWERS_MAX} unread answers", run.id);
        return Err(Rejection::overloaded(message, RETRY_AFTER_MS).into());
    }
    Ok(true)
}

/// Builds the rejection for a command that is not allowed in the step's current state.
fn wrong_step_state(run: RunId, name: &str, state: &str, expected: &str) -> HandlerError {
    Rejection::wrong_state(format!("step {name:?} of run {run}"), state, expected).into()
}

/// Stores an answer in a run's mailbox. The caller must store `run`.
fn add_to_mailbox(ctx: &mut ApplyContext<'_>, run: &mut Run, answer: &Answer) {
    let steps = run.steps.get_or_insert_default();
    let id = steps.mailbox.register(answer);

    ctx.put(&Key::Answer(run.id, id.number), answer);
    steps.mailbox.unread.push(id);
    steps.bytes += answer.bytes();
}

/// Closes an open wait with the oldest answer in the mailbox that it takes, if there is one. A wait
/// for yes or no drops other answers on its way. A task that controls its answers drops all, as
/// they came before its policy did. The caller must store `run` and `step`.
pub(super) fn take_answer(
    ctx: &mut ApplyContext<'_>,
    run: &mut Run,
    step: &mut Step,
) -> Result<(), HandlerError> {
    let run_id = run.id;
    let takes_early_answers = !ctx.shared_status(run_id.task)?.policy.controls_answers();
    let steps = run.steps.get_or_insert_default();

    while let Some(position) = steps
        .mailbox
        .unread
        .iter()
        .position(|unread| step.expected.iter().any(|expected| expected.name == unread.name))
    {
        let id = steps.mailbox.unread.remove(position);
        let answer = remove_answer(ctx, run_id, &id)?;
        steps.bytes -= answer.bytes();

        let fits = !step.is_boolean || answer.decision().is_some();
        if fits && takes_early_answers {
            close_wait(step, id, answer);
            break;
        }
    }
    Ok(())
}

/// Deletes the answers with a name from a run's mailbox. Rejects the command if there is none.
pub(super) fn forget_unread_answers(
    ctx: &mut ApplyContext<'_>,
    old: &Run,
    name: &str,
) -> Result<(), HandlerError> {
    let mut run = old.clone();
    let steps = run.steps.get_or_insert_default();
    let forgotten: Vec<_> = steps.mailbox.unread.extract_if(.., |id| id.name == name).collect();
    if forgotten.is_empty() {
        return Err(Rejection::not_found(format!("step {name:?} of run {}", old.id)).into());
    }

    for id in forgotten {
        steps.bytes -= remove_answer(ctx, old.id, &id)?.bytes();
    }
    steps.mailbox.recent.clear();

    ctx.update_run(old, &run)?;
    Ok(())
}

/// Deletes the record of an answer that a run's mailbox has listed, and returns the answer.
fn remove_answer(
    ctx: &mut ApplyContext<'_>,
    run: RunId,
    id: &AnswerId,
) -> Result<Answer, StorageFault> {
    let key = Key::Answer(run, id.number);
    let missing = || StorageFault::Inconsistent(format!("an answer of run {run} has no record"));
    let answer = ctx.get(&key)?.ok_or_else(missing)?;

    ctx.delete(&key);
    Ok(answer)
}

/// Handles `AnswerCall`. The answer goes to the oldest unfinished call with the key, or else to the
/// last one. Without any, the job holds it, and the reply names no run.
pub(crate) fn answer_call(
    ctx: &mut ApplyContext<'_>,
    task: &TaskRef,
    key: &str,
    name: &str,
    value: &str,
) -> Result<Reply, HandlerError> {
    let (id, status) = ctx.find_task(task)?;
    if status.job.is_none() {
        return Err(not_a_job(task).into());
    }

    let calls = calls_with_key(&ctx.staged, id, key)?;
    let unfinished = calls.iter().find(|call| !call.state.is_terminal());
    if let Some(call) = unfinished.or(calls.last()) {
        return answer(ctx, call.id, name, value);
    }

    if status.policy.controls_answers() {
        let expected = "a task with approvers takes an answer only once it asks";
        let subject = format!("task {task}");
        return Err(Rejection::wrong_state(subject, "without such a call", expected).into());
    }

    let mut held = read_held_answers(ctx, id)?.unwrap_or_default();
    held.push(HeldAnswer { key: key.to_owned(), answer: new_answer(ctx, name, value) });

    let bytes: u64 = held.iter().map(|held| held.key.len() as u64 + held.answer.bytes()).sum();
    let for_key = held.iter().filter(|held| held.key == key).count();
    if held.len() > HELD_ANSWERS_MAX
        || bytes > HELD_ANSWERS_BYTES_MAX
        || for_key > UNREAD_ANSWERS_MAX
    {
        let message = format!("job {task} has no such call yet, and no place to hold the answer");
        return Err(Rejection::overloaded(message, RETRY_AFTER_MS).into());
    }

    ctx.put_charged(&status.namespace, &Key::HeldAnswers(id), &held)?;
    limit_growth(ctx, Fullness::Open)?;
    Ok(Reply::Run { run: None, task: id })
}

/// Returns the answers that a job holds, without the expired ones, or `None` if it has no record.
fn read_held_answers(
    ctx: &ApplyContext<'_>,
    task: TaskId,
) -> Result<Option<Vec<HeldAnswer>>, StorageFault> {
    let mut record: Option<Vec<HeldAnswer>> = ctx.get(&Key::HeldAnswers(task))?;
    if let Some(held) = &mut record {
        held.retain(|held| ctx.now().millis_since(held.answer.at) < HELD_ANSWER_MS);
    }
    Ok(record)
}

/// Moves the answers that a job holds for a new call into the call's mailbox. The caller must store
/// `call`.
pub(crate) fn take_held_answers(
    ctx: &mut ApplyContext<'_>,
    call: &mut Run,
) -> Result<(), StorageFault> {
    let task = call.id.task;
    let Some(key) = call.call_key() else { return Ok(()) };
    let Some(held) = read_held_answers(ctx, task)? else { return Ok(()) };

    let (own, others): (Vec<_>, Vec<_>) = held.into_iter().partition(|held| held.key == key);
    for HeldAnswer { answer, .. } in &own {
        let mailbox = &call.steps.get_or_insert_default().mailbox;
        let is_repeated_decision = answer.decision().is_some() && mailbox.has_seen(answer);
        if !is_repeated_decision {
            add_to_mailbox(ctx, call, answer);
        }
    }

    let record = Key::HeldAnswers(task);
    if others.is_empty() {
        ctx.delete_charged(&call.namespace, &record)?;
    } else if !own.is_empty() {
        ctx.put_charged(&call.namespace, &record, &others)?;
    }
    Ok(())
}

/// Handles `EndSleep`. A sleep that is over stays as it is.
pub(crate) fn end_sleep(
    ctx: &mut ApplyContext<'_>,
    id: RunId,
    name: &str,
) -> Result<Reply, HandlerError> {
    let old = ctx.run(id)?;
    require_approver(ctx, &old)?;

    let Some(stored) = ctx.get::<Step>(&Key::Step(id, name))? else {
        return Err(Rejection::not_found(format!("step {name:?} of run {id}")).into());
    };
    if stored.kind != StepKind::Sleep {
        let state = format!("a {}", stored.kind);
        return Err(wrong_step_state(id, name, &state, "only a sleep can be ended"));
    }

    if stored.suspends() {
        if old.state.is_terminal() {
            return Err(wrong_run_state(&old, "retry it first").into());
        }

        let mut step = Step { until: Some(ctx.now()), by: ctx.by.clone(), ..stored.clone() };
        step.close_if_over(ctx.now());

        let mut run = old.clone();
        put_step(ctx, &mut run, Some(&stored), &step);
        update_and_wake_run(ctx, &old, &run)?;
    }
    Ok(Reply::Run { run: Some(id), task: id.task })
}
