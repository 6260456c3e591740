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
use sched_core::task::{Task, TaskSpec, compile_schedule, validate};
use sched_core::{Rejection, StorageFault, Timestamp};
use sched_document::differences;
use sched_proto::convert::{from_wire, to_wire};
use sched_proto::v1;

use super::changes::{TaskSnapshot, key_reused_error, propose_with_retry, task_reply};
use super::submit::jitter_seed;
use super::warnings;
use crate::api::idempotency::RequestContext;
use crate::api::{CallerApi, reads, redact};
use crate::auth::rules::check_task;
use crate::schedules::calendars::CalendarCache;
use crate::shared::{StopOnFault, offload};
use crate::state;
use crate::status::ApiError;

pub(crate) async fn update(
    api: &CallerApi,
    mut request: v1::UpdateRequest,
) -> Result<v1::TaskReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task.clone())?;
    if request.generation == 0 {
        let problem = "is missing; expected the generation of the definition that you read";
        return Err(Rejection::invalid("generation", problem).into());
    }
    let by = context.clone();
    let before = api.replica.view();
    let reply =
        propose_with_retry(api, &context, task, ApiMethod::Update, true, move |api, seen, now| {
            build_update_command(api, seen, &request, &by, now)
        })
        .await?;
    let reply = task_reply(&reply)?;
    let mut warnings = warnings::for_task(api, &api.replica.view(), TaskId(reply.id)).or_stop();
    warnings.extend(warnings::check_local_copies(&api.leadership, &before, reply.id));
    Ok(reads::complete_task_reply(api, v1::TaskReply { warnings, ..reply }).await)
}

/// Returns the command that updates a task's definition.
pub(crate) fn build_update_command(
    api: &CallerApi,
    seen: TaskSnapshot,
    request: &v1::UpdateRequest,
    context: &RequestContext,
    now: Timestamp,
) -> Result<Command, Rejection> {
    let stored = &seen.task.spec;
    let mut spec = from_wire::task_spec(
        keep_stored_dtstart(request.spec.clone().unwrap_or_default(), stored),
        now,
    )?;
    api.caller.access.check_method(ApiMethod::Update, Some(&spec.namespace))?;
    seen.fill_in_published(&mut spec.policy);
    if let Some(jitter) = &mut spec.bounds.jitter {
        // Keep the jitter seed, so that renaming a task does not change its run times.
        jitter.seed = match stored.bounds.jitter {
            Some(before) => before.seed,
            None => jitter_seed(spec.name.as_deref(), context),
        };
    }
    let update = |spec, policy, next, due| Command::Update {
        task: TaskRef::Id(seen.id),
        generation: request.generation,
        spec: Box::new(spec),
        policy: Box::new(policy),
        next,
        due,
    };
    if spec == *stored {
        // The definition is unchanged. Propose it anyway, so that the state machine stores the
        // reply in case the request is repeated.
        return Ok(update(spec, seen.status.policy.clone(), None, None));
    }
    let view = api.replica.view();
    let zones = &*api.zones;
    let defaults = Config::read(&view).or_stop().policy_defaults();
    let policy = validate::validate_task_spec(
        &spec,
        &stored.defaults_for_update(&seen.status.policy, &defaults),
    )?;
    check_task(&NamespaceRules::read(&view, &spec.namespace).or_stop(), &spec, &policy)?;
    // Renaming a cron task can change its run times, because `H` in a cron expression is a hash of
    // the task's name.
    let is_renamed = spec.name != stored.name && matches!(spec.schedule, Schedule::Cron { .. });
    if spec.schedule == stored.schedule && spec.bounds == stored.bounds && !is_renamed {
        return Ok(update(spec, policy, None, None));
    }
    let recurrence = compile_schedule(&spec, zones)?;
    spec.schedule = spec.schedule.resolve_delay(now);
    let calendars = CalendarCache::default()
        .get_or_compile(&view, zones, &spec.namespace, &spec.bounds.calendars)
        .or_stop();
    let occurrences = Occurrences::new(&recurrence, &calendars);
    let first = first_run(&spec.schedule, &occurrences, &policy, request.late_ok, now)?;
    Ok(if keeps_due_cursor(&seen.status, (stored, &spec), &occurrences, now) {
        update(spec, policy, Some(seen.status.next), None)
    } else {
        update(spec, policy, Some(first), seen.due_occurrences(zones, first, now))
    })
}

/// If the new definition has recurrence rules without a start time, copies the start time from the
/// stored definition.
fn keep_stored_dtstart(mut wire: v1::TaskSpec, stored: &TaskSpec) -> v1::TaskSpec {
    if let (Some(v1::schedule::Form::Rrule(rule)), Schedule::Rrule { dtstart, .. }) =
        (wire.schedule.as_mut().and_then(|schedule| schedule.form.as_mut()), &stored.schedule)
    {
        rule.dtstart_unix_ms.get_or_insert(dtstart.as_millis());
    }
    wire
}

pub(crate) async fn list_revisions(
    api: &CallerApi,
    request: v1::ListRevisionsRequest,
) -> Result<v1::ListRevisionsReply, ApiError> {
    let task = from_wire::task_ref(request.task)?;
    let (view, access) = api.read(ApiMethod::ListRevisions).await?;
    let id = reads::resolve_task(&view, &access, &task)?;
    let (current, _) = reads::task_and_status(&view, id)?;
    let earlier = read_revisions(&view, id, &current).or_stop();
    let mut all = vec![current];
    all.extend(earlier.into_iter().map(|(task, _)| task));
    let to_revision = |(index, task): (usize, &Task)| {
        let change = task.last_change();
        let before = all.get(index + 1).unwrap_or(task);
        let changed = differences(&task.spec, false, &before.spec, change.at);
        v1::Revision {
            number: change.revision,
            at_unix_ms: change.at.as_millis(),
            by: change.by,
            spec: Some(redact::redact_spec(&access, to_wire::task_spec(&task.spec))),
            changed: changed.into_iter().map(str::to_owned).collect(),
        }
    };
    let revisions = all.iter().enumerate().map(to_revision).collect();
    Ok(v1::ListRevisionsReply { revisions })
}

/// Deletes a task's history in steps of bounded size. Only the first step uses the caller's request
/// key. If the caller repeats the call, the first step returns its stored reply, and the later
/// steps delete the remaining history.
pub(crate) async fn delete_history(
    api: &CallerApi,
    mut request: v1::DeleteHistoryRequest,
) -> Result<v1::DeleteHistoryReply, ApiError> {
    let mut context = api.take_request_key(&mut request)?;
    let task = from_wire::task_ref(request.task)?;
    let before = request.before_unix_ms.map(|ms| from_wire::instant("before", ms)).transpose()?;
    let outcomes = outcomes_for_state(request.state)?;
    let before = before.unwrap_or(Timestamp::MAX);
    // Delete ledger lines only if the request does not filter by outcome, because lines about
    // missed and skipped occurrences have no outcome.
    let mut lines_before = (outcomes.len() == 2).then_some(before);
    let id = reads::resolve_task(&api.replica.view(), &api.caller.access, &task)?;
    let mut scan =
        HistoryScan { task: id, outcomes, before, from: None, calls_end: Some((before, 0)) };
    let mut reply = v1::DeleteHistoryReply::default();
    loop {
        let view = api.replica.view();
        let (runs, kept) =
            offload(move || scan.next_batch(&view).map(|runs| (runs, scan))).await?.or_stop();
        scan = kept;
        let is_last = scan.outcomes.is_empty();
        if !runs.is_empty() || context.key.is_some() {
            let command = Command::DeleteHistory {
                task: TaskRef::Id(id),
                runs,
                lines_before: lines_before.take(),
            };
            let Reply::History { runs, lines } = context.propose(api, command).await? else {
                return Err(key_reused_error());
            };
            context.key = None;
            reply.runs += runs;
            reply.ledger_lines += lines;
        }
        if is_last {
            tracing::info!(
                task = %id,
                runs = reply.runs,
                ledger_lines = reply.ledger_lines,
                "history deleted"
            );
            return Ok(reply);
        }
    }
}

fn outcomes_for_state(state: i32) -> Result<Vec<RunOutcome>, ApiError> {
    match v1::RunState::try_from(state) {
        Ok(v1::RunState::Unspecified) => Ok(vec![RunOutcome::Finished, RunOutcome::Failed]),
        Ok(v1::RunState::Finished) => Ok(vec![RunOutcome::Finished]),
        Ok(v1::RunState::Failed) => Ok(vec![RunOutcome::Failed]),
        _ => Err(Rejection::invalid(
            "state",
            format!(
                "{state} is not an end state; expected FINISHED, or FAILED, which includes \
                 TERMINATED"
            ),
        )
        .into()),
    }
}

/// Scan of a task's ended runs.
struct HistoryScan {
    task: TaskId,
    /// Outcomes whose indexes remain to be scanned. The last element is scanned first.
    outcomes: Vec<RunOutcome>,
    before: Timestamp,
    /// Key at which the scan of the current outcome's index continues. The current outcome is the
    /// last element of `outcomes`.
    from: Option<Vec<u8>>,
    /// Position before which calls remain to be scanned. Calls come first, from the newest back, so
    /// that new ones cannot prolong the scan.
    calls_end: Option<CallPosition>,
}

impl HistoryScan {
    /// Returns the numbers of the next runs to delete.
    fn next_batch(&mut self, view: &impl View) -> Result<Vec<u64>, StorageFault> {
        if let Some(end) = self.calls_end {
            let stages: &[_] = match self.outcomes[..] {
                [RunOutcome::Finished] => &[CallStage::Finished],
                [RunOutcome::Failed] => &[CallStage::Failed, CallStage::Discarded],
                _ => &CallStage::ENDED,
            };
            let range = ALL_POSITIONS.start..end;
            let page = scan_calls(
                view,
                self.task,
                stages,
                range,
                Order::NewestFirst,
                ITEMS_PER_COMMAND_MAX,
            )?;
            self.calls_end = page.last().copied();
            if !page.is_empty() {
                return Ok(page.into_iter().map(|(_, number)| number).collect());
            }
        }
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
            if run.is_some_and(|run| run.times.ended_at.is_some_and(|at| at < self.before)) {
                numbers.push(number);
            }
        }
        match page.last() {
            Some((last, _)) if page.len() == ITEMS_PER_COMMAND_MAX => {
                self.from = Some([last.as_slice(), &[0]].concat())
            }
            _ => drop(self.outcomes.pop()),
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
    let command = Command::Configure { set: Box::new(set), unset };
    let reply = to_wire::config_reply(&context.propose(api, command).await?)
        .ok_or_else(key_reused_error)?;
    for param in &request.set {
        tracing::info!(setting = param.key, value = param.value, "setting changed");
    }
    for setting in &request.unset {
        tracing::info!(setting, "setting reset to its default");
    }
    Ok(reply)
}
