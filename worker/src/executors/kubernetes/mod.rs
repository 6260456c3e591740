//! The action `kubernetes`: runs a Kubernetes Job and waits for it to end.
//!
//! The Job runs in the Kubernetes cluster, not on this worker. The Job's name identifies the run
//! and the try. A worker that takes over the run can therefore reattach to the previous worker's
//! Job, and nothing starts twice. For this reason, a worker that is stopped or loses contact with
//! the leader leaves the Job running. This applies to both at-least-once and at-most-once runs. The
//! worker keeps no local record of the Job.

pub(super) mod api;
mod log;
mod pod;
mod template;

use std::collections::BTreeMap;
use std::time::Duration;

use api::{Api, ApiError};
use pod::WaitReason;
use sched_core::task::DeliveryGuarantee;
use sched_core::{AttemptToken, RunId};
use sched_proto::action::KubernetesAction;
use serde_json::Value;
use tokio::sync::{OnceCell, watch};
use tokio::time::{Instant, sleep};

use super::log_copy::LogCopier;
use super::{Outcome, format_timeout, wait_for_cluster_id};
use crate::config::OwnerRules;
use crate::stop::{StopCause, StopSignal};
use crate::wire::Assignment;

/// How often to poll a Job.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How long the run is postponed if Kubernetes does not respond to the request that creates the
/// Job. The next attempt reattaches to the Job if it exists.
const API_TIMEOUT_RETRY_DELAY_MS: u64 = 10_000;

/// How long to keep retrying the request that creates a Job. Kubernetes keeps an ended Job for
/// longer than this, so a late retry finds the name taken and cannot run the Job a second time.
const CREATE_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of tries to fetch the pod of an ended Job. The pod is needed for the exit code
/// and the last part of the output.
const POD_LOOKUP_TRIES: usize = 5;

/// How long to wait for the pods of a deleted Job to terminate. For comparison, a pod's default
/// grace period is 30 s.
const DELETE_TIMEOUT: Duration = Duration::from_secs(180);

/// The attempts that are waiting for their pods to start. Each value holds the id of the attempt's
/// run, and the reason for the wait.
pub(crate) type PodWaitReasons = BTreeMap<AttemptToken, (RunId, String)>;

/// Why the wait for a Job has ended.
enum JobEnd {
    /// The Job has completed or failed, with this status condition.
    Ended(Value),
    Deleted,
    /// The Job's pod did not start in time. The string gives the reason.
    Stuck(String),
}

/// Measures how long a pod has been waiting to start.
#[derive(Clone, Copy)]
struct PodTimer {
    timeout: Duration,
    since: Instant,
}

impl PodTimer {
    /// Returns the timer for a pod that waits for this reason. The `previous` timer keeps running,
    /// unless the reason has a different timeout.
    fn for_reason(previous: Option<Self>, wait: &WaitReason) -> Self {
        let timeout = wait.timeout();
        match previous {
            Some(timer) if timer.timeout == timeout => timer,
            _ => Self { timeout, since: Instant::now() },
        }
    }
}

/// Runs Kubernetes Jobs.
pub struct KubernetesExecutor {
    rules: OwnerRules,
    /// The cluster's id, once it is known.
    cluster: watch::Receiver<String>,
    /// The Kubernetes client, which is created on first use.
    client: OnceCell<kube::Client>,
    waits: watch::Sender<PodWaitReasons>,
}

impl KubernetesExecutor {
    pub(crate) fn new(rules: OwnerRules, cluster: watch::Receiver<String>) -> Self {
        Self { rules, cluster, client: OnceCell::new(), waits: watch::Sender::default() }
    }

    /// Returns a channel with the reasons why attempts are waiting for their pods. The worker
    /// reports each reason as that attempt's progress.
    pub(crate) fn watch_wait_reasons(&self) -> watch::Receiver<PodWaitReasons> {
        self.waits.subscribe()
    }

    /// Creates the Job or reattaches to it, and copies its log until it has ended.
    pub(super) async fn run(
        &self,
        assignment: &Assignment,
        action: &KubernetesAction,
        stop: &mut StopSignal,
        mut copier: LogCopier,
    ) -> Outcome {
        let template: Value = serde_json::from_slice(&action.job).unwrap_or_default();
        let job = tokio::select! {
            job = self.find_or_create_job(assignment, &template) => job,
            () = stop.requested() => return self.handle_stop(assignment, &template, stop).await,
        };
        let (api, name) = match job {
            Ok(job) => job,
            Err(outcome) => return outcome,
        };

        let end = tokio::select! {
            end = self.wait_for_job_end(&api, &name, assignment) => Some(end),
            () = stop.requested() => None,
            never = log::follow(&api, &name, &mut copier) => never,
        };
        self.waits.send_if_modified(|waits| waits.remove(&assignment.token).is_some());

        let condition = match end {
            None => return self.handle_stop(assignment, &template, stop).await,
            Some(JobEnd::Deleted) => {
                return Outcome::failure(format!("the Job {name} was deleted while it ran"));
            }
            // Delete the Job. Otherwise its pod could still start, and run at the same time as the
            // next try.
            Some(JobEnd::Stuck(reason)) => {
                return delete(&api, &name, Outcome::failure(reason)).await;
            }
            Some(JobEnd::Ended(condition)) => condition,
        };

        let pod = last_pod(&api, &name).await;
        if pod.is_object() {
            log::copy_remaining(&api, &pod, &mut copier).await;
        }
        outcome_from_job_end(&condition, &pod, assignment)
    }

    /// Returns an API client for the Job's Kubernetes namespace. Fails if the worker's owner does
    /// not allow that namespace.
    async fn api_for_job_namespace(&self, template: &Value) -> Result<Api, String> {
        // If the worker's owner has not allowed any Kubernetes namespace, fail without connecting
        // to Kubernetes.
        let allowed_names = self.rules.kubernetes.as_ref().and_then(|list| list.names());
        if allowed_names.is_some_and(|names| names.is_empty()) {
            return Err("this worker runs no Jobs; start it with --kubernetes NAMESPACE".to_owned());
        }

        let client = self.client.get_or_try_init(api::connect).await?;
        let namespace = template["metadata"]["namespace"]
            .as_str()
            .or(self.rules.sole_kubernetes_namespace())
            .unwrap_or(client.default_namespace())
            .to_owned();
        if !self.rules.allows_jobs_in(&namespace) {
            return Err(format!(
                "the owner of this worker does not allow Jobs in the namespace {namespace:?} of \
                 Kubernetes (--kubernetes)"
            ));
        }

        Ok(Api { client: client.clone(), namespace })
    }

    /// Finds the Job of this try, or creates it. Returns a client for its namespace, and its name.
    async fn find_or_create_job(
        &self,
        assignment: &Assignment,
        template: &Value,
    ) -> Result<(Api, String), Outcome> {
        let api = self.api_for_job_namespace(template).await.map_err(Outcome::failure)?;
        let cluster = wait_for_cluster_id(&self.cluster).await?;
        let name = template::job_name(&cluster, assignment);
        let manifest = template::build_job(&cluster, assignment, template);

        let job = create_or_reattach(&api, &name, &manifest, assignment).await?;
        if !template::labels_match(&cluster, assignment, &job) {
            let reason = format!("there is another Job with the name {name}; delete it");
            return Err(Outcome::failure(reason));
        }

        let may_replace_pod = job["spec"]["podReplacementPolicy"] != "Failed";
        if assignment.delivery == DeliveryGuarantee::AtMostOnce && may_replace_pod {
            // Delete the Job, because without `podReplacementPolicy` Kubernetes could start a
            // second pod. Ignore a failed deletion, because the run fails either way.
            let _ = api.delete(&name).await;
            let reason = "this release of Kubernetes starts a deleted pod again, so it cannot \
                          run tasks at most once; use 1.29 or later";
            return Err(Outcome::failure(reason));
        }

        Ok((api, name))
    }

    /// Handles a stop request: deletes the Job, unless another worker will reattach to it.
    async fn handle_stop(
        &self,
        assignment: &Assignment,
        template: &Value,
        stop: &StopSignal,
    ) -> Outcome {
        if matches!(stop.cause(), Some(StopCause::ContactLost | StopCause::Leaving)) {
            return Outcome::stopped();
        }

        let api = self.api_for_job_namespace(template).await;
        let cluster = wait_for_cluster_id(&self.cluster).await;
        let Ok(api) = api else { return Outcome::stopped() };
        let Ok(cluster) = cluster else { return Outcome::stopped() };

        let name = template::job_name(&cluster, assignment);
        delete(&api, &name, Outcome::stopped()).await
    }

    /// Waits until a Job has ended. Gives up if the Job's pod takes too long to start.
    async fn wait_for_job_end(&self, api: &Api, name: &str, assignment: &Assignment) -> JobEnd {
        let mut timer: Option<PodTimer> = None;
        let mut is_failing = false;
        loop {
            let job = match api.job(name).await {
                Ok(job) => job,
                Err(ApiError::Missing) => return JobEnd::Deleted,
                // Log only the first of a series of errors.
                Err(_) if is_failing => Value::Null,
                Err(error) => {
                    let error = error.describe();
                    tracing::warn!(
                        job = name,
                        %error,
                        "the state of a Job cannot be read; trying again"
                    );
                    Value::Null
                }
            };
            is_failing = job.is_null();

            if let Some(condition) = end_condition(&job) {
                return JobEnd::Ended(condition.clone());
            }

            // Check whether the pod still waits to start, and whether it has waited too long.
            if job.is_object()
                && let Ok(pod) = api.pod(name).await
            {
                let wait = WaitReason::for_job(api, &job, pod.as_ref()).await;
                self.report_wait_reason(assignment, wait.as_ref());

                timer = wait.as_ref().map(|wait| PodTimer::for_reason(timer, wait));
                if let Some(wait) = wait
                    && let Some(PodTimer { timeout, since }) = timer
                    && since.elapsed() >= timeout
                {
                    let time = format_timeout(timeout);
                    let reason =
                        format!("the pod has not started within {time}: {}", wait.reason());
                    return JobEnd::Stuck(reason);
                }
            }

            sleep(POLL_INTERVAL).await;
        }
    }

    /// Publishes why an attempt's pod has not started. Publishes nothing if the pod starts
    /// normally.
    fn report_wait_reason(&self, assignment: &Assignment, wait: Option<&WaitReason>) {
        self.waits.send_if_modified(|waits| {
            let is_normal = matches!(wait, None | Some(WaitReason::Usual));
            if is_normal && !waits.contains_key(&assignment.token) {
                return false;
            }

            let text = match wait {
                None => "the pod has started".to_owned(),
                Some(wait) => format!("the pod has not started: {}", wait.reason()),
            };
            let previous = waits.insert(assignment.token, (assignment.run, text.clone()));
            previous.is_none_or(|(_, previous_text)| previous_text != text)
        });
    }
}

/// Creates the Job that `manifest` describes, unless a Job with its name exists. Returns the Job as
/// Kubernetes has stored it. Retries temporary errors for [`CREATE_TIMEOUT`].
async fn create_or_reattach(
    api: &Api,
    name: &str,
    manifest: &Value,
    assignment: &Assignment,
) -> Result<Value, Outcome> {
    let deadline = Instant::now() + CREATE_TIMEOUT;
    loop {
        // If the attempt is only allowed to reattach, look up the Job but never create it. Even if
        // the Job is missing, it may already have run and been deleted.
        let mut response =
            if assignment.reattach_only { api.job(name).await } else { api.create(manifest).await };
        if matches!(response, Err(ApiError::Exists)) {
            response = api.job(name).await;
        }

        match response {
            // A Job with this name is being deleted. Try again, because the name will soon be free.
            Ok(job) if job["metadata"]["deletionTimestamp"].is_string() => {
                if Instant::now() >= deadline {
                    let reason = format!("an earlier Job {name} is still being deleted");
                    return Err(Outcome::snooze(API_TIMEOUT_RETRY_DELAY_MS, reason));
                }
            }
            Ok(job) => return Ok(job),
            Err(ApiError::Missing) if assignment.reattach_only => {
                let reason = format!("the Job {name} of an earlier attempt is not there");
                return Err(Outcome::permanently_unknown(reason));
            }
            Err(error @ ApiError::Refused(_)) => return Err(Outcome::failure(error.describe())),
            Err(error) if Instant::now() >= deadline => {
                return Err(Outcome::snooze(API_TIMEOUT_RETRY_DELAY_MS, error.describe()));
            }
            Err(_) => {}
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the status condition which says that a Job has completed or failed, if there is one.
fn end_condition(job: &Value) -> Option<&Value> {
    let conditions = job["status"]["conditions"].as_array()?;
    conditions.iter().find(|condition| {
        let is_final = condition["type"] == "Complete" || condition["type"] == "Failed";
        is_final && condition["status"] == "True"
    })
}

/// Deletes a Job, waits until the Job and its pods are gone, and then returns `outcome`.
async fn delete(api: &Api, name: &str, outcome: Outcome) -> Outcome {
    let deadline = Instant::now() + DELETE_TIMEOUT;
    loop {
        // Repeat the deletion until Kubernetes reports that the Job does not exist, because a
        // request to create the Job may still be in flight.
        let obstacle = match api.delete(name).await {
            Err(ApiError::Missing) => return outcome,
            Ok(()) => "its pods do not end".to_owned(),
            Err(error) => error.describe(),
        };

        if Instant::now() >= deadline {
            let reason = format!("the Job {name} may still run: {obstacle}");
            return Outcome::permanently_unknown(reason);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the newest pod of an ended Job, or JSON null if the pod is gone or cannot be fetched.
async fn last_pod(api: &Api, name: &str) -> Value {
    for _ in 0..POD_LOOKUP_TRIES {
        match api.pod(name).await {
            Ok(pod) => return pod.unwrap_or_default(),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
    Value::Null
}

/// Derives the outcome from the Job's final status condition `end`, and from its pod. `pod` is JSON
/// null if the pod was not found.
fn outcome_from_job_end(end: &Value, pod: &Value, assignment: &Assignment) -> Outcome {
    let failed_container = pod::first_failed_container(pod);
    let code = match &failed_container {
        Some(container) => Some(container.code),
        None => pod::exit_code(pod, pod::main_container(pod)),
    };
    if end["type"] == "Complete" {
        return Outcome::success().with_code(code);
    }

    // Report a timeout only if the task has a time limit. Otherwise the deadline came from the
    // Job's template, and exceeding it counts as an ordinary failure.
    let is_late =
        end["reason"] == "DeadlineExceeded" || pod["status"]["reason"] == "DeadlineExceeded";
    if is_late && let Some(limit) = assignment.time_limit {
        return Outcome::stopped_with_cause(StopCause::TimeLimit(limit)).with_code(code);
    }

    // Prefer the pod's failure reason. The Job usually reports only that it has exceeded its
    // backoff limit, which says little to a user who never set that limit.
    let reason = if let Some(reason) = pod::disruption_reason(pod) {
        reason
    } else if let Some(container) = failed_container {
        container.reason
    } else if end["reason"] == "BackoffLimitExceeded" {
        "its pod was deleted or evicted".to_owned()
    } else {
        pod::format_reason(end)
    };
    Outcome::failure(reason).with_code(code)
}

#[cfg(test)]
mod tests {
    use sched_core::run::Verdict;
    use serde_json::json;

    use super::*;
    use crate::tests::{assignment, command, failure};

    #[test]
    fn failed_job_reports_reason_and_exit_code() {
        let failed = json!({
            "type": "Failed",
            "reason": "BackoffLimitExceeded",
            "message": "Job has reached the limit",
        });
        let with = |state: Value| {
            let status =
                json!({ "containerStatuses": [{ "name": "c", "state": { "terminated": state } }] });
            json!({ "spec": { "containers": [{ "name": "c" }] }, "status": status })
        };
        let unlimited = assignment(1, command(&["x"]));

        for (pod, reason, code) in [
            (Value::Null, "its pod was deleted or evicted", None),
            (with(json!({ "exitCode": 3, "reason": "Error" })), "exit code 3", Some(3)),
            (
                with(json!({ "exitCode": 137, "reason": "OOMKilled" })),
                "exit code 137, OOMKilled",
                Some(137),
            ),
            (
                json!({ "status": { "reason": "Evicted", "message": "low on memory" } }),
                "Evicted: low on memory",
                None,
            ),
        ] {
            let outcome = outcome_from_job_end(&failed, &pod, &unlimited);
            assert_eq!(outcome.verdict, Some(failure(reason)));
            assert_eq!(outcome.exit_code, code);
        }

        let late = json!({ "status": { "reason": "DeadlineExceeded", "message": "too long" } });
        let limited = Assignment {
            time_limit: Some(Duration::from_secs(9)),
            ..assignment(1, command(&["x"]))
        };
        assert_eq!(
            outcome_from_job_end(&failed, &late, &limited).cause,
            Some(StopCause::TimeLimit(Duration::from_secs(9)))
        );
        assert_eq!(
            outcome_from_job_end(&failed, &late, &unlimited).cause,
            None,
            "a limit of the template"
        );

        let done = outcome_from_job_end(&json!({ "type": "Complete" }), &Value::Null, &unlimited);
        assert_eq!(done.verdict, Some(Verdict::Success));
    }
}
