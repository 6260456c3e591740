//! The Helm chart: the source of the manifests, and valid with every option.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use sched_tests::binaries;
use serde_json::Value;
use tokio::process::Command;

use crate::manifests::{
    KUBERNETES_RELEASES, check_settings_accepted, environment, schema_validator, validate,
};
use crate::support::{find_tool, run, skip_test, text_at};

const COMMAND_LIMIT: Duration = Duration::from_secs(60);
const HELM_MISSING_MESSAGE: &str =
    "helm is missing (scripts/setup.sh prove installs it for x86-64)";

/// Other values than the default for every part of the chart.
const ALL_OPTIONS_VALUES: &str = "
image: {repository: registry.example.org/sched, pullSecrets: [{name: registry}]}
nodes:
  replicas: 5
  settings: {smtp_relay: \"mail.example.org:587\", \
      otlp_endpoint: \"http://collector:4318\", log_format: json}
  envFrom: [{secretRef: {name: bucket}}]
  storage: {className: fast}
  nodeSelector: {disk: ssd}
  tolerations: [{key: dedicated, operator: Exists}]
  affinity: {nodeAffinity: {}}
  priorityClassName: high
  annotations: {example.org/team: ops}
keySecret: own-key
service: {type: LoadBalancer, annotations: {example.org/internal: \"yes\"}}
workers:
  runAsRoot: false
  tokenSecret: own-token
  labels: {gpu: \"yes\"}
  settings: {log_format: json}
  priorityClassName: high
  annotations: {example.org/team: ops}
  autoscaling: {enabled: true}
serviceMonitor: {enabled: true, labels: {release: prometheus}}
prometheusRule: {enabled: true, labels: {release: prometheus}}
dashboard: {enabled: true}
";

#[tokio::test]
async fn the_manifests_are_generated_from_the_chart() -> Result<()> {
    if find_tool("helm").await.is_none() {
        return skip_test(HELM_MISSING_MESSAGE);
    }
    let manifests = binaries::repository().join("deploy/kubernetes");
    let new = tempfile::tempdir()?;
    let mut generate = Command::new(manifests.join("generate.sh"));
    generate.arg(new.path());
    run(generate, COMMAND_LIMIT).await?;
    for file in ["nodes.yaml", "workers/deployment.yaml", "workers/autoscaling/autoscaler.yaml"] {
        let is_current =
            std::fs::read(manifests.join(file))? == std::fs::read(new.path().join(file))?;
        assert!(is_current, "{file} is out of date: run deploy/kubernetes/generate.sh");
    }
    Ok(())
}

#[tokio::test]
async fn kubernetes_and_the_programs_accept_every_option() -> Result<()> {
    let Some(helm) = find_tool("helm").await else {
        return skip_test(HELM_MISSING_MESSAGE);
    };
    let mut lint = Command::new(helm);
    lint.args(["lint", "--strict"]).arg(binaries::repository().join("deploy/helm"));
    run(lint, COMMAND_LIMIT).await?;

    let validator = schema_validator().await?;
    for values in ["{}", ALL_OPTIONS_VALUES] {
        let objects = render_chart(values).await?;
        // Kubernetes has no schemas for the objects of the Prometheus Operator.
        let known = objects.values().filter(|object| {
            !text_at(object, "/apiVersion").is_ok_and(|version| version.starts_with("monitoring."))
        });
        // JSON, because some readers of YAML take the text "yes" for a flag.
        let documents = known.map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
        for release in KUBERNETES_RELEASES {
            validate(&validator, release, &documents.join("\n---\n")).await?;
        }
        let nodes = environment(&objects["StatefulSet/sched"])?;
        check_settings_accepted("chart, nodes", nodes, "schednode", &["config", "--json"]).await?;
        let workers = environment(&objects["Deployment/sched-worker"])?;
        check_settings_accepted("chart, workers", workers, "schedworker", &["config", "--json"])
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn workers_that_are_not_root_never_have_both_commands_and_the_cluster_key() -> Result<()> {
    if find_tool("helm").await.is_none() {
        return skip_test(HELM_MISSING_MESSAGE);
    }
    for (values, secret, actions) in [
        ("workers: {runAsRoot: false}", "sched-key", Some("http,mail,sample")),
        ("{keySecret: key, workers: {runAsRoot: false}}", "key", Some("http,mail,sample")),
        ("{keySecret: key, workers: {runAsRoot: false, tokenSecret: token}}", "token", None),
    ] {
        let objects = render_chart(values).await?;
        let workers = &objects["Deployment/sched-worker"];
        assert_eq!(text_at(workers, "/spec/template/spec/volumes/0/secret/secretName")?, secret);
        let variables = environment(workers)?;
        assert_eq!(variables.get("SCHED_ALLOW_ACTIONS").map(String::as_str), actions, "{values}");
    }
    let refusal =
        render_chart("workers: {runAsRoot: false, settings: {allow_actions: [http, command]}}")
            .await;
    assert!(
        refusal.is_err_and(|error| format!("{error:#}").contains("could read the cluster key"))
    );
    Ok(())
}

#[test]
fn chart_installs_this_release() -> Result<()> {
    let chart = std::fs::read_to_string(binaries::repository().join("deploy/helm/Chart.yaml"))?;
    let chart: Value = serde_saphyr::from_str(&chart)?;
    for field in ["/version", "/appVersion"] {
        assert_eq!(text_at(&chart, field)?, env!("CARGO_PKG_VERSION"), "{field}");
    }
    Ok(())
}

/// Returns the objects of the chart by kind and name.
async fn render_chart(values: &str) -> Result<BTreeMap<String, Value>> {
    let file = tempfile::Builder::new().suffix(".yaml").tempfile()?;
    std::fs::write(file.path(), values)?;
    let mut helm = Command::new(find_tool("helm").await.context(HELM_MISSING_MESSAGE)?);
    helm.args(["template", "sched"])
        .arg(binaries::repository().join("deploy/helm"))
        .args(["--namespace", "sched", "--values"])
        .arg(file.path());
    let text = run(helm, COMMAND_LIMIT).await?;
    let mut objects = BTreeMap::new();
    for object in serde_saphyr::from_multiple::<Value>(&text)? {
        let name =
            format!("{}/{}", text_at(&object, "/kind")?, text_at(&object, "/metadata/name")?);
        objects.insert(name, object);
    }
    Ok(objects)
}
