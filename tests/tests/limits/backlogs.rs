//! More objects than one round of a duty reads.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use sched_proto::v1;
use sched_tests::{Cluster, Plan, eventually, promptly, scenario, tasks};
use serde_json::{Value, json};

use crate::SCENARIO_TIMEOUT;

async fn submit(cluster: &Cluster, tasks: impl Iterator<Item = Value>) -> Result<()> {
    let body = tasks.collect::<Value>().to_string();
    let answer = cluster.nodes[0].http(("POST", "/v1/batch"), &[], &body).await?.json()?;
    ensure!(!answer.to_string().contains("detail"), "{answer}");
    Ok(())
}

/// Waits until a field of the status has a value.
async fn wait_for_status_count(cluster: &Cluster, field: &str, expected: u64) -> Result<()> {
    eventually(field, Duration::from_secs(45), async || {
        let status = cluster.json(&["status"]).await?;
        ensure!(status[field] == expected, "{status}");
        Ok(())
    })
    .await
}

#[test]
fn runs_without_a_worker_delay_no_other_run() {
    let plan = Plan::nodes(1).with_option("--slots", "200");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        let unserved = |n| {
            json!({
                "action": { "sample": "ok" },
                "policy": { "require": { "host": format!("h{n}") } },
            })
        };
        submit(cluster, (0..1000).map(unserved)).await?;
        // Each namespace has a part of the ready list, at a place that depends on its name.
        for namespace in ["b", "c", "d", "e"] {
            let enqueue = ["enqueue", "--namespace", namespace, "--sample", "ok", "--wait"];
            cluster.cli_ok(&enqueue).await?;
        }
        // More runs than a round takes from one part, and none ends to wake the dispatcher.
        let long = |_| json!({ "namespace": "b", "action": { "sample": "ok,3600000" } });
        submit(cluster, (0..200).map(long)).await?;
        wait_for_status_count(cluster, "running", 200).await
    });
}

#[test]
fn retention_continues_while_cached_replies_expire() {
    scenario(Plan::nodes(1), 2 * SCENARIO_TIMEOUT, async |cluster| {
        for batch in 1..=4 {
            submit(cluster, (0..1000).map(|_| json!({ "action": { "sample": "ok" } }))).await?;
            wait_for_status_count(cluster, "finished", batch * 1000).await?;
        }
        // One reply expires every 100 ms.
        let items = (50..950).map(|n| {
            let key = v1::request_key::Key::Client(v1::ClientKey {
                expires_at_unix_ms: tasks::now_ms() + n * 100,
                nonce_high: 1,
                nonce_low: n.unsigned_abs(),
            });
            let later = tasks::schedule_at(tasks::now_ms() + 3_600_000);
            v1::SubmitRequest {
                request: Some(v1::RequestKey { key: Some(key) }),
                ..tasks::submit_request(tasks::task(later, tasks::sample(0, 0)))
            }
        });
        let request = v1::SubmitManyRequest { items: items.collect() };
        cluster.nodes[0].api().submit_many(request).await?;
        wait_for_status_count(cluster, "waiting", 900).await?;
        let enqueue = ["enqueue", "--sample", "ok", "--keep-for", "10s", "--wait"];
        cluster.cli_ok(&enqueue).await?;
        wait_for_status_count(cluster, "finished", 4000).await
    });
}

/// Checks the log entries and syncs of some work on one node. A node without work writes up to two
/// entries in a second.
async fn check_log_writes(
    cluster: &Cluster,
    entries: f64,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let node = &cluster.nodes[0];
    let began = Instant::now();
    let names = ["sched_proposed_entries_total", "sched_log_syncs_total"];
    let before = [node.metric(names[0]).await?, node.metric(names[1]).await?];
    work.await?;
    for (name, before) in names.into_iter().zip(before) {
        let count = node.metric(name).await? - before;
        let most = entries + 4.0 + 2.0 * began.elapsed().as_secs_f64();
        ensure!(count <= most, "{name} rose by {count}, expected {entries}");
    }
    Ok(())
}

#[test]
fn run_needs_two_log_entries_alone_and_one_in_a_backlog() {
    let plan = Plan::nodes(1).with_option("--slots", "1");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let finished = async |count| {
            promptly("the runs finish", SCENARIO_TIMEOUT, async || {
                ensure!(node.status().await?.finished >= count);
                Ok(())
            })
            .await
        };
        let one_by_one = async {
            for count in 1..=100 {
                let now = v1::schedule::Form::Now(v1::NowSchedule {});
                node.api()
                    .submit(tasks::submit_request(tasks::task(now, tasks::sample(0, 0))))
                    .await?;
                finished(count).await?;
            }
            Ok(())
        };
        check_log_writes(cluster, 200.0, one_by_one).await?;
        let backlog = async {
            submit(cluster, (0..300).map(|_| json!({ "action": { "sample": "ok" } }))).await?;
            finished(400).await
        };
        check_log_writes(cluster, 300.0, backlog).await
    });
}

#[test]
fn each_namespace_at_its_request_key_limit_raises_an_alarm() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli_ok(&["config", "set", "request_keys_max=1"]).await?;
        let task = json!({"action": {"sample": "ok"}}).to_string();
        for namespace in ["a", "b"] {
            let path = format!("/v1/tasks?namespace={namespace}");
            for (key, status) in [("Idempotency-Key: first", 201), ("Idempotency-Key: second", 429)]
            {
                let answer = cluster.nodes[0].http(("POST", &path), &[key], &task).await?;
                ensure!(answer.status == status, "{answer:?}");
            }
        }
        eventually("two alarms", Duration::from_secs(45), async || {
            let said = cluster.cli(&["check"]).await?.stdout;
            let names =
                |name: &str| said.contains(&format!("namespace {name:?} has used 1 of its 1"));
            ensure!(names("a") && names("b"), "{said}");
            Ok(())
        })
        .await
    });
}
