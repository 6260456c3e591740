//! The daily questions and changes of an operator, against a real node.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::support::{
    Endpoints as _, assert_contains_all, assert_fails, command, run, run_json, run_ok,
    run_to_completion, start_node, start_node_with_slots,
};

#[tokio::test]
async fn list_shows_failing_and_waiting_tasks() {
    let cluster = start_node_with_slots(1).await;
    run_ok(&cluster, "enqueue --name backup-db --manual --sample fail").await;
    run_ok(&cluster, "enqueue --queue shop").await;
    assert_eq!(run(&cluster, "run backup-db --wait").await.code, 1);
    for line in ["list backup", "list --failing"] {
        let list = run_ok(&cluster, line).await;
        assert!(list.contains("backup-db  FAILING") && !list.contains("shop"), "{list}");
    }
    assert_contains_all(&run_ok(&cluster, "list").await, &["WAITING", "shop"]);
    assert_contains_all(&run_ok(&cluster, "explain 2").await, &["is WAITING."]);
    assert_contains_all(&run_ok(&cluster, "status").await, &["PROBLEM", "backup-db"]);
}

#[tokio::test]
async fn wait_reports_a_failed_try_before_the_run_ends() {
    let cluster = start_node_with_slots(1).await;
    run_ok(&cluster, "enqueue --name x --manual --tries 2 --retry-delay 1h -- sh -c 'exit 3'")
        .await;
    let mut waiting = command(&cluster.endpoint_list(), "run x --wait -o json");
    let mut waiting = waiting.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("starts");
    let mut stderr = BufReader::new(waiting.stderr.take().expect("piped"));
    let mut line = String::new();
    let read = tokio::time::timeout(Duration::from_secs(60), stderr.read_line(&mut line));
    read.await.expect("a message").expect("text");
    assert_contains_all(&line, &["try 1 of 2", "exit code 3"]);
}

#[tokio::test]
async fn tasks_are_paused_and_resumed_by_label() {
    let cluster = start_node().await;
    for team in ["shop", "web", "shop"] {
        run_ok(&cluster, &format!("enqueue --manual --sample ok --label team={team}")).await;
    }
    for (verb, expected) in [("pause", [true, false, true]), ("resume", [false; 3])] {
        run_ok(&cluster, &format!("{verb} --label team=shop")).await;
        assert_eq!(run_ok(&cluster, &format!("{verb} --label team=shop -o json")).await, "[]\n");
        let tasks = run_json(&cluster, "list -o json").await;
        assert_eq!([0, 1, 2].map(|place| tasks[place]["paused"] == true), expected);
    }
    assert_fails(&cluster, "pause --label team=shpo", 4, &["no active task"]).await;
}

#[tokio::test]
async fn closed_pipe_keeps_the_exit_code_of_a_failed_run() {
    let cluster = start_node_with_slots(1).await;
    run_ok(&cluster, "enqueue --name x --manual --tries 1 -- false").await;
    let mut waiting = command(&cluster.endpoint_list(), "run x --wait -o json");
    let mut waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("starts");
    drop(waiting.stdout.take());
    assert_eq!(waiting.wait().await.expect("ends").code(), Some(1));
}

#[tokio::test]
async fn edited_task_is_stored_and_a_refused_text_is_kept() {
    let cluster = start_node().await;
    let folder = tempfile::tempdir().expect("a folder");
    run_ok(&cluster, "enqueue --name x --cron @daily --owner ann -- true").await;
    let edit = async |script: &str| {
        std::fs::write(folder.path().join("editor"), script).expect("written");
        let mut command = command(&cluster.endpoint_list(), "update x --edit");
        command.current_dir(&folder).env("VISUAL", "sh editor").env("TMPDIR", folder.path());
        run_to_completion(command, b"").await
    };

    edit("sed -i s/ann/bob/ $1").await.expect_success();
    edit("sed -i s/bob/eve/ $1; false").await.expect_failure(2, &["editor"]);
    edit("sed -i s/owner/onwer/ $1").await.expect_failure(2, &["onwer", "is kept"]);
    let meanwhile = concat!(env!("CARGO_BIN_EXE_schedcli"), " update x --tries 2 >&2");
    edit(meanwhile).await.expect_failure(1, &["generation", "is kept"]);

    assert_eq!(run_json(&cluster, "get x -o json").await["owner"], "bob");
    assert_eq!(
        folder.path().read_dir().expect("a folder").count(),
        4,
        "the editor and three texts"
    );
}

#[tokio::test]
async fn list_shows_last_run_and_whole_schedule_and_sorts_by_failure_name_and_host() {
    let cluster = start_node_with_slots(1).await;
    for (user, host) in [("postgres", "web1"), ("backup", "web2")] {
        let schedule = "--cron '5,15,25,35,45,55 2 29 2 *' --tz America/Los_Angeles";
        let task = format!("--name web1.{user}~pg_dump-shop --require host={host}");
        run_ok(&cluster, &format!("enqueue {task} {schedule} -- pg_dump shop")).await;
    }
    run_ok(&cluster, "enqueue --name zip --manual --sample fail").await;
    assert_eq!(run(&cluster, "run zip --wait").await.code, 1);
    for (flags, ids) in
        [("", "321"), (" --by-host", "312"), (" --state new", "21"), (" --state failing", "3")]
    {
        let list = run_ok(&cluster, &format!("list{flags}")).await;
        assert_eq!(list.lines().skip(1).map(|line| &line[..1]).collect::<String>(), ids, "{list}");
    }
    assert_contains_all(&run_ok(&cluster, "list").await, &["s ago", "2 * America/Los_Angeles"]);
    assert_contains_all(
        &run_ok(&cluster, "list -o wide").await,
        &["FAILING  FAILED", "pg_dump shop"],
    );
}

// Tier: ci.
#[tokio::test]
async fn status_lists_the_newest_of_more_than_100_problems() {
    let cluster = start_node_with_slots(1).await;
    // Tasks 103 and 99 fail last. Their ids sort last as a number and as text.
    for id in 1..=103 {
        run_ok(&cluster, &format!("enqueue --name t{id} --manual --tries 1 --sample fail")).await;
    }
    for id in (1..=103).filter(|id| *id != 99).chain([99]) {
        assert_eq!(run(&cluster, &format!("run t{id} --wait")).await.code, 1);
    }
    assert_contains_all(&run_ok(&cluster, "status").await, &["t99 ", "t103 ", "and 3 more"]);
}

#[tokio::test]
async fn error_names_the_variable_that_may_have_caused_it() {
    let cluster = start_node().await;
    let endpoints = cluster.endpoint_list();
    let fail = async |endpoints: &str, line: &str| {
        let mut command = command(endpoints, line);
        command.env("SCHED_NAMESPACE", "shpo");
        run_to_completion(command, b"").await
    };
    fail("127.0.0.1:1", "list --deadline 100ms")
        .await
        .expect_failure(3, &["SCHED_ENDPOINT=127.0.0.1:1"]);
    for line in ["get x", "resume x y"] {
        fail(&endpoints, line).await.expect_failure(4, &["SCHED_NAMESPACE=shpo"]);
    }
    assert!(!fail(&endpoints, "get x -n shop").await.stderr.contains("SCHED_NAMESPACE"));
}

#[tokio::test]
async fn explain_and_replies_show_the_same_state_as_list() {
    let cluster = start_node_with_slots(1).await;
    for (name, state) in [("ok", "OK"), ("fail", "FAILING")] {
        let enqueue = format!("enqueue --name {name} --manual --sample {name}");
        run_ok(&cluster, &enqueue).await;
        run(&cluster, &format!("run {name} --wait")).await;
        for verb in ["list", "explain", "update --owner ann"] {
            assert_contains_all(&run_ok(&cluster, &format!("{verb} {name}")).await, &[state]);
        }
        assert_fails(&cluster, &enqueue, 1, &[state]).await;
    }
}
