//! The group keys of a job, and the search for calls, through the command line and over HTTP.

use anyhow::{Result, ensure};
use sched_tests::load::hostile;
use sched_tests::{Cluster, Plan, eventually, http, scenario};
use serde_json::{Value, json};

use super::post;
use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text};

const JOB: &str = "shop.sync";

/// Enqueues calls of one customer. Their arguments have a mail address with their number.
async fn enqueue_calls(cluster: &Cluster, customer: &str, count: usize) -> Result<()> {
    let call = |number| {
        let args = json!({ "to": format!("user{number}@{customer}.example") });
        json!({ "job": JOB, "args": args, "group_key": customer })
    };
    post(cluster, "/v1/calls", &(0..count).map(call).collect()).await?;
    Ok(())
}

/// Returns each listed key with the number of its waiting calls.
async fn list_backlogs(cluster: &Cluster) -> Result<Vec<String>> {
    let list = cluster.json(&["group-keys", JOB]).await?;
    let describe = |key: &Value| Ok(format!("{} {}", text(key, "group_key")?, key["waiting"]));
    rows(&list["group_keys"])?.iter().map(describe).collect()
}

#[test]
fn one_key_is_listed_limited_and_cancelled_and_leaves_nothing_behind() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        enqueue_calls(cluster, "ann", 2).await?;
        enqueue_calls(cluster, "bob", 600).await?;
        ensure!(list_backlogs(cluster).await? == ["bob 600", "ann 2"]);

        let key =
            cluster.json(&["group-keys", JOB, "bob", "--rate", "1/m", "--weight", "3"]).await?;
        ensure!(key["weight"] == 3 && key["overrides"] == json!(["weight", "rate"]), "{key}");
        let key = cluster.json(&["pause", JOB, "--group-key", "bob"]).await?;
        ensure!(key["paused_since"].is_string(), "{key}");
        let explanation = cluster.cli_ok(&["explain", "1:3"]).await?;
        ensure!(explanation.contains("paused"), "{explanation}");

        let audit = cluster.cli_ok(&["audit"]).await?;
        ensure!(audit.contains("group key bob of shop.sync"), "{audit}");

        let calls = cluster.json(&["runs", JOB, "--group-key", "ann"]).await?;
        ensure!(rows(&calls)?.len() == 2, "{calls}");

        let question = "bob in shop.sync has 0 scheduled, 600 waiting";
        cluster.cli_fails(&["cancel", JOB, "--group-key", "bob"], 2, &[question]).await?;
        cluster.cli_ok(&["cancel", JOB, "--group-key", "bob", "--yes"]).await?;
        ensure!(list_backlogs(cluster).await? == ["bob 0", "ann 2"], "a paused key comes first");
        let summary = cluster.cli_ok(&["get", JOB]).await?;
        ensure!(summary.contains("1 with settings, 1 of them paused"), "{summary}");

        cluster.cli_ok(&["resume", JOB, "--group-key", "bob"]).await?;
        cluster.cli_ok(&["group-keys", JOB, "bob", "--unset", "rate", "--unset", "weight"]).await?;
        ensure!(list_backlogs(cluster).await? == ["ann 2"]);
        Ok(())
    });
}

#[test]
fn wrong_key_weight_or_limit_is_refused_and_changes_nothing() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        enqueue_calls(cluster, "ann", 1).await?;
        let before = cluster.json(&["group-keys", JOB]).await?;

        let cases = [
            ("group_key", json!({ "group_key": "", "paused": true })),
            ("group_key", json!({ "group_key": "a".repeat(257), "paused": true })),
            ("weight", json!({ "group_key": "ann", "paused": true, "weight": 101 })),
            ("concurrency", json!({ "group_key": "ann", "weight": 2, "concurrency": 0 })),
            ("rate", json!({ "group_key": "ann", "weight": 2, "rate": "fast" })),
            ("unset", json!({ "group_key": "ann", "weight": 2, "unset": ["weight"] })),
        ];
        for (field, body) in cases {
            let route = ("POST", "/v1/tasks/shop.sync/group-keys");
            let response = cluster.nodes[0].http(route, &[], &body.to_string()).await?;
            ensure!(response.status == 422, "{body}: {}", response.body);
            ensure!(response.body.contains(&format!(r#""field":"{field}""#)), "{}", response.body);
        }

        // An empty variable in a script must not select the calls of all customers.
        cluster
            .cli_fails(&["cancel", JOB, "--group-key", "", "--yes"], 1, &["group_key: has 0 bytes"])
            .await?;

        ensure!(cluster.json(&["group-keys", JOB]).await? == before);
        Ok(())
    });
}

#[test]
fn search_in_arguments_continues_to_the_oldest_call_and_needs_the_right_to_read_them() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli_ok(&["enqueue", "--name", JOB, "--manual", "--queue", "shop", "--job"]).await?;
        let args = r#"{"to": "Ann@first.example"}"#;
        cluster.cli_ok(&["run", JOB, "--args", args, "--group-key", "first"]).await?;
        for customer in ["a", "b", "c", "d", "e"] {
            enqueue_calls(cluster, customer, 1000).await?;
        }

        let search = ("GET", "/v1/tasks/shop.sync/runs?args_text=ann@first");
        let page = cluster.nodes[0].http(search, &[], "").await?.json()?;
        ensure!(rows(&page["runs"])?.is_empty() && page["next_cursor"].is_string(), "{page}");

        let found = cluster.json(&["runs", JOB, "--args-text", "ann@first"]).await?;
        ensure!(rows(&found)?.len() == 1 && found[0]["call"]["group_key"] == "first", "{found}");

        let viewer = hostile::token(cluster, "viewer", |_| ()).await?;
        let node = &cluster.nodes[0].client;
        let response = http::call(node, Some(&viewer), viewer.cluster, search, &[], "").await?;
        ensure!(response.status == 403, "{}", response.body);
        Ok(())
    });
}

#[test]
fn waits_and_durations_of_a_job_are_shown_and_exported() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut poll = json!({
            "worker": "w",
            "instance": "1".repeat(32),
            "seq": 1,
            "queues": ["shop"],
            "slots": 1,
            "labels": { "app": "shop", "app-namespace": "default", "app-version": "1" },
        });
        post(cluster, "/v1/poll?wait=0s", &poll).await?;

        let job =
            json!({ "name": JOB, "schedule": { "manual": true }, "action": { "queue": "shop" } });
        let publish = ("PUT", "/v1/apps/shop/tasks?version=1");
        cluster.nodes[0].http(publish, &[], &json!([job]).to_string()).await?.json()?;
        enqueue_calls(cluster, "ann", 1).await?;

        poll["seq"] = json!(2);
        let reply = post(cluster, "/v1/poll?wait=10s", &poll).await?;
        poll["seq"] = json!(3);
        poll["ended"] = json!([{ "attempt": reply["start"][0]["attempt"], "outcome": "finished" }]);
        post(cluster, "/v1/poll?wait=0s", &poll).await?;

        eventually("the job has percentiles", EVENT_TIMEOUT, async || {
            let job = &cluster.json(&["get", JOB]).await?["job"];
            ensure!(
                job["waits"]["p99_ms"].is_u64() && job["durations"]["p50_ms"].is_u64(),
                "{job}"
            );
            Ok(())
        })
        .await?;

        let metrics = cluster.nodes[0].http(("GET", "/metrics"), &[], "").await?.body;
        for name in ["sched_job_wait_seconds", "sched_job_duration_seconds"] {
            let series = format!(r#"{name}{{namespace="default",task="{JOB}",percentile="99"}}"#);
            ensure!(metrics.contains(&series), "{series} is missing in {metrics}");
        }
        Ok(())
    });
}
