//! Computes the next occurrences of a task definition, for the API and for the preview in the task
//! editor.
//!
//! The definition need not be stored yet, so only its calendars are fetched from the node. The
//! search can be slow, and runs on another thread.

use std::sync::Arc;

use sched_core::access::Principal;
use sched_core::schedule::{Calendars, ClosedTimes, Occurrences, ScheduleError, explain};
use sched_core::task::{TaskSpec, compile_schedule};
use sched_core::{Rejection, Timestamp, hash};
use sched_document::{ScheduleExplanation, next_occurrences};
use sched_proto::convert::from_wire;
use sched_proto::v1::GetCalendarRequest;

use crate::backend::{InProcessTransport, run_blocking_with_result};
use crate::error::HttpError;

/// Returns up to `count` occurrences after an instant, and a description of the schedule.
pub(crate) async fn explain_schedule(
    transport: InProcessTransport,
    caller: Principal,
    mut spec: TaskSpec,
    after: Timestamp,
    count: u32,
) -> Result<ScheduleExplanation, HttpError> {
    // Seed the jitter with the task's name. If the task has no name, leave out the jitter, because
    // only the cluster knows the seed.
    spec.bounds.jitter = spec.bounds.jitter.zip(spec.name.as_ref()).map(|(mut jitter, name)| {
        jitter.seed = hash::stable_hash(name.as_bytes());
        jitter
    });
    let mut named = Vec::new();
    for name in &spec.bounds.calendars {
        let request = GetCalendarRequest { namespace: spec.namespace.clone(), name: name.clone() };
        let reply = transport.clone().unary(request).await?;
        named.push((name.clone(), from_wire::calendar(reply.calendar)?));
    }
    let zones = transport.node.time_zones();
    let search = move || {
        let invalid = |error: ScheduleError| Rejection::invalid("schedule", error.to_string());
        let closed = named.into_iter().map(|(name, calendar)| {
            let closed = ClosedTimes::compile(&calendar, &*zones).map_err(invalid)?;
            Ok::<_, Rejection>((name, Arc::new(closed)))
        });
        let calendars = Calendars::new(closed.collect::<Result<_, _>>()?, 0);
        let recurrence = compile_schedule(&spec, &*zones)?;
        let (times, _) = next_occurrences(&Occurrences::new(&recurrence, &calendars), after, count);
        let name = spec.name.clone().unwrap_or_else(|| spec.schedule.to_string());
        let meaning = explain(&spec.schedule, &name, &*zones).map_err(invalid)?;
        Ok::<_, Rejection>(ScheduleExplanation::new(
            &spec.schedule,
            &recurrence,
            after,
            meaning,
            times,
        ))
    };
    Ok(run_blocking_with_result(&*transport.node, caller, search).await??)
}
