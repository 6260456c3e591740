//! What a job and an idle cluster cost, in counts that do not depend on the machine. The limits
//! grow with the elapsed time, because timers cause more messages during a slow run.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use sched_tests::{Node, Plan, scenario};
use serde_json::{Value, json};

use crate::SCENARIO_TIMEOUT;

const JOBS: u32 = 100;
/// How long an idle cluster is observed.
const IDLE_WINDOW: Duration = Duration::from_secs(10);

/// Returns the log entries, appends, heartbeats and quorum rounds of a leader so far.
async fn count_messages(leader: &Node) -> Result<Vec<f64>> {
    let mut counts = Vec::new();
    for name in ["proposed_entries", "appends_sent", "peer_heartbeats_sent", "quorum_rounds"] {
        counts.push(leader.metric(&format!("sched_{name}_total")).await?);
    }
    Ok(counts)
}

/// Returns how often the threads of a node have slept so far, and how many bytes they have written
/// to sockets and files.
fn count_wake_ups_and_bytes(node: &Node) -> Result<[f64; 2]> {
    let read = |path: std::path::PathBuf, name: &str| {
        std::fs::read_to_string(path)
            .ok()?
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok())
    };
    let process = std::path::PathBuf::from(format!("/proc/{}", node.pid()?));
    let threads = std::fs::read_dir(process.join("task"))?.flatten();
    let wake_ups = threads
        .filter_map(|thread| read(thread.path().join("status"), "voluntary_ctxt_switches:"))
        .sum();
    Ok([wake_ups, read(process.join("io"), "wchar:").context("no count of written bytes")?])
}

#[test]
fn job_in_a_steady_load_needs_one_entry_one_poll_and_four_messages_between_nodes() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let leader = &cluster.nodes[cluster.leader().await?];
        let polls = Cell::new(0);
        let poll = async |ended: &[Value]| {
            let seq = polls.replace(polls.get() + 1);
            let body = json!({
                "worker": "w",
                "instance": "1".repeat(32),
                "queues": ["q"],
                "slots": 4,
                "seq": seq,
                "ended": ended,
            });
            leader.http(("POST", "/v1/poll"), &[], &body.to_string()).await?.json()
        };
        poll(&[]).await?;
        let began = Instant::now();
        let before = count_messages(leader).await?;
        let mut ended = Vec::new();
        for job in 0..JOBS {
            let work = async {
                loop {
                    let answer = poll(&ended).await?;
                    let recorded = answer["recorded"].as_array().context("a list")?;
                    ended.retain(|report| !recorded.contains(&report["attempt"]));
                    if let Some(start) = answer["start"].get(0) {
                        ended.push(json!({"attempt": start["attempt"], "outcome": "finished"}));
                        return anyhow::Ok(());
                    }
                }
            };
            let enqueue = async {
                // The next job arrives when the leader has the result of the one before.
                while leader.metric("sched_proposals_waiting").await? == 0.0
                    && leader.metric("sched_runs_finished_total").await? < f64::from(job)
                {
                }
                leader
                    .http(("POST", "/v1/tasks"), &[], r#"{"action": {"queue": "q"}}"#)
                    .await?
                    .json()
            };
            tokio::try_join!(work, enqueue)?;
        }
        let after = count_messages(leader).await?;
        let seconds = began.elapsed().as_secs_f64();
        for (name, count, per_job, per_second) in [
            ("entries", after[0] - before[0], 1.1, 4.0),
            // Each has a reply.
            ("appends", after[1] - before[1], 2.2, 16.0),
            ("quorum rounds", after[3] - before[3], 0.1, 4.0),
            ("polls", f64::from(polls.get()), 1.1, 4.0),
        ] {
            println!("costs: {count} {name} for {JOBS} jobs in {seconds:.1} s");
            ensure!(
                count <= per_job * f64::from(JOBS) + per_second * seconds,
                "{count} {name} in {seconds} s"
            );
        }
        Ok(())
    });
}

#[test]
fn workers_that_publish_the_same_jobs_again_need_no_quorum_round() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let node = &cluster.nodes[0];
        let began = Instant::now();
        let jobs = json!([{
            "name": "shop.send",
            "schedule": {"manual": true},
            "action": {"queue": "shop"},
        }]);
        let before = count_messages(node).await?;
        for _ in 0..JOBS {
            node.http(("PUT", "/v1/apps/shop/tasks?version=1"), &[], &jobs.to_string())
                .await?
                .json()?;
        }
        let after = count_messages(node).await?;
        // The first publication after each log entry needs a round, and so do timers.
        let entries = after[0] - before[0];
        let rounds = after[3] - before[3];
        ensure!(
            rounds <= 5.0 + entries + 2.0 * began.elapsed().as_secs_f64(),
            "{rounds} rounds, {entries} entries"
        );
        Ok(())
    });
}

#[test]
fn idle_leader_seldom_wakes_and_sends_little() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        cluster.run_sample_task().await?;
        let leader = &cluster.nodes[cluster.leader().await?];
        let began = Instant::now();
        let messages = count_messages(leader).await?;
        let work = count_wake_ups_and_bytes(leader)?;
        tokio::time::sleep_until((began + IDLE_WINDOW).into()).await;
        let [wake_ups, bytes] = count_wake_ups_and_bytes(leader)?;
        let after = count_messages(leader).await?;
        for (name, count, most) in [
            ("heartbeats", after[2] - messages[2], 15.0),
            ("wake-ups", wake_ups - work[0], 50.0),
            ("bytes", bytes - work[1], 3000.0),
        ] {
            let rate = count / began.elapsed().as_secs_f64();
            println!("costs: {rate:.0} {name} a second");
            ensure!(rate <= most, "{rate} {name} a second");
        }
        Ok(())
    });
}
