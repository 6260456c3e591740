//! What is said when something is wrong, and with which exit code.

use sched_client::v1;
use sched_core::api_method::ApiMethod;
use sched_fake::Fault;
use sched_proto::convert::failure;

use crate::fixture::{Fixture, set_confirmed_nodes};
use crate::support::{
    assert_fails, run, run_at, run_json, run_ok, run_without_cluster, start_node,
};
use crate::wrong_values::{InvalidValueCase, invalid_value_cases};

/// A node that was just started, and a mistyped name.
#[tokio::test]
async fn promote_reports_unknown_node_while_waiting_for_it_to_join() {
    let cluster = Fixture::start();
    let node = |id, name: &str| v1::Node { id, name: name.to_owned(), ..v1::Node::default() };
    let set_nodes = |nodes| set_confirmed_nodes(&cluster, nodes);
    set_nodes(vec![node(1, "n1")]);
    let promoting = run(&cluster, "cluster promote n2");
    let joining = async {
        // At 300 ms each, these take longer than the deadline of other verbs.
        cluster.wait_for_requests(ApiMethod::Status, 20).await;
        set_nodes(vec![node(1, "n1"), node(2, "n2")]);
        std::future::pending().await
    };
    let ran = tokio::select! {
        ran = promoting => ran,
        never = joining => never,
    };
    assert_eq!(ran.code, 0, "{ran:?}");
    ran.assert_stderr_contains("no member is called \"n2\"; members: n1 (1)");
}

#[tokio::test]
async fn usage_error_exits_with_2_and_sends_nothing() {
    let cluster = Fixture::start();
    let long = "x".repeat(257);

    for (arguments, parts) in [
        ("enqueue --at noon --sample ok", &["--at", "2027-03-01T09:00:00Z"][..]),
        ("enqueue --in soon --sample ok", &["--in", "90m"]),
        ("enqueue --every 1ms --sample ok", &["--every", "10ms"]),
        ("enqueue --cron '99 * * * *' --sample ok", &["--cron", "99"]),
        (
            "enqueue --rrule FREQ=YEARLY;BYMONTH=2;BYMONTHDAY=30 --sample ok",
            &["--rrule", "never occurs"],
        ),
        ("enqueue --cron @daily --tz Mars/Olympus --sample ok", &["--tz", "Mars/Olympus"]),
        ("enqueue --in 1s --dtstart x --sample ok", &["--dtstart", "--rrule"]),
        ("enqueue --sample perhaps", &["--sample", "ok,500"]),
        ("enqueue --after , --sample ok", &["--after", "42,nightly"]),
        ("enqueue --on any --sample ok", &["--on", "--after"]),
        ("enqueue --in 1s --count 3 --sample ok", &["--count", "--every"]),
        ("enqueue --in 1s --jitter 3s --sample ok", &["--jitter", "--cron"]),
        ("enqueue --every 1s --jitter x --sample ok", &["--jitter", "90m"]),
        ("enqueue --every 1s --expires 2027-01-01T00:00Z --sample ok", &["--expires", "--at"]),
        ("enqueue --every 1s --until noon --sample ok", &["--until", "2027"]),
        ("enqueue --every 1s --not-before noon --sample ok", &["--not-before", "2027"]),
        ("enqueue --every 1s --count 0 --sample ok", &["--count", "at least 1"]),
        (
            "enqueue --every 1s --not-before 2027-02-01T00:00Z --until 2027-01-01T00:00Z \
             --sample ok",
            &["--until", "before not_before"],
        ),
        ("enqueue --group reports --sample ok", &["--group", "reports:2"]),
        ("enqueue --group reports:0 --sample ok", &["--group", "1 to"]),
        ("enqueue --require gpu --sample ok", &["--require", "KEY=VALUE"]),
        ("enqueue --prefer a=1 --prefer a=2 --sample ok", &["--prefer", "twice"]),
        ("backfill 1 --from noon --to 2027-01-01T00:00Z", &["--from", "2027"]),
        ("enqueue --dir x --sample ok", &["--dir", "CMD"]),
        ("enqueue --before 15m --in 1h --sample ok", &["--before", "--at"]),
        (
            "enqueue --at 2030-01-01T09:00:00Z --before early --sample ok",
            &["--before", "early", "90m"],
        ),
        (
            "enqueue --mail-to 'Ann <ann@x.org>' --subject s",
            &["--mail-to", "Ann <ann@x.org>", "ann@example.org"],
        ),
        (
            "enqueue --mail-to a@x.org --mail-cc bob --subject s",
            &["--mail-cc", "bob", "ann@example.org"],
        ),
        (
            "enqueue --mail-to a@x.org --mail-from me --subject s",
            &["--mail-from", "me", "ann@example.org"],
        ),
        ("enqueue --mail-to a@x.org", &["--subject", "Backup is due"]),
        ("enqueue --mail-to a@x.org --subject 'a\nBcc: x@y'", &["--subject", "Bcc", "one line"]),
        (
            "enqueue --mail-to a@x.org --subject s --text @/no/such/file",
            &["--text", "/no/such/file"],
        ),
        ("enqueue --subject s --sample ok", &["--subject", "--mail-to"]),
        ("enqueue --http http://x --expect (ok", &["--expect", "(ok", "ok|done"]),
        ("enqueue --expect ok --sample ok", &["--expect", "--http"]),
        ("enqueue --queue q --payload '{width: 640}'", &["--payload", "not JSON", "640"]),
        ("enqueue --queue q --payload @/no/such/file", &["--payload", "/no/such/file"]),
        ("enqueue --payload 1 --sample ok", &["--payload", "--queue"]),
        ("enqueue --http http://x --http-timeout soon", &["--http-timeout", "soon", "90m"]),
        ("enqueue --http http://x --http-status 99", &["--http-status", "99", "HTTP status"]),
        ("enqueue --http http://x --header nonsense", &["--header", "nonsense", "Name: value"]),
        ("enqueue --user 'a b' -- ls", &["--user", "a b", "backup"]),
        ("enqueue --limit-cpu 1500ms -- ls", &["--limit-cpu", "1500ms", "90s"]),
        ("enqueue --limit-memory 9x -- ls", &["--limit-memory", "9x", "512M"]),
        ("enqueue --limit-memory 9K -- ls", &["--limit-memory", "9216", "64 MiB"]),
        ("enqueue --limit-files 2 -- ls", &["--limit-files", "2", "at least 4"]),
        ("enqueue --limit-files 9 --sample ok", &["--limit-files", "CMD"]),
        (
            "enqueue --notify a,b --sample ok",
            &["--notify", "name of a channel", "mailto:ann@example.org"],
        ),
        ("enqueue --notify sometimes=https://x --sample ok", &["--notify", "sometimes", "end=TO"]),
        ("enqueue --notify mailto:ann --sample ok", &["--notify", "\"ann\"", "ann@example.org"]),
        ("enqueue --notify ftp://x --sample ok", &["--notify", "ftp://x", "http"]),
        ("enqueue --http 'GET nowhere'", &["--http", "http"]),
        (&format!("enqueue --name {long} --sample ok"), &["name", "257", "256"]),
        ("enqueue --name 42 --sample ok", &["name", "letter"]),
        ("enqueue --name +3 --sample ok", &["name", "for example t3"]),
        ("enqueue --name x:+3 --sample ok", &["name", "run 3 of task"]),
        ("enqueue --tries 0 --sample ok", &["tries"]),
        ("enqueue --label a=1 --label a=2 --sample ok", &["--label", "twice"]),
        ("enqueue --stdin @/no/such/file -- cat", &["--stdin", "/no/such/file"]),
        ("enqueue -f /no/such/file.yaml", &["/no/such/file.yaml"]),
        ("move 1 --at noon", &["--at"]),
        ("run 1 --param 'a b=c'", &["params", "a b"]),
        ("wait 1 --timeout x", &["--timeout"]),
        ("clear-spool", &["--yes"]),
        ("--endpoint http://x status", &["http://x", "leave out http://"]),
        ("--endpoint '' status", &["0 addresses"]),
        ("--deadline x status", &["--deadline"]),
    ] {
        assert_fails(&cluster, arguments, 2, parts).await;
    }

    assert!(cluster.received_methods().is_empty());
}

/// Returns the command line: verb, what is beside, flag and value, and a command, which comes last.
fn build_command_line(row: &InvalidValueCase) -> String {
    let flag = format!("--{} '{}'", row.flag, row.value);
    if row.beside.starts_with("-- ") {
        format!("{} {flag} {}", row.verb, row.beside)
    } else {
        format!("{} {} {flag}", row.verb, row.beside)
    }
}

/// Each message names the flag, the value, and what would be right.
// Tier: ci.
#[tokio::test]
async fn invalid_value_error_names_flag_value_and_valid_example() {
    let cluster = Fixture::start();
    let mut wrong = Vec::new();

    for row in invalid_value_cases() {
        let words = build_command_line(&row);
        let ran = run(&cluster, &words).await;
        let flag = format!("--{}", row.flag);

        // A file is named by its own name, and what a client is given otherwise than by flags as it
        // is there.
        let names = [flag.clone(), row.flag.replace('-', " "), row.flag.to_owned()];
        let named = row.flag == "file" || names.iter().any(|name| ran.stderr.contains(name));
        if ran.code != 2
            || !named
            || !ran.stderr.contains(row.shown)
            || !ran.stderr.contains(row.right)
        {
            wrong.push(format!("{words:?}, expected {:?}: {ran:?}", row.right));
        }
    }

    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert!(cluster.received_methods().is_empty());
}

#[tokio::test]
async fn rejected_run_does_not_keep_others_from_changing() {
    let cluster = start_node().await;
    run_ok(&cluster, "enqueue --manual --name here --queue unserved").await;
    run_ok(&cluster, "run here").await;
    let ran = run(&cluster, "cancel 9:1 1:1").await;
    assert_eq!((ran.code, ran.stdout.as_str()), (4, "1:1\n"), "{ran:?}");
    assert!(ran.stderr.contains("9:1") && ran.stderr.contains("does not exist"), "{ran:?}");
}

#[tokio::test]
async fn cancel_of_a_task_says_that_other_runs_remain() {
    let cluster = start_node().await;
    run_ok(&cluster, "enqueue --manual --name here --queue unserved --overlap allow").await;
    run_ok(&cluster, "run here").await;
    run_ok(&cluster, "run here").await;
    for (cancelled, has_others) in [("1:2\n", true), ("1:1\n", false)] {
        let ran = run(&cluster, "cancel here").await;
        assert_eq!(
            (ran.stdout.as_str(), ran.stderr.contains("--all")),
            (cancelled, has_others),
            "{ran:?}"
        );
    }
}

#[tokio::test]
async fn refusal_exits_with_1_and_not_found_with_4() {
    let cluster = start_node().await;
    let ran = run(&cluster, "enqueue --at 2020-01-01T00:00:00Z --sample ok").await;
    ran.expect_failure(1, &["--late-ok"]);

    for arguments in [
        "get 9",
        "get nobody",
        "get 9:1",
        "dequeue 9",
        "run 9",
        "cancel 9:1",
        "runs 9",
        "logs 9:1",
        "logs 9",
        "wait 9",
    ] {
        assert_fails(&cluster, arguments, 4, &["does not exist"]).await;
    }

    // The first failure decides, the rest is done all the same.
    run_ok(&cluster, "enqueue --manual --name here --sample ok").await;
    let ran = run(&cluster, "dequeue nobody here").await;
    assert_eq!(ran.code, 4, "{ran:?}");
    assert!(ran.stdout.contains("DEQUEUED") && ran.stderr.contains("nobody"), "{ran:?}");
}

#[tokio::test]
async fn unreachable_cluster_exits_with_3_and_lists_endpoints() {
    let ran = run_at("127.0.0.1:1,127.0.0.1:2", "status --deadline 300ms", b"").await;
    ran.expect_failure(3, &["127.0.0.1:1: Connection refused", "127.0.0.1:2: Connection refused"]);
}

#[tokio::test]
async fn control_sequences_from_cluster_are_escaped() {
    let cluster = Fixture::start();
    let evil = "\x1b]0;owned\x07";
    let refusal = failure(v1::FailureKind::WrongState, format!("bad {evil}"));
    cluster.inject_node_faults(0, [Fault::Refuse(refusal)]);
    assert_fails(&cluster, "resume x", 1, &["bad \\u{1b}]0;owned\\u{7}"]).await;
    run_ok(&cluster, &format!("enqueue --manual --description '{evil}' --sample ok")).await;
    let shown = run_ok(&cluster, "get 1").await;
    assert!(shown.contains("\\u{1b}]0;owned"), "{shown}");
    let json = run_json(&cluster, "get 1 -o json").await;
    assert_eq!(json["description"], evil, "programs get the text itself");
}

#[tokio::test]
async fn a_closed_pipe_is_no_error() {
    use std::process::Stdio;
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_schedcli"))
        .args(["next", "--every", "1s", "--count", "10000"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("starts");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("ends");
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(0), &b""[..]));
}

#[tokio::test]
async fn without_arguments_the_help_is_shown() {
    let ran = run_without_cluster("").await;
    assert_eq!(ran.code, 2);
    ran.assert_stderr_contains("Usage: schedcli");
}

#[test]
fn argument_that_is_not_utf8_is_wrong_usage() {
    use std::os::unix::ffi::OsStrExt as _;
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_schedcli"));
    command.args(["enqueue", "--", "cat"]).arg(std::ffi::OsStr::from_bytes(b"caf\xe9"));
    let output = command.output().expect("the program starts");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
}
