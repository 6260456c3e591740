//! Remote workers written with the SDK, on real nodes: their runs and answers, and the effects of a
//! lost leader or worker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use sched_client::{Assignment, HandlerResult, Worker};
use sched_tests::{Cluster, Plan, check_delay, eventually, keys, scenario};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, text, wait_for_explanation};

/// Longest time until another worker starts a run whose worker is gone: its lease of 10 s, clock
/// differences and latency.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(12);

/// A worker in this process. Dropping it has the effect of `kill -9`: its connections break without
/// a message.
struct RunningWorker(JoinHandle<()>);

impl Drop for RunningWorker {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn worker(cluster: &Cluster, queue: &str, name: &str) -> Worker {
    keys::worker(queue, cluster.endpoints(), cluster.keys.admin()).name(name).slots(4)
}

/// Job handler that does what the payload says.
async fn handle_assignment(assignment: Assignment) -> Result<HandlerResult> {
    let order: Value = assignment.payload_as_json()?;
    match order["do"].as_str() {
        Some("fail once") if assignment.attempt() == 1 => anyhow::bail!("not the first time"),
        Some("delay once") if assignment.attempt() == 1 => {
            Ok(HandlerResult::snooze(Duration::from_millis(300), "busy"))
        }
        Some("hang once") if assignment.attempt() == 1 => {
            assignment.report_progress(1, "begun");
            std::future::pending().await
        }
        Some("wait") => {
            assignment.report_progress(40, "waiting");
            let why = assignment.wait_for_stop_request().await;
            assignment.log(format!("stopped: {}", why.describe()));
            anyhow::bail!("stopped: {}", why.describe())
        }
        _ => Ok(HandlerResult::json(&json!({"attempt": assignment.attempt(), "echo": order}))?),
    }
}

fn start(worker: Worker) -> RunningWorker {
    RunningWorker(tokio::spawn(async move {
        worker.run(handle_assignment).await.expect("its settings are acceptable");
    }))
}

async fn enqueue(cluster: &Cluster, order: &Value, flags: &[&str]) -> Result<u64> {
    let payload = order.to_string();
    cluster.enqueue(&[&["--queue", "images", "--payload", &payload], flags].concat()).await
}

/// Waits until the first run of a task is in a state, and returns it.
async fn wait_for_first_run(cluster: &Cluster, task: u64, state: &str) -> Result<Value> {
    cluster.wait_for_state(&format!("{task}:1"), state, EVENT_TIMEOUT).await
}

#[test]
fn queued_runs_wait_for_a_worker_of_their_queue() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let waiting = enqueue(cluster, &json!({"width": 640}), &["--name", "resize"]).await?;
        let plain = cluster.enqueue(&["--sample", "ok"]).await?;
        wait_for_first_run(cluster, plain, "FINISHED").await?;
        let run = format!("{waiting}:1");
        let shown = cluster.json(&["get", &run]).await?;
        ensure!(shown["state"] == "PENDING", "the nodes' own workers leave it alone: {shown}");
        ensure!(text(&shown, "reason")? == "waiting for a worker of queue images", "{shown}");
        // A node is ready before its own worker is connected.
        wait_for_explanation(
            cluster,
            &run,
            "a worker of queue images: no connected worker matches",
        )
        .await?;

        let _worker = start(worker(cluster, "images", "sdk-1"));
        let shown = cluster.wait_for_state(&run, "FINISHED", EVENT_TIMEOUT).await?;
        ensure!(shown["worker"] == "sdk-1" && shown["queue"] == "images", "{shown}");
        ensure!(shown["result"] == json!({"attempt": 1, "echo": {"width": 640}}), "{shown}");
        // A worker of a queue takes no other runs.
        let plain = cluster.enqueue(&["--sample", "ok"]).await?;
        let shown = wait_for_first_run(cluster, plain, "FINISHED").await?;
        ensure!(shown["worker"] != "sdk-1", "{shown}");

        let tries = ["--tries", "2", "--retry-delay", "100ms"];
        for (order, flags, attempts) in [
            ("fail once", &tries[..], 2),
            ("delay once", &[], 2),
            ("", &["--delivery", "at-most-once"], 1),
            ("", &[], 1),
        ] {
            let id = enqueue(cluster, &json!({"do": order}), flags).await?;
            let shown = wait_for_first_run(cluster, id, "FINISHED").await?;
            ensure!(shown["attempts"] == attempts, "{order}: {shown}");
        }
        let promise = ["--progress-timeout", "300ms"];
        let id =
            enqueue(cluster, &json!({"do": "hang once"}), &[&tries[..], &promise].concat()).await?;
        let shown = wait_for_first_run(cluster, id, "FINISHED").await?;
        ensure!(shown["attempts"] == 2, "{shown}");
        let id = enqueue(cluster, &json!({"do": "hang once"}), &promise).await?;
        let shown = wait_for_first_run(cluster, id, "FAILED").await?;
        ensure!(text(&shown, "reason")?.contains("no progress for 300ms"), "{shown}");
        let failed = enqueue(cluster, &json!({"do": "fail once"}), &[]).await?;
        let shown = wait_for_first_run(cluster, failed, "FAILED").await?;
        ensure!(shown["reason"] == "not the first time", "{shown}");

        // Progress is shown by all nodes, and a cancel reaches the handler.
        let id = enqueue(cluster, &json!({"do": "wait"}), &[]).await?;
        let run = format!("{id}:1");
        for node in 0..3 {
            eventually("progress is shown", EVENT_TIMEOUT, async || {
                for asked in
                    [&["-o", "json", "get", &run][..], &["-o", "json", "runs", &id.to_string()]]
                {
                    let shown = cluster.cli_at(node, asked).await?.json()?;
                    let shown = shown.get(0).unwrap_or(&shown);
                    let progress = &shown["progress"];
                    ensure!(
                        progress["percent"] == 40 && progress["message"] == "waiting",
                        "{shown}"
                    );
                }
                Ok(())
            })
            .await?;
        }
        let listed = cluster.cli_ok(&["runs", &id.to_string()]).await?;
        ensure!(listed.contains("40 % waiting"), "{listed}");
        let logs = cluster.cli_ok(&["logs", &run]).await?;
        ensure!(logs == "40 % waiting\n", "{logs:?}");
        cluster.cli_ok(&["cancel", &run]).await?;
        let shown = cluster.wait_for_state(&run, "TERMINATED", EVENT_TIMEOUT).await?;
        ensure!(text(&shown, "output_tail")? == "40 % waiting\nstopped: cancelled\n", "{shown}");
        ensure!(shown["progress"].is_null(), "{shown}");
        Ok(())
    });
}

// Tier: quick.
#[test]
fn job_continues_across_a_change_of_leader() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let (tx, mut begun) = mpsc::channel(8);
        let finish = Arc::new(Notify::new());
        let go_on = finish.clone();
        let worker = worker(cluster, "images", "sdk-1").run(move |assignment: Assignment| {
            let tx = tx.clone();
            let go_on = go_on.clone();
            async move {
                assignment.report_progress(10, "begun");
                tx.send(assignment.attempt()).await?;
                tokio::select! {
                    () = go_on.notified() => Ok(HandlerResult::done()),
                    why = assignment.wait_for_stop_request() => {
                        Err(anyhow::anyhow!(why.describe()))
                    }
                }
            }
        });
        let _worker = RunningWorker(tokio::spawn(async move {
            worker.await.expect("its settings are acceptable");
        }));
        let id = enqueue(cluster, &json!({}), &[]).await?;
        ensure!(timeout(EVENT_TIMEOUT, begun.recv()).await? == Some(1));
        cluster.kill_leader().await?;
        cluster.leader().await?;
        // The worker finds the new leader while the job runs.
        let run = format!("{id}:1");
        eventually("the new leader knows how far it is", EVENT_TIMEOUT, async || {
            let shown = cluster.json(&["get", &run]).await?;
            ensure!(shown["state"] == "RUNNING" && shown["progress"]["percent"] == 10, "{shown}");
            Ok(())
        })
        .await?;
        finish.notify_one();
        let shown = cluster.wait_for_state(&run, "FINISHED", EVENT_TIMEOUT).await?;
        ensure!(
            shown["attempts"] == 1 && shown["losses"] == 0 && shown["stale_reports"] == 0,
            "{shown}"
        );
        ensure!(begun.try_recv().is_err(), "it began once");
        Ok(())
    });
}

#[test]
fn run_of_a_dead_worker_restarts_on_another_promptly() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let (tx, mut begun) = mpsc::channel(8);
        let start = |name: &str| {
            let tx = tx.clone();
            let worker = worker(cluster, "images", name).run(move |assignment: Assignment| {
                let tx = tx.clone();
                async move {
                    tx.send(assignment.attempt()).await.expect("the test listens");
                    if assignment.attempt() == 1 {
                        std::future::pending::<()>().await;
                    }
                }
            });
            RunningWorker(tokio::spawn(async move {
                worker.await.expect("its settings are acceptable");
            }))
        };
        let first = start("sdk-1");
        let id = enqueue(cluster, &json!({}), &[]).await?;
        ensure!(timeout(EVENT_TIMEOUT, begun.recv()).await? == Some(1));
        let _second = start("sdk-2");
        drop(first);
        let killed = Instant::now();
        ensure!(
            timeout(2 * FAILOVER_TIME_MAX, begun.recv()).await.context("no worker took it over")?
                == Some(2)
        );
        check_delay("start on another worker", killed.elapsed(), FAILOVER_TIME_MAX)?;
        let shown = wait_for_first_run(cluster, id, "FINISHED").await?;
        ensure!(
            shown["worker"] == "sdk-2" && shown["losses"] == 1 && shown["attempts"] == 2,
            "{shown}"
        );
        Ok(())
    });
}
