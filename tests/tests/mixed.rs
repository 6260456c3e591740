//! A rolling upgrade from the last release, which `scripts/mixed.sh` builds: old and new nodes
//! serve together, and all can go back to the old release until the cluster is upgraded. Tasks and
//! the jobs of both libraries run meanwhile. Nothing is lost, and no alarm is sent.
//!
//! Tier: prove.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::hook::{Hook, Notification};
use sched_tests::load::applications::Applications;
use sched_tests::load::feed::{Feed, FeedResults};
use sched_tests::wait::eventually;
use sched_tests::{Cluster, Plan, Recorder, binaries, scenario};
use tokio::process::Command;

/// Variable with the folder of the old programs.
const OLD_RELEASE_VARIABLE: &str = "OLD_RELEASE";
/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Restarts a node with the old program, or with the new one for an empty prefix.
async fn restart(cluster: &mut Cluster, node: usize, prefix: &[String]) -> Result<()> {
    let status = cluster.sigterm(node).await?;
    ensure!(status.success(), "stopped with {status}");
    cluster.nodes[node].set_prefix(prefix.to_vec());
    cluster.start_and_wait(node).await
}

/// Runs the old `schedcli`, and returns its output.
async fn run_old_cli(cluster: &Cluster, release: &str, arguments: &[&str]) -> Result<String> {
    let mut command = Command::new(format!("{release}/schedcli"));
    cluster.keys.set_credentials(&mut command);
    command.env("SCHED_ENDPOINT", cluster.endpoints().join(","));
    let output = command.arg("--deadline=30s").args(arguments).output().await?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Lets a node lead, and store tasks of many kinds for the `schedcli` of each release.
async fn serve_both_clients(
    cluster: &mut Cluster,
    node: usize,
    release: &str,
    namespace: &str,
) -> Result<()> {
    let leader = cluster.leader().await?;
    if leader != node {
        // Without the third node, the leader has only one successor.
        let third = 3 - leader - node;
        cluster.sigterm(third).await?;
        cluster.run_sample_task().await?;
        cluster.cli_ok(&["cluster", "hand-over"]).await?;
        cluster.start_and_wait(third).await?;
    }
    let examples = format!("{release}/tasks.yaml");
    let submit = ["enqueue", "-n", namespace, "-f", &examples];
    run_old_cli(cluster, release, &submit).await?;
    let stored = run_old_cli(cluster, release, &["export", "-n", namespace]).await?;
    cluster.cli_ok(&submit).await?;
    let again = run_old_cli(cluster, release, &["export", "-n", namespace]).await?;
    ensure!(again == stored, "the releases read a file differently:\n{stored}\n{again}");
    write_reasons(cluster, namespace).await?;
    cluster.run_sample_task().await
}

/// Makes `apply` write the reasons of runs that fail, are retried, cancelled and dequeued, and open
/// and close a problem.
async fn write_reasons(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.cli_ok(&["enqueue", "--name", name, "--every", "1d", "--", "false"]).await?;
    cluster.cli_ok(&["run", name]).await?;
    let run = format!("{name}:1");
    cluster.wait_for_state(&run, "FAILED", EVENT_TIMEOUT).await?;
    for change in
        [["pause", name], ["retry", &run], ["cancel", &run], ["retry", &run], ["dequeue", name]]
    {
        cluster.cli_ok(&change).await?;
    }
    Ok(())
}

/// Waits until all nodes show the same hash. It covers all their writes so far, so after a single
/// different one they never do.
async fn wait_for_equal_hashes(cluster: &Cluster) -> Result<()> {
    eventually("the releases have written the same", EVENT_TIMEOUT, async || {
        let mut hashes = Vec::new();
        for node in &cluster.nodes {
            hashes.push(node.metric("sched_state_hash").await?);
        }
        ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "the hashes differ: {hashes:?}");
        Ok(())
    })
    .await
}

#[test]
fn nodes_of_two_releases_serve_together() {
    let release = std::env::var(OLD_RELEASE_VARIABLE)
        .expect("the folder of the old release; run `make mixed`");
    // The shell gets the new program as its first argument, and runs the old one instead.
    let old = ["sh", "-c", &format!("shift; exec '{release}/schednode' \"$@\""), "sh"]
        .map(str::to_owned)
        .to_vec();
    let plan = Plan::nodes(3).not_started();
    scenario(plan, Duration::from_secs(600), async |cluster| {
        for node in 0..3 {
            cluster.nodes[node].set_prefix(old.clone());
            cluster.start(node)?;
        }
        cluster.wait_until_ready().await?;
        let hook = Hook::start_as_default(cluster).await?;
        let applications = Applications::start(cluster, 1, false).await?;
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        let feed = Feed::start(cluster, &recorder, "")?;
        recorder.wait_for_starts("10", 1, EVENT_TIMEOUT).await?;

        let (new, old): (&[String], &[String]) = (&[], &old);
        let steps =
            [new, old, new].into_iter().flat_map(|prefix| (0..3).map(move |node| (node, prefix)));
        for (step, (node, prefix)) in steps.enumerate() {
            restart(cluster, node, prefix).await?;
            serve_both_clients(cluster, node, &release, &format!("step{step}")).await?;
            // The others could hide a node that cannot follow.
            cluster.wait_until_ready().await?;
            for node in &cluster.nodes {
                ensure!(
                    node.metric("sched_snapshots_installed_total").await? == 0.0,
                    "a snapshot has replaced a hash"
                );
            }
        }
        cluster.cli_ok(&["cluster", "upgrade"]).await?;

        let account = FeedResults::collect(&feed.stop().await?, cluster, &recorder).await?;
        account.check_all_started()?;
        for (number, starts) in &account.starts {
            let times = starts.len();
            ensure!(times == 1, "task {number} started {times} times: {starts:?}");
        }
        let violations = applications.finish().await?;
        ensure!(violations.is_empty(), "{violations:#?}");
        let announced: Vec<_> = hook.received().iter().flat_map(Notification::problems).collect();
        ensure!(!announced.is_empty(), "the failures that this test causes reach the channel");
        ensure!(
            !announced.iter().any(|problem| problem.contains(" cluster:")),
            "alarms: {announced:?}"
        );
        wait_for_equal_hashes(cluster).await?;
        for node in 0..3 {
            cluster.sigterm(node).await?;
            let mut check = Command::new(binaries::path("schednode")?);
            check.arg("check").arg("--data-dir").arg(&cluster.nodes[node].data);
            let checked = check.output().await.context("checking")?;
            ensure!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stdout));
        }
        Ok(())
    });
}
