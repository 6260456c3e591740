//! `sample`: sleeps, then succeeds or fails as told.

use super::{Executor, Outcome};
use crate::output::OutputWriter;
use crate::stop::{StopSignal, StopUrgency};
use crate::wire::Job;
use futures::FutureExt;
use futures::future::BoxFuture;
use sched_proto::action::Action;
use std::time::Duration;

/// For demos and tests.
#[derive(Debug, Default)]
pub struct SampleExecutor;

impl Executor for SampleExecutor {
    fn execute<'a>(
        &'a self,
        job: &'a Job,
        stop: &'a mut StopSignal,
        _output: &'a mut OutputWriter,
    ) -> BoxFuture<'a, Outcome> {
        async move {
            let Action::Sample(sample) = &job.action else {
                return Outcome::failure(format!("not a sample: {}", job.action.name()));
            };
            if sample.duration_ms > 0 {
                tokio::select! {
                    () = tokio::time::sleep(Duration::from_millis(sample.duration_ms)) => {}
                    () = stop.wait_for_urgency(StopUrgency::Terminate) => return Outcome::stopped(),
                }
            }
            if sample.succeed { Outcome::success() } else { Outcome::failure("told to fail") }
        }
        .boxed()
    }
}
