//! Invalid command lines.

use anyhow::{Context, Result, ensure};
use sched_tests::cli::{NOT_FOUND, REFUSED, USAGE};
use sched_tests::{Plan, scenario};

use crate::{SCENARIO_TIMEOUT, check_task_count_and_health};

/// Arguments of an invalid `enqueue`, and what the error message must contain.
type Row = (&'static [&'static str], &'static [&'static str]);

/// Rejected before anything is sent, although a valid action follows them.
const INVALID_FLAGS: &[Row] = &[
    (&["--frobnicate"], &["--frobnicate"]),
    (&["--in", "1s", "--every", "1s"], &["--in", "--every"]),
    // Schedules.
    (&["--cron", "99 * * * *"], &["--cron", "99", "minute"]),
    (&["--cron", "* * *"], &["--cron", "five fields"]),
    (&["--cron", "0 0 31 2 *"], &["--cron", "never"]),
    (&["--cron", ""], &["--cron"]),
    (&["--rrule", "FREQ=FORTNIGHTLY"], &["--rrule", "FORTNIGHTLY", "DAILY"]),
    (&["--rrule", "FREQ=YEARLY;BYMONTH=2;BYMONTHDAY=30"], &["--rrule", "never", "30 February"]),
    (&["--rrule", "BYHOUR=9"], &["--rrule", "FREQ"]),
    (&["--rrule", "FREQ=DAILY;COUNT=3;UNTIL=20300101T000000Z"], &["--rrule", "UNTIL"]),
    (&["--rrule", "FREQ=DAILY;INTERVAL=0"], &["--rrule", "INTERVAL"]),
    (&["--rrule", "FREQ=DAILY;BYHOUR=24"], &["--rrule", "24", "23"]),
    (&["--rrule", "FREQ=DAILY;BYPHASE=full"], &["--rrule", "BYPHASE"]),
    (&["--cron", "@daily", "--tz", "Mars/Olympus"], &["--tz", "Mars/Olympus", "IANA"]),
    (&["--at", "yesterday"], &["--at", "yesterday", "RFC 3339"]),
    (&["--at", "2027-02-30T00:00:00Z"], &["--at", "2027-02-30"]),
    (&["--at", "99999-01-01T00:00:00Z"], &["--at"]),
    (&["--in", "5parsecs"], &["--in", "5parsecs", "500ms"]),
    (&["--in=-5s"], &["--in", "-5s"]),
    (&["--in", "99999999999h"], &["--in"]),
    (&["--every", "0s"], &["--every", "0s", "10ms"]),
    // Policies.
    (&["--tries", "0"], &["tries", "0", "1 to 1000"]),
    (&["--tries", "1001"], &["tries", "1001", "1 to 1000"]),
    (&["--priority", "101"], &["priority", "101", "-100 to 100"]),
    (&["--overlap", "maybe"], &["--overlap", "maybe", "queue-one"]),
    (&["--missed", "sometimes"], &["--missed", "sometimes", "latest"]),
    (&["--grace", "never"], &["--grace", "never"]),
    (&["--time-limit", "0s"], &["--time-limit"]),
    (&["--delivery", "exactly-once"], &["--delivery", "exactly-once", "at-most-once"]),
    // Names.
    (&["--name", ""], &["name", "1 to 256"]),
    (&["--name", "4711"], &["name", "4711"]),
    (&["--name", "a\nb"], &["name", "control"]),
    (&["--label", "nonsense"], &["--label", "nonsense", "KEY=VALUE"]),
    (&["--output", "xml"], &["--output", "xml", "json"]),
    (&["--endpoint", "not an address"], &["not an address"]),
    (&["--endpoint", ""], &["endpoint"]),
];

/// Missing and invalid actions, also rejected before anything is sent.
const INVALID_ACTIONS: &[Row] = &[
    (&["--in", "1s"], &["--sample"]),
    (&["--sample", "perhaps"], &["--sample", "perhaps"]),
    (&["--http", "FETCH ME"], &["http", "FETCH", "GET"]),
    (&["--http", "GET ftp://x/"], &["ftp"]),
    (&["--http", "GET http://x/", "--header", "no colon"], &["--header", "no colon"]),
    (&["--http", "GET http://x/", "--header", "A: b\r\nInjected: c"], &["header"]),
    (&["--"], &["enqueue"]),
    (&["--", ""], &["CMD"]),
    (&["--dir", "relative/..", "--env", "=x", "--", "ls"], &["--env"]),
];

#[test]
fn invalid_arguments_are_rejected_and_not_stored() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let mut wrong = Vec::new();
        let flags = INVALID_FLAGS.iter().map(|row| (row, &["--sample", "ok"][..]));
        let actions = INVALID_ACTIONS.iter().map(|row| (row, &[][..]));
        for ((arguments, parts), action) in flags.chain(actions) {
            let ran = cluster.cli(&[&["enqueue"], *arguments, action].concat()).await?;
            // Collect all errors, so that one run shows everything to fix.
            wrong.extend(ran.expect_failure(USAGE, parts).err().map(|error| format!("{error:#}")));
        }
        ensure!(
            wrong.is_empty(),
            "{} of {} messages:\n{}",
            wrong.len(),
            INVALID_FLAGS.len() + INVALID_ACTIONS.len(),
            wrong.join("\n")
        );
        check_task_count_and_health(cluster, 0).await
    });
}

#[test]
fn oversized_arguments_are_rejected_with_the_limit() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let name = "n".repeat(257);
        let text = "t".repeat(4097);
        let payload = "p".repeat(65 * 1024);
        let labels: Vec<String> = (0..33).map(|number| format!("l{number}=x")).collect();
        let mut many = vec!["enqueue", "--sample", "ok"];
        for label in &labels {
            many.extend(["--label", label]);
        }
        let long_label = format!("{name}=x");
        let file = cluster.file("payload");
        std::fs::write(&file, &payload)?;
        let file = format!("@{}", file.display());
        for (arguments, parts) in [
            (&["enqueue", "--name", &name, "--sample", "ok"][..], &["name", "257", "256"][..]),
            (&["--namespace", &name, "enqueue", "--sample", "ok"], &["namespace", "257", "256"]),
            (&["enqueue", "--owner", &name, "--sample", "ok"], &["owner", "257", "256"]),
            (
                &["enqueue", "--description", &text, "--sample", "ok"],
                &["description", "4097", "4096"],
            ),
            (&["enqueue", "--label", &long_label, "--sample", "ok"], &["--label", "257", "256"]),
            (&many, &["--label", "33", "32"]),
            (&["enqueue", "--", "/bin/echo", &payload], &["65536"]),
            (&["enqueue", "--stdin", &file, "--", "/bin/cat"], &["65536"]),
            (&["enqueue", "--http", "POST http://x/", "--body", &file], &["65536"]),
            (&["shutdown", "--message", &text], &["4097", "4096"]),
        ] {
            cluster.cli_fails(arguments, USAGE, parts).await?;
        }
        // The largest valid values are accepted.
        let name = "n".repeat(256);
        let payload = "p".repeat(63 * 1024);
        cluster
            .cli_ok(&["enqueue", "--name", &name, "--manual", "--", "/bin/echo", &payload])
            .await?;
        check_task_count_and_health(cluster, 1).await
    });
}

#[test]
fn missing_objects_and_impossible_changes_are_reported() {
    scenario(Plan::nodes(3), SCENARIO_TIMEOUT, async |cluster| {
        for arguments in [
            &["get", "4711"][..],
            &["get", "no-such-name"],
            &["get", "4711:1"],
            &["get", "0"],
            &["dequeue", "4711"],
            &["move", "4711", "--in", "1s"],
            &["run", "no-such-name"],
            &["pause", "4711"],
            &["resume", "4711"],
            &["retry", "4711:1"],
            &["cancel", "4711:1"],
            &["logs", "4711:1"],
            &["runs", "4711"],
            &["wait", "4711"],
            &["wait", "4711:1"],
        ] {
            cluster.cli_fails(arguments, NOT_FOUND, &[arguments[1]]).await?;
        }
        for (arguments, parts) in [
            (&["get", "18446744073709551616"][..], &["18446744073709551616"][..]),
            (&["retry", "soon"], &["soon", "does not exist"]),
            (&["retry", "1:x"], &["1:x"]),
            (&["list", "--limit=-1"], &["--limit", "-1"]),
            (&["list", "--state", "SLEEPING"], &["SLEEPING", "QUEUED"]),
            (&["list", "--deadline", "soon"], &["soon"]),
            (&["wait", "1", "--timeout", "x"], &["--timeout", "x"]),
            (&["next", "--cron", "x"], &["--cron", "x"]),
        ] {
            let ran = cluster.cli(arguments).await?;
            let code = ran.code;
            ensure!([USAGE, NOT_FOUND].contains(&code), "{ran}");
            ran.expect_failure(code, parts)?;
        }
        let past =
            cluster.cli(&["enqueue", "--at", "2001-01-01T00:00:00Z", "--sample", "ok"]).await?;
        past.expect_failure(REFUSED, &["2001-01-01", "past", "late"])?;

        let id = cluster.enqueue(&["--sample", "ok", "--wait"]).await?.to_string();
        for arguments in
            [&["move", &id, "--in", "1h"][..], &["pause", &id], &["cancel", &format!("{id}:1")]]
        {
            cluster.cli_fails(arguments, REFUSED, &["FINISHED"]).await?;
        }
        // Allowed to be late: runs at once.
        cluster
            .cli_ok(&[
                "enqueue",
                "--at",
                "2001-01-01T00:00:00Z",
                "--late-ok",
                "--sample",
                "ok",
                "--wait",
            ])
            .await?;
        check_task_count_and_health(cluster, 2).await
    });
}

#[test]
fn arguments_are_passed_unchanged_and_escaped_in_tables() {
    scenario(Plan::nodes(1), SCENARIO_TIMEOUT, async |cluster| {
        let hostile = "\u{1b}[2J\u{1b}]0;owned\u{7}\rover\nnext\ttab \u{202e}rtl 漢 '\"$(id)`id`\\";
        let id = cluster
            .enqueue(&["--label", "kind=hostile", "--wait", "--", "/usr/bin/printf", "%s", hostile])
            .await?
            .to_string();
        // A pipe gets the unchanged output.
        let output = cluster.cli_ok(&["logs", &id]).await?;
        ensure!(output == hostile, "{output:?}");
        // A table is escaped for the terminal.
        let shown = cluster.cli_ok(&["get", &id]).await?;
        ensure!(
            !shown.contains('\u{1b}') && !shown.contains('\u{7}'),
            "control characters in a table: {shown:?}"
        );
        let environment =
            cluster.enqueue(&["--env", "A B=c", "--wait", "--", "/usr/bin/env"]).await;
        // Unusual but possible: either rejected, or passed on unchanged.
        if let Ok(id) = environment {
            let output = cluster.cli_ok(&["logs", &id.to_string()]).await?;
            ensure!(output.contains("A B=c"), "{output:?}");
        }
        let list = cluster.json(&["list", "--label", "kind=hostile"]).await?;
        let count: usize = list.as_array().context("a list")?.len();
        ensure!(count == 1, "{list}");
        Ok::<_, anyhow::Error>(())
    });
}

#[tokio::test]
async fn closed_pipe_is_not_an_error() -> Result<()> {
    // `schedcli next --count 10000 | head -1`
    let mut command = sched_tests::cli::command(&["next", "--every", "1s", "--count", "10000"])?;
    command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    let mut child = command.spawn()?;
    drop(child.stdout.take());
    let output = child.wait_with_output().await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(0) && said.is_empty(), "{}: {said}", output.status);
    Ok(())
}
