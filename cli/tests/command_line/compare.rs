//! `import --compare`: its summary, its JSON, and what it refuses. None of it needs a cluster.

use sched_core::Timestamp;

use crate::support::{CliOutput, assert_contains_all, assert_fails_without_cluster, run_at};

async fn compare(flags: &str, log: &[u8]) -> CliOutput {
    let folder = tempfile::tempdir().expect("a folder");
    let crontab = folder.path().join("crontab");
    std::fs::write(&crontab, "* * * * * ann sync\n").expect("written");
    let line = format!(
        "import crontab {} --system --from debian --tz UTC --compare - {flags}",
        crontab.display()
    );
    run_at("127.0.0.1:1", &line, log).await
}

/// A day of starts, without that of 00:10, and with a reboot from 02:00 to 02:02.
fn log_of_a_day() -> Vec<u8> {
    let begin: Timestamp = "2026-12-01T00:00:01Z".parse().expect("an instant");
    let line = |minute: i64| match minute {
        10 => format!("\u{1b}{}\n", "x".repeat(200_000)),
        120 | 121 => String::new(),
        122 => "-- Boot 0f3c --\n".to_owned(),
        _ => format!("{} web1 CRON[1]: (ann) CMD (sync)\n", begin.plus_millis(minute * 60_000)),
    };
    let log: String = (0..1440).map(line).collect();
    (log + "2026-12-01T23:59:02Z web1 CRON[2]: (bob) CMD (other)").into_bytes()
}

#[tokio::test]
async fn comparison_counts_same_missed_and_unknown_starts() {
    let text = compare("", &log_of_a_day()).await.expect_success();
    let parts = [
        "the same 1,436 starts; cron missed 4, 3 of them during 1 reboot\n",
        "Tue 2026-12-01 00:10 UTC",
        "(bob) other: 1 start\n",
        "Not understood: 1 line\n",
    ];
    assert_contains_all(&text, &parts);
    let json = compare("-o json", &log_of_a_day()).await.json();
    assert_eq!(json["jobs"][0]["same"], 1436);
    assert_eq!(json["jobs"][0]["first_missed_at"], "2026-12-01T00:10:00.000Z");
}

#[tokio::test]
async fn comparison_names_the_lines_that_it_leaves_out() {
    let others = b"2026-12-01T00:00:01Z db a: b\n2001-01-01T00:00:00Z web1 a: b\n";
    let log = [others.to_vec(), log_of_a_day()].concat();
    let text = compare("--require host=web1", &log).await.expect_success();
    assert_contains_all(
        &text,
        &["cron missed 4,", "1 line of other hosts than web1", "1 line outside this period"],
    );
    compare("--require host=web2", &log).await.expect_failure(2, &["several hosts"]);
}

#[tokio::test]
async fn comparison_refuses_what_is_no_log() {
    compare("", b"\xff\0\n").await.expect_failure(2, &["--compare: -: has no line of syslog"]);
    compare("--apply", b"").await.expect_failure(2, &["cannot be used with"]);
    assert_fails_without_cluster("import crontab - --compare -", 2, &["cannot have both"]).await;
    assert_fails_without_cluster(
        "import kubernetes x --compare -",
        2,
        &["only for crontab and systemd"],
    )
    .await;
}
