//! Nodes restart right after a kill: their workers return with their journals and start nothing
//! twice.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use sched_proto::v1::{AttemptEnd, RunState};
use sched_tests::load::feed::{Feed, FeedResults};
use sched_tests::{Plan, Recorder, is_prove_run, scenario};

/// Starts between two kills: one and a half seconds of them.
const STARTS_BETWEEN_KILLS: usize = 15;
/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Every second task is at-most-once.
fn delivery(number: u64) -> &'static str {
    if number.is_multiple_of(2) { "at-most-once" } else { "at-least-once" }
}

#[test]
fn restarted_nodes_repeat_no_at_most_once_run_and_flag_other_repeats() {
    // A follower and the leader die in turns.
    let kills = if is_prove_run() { 6 } else { 2 };
    scenario(Plan::nodes(3), Duration::from_secs(300), async |cluster| {
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        let feed = Feed::start_with_delivery(cluster, &recorder, "exec sleep 0.3", delivery)?;
        recorder.wait_for_starts("0", 1, EVENT_TIMEOUT).await?;
        let mut killed = BTreeSet::new();
        for kill in 0..kills {
            let before = recorder.starts().len();
            let more = recorder.wait_until("tasks start", EVENT_TIMEOUT, |starts| {
                (starts.len() >= before + STARTS_BETWEEN_KILLS).then_some(())
            });
            more.await?;
            let node = match kill % 2 {
                0 => cluster.follower().await?,
                _ => cluster.leader().await?,
            };
            cluster.kill9(node).await?;
            killed.insert(cluster.nodes[node].name.clone());
            // At once, so that it keeps its session and attempts.
            cluster.start_and_wait(node).await?;
        }
        let account = FeedResults::collect(&feed.stop().await?, cluster, &recorder).await?;
        let mut lost = Vec::new();
        let mut again = 0;
        for (number, run) in &account.runs {
            let heard = account.starts.get(number).map_or(&[][..], Vec::as_slice);
            let tokens: BTreeSet<_> = heard.iter().map(|start| &start.token).collect();
            ensure!(tokens.len() == heard.len(), "one attempt started twice: {heard:?}");
            if delivery(*number) == "at-most-once" {
                ensure!(heard.len() <= 1, "task {number} started {} times: {run:?}", heard.len());
                match run.state() {
                    RunState::Finished => {
                        ensure!(heard.len() == 1, "task {number} never started: {run:?}")
                    }
                    RunState::Lost => {
                        ensure!(
                            killed.contains(&run.worker),
                            "{} was not killed: {run:?}",
                            run.worker
                        );
                        lost.push(run.id.context("a run has an id")?);
                    }
                    other => anyhow::bail!("task {number} is {other:?}: {run:?}"),
                }
                continue;
            }
            ensure!(
                run.state() == RunState::Finished && !heard.is_empty(),
                "task {number} has not run: {run:?}"
            );
            let (_, earlier) = run.attempts.split_last().context("a run that ran has attempts")?;
            // A worker without recent contact gives an attempt back before its start. The count
            // below checks that it has not started.
            let given_back = [AttemptEnd::Refused, AttemptEnd::Snoozed];
            let earlier: Vec<_> =
                earlier.iter().filter(|attempt| !given_back.contains(&attempt.ended())).collect();
            for attempt in &earlier {
                let flagged =
                    [AttemptEnd::WorkerLost, AttemptEnd::ReportedLate].contains(&attempt.ended());
                ensure!(
                    flagged && killed.contains(&attempt.worker),
                    "task {number}: a second attempt that is not flagged: {run:?}"
                );
            }
            ensure!(heard.len() <= earlier.len() + 1, "task {number}: {heard:?}, {run:?}");
            again += usize::from(heard.len() > 1);
        }
        println!(
            "{kills} restarts after kill -9: {} tasks, {} LOST, {again} at-least-once ones \
             started again and flagged",
            account.runs.len(),
            lost.len()
        );
        // An operator resolves each lost run, which is recorded.
        for run in lost {
            let id = format!("{}:{}", run.task, run.number);
            cluster.cli_ok(&["resolve", &id, "--as", "failed"]).await?;
            let said = cluster.cli_ok(&["explain", &run.task.to_string()]).await?;
            ensure!(said.contains(&format!("Lost run {id} was resolved as failed")), "{said}");
        }
        Ok(())
    });
}

#[test]
fn clean_restart_loses_no_run() {
    scenario(Plan::nodes(3), Duration::from_secs(180), async |cluster| {
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        // These runs outlast the test, and the time that a stopping node waits for runs.
        let long = ["--delivery", "at-least-once", "--", "/bin/sleep", "600"];
        let mut ids = Vec::new();
        for _ in 0..3 {
            ids.push(cluster.enqueue(&long).await?);
        }
        let feed = Feed::start(cluster, &recorder, "")?;
        recorder.wait_for_starts("10", 1, EVENT_TIMEOUT).await?;
        let follower = cluster.follower().await?;
        let status = cluster.sigterm(follower).await?;
        ensure!(status.success(), "stopped with {status}");
        cluster.start_and_wait(follower).await?;
        let account = FeedResults::collect(&feed.stop().await?, cluster, &recorder).await?;
        account.check_all_started()?;
        for id in ids {
            let run = cluster.json(&["get", &format!("{id}:1")]).await?;
            ensure!(run["state"] == "RUNNING" && run["losses"] == 0, "{run}");
        }
        Ok(())
    });
}
