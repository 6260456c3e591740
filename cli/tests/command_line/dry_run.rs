//! `enqueue --dry-run`: when a task would start, and what the cluster would refuse.

use std::time::SystemTime;

use sched_core::Timestamp;

use crate::support::{run, run_json, run_ok_with_input, run_with_input, start_node};

fn instant_ms_ago(ms: i64) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
    let now = i64::try_from(now.as_millis()).expect("before the year 9999");
    Timestamp::from_millis(now - ms).to_string()
}

#[tokio::test]
async fn dry_run_reports_whether_past_time_is_refused_or_runs_at_once() {
    let cluster = start_node().await;
    let soon_enough = instant_ms_ago(600_000);
    let at = async |at: &str, more: &str| {
        let words = format!("enqueue --dry-run --sample ok --at {at}");
        run(&cluster, &format!("{words} {more}")).await
    };
    at("2020-01-01T00:00:00Z", "")
        .await
        .expect_failure(1, &["--at: 2020", "in the past", "--late-ok"]);
    for ran in [at("2020-01-01T00:00:00Z", "--late-ok").await, at(&soon_enough, "").await] {
        let shown = ran.expect_success();
        assert!(shown.contains("would be created; runs at once"), "{shown}");
    }
    // The same in a file.
    let text = "{name: a, schedule: {at: \"2020-01-01T00:00:00Z\"}, action: {sample: ok}}";
    let words = "enqueue -f - --dry-run";
    let ran = run_with_input(&cluster, words, text.as_bytes()).await;
    assert!(ran.code == 1 && ran.stderr.contains("in the past"), "{ran:?}");
    assert_eq!(run_json(&cluster, "list -o json").await, serde_json::json!([]));
}

#[tokio::test]
async fn a_dry_run_shows_the_first_run_of_a_new_definition() {
    let cluster = start_node().await;
    let try_out = async |schedule: &str, more: &str| {
        let text = format!("{{name: a, schedule: {{{schedule}}}, action: {{sample: ok}}}}");
        let words = format!("enqueue -f - {more}");
        run_ok_with_input(&cluster, &words, text.as_bytes()).await
    };
    let at = |year: u32| format!("at: \"{year}-01-15T10:00\", tz: Europe/Zurich");
    assert!(try_out(&at(2030), "--dry-run").await.contains("Tue 2030-01-15 10:00 CET"));
    try_out(&at(2030), "").await;
    let shown = try_out(&at(2031), "--dry-run").await;
    assert!(
        shown.contains("Wed 2031-01-15 10:00 CET") && shown.contains("would be updated"),
        "{shown}"
    );
    let taken = run(&cluster, "enqueue --dry-run --name a --sample ok").await;
    taken.expect_failure(1, &["there is a task \"a\" already"]);
}

#[tokio::test]
async fn dry_run_of_a_file_shows_each_changed_field_and_can_fail_for_a_difference() {
    let cluster = start_node().await;
    let file = |days: u32| {
        format!("{{name: a, schedule: {{cron: '@daily'}}, action: {{command: [tidy, '+{days}']}}}}")
    };
    run_ok_with_input(&cluster, "enqueue -f -", file(14).as_bytes()).await;

    let compare = "enqueue -f - --dry-run --exit-code";
    run_ok_with_input(&cluster, compare, file(14).as_bytes()).await;

    let ran = run_with_input(&cluster, compare, file(1).as_bytes()).await;
    assert_eq!(ran.code, 5, "{ran:?}");
    for line in ["- action.command: +14", "+ action.command: +1"] {
        assert!(ran.stdout.lines().any(|shown| shown == line), "{ran:?}");
    }

    let json =
        run_ok_with_input(&cluster, "enqueue -f - --dry-run -o json", file(1).as_bytes()).await;
    let rows: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(rows[0]["changes"][0]["to"], serde_json::json!(["tidy", "+1"]));
}
