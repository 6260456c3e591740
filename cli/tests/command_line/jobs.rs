//! Steering a job. `clients/conformance/test_bad_day.py` does it with real workers.

use sched_client::v1;

use crate::fixture::Fixture;
use crate::support::{
    assert_contains_all, assert_fails, run, run_json, run_ok, run_ok_with_input, start_node,
};

#[tokio::test]
async fn calls_are_shown_and_are_given_up_only_on_purpose() {
    let cluster = start_node().await;
    let call = |user: u32| v1::NewCall {
        job: "shop.send".into(),
        args: format!(r#"{{"user":{user},"lang":"de"}}"#).into(),
        key: Some(format!("user-{user}")),
        ..Default::default()
    };
    let request = v1::EnqueueRequest { calls: (1..=3).map(call).collect(), ..Default::default() };
    cluster.client().expect("a client").call(request).await.expect("accepted");
    let file = b"{name: report, schedule: {manual: true}, action: {sample: ok}}";
    assert!(!run_ok_with_input(&cluster, "enqueue -f - --prune all", file).await.contains("shop"));
    assert!(!run_ok(&cluster, "export").await.contains("shop"));

    let list = run_ok(&cluster, "list").await;
    assert_contains_all(&list, &["report", "shop.send  0          3        0        0"]);
    assert!(list.lines().all(|line| line.len() <= 100), "{list}");
    for line in ["runs shop.send --key user-2", "get shop.send:2"] {
        let shown = run_ok(&cluster, line).await;
        assert_contains_all(&shown, &["user-2", r#"{"user":2,"lang":"de"}"#]);
        assert!(!shown.contains("user-1"), "{shown}");
    }
    for (line, code, part) in [
        ("retry shop.send", 2, "--cause"),
        ("cancel shop.send", 2, "--all"),
        ("cancel shop.send --all", 2, "--yes"),
        ("dequeue shop.send", 2, "--yes"),
        ("cancel shop.send report --all --yes", 2, "one job"),
        ("cancel 1:1 --key user-2", 2, "one job"),
        ("retry report --all", 2, "one job"),
        ("cancel shop.send --all --key user-2", 2, "cannot be used"),
        ("cancel shop.send --backfills --key user-2", 2, "cannot be used"),
        ("dismiss 1:1", 1, "not a failed call"),
    ] {
        assert_fails(&cluster, line, code, &[part]).await;
    }
    assert_eq!(run_ok(&cluster, "cancel shop.send --key user-2 --yes").await, "1 cancelled\n");
    assert_eq!(run_json(&cluster, "cancel shop.send --all --yes -o json").await["changed"], 2);
    run_ok(&cluster, "dequeue shop.send").await;
}

#[tokio::test]
async fn sweep_is_followed_until_it_is_done_or_no_longer_listed() {
    let cluster = Fixture::start();
    run_ok(&cluster, "enqueue --name shop.send --manual --queue shop --job").await;

    let change = v1::CallChange::Retry.into();
    let begun = v1::Sweep {
        number: 1,
        change,
        total: 900,
        examined: 300,
        changed: 100,
        ..Default::default()
    };
    cluster.set_fixed_reply::<v1::ChangeCallsRequest>(begun);

    for (number, result, message) in
        [(1, "412 retried\n", "300 of 900"), (2, "100 retried\n", "may be too low")]
    {
        let sweeps = vec![v1::Sweep { number, changed: 412, done: true, ..begun }];
        cluster.state().tasks.get_mut(&1).expect("enqueued").job =
            Some(v1::Job { sweeps, ..Default::default() });
        let ran = run(&cluster, "retry shop.send --error Timeout").await;
        ran.assert_stderr_contains(message);
        assert_eq!(ran.expect_success(), result);
    }
}
