//! What is wrong with the scheduler itself. `status`, `top` and the dashboard print this list.

use sched_core::schedule::format_approx_duration;
use sched_proto::v1::{SchedulerState, StatusReply};

/// A clock that is further from leader time than this cannot confirm it.
const CLOCK_SKEW_MS_MAX: u64 = 500;

/// Returns the problems that a status shows, worst first.
pub(super) fn find_problems(status: &StatusReply) -> Vec<String> {
    let shutdown = format!(
        "The scheduler is shut down, and starts nothing. {}",
        status.shutdown_message
    );
    let of_cluster = [
        (
            !status.confirmed,
            "No quorum confirms this node's state, and nothing starts.",
        ),
        (status.state() == SchedulerState::Shutdown, shutdown.trim_end()),
        (
            status.clocks_apart,
            "The nodes' clocks disagree, and nothing that waits for a time is started. Correct them.",
        ),
        (
            status.refuses_work,
            "Disks are almost full, and new work is refused. Free some space.",
        ),
        (
            status.confirmed && status.slots == 0,
            "No worker is connected, so no run can start.",
        ),
    ];
    let found = of_cluster.into_iter().filter(|(is_found, _)| *is_found);
    let mut problems: Vec<String> = found.map(|(_, text)| text.to_owned()).collect();
    for node in &status.nodes {
        let id = node.id;
        if status.confirmed && !node.reachable {
            problems.push(format!("Node {id} does not answer."));
        }
        if node.disk_low {
            problems.push(format!("Free some space: low disk on node {id}."));
        }
        if let Some(ms) = node.clock_ahead_ms.filter(|ms| ms.unsigned_abs() > CLOCK_SKEW_MS_MAX) {
            let (length, direction) = (
                format_approx_duration(ms.unsigned_abs()),
                if ms > 0 { "ahead" } else { "behind" },
            );
            problems.push(format!("Set the time: the clock of node {id} is {length} {direction}."));
        }
        if let Some(fault) = &node.worker_fault {
            problems.push(format!(
                "Worker {} of node {id} takes no runs: {}",
                fault.worker, fault.reason
            ));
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
        let node = Node {
            id: 7,
            reachable: true,
            clock_ahead_ms: Some(3),
            ..Node::default()
        };
        let healthy = StatusReply {
            confirmed: true,
            slots: 1,
            nodes: vec![node],
            ..StatusReply::default()
        };
        assert_eq!(find_problems(&healthy), Vec::<String>::new());
        type Fault = fn(&mut StatusReply);
        let faults: [(Fault, &str); 9] = [
            (|status| status.confirmed = false, "No quorum"),
            (|status| status.set_state(SchedulerState::Shutdown), "shut down"),
            (|status| status.clocks_apart = true, "clocks disagree"),
            (|status| status.refuses_work = true, "new work is refused"),
            (|status| status.slots = 0, "No worker"),
            (|status| status.nodes[0].reachable = false, "Node 7 does not answer"),
            (|status| status.nodes[0].disk_low = true, "low disk on node 7"),
            (|status| status.nodes[0].clock_ahead_ms = Some(-60_000), "behind"),
            (
                |status| status.nodes[0].worker_fault = Some(WorkerFault::default()),
                "takes no runs",
            ),
        ];
        for (inject, text) in faults {
            let mut status = healthy.clone();
            inject(&mut status);
            let problems = find_problems(&status);
            assert!(
                problems.len() == 1 && problems[0].contains(text),
                "{text}: {problems:?}"
            );
        }
    }
}
