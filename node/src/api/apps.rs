//! `ApplyApp` keeps the stored tasks in line with the periodic jobs that an application declares in its code.
//!
//! The cluster cannot simply prefer the application's newest version, because a rollback brings back an old one. Instead, the tasks change
//! only when all workers of the application have the same version. Workers keep repeating the call. A repeated call completes an
//! interrupted change, and undoes an outdated change that arrived late.

use super::CallerApi;
use super::access::secrets::namespace_or_default;
use super::idempotency::RequestContext;
use super::tasks::apply::plan_definition_change;
use super::tasks::changes::{TRIES_ON_CONFLICT_MAX, apply_to_staged_tables};
use crate::auth::origin;
use crate::shared::StopOnFault;
use crate::state;
use crate::status::ApiError;
use sched_core::access::Access;
use sched_core::call::Call;
use sched_core::ids::{TaskId, TaskRef};
use sched_core::tables::{Key, StagedView, Table, View, decode_record};
use sched_core::task::validate;
use sched_core::workers::session::Session;
use sched_core::{Command, CommandWithOrigin, Rejection, StorageFault, Timestamp};
use sched_proto::limits::SUBMIT_MANY_ITEMS_MAX;
use sched_proto::v1::apply_request::Definition;
use sched_proto::v1::schedule::Form;
use sched_proto::v1::{ApplyAppReply, ApplyAppRequest, ApplyRequest, ApplyResult};
use sched_raft::ProposeError;
use std::collections::BTreeSet;
use tonic::Code;

/// Key of the label that names the application to which a worker or task belongs.
const APP_LABEL: &str = "app";
/// Key of the worker label that holds the version of the application's periodic task definitions.
const VERSION_LABEL: &str = "app-version";
/// Maximum number of task names to scan under the application's prefix. The limit leaves room for its old and new tasks, and for unrelated
/// tasks with the same prefix.
const NAMES_MAX: usize = 10 * SUBMIT_MANY_ITEMS_MAX;
/// Maximum number of workers that a reply lists as running another version of the application.
const NAMED_WORKERS_MAX: usize = 10;

pub(crate) async fn apply_app(api: &CallerApi, mut call: ApplyAppRequest) -> Result<ApplyAppReply, ApiError> {
    call.namespace = namespace_or_default(call.namespace);
    let names = check_and_label_tasks(&mut call)?;
    let mut tries = 1..TRIES_ON_CONFLICT_MAX;
    loop {
        api.read_barrier().await?;
        api.caller.authorize(&api.replica.view(), Call::ApplyApp)?.check_namespace(&call.namespace)?;
        let now = api.leader_time().await?;
        let (reply, items) = plan_changes(api, &call, &names, now).await?;
        if items.is_empty() {
            return Ok(reply);
        }
        let waiting_for = find_workers_of_other_versions(&api.replica.view(), &call).or_stop();
        if !waiting_for.is_empty() {
            return Ok(ApplyAppReply { waiting_for, ..ApplyAppReply::default() });
        }
        match rehearse_and_propose(api, items, now).await {
            // Another worker of the same application may have just changed these tasks, so compute the required changes again.
            Err(ApiError(status))
                if matches!(status.code(), Code::Aborted | Code::AlreadyExists | Code::FailedPrecondition)
                    && tries.next().is_some() => {}
            outcome => return outcome.map(|()| reply),
        }
    }
}

/// Validates the tasks, gives them the application's label, and returns their names.
fn check_and_label_tasks(call: &mut ApplyAppRequest) -> Result<BTreeSet<String>, Rejection> {
    validate::validate_name("namespace", &call.namespace)?;
    validate::validate_name("app", &call.app)?;
    validate::validate_name("version", &call.version)?;
    if call.tasks.len() > SUBMIT_MANY_ITEMS_MAX {
        return Err(Rejection::invalid("tasks", format!("expected at most {SUBMIT_MANY_ITEMS_MAX}")));
    }
    let (prefix, mut names) = (format!("{}.", call.app), BTreeSet::new());
    for (index, task) in call.tasks.iter_mut().enumerate() {
        let invalid = |field: &str, expected: &str| {
            Err(Rejection::invalid(format!("[{index}].{field}"), format!("expected {expected}")))
        };
        if !task.name().starts_with(&prefix) || !names.insert(task.name().to_owned()) {
            return invalid("name", &format!("a name of its own that begins with {prefix:?}"));
        }
        if namespace_or_default(task.namespace.clone()) != call.namespace {
            return invalid("namespace", &format!("{:?}, as in the call", call.namespace));
        }
        // Allow only periodic tasks. Retention eventually deletes a one-shot task, and the next `ApplyApp` call would then create and run
        // it again.
        let form = task.schedule.as_ref().and_then(|schedule| schedule.form.as_ref());
        if !matches!(form, Some(Form::Cron(_) | Form::Every(_) | Form::Rrule(_))) {
            return invalid("schedule", "cron, every or rrule");
        }
        task.labels.insert(APP_LABEL.to_owned(), call.app.clone());
    }
    Ok(names)
}

async fn plan_changes(
    api: &CallerApi,
    call: &ApplyAppRequest,
    names: &BTreeSet<String>,
    now: Timestamp,
) -> Result<(ApplyAppReply, Vec<CommandWithOrigin>), ApiError> {
    let (context, mut reply, mut items) =
        (RequestContext::without_key(&api.caller), ApplyAppReply::default(), Vec::new());
    for task in &call.tasks {
        let request = ApplyRequest { definition: Some(Definition::Spec(task.clone())), ..ApplyRequest::default() };
        let plan = plan_definition_change(api, &context, &request, now).await?;
        match plan.result {
            ApplyResult::Created => reply.created.push(task.name().to_owned()),
            ApplyResult::Updated => reply.updated.push(task.name().to_owned()),
            ApplyResult::Unchanged | ApplyResult::Unspecified => continue,
        }
        items.extend(plan.items);
    }
    let view = api.replica.view();
    // Do not dequeue obsolete tasks while the scheduler is shut down. The dequeue commands would wait in the spool, and each repeated call
    // would add the same commands again.
    if state::read_counters_and_flags(&view).or_stop().shutdown.is_none() {
        for (id, name) in
            find_stored_tasks(&view, call).or_stop()?.into_iter().filter(|(_, name)| !names.contains(name))
        {
            items.push(context.to_proposal_item(Command::Dequeue { task: TaskRef::Id(id), kill: false }));
            reply.dequeued.push(name);
        }
    }
    Ok((reply, items))
}

/// Ids and names of tasks.
type NamedTasks = Vec<(TaskId, String)>;

fn find_stored_tasks(view: &impl View, call: &ApplyAppRequest) -> Result<Result<NamedTasks, Rejection>, StorageFault> {
    let (from, to) = Key::task_names_range(&call.namespace, &format!("{}.", call.app));
    let entries = view.scan(Table::Names, &from, &to, NAMES_MAX + 1)?;
    if entries.len() > NAMES_MAX {
        return Ok(Err(Rejection::invalid(
            "app",
            format!("more than {NAMES_MAX} names begin with it and a dot; rename the other tasks"),
        )));
    }
    let mut found = Vec::new();
    for (key, value) in entries {
        let id = decode_record(Table::Names, &key, &value)?;
        let spec = state::task(view, id)?.map(|task| task.spec);
        let own = spec.filter(|spec| spec.schedule.is_periodic() && spec.labels.get(APP_LABEL) == Some(&call.app));
        found.extend(own.and_then(|spec| Some((id, spec.name?))));
    }
    Ok(Ok(found))
}

/// Returns the application's workers whose version differs from `call.version`. It reads the stored sessions instead of the live
/// connections, because after an election some workers may not have reconnected yet. It ignores workers that lack permission to change the
/// tasks, because any worker can give itself the application's label.
fn find_workers_of_other_versions(view: &impl View, call: &ApplyAppRequest) -> Result<Vec<String>, StorageFault> {
    let is_other = |session: &Session| {
        !session.closing
            && session.labels.get(APP_LABEL) == Some(&call.app)
            && session.labels.get(VERSION_LABEL).is_some_and(|version| *version != call.version)
    };
    let mut others = Vec::new();
    for (_, session) in state::sessions(view)?.into_iter().filter(|(_, session)| is_other(session)) {
        let allowed = Access::read(view, session.principal)?
            .and_then(|access| access.check_call(Call::ApplyApp, Some(&call.namespace)));
        others.extend(allowed.ok().map(|()| session.worker));
    }
    others.truncate(NAMED_WORKERS_MAX);
    Ok(others)
}

/// Tries the commands on a copy of the tables, and proposes them only if they all succeed. If one task is invalid, no task is changed.
async fn rehearse_and_propose(api: &CallerApi, items: Vec<CommandWithOrigin>, now: Timestamp) -> Result<(), ApiError> {
    let (view, copies) = (api.replica.view(), items.clone());
    let rehearse = move || {
        let mut tables = StagedView::new(&view);
        copies.into_iter().try_for_each(|item| apply_to_staged_tables(&mut tables, now, vec![item]).map(drop))
    };
    api.compute(rehearse).await??;
    let outcomes: Result<Vec<_>, ProposeError> = api.propose(origin::current(), items).await.into_iter().collect();
    Ok(outcomes.map(drop)?)
}
