//! Policies: groups, worker labels, tasks that wait for others, bounds and backfills, and their
//! explanations by `explain`.

use anyhow::ensure;
use sched_tests::cli::REFUSED;
use sched_tests::{Plan, Recorder, eventually, scenario};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text, wait_for_explanation};

#[test]
fn group_limits_concurrent_runs() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("group"))?;
        let gate = cluster.file("gate").display().to_string();
        let wait = format!("while ! test -e {gate}; do sleep 0.05; done");
        // Nodes are ready before their workers connect. Until then, a run waits for a worker and
        // not for its group.
        cluster.run_sample_task().await?;
        let mut ids = Vec::new();
        for _ in 0..4 {
            let argv = recorder.argv_with_script("g", &wait);
            ids.push(cluster.enqueue_command(&["--group", "g:2"], &argv).await?);
        }
        recorder.wait_for_starts("g", 2, EVENT_TIMEOUT).await?;
        // Two run. The others report the reason for waiting, and a task outside the group is not
        // delayed.
        let waiting = cluster.json(&["runs", "--state", "PENDING"]).await?;
        ensure!(rows(&waiting)?.len() == 2, "{waiting}");
        for run in rows(&waiting)? {
            ensure!(
                run["pending"] == "blocked" && text(run, "reason")?.contains("group g"),
                "{run}"
            );
        }
        wait_for_explanation(cluster, text(&rows(&waiting)?[0], "run")?, "limit 2").await?;
        cluster.run_sample_task().await?;
        std::fs::write(&gate, "")?;
        for id in ids {
            cluster.cli_ok(&["wait", &id.to_string(), "--timeout", "10s"]).await?;
        }
        let starts = recorder.wait_for_starts("g", 4, EVENT_TIMEOUT).await?;
        ensure!(starts.len() == 4, "{starts:?}");
        Ok(())
    });
}

#[test]
fn runs_go_to_workers_with_the_required_labels() {
    // Fewer slots than runs without a matching worker.
    let plan = Plan::nodes(3).with_option("--slots", "2");
    scenario(plan, SCENARIO_TIMEOUT, async |cluster| {
        // Many runs without a matching worker must not delay others.
        for _ in 0..20 {
            cluster.enqueue(&["--require", "gpu=yes", "--sample", "ok"]).await?;
        }
        wait_for_explanation(cluster, "1:1", "a worker with gpu=yes: no connected worker matches")
            .await?;
        let pending = cluster.json(&["runs", "1"]).await?;
        ensure!(text(&rows(&pending)?[0], "reason")?.contains("gpu=yes"), "{pending}");
        cluster.run_sample_task().await?;

        let with_gpu = cluster.follower().await?;
        cluster.sigterm(with_gpu).await?;
        let mut arguments = cluster.nodes[with_gpu].arguments().to_vec();
        arguments.extend(["--labels".to_owned(), "gpu=yes".to_owned()]);
        cluster.nodes[with_gpu].set_arguments(arguments);
        cluster.start(with_gpu)?;
        for id in 1..=20 {
            cluster.cli_ok(&["wait", &format!("{id}:1"), "--timeout", "20s"]).await?;
        }
        let runs = cluster.json(&["runs", "1"]).await?;
        let worker = text(&rows(&runs)?[0], "worker")?.to_owned();
        ensure!(worker == cluster.nodes[with_gpu].name, "it ran on {worker}");
        Ok(())
    });
}

#[test]
fn dependent_tasks_wait_and_fail_when_their_condition_cannot_be_met() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.enqueue(&["--name", "a", "--manual", "--sample", "ok"]).await?;
        cluster.enqueue(&["--name", "b", "--manual", "--sample", "fail"]).await?;
        let both = cluster
            .enqueue(&["--after", "a,b", "--on", "any", "--sample", "ok"])
            .await?
            .to_string();
        let vain = cluster
            .enqueue(&["--name", "vain", "--after", "b", "--sample", "ok"])
            .await?
            .to_string();
        let last = cluster
            .enqueue(&["--after", "vain", "--on", "failure", "--sample", "ok"])
            .await?
            .to_string();
        wait_for_explanation(cluster, &both, "It waits for tasks 1, 2 to end (on any)").await?;
        cluster.cli_ok(&["run", "a", "--wait"]).await?;
        wait_for_explanation(cluster, &both, "It waits for task 2 to end (on any)").await?;
        cluster.cli(&["run", "b", "--wait"]).await?;
        cluster.cli_ok(&["wait", &both, "--timeout", "10s"]).await?;
        let failed = cluster.cli(&["wait", &vain, "--timeout", "10s"]).await?;
        ensure!(failed.code == REFUSED, "{failed}");
        wait_for_explanation(cluster, &vain, "task 2 ended FAILED, expected success").await?;
        cluster.cli_ok(&["wait", &last, "--timeout", "10s"]).await?;
        let line = ["--namespace", "shop", "enqueue", "--after", "nobody", "--sample", "ok"];
        let refused = cluster.cli(&line).await?;
        refused.expect_failure(REFUSED, &["--after: there is no task nobody in namespace \"shop\""])
    });
}

#[test]
fn schedule_ends_at_its_limits_and_backfill_runs_past_occurrences() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let flags = [
            "--every",
            "200ms",
            "--count",
            "3",
            "--jitter",
            "100ms",
            "--overlap",
            "queue-all",
            "--sample",
            "ok",
        ];
        let id = cluster.enqueue(&flags).await?.to_string();
        cluster.cli_ok(&["wait", &id, "--timeout", "10s"]).await?;
        let runs = cluster.json(&["runs", &id]).await?;
        ensure!(rows(&runs)?.len() == 3, "{runs}");
        wait_for_explanation(cluster, &id, "is FINISHED").await?;

        cluster
            .enqueue(&[
                "--name",
                "daily",
                "--cron",
                "30 6 * * *",
                "--not-before",
                "2020-01-01T00:00Z",
                "--sample",
                "ok",
            ])
            .await?;
        let range =
            ["backfill", "daily", "--from", "2026-01-01T00:00Z", "--to", "2026-01-07T23:59:59Z"];
        let made = cluster.json(&range).await?;
        ensure!(rows(&made)?.len() == 7, "{made}");
        eventually("all seven have run", EVENT_TIMEOUT, async || {
            let runs = cluster.json(&["runs", "daily", "--state", "FINISHED"]).await?;
            ensure!(rows(&runs)?.len() == 7, "{runs}");
            let mut times: Vec<&str> = Vec::new();
            for run in rows(&runs)? {
                ensure!(run["origin"] == "backfill", "{run}");
                times.push(text(run, "scheduled_at")?);
            }
            times.sort_unstable();
            ensure!(
                times[0] == "2026-01-01T06:30:00.000Z" && times[6] == "2026-01-07T06:30:00.000Z",
                "{times:?}"
            );
            Ok(())
        })
        .await?;
        let page = cluster.nodes[0].http(("GET", "/ui/tasks/daily"), &[], "").await?.body;
        ensure!(page.contains("Last run") && !page.contains("None yet"), "{page}");
        let line =
            ["backfill", "daily", "--from", "2026-01-01T00:00Z", "--to", "2999-01-01T00:00Z"];
        let refused = cluster.cli(&line).await?;
        refused.expect_failure(REFUSED, &["to", "after now"])
    });
}
