//! Converts the pod of a Kubernetes Job into a container action that runs on a worker's machine.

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
    let containers = pod["containers"].as_array().map_or(&[][..], Vec::as_slice);
    let [container] = containers else {
        return Err(format!("has {} containers, and a task runs one", containers.len()));
    };
    let job = &template["spec"];
    let levels: [(&str, &Value, &[&str]); 7] = [
        ("jobTemplate.metadata.", &template["metadata"], &["name", "creationTimestamp"]),
        ("", job, &KNOWN_JOB_FIELDS),
        ("template.", &job["template"], &["metadata", "spec"]),
        ("template.metadata.", &job["template"]["metadata"], &["name", "creationTimestamp"]),
        ("", pod, &KNOWN_POD_FIELDS),
        ("", container, &KNOWN_CONTAINER_FIELDS),
        ("resources.", &container["resources"], &["limits"]),
    ];
    for (prefix, object, known) in levels {
        let is_default = |(name, json): &&(&str, &str)| {
            json.parse::<Value>().is_ok_and(|value| object[name] == value)
        };
        let defaults = DEFAULT_VALUES.iter().filter(is_default).map(|(name, _)| *name);
        draft.report_other_fields(
            prefix,
            object,
            &defaults.chain(known.iter().copied()).collect::<Vec<_>>(),
        );
    }
    let is_words = |list: &Value| {
        list.is_null() || list.as_array().is_some_and(|list| list.iter().all(Value::is_string))
    };
    if let Some(name) = ["command", "args"].into_iter().find(|name| !is_words(&container[name])) {
        return Err(format!("{name} is not a list of texts"));
    }
    let mut action = ContainerAction {
        image: as_owned_string(&container["image"]).unwrap_or_default(),
        entrypoint: command_words(&container["command"]),
        command: command_words(&container["args"]),
        dir: as_owned_string(&container["workingDir"]),
        network: is_on(&pod["hostNetwork"]).then(|| HOST_NETWORK.to_owned()),
        ..ContainerAction::default()
    };
    let mut given = action.entrypoint.iter().chain(&action.command);
    if given.any(|word| word.contains("$(")) {
        draft.left_out.push("variables in the command, such as $(NAME)".to_owned());
    }
    action.set_pull(pull_policy(container, &action.image));
    convert_env(container, &mut action, draft);
    let contexts = [&pod["securityContext"], &container["securityContext"]];
    let [user, group] = ["runAsUser", "runAsGroup"]
        .map(|name| contexts.iter().rev().find_map(|of| of[name].as_u64()));
    action.user =
        user.map(|user| group.map_or(user.to_string(), |group| format!("{user}:{group}")));
    for context in contexts {
        convert_security_context(context, &mut action, draft);
    }
    convert_volumes(pod, container, &mut action, draft);
    convert_limits(&container["resources"], &mut action, draft);
    Ok(Action::Container(action))
}

fn as_owned_string(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn command_words(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(unescape_dollars).collect()
}

/// Returns the string with each `$$` replaced by `$`, as Kubernetes does in command arguments and
/// in the values of environment variables.
fn unescape_dollars(value: &Value) -> Option<String> {
    value.as_str().map(|text| text.replace("$$", "$"))
}

/// Parses a boolean as `kubectl` does, which includes YAML 1.1 words such as `yes` and `off`. A
/// missing value is false.
pub(super) fn parse_flag(value: &Value) -> Option<bool> {
    match value.as_str().map(str::to_ascii_lowercase).as_deref() {
        Some("y" | "yes" | "on" | "true") => Some(true),
        Some("n" | "no" | "off" | "false") => Some(false),
        _ => value.as_bool().or(value.is_null().then_some(false)),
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

fn convert_env(container: &Value, action: &mut ContainerAction, draft: &mut ImportedJob) {
    for variable in container["env"].as_array().into_iter().flatten() {
        let name = as_owned_string(&variable["name"]).unwrap_or_default();
        draft.report_other_fields(
            &format!("env.{name}."),
            variable,
            &["name", "value", "valueFrom"],
        );
        let from = &variable["valueFrom"];
        if !variable["value"].is_string() && !variable["value"].is_null() {
            draft.left_out.push(format!("variable {name}, whose value is not a text"));
        } else if from.is_null() {
            let value = unescape_dollars(&variable["value"]).unwrap_or_default();
            if value.contains("$(") {
                draft.left_out.push(format!("variables in the value of {name}, such as $(NAME)"));
            }
            action.env.insert(name, value);
        } else if from["secretKeyRef"].is_object() {
            draft.left_out.push(format!(
                "variable {name} from a Secret: create it with `schedcli secret set`, and name \
                 it in the task"
            ));
        } else {
            draft.left_out.push(format!("variable {name}, whose value Kubernetes finds"));
        }
    }
}

fn convert_security_context(
    context: &Value,
    action: &mut ContainerAction,
    draft: &mut ImportedJob,
) {
    for (name, value) in context.as_object().into_iter().flatten() {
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
    let known = pod["volumes"].as_array().map_or(&[][..], Vec::as_slice);
    for mount in container["volumeMounts"].as_array().into_iter().flatten() {
        let target = as_owned_string(&mount["mountPath"]).unwrap_or_default();
        let volume = known.iter().find(|volume| volume["name"] == mount["name"]);
        draft.report_other_fields(
            "volumeMounts.",
            mount,
            &["name", "mountPath", "subPath", "readOnly"],
        );
        if let Some(volume) = volume.filter(|volume| volume["hostPath"].is_object()) {
            draft.report_other_fields("volumes.", volume, &["name", "hostPath"]);
            draft.report_other_fields("volumes.hostPath.", &volume["hostPath"], &["path"]);
        }
        let source = volume.and_then(|volume| volume["hostPath"]["path"].as_str());
        match (source, mount["subPath"].as_str()) {
            (Some(source), below) => action.volumes.push(Volume {
                source: match below {
                    Some(below) => format!("{}/{below}", source.trim_end_matches('/')),
                    None => source.to_owned(),
                },
                target,
                read_only: is_on(&mount["readOnly"]),
            }),
            (None, _) => draft.left_out.push(format!("volume at {target}")),
        }
    }
}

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
