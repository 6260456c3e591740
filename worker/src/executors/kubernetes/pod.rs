//! Interprets a pod's status, to explain why the pod does not start or why it has failed.
//!
//! A run's Job has one pod, which can have three kinds of containers. *Init containers* run to
//! their end before the regular containers start. A *sidecar* is an init container with
//! `restartPolicy: Always`, which keeps running beside them. The first regular container is the
//! *main container*, whose log is the run's output.
//!
//! Kubernetes would wait for ever for a pod that cannot start. So the worker finds a
//! [`WaitReason`], which decides how long it waits.

use std::time::Duration;

use serde_json::Value;

use super::api::Api;

/// If a pod keeps failing to start for this long, the run's current try fails. Kubernetes itself
/// would retry for ever.
const START_ERROR_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// How long a pod may wait for a Kubernetes node, or for its images.
pub(super) const SCHEDULING_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Why a Job has not started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum WaitReason {
    /// Nothing is wrong so far: the pod is being created.
    Usual,
    /// A queueing controller in Kubernetes has suspended the Job.
    Suspended,
    /// Kubernetes cannot schedule the pod on any node.
    Unscheduled(String),
    /// Kubernetes has failed to create or start the pod.
    Error(String),
}

impl WaitReason {
    /// Returns why a Job has not started, or `None` if it has.
    pub(super) async fn for_job(api: &Api, job: &Value, pod: Option<&Value>) -> Option<Self> {
        if job["spec"]["suspend"] == true {
            return Some(Self::Suspended);
        }

        if let Some(pod) = pod {
            let wait = Self::from_pod(pod)?;
            if wait != Self::Usual {
                return Some(wait);
            }
        }

        // Check the newest event, because Kubernetes reports rejected pods and missing volumes only
        // in events.
        let event = api.last_event(pod.unwrap_or(job)).await.unwrap_or_default();
        if event["type"] == "Warning" {
            Some(Self::Error(format_reason(&event)))
        } else {
            Some(Self::Usual)
        }
    }

    /// Returns why a pod has not started according to its status, or `None` if it has started.
    fn from_pod(pod: &Value) -> Option<Self> {
        if let Some(condition) = find_condition(pod, "PodScheduled", "False") {
            return Some(Self::Unscheduled(format_reason(condition)));
        }

        // Report a container that cannot start even if other containers are running, because the
        // Job ends only when all its containers have ended.
        let stuck = container_statuses(pod)
            .map(|status| &status["state"]["waiting"])
            .find(|waiting| is_stuck(pod, waiting));
        if let Some(waiting) = stuck {
            return Some(Self::Error(format_reason(waiting)));
        }

        let is_pending = pod["status"]["phase"] == "Pending";
        let is_any_running =
            container_statuses(pod).any(|status| status["state"]["running"].is_object());
        if is_pending && !is_any_running { Some(Self::Usual) } else { None }
    }

    /// Returns how long to wait for a Job that has not started for this reason.
    pub(super) fn timeout(&self) -> Duration {
        match self {
            Self::Suspended => Duration::MAX,
            Self::Usual | Self::Unscheduled(_) => SCHEDULING_TIMEOUT,
            Self::Error(_) => START_ERROR_TIMEOUT,
        }
    }

    /// Returns the reason as human-readable text.
    pub(super) fn reason(&self) -> &str {
        match self {
            Self::Usual => "it is being created",
            Self::Suspended => "the Job is suspended",
            Self::Unscheduled(reason) | Self::Error(reason) => reason,
        }
    }
}

/// Whether the `waiting` state of one of a pod's containers shows that the container cannot start.
fn is_stuck(pod: &Value, waiting: &Value) -> bool {
    match waiting["reason"].as_str() {
        None | Some("ContainerCreating" | "PodInitializing") => false,
        // A crashing sidecar does not count as stuck, because the other containers keep working.
        Some("CrashLoopBackOff") => pod["status"]["phase"] != "Running",
        Some(_) => true,
    }
}

/// Returns the pod's status condition with this type and status, if there is one.
fn find_condition<'a>(pod: &'a Value, kind: &str, status: &str) -> Option<&'a Value> {
    json_array_items(&pod["status"]["conditions"])
        .find(|condition| condition["type"] == kind && condition["status"] == status)
}

fn json_array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the status of each container, init containers first. Kubernetes lists the regular
/// containers by name, not in the order of the template.
fn container_statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    json_array_items(&pod["status"]["initContainerStatuses"])
        .chain(json_array_items(&pod["status"]["containerStatuses"]))
}

/// Formats a Kubernetes condition, event or container state as `reason: message`.
pub(super) fn format_reason(object: &Value) -> String {
    let fields = [&object["reason"], &object["message"]];
    let parts: Vec<&str> = fields.into_iter().filter_map(Value::as_str).collect();
    parts.join(": ")
}

/// Returns the name of the container whose log is the output of the run.
pub(super) fn main_container(pod: &Value) -> &str {
    pod["spec"]["containers"][0]["name"].as_str().unwrap_or_default()
}

/// Returns the state of a container.
pub(super) fn container_state<'a>(pod: &'a Value, container: &str) -> &'a Value {
    let status = container_statuses(pod).find(|status| status["name"] == container);
    status.map_or(&Value::Null, |status| &status["state"])
}

/// Returns the exit code of a container, if it has terminated.
pub(super) fn exit_code(pod: &Value, container: &str) -> Option<i32> {
    let code = container_state(pod, container)["terminated"]["exitCode"].as_i64()?;
    i32::try_from(code).ok()
}

/// A container that has failed.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct FailedContainer<'a> {
    pub(super) name: &'a str,
    pub(super) code: i32,
    /// Description of the failure. It names the failed container, unless that is the main
    /// container.
    pub(super) reason: String,
}

/// Returns the first failed container, in the order of the pod's spec. Ignores sidecars, because
/// Kubernetes itself terminates them.
pub(super) fn first_failed_container(pod: &Value) -> Option<FailedContainer<'_>> {
    let failed_init_container = json_array_items(&pod["spec"]["initContainers"])
        .filter(|container| container["restartPolicy"] != "Always")
        .find_map(|container| container_failure(pod, container, "init container"));

    failed_init_container.or_else(|| {
        json_array_items(&pod["spec"]["containers"])
            .find_map(|container| container_failure(pod, container, "container"))
    })
}

/// Describes the failure of a `container` from the pod's spec, if it has failed. `kind` is the word
/// for that container in the description.
fn container_failure<'a>(
    pod: &Value,
    container: &'a Value,
    kind: &str,
) -> Option<FailedContainer<'a>> {
    let name = container["name"].as_str()?;
    let code = exit_code(pod, name)?;
    if code == 0 {
        return None;
    }

    let termination = &container_state(pod, name)["terminated"];
    let mut reason = format!("exit code {code}");
    if termination["reason"].as_str().is_some_and(|reason| reason != "Error") {
        reason = format!("{reason}, {}", format_reason(termination));
    }
    if name != main_container(pod) {
        reason = format!("{kind} {name}: {reason}");
    }

    Some(FailedContainer { name, code, reason })
}

/// If Kubernetes itself terminated the pod, returns the reason: eviction, preemption, or a
/// deadline.
pub(super) fn disruption_reason(pod: &Value) -> Option<String> {
    let status = &pod["status"];
    if status["reason"].is_string() {
        return Some(format_reason(status));
    }
    find_condition(pod, "DisruptionTarget", "True").map(format_reason)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns a pod with the init container `i`, the sidecar `s`, and the containers `main` and
    /// `a`, in these states.
    fn pod(phase: &str, [i, s, main, a]: [&Value; 4]) -> Value {
        let status = |name: &str, state: &Value| json!({ "name": name, "state": state });
        json!({
            "spec": {
                "initContainers": [{ "name": "s", "restartPolicy": "Always" }, { "name": "i" }],
                "containers": [{ "name": "main" }, { "name": "a" }],
            },
            "status": {
                "phase": phase,
                "initContainerStatuses": [status("s", s), status("i", i)],
                "containerStatuses": [status("a", a), status("main", main)],
            },
        })
    }

    fn ended(code: i32, reason: &str) -> Value {
        json!({ "terminated": { "exitCode": code, "reason": reason } })
    }

    #[test]
    fn wait_reason_is_derived_from_container_states() {
        let waiting = |reason: &str| json!({ "waiting": { "reason": reason, "message": "m" } });
        let usual = &waiting("PodInitializing");
        let stuck = &waiting("ErrImagePull");
        let runs = &json!({ "running": {} });
        let done = &ended(0, "Completed");
        let error = Some(WaitReason::Error("ErrImagePull: m".to_owned()));
        for (phase, states, expected) in [
            ("Pending", [usual; 4], Some(WaitReason::Usual)),
            ("Pending", [runs, runs, usual, usual], None),
            ("Pending", [stuck, runs, usual, usual], error.clone()),
            ("Pending", [done, runs, runs, stuck], error),
            ("Running", [done, runs, runs, done], None),
            ("Running", [done, &waiting("CrashLoopBackOff"), runs, runs], None),
        ] {
            assert_eq!(WaitReason::from_pod(&pod(phase, states)), expected, "{states:?}");
        }
    }

    #[test]
    fn the_container_that_has_failed_is_named() {
        let done = &ended(0, "Completed");
        let killed = &ended(143, "Error");
        let error = &ended(9, "Error");
        let memory = &ended(137, "OOMKilled");
        for (states, expected) in [
            ([done, killed, done, done], None),
            ([error, killed, &Value::Null, &Value::Null], Some("init container i: exit code 9")),
            ([done, killed, done, error], Some("container a: exit code 9")),
            ([done, killed, memory, error], Some("exit code 137, OOMKilled")),
        ] {
            let reason = first_failed_container(&pod("Failed", states)).map(|failed| failed.reason);
            assert_eq!(reason.as_deref(), expected, "{states:?}");
        }
    }
}
