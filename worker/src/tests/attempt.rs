use sched_proto::action::{Action, SampleAction};

use super::*;
use crate::tests::{RunnerHarness, assignment, failure, sample};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn the_time_limit_ends_an_attempt_as_a_failure() {
    let mut long = sample(1, 100 * SECOND);
    long.time_limit = Some(2 * SECOND);
    let finished = RunnerHarness::new().run(&long).await;
    let reason = "killed: it ran longer than its time limit of 2s".to_owned();
    assert_eq!(finished.verdict, Verdict::Failure { reason });
    assert_eq!(finished.ended_at.millis_since(finished.started_at), 2000);
    long.time_limit = Some(101 * SECOND);
    assert_eq!(RunnerHarness::new().run(&long).await.verdict, Verdict::Success);
}

#[tokio::test(start_paused = true)]
async fn sample_action_fails_when_configured_to_fail() {
    let action = SampleAction { succeed: false, duration_ms: 5, payload: vec![0; 100].into() };
    let fails = assignment(1, Action::Sample(action));
    let finished = RunnerHarness::new().run(&fails).await;
    assert_eq!(finished.verdict, failure("told to fail"));
    assert_eq!((finished.exit_code, finished.output_tail), (None, Vec::new()));
}

#[tokio::test(start_paused = true)]
async fn cancelled_attempt_has_cancelled_verdict() {
    let bench = RunnerHarness::new();
    let stopper = StopRequester::new();
    stopper.escalate(StopUrgency::Terminate, StopCause::Cancelled);
    let finished = bench.runner.run(&sample(1, SECOND), &stopper).await.unwrap();
    assert_eq!(finished.verdict, Verdict::Cancelled);
}
