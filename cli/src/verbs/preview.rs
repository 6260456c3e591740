//! `enqueue --dry-run`: predicts the result for each task. It only reads, and uses the same functions as the leader.

use super::apply::{self, Refusals};
use super::{Cluster, enqueue, warnings};
use crate::error::{CliError, REFUSED};
use crate::flags::in_flags;
use crate::view::time::now;
use crate::{output, view};
use sched_client::zones::SystemZones;
use sched_client::{ClientError, Submission, v1};
use sched_core::config::Config;
use sched_core::ids::TaskRef;
use sched_core::plan::first_run;
use sched_core::schedule::{Calendars, ClosedTimes, Occurrences, Recurrence, Schedule, roughly};
use sched_core::task::{NextRun, Policy, TaskSpec};
use sched_core::{Reject, hash, validate};
use sched_document::view::{Applied, Handle, task_state};
use sched_proto::convert::from_wire;
use std::sync::Arc;

/// Data that the cluster adds to a task.
struct Surroundings {
    zones: SystemZones,
    defaults: Policy,
}

impl Surroundings {
    async fn read(cluster: &Cluster) -> Result<Self, ClientError> {
        let mut config = Config::default();
        let settings = cluster.client.call(v1::GetConfigRequest {}).await?.settings;
        for setting in settings.iter().filter(|setting| setting.set) {
            // A setting that only a newer release knows does not affect the start of a task.
            let _ = config.set(&setting.key, &setting.value);
        }
        Ok(Self {
            zones: SystemZones::open(),
            defaults: config.policy_defaults(),
        })
    }
}

/// Prints the predicted result for the task that flags describe.
pub(super) async fn one(cluster: &Cluster, submission: &Submission) -> Result<(), CliError> {
    if let Some(task) = apply::existing(cluster, submission).await? {
        output::print_message(&format!("schedcli: {}", enqueue::taken(&task)));
        return Err(CliError::Said(REFUSED));
    }
    let surroundings = Surroundings::read(cluster).await?;
    let applied = match foresee(cluster, &surroundings, submission, &[]).await {
        Err(ClientError::Invalid(reject)) => {
            output::print_message(&format!("schedcli: {}", in_flags(&reject.to_string())));
            return Err(CliError::Said(REFUSED));
        }
        applied => applied?,
    };
    warn(cluster, &[submission]).await;
    output::data(cluster.global.output, &[applied], |applied| view::applied(applied))
}

/// Prints the predicted result for each task of a file.
pub(super) async fn all(
    cluster: &Cluster,
    submissions: &[Submission],
    refusals: &mut Refusals,
) -> Result<Vec<Applied>, ClientError> {
    let surroundings = Surroundings::read(cluster).await?;
    let mut applied = Vec::with_capacity(submissions.len());
    let mut changed = Vec::new();
    for (index, submission) in submissions.iter().enumerate() {
        match foresee(cluster, &surroundings, submission, &submissions[..index]).await {
            Ok(task) => {
                if task.result != "unchanged" {
                    changed.push(submission);
                }
                applied.push(task);
            }
            Err(error @ ClientError::Invalid(_)) => refusals.tell(index, &submission.spec, &error),
            Err(error) => return Err(error),
        }
    }
    warn(cluster, &changed).await;
    Ok(applied)
}

async fn warn(cluster: &Cluster, changed: &[&Submission]) {
    if cluster.global.output.is_for_people() {
        for warning in warnings::of_specs(cluster, changed.iter().map(|submission| &submission.spec)).await {
            output::print_message(&format!("schedcli: warning: {warning}"));
        }
    }
}

/// Predicts the result for a task; `before` are the tasks that are accepted before it. A task that the cluster would refuse gives
/// [`ClientError::Invalid`].
async fn foresee(
    cluster: &Cluster,
    surroundings: &Surroundings,
    submission: &Submission,
    before: &[Submission],
) -> Result<Applied, ClientError> {
    let spec = &submission.spec;
    let existing = apply::existing(cluster, submission).await?;
    let is_anew = match &existing {
        Some(task) => apply::is_to_be_anew(cluster, submission, task).await?,
        None => false,
    };
    let mut keeps_its_times = false;
    if let Some(task) = existing.as_ref().filter(|_| !is_anew) {
        let different = apply::differences_from(submission, task);
        if different.as_ref().is_some_and(Vec::is_empty) {
            return Ok(Applied::new(apply::handle_of(task.clone()), "unchanged"));
        }
        if task.ended_at_unix_ms.is_some() {
            let (id, state) = (task.id, task_state(task.state()));
            let problem = format!("is taken by task {id}, which is {state}; `schedcli dequeue {id}` frees it");
            return Err(Reject::invalid("name", problem).into());
        }
        let changes_times = |part: &&str| ["schedule", "bounds"].contains(part);
        keeps_its_times = different.is_some_and(|parts| !parts.iter().any(changes_times));
    }
    let calendars = calendars(cluster, &surroundings.zones, spec).await?;
    check_parents(cluster, spec, before).await?;
    let result = match (&existing, is_anew) {
        (None, _) => "would be created",
        (Some(_), true) => "would be created anew",
        (Some(_), false) => "would be updated",
    };
    let handle = existing.map(apply::handle_of).unwrap_or_else(|| Handle {
        name: spec.name.clone(),
        ..Handle::default()
    });
    let applied = Applied::new(handle, result);
    if keeps_its_times {
        return Ok(applied);
    }
    Ok(with_start(applied, surroundings, submission, &calendars)?)
}

/// Adds when the task would start.
fn with_start(
    mut applied: Applied,
    surroundings: &Surroundings,
    submission: &Submission,
    calendars: &Calendars,
) -> Result<Applied, Reject> {
    let (mut spec, now) = (submission.spec.clone(), now());
    let policy = validate::task_spec(&spec, &surroundings.defaults)?;
    // The jitter of a task without a name is not known before it is accepted.
    spec.bounds.jitter = spec.bounds.jitter.zip(spec.name.as_ref()).map(|(mut jitter, name)| {
        jitter.seed = hash::stable(name.as_bytes());
        jitter
    });
    let hash_key = spec.name.clone().unwrap_or_else(|| spec.schedule.to_string());
    let recurrence = Recurrence::compile(&spec.schedule, &hash_key, &surroundings.zones)
        .map_err(|error| Reject::invalid("schedule", error.to_string()))?;
    let schedule = spec.schedule.resolved(now);
    let occurrences = Occurrences::new(&recurrence.within(&spec.bounds), calendars);
    let first = first_run(&schedule, &occurrences, &policy, submission.late_ok, now)?;
    let task = &mut applied.task;
    task.time_zone = submission.spec.time_zone().unwrap_or_default().to_owned();
    (task.next_run, task.next_open_run, task.closed_by) = (None, None, None);
    match first {
        NextRun::At(at) if at > now => {
            task.next_run = Some(at.to_string());
            if let Some((calendar, _)) = calendars.covering(at) {
                task.closed_by = Some(calendar.to_owned());
                task.next_open_run = occurrences.next_open(at).at().map(|open| open.to_string());
            }
        }
        NextRun::At(_) => {
            let late = schedule.instant().map(|at| now.millis_since(at).unsigned_abs());
            applied.note = Some(match late.filter(|late| *late > 0) {
                Some(late) => format!("runs at once, {} late", roughly(late)),
                None => "runs at once".to_owned(),
            });
        }
        NextRun::Never | NextRun::GaveUp { .. } => {}
    }
    Ok(applied)
}

/// Reads the calendars of a task.
async fn calendars(cluster: &Cluster, zones: &SystemZones, spec: &TaskSpec) -> Result<Calendars, ClientError> {
    let invalid = |problem: String| Reject::invalid("schedule.calendars", problem);
    let mut named = Vec::new();
    for name in &spec.bounds.calendars {
        let reply = match cluster.client.calendar(&spec.namespace, name).await {
            Err(error) if error.is_not_found() => {
                let problem = format!("there is no calendar {name:?} in namespace {:?}", spec.namespace);
                return Err(invalid(problem).into());
            }
            reply => reply?,
        };
        let calendar = from_wire::calendar(reply.calendar)?;
        let closed = ClosedTimes::compile(&calendar, zones).map_err(|error| invalid(error.to_string()))?;
        named.push((name.clone(), Arc::new(closed)));
    }
    Ok(Calendars::new(named, 0))
}

/// Checks that the tasks which this one follows exist, or are accepted before it.
async fn check_parents(cluster: &Cluster, spec: &TaskSpec, before: &[Submission]) -> Result<(), ClientError> {
    let Schedule::After { parents, each, .. } = &spec.schedule else {
        return Ok(());
    };
    for parent in parents {
        let is_parent = |other: &Submission| match parent {
            TaskRef::Name { namespace, name } => {
                other.spec.namespace == *namespace && other.spec.name.as_ref() == Some(name)
            }
            TaskRef::Id(_) => false,
        };
        if before.iter().any(is_parent) {
            continue;
        }
        match cluster.client.task(parent).await {
            Err(error) if error.is_not_found() => {
                let field = if *each { "schedule.after_each" } else { "schedule.after" };
                return Err(Reject::invalid(field, format!("there is no task {parent}")).into());
            }
            reply => drop(reply?),
        }
    }
    Ok(())
}
