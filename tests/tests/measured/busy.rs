//! Consensus beside expensive requests, and on a machine that its own commands keep busy.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::load::hostile;
use sched_tests::{Cluster, Plan, promptly, scenario};

/// Promised processor time of the thread of consensus without a break.
const HOLD_SECONDS_MAX: f64 = 0.020;
/// Commands that keep the machine busy. Half of them compute, and half write and sync.
const COMMANDS: usize = 8;
/// How long they do, unless `BUSY_SECONDS` says otherwise.
const BUSY_SECONDS: u64 = 600;

/// Returns a metric of each node.
async fn metric_per_node(cluster: &Cluster, name: &str) -> Result<Vec<f64>> {
    let mut values = Vec::new();
    for node in &cluster.nodes {
        values.push(node.metric(name).await?);
    }
    Ok(values)
}

#[test]
fn no_request_blocks_the_consensus_thread_for_20_ms() {
    scenario(Plan::nodes(3), Duration::from_secs(300), async |cluster| {
        for node in [cluster.leader().await?, cluster.follower().await?] {
            hostile::send_all(cluster, node).await?;
        }
        let holds = metric_per_node(cluster, "sched_consensus_longest_hold_seconds").await?;
        println!("longest hold of the thread of consensus on each node, in seconds: {holds:.4?}");
        ensure!(holds.iter().all(|hold| *hold <= HOLD_SECONDS_MAX), "{holds:?}");
        Ok(())
    });
}

#[test]
fn commands_that_keep_cores_and_disk_busy_cause_no_election() {
    let given = std::env::var("BUSY_SECONDS")
        .map(|seconds| seconds.parse().expect("BUSY_SECONDS is a number"));
    let seconds: u64 = given.unwrap_or(BUSY_SECONDS);
    let plan = Plan::nodes(3).with_option("--slots", "4");
    scenario(plan, Duration::from_secs(seconds + 180), async |cluster| {
        let term = cluster.nodes[cluster.leader().await?].status().await?.term;
        let mut tasks = Vec::new();
        for number in 0..COMMANDS {
            let file = cluster.file(&format!("busy-{number}")).display().to_string();
            let step = match number % 2 {
                0 => ":".to_owned(),
                _ => format!("dd if=/dev/zero of={file} bs=1M count=256 conv=fsync status=none"),
            };
            let script = format!(
                "echo >> {file}.starts; timeout {seconds} sh -ec 'while :; do {step}; done'; \
                 test $? = 124"
            );
            // With several tries, a lost lease would start the command again.
            tasks.push(cluster.enqueue(&["--tries", "3", "--", "/bin/sh", "-c", &script]).await?);
        }
        // Short tasks make the nodes write their logs all the time.
        cluster.enqueue(&["--every", "1s", "--sample", "ok"]).await?;
        let client = cluster.client()?;
        for (number, task) in tasks.iter().enumerate() {
            let run = sched_core::RunId::new(sched_core::TaskId(*task), 1);
            promptly("the command has finished", Duration::from_secs(seconds + 60), async || {
                let run = client.run(run).await?.run.context("no run")?;
                ensure!(run.state() == sched_proto::v1::RunState::Finished, "{run:?}");
                Ok(())
            })
            .await?;
            let starts = std::fs::read_to_string(cluster.file(&format!("busy-{number}.starts")))?;
            ensure!(starts == "\n", "command {number} started {} times", starts.len());
        }
        let terms = metric_per_node(cluster, "sched_term").await?;
        let expired = metric_per_node(cluster, "sched_sessions_expired_total").await?;
        println!(
            "busy for {seconds} s: terms {terms:?}, lost leases {expired:?}, delays {:?}, \
             seconds in syncs {:.1?}",
            metric_per_node(cluster, "sched_consensus_delays_total").await?,
            metric_per_node(cluster, "sched_log_sync_seconds_total").await?
        );
        ensure!(terms.iter().all(|now| *now == term as f64), "term {term} became {terms:?}");
        ensure!(expired.iter().all(|count| *count == 0.0), "leases expired: {expired:?}");
        Ok(())
    });
}
