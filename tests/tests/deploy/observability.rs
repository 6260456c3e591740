//! Alerts, dashboard and runbook: valid for Prometheus, complete, and about metrics that a node
//! has.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::{Plan, binaries, eventually, scenario};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::support::{find_tool, list_at, run, skip_test, text_at, value_at};

const FOLDER: &str = "deploy/observability";
const COMMAND_LIMIT: Duration = Duration::from_secs(60);
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
const PROMTOOL_MISSING_MESSAGE: &str = "promtool is missing (scripts/setup.sh prove installs it)";

#[tokio::test]
async fn prometheus_accepts_the_rules_and_they_raise_the_right_alarms() -> Result<()> {
    let Some(promtool) = find_tool("promtool").await else {
        return skip_test(PROMTOOL_MISSING_MESSAGE);
    };
    for arguments in [
        &["check", "rules", "rules.yaml"][..],
        &["test", "rules", "rules-test.yaml"],
        // Tokens and certificates are created by the user.
        &["check", "config", "--syntax-only", "prometheus.yaml"],
    ] {
        let mut command = Command::new(&promtool);
        command.args(arguments).current_dir(binaries::repository().join(FOLDER));
        run(command, COMMAND_LIMIT).await?;
    }
    // The queries of the dashboard, as rules.
    let queries: Vec<_> = queries()?
        .into_iter()
        .enumerate()
        .map(|(number, query)| {
            let query = query.replace("$__rate_interval", "5m").replace("$job", "sched");
            json!({ "record": format!("query:{number}"), "expr": query })
        })
        .collect();
    let file = tempfile::Builder::new().suffix(".yaml").tempfile()?;
    let rules = json!({ "groups": [{ "name": "dashboard", "rules": queries }] });
    std::fs::write(file.path(), rules.to_string())?;
    let mut command = Command::new(&promtool);
    command.args(["check", "rules"]).arg(file.path());
    run(command, COMMAND_LIMIT).await.map(drop)
}

#[test]
fn each_alert_has_a_test_and_a_section_in_the_runbook() -> Result<()> {
    let runbook = read("docs/guides/runbook.md")?;
    let headings = runbook.lines().filter_map(|line| line.strip_prefix("## "));
    // The other sections are incidents without an alert.
    let sections: BTreeSet<_> = headings.filter(|heading| heading.starts_with("Sched")).collect();
    let tests = read(&format!("{FOLDER}/rules-test.yaml"))?;
    let mut alerts = BTreeSet::new();
    let rules = rules()?;
    for rule in &rules {
        let Some(alert) = rule.get("alert").and_then(Value::as_str) else {
            continue;
        };
        let link = text_at(rule, "/annotations/runbook")?;
        assert_eq!(link, format!("docs/guides/runbook.md#{}", alert.to_lowercase()));
        assert!(
            tests.contains(&format!("alertname: {alert}\n")),
            "{alert} has no test in rules-test.yaml"
        );
        alerts.insert(alert);
    }
    assert_eq!(alerts, sections, "alerts, and sections of the runbook");
    Ok(())
}

#[test]
fn rules_and_dashboard_use_metrics_of_a_node() {
    scenario(Plan::nodes(3), Duration::from_secs(120), async |cluster| {
        cluster.enqueue(&["--name", "backup", "--sample", "fail"]).await?;
        let node = &cluster.nodes[cluster.leader().await?];
        let page = eventually("the page has the task", EVENT_TIMEOUT, async || {
            let page = node.http(("GET", "/metrics"), &[], "").await?.body;
            // The leader compares its clock with those of the other voters.
            let parts = ["name=\"backup\"", "sched_voter_clock_ahead_seconds{"];
            ensure!(parts.iter().all(|part| page.contains(part)), "{page}");
            Ok(page)
        })
        .await?;
        let known: BTreeSet<_> = page
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split(['{', ' ']).next())
            .collect();
        let rules = rules()?;
        let expressions = rules.iter().map(|rule| Ok(text_at(rule, "/expr")?.to_owned()));
        let expressions = expressions.chain(queries()?.into_iter().map(Ok));
        for expression in expressions.collect::<Result<Vec<String>>>()? {
            let names =
                expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':');
            for name in names.filter(|name| name.starts_with("sched_")) {
                ensure!(known.contains(name), "no metric {name}, used by {expression}");
            }
        }
        check(&page).await
    });
}

/// Checks names, units and help texts of metrics.
async fn check(page: &str) -> Result<()> {
    let Some(promtool) = find_tool("promtool").await else {
        return skip_test(PROMTOOL_MISSING_MESSAGE);
    };
    let mut command = Command::new(promtool);
    command
        .args(["check", "metrics"])
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn()?;
    let mut input = child.stdin.take().context("no input")?;
    input.write_all(page.as_bytes()).await?;
    drop(input);
    let output = child.wait_with_output().await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && said.is_empty(), "promtool: {said}");
    Ok(())
}

fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(binaries::repository().join(path)).with_context(|| path.to_owned())
}

fn rules() -> Result<Vec<Value>> {
    let file: Value = serde_saphyr::from_str(&read(&format!("{FOLDER}/rules.yaml"))?)?;
    let groups = list_at(&file, "/groups")?;
    let rules = groups.iter().map(|group| Ok(list_at(group, "/rules")?.clone()));
    Ok(rules.collect::<Result<Vec<_>>>()?.concat())
}

/// Returns the queries of the dashboard.
fn queries() -> Result<Vec<String>> {
    let dashboard: Value = serde_json::from_str(&read(&format!("{FOLDER}/dashboard.json"))?)?;
    let mut queries = Vec::new();
    for panel in list_at(&dashboard, "/panels")? {
        // Rows have none.
        for target in
            value_at(panel, "/targets").ok().and_then(Value::as_array).into_iter().flatten()
        {
            queries.push(text_at(target, "/expr")?.to_owned());
        }
    }
    ensure!(!queries.is_empty(), "the dashboard has no queries");
    Ok(queries)
}
