//! A rolling upgrade from the last release, which `scripts/mixed.sh` builds: old and new nodes serve together, and one can go back to the old
//! release until the cluster is upgraded.

use anyhow::{Context, Result, ensure};
use sched_tests::feed::{Feed, FeedResults};
use sched_tests::{Cluster, Plan, Recorder, binaries, scenario};
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;

/// Variable with the path of the old `schednode`.
const OLD_BINARY_VARIABLE: &str = "OLD_SCHEDNODE";
/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Restarts a node with the old program, or with the new one for an empty prefix.
async fn restart(cluster: &mut Cluster, node: usize, prefix: &[String]) -> Result<()> {
    let status = cluster.sigterm(node).await?;
    ensure!(status.success(), "stopped with {status}");
    cluster.nodes[node].set_prefix(prefix.to_vec());
    cluster.start_and_wait(node).await
}

#[test]
fn nodes_of_two_releases_serve_together() {
    let Ok(old) = std::env::var(OLD_BINARY_VARIABLE) else {
        eprintln!("NOT RUN: {OLD_BINARY_VARIABLE} is not set; use scripts/mixed.sh");
        return;
    };
    // The shell gets the new program as its first argument, and runs the old one instead.
    let old = ["sh", "-c", &format!("shift; exec '{old}' \"$@\""), "sh"]
        .map(str::to_owned)
        .to_vec();
    let plan = Plan::nodes(3).not_started();
    scenario(plan, Duration::from_secs(300), async |cluster| {
        for node in 0..3 {
            cluster.nodes[node].set_prefix(old.clone());
            cluster.start(node)?;
        }
        cluster.wait_until_ready().await?;
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        let feed = Feed::start(cluster, &recorder, "")?;
        recorder.wait_for_starts("10", 1, EVENT_TIMEOUT).await?;

        let (new, old): (&[String], &[String]) = (&[], &old);
        for (node, prefix) in [(0, new), (1, new), (1, old), (1, new), (2, new)] {
            restart(cluster, node, prefix).await?;
            // Both releases have led by the end.
            cluster.cli_ok(&["cluster", "hand-over"]).await?;
        }
        cluster.cli_ok(&["cluster", "upgrade"]).await?;

        let account = FeedResults::collect(&feed.stop().await?, cluster, &recorder).await?;
        account.check_all_started()?;
        for (number, starts) in &account.starts {
            let times = starts.len();
            ensure!(times == 1, "task {number} started {times} times: {starts:?}");
        }
        // All replicas still agree, and their tables are sound.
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
