//! The lines of a machine's crontabs as watched tasks. The machine is a folder, with a real
//! stand-in and a real worker. `tests/systemd` has the parts that need systemd and the real cron.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chrono::DateTime;
use rustix::process::Signal;
use sched_cron::Paths;
use sched_cron::attempts::{self, AttemptName, Occasion, StartRecord};
use sched_tests::cli::{self, CliOutput};
use sched_tests::hook::Hook;
use sched_tests::impostor::{FakeWorker, hello};
use sched_tests::worker::Worker;
use sched_tests::{Cluster, Plan, binaries, eventually, scenario};
use serde_json::Value;
use tokio::process::{Child, Command};

/// It includes the wait for the next minute.
const EVENT_TIMEOUT: Duration = Duration::from_secs(100);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(300);

/// A machine named `web`, on which the stand-in is switched on.
struct Machine {
    root: PathBuf,
    user: String,
    worker: Worker,
    stand_in: Option<Child>,
}

impl Machine {
    /// Starts the worker and the stand-in. The stand-in runs the `@reboot` lines at once.
    async fn boot(cluster: &mut Cluster, lines: &str) -> Result<Self> {
        let root = cluster.file("machine");
        for folder in
            ["etc/systemd/system/cron.service.d", "usr/lib/sched", "var/spool/cron/crontabs"]
        {
            fs::create_dir_all(root.join(folder))?;
        }
        symlink("unused", root.join("etc/systemd/system/cron.service.d/sched.conf"))?;
        symlink(binaries::path("sched-cron")?, root.join("usr/lib/sched/sched-cron"))?;

        let user = Command::new("id").arg("-un").output().await?.stdout;
        let user = String::from_utf8(user)?.trim().to_owned();
        let mut worker = Worker::new(cluster, "web", &["--machine", "--slots", "1"]);
        worker.environment.push(("SCHED_CRON_ROOT".into(), root.to_string_lossy().into()));

        let mut machine = Self { root, user, worker, stand_in: None };
        machine.write_crontab(lines)?;
        machine.restart_stand_in().await?;
        machine.worker.start(cluster)?;
        Ok(machine)
    }

    /// Writes the user's crontab. Its jobs run in the machine's top folder.
    fn write_crontab(&self, lines: &str) -> Result<()> {
        let path = self.root.join("var/spool/cron/crontabs").join(&self.user);
        fs::write(&path, format!("HOME={}\n{lines}\n", self.root.display()))?;
        Ok(fs::set_permissions(path, Permissions::from_mode(0o600))?)
    }

    /// Has the crontab read again, without a wait for the next minute.
    async fn restart_stand_in(&mut self) -> Result<()> {
        if let Some(mut running) = self.stand_in.take() {
            running.kill().await?;
        }

        let mut command = Command::new(binaries::path("sched-cron")?);
        command.env_clear().env("SCHED_CRON_ROOT", &self.root).kill_on_drop(true);
        self.stand_in = Some(command.spawn()?);
        Ok(())
    }

    /// Stores the record that the stand-in leaves of a successful start of the first line.
    fn record_start(&self, due_at: &str) -> Result<()> {
        let paths = Paths::below(&self.root);
        let line = sched_cron::inspect(&paths).lines[0].id;
        let at_ms = DateTime::parse_from_rfc3339(due_at)?.timestamp_millis();

        let name = AttemptName { occasion: Occasion::Due(at_ms), line };
        let record = StartRecord { started_at_ms: at_ms, ..StartRecord::default() };
        Ok(attempts::store_ended(&paths, &name, &record, (0, Duration::ZERO), b"")?)
    }

    /// Returns the name of the task for the line that Ansible calls `title`.
    fn task(&self, title: &str) -> String {
        match self.user.as_str() {
            "root" => format!("web.{title}"),
            user => format!("web.{user}~{title}"),
        }
    }

    async fn cli(&self, cluster: &Cluster, arguments: &[&str]) -> Result<CliOutput> {
        let mut command = cluster.command_at(0, arguments)?;
        command.env("SCHED_CRON_ROOT", &self.root);
        cli::run(command, None).await
    }

    async fn wait_for_file(&self, path: &str, part: &str) -> Result<()> {
        eventually(&format!("{path} has {part:?}"), EVENT_TIMEOUT, async || {
            let text = fs::read_to_string(self.root.join(path))?;
            ensure!(text.contains(part), "{text}");
            Ok(())
        })
        .await
    }
}

/// Waits until the output of a command has a line with all of these parts.
async fn wait_for_line(cluster: &Cluster, arguments: &[&str], parts: &[&str]) -> Result<()> {
    eventually(&format!("{arguments:?} shows {parts:?}"), EVENT_TIMEOUT, async || {
        let said = cluster.cli(arguments).await?;
        let has_all = |line: &str| parts.iter().all(|part| line.contains(part));
        ensure!(said.stdout.lines().any(has_all), "{said}");
        Ok(())
    })
    .await
}

async fn wait_for_condition(cluster: &Cluster, task: &str, condition: &str) -> Result<()> {
    wait_for_line(
        cluster,
        &["list", "-o", "wide"],
        &[&format!("{task} "), &format!(" {condition} ")],
    )
    .await
}

async fn list_runs(cluster: &Cluster, task: &str) -> Result<Vec<Value>> {
    Ok(cluster.json(&["runs", task]).await?.as_array().context("a list")?.clone())
}

fn plan() -> Plan {
    Plan::nodes(1).with_option("--slots", "0")
}

// Tier: ci.
#[test]
fn task_of_a_line_is_ok_only_if_its_job_is_known_to_work() {
    let rows = [
        ("healthy", "true", "OK", "", ""),
        ("loud", "echo disk full; exit 1", "FAILING", "exit code 1", "disk full"),
        ("logged", "sh -c 'echo no key; exit 2' >>a.log 2>&1", "FAILING", "exit code 2", "no key"),
        ("muted", "sh -c 'echo no key; exit 3' >/dev/null 2>&1", "FAILING", "exit code 3", ""),
        ("missing", "/nowhere >/dev/null 2>&1", "FAILING", "exit code 127", ""),
        ("killed", "kill -9 $$", "FAILING", "signal 9", ""),
        ("piped", "/nowhere 2>&1 | cat >/dev/null", "UNVERIFIED", "hides the exit code", ""),
        ("guarded", "test -x /nowhere && /nowhere", "UNVERIFIED", "test says no", ""),
        ("replaced", "test -x /bin/sh || /nowhere", "UNVERIFIED", "had nothing to do", ""),
        ("unguarded", "test -x /nowhere || true", "OK", "", ""),
    ];

    scenario(plan(), SCENARIO_TIMEOUT, async |cluster| {
        let hook = Hook::start_as_default(cluster).await?;
        let lines =
            rows.map(|(title, command, ..)| format!("#Ansible: {title}\n@reboot {command}"));
        let machine = Machine::boot(cluster, &lines.join("\n")).await?;

        for (title, _, condition, reason, output) in rows {
            let task = machine.task(title);
            wait_for_condition(cluster, &task, condition).await?;

            let runs = list_runs(cluster, &task).await?;
            ensure!(runs.len() == 1 && runs[0].to_string().contains(reason), "{task}: {runs:?}");
            ensure!(cluster.cli_ok(&["logs", &task]).await?.trim() == output, "{task}");
        }

        let piped_runs = cluster.cli_ok(&["runs", &machine.task("piped")]).await?;
        ensure!(piped_runs.contains(" UNVERIFIED "), "{piped_runs}");

        let status = cluster.json(&["status"]).await?;
        ensure!(status["problems"].as_array().map(Vec::len) == Some(5), "{status}");

        eventually("each failure is told once, with its cause", EVENT_TIMEOUT, async || {
            let messages = hook.received();
            let told: Vec<String> = messages
                .iter()
                .flat_map(|message| message.body["problems"].as_array().into_iter().flatten())
                .map(Value::to_string)
                .collect();

            for (title, _, condition, reason, output) in rows {
                let parts = [&machine.task(title), reason, output];
                let count =
                    told.iter().filter(|text| parts.iter().all(|part| text.contains(part))).count();
                ensure!(count == usize::from(condition == "FAILING"), "{title}: {told:?}");
            }
            ensure!(told.len() == 5, "{told:?}");
            Ok(())
        })
        .await
    });
}

#[test]
fn task_follows_its_line_and_keeps_what_an_operator_has_set() {
    scenario(plan(), SCENARIO_TIMEOUT, async |cluster| {
        let mut machine = Machine::boot(cluster, "#Ansible: report\n@yearly echo daily").await?;
        let task = &machine.task("report");
        wait_for_condition(cluster, task, "NEW").await?;

        for change in [&["update", task, "--cron", "@daily"][..], &["dequeue", task]] {
            cluster
                .cli(change)
                .await?
                .expect_failure(1, &["/var/spool/cron/crontabs/", ":3 on web"])?;
        }
        cluster.cli_ok(&["update", task, "--time-limit", "1h"]).await?;
        cluster.cli_ok(&["run", task, "--wait"]).await?;
        cluster.cli_ok(&["pause", task]).await?;
        machine.wait_for_file("var/lib/sched-cron/overrides.json", &i64::MAX.to_string()).await?;

        machine.write_crontab("#Ansible: report\n#@yearly echo daily")?;
        machine.restart_stand_in().await?;
        wait_for_condition(cluster, task, "GONE").await?;

        machine.write_crontab("#Ansible: report\n@monthly echo summary")?;
        machine.restart_stand_in().await?;
        wait_for_condition(cluster, task, "PAUSED").await?;
        cluster.cli_ok(&["resume", task]).await?;
        cluster.cli_ok(&["run", task, "--wait"]).await?;

        ensure!(cluster.cli_ok(&["logs", task]).await? == "summary\n");
        ensure!(list_runs(cluster, task).await?.len() == 2);
        wait_for_line(cluster, &["get", task], &["time", "limit", "1h"]).await?;
        ensure!(cluster.json(&["export"]).await?.as_array().is_some_and(Vec::is_empty));
        Ok(())
    });
}

#[test]
fn problem_of_a_line_that_is_gone_closes_without_a_claim_of_recovery() {
    scenario(plan(), SCENARIO_TIMEOUT, async |cluster| {
        let hook = Hook::start_as_default(cluster).await?;
        let mut machine = Machine::boot(cluster, "#Ansible: broken\n@reboot /nowhere").await?;
        let wait_for_message = async |text: &str| {
            eventually(text, EVENT_TIMEOUT, async || {
                let messages = hook.received();
                ensure!(messages.iter().any(|message| message.body.to_string().contains(text)));
                Ok(())
            })
            .await
        };
        wait_for_message("exit code 127").await?;

        machine.write_crontab("")?;
        machine.restart_stand_in().await?;
        wait_for_message("is no longer watched on its machine").await?;

        let status = cluster.json(&["status"]).await?;
        ensure!(status["problems"].as_array().is_none_or(Vec::is_empty), "{status}");
        Ok(())
    });
}

#[test]
fn line_runs_without_cluster_and_worker_and_reaches_the_history_once() {
    scenario(plan(), SCENARIO_TIMEOUT, async |cluster| {
        let tick = "#Ansible: tick\n* * * * * echo tick; echo >>ticks";
        let mut machine = Machine::boot(cluster, tick).await?;
        let task = &machine.task("tick");
        machine.wait_for_file("var/lib/sched-cron/tasks.json", task).await?;

        machine.worker.kill9(cluster).await?;
        cluster.kill9(0).await?;
        machine.write_crontab(&format!("{tick}\n#Ansible: added\n* * * * * echo done >added"))?;
        machine.wait_for_file("added", "done").await?;

        // The machine answers for its own job.
        let ask = async |verb| machine.cli(cluster, &["--deadline", "100ms", verb, task]).await;
        ensure!(ask("pause").await?.expect_success()?.contains("is paused"));
        eventually("the machine lists the start", EVENT_TIMEOUT, async || {
            ensure!(ask("runs").await?.stdout.contains("exit status: 0"));
            ensure!(ask("logs").await?.stdout == "tick\n");
            Ok(())
        })
        .await?;

        cluster.start_and_wait(0).await?;
        machine.worker.start(cluster)?;
        wait_for_condition(cluster, &machine.task("added"), "OK").await?;
        wait_for_condition(cluster, task, "PAUSED").await?;

        eventually("each start has one run", EVENT_TIMEOUT, async || {
            let starts = fs::read_to_string(machine.root.join("ticks"))?.lines().count();
            let runs = list_runs(cluster, task).await?;
            let finished = runs.iter().filter(|run| run["state"] == "FINISHED").count();
            let paused = runs.iter().filter(|run| run.to_string().contains("paused on")).count();
            ensure!(
                finished == starts && runs.len() == starts + paused,
                "{starts} starts, {runs:?}"
            );

            let records = fs::read_dir(machine.root.join("var/lib/sched-cron/attempts"))?;
            ensure!(records.count() == 0, "records are left");
            Ok(())
        })
        .await
    });
}

#[test]
fn another_token_gets_the_name_of_a_machine_only_once_that_is_forgotten() {
    scenario(plan(), SCENARIO_TIMEOUT, async |cluster| {
        let mut machine = Machine::boot(cluster, "#Ansible: report\n@yearly report").await?;
        wait_for_condition(cluster, &machine.task("report"), "NEW").await?;
        machine.worker.signal(Signal::TERM)?;
        machine.worker.wait_for_exit(cluster, EVENT_TIMEOUT).await?;

        let created = cluster.cli_ok(&["token", "create", "other", "--role", "worker"]).await?;
        let token = created.split([' ', '=', '\n']).find(|word| word.starts_with("sched_"));
        let token = token.with_context(|| format!("a token in {created}"))?.parse()?;
        let impostor = hello("web", 7, 0, &[]);

        let mut refused = FakeWorker::connect(&cluster.nodes[0], &token, impostor.clone()).await?;
        let first = refused.wait_for_message("an answer", |_| true).await?;
        let reason = first.refused.context("the other token has got the name")?.reason;
        ensure!(reason.contains("workers forget web"), "{reason}");

        cluster.cli_ok(&["workers", "forget", "web"]).await?;
        FakeWorker::open_session(&cluster.nodes[0], &token, impostor).await.map(drop)
    });
}

#[test]
fn backfill_repeats_no_start_that_the_machine_has_yet_to_report() {
    scenario(plan(), SCENARIO_TIMEOUT, async |cluster| {
        let mut machine = Machine::boot(cluster, "#Ansible: tick\n@yearly echo >>ticks").await?;
        let task = &machine.task("tick");
        machine.wait_for_file("var/lib/sched-cron/tasks.json", task).await?;
        machine.worker.kill9(cluster).await?;

        let years = 2020..2026;
        for year in years.clone() {
            machine.record_start(&format!("{year}-01-01T00:00:00Z"))?;
        }
        let range = "--from 2019-12-01T00:00:00Z --to 2025-02-01T00:00:00Z";
        let backfill: Vec<&str> = ["backfill", task].into_iter().chain(range.split(' ')).collect();
        cluster.cli_ok(&backfill).await?;
        machine.worker.start(cluster)?;

        eventually("each occurrence has finished", EVENT_TIMEOUT, async || {
            let runs = list_runs(cluster, task).await?;
            ensure!(runs.len() == years.len(), "{runs:?}");
            ensure!(runs.iter().all(|run| run["state"] == "FINISHED"), "{runs:?}");
            Ok(())
        })
        .await?;
        ensure!(!machine.root.join("ticks").exists(), "the line has started again");
        Ok(())
    });
}

// Tier: ci.
#[test]
fn server_without_a_quorum_alerts_with_the_cause() {
    scenario(Plan::nodes(2).with_option("--slots", "0"), SCENARIO_TIMEOUT, async |cluster| {
        let hook = Hook::start_as_default(cluster).await?;
        let backup = "#Ansible: backup\n* * * * * [ ! -e broken ] || { echo no key; exit 2; }";
        let machine = Machine::boot(cluster, backup).await?;
        let task = &machine.task("backup");
        machine.wait_for_file("var/lib/sched-cron/tasks.json", task).await?;
        cluster.cli_ok(&["run", task, "--wait"]).await?;

        // Only the leader is sure to know of that success.
        let follower = 1 - cluster.leader().await?;
        cluster.kill9(follower).await?;
        fs::write(machine.root.join("broken"), "")?;
        let alert = hook.wait_for_problem("opened failing:1", EVENT_TIMEOUT).await?;
        for part in [task, "exit code 2", "no key", "Last success"] {
            ensure!(alert.body["text"].to_string().contains(part), "{part}: {alert:?}");
        }

        cluster.start_and_wait(follower).await?;
        hook.wait_for_problem("closed cluster:quorum", EVENT_TIMEOUT).await?;
        wait_for_condition(cluster, task, "FAILING").await
    });
}

#[test]
fn running_line_takes_no_slot_outlives_its_worker_and_can_be_cancelled() {
    scenario(plan(), SCENARIO_TIMEOUT, async |cluster| {
        let daemon = "#Ansible: daemon\n@reboot echo up; exec sleep 300";
        let mut machine = Machine::boot(cluster, daemon).await?;
        let task = &machine.task("daemon");
        wait_for_condition(cluster, task, "RUNNING").await?;

        machine.worker.kill9(cluster).await?;
        machine.worker.start(cluster)?;
        wait_for_line(cluster, &["logs", task], &["up"]).await?;
        cluster.cli_ok(&["enqueue", "--sample", "ok", "--wait"]).await?;

        cluster.cli_ok(&["cancel", &format!("{task}:1")]).await?;
        wait_for_line(cluster, &["runs", task], &["TERMINATED"]).await?;
        ensure!(list_runs(cluster, task).await?.len() == 1);
        Ok(())
    });
}

#[test]
fn ignored_crontab_and_job_that_would_run_twice_are_problems() {
    scenario(plan(), SCENARIO_TIMEOUT, async |cluster| {
        let mut machine = Machine::boot(cluster, "@yearly backup --all").await?;
        cluster.cli_ok(&["namespace", "set", "default", "--users", &machine.user]).await?;
        machine
            .cli(cluster, &["import", "crontab", "--from", "debian", "--tz", "UTC", "--apply"])
            .await?
            .expect_success()?;
        wait_for_line(cluster, &["status"], &[":2 on web", "runs twice"]).await?;

        machine.write_crontab("@yearly backup --all\n0 25 * * * report")?;
        machine.restart_stand_in().await?;
        wait_for_line(cluster, &["status"], &["on web, cron ignores all of", "line 3", "hour"])
            .await?;

        eventually("only the task runs the job", EVENT_TIMEOUT, async || {
            let status = cluster.cli_ok(&["status"]).await?;
            ensure!(!status.contains("runs twice"), "{status}");
            Ok(())
        })
        .await
    });
}
