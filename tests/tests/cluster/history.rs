//! History is not state: what retention keeps, and what a backfill leaves out.

use anyhow::{Result, ensure};
use sched_tests::{Cluster, Plan, eventually, scenario};
use serde_json::Value;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows};

/// Adds a task that runs on each 1 January. Its runs are kept for a second.
async fn enqueue_yearly(cluster: &Cluster, name: &str, flags: &[&str]) -> Result<()> {
    let line = ["--name", name, "--cron", "0 0 1 1 *", "--keep-for", "1s"];
    cluster.enqueue(&[&line[..], flags].concat()).await.map(drop)
}

/// Returns the command that backfills from 2020 on.
fn backfill<'a>(to: &'a str, words: &[&'a str]) -> Vec<&'a str> {
    [&["backfill", "--from", "2020-01-01T00:00Z", "--to", to][..], words].concat()
}

/// Waits until a task has this many runs, and all have ended.
async fn wait_for_kept_runs(cluster: &Cluster, task: &str, count: usize) -> Result<()> {
    eventually("retention has deleted the other runs", EVENT_TIMEOUT, async || {
        let runs = cluster.json(&["runs", task]).await?;
        let has_ended = |run: &Value| run["state"] == "FINISHED" || run["state"] == "FAILED";
        ensure!(rows(&runs)?.len() == count && rows(&runs)?.iter().all(has_ended), "{runs}");
        Ok(())
    })
    .await
}

#[test]
fn retention_keeps_the_last_run_and_a_named_task_that_has_run() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        enqueue_yearly(cluster, "payroll", &["--", "/bin/sh", "-c", "echo no bank; exit 1"])
            .await?;
        cluster.cli(&["run", "payroll", "--wait"]).await?;
        let file = cluster.file("tasks.yaml");
        std::fs::write(&file, "{name: migrate, action: {sample: ok}, policy: {keep_for: 1s}}")?;
        let file = file.display().to_string();
        cluster.cli_ok(&["enqueue", "-f", &file, "--wait"]).await?;
        // It has ended last, so retention has passed the others when it is gone.
        let last = cluster.enqueue(&["--keep-for", "1s", "--sample", "ok"]).await?.to_string();
        eventually("the unnamed task is deleted", EVENT_TIMEOUT, async || {
            ensure!(cluster.cli(&["get", &last]).await?.code != 0);
            Ok(())
        })
        .await?;
        let again = cluster.cli_ok(&["enqueue", "-f", &file]).await?;
        ensure!(again.contains("unchanged"), "{again}");
        let finished = cluster.cli_ok(&["list", "--state", "FINISHED"]).await?;
        ensure!(finished.contains("migrate"), "{finished}");
        wait_for_kept_runs(cluster, "migrate", 1).await?;
        let output = cluster.cli_ok(&["logs", "payroll"]).await?;
        ensure!(output.contains("no bank"), "{output}");
        cluster.cli_ok(&["retry", "payroll"]).await?;

        std::fs::write(&file, "{name: other, action: {sample: ok}}")?;
        let prune = ["enqueue", "-f", &file, "--prune", "all"];
        let pruned = cluster.cli_ok(&prune).await?;
        ensure!(pruned.contains("migrate"), "{pruned}");
        let again = cluster.cli_ok(&prune).await?;
        ensure!(!again.contains("migrate"), "{again}");
        Ok(())
    });
}

#[test]
fn backfill_leaves_out_finished_occurrences_whose_runs_are_deleted() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        enqueue_yearly(cluster, "a", &["--sample", "ok"]).await?;
        cluster.cli_ok(&backfill("2022-06-01T00:00Z", &["a"])).await?;
        wait_for_kept_runs(cluster, "a", 1).await?;
        let ledger = cluster.json(&["ledger", "a"]).await?;
        ensure!(rows(&ledger)?.len() == 2 && ledger[0]["fact"] == "ran", "{ledger}");
        ensure!(ledger[1]["fact"] == "finished" && ledger[1]["count"] == 2, "{ledger}");
        let older = cluster.json(&["ledger", "a", "--before", "2020-06-01T00:00Z"]).await?;
        ensure!(rows(&older)?.len() == 1 && older[0]["count"] == 1, "{older}");

        let planned = cluster.json(&backfill("2023-06-01T00:00Z", &["a", "--dry-run"])).await?;
        ensure!(rows(&planned)?.len() == 1 && planned[0]["run"].is_null(), "{planned}");
        let made = cluster.cli(&backfill("2023-06-01T00:00Z", &["a"])).await?;
        ensure!(made.stdout.lines().count() == 1, "{}", made.stdout);
        ensure!(made.stderr.contains("left out: 3"), "{}", made.stderr);
        let repeated = cluster.json(&backfill("2023-06-01T00:00Z", &["a", "--repeat"])).await?;
        ensure!(rows(&repeated)?.len() == 4, "{repeated}");

        // A task that was removed by mistake comes back with a new id, and without its outcomes.
        cluster.cli_ok(&["dequeue", "a"]).await?;
        enqueue_yearly(cluster, "a", &["--sample", "ok"]).await?;
        let refused = cluster.cli(&backfill("2022-06-01T00:00Z", &["a"])).await?;
        ensure!(refused.code != 0 && refused.stderr.contains("dequeued task 1"), "{refused}");
        cluster
            .cli_ok(&["backfill", "a", "--from", "2023-06-01T00:00Z", "--to", "2024-06-01T00:00Z"])
            .await?;
        cluster.cli_ok(&backfill("2022-06-01T00:00Z", &["a", "--repeat"])).await?;
        Ok(())
    });
}

#[test]
fn ledger_applies_before_ahead_of_the_limit() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.enqueue(&["--name", "a", "--cron", "0 0 1 1 *", "--sample", "ok"]).await?;
        cluster.cli_ok(&backfill("2022-06-01T00:00Z", &["a"])).await?;
        wait_for_kept_runs(cluster, "a", 3).await?;
        let older =
            cluster.json(&["ledger", "a", "--before", "2020-06-01T00:00Z", "--limit", "1"]).await?;
        ensure!(older[0]["fact"] == "ran", "{older}");
        Ok(())
    });
}

#[test]
fn backfill_of_several_tasks_checks_all_first_and_can_be_cancelled() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        for name in ["a", "b"] {
            enqueue_yearly(
                cluster,
                name,
                &["--overlap", "allow", "--require", "gpu=yes", "--sample", "ok"],
            )
            .await?;
        }
        let refused = cluster.cli(&backfill("2021-06-01T00:00Z", &["a", "typo"])).await?;
        ensure!(refused.code != 0 && refused.stderr.contains("typo"), "{}", refused.stderr);
        let made = cluster.json(&backfill("2021-06-01T00:00Z", &["a", "b"])).await?;
        ensure!(rows(&made)?.len() == 4, "{made}");
        cluster.cli_ok(&["run", "a"]).await?;
        let cancelled = cluster.json(&["cancel", "--all", "--backfills", "a", "b"]).await?;
        ensure!(rows(&cancelled)?.len() == 4, "{cancelled}");
        Ok(())
    });
}
