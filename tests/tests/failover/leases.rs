//! A command waits for its silent worker until its lease ends, and for a quorum as long as it
//! takes.
//!
//! The leases and outages are short. With `DEFAULT_LEASES=1`, as in `make prove`, the tasks have
//! default settings, and outages last two minutes.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_tests::hook::Hook;
use sched_tests::{Cluster, Plan, Recorder, Worker, scenario};
use serde_json::Value;
use tokio::time::{Instant, sleep};

/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The last contact is at most this much older than a fault.
const LAST_CONTACT_AGE_MAX: Duration = Duration::from_secs(4);
const SCENARIO_LIMIT: Duration = Duration::from_secs(600);

fn uses_default_leases() -> bool {
    std::env::var_os("DEFAULT_LEASES").is_some()
}

/// Returns the length of an outage: longer than the lease of a session.
fn outage() -> Duration {
    Duration::from_secs(if uses_default_leases() { 120 } else { 14 })
}

/// Commands that run until the test lets them end, and whose failures are notified.
struct Commands {
    recorder: Recorder,
    hook: Hook,
}

impl Commands {
    async fn new(cluster: &Cluster) -> Result<Self> {
        Ok(Self { recorder: Recorder::new(cluster.file("starts"))?, hook: Hook::start().await? })
    }

    /// Starts a command, and returns its first run.
    async fn start(
        &self,
        cluster: &Cluster,
        name: &str,
        lease: &str,
        flags: &[&str],
    ) -> Result<String> {
        let wait = format!("until [ -e '{}' ]; do sleep 0.2; done", cluster.file("go").display());
        let argv = self.recorder.argv_with_script(name, &wait);
        let mut line = vec!["--name", name, "--notify", &self.hook.url];
        if !uses_default_leases() {
            line.extend(["--lease", lease]);
        }
        line.extend(flags);
        cluster.enqueue_command(&line, &argv).await?;
        Ok(self.recorder.wait_for_starts(name, 1, 3 * EVENT_TIMEOUT).await?.remove(0).run)
    }

    /// Lets the commands end, and checks that nothing has happened to their runs.
    async fn finish_and_check_single_attempt(
        &self,
        cluster: &Cluster,
        runs: &[String],
    ) -> Result<()> {
        std::fs::write(cluster.file("go"), "")?;
        for id in runs {
            let run =
                await_run(cluster, id, EVENT_TIMEOUT, |run| run["state"] == "FINISHED").await?;
            ensure!(run["attempts"] == 1 && run["stale_reports"] == 0, "{run}");
        }
        let starts = self.recorder.starts();
        ensure!(starts.len() == runs.len(), "{starts:?}");
        ensure!(self.hook.received().is_empty(), "{:?}", self.hook.received());
        Ok(())
    }
}

async fn await_run(
    cluster: &Cluster,
    id: &str,
    limit: Duration,
    fits: impl Fn(&Value) -> bool,
) -> Result<Value> {
    let what = format!("a state of run {id}");
    cluster.wait_for_json(&what, &["get", id], limit, fits).await
}

fn has_no_contact(run: &Value) -> bool {
    let reason = run["reason"].as_str().unwrap_or_default();
    run["state"] == "RUNNING" && reason.starts_with("no contact with worker a1 since")
}

fn worker(cluster: &mut Cluster, name: &str) -> Result<Worker> {
    let mut worker = Worker::new(cluster, name, &["--slots", "8"]);
    worker.start(cluster)?;
    Ok(worker)
}

fn plan_without_slots(nodes: usize) -> Plan {
    Plan::nodes(nodes).with_option("--slots", "0")
}

#[test]
fn the_runs_of_a_dead_machine_are_lost_or_start_elsewhere_after_their_leases() {
    scenario(plan_without_slots(3), SCENARIO_LIMIT, async |cluster| {
        let lease = Duration::from_secs(if uses_default_leases() { 300 } else { 25 });
        let mut dead = worker(cluster, "a1")?;
        let commands = Commands::new(cluster).await?;
        let once = commands.start(cluster, "once", "25s", &[]).await?;
        let again = commands.start(cluster, "again", "25s", &["--tries", "2"]).await?;
        let resolved = commands.start(cluster, "resolved", "1h", &[]).await?;
        let _other = worker(cluster, "a2")?;
        let died = Instant::now();
        dead.kill_machine(cluster).await?;
        cluster.cli_ok(&["enqueue", "--wait", "--", "true"]).await?;
        await_run(cluster, &resolved, EVENT_TIMEOUT, has_no_contact).await?;
        cluster.cli_ok(&["resolve", &resolved, "--as", "finished"]).await?;
        // The next leader continues the count.
        cluster.kill_leader().await?;

        await_run(cluster, &once, lease + EVENT_TIMEOUT, |run| run["state"] == "LOST").await?;
        let after = died.elapsed();
        ensure!(after + LAST_CONTACT_AGE_MAX >= lease, "after {after:?}");
        // The message waits for further problems.
        let told = commands.hook.wait_for_problem("opened failing:1", 2 * EVENT_TIMEOUT).await?;
        ensure!(told.body.to_string().contains("once was lost"), "{told:?}");
        let second = commands.recorder.wait_for_starts("again", 2, EVENT_TIMEOUT).await?.remove(1);
        let after = second.heard - died;
        ensure!(after + LAST_CONTACT_AGE_MAX >= lease, "after {after:?}");
        println!("lease of {lease:?}: started elsewhere after {after:?}");
        std::fs::write(cluster.file("go"), "")?;
        cluster.cli_ok(&["workers", "drain", "a2", "--wait"]).await?;
        let run = cluster.json(&["get", &again]).await?;
        ensure!(run["state"] == "FINISHED" && run["worker"] == "a2", "{run}");
        let starts = commands.recorder.starts();
        ensure!(starts.len() == 4, "{starts:?}");
        Ok(())
    });
}

#[test]
fn recurring_task_misses_at_most_one_occurrence_after_machine_death() {
    scenario(plan_without_slots(1), SCENARIO_LIMIT, async |cluster| {
        let period = Duration::from_secs(if uses_default_leases() { 60 } else { 20 });
        let mut dead = worker(cluster, "a1")?;
        let recorder = Recorder::new(cluster.file("starts"))?;
        let every = format!("{}s", period.as_secs());
        let argv = recorder.argv_with_script("due", "exec sleep 100");
        let task = cluster.enqueue_command(&["--every", &every], &argv).await?;
        recorder.wait_for_starts("due", 1, period + EVENT_TIMEOUT).await?;
        dead.kill_machine(cluster).await?;
        let _other = worker(cluster, "a2")?;
        let starts = recorder.wait_for_starts("due", 2, 2 * period + EVENT_TIMEOUT).await?;
        let due = |number: usize| starts[number].scheduled_at.parse::<sched_core::Timestamp>().ok();
        let apart = due(1).context("a time")?.millis_since(due(0).context("a time")?);
        ensure!(u128::try_from(apart)? <= 2 * period.as_millis(), "{starts:?}");
        await_run(cluster, &starts[0].run, EVENT_TIMEOUT, |run| run["state"] == "LOST").await?;
        cluster.cli_ok(&["dequeue", "--kill", &task.to_string()]).await?;
        Ok(())
    });
}

#[test]
fn time_without_a_quorum_does_not_count_against_a_worker() {
    // A single node remains the leader when it is frozen.
    for nodes in [1, 3] {
        scenario(plan_without_slots(nodes), SCENARIO_LIMIT, async |cluster| {
            let _worker = worker(cluster, "a1")?;
            let commands = Commands::new(cluster).await?;
            let runs = [
                commands.start(cluster, "once", "10s", &[]).await?,
                commands.start(cluster, "again", "2m", &["--tries", "2"]).await?,
            ];
            (0..nodes).try_for_each(|node| cluster.sigstop(node))?;
            sleep(outage()).await;
            (0..nodes).try_for_each(|node| cluster.sigcont(node))?;
            cluster.wait_until_ready().await?;
            commands.finish_and_check_single_attempt(cluster, &runs).await
        });
    }
}

#[test]
fn worker_returning_within_its_lease_keeps_runs_and_receives_cancels() {
    scenario(plan_without_slots(1), SCENARIO_LIMIT, async |cluster| {
        let worker = worker(cluster, "a1")?;
        let commands = Commands::new(cluster).await?;
        let runs = [
            commands.start(cluster, "once", "2m", &[]).await?,
            commands.start(cluster, "again", "2m", &["--tries", "2"]).await?,
        ];
        let task = cluster.enqueue(&["--", "sleep", "600"]).await?;
        let cancelled = format!("{task}:1");
        await_run(cluster, &cancelled, EVENT_TIMEOUT, |run| run["state"] == "RUNNING").await?;
        let back = Instant::now() + outage();
        worker.signal(Signal::STOP)?;
        await_run(cluster, &runs[0], EVENT_TIMEOUT, has_no_contact).await?;
        let listed = cluster.cli_ok(&["runs", "--state", "running"]).await?;
        ensure!(listed.contains("no contact with worker a1"), "{listed}");
        let workers = cluster.json(&["workers"]).await?;
        ensure!(workers[0]["state"] == "DISCONNECTED" && workers[0]["running"] == 3, "{workers}");
        cluster.cli_ok(&["cancel", &cancelled]).await?;
        tokio::time::sleep_until(back).await;
        worker.signal(Signal::CONT)?;
        await_run(cluster, &cancelled, EVENT_TIMEOUT, |run| run["state"] == "TERMINATED").await?;
        commands.finish_and_check_single_attempt(cluster, &runs).await
    });
}
