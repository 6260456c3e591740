//! Child processes cannot outlive their run, even if they leave their process group, session and
//! parent.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_tests::{Cluster, Plan, scenario};

use crate::escapees::{ESCAPEES_PER_RUN, ProcessMonitor, wait_for_exits};

/// Runs per way of ending. With [`ESCAPEES_PER_RUN`] processes each and four ways, this makes 200
/// tries.
const RUNS: usize = 10;
/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Time between SIGTERM and SIGKILL by the worker.
const GRACE: Duration = Duration::from_secs(5);
/// Time from the last acknowledged heartbeat, which may be two seconds old, to the kill. The
/// worker's own lease is 10 s.
const KILL_DELAY_WITHOUT_CONTACT: Duration = Duration::from_secs(8);
/// Lease, as counted by the leader: before it expires, nothing starts on other workers.
const LEASE: Duration = Duration::from_secs(10);
/// Extra time for a busy machine.
const SLACK: Duration = Duration::from_secs(4);

#[test]
fn no_process_escapes_the_supervisor() {
    run_containment_scenario("subreaper");
}

#[test]
fn no_process_escapes_a_cgroup_of_version_2() {
    run_containment_scenario("cgroup2");
}

#[test]
fn no_process_escapes_a_cgroup_of_version_1() {
    run_containment_scenario("cgroup1");
}

fn run_containment_scenario(containment: &'static str) {
    let plan =
        Plan::nodes(1).with_option("--slots", "64").with_option("--containment", containment);
    if let Err(reason) = check_containment_available(containment) {
        // Not an error even with CI=true: no single machine supports all of them.
        eprintln!("NOT RUN: {containment}: {reason:#}");
        return;
    }
    scenario(plan, Duration::from_secs(240), async |cluster| {
        let mut tries = 0;
        for way in
            [EndCause::TimeLimit, EndCause::Cancel, EndCause::WorkerKilled, EndCause::WorkerStopped]
        {
            let (count, after) = end_all(cluster, way).await.with_context(|| format!("{way:?}"))?;
            tries += count;
            println!(
                "{containment}, {way:?}: {count} tries, 0 survivors, all gone after {:.1} s",
                after.as_secs_f64()
            );
        }
        ensure!(tries == 4 * RUNS * ESCAPEES_PER_RUN);
        check_fork_chain_is_killed(cluster).await
    });
}

/// Checks that this process can create a child cgroup with the features that a worker needs.
fn check_containment_available(containment: &str) -> Result<()> {
    let (kind, option, controller, file) = match containment {
        "cgroup2" => ("cgroup2", "", "", "cgroup.kill"),
        "cgroup1" => ("cgroup", "freezer", "freezer", "freezer.state"),
        _ => return Ok(()),
    };
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    let mounted = mounts.lines().find_map(|line| {
        let (front, back) = line.split_once(" - ")?;
        let fits = back.split(' ').next() == Some(kind) && back.contains(option);
        fits.then(|| front.split(' ').nth(4)).flatten()
    });
    let own = fs::read_to_string("/proc/self/cgroup")?;
    let path = own.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        (controllers == controller).then_some(path)
    });
    let (mounted, path) = mounted.zip(path).context("not available")?;
    let dir = Path::new(mounted)
        .join(path.trim_start_matches('/'))
        .join(format!("sched-test-{}", std::process::id()));
    fs::create_dir(&dir).with_context(|| format!("making {}", dir.display()))?;
    let has = dir.join(file).exists();
    fs::remove_dir(&dir)?;
    ensure!(has, "it has no {file}");
    Ok(())
}

/// Way in which a run ends.
#[derive(Clone, Copy, PartialEq, Debug)]
enum EndCause {
    TimeLimit,
    Cancel,
    WorkerKilled,
    WorkerStopped,
}

/// Starts runs whose processes try to escape, and ends them. Returns the number of processes and
/// the time until all were gone.
async fn end_all(cluster: &mut Cluster, way: EndCause) -> Result<(usize, Duration)> {
    let mut witnesses = Vec::new();
    let mut ids = Vec::new();
    let mut processes = Vec::new();
    for number in 0..RUNS {
        let mut witness = ProcessMonitor::new(cluster.file(&format!("{way:?}-{number}")))?;
        let argv = witness.argv();
        let mut line = vec!["--delivery", "at-least-once", "--lease", "10s"];
        if way == EndCause::TimeLimit {
            line.extend(["--time-limit", "3s"]);
        }
        ids.push(cluster.enqueue_command(&line, &argv).await?);
        // Now, because the first run can reach its time limit before the last one is enqueued.
        processes.extend(witness.wait_until_all_started(EVENT_TIMEOUT).await?);
        witnesses.push(witness);
    }
    let since = Instant::now();
    let within = match way {
        EndCause::TimeLimit => Duration::from_secs(3) + GRACE,
        EndCause::Cancel => {
            let runs: Vec<String> = ids.iter().map(|id| format!("{id}:1")).collect();
            let line: Vec<&str> =
                std::iter::once("cancel").chain(runs.iter().map(String::as_str)).collect();
            cluster.cli_ok(&line).await?;
            GRACE
        }
        EndCause::WorkerKilled => {
            cluster.kill9(0).await?;
            KILL_DELAY_WITHOUT_CONTACT
        }
        EndCause::WorkerStopped => {
            cluster.sigstop(0)?;
            KILL_DELAY_WITHOUT_CONTACT
        }
    };
    let mut last = since;
    for witness in &mut witnesses {
        last = last.max(witness.wait_until_all_exited(within + SLACK).await?);
    }
    let after = last - since;
    ensure!(after <= within + SLACK, "gone only after {after:?}");
    if matches!(way, EndCause::WorkerKilled | EndCause::WorkerStopped) {
        ensure!(after < LEASE, "gone only after {after:?}: the lease was over");
    }
    wait_for_exits(&processes).await?;
    match way {
        EndCause::WorkerKilled => cluster.start_and_wait(0).await?,
        EndCause::WorkerStopped => cluster.nodes[0].signal(Signal::CONT)?,
        EndCause::TimeLimit | EndCause::Cancel => {}
    }
    for id in ids {
        check_result_and_clean_up(cluster, id, way).await?;
    }
    Ok((processes.len(), after))
}

/// Checks the result of the run. A run whose worker was lost starts again, so it is dequeued.
async fn check_result_and_clean_up(cluster: &Cluster, id: u64, way: EndCause) -> Result<()> {
    let id = id.to_string();
    match way {
        EndCause::TimeLimit | EndCause::Cancel => {
            cluster.cli(&["wait", &id]).await?;
        }
        EndCause::WorkerKilled | EndCause::WorkerStopped => {
            cluster.cli_ok(&["dequeue", "--kill", &id]).await?;
        }
    }
    let runs = cluster.json(&["runs", &id]).await?;
    let run = &runs[0];
    let state = run["state"].as_str().unwrap_or_default();
    let reason = run["reason"].as_str().unwrap_or_default();
    match way {
        EndCause::TimeLimit => ensure!(state == "FAILED" && reason.contains("time limit"), "{run}"),
        EndCause::Cancel => ensure!(state == "TERMINATED", "{run}"),
        EndCause::WorkerKilled | EndCause::WorkerStopped => {}
    }
    Ok(())
}

/// A chain of processes that fork and exit, faster than they can be listed.
async fn check_fork_chain_is_killed(cluster: &Cluster) -> Result<()> {
    let mut witness = ProcessMonitor::new(cluster.file("chain"))?;
    let argv = witness.fork_chain_argv();
    let id = cluster.enqueue_command(&["--time-limit", "1s"], &argv).await?;
    witness.wait_for_first_pid(EVENT_TIMEOUT).await?;
    let since = Instant::now();
    let gone = witness.wait_until_all_exited(Duration::from_secs(1) + GRACE + SLACK).await?;
    println!("a chain of forks: gone after {:.1} s", (gone - since).as_secs_f64());
    cluster.cli(&["wait", &id.to_string()]).await?;
    Ok(())
}
