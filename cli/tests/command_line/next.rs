//! `schedcli next`, which needs no cluster.

use crate::support::run_without_cluster;

#[tokio::test]
async fn next_lists_occurrences_without_a_cluster() {
    let after = "--after 2027-01-01T00:00:00Z";
    let next = async |flags: &str| {
        run_without_cluster(&format!("next {flags} {after}")).await.expect_success()
    };

    assert_eq!(
        next("--cron '0 9 * * 1-5' --tz Europe/Zurich --count 2").await,
        "Fri 2027-01-01 09:00 CET\nMon 2027-01-04 09:00 CET\n"
    );

    // For programs, and in a wide table, in UTC.
    assert_eq!(
        next("--cron @daily --tz Europe/Zurich --count 1 -o wide").await,
        "2027-01-01T23:00:00.000Z\n"
    );
    assert_eq!(
        next("--every 500ms --count 2").await,
        "Fri 2027-01-01 00:00:00.5 UTC\nFri 2027-01-01 00:00:01 UTC\n"
    );

    assert_eq!(next("--every 1d --count 1").await, "Sat 2027-01-02 00:00 UTC\n");
    let rule = "--rrule FREQ=YEARLY;BYEASTER=0 --dtstart 2026-01-01T12:00:00Z --count 2";
    assert_eq!(next(rule).await, "Sun 2027-03-28 12:00 UTC\nSun 2028-04-16 12:00 UTC\n");

    let ended = "next --rrule FREQ=DAILY;COUNT=1 --dtstart 2026-01-01T12:00:00Z -o json";
    let ran = run_without_cluster(&format!("{ended} {after}")).await;
    ran.assert_stderr_contains("does not occur");
    assert_eq!(ran.json(), serde_json::json!([]));
}

#[tokio::test]
async fn next_refuses_flags_that_do_not_apply() {
    for flag in ["--anchor", "--exdate"] {
        let ran =
            run_without_cluster(&format!("next --cron @daily {flag} 2027-01-01T00:00:00Z")).await;
        ran.expect_failure(2, &[flag, "only together with"]);
    }
    for (flag, value) in
        [("--anchor", "2027-01-01T00:00Z"), ("--exdate", "2027-01-01T00:00Z"), ("--name", "a")]
    {
        let ran =
            run_without_cluster(&format!("next --from kubernetes '@every 1h' {flag} {value}"))
                .await;
        ran.expect_failure(2, &[flag, "cannot be used with"]);
    }
}

#[tokio::test]
async fn next_explain_describes_schedule_and_clock_changes() {
    let next = async |flags: &str| run_without_cluster(&format!("next --explain {flags}")).await;
    let flags = "--cron '30 2 * * *' --tz Europe/Berlin --count 1";
    let after = "--after 2027-03-27T12:00:00Z";

    let text = next(&format!("{flags} {after}")).await.expect_success();
    let first: Vec<&str> = text.lines().take(3).collect();
    assert_eq!(
        first,
        [
            "every day at 02:30, Europe/Berlin",
            "Sun 2027-03-28 03:00 CEST",
            "2027-03-28: 02:30 does not exist in Europe/Berlin; runs at 03:00 instead (dst=shift)",
        ]
    );

    let json = next(&format!("{flags} {after} -o json")).await.json();
    assert_eq!(json["meaning"], "every day at 02:30, Europe/Berlin");
    assert_eq!(json["clock"], "wall");
    assert_eq!(json["times"], serde_json::json!(["2027-03-28T01:00:00.000Z"]));
    let changes = json["clock_changes"].as_array().expect("a list");
    let kinds: Vec<_> = changes.iter().map(|change| change["kind"].as_str()).collect();
    // Two years from the end of March have three of its last Sundays.
    assert_eq!(kinds, ["gap", "fold", "gap", "fold", "gap"].map(Some));
    assert_eq!(changes[0]["runs_at"], "2027-03-28T01:00:00.000Z");

    let skipped = next(&format!("{flags} {after} --dst skip -o json")).await.json();
    assert_eq!(skipped["clock_changes"][0]["runs_at"], serde_json::Value::Null);

    let text = next("--cron '*/30 * * * *' --tz Europe/Berlin --count 1").await.expect_success();
    assert!(text.contains("absolute time"), "{text}");

    // What is refused is refused the same way.
    next("--cron '0 0 30 2 *'").await.expect_failure(2, &["never occurs"]);
}

#[tokio::test]
async fn namespace_is_refused_where_it_has_no_effect() {
    for (line, advice) in [
        ("next --cron '5 * * * *' -n 2", "--count"),
        ("-n shop clear-spool --yes", "leave it out"),
        ("token list -n shop", "leave it out"),
    ] {
        crate::support::assert_fails_without_cluster(line, 2, &["has no effect", advice]).await;
    }
}
