//! What people read after a change: times in the task's zone, warnings, advice.

use sched_client::v1;
use sched_tests::impostor::{FakeWorker, hello};

use crate::fixture::{BASE_TIME_MS, Fixture, full_cluster, full_run, full_status};
use crate::support::{
    assert_fails, run, run_json, run_ok, run_with_input, run_without_cluster, start_node,
};

#[tokio::test]
async fn change_replies_show_times_in_task_zone() {
    let cluster = start_node().await;
    let flags = "enqueue --name x --at 2030-01-17T10:00 --tz Europe/Zurich --sample ok";
    run_ok(&cluster, flags).await;
    for words in [
        "move x --at 2030-01-18T10:00",
        "update x --tries 2",
        "pause x --until 2030-01-01T00:00:00Z",
        "resume x",
    ] {
        let shown = run_ok(&cluster, words).await;
        assert!(shown.contains("2030-01-18 10:00 CET"), "{words:?}: {shown}");
    }
}

#[tokio::test]
async fn lists_and_explanations_are_in_the_zone_of_the_task() {
    let cluster = full_cluster().await;
    let flags = "enqueue --name x --at 2030-01-17T10:00 --tz Europe/Zurich --sample ok";
    run_ok(&cluster, flags).await;
    for (words, expected) in [
        ("list", "at Thu 2030-01-17 10:00 CET"),
        ("explain x", "created at Tue 2023-11-14 23:13:20 CET."),
        ("ledger report", "Fri 2027-01-15 09:00 CET"),
        ("get report", "since Fri 2027-01-15 09:00 CET until Sat 2027-01-16 09:00 CET"),
    ] {
        let shown = run_ok(&cluster, words).await;
        assert!(shown.contains(expected) && !shown.contains("00Z"), "{words:?}: {shown}");
    }
    let wide = run_ok(&cluster, "ledger report -o wide").await;
    assert!(wide.contains("2027-01-15T08:00:00.000Z"), "{wide}");
}

#[tokio::test]
async fn numbers_that_are_hidden_from_the_caller_are_not_shown_as_0() {
    let cluster = full_cluster().await;
    assert!(run(&cluster, "status").await.stdout.contains("occurrences"));
    cluster.set_fixed_reply::<v1::StatusRequest>(v1::StatusReply {
        counts_hidden: true,
        ..full_status()
    });
    let shown = run(&cluster, "status").await.stdout;
    for label in ["tasks ", "runs ", "occurrences"] {
        assert!(!shown.lines().any(|line| line.starts_with(label)), "{label}: {shown}");
    }
    assert!(shown.contains("workers"), "{shown}");
    let data = run(&cluster, "status -o json").await.stdout;
    let data: serde_json::Value = serde_json::from_str(&data).expect("readable");
    for field in ["spooled", "running", "failed", "missed", "stale_reports", "lateness"] {
        assert!(data.get(field).is_some_and(serde_json::Value::is_null), "{field}: {data}");
    }
}

#[tokio::test]
async fn status_counts_all_tasks_and_those_with_a_next_run() {
    let cluster = full_cluster().await;
    cluster.set_fixed_reply::<v1::StatusRequest>(v1::StatusReply {
        tasks: 7,
        waiting: 2,
        ..full_status()
    });
    let shown = run(&cluster, "status").await.stdout;
    assert!(shown.contains("7 in all namespaces, 2 with a next run"), "{shown}");
}

#[tokio::test]
async fn typical_run_list_fits_100_columns() {
    let cluster = full_cluster().await;
    let usual = |number, state: v1::RunState, reason: &str| v1::Run {
        id: Some(v1::RunId { task: 128, number }),
        task_name: Some("nightly-backup".into()),
        state: state.into(),
        zone: "Europe/Zurich".into(),
        ran_ms: Some(754_000),
        reason: reason.into(),
        ..full_run()
    };
    {
        let mut state = cluster.state();
        state.runs.clear();
        for run in [
            usual(1041, v1::RunState::Finished, ""),
            usual(1042, v1::RunState::Failed, "exit code 1"),
        ] {
            state.runs.insert((128, run.id.expect("given").number), run);
        }
    }

    let shown = run_ok(&cluster, "runs").await;
    assert!(shown.contains("2027-01-15 09:00 CET  09:00:00  12m34s  exit code 1"), "{shown}");
    assert!(shown.lines().all(|line| line.chars().count() <= 100), "{shown}");

    let of_one = run_ok(&cluster, "runs report").await;
    assert!(!of_one.contains("nightly-backup"), "all have the name that was asked for: {of_one}");
}

#[tokio::test]
async fn list_state_filter_matches_displayed_state() {
    let cluster = full_cluster().await;
    let rows = async |word: &str| {
        let list = run_json(&cluster, &format!("list --state {word} -o json")).await;
        list.as_array().map_or(0, Vec::len)
    };
    // The task runs, and is paused.
    for (word, expected) in
        [("running", 1), ("waiting", 0), ("paused", 1), ("scheduled", 0), ("done", 0)]
    {
        assert_eq!(rows(word).await, expected, "{word}");
    }
    cluster.state().tasks.get_mut(&1).expect("task 1").waiting = true;
    for (word, expected) in [("running", 0), ("WAITING", 1)] {
        assert_eq!(rows(word).await, expected, "{word}");
    }
    let wrong = run(&cluster, "list --state asleep").await;
    wrong.expect_failure(2, &["asleep", "QUEUED", "WAITING", "PAUSED"]);
}

#[tokio::test]
async fn schedule_that_skips_months_prints_a_warning() {
    let cluster = start_node().await;
    let warning = "months without day 31 are skipped";
    let flags = "enqueue --cron '0 0 31 * *' --sample ok";
    for more in ["--dry-run", ""] {
        let ran = run(&cluster, &format!("{flags} {more}")).await;
        assert!(ran.code == 0 && ran.stderr.contains(warning), "{ran:?}");
    }
    let text = b"{name: m, schedule: {rrule: FREQ=MONTHLY;BYMONTHDAY=31}, action: {sample: ok}}";
    for more in ["--dry-run", ""] {
        let words = format!("enqueue -f - {more}");
        let ran = run_with_input(&cluster, &words, text).await;
        ran.assert_stderr_contains(&format!("m: {warning}"));
    }
}

#[tokio::test]
async fn a_run_that_never_started_has_no_output_to_read() {
    let cluster = full_cluster().await;
    let expired = v1::Run {
        attempts_count: 0,
        reason: "expired: it had to start by 2027-01-15T08:00:00.000Z".into(),
        zone: "Europe/Zurich".into(),
        ..full_run()
    };
    cluster.state().runs.insert((1, 2), expired);
    let ran = run(&cluster, "wait 1:2").await;
    assert!(
        ran.stderr.contains("start by Fri 2027-01-15 09:00 CET") && !ran.stderr.contains("output"),
        "{ran:?}"
    );
}

#[tokio::test]
async fn task_may_depend_on_later_task_in_same_file() {
    let cluster = start_node().await;
    let follows = |name: &str, parent: &str| {
        format!("- {{name: {name}, schedule: {{after_each: {parent}}}, action: {{sample: ok}}}}\n")
    };
    let words = "enqueue -f - -o json";
    let circle = follows("a", "b") + &follows("b", "a");
    run_with_input(&cluster, words, circle.as_bytes()).await.expect_failure(2, &["circle: a, b"]);
    let text = follows("b", "a") + "- {name: a, schedule: {every: 1h}, action: {sample: ok}}\n";
    for more in ["--dry-run", ""] {
        let tasks =
            run_with_input(&cluster, &format!("{words} {more}"), text.as_bytes()).await.json();
        assert_eq!((&tasks[0]["name"], &tasks[1]["name"]), (&"a".into(), &"b".into()), "{tasks}");
    }
}

#[tokio::test]
async fn an_update_says_that_the_task_is_paused() {
    let cluster = full_cluster().await;
    let shown = run_ok(&cluster, "update report --tries 4").await;
    assert!(shown.contains("PAUSED"), "{shown}");
}

#[tokio::test]
async fn two_tasks_of_a_file_with_one_name_are_refused() {
    let cluster = Fixture::start();
    let text = "- {name: a, action: {sample: ok}}\n".repeat(2);
    let ran = run_with_input(&cluster, "enqueue -f -", text.as_bytes()).await;
    ran.expect_failure(2, &["tasks 1 and 2", "\"a\""]);
    assert!(cluster.received_methods().is_empty());
}

#[tokio::test]
async fn task_files_may_be_in_utf_16() {
    let cluster = Fixture::start();
    let text = "\u{feff}{name: täglich, action: {sample: ok}}\r\n";
    let wide: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let ran = run_with_input(&cluster, "enqueue -f -", &wide).await;
    let shown = ran.expect_success();
    assert!(shown.contains("täglich"), "{shown}");
}

async fn connect_worker(cluster: &sched_tests::Cluster, queues: &[&str]) -> FakeWorker {
    let mut hello = hello("w", 1, 1, &[1]);
    hello.queues = queues.iter().map(ToString::to_string).collect();
    FakeWorker::open_session(&cluster.nodes[0], cluster.keys.admin(), hello)
        .await
        .expect("a session")
}

#[tokio::test]
async fn a_queue_without_workers_is_warned_of() {
    let cluster = start_node().await;
    let text =
        b"{name: a, schedule: {every: 1h}, action: {queue: imagess}, policy: {overlap: allow}}";
    let warning = "no worker serves queue \"imagess\"";
    let enqueued = run_with_input(&cluster, "enqueue -f -", text).await;
    enqueued.assert_stderr_contains(warning);
    let triggered = run(&cluster, "run a").await;
    triggered.assert_stderr_contains(warning);
    let _worker = connect_worker(&cluster, &["imagess"]).await;
    assert_eq!(run(&cluster, "run a").await.stderr, "");
}

#[tokio::test]
async fn a_container_without_workers_is_warned_of() {
    let cluster = start_node().await;
    let enqueue = "enqueue --image alpine -- true";
    let ran = run(&cluster, enqueue).await;
    ran.assert_stderr_contains("no worker runs containers now; start one with --containers auto");
    let _worker = connect_worker(&cluster, &["@any", "@container"]).await;
    let ran = run(&cluster, enqueue).await;
    assert!(!ran.stderr.contains("no worker"), "{ran:?}");
}

#[tokio::test]
async fn dry_run_refuses_unknown_parent_or_calendar() {
    let cluster = start_node().await;
    for (schedule, problem) in [
        ("after: nobody", "there is no task nobody"),
        ("every: 1h, calendars: [holidays]", "there is no calendar \"holidays\""),
    ] {
        let text = format!("{{name: a, schedule: {{{schedule}}}, action: {{sample: ok}}}}");
        let words = "enqueue -f - --dry-run";
        let ran = run_with_input(&cluster, words, text.as_bytes()).await;
        assert!(ran.code == 1 && ran.stderr.contains(problem), "{ran:?}");
    }
    assert_eq!(run_json(&cluster, "list -o json").await, serde_json::json!([]));
}

#[tokio::test]
async fn errors_suggest_similar_verb_or_task_name() {
    let stop = run_without_cluster("stop backup").await;
    assert!(!stop.stderr.contains("shutdown"), "{stop:?}");
    stop.expect_failure(2, &["`schedcli cancel`"]);
    let cluster = start_node().await;
    run_ok(&cluster, "enqueue --manual --name z18 --sample ok").await;
    assert_fails(&cluster, "get z8", 4, &["did you mean \"z18\"?"]).await;
    assert_fails(
        &cluster,
        "enqueue --after z8 --sample ok",
        1,
        &["--after: there is no task z8", "did you mean \"z18\"?"],
    )
    .await;
    run_ok(&cluster, "dequeue z18").await;
    let ran = run(&cluster, "get z8").await;
    assert!(ran.code == 4 && !ran.stderr.contains("did you mean"), "{ran:?}");
}

#[tokio::test]
async fn get_shows_the_whole_payload() {
    let cluster = start_node().await;
    let payload = format!("[{}7]", "1,".repeat(100));
    run_ok(&cluster, &format!("enqueue --queue shop --payload {payload}")).await;
    let ran = run(&cluster, "get 1").await;
    assert!(ran.stdout.contains(&payload), "{ran:?}");
}

#[tokio::test]
async fn get_masks_passwords_and_shows_run_count_limit() {
    let cluster = Fixture::start();
    let flags = "enqueue --name x --every 5m --count 7 --http https://ann:pass@x.org/ --header \
                 Authorization:abc";
    run_ok(&cluster, flags).await;
    let shown = run_ok(&cluster, "get x").await;
    assert!(shown.contains("https://ann:***@x.org/") && !shown.contains("abc"), "{shown}");
    assert!(shown.lines().any(|line| line.starts_with("count") && line.ends_with('7')), "{shown}");
}

#[tokio::test]
async fn run_list_shows_duration_measured_by_worker() {
    let cluster = full_cluster().await;
    let late = v1::Run {
        ended_at_unix_ms: Some(BASE_TIME_MS + 864_000_000),
        ran_ms: Some(42_000),
        ..full_run()
    };
    cluster.state().runs.insert((1, 2), late);
    let shown = run_ok(&cluster, "runs").await;
    assert!(shown.contains(" 42s ") && !shown.contains("10d"), "{shown}");
}
