//! Changing definitions, history and settings.

use sched_client::v1;
use sched_core::api_method::ApiMethod;
use sched_core::schedule::Schedule;
use sched_core::task::TaskSpec;
use sched_fake::Fault;
use sched_proto::convert::failure;

use crate::fixture::Fixture;
use crate::support::{
    assert_contains_all, assert_fails, assert_fails_without_cluster, run, run_json, run_ok,
    start_node, start_node_with_slots,
};
use crate::verbs::{command_action, http_action};

async fn update(cluster: &Fixture, flags: &str) -> TaskSpec {
    run_ok(cluster, &format!("update x {flags}")).await;
    cluster.stored_spec(1)
}

/// A cluster with a task `x`.
async fn cluster_with_task(flags: &str) -> Fixture {
    let cluster = Fixture::start();
    run_ok(&cluster, &format!("enqueue --name x {flags}")).await;
    cluster
}

#[tokio::test]
async fn update_changes_only_given_fields() {
    let flags = "--cron '0 9 * * *' --tz Europe/Zurich --jitter 30s --until 2028-01-01 --label \
                 team=a --label tier=1 --owner ann --tries 3 --group g:2 --require gpu=yes --env \
                 A=1 --env B=2 --stdin @/dev/null --dir /srv -- cat @x";
    let cluster = cluster_with_task(flags).await;
    let before = cluster.stored_spec(1);
    assert_eq!(
        update(&cluster, "--description d").await,
        TaskSpec { description: "d".into(), ..before.clone() }
    );

    let now = update(&cluster, "--label team=b --label new=1 --require zone=x --env B=3").await;
    assert_eq!(now.labels.len(), 3);
    assert_eq!((now.labels["team"].as_str(), now.labels["tier"].as_str()), ("b", "1"));
    assert_eq!(now.policy.pairs().filter(|(name, _)| *name == "require").count(), 2);
    let command = command_action(&now);
    assert_eq!(
        (command.argv.join(" "), command.dir.as_deref()),
        ("cat @x".to_owned(), Some("/srv"))
    );
    assert_eq!((command.env["A"].as_str(), command.env["B"].as_str()), ("1", "3"));
    assert_eq!((&now.schedule, &now.bounds), (&before.schedule, &before.bounds));

    // Another time of day: the zone and the bounds stay. Another form: what has no place in it
    // goes.
    let now = update(&cluster, "--cron '0 10 * * *'").await;
    let Schedule::Cron { expr, zone, .. } = &now.schedule else { panic!("{now:?}") };
    assert_eq!((expr.as_str(), zone.as_str()), ("0 10 * * *", "Europe/Zurich"));
    assert_eq!(now.bounds, before.bounds);
    let now = update(&cluster, "--at 2027-03-01T09:00:00").await;
    assert_eq!(
        now.schedule.to_string(),
        Schedule::At("2027-03-01T08:00:00Z".parse().expect("an instant")).to_string()
    );
    assert_eq!(now.bounds, sched_core::schedule::Bounds::default());

    // Another kind of action begins from nothing.
    let now =
        update(&cluster, "--http http://localhost/x --expect-header 'Content-Type: json'").await;
    let http = http_action(&now);
    assert_eq!(
        (http.method.as_str(), http.expect_headers[0].name.as_str()),
        ("GET", "Content-Type")
    );
    let kept = update(&cluster, "--http-timeout 5s").await;
    let http = http_action(&kept);
    assert_eq!((http.expect_headers.len(), http.timeout_ms), (1, Some(5_000)));

    let now =
        update(&cluster, "--unset policy.group --unset labels.team --unset owner --unset tries")
            .await;
    assert_eq!((now.policy.get("group"), now.owner.as_str()), (None, ""));
    assert!(!now.labels.contains_key("team") && now.labels.contains_key("tier"));
    assert_eq!(now.policy.get("tries"), None);

    let renamed = update(&cluster, "--name y").await;
    assert_eq!(renamed.name.as_deref(), Some("y"));
}

#[tokio::test]
async fn update_preserves_binary_stdin() {
    let cluster = cluster_with_task("-- cat").await;
    cluster.set_stdin(1, vec![0xff, 0, b'@']);
    let now = update(&cluster, "--dir /tmp").await;
    let command = command_action(&now);
    assert_eq!((&command.stdin[..], command.dir.as_deref()), (&[0xff, 0, b'@'][..], Some("/tmp")));
    let now = update(&cluster, "--unset action.stdin").await;
    let command = command_action(&now);
    assert!(command.stdin.is_empty());
}

#[tokio::test]
async fn update_conflict_is_retried() {
    let cluster = cluster_with_task("--manual --sample ok").await;
    let conflict = Fault::Refuse(failure(v1::FailureKind::Conflict, "task 1 is at generation 3"));
    // It changes between the read and the write, once.
    cluster.inject_method_fault(ApiMethod::Update, conflict);
    run_ok(&cluster, "update x --tries 4").await;
    assert_eq!(cluster.stored_spec(1).policy.get("tries"), Some("4"));
}

#[tokio::test]
async fn invalid_update_is_refused_before_sending() {
    let cluster = cluster_with_task("--every 5m --sample ok").await;
    for (flags, parts) in [
        ("", &["update: names nothing to change", "--tries 3"][..]),
        ("--unset until", &["--unset", "\"until\"", "policy.tries"]),
        ("--unset policy.tryes", &["\"policy.tryes\" is not a field"]),
        ("--unset action.sample", &["action", "is missing"]),
        ("--tries 0", &["tries", "1 to 1000"]),
        ("--dtstart 2027-01-01", &["--dtstart", "--rrule"]),
        ("--dir /tmp", &["--dir", "CMD"]),
        ("--cron nonsense", &["--cron", "nonsense"]),
    ] {
        assert_fails(&cluster, &format!("update x {flags}"), 2, parts).await;
    }
    assert!(!cluster.received_methods().contains(&ApiMethod::Update));
}

#[tokio::test]
async fn settings_are_listed_set_and_unset() {
    let cluster = start_node().await;
    let settings = run_json(&cluster, "-o json config set tries=3 time_limit=1h30m").await;

    let setting = |key: &str| {
        let all = settings.as_array().expect("a list");
        all.iter().find(|setting| setting["key"] == key).expect(key).clone()
    };
    assert_eq!(
        (setting("tries")["value"].as_str(), setting("tries")["set"].as_bool()),
        (Some("3"), Some(true))
    );
    assert_eq!(setting("time_limit")["value"], "1h30m");
    assert_eq!(
        (setting("grace")["value"].as_str(), setting("grace")["set"].as_bool()),
        (Some("1h"), Some(false))
    );

    run_ok(&cluster, "config unset tries time_limit").await;
    let listed = run_json(&cluster, "-o json config list").await;
    assert!(listed.as_array().expect("a list").iter().all(|setting| setting["set"] == false));

    for (words, parts) in [
        (
            "set trys=3",
            &["\"trys\" is not a setting", "did you mean \"tries\"?", "keep_ended_tasks"][..],
        ),
        ("set task_max_tries=3", &["task_max_tries", "Known are"]),
        ("set tries=0", &["config.tries", "0", "1 to 1000"]),
        ("set tries=many", &["config.tries", "\"many\"", "for example 3"]),
        ("set tries=1 tries=2", &["config.tries", "twice"]),
        ("set tries", &["\"tries\" is not KEY=VALUE"]),
        ("unset x", &["\"x\" is not a setting"]),
    ] {
        assert_fails(&cluster, &format!("config {words}"), 2, parts).await;
    }
}

#[tokio::test]
async fn delete_history_requires_confirmation() {
    let cluster = cluster_with_task("--manual --sample ok").await;
    cluster.set_fixed_reply::<v1::DeleteHistoryRequest>(v1::DeleteHistoryReply {
        runs: 3,
        ledger_lines: 0,
    });
    let deleted = run_json(&cluster, "-o json delete-history x --yes").await;
    assert_eq!((deleted["runs"].as_u64(), deleted["ledger_lines"].as_u64()), (Some(3), Some(0)));
    let words = "delete-history x --before 2027-03-01 --tz Europe/Zurich --state failed -y";
    run_ok(&cluster, words).await;
    let sent = cluster.executed_requests::<v1::DeleteHistoryRequest>();
    let sent: Vec<_> =
        sent.iter().map(|request| (request.before_unix_ms, request.state())).collect();
    assert_eq!(
        sent,
        [(None, v1::RunState::Unspecified), (Some(1_803_855_600_000), v1::RunState::Failed)]
    );
    assert_fails(&cluster, "delete-history x", 2, &["delete-history", "--yes"]).await;

    assert_fails_without_cluster("delete-history x -y --state lost", 2, &["lost", "finished"])
        .await;
    assert_fails_without_cluster("delete-history x -y --before soon", 2, &["--before", "soon"])
        .await;
}

#[tokio::test]
async fn applying_file_over_ended_task_suggests_dequeue() {
    let cluster = start_node_with_slots(1).await;
    run_ok(&cluster, "enqueue --name x --sample ok --wait").await;
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("x.yaml");
    std::fs::write(&path, "name: x\naction: {sample: fail}\n").expect("writable");
    let refused = run(&cluster, &format!("enqueue -f '{}'", path.display())).await;
    assert_eq!(refused.code, 1, "{refused:?}");
    let parts = ["task 1 (x)", "task 1 is FINISHED", "`schedcli dequeue 1`"];
    assert_contains_all(&refused.stderr, &parts);
}
