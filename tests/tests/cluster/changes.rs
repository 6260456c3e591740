//! Updates, moves and resumes together with other features, and earlier definitions.

use anyhow::{Result, ensure};
use sched_tests::chaos::shim::{self, Shim};
use sched_tests::cli::{REFUSED, USAGE};
use sched_tests::cluster::loopback_sites;
use sched_tests::{Cluster, Plan, eventually, scenario};
use sched_trust::Token;
use serde_json::{Value, json};

use crate::{EVENT_TIMEOUT, SCENARIO_TIMEOUT, rows, text};

/// Runs a command line whose arguments have no spaces.
async fn run(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.json(&line.split(' ').collect::<Vec<_>>()).await
}

/// Applies a file with one task, and returns what became of it.
async fn apply_file(cluster: &Cluster, content: &str) -> Result<String> {
    let line = ["enqueue", "-f", "-", "-o", "json"];
    let reply = cluster.cli_with_input(&line, Some(content.as_bytes())).await?.json()?;
    Ok(text(&reply[0], "result")?.to_owned())
}

#[test]
fn due_occurrences_of_a_replaced_schedule_are_missed() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        // Tasks that are paused in the spool have no runs.
        run(cluster, "shutdown").await?;
        for name in ["updated", "moved"] {
            run(cluster, &format!("enqueue --name {name} --every 10ms --count 3 --sample ok"))
                .await?;
            run(cluster, &format!("pause {name}")).await?;
        }
        run(cluster, "start").await?;
        // The spool is released in order, so this run ends after all their occurrences.
        run(cluster, "enqueue --name clock --sample ok,100").await?;
        cluster.wait_for_state("clock", "FINISHED", EVENT_TIMEOUT).await?;
        for (name, change) in
            [("updated", "update updated --every 1h"), ("moved", "move moved --in 1h")]
        {
            run(cluster, change).await?;
            let task = run(cluster, &format!("get {name}")).await?;
            ensure!(task["ledger"][0]["count"] == 3 && task["state"] == "FINISHED", "{task}");
        }
        Ok(())
    });
}

#[test]
fn on_closed_holds_after_the_spool_and_a_pause() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        run(cluster, "calendar set closed --day 2090-06-15").await?;
        run(cluster, "shutdown").await?;
        let schedule = "--rrule FREQ=YEARLY --dtstart 2090-06-15T12:00:00Z --calendar closed \
                        --on-closed before";
        run(cluster, &format!("enqueue --name a {schedule} --sample ok")).await?;
        run(cluster, "start").await?;
        cluster.wait_for_state("a", "QUEUED", EVENT_TIMEOUT).await?;
        let released = run(cluster, "get a").await?;
        run(cluster, "pause a").await?;
        run(cluster, "resume a").await?;
        for task in [released, run(cluster, "get a").await?] {
            ensure!(text(&task, "next_run")?.starts_with("2090-06-14T12:00"), "{task}");
        }
        Ok(())
    });
}

#[test]
fn task_with_placement_can_be_moved() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        run(cluster, "enqueue --name a --in 1h --require gpu=yes --prefer disk=ssd --sample ok")
            .await?;
        run(cluster, "move a --at 2090-01-01T00:00:00Z").await?;
        let task = run(cluster, "get a").await?;
        ensure!(text(&task, "next_run")?.starts_with("2090-01-01"), "{task}");
        Ok(())
    });
}

#[test]
fn changed_delay_starts_once() {
    scenario(Plan::empty(), SCENARIO_TIMEOUT, async |cluster| {
        let library = shim::compile_library(cluster.folder())?;
        let shim = Shim::new(cluster.file("clock"))?;
        let mut sites = loopback_sites(1)?;
        sites[0].environment = shim.environment(&library);
        cluster.add_initial_nodes(Plan::nodes(1).with_sites(sites).not_started())?;
        cluster.start_all().await?;
        let file =
            |delay: &str| format!("name: a\nschedule: {{in: {delay}}}\naction: {{sample: ok}}\n");
        ensure!(apply_file(cluster, &file("1h")).await? == "created");
        // A leader's time does not jump, so the node starts again.
        cluster.kill9(0).await?;
        shim.set_clock(120_000)?;
        cluster.start_and_wait(0).await?;
        eventually("the new delay", EVENT_TIMEOUT, async || apply_file(cluster, &file("2h")).await)
            .await?;
        let again = apply_file(cluster, &file("2h")).await?;
        ensure!(again == "unchanged", "{again}");
        Ok(())
    });
}

#[test]
fn exported_task_with_zone_utc_is_unchanged() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        run(cluster, "enqueue --name a --at 2090-01-01T09:00 --tz UTC --sample ok").await?;
        let file = cluster.cli_ok(&["export", "a"]).await?;
        ensure!(apply_file(cluster, &file).await? == "unchanged", "{file}");
        Ok(())
    });
}

#[test]
fn earlier_definitions_are_listed_compared_and_restored() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut tokens: Vec<Token> = Vec::new();
        for role in ["submitter", "viewer"] {
            let created =
                run(cluster, &format!("token create the-{role} --program --role {role}")).await?;
            tokens.push(text(&created, "token")?.parse()?);
        }
        let submitter = &tokens[0];
        let viewer = &tokens[1];
        let line = ["enqueue", "--name", "a", "--manual", "--env", "KEY=canary", "--", "/bin/true"];
        cluster.cli_ok(&line).await?;
        let first = run(cluster, "get a").await?["document"].clone();
        let update = ["update", "a", "--env", "KEY=other"];
        cluster.cli_as(submitter, &update).await?.expect_success()?;

        let list = run(cluster, "revisions a").await?;
        ensure!(rows(&list)?.len() == 2 && list[1]["document"] == first, "{list}");
        ensure!(list[0]["changed"] == json!(["action"]), "{list}");
        ensure!(text(&list[0], "by")?.contains("the-submitter"), "{list}");
        let diff = cluster.cli_ok(&["revisions", "a", "--diff", "1"]).await?;
        ensure!(diff == "- action.env: KEY=canary\n+ action.env: KEY=other\n", "{diff}");
        let seen = cluster.cli_as(viewer, &["revisions", "a", "1"]).await?.expect_success()?;
        ensure!(seen.contains("KEY") && !seen.contains("canary"), "{seen}");

        let restore = ["update", "a", "--to-revision", "1"];
        cluster.cli_as(viewer, &restore).await?.expect_failure(REFUSED, &[])?;
        cluster.cli_ok(&restore).await?;
        let list = run(cluster, "revisions a").await?;
        ensure!(list[0]["revision"] == 3 && list[0]["document"] == first, "{list}");
        run(cluster, "delete-history a --yes").await?;
        cluster.cli_fails(&restore, USAGE, &["no revision 1"]).await
    });
}
