//! A remote worker keeps its promises while its leader changes, falls silent, repeats itself or
//! takes its time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use sched_client::worker::stop::StopCause;
use sched_client::{Assignment, ClientError, HandlerResult, Worker};
use sched_core::Timestamp;
use sched_core::access::NamespaceRules;
use sched_core::ids::{AttemptToken, RunId, TaskId};
use sched_core::task::DeliveryGuarantee;
use sched_core::task::trace::TraceContext;
use sched_fake::{FakeLeader, WorkerStream, credentials};
use sched_proto::action::{Action, SampleAction, WorkerAction};
use sched_proto::convert::worker::{self as wire, assignment_to_wire, attempt_to_wire};
use sched_proto::v1;
use sched_proto::worker::{self as pb, ToWorker, Verdict};
use tokio::sync::{mpsc, oneshot};

/// The lease when it does not matter, and the shortest that a worker takes.
const LONG_LEASE: Duration = Duration::from_secs(60);
const SHORT_LEASE: Duration = Duration::from_secs(1);

fn run_id(number: u64) -> RunId {
    RunId::new(TaskId(7), number)
}

fn token(index: u64) -> AttemptToken {
    AttemptToken { index, position: 0 }
}

fn trace() -> TraceContext {
    TraceContext::new(b"caller", true)
}

/// A run of queue `q` whose token is its number.
fn assignment(number: u64, payload: &str) -> wire::Assignment {
    wire::Assignment {
        run: run_id(number),
        token: token(number),
        namespace: "default".into(),
        task_name: Some("t".into()),
        scheduled_at: Timestamp::from_millis(5),
        attempt_number: 2,
        action: Action::Worker(WorkerAction {
            queue: "q".into(),
            payload: payload.to_owned().into(),
            ..WorkerAction::default()
        }),
        time_limit: None,
        params: vec![("k".into(), "v".into())],
        inputs: [("extract".to_owned(), "rows".into())].into(),
        follows: Some(run_id(9)),
        delivery: DeliveryGuarantee::AtLeastOnce,
        lease: Duration::from_secs(10),
        reattach_only: false,
        key: None,
        steps: Default::default(),
        last_result: Vec::new(),
        rules: NamespaceRules::default(),
        secrets: wire::Secrets::default(),
        try_number: 1,
        trace: Some(trace()),
        worker: None,
    }
}

fn wire_run(number: u64) -> pb::Run {
    assignment_to_wire(&assignment(number, ""))
}

fn worker(leader: &FakeLeader) -> Worker {
    Worker::new("q")
        .endpoints([leader.address()])
        .credentials(credentials())
        .name("w")
        .slots(2)
        .stop_grace_period(Duration::from_millis(200))
}

fn verdict(completed: &pb::Completed) -> Verdict {
    completed.result.as_ref().expect("a result").verdict()
}

fn unpack_result(completed: pb::Completed) -> (Verdict, String, Vec<u8>) {
    let result = completed.result.expect("a result");
    (result.verdict(), result.reason, result.result.to_vec())
}

#[tokio::test]
async fn a_handler_gets_its_assignment_and_its_answer_is_reported() {
    let mut leader = FakeLeader::start().await;
    let worker =
        worker(&leader).queue("r").label("zone", "a").run(|assignment: Assignment| async move {
            let facts = (
                assignment.queue(),
                assignment.run_id(),
                assignment.attempt(),
                assignment.token(),
                assignment.scheduled_at().as_millis(),
            );
            assert_eq!(facts, ("q", run_id(1), 2, token(1), 5));
            assert_eq!(
                (assignment.params()[0].0.as_str(), assignment.task_name(), assignment.deadline()),
                ("k", Some("t"), None)
            );
            assert_eq!(assignment.inputs()["extract"], "rows");
            assert_eq!(assignment.follows(), Some(run_id(9)));
            let numbers: Vec<u32> = assignment.payload_as_json()?;
            HandlerResult::json(&numbers.iter().sum::<u32>())
        });
    let worker = tokio::spawn(worker);

    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;
    let hello = &stream.hello;
    assert_eq!(
        (hello.worker.as_str(), hello.slots, &hello.queues[..]),
        ("w", 2, &["q".to_owned(), "r".into()][..])
    );
    assert_eq!(hello.labels["zone"], "a");

    stream.send_runs(vec![assignment_to_wire(&assignment(1, "[1, 2, 39]"))]).await;
    assert_eq!(
        unpack_result(stream.wait_for_completion_report().await),
        (Verdict::Success, String::new(), b"42".to_vec())
    );
    worker.abort();
}

#[tokio::test]
async fn handler_errors_panics_and_snoozes_are_reported_as_verdicts() {
    let mut leader = FakeLeader::start().await;
    let worker = tokio::spawn(worker(&leader).run(|assignment: Assignment| async move {
        match assignment.payload() {
            b"fail" => Err("no disk".to_owned()),
            b"panic" => panic!("a slip"),
            b"later" => Ok(HandlerResult::snooze(Duration::from_secs(90), "busy")),
            b"huge" => Ok(HandlerResult::Done(vec![0; 16 * 1024 + 1])),
            _ => Ok(HandlerResult::done()),
        }
    }));
    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;

    // payload -> verdict, reason
    let table = [
        ("fail", Verdict::Failure, "no disk"),
        ("panic", Verdict::Failure, "a slip"),
        ("later", Verdict::Snooze, "busy"),
        ("huge", Verdict::Success, ""),
        ("", Verdict::Success, ""),
    ];
    for (number, (payload, expected, why)) in (1..).zip(table) {
        stream.send_runs(vec![assignment_to_wire(&assignment(number, payload))]).await;
        let completed = stream.wait_for_completion_report().await;
        let delay_ms = completed.result.as_ref().expect("a result").delay_ms;
        assert_eq!(delay_ms, if payload == "later" { 90_000 } else { 0 });
        let (verdict, reason, _) = unpack_result(completed);
        assert_eq!(verdict, expected, "{payload}");
        assert!(reason.contains(why), "{payload}: {reason}");
        stream.send_result_recorded(run_id(number), token(number)).await;
    }

    // Of another queue, or no work for a remote worker: it fails visibly.
    let mut other = assignment(8, "");
    other.action = Action::Worker(WorkerAction { queue: "z".into(), ..WorkerAction::default() });
    let mut sample = assignment(9, "");
    sample.action = Action::Sample(SampleAction::default());
    for (wrong, why) in [(other, "queue z"), (sample, "sample")] {
        stream.send_runs(vec![assignment_to_wire(&wrong)]).await;
        let (verdict, reason, _) = unpack_result(stream.wait_for_completion_report().await);
        assert!(verdict == Verdict::Failure && reason.contains(why), "{reason}");
    }
    worker.abort();
}

#[tokio::test]
async fn attempt_starts_once_and_its_result_is_resent_until_recorded() {
    let mut leader = FakeLeader::start().await;
    let begun = Arc::new(AtomicUsize::new(0));
    let count = begun.clone();
    let worker = tokio::spawn(worker(&leader).run(move |_| {
        count.fetch_add(1, Ordering::SeqCst);
        async {}
    }));

    let mut first = leader.accept_and_welcome_worker(LONG_LEASE).await;
    let journal = (first.hello.journal_high, first.hello.journal_low);
    first.send_runs(vec![wire_run(1)]).await;
    assert_eq!(verdict(&first.wait_for_completion_report().await), Verdict::Success);

    // Not recorded: the stream breaks, and it is told again, by the same worker.
    drop(first);
    let mut second = leader.accept_and_welcome_worker(LONG_LEASE).await;
    assert_eq!((second.hello.journal_high, second.hello.journal_low), journal);
    assert_eq!(second.hello.held.len(), 1);
    second.send_runs(vec![wire_run(1), wire_run(1)]).await;
    assert_eq!(verdict(&second.wait_for_completion_report().await), Verdict::Success);
    second.send_result_recorded(run_id(1), token(1)).await;
    drop(second);

    let mut third = leader.accept_and_welcome_worker(LONG_LEASE).await;
    assert!(third.hello.held.is_empty(), "recorded and forgotten");
    third.send_runs(vec![wire_run(1), wire_run(2)]).await;
    assert_eq!(
        third.wait_for_completion_report().await.attempt,
        Some(attempt_to_wire(run_id(2), token(2)))
    );
    assert_eq!(begun.load(Ordering::SeqCst), 2, "the first once, the second once");
    worker.abort();
}

#[tokio::test]
async fn job_keeps_running_across_a_leader_change() {
    let mut old = FakeLeader::start().await;
    let mut new = FakeLeader::start().await;
    let (go_on, gone_on) = oneshot::channel::<()>();
    let gone_on = Arc::new(tokio::sync::Mutex::new(Some(gone_on)));
    let worker = tokio::spawn(worker(&old).run(move |assignment: Assignment| {
        let gone_on = gone_on.clone();
        async move {
            assignment.report_progress(40, "half");
            let wait = gone_on.lock().await.take().expect("it is begun once");
            tokio::select! {
                _ = wait => Ok(()),
                why = assignment.wait_for_stop_request() => Err(why.describe()),
            }
        }
    }));

    let mut stream = old.accept_and_welcome_worker(LONG_LEASE).await;
    stream.send_runs(vec![wire_run(1)]).await;
    let progress = next_progress(&mut stream).await;
    assert_eq!((progress.percent, progress.message.as_str()), (Some(40), "half"));

    stream
        .send(ToWorker {
            redirect: Some(pb::Redirect { leader: new.address() }),
            ..ToWorker::default()
        })
        .await;
    let mut stream = new.accept_and_welcome_worker(LONG_LEASE).await;
    assert_eq!(stream.hello.held.len(), 1);
    assert_eq!(
        self::next_progress(&mut stream).await.message,
        "half",
        "the new leader hears it, too"
    );

    go_on.send(()).expect("the handler waits");
    assert_eq!(verdict(&stream.wait_for_completion_report().await), Verdict::Success);
    worker.abort();
}

async fn next_batch(stream: &mut WorkerStream) -> pb::FromWorker {
    stream.next_non_heartbeat_batch().await.expect("the stream goes on")
}

async fn next_progress(stream: &mut WorkerStream) -> pb::Progress {
    loop {
        if let Some(progress) = next_batch(stream).await.progress.pop() {
            return progress;
        }
    }
}

#[tokio::test]
async fn output_is_read_and_followed_and_ends_with_the_job() {
    let mut leader = FakeLeader::start().await;
    let (tx, rx) = mpsc::channel::<String>(4);
    let rx = Arc::new(tokio::sync::Mutex::new(rx));
    let worker = tokio::spawn(worker(&leader).run(move |assignment: Assignment| {
        let rx = rx.clone();
        async move {
            while let Some(line) = rx.lock().await.recv().await {
                assignment.log(line);
            }
        }
    }));

    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;
    stream.send_runs(vec![wire_run(1)]).await;
    let ask = |request, offset| ToWorker {
        output_requests: vec![pb::OutputRequest {
            request,
            run: Some(v1::RunId { task: 7, number: 1 }),
            offset,
            wait_ms: 30_000,
            ..Default::default()
        }],
        ..ToWorker::default()
    };

    let mut offset = 0;
    let mut tx = Some(tx);
    for (request, line) in [(1, Some("one")), (2, Some("two")), (3, None)] {
        stream.send(ask(request, offset)).await;
        match line {
            Some(line) => {
                tx.as_ref().expect("open").send(line.to_owned()).await.expect("the handler reads")
            }
            None => drop(tx.take()),
        }

        let chunk = loop {
            if let Some(chunk) = next_batch(&mut stream).await.output.pop() {
                break chunk;
            }
        };
        assert_eq!(chunk.request, request);
        assert_eq!(chunk.data, line.map(|line| format!("{line}\n")).unwrap_or_default());
        assert_eq!(chunk.end, line.is_none());
        offset = chunk.next_offset;
    }
    worker.abort();
}

#[tokio::test]
async fn cancelled_handler_is_signalled_and_then_dropped() {
    let mut leader = FakeLeader::start().await;
    let (tx, mut dropped) = mpsc::channel::<()>(1);
    let worker = tokio::spawn(worker(&leader).run(move |assignment: Assignment| {
        let held = tx.clone();
        async move {
            let _held = held;
            assignment.report_progress(None, "begun");
            if assignment.payload() == b"obeys" {
                return Err(format!("tidied up: {:?}", assignment.wait_for_stop_request().await));
            }
            std::future::pending::<()>().await;
            Ok(())
        }
    }));

    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;
    for (number, payload, expected) in [(1, "obeys", Verdict::Failure), (2, "", Verdict::Cancelled)]
    {
        stream.send_runs(vec![assignment_to_wire(&assignment(number, payload))]).await;
        next_progress(&mut stream).await;
        stream.kill(run_id(number), token(number)).await;
        assert_eq!(verdict(&stream.wait_for_completion_report().await), expected);
        stream.send_result_recorded(run_id(number), token(number)).await;
    }

    // Killed before it came: it does not begin.
    stream.kill(run_id(3), token(3)).await;
    stream.send_runs(vec![wire_run(3)]).await;
    let nack = loop {
        if let Some(nack) = next_batch(&mut stream).await.nacks.pop() {
            break nack;
        }
    };
    assert_eq!(nack.reason, "killed before it arrived");

    worker.abort();
    assert!(worker.await.is_err_and(|e| e.is_cancelled()));
    assert_eq!(dropped.recv().await, None, "nothing of the handlers is left");
}

#[tokio::test]
async fn exceeded_time_limit_fails_the_attempt() {
    let mut leader = FakeLeader::start().await;
    let worker = tokio::spawn(worker(&leader).run(|assignment: Assignment| async move {
        assert!(assignment.deadline().is_some());
        std::future::pending::<()>().await
    }));
    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;
    let limited =
        wire::Assignment { time_limit: Some(Duration::from_millis(50)), ..assignment(1, "") };
    stream.send_runs(vec![assignment_to_wire(&limited)]).await;
    let (verdict, reason, _) = unpack_result(stream.wait_for_completion_report().await);
    assert!(verdict == Verdict::Failure && reason.contains("time limit of 50ms"), "{reason}");
    worker.abort();
}

/// A run of queue `q` whose handler has promised progress.
fn run_with_progress_timeout(number: u64, payload: &str, progress_timeout_ms: u64) -> pb::Run {
    assignment_to_wire(&wire::Assignment {
        action: Action::Worker(WorkerAction {
            queue: "q".into(),
            payload: payload.to_owned().into(),
            progress_timeout_ms: Some(progress_timeout_ms),
            job: false,
        }),
        ..assignment(number, "")
    })
}

#[tokio::test]
async fn handler_without_progress_fails_at_the_progress_timeout() {
    let mut leader = FakeLeader::start().await;
    let (tx, mut told) = mpsc::unbounded_channel();
    let worker = tokio::spawn(worker(&leader).run(move |assignment: Assignment| {
        let tx = tx.clone();
        async move {
            if assignment.payload() == b"diligent" {
                assert_eq!(assignment.progress_timeout(), Some(SHORT_LEASE));
                // Together longer than the timeout.
                for step in 0..4 {
                    tokio::time::sleep(SHORT_LEASE * 4 / 10).await;
                    assignment.report_progress(step * 25, "on it");
                }
                return;
            }
            assignment.report_progress(10, "begun");
            // What is logged is no progress.
            loop {
                assignment.log("still here");
                tokio::select! {
                    why = assignment.wait_for_stop_request() => {
                        tx.send(why).expect("the test listens");
                        std::future::pending::<()>().await
                    }
                    () = tokio::time::sleep(Duration::from_millis(5)) => {}
                }
            }
        }
    }));

    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;
    stream.send_runs(vec![run_with_progress_timeout(1, "diligent", 1000)]).await;
    let (verdict, reason, _) = unpack_result(stream.wait_for_completion_report().await);
    assert!(verdict == Verdict::Success, "{reason}");
    stream.send_result_recorded(run_id(1), token(1)).await;

    stream.send_runs(vec![run_with_progress_timeout(2, "lazy", 50)]).await;
    let (verdict, reason, _) = unpack_result(stream.wait_for_completion_report().await);
    assert_eq!(told.recv().await, Some(StopCause::NoProgress(Duration::from_millis(50))));
    assert!(verdict == Verdict::Failure && reason.contains("no progress for 50ms"), "{reason}");
    worker.abort();
}

#[test]
fn handler_that_blocks_its_thread_is_abandoned() {
    // Otherwise a blocked thread can keep the I/O driver, and everything else in the runtime waits
    // for it.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(4)
        .enable_all()
        .enable_eager_driver_handoff()
        .build()
        .expect("a runtime");
    runtime.block_on(check_blocked_handler_is_abandoned());
}

async fn check_blocked_handler_is_abandoned() {
    let mut leader = FakeLeader::start().await;
    let (tx, rx) = std::sync::mpsc::channel::<()>();
    let rx = Arc::new(parking_lot::Mutex::new(rx));
    let worker = tokio::spawn(worker(&leader).slots(1).run(move |assignment: Assignment| {
        let rx = rx.clone();
        async move {
            if assignment.payload() == b"stuck" {
                // Until the test lets go.
                let _ = rx.lock().recv();
            }
        }
    }));

    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;
    stream.send_runs(vec![run_with_progress_timeout(1, "stuck", 50)]).await;
    let (verdict, reason, _) = unpack_result(stream.wait_for_completion_report().await);
    assert!(
        verdict == Verdict::Failure
            && reason.contains("no progress for 50ms")
            && reason.contains("left behind"),
        "{reason}"
    );

    stream.send_result_recorded(run_id(1), token(1)).await;
    stream.send_runs(vec![run_with_progress_timeout(2, "", 1000)]).await;
    assert_eq!(next_verdict(&mut stream).await, Verdict::Success, "its slot is free");
    drop(tx);
    worker.abort();
}

async fn next_verdict(stream: &mut WorkerStream) -> Verdict {
    verdict(&stream.wait_for_completion_report().await)
}

#[tokio::test]
async fn lost_contact_stops_and_abandons_running_attempts_in_time() {
    let mut leader = FakeLeader::start().await;
    let (tx, mut told) = mpsc::channel(1);
    let worker = tokio::spawn(worker(&leader).stop_grace_period(LONG_LEASE).run(
        move |assignment: Assignment| {
            let tx = tx.clone();
            async move {
                let why = assignment.wait_for_stop_request().await;
                // Gone with the handler.
                let (_held, dropped) = oneshot::channel::<()>();
                tx.send((why, Instant::now(), dropped)).await.expect("the test listens");
                std::future::pending::<()>().await
            }
        },
    ));

    let began = Instant::now();
    let mut stream = leader.accept_and_welcome_worker(SHORT_LEASE).await;
    stream.acknowledges = false;
    let leased = wire::Assignment { lease: SHORT_LEASE, ..assignment(1, "") };
    stream.send_runs(vec![assignment_to_wire(&leased)]).await;

    let (why, at, dropped) = told.recv().await.expect("the handler is told");
    assert_eq!(why, StopCause::ContactLost);
    let after = at.duration_since(began);
    assert!(after >= SHORT_LEASE * 5 / 10, "told after {after:?} of a lease of {SHORT_LEASE:?}");

    assert!(dropped.await.is_err());
    let after = began.elapsed();
    assert!(
        (SHORT_LEASE * 7 / 10..2 * SHORT_LEASE).contains(&after),
        "dropped after {after:?} of a lease of {SHORT_LEASE:?}"
    );

    // It looks for another leader from the fourth tenth on, and has found this one again.
    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;
    let (verdict, reason, _) = unpack_result(stream.wait_for_completion_report().await);
    assert_eq!(verdict, Verdict::Abandoned);
    assert!(reason.contains("lost contact"), "{reason}");
    worker.abort();
}

#[tokio::test]
async fn stopping_worker_refuses_new_runs_and_reports_results_before_exit() {
    let mut leader = FakeLeader::start().await;
    let (leave, left) = oneshot::channel::<()>();
    let (go_on, gone_on) = oneshot::channel::<()>();
    let gone_on = Arc::new(tokio::sync::Mutex::new(Some(gone_on)));
    let leaving = async move { drop(left.await) };
    let worker = tokio::spawn(worker(&leader).run_until(leaving, move |assignment: Assignment| {
        let gone_on = gone_on.clone();
        async move {
            assignment.report_progress(1, "begun");
            let wait = gone_on.lock().await.take().expect("only the first begins");
            drop(wait.await);
        }
    }));

    let mut stream = leader.accept_and_welcome_worker(LONG_LEASE).await;
    stream.send_runs(vec![wire_run(1)]).await;
    next_progress(&mut stream).await;

    leave.send(()).expect("the worker listens");
    let goodbye = next_batch(&mut stream).await.goodbye.expect("it says that it leaves");
    assert!(!goodbye.empty);

    stream.send_runs(vec![wire_run(2)]).await;
    let nack = next_batch(&mut stream).await.nacks.pop().expect("a refusal");
    assert_eq!(nack.reason, "the worker is leaving");
    stream.send_result_recorded(run_id(2), token(2)).await;

    go_on.send(()).expect("the handler waits");
    assert_eq!(verdict(&stream.wait_for_completion_report().await), Verdict::Success);
    assert!(!worker.is_finished(), "not before it is recorded");

    stream.send_result_recorded(run_id(1), token(1)).await;
    let goodbye = next_batch(&mut stream).await.goodbye.expect("its last word");
    assert!(goodbye.empty);
    drop(stream);
    worker.await.expect("no panic").expect("it has left");
}

#[tokio::test]
async fn invalid_worker_settings_are_refused_at_once() {
    let refused =
        |worker: Worker| async move { worker.run(|_| async {}).await.expect_err("refused") };
    let at = |worker: Worker| worker.endpoints(["127.0.0.1:1"]).credentials(credentials());

    for (worker, field) in [
        (at(Worker::new("")), "queue"),
        (at(Worker::new("q").slots(0)), "slots"),
        (at(Worker::new("q").name("")), "worker"),
        (at(Worker::new("q").label("", "x")), "labels"),
    ] {
        let error = refused(worker).await;
        assert!(
            matches!(error, ClientError::Invalid(_)) && error.to_string().contains(field),
            "{error}"
        );
    }

    let many = (0..33).fold(Worker::new("q"), |worker, n| worker.queue(n.to_string()));
    assert!(refused(at(many)).await.to_string().contains("at most 32"));

    for endpoints in [vec![], vec!["http://x"]] {
        let error = refused(Worker::new("q").endpoints(endpoints).credentials(credentials())).await;
        assert!(matches!(error, ClientError::Endpoint { .. }), "{error}");
    }
}
