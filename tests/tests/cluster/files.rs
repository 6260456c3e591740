//! Task files: valid, applied again, and invalid.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use sched_tests::cli::USAGE;
use sched_tests::{Cluster, Plan, scenario};

use crate::{SCENARIO_TIMEOUT, rows};

/// A file with several kinds of tasks.
const FILE: &str = r#"
name: nightly
labels: {team: billing}
schedule: {cron: "0 2 * * *", tz: Europe/Zurich}
action: {command: [/bin/true]}
policy: {tries: 3, retry_delay: 10s, overlap: skip}
---
- name: ping
  schedule: {every: 5m}
  action: {http: "GET http://127.0.0.1:1/"}
- name: once
  schedule: {in: 1h}
  action: {sample: ok}
"#;

#[test]
fn task_file_can_be_applied_again() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let path = write(cluster, "tasks.yaml", FILE)?;
        let first = cluster.json(&["enqueue", "-f", &path]).await?;
        ensure!(rows(&first)?.len() == 3, "{first}");
        let again = cluster.json(&["enqueue", "-f", &path]).await?;
        let ids = |document: &serde_json::Value| {
            document
                .as_array()
                .map(|rows| rows.iter().map(|row| row["id"].clone()).collect::<Vec<_>>())
        };
        ensure!(ids(&first) == ids(&again), "{first} and {again}");
        ensure!(cluster.count(&["list"]).await? == 3, "nothing was added");

        let json =
            br#"[{"name": "four", "schedule": {"manual": true}, "action": {"sample": "ok"}}]"#;
        cluster.cli_with_input(&["enqueue", "-f", "-"], Some(json)).await?.expect_success()?;
        ensure!(cluster.count(&["list"]).await? == 4, "one more, from standard input");
        Ok(())
    });
}

/// Applies a file and returns the result for each task name.
async fn apply_file(cluster: &Cluster, arguments: &[&str]) -> Result<BTreeMap<String, String>> {
    let reply = cluster.json(&[&["enqueue", "-f"], arguments].concat()).await?;
    results_by_name(&reply)
}

fn results_by_name(reply: &serde_json::Value) -> Result<BTreeMap<String, String>> {
    let text = |row: &serde_json::Value, key: &str| row[key].as_str().unwrap_or("-").to_owned();
    let results = rows(reply)?.iter().map(|row| (text(row, "name"), text(row, "result")));
    Ok(results.collect())
}

fn results(expected: &[(&str, &str)]) -> BTreeMap<String, String> {
    let pair = |(name, result): &(&str, &str)| ((*name).to_owned(), (*result).to_owned());
    expected.iter().map(pair).collect()
}

#[test]
fn task_file_supports_dry_run_and_prune() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let first = write(cluster, "first.yaml", FILE)?;
        let expected = results(&[
            ("nightly", "would be created"),
            ("once", "would be created"),
            ("ping", "would be created"),
        ]);
        ensure!(
            apply_file(cluster, &[&first, "--dry-run"]).await? == expected,
            "tried on an empty cluster"
        );
        ensure!(cluster.count(&["list"]).await? == 0, "a trial changes nothing");
        apply_file(cluster, &[&first]).await?;
        // An ended `after_each` task stays ended when the file is applied again.
        let text = "- {name: a, schedule: {every: 100ms, count: 1}, action: {sample: ok}}\n\
                    - {name: b, schedule: {after_each: a}, action: {sample: ok}}\n";
        let chain = write(cluster, "chain.yaml", text)?;
        cluster.json(&["enqueue", "-f", &chain, "--wait"]).await?;
        let expected = results(&[("a", "unchanged"), ("b", "unchanged")]);
        ensure!(apply_file(cluster, &[&chain]).await? == expected, "nothing runs again");
        ensure!(cluster.count(&["runs", "b"]).await? == 1, "one run was to follow");
        cluster
            .enqueue(&["--name", "theirs", "--in", "1h", "--sample", "ok", "--label", "team=other"])
            .await?;

        // The same file without `nightly` and with another interval.
        let (_, rest) = FILE.split_once("---\n").context("two documents")?;
        let second = write(cluster, "second.yaml", &rest.replace("5m", "6m"))?;
        let prune = [second.as_str(), "--prune", "team=billing"];
        let expected = results(&[
            ("nightly", "would be removed"),
            ("once", "unchanged"),
            ("ping", "would be updated"),
        ]);
        ensure!(
            apply_file(cluster, &[&prune[..], &["--dry-run"]].concat()).await? == expected,
            "tried"
        );
        let expected =
            results(&[("nightly", "removed"), ("once", "unchanged"), ("ping", "updated")]);
        ensure!(apply_file(cluster, &prune).await? == expected, "done");
        let expected = results(&[
            ("a", "removed"),
            ("b", "removed"),
            ("once", "unchanged"),
            ("ping", "unchanged"),
            ("theirs", "removed"),
        ]);
        ensure!(apply_file(cluster, &[&second, "--prune", "all"]).await? == expected, "all others");
        let text =
            "{name: elsewhere, namespace: other, schedule: {in: 1h}, action: {sample: ok}}\n";
        let other = write(cluster, "other.yaml", text)?;
        ensure!(
            apply_file(cluster, &[&other, "--prune", "all"]).await?
                == results(&[("elsewhere", "created")]),
            "tasks of other namespaces stay"
        );
        Ok(())
    });
}

#[test]
fn invalid_task_file_is_rejected_with_its_location() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let good = "{name: good, schedule: {in: 1h}, action: {sample: ok}}";
        for (name, text, parts) in [
            (
                "unknown.yaml",
                format!("{good}\n---\n{{name: b, schedul: {{in: 1h}}, action: {{sample: ok}}}}\n"),
                &["unknown.yaml", "schedul"][..],
            ),
            (
                "cron.yaml",
                format!(
                    "- {good}\n\
                     - {{name: b, schedule: {{cron: '99 * * * *'}}, action: {{sample: ok}}}}\n"
                ),
                &["cron.yaml", "2", "99"],
            ),
            (
                "name.yaml",
                format!(
                    "- {good}\n- {{name: {}, schedule: {{in: 1h}}, action: {{sample: ok}}}}\n",
                    "n".repeat(257)
                ),
                &["name.yaml", "name", "256"],
            ),
            ("none.yaml", "- {name: b, schedule: {in: 1h}}\n".to_owned(), &["none.yaml", "action"]),
            (
                "two.yaml",
                "- {schedule: {in: 1h, every: 1h}, action: {sample: ok}}\n".to_owned(),
                &["two.yaml", "schedule"],
            ),
            ("broken.yaml", "- {name: [}".to_owned(), &["broken.yaml"]),
            ("broken.json", "{\"name\": ".to_owned(), &["broken.json"]),
            ("empty.yaml", String::new(), &["empty.yaml"]),
        ] {
            let path = write(cluster, name, &text)?;
            cluster.cli_fails(&["enqueue", "-f", &path], USAGE, parts).await?;
        }
        cluster
            .cli_fails(&["enqueue", "-f", "/no/such/file.yaml"], USAGE, &["/no/such/file.yaml"])
            .await?;
        let list = cluster.json(&["list"]).await?;
        ensure!(rows(&list)?.is_empty(), "something was stored: {list}");
        Ok(())
    });
}

fn write(cluster: &Cluster, name: &str, text: &str) -> Result<String> {
    let path = cluster.file(name);
    std::fs::write(&path, text)?;
    Ok(path.display().to_string())
}

#[test]
fn import_prunes_only_jobs_that_have_left_the_source() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli(&["namespace", "set", "default", "--users", "root"]).await?.expect_success()?;
        let import = async |first: &str, more: &[&str]| {
            let path =
                write(cluster, "crontab", &format!("{first}\n0 4 * * * root /bin/sync b\n"))?;
            let flags = ["import", "crontab", &path, "--system", "--from", "cronie", "--tz", "UTC"];
            cluster.cli(&[&flags[..], more].concat()).await
        };
        let plan = import("0 3 * * * www-data /bin/sync a", &[]).await?.expect_success()?;
        ensure!(plan.contains("schedcli namespace set default --users root,www-data"), "{plan}");
        import("0 3 * * * root /bin/sync a", &["--apply"]).await?.expect_success()?;
        let before = cluster.json(&["export"]).await?;
        for typo in ["0 25 * * * root /bin/sync a", "0 3 * * root /bin/sync a"] {
            let ran = import(typo, &["--apply", "--prune"]).await?;
            ensure!(
                ran.stderr.contains("crontab:1 is invalid") && ran.expect_success().is_err(),
                "{typo}"
            );
        }
        // A job that cannot be imported any more keeps its task and its name.
        import("@reboot root /bin/sync a", &["--apply", "--prune"]).await?.expect_success()?;
        let preview = import("", &["--prune"]).await?.expect_success()?;
        ensure!(preview.contains("would be removed"), "{preview}");
        let after = cluster.json(&["export"]).await?;
        ensure!(rows(&after)?.len() == 2 && after == before, "{before} became {after}");
        Ok(())
    });
}

#[test]
fn second_import_updates_and_does_not_duplicate() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        cluster.cli(&["namespace", "set", "default", "--users", "root"]).await?.expect_success()?;
        let import = async |text: &str, more: &[&str]| -> Result<BTreeMap<String, String>> {
            let path = write(cluster, "crontab", text)?;
            let flags = [
                "import", "crontab", &path, "--system", "--from", "debian", "--tz", "UTC",
                "--apply",
            ];
            let reply = cluster.json(&[&flags[..], more].concat()).await?;
            results_by_name(&reply)
        };
        let first = "0 3 * * * root /usr/bin/backup --all\n0 4 * * * root /usr/bin/report\n";
        let expected = results(&[("crontab-backup", "created"), ("crontab-report", "created")]);
        ensure!(import(first, &[]).await? == expected, "first");
        let expected = results(&[("crontab-backup", "unchanged"), ("crontab-report", "unchanged")]);
        ensure!(import(first, &[]).await? == expected, "again");
        let second = "30 3 * * * root /usr/bin/backup --all\n";
        ensure!(import(second, &[]).await? == results(&[("crontab-backup", "updated")]), "changed");
        let expected = results(&[("crontab-backup", "unchanged"), ("crontab-report", "removed")]);
        ensure!(import(second, &["--prune"]).await? == expected, "pruned");
        ensure!(cluster.count(&["list", "--state", "QUEUED"]).await? == 1, "one task is left");
        cluster.enqueue(&["--name", "crontab-report", "--manual", "--sample", "ok"]).await?;
        let refusal = format!("{:#}", import(first, &[]).await.expect_err("the name is in use"));
        ensure!(refusal.contains("not from this import"), "{refusal}");
        Ok(())
    });
}
