//! `ChangeRuns` retries, cancels or resolves many runs in one request. All front ends use it.
//!
//! Each run is changed by a separate command. Permissions and audit logging therefore work as in a
//! request for a single run, and one rejected command does not stop the rest. Each command's
//! request key is derived from the caller's key and the run id, not from the run's position in the
//! list. A repeated request therefore changes no run twice, even if its filter now matches
//! different runs.

use futures::{StreamExt as _, stream};
use sched_core::Rejection;
use sched_core::api_method::ApiMethod;
use sched_proto::convert::{failure_from_status, from_wire, is_retryable};
use sched_proto::limits::PAGE_ITEMS_MAX;
use sched_proto::show::format_run_id;
use sched_proto::v1::{self, RunChange};

use super::tasks::changes;
use super::{CallerApi, lists};
use crate::status::ApiError;

/// Maximum number of runs that one request changes concurrently. Concurrent commands are batched
/// into shared Raft log entries.
const CONCURRENT_CHANGES_MAX: usize = 64;

/// Changes the runs that the request lists, or one page of the runs that match its filter.
pub(crate) async fn change_runs(
    api: &CallerApi,
    request: v1::ChangeRunsRequest,
) -> Result<v1::ChangeRunsReply, ApiError> {
    let change = request.change();
    let v1::ChangeRunsRequest { request: key, resolution, mut runs, filter, from, .. } = request;
    // Only validate the caller's key here. The commands get keys that are derived from it.
    from_wire::request_key(key.clone())?;
    check_may_change(api, change)?;
    if runs.len() > PAGE_ITEMS_MAX as usize || (filter.is_some() && !runs.is_empty()) {
        let message = format!("expected up to {PAGE_ITEMS_MAX} runs, or a filter");
        return Err(Rejection::invalid("runs", message).into());
    }

    let mut reply = v1::ChangeRunsReply::default();
    if let Some(mut filter) = filter {
        if filter.states.is_empty() {
            filter.states = change.usual_states().iter().map(|state| (*state).into()).collect();
        }
        if filter.limit == 0 {
            filter.limit = PAGE_ITEMS_MAX;
        }

        let page = lists::list_runs(api, filter).await?;
        runs = page.runs.iter().filter_map(|run| run.id).collect();
        reply.cursor = page.cursor;
    }

    let change_one = |id| {
        let run_key = key.clone().map(|key| key.for_step(&format_run_id(id)));
        let from = from.clone();
        async move { (id, change_run(api, change, id, run_key, resolution, from).await) }
    };
    let mut outcomes = stream::iter(runs).map(change_one).buffered(CONCURRENT_CHANGES_MAX);
    while let Some((run, outcome)) = outcomes.next().await {
        let Err(ApiError(status)) = outcome else {
            reply.changed.push(run);
            continue;
        };

        // A permanent failure is listed in the reply, and the other runs go on. A temporary one
        // ends the whole request, which the client can continue by repeating it with the same key.
        let failure = match failure_from_status(&status) {
            Some(failure) if !is_retryable(failure.kind()) => failure,
            _ => return Err(status.into()),
        };
        reply.rejected.push(v1::RejectedRun { run: Some(run), failure: Some(failure) });
    }
    Ok(reply)
}

/// Checks that the caller may use the method that makes `change` to a single run. Records a refusal
/// if the caller may not.
fn check_may_change(api: &CallerApi, change: RunChange) -> Result<(), ApiError> {
    let method = match change {
        RunChange::Retry => ApiMethod::Retry,
        RunChange::Cancel => ApiMethod::Cancel,
        RunChange::Resolve => ApiMethod::Resolve,
        RunChange::Unspecified => {
            return Err(Rejection::invalid("change", "expected retry, cancel or resolve").into());
        }
    };

    let caller = &api.caller;
    if let Err(denied) = caller.access.check_method(method, None) {
        api.auth.usage().record_refusal(Some(caller.principal), caller.address, method);
        return Err(denied.into());
    }
    Ok(())
}

/// Changes one run through the handler for single runs.
async fn change_run(
    api: &CallerApi,
    change: RunChange,
    id: v1::RunId,
    key: Option<v1::RequestKey>,
    resolution: i32,
    from: Option<String>,
) -> Result<(), ApiError> {
    let run = Some(id);
    match change {
        RunChange::Retry => {
            changes::retry(api, v1::RetryRequest { request: key, run, from }).await?
        }
        RunChange::Cancel => {
            changes::cancel(api, v1::CancelRequest { request: key, run, only_pending: false })
                .await?
        }
        _ => {
            let request = v1::ResolveRequest { request: key, run, resolution };
            changes::resolve_lost_run(api, request).await?
        }
    };
    Ok(())
}
