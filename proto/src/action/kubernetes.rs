//! Validates Kubernetes Job templates.
//!
//! This module checks only the fields that the scheduler depends on. The Kubernetes API checks the
//! rest, and may know newer fields.
//!
//! A *Job* in this file is the Kubernetes object that runs a pod, not a job of this scheduler.

use sched_core::Rejection;
use serde_json::Value;

use super::KubernetesAction;
use super::container::check_image_name;

const KUBERNETES_ACTION_FIELD: &str = "action.kubernetes";

/// Lists of containers in the specification of a pod.
const CONTAINER_LIST_FIELDS: [&str; 3] = ["containers", "initContainers", "ephemeralContainers"];

/// Kinds of Kubernetes volumes that let a template set file permissions (modes).
const VOLUME_KINDS_WITH_MODES: [&str; 4] = ["secret", "configMap", "downwardAPI", "projected"];

/// Validates the template of a Job, and normalizes its JSON.
pub(super) fn check_and_normalize(action: &mut KubernetesAction) -> Result<(), Rejection> {
    let Ok(mut job) = serde_json::from_slice::<Value>(&action.job) else {
        let message = "is not JSON; expected the template of a Job, with metadata and spec";
        return Err(Rejection::invalid(KUBERNETES_ACTION_FIELD, message));
    };

    check_structure(&job)
        .map_err(|message| Rejection::invalid(KUBERNETES_ACTION_FIELD, message))?;
    for image in list_images(&job) {
        check_image_name(KUBERNETES_ACTION_FIELD, image)?;
    }

    if let Some(Value::Array(volumes)) = job.pointer_mut("/spec/template/spec/volumes") {
        for volume in volumes {
            convert_volume_modes(volume);
        }
    }

    // Normalize the JSON, so that equal templates have equal bytes.
    action.job = job.to_string().into();
    Ok(())
}

/// Checks that a template has only metadata and a specification, and that it starts exactly one pod
/// with at least one container.
fn check_structure(job: &Value) -> Result<(), String> {
    if let Some(fields) = job.as_object()
        && let Some(other) = fields.keys().find(|key| !matches!(key.as_str(), "metadata" | "spec"))
    {
        return Err(format!("has {other:?}; the template of a Job has only metadata and spec"));
    }

    let spec = &job["spec"];
    let pod = &spec["template"]["spec"];
    if pod["containers"].as_array().is_none_or(Vec::is_empty) {
        return Err("has no container in spec.template.spec.containers".to_owned());
    }

    for name in ["parallelism", "completions"] {
        if let Some(count) = spec[name].as_u64()
            && count != 1
        {
            return Err(format!("spec.{name} is {count}; a run has one pod, so leave it out"));
        }
    }

    let failure_rules = array_items(&spec["podFailurePolicy"]["rules"]);
    if failure_rules.iter().any(|rule| rule["action"] == "Ignore") {
        let message = "spec.podFailurePolicy has the action Ignore, which starts another pod; \
                       the scheduler does the retries (`policy.tries`)";
        return Err(message.to_owned());
    }
    Ok(())
}

/// Converts the file modes of a volume, if its kind has any.
fn convert_volume_modes(volume: &mut Value) {
    for kind in VOLUME_KINDS_WITH_MODES {
        if let Some(files) = volume.get_mut(kind) {
            convert_octal_modes(files);
        }
    }
}

/// Converts file modes such as `0400` to numbers, as `kubectl` does. YAML 1.2 reads them as
/// strings, which the Kubernetes API rejects.
fn convert_octal_modes(value: &mut Value) {
    match value {
        Value::Array(items) => {
            for item in items {
                convert_octal_modes(item);
            }
        }
        Value::Object(fields) => {
            for (name, field) in fields {
                let is_mode = matches!(name.as_str(), "defaultMode" | "mode");
                if is_mode && let Some(mode) = parse_octal(field) {
                    *field = mode.into();
                } else {
                    convert_octal_modes(field);
                }
            }
        }
        _ => {}
    }
}

/// Reads a string with a leading zero, such as `0400`, as an octal number.
fn parse_octal(value: &Value) -> Option<u32> {
    let text = value.as_str().filter(|text| text.starts_with('0'))?;
    u32::from_str_radix(text, 8).ok()
}

/// Collects the image names in a Job, and passes them to the callback `with`.
pub(super) fn with_images<T>(action: &KubernetesAction, with: impl FnOnce(&[&str]) -> T) -> T {
    // Parsing cannot fail, because the template was checked before it was stored.
    let job: Value = serde_json::from_slice(&action.job).unwrap_or_default();
    let images: Vec<&str> = list_images(&job).collect();
    with(&images)
}

/// Returns all image names in a Job. A container without an image yields an empty name, which
/// matches no allow list.
fn list_images(job: &Value) -> impl Iterator<Item = &str> {
    let pod = &job["spec"]["template"]["spec"];
    let container_images = CONTAINER_LIST_FIELDS
        .into_iter()
        .flat_map(move |list| array_items(&pod[list]))
        .map(|container| container["image"].as_str().unwrap_or_default());

    // Include the volumes too, because a volume can mount the files of an image.
    let volumes = array_items(&pod["volumes"]);
    let volume_images = volumes.iter().filter_map(|volume| volume["image"]["reference"].as_str());

    container_images.chain(volume_images)
}

/// Returns the items of a JSON array. Any other value has no items.
fn array_items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use sched_core::access::{AllowList, NamespaceRules};
    use serde_json::json;

    use super::super::{Action, with_action_summary};
    use super::*;

    fn job(edit: impl Fn(&mut Value)) -> Action {
        let mut job = json!({
            "spec": {
                "template": { "spec": { "containers": [{ "name": "a", "image": "alpine" }] } }
            }
        });
        edit(&mut job);
        Action::Kubernetes(KubernetesAction { job: job.to_string().into() })
    }

    #[test]
    fn only_jobs_with_one_pod_are_accepted() {
        for (action, part) in [
            (job(|_| {}), ""),
            (job(|job| job["spec"]["completions"] = json!(1)), ""),
            (job(|job| job["spec"]["futureField"] = json!({ "a": [1] })), ""),
            (job(|job| job["spec"]["completions"] = json!(5)), "completions is 5"),
            (job(|job| job["kind"] = json!("Job")), "\"kind\""),
            (job(|job| *job = json!([])), "no container"),
            (job(|job| job["spec"] = json!(null)), "no container"),
            (
                job(|job| {
                    job["spec"]["podFailurePolicy"] = json!({ "rules": [{ "action": "Ignore" }] })
                }),
                "Ignore",
            ),
            (
                job(|job| {
                    job["spec"]["template"]["spec"]["initContainers"] = json!([{ "name": "b" }])
                }),
                "not the name of an image",
            ),
            (Action::Kubernetes(KubernetesAction { job: "{".into() }), "not JSON"),
        ] {
            match action.clone().check_and_encode() {
                Ok(_) => assert_eq!(part, "", "{action:?}"),
                Err(error) => {
                    assert!(!part.is_empty() && error.to_string().contains(part), "{error}")
                }
            }
        }
    }

    #[test]
    fn namespace_rules_check_every_image_of_a_job() {
        let rules = NamespaceRules {
            images: AllowList::from_names(["alpine"]),
            ..NamespaceRules::default()
        };
        let is_allowed = |action: &Action| {
            with_action_summary(action, |activity| rules.check("shop", activity)).is_ok()
        };
        assert!(is_allowed(&job(|_| {})));
        for (list, entry) in [
            ("initContainers", json!({ "image": "evil" })),
            ("volumes", json!({ "image": { "reference": "evil" } })),
            ("ephemeralContainers", json!({})),
        ] {
            let other = job(|job| job["spec"]["template"]["spec"][list] = json!([entry]));
            assert!(!is_allowed(&other), "{list}");
        }
    }

    /// The numbers are those that `kubectl` 1.20 makes of the strings.
    #[test]
    fn octal_file_modes_become_numbers() {
        let volumes = |default: Value, mode: Value| {
            let items = json!([{ "key": "a", "path": "a", "mode": mode }]);
            let sources = json!([{ "configMap": { "name": "b", "items": items } }]);
            json!([
                { "name": "a", "secret": { "secretName": "a", "defaultMode": default } },
                { "name": "b", "projected": { "sources": sources } },
                { "name": "c", "csi": { "driver": "c", "volumeAttributes": { "mode": "0400" } } },
            ])
        };
        let pod = json!({
            "containers": [{ "name": "a", "image": "alpine" }],
            "volumes": volumes(json!("0400"), json!("0755")),
        });
        let mut action = KubernetesAction {
            job: json!({ "spec": { "template": { "spec": pod } } }).to_string().into(),
        };

        check_and_normalize(&mut action).unwrap();
        let job: Value = serde_json::from_slice(&action.job).unwrap();
        let found = &job["spec"]["template"]["spec"]["volumes"];
        assert_eq!(*found, volumes(json!(256), json!(493)));
    }

    #[test]
    fn equal_templates_have_equal_bytes() {
        let text = concat!(
            r#"{"spec": {"template": {"spec": "#,
            r#"{"containers": [{"image": "alpine", "name": "a"}]}}}}"#,
        );
        let spaced = Action::Kubernetes(KubernetesAction { job: text.into() });
        assert_eq!(spaced.check_and_encode().unwrap(), job(|_| {}).check_and_encode().unwrap());
    }
}
