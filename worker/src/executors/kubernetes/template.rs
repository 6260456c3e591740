//! Builds the Kubernetes Job from the Job template in a task.
//!
//! Each try of a run gets one Job. The template is kept, except where it would let Kubernetes
//! decide what this scheduler decides: the Job's name, the number of pods, retries, and the time
//! limit. The Job and its pod also get labels that identify the run, and the pod's regular
//! containers get environment variables that do so.

use std::time::Duration;

use serde_json::{Map, Value, json};

use super::pod::SCHEDULING_TIMEOUT;
use crate::executors::command::{run_identity_env_vars, trace_variable};
use crate::wire::Assignment;

/// A Job's name includes this many characters from the start of the cluster's id.
const CLUSTER_ID_PREFIX_CHARS: usize = 8;

/// Minimum time for which Kubernetes keeps an ended Job, in seconds. As long as the Job exists, a
/// delayed request cannot create it a second time.
const FINISHED_JOB_TTL_S_MIN: u64 = 600;

/// Time for which Kubernetes keeps an ended Job if the template sets none, in seconds.
const FINISHED_JOB_TTL_S_DEFAULT: u64 = 3600;

/// Fields that are removed from the Job template. Some are meaningless for a single pod that is
/// never replaced. The others are removed because, in a template copied from an existing Job, they
/// would still refer to that Job.
const REMOVED_FIELDS: [&str; 6] = [
    "podFailurePolicy",
    "backoffLimitPerIndex",
    "maxFailedIndexes",
    "selector",
    "manualSelector",
    "managedBy",
];

/// Labels that Kubernetes adds to a Job's pods. They are removed from the template, because in a
/// copied template they refer to the original Job.
const CONTROLLER_LABELS: [&str; 4] = [
    "controller-uid",
    "job-name",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-name",
];

/// Returns the name of the Job for one try of a run. All workers compute the same name for the same
/// try.
pub(super) fn job_name(cluster: &str, assignment: &Assignment) -> String {
    let cluster = cluster.get(..CLUSTER_ID_PREFIX_CHARS).unwrap_or(cluster);
    let run = assignment.run;
    format!("sched-{cluster}-{}-{}-{}", run.task, run.number, assignment.try_number)
}

/// Returns the labels of a Job and its pod: the cluster's id, the run's id, and the try number.
fn labels(cluster: &str, assignment: &Assignment) -> [(&'static str, String); 3] {
    let run = format!("{}-{}", assignment.run.task, assignment.run.number);
    [
        ("sched.cluster", cluster.to_owned()),
        ("sched.run", run),
        ("sched.try", assignment.try_number.to_string()),
    ]
}

/// Whether the labels on a Kubernetes Job match this cluster, run and try.
pub(super) fn labels_match(cluster: &str, assignment: &Assignment, job: &Value) -> bool {
    let job_labels = &job["metadata"]["labels"];
    labels(cluster, assignment).iter().all(|(name, value)| job_labels[*name] == value.as_str())
}

/// Returns the nested JSON object at `path`, and creates any missing objects on the way.
fn ensure_object_at<'a>(object: &'a mut Value, path: &[&str]) -> &'a mut Map<String, Value> {
    if !object.is_object() {
        *object = json!({});
    }
    match path {
        [name, rest @ ..] => ensure_object_at(&mut object[*name], rest),
        [] => object.as_object_mut().unwrap_or_else(|| unreachable!("an object")),
    }
}

/// Builds the Kubernetes Job from the template. The Job always has exactly one pod, which is never
/// replaced, because this scheduler handles retries itself.
pub(super) fn build_job(cluster: &str, assignment: &Assignment, template: &Value) -> Value {
    let metadata = &template["metadata"];
    let mut job = json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "name": job_name(cluster, assignment),
            "labels": metadata["labels"],
            "annotations": metadata["annotations"],
        },
        "spec": template["spec"],
    });

    // If the task has no time limit, the deadlines of the template stay in force.
    let limit_s = assignment.time_limit.map(|limit| limit.max(Duration::from_secs(1)).as_secs());
    let job_spec = ensure_object_at(&mut job, &["spec"]);
    adjust_job_spec(job_spec, limit_s);
    let pod_spec = ensure_object_at(&mut job, &["spec", "template", "spec"]);
    adjust_pod_spec(pod_spec, limit_s, assignment);

    // Label both the Job and its pod with the run.
    let run_labels =
        || labels(cluster, assignment).map(|(name, value)| (name.to_owned(), Value::from(value)));
    let job_labels = ensure_object_at(&mut job, &["metadata", "labels"]);
    job_labels.extend(run_labels());
    let pod_labels = ensure_object_at(&mut job, &["spec", "template", "metadata", "labels"]);
    for name in CONTROLLER_LABELS {
        pod_labels.remove(name);
    }
    pod_labels.extend(run_labels());

    job
}

/// Restricts a Job to one pod that is never replaced. Also sets the Job's deadline, and how long
/// Kubernetes keeps the Job after its end.
fn adjust_job_spec(spec: &mut Map<String, Value>, limit_s: Option<u64>) {
    for name in REMOVED_FIELDS {
        spec.remove(name);
    }

    let ttl_s = match spec.get("ttlSecondsAfterFinished").and_then(Value::as_u64) {
        Some(ttl_s) => ttl_s.max(FINISHED_JOB_TTL_S_MIN),
        None => FINISHED_JOB_TTL_S_DEFAULT,
    };
    let overrides = json!({
        "parallelism": 1,
        "completions": 1,
        "backoffLimit": 0,
        // Without this policy, Kubernetes would immediately replace a pod that was deleted or
        // evicted.
        "podReplacementPolicy": "Failed",
        "suspend": false,
        "ttlSecondsAfterFinished": ttl_s,
    });
    spec.extend(overrides.as_object().cloned().unwrap_or_default());

    if let Some(limit_s) = limit_s {
        // Kubernetes measures this deadline from the Job's creation, so add the time that the pod
        // may spend waiting to be scheduled.
        let deadline_s = limit_s.saturating_add(SCHEDULING_TIMEOUT.as_secs());
        spec.insert("activeDeadlineSeconds".to_owned(), json!(deadline_s));
    }
}

/// Turns off the restarts of a pod, sets its deadline, and identifies the run to its containers.
fn adjust_pod_spec(spec: &mut Map<String, Value>, limit_s: Option<u64>, assignment: &Assignment) {
    spec.insert("restartPolicy".to_owned(), json!("Never"));
    if let Some(limit_s) = limit_s {
        spec.insert("activeDeadlineSeconds".to_owned(), json!(limit_s));
    }

    if let Some(containers) = spec.get_mut("containers").and_then(Value::as_array_mut) {
        for container in containers {
            add_run_identity_env_vars(container, assignment);
        }
    }
}

/// Adds the environment variables that identify the run to a container. Leaves out the
/// `SCHED_ATTEMPT*` variables, because another worker can take over the Job under a new attempt.
fn add_run_identity_env_vars(container: &mut Value, assignment: &Assignment) {
    let mut identity = run_identity_env_vars(assignment);
    identity.retain(|(name, _)| !name.starts_with("SCHED_ATTEMPT"));

    if let Some((name, value)) = trace_variable(assignment) {
        let mut template_env = container["env"].as_array().into_iter().flatten();
        let is_set_by_template = template_env.any(|variable| variable["name"] == name.as_str());
        if !is_set_by_template {
            identity.push((name, value));
        }
    }

    // Escape `$` as `$$`. Otherwise Kubernetes would expand `$(NAME)` in a parameter to the value
    // of another variable, which may hold a secret.
    let variables = identity
        .into_iter()
        .map(|(name, value)| json!({ "name": name, "value": value.replace('$', "$$") }));
    match container["env"].as_array_mut() {
        Some(env) => env.extend(variables),
        None => container["env"] = variables.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{assignment as attempt, command};

    #[test]
    fn parameter_cannot_refer_to_another_variable() {
        let mut assignment = attempt(3, command(&["x"]));
        assignment.params = [("p".to_owned(), "$(HOME)".to_owned())].into();
        let mut container = json!({});
        add_run_identity_env_vars(&mut container, &assignment);
        let expected = json!({ "name": "SCHED_PARAM_p", "value": "$$(HOME)" });
        assert!(container["env"].as_array().unwrap().contains(&expected), "{container}");
    }

    #[test]
    fn job_is_limited_to_one_pod_and_keeps_other_template_fields() {
        let template = json!({
            "metadata": { "labels": { "app": "backup" }, "uid": "x" },
            "spec": {
                "backoffLimit": 6, "completions": 1, "suspend": true,
                "ttlSecondsAfterFinished": 5, "future": { "a": 1 },
                "activeDeadlineSeconds": 50,
                "selector": { "matchLabels": { "controller-uid": "x" } },
                "template": {
                    "metadata": { "labels": { "controller-uid": "x", "app": "backup" } },
                    "spec": {
                        "restartPolicy": "OnFailure",
                        "containers": [{ "image": "alpine", "env": [{ "name": "A" }] }, {}],
                    },
                },
            },
        });
        let limited = Assignment {
            time_limit: Some(Duration::from_secs(90)),
            try_number: 2,
            ..attempt(3, command(&["x"]))
        };

        let found = build_job("0123456789abcdef", &limited, &template);
        assert_eq!(found["metadata"]["name"], "sched-01234567-7-3-2");
        assert!(
            found["metadata"]["uid"].is_null()
                && labels_match("0123456789abcdef", &limited, &found)
        );

        let spec = &found["spec"];
        let part = |name: &str| spec[name].clone();
        assert_eq!((part("backoffLimit"), part("suspend")), (json!(0), json!(false)));
        assert_eq!(
            (part("podReplacementPolicy"), part("selector")),
            (json!("Failed"), Value::Null)
        );
        assert_eq!(
            (part("ttlSecondsAfterFinished"), part("future")),
            (json!(600), json!({ "a": 1 }))
        );
        assert_eq!(part("activeDeadlineSeconds"), json!(90 + 3600));

        let pod = &spec["template"]["spec"];
        assert_eq!(
            (&pod["restartPolicy"], &pod["activeDeadlineSeconds"]),
            (&json!("Never"), &json!(90))
        );

        let labels = &spec["template"]["metadata"]["labels"];
        assert_eq!((&labels["app"], &labels["sched.run"]), (&json!("backup"), &json!("7-3")));
        assert!(labels["controller-uid"].is_null());

        let env = |container: usize| pod["containers"][container]["env"].to_string();
        assert!(
            env(0).contains("SCHED_RUN")
                && env(0).contains("\"A\"")
                && env(1).contains("SCHED_TASK")
        );
        assert!(!env(0).contains("ATTEMPT"));

        let unlimited = build_job("c", &attempt(3, command(&["x"])), &template);
        assert_eq!(unlimited["spec"]["activeDeadlineSeconds"], 50);
        assert!(!labels_match("c", &limited, &unlimited), "another try");
    }
}
