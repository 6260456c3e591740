//! Settings and task definitions are the same on every node, and survive a new leader.

use std::time::Duration;

use anyhow::{Result, ensure};
use sched_tests::cli::{NOT_FOUND, USAGE};
use sched_tests::{Cluster, Plan, Recorder, scenario};
use serde_json::Value;

use crate::SCENARIO_TIMEOUT;

/// Timeout for something that is due now.
const EVENT_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the defaults that a task took from the cluster's settings.
async fn defaults(cluster: &Cluster, task: &str) -> Result<Value> {
    Ok(cluster.json(&["get", task]).await?["policy_defaults"].clone())
}

#[test]
fn settings_are_replicated_and_do_not_change_existing_tasks() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        cluster.enqueue(&["--manual", "--name", "old", "--sample", "ok"]).await?;
        let follower = cluster.follower().await?;
        cluster
            .cli_ok_at(
                follower,
                &["config", "set", "tries=3", "retry_delay=1s", "overlap=queue-one"],
            )
            .await?;
        let leader = cluster.kill_leader().await?;
        for index in (0..3).filter(|index| *index != leader) {
            let settings =
                cluster.cli_ok_at(index, &["config", "list", "--deadline", "15s"]).await?;
            ensure!(settings.contains("queue-one"), "node {index} has lost a setting");
        }
        cluster.enqueue(&["--manual", "--name", "new", "--sample", "ok"]).await?;
        cluster.enqueue(&["--manual", "--name", "own", "--tries", "2", "--sample", "ok"]).await?;
        let old = defaults(cluster, "old").await?;
        let new = defaults(cluster, "new").await?;
        let own = defaults(cluster, "own").await?;
        ensure!(old["tries"] == "1" && old["overlap"] == "skip", "{old}");
        ensure!(new["tries"] == "3" && new["overlap"] == "queue-one", "{new}");
        ensure!(own.get("tries").is_none() && own["retry_delay"] == "1s", "{own}");
        let line = ["config", "set", "task_max_tries=3"];
        let refused = cluster.cli(&line).await?;
        refused.expect_failure(USAGE, &["task_max_tries", "retry_delay"])?;
        cluster.start_and_wait(leader).await
    });
}

#[test]
fn changed_definition_applies_from_the_next_run() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let before = recorder.argv("before");
        cluster.enqueue_command(&["--manual", "--name", "x"], &before).await?;
        cluster.cli_ok(&["run", "x", "--wait"]).await?;
        recorder.wait_for_starts("before", 1, EVENT_TIMEOUT).await?;
        let follower = cluster.follower().await?;
        let after = recorder.argv("after");
        let mut update = vec!["update", "x", "--label", "a=b", "--"];
        update.extend(after.iter().map(String::as_str));
        cluster.cli_ok_at(follower, &update).await?;
        cluster.cli_ok(&["run", "x", "--wait"]).await?;
        recorder.wait_for_starts("after", 1, EVENT_TIMEOUT).await?;

        // A change is one generation, also while the scheduler is shut down.
        cluster.cli_ok(&["shutdown"]).await?;
        cluster.cli_ok(&["update", "x", "--owner", "ann"]).await?;
        let changed = cluster.json(&["get", "x"]).await?;
        ensure!(changed["owner"] == "ann", "{changed}");
        cluster.cli_ok(&["start"]).await?;
        let started = cluster.json(&["get", "x"]).await?;
        ensure!(started["generation"] == changed["generation"], "{changed}, then {started}");

        let deleted = cluster.json(&["delete-history", "x", "--yes"]).await?;
        ensure!(deleted["runs"] == 2, "{deleted}");
        ensure!(cluster.count(&["runs", "x"]).await? == 0, "nothing is left");
        cluster.cli_fails(&["update", "nobody", "--tries", "2"], NOT_FOUND, &["nobody"]).await?;
        Ok(())
    });
}

#[test]
fn history_of_one_group_key_is_deleted_alone() {
    scenario(Plan::nodes(1), EVENT_TIMEOUT, async |cluster| {
        cluster.enqueue(&["--name", "shop.sync", "--manual", "--queue", "shop", "--job"]).await?;
        for customer in ["gone", "staying", "gone"] {
            cluster.cli_ok(&["run", "shop.sync", "--args", "{}", "--group-key", customer]).await?;
        }
        for run in ["shop.sync:1", "shop.sync:2", "shop.sync:3"] {
            cluster.cli_ok(&["cancel", run]).await?;
        }

        let delete = ["delete-history", "shop.sync", "--group-key", "gone", "--yes"];
        let deleted = cluster.json(&delete).await?;
        ensure!(deleted["runs"] == 2, "{deleted}");
        cluster.cli_ok(&["get", "shop.sync:2"]).await.map(drop)
    });
}

#[test]
fn mistakes_that_would_fail_a_run_are_warned_of() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let set =
            cluster.cli_with_input(&["secret", "set", "db"], Some(&b"open sesame"[..])).await?;
        set.expect_success()?;
        let hook = "https://example.org/#secret=hook";
        let mistakes: [(&[&str], &str); 5] = [
            (&["--secret-env", "A=bd", "--", "true"], "secret \"bd\" does not exist"),
            (
                &["--secret-env", "A=db", "--", "true"],
                "\"db\" does not exist in namespace \"shop\"",
            ),
            (&["--notify", hook, "--", "true"], "secret \"hook\" does not exist"),
            (&["--", "cd /tmp && ls | wc -l"], "/bin/sh -c"),
            (&["--", "/bin/echo hello"], "is one word"),
        ];
        for (number, (flags, expected)) in mistakes.into_iter().enumerate() {
            let name = format!("task-{number}");
            for line in [
                [&["enqueue", "--manual", "--name", &name, "--dry-run"][..], flags].concat(),
                [&["enqueue", "--manual", "--name", &name][..], flags].concat(),
                vec!["update", &name, "--tries", "2"],
                vec!["explain", &name],
            ] {
                let said = cluster.cli(&[&["-n", "shop"][..], &line[..]].concat()).await?;
                let text = if line[0] == "explain" { &said.stdout } else { &said.stderr };
                ensure!(said.code == 0 && text.contains(expected), "{said}");
            }
        }
        let fine = ["enqueue", "--manual", "--secret-env", "A=db", "--", "/opt/My App/run"];
        let said = cluster.cli(&fine).await?;
        ensure!(said.code == 0 && !said.stderr.contains("warning"), "{said}");
        Ok(())
    });
}
