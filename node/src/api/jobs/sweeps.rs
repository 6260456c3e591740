//! Handlers that retry, cancel or dismiss many calls of a job.
//!
//! A job can have too many calls to change in one command. So these handlers only start a
//! [sweep](sched_core::jobs::Sweep): a stored request that the leader then carries out in small
//! steps. To *dismiss* a failed call is to mark it as needing no attention. A sweep has no action
//! of its own for that, because cancelling a failed call dismisses it.

use sched_core::ids::{TaskId, TaskRef};
use sched_core::jobs::calls::validate_external_id;
use sched_core::jobs::{CallStage, SweepAction};
use sched_core::tables::{View, keys};
use sched_core::task::{TaskState, validate};
use sched_core::{Command, Rejection, Reply};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::v1;

use crate::api::CallerApi;
use crate::api::access::secrets::namespace_or_default;
use crate::api::tasks::changes::{key_reused_error, propose_in_steps};
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;

/// Maximum number of jobs that are read for one queue. One application can publish a hundredth of
/// that.
const JOBS_MAX: usize = 100_000;

/// Starts a sweep that retries, cancels or dismisses the calls of a job that match a filter.
pub(crate) async fn change_calls(
    api: &CallerApi,
    mut request: v1::ChangeCallsRequest,
) -> Result<v1::Sweep, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let change = request.change();

    // Select the calls to sweep by their stage:
    //
    // * Retry or dismiss: the failed calls.
    // * Cancel by cause: the failed calls, because no others have a cause.
    // * Cancel by error: the failed and the unfinished calls. A call that has tries left can have
    //   an error too.
    // * Any other cancel: the unfinished calls.
    let mut filter = from_wire::call_filter(request.filter, vec![CallStage::Failed])?;
    match change {
        v1::CallChange::Retry | v1::CallChange::Dismiss => {}
        v1::CallChange::Cancel if filter.cause.is_some() => {}
        v1::CallChange::Cancel if filter.error.is_some() => {
            filter.stages.extend(CallStage::UNFINISHED)
        }
        v1::CallChange::Cancel => filter.stages = CallStage::UNFINISHED.into(),
        v1::CallChange::Unspecified => {
            return Err(Rejection::invalid("change", "expected retry, cancel or dismiss").into());
        }
    }

    let task = from_wire::task_ref(request.task)?;
    let action = match (change, request.from) {
        (v1::CallChange::Retry, Some(step)) => {
            validate::validate_name("from", &step)?;
            SweepAction::RetryFrom(step)
        }
        (v1::CallChange::Retry, None) => SweepAction::Retry,
        (_, Some(_)) => return Err(Rejection::invalid("from", "applies only to a retry").into()),
        (_, None) => SweepAction::Cancel,
    };
    match context.propose(api, Command::ChangeCalls { task, action, filter }).await? {
        Reply::Sweep(sweep) => Ok(to_wire::sweep(&sweep)),
        _ => Err(key_reused_error()),
    }
}

/// Cancels the calls with an external id. They are few, so this needs no sweep.
pub(crate) async fn cancel_by_id(
    api: &CallerApi,
    mut request: v1::CancelByIdRequest,
) -> Result<v1::CancelByIdReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let namespace = namespace_or_default(request.namespace);
    let external_id = request.external_id;
    validate::validate_name("namespace", &namespace)?;
    validate_external_id(&external_id)?;

    let spares_started = request.spare_started;
    let command = Command::CancelById { namespace, external_id, spares_started };
    let Reply::Runs(runs) = context.propose(api, command).await? else {
        return Err(key_reused_error());
    };
    Ok(v1::CancelByIdReply { runs: runs.into_iter().map(to_wire::run_id).collect() })
}

/// *Settles* a queue: retries or dismisses its failed tasks, and the failed calls of its jobs. Each
/// job gets a request key of its own, so a repeated request continues where the first one has
/// stopped.
pub(crate) async fn settle_queue(
    api: &CallerApi,
    mut request: v1::SettleQueueRequest,
) -> Result<v1::SettleQueueReply, ApiError> {
    let key = request.request.clone();
    let context = api.take_request_key(&mut request)?;
    let namespace = namespace_or_default(request.namespace);
    let queue = request.queue;
    let retry = request.retry;
    validate::validate_name("namespace", &namespace)?;
    validate::validate_name("queue", &queue)?;

    // Settle the failed tasks.
    let until = api.leader_time().await?;
    let command =
        Command::SettleQueue { namespace: namespace.clone(), queue: queue.clone(), retry, until };
    let mut count = propose_in_steps(api, context, command).await?;

    // Start a sweep for each job that has failed calls. The sweeps may still be under way, so the
    // reply counts the calls that they are expected to change.
    let view = api.replica.view();
    let failing_jobs = api.compute(move || find_failing_jobs(&view, &namespace, &queue)).await?;
    let change = if retry { v1::CallChange::Retry } else { v1::CallChange::Dismiss };
    for id in failing_jobs {
        let sweep_request = v1::ChangeCallsRequest {
            request: key.clone().map(|key| key.for_step(&id.to_string())),
            task: Some(to_wire::task_ref(&TaskRef::Id(id))),
            change: change.into(),
            filter: None,
            from: None,
        };
        let sweep = change_calls(api, sweep_request).await?;
        count += sweep.total.saturating_sub(sweep.skipped);
    }

    Ok(v1::SettleQueueReply { jobs: count })
}

/// Returns the jobs of a queue that have failed calls and are not terminated.
fn find_failing_jobs(view: &impl View, namespace: &str, queue: &str) -> Vec<TaskId> {
    let mut jobs: Vec<TaskId> =
        keys::Job::with(namespace).with(queue).ids(view, JOBS_MAX).or_stop();
    jobs.retain(|id| {
        let Some(status) = state::read_task_status(view, *id).or_stop() else { return false };
        status.state != TaskState::Terminated
            && status.job.is_some_and(|job| job.count(&[CallStage::Failed]) > 0)
    });
    jobs
}
