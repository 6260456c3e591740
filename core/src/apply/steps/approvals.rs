//! Announces the waits that have a prompt, as problems of the kind `Approval`.
//!
//! A namespace has a limited number of these problems. A further request is stored as
//! *unannounced*, and takes the place of the next one that closes, in the order of the run ids.
//! While there are such requests, one more problem says so.

use crate::alerts::problem::{Problem, ProblemId};
use crate::alerts::report::{Incident, Report};
use crate::apply::alerts::problems::{close_problem, has_room_for_problem, open_problem};
use crate::apply::ctx::ApplyContext;
use crate::error::StorageFault;
use crate::ids::RunId;
use crate::run::Run;
use crate::run::steps::Step;
use crate::tables::{Key, keys};

/// Opens a problem for a wait that has a prompt, or stores the request until there is room.
pub(super) fn ask_for_approval(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
    step: &Step,
) -> Result<(), StorageFault> {
    let Some(until) = step.until else { return Ok(()) };
    if step.prompt.is_empty() {
        return Ok(());
    }

    let id = ProblemId::for_approval(run, &step.name);
    let is_unannounced = ctx.get::<Problem>(&unannounced_key(run.id, &id))?.is_some();
    if is_unannounced || Problem::read(&ctx.staged, &id)?.is_some() {
        return Ok(());
    }

    let key = run.call_key().map(str::to_owned);
    let incident =
        Incident::Asks { step: step.name.clone(), prompt: step.prompt.clone(), key, until };
    let report = Report::for_run(&ctx.staged, run, incident)?;
    if has_room_for_problem(ctx, &id)? {
        return open_problem(ctx, id, |_| report);
    }

    // The first unannounced request opens the problem that stands for all of them.
    if first_unannounced(ctx, &run.namespace)?.is_none() {
        let overflow = Report::for_task(&ctx.staged, run.id.task, Incident::TooManyAsk)?;
        open_problem(ctx, ProblemId::for_unannounced_approvals(&run.namespace), |_| overflow)?;
    }

    let request = Problem::new(id.clone(), report, ctx.now());
    ctx.insert_charged(&id.namespace, &unannounced_key(run.id, &id), &request);
    Ok(())
}

/// Ends the request of a step that no longer waits, if it has one. If the step has timed out or its
/// run has ended, nobody has answered, and the report's `by` is empty.
pub(super) fn close_approval_request(
    ctx: &mut ApplyContext<'_>,
    run: &Run,
    name: &str,
) -> Result<(), StorageFault> {
    let id = ProblemId::for_approval(run, name);
    if ctx.get::<Problem>(&unannounced_key(run.id, &id))?.is_some() {
        return delete_unannounced(ctx, run.id, &id);
    }
    if Problem::read(&ctx.staged, &id)?.is_none() {
        return Ok(());
    }

    let Step { by, value, .. } = ctx.get(&Key::Step(run.id, name))?.unwrap_or_default();
    let ending = Incident::Answered { run: run.id, by, is_no: value == "false" };
    close_problem(ctx, &id, ending)?;
    announce_next_request(ctx, &id)
}

/// Opens the problem of an unannounced request in the place of the one that has `closed`.
pub(crate) fn announce_next_request(
    ctx: &mut ApplyContext<'_>,
    closed: &ProblemId,
) -> Result<(), StorageFault> {
    // The problem that stands for the unannounced requests had no place among the others.
    if *closed == ProblemId::for_unannounced_approvals(&closed.namespace) {
        return Ok(());
    }
    let Some(Problem { id, report, .. }) = first_unannounced(ctx, &closed.namespace)? else {
        return Ok(());
    };
    let Some(run) = report.run else {
        return Err(StorageFault::Inconsistent(format!("the request {id} has no run")));
    };

    delete_unannounced(ctx, run, &id)?;
    open_problem(ctx, id, |_| report)
}

fn unannounced_key(run: RunId, id: &ProblemId) -> Key<'_> {
    Key::Unannounced(&id.namespace, run, &id.subject)
}

fn first_unannounced(
    ctx: &ApplyContext<'_>,
    namespace: &str,
) -> Result<Option<Problem>, StorageFault> {
    Ok(keys::Unannounced::with(namespace).values(&ctx.staged, 1)?.pop())
}

/// Deletes an unannounced request. With the last one, the problem that stands for them closes.
fn delete_unannounced(
    ctx: &mut ApplyContext<'_>,
    run: RunId,
    id: &ProblemId,
) -> Result<(), StorageFault> {
    ctx.delete_charged(&id.namespace, &unannounced_key(run, id))?;

    if first_unannounced(ctx, &id.namespace)?.is_none() {
        close_problem(ctx, &ProblemId::for_unannounced_approvals(&id.namespace), None)?;
    }
    Ok(())
}
