//! Converts the pod of a Kubernetes Job into a container action that runs on a worker's machine.
//!
//! Each `convert_*` function copies what the action can express, and adds the rest to
//! `draft.left_out`, the list of settings that the plan reports as not imported.

use sched_proto::action::{
    Action, ContainerAction, ContainerLimits, HOST_NETWORK, PullPolicy, Volume,
};
use serde_json::Value;

use crate::plan::ImportedJob;

/// Fields of a Job that cause no warning, because they are either imported or meaningless outside
/// Kubernetes.
const KNOWN_JOB_FIELDS: [&str; 4] =
    ["template", "backoffLimit", "activeDeadlineSeconds", "ttlSecondsAfterFinished"];

/// Fields of a pod that the importer handles. Other fields are reported as not imported.
const KNOWN_POD_FIELDS: [&str; 6] = [
    "containers",
    "securityContext",
    "restartPolicy",
    "activeDeadlineSeconds",
    "hostNetwork",
    "volumes",
];

/// Fields of a container that the importer knows. Other fields are reported as not imported.
const KNOWN_CONTAINER_FIELDS: [&str; 12] = [
    "name",
    "image",
    "command",
    "args",
    "env",
    "workingDir",
    "imagePullPolicy",
    "resources",
    "securityContext",
    "volumeMounts",
    "terminationMessagePath",
    "terminationMessagePolicy",
];

/// Fields that Kubernetes fills in, each with its default value as JSON. Such a field is reported
/// as not imported only if it has a different value.
const DEFAULT_VALUES: [(&str, &str); 5] = [
    ("completions", "1"),
    ("parallelism", "1"),
    ("dnsPolicy", "\"ClusterFirst\""),
    ("schedulerName", "\"default-scheduler\""),
    ("terminationGracePeriodSeconds", "30"),
];

/// Converts a Job template into an equivalent container action.
pub(super) fn container_action(
    template: &Value,
    draft: &mut ImportedJob,
) -> Result<Action, String> {
    let pod = &template["spec"]["template"]["spec"];
    let containers = list_items(&pod["containers"]);
    let [container] = containers else {
        return Err(format!("has {} containers, and a task runs one", containers.len()));
    };

    report_other_fields(template, container, draft);
    for name in ["command", "args"] {
        if !is_optional_string_list(&container[name]) {
            return Err(format!("{name} is not a list of texts"));
        }
    }

    let mut action = ContainerAction {
        image: as_owned_string(&container["image"]).unwrap_or_default(),
        entrypoint: command_words(&container["command"]),
        command: command_words(&container["args"]),
        dir: as_owned_string(&container["workingDir"]),
        network: is_on(&pod["hostNetwork"]).then(|| HOST_NETWORK.to_owned()),
        user: container_user(pod, container),
        ..ContainerAction::default()
    };
    action.set_pull(pull_policy(container, &action.image));

    let mut words = action.entrypoint.iter().chain(&action.command);
    if words.any(|word| word.contains("$(")) {
        draft.left_out.push("variables in the command, such as $(NAME)".to_owned());
    }

    convert_env(container, &mut action, draft);
    convert_security_context(&pod["securityContext"], &mut action, draft);
    convert_security_context(&container["securityContext"], &mut action, draft);
    convert_volumes(pod, container, &mut action, draft);
    convert_limits(&container["resources"], &mut action, draft);

    Ok(Action::Container(action))
}

/// Reports the unknown fields of a Job template, unless they have their default values.
fn report_other_fields(template: &Value, container: &Value, draft: &mut ImportedJob) {
    let job = &template["spec"];
    let mut report = |prefix: &str, object: &Value, known_fields: &[&str]| {
        let mut understood: Vec<&str> = fields_with_default_values(object);
        understood.extend_from_slice(known_fields);
        draft.report_other_fields(prefix, object, &understood);
    };

    report("jobTemplate.metadata.", &template["metadata"], &["name", "creationTimestamp"]);
    report("", job, &KNOWN_JOB_FIELDS);
    report("template.", &job["template"], &["metadata", "spec"]);
    report("template.metadata.", &job["template"]["metadata"], &["name", "creationTimestamp"]);
    report("", &job["template"]["spec"], &KNOWN_POD_FIELDS);
    report("", container, &KNOWN_CONTAINER_FIELDS);
    report("resources.", &container["resources"], &["limits"]);
}

/// Returns the names of the fields that have the value which Kubernetes fills in.
fn fields_with_default_values(object: &Value) -> Vec<&'static str> {
    let mut names = Vec::new();
    for (name, json) in DEFAULT_VALUES {
        if json.parse::<Value>().is_ok_and(|default| object[name] == default) {
            names.push(name);
        }
    }
    names
}

/// Returns `USER` or `USER:GROUP`. For each id, the container's setting overrides the pod's.
fn container_user(pod: &Value, container: &Value) -> Option<String> {
    let find_id = |name: &str| {
        let container_id = container["securityContext"][name].as_u64();
        container_id.or_else(|| pod["securityContext"][name].as_u64())
    };

    let user = find_id("runAsUser")?;
    match find_id("runAsGroup") {
        Some(group) => Some(format!("{user}:{group}")),
        None => Some(user.to_string()),
    }
}

/// Returns the items of a list. Any other value has no items.
pub(super) fn list_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[][..], Vec::as_slice)
}

fn is_optional_string_list(value: &Value) -> bool {
    value.is_null() || value.as_array().is_some_and(|items| items.iter().all(Value::is_string))
}

fn as_owned_string(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn command_words(list: &Value) -> Vec<String> {
    list_items(list).iter().filter_map(unescape_dollars).collect()
}

/// Returns the string with each `$$` replaced by `$`, as Kubernetes does in command arguments and
/// in the values of environment variables.
fn unescape_dollars(value: &Value) -> Option<String> {
    value.as_str().map(|text| text.replace("$$", "$"))
}

/// Parses a boolean as `kubectl` does, which includes YAML 1.1 words such as `yes` and `off`. A
/// missing value is false.
pub(super) fn parse_flag(value: &Value) -> Option<bool> {
    match value {
        Value::Null => Some(false),
        Value::Bool(flag) => Some(*flag),
        Value::String(text) => match text.to_ascii_lowercase().as_str() {
            "y" | "yes" | "on" | "true" => Some(true),
            "n" | "no" | "off" | "false" => Some(false),
            _ => None,
        },
        _ => None,
    }
}

fn is_on(flag: &Value) -> bool {
    parse_flag(flag) == Some(true)
}

/// Returns the pull policy. By default, Kubernetes pulls before each run only if the tag is
/// `latest` or missing.
fn pull_policy(container: &Value, image: &str) -> PullPolicy {
    let name = image.rsplit('/').next().unwrap_or_default();
    match container["imagePullPolicy"].as_str() {
        Some("Always") => PullPolicy::Always,
        Some("Never") => PullPolicy::Never,
        None if name.ends_with(":latest") || !name.contains([':', '@']) => PullPolicy::Always,
        _ => PullPolicy::Missing,
    }
}

/// Converts the variables that have a literal value. All others are reported as left out.
fn convert_env(container: &Value, action: &mut ContainerAction, draft: &mut ImportedJob) {
    for variable in list_items(&container["env"]) {
        let name = as_owned_string(&variable["name"]).unwrap_or_default();
        let prefix = format!("env.{name}.");
        draft.report_other_fields(&prefix, variable, &["name", "value", "valueFrom"]);

        let value = &variable["value"];
        let source = &variable["valueFrom"];
        if !value.is_string() && !value.is_null() {
            draft.left_out.push(format!("variable {name}, whose value is not a text"));
        } else if source.is_null() {
            let text = unescape_dollars(value).unwrap_or_default();
            if text.contains("$(") {
                draft.left_out.push(format!("variables in the value of {name}, such as $(NAME)"));
            }
            action.env.insert(name, text);
        } else if source["secretKeyRef"].is_object() {
            draft.left_out.push(format!(
                "variable {name} from a Secret: create it with `schedcli secret set`, and name \
                 it in the task"
            ));
        } else {
            draft.left_out.push(format!("variable {name}, whose value Kubernetes finds"));
        }
    }
}

/// Converts `privileged`, and reports the other settings. `action.user` must already be set.
fn convert_security_context(
    context: &Value,
    action: &mut ContainerAction,
    draft: &mut ImportedJob,
) {
    let Some(settings) = context.as_object() else { return };
    for (name, value) in settings {
        match name.as_str() {
            "privileged" => action.privileged = is_on(value),
            "runAsUser" | "runAsGroup" if action.user.is_some() => {}
            // Nothing needs converting, because a task's container can never escalate its
            // privileges.
            "allowPrivilegeEscalation" if !is_on(value) => {}
            _ => draft.left_out.push(format!("securityContext.{name}")),
        }
    }
}

/// Converts `hostPath` volumes. Other volumes exist only in Kubernetes, and are reported as left
/// out.
fn convert_volumes(
    pod: &Value,
    container: &Value,
    action: &mut ContainerAction,
    draft: &mut ImportedJob,
) {
    let volumes = list_items(&pod["volumes"]);
    for mount in list_items(&container["volumeMounts"]) {
        let target = as_owned_string(&mount["mountPath"]).unwrap_or_default();
        let volume = volumes.iter().find(|volume| volume["name"] == mount["name"]);

        let known_fields = ["name", "mountPath", "subPath", "readOnly"];
        draft.report_other_fields("volumeMounts.", mount, &known_fields);
        if let Some(volume) = volume
            && volume["hostPath"].is_object()
        {
            draft.report_other_fields("volumes.", volume, &["name", "hostPath"]);
            draft.report_other_fields("volumes.hostPath.", &volume["hostPath"], &["path"]);
        }

        let Some(host_path) = volume.and_then(|volume| volume["hostPath"]["path"].as_str()) else {
            draft.left_out.push(format!("volume at {target}"));
            continue;
        };

        let source = match mount["subPath"].as_str() {
            Some(sub_path) => format!("{}/{sub_path}", host_path.trim_end_matches('/')),
            None => host_path.to_owned(),
        };
        action.volumes.push(Volume { source, target, read_only: is_on(&mount["readOnly"]) });
    }
}

/// Converts the limits for memory and processors. All others are reported as left out.
fn convert_limits(resources: &Value, action: &mut ContainerAction, draft: &mut ImportedJob) {
    let mut limits = ContainerLimits::default();
    for (name, value) in resources["limits"].as_object().into_iter().flatten() {
        let amount = parse_quantity(value);
        match (name.as_str(), amount) {
            // The casts saturate if an amount is too large for the integer type.
            ("memory", Some(bytes)) => limits.memory_bytes = Some(bytes as u64),
            ("cpu", Some(processors)) => {
                limits.millicpus = Some((processors * 1000.0).round() as u32)
            }
            _ => draft.left_out.push(format!("limit {name}: {value}")),
        }
    }

    action.limits = Some(limits);
}

/// Reads an amount as Kubernetes writes it: `500m`, `1.5`, `128Mi`, `1e3`.
fn parse_quantity(value: &Value) -> Option<f64> {
    const UNITS: [(&str, f64); 12] = [
        ("Ki", 1024.0),
        ("Mi", 1_048_576.0),
        ("Gi", 1_073_741_824.0),
        ("Ti", 1_099_511_627_776.0),
        ("m", 1e-3),
        ("k", 1e3),
        ("M", 1e6),
        ("G", 1e9),
        ("T", 1e12),
        ("P", 1e15),
        ("E", 1e18),
        ("", 1.0),
    ];

    if let Some(number) = value.as_f64() {
        return Some(number);
    }

    let text = value.as_str()?;
    let (digits, factor) =
        UNITS.iter().find_map(|(unit, factor)| Some((text.strip_suffix(*unit)?, factor)))?;
    let number: f64 = digits.parse().ok()?;
    (number.is_finite() && number >= 0.0).then_some(number * factor)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn container_with_its_own_user_keeps_the_group_of_the_pod() {
        let container = json!({"image": "a", "securityContext": {"runAsUser": 2}});
        let pod = json!({
            "securityContext": {"runAsUser": 1, "runAsGroup": 3},
            "containers": [container],
        });
        let action = container_action(
            &json!({"spec": {"template": {"spec": pod}}}),
            &mut ImportedJob::default(),
        );
        let Ok(Action::Container(action)) = action else { panic!("no container") };
        assert_eq!(action.user.as_deref(), Some("2:3"));
    }

    #[test]
    fn double_dollar_sign_is_unescaped() {
        assert_eq!(command_words(&json!(["echo $$$$ $$HOME $x"])), ["echo $$ $HOME $x"]);
    }

    #[test]
    fn kubernetes_quantities_are_parsed() {
        for (given, expected) in [
            (json!("500m"), Some(0.5)),
            (json!("128Mi"), Some(134_217_728.0)),
            (json!("129M"), Some(129e6)),
            (json!("1e3"), Some(1000.0)),
            (json!(2), Some(2.0)),
            (json!("x"), None),
            (json!("-1"), None),
            (json!(null), None),
        ] {
            assert_eq!(parse_quantity(&given), expected, "{given}");
        }
    }
}
