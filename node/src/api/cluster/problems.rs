//! The list of problems that `status`, `check` and the dashboard show.
//!
//! The list has two sources:
//!
//! * The [open problems](sched_core::alerts::problem) are stored in the tables, for example that a
//!   task keeps failing.
//! * The [findings](crate::health) are faults of the cluster that this node sees right now, for
//!   example that there is no quorum.
//!
//! The leader stores a finding that lasts as an open problem, which is called an *alarm*. It does
//! so only after a delay, and only if there is a quorum, so the stored problems alone are not
//! enough. If a fault is in both sources, the finding is shown and the alarm is hidden
//! ([`is_superseded`]).

use std::cmp::Reverse;

use sched_core::access::Access;
use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
use sched_core::alerts::report::Incident;
use sched_core::command::Command;
use sched_core::jobs::calls::FailureCause;
use sched_core::run::RunState;
use sched_core::tables::{Key, View, keys, read_record};
use sched_core::task::validate;
use sched_core::text::truncate_for_message;
use sched_core::{Rejection, StorageFault};
use sched_proto::convert::to_wire;
use sched_proto::v1::{self, StatusReply};

use crate::api::access::secrets::namespace_or_default;
use crate::api::{ApiContext, CallerApi};
use crate::health::{self, Finding};
use crate::leader::cluster::health_snapshot;
use crate::state;
use crate::status::ApiError;

/// Maximum number of listed problems of each kind.
const LISTED_PER_KIND_MAX: usize = 100;

/// Maximum number of problems to scan per kind and namespace. The table is not ordered by time, so
/// the list has the newest of the scanned problems.
const SCANNED_PER_KIND_MAX: usize = 1000;

/// Returns the open problems that the caller may see, and the number of problems that were omitted
/// because of `LISTED_PER_KIND_MAX`.
pub(crate) fn read_visible(
    view: &impl View,
    access: &Access,
) -> Result<(Vec<Problem>, u64), StorageFault> {
    let counts = state::read_counters_and_flags(view)?.problems;
    let allowed = access.rights.all_namespaces();
    // A single `None` stands for one scan across all namespaces.
    let namespaces: Vec<Option<&str>> = match allowed.names() {
        Some(names) => names.iter().map(|name| Some(name.as_str())).collect(),
        None => vec![None],
    };

    let mut listed = Vec::new();
    let mut omitted = 0;
    for (kind, count) in ProblemKind::ALL.into_iter().zip(counts) {
        if count == 0 {
            continue;
        }

        let mut problems = Vec::new();
        for namespace in &namespaces {
            let range = keys::Problem::with(kind as u8).matching(*namespace);
            for mut problem in Problem::scan(view, range, SCANNED_PER_KIND_MAX)? {
                refresh_failed_calls_count(view, &mut problem)?;
                if is_visible(view, access, &problem)? {
                    problems.push(problem);
                }
            }
        }

        // The stored count covers all namespaces, so it holds only for a caller who sees them all.
        let visible_count = if namespaces == [None] { count } else { problems.len() as u64 };
        omitted += visible_count.saturating_sub(LISTED_PER_KIND_MAX as u64);

        problems.sort_by_key(|problem| Reverse(problem.since));
        listed.extend(problems.into_iter().take(LISTED_PER_KIND_MAX));
    }
    Ok((listed, omitted))
}

/// Updates the count in this copy of a problem about failed calls. The stored count dates from the
/// newest failure, and calls may have been retried or dismissed since.
fn refresh_failed_calls_count(view: &impl View, problem: &mut Problem) -> Result<(), StorageFault> {
    if let Some(task) = problem.report.task
        && let Incident::CallsFailed { cause, count, .. } = &mut problem.report.incident
    {
        let current: Option<FailureCause> = read_record(view, &Key::FailureCause(task, *cause))?;
        *count = current.map_or(0, |current| current.count);
    }
    Ok(())
}

fn is_visible(view: &impl View, access: &Access, problem: &Problem) -> Result<bool, StorageFault> {
    match problem.report.task {
        Some(task) => access.can_access_task(view, &problem.id.namespace, task),
        None => Ok(access.can_access_namespace(&problem.id.namespace)),
    }
}

/// Whether to hide a stored cluster alarm because the current health findings replace it. The
/// leader detects every fault itself, so it always hides such alarms. Any other node detects fewer
/// faults, so it hides an alarm only if its own findings include the same fault.
pub(crate) fn is_superseded(api: &ApiContext, problem: &Problem, findings: &[Finding]) -> bool {
    problem.id.kind == ProblemKind::Cluster
        && (api.leadership.term().is_some()
            || findings.iter().any(|finding| finding.id() == problem.id))
}

/// Returns the error text for a missing quorum, or `None` if a quorum confirmed the status.
pub(crate) fn quorum_error(status: &StatusReply) -> Option<String> {
    (!status.confirmed).then(|| "only the local tasks of each server start without one".to_owned())
}

/// Adds the current health findings to a status reply, followed by the stored open problems.
pub(crate) fn add_to_status(
    api: &ApiContext,
    status: &mut StatusReply,
    view: &impl View,
    access: &Access,
) -> Result<(), StorageFault> {
    let mut snapshot = health_snapshot::take(api, api.leadership.term().as_deref());
    snapshot.quorum_error = quorum_error(status);
    let findings = health::examine(&snapshot);

    let (problems, omitted) = read_visible(view, access)?;
    status.problems_omitted = omitted;

    // A finding has a start time only if it is also stored as an alarm.
    for finding in findings.iter().filter(|finding| finding.is_visible_to(access)) {
        let id = finding.id();
        let alarm = problems.iter().find(|alarm| alarm.id == id);
        let since_unix_ms = alarm.map(|alarm| alarm.since.as_millis());
        if let Some(problem) = finding.for_status() {
            status.problems.push(v1::Problem { since_unix_ms, ..problem });
        }
    }

    for problem in problems {
        if !is_superseded(api, &problem, &findings) {
            status.problems.push(problem_to_wire(view, problem)?);
        }
    }
    Ok(())
}

/// Converts a stored problem to wire form, with the actions that an operator can take on it.
fn problem_to_wire(view: &impl View, problem: Problem) -> Result<v1::Problem, StorageFault> {
    let Problem { id, report, since, .. } = problem;
    let run = match report.run {
        Some(run) => state::read_run(view, run)?,
        None => None,
    };
    let cause = match report.incident {
        Incident::CallsFailed { cause, .. } => Some(to_wire::cause_id(cause)),
        _ => None,
    };
    let step = match &report.incident {
        Incident::Asks { step, .. } => Some(step.clone()),
        _ => None,
    };
    let has_failed_run = run.as_ref().is_some_and(|run| run.state == RunState::Failed);
    let missed = report.backfill_range();

    Ok(v1::Problem {
        id: id.to_string(),
        kind: id.kind.as_str().to_owned(),
        can_dismiss: !ProblemKind::OBSERVED.contains(&id.kind) && !id.namespace.is_empty(),
        namespace: id.namespace,
        name: report.subject(),
        text: report.message(),
        advice: report.advice(),
        output: report.last_lines(),
        since_unix_ms: Some(since.as_millis()),
        task: report.task.map(|task| task.0),
        can_retry: has_failed_run,
        cause,
        step,
        run: run.map(|run| to_wire::run_id(run.id)),
        first_missed_unix_ms: missed.map(|(first, _)| first.as_millis()),
        last_missed_unix_ms: missed.map(|(_, last)| last.as_millis()),
    })
}

pub(crate) async fn dismiss(
    api: &CallerApi,
    mut request: v1::DismissProblemRequest,
) -> Result<v1::DismissProblemReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let namespace = namespace_or_default(request.namespace);
    validate::validate_name("namespace", &namespace)?;
    validate::validate_text("problem", &request.id)?;

    let Some(id) = ProblemId::parse(&namespace, &request.id) else {
        let text = truncate_for_message(&request.id);
        let message =
            format!("{text:?} is not an id that `schedcli status` shows, such as failing:12");
        return Err(Rejection::invalid("problem", message).into());
    };

    context.propose(api, Command::DismissProblem(id)).await?;
    Ok(v1::DismissProblemReply {})
}
