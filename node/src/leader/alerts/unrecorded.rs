//! Alerts for the jobs of machines while the cluster has no quorum.
//!
//! A machine goes on starting its jobs, and its worker lists the failing ones in each `Hello`. A
//! node that [raises the alarm about the quorum](super::quorum) sends their alerts too, by the
//! rules in its tables. It sends each once, and stores nothing. When the quorum returns, the
//! cluster records the runs, and opens and closes the same problems in the ordinary way.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use sched_core::access::Principal;
use sched_core::alerts::notice::Stage;
use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind, find_receivers};
use sched_core::alerts::report::{Incident, Report, RunSummary};
use sched_core::limits::UNRECORDED_FAILURES_MAX;
use sched_core::run::reason::{Cause, RunReason};
use sched_core::run::{RunState, Verdict};
use sched_core::tables::View;
use sched_core::task::NotifyTarget;
use sched_core::workers::fleet::known_workers;
use sched_core::{StorageFault, TaskId, Timestamp};
use sched_proto::convert::worker::result_from_wire;
use sched_proto::worker as pb;
use tokio::time::Instant;

use super::notify;
use crate::shared::{SharedNodeState, StopOnFault};
use crate::state;

/// How long a worker's list counts. Without a session, the worker repeats it every few seconds.
const LIST_LIFETIME: Duration = Duration::from_secs(20);

/// Maximum number of messages that are sent at once. The others follow in the next rounds.
const MESSAGES_PER_ROUND_MAX: usize = 10;

/// The alerts that their receivers have accepted, by problem and receiver.
pub(super) type SentAlerts = BTreeSet<(ProblemId, String)>;

/// The failures that workers have listed to this node, by worker.
#[derive(Default)]
pub(crate) struct UnrecordedFailures(Mutex<BTreeMap<String, WorkerList>>);

struct WorkerList {
    received_at: Instant,
    alerts: Vec<Alert>,
}

#[derive(Clone)]
struct Alert {
    problem: Problem,
    to: NotifyTarget,
}

impl Alert {
    fn key(&self) -> (ProblemId, String) {
        (self.problem.id.clone(), self.to.to_string())
    }
}

impl UnrecordedFailures {
    /// Keeps the failures in a `Hello`, if its sender has held the session of that worker.
    pub(crate) fn note(&self, shared: &SharedNodeState, sender: Principal, hello: &pb::Hello) {
        let is_listed = self.0.lock().contains_key(&hello.worker);
        if hello.unrecorded_failures.is_empty() && !is_listed {
            return;
        }

        let view = shared.replica.view();
        let sessions = known_workers(&view).or_stop();
        let session = sessions.iter().find(|session| session.worker == hello.worker);
        let Some(session) = session.filter(|session| session.principal == sender) else { return };

        let mut alerts = Vec::new();
        for failure in hello.unrecorded_failures.iter().take(UNRECORDED_FAILURES_MAX) {
            alerts.extend(plan_alerts(&view, &hello.worker, failure).or_stop());
        }
        alerts.retain(|alert| session.namespaces.allows(&alert.problem.id.namespace));

        let mut lists = self.0.lock();
        lists.retain(|_, list| list.received_at.elapsed() < LIST_LIFETIME);
        lists.insert(hello.worker.clone(), WorkerList { received_at: Instant::now(), alerts });
    }

    /// Sends alerts that are not in `sent`, and adds those that their receivers accept or reject.
    pub(super) async fn send_new(&self, shared: &SharedNodeState, sent: &mut SentAlerts) {
        let alerts = self.find_new(sent);
        let requests = alerts
            .iter()
            .map(|alert| notify::send_once(shared, &alert.to, &alert.problem, Stage::Opened));

        for (alert, outcome) in alerts.iter().zip(join_all(requests).await) {
            if let notify::SendOutcome::Later(answer) = outcome {
                tracing::warn!(id = %alert.problem.id, problem = %answer, "alert not sent");
            } else {
                sent.insert(alert.key());
            }
        }
    }

    /// Returns the alerts for the next round. They are chosen at random, so that a receiver that is
    /// down cannot hold up the others.
    fn find_new(&self, sent: &SentAlerts) -> Vec<Alert> {
        let lists = self.0.lock();
        let current = lists.values().filter(|list| list.received_at.elapsed() < LIST_LIFETIME);
        let mut alerts: Vec<&Alert> = current.flat_map(|list| &list.alerts).collect();
        alerts.retain(|alert| !sent.contains(&alert.key()));

        alerts.sort_by_cached_key(|_| rand::random::<u32>());
        alerts.into_iter().take(MESSAGES_PER_ROUND_MAX).cloned().collect()
    }
}

/// Returns the alerts that the cluster would send for a failure, if it could record it.
fn plan_alerts(
    view: &impl View,
    worker: &str,
    failure: &pb::UnrecordedFailure,
) -> Result<Vec<Alert>, StorageFault> {
    let task = TaskId(failure.task);
    let status = state::read_task_status(view, task)?;
    let Some(status) = status.filter(|status| status.watched_machine() == Some(worker)) else {
        return Ok(Vec::new());
    };
    let Some(Ok(result)) = failure.result.clone().map(result_from_wire) else {
        return Ok(Vec::new());
    };
    let Verdict::Failure { reason } = result.verdict else { return Ok(Vec::new()) };

    // Without a success in between, the failures continue those that the cluster knows.
    let (failures, last_success) = match failure.last_success_ms {
        Some(at_ms) => (failure.count, Some(Timestamp::from_millis(at_ms))),
        None => {
            (failure.count.saturating_add(status.recent.failures), status.recent.last_success())
        }
    };
    if failures < status.policy.alert_after {
        return Ok(Vec::new());
    }

    let run = RunSummary {
        state: RunState::Failed,
        reason: RunReason::Failed(Cause::Reported(reason)),
        at: result.ended_at,
        worker: Some(worker.to_owned()),
        ran_ms: u64::try_from(result.ended_at.millis_since(result.started_at)).ok(),
        exit_code: result.exit_code,
    };
    let report = Report::for_task(view, task, Incident::Failing { run, failures, last_success })?;
    let id = ProblemId::new(ProblemKind::Failing, &status.namespace, task);

    let mut receivers = find_receivers(view, &status.namespace, &status.policy.notify)?;
    if let Some(open) = Problem::read(view, &id)? {
        receivers.retain(|to| !open.receivers.contains(to));
    }

    let problem = Problem::new(id, report.with_output(&result.output_tail), result.ended_at);
    Ok(receivers.into_iter().map(|to| Alert { problem: problem.clone(), to }).collect())
}
