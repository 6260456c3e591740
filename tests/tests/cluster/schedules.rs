//! All kinds of schedules, from the command line to the start of a process.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sched_tests::cli::{self, NOT_FOUND, REFUSED};
use sched_tests::tasks::{now_ms, rfc3339};
use sched_tests::{Cluster, Plan, Recorder, check_delay, eventually, scenario, tasks};
use serde_json::Value;

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, pause_briefly, rows, text};

#[test]
fn delayed_and_recurring_examples_start_promptly() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let id = cluster.enqueue(&["--in", "1s", "--sample", "ok"]).await?.to_string();
        cluster.cli_ok(&["wait", &id, "--timeout", "15s"]).await?;
        let run = &cluster.json(&["runs", &id]).await?[0];
        ensure!(run["state"] == "FINISHED", "{run}");
        let late_ms = run["late_ms"].as_u64().with_context(|| format!("early: {run}"))?;
        check_delay("lateness", Duration::from_millis(late_ms), Duration::from_secs(1))?;

        let script = "date >> out.txt";
        let rule = "FREQ=MINUTELY;BYSECOND=40";
        let before = now_ms();
        let reply =
            cluster.json(&["enqueue", "--rrule", rule, "--", "/bin/sh", "-c", script]).await?;
        let next = tasks::parse_rfc3339_ms(text(&reply, "next_run")?)?;
        ensure!(next % 60_000 == 40_000 && (before..=now_ms() + 61_000).contains(&next), "{reply}");
        // Trigger the run instead of waiting a minute.
        let id = reply["id"].as_u64().context("no id")?.to_string();
        cluster.cli_ok(&["run", &id, "--wait"]).await?;
        let written = find(cluster.folder(), "out.txt").context("out.txt is nowhere")?;
        // The schedule may have started a run too.
        let lines = std::fs::read_to_string(&written)?.lines().count();
        ensure!(lines == 1 || now_ms() >= next, "{}", written.display());
        Ok(())
    });
}

#[test]
fn every_schedule_kind_starts_on_time() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let recorder = Recorder::new(cluster.file("starts"))?;
        let enqueue = async |note: &str, schedule: &[&str]| {
            cluster
                .enqueue_command(&[&["--name", note], schedule].concat(), &recorder.argv(note))
                .await
        };
        // These four must arrive before their instant. If the machine is too slow, four others get
        // more time.
        let mut lead_ms = 4000;
        let (soon, [at, cron, minutely, secondly]) = loop {
            let soon = now_ms() / 1000 * 1000 + lead_ms;
            let at = rfc3339(soon);
            let second = (soon / 1000) % 60;
            let cron = format!("{second} * * * * *");
            let minutely = format!("FREQ=MINUTELY;BYSECOND={second}");
            let secondly = [
                "--rrule",
                "FREQ=SECONDLY;INTERVAL=2;COUNT=3",
                "--dtstart",
                &at,
                "--overlap=queue-all",
            ];
            let schedules: [&[&str]; 4] =
                [&["--at", &at], &["--cron", &cron], &["--rrule", &minutely], &secondly];
            let notes =
                ["at", "cron", "minutely", "secondly"].map(|kind| format!("{kind}-{lead_ms}"));
            let enqueued = futures::future::try_join_all(
                (0..4).map(|n: usize| enqueue(notes[n].as_str(), schedules[n])),
            )
            .await;
            if now_ms() < soon {
                enqueued?;
                break (soon, notes);
            }
            lead_ms *= 2;
        };
        enqueue("now", &[]).await?;
        enqueue("in", &["--in", "500ms"]).await?;
        enqueue("every", &["--every", "2s"]).await?;
        for (note, number) in [("now", 1), ("in", 1), ("every", 3)] {
            recorder.wait_for_starts(note, number, EVENT_TIMEOUT).await?;
        }
        for (note, number) in [(&at, 1), (&cron, 1), (&minutely, 1), (&secondly, 3)] {
            let starts = recorder.wait_for_starts(note, number, EVENT_TIMEOUT).await?;
            let due = tasks::parse_rfc3339_ms(&starts[0].scheduled_at)?;
            ensure!(due == soon, "{note} was due at {due}, expected {soon}");
        }
        let by_note = recorder.starts_by_note();
        for start in &by_note["every"] {
            let due = tasks::parse_rfc3339_ms(&start.scheduled_at)?;
            ensure!(
                due % 2000 == 0,
                "every 2s counts from the epoch, not from a process: {start:?}"
            );
        }
        // Their schedules are exhausted.
        for name in [&secondly, &at] {
            cluster.wait_for_state(name, "FINISHED", EVENT_TIMEOUT).await?;
        }
        Ok(())
    });
}

#[test]
fn time_zones_and_manual_tasks_work() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        // 00:30 in Kathmandu is 18:45 UTC of the day before.
        let nepal = ["--cron", "30 0 * * *", "--tz", "Asia/Kathmandu", "--sample", "ok"];
        let reply = cluster.json(&[&["enqueue"], &nepal[..]].concat()).await?;
        ensure!(text(&reply, "next_run")?.ends_with("T18:45:00.000Z"), "{reply}");

        let manual = cluster
            .enqueue(&["--manual", "--params", r#"{"DAY": {}}"#, "--sample", "ok"])
            .await?
            .to_string();
        let task = cluster.json(&["get", &manual]).await?;
        ensure!(task["next_run"].is_null(), "{task}");
        let run = cluster.json(&["run", &manual, "--param", "DAY=monday"]).await?;
        let run = text(&run, "run")?.to_owned();
        cluster.cli_ok(&["wait", &run, "--timeout", "10s"]).await?;
        ensure!(cluster.count(&["runs", &manual]).await? == 1, "one run was asked for");

        // `next` works without a cluster.
        let next = [
            "next",
            "--rrule",
            "FREQ=YEARLY;BYEASTER=0",
            "--dtstart",
            "2026-01-01T12:00:00Z",
            "--after",
            "2026-01-01T00:00:00Z",
            "--count",
            "3",
        ];
        let times =
            cli::run_without_cluster(&[&["--output", "json"], &next[..]].concat()).await?.json()?;
        let expected: Value =
            ["2026-04-05T12:00:00.000Z", "2027-03-28T12:00:00.000Z", "2028-04-16T12:00:00.000Z"]
                .into_iter()
                .collect();
        ensure!(times == expected, "{times}");
        let lines = cli::run_without_cluster(&next).await?.expect_success()?;
        ensure!(lines.lines().count() == 3, "one time per line: {lines}");
        Ok(())
    });
}

/// Finds a file in a folder and its subfolders.
fn find(folder: &std::path::Path, name: &str) -> Option<std::path::PathBuf> {
    std::fs::read_dir(folder).ok()?.flatten().map(|entry| entry.path()).find_map(|path| {
        if path.is_dir() { find(&path, name) } else { path.ends_with(name).then_some(path) }
    })
}

/// Returns the ledger of a task, newest first: fact, reason and count.
async fn ledger(cluster: &Cluster, task: &str) -> Result<Vec<(String, String, u64)>> {
    let task = cluster.json(&["get", task]).await?;
    rows(&task["ledger"])?
        .iter()
        .map(|line| {
            Ok((
                text(line, "fact")?.to_owned(),
                text(line, "reason")?.to_owned(),
                line["count"].as_u64().unwrap_or_default(),
            ))
        })
        .collect()
}

/// Returns the due times of all occurrences in a ledger, in order. The occurrences are `step_ms`
/// apart.
fn ledger_due_times(ledger: &Value, step_ms: i64) -> Result<Vec<i64>> {
    let mut told = Vec::new();
    for line in rows(ledger)? {
        let first = tasks::parse_rfc3339_ms(text(line, "scheduled_at")?)?;
        let count = line["count"].as_i64().context("a number")?;
        if let Some(last) = line["last"].as_str() {
            ensure!(tasks::parse_rfc3339_ms(last)? == first + (count - 1) * step_ms, "{line}");
        }
        told.extend((0..count).map(|n| first + n * step_ms));
    }
    told.sort_unstable();
    Ok(told)
}

async fn read_frequent_task_ledger(cluster: &Cluster) -> Result<Value> {
    cluster.json(&["ledger", "often", "--limit", "1000"]).await
}

fn check_ledger_has_fact(ledger: &Value, fact: &str) -> Result<()> {
    ensure!(rows(ledger)?.iter().any(|line| line["fact"] == fact), "no {fact}: {ledger}");
    Ok(())
}

#[test]
fn every_occurrence_has_one_ledger_line() {
    const STEP_MS: i64 = 500;
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        // Each run lasts longer than two intervals.
        let often = ["--name", "often", "--every", "500ms", "--sample", "ok,1200"];
        cluster.enqueue(&often).await?;
        for fact in ["running", "ran", "skipped"] {
            eventually(fact, EVENT_TIMEOUT, async || {
                check_ledger_has_fact(&read_frequent_task_ledger(cluster).await?, fact)
            })
            .await?;
        }
        cluster.cli_ok(&["pause", "often"]).await?;
        // A marker task shows that two intervals have passed.
        cluster.cli_ok(&["enqueue", "--sample", "ok,1000", "--wait"]).await?;
        pause_briefly(cluster, "often").await?;
        eventually("the pause leaves a line", EVENT_TIMEOUT, async || {
            check_ledger_has_fact(&read_frequent_task_ledger(cluster).await?, "missed")
        })
        .await?;
        cluster.kill_leader().await?;
        let before = rows(&read_frequent_task_ledger(cluster).await?)?.len();
        eventually("it goes on", EVENT_TIMEOUT, async || {
            let ledger = read_frequent_task_ledger(cluster).await?;
            ensure!(rows(&ledger)?.len() > before + 3, "{ledger}");
            Ok(())
        })
        .await?;
        let ledger = read_frequent_task_ledger(cluster).await?;
        let told = ledger_due_times(&ledger, STEP_MS)?;
        ensure!(
            told.windows(2).all(|pair| pair[1] == pair[0] + STEP_MS),
            "expected each occurrence once: {ledger}"
        );
        let ran = rows(&ledger)?.iter().find(|line| line["fact"] == "ran").context("one ran")?;
        ensure!(
            ran["state"] == "FINISHED"
                && ran["late_ms"].is_number()
                && text(ran, "run")?.contains(':'),
            "{ran}"
        );
        let table = cluster.cli_ok(&["ledger", "often"]).await?;
        ensure!(table.starts_with("SCHEDULED") && table.contains("skipped"), "{table}");
        Ok(())
    });
}

#[test]
fn calendar_applies_at_once_and_leaves_one_ledger_line() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        let unknown = ["enqueue", "--every", "200ms", "--calendar", "holidays", "--sample", "ok"];
        let refused = cluster.cli(&unknown).await?;
        refused.expect_failure(
            REFUSED,
            &["--calendar: there is no calendar \"holidays\"", "schedcli calendar set"],
        )?;
        let day = |ms: i64| rfc3339(now_ms() + ms)[..10].to_owned();
        let days = format!("{}..{}", day(-86_400_000), day(86_400_000));
        cluster.cli_ok(&["calendar", "set", "holidays", "--day", &days]).await?;
        // The calendar is closed from the first occurrence on.
        let often = [
            "enqueue",
            "--name",
            "often",
            "--every",
            "200ms",
            "--overlap",
            "allow",
            "--calendar",
            "holidays",
        ];
        cluster.cli_ok(&[&often[..], &["--sample", "ok"]].concat()).await?;
        let soon = rfc3339(now_ms() + 60_000);
        let line = ["enqueue", "--at", &soon, "--calendar", "holidays", "--sample", "ok"];
        let refused = cluster.cli(&line).await?;
        refused.expect_failure(REFUSED, &["--at", "closed by calendar \"holidays\""])?;
        eventually("several occurrences in one line", EVENT_TIMEOUT, async || {
            let lines = ledger(cluster, "often").await?;
            ensure!(lines.len() == 1, "{lines:?}");
            let (fact, reason, count) = &lines[0];
            ensure!(fact == "skipped" && reason == "calendar holidays" && *count >= 3, "{lines:?}");
            Ok(())
        })
        .await?;
        let said = cluster.cli_ok(&["explain", "often"]).await?;
        ensure!(
            said.contains("closes that time until") && said.contains("the next open one"),
            "{said}"
        );
        let runs = cluster.json(&["runs", "often"]).await?;
        ensure!(rows(&runs)?.is_empty(), "{runs}");
        cluster
            .cli_fails(&["calendar", "delete", "holidays"], REFUSED, &["in use by task 1"])
            .await?;
        // After the calendar opens, the next occurrence runs, whatever was planned before. This
        // also holds after a change of leader.
        cluster.cli_ok(&["calendar", "set", "holidays"]).await?;
        eventually("a run", EVENT_TIMEOUT, async || {
            let runs = cluster.json(&["runs", "often"]).await?;
            ensure!(!rows(&runs)?.is_empty(), "{runs}");
            Ok(())
        })
        .await?;
        cluster.kill_leader().await?;
        let shown = eventually("the calendar at another leader", EVENT_TIMEOUT, async || {
            cluster.json(&["calendar", "get", "holidays"]).await
        })
        .await?;
        ensure!(shown["used_by"] == serde_json::json!([1]), "{shown}");
        cluster.cli_ok(&["dequeue", "often"]).await?;
        cluster.cli_ok(&["calendar", "delete", "holidays"]).await?;
        cluster.cli_fails(&["calendar", "get", "holidays"], NOT_FOUND, &["does not exist"]).await?;
        Ok(())
    });
}
