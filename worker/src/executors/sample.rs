//! The action `sample`: sleeps, and then succeeds or fails, as the task specifies.

use super::Outcome;
use crate::stop::StopSignal;
use sched_proto::action::SampleAction;
use std::time::Duration;

pub(super) async fn run(sample: &SampleAction, stop: &mut StopSignal) -> Outcome {
    if sample.duration_ms > 0 {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(sample.duration_ms)) => {}
            () = stop.requested() => return Outcome::stopped(),
        }
    }
    if sample.succeed { Outcome::success() } else { Outcome::failure("told to fail") }
}
