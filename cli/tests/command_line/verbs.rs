//! What the verbs do.

use sched_client::v1;
use sched_core::Timestamp;
use sched_core::api_method::ApiMethod;
use sched_core::schedule::{ClosedTimePolicy, Schedule};
use sched_core::task::TaskSpec;
use sched_proto::action::{
    Action, CommandAction, Header, HttpAction, MailAction, SampleAction, WorkerAction,
};

use crate::fixture::{BASE_TIME_MS, Fixture, full_cluster, full_run};
use crate::support::{run, run_json, run_ok, run_ok_with_input, run_with_input, start_node};

/// Enqueues with these flags and returns the task as the cluster got it.
pub(crate) async fn enqueue_and_read_spec(cluster: &Fixture, flags: &str) -> TaskSpec {
    let id = run_ok(cluster, &format!("enqueue {flags}")).await;
    cluster.stored_spec(id.trim().parse().expect("an id"))
}

/// Returns what a task does.
pub(crate) fn decode_action(spec: &TaskSpec) -> Action {
    Action::decode(&spec.action.bytes).expect("known")
}

pub(crate) fn command_action(spec: &TaskSpec) -> CommandAction {
    match decode_action(spec) {
        Action::Command(command) => command,
        _ => panic!("no command: {spec:?}"),
    }
}

pub(crate) fn http_action(spec: &TaskSpec) -> HttpAction {
    match decode_action(spec) {
        Action::Http(http) => http,
        _ => panic!("no http: {spec:?}"),
    }
}

#[tokio::test]
async fn every_flag_of_enqueue_reaches_the_cluster() {
    let cluster = Fixture::start();
    let first = "--rrule FREQ=DAILY --rrule FREQ=WEEKLY --dtstart 2027-01-01 --rdate \
                 2027-01-05T00:00:00Z --tz Europe/Zurich --dst skip --not-before 2027-01-02 \
                 --until 2027-06-01 --count 9 --jitter 30s --calendar holidays --on-closed before";
    let rest = "--namespace n --name x --label a=b --label c=d=e --owner o --description text \
                --dir . --env K=V --stdin in --success-code 0 --success-code 7 --keep-processes";
    let spec = enqueue_and_read_spec(&cluster, &format!("{first} {rest} -- cat -n")).await;

    let Schedule::Rrule { rules, dtstart, rdates, zone, .. } = &spec.schedule else {
        panic!("{:?}", spec.schedule);
    };
    assert_eq!((rules.len(), rdates.len(), zone.as_str()), (2, 1, "Europe/Zurich"));
    assert_eq!(dtstart.to_string(), "2026-12-31T23:00:00.000Z", "a date is local in --tz");
    let bounds = &spec.bounds;
    assert_eq!(
        [bounds.not_before, bounds.until].map(|at| at.expect("given").to_string()),
        ["2027-01-01T23:00:00.000Z", "2027-05-31T22:00:00.000Z"]
    );
    assert_eq!((bounds.count, bounds.jitter.map(|jitter| jitter.ms)), (Some(9), Some(30_000)));
    assert_eq!(
        (bounds.calendars.join(","), bounds.on_closed),
        ("holidays".to_owned(), ClosedTimePolicy::Before)
    );
    assert_eq!(
        (spec.namespace.as_str(), spec.name.as_deref(), spec.owner.as_str()),
        ("n", Some("x"), "o")
    );
    assert_eq!(spec.labels["c"], "d=e");

    let command = command_action(&spec);
    let here = std::env::current_dir().expect("a folder");
    assert_eq!(command.dir.as_deref(), here.to_str(), "--dir . is the folder of the caller");
    assert_eq!(
        (command.argv.join(" "), command.env["K"].as_str(), &command.stdin[..]),
        ("cat -n".to_owned(), "V", &b"in"[..])
    );
    assert_eq!((command.success_codes.as_slice(), command.keep_processes), (&[0, 7][..], true));
}

#[tokio::test]
async fn schedule_and_action_kinds_are_sent_to_the_cluster() {
    let cluster = Fixture::start();
    let schedule = async |flags: &str| {
        enqueue_and_read_spec(&cluster, &format!("{flags} --sample ok")).await.schedule
    };

    assert_eq!(schedule("").await, Schedule::Now);
    assert_eq!(schedule("--in 1h30m").await, Schedule::In { delay_ms: 5_400_000 });
    assert_eq!(
        schedule("--at 2027-01-15T08:00:00Z").await,
        Schedule::At(Timestamp::from_millis(BASE_TIME_MS))
    );
    assert_eq!(schedule("--manual").await, Schedule::Manual);
    let alarm =
        Schedule::Before { event: Timestamp::from_millis(BASE_TIME_MS), before_ms: 900_000 };
    assert_eq!(schedule("--at 2027-01-15T08:00:00Z --before 15m").await, alarm);
    let every = Schedule::Every { every_ms: 300_000, anchor: Timestamp::from_millis(BASE_TIME_MS) };
    assert_eq!(schedule("--every 5m --anchor 2027-01-15T08:00:00Z").await, every);

    // No dtstart is sent: the leader says when the rule begins. Here it is read as `T`.
    let Schedule::Rrule { dtstart, .. } = schedule("--rrule FREQ=MINUTELY;BYSECOND=40").await
    else {
        panic!("no rule");
    };
    assert_eq!(dtstart, Timestamp::from_millis(BASE_TIME_MS));

    let action = async |flags: &str| decode_action(&enqueue_and_read_spec(&cluster, flags).await);
    let flags = "--http 'post http://x/y' --header 'A: b: c' --header D:e --body {} \
                 --http-status 202 --http-timeout 5s --keep-result --expect ok|done \
                 --expect-header 'Content-Type: ^a/(b|c)$'";
    let http = http_action(&enqueue_and_read_spec(&cluster, flags).await);
    assert_eq!(
        (http.method.as_str(), http.url.as_str(), &http.body[..]),
        ("POST", "http://x/y", &b"{}"[..])
    );
    let header =
        |name: &str, value: &str| Header { name: name.to_owned(), value: value.to_owned() };
    assert_eq!(http.headers, [header("A", "b: c"), header("D", "e")]);
    assert_eq!((http.success_statuses, http.timeout_ms), (vec![202], Some(5_000)));
    assert_eq!((http.expect.as_deref(), http.keep_result), (Some("ok|done"), true));
    assert_eq!(http.expect_headers, [header("Content-Type", "^a/(b|c)$")]);

    // JSON is sent in its one form; of a file, whatever bytes it holds.
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), [0, 255, b'{']).expect("written");
    let bytes = format!("@{}", file.path().display());
    for (flags, expected, progress_timeout_ms) in [
        ("--payload '{\"b\": 1,  \"a\": [2]}'", &b"{\"a\":[2],\"b\":1}"[..], None),
        (&format!("--payload '{bytes}'"), &[0, 255, b'{'], None),
        ("", b"", None),
        ("--progress-timeout 1m30s", b"", Some(90_000)),
    ] {
        let worker = Action::Worker(WorkerAction {
            queue: "images".into(),
            payload: expected.to_vec().into(),
            progress_timeout_ms,
            job: false,
        });
        assert_eq!(action(&format!("--queue images {flags}")).await, worker);
    }

    let mail = action(
        "--mail-to a@x.org --mail-to b@x.org --mail-cc c@x.org --mail-from d@x.org --subject s \
         --text t",
    )
    .await;
    assert_eq!(
        mail,
        Action::Mail(MailAction {
            from: Some("d@x.org".into()),
            to: vec!["a@x.org".into(), "b@x.org".into()],
            cc: vec!["c@x.org".into()],
            subject: "s".into(),
            text: "t".into(),
        })
    );

    let sample = action("--sample fail,250").await;
    assert_eq!(
        sample,
        Action::Sample(SampleAction { duration_ms: 250, ..SampleAction::default() })
    );

    let Action::Command(command) = action("-- /bin/sh -c 'date >> out.txt'").await else {
        panic!("no command");
    };
    assert_eq!(command.dir, None, "it runs in the worker's work folder");
}

#[tokio::test]
async fn enqueue_prints_the_id() {
    let cluster = start_node().await;
    assert_eq!(run_ok(&cluster, "enqueue --manual --sample ok").await, "1\n");
    let json = run_json(&cluster, "-o json enqueue --at 2037-01-15T08:00:00Z --sample ok").await;
    let expected = serde_json::json!({"id": 2, "name": null, "state": "QUEUED", "paused": false,
        "next_run": "2037-01-15T08:00:00.000Z"});
    assert_eq!(json, expected);
    let again = "-o json enqueue --manual --request-id r --sample ok";
    assert_eq!(run_json(&cluster, again).await, run_json(&cluster, again).await);
}

const FILE: &str = "
name: a
schedule: {cron: '0 2 * * *', tz: Europe/Zurich}
action: {command: [/bin/true], dir: sub}
---
- name: b
  schedule: {rrule: FREQ=DAILY}
  action: {sample: ok}
- name: c
  schedule: {in: 1h}
  action: {sample: ok}
";

#[tokio::test]
async fn a_file_is_applied_again_without_effect() {
    let cluster = start_node().await;
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("tasks.yaml");
    std::fs::write(&path, FILE).expect("writable");
    let path = path.to_str().expect("UTF-8");
    let enqueue = format!("-o json enqueue -f '{path}'");
    let results = |json: &serde_json::Value| -> Vec<(u64, String)> {
        let row = |row: &serde_json::Value| {
            (row["id"].as_u64().expect("id"), row["result"].as_str().expect("result").to_owned())
        };
        json.as_array().expect("a list").iter().map(row).collect()
    };
    let each_task_is = |result: &str| [1_u64, 2, 3].map(|id| (id, result.to_owned()));
    let first = run_json(&cluster, &enqueue).await;
    assert_eq!(results(&first), each_task_is("created"));
    let again = run_json(&cluster, &enqueue).await;
    assert_eq!(results(&again), each_task_is("unchanged"));
    let stored = run_json(&cluster, "-o json get a").await;
    assert_eq!(
        stored["document"]["action"]["dir"].as_str(),
        folder.path().join("sub").to_str(),
        "relative to the file"
    );

    std::fs::write(
        path,
        FILE.replace("0 2 * * *", "0 3 * * *").replace("sample: ok", "sample: fail"),
    )
    .expect("writable");
    let changed = run_json(&cluster, &enqueue).await;
    assert_eq!(results(&changed), each_task_is("updated"));
    let again = run_json(&cluster, &enqueue).await;
    assert!(results(&again).iter().all(|(_, result)| result == "unchanged"));
}

#[tokio::test]
async fn file_with_invalid_task_sends_nothing() {
    let cluster = Fixture::start();
    let text = b"- {action: {sample: ok}}\n\
                 - {name: late, schedule: {cron: nonsense}, action: {sample: ok}}\n";
    let ran = run_with_input(&cluster, "enqueue -f -", text).await;
    ran.expect_failure(2, &["standard input, task 2 (late): schedule.cron"]);
    assert!(cluster.received_methods().is_empty());
}

#[tokio::test]
async fn large_file_is_submitted_in_batches() {
    let cluster = Fixture::start();
    let text: String = (0..2_500)
        .map(|n| format!("- {{name: t{n}, schedule: {{manual: true}}, action: {{sample: ok}}}}\n"))
        .collect();
    let ran = run_with_input(&cluster, "-o json enqueue -f -", text.as_bytes()).await;
    assert_eq!(ran.stderr, "");
    let json: serde_json::Value = serde_json::from_str(&ran.stdout).expect("JSON");
    assert_eq!(json.as_array().expect("a list").len(), 2_500);
    assert!(cluster.received_methods().len() <= 4, "{:?}", cluster.received_methods().len());
}

#[tokio::test]
async fn lists_are_read_in_pages_up_to_their_limit() {
    let cluster = start_node().await;
    let text: String =
        (0..30).map(|_| "- {schedule: {manual: true}, action: {sample: ok}}\n").collect();
    run_ok_with_input(&cluster, "enqueue -f -", text.as_bytes()).await;
    let ids = |json: serde_json::Value| -> Vec<u64> {
        json.as_array().expect("a list").iter().filter_map(|task| task["id"].as_u64()).collect()
    };
    let first = run(&cluster, "-o json list --limit 7").await;
    first.assert_stderr_contains("--limit 0");
    assert_eq!(ids(first.json()), (1..=7).collect::<Vec<_>>());
    let rest = run(&cluster, "-o json list --limit 0").await;
    assert_eq!(rest.stderr, "");
    assert_eq!(ids(rest.json()), (1..=30).collect::<Vec<_>>());
}

#[tokio::test]
async fn logs_writes_raw_output_to_a_pipe() {
    let cluster = full_cluster().await;
    let expected = "looking\n\x1b[31mbroken";
    assert_eq!(run_ok(&cluster, "logs 1:2").await, expected);
    assert_eq!(run_ok(&cluster, "logs 1:2 -f").await, expected);

    assert_eq!(run_ok(&cluster, "logs report").await, expected, "a task stands for its newest run");
}

#[tokio::test]
async fn wait_prints_final_state_and_sets_exit_code() {
    let cluster = full_cluster().await;
    let failed = run(&cluster, "wait 1:2").await;
    assert_eq!((failed.code, failed.stdout.as_str()), (1, "FAILED\n"));
    failed.assert_stderr_contains("exit code 3");
    cluster
        .state()
        .runs
        .insert((1, 2), v1::Run { state: v1::RunState::Finished.into(), ..full_run() });
    assert_eq!(run_ok(&cluster, "wait 1:2").await, "FINISHED\n");
    let late = run(&cluster, "wait report --timeout 10ms").await;
    assert_eq!((late.code, late.stdout.as_str()), (1, "RUNNING\n"));
    late.assert_stderr_contains("time passed");
    cluster.state().tasks.get_mut(&1).expect("task 1").state = v1::TaskState::Finished.into();
    assert_eq!(run_ok(&cluster, "wait report").await, "FINISHED\n");
}

#[tokio::test]
async fn the_scheduler_is_stopped_cleared_and_started() {
    let cluster = full_cluster().await;

    assert_eq!(run_ok(&cluster, "shutdown --message moving").await, "SHUTDOWN\n");
    assert_eq!(run_ok(&cluster, "clear-spool --yes").await, "1 operations removed\n");
    assert_eq!(run_ok(&cluster, "start").await, "RUNNING\n");
    assert_eq!(cluster.executed_requests::<v1::ShutdownRequest>()[0].message, "moving");
    assert!(cluster.received_methods().contains(&ApiMethod::Start));
    cluster.set_finding(v1::Severity::Error);
    assert_eq!(run(&cluster, "check").await.code, 1, "an error is told by the exit code");
}

#[tokio::test]
async fn after_flag_accepts_task_ids_and_names() {
    let cluster = Fixture::start();
    let spec = enqueue_and_read_spec(
        &cluster,
        "--after 42,fetch --on any --expires 2027-01-01T00:00Z --sample ok",
    )
    .await;
    assert_eq!(spec.schedule.to_string(), "after 42,fetch on any");
    assert_eq!(spec.bounds.expires.expect("given").to_string(), "2027-01-01T00:00:00.000Z");
    let spec = enqueue_and_read_spec(&cluster, "--after-each 42,fetch --sample ok").await;
    assert_eq!(spec.schedule.to_string(), "after each 42,fetch on success");
}

#[tokio::test]
async fn backfill_and_explain_print_the_cluster_reply() {
    let cluster = full_cluster().await;
    let backfilled =
        run(&cluster, "backfill 1 --from 2026-01-01T00:00Z --to 2026-01-02T00:00Z").await;
    assert_eq!(backfilled.expect_success(), "1:1\n1:2\n");
    let explained = run_ok(&cluster, "explain 1").await;
    assert!(explained.starts_with("Task 1 is "), "{explained}");
    let json = run_ok(&cluster, "explain 1 -o json").await;
    let lines: Vec<String> = serde_json::from_str(&json).expect("an array of lines");
    assert_eq!(lines.len(), 1);
}
