//! Handlers that submit one task or a batch of tasks.
//!
//! A single task is a batch of one. Each task of a batch is accepted or rejected separately, in
//! these steps ([`submit_batch`]):
//!
//! 1. *Prepare*: validate the task, fill in its default policies, and compute its first run time.
//!    The result is a `Submit` command with its warnings, or a rejection.
//! 2. Propose the commands of all valid tasks together. `apply` can still reject each of them.
//! 3. *Advise*: for the accepted tasks whose request asks for it, add the [`warnings`] that are
//!    expensive to compute.

use std::sync::Arc;

use sched_core::access::NamespaceRules;
use sched_core::api_method::ApiMethod;
use sched_core::command::{Command, CommandWithOrigin, Reply};
use sched_core::config::Config;
use sched_core::ids::RequestKey;
use sched_core::plan::{WorkerRequirements, first_run};
use sched_core::schedule::{Occurrences, Schedule};
use sched_core::tables::View;
use sched_core::task::{Policy, compile_schedule, validate};
use sched_core::{Rejection, TaskId, Timestamp};
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::limits::{SUBMIT_MANY_ITEMS_MAX, check_count};
use sched_proto::v1::action::Kind;
use sched_proto::v1::schedule::Form;
use sched_proto::v1::{
    SubmitManyReply, SubmitManyRequest, SubmitRequest, SubmitResult, TaskReply, submit_result,
};
use sched_raft::ProposeError;
use tonic::Status;

use super::warnings;
use crate::api::CallerApi;
use crate::api::idempotency::RequestContext;
use crate::auth::rules::check_task;
use crate::auth::{Caller, origin};
use crate::schedules::calendars::CalendarCache;
use crate::shared::StopOnFault;
use crate::status;
use crate::status::ApiError;
use crate::zones::SystemZones;

/// Submits one task.
pub(crate) async fn submit_one(
    api: &CallerApi,
    request: SubmitRequest,
) -> Result<TaskReply, Status> {
    match submit_batch(api, vec![request]).await?.pop() {
        Some(result) => result.map_err(|error| status::from_propose_error(&error)),
        None => Err(status::internal_error("a submit without a result")),
    }
}

/// Submits several tasks, each of which is accepted or rejected separately.
pub(crate) async fn submit_many(
    api: &CallerApi,
    request: SubmitManyRequest,
) -> Result<SubmitManyReply, ApiError> {
    check_count("items", request.items.len(), SUBMIT_MANY_ITEMS_MAX)?;
    let outcomes = submit_batch(api, request.items).await?;

    let results = outcomes.into_iter().map(|outcome| {
        let result = match outcome {
            Ok(reply) => submit_result::Result::Accepted(reply),
            Err(error) => submit_result::Result::Refused(status::to_failure(&error)),
        };
        SubmitResult { result: Some(result) }
    });
    Ok(SubmitManyReply { results: results.collect() })
}

/// Validates tasks, proposes the valid ones together, and returns one result per task, in order.
async fn submit_batch(
    api: &CallerApi,
    requests: Vec<SubmitRequest>,
) -> Result<Vec<Result<TaskReply, ProposeError>>, ApiError> {
    let count = requests.len();
    let wanting_advice: Vec<usize> = (0..count).filter(|index| requests[*index].advise).collect();

    // Only valid tasks are proposed, but each task has a verdict: its warnings, or its rejection.
    let mut items = Vec::with_capacity(count);
    let mut verdicts = Vec::with_capacity(count);
    for prepared in prepare_batch(api, requests).await? {
        match prepared {
            Ok(PreparedTask { item, warnings }) => {
                items.push(item);
                verdicts.push(Ok(warnings));
            }
            Err(rejection) => verdicts.push(Err(rejection)),
        }
    }

    // A run normally gets its worker in a second log entry, which the dispatcher proposes. If a
    // single task can start at once, save that round trip: reserve a worker's slot, and assign the
    // run in the entry that submits the task. A larger batch is left to the dispatcher, which needs
    // only one more entry for all of its runs.
    let term = if count == 1 { api.leadership.term() } else { None };
    let reservation = term.as_ref().and_then(|term| {
        let requirements = immediate_run_requirements(items.first()?)?;
        term.registry.reserve(&requirements)
    });
    if let Some(reservation) = &reservation {
        let session = reservation.session;
        let assign = Command::AssignSubmitted { session, grant: reservation.has_open_poll };
        items.push(CommandWithOrigin::from_leader(assign));
    }

    let outcomes =
        if items.is_empty() { Vec::new() } else { api.propose(origin::current(), items).await };

    // The outcomes are in the order of the proposed items, so each valid task takes the next one.
    // The outcome of `AssignSubmitted` comes last, and is ignored.
    let mut outcomes = outcomes.into_iter();
    let mut replies = Vec::with_capacity(count);
    for verdict in verdicts {
        let reply = match verdict {
            Ok(warnings) => {
                let outcome = outcomes.next().unwrap_or(Err(ProposeError::Stopped));
                finish_submit(api, outcome, warnings)
            }
            Err(rejection) => Err(ProposeError::Reject(rejection)),
        };
        replies.push(reply);
    }

    if !wanting_advice.is_empty() {
        add_advice(api, wanting_advice, &mut replies).await;
    }
    Ok(replies)
}

/// A valid task that is ready to be proposed.
struct PreparedTask {
    item: CommandWithOrigin,
    warnings: Vec<String>,
}

/// Prepares each task of a batch. If any task is expensive to prepare, the work is done on another
/// thread.
async fn prepare_batch(
    api: &CallerApi,
    requests: Vec<SubmitRequest>,
) -> Result<Vec<Result<PreparedTask, Rejection>>, ApiError> {
    // `leader_time` waits until this node's clock is confirmed, and fails if it is not. Skip that
    // wait if no task depends on the time.
    let needs_leader_time = requests.iter().any(depends_on_time);
    let now = if needs_leader_time { api.leader_time().await? } else { api.clock.now() };

    // No read barrier is needed, because the leader's tables contain every acknowledged change.
    let context = SubmitContext::new(api, api.replica.shared_view(), now);
    let mut calendars = CalendarCache::default();
    let owned = api.clone();
    let prepare =
        move |request: SubmitRequest| prepare_task(&owned, &context, &mut calendars, request);

    if requests.iter().any(is_expensive_to_prepare) {
        Ok(api.auth.effort.run_each(api.caller.principal, requests, prepare).await?)
    } else {
        Ok(requests.into_iter().map(prepare).collect())
    }
}

/// Validates a task, checks the disk space, and finds the warnings about the task's definition.
fn prepare_task(
    api: &CallerApi,
    context: &SubmitContext<impl View>,
    calendars: &mut CalendarCache,
    request: SubmitRequest,
) -> Result<PreparedTask, Rejection> {
    let item = context.prepare(calendars, request)?;

    let warnings = match &item.command {
        Command::Submit { spec, policy, .. } => {
            warnings::for_definition(api, &context.view, spec, policy).or_stop()
        }
        _ => Vec::new(),
    };
    Ok(PreparedTask { item, warnings })
}

/// Counts a task as submitted if its proposal has succeeded, and builds its reply.
fn finish_submit(
    api: &CallerApi,
    outcome: Result<Reply, ProposeError>,
    warnings: Vec<String>,
) -> Result<TaskReply, ProposeError> {
    let reply = outcome?;
    api.counters.submitted.add(1);

    let Some(reply) = to_wire::task_reply(&reply) else {
        let rejection =
            Rejection::invalid("request", "the request key was used for another method");
        return Err(ProposeError::Reject(rejection));
    };
    Ok(TaskReply { warnings, ..reply })
}

/// Computes the expensive warnings, and adds them to the replies at `positions`. The tasks are
/// already accepted, so a failure here only loses warnings.
async fn add_advice(
    api: &CallerApi,
    positions: Vec<usize>,
    replies: &mut [Result<TaskReply, ProposeError>],
) {
    let mut accepted = Vec::new();
    for index in positions {
        if let Ok(reply) = &replies[index] {
            accepted.push((index, TaskId(reply.id)));
        }
    }

    let leadership = api.leadership.clone();
    let view = api.replica.view();
    let advise =
        move |(index, id): (usize, TaskId)| (index, warnings::advise(&leadership, &view, id));
    let advice = api.auth.effort.run_each(api.caller.principal, accepted, advise).await;

    for (index, warnings) in advice.unwrap_or_default() {
        if let Ok(reply) = &mut replies[index] {
            reply.warnings.extend(warnings);
        }
    }
}

/// Returns what a submitted task requires of a worker, if its run can start as soon as the task is
/// accepted. Otherwise returns `None`.
fn immediate_run_requirements(item: &CommandWithOrigin) -> Option<WorkerRequirements> {
    let Command::Submit { spec, policy, .. } = &item.command else {
        return None;
    };
    let is_ready =
        spec.schedule == Schedule::Now && policy.run.group.is_none() && !policy.run.each_worker;
    if !is_ready {
        return None;
    }

    let queue = spec.action.queue.as_deref();
    Some(WorkerRequirements::for_new_run(&spec.namespace, queue, &policy.run.placement))
}

/// Whether a wrong clock could change the task's first run time, or cause the task to be rejected.
fn depends_on_time(request: &SubmitRequest) -> bool {
    !matches!(schedule_form(request), None | Some(Form::Now(_) | Form::Manual(_)))
}

/// Whether preparing the task takes more than simple arithmetic. This is true if finding the first
/// run time requires searching rules or calendars, or if the action has regular expressions or a
/// template to check.
fn is_expensive_to_prepare(request: &SubmitRequest) -> bool {
    let Some(task) = &request.task else { return false };

    let has_expensive_action = match task.action.as_ref().and_then(|action| action.kind.as_ref()) {
        Some(Kind::Http(http)) => http.expect.is_some() || !http.expect_headers.is_empty(),
        Some(Kind::Kubernetes(_)) => true,
        _ => false,
    };
    let has_calendars = task.bounds.as_ref().is_some_and(|bounds| !bounds.calendars.is_empty());
    let has_rules = matches!(schedule_form(request), Some(Form::Cron(_) | Form::Rrule(_)));

    has_expensive_action || has_calendars || has_rules
}

/// The data that the leader needs to validate a caller's new tasks and fill in their defaults.
pub(crate) struct SubmitContext<V> {
    caller: Caller,
    now: Timestamp,
    /// Default policies.
    defaults: Policy,
    view: V,
    zones: Arc<SystemZones>,
}

impl<V: View> SubmitContext<V> {
    pub(crate) fn new(api: &CallerApi, view: V, now: Timestamp) -> Self {
        Self {
            caller: api.caller.clone(),
            now,
            defaults: Config::read(&view).or_stop().policy_defaults(),
            view,
            zones: api.zones.clone(),
        }
    }

    /// Converts a request into a command with its caller and request key, ready to be proposed.
    fn prepare(
        &self,
        calendars: &mut CalendarCache,
        mut request: SubmitRequest,
    ) -> Result<CommandWithOrigin, Rejection> {
        // Leave `advise` out of the request's hash, so that the request can be repeated through a
        // front end that sets the flag differently.
        request.advise = false;
        let context = RequestContext::from_request(&self.caller, &mut request)?;

        let command = self.build_submit_command(calendars, &context, request)?;
        Ok(context.to_proposal_item(command))
    }

    /// Converts a request into a command: validates it, resolves relative times, and computes the
    /// first run time.
    pub(crate) fn build_submit_command(
        &self,
        calendars: &mut CalendarCache,
        context: &RequestContext,
        request: SubmitRequest,
    ) -> Result<Command, Rejection> {
        let mut spec = from_wire::task_spec(request.task.unwrap_or_default(), self.now)?;

        // Check the caller's rights before reading anything from the namespace.
        self.caller.access.check_method(ApiMethod::Submit, Some(&spec.namespace))?;
        let policy = validate::validate_task_spec(&spec, &self.defaults)?;
        let rules = NamespaceRules::read(&self.view, &spec.namespace).or_stop();
        check_task(&rules, &spec, &policy)?;

        if let Some(jitter) = &mut spec.bounds.jitter {
            jitter.seed = jitter_seed(spec.name.as_deref(), context);
        }
        let recurrence = compile_schedule(&spec, &*self.zones)?;
        // Convert a `Schedule::In` delay to a fixed time. `Schedule::Now` needs no fixed time,
        // because such a task becomes ready in the log entry that accepts it.
        spec.schedule = spec.schedule.resolve_delay(self.now);

        let calendars = calendars
            .get_or_compile(&self.view, &*self.zones, &spec.namespace, &spec.bounds.calendars)
            .or_stop();
        let occurrences = Occurrences::new(&recurrence, &calendars);
        let first = first_run(&spec.schedule, &occurrences, &policy, request.late_ok, self.now)?;

        Ok(Command::Submit { spec: Box::new(spec), policy: Box::new(policy), first })
    }
}

/// Returns the seed for a task's jitter. The seed is a hash of the task's name, so a resubmitted
/// task keeps its run times. If the task has no name, the request key is hashed instead.
pub(crate) fn jitter_seed(name: Option<&str>, context: &RequestContext) -> u64 {
    let bytes = match (name, &context.key) {
        (Some(name), _) => name.as_bytes().to_vec(),
        (None, Some(RequestKey::Client { nonce, .. })) => nonce.to_be_bytes().to_vec(),
        (None, Some(RequestKey::Caller { key, .. })) => key.as_bytes().to_vec(),
        (None, None) => Vec::new(),
    };
    sched_core::hash::stable_hash(&bytes)
}

fn schedule_form(request: &SubmitRequest) -> Option<&Form> {
    request.task.as_ref()?.schedule.as_ref()?.form.as_ref()
}

#[cfg(test)]
mod tests {
    use sched_core::access::{Access, Principal};
    use sched_core::tables::MemTables;
    use sched_core::task::NextRun;
    use sched_proto::v1::{
        Action, AtSchedule, CallerKey, CronSchedule, InSchedule, NowSchedule, RequestKey,
        SampleAction, TaskSpec, action, request_key,
    };

    use super::*;

    fn request(form: Form) -> SubmitRequest {
        let key = request_key::Key::Caller(CallerKey { namespace: String::new(), key: "k".into() });
        let sample = action::Kind::Sample(SampleAction {
            succeed: true,
            duration_ms: 0,
            payload: Default::default(),
        });
        SubmitRequest {
            request: Some(RequestKey { key: Some(key) }),
            task: Some(TaskSpec {
                schedule: Some(sched_proto::v1::Schedule { form: Some(form) }),
                action: Some(Action { kind: Some(sample) }),
                ..TaskSpec::default()
            }),
            late_ok: false,
            advise: false,
        }
    }

    fn prepare(request: SubmitRequest) -> Result<CommandWithOrigin, String> {
        let view = MemTables::new();
        let principal = Principal::Key { epoch: 0 };
        let access = Access::read(&view, principal).unwrap().unwrap();
        let basis = SubmitContext {
            caller: Caller::from_access(access),
            now: Timestamp::from_millis(1_000_000_000),
            defaults: Policy::default(),
            view,
            zones: Arc::new(SystemZones::open()),
        };
        let prepared = basis.prepare(&mut CalendarCache::default(), request);
        prepared.map_err(|e| e.to_string())
    }

    fn first_run_time(form: Form, late_ok: bool) -> Result<NextRun, String> {
        let request = SubmitRequest { late_ok, ..request(form) };
        match prepare(request)?.command {
            Command::Submit { first, .. } => Ok(first),
            other => Err(format!("{other:?}")),
        }
    }

    #[test]
    fn relative_times_are_resolved_and_past_times_are_rejected() {
        let at = |ms| NextRun::At(Timestamp::from_millis(ms));
        let instant = |at_unix_ms| Form::At(AtSchedule { at_unix_ms });
        for (form, expected_ms) in [
            (Form::In(InSchedule { delay_ms: 5 }), 1_000_000_005),
            (Form::Now(NowSchedule {}), 1_000_000_000),
            (instant(1_000_000_001), 1_000_000_001),
        ] {
            assert_eq!(first_run_time(form, false), Ok(at(expected_ms)));
        }

        let past = instant(1);
        assert!(first_run_time(past.clone(), false).unwrap_err().contains("in the past"));
        assert_eq!(first_run_time(past, true), Ok(at(1_000_000_000)));

        let never = CronSchedule { expr: "0 0 30 2 *".into(), ..CronSchedule::default() };
        assert!(first_run_time(Form::Cron(never), false).is_err());
    }

    #[test]
    fn a_request_without_a_key_is_rejected() {
        let request = SubmitRequest { request: None, ..request(Form::Now(NowSchedule {})) };
        let e = prepare(request).unwrap_err();
        assert!(e.starts_with("request"), "{e}");
    }
}
