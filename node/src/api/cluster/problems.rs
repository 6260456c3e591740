//! The list of problems that `status`, `check` and the dashboard show.
//!
//! The list combines the stored [open problems](sched_core::alerts::problem) with the current
//! health [findings](crate::health). The stored problems alone are not enough, because a finding is
//! stored as an alarm only after a delay, and only if there is a quorum.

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
    let reached = access.rights.all_namespaces();
    let namespaces: Vec<Option<&str>> = match reached.names() {
        Some(names) => names.iter().map(|name| Some(name.as_str())).collect(),
        None => vec![None],
    };
    let mut listed = Vec::new();
    let mut omitted = 0;
    for (kind, count) in ProblemKind::ALL.into_iter().zip(counts).filter(|(_, count)| *count > 0) {
        let mut found = Vec::new();
        for namespace in &namespaces {
            for mut problem in Problem::scan(
                view,
                keys::Problem::with(kind as u8).matching(*namespace),
                SCANNED_PER_KIND_MAX,
            )? {
                // The report is that of the newest failure. Calls may have been retried or
                // dismissed since.
                if let (Some(task), Incident::CallsFailed { cause, count, .. }) =
                    (problem.report.task, &mut problem.report.incident)
                {
                    *count = read_record(view, &Key::FailureCause(task, *cause))?
                        .map_or(0, |now: FailureCause| now.count);
                }
                let is_visible = match problem.report.task {
                    Some(task) => access.can_access_task(view, &problem.id.namespace, task)?,
                    None => access.can_access_namespace(&problem.id.namespace),
                };
                found.extend(is_visible.then_some(problem));
            }
        }
        let count = if namespaces == [None] { count } else { found.len() as u64 };
        omitted += count.saturating_sub(LISTED_PER_KIND_MAX as u64);
        found.sort_by_key(|problem| Reverse(problem.since));
        listed.extend(found.into_iter().take(LISTED_PER_KIND_MAX));
    }
    Ok((listed, omitted))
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
    for finding in findings.iter().filter(|finding| finding.is_visible_to(access)) {
        let id = finding.id();
        let since_unix_ms =
            problems.iter().find(|alarm| alarm.id == id).map(|alarm| alarm.since.as_millis());
        status
            .problems
            .extend(finding.for_status().map(|problem| v1::Problem { since_unix_ms, ..problem }));
    }
    for Problem { id, report, since, .. } in
        problems.into_iter().filter(|problem| !is_superseded(api, problem, &findings))
    {
        let run = report.run.map(|run| state::read_run(view, run)).transpose()?.flatten();
        let cause = match report.incident {
            Incident::CallsFailed { cause, .. } => Some(to_wire::cause_id(cause)),
            _ => None,
        };
        status.problems.push(v1::Problem {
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
            can_retry: cause.is_none()
                && run.as_ref().is_some_and(|run| run.state == RunState::Failed),
            cause,
            step: if let Incident::Asks { step, .. } = &report.incident {
                Some(step.clone())
            } else {
                None
            },
            run: run.map(|run| to_wire::run_id(run.id)),
            first_missed_unix_ms: report.backfill_range().map(|(first, _)| first.as_millis()),
            last_missed_unix_ms: report.backfill_range().map(|(_, last)| last.as_millis()),
        });
    }
    Ok(())
}

pub(crate) async fn dismiss(
    api: &CallerApi,
    mut request: v1::DismissProblemRequest,
) -> Result<v1::DismissProblemReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let namespace = namespace_or_default(request.namespace);
    validate::validate_name("namespace", &namespace)?;
    validate::validate_text("problem", &request.id)?;
    let id = ProblemId::parse(&namespace, &request.id).ok_or_else(|| {
        let given = truncate_for_message(&request.id);
        Rejection::invalid(
            "problem",
            format!("{given:?} is not an id that `schedcli status` shows, such as failing:12"),
        )
    })?;
    context.propose(api, Command::DismissProblem(id)).await?;
    Ok(v1::DismissProblemReply {})
}
