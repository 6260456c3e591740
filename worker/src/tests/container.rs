use sched_core::run::Verdict;
use sched_proto::action::{Action, ContainerLimits, SecretRef};

use super::*;
use crate::detached::StartTime;
use crate::stop::{StopCause, StopRequester, StopUrgency};
use crate::tests::engine::{EXIT_CODE, FakeEngine};
use crate::tests::{RunnerHarness, assignment, failure, token};

fn action() -> ContainerAction {
    ContainerAction {
        image: "alpine".to_owned(),
        env: [("A".to_owned(), "b".to_owned())].into(),
        limits: Some(ContainerLimits { memory_bytes: Some(1 << 30), millicpus: Some(500) }),
        ..ContainerAction::default()
    }
}

#[test]
fn create_request_has_labels_environment_and_limits_of_task() {
    let attempt = assignment(3, Action::Container(action()));
    let found = build_create_body(&attempt, &action(), "c1").unwrap();
    assert_eq!((found.cmd, found.entrypoint), (None, None), "those of the image");
    let labels = found.labels.unwrap();
    assert_eq!((labels["sched.cluster"].as_str(), labels["sched.attempt"].as_str()), ("c1", "3-0"));

    let env = found.env.unwrap();
    assert!(
        env.contains(&"A=b".to_owned()) && env.contains(&"SCHED_RUN=7:3".to_owned()),
        "{env:?}"
    );

    let host = found.host_config.unwrap();
    assert_eq!(
        (host.memory, host.nano_cpus, host.auto_remove),
        (Some(1 << 30), Some(500_000_000), None)
    );
    assert_eq!(host.security_opt.unwrap(), ["no-new-privileges"]);
    assert_eq!(container_name("c1", &attempt), "sched-c1-3-0");
}

#[test]
fn container_gets_its_result_file_and_reads_its_inputs() {
    let mut attempt = assignment(3, Action::Container(action()));
    attempt.inputs.insert("extract".to_owned(), "rows".into());
    let mut body = ContainerCreateBody::default();
    mount_result_and_inputs(&mut body, &attempt, Path::new("/w/3-0"));
    let binds = ["/w/3-0/result:/run/sched/result:rw,z", "/w/3-0/inputs:/run/sched/inputs:ro,z"];
    assert_eq!(body.host_config.unwrap().binds.unwrap(), binds);
    assert_eq!(
        body.env.unwrap(),
        ["SCHED_RESULT=/run/sched/result", "SCHED_INPUTS=/run/sched/inputs"]
    );
}

#[test]
fn named_volume_belongs_to_its_namespace() {
    let volumes =
        vec![Volume { source: "key".to_owned(), target: "/x".to_owned(), read_only: false }];
    let action = ContainerAction { volumes, ..action() };
    let mut assignment = assignment(1, Action::Container(action.clone()));
    for (namespace, expected) in
        [("default", "key.sched-37a8eec1ce19687d:/x"), ("shop", "key.sched-8d9001d32c6a703d:/x")]
    {
        assignment.namespace = namespace.to_owned();
        let body = build_create_body(&assignment, &action, "c").unwrap();
        assert_eq!(body.host_config.unwrap().binds.unwrap(), [expected]);
    }
}

#[test]
fn missing_volume_path_or_secret_is_named_in_error() {
    let dir = tempfile::tempdir().unwrap();
    let with = |source: String| ContainerAction {
        volumes: vec![Volume { source, target: "/x".to_owned(), read_only: true }],
        ..action()
    };
    let bound = |action: &ContainerAction| {
        build_create_body(&assignment(1, Action::Container(action.clone())), action, "c")
    };

    let there = dir.path().display().to_string();
    let binds = bound(&with(there.clone())).unwrap().host_config.unwrap().binds.unwrap();
    assert_eq!(binds, [format!("{there}:/x:ro")]);
    assert!(
        bound(&with(format!("{there}/a"))).unwrap_err().contains("does not exist on this worker")
    );
    assert!(bound(&with("cache".to_owned())).is_ok(), "the engine creates its volumes");

    let secret =
        ContainerAction { secret_env: [("B".to_owned(), SecretRef::default())].into(), ..action() };
    assert!(bound(&secret).unwrap_err().contains("schedcli secret set"));
}

#[test]
fn container_exit_codes_map_to_verdicts() {
    for (code, out_of_memory, expected) in [
        (0, true, Verdict::Success),
        (3, false, Verdict::Success),
        (1, false, failure("exit code 1")),
        (137, true, failure("exit code 137, after the container had used up its memory")),
    ] {
        let outcome = outcome_from_exit_code(code, out_of_memory, &[0, 3]);
        assert_eq!((outcome.verdict, outcome.exit_code), (Some(expected), Some(code)));
    }
    assert!(matches!(outcome_from_exit_code(75, false, &[]).verdict, Some(Verdict::Snooze { .. })));
}

/// An attempt whose exit code is a success.
fn attempt() -> Assignment {
    let action = ContainerAction { success_codes: vec![EXIT_CODE], ..action() };
    assignment(1, Action::Container(action))
}

#[tokio::test]
async fn container_starts_once_despite_lost_engine_responses() {
    for lost in [None, Some("/create"), Some("/start"), Some("/wait"), Some("/logs"), Some("/json")]
    {
        let folder = tempfile::tempdir().unwrap();
        let engine = FakeEngine::start(folder.path(), true);
        if let Some(call) = lost {
            engine.drop_next_response(call);
        }

        let bench = RunnerHarness::with_engine(&engine.socket);
        let result = bench.run(&attempt()).await;
        assert_eq!(
            (&result.verdict, result.exit_code),
            (&Verdict::Success, Some(EXIT_CODE)),
            "{lost:?}"
        );
        assert_eq!(engine.start_and_stop_counts(), (1, 0), "{lost:?}");
        assert_eq!(bench.output(1, 0).await, b"out\nerr\n", "{lost:?}");

        // It goes once its end is recorded.
        assert!(engine.has_container() && bench.runner.attempt_files.file(token(1)).is_some());
        bench.runner.clean_up_attempt(token(1)).await;
        assert!(!engine.has_container() && bench.runner.attempt_files.attempt_tokens().is_empty());
    }
}

#[tokio::test]
async fn container_is_stopped_at_time_limit() {
    let folder = tempfile::tempdir().unwrap();
    let engine = FakeEngine::start(folder.path(), false);
    let bench = RunnerHarness::with_engine(&engine.socket);
    let stopper = StopRequester::new();
    let limited = Assignment { time_limit: Some(Duration::from_millis(300)), ..attempt() };
    let result = bench.runner.run(&limited, &stopper).await.unwrap();
    assert!(matches!(result.verdict, Verdict::Failure { reason } if reason.contains("time limit")));
    assert_eq!(engine.start_and_stop_counts(), (1, 1));
    let why = bench.runner.attempt_files.file(token(1)).unwrap().stop_reason();
    assert_eq!(why, Some(sched_supervisor::StopReason::Limit), "for a later worker");
}

#[tokio::test]
async fn a_container_is_found_again_after_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let engine = FakeEngine::start(folder.path(), false);
    let bench = RunnerHarness::with_engine(&engine.socket);
    let attempt = attempt();
    let stopper = StopRequester::new();
    {
        let mut first = pin!(bench.runner.run(&attempt, &stopper));
        tokio::select! {
            result = &mut first => panic!("{result:?}"),
            () = engine.wait_for_start() => {}
        }
        // Dropped here, like all of the worker when it crashes.
    }
    engine.end_container();

    let record = bench.runner.attempt_files.adoptable_record(token(1)).unwrap();
    let result = bench
        .runner
        .run_with_start_time(record.started, &record.assignment, &stopper)
        .await
        .unwrap();
    assert_eq!((result.verdict, engine.start_and_stop_counts()), (Verdict::Success, (1, 0)));
    assert_eq!(bench.output(1, 0).await, b"out\nerr\n");
}

#[tokio::test]
async fn new_output_of_adopted_container_has_timestamps() {
    let folder = tempfile::tempdir().unwrap();
    let engine = FakeEngine::start(folder.path(), false);
    let bench = RunnerHarness::with_engine(&engine.socket);
    let first = bench.spawn(attempt(), StopRequester::new());
    engine.wait_for_follower().await;
    first.abort();
    first.await.unwrap_err();

    let adopted = bench.spawn(attempt(), StopRequester::new());
    engine.wait_for_follower().await;
    engine.end_container();
    adopted.await.unwrap();

    let chunk = bench.runner.output.read(attempt().run, 1, 0, 0, Duration::ZERO).await.unwrap();
    assert_eq!(&chunk.data[..], b"out\nerr\n");
    let times: Vec<_> =
        chunk.times.iter().map(|time| (time.offset, time.unix_ms.is_some())).collect();
    assert_eq!(times, [(0, false), (4, true)], "only the time of the earlier line is unknown");
}

#[tokio::test]
async fn adopted_container_cancelled_without_engine_is_reported_lost() {
    let folder = tempfile::tempdir().unwrap();
    let bench = RunnerHarness::with_engine(&folder.path().join("missing.sock"));
    let started = StartTime::now(&bench.runner.clock);
    let stopper = StopRequester::new();
    bench.runner.attempt_files.write_record(&attempt(), "c1", started).unwrap();
    stopper.escalate(StopUrgency::Terminate, StopCause::Cancelled);
    let result = bench.runner.run_with_start_time(started, &attempt(), &stopper).await.unwrap();
    assert!(matches!(result.verdict, Verdict::Lost { .. }), "{result:?}");
}
