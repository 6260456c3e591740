//! Handles `Enqueue`, which stores calls of jobs. A job is a task that stands for a function of an
//! application, and a call is one of its runs.
//!
//! A call's `request_id` serves as its [request key](crate::api::idempotency), so that the call is
//! stored only once. A command has only one such key. So each call with a `request_id` gets a
//! command of its own, and all other calls share one.

use std::collections::BTreeSet;

use prost::Message;
use sched_core::access::{ActionSummary, NamespaceRules};
use sched_core::api_method::ApiMethod;
use sched_core::config::Config;
use sched_core::hash::content_hash;
use sched_core::ids::{RequestKey, RunId, TaskId};
use sched_core::jobs::{APP_LABEL, CallOptions, CallStage, Joins, NewCall};
use sched_core::limits::DURATION_MS_MAX;
use sched_core::plan::WorkerRequirements;
use sched_core::schedule::Schedule;
use sched_core::tables::{Key, View, read_record};
use sched_core::task::validate::{validate_duration, validate_name, validate_task_spec};
use sched_core::task::{Policy, TaskSpec};
use sched_core::{Command, CommandWithOrigin, Rejection, Reply, Timestamp};
use sched_proto::action::Action;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::v1::new_call::{Expiry, Start};
use sched_proto::v1::{self, EnqueueReply, EnqueueRequest};

use crate::api::CallerApi;
use crate::api::access::secrets::namespace_or_default;
use crate::api::tasks::changes::key_reused_error;
use crate::auth::origin;
use crate::leader::LeaderTerm;
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;

/// Larger requests are hashed and copied on another thread, so that they do not delay small ones.
const INLINE_BYTES_MAX: usize = 64 * 1024;

/// A delayed call with `replace` takes the place of a waiting call with the same key, so a series
/// of such calls could postpone the run forever. By default, it waits at most this many delays.
const DELAYS_PER_WAIT_MAX: u64 = 10;

/// Headers that describe the request which made a call, and not the call.
const TRACE_HEADERS: [&str; 4] = ["traceparent", "tracestate", "baggage", "sentry-trace"];

/// Stores the calls of a request, and returns their run ids in the same order.
pub(crate) async fn enqueue(
    api: &CallerApi,
    request: EnqueueRequest,
) -> Result<EnqueueReply, ApiError> {
    let count = request.calls.len();
    if !(1..=SUBMIT_MANY_ITEMS_MAX).contains(&count) {
        let message = format!("expected 1 to {SUBMIT_MANY_ITEMS_MAX}");
        return Err(Rejection::invalid("calls", message).into());
    }

    let depends_on_time =
        request.calls.iter().any(|call| call.start.is_some() || call.expiry.is_some());
    let now = if depends_on_time { api.leader_time().await? } else { api.clock.now() };

    let is_small = request.encoded_len() <= INLINE_BYTES_MAX;
    let (mut items, positions) = if is_small {
        prepare(api, request, now)?
    } else {
        let owned = api.clone();
        api.compute(move || prepare(&owned, request, now)).await??
    };
    let enqueue_count = items.len();

    // Assign a lone call in the log entry that stores it, which saves a commit. A large call may
    // fill that entry, and the assignment would then follow the command of another caller.
    let term = if count == 1 && is_small { api.leadership.term() } else { None };
    let reservation = term.as_ref().and_then(|term| {
        let requirements = immediate_run_requirements(term, &items.first()?.command)?;
        term.registry.reserve(&requirements)
    });
    if let Some(reservation) = &reservation {
        let session = reservation.session;
        let assign = Command::AssignSubmitted { session, grant: reservation.has_open_poll };
        items.push(CommandWithOrigin::from_leader(assign));
    }

    let replies = api.propose(origin::current(), items).await;

    // Put the run ids into the order of the request.
    let mut runs = vec![v1::RunId::default(); count];
    let mut positions = positions.into_iter();
    for reply in replies.into_iter().take(enqueue_count) {
        let Reply::Runs(stored) = reply? else { return Err(key_reused_error()) };
        for (run, position) in stored.into_iter().zip(&mut positions) {
            runs[position] = to_wire::run_id(run);
        }
    }

    api.counters.submitted.add(count as u64);
    Ok(EnqueueReply { runs })
}

/// Validates all calls, and returns their commands. For each call in these commands, it also
/// returns its position in the request.
fn prepare(
    api: &CallerApi,
    mut request: EnqueueRequest,
    now: Timestamp,
) -> Result<(Vec<CommandWithOrigin>, Vec<usize>), Rejection> {
    let request_context = api.take_request_key(&mut request)?;
    let namespace = namespace_or_default(request.namespace);
    validate_name("namespace", &namespace)?;
    api.caller.access.check_method(ApiMethod::Enqueue, Some(&namespace))?;

    // No read barrier is needed, because the leader's tables contain every acknowledged change.
    let view = api.replica.shared_view();
    NamespaceRules::read(&view, &namespace).or_stop().check(&namespace, ActionSummary::Worker)?;

    // The calls without a request id come first and form one batch. Each other call is a batch of
    // its own.
    let mut numbered: Vec<_> = request.calls.iter().enumerate().collect();
    numbered.sort_by_key(|(_, call)| call.request_id.is_some());
    let batches = numbered.chunk_by(|_, (_, next)| next.request_id.is_none());

    let mut items = Vec::new();
    for batch in batches {
        let mut context = request_context.clone();
        let mut calls = vec![];
        let mut new_jobs = vec![];
        let mut seen_jobs = BTreeSet::new();

        for (index, call) in batch {
            let at_index = |error: Rejection| error.at_index(*index);
            calls.push(read_call(call, now).map_err(at_index)?);

            let is_first_of_job = seen_jobs.insert(&call.job);
            if is_first_of_job && find_job(&view, &namespace, &call.job).is_none() {
                new_jobs.push(default_definition(&view, &namespace, &call.job).map_err(at_index)?);
            }

            if let Some(key) = call.request_id.clone() {
                context.key = Some(RequestKey::Caller { namespace: namespace.clone(), key });
                context.content = hash_call(call);
            }
        }

        let namespace = namespace.clone();
        let command = Command::Enqueue { namespace, calls, new_jobs };
        items.push(context.to_proposal_item(command));
    }

    let positions = numbered.into_iter().map(|(index, _)| index).collect();
    Ok((items, positions))
}

/// Hashes the parts of a call that stay the same when it is repeated. A caller that repeats a call
/// has a new trace, and may compute its times anew.
fn hash_call(call: &v1::NewCall) -> u64 {
    let mut content = v1::NewCall { start: None, expiry: None, ..call.clone() };
    content.headers.retain(|name, _| !TRACE_HEADERS.contains(&name.as_str()));
    content_hash(&content.encode_to_vec())
}

/// Validates a call, and resolves its relative times.
pub(super) fn read_call(wire: &v1::NewCall, now: Timestamp) -> Result<NewCall, Rejection> {
    if let Some(id) = &wire.request_id {
        validate_name("request_id", id)?;
    }

    let due = match wire.start {
        Some(Start::AtUnixMs(ms)) => Some(from_wire::instant("at", ms)?),
        Some(Start::DelayMs(0)) | None => None,
        Some(Start::DelayMs(ms)) => Some(resolve_duration("delay", ms, now)?),
    };
    let expires = match wire.expiry {
        Some(Expiry::ExpiresAtUnixMs(ms)) => Some(from_wire::instant("expires", ms)?),
        Some(Expiry::ExpiresInMs(ms)) => Some(resolve_duration("expires", ms, now)?),
        None => None,
    };
    let default_wait = match wire.start {
        Some(Start::DelayMs(ms)) if ms > 0 && wire.replace => {
            Some(DURATION_MS_MAX.min(ms * DELAYS_PER_WAIT_MAX))
        }
        _ => None,
    };
    let joins = match (wire.reuse, wire.join) {
        (true, _) => Joins::Stored,
        (false, true) => Joins::Unfinished,
        (false, false) => Joins::Unstarted,
    };

    let call = NewCall {
        job: wire.job.clone(),
        arguments: wire.args.to_vec(),
        due,
        is_due_relative: matches!(wire.start, Some(Start::DelayMs(1..))),
        is_expiry_relative: matches!(wire.expiry, Some(Expiry::ExpiresInMs(_))),
        wait_ms_max: wire.max_wait_ms.or(default_wait),
        joins,
        continues: wire.continues.map(|run| RunId::new(TaskId(run.task), run.number)),
        options: CallOptions {
            // `validate` rejects `i8::MAX`, and names the accepted range.
            priority: wire.priority.map(|priority| priority.try_into().unwrap_or(i8::MAX)),
            queue: wire.queue.clone(),
            tries: wire.tries,
            expires,
            group_key: wire.group_key.clone(),
            key: wire.key.clone(),
            external_id: wire.external_id.clone(),
            replaces: wire.replace,
            headers: wire.headers.clone(),
        },
    };
    call.validate()?;
    Ok(call)
}

/// Validates the duration in a field, and returns the time that lies this long after `now`.
fn resolve_duration(field: &str, ms: u64, now: Timestamp) -> Result<Timestamp, Rejection> {
    validate_duration(field, ms)?;
    Ok(now.plus_millis(ms.cast_signed()))
}

/// Returns the task with this name. It does not check that the task is a job.
pub(super) fn find_job(view: &impl View, namespace: &str, name: &str) -> Option<TaskId> {
    read_record(view, &Key::Name(namespace, name)).or_stop()
}

/// Returns the definition that a job has until a worker publishes it.
pub(super) fn default_definition(
    view: &impl View,
    namespace: &str,
    name: &str,
) -> Result<(TaskSpec, Policy), Rejection> {
    let invalid_name = || {
        Rejection::invalid("job", format!("{name:?} is not APP.FUNCTION, for example shop.send"))
    };

    let spec = default_spec(namespace, name).ok_or_else(invalid_name)?;
    let defaults = Config::read(view).or_stop().policy_defaults();
    let policy = validate_task_spec(&spec, &defaults).map_err(|_| invalid_name())?;
    Ok((spec, policy))
}

/// Returns a manual job whose queue has the name of its application, or `None` if `name` is not of
/// the form `APP.FUNCTION`.
fn default_spec(namespace: &str, name: &str) -> Option<TaskSpec> {
    let (app, function) = name.split_once('.')?;
    if function.is_empty() {
        return None;
    }

    let action = v1::WorkerAction { queue: app.to_owned(), job: true, ..Default::default() };
    let action = Action::Worker(action).check_and_encode().ok()?;
    Some(TaskSpec {
        namespace: namespace.to_owned(),
        name: Some(name.to_owned()),
        labels: [(APP_LABEL.to_owned(), app.to_owned())].into(),
        ..TaskSpec::new(Schedule::Manual, action)
    })
}

/// Returns what the command's first call requires of a worker, if it can start at once without
/// passing other calls of its job.
fn immediate_run_requirements(term: &LeaderTerm, command: &Command) -> Option<WorkerRequirements> {
    let Command::Enqueue { namespace, calls, .. } = command else { return None };
    let call = calls.first()?;
    if call.due.is_some() {
        return None;
    }

    let view = &term.replica.shared_view();
    let job = find_job(view, namespace, &call.job)?;
    let status = state::read_task_status(view, job).or_stop()?;
    if call.options.queue.is_some() && call.options.queue != status.queue {
        return None;
    }

    // The job's waiting calls must start before this one. The tables still count a call as waiting
    // while its assignment is proposed but not applied, so such calls are not regarded as ahead.
    // Otherwise, in a steady stream, one call that had missed the immediate assignment would make
    // the next one miss it too, and so on.
    let assigning: Vec<_> =
        term.registry.slots().assigning().iter().filter(|run| run.task == job).copied().collect();
    let is_ready = |run: &&RunId| {
        state::read_run(view, **run).or_stop().is_some_and(|run| run.state.is_ready())
    };
    let waiting = usize::try_from(status.job.as_ref()?.count(&CallStage::WAITING)).ok()?;
    let is_first = waiting <= assigning.len()
        && assigning.iter().filter(is_ready).take(waiting).count() == waiting;

    if !is_first || status.pause.is_some() || status.policy.run.group.is_some() {
        return None;
    }
    Some(WorkerRequirements::for_task(&status))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_delayed_replacement_gets_a_default_longest_wait() {
        for (start, replace, max_wait_ms, expected) in [
            (Start::DelayMs(7), true, None, Some(70)),
            (Start::DelayMs(7), true, Some(9), Some(9)),
            (Start::DelayMs(DURATION_MS_MAX), true, None, Some(DURATION_MS_MAX)),
            (Start::DelayMs(7), false, None, None),
            (Start::AtUnixMs(7), true, None, None),
        ] {
            let job = "a.b".to_owned();
            let key = Some("k".to_owned());
            let start = Some(start);
            let wire = v1::NewCall { job, key, start, replace, max_wait_ms, ..Default::default() };
            assert_eq!(
                read_call(&wire, Timestamp::EPOCH).unwrap().wait_ms_max,
                expected,
                "{wire:?}"
            );
        }
    }
}
