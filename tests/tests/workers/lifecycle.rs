//! Workers follow the leader, leave and return, and can be drained.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_tests::{Cluster, Plan, Recorder, Worker, eventually, procfs, scenario};
use serde_json::Value;

use crate::escapees::{Escapee, ProcessMonitor, wait_for_exits};

/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// Lease, as counted by the leader.
const LEASE: Duration = Duration::from_secs(10);
/// Longest time until a run restarts after its worker died.
const RUN_RESTART_TIMEOUT: Duration = Duration::from_secs(15);

/// Plans nodes without slots, so that all runs go to workers.
pub(super) fn plan_without_slots() -> Plan {
    Plan::nodes(3).with_option("--slots", "0")
}

/// Returns a script that runs until the test creates the file `go`.
fn wait_for_go(cluster: &Cluster) -> String {
    format!("until [ -e '{}' ]; do sleep 0.1; done", cluster.file("go").display())
}

async fn workers(cluster: &Cluster) -> Result<Vec<Value>> {
    let list = cluster.json(&["workers"]).await?;
    list.as_array().cloned().context("a list")
}

/// Waits until a worker satisfies a condition.
pub(super) async fn await_worker(
    cluster: &Cluster,
    name: &str,
    what: &str,
    fits: impl Fn(&Value) -> bool,
) -> Result<Value> {
    eventually(&format!("{name} {what}"), EVENT_TIMEOUT, async || {
        let list = workers(cluster).await?;
        let found = list.iter().find(|worker| worker["name"] == name);
        let found = found.with_context(|| format!("no {name} among {list:?}"))?;
        ensure!(fits(found), "it is {found}");
        Ok(found.clone())
    })
    .await
}

pub(super) fn is_connected(worker: &Value) -> bool {
    worker["state"] == "CONNECTED"
}

pub(super) async fn start_worker(
    cluster: &mut Cluster,
    name: &str,
    arguments: &[&str],
) -> Result<Worker> {
    let mut worker = Worker::new(cluster, name, arguments);
    worker.start(cluster)?;
    await_worker(cluster, name, "is there", is_connected).await?;
    Ok(worker)
}

/// Starts a run whose processes try to outlive it. Returns the id of its task, the witness, and the
/// processes.
async fn start_escaping_run(
    cluster: &Cluster,
    flags: &[&str],
) -> Result<(u64, ProcessMonitor, Vec<Escapee>)> {
    let mut witness = ProcessMonitor::new(cluster.file("escapees"))?;
    let id = cluster.enqueue_command(flags, &witness.argv()).await?;
    let processes = witness.wait_until_all_started(EVENT_TIMEOUT).await?;
    Ok((id, witness, processes))
}

#[test]
fn worker_follows_new_leader_and_finishes_in_process_runs_on_sigterm() {
    scenario(plan_without_slots(), Duration::from_secs(180), async |cluster| {
        let mut worker =
            start_worker(cluster, "a1", &["--slots", "4", "--labels", "gpu=yes"]).await?;
        let seen = await_worker(cluster, "a1", "is described", is_connected).await?;
        ensure!(
            seen["slots"] == 4 && seen["labels"]["gpu"] == "yes" && seen["node"].is_null(),
            "{seen}"
        );
        let recorder = Recorder::new(cluster.file("starts"))?;
        let argv = recorder.argv_with_script("long", &wait_for_go(cluster));
        let id = cluster.enqueue_command(&["--require", "gpu=yes"], &argv).await?;
        recorder.wait_for_starts("long", 1, EVENT_TIMEOUT).await?;
        cluster.kill_leader().await?;
        cluster.leader().await?;
        await_worker(cluster, "a1", "is with the next leader", is_connected).await?;
        std::fs::write(cluster.file("go"), "")?;
        cluster.cli_ok(&["wait", &id.to_string()]).await?;
        let runs = cluster.json(&["runs", &id.to_string()]).await?;
        ensure!(
            runs[0]["state"] == "FINISHED" && runs[0]["attempts"] == 1,
            "the run went on: {runs}"
        );
        // On SIGTERM, the worker lets its runs finish and signs off.
        let last = cluster.enqueue(&["--sample", "ok,3000"]).await?;
        let has_started = |run: &Value| run["state"] == "RUNNING" || run["state"] == "FINISHED";
        cluster.wait_for_run(&last.to_string(), EVENT_TIMEOUT, has_started).await?;
        worker.signal(Signal::TERM)?;
        let status = worker.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
        ensure!(status.success(), "{status}:\n{}", worker.log());
        let runs = cluster.json(&["runs", &last.to_string()]).await?;
        ensure!(runs[0]["state"] == "FINISHED", "{runs}");
        let left = workers(cluster).await?;
        ensure!(
            left.len() == 1 && left[0]["state"] == "GONE",
            "the worker has not signed off: {left:?}"
        );
        Ok(())
    });
}

#[test]
fn drained_worker_keeps_its_runs_and_gets_no_new_ones_under_any_leader() {
    scenario(plan_without_slots(), Duration::from_secs(180), async |cluster| {
        let mut a1 = start_worker(cluster, "a1", &[]).await?;
        let recorder = Recorder::new(cluster.file("starts"))?;
        let argv = recorder.argv_with_script("long", &wait_for_go(cluster));
        let long = cluster.enqueue_command(&[], &argv).await?;
        recorder.wait_for_starts("long", 1, EVENT_TIMEOUT).await?;
        cluster.cli_ok(&["workers", "drain", "a1", "--note", "new disk"]).await?;
        let waiting = cluster.enqueue(&["--", "true"]).await?;
        check_explained_as_drained(cluster, waiting).await?;
        cluster.kill_leader().await?;
        cluster.leader().await?;
        let seen =
            await_worker(cluster, "a1", "is drained under the next leader", is_connected).await?;
        ensure!(seen["drained"] == true && seen["drain_note"] == "new disk", "{seen}");
        let other = cluster.enqueue(&["--", "true"]).await?;
        check_explained_as_drained(cluster, other).await?;
        std::fs::write(cluster.file("go"), "")?;
        cluster.cli_ok(&["wait", &long.to_string()]).await?;
        // The drain also holds for a new session.
        a1.signal(Signal::TERM)?;
        a1.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
        await_worker(cluster, "a1", "is remembered", |worker| worker["state"] == "GONE").await?;
        a1.start(cluster)?;
        await_worker(cluster, "a1", "is back", is_connected).await?;
        check_explained_as_drained(cluster, other).await?;
        cluster.cli_ok(&["workers", "undrain", "a1"]).await?;
        for id in [waiting, other] {
            cluster.cli_ok(&["wait", &id.to_string()]).await?;
        }
        cluster.cli_fails(&["workers", "drain", "nobody"], 4, &["nobody"]).await
    });
}

/// Checks that a run waits and that `explain` gives the reason.
async fn check_explained_as_drained(cluster: &Cluster, id: u64) -> Result<()> {
    let text = eventually("the run is explained", EVENT_TIMEOUT, async || {
        let text = cluster.cli_ok(&["explain", &format!("{id}:1")]).await?;
        ensure!(text.contains("drained (a1)"), "{text}");
        Ok(text)
    })
    .await?;
    ensure!(text.contains("PENDING"), "{text}");
    Ok(())
}

/// Returns the fork server of a worker, which is the parent of its supervisors.
fn fork_server(worker: &Worker) -> Result<u32> {
    let children = procfs::children(worker.pid()?)?;
    ensure!(children.len() == 1, "{children:?}");
    Ok(children[0])
}

#[test]
fn runs_survive_fork_server_kill_and_stay_killable_after_worker_restart() {
    scenario(plan_without_slots(), Duration::from_secs(180), async |cluster| {
        let mut worker = start_worker(cluster, "a1", &["--slots", "16"]).await?;
        let (id, mut witness, processes) = start_escaping_run(cluster, &[]).await?;
        let server = fork_server(&worker)?;
        procfs::send_signal(server, Signal::KILL)?;
        // The next command gets a new fork server.
        cluster.cli_ok(&["enqueue", "--wait", "--", "true"]).await?;
        let next = fork_server(&worker)?;
        ensure!(next != server, "it is the same: {server:?}");
        // Neither a stopped supervisor nor a stopped fork server holds up commands. Without idle
        // supervisors, a command needs the server.
        for signal in [Signal::STOP, Signal::KILL] {
            for supervisor in procfs::children(next)? {
                // It may have exited, because it was idle for too long.
                let _ = procfs::send_signal(supervisor, signal);
            }
            procfs::send_signal(next, Signal::STOP)?;
            cluster.cli_ok(&["enqueue", "--wait", "--", "true"]).await?;
        }
        let runs = cluster.json(&["runs", &id.to_string()]).await?;
        ensure!(runs[0]["state"] == "RUNNING" && runs[0]["attempts"] == 1, "{runs}");
        worker.kill9(cluster).await?;
        worker.start(cluster)?;
        await_worker(cluster, "a1", "is back", is_connected).await?;
        ensure!(wait_for_exits(&processes).await.is_err(), "they have ended with the worker");
        cluster.cli_ok(&["dequeue", "--kill", &id.to_string()]).await?;
        witness.wait_until_all_exited(EVENT_TIMEOUT).await?;
        wait_for_exits(&processes).await
    });
}

#[test]
fn runs_of_a_stopped_worker_end_before_they_start_elsewhere() {
    scenario(plan_without_slots(), Duration::from_secs(180), async |cluster| {
        let a1 = start_worker(cluster, "a1", &[]).await?;
        let (id, mut witness, processes) =
            start_escaping_run(cluster, &["--tries", "2", "--lease", "10s"]).await?;
        let _a2 = start_worker(cluster, "a2", &[]).await?;
        a1.signal(Signal::STOP)?;
        let stopped = Instant::now();
        let gone = witness.wait_until_all_exited(LEASE).await?;
        wait_for_exits(&processes).await?;
        // Ask the cluster for the second attempt, since it also opens the pipe.
        let runs_on_a2 = |run: &Value| run["worker"] == "a2" && run["state"] == "RUNNING";
        let limit = RUN_RESTART_TIMEOUT + EVENT_TIMEOUT;
        cluster.wait_for_run(&id.to_string(), limit, runs_on_a2).await?;
        let again = Instant::now();
        let dead = gone - stopped;
        let restarted = again - stopped;
        println!(
            "stopped: dead after {:.1} s, elsewhere after {:.1} s",
            dead.as_secs_f64(),
            restarted.as_secs_f64()
        );
        ensure!(gone < again && dead < LEASE, "dead after {dead:?}, elsewhere after {restarted:?}");
        a1.signal(Signal::CONT)?;
        await_worker(cluster, "a1", "is back", is_connected).await?;
        let runs = cluster.json(&["runs", &id.to_string()]).await?;
        ensure!(runs_on_a2(&runs[0]), "{runs}");
        // The cleanup after the test finds processes by their working folder, and one of these has
        // left it.
        cluster.cli_ok(&["dequeue", "--kill", &id.to_string()]).await?;
        witness.wait_until_all_exited(EVENT_TIMEOUT).await.map(drop)
    });
}
