//! Commands for runs (retry, cancel, logs, wait), and the results that executors report.
//!
//! Tier: quick.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use sched_tests::cli::{self, NOT_FOUND, REFUSED};
use sched_tests::http::Server;
use sched_tests::{Plan, Recorder, eventually, scenario, share};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text};

#[test]
fn failed_runs_are_shown_and_retried() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        // Fails until a file exists.
        let flag = cluster.file("mended").display().to_string();
        let script = format!("echo looking; test -e {flag} || {{ echo broken >&2; exit 3; }}");
        let failed = cluster
            .cli(&["enqueue", "--name", "fragile", "--wait", "--", "/bin/sh", "-c", &script])
            .await?;
        ensure!(failed.code == REFUSED, "--wait exits with 1 when the task failed: {failed}");
        let runs = cluster.json(&["runs", "--state", "FAILED"]).await?;
        let run = &rows(&runs)?[0];
        ensure!(run["exit_code"] == 3 && run["state"] == "FAILED", "{run}");
        let name = text(run, "run")?.to_owned();
        let output = cluster.cli_ok(&["logs", &name]).await?;
        ensure!(output == "looking\nbroken\n", "{output:?}");
        ensure_code(cluster.cli(&["wait", &name]).await?, REFUSED)?;

        std::fs::write(&flag, "")?;
        cluster.cli_ok(&["retry", &name]).await?;
        cluster.cli_ok(&["wait", &name, "--timeout", "10s"]).await?;
        let task = cluster.json(&["get", "fragile"]).await?;
        ensure!(task["state"] == "FINISHED", "{task}");
        cluster.cli_fails(&["retry", &name], REFUSED, &["FINISHED"]).await?;
        cluster.cli_fails(&["retry", "1:99"], NOT_FOUND, &["1:99"]).await
    });
}

#[test]
fn commands_record_processor_time_and_peak_memory() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        // The loop ends after a second of processor time.
        let script =
            "dd if=/dev/zero of=/dev/null bs=64M count=1; (ulimit -t 1; while :; do :; done); true";
        let id = cluster.enqueue(&["--", "/bin/sh", "-c", script]).await?;
        cluster.cli_ok(&["wait", &id.to_string()]).await?;
        let name = format!("{id}:1");
        let run = cluster.json(&["get", &name]).await?;
        for figures in [&run, &run["attempt_list"][0]] {
            let is_within = |key: &str, least: u64, most: u64| {
                figures[key].as_u64().is_some_and(|n| (least..most).contains(&n))
            };
            ensure!(is_within("cpu_ms", 500, 10_000), "{run}");
            ensure!(is_within("memory_peak_bytes", 64 << 20, 128 << 20), "{run}");
        }
        let shown = cluster.cli_ok(&["get", &name]).await?;
        ensure!(shown.contains("processor time") && shown.contains(" MiB"), "{shown}");

        let id = cluster.enqueue(&["--sample", "ok"]).await?;
        cluster.cli_ok(&["wait", &id.to_string()]).await?;
        let run = cluster.json(&["get", &format!("{id}:1")]).await?;
        ensure!(run.get("cpu_ms").is_none() && run.get("memory_peak_bytes").is_none(), "{run}");
        Ok(())
    });
}

#[test]
fn retries_snoozes_and_time_limits_apply() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let argv = recorder.argv_with_script("tries", "exit 1");
        let id = cluster
            .enqueue_command(&["--tries", "3", "--retry-delay", "200ms"], &argv)
            .await?
            .to_string();
        let starts = recorder.wait_for_starts("tries", 3, EVENT_TIMEOUT).await?;
        ensure!(starts.iter().map(|start| start.attempt).eq(1..=3), "{starts:?}");
        let ended = cluster.cli(&["wait", &id, "--timeout", "10s"]).await?;
        ensure_code(ended, REFUSED)?;
        let runs = cluster.json(&["runs", &id]).await?;
        ensure!(rows(&runs)?.len() == 1, "tries are attempts of one run: {runs}");

        // Exit code 75 snoozes the run without using up a try.
        let argv = recorder.argv_with_script("delay", "exit 75");
        cluster.enqueue_command(&[], &argv).await?;
        let run = recorder.wait_for_starts("delay", 1, EVENT_TIMEOUT).await?.remove(0).run;
        eventually("the run is delayed", EVENT_TIMEOUT, async || {
            let shown = cluster.json(&["get", &run]).await?;
            ensure!(
                shown["state"] == "PENDING" && text(&shown, "reason")?.contains("75"),
                "{shown}"
            );
            Ok(())
        })
        .await?;

        // The whole process tree is killed.
        let argv = recorder.argv_with_script(
            "limit",
            &format!("( exec sleep 600 ) & sleep 600; : >'{}'", recorder.path().display()),
        );
        let id = cluster.enqueue_command(&["--time-limit", "500ms"], &argv).await?.to_string();
        let ended = cluster.cli(&["wait", &id, "--timeout", "20s"]).await?;
        ensure_code(ended, REFUSED)?;
        let run = cluster.json(&["runs", &id]).await?[0].clone();
        ensure!(text(&run, "reason")?.contains("limit"), "{run}");
        Ok(())
    });
}

#[test]
fn running_run_can_be_cancelled_and_killed() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        for (note, verb) in [("cancel", "cancel"), ("kill", "dequeue")] {
            let argv = recorder.argv_with_script(note, "exec sleep 600");
            let id = cluster.enqueue_command(&[], &argv).await?.to_string();
            let run = recorder.wait_for_starts(note, 1, EVENT_TIMEOUT).await?.remove(0).run;
            let arguments = if verb == "cancel" {
                vec!["cancel", &run]
            } else {
                vec!["dequeue", &id, "--kill"]
            };
            cluster.cli_ok(&arguments).await?;
            cluster.wait_for_state(&run, "TERMINATED", EVENT_TIMEOUT).await?;
        }
        Ok(())
    });
}

#[test]
fn cancel_all_ends_running_and_deferred_runs_and_keeps_the_task() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let argv = recorder.argv_with_script("a", "exec sleep 600");
        let id = cluster
            .enqueue_command(&["--manual", "--name", "a", "--overlap", "queue-all"], &argv)
            .await?;
        for _ in 0..3 {
            cluster.cli_ok(&["run", "a"]).await?;
        }
        recorder.wait_for_starts("a", 1, EVENT_TIMEOUT).await?;
        for (change, warns) in [("--time-limit=1h", true), ("--owner=ann", false)] {
            let said = cluster.cli(&["update", "a", change]).await?;
            ensure!(said.stderr.contains("old time limit") == warns, "{said}");
        }
        let cancelled = cluster.json(&["cancel", "--all", "a"]).await?;
        let expected =
            [1, 2, 3].map(|number| json!({ "run": format!("{id}:{number}"), "task": id }));
        ensure!(cancelled == json!(expected), "{cancelled}");
        eventually(
            "all are terminated, and only the first was started",
            EVENT_TIMEOUT,
            async || {
                let runs = cluster.json(&["runs", "a", "--state", "terminated"]).await?;
                let attempts: Vec<_> = rows(&runs)?.iter().map(|run| &run["attempts"]).collect();
                ensure!(attempts == [0, 0, 1], "{runs}");
                Ok(())
            },
        )
        .await?;
        ensure!(cluster.json(&["cancel", "--all", "a"]).await? == json!([]));
        cluster.cli_ok(&["run", "a"]).await?;
        let follower = &cluster.nodes[cluster.follower().await?];
        let reply = follower.http(("POST", "/v1/tasks/a/cancel"), &[], "").await?.json()?;
        ensure!(reply["runs"][0]["run"] == format!("{id}:4"), "{reply}");
        Ok(())
    });
}

#[test]
fn runs_are_filtered_by_queue_label_and_time() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let images = cluster.enqueue(&["--queue", "images", "--label", "team=a"]).await?;
        cluster.enqueue(&["--queue", "mails"]).await?;
        cluster.enqueue(&["--sample", "ok"]).await?;
        let count = async |filter: &[&str]| {
            Ok::<_, anyhow::Error>(rows(&cluster.json(&[&["runs"], filter].concat()).await?)?.len())
        };
        eventually("each task has a run", EVENT_TIMEOUT, async || {
            ensure!(count(&["--since", "1h"]).await? == 3);
            Ok(())
        })
        .await?;
        ensure!(count(&["--until", "1h"]).await? == 0 && count(&["--queue", "other"]).await? == 0);
        let listed = cluster.json(&["runs", "--queue", "images"]).await?;
        ensure!(rows(&listed)?.len() == 1 && listed[0]["task"] == images, "{listed}");
        ensure!(cluster.json(&["runs", "--label", "team=a"]).await? == listed);
        let reply = cluster.nodes[0].http(("GET", "/v1/runs?queue=images"), &[], "").await?;
        ensure!(reply.json()?["runs"] == listed);
        Ok(())
    });
}

#[test]
fn output_is_followed_through_any_node() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let go = cluster.file("go");
        rustix::fs::mknodat(
            rustix::fs::CWD,
            &go,
            rustix::fs::FileType::Fifo,
            rustix::fs::Mode::RWXU,
            0,
        )?;
        share::allow_command_access(&go)?;
        // Prints a line, waits for input, and prints another.
        let more = format!("echo first; read -r word <'{}'; echo \"second $word\"", go.display());
        let argv = recorder.argv_with_script("talk", &more);
        cluster.enqueue_command(&["--name", "talk"], &argv).await?;
        let run = recorder.wait_for_starts("talk", 1, EVENT_TIMEOUT).await?.remove(0).run;

        let mut followers = Vec::new();
        for (index, node) in cluster.nodes.iter().enumerate() {
            let mut follower = cluster.command_at(index, &["logs", "-f", &run])?;
            let mut child = follower.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
            let mut lines =
                BufReader::new(child.stdout.take().context("a pipe was asked for")?).lines();
            let first = timeout(EVENT_TIMEOUT, lines.next_line())
                .await
                .with_context(|| format!("nothing from {}", node.name))??;
            ensure!(first.as_deref() == Some("first"), "{first:?} through {}", node.name);
            followers.push((child, lines));
        }
        tokio::fs::write(&go, "word\n").await?;
        for (mut child, mut lines) in followers {
            let second = timeout(EVENT_TIMEOUT, lines.next_line())
                .await
                .context("the second line does not come")??;
            ensure!(second.as_deref() == Some("second word"), "{second:?}");
            ensure!(
                timeout(EVENT_TIMEOUT, lines.next_line())
                    .await
                    .context("the end does not come")??
                    .is_none(),
                "more than was said"
            );
            ensure!(
                timeout(EVENT_TIMEOUT, child.wait()).await??.success(),
                "logs -f ends well when the run does"
            );
        }
        // The output remains available, in full and in part.
        ensure!(
            cluster.cli_ok(&["logs", "talk"]).await? == "first\nsecond word\n",
            "the whole output"
        );
        ensure!(
            cluster.cli_ok(&["logs", "talk", "--tail", "5"]).await? == "word\n",
            "the end of it"
        );
        Ok(())
    });
}

#[test]
fn http_sample_and_command_results_are_reported() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let server = Server::start(|request| {
            if request.contains(" /fine ") {
                ("200 OK", String::new())
            } else {
                ("404 Not Found", String::new())
            }
        })
        .await?;
        let well = cluster
            .enqueue(&["--http", &format!("POST {}/fine", server.url), "--body", "hello"])
            .await?
            .to_string();
        cluster.cli_ok(&["wait", &well, "--timeout", "10s"]).await?;
        let run = cluster.json(&["runs", &well]).await?[0].clone();
        ensure!(run["exit_code"] == 200, "the status is the exit code: {run}");
        let asked = server.requests()[0].to_ascii_lowercase();
        ensure!(asked.starts_with("post /fine ") && asked.ends_with("hello"), "{asked}");
        ensure!(
            asked.contains(&format!("idempotency-key: {well}:1")),
            "the run's identity goes along: {asked}"
        );
        let gone = cluster.enqueue(&["--http", &format!("{}/gone", server.url)]).await?.to_string();
        ensure_code(cluster.cli(&["wait", &gone, "--timeout", "10s"]).await?, REFUSED)?;
        let run = cluster.json(&["runs", &gone]).await?[0].clone();
        ensure!(run["exit_code"] == 404, "{run}");
        let sample = cluster.enqueue(&["--sample", "fail,50"]).await?.to_string();
        ensure_code(cluster.cli(&["wait", &sample, "--timeout", "10s"]).await?, REFUSED)?;
        let missing = cluster.enqueue(&["--", "/no/such/program"]).await?.to_string();
        ensure_code(cluster.cli(&["wait", &missing, "--timeout", "10s"]).await?, REFUSED)?;
        let run = cluster.json(&["runs", &missing]).await?[0].clone();
        ensure!(text(&run, "reason")?.contains("/no/such/program"), "{run}");
        Ok(())
    });
}

fn ensure_code(ran: cli::CliOutput, code: i32) -> Result<()> {
    ensure!(ran.code == code, "expected exit code {code}: {ran}");
    Ok(())
}

#[test]
fn steps_are_listed_answered_and_repeated() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let log = cluster.file("steps");
        let script = "for name in dump check; do \
            \"$0\" step run $name -- /bin/sh -c \"echo $name >> $1\"; done
            \"$0\" step wait approval --timeout 1h --prompt 'Migrate now?'
            \"$0\" step wait region --text --timeout 1h";
        let paths = ["schedcli".to_owned(), log.display().to_string()];
        cluster
            .enqueue(&["--name", "migrate", "--", "/bin/sh", "-ec", script, &paths[0], &paths[1]])
            .await?;
        let is_suspended = |run: &serde_json::Value| run["pending"] == "suspended";
        cluster.wait_for_run("migrate", EVENT_TIMEOUT, is_suspended).await?;
        let shown = cluster.cli_ok(&["get", "migrate:1"]).await?;
        ensure!(
            ["(suspended)", "approval  wait  open", "Migrate now?"]
                .iter()
                .all(|part| shown.contains(part)),
            "{shown}"
        );
        let status = cluster.cli_ok(&["status"]).await?;
        ensure!(status.contains("APPROVAL") && !status.contains("PROBLEM"), "{status}");
        cluster.cli_ok(&["check"]).await?;

        ensure!(cluster.cli_ok(&["retry", "migrate", "--from", "check"]).await? == "1:1\n");
        cluster.wait_for_run("migrate", EVENT_TIMEOUT, is_suspended).await?;
        ensure!(std::fs::read_to_string(&log)? == "dump\ncheck\ncheck\n");

        let early = cluster.cli(&["answer", "migrate:1", "region", "eu west"]).await?;
        ensure!(early.code == 0 && early.stderr.contains("warning"), "{early}");
        cluster.cli_ok(&["answer", "migrate", "region", "-1"]).await?;
        ensure!(
            cluster
                .cli(&["answer", "migrate", "approval", "n"])
                .await?
                .stderr
                .contains("only yes or no")
        );
        cluster.cli_fails(&["answer", "1:1", "approval", "--key", "k"], 2, &["--key"]).await?;
        ensure!(cluster.cli_ok(&["answer", "migrate", "approval"]).await? == "1:1\n");
        let run = cluster.wait_for_state("1:1", "FINISHED", EVENT_TIMEOUT).await?;
        let steps = &run["step_list"];
        ensure!(
            steps[2]["value_json"] == "true" && steps[3]["value_json"] == "\"eu west\"",
            "{run}"
        );
        Ok(())
    });
}
