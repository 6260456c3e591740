//! Streams, leaders and attempts: what is started once, reported until recorded, and survives a
//! reconnect.

use std::time::Duration;

use sched_core::task::DeliveryGuarantee;
use sched_proto::worker as pb;
use tokio::time::Instant;

use super::support::{
    WorkerHarness, WorkerReport, cancelled, hold_time, message_with, nack, sample,
    shell_assignment, succeeded,
};
use crate::wire::assignment_to_wire;

const SHORT_DURATION: Duration = Duration::from_millis(10);
const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn an_attempt_is_run_reported_and_forgotten_once_recorded() {
    let mut play = WorkerHarness::new(4);
    let mut stream = play.next_stream().await;
    let hello = &stream.hello;
    assert_eq!((hello.worker.as_str(), hello.slots, hello.held.len()), ("w", 4, 0));
    assert_eq!(hello.labels.get("zone").map(String::as_str), Some("x"));
    stream.welcome(pb::ToWorker::default()).await;
    stream.send_run(&sample(1, SECOND)).await;
    assert_eq!(stream.next_report().await, succeeded(1));
    assert_eq!(play.wait_for_status(|s| s.engine.unrecorded == 1).await.started, 1);
    stream.send_recorded(1).await;
    play.wait_for_status(|s| s.engine.unrecorded == 0).await;
}

#[tokio::test(start_paused = true)]
async fn duplicate_run_message_starts_nothing() {
    let (play, mut stream) = WorkerHarness::connect(4).await;
    let first = sample(1, SECOND);
    stream.send_runs(&[first.clone(), first.clone()]).await;
    stream.send_run(&first).await;
    assert_eq!(stream.next_report().await, succeeded(1));
    stream.send_run(&first).await;
    assert_eq!(stream.next_report().await, succeeded(1), "over: its report is repeated");
    stream.send_recorded(1).await;
    stream.send_run(&first).await;
    stream.send_run(&sample(2, SECOND)).await;
    assert_eq!(stream.next_report().await, succeeded(2), "recorded: not a word");
    assert_eq!(play.wait_for_status(|_| true).await.started, 2);
}

#[tokio::test(start_paused = true)]
async fn attempts_continue_across_reconnects_and_leader_changes() {
    let (mut play, stream) = WorkerHarness::connect(4).await;
    let journal = (stream.hello.journal_high, stream.hello.journal_low);
    stream.send_runs(&[sample(1, 3 * SECOND), sample(2, 2 * SECOND)]).await;
    play.wait_for_status(|s| s.engine.running == 2).await;

    drop(stream);
    let broken = play.next_stream().await;
    assert_eq!((broken.hello.journal_high, broken.hello.journal_low), journal);
    assert_eq!(broken.held(), [1, 2]);

    play.leader.send_replace(vec!["b:1".to_owned()]);
    let mut stream = play.next_stream().await;
    assert_eq!(stream.address, "b:1");
    stream.welcome(pb::ToWorker::default()).await;
    assert_eq!(stream.next_report().await, succeeded(2));
    assert_eq!(stream.next_report().await, succeeded(1));

    drop(stream);
    let mut stream = play.next_stream().await;
    assert_eq!(stream.held(), [1, 2]);
    stream.welcome(pb::ToWorker::default()).await;
    let again = stream.next_reports().await.unwrap();
    let expected = [succeeded(1), succeeded(2)];
    assert_eq!(again, expected, "not recorded: told again");
    assert_eq!(play.wait_for_status(|_| true).await.started, 2);
}

#[tokio::test(start_paused = true)]
async fn a_report_without_an_answer_is_repeated_on_the_same_stream() {
    let (_play, mut stream) = WorkerHarness::connect(4).await;
    stream.send_run(&sample(1, SHORT_DURATION)).await;
    let begin = Instant::now();
    for _ in 0..3 {
        assert_eq!(stream.next_report().await, succeeded(1));
    }
    assert!((10..=22).contains(&begin.elapsed().as_secs()), "{:?}", begin.elapsed());
}

#[tokio::test(start_paused = true)]
async fn worker_follows_redirect_and_backs_off_after_refusal() {
    let mut play = WorkerHarness::new(4);
    let stream = play.next_stream().await;
    let redirect = Some(pb::Redirect { leader: "c:1".to_owned() });
    stream.send(message_with(|m| m.redirect = redirect)).await;
    let stream = play.next_stream().await;
    assert_eq!(stream.address, "c:1");

    let refused = Some(pb::Refused {
        reason: "not now".to_owned(),
        retry_after_ms: 7_000,
        new_journal: false,
    });
    stream.send(message_with(|m| m.refused = refused)).await;
    let begin = Instant::now();
    let stream = play.accept_and_welcome().await;
    assert_eq!(
        (stream.address.as_str(), begin.elapsed().as_secs()),
        ("a:1", 7),
        "back to what the node believes"
    );

    let status = play.wait_for_status(|s| s.engine.session.is_some()).await;
    assert_eq!(status.engine.leader.as_deref(), Some("a:1"));
}

#[tokio::test(start_paused = true)]
async fn worker_redials_when_leader_is_unreachable_or_silent() {
    let mut play = WorkerHarness::new(4);
    let silent = play.next_stream().await;
    let begin = Instant::now();
    let _next = play.next_stream().await;
    assert!((6..=9).contains(&begin.elapsed().as_secs()), "no welcome: {:?}", begin.elapsed());
    drop(silent);
    play.leader.send_replace(vec!["nobody:1".to_owned()]);
    tokio::time::advance(Duration::from_secs(30)).await;
    play.leader.send_replace(Vec::new());
    play.leader.send_replace(vec!["b:1".to_owned()]);
    assert_eq!(play.next_stream().await.address, "b:1");
}

#[tokio::test(start_paused = true)]
async fn kill_cancels_running_attempt_and_blocks_late_run_message() {
    let (mut play, mut stream) = WorkerHarness::connect(4).await;
    play.start_run(&stream, &sample(1, 1000 * SECOND)).await;
    stream.kill(1).await;
    assert_eq!(stream.next_report().await, cancelled(1));

    stream.kill(9).await;
    assert_eq!(stream.next_report().await, nack(9, "killed before it arrived"));
    stream.send_run(&sample(9, SHORT_DURATION)).await;
    assert_eq!(
        stream.next_report().await,
        nack(9, "killed before it arrived"),
        "late, and not started"
    );

    drop(stream);
    let mut stream = play.accept_and_welcome().await;
    let again = stream.next_reports().await.unwrap();
    assert_eq!(again, [cancelled(1), nack(9, "killed before it arrived")]);

    stream.send_recorded(9).await;
    stream.kill(9).await;
    stream.send_run(&sample(9, SHORT_DURATION)).await;
    stream.send_run(&sample(10, SHORT_DURATION)).await;
    assert_eq!(stream.next_report().await, succeeded(10));
    assert_eq!(play.wait_for_status(|_| true).await.started, 2);
}

#[tokio::test(start_paused = true)]
async fn attempts_wait_for_a_slot_in_order_and_are_refused_when_too_many_wait() {
    let (play, mut stream) = WorkerHarness::connect(2).await;
    let assignments: Vec<_> = (1..=5).map(|n| sample(n, n as u32 * SECOND)).collect();
    stream.send_runs(&assignments).await;
    assert_eq!(stream.next_report().await, nack(5, "no slot is free"));
    assert_eq!(play.wait_for_status(|s| s.engine.running == 2).await.engine.waiting, 2);
    let begin = Instant::now();
    for (n, at) in [(1, 1), (2, 2), (3, 4), (4, 6)] {
        assert_eq!(stream.next_report().await, succeeded(n));
        assert_eq!(begin.elapsed().as_secs(), at, "run {n}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_at_most_once_attempt_starts_only_when_granted_and_once() {
    let (mut play, mut stream) = WorkerHarness::connect(1).await;
    let mut assignment = sample(1, SECOND);
    assignment.delivery = DeliveryGuarantee::AtMostOnce;
    stream.send_run(&assignment).await;
    assert_eq!(stream.next_report().await, WorkerReport::WantsGrant(1));

    drop(stream);
    let mut stream = play.next_stream().await;
    assert_eq!(stream.held(), [1]);
    stream.welcome(pb::ToWorker::default()).await;
    assert_eq!(stream.next_report().await, WorkerReport::WantsGrant(1), "asked again");

    stream.grant(1).await;
    stream.grant(1).await;
    assert_eq!(stream.next_report().await, succeeded(1));
    stream.grant(1).await;
    assert_eq!(stream.next_report().await, succeeded(1), "repeated, not run again");
    assert_eq!(play.wait_for_status(|_| true).await.started, 1);
}

#[tokio::test(start_paused = true)]
async fn attempts_killed_by_leader_on_reconnect_are_still_reported() {
    let (mut play, stream) = WorkerHarness::connect(4).await;
    stream.send_runs(&[1, 2, 3].map(|n| sample(n, 1000 * SECOND))).await;
    play.wait_for_status(|s| s.engine.running == 3).await;
    drop(stream);
    let mut stream = play.next_stream().await;
    let kills = [1, 3].map(super::attempt).into();
    stream.welcome(message_with(|m| m.kills = kills)).await;
    let reports = stream.collect_reports(2).await;
    assert_eq!(reports, [cancelled(1), cancelled(3)]);
    assert_eq!(play.wait_for_status(|s| s.engine.running == 1).await.engine.unrecorded, 2);
}

#[tokio::test(start_paused = true)]
async fn already_recorded_result_is_dropped_on_reconnect() {
    let (mut play, mut stream) = WorkerHarness::connect(4).await;
    stream.send_run(&sample(1, SHORT_DURATION)).await;
    assert_eq!(stream.next_report().await, succeeded(1));
    drop(stream);
    let mut stream = play.next_stream().await;
    let recorded = vec![super::attempt(1)];
    stream.welcome(message_with(|m| m.recorded = recorded)).await;
    play.wait_for_status(|s| s.engine.session.is_some() && s.engine.unrecorded == 0).await;
    stream.send_run(&sample(1, SHORT_DURATION)).await;
    stream.send_run(&sample(2, SHORT_DURATION)).await;
    assert_eq!(stream.next_report().await, succeeded(2));
}

#[tokio::test(start_paused = true)]
async fn undecodable_run_fails_and_invalid_messages_are_ignored() {
    let (_play, mut stream) = WorkerHarness::connect(4).await;
    let mut strange = assignment_to_wire(&sample(1, SHORT_DURATION));
    strange.action = Default::default();
    let nameless = pb::Run { attempt: None, ..strange.clone() };
    let empty = pb::Attempt { run: None, token: None };
    stream.send(message_with(|m| m.runs = vec![nameless, strange])).await;
    assert_eq!(stream.next_report().await, WorkerReport::Completed(1, pb::Verdict::Failure));
    stream.acknowledge(u64::MAX).await;
    let granted = vec![empty];
    let kills = vec![empty];
    let recorded = vec![empty];
    stream.send(pb::ToWorker { granted, kills, recorded, ..Default::default() }).await;
    stream.welcome(pb::ToWorker::default()).await;
    stream.send_run(&sample(2, SHORT_DURATION)).await;
    assert_eq!(stream.next_report().await, succeeded(2));
}

#[tokio::test(start_paused = true)]
async fn a_burst_of_runs_is_reported_in_few_batches() {
    let (_play, mut stream) = WorkerHarness::connect(10_000).await;
    let assignments: Vec<_> = (1..=5_000).map(|n| sample(n, Duration::ZERO)).collect();
    for chunk in assignments.chunks(500) {
        stream.send_runs(chunk).await;
    }
    let mut batches = 0;
    let mut reports = 0;
    while reports < 5_000 {
        let said = stream.next_reports().await.unwrap();
        batches += 1;
        reports += said.len();
    }
    assert!(batches < 200, "{batches} batches");
}

#[tokio::test(start_paused = true)]
async fn large_reports_are_split_into_bounded_batches() {
    use prost::Message;
    let (play, mut stream) = WorkerHarness::connect(200).await;
    stream.confirm = false;
    let _time = hold_time();

    // Over a megabyte of tails, gathered while the stream is not read.
    let script = "head -c 16384 /dev/zero";
    let assignments: Vec<_> = (1..=150).map(|n| shell_assignment(n, script)).collect();
    stream.send_runs(&assignments).await;
    play.wait_for_status(|s| s.engine.unrecorded == 150).await;

    let mut largest = 0;
    let mut reports = 0;
    while reports < 150 {
        let batch = stream.rx.recv().await.unwrap();
        largest = largest.max(batch.encoded_len());
        reports += batch.completed.len();
    }
    assert!(largest < 1_200_000, "{largest} bytes");
}

#[tokio::test(start_paused = true)]
async fn output_is_read_through_the_stream() {
    let (_play, mut stream) = WorkerHarness::connect(4).await;
    let _time = hold_time();
    stream.send_run(&shell_assignment(1, "echo first; read line; echo never")).await;
    let request = |request, offset, wait_ms| pb::OutputRequest {
        request,
        run: Some(sched_proto::v1::RunId { task: 7, number: 1 }),
        attempt_number: 0,
        offset,
        limit: 0,
        wait_ms,
    };
    assert_eq!(stream.next_report().await, succeeded(1));

    let requests = vec![request(1, 0, 0), request(2, 6, 1000), request(3, 12, 0)];
    stream.send(message_with(|m| m.output_requests = requests)).await;
    let mut chunks = Vec::new();
    while chunks.len() < 3 {
        for said in stream.next_reports().await.unwrap() {
            let WorkerReport::Output(chunk) = said else { continue };
            chunks.push((
                chunk.request,
                chunk.status(),
                chunk.data.to_vec(),
                chunk.next_offset,
                chunk.end,
            ));
        }
    }

    chunks.sort_by_key(|chunk| chunk.0);
    let ok = pb::OutputStatus::Ok;
    let expected = [
        (1, ok, b"first\nnever\n".to_vec(), 12, true),
        (2, ok, b"never\n".to_vec(), 12, true),
        (3, ok, Vec::new(), 12, true),
    ];
    assert_eq!(chunks, expected);

    let mut unknown = request(4, 0, 0);
    unknown.run = Some(sched_proto::v1::RunId { task: 99, number: 1 });
    stream.send(message_with(|m| m.output_requests = vec![unknown])).await;
    let WorkerReport::Output(chunk) = stream.next_report().await else { panic!("no output") };
    assert_eq!((chunk.request, chunk.status()), (4, pb::OutputStatus::NotFound));
}
