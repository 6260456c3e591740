//! One node of three is left: it reports the missing quorum quickly, and continues when another
//! node returns.

use std::time::{Duration, Instant};

use anyhow::ensure;
use sched_tests::cli::{self, UNREACHABLE};
use sched_tests::{Plan, Recorder, check_delay, eventually, http, scenario, tasks};

/// Longest time for a command to fail: the client's timeout of 5 s and the start of the program.
const ANSWER_LIMIT: Duration = Duration::from_secs(7);

#[test]
fn without_quorum_nodes_stay_live_and_calls_fail_promptly() {
    scenario(Plan::nodes(3), Duration::from_secs(120), async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let survivor = cluster.leader().await?;
        // Accepted by three nodes, due when only one is left.
        let due = tasks::task(
            tasks::schedule_at(tasks::now_ms() + 4000),
            tasks::command(recorder.argv("due")),
        );
        cluster.client()?.submit(tasks::submission(due)?).await?;
        let others: Vec<usize> = (0..3).filter(|index| *index != survivor).collect();
        for other in &others {
            cluster.kill9(*other).await?;
        }

        let endpoints = cluster.endpoints();
        let parts: Vec<&str> = endpoints.iter().map(String::as_str).collect();
        for arguments in [
            &["enqueue", "--in", "1h", "--sample", "ok"][..],
            &["list"],
            &["get", "1"],
            &["shutdown"],
        ] {
            let start = Instant::now();
            cli::run(cluster.command(arguments)?, None)
                .await?
                .expect_failure(UNREACHABLE, &parts)?;
            check_delay(arguments[0], start.elapsed(), ANSWER_LIMIT)?;
        }

        let node = &cluster.nodes[survivor];
        ensure!(http::get(&node.client, "/livez").await?.0 == 200, "liveness needs no quorum");
        eventually("readiness needs a leader", Duration::from_secs(15), async || {
            let (status, body) = http::get(&node.client, "/readyz").await?;
            ensure!(status == 503, "{status}: {body}");
            Ok(())
        })
        .await?;
        let status = node.status().await?;
        ensure!(!status.confirmed, "status is confirmed without a quorum: {status:?}");
        let shown = cluster.cli_at(survivor, &["--output", "json", "status"]).await?;
        ensure!(shown.code == 1, "expected exit code 1: {shown}");
        let shown: serde_json::Value = serde_json::from_str(&shown.stdout)?;
        ensure!(
            shown["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3),
            "status without a quorum: {shown}"
        );

        ensure!(recorder.starts().is_empty(), "something was started without a quorum");
        cluster.start(others[0])?;
        recorder.wait_for_starts("due", 1, Duration::from_secs(30)).await?;
        cluster.cli_ok(&["enqueue", "--in", "1s", "--sample", "ok"]).await?;
        Ok(())
    });
}
