//! More objects than one round of a duty reads.

use crate::LIMIT;
use anyhow::{Result, ensure};
use sched_tests::{Cluster, Plan, eventually, scenario};
use serde_json::{Value, json};
use std::time::Duration;

async fn submit(cluster: &Cluster, tasks: impl Iterator<Item = Value>) -> Result<()> {
    let body = Value::from_iter(tasks).to_string();
    let answer = cluster.nodes[0].http(("POST", "/v1/batch"), &[], &body).await?.json()?;
    ensure!(!answer.to_string().contains("detail"), "{answer}");
    Ok(())
}

/// Waits until a field of the status has a value.
async fn counts(cluster: &Cluster, field: &str, expected: u64) -> Result<()> {
    eventually(field, Duration::from_secs(60), async || {
        let status = cluster.json(&["status"]).await?;
        ensure!(status[field] == expected, "{status}");
        Ok(())
    })
    .await
}

#[test]
fn runs_without_a_worker_delay_no_other_run() {
    scenario(Plan::nodes(1).with("--slots").with("200"), LIMIT, async |cluster| {
        let unserved =
            |n| json!({ "action": { "sample": "ok" }, "policy": { "require": { "host": format!("h{n}") } } });
        submit(cluster, (0..1000).map(unserved)).await?;
        // Each namespace has a part of the ready list, at a place that depends on its name.
        for namespace in ["b", "c", "d", "e"] {
            let enqueue = ["enqueue", "--namespace", namespace, "--sample", "ok", "--wait"];
            cluster.cli(&enqueue).await?.done()?;
        }
        // More runs than a round takes from one part, and none ends to wake the dispatcher.
        let long = |_| json!({ "namespace": "b", "action": { "sample": "ok,3600000" } });
        submit(cluster, (0..200).map(long)).await?;
        counts(cluster, "running", 200).await
    });
}
