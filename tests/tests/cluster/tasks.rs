//! Commands for tasks, through any node.

use anyhow::{Context, ensure};
use sched_tests::cli::{NOT_FOUND, REFUSED};
use sched_tests::{Plan, Recorder, eventually, scenario, tasks};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, pause_briefly, rows, text};

#[test]
fn any_node_accepts_and_shows_any_task() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let follower = cluster.follower().await?;
        let flags = ["--in", "1h", "--name", "report", "--label", "team=a", "--sample", "ok"];
        let reply = cluster.json_at(follower, &[&["enqueue"], &flags[..]].concat()).await?;
        ensure!(reply["state"] == "QUEUED" && reply["name"] == "report", "{reply}");
        let id = reply["id"].as_u64().context("no id")?.to_string();
        tasks::parse_rfc3339_ms(text(&reply, "next_run")?)?;
        cluster.cli_ok_at(follower, &["run", &id, "--wait"]).await?;
        for index in 0..3 {
            let by_id = cluster.json_at(index, &["get", &id]).await?;
            let by_name = cluster.json_at(index, &["get", "report"]).await?;
            ensure!(by_id == by_name && by_id["state"] == "QUEUED", "{by_id} and {by_name}");
            let list = cluster.json_at(index, &["list", "--label", "team=a"]).await?;
            ensure!(rows(&list)?.len() == 1, "{list}");
            let list = cluster.json_at(index, &["list", "--label", "team=b"]).await?;
            ensure!(rows(&list)?.is_empty(), "{list}");
            let runs = cluster.json_at(index, &["runs", "report"]).await?;
            let run = &rows(&runs)?[0];
            ensure!(run["run"] == format!("{id}:1") && run["state"] == "FINISHED", "{run}");
            for key in [
                "scheduled_at",
                "started_at",
                "ended_at",
                "late_ms",
                "worker",
                "attempts",
                "exit_code",
                "reason",
            ] {
                ensure!(run.get(key).is_some(), "no {key} in {run}");
            }
            let table = cluster.cli_ok_at(index, &["list"]).await?;
            ensure!(table.contains("report"), "{table}");
        }
        Ok(())
    });
}

#[test]
fn tasks_can_be_moved_paused_resumed_and_dequeued() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let argv = recorder.argv("moved");

        // Move a task from tomorrow to now.
        let id = cluster.enqueue_command(&["--in", "24h"], &argv).await?.to_string();
        cluster.cli_ok(&["move", &id, "--in", "200ms"]).await?;
        recorder.wait_for_starts("moved", 1, EVENT_TIMEOUT).await?;
        cluster.cli_ok(&["wait", &id, "--timeout", "10s"]).await?;
        cluster.cli_fails(&["move", &id, "--in", "1h"], REFUSED, &["FINISHED"]).await?;

        // A paused task does not start, and shows its note.
        let argv = recorder.argv("beat");
        cluster.enqueue_command(&["--every", "1s", "--name", "beat"], &argv).await?;
        recorder.wait_for_starts("beat", 2, EVENT_TIMEOUT).await?;
        cluster.cli_ok(&["pause", "beat", "--note", "month end"]).await?;
        let task = cluster.json(&["get", "beat"]).await?;
        ensure!(task.to_string().contains("month end"), "the note is not shown: {task}");
        let paused = recorder.starts_by_note()["beat"].len();
        // A marker task shows that two intervals have passed.
        let argv = recorder.argv("marker");
        cluster.enqueue_command(&["--in", "2500ms"], &argv).await?;
        recorder.wait_for_starts("marker", 1, EVENT_TIMEOUT).await?;
        ensure!(recorder.starts_by_note()["beat"].len() <= paused + 1, "a paused task was started");
        cluster.cli_ok(&["resume", "beat"]).await?;
        let seen = recorder.starts_by_note()["beat"].len();
        recorder.wait_for_starts("beat", seen + 2, EVENT_TIMEOUT).await?;

        // A task paused until a given time resumes by itself.
        pause_briefly(cluster, "beat").await?;
        let seen = recorder.starts_by_note()["beat"].len();
        recorder.wait_for_starts("beat", seen + 2, EVENT_TIMEOUT).await?;

        cluster.cli_ok(&["dequeue", "beat"]).await?;
        let task = cluster.json(&["list", "--state", "QUEUED"]).await?;
        ensure!(rows(&task)?.is_empty(), "a dequeued task is queued: {task}");
        cluster.cli_fails(&["dequeue", "4711"], NOT_FOUND, &["4711"]).await
    });
}

#[test]
fn names_and_request_ids_prevent_duplicates() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let first = cluster.enqueue(&["--in", "1h", "--name", "one", "--sample", "ok"]).await?;
        let taken =
            cluster.cli(&["enqueue", "--in", "1h", "--name", "one", "--sample", "ok"]).await?;
        taken.expect_failure(REFUSED, &["one", &first.to_string()])?;
        // Names are unique only within a namespace.
        cluster
            .cli_ok(&[
                "--namespace",
                "other",
                "enqueue",
                "--in",
                "1h",
                "--name",
                "one",
                "--sample",
                "ok",
            ])
            .await?;

        let request = ["--in", "1h", "--request-id", "order-66", "--sample", "ok"];
        let id = cluster.enqueue(&request).await?;
        for node in 0..3 {
            let again = cluster.json_at(node, &[&["enqueue"], &request[..]].concat()).await?;
            ensure!(again["id"] == id, "a repeated request made a new task: {again}");
        }
        ensure!(cluster.count(&["list"]).await? == 3, "three tasks were accepted");
        Ok(())
    });
}

#[test]
fn runs_of_one_namespace_are_listed() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        for namespace in ["north", "south"] {
            cluster
                .cli_ok(&["--namespace", namespace, "enqueue", "--sample", "ok", "--wait"])
                .await?;
        }
        for (words, expected) in [(&["runs"][..], 2), (&["runs", "--namespace", "north"], 1)] {
            let runs = cluster.json(words).await?;
            ensure!(rows(&runs)?.len() == expected, "{words:?}: {runs}");
        }
        Ok(())
    });
}

#[test]
fn lists_respect_their_limit() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut file = String::new();
        for number in 0..250 {
            file.push_str(&format!(
                "- {{name: t{number}, schedule: {{in: 1h}}, action: {{sample: ok}}}}\n"
            ));
        }
        std::fs::write(cluster.file("tasks.yaml"), file)?;
        let path = cluster.file("tasks.yaml").display().to_string();
        cluster.cli_ok(&["enqueue", "-f", &path]).await?;
        ensure!(cluster.count(&["list", "--limit", "0"]).await? == 250, "0 means all");
        ensure!(cluster.count(&["list", "--limit", "7"]).await? == 7, "7 means 7");
        eventually("status counts them", EVENT_TIMEOUT, async || {
            let status = cluster.json(&["status"]).await?;
            ensure!(status["waiting"] == 250, "{status}");
            Ok(())
        })
        .await
    });
}
