//! The jobs of a worker's own machine: starts without the cluster, and cron's rule for what is
//! news.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use sched_tests::{Cluster, Plan, Worker, eventually, scenario};

use crate::lifecycle::{await_worker, is_connected, start_worker};

const EVENT_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the file `starts` has at least `count` offline starts, and returns their due times.
async fn wait_for_offline_starts(cluster: &Cluster, count: usize) -> Result<Vec<String>> {
    eventually("the worker starts the task alone", EVENT_TIMEOUT, async || {
        let starts = std::fs::read_to_string(cluster.file("starts"))?;
        let times: Vec<_> =
            starts.lines().filter_map(|line| Some(line.split_once(" 0.")?.0.to_owned())).collect();
        ensure!(times.len() >= count, "{starts}");
        Ok(times)
    })
    .await
}

#[test]
fn local_task_starts_without_the_cluster_and_reaches_the_history() {
    scenario(
        Plan::nodes(1).with_option("--slots", "0"),
        Duration::from_secs(240),
        async |cluster| {
            let mut worker = start_worker(cluster, "db", &["--labels", "host=db"]).await?;
            // The output is longer than the part that a report carries.
            let script = format!(
                "echo $SCHED_SCHEDULED_AT $SCHED_ATTEMPT_TOKEN >>{:?}; seq 9999",
                cluster.file("starts")
            );
            let flags = ["--name", "tick", "--every", "2s", "--require", "host=db"];
            cluster.enqueue_command(&flags, &["/bin/sh".into(), "-c".into(), script]).await?;
            ensure!(cluster.cli_ok(&["explain", "tick"]).await?.contains("It is local"));
            let copy = worker.data.join("worker/local-tasks");
            eventually("the worker has stored it", EVENT_TIMEOUT, async || Ok(copy.metadata()?))
                .await?;

            cluster.kill9(0).await?;
            wait_for_offline_starts(cluster, 2).await?;
            worker.signal(Signal::TERM)?;
            worker.wait_for_exit(cluster, EVENT_TIMEOUT).await?;
            let before = wait_for_offline_starts(cluster, 2).await?.len();
            worker.start(cluster)?;
            let times = wait_for_offline_starts(cluster, before + 2).await?;

            cluster.start_and_wait(0).await?;
            let run = eventually("the history has these runs", EVENT_TIMEOUT, async || {
                let runs = cluster.json(&["runs", "tick", "--state", "finished"]).await?;
                let runs = runs.as_array().context("a list")?.iter();
                let offline: Vec<_> =
                    runs.filter(|run| run["reason"] == "started without the cluster").collect();
                ensure!(
                    times.iter().all(|at| offline.iter().any(|run| run["scheduled_at"] == *at)),
                    "{times:?} {offline:?}"
                );
                Ok(offline[0]["run"].as_str().context("an id")?.to_owned())
            })
            .await?;
            ensure!(cluster.cli_ok(&["logs", &run]).await?.lines().count() == 9999);

            worker.kill9(cluster).await?;
            let starts = std::fs::read_to_string(cluster.file("starts"))?;
            ensure!(
                starts.lines().map(|line| line.split(' ').next()).collect::<BTreeSet<_>>().len()
                    == starts.lines().count(),
                "{starts}"
            );
            eventually("a pause names the worker that it cannot reach", EVENT_TIMEOUT, async || {
                let said = cluster.cli(&["pause", "tick"]).await?;
                ensure!(said.stderr.contains("no contact with db"), "{said}");
                Ok(())
            })
            .await
        },
    );
}

#[test]
fn command_like_cron_is_finished_only_after_exit_code_0() {
    scenario(Plan::nodes(1), Duration::from_secs(120), async |cluster| {
        for (script, variable, state) in [
            ("grep fatal /dev/null", "A=b", "TERMINATED"),
            ("du -sh /dev/null", "A=b", "FINISHED"),
            ("echo done", "MAILTO=", "FINISHED"),
            ("echo no space; exit 1", "MAILTO=", "FAILED"),
            ("tar -tf /nowhere >/dev/null 2>&1", "A=b", "FAILED"),
            ("/nowhere >/dev/null 2>&1", "A=b", "FAILED"),
            ("/etc/passwd >/dev/null 2>&1", "A=b", "FAILED"),
            ("command -v nowhere >/dev/null && nowhere", "A=b", "TERMINATED"),
            ("cd / && type nowhere >/dev/null 2>&1 && nowhere", "A=b", "TERMINATED"),
            ("/nowhere --type full >/dev/null 2>&1", "A=b", "FAILED"),
            ("kill -9 $$", "A=b", "FAILED"),
        ] {
            let argv = ["/bin/sh", "-c", script].map(str::to_owned);
            let task = cluster.enqueue_command(&["--like-cron", "--env", variable], &argv).await?;
            cluster
                .wait_for_run(&task.to_string(), EVENT_TIMEOUT, |run| run["state"] == state)
                .await
                .context(script)?;
            let runs = cluster.cli_ok(&["runs", &task.to_string()]).await?;
            ensure!(runs.contains("printed output") == script.starts_with("du"), "{runs}");
        }
        Ok(())
    });
}

#[test]
fn worker_that_is_revoked_while_it_is_down_gives_up_its_local_tasks() {
    scenario(Plan::nodes(1).with_option("--slots", "0"), EVENT_TIMEOUT * 2, async |cluster| {
        let create = ["token", "create", "db", "--role", "worker", "--labels", "host=db"];
        let created = cluster.cli_ok(&create).await?;
        let token = created.split([' ', '=', '\n']).find(|word| word.starts_with("sched_"));

        let mut worker = Worker::new(cluster, "db", &["--labels", "host=db"]);
        worker.token = Some(token.with_context(|| format!("a token in {created}"))?.parse()?);
        worker.start(cluster)?;
        await_worker(cluster, "db", "is there", is_connected).await?;

        let flags = ["--name", "marked", "--every", "1h", "--require", "host=db"];
        cluster.enqueue_command(&flags, &["/bin/true".into()]).await?;

        let copy = worker.data.join("worker/local-tasks");
        let has_task = || {
            String::from_utf8_lossy(&std::fs::read(&copy).unwrap_or_default()).contains("marked")
        };
        eventually("the worker has stored it", EVENT_TIMEOUT, async || {
            ensure!(has_task());
            Ok(())
        })
        .await?;

        worker.kill9(cluster).await?;
        cluster.cli_ok(&["token", "revoke", "--name", "db"]).await?;
        worker.start(cluster)?;
        eventually("the worker has deleted it", EVENT_TIMEOUT, async || {
            ensure!(!has_task());
            Ok(())
        })
        .await
    });
}

#[test]
fn error_in_the_middle_of_a_long_output_outlives_its_worker() {
    scenario(Plan::nodes(1).with_option("--slots", "0"), EVENT_TIMEOUT, async |cluster| {
        let mut worker = start_worker(cluster, "db", &[]).await?;
        let script = "seq 90000; echo 'tar: x: Cannot open' >&2; seq 90000; exit 2";
        cluster.cli(&["enqueue", "--name=backup", "--wait", "--", "/bin/sh", "-c", script]).await?;
        worker.kill9(cluster).await?;

        let output = cluster.json(&["get", "backup:1"]).await?["output_tail"].to_string();
        ensure!(output.contains("tar: x: Cannot open") && output.contains("90000"), "{output}");
        Ok(())
    });
}
