//! Rates, and the failures of queues.

mod group_keys;

use anyhow::{Result, ensure};
use sched_proto::v1;
use sched_tests::{Cluster, Plan, eventually, http, scenario};
use serde_json::{Value, json};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text, wait_for_explanation};

async fn post(cluster: &Cluster, path: &str, body: &Value) -> Result<Value> {
    cluster.nodes[0].http(("POST", path), &[], &body.to_string()).await?.json()
}

#[test]
fn rate_holds_in_every_window_through_a_change_of_leader() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        // The window is longer than an election.
        let task =
            json!({ "action": { "sample": "ok" }, "policy": { "group": "api", "rate": "5/4s" } });
        post(cluster, "/v1/batch", &json!(vec![task; 200])).await?;
        cluster.wait_for_state("5", "FINISHED", EVENT_TIMEOUT).await?;
        cluster.kill_leader().await?;
        cluster.wait_for_state("11", "FINISHED", SCENARIO_TIMEOUT).await?;
        let runs = cluster.client()?.list_all(v1::ListRunsRequest::default()).await?;
        let mut starts: Vec<_> = runs.iter().filter_map(|run| run.assigned_at_unix_ms).collect();
        starts.sort_unstable();
        ensure!(
            starts.len() >= 11 && starts.windows(6).all(|six| six[5] - six[0] >= 4000),
            "{starts:?}"
        );
        Ok(())
    });
}

#[test]
fn retry_after_holds_the_group() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let server =
            http::Server::start(|_| ("429 Too Many Requests\r\nRetry-After: 3600", String::new()))
                .await?;
        let flags = ["--group", "api", "--rate", "100/s", "--http", &server.url];
        cluster.enqueue(&flags).await?;
        wait_for_explanation(cluster, "1:1", "snoozed").await?;
        cluster.enqueue(&flags).await?;
        wait_for_explanation(cluster, "2:1", "because of a Retry-After").await?;
        ensure!(server.requests().len() == 1);
        Ok(())
    });
}

#[test]
fn failures_of_a_queue_are_retried_in_several_steps() {
    const JOBS: usize = sched_core::limits::ITEMS_PER_COMMAND_MAX + 10;
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let job = json!({ "action": { "queue": "shop" }, "policy": { "finish_within": "1ms" } });
        post(cluster, "/v1/batch", &json!(vec![job; JOBS])).await?;
        eventually("all jobs have failed", EVENT_TIMEOUT, async || {
            let queues = cluster.json(&["queues"]).await?;
            ensure!(rows(&queues)?.len() == 1 && queues[0]["failed"] == JOBS, "{queues}");
            Ok(())
        })
        .await?;
        let elsewhere = ("POST", "/v1/queues/shop/dismiss?namespace=other");
        ensure!(cluster.nodes[0].http(elsewhere, &[], "").await?.json()?["jobs"] == 0);
        ensure!(cluster.json(&["queues", "retry", "shop"]).await?["jobs"] == JOBS);
        let list = cluster.nodes[0].http(("GET", "/v1/queues"), &[], "").await?.json()?;
        let queue = &list["queues"][0];
        let first = cluster.json(&["get", "1:1"]).await?;
        ensure!(
            queue["waiting"] == JOBS && queue["failed"] == 0 && queue["workers"] == 0,
            "{list}"
        );
        ensure!(text(queue, "oldest")? == text(&first, "scheduled_at")?, "{list}");

        let worker = json!({
            "worker": "w",
            "instance": "1".repeat(32),
            "seq": 1,
            "queues": ["idle"],
            "slots": 1,
        });
        post(cluster, "/v1/poll?wait=0s", &worker).await?;
        let queues = cluster.json(&["queues"]).await?;
        ensure!(queues[0]["name"] == "idle" && queues[0]["workers"] == 1, "{queues}");
        Ok(())
    });
}
