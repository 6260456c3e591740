//! Checks the files in `deploy/` against Kubernetes and the binary.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use sched_tests::binaries;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::support::{
    is_installed, list_at, map_at, number_at, run, run_json, skip_test, text_at, value_at,
};

/// Oldest and newest supported release of Kubernetes.
pub(crate) const KUBERNETES_RELEASES: [&str; 2] = ["1.29", "1.37"];

/// Folders with a kustomization.
const KUSTOMIZATIONS: [&str; 4] = [
    "deploy/kubernetes",
    "deploy/kubernetes/workers",
    "deploy/kubernetes/workers/autoscaling",
    "deploy/kubernetes/jobs",
];

const COMMAND_LIMIT: Duration = Duration::from_secs(60);
const INSTALL_LIMIT: Duration = Duration::from_secs(300);

#[tokio::test]
async fn kubernetes_accepts_the_manifests() -> Result<()> {
    if !is_installed("kubectl").await {
        return skip_test("kubectl is missing (scripts/setup.sh prove installs it for root)");
    }
    if !is_installed("python3").await {
        return skip_test(
            "python3 is missing, which validates the manifests with Kubernetes' schemas",
        );
    }
    let rendered = render_manifests().await?;
    let validator = schema_validator().await?;
    for release in KUBERNETES_RELEASES {
        validate(&validator, release, &rendered).await?;
    }
    // Test the validator itself: it must reject a misspelt field.
    let misspelt = rendered.replace("replicas:", "replicsa:");
    let refusal = validate(&validator, KUBERNETES_RELEASES[0], &misspelt).await;
    assert!(
        refusal.is_err_and(|error| format!("{error:#}").contains("replicsa")),
        "a misspelt field was accepted"
    );
    Ok(())
}

#[tokio::test]
async fn node_accepts_every_setting() -> Result<()> {
    let mut environments =
        vec![("nodes.yaml", environment(&objects().await?["StatefulSet/sched"])?)];
    for service in compose_nodes()?.values() {
        environments.push(("compose.yaml", compose_environment(service)?));
    }
    let file = read("deploy/systemd/schednode.env")?;
    environments.push(("schednode.env", assignments(file.lines()).collect()));
    // The settings for several machines are comments.
    let others = file.lines().filter_map(|line| line.strip_prefix('#'));
    let others: BTreeMap<_, _> =
        assignments(others.filter(|line| line.starts_with("SCHED_"))).collect();
    assert!(!others.is_empty());
    environments.push(("schednode.env, several machines", others));
    let image = read("deploy/Dockerfile")?;
    let image: BTreeMap<_, _> =
        assignments(image.lines().filter_map(|line| line.strip_prefix("ENV "))).collect();
    assert!(!image.is_empty());
    environments.push(("Dockerfile", image));

    for (file, variables) in environments {
        check_settings_accepted(file, variables, "schednode", &["config", "--json"]).await?;
    }
    // They all use the subcommand `run`.
    assert!(read("deploy/Dockerfile")?.contains("CMD [\"run\"]"));
    assert!(read("deploy/systemd/schednode.service")?.contains("\nExecStart=schednode run\n"));
    Ok(())
}

#[tokio::test]
async fn worker_accepts_every_setting() -> Result<()> {
    let workers = &objects().await?["Deployment/sched-worker"];
    let file = read("deploy/systemd/schedworker.env")?;
    let program = "schedworker";
    let show = ["config", "--json"];
    check_settings_accepted("workers.yaml", environment(workers)?, program, &show).await?;
    check_settings_accepted(
        "compose.yaml",
        compose_environment(&compose_worker()?)?,
        program,
        &show,
    )
    .await?;
    let mut of_jobs = environment(workers)?;
    of_jobs.extend(environment(&job_workers()?)?);
    check_settings_accepted("jobs/worker.yaml", of_jobs, program, &show).await?;
    check_settings_accepted("schedworker.env", assignments(file.lines()).collect(), program, &show)
        .await?;
    assert!(read("deploy/systemd/schedworker.service")?.contains("\nExecStart=schedworker\n"));
    let script = text_at(workers, "/spec/template/spec/containers/0/command/2")?;
    assert!(script.ends_with("exec /usr/local/bin/schedworker"), "{script}");
    Ok(())
}

#[tokio::test]
async fn only_workers_are_root_and_their_key_is_private() -> Result<()> {
    let objects = objects().await?;
    let nodes = value_at(&objects["StatefulSet/sched"], "/spec/template/spec")?;
    assert_eq!(value_at(nodes, "/securityContext/runAsNonRoot")?, &json!(true));
    let of_nodes = value_at(nodes, "/containers/0/securityContext/capabilities")?;
    assert_eq!(of_nodes, &json!({"drop": ["ALL"]}));

    let needed = json!(["CHOWN", "DAC_OVERRIDE", "FOWNER", "KILL", "SETGID", "SETUID"]);
    let workers = value_at(&objects["Deployment/sched-worker"], "/spec/template/spec")?;
    assert_eq!(number_at(workers, "/securityContext/runAsUser")?, 0);
    let of_workers = value_at(workers, "/containers/0/securityContext/capabilities")?;
    assert_eq!(of_workers, &json!({"drop": ["ALL"], "add": needed}));
    assert_eq!(number_at(workers, "/volumes/0/secret/defaultMode")?, 0o400);
    assert!(workers.pointer("/securityContext/fsGroup").is_none());
    // Commands could replace a data folder inside the volume.
    let volume = text_at(workers, "/containers/0/volumeMounts/0/mountPath")?;
    assert_eq!(environment(&objects["Deployment/sched-worker"])?["SCHED_DATA_DIR"], volume);

    assert!(compose_nodes()?.values().all(|node| node.get("user").is_none()));
    let worker = compose_worker()?;
    assert_eq!(text_at(&worker, "/user")?, "0:0");
    assert_eq!(value_at(&worker, "/cap_drop")?, &json!(["ALL"]));
    assert_eq!(value_at(&worker, "/cap_add")?, &needed);
    Ok(())
}

#[tokio::test]
async fn worker_pods_do_not_match_node_selectors_and_have_time_to_drain() -> Result<()> {
    let objects = objects().await?;
    let set = &objects["StatefulSet/sched"];
    let workers = &objects["Deployment/sched-worker"];
    let variables = environment(workers)?;
    let labels = value_at(workers, "/spec/template/metadata/labels")?;
    for (key, value) in map_at(workers, "/spec/selector/matchLabels")? {
        assert_eq!(labels.get(key), Some(value));
    }
    // These workers are not nodes: no service or budget selects them.
    let nodes = map_at(set, "/spec/selector/matchLabels")?;
    assert!(nodes.iter().any(|(key, value)| labels.get(key) != Some(value)));
    // Time for the drain, five seconds of grace, and signing off.
    let drain_s = variables["SCHED_DRAIN_TIMEOUT"].trim_end_matches('s').parse::<u64>()?;
    let patience = number_at(workers, "/spec/template/spec/terminationGracePeriodSeconds")?;
    assert!(patience >= drain_s + 15, "{patience} s for a drain of {drain_s} s");
    let unit = read("deploy/systemd/schedworker.service")?;
    let patience = unit.lines().find_map(|line| line.strip_prefix("TimeoutStopSec="));
    let file = read("deploy/systemd/schedworker.env")?;
    let file: BTreeMap<_, _> = assignments(file.lines()).collect();
    let drain_s = file["SCHED_DRAIN_TIMEOUT"].trim_end_matches('s').parse::<u64>()?;
    assert!(patience.context("TimeoutStopSec")?.parse::<u64>()? >= drain_s + 15);
    Ok(())
}

#[tokio::test]
async fn image_compose_file_and_manifests_match() -> Result<()> {
    let set = &objects().await?["StatefulSet/sched"];
    let ports = container_ports(set)?;
    let dockerfile = read("deploy/Dockerfile")?;
    assert!(dockerfile.contains(&format!("EXPOSE {} {}", ports["client"], ports["peer"])));
    // HTTPS requests of tasks need certificate authorities, and the base image has none.
    assert!(dockerfile.contains("COPY --from=binaries /out/ca-certificates.crt /etc/ssl/certs/"));

    // Kubernetes uses the image's user, who owns the folder of the volume.
    let user = value_at(set, "/spec/template/spec/securityContext/runAsUser")?;
    assert!(
        dockerfile.contains(&format!("USER {user}:{user}"))
            && dockerfile.contains(&format!("--uid {user} "))
    );
    assert!(dockerfile.contains("install -d -o sched -g sched -m 0750 /var/lib/sched"));

    let services = compose_nodes()?;
    let members: Vec<_> = services.keys().map(|name| format!("{name}:{}", ports["peer"])).collect();
    for (name, service) in &services {
        let of = |key: &str| text_at(service, &format!("/environment/{key}"));
        assert_eq!(
            of("SCHED_INITIAL_CLUSTER")?,
            members.join(","),
            "every member gets the same full list"
        );
        assert_eq!(of("SCHED_ADVERTISE")?, format!("{name}:{}", ports["client"]));
        assert_eq!(of("SCHED_PEER_ADVERTISE")?, format!("{name}:{}", ports["peer"]));
        let published = text_at(service, "/ports/0")?;
        assert!(
            published.starts_with("127.0.0.1:"),
            "{name} publishes {published} beyond this machine"
        );
        assert!(published.ends_with(&format!(":{}", ports["client"])));
        assert_eq!(text_at(service, "/volumes/0")?, format!("{name}:/var/lib/sched"));
        assert_eq!(text_at(service, "/volumes/1")?, "key:/etc/sched:ro");
        assert_eq!(of("SCHED_CLUSTER_KEY_FILE")?, "/etc/sched/cluster.key");
    }
    Ok(())
}

#[tokio::test]
async fn only_dedicated_workers_may_create_kubernetes_jobs() -> Result<()> {
    let objects = objects().await?;
    let workers = job_workers()?;
    let variables = environment(&workers)?;
    assert_eq!(variables["SCHED_ALLOW_ACTIONS"], "kubernetes", "commands could read the token");
    let account = text_at(&workers, "/spec/template/spec/serviceAccountName")?;
    assert!(objects.contains_key(&format!("ServiceAccount/{account}")));
    let binding = &objects["RoleBinding/sched-jobs"];
    assert_eq!(text_at(binding, "/subjects/0/name")?, account);
    // The namespace of the scheduler has the cluster key, and a pod can read all Secrets of its
    // namespace.
    let namespace = text_at(binding, "/metadata/namespace")?;
    assert_eq!(variables["SCHED_KUBERNETES"], namespace);
    assert!(objects.contains_key(&format!("Namespace/{namespace}")) && namespace != "sched");
    let rules = list_at(&objects["ClusterRole/sched-jobs"], "/rules")?;
    let resources = rules.iter().map(|rule| text_at(rule, "/resources/0"));
    assert_eq!(resources.collect::<Result<Vec<_>>>()?, ["jobs", "pods", "pods/log"]);
    Ok(())
}

#[tokio::test]
async fn systemd_accepts_the_units() -> Result<()> {
    if !is_installed("systemd-analyze").await {
        return skip_test("systemd-analyze is missing");
    }
    // The check needs an existing program, so use the one that was built here.
    let folder = tempfile::tempdir()?;
    for program in ["schednode", "schedworker"] {
        let name = format!("{program}.service");
        let unit = read(&format!("deploy/systemd/{name}"))?.replace(
            &format!("ExecStart={program}"),
            &format!("ExecStart={}", binaries::path(program)?.display()),
        );
        let path = folder.path().join(name);
        std::fs::write(&path, unit)?;
        let mut command = Command::new("systemd-analyze");
        command.arg("verify").arg(&path);
        run(command, COMMAND_LIMIT).await?;
    }
    Ok(())
}

/// Checks that each variable is a setting, and that the program, run with `show`, reads its value
/// correctly.
pub(crate) async fn check_settings_accepted(
    file: &str,
    mut variables: BTreeMap<String, String>,
    program: &str,
    show: &[&str],
) -> Result<()> {
    // Kubernetes sets these.
    variables.retain(|name, _| !name.starts_with("POD_"));
    for value in variables.values_mut() {
        *value = value.replace("$(POD_NAME)", "sched-0").replace("$(POD_NAMESPACE)", "sched");
    }
    let config = effective_config(&variables, program, show).await?;
    for (name, value) in &variables {
        let setting = name.trim_start_matches("SCHED_").to_lowercase();
        let found = config
            .get(&setting)
            .with_context(|| format!("{file}: {name} is not a setting: {config}"))?;
        assert_eq!(&format_env_value(found), value, "{file}: {name}");
    }
    Ok(())
}

/// Returns the configuration that the program reads from this environment.
async fn effective_config(
    environment: &BTreeMap<String, String>,
    program: &str,
    show: &[&str],
) -> Result<Value> {
    let mut command = Command::new(binaries::path(program)?);
    command.args(show).env_clear().envs(environment);
    run_json(command, COMMAND_LIMIT).await
}

/// Formats a setting as in the environment.
fn format_env_value(setting: &Value) -> String {
    match setting {
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(format_env_value).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Returns the `NAME=VALUE` lines.
fn assignments<'a>(lines: impl Iterator<Item = &'a str>) -> impl Iterator<Item = (String, String)> {
    let pairs = lines.filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))
}

fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(binaries::repository().join(path)).with_context(|| path.to_owned())
}

/// Returns the manifests as `kubectl` would send them.
async fn render_manifests() -> Result<String> {
    let mut manifests = String::new();
    for folder in KUSTOMIZATIONS {
        let mut command = Command::new("kubectl");
        command.arg("kustomize").arg(binaries::repository().join(folder));
        manifests.push_str("---\n");
        manifests.push_str(&run(command, COMMAND_LIMIT).await?);
    }
    Ok(manifests)
}

/// Returns the objects of all manifests by kind and name. Reads the files directly, so that no tool
/// is needed.
async fn objects() -> Result<BTreeMap<String, Value>> {
    let mut objects = BTreeMap::new();
    for folder in KUSTOMIZATIONS {
        let kustomization: Value =
            serde_saphyr::from_str(&read(&format!("{folder}/kustomization.yaml"))?)?;
        // The others are folders of the same list.
        let files = list_at(&kustomization, "/resources")?.iter().filter_map(Value::as_str);
        for file in files.filter(|file| file.ends_with(".yaml")) {
            let path = format!("{folder}/{file}");
            for object in
                serde_saphyr::from_multiple::<Value>(&read(&path)?).with_context(|| path.clone())?
            {
                let name = format!(
                    "{}/{}",
                    text_at(&object, "/kind")?,
                    text_at(&object, "/metadata/name")?
                );
                objects.insert(name, object);
            }
        }
    }
    Ok(objects)
}

/// Returns what distinguishes the workers that run Jobs from the others.
fn job_workers() -> Result<Value> {
    Ok(serde_saphyr::from_str(&read("deploy/kubernetes/jobs/worker.yaml")?)?)
}

/// Returns the named ports of the pod's container.
fn container_ports(set: &Value) -> Result<BTreeMap<String, u64>> {
    let ports = list_at(set, "/spec/template/spec/containers/0/ports")?;
    ports
        .iter()
        .map(|port| {
            let number = number_at(port, "/containerPort")?;
            Ok((text_at(port, "/name")?.to_owned(), number))
        })
        .collect()
}

/// Returns the environment of the pod's container, with `$(POD_NAME)` unchanged and empty values
/// for those set by Kubernetes.
pub(crate) fn environment(set: &Value) -> Result<BTreeMap<String, String>> {
    let variables = list_at(set, "/spec/template/spec/containers/0/env")?;
    variables
        .iter()
        .map(|variable| {
            let value = variable.get("value").and_then(Value::as_str).unwrap_or_default();
            Ok((text_at(variable, "/name")?.to_owned(), value.to_owned()))
        })
        .collect()
}

/// Returns the services of the compose file, with anchors merged.
fn compose_services() -> Result<BTreeMap<String, Value>> {
    let file: Value = serde_saphyr::from_str(&read("deploy/compose.yaml")?)?;
    Ok(map_at(&file, "/services")?.clone().into_iter().collect())
}

fn compose_nodes() -> Result<BTreeMap<String, Value>> {
    let mut services = compose_services()?;
    services.retain(|name, _| name.starts_with("node"));
    Ok(services)
}

fn compose_worker() -> Result<Value> {
    compose_services()?.remove("worker").context("compose.yaml has no worker")
}

fn compose_environment(service: &Value) -> Result<BTreeMap<String, String>> {
    let variables = map_at(service, "/environment")?.iter();
    let texts = variables
        .map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_owned()));
    Ok(texts.collect())
}

/// Installs the validator into `.tools`, if needed, and returns its path.
pub(crate) async fn schema_validator() -> Result<PathBuf> {
    let folder = binaries::repository().join(".tools/kubernetes-validate");
    let program = folder.join("bin/kubernetes-validate");
    // A virtual environment contains its own path and that of Python. If it was copied or Python
    // has moved, create it again.
    let mut command = Command::new(&program);
    command.arg("--help");
    if run(command, COMMAND_LIMIT).await.is_ok() {
        return Ok(program);
    }
    let mut command = Command::new("python3");
    command.args(["-m", "venv", "--clear"]).arg(&folder);
    run(command, INSTALL_LIMIT).await?;
    let mut command = Command::new(folder.join("bin/python"));
    command
        .args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--requirement"])
        .arg(binaries::repository().join("tests/tests/deploy/requirements.txt"));
    run(command, INSTALL_LIMIT).await?;
    Ok(program)
}

/// Checks manifests with Kubernetes' own schemas.
pub(crate) async fn validate(validator: &PathBuf, release: &str, manifests: &str) -> Result<()> {
    let file = tempfile::Builder::new().suffix(".yaml").tempfile()?;
    std::fs::write(file.path(), manifests)?;
    let mut command = Command::new(validator);
    command.args(["--strict", "--kubernetes-version", release]).arg(file.path());
    run(command, COMMAND_LIMIT).await.map(drop)
}
