//! How a worker leaves.

use std::time::Duration;

use sched_proto::worker as pb;
use tokio::time::Instant;

use super::support::{WorkerHarness, WorkerReport, nack, sample, succeeded};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn draining_worker_refuses_new_runs_finishes_others_and_sends_goodbye() {
    let (play, mut stream) = WorkerHarness::connect(4).await;
    play.start_run(&stream, &sample(1, 20 * SECOND)).await;
    play.worker.begin_drain(60 * SECOND);
    assert_eq!(stream.next_report().await, WorkerReport::Goodbye { empty: false });
    stream.send_run(&sample(2, SECOND)).await;
    assert_eq!(stream.next_report().await, nack(2, "the worker is leaving"));
    stream.send_recorded(2).await;
    assert_eq!(stream.next_report().await, succeeded(1));
    stream.send_recorded(1).await;
    assert_eq!(stream.next_report().await, WorkerReport::Goodbye { empty: true });
    assert_eq!(stream.next_reports().await, None, "and ends the stream");
    drop(stream);
    play.worker.drain(Duration::ZERO).await;
    let status = play.wait_for_status(|_| true).await;
    assert!(status.gone && status.engine.leader.is_none(), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn attempt_exceeding_drain_timeout_is_stopped_and_reported() {
    let (play, mut stream) = WorkerHarness::connect(4).await;
    play.start_run(&stream, &sample(1, 1000 * SECOND)).await;
    let begin = Instant::now();
    play.worker.begin_drain(100 * SECOND);
    play.worker.begin_drain(10 * SECOND);
    assert_eq!(stream.next_report().await, WorkerReport::Goodbye { empty: false });
    assert_eq!(stream.next_report().await, WorkerReport::Completed(1, pb::Verdict::Stopped));
    assert_eq!(begin.elapsed().as_secs(), 10, "the shorter patience counts");
    stream.send_recorded(1).await;
    assert_eq!(stream.next_report().await, WorkerReport::Goodbye { empty: true });
}

#[tokio::test(start_paused = true)]
async fn shutdown_without_leader_finishes_within_seconds() {
    let (play, stream) = WorkerHarness::connect(4).await;
    play.start_run(&stream, &sample(1, 1000 * SECOND)).await;
    play.leader.send_replace(vec!["nobody:1".to_owned()]);
    drop(stream);
    let begin = Instant::now();
    play.worker.shutdown().await;
    assert!(begin.elapsed() <= 4 * SECOND, "{:?}", begin.elapsed());
    assert_eq!(play.wait_for_status(|s| s.gone).await.engine.unrecorded, 1);
}

#[tokio::test(start_paused = true)]
async fn draining_worker_sets_draining_flag_in_hello() {
    let (mut play, stream) = WorkerHarness::connect(4).await;
    play.start_run(&stream, &sample(1, 20 * SECOND)).await;
    play.worker.begin_drain(60 * SECOND);
    play.wait_for_status(|s| s.engine.draining).await;
    drop(stream);
    let mut stream = play.accept_and_welcome().await;
    assert!(stream.hello.draining);
    assert_eq!(stream.next_report().await, WorkerReport::Goodbye { empty: false });
}

#[tokio::test(start_paused = true)]
async fn dropping_the_handle_ends_the_worker() {
    let (play, mut stream) = WorkerHarness::connect(4).await;
    stream.send_run(&sample(1, 1000 * SECOND)).await;
    let mut status = play.worker.status();
    play.wait_for_status(|s| s.engine.running == 1).await;
    drop(play);
    status.wait_for(|s| s.gone).await.unwrap();
    assert_eq!(stream.next_reports().await, None);
}
