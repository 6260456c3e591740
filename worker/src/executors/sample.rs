//! The action `sample`: sleeps, and then succeeds or fails, as the task specifies.

use std::time::Duration;

use sched_proto::action::SampleAction;

use super::Outcome;
use crate::stop::StopSignal;

pub(super) async fn run(sample: &SampleAction, stop: &mut StopSignal) -> Outcome {
    if sample.duration_ms > 0 {
        tokio::select! {
            () = tokio::time::sleep(Duration::from_millis(sample.duration_ms)) => {}
            () = stop.requested() => return Outcome::stopped(),
        }
    }
    if sample.succeed { Outcome::success() } else { Outcome::failure("told to fail") }
}
