//! Jobs of Kubernetes run once, whatever happens to their worker, their node or the answers of the
//! API.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_tests::kubernetes::{Kubernetes, template};
use sched_tests::{Cluster, Plan, Worker, eventually, scenario};
use serde_json::Value;

use crate::lifecycle::{await_worker, is_connected};

/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest time until a run continues on another worker.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(45);

fn one_node() -> Plan {
    Plan::nodes(1).with_option("--slots", "0")
}

/// Starts a worker that runs Jobs.
async fn worker(cluster: &mut Cluster, kubernetes: &Kubernetes, name: &str) -> Result<Worker> {
    let mut worker = Worker::new(cluster, name, &["--kubernetes", "shop", "--drain-timeout", "0s"]);
    kubernetes.set_kubeconfig(&mut worker)?;
    worker.start(cluster)?;
    await_worker(cluster, name, "is there", is_connected).await?;
    Ok(worker)
}

/// Waits until the first run of a task satisfies a condition.
async fn await_run(
    cluster: &Cluster,
    task: u64,
    what: &str,
    fits: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let task = task.to_string();
    let run = cluster.wait_for_run(&task, FAILOVER_TIMEOUT, fits).await;
    run.with_context(|| format!("run {task}:1 {what}"))
}

#[test]
fn a_job_that_its_node_evicts_is_tried_again() {
    scenario(one_node(), Duration::from_secs(180), async |cluster| {
        let kubernetes = Kubernetes::start().await?;
        let refused = cluster.cli(&["enqueue", "--kubernetes", &template(&["exit", "0"])]).await?;
        ensure!(refused.stderr.contains("no worker runs Jobs of Kubernetes now"), "{refused}");
        let _worker = worker(cluster, &kubernetes, "a1").await?;

        let task = cluster.enqueue(&["--kubernetes", &template(&["exit", "0"])]).await?;
        cluster.cli_ok(&["wait", &task.to_string()]).await?;
        let log = cluster.cli_ok(&["logs", &task.to_string()]).await?;
        ensure!(log == format!("runs {task}:1\ndone\n"), "{log:?}");

        // A node evicts the pod. The next try is a new Job.
        let tries = ["--tries", "2", "--retry-delay", "1s", "--kubernetes", &template(&["hold"])];
        let task = cluster.enqueue(&tries).await?;
        let first = kubernetes.wait_for_running_pod().await?;
        kubernetes.evict(&first)?;
        let second = kubernetes.wait_for_running_pod().await?;
        kubernetes.end_pod(&second, 0)?;
        let done = await_run(cluster, task, "is done", |run| run["state"] == "FINISHED").await?;
        ensure!(done["attempts"] == 2, "{done}");
        Ok(())
    });
}

#[test]
fn job_of_a_killed_worker_is_adopted_by_another_worker() {
    scenario(one_node(), Duration::from_secs(180), async |cluster| {
        let kubernetes = Kubernetes::start().await?;
        let mut lost = worker(cluster, &kubernetes, "a1").await?;
        // Also those to the creation of Jobs.
        kubernetes.lose_answers(3);
        let mut tasks = Vec::new();
        for tries in ["1", "2"].repeat(3) {
            tasks.push(
                cluster.enqueue(&["--tries", tries, "--kubernetes", &template(&["hold"])]).await?,
            );
        }
        let pods = eventually("all pods run", EVENT_TIMEOUT, async || {
            let pods = kubernetes.pods();
            ensure!(pods.len() == tasks.len(), "{} pods", pods.len());
            Ok(pods)
        })
        .await?;
        lost.kill9(cluster).await?;
        let _other = worker(cluster, &kubernetes, "a2").await?;
        for task in &tasks {
            await_run(cluster, *task, "is on the other worker", |run| run["worker"] == "a2")
                .await?;
        }
        for pod in &pods {
            kubernetes.end_pod(pod["metadata"]["name"].as_str().context("a name")?, 0)?;
        }
        for task in &tasks {
            await_run(cluster, *task, "is done", |run| run["state"] == "FINISHED").await?;
        }
        ensure!(kubernetes.pods().len() == tasks.len(), "nothing ran twice");
        Ok(())
    });
}

/// Waits until this attempt of the first run of a task has started.
async fn await_attempt(cluster: &Cluster, task: u64, number: u32) -> Result<Value> {
    let fits = |run: &Value| run["state"] == "RUNNING" && run["attempts"] == number;
    await_run(cluster, task, &format!("has attempt {number}"), fits).await
}

#[test]
fn an_at_most_once_job_outlives_workers_that_are_killed_stopped_and_frozen() {
    scenario(one_node(), Duration::from_secs(180), async |cluster| {
        let kubernetes = Kubernetes::start().await?;
        let mut a1 = worker(cluster, &kubernetes, "a1").await?;
        let task = cluster.enqueue(&["--kubernetes", &template(&["hold"])]).await?;
        let pod = kubernetes.wait_for_running_pod().await?;
        a1.kill9(cluster).await?;
        a1.start(cluster)?;
        await_attempt(cluster, task, 2).await?;
        a1.signal(Signal::TERM)?;
        a1.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
        let a2 = worker(cluster, &kubernetes, "a2").await?;
        await_attempt(cluster, task, 3).await?;
        a2.signal(Signal::STOP)?;
        a1.start(cluster)?;
        await_attempt(cluster, task, 4).await?;
        // It is told that its attempt is over, and must not take that for a cancel.
        a2.signal(Signal::CONT)?;
        await_worker(cluster, "a2", "is back", is_connected).await?;
        kubernetes.end_pod(&pod, 0)?;
        let done = await_run(cluster, task, "is done", |run| run["state"] == "FINISHED").await?;
        ensure!(done["losses"] == 0 && done["stale_reports"] == 0, "{done}");
        ensure!(kubernetes.pods().len() == 1 && kubernetes.jobs().len() == 1, "{done}");
        let log = cluster.cli_ok(&["logs", &task.to_string()]).await?;
        ensure!(log == format!("runs {task}:1\ndone\n"), "{log:?}");
        Ok(())
    });
}

#[test]
fn an_at_most_once_job_that_is_gone_is_lost_and_not_created_again() {
    scenario(one_node(), Duration::from_secs(180), async |cluster| {
        let kubernetes = Kubernetes::start().await?;
        let mut worker = worker(cluster, &kubernetes, "a1").await?;
        let task = cluster.enqueue(&["--kubernetes", &template(&["hold"])]).await?;
        let pod = kubernetes.wait_for_running_pod().await?;
        worker.kill9(cluster).await?;
        kubernetes.end_pod(&pod, 0)?;
        kubernetes.delete_all_jobs();
        worker.start(cluster)?;
        await_run(cluster, task, "is lost", |run| run["state"] == "LOST").await?;
        ensure!(kubernetes.pods().len() == 1, "{:?}", kubernetes.pods());
        // An operator's retry is another try, with a Job of its own.
        cluster.cli_ok(&["resolve", &format!("{task}:1"), "--as", "retry"]).await?;
        kubernetes.end_pod(&kubernetes.wait_for_running_pod().await?, 0)?;
        await_run(cluster, task, "is done", |run| run["state"] == "FINISHED").await?;
        Ok(())
    });
}
