//! Gaps between starts when a node is killed or stopped, with ten tasks due per second.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_proto::v1::AttemptEnd;
use sched_tests::load::feed::{Feed, FeedResults};
use sched_tests::stats::Samples;
use sched_tests::{Plan, Recorder, scenario};
use tokio::time::Instant;

/// Number of kills, unless `KILLS=N` is set.
const KILLS: u32 = 20;
/// Starts between two kills: two seconds of them.
const STARTS_BETWEEN_KILLS: usize = 20;
/// Longest time from one kill to the next, on a busy machine.
const KILL_LIMIT: Duration = Duration::from_secs(20);
/// Longest wait for the first start after a kill.
const NEXT_START_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum 99th percentile of the gap between starts around a kill.
const KILL_GAP_P99_MAX: Duration = Duration::from_secs(3);
/// Longest gap between starts around a clean stop.
const CLEAN_STOP_GAP_MAX: Duration = Duration::from_secs(1);
/// Gaps that begin later than this after an event were not caused by it.
const GAP_SEARCH_WINDOW: Duration = Duration::from_secs(6);

/// A killed or stopped node.
struct NodeExit {
    at: Instant,
    /// Name of the node and of its worker.
    worker: String,
}

#[test]
fn every_task_starts_despite_leader_kills() {
    let kills =
        std::env::var("KILLS").map_or(KILLS, |text| text.parse().expect("KILLS is a number"));
    let limit = Duration::from_secs(60) + kills * KILL_LIMIT;
    scenario(Plan::nodes(3), limit, async |cluster| {
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        // Long enough that a run is in progress at most kills.
        let feed = Feed::start(cluster, &recorder, "exec sleep 0.2")?;
        recorder.wait_for_starts("0", 1, NEXT_START_TIMEOUT).await?;
        let mut departures = Vec::new();
        for _ in 0..kills {
            wait_for_more_starts(&recorder, STARTS_BETWEEN_KILLS).await?;
            let leader = cluster.leader().await?;
            let at = Instant::now();
            cluster.kill9(leader).await?;
            departures.push(NodeExit { at, worker: cluster.nodes[leader].name.clone() });
            wait_for_more_starts(&recorder, 1).await?;
            cluster.start_and_wait(leader).await?;
        }
        let accepted = feed.stop().await?;
        let account = FeedResults::collect(&accepted, cluster, &recorder).await?;
        account.check_all_started()?;
        check_repeats_follow_worker_loss(&account, &departures)?;
        let gaps = gaps(&account.start_times(), &departures);
        let repeated = account.repeated_runs().count();
        println!(
            "{kills} kills, {} tasks, {repeated} with a second attempt; gaps: {}",
            accepted.len(),
            gaps.summary()
        );
        ensure!(
            gaps.summary().p99_ms <= KILL_GAP_P99_MAX.as_millis() as f64,
            "the gap's p99 is above {KILL_GAP_P99_MAX:?}"
        );
        Ok(())
    });
}

#[test]
fn clean_stop_of_the_leader_causes_only_a_short_outage() {
    scenario(Plan::nodes(3), Duration::from_secs(180), async |cluster| {
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        let feed = Feed::start(cluster, &recorder, "")?;
        recorder.wait_for_starts("0", 1, NEXT_START_TIMEOUT).await?;
        let mut departures = Vec::new();
        for _ in 0..3 {
            wait_for_more_starts(&recorder, STARTS_BETWEEN_KILLS).await?;
            let leader = cluster.leader().await?;
            let at = Instant::now();
            let status = cluster.sigterm(leader).await?;
            ensure!(status.success(), "{} stopped with {status}", cluster.nodes[leader].name);
            departures.push(NodeExit { at, worker: cluster.nodes[leader].name.clone() });
            wait_for_more_starts(&recorder, 1).await?;
            cluster.start_and_wait(leader).await?;
        }
        let accepted = feed.stop().await?;
        let account = FeedResults::collect(&accepted, cluster, &recorder).await?;
        account.check_all_started()?;
        for (number, run) in account.repeated_runs() {
            let lost = run.attempts.iter().any(|attempt| attempt.ended() == AttemptEnd::WorkerLost);
            ensure!(
                !lost,
                "task {number}: a worker that stopped cleanly was counted as lost: {run:?}"
            );
        }
        let gaps = gaps(&account.start_times(), &departures);
        println!("3 clean stops, {} tasks; gaps: {}", accepted.len(), gaps.summary());
        ensure!(
            gaps.summary().max_ms <= CLEAN_STOP_GAP_MAX.as_millis() as f64,
            "a gap is above {CLEAN_STOP_GAP_MAX:?}"
        );
        Ok(())
    });
}

#[test]
fn killed_follower_causes_only_a_short_outage() {
    scenario(Plan::nodes(3), Duration::from_secs(180), async |cluster| {
        let recorder = Arc::new(Recorder::new(cluster.file("starts"))?);
        let feed = Feed::start(cluster, &recorder, "exec sleep 0.2")?;
        recorder.wait_for_starts("0", 1, NEXT_START_TIMEOUT).await?;
        wait_for_more_starts(&recorder, STARTS_BETWEEN_KILLS).await?;
        let follower = cluster.follower().await?;
        let at = Instant::now();
        cluster.kill9(follower).await?;
        let departures = [NodeExit { at, worker: cluster.nodes[follower].name.clone() }];
        wait_for_more_starts(&recorder, STARTS_BETWEEN_KILLS).await?;
        cluster.start_and_wait(follower).await?;
        let account = FeedResults::collect(&feed.stop().await?, cluster, &recorder).await?;
        account.check_all_started()?;
        check_repeats_follow_worker_loss(&account, &departures)?;
        let gaps = gaps(&account.start_times(), &departures);
        println!("a follower killed; gap: {}", gaps.summary());
        ensure!(
            gaps.summary().max_ms <= CLEAN_STOP_GAP_MAX.as_millis() as f64,
            "the gap is above {CLEAN_STOP_GAP_MAX:?}"
        );
        Ok(())
    });
}

/// Waits for `number` more starts.
async fn wait_for_more_starts(recorder: &Recorder, number: usize) -> Result<()> {
    let before = recorder.starts().len();
    let heard = recorder.wait_until("tasks start", NEXT_START_TIMEOUT, |starts| {
        (starts.len() >= before + number).then_some(())
    });
    heard.await
}

/// Checks that every second attempt is recorded with a lost worker, and that this worker was
/// killed.
fn check_repeats_follow_worker_loss(account: &FeedResults, departures: &[NodeExit]) -> Result<()> {
    for (number, run) in account.repeated_runs() {
        let (last, earlier) =
            run.attempts.split_last().context("a run that was tried has attempts")?;
        for attempt in earlier {
            // Attempts that never started are harmless.
            if matches!(attempt.ended(), AttemptEnd::Refused | AttemptEnd::Snoozed) {
                continue;
            }
            ensure!(
                attempt.ended() == AttemptEnd::WorkerLost,
                "task {number}: a second attempt without a lost worker: {run:?}"
            );
            let killed = departures.iter().any(|departure| departure.worker == attempt.worker);
            ensure!(killed, "task {number}: {} was not killed: {run:?}", attempt.worker);
        }
        ensure!(last.ended() == AttemptEnd::Success, "task {number}: {run:?}");
    }
    Ok(())
}

/// Returns the longest gap between starts around each departure.
fn gaps(heard: &[Instant], departures: &[NodeExit]) -> Samples {
    let longest = |departure: &NodeExit| {
        let around = heard
            .windows(2)
            .filter(|pair| pair[1] > departure.at && pair[0] < departure.at + GAP_SEARCH_WINDOW);
        around.map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    };
    departures.iter().map(longest).collect()
}
