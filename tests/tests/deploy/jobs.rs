//! Jobs of Kubernetes while the API loses answers and workers are killed: each run has one pod.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::kubernetes::{Kubernetes, template};
use sched_tests::{Plan, Worker, scenario};

/// Workers, of which one after the other is killed.
const WORKERS: usize = 3;
/// Kills. Between two of them, some Jobs are created, followed and ended.
const KILLS: usize = 12;
const TASKS_PER_KILL: usize = 5;
/// Average number of answers of the API server for each lost one.
const RESPONSES_PER_LOSS: u32 = 4;
/// Longest time for all runs to end after the last kill.
const RUN_LIMIT: Duration = Duration::from_secs(120);

#[test]
fn each_run_has_one_pod_despite_lost_responses_and_worker_kills() {
    let plan = Plan::nodes(1).with_option("--slots", "0");
    scenario(plan, Duration::from_secs(600), async |cluster| {
        let kubernetes = Kubernetes::start().await?;
        let mut workers = Vec::new();
        for number in 0..WORKERS {
            let mut worker = Worker::new(cluster, &format!("a{number}"), &["--kubernetes", "shop"]);
            kubernetes.set_kubeconfig(&mut worker)?;
            worker.start(cluster)?;
            workers.push(worker);
        }
        kubernetes.lose_answers(RESPONSES_PER_LOSS);
        let mut tasks = Vec::new();
        for kill in 0..KILLS {
            for number in 0..TASKS_PER_KILL {
                let program = if number == 0 { ["hold", ""] } else { ["exit", "0"] };
                // An at-most-once run is LOST if its worker dies just before it creates the Job.
                // That of the first one exists by then.
                let tries = if number == 0 { "1" } else { "2" };
                tasks.push(
                    cluster
                        .enqueue(&["--tries", tries, "--kubernetes", &template(&program)])
                        .await?,
                );
            }
            let held = kubernetes.wait_for_running_pod().await?;
            let victim = &mut workers[kill % WORKERS];
            victim.kill9(cluster).await?;
            victim.start(cluster)?;
            kubernetes.end_pod(&held, 0)?;
            for task in &tasks[kill * TASKS_PER_KILL..] {
                cluster
                    .wait_for_run(&task.to_string(), RUN_LIMIT, |run| run["state"] == "FINISHED")
                    .await?;
            }
        }
        check_one_pod_per_run(&kubernetes, tasks.len())
    });
}

fn check_one_pod_per_run(kubernetes: &Kubernetes, runs: usize) -> Result<()> {
    let mut pods: BTreeMap<String, usize> = BTreeMap::new();
    for pod in kubernetes.pods() {
        let run =
            pod["metadata"]["labels"]["sched.run"].as_str().context("the label of its run")?;
        *pods.entry(run.to_owned()).or_default() += 1;
    }
    ensure!(pods.len() == runs && pods.values().all(|count| *count == 1), "{pods:?}");
    println!("{runs} runs, {KILLS} kills, one of {RESPONSES_PER_LOSS} answers lost: one pod each");
    Ok(())
}
