//! Updates and revisions of task definitions, deletion of history, and cluster settings.

use sched_core::access::NamespaceRules;
use sched_core::api_method::ApiMethod;
use sched_core::command::{Command, Reply};
use sched_core::config::Config;
use sched_core::history::revisions::read_revisions;
use sched_core::ids::{RunId, TaskId, TaskRef};
use sched_core::jobs::calls::{ALL_POSITIONS, Order, scan_calls};
use sched_core::jobs::{CallPosition, CallStage};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::plan::{first_run, keeps_due_cursor};
use sched_core::run::RunOutcome;
use sched_core::schedule::{Occurrences, Schedule};
use sched_core::tables::{Table, View, keys};
use sched_core::task::{TaskSpec, compile_schedule, validate};
use sched_core::{Rejection, StorageFault, Timestamp};
use sched_document::differences;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::v1;

use super::changes::{OnConflict, TaskSnapshot, key_reused_error, propose_with_retry, task_reply};
use super::submit::jitter_seed;
use super::warnings;
use crate::api::idempotency::RequestContext;
use crate::api::lists::key_after;
use crate::api::{CallerApi, reads, redact};
use crate::auth::rules::check_task;
use crate::schedules::calendars::CalendarCache;
use crate::shared::{StopOnFault, offload};
use crate::state;
use crate::status::ApiError;

/// Replaces a task's definition, if the task still has the generation that the caller has read.
pub(crate) async fn update(
    api: &CallerApi,
    mut request: v1::UpdateRequest,
) -> Result<v1::TaskReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task.clone())?;
    if request.generation == 0 {
        let message = "is missing; expected the generation of the definition that you read";
        return Err(Rejection::invalid("generation", message).into());
    }

    let owned_context = context.clone();
    let build_command = move |api: &CallerApi, snapshot: TaskSnapshot, now: Timestamp| {
        build_update_command(api, snapshot, &request, &owned_context, now)
    };
    let view_before = api.replica.view();
    let reply =
        propose_with_retry(api, &context, task, ApiMethod::Update, OnConflict::Fail, build_command)
            .await?;
    let reply = task_reply(&reply)?;

    let mut warnings = warnings::for_task(api, &api.replica.view(), TaskId(reply.id)).or_stop();
    warnings.extend(warnings::check_local_copies(&api.leadership, &view_before, reply.id));
    Ok(reads::complete_task_reply(api, v1::TaskReply { warnings, ..reply }).await)
}

/// Returns the command that updates a task's definition.
///
/// The state machine does not evaluate schedules, so the command says what becomes of the task's
/// next run time. With `next: None`, the task stays scheduled as it is. With `Some`, the state
/// machine treats the schedule as new: it checks that the task may still be rescheduled, and queues
/// it again for that time. `due` holds the occurrences of the old schedule that are due but have
/// not fired, which are recorded as missed.
///
/// | Change                                           | `next`                     | `due`  |
/// |--------------------------------------------------|----------------------------|--------|
/// | none, or none that affects run times             | `None`                     | `None` |
/// | run times, but the occurrence that is due stays  | the stored time            | `None` |
/// | run times, in all other cases                    | the new schedule's first   | if any |
pub(crate) fn build_update_command(
    api: &CallerApi,
    snapshot: TaskSnapshot,
    request: &v1::UpdateRequest,
    context: &RequestContext,
    now: Timestamp,
) -> Result<Command, Rejection> {
    let stored = &snapshot.task.spec;
    let wire = keep_stored_dtstart(request.spec.clone().unwrap_or_default(), stored);
    let mut spec = from_wire::task_spec(wire, now)?;
    api.caller.access.check_method(ApiMethod::Update, Some(&spec.namespace))?;

    snapshot.fill_in_policies_from_code(&mut spec.policy);
    if let Some(jitter) = &mut spec.bounds.jitter {
        // Keep the jitter seed, so that renaming a task does not change its run times.
        jitter.seed = match stored.bounds.jitter {
            Some(before) => before.seed,
            None => jitter_seed(spec.name.as_deref(), context),
        };
    }

    let update = |spec, policy, next, due| Command::Update {
        task: TaskRef::Id(snapshot.id),
        generation: request.generation,
        spec: Box::new(spec),
        policy: Box::new(policy),
        next,
        due,
    };
    let update_without_rescheduling = |spec, policy| update(spec, policy, None, None);

    if spec == *stored {
        // The definition is unchanged. Propose it anyway, so that the state machine stores the
        // reply in case the request is repeated.
        return Ok(update_without_rescheduling(spec, snapshot.status.policy.clone()));
    }

    // Validate the new definition, and resolve its policies.
    let view = api.replica.view();
    let cluster_defaults = Config::read(&view).or_stop().policy_defaults();
    let defaults = stored.defaults_for_update(&snapshot.status.policy, &cluster_defaults);
    let policy = validate::validate_task_spec(&spec, &defaults)?;
    let rules = NamespaceRules::read(&view, &spec.namespace).or_stop();
    check_task(&rules, &spec, &policy)?;

    // Renaming a cron task can change its run times, because `H` in a cron expression is a hash of
    // the task's name.
    let is_renamed_cron =
        spec.name != stored.name && matches!(spec.schedule, Schedule::Cron { .. });
    if spec.schedule == stored.schedule && spec.bounds == stored.bounds && !is_renamed_cron {
        return Ok(update_without_rescheduling(spec, policy));
    }

    // The run times may change, so compute the first one of the new schedule.
    let zones = &*api.zones;
    let recurrence = compile_schedule(&spec, zones)?;

    // A delay such as `in 5m` counts from this update, and is stored as a fixed time. `first_run`
    // takes a fixed time from the schedule itself, so `recurrence` need not be compiled again.
    spec.schedule = spec.schedule.resolve_delay(now);
    let calendars = CalendarCache::default()
        .get_or_compile(&view, zones, &spec.namespace, &spec.bounds.calendars)
        .or_stop();
    let occurrences = Occurrences::new(&recurrence, &calendars);
    let first = first_run(&spec.schedule, &occurrences, &policy, request.late_ok, now)?;

    // The task may be due already and not have fired yet. If the new definition still has that
    // occurrence, keep its time: `first` is searched from `now` on, and would skip it.
    if keeps_due_cursor(&snapshot.status, (stored, &spec), &occurrences, now) {
        return Ok(update(spec, policy, Some(snapshot.status.next), None));
    }

    let due = snapshot.due_occurrences(zones, first, now);
    Ok(update(spec, policy, Some(first), due))
}

/// If the new definition has recurrence rules without a start time, copies the start time from the
/// stored definition.
fn keep_stored_dtstart(mut wire: v1::TaskSpec, stored: &TaskSpec) -> v1::TaskSpec {
    if let Some(schedule) = &mut wire.schedule
        && let Some(v1::schedule::Form::Rrule(rule)) = &mut schedule.form
        && let Schedule::Rrule { dtstart, .. } = &stored.schedule
    {
        rule.dtstart_unix_ms.get_or_insert(dtstart.as_millis());
    }
    wire
}

/// Lists a task's definitions, newest first, each with the parts that it has changed.
pub(crate) async fn list_revisions(
    api: &CallerApi,
    request: v1::ListRevisionsRequest,
) -> Result<v1::ListRevisionsReply, ApiError> {
    let task = from_wire::task_ref(request.task)?;
    let (view, access) = api.read(ApiMethod::ListRevisions).await?;
    let id = reads::resolve_task(&view, &access, &task)?;

    let (current, _) = reads::task_and_status(&view, id)?;
    let earlier = read_revisions(&view, id, &current).or_stop();
    let mut definitions = vec![current];
    definitions.extend(earlier.into_iter().map(|(task, _)| task));

    let mut revisions = Vec::with_capacity(definitions.len());
    for (index, task) in definitions.iter().enumerate() {
        let change = task.last_change();
        let previous = definitions.get(index + 1).unwrap_or(task);
        let starts_when_accepted = false;
        let changed = differences(&task.spec, starts_when_accepted, &previous.spec, change.at);

        revisions.push(v1::Revision {
            number: change.revision,
            at_unix_ms: change.at.as_millis(),
            by: change.by,
            spec: Some(redact::redact_spec(&access, to_wire::task_spec(&task.spec))),
            changed: changed.into_iter().map(str::to_owned).collect(),
        });
    }

    Ok(v1::ListRevisionsReply { revisions })
}

/// Deletes a task's history in steps of bounded size. Only the first step uses the caller's request
/// key. If the caller repeats the request, the first step returns its stored reply, and the later
/// steps delete the remaining history.
pub(crate) async fn delete_history(
    api: &CallerApi,
    mut request: v1::DeleteHistoryRequest,
) -> Result<v1::DeleteHistoryReply, ApiError> {
    let mut context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;
    let before = request.before_unix_ms.map(|ms| from_wire::instant("before", ms)).transpose()?;
    let before = before.unwrap_or(Timestamp::MAX);
    let outcomes = outcomes_for_state(request.state)?;

    let group_key = request.group_key;
    if group_key.as_deref() == Some("") {
        return Err(Rejection::invalid("group_key", "is empty; expected a call's key").into());
    }

    // Delete ledger lines only if the request has no filter for runs, because lines about missed
    // and skipped occurrences have neither an outcome nor a group key.
    let is_unfiltered = outcomes.len() == 2 && group_key.is_none();
    let mut lines_before = is_unfiltered.then_some(before);

    let id = reads::resolve_task(&api.replica.view(), &api.caller.access, &task)?;
    let calls_end = Some((before, 0));
    let mut scan = HistoryScan { task: id, outcomes, before, group_key, from: None, calls_end };
    let mut reply = v1::DeleteHistoryReply::default();
    loop {
        let view = api.replica.view();
        let read_batch = move || scan.next_batch(&view).map(|runs| (runs, scan));
        let (runs, advanced_scan) = offload(read_batch).await?.or_stop();
        scan = advanced_scan;

        // The first step is proposed even without runs, because it carries the request key.
        if !runs.is_empty() || context.key.is_some() {
            let lines_before = lines_before.take();
            let command = Command::DeleteHistory { task: TaskRef::Id(id), runs, lines_before };
            let Reply::History { runs, lines } = context.propose(api, command).await? else {
                return Err(key_reused_error());
            };
            context.key = None;
            reply.runs += runs;
            reply.ledger_lines += lines;
        }

        if scan.outcomes.is_empty() {
            break;
        }
    }

    tracing::info!(
        task = %id,
        runs = reply.runs,
        ledger_lines = reply.ledger_lines,
        "history deleted"
    );
    Ok(reply)
}

/// Returns the outcomes that a request's state selects. An unspecified state selects both.
fn outcomes_for_state(state: i32) -> Result<Vec<RunOutcome>, ApiError> {
    match v1::RunState::try_from(state) {
        Ok(v1::RunState::Unspecified) => Ok(vec![RunOutcome::Finished, RunOutcome::Failed]),
        Ok(v1::RunState::Finished) => Ok(vec![RunOutcome::Finished]),
        Ok(v1::RunState::Failed) => Ok(vec![RunOutcome::Failed]),
        _ => {
            let message = format!(
                "{state} is not an end state; expected FINISHED, or FAILED, which includes \
                 TERMINATED"
            );
            Err(Rejection::invalid("state", message).into())
        }
    }
}

/// Scan of a task's ended runs. The calls of a job have indexes of their own, which are read first.
/// The scan is complete when `outcomes` is empty.
struct HistoryScan {
    task: TaskId,
    /// Outcomes whose indexes remain to be scanned. The last element is scanned first.
    outcomes: Vec<RunOutcome>,
    before: Timestamp,
    /// If set, only calls with this group key are deleted.
    group_key: Option<String>,
    /// Key at which the scan of the current outcome's index continues. The current outcome is the
    /// last element of `outcomes`.
    from: Option<Vec<u8>>,
    /// Position before which calls remain to be scanned. Calls come first, from the newest back, so
    /// that new ones cannot prolong the scan. `None` once all calls are scanned.
    calls_end: Option<CallPosition>,
}

impl HistoryScan {
    /// Returns the numbers of the next runs to delete.
    fn next_batch(&mut self, view: &impl View) -> Result<Vec<u64>, StorageFault> {
        let calls = self.next_calls(view)?;
        let numbers = if calls.is_empty() { self.next_ended_runs(view)? } else { calls };
        let Some(group_key) = &self.group_key else { return Ok(numbers) };

        let mut selected = Vec::new();
        for number in numbers {
            let run = state::read_run(view, RunId::new(self.task, number))?;
            if run.is_some_and(|run| run.group_key() == group_key) {
                selected.push(number);
            }
        }
        Ok(selected)
    }

    /// Returns the numbers of the next calls to delete. The result is empty once all calls are
    /// scanned.
    fn next_calls(&mut self, view: &impl View) -> Result<Vec<u64>, StorageFault> {
        let Some(end) = self.calls_end else {
            return Ok(Vec::new());
        };

        let stages: &[_] = match self.outcomes[..] {
            [RunOutcome::Finished] => &[CallStage::Finished],
            [RunOutcome::Failed] => &[CallStage::Failed, CallStage::Discarded],
            _ => &CallStage::ENDED,
        };
        let range = ALL_POSITIONS.start..end;
        let page =
            scan_calls(view, self.task, stages, range, Order::NewestFirst, ITEMS_PER_COMMAND_MAX)?;

        self.calls_end = page.last().copied();
        Ok(page.into_iter().map(|(_, number)| number).collect())
    }

    /// Reads the next page of the current outcome's index, and returns the numbers of its runs that
    /// ended early enough to be deleted.
    fn next_ended_runs(&mut self, view: &impl View) -> Result<Vec<u64>, StorageFault> {
        let Some(outcome) = self.outcomes.last().copied() else {
            return Ok(Vec::new());
        };

        let (first, to) = keys::EndedOfTask::with(self.task).with(outcome).all();
        let from = self.from.take().unwrap_or(first);
        let page = view.scan(Table::Ended, &from, &to, ITEMS_PER_COMMAND_MAX)?;

        let mut numbers = Vec::new();
        for (key, _) in &page {
            let (.., number) = keys::EndedOfTask::parts(key)?;
            let run = state::read_run(view, RunId::new(self.task, number))?;
            let ended_at = run.and_then(|run| run.times.ended_at);
            if ended_at.is_some_and(|at| at < self.before) {
                numbers.push(number);
            }
        }

        // Continue after a full page. Otherwise go on to the next outcome.
        if page.len() == ITEMS_PER_COMMAND_MAX
            && let Some((last, _)) = page.last()
        {
            self.from = Some(key_after(last));
        } else {
            self.outcomes.pop();
        }

        Ok(numbers)
    }
}

pub(crate) async fn get_config(
    api: &CallerApi,
    _: v1::GetConfigRequest,
) -> Result<v1::ConfigReply, ApiError> {
    let (view, _) = api.read(ApiMethod::GetConfig).await?;
    Ok(to_wire::config(&Config::read(&view).or_stop()))
}

pub(crate) async fn set_config(
    api: &CallerApi,
    mut request: v1::SetConfigRequest,
) -> Result<v1::ConfigReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let (set, unset) = from_wire::config_change(&request.set, &request.unset)?;

    let reply = context.propose(api, Command::Configure { set: Box::new(set), unset }).await?;
    let reply = to_wire::config_reply(&reply).ok_or_else(key_reused_error)?;

    for param in &request.set {
        tracing::info!(setting = param.key, value = param.value, "setting changed");
    }
    for setting in &request.unset {
        tracing::info!(setting, "setting reset to its default");
    }
    Ok(reply)
}
