//! Stopped nodes, and the death of all nodes at once.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1::AttemptEnd;
use sched_tests::load::feed::{Feed, FeedResults};
use sched_tests::{Cluster, Plan, Recorder, eventually, scenario};
use tokio::time::Instant;

/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than a lease, so that the frozen node's runs start on other workers.
const FREEZE_TIME: Duration = Duration::from_secs(14);

#[test]
fn frozen_leader_is_replaced_and_follows_after_waking() {
    scenario(Plan::nodes(3), Duration::from_secs(180), async |cluster| {
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        let feed = Feed::start(cluster, &recorder, "exec sleep 0.2")?;
        recorder.wait_for_starts("20", 1, EVENT_TIMEOUT).await?;
        let frozen = cluster.leader().await?;
        let term = cluster.nodes[frozen].status().await?.term;
        cluster.sigstop(frozen)?;
        let since = Instant::now();
        // Tasks must start under another leader for longer than the lease.
        let goal = since + FREEZE_TIME;
        let heard = recorder.wait_until(
            "tasks start without the frozen node",
            EVENT_TIMEOUT + FREEZE_TIME,
            |starts| starts.last().is_some_and(|start| start.heard > goal).then_some(()),
        );
        heard.await?;
        cluster.sigcont(frozen)?;
        wait_for_newer_term(cluster, frozen, term).await?;
        let accepted = feed.stop().await?;
        let account = FeedResults::collect(&accepted, cluster, &recorder).await?;
        account.check_all_started()?;
        let name = cluster.nodes[frozen].name.clone();
        for (number, run) in account.repeated_runs() {
            let (_, earlier) =
                run.attempts.split_last().context("a run that was tried has attempts")?;
            for attempt in earlier {
                let excused = [AttemptEnd::Refused, AttemptEnd::Snoozed].contains(&attempt.ended());
                ensure!(
                    excused || attempt.worker == name,
                    "task {number}: {} was not frozen: {run:?}",
                    attempt.worker
                );
            }
        }
        println!(
            "leader frozen for {FREEZE_TIME:?}: {} tasks, {} with a second attempt",
            accepted.len(),
            account.repeated_runs().count()
        );
        Ok(())
    });
}

/// Waits until the frozen node knows a newer term with a confirmed leader.
async fn wait_for_newer_term(cluster: &Cluster, node: usize, term: u64) -> Result<()> {
    eventually("the woken node follows", EVENT_TIMEOUT, async || {
        let status = cluster.nodes[node].status().await?;
        let now = status.term;
        let confirmed = status.confirmed;
        ensure!(now > term && confirmed, "term {now}, confirmed {confirmed}");
        Ok(())
    })
    .await
}

#[test]
fn acknowledged_tasks_survive_the_death_of_all_nodes() {
    scenario(Plan::nodes(3), Duration::from_secs(180), async |cluster| {
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        let feed = Feed::start(cluster, &recorder, "")?;
        for number in [20, 60] {
            // By task number, so that tasks submitted before the kill are due after it.
            recorder.wait_for_starts(&number.to_string(), 1, EVENT_TIMEOUT).await?;
            for node in 0..3 {
                cluster.kill9(node).await?;
            }
            cluster.start_all().await?;
        }
        recorder.wait_for_starts("100", 1, EVENT_TIMEOUT).await?;
        let accepted = feed.stop().await?;
        let account = FeedResults::collect(&accepted, cluster, &recorder).await?;
        account.check_all_started()?;
        println!("all nodes killed twice: {} tasks acknowledged, all started", accepted.len());
        Ok(())
    });
}
