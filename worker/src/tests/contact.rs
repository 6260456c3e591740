//! Loss of contact: nothing new after 4 s, SIGTERM after 6 s, SIGKILL after 8 s, everything given
//! up after 10 s.

use std::time::Duration;

use sched_core::task::DeliveryGuarantee;
use sched_proto::worker as pb;
use tokio::time::{Instant, advance, sleep};

use super::support::{
    WorkerHarness, WorkerReport, abandoned, create_fifo, nack, sample, shell_assignment, succeeded,
};

const SECOND: Duration = Duration::from_secs(1);

/// As precise as heartbeats and timers are.
fn is_near_seconds(at: Duration, seconds: u64) -> bool {
    at.abs_diff(Duration::from_secs(seconds)) < Duration::from_millis(200)
}

#[tokio::test(start_paused = true)]
async fn acknowledged_heartbeats_keep_attempts_running() {
    let (_play, mut stream) = WorkerHarness::connect(4).await;
    stream.send_run(&sample(1, 60 * SECOND)).await;
    assert_eq!(stream.next_report().await, succeeded(1));
    assert!((30..=32).contains(&stream.heartbeats.len()), "{:?}", stream.heartbeats);
}

#[tokio::test(start_paused = true)]
async fn without_acks_starts_stop_after_4_s_and_attempts_end_after_6_s() {
    let (mut play, mut stream) = WorkerHarness::connect(4).await;
    let begin = Instant::now();
    stream.confirm = false;
    play.start_run(&stream, &sample(1, 1000 * SECOND)).await;

    advance(4 * SECOND).await;
    stream.send_run(&sample(2, SECOND)).await;
    assert_eq!(play.wait_for_status(|s| s.engine.waiting == 1).await.started, 1);

    // The stream is of no use any more: the worker ends it and dials again.
    while stream.next_reports().await.is_some() {}
    assert!(is_near_seconds(begin.elapsed(), 6), "{:?}", begin.elapsed());
    play.wait_for_status(|s| s.engine.running == 0).await;
    assert!(is_near_seconds(begin.elapsed(), 6), "{:?}", begin.elapsed());

    let mut stream = play.accept_and_welcome().await;
    assert_eq!(stream.next_report().await, abandoned(1));
    assert_eq!(stream.next_report().await, succeeded(2), "contact is back");
}

#[tokio::test(start_paused = true)]
async fn late_ack_renews_lease_from_heartbeat_send_time() {
    let (play, mut stream) = WorkerHarness::connect(4).await;
    let begin = Instant::now();
    stream.confirm = false;
    stream.send_run(&sample(1, 1000 * SECOND)).await;
    // The heartbeat of the second second is answered in the fifth.
    while begin.elapsed() < 2 * SECOND {
        let batch = stream.rx.recv().await.unwrap();
        stream.heartbeats.extend(batch.heartbeat.map(|heartbeat| heartbeat.seq));
    }
    sleep(3 * SECOND).await;
    stream.acknowledge(*stream.heartbeats.last().unwrap()).await;
    play.wait_for_status(|s| s.engine.running == 0).await;
    assert!(is_near_seconds(begin.elapsed(), 8), "2 + 6: {:?}", begin.elapsed());
}

#[tokio::test(start_paused = true)]
async fn process_ignoring_sigterm_is_killed_after_8_s_without_contact() {
    let (mut play, mut stream) = WorkerHarness::connect(4).await;
    let begin = Instant::now();
    stream.confirm = false;
    let ready = play.dir.path().join("ready");
    create_fifo(&ready);
    let stubborn =
        format!("trap '' TERM; echo ready > {}; while :; do sleep 1000; done", ready.display());
    stream.send_run(&shell_assignment(1, &stubborn)).await;
    // Time stands still meanwhile.
    tokio::fs::read(ready).await.unwrap();

    play.leader.send_replace(vec!["nobody:1".to_owned()]);
    play.wait_for_status(|s| s.engine.running == 0).await;
    assert!(begin.elapsed() >= 8 * SECOND, "{:?}", begin.elapsed());

    let mut stream = play.switch_leader("b:1").await;
    stream.welcome(pb::ToWorker::default()).await;
    assert_eq!(stream.next_report().await, abandoned(1));
}

#[tokio::test(start_paused = true)]
async fn lease_expiry_refuses_unstarted_attempts_and_keeps_at_most_once_running() {
    let (mut play, mut stream) = WorkerHarness::connect(2).await;
    stream.confirm = false;
    let mut lasting = sample(1, 100 * SECOND);
    lasting.delivery = DeliveryGuarantee::AtMostOnce;
    let mut granted = sample(2, SECOND);
    granted.delivery = DeliveryGuarantee::AtMostOnce;

    stream.send_runs(&[lasting]).await;
    assert_eq!(stream.next_report().await, WorkerReport::WantsGrant(1));
    stream.grant(1).await;
    stream.send_runs(&[granted, sample(3, SECOND)]).await;
    assert_eq!(stream.next_report().await, WorkerReport::WantsGrant(2));

    drop(stream);
    let begin = Instant::now();
    play.leader.send_replace(vec!["nobody:1".to_owned()]);
    play.wait_for_status(|s| s.engine.session.is_none()).await;
    assert!(is_near_seconds(begin.elapsed(), 10), "{:?}", begin.elapsed());

    let mut stream = play.switch_leader("b:1").await;
    assert_eq!(stream.held(), [1, 2, 3]);
    stream.welcome(pb::ToWorker::default()).await;
    let reason = "contact was lost before the start";
    let refused = [nack(2, reason), nack(3, reason)];
    assert_eq!(stream.next_reports().await.unwrap(), refused);

    stream.grant(2).await;
    assert_eq!(stream.next_report().await, nack(2, reason), "a late grant starts nothing");

    stream.send_recorded(2).await;
    stream.send_recorded(3).await;
    assert_eq!(stream.next_report().await, succeeded(1));
    assert!(begin.elapsed() > 99 * SECOND);
    assert_eq!(play.wait_for_status(|_| true).await.started, 1);
}
