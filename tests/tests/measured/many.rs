//! Hundreds of workers at one leader: heartbeats are acknowledged in time, and runs are spread
//! evenly.

use std::time::Duration;

use anyhow::{Result, ensure};
use sched_proto::v1::schedule::Form;
use sched_tests::tasks::{sample, submission, task};
use sched_tests::{Fleet, Plan, promptly, scenario};
use tokio::time::Instant;

/// Number of workers, each with its own stream.
const WORKERS: usize = 200;
/// Slots per worker.
const SLOTS: u32 = 4;
/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// A worker starts no runs if its last acknowledged heartbeat is older than this.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(4);
/// Time for observing the workers: five heartbeats each.
const OBSERVATION_TIME: Duration = Duration::from_secs(10);

#[test]
fn two_hundred_workers_keep_contact_and_share_the_runs() {
    let plan = Plan::nodes(3).with_option("--slots", "0");
    scenario(plan, Duration::from_secs(240), async |cluster| {
        let since = Instant::now();
        let mut fleet = Fleet::start(cluster, WORKERS, SLOTS);
        fleet.wait_until_connected(EVENT_TIMEOUT).await?;
        let connected = since.elapsed();
        // Two runs per worker, all at once: the least loaded worker is chosen first, so each gets
        // two.
        let runs = 2 * WORKERS;
        submit(cluster, runs, 20_000).await?;
        promptly("all runs are under way", EVENT_TIMEOUT, async || {
            let given: u32 = fleet.stats().runs.values().sum();
            ensure!(given as usize == runs, "{given} of {runs}");
            Ok(())
        })
        .await?;
        let seen = fleet.stats();
        let least = seen.runs.values().min().copied();
        let most = seen.runs.values().max().copied();
        ensure!(
            seen.runs.len() == WORKERS && least == Some(2) && most == Some(2),
            "{:?}",
            seen.runs
        );
        // Many short runs, while heartbeats continue.
        fleet.take_stats();
        let since = Instant::now();
        let short = 4000;
        submit(cluster, short, 100).await?;
        let end = since + OBSERVATION_TIME;
        promptly("all are recorded, and some time has passed", 2 * EVENT_TIMEOUT, async || {
            let recorded = fleet.stats().recorded;
            let all = short + runs;
            ensure!(recorded >= all && Instant::now() >= end, "{recorded} of {all}");
            Ok(())
        })
        .await?;
        let mut seen = fleet.take_stats();
        seen.round_trips.sort_unstable();
        let at = |share: usize| seen.round_trips[(seen.round_trips.len() - 1) * share / 100];
        println!(
            "{WORKERS} workers connected within {:.1} s; {} heartbeats acknowledged within p50 \
             {:.0} ms, p99 {:.0} ms, all within {:.0} ms; oldest contact {:.1} s; {short} runs \
             shared by {} workers",
            connected.as_secs_f64(),
            seen.round_trips.len(),
            ms(at(50)),
            ms(at(99)),
            ms(at(100)),
            seen.oldest_contact.as_secs_f64(),
            seen.runs.len(),
        );
        ensure!(seen.oldest_contact < CONTACT_AGE_MAX, "a heartbeat was late");
        // All workers connect to the next leader, with their runs.
        submit(cluster, WORKERS, 15_000).await?;
        let held = async || {
            let given: u32 = fleet.stats().runs.values().sum();
            ensure!(given as usize >= WORKERS, "{given} of {WORKERS}");
            Ok(())
        };
        promptly("all hold a run", EVENT_TIMEOUT, held).await?;
        let leader = cluster.leader().await?;
        let since = Instant::now();
        cluster.kill9(leader).await?;
        cluster.leader().await?;
        fleet.wait_until_connected(EVENT_TIMEOUT).await?;
        println!(
            "leader killed: all connected to the next within {:.1} s",
            since.elapsed().as_secs_f64()
        );
        promptly("all is recorded by the next leader", EVENT_TIMEOUT, async || {
            let recorded = fleet.stats().recorded;
            ensure!(recorded == WORKERS, "{recorded} of {WORKERS}");
            Ok(())
        })
        .await?;
        let status = cluster.client()?.status().await?;
        ensure!(status.lost == 0 && status.failed == 0 && status.stale_reports == 0, "{status:?}");
        Ok(())
    });
}

#[test]
fn a_run_for_each_of_a_thousand_workers_starts_on_all_within_two_seconds() {
    const START_TIME_MAX: Duration = Duration::from_secs(2);
    let workers = sched_core::limits::CHILDREN_MAX;
    let plan = Plan::nodes(3).with_option("--slots", "0");
    scenario(plan, Duration::from_secs(400), async |cluster| {
        // In steps, because one process computes the handshakes of all.
        let mut fleet = Fleet::start(cluster, 0, 1);
        for _ in 0..workers / 10 {
            fleet.add_workers(cluster, 10, 1);
            fleet.wait_until_connected(EVENT_TIMEOUT).await?;
        }
        let mut task = task(Form::Now(sched_proto::v1::NowSchedule {}), sample(1000, 0));
        task.policy.push(sched_proto::v1::Param::new("each_worker", "true"));
        let client = cluster.client()?;
        let submissions = [submission(task)?];
        let since = Instant::now();
        for accepted in client.submit_many(&submissions).await? {
            accepted?;
        }
        promptly("all workers have started", EVENT_TIMEOUT, async || {
            let started = fleet.stats().runs.len();
            ensure!(started == workers, "{started} of {workers}");
            Ok(())
        })
        .await?;
        let took = since.elapsed();
        println!("{workers} children started within {:.0} ms of the submission", ms(took));
        let parent = cluster.wait_for_state("1:1", "FINISHED", EVENT_TIMEOUT).await?;
        ensure!(parent["children"]["finished"] == workers, "{parent}");
        ensure!(fleet.stats().runs.values().all(|runs| *runs == 1), "a worker got two runs");
        ensure!(took < START_TIME_MAX, "the last child started after {took:?}");
        // This many children are deleted as a range.
        cluster.cli_ok(&["delete-history", "1", "--yes"]).await?;
        cluster.cli_fails(&["get", "1:1001"], 4, &["1:1001"]).await
    });
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

async fn submit(cluster: &sched_tests::Cluster, count: usize, duration_ms: u64) -> Result<()> {
    let now = || task(Form::Now(sched_proto::v1::NowSchedule {}), sample(duration_ms, 0));
    let submissions = (0..count).map(|_| submission(now())).collect::<Result<Vec<_>>>()?;
    let client = cluster.client()?;
    for batch in submissions.chunks(500) {
        for accepted in client.submit_many(batch).await? {
            accepted?;
        }
    }
    Ok(())
}
