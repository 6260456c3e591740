//! Tasks that follow others: what they get from them, and what becomes of them when those change.

use anyhow::{Result, ensure};
use sched_tests::hook::Hook;
use sched_tests::{Cluster, Plan, eventually, scenario};
use sched_trust::Token;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text};

/// Enqueues a shell script. Flags are separated by spaces.
async fn enqueue_script(cluster: &Cluster, flags: &str, script: &str) -> Result<u64> {
    let flags: Vec<&str> = flags.split(' ').collect();
    let argv = ["/bin/sh", "-c", script].map(str::to_owned);
    cluster.enqueue_command(&flags, &argv).await
}

#[test]
fn follower_of_a_backfill_gets_each_day_with_its_result() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let script = r#"printf %.10s "$SCHED_SCHEDULED_AT" > "${SCHED_RESULT:-/dev/null}""#;
        let flags = ["--name", "extract", "--cron", "0 0 1 1 *", "--tz", "UTC"];
        let argv = ["/bin/sh", "-c", script].map(str::to_owned);
        let extract = cluster.enqueue_command(&flags, &argv).await?;
        let script = concat!(
            r#"echo "$SCHED_SCHEDULED_AT"; "#,
            r#"echo "after $SCHED_AFTER_RUN got $(cat "$SCHED_INPUTS/extract")""#,
        );
        let load = enqueue_script(cluster, "--name load --after-each extract", script).await?;
        let from = "2020-12-31T00:00:00Z";
        let to = "2023-01-02T00:00:00Z";
        cluster.cli_ok(&["backfill", "extract", "--from", from, "--to", to]).await?;
        for number in 1..=3 {
            let run = format!("{load}:{number}");
            let run = cluster.wait_for_state(&run, "FINISHED", EVENT_TIMEOUT).await?;
            let said = text(&run, "output_tail")?;
            let day = format!("202{number}-01-01");
            ensure!(said.starts_with(&day), "{run}");
            ensure!(said.contains(&format!("after {extract}:{number} got {day}")), "{run}");
        }

        let create = ["token", "create", "wall", "--program", "--role=viewer"];
        let viewer: Token = text(&cluster.json(&create).await?, "token")?.parse()?;
        let get = ["--output", "json", "get", &format!("{extract}:1")];
        ensure!(cluster.cli(&get).await?.json()?["result"] == "2021-01-01");
        ensure!(cluster.cli_as(&viewer, &get).await?.json()?["result"] == "(hidden)");
        eventually("the result files are deleted", EVENT_TIMEOUT, async || {
            ensure!(std::fs::read_dir(cluster.nodes[0].data.join("worker/results"))?.count() == 0);
            Ok(())
        })
        .await
    });
}

#[test]
fn end_of_a_follower_is_announced_when_its_parent_is_dequeued() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let hook = Hook::start().await?;
        enqueue_script(cluster, "--name dump --manual", "true").await?;
        let flags = format!("--name upload --after-each dump --notify {}", hook.url);
        enqueue_script(cluster, &flags, "true").await?;
        let dequeued = cluster.cli(&["dequeue", "dump"]).await?;
        ensure!(dequeued.stderr.contains("upload"), "{dequeued}");
        let sent = hook.wait_for_problem("opened missed:2", crate::alerts::MESSAGE_TIMEOUT).await?;
        ensure!(sent.body.to_string().contains("which it follows"), "{sent:?}");
        let check = cluster.cli(&["check"]).await?;
        ensure!(check.stdout.contains("runs no more"), "{check}");
        Ok(())
    });
}

#[test]
fn export_has_the_present_name_of_a_parent() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        enqueue_script(cluster, "--name dump --manual", "true").await?;
        enqueue_script(cluster, "--name upload --after-each dump", "true").await?;
        cluster.cli_ok(&["update", "dump", "--name", "dump-shop"]).await?;
        let exported = cluster.json(&["export", "upload"]).await?;
        ensure!(exported[0]["schedule"]["after_each"][0] == "dump-shop", "{exported}");
        let file = cluster.file("upload.json");
        std::fs::write(&file, exported.to_string())?;
        let applied = cluster.json(&["enqueue", "-f", &file.display().to_string()]).await?;
        ensure!(rows(&applied)?[0]["result"] == "unchanged", "{applied}");
        Ok(())
    });
}

#[test]
fn export_warns_of_tasks_that_another_cluster_would_repeat_or_refuse() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli_ok(&["enqueue", "--name", "migrate", "--sample", "ok", "--wait"]).await?;
        enqueue_script(cluster, "--name approve --manual", "true").await?;
        enqueue_script(cluster, "--name deploy --after migrate,approve", "true").await?;
        let all = cluster.cli(&["export"]).await?;
        ensure!(all.code == 0 && all.stderr.contains("deploy depends on migrate"), "{all}");
        ensure!(!all.stderr.contains("approve"), "{all}");
        let ended = cluster.cli(&["export", "migrate"]).await?;
        ensure!(ended.stderr.contains("would run it again"), "{ended}");
        Ok(())
    });
}

#[test]
fn children_get_the_inputs_of_their_parent() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        // This waits for the node's worker.
        crate::run_on_each_node(cluster).await?;
        let yearly = "--every 365d --anchor 2020-01-01T00:00:00Z";
        enqueue_script(
            cluster,
            &format!("--name build {yearly}"),
            r#"printf v7 > "$SCHED_RESULT""#,
        )
        .await?;
        let mut tasks = Vec::new();
        for flags in [
            "--name after --after-each build".to_owned(),
            format!("--name needs {yearly} --needs build"),
        ] {
            let script = r#"test "$(cat "$SCHED_INPUTS/build")" = v7"#;
            tasks.push(enqueue_script(cluster, &format!("{flags} --each-worker"), script).await?);
        }
        let day = "2020-01-01T00:00:00Z";
        cluster.cli_ok(&["backfill", "needs", "build", "--from", day, "--to", day]).await?;
        for task in tasks {
            cluster.wait_for_state(&format!("{task}:2"), "FINISHED", EVENT_TIMEOUT).await?;
        }
        Ok(())
    });
}
