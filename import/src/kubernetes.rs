//! Kubernetes CronJobs, as manifests or as `kubectl get -o yaml` prints them.

mod container;

use crate::Dialect;
use crate::expression::Context;
use crate::plan::{File, Job, JobDraft, make_names_unique};
use sched_core::schedule::parse_duration;
use sched_proto::action::{Action, KubernetesAction};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The longest grace of a task: without a deadline, a missed run starts however old it is.
const MISSED_RUN_GRACE_MAX: &str = "3650d";
/// `backoffLimit` of Jobs that state none.
const BACKOFF_LIMIT_DEFAULT: u64 = 6;
/// Pauses between the tries of a Job. The factor is that of tasks.
const RETRY_DELAY: (&str, &str) = ("10s", "6m");

/// The kind of action that a CronJob becomes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CronJobAction {
    /// A task that runs its Jobs, in a cluster of Kubernetes.
    Job,
    /// A task that runs its container on the machine of a worker.
    Container,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct ManifestObject {
    kind: String,
    metadata: Metadata,
    spec: Option<Spec>,
    status: Option<Status>,
    /// Of a list.
    items: Vec<ManifestObject>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    namespace: Option<String>,
    creation_timestamp: Option<String>,
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    schedule: String,
    time_zone: Option<String>,
    starting_deadline_seconds: Option<u64>,
    concurrency_policy: Option<String>,
    #[serde(deserialize_with = "deserialize_yaml_bool")]
    suspend: bool,
    successful_jobs_history_limit: Option<u32>,
    failed_jobs_history_limit: Option<u32>,
    job_template: Value,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    last_schedule_time: Option<String>,
}

/// Reads a flag as `kubectl` does: with the words of YAML 1.1.
fn deserialize_yaml_bool<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    let value = Value::deserialize(from)?;
    let is_yes = |text: &str| matches!(text.to_ascii_lowercase().as_str(), "y" | "yes" | "on");
    Ok(value.as_bool().unwrap_or_else(|| value.as_str().is_some_and(is_yes)))
}

/// Reads the CronJobs of manifests, and ignores other objects.
///
/// # Errors
///
/// When a file is neither YAML nor JSON.
pub fn import_kubernetes(files: &[File], carrier: CronJobAction, context: &Context<'_>) -> Result<Vec<Job>, String> {
    let mut jobs = Vec::new();
    for file in files {
        let options = serde_saphyr::options! {
            strict_booleans: true,
            leading_zero_numbers_as_strings: true,
            with_snippet: false,
            budget: serde_saphyr::budget! { max_documents: usize::MAX, max_nodes: usize::MAX, max_events: usize::MAX },
        };
        for object in serde_saphyr::read_with_options::<_, ManifestObject>(&mut file.text.as_bytes(), options) {
            let object = object.map_err(|error| format!("{}: {error}", file.path))?;
            let ManifestObject { items, .. } = &object;
            for object in items.iter().chain([&object]).filter(|object| object.kind == "CronJob") {
                jobs.push(convert_cron_job(file, object, carrier, context));
            }
        }
    }
    Ok(make_names_unique(jobs, |job| &job.source, context))
}

fn convert_cron_job(file: &File, object: &ManifestObject, carrier: CronJobAction, context: &Context<'_>) -> Job {
    let (metadata, default) = (&object.metadata, Spec::default());
    let spec = object.spec.as_ref().unwrap_or(&default);
    let namespace = metadata.namespace.clone().unwrap_or_else(|| "default".to_owned());
    let mut draft = JobDraft {
        source: format!("{}: {namespace}/{}", file.path, metadata.name),
        name: metadata.name.clone(),
        namespace: Some(namespace),
        schedule: spec.schedule.clone(),
        ..JobDraft::default()
    };
    if let Some(text) = metadata.annotations.as_ref().and_then(|notes| notes.get("description")) {
        draft.description = text.clone();
    }
    if spec.suspend {
        return draft.into_skipped_job("is suspended there");
    }
    let overlap = match spec.concurrency_policy.as_deref() {
        // The Job that was held back starts when the one before it ends.
        Some("Forbid") => "queue-one",
        Some("Replace") => "replace",
        _ => "allow",
    };
    draft.set_policy("overlap", overlap);
    // After a pause, the latest missed run starts, if it is not older than the deadline.
    draft.set_policy("missed", "latest");
    match spec.starting_deadline_seconds {
        Some(seconds) => draft.set_policy("grace", &format!("{seconds}s")),
        None => draft.set_policy("grace", MISSED_RUN_GRACE_MAX),
    }
    if let Some(most) = spec.successful_jobs_history_limit {
        draft.set_policy("keep_finished", &most.to_string());
    }
    if let Some(most) = spec.failed_jobs_history_limit {
        draft.set_policy("keep_failed", &most.to_string());
    }
    let status = object.status.as_ref();
    let last = status.and_then(|status| status.last_schedule_time.as_ref());
    // An interval counts from the last run.
    let anchor = last
        .or(metadata.creation_timestamp.as_ref())
        .and_then(|at| at.parse().ok());
    let context_there = Context {
        zone: spec.time_zone.as_deref().unwrap_or(context.zone),
        now: anchor.unwrap_or(context.now),
        ..*context
    };
    let expression = crate::translate_expression(
        Dialect::Kubernetes,
        effective_schedule(&spec.schedule, &mut draft),
        &context_there,
    );
    convert_retry_policy(&spec.job_template["spec"], &mut draft);
    let what = match carrier {
        CronJobAction::Job => "needs a worker that runs Jobs (--kubernetes)",
        CronJobAction::Container => "needs a worker that runs containers (--containers)",
    };
    draft
        .differences
        .push(format!("{what}; delete the CronJob when its task is here, or both run"));
    if carrier == CronJobAction::Job
        && spec.job_template["spec"]["ttlSecondsAfterFinished"]
            .as_u64()
            .is_none_or(|kept| kept < 600)
    {
        let what = "ended Jobs stay for 10 to 60 minutes, and count against a quota of Jobs";
        draft.differences.push(what.to_owned());
    }
    let action = match carrier {
        CronJobAction::Job => Ok(action_from_template(&spec.job_template, metadata.namespace.as_deref())),
        CronJobAction::Container => container::container_action(&spec.job_template, &mut draft),
    };
    match action {
        Ok(action) => draft.finish("kubernetes", expression, action, context),
        Err(why) => draft.into_skipped_job(why),
    }
}

/// Returns the schedule that a CronJob really has. The name of a Job has whole minutes, so there is at most one in each.
fn effective_schedule<'a>(given: &'a str, draft: &mut JobDraft) -> &'a str {
    let every_ms = given
        .strip_prefix("@every ")
        .and_then(|every| parse_duration(every).ok());
    if every_ms.is_none_or(|every_ms| every_ms >= 60_000) {
        return given;
    }
    let what = "runs once a minute, as Kubernetes does with a shorter interval";
    draft.differences.push(what.to_owned());
    "@every 1m"
}

/// Carries over how often and how long a Job tries.
fn convert_retry_policy(job: &Value, draft: &mut JobDraft) {
    let pod = &job["template"]["spec"];
    let retries = job["backoffLimit"].as_u64().unwrap_or(BACKOFF_LIMIT_DEFAULT);
    if retries > 0 {
        let (delay, longest) = RETRY_DELAY;
        draft.set_policy("tries", &retries.saturating_add(1).to_string());
        draft.set_policy("retry_delay", delay);
        draft.set_policy("retry_delay_max", longest);
        if pod["restartPolicy"] == "OnFailure" {
            let what = "each try has a new pod here; there, the container starts again in the same one";
            draft.differences.push(what.to_owned());
        }
    }
    if job["podFailurePolicy"].is_object() {
        let what = "podFailurePolicy is left out: every failure of the pod uses a try";
        draft.differences.push(what.to_owned());
    }
    let limits = [job, pod].map(|of| of["activeDeadlineSeconds"].as_u64());
    if let Some(limit) = limits.into_iter().flatten().min() {
        draft.set_policy("time_limit", &format!("{limit}s"));
        if retries > 0 {
            draft.differences.push(format!(
                "each try has {limit}s here; there, all tries have them together"
            ));
        }
    }
}

/// Returns the action that creates the Job in its namespace.
fn action_from_template(template: &Value, namespace: Option<&str>) -> Action {
    let given = &template["metadata"];
    let parts = [
        ("namespace", json!(namespace)),
        ("labels", given["labels"].clone()),
        ("annotations", given["annotations"].clone()),
    ];
    let metadata = parts.into_iter().filter(|(_, value)| !value.is_null());
    let metadata: BTreeMap<&str, Value> = metadata.collect();
    let job = json!({ "metadata": metadata, "spec": template["spec"] });
    Action::Kubernetes(KubernetesAction {
        job: job.to_string().into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_below_a_minute_becomes_a_minute() {
        for (given, expected) in [
            ("@every 20s", "@every 1m"),
            ("@every 90s", "@every 90s"),
            ("* * * * *", "* * * * *"),
        ] {
            let mut draft = JobDraft::default();
            assert_eq!(effective_schedule(given, &mut draft), expected);
            assert_eq!(draft.differences.is_empty(), given == expected);
        }
    }
}
