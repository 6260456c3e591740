//! Imports Kubernetes CronJobs, from manifests or the output of `kubectl get -o yaml`.
//!
//! An imported task either creates the same Kubernetes Job as the CronJob did, or runs that Job's
//! container on a worker. Manifests are read as plain JSON values, so that every unknown field can
//! be reported. Objects other than CronJobs are ignored.

mod container;

use std::collections::BTreeMap;

use container::{list_items, parse_flag};
use sched_core::Timestamp;
use sched_core::schedule::parse_duration;
use sched_proto::action::{Action, KubernetesAction};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use crate::dialects::{Dialect, translate_expression};
use crate::expression::Context;
use crate::plan::{File, ImportedJob, resolve_names};

/// Metadata keys of a CronJob that cause no warning, because they are either imported or internal
/// to Kubernetes.
const KNOWN_METADATA: [&str; 10] = [
    "name",
    "namespace",
    "labels",
    "annotations",
    "creationTimestamp",
    "uid",
    "resourceVersion",
    "generation",
    "managedFields",
    "selfLink",
];

/// Annotations of a CronJob that cause no warning. All other annotations are reported as not
/// imported.
const KNOWN_ANNOTATIONS: [&str; 2] =
    ["description", "kubectl.kubernetes.io/last-applied-configuration"];

/// Kubernetes' default for a Job's `backoffLimit`.
const BACKOFF_LIMIT_DEFAULT: u64 = 6;

/// Initial and maximum delay between the tries of a Kubernetes Job. The importer does not set how
/// fast the delay grows, so the task uses the default `retry_factor`.
const RETRY_DELAY: &str = "10s";
const RETRY_DELAY_MAX: &str = "6m";

/// The shortest time for which ended Jobs stay here. The plan warns if a Job's
/// `ttlSecondsAfterFinished` is shorter or missing.
const ENDED_JOB_SECONDS_MIN: u64 = 600;

/// The kind of action that a CronJob becomes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CronJobAction {
    /// The task creates a Job in a Kubernetes cluster for each run.
    KubernetesJob,
    /// The task runs the CronJob's container directly on a worker's machine.
    Container,
}

/// The `spec` of a CronJob.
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
    /// All remaining fields, which are reported as not imported.
    #[serde(flatten)]
    others: Value,
}

fn deserialize_yaml_bool<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    let value = Value::deserialize(from)?;
    parse_flag(&value)
        .ok_or_else(|| serde::de::Error::custom(format!("{value} is neither true nor false")))
}

/// Reads the CronJobs in Kubernetes manifest files, and ignores all other objects.
///
/// # Errors
///
/// Fails if a file is neither YAML nor JSON.
pub fn import_kubernetes(
    files: &[File],
    action_kind: CronJobAction,
    context: &Context<'_>,
) -> Result<Vec<ImportedJob>, String> {
    let mut jobs = Vec::new();
    for file in files {
        // Unquoted words such as `no` and numbers such as `0755` stay strings. `parse_flag` reads
        // such a word where a boolean is expected.
        let options = serde_saphyr::options! {
            strict_booleans: true,
            leading_zero_numbers_as_strings: true,
            with_snippet: false,
            budget: serde_saphyr::budget! {
                max_documents: usize::MAX,
                max_nodes: usize::MAX,
                max_events: usize::MAX,
            },
        };

        let mut input = file.text.as_bytes();
        for document in serde_saphyr::read_with_options::<_, Value>(&mut input, options) {
            let document = document.map_err(|error| format!("{}: {error}", file.path))?;

            // The items of a `CronJobList` have no `kind`.
            for item in list_items(&document["items"]) {
                if item["kind"] == "CronJob" || document["kind"] == "CronJobList" {
                    jobs.push(convert_cron_job(file, item, action_kind, context));
                }
            }
            if document["kind"] == "CronJob" {
                jobs.push(convert_cron_job(file, &document, action_kind, context));
            }
        }
    }

    Ok(resolve_names(jobs, context))
}

/// Converts the manifest of one CronJob.
fn convert_cron_job(
    file: &File,
    object: &Value,
    action_kind: CronJobAction,
    context: &Context<'_>,
) -> ImportedJob {
    let metadata = &object["metadata"];
    let name = metadata["name"].as_str().unwrap_or_default();
    let namespace = metadata["namespace"].as_str();
    let mut draft = ImportedJob {
        source: format!("{}: {}/{name}", file.path, namespace.unwrap_or("default")),
        name: name.to_owned(),
        namespace: namespace.map(str::to_owned),
        description: metadata["annotations"]["description"].as_str().unwrap_or_default().to_owned(),
        ..ImportedJob::default()
    };

    let spec = match Spec::deserialize(&object["spec"]) {
        Ok(spec) => spec,
        Err(error) => return draft.into_invalid_job(format!("spec: {error}")),
    };
    if name.is_empty() {
        return draft.into_invalid_job("has no name");
    }
    if spec.suspend {
        return draft.into_skipped_job("is suspended there");
    }
    if let Some(version) = object["apiVersion"].as_str()
        && !version.starts_with("batch/")
    {
        let reason = format!("has the apiVersion {version}, which is not understood");
        return draft.into_skipped_job(reason);
    }

    report_other_fields(object, &spec, &mut draft);
    if let Err(reason) = convert_policies(&spec, &mut draft) {
        return draft.into_invalid_job(reason);
    }

    // An `@every` schedule counts from the context's `now`, so pass the anchor there.
    let schedule = effective_schedule(&spec.schedule, &mut draft);
    let anchor = interval_anchor(schedule, object, &mut draft);
    let zone = spec.time_zone.as_deref().unwrap_or(context.zone);
    let context_there = Context { zone, now: anchor, ..*context };
    let expression = translate_expression(Dialect::Kubernetes, schedule, &context_there);

    convert_retry_policy(&spec.job_template["spec"], &mut draft);
    match convert_action(&spec.job_template, namespace, action_kind, &mut draft) {
        Ok(action) => draft.finish("kubernetes", expression, action, context),
        Err(reason) => draft.into_skipped_job(reason),
    }
}

/// Sets the policies for overlap, missed runs and the history of runs.
///
/// # Errors
/// Fails if `concurrencyPolicy` is not valid.
fn convert_policies(spec: &Spec, draft: &mut ImportedJob) -> Result<(), String> {
    let overlap = match spec.concurrency_policy.as_deref() {
        // `Forbid` maps to `queue-one`, because Kubernetes starts the blocked Job when the previous
        // Job ends.
        Some("Forbid") => "queue-one",
        Some("Replace") => "replace",
        None | Some("Allow") => "allow",
        Some(other) => return Err(format!("concurrencyPolicy {other:?} is not valid there")),
    };
    draft.set_policy("overlap", overlap);

    // After an outage, Kubernetes starts the latest missed run, unless it is older than
    // `startingDeadlineSeconds`.
    match spec.starting_deadline_seconds {
        Some(seconds) => {
            draft.set_policy("missed", "latest");
            draft.set_policy("grace", &format!("{seconds}s"));
        }
        None => draft.set_catch_up_policies(),
    }

    if let Some(limit) = spec.successful_jobs_history_limit {
        draft.set_policy("keep_finished", &limit.to_string());
    }
    if let Some(limit) = spec.failed_jobs_history_limit {
        draft.set_policy("keep_failed", &limit.to_string());
    }
    Ok(())
}

/// Converts a Job template into an action of the given kind, and reports what that kind needs.
fn convert_action(
    template: &Value,
    namespace: Option<&str>,
    action_kind: CronJobAction,
    draft: &mut ImportedJob,
) -> Result<Action, String> {
    let requirement = match action_kind {
        CronJobAction::KubernetesJob => "needs a worker that runs Jobs (--kubernetes)",
        CronJobAction::Container => "needs a worker that runs containers (--containers)",
    };
    draft.report_difference(format!(
        "{requirement}; delete the CronJob when its task is here, or both run"
    ));

    match action_kind {
        CronJobAction::KubernetesJob => {
            let ttl_seconds = template["spec"]["ttlSecondsAfterFinished"].as_u64();
            if ttl_seconds.is_none_or(|seconds| seconds < ENDED_JOB_SECONDS_MIN) {
                draft.report_difference(
                    "ended Jobs stay for 10 to 60 minutes, and count against a quota of Jobs",
                );
            }
            Ok(action_from_template(template, namespace))
        }
        CronJobAction::Container => container::container_action(template, draft),
    }
}

/// Reports unknown fields of a CronJob outside `jobTemplate.spec`.
fn report_other_fields(object: &Value, spec: &Spec, draft: &mut ImportedJob) {
    draft.report_other_fields("", object, &["apiVersion", "kind", "metadata", "spec", "status"]);

    let metadata = &object["metadata"];
    draft.report_other_fields("metadata.", metadata, &KNOWN_METADATA);
    draft.report_other_fields("label ", &metadata["labels"], &[]);
    draft.report_other_fields("annotation ", &metadata["annotations"], &KNOWN_ANNOTATIONS);

    let template = &spec.job_template;
    draft.report_other_fields("spec.", &spec.others, &[]);
    draft.report_other_fields("jobTemplate.", template, &["metadata", "spec"]);

    // Do not report the template's `name`, because the CronJob controller ignores it and names each
    // Job itself.
    let known_fields = ["name", "labels", "annotations", "creationTimestamp"];
    draft.report_other_fields("jobTemplate.metadata.", &template["metadata"], &known_fields);
}

/// Returns the anchor of an `@every` schedule. Kubernetes counts the interval from the last run.
/// The anchor is the time of that run modulo the interval, so that a later import gives the same
/// anchor. Other schedules have no anchor, and get the epoch.
fn interval_anchor(schedule: &str, object: &Value, draft: &mut ImportedJob) -> Timestamp {
    let Some(every_ms) = parse_interval_ms(schedule) else { return Timestamp::EPOCH };

    let times = [&object["status"]["lastScheduleTime"], &object["metadata"]["creationTimestamp"]];
    let known_time = times.iter().find_map(|at| at.as_str()?.parse::<Timestamp>().ok());
    let anchor_ms = match known_time {
        Some(at) => at.as_millis().rem_euclid(every_ms),
        None => {
            draft.report_moved_interval("the creation of the CronJob");
            0
        }
    };
    Timestamp::from_millis(anchor_ms)
}

/// Returns the interval of an `@every` schedule, rounded down to whole seconds. Returns `None` for
/// other schedules, and for intervals below one second.
fn parse_interval_ms(schedule: &str) -> Option<i64> {
    let (_, interval) = schedule.split_once("@every ")?;
    let seconds = parse_duration(interval).ok()? / 1000;
    if seconds == 0 {
        return None;
    }
    i64::try_from(seconds * 1000).ok()
}

/// Returns the schedule that a CronJob really follows: an interval below one minute becomes
/// `@every 1m`. Kubernetes names each Job after its scheduled minute, so it starts at most one Job
/// per minute.
fn effective_schedule<'a>(schedule: &'a str, draft: &mut ImportedJob) -> &'a str {
    // A time zone may come first, as in `TZ=UTC @every 20s`. It has no effect on an interval.
    let interval = schedule.split_once("@every ").map(|(_zone, interval)| interval);
    let every_ms = interval.and_then(|interval| parse_duration(interval).ok());
    if every_ms.is_none_or(|every_ms| every_ms >= 60_000) {
        return schedule;
    }

    draft.report_difference("runs once a minute, as Kubernetes does with a shorter interval");
    "@every 1m"
}

/// Converts a Job's `backoffLimit` and `activeDeadlineSeconds` into the task's retry policy and
/// time limit.
fn convert_retry_policy(job: &Value, draft: &mut ImportedJob) {
    let pod = &job["template"]["spec"];

    let retries = job["backoffLimit"].as_u64().unwrap_or(BACKOFF_LIMIT_DEFAULT);
    if retries > 0 {
        let tries = retries.saturating_add(1);
        draft.set_policy("tries", &tries.to_string());
        draft.set_policy("retry_delay", RETRY_DELAY);
        draft.set_policy("retry_delay_max", RETRY_DELAY_MAX);
        if pod["restartPolicy"] == "OnFailure" {
            draft.report_difference(
                "each try has a new pod here; there, the container starts again in the same one",
            );
        }
    }

    if job["podFailurePolicy"].is_object() {
        let message = "podFailurePolicy is left out: every failure of the pod uses a try";
        draft.report_difference(message);
    }

    // Both the Job and its pod can have a deadline. The shorter one becomes the time limit.
    let limits = [job, pod].map(|spec| spec["activeDeadlineSeconds"].as_u64());
    if let Some(limit) = limits.into_iter().flatten().min() {
        draft.set_policy("time_limit", &format!("{limit}s"));
        if retries > 0 {
            draft.report_difference(format!(
                "each try has {limit}s here; there, all tries have them together"
            ));
        }
    }
}

/// Returns an action that creates a Job from `template` in the given Kubernetes namespace.
fn action_from_template(template: &Value, namespace: Option<&str>) -> Action {
    let fields = [
        ("namespace", json!(namespace)),
        ("labels", template["metadata"]["labels"].clone()),
        ("annotations", template["metadata"]["annotations"].clone()),
    ];
    let metadata: BTreeMap<&str, Value> =
        fields.into_iter().filter(|(_, value)| !value.is_null()).collect();

    let job = json!({ "metadata": metadata, "spec": template["spec"] });
    Action::Kubernetes(KubernetesAction { job: job.to_string().into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interval_below_a_minute_becomes_a_minute() {
        let cases = [
            ("@every 20s", "@every 1m"),
            ("TZ=UTC @every 20s", "@every 1m"),
            ("@every 90s", "@every 90s"),
            ("* * * * *", "* * * * *"),
        ];

        for (given, expected) in cases {
            let mut draft = ImportedJob::default();
            assert_eq!(effective_schedule(given, &mut draft), expected);
            assert_eq!(draft.differences.is_empty(), given == expected);
        }
    }
}
