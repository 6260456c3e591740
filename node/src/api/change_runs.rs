//! `ChangeRuns` retries, cancels or resolves many runs in one call. All front ends use it.
//!
//! Each run is changed by a separate command. Permissions and audit logging therefore work as in a
//! call for a single run, and one rejected command does not stop the rest. Each command's request
//! key is derived from the caller's key and the run id, not from the run's position in the list. A
//! repeated call therefore changes no run twice, even if its filter now matches different runs.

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

/// Maximum number of runs that one call changes concurrently. Concurrent commands are batched into
/// shared Raft log entries.
const CONCURRENT_CHANGES_MAX: usize = 64;

pub(crate) async fn change_runs(
    api: &CallerApi,
    call: v1::ChangeRunsRequest,
) -> Result<v1::ChangeRunsReply, ApiError> {
    let change = call.change();
    let v1::ChangeRunsRequest { request: key, resolution, mut runs, filter, from, .. } = call;
    from_wire::request_key(key.clone())?;
    let single_call = match change {
        RunChange::Retry => ApiMethod::Retry,
        RunChange::Cancel => ApiMethod::Cancel,
        RunChange::Resolve => ApiMethod::Resolve,
        RunChange::Unspecified => {
            return Err(Rejection::invalid("change", "expected retry, cancel or resolve").into());
        }
    };
    if let Err(denied) = api.caller.access.check_method(single_call, None) {
        api.auth.usage().record_refusal(
            Some(api.caller.principal),
            api.caller.address,
            single_call,
        );
        return Err(denied.into());
    }
    if runs.len() > PAGE_ITEMS_MAX as usize || (filter.is_some() && !runs.is_empty()) {
        return Err(Rejection::invalid(
            "runs",
            format!("expected up to {PAGE_ITEMS_MAX} runs, or a filter"),
        )
        .into());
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
        let request = key.clone().map(|key| key.for_step(&format_run_id(id)));
        let run = Some(id);
        let from = from.clone();
        async move {
            let outcome = match change {
                RunChange::Retry => {
                    changes::retry(api, v1::RetryRequest { request, run, from }).await
                }
                RunChange::Cancel => changes::cancel(api, v1::CancelRequest { request, run }).await,
                _ => {
                    changes::resolve_lost_run(api, v1::ResolveRequest { request, run, resolution })
                        .await
                }
            };
            (id, outcome)
        }
    };
    let mut outcomes = stream::iter(runs).map(change_one).buffered(CONCURRENT_CHANGES_MAX);
    while let Some((run, outcome)) = outcomes.next().await {
        let Err(ApiError(status)) = outcome else {
            reply.changed.push(run);
            continue;
        };
        // A temporary failure ends the whole call. The client can continue by repeating the call
        // with the same request key.
        let failure = failure_from_status(&status)
            .filter(|failure| !is_retryable(failure.kind()))
            .ok_or(status)?;
        reply.rejected.push(v1::RejectedRun { run: Some(run), failure: Some(failure) });
    }
    Ok(reply)
}
