//! Commands outlive their daemon: one start, and the exit code and every line of output arrive. All
//! tasks have default settings, unless a test is about a policy.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_tests::{Cluster, Plan, Recorder, eventually, procfs, scenario, tasks};
use serde_json::Value;

use crate::lifecycle::{await_worker, is_connected, plan_without_slots, start_worker};

/// Timeout for expected events.
const EVENT_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a test.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(240);
/// Lines in each step of a [`Counter`]: more than the pipes between a command and a dead daemon
/// hold.
const LINES_PER_STEP: usize = 30_000;

/// A command that prints numbers in steps, each when the test allows it, and then fails with exit
/// code 7.
struct Counter {
    run: String,
    name: &'static str,
    steps: usize,
    done: usize,
    gate: PathBuf,
    recorder: Recorder,
}

impl Counter {
    /// Enqueues it, and waits until it runs.
    async fn start(
        cluster: &Cluster,
        name: &'static str,
        steps: usize,
        flags: &[&str],
    ) -> Result<Self> {
        let recorder = Recorder::new(cluster.file(name))?;
        let gate = cluster.file(&format!("{name}.go"));
        let script = format!(
            "for step in $(seq {steps}); do
                 until [ -e {gate}$step ]; do sleep 0.05; done
                 seq $(((step - 1) * {LINES_PER_STEP} + 1)) $((step * {LINES_PER_STEP}))
                 echo $SCHED_RUN 1 token due step >{pipe}
             done; exit 7",
            gate = gate.display(),
            pipe = recorder.path().display(),
        );
        let argv = recorder.argv_with_script("start", &script);
        let flags = [flags, &["--name", name]].concat();
        let id = cluster.enqueue_command(&flags, &argv).await?;
        recorder.wait_for_starts("start", 1, EVENT_TIMEOUT).await?;
        Ok(Self { run: format!("{id}:1"), name, steps, done: 0, gate, recorder })
    }

    /// Lets it print one step, and waits until it has.
    async fn step(&mut self) -> Result<()> {
        self.done += 1;
        std::fs::write(format!("{}{}", self.gate.display(), self.done), "")?;
        self.recorder.wait_for_starts("step", self.done, EVENT_TIMEOUT).await.map(drop)
    }

    /// Waits until the run is in a state, and returns it.
    async fn wait_for_state(&self, cluster: &Cluster, state: &str) -> Result<Value> {
        let fits = |run: &Value| run["state"] == state;
        cluster.wait_for_run(self.name, EVENT_TIMEOUT, fits).await
    }

    /// Checks that it has started once, and that its result and its whole output have arrived.
    async fn check_result_and_output(&self, cluster: &Cluster) -> Result<()> {
        let run = self.wait_for_state(cluster, "FAILED").await?;
        ensure!(run["exit_code"] == 7 && run["attempts"] == 1, "{run}");
        // Every shell needs more memory than this.
        let has_usage =
            run["cpu_ms"].is_u64() && run["memory_peak_bytes"].as_u64() > Some(256 * 1024);
        ensure!(has_usage, "{run}");
        let starts = self.recorder.starts_by_note();
        ensure!(starts["start"].len() == 1, "{starts:?}");
        let output = cluster.cli_ok(&["logs", &self.run]).await?;
        let expected: String =
            (1..=self.steps * LINES_PER_STEP).map(|line| format!("{line}\n")).collect();
        ensure!(output == expected, "{} of {} bytes", output.len(), expected.len());
        Ok(())
    }
}

async fn wait_for_supervisors_to_exit(data: &Path) -> Result<()> {
    eventually("its supervisor ends", EVENT_TIMEOUT, async || {
        ensure!(procfs::supervisors(data)?.is_empty());
        Ok(())
    })
    .await
}

async fn stop_node(cluster: &mut Cluster, index: usize, signal: Signal) -> Result<()> {
    cluster.nodes[index].signal(signal)?;
    let status = cluster.wait_for_exit(index, EVENT_TIMEOUT).await?;
    ensure!(signal == Signal::KILL || status.success(), "{status}");
    Ok(())
}

#[test]
fn command_continues_through_rolling_restarts_and_kills_of_all_nodes() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let mut once = Counter::start(cluster, "once", 7, &[]).await?;
        // One try, so that its failure is final.
        let mut again =
            Counter::start(cluster, "again", 7, &["--delivery", "at-least-once"]).await?;
        for signal in [Signal::TERM, Signal::KILL] {
            for index in 0..3 {
                stop_node(cluster, index, signal).await?;
                once.step().await?;
                again.step().await?;
                cluster.start_and_wait(index).await?;
            }
        }
        for counter in [&mut once, &mut again] {
            counter.step().await?;
            counter.check_result_and_output(cluster).await?;
        }
        Ok(())
    });
}

#[test]
fn command_ending_while_worker_is_down_reports_its_actual_end_time() {
    let plan = Plan::nodes(1).with_option("--slots", "0");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        let mut worker = start_worker(cluster, "a1", &[]).await?;
        for (name, signal) in [("stopped", Signal::TERM), ("killed", Signal::KILL)] {
            let mut counter = Counter::start(cluster, name, 2, &[]).await?;
            counter.step().await?;
            worker.signal(signal)?;
            worker.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
            counter.step().await?;
            wait_for_supervisors_to_exit(&worker.data).await?;
            let marker = cluster.enqueue(&["--sample", "ok"]).await?;
            worker.start(cluster)?;
            counter.check_result_and_output(cluster).await?;
            let run = counter.wait_for_state(cluster, "FAILED").await?;
            let marker = cluster.json(&["runs", &marker.to_string()]).await?;
            let instant =
                |value: &Value| tasks::parse_rfc3339_ms(value.as_str().unwrap_or_default());
            let ended =
                instant(&run["assigned_at"])? + run["ran_ms"].as_i64().context("no run time")?;
            ensure!(ended <= instant(&marker[0]["scheduled_at"])?, "{run} {marker}");
        }
        let log = worker.log();
        for line in
            ["run started", "run continues without this process", "run adopted", "run ended"]
        {
            ensure!(log.contains(line), "no {line:?} in {log}");
        }
        eventually("the attempt files are deleted", EVENT_TIMEOUT, async || {
            ensure!(std::fs::read_dir(worker.data.join("worker/outside"))?.count() == 0);
            Ok(())
        })
        .await
    });
}

#[test]
fn adopted_command_keeps_its_lease_and_obeys_cancel_and_time_limit() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut leased = Counter::start(
            cluster,
            "leased",
            1,
            &["--delivery", "at-least-once", "--lease", "30s"],
        )
        .await?;
        let cancelled = Counter::start(cluster, "cancelled", 1, &[]).await?;
        // It ends after the first lease of the other one.
        let limited = Counter::start(cluster, "limited", 1, &["--time-limit", "32s"]).await?;
        stop_node(cluster, 0, Signal::KILL).await?;
        cluster.start_and_wait(0).await?;
        cluster.cli_ok(&["cancel", &cancelled.run]).await?;
        cancelled.wait_for_state(cluster, "TERMINATED").await?;
        let run = limited.wait_for_state(cluster, "FAILED").await?;
        ensure!(run["reason"].as_str().is_some_and(|why| why.contains("time limit")), "{run}");
        leased.step().await?;
        leased.check_result_and_output(cluster).await
    });
}

#[test]
fn lease_of_a_command_is_renewed_while_its_stopping_node_waits_for_other_runs() {
    let plan = Plan::nodes(1).with_option("--drain-timeout", "60s");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        let flags = ["--delivery", "at-least-once", "--lease", "30s"];
        let mut leased = Counter::start(cluster, "leased", 1, &flags).await?;
        // Longer than the command may run without a renewal.
        cluster.enqueue(&["--name", "other", "--sample", "ok,24000"]).await?;
        let is_running = |run: &Value| run["state"] == "RUNNING";
        cluster.wait_for_run("other", EVENT_TIMEOUT, is_running).await?;
        stop_node(cluster, 0, Signal::TERM).await?;
        cluster.start_and_wait(0).await?;
        leased.step().await?;
        leased.check_result_and_output(cluster).await
    });
}

#[test]
fn process_group_of_an_adopted_command_ends_with_its_supervisor() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let argv = recorder.argv_with_script("start", "sleep 600 & echo $!; wait");
        cluster.enqueue_command(&["--name", "parent"], &argv).await?;
        recorder.wait_for_starts("start", 1, EVENT_TIMEOUT).await?;
        stop_node(cluster, 0, Signal::KILL).await?;
        let supervisors = procfs::supervisors(&cluster.nodes[0].data)?;
        cluster.start_and_wait(0).await?;
        let child: u32 =
            eventually("the adopted command names its child", EVENT_TIMEOUT, async || {
                Ok(cluster.cli_ok(&["logs", "parent"]).await?.trim().parse()?)
            })
            .await?;
        procfs::send_signal(supervisors[0], Signal::KILL)?;
        eventually("the child ends", EVENT_TIMEOUT, async || {
            ensure!(procfs::state(child).unwrap_or('Z') == 'Z');
            Ok(())
        })
        .await
    });
}

#[test]
fn input_is_complete_and_secrets_stay_hidden_after_a_restart() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let secret = "canary-0123456789";
        let set = cluster.cli_with_input(&["secret", "set", "key"], Some(secret.as_bytes()));
        set.await?.expect_success()?;
        let recorder = Recorder::new(cluster.file("starts"))?;
        let go = cluster.file("go");
        let script =
            format!("echo $K; until [ -e {} ]; do sleep 0.05; done; wc -c; echo $K", go.display());
        let task = serde_json::json!({
            "name": "reader",
            "action": {
                "command": recorder.argv_with_script("start", &script),
                "stdin": "x".repeat(60_000),
                "env": {"K": {"secret": "key"}},
            },
        });
        let enqueue = ["enqueue", "-f", "-"];
        cluster
            .cli_with_input(&enqueue, Some(task.to_string().as_bytes()))
            .await?
            .expect_success()?;
        recorder.wait_for_starts("start", 1, EVENT_TIMEOUT).await?;
        stop_node(cluster, 0, Signal::KILL).await?;
        std::fs::write(go, "")?;
        let data = cluster.nodes[0].data.clone();
        wait_for_supervisors_to_exit(&data).await?;
        let file = std::fs::read_dir(data.join("worker/outside"))?.next();
        let bytes = std::fs::read(file.context("no attempt file")??.path())?;
        let text = String::from_utf8_lossy(&bytes);
        ensure!(text.ends_with("***\n") && !text.contains(secret));
        cluster.start_and_wait(0).await?;
        cluster.cli_ok(&["wait", "reader"]).await?;
        let output = cluster.cli_ok(&["logs", "reader"]).await?;
        ensure!(output == "***\n60000\n***\n", "{output}");
        Ok(())
    });
}

#[test]
fn worker_that_returns_without_its_processes_reports_them_at_once() {
    scenario(plan_without_slots(), SCENARIO_TIMEOUT, async |cluster| {
        let mut worker = start_worker(cluster, "a1", &[]).await?;
        let mut once = Counter::start(cluster, "once", 2, &[]).await?;
        let again = Counter::start(cluster, "again", 1, &["--tries", "2"]).await?;
        once.step().await?;
        worker.kill_machine(cluster).await?;
        worker.start(cluster)?;
        await_worker(cluster, "a1", "is back", is_connected).await?;
        // Long before the lease of five minutes is over.
        once.wait_for_state(cluster, "LOST").await?;
        again.recorder.wait_for_starts("start", 2, EVENT_TIMEOUT).await?;
        ensure!(once.recorder.starts_by_note()["start"].len() == 1);
        let output = cluster.cli_ok(&["logs", &once.run]).await?;
        ensure!(output.starts_with("1\n2\n"), "{} bytes", output.len());
        Ok(())
    });
}

#[test]
fn node_running_as_pid_1_drains_commands_then_kills_them_on_sigterm() {
    let plan = Plan::nodes(1).with_option("--drain-timeout", "8s");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        stop_node(cluster, 0, Signal::TERM).await?;
        let mut prefix = vec!["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"];
        if !rustix::process::geteuid().is_root() {
            prefix.push("--map-current-user");
        }
        cluster.nodes[0].set_prefix(prefix.into_iter().map(str::to_owned).collect());
        cluster.start_and_wait(0).await?;
        let mut short = Counter::start(cluster, "short", 1, &[]).await?;
        let long = Counter::start(cluster, "long", 1, &[]).await?;
        let node = procfs::children(cluster.nodes[0].pid()?)?[0];
        procfs::send_signal(node, Signal::TERM)?;
        cluster.nodes[0].wait_for_log("runs cannot survive", EVENT_TIMEOUT).await?;
        short.step().await?;
        ensure!(cluster.wait_for_exit(0, EVENT_TIMEOUT).await?.success());
        cluster.start_and_wait(0).await?;
        short.check_result_and_output(cluster).await?;
        let run = long.wait_for_state(cluster, "FAILED").await?;
        ensure!(run["reason"] == "killed: the worker is stopping", "{run}");
        Ok(())
    });
}
