//! The policy `needs`: files, the repairs that `explain` prints, and a diamond of tasks under
//! faults.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use sched_tests::{Plan, eventually, is_prove_run, scenario};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text, wait_for_explanation};

const CHAIN: &str = "\
- {name: report, schedule: {cron: '0 2 1 1 *'}, policy: {needs: [stock]}, action: {sample: ok}}
- {name: stock, schedule: {cron: '0 1 1 1 *', tz: Europe/Zurich, jitter: 10m}, action: {sample: ok}}
";

#[test]
fn chain_from_a_file_survives_a_rename_and_is_repaired_as_explained() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let file = cluster.file("chain.yaml").display().to_string();
        std::fs::write(&file, CHAIN)?;
        cluster.cli_ok(&["enqueue", "-f", &file, "--dry-run"]).await?;
        let said = cluster.cli_ok(&["enqueue", "-f", &file]).await?;
        ensure!(said.contains("its next run needs stock at "), "{said}");
        let renamed = cluster.cli(&["update", "stock", "--name", "goods"]).await?;
        ensure!(renamed.stderr.contains("under the new name: report"), "{renamed}");
        let exported = cluster.cli_ok(&["export", "report", "goods"]).await?;
        let position =
            |name: &str| exported.find(&format!("name: {name:?}")).context(exported.clone());
        ensure!(
            !exported.contains("stock") && position("goods")? < position("report")?,
            "{exported}"
        );

        let range = ["--from", "2025-01-01T00:00:00Z", "--to", "2025-01-02T00:00:00Z"];
        cluster.cli_ok(&[&["backfill", "report"], &range[..]].concat()).await?;
        wait_for_explanation(cluster, "report", "To repair that: schedcli ").await?;
        let said = cluster.cli_ok(&["explain", "report"]).await?;
        let repair = said.lines().find_map(|line| line.strip_prefix("To repair that: schedcli "));
        let repair: Vec<&str> = repair.context("no repair")?.split(' ').collect();
        cluster.cli_ok(&repair).await?;
        let run =
            cluster.wait_for_run("report", EVENT_TIMEOUT, |run| run["state"] == "FINISHED").await?;
        let needed = cluster.json(&["runs", "goods"]).await?;
        ensure!(run["needs"][0] == text(&needed[0], "run")?, "{run} {needed}");

        // The needed task goes first, and only once, although it is named twice.
        let id = needed[0]["task"].to_string();
        let again = ["backfill", "report", "goods", &id, "--repeat"];
        let made = cluster.json(&[&again[..], &range[..]].concat()).await?;
        ensure!(rows(&made)?.len() == 2, "{made}");
        let run = cluster.wait_for_state(text(&made[1], "run")?, "FINISHED", EVENT_TIMEOUT).await?;
        ensure!(run["needs"][0] == made[0]["run"], "{run} {made}");
        Ok(())
    });
}

/// Each task checks that all its inputs are its own scheduled time, which is also its result. A
/// third of the tries fail.
#[test]
fn diamond_pairs_runs_of_one_time_despite_failures_and_killed_leaders() {
    let (every, kills) = if is_prove_run() { ("5s", 12) } else { ("2s", 1) };
    let step_limit = Duration::from_secs(90);
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT + step_limit * kills, async |cluster| {
        let log = cluster.file("diamond");
        for (name, needs) in
            [("top", ""), ("left", "top"), ("right", "top"), ("bottom", "left,right")]
        {
            let script = format!(
                "for task in {tasks}; do
                    test \"$(cat \"$SCHED_INPUTS/$task\")\" = \"$SCHED_SCHEDULED_AT\" \
                        || echo \"wrong $SCHED_RUN $task\" >> {log}
                done
                test $(($(od -An -N1 -tu1 /dev/urandom) % 3)) != 0 || exit 1
                printf %s \"$SCHED_SCHEDULED_AT\" > \"$SCHED_RESULT\"
                echo \"{name} $SCHED_SCHEDULED_AT\" >> {log}",
                tasks = needs.replace(',', " "),
                log = log.display(),
            );
            let mut flags =
                vec!["--name", name, "--every", every, "--anchor", "2020-01-01T00:00:00Z"];
            flags.extend(["--tries", "3", "--retry-delay", "50ms", "--overlap", "allow"]);
            flags.extend(["--finish-within", "30s"]);
            flags.extend(["--needs", needs].into_iter().filter(|_| !needs.is_empty()));
            cluster.enqueue_command(&flags, &["sh".into(), "-c".into(), script]).await?;
        }
        let read_log = || std::fs::read_to_string(&log).unwrap_or_default();
        for kill in 0..=kills {
            let wanted = read_log().matches("bottom").count() + 2;
            eventually("two more rounds reach the last task", step_limit, async || {
                ensure!(read_log().matches("bottom").count() >= wanted, "{}", read_log());
                Ok(())
            })
            .await?;
            if kill < kills {
                let killed = cluster.kill_leader().await?;
                cluster.start_and_wait(killed).await?;
            }
        }
        let log = read_log();
        ensure!(!log.contains("wrong"), "{log}");
        let runs = cluster.json(&["runs", "bottom"]).await?;
        let mut times = BTreeSet::new();
        for run in rows(&runs)? {
            ensure!(times.insert(text(run, "scheduled_at")?), "two runs for one time: {runs}");
        }
        Ok(())
    });
}
