//! `import` and `next --from`: the plan, the documents, and what is refused.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;

use nix::unistd::{Uid, User};

use crate::support::{
    Endpoints as _, assert_contains_all, assert_fails_without_cluster, command, run_at, run_ok,
    run_to_completion, run_with_input, run_without_cluster, start_node,
};

const CRONTAB: &[u8] = b"MAILTO=ops@example.org\n\
                         # Nightly\n\
                         30 2 */2 * MON /usr/bin/backup --full\n\
                         @reboot /usr/bin/mount\n";
const FLAGS: &str = "import crontab - --from debian --tz Europe/Berlin";

async fn import(more: &str, input: &[u8]) -> crate::support::CliOutput {
    run_at("127.0.0.1:1", &format!("{FLAGS} {more}"), input).await
}

#[tokio::test]
async fn import_shows_a_plan_and_sends_nothing() {
    let text = import("--user ann", CRONTAB).await.expect_success();
    let parts = [
        "NEXT THERE",
        "ann~nightly",
        "  at 02:30 on Monday",
        "the same",
        "Not imported:",
        "keep it where it is",
        "Nothing has changed. --apply creates or updates 1 tasks",
    ];
    assert_contains_all(&text, &parts);
}

#[tokio::test]
async fn import_writes_documents_that_can_be_enqueued() {
    let tasks = import("--user ann --require disk=large -o json", CRONTAB).await.json();
    let task = &tasks[0];
    assert_eq!(
        task["schedule"],
        serde_json::json!({"cron": "30 2 */2 * +MON", "tz": "Europe/Berlin"})
    );
    assert_eq!(
        task["action"]["command"],
        serde_json::json!(["/bin/sh", "-c", "/usr/bin/backup --full"])
    );
    assert_eq!(task["action"]["like_cron"], true);
    assert_eq!(task["policy"]["require"], serde_json::json!({"disk": "large"}));
    assert_eq!(
        (&task["description"], tasks.as_array().map(Vec::len)),
        (&"Nightly".into(), Some(1))
    );
}

#[tokio::test]
async fn import_takes_the_local_zone_and_never_guesses() {
    let import_in = |zone| {
        let mut import =
            command("127.0.0.1:1", "import crontab - --from debian --user ann -o json");
        import.env("TZ", zone);
        run_to_completion(import, CRONTAB)
    };
    assert_eq!(import_in("Asia/Tokyo").await.json()[0]["schedule"]["tz"], "Asia/Tokyo");
    for zone in ["Mars/Olympus", "CET-1CEST,M3.5.0,M10.5.0/3"] {
        import_in(zone).await.expect_failure(2, &["--tz", "no known name"]);
    }
}

#[tokio::test]
async fn zone_of_a_login_does_not_replace_a_copied_zone_file() {
    let machine = tempfile::tempdir().expect("a folder");
    std::fs::create_dir(machine.path().join("etc")).expect("writable");
    std::fs::write(machine.path().join("etc/localtime"), "TZif").expect("writable");

    let mut import = command("127.0.0.1:1", "import crontab --from debian");
    import.env("TZ", "Asia/Tokyo").env("SCHED_CRON_ROOT", machine.path());

    run_to_completion(import, b"")
        .await
        .expect_failure(2, &["--tz: TZ is Asia/Tokyo, but this machine uses"]);
}

#[tokio::test]
async fn plan_shows_user_command_and_both_permissions() {
    let crontab = b"# caf\xe9\n@daily root cronic a\n@hourly root cronic a\n";
    let parts = ["as root: cronic a", "--users root", "--allow-users root", "updates 2 tasks"];
    assert_contains_all(&import("--system", crontab).await.expect_success(), &parts);
    let text = import("--user ann", crontab).await.expect_success();
    assert_contains_all(&text, &["as ann: root cronic a"]);
    import("--system -o json", b"@reboot root a\n")
        .await
        .assert_stderr_contains("starts when the machine does");
}

#[tokio::test]
async fn import_refuses_empty_or_invalid_input() {
    import("--user ann", b"# nothing\n").await.expect_failure(2, &["no job of crontab"]);
    import("", b"\0\x01\xff").await.expect_failure(2, &["is not UTF-8 text"]);
    import("", CRONTAB).await.expect_failure(2, &["whose crontab", "--user NAME"]);
    import("--as container", CRONTAB).await.expect_failure(2, &["--as", "only for kubernetes"]);
    assert_fails_without_cluster(
        "import kubernetes /dev/zero",
        2,
        &["neither a file nor a folder"],
    )
    .await;
    assert_fails_without_cluster("import kubernetes /absent", 2, &["/absent"]).await;
    run_at("127.0.0.1:1", "import kubernetes -", b"{[<").await.expect_failure(2, &["-: "]);
}

#[tokio::test]
async fn next_explains_expressions_of_other_systems() {
    let next = async |more: &str| {
        run_without_cluster(&format!("next --after 2027-01-01T00:00:00Z {more}")).await
    };
    let json = next("--from apscheduler '0 12 * * 0-4' --count 1 -o json").await.json();
    assert_eq!(json["schedule"], "cron 0 12 * * 1-5");
    assert_eq!((&json["there"], &json["differences"]), (&json["here"], &serde_json::json!([])));
    next("--from debian '5/15 * * * *'").await.expect_failure(2, &["is refused there"]);
    next("--from systemd 00:00:00.5").await.expect_failure(2, &["cannot be carried over"]);
    next("--from celery").await.expect_failure(2, &["EXPRESSION"]);
    next("--cron @daily @daily").await.expect_failure(2, &["cannot be used with"]);
}

#[tokio::test]
async fn second_import_names_the_settings_that_it_overwrites() {
    let cluster = start_node().await;
    let line = format!("{FLAGS} --user ann --apply");
    run_ok(&cluster, "namespace set default --users ann").await;
    run_with_input(&cluster, &line, CRONTAB).await.expect_success();
    run_ok(&cluster, "update ann~nightly --time-limit 1h").await;
    let second = run_with_input(&cluster, &line, CRONTAB).await;
    second
        .assert_stderr_contains("ann~nightly: the import overwrites or removes policy.time_limit;");
    let third = run_with_input(&cluster, &line, CRONTAB).await;
    assert!(!third.stderr.contains("overwrites"), "{third:?}");
}

#[tokio::test]
async fn prune_asks_at_a_terminal_and_keeps_paused_tasks() {
    let cluster = start_node().await;
    let line = format!("{FLAGS} --user ann --apply --prune");
    run_ok(&cluster, "namespace set default --users ann").await;
    let all = b"# Resting\n@yearly a\n\n# Surplus\n@yearly b\n";
    run_with_input(&cluster, &line, all).await.expect_success();
    run_ok(&cluster, "pause ann~resting").await;

    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), "@yearly c\n").expect("writable");
    let line = line.replace(" - ", &format!(" {} ", file.path().display()));
    let plain = command(&cluster.endpoint_list(), &line);

    for (reply, is_kept) in [(b"n\n", true), (b"y\n", false)] {
        // `script` gives the command a terminal.
        let mut script = tokio::process::Command::new("script");
        script.args(["-qec", &format!("'{}' {line}", env!("CARGO_BIN_EXE_schedcli")), "/dev/null"]);
        script.envs(plain.as_std().get_envs().filter_map(|(name, value)| Some((name, value?))));
        let screen = run_to_completion(script, reply).await.stdout;
        assert_contains_all(&screen, &["ann~resting is paused", "Dequeue ann~surplus? [y/N]"]);

        let tasks = run_ok(&cluster, "export").await;
        assert_eq!(
            (tasks.contains("ann~resting"), tasks.contains("ann~surplus")),
            (true, is_kept),
            "{tasks}"
        );
    }
}

#[tokio::test]
async fn plan_marks_a_pipe_that_hides_failures() {
    for (crontab, is_marked) in [
        ("@daily a 2>&1 | logger\n", true),
        ("@daily a 2>>log | gzip >b\n", true),
        ("MAILTO=\"\"\n@daily a | gzip >b\n", true),
        ("MAILTO=\"\"\n@daily a || b\n", false),
        ("@daily a | gzip >b\n", false),
    ] {
        let plan = import("--user ann", crontab.as_bytes()).await.expect_success();
        assert_eq!(plan.contains("pipefail"), is_marked, "{plan}");
    }
}

#[tokio::test]
async fn cron_status_lists_the_lines_for_programs() {
    let machine = tempfile::tempdir().expect("a folder");
    let user = User::from_uid(Uid::effective()).expect("readable").expect("an account");
    let spool = machine.path().join("var/spool/cron/crontabs");
    let crontab = spool.join(user.name);
    std::fs::create_dir_all(spool).expect("writable");
    std::fs::write(&crontab, "@daily backup\n").expect("writable");
    std::fs::set_permissions(crontab, Permissions::from_mode(0o600)).expect("writable");

    let mut status = command("127.0.0.1:1", "cron status -o json");
    status.env("SCHED_CRON_ROOT", machine.path());
    let report = run_to_completion(status, b"").await.json();

    assert_eq!(report["state"], "off");
    assert_eq!(report["lines"][0]["command"], "backup");
    assert_eq!(report["lines"][0]["task"], serde_json::Value::Null);
}
