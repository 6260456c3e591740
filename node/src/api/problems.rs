//! The list of problems that `status`, `check` and the dashboard show.
//!
//! It has the [open problems](sched_core::problem) of the state. Faults of the nodes are added as they are at this moment: they become
//! alarms only after a while, and none can be stored without a quorum.

use super::ApiContext;
use super::access::secrets::namespace_or_default;
use super::changes::propose;
use super::idempotency::RequestContext;
use crate::auth::Caller;
use crate::state;
use crate::status::ApiError;
use sched_core::access::Access;
use sched_core::command::Command;
use sched_core::problem::{Problem, ProblemId, ProblemKind};
use sched_core::run::RunState;
use sched_core::schedule::format_approx_duration;
use sched_core::tables::{View, keys};
use sched_core::text::truncate_for_message;
use sched_core::{Rejection, StorageFault, validate};
use sched_proto::v1::{self, SchedulerState, StatusReply};
use std::cmp::Reverse;

/// Problems of each kind in the list.
const LISTED_PER_KIND_MAX: usize = 100;
/// Problems of each kind and namespace that are read for a caller with access to some tasks.
const FILTERED_PER_KIND_MAX: usize = 1000;
/// Kinds of alarms whose faults a status shows by itself: their names up to a colon.
const KINDS_FOUND_BY_STATUS: [&str; 4] = ["clocks", "disk", "down", "worker"];
/// A clock that is further from leader time than this cannot confirm it.
const CLOCK_SKEW_MS_MAX: u64 = 500;

/// Returns the open problems that a caller may see, and the number of those that the list has no room for.
pub(super) fn read_visible(view: &impl View, access: &Access) -> Result<(Vec<Problem>, u64), StorageFault> {
    let counts = state::read_counters_and_flags(view)?.problems;
    let (reached, has_all_tasks) =
        (access.rights.all_namespaces(), access.rights.grants().all(|(.., tasks)| tasks.is_any()));
    let namespaces: Vec<Option<&str>> = match reached.names() {
        Some(names) => names.iter().map(|name| Some(name.as_str())).collect(),
        None => vec![None],
    };
    let (mut listed, mut omitted) = (Vec::new(), 0);
    for (kind, count) in ProblemKind::ALL.into_iter().zip(counts).filter(|(_, count)| *count > 0) {
        let mut found = Vec::new();
        for namespace in &namespaces {
            let limit = if has_all_tasks {
                (LISTED_PER_KIND_MAX + 1).saturating_sub(found.len())
            } else {
                FILTERED_PER_KIND_MAX
            };
            for problem in Problem::scan(view, keys::Problem::with(kind as u8).matching(*namespace), limit)? {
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

/// Whether a problem is an alarm of one of these kinds.
pub(super) fn is_alarm_of(problem: &Problem, kinds: &[&str]) -> bool {
    problem.id.kind == ProblemKind::Cluster && kinds.contains(&problem.id.subject.split(':').next().unwrap_or_default())
}

/// Adds the open problems to a status.
pub(super) fn add_open(status: &mut StatusReply, view: &impl View, access: &Access) -> Result<(), StorageFault> {
    let (problems, omitted) = read_visible(view, access)?;
    status.problems_omitted = omitted;
    for Problem { id, report, since, .. } in
        problems.into_iter().filter(|problem| !is_alarm_of(problem, &KINDS_FOUND_BY_STATUS))
    {
        let run = report.run.map(|run| state::read_run(view, run)).transpose()?.flatten();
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
            can_retry: run.as_ref().is_some_and(|run| run.state == RunState::Failed),
            run: run.map(|run| v1::RunId { task: run.id.task.0, number: run.id.number }),
            first_missed_unix_ms: report.backfill_range().map(|(first, _)| first.as_millis()),
            last_missed_unix_ms: report.backfill_range().map(|(_, last)| last.as_millis()),
        });
    }
    Ok(())
}

/// Puts the faults that a status shows before its other problems.
pub(super) fn add_faults(status: &mut StatusReply) {
    let faults = find_faults(status).into_iter().map(|(name, text)| v1::Problem {
        id: ProblemId::new(ProblemKind::Cluster, "", name).to_string(),
        kind: ProblemKind::Cluster.as_str().to_owned(),
        text,
        ..v1::Problem::default()
    });
    status.problems.splice(..0, faults);
}

pub(super) async fn dismiss(
    api: &ApiContext,
    caller: &Caller,
    mut call: v1::DismissProblemRequest,
) -> Result<v1::DismissProblemReply, ApiError> {
    let asked = RequestContext::from_request(caller, &mut call)?;
    let namespace = namespace_or_default(call.namespace);
    validate::validate_name("namespace", &namespace)?;
    validate::validate_text("problem", &call.id)?;
    let id = ProblemId::parse(&namespace, &call.id).ok_or_else(|| {
        let given = truncate_for_message(&call.id);
        Rejection::invalid(
            "problem",
            format!("{given:?} is not an id that `schedcli status` shows, such as failing:12"),
        )
    })?;
    propose(api, &asked, Command::DismissProblem(id)).await?;
    Ok(v1::DismissProblemReply {})
}

/// Returns names and texts of the faults that a status shows, worst first.
fn find_faults(status: &StatusReply) -> Vec<(String, String)> {
    let shutdown = format!("The scheduler is shut down, and starts nothing. {}", status.shutdown_message);
    let of_cluster = [
        (!status.confirmed, "quorum", "No quorum confirms this node's state, and nothing starts."),
        (status.state() == SchedulerState::Shutdown, "shutdown", shutdown.trim_end()),
        (
            status.clocks_apart,
            "clocks",
            "The nodes' clocks disagree, and nothing that waits for a time is started. Correct them.",
        ),
        (status.refuses_work, "disks", "Disks are almost full, and new work is refused. Free some space."),
        (status.confirmed && status.slots == 0, "workers", "No worker is connected, so no run can start."),
    ];
    let found = of_cluster.into_iter().filter(|(is_found, ..)| *is_found);
    let mut problems: Vec<_> = found.map(|(_, name, text)| (name.to_owned(), text.to_owned())).collect();
    for node in &status.nodes {
        let name = if node.name.is_empty() { node.id.to_string() } else { node.name.clone() };
        let mut add = |kind: &str, text| problems.push((format!("{kind}:{}", node.name), text));
        if status.confirmed && !node.reachable {
            add("down", format!("Node {name} does not answer."));
        }
        if node.disk_low {
            add("disk", format!("Free some space: low disk on node {name}."));
        }
        if let Some(ms) = node.clock_ahead_ms.filter(|ms| ms.unsigned_abs() > CLOCK_SKEW_MS_MAX) {
            let (length, direction) =
                (format_approx_duration(ms.unsigned_abs()), if ms > 0 { "ahead" } else { "behind" });
            add("clock", format!("Set the time: the clock of node {name} is {length} {direction}."));
        }
        if let Some(fault) = &node.worker_fault {
            add("worker", format!("Worker {} of node {name} takes no runs: {}", fault.worker, fault.reason));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;
    use sched_proto::v1::{Node, WorkerFault};

    #[test]
    fn each_fault_of_the_cluster_is_one_problem() {
        let node = Node { name: "c".to_owned(), reachable: true, clock_ahead_ms: Some(3), ..Node::default() };
        let healthy = StatusReply { confirmed: true, slots: 1, nodes: vec![node], ..StatusReply::default() };
        assert_eq!(find_faults(&healthy), []);
        type Fault = fn(&mut StatusReply);
        let faults: [(Fault, &str); 9] = [
            (|status| status.confirmed = false, "No quorum"),
            (|status| status.set_state(SchedulerState::Shutdown), "shut down"),
            (|status| status.clocks_apart = true, "clocks disagree"),
            (|status| status.refuses_work = true, "new work is refused"),
            (|status| status.slots = 0, "No worker"),
            (|status| status.nodes[0].reachable = false, "Node c does not answer"),
            (|status| status.nodes[0].disk_low = true, "low disk on node c"),
            (|status| status.nodes[0].clock_ahead_ms = Some(-60_000), "behind"),
            (|status| status.nodes[0].worker_fault = Some(WorkerFault::default()), "takes no runs"),
        ];
        for (inject, text) in faults {
            let mut status = healthy.clone();
            inject(&mut status);
            let problems = find_faults(&status);
            assert!(problems.len() == 1 && problems[0].1.contains(text), "{text}: {problems:?}");
        }
    }
}
