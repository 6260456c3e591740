//! Computes the next occurrences of a task definition, for the API and for the preview in the task
//! editor.
//!
//! The definition need not be stored yet, so only its calendars are fetched from the node. The
//! search can be slow, and runs on another thread.

use std::sync::Arc;

use sched_core::access::Principal;
use sched_core::calendar::CalendarSpec;
use sched_core::schedule::{Calendars, ClosedTimes, Occurrences, ScheduleError, Zones, explain};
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
    if let Some(name) = &spec.name
        && let Some(jitter) = &mut spec.bounds.jitter
    {
        jitter.seed = hash::stable_hash(name.as_bytes());
    } else {
        spec.bounds.jitter = None;
    }

    let mut calendars = Vec::new();
    for name in &spec.bounds.calendars {
        let request = GetCalendarRequest { namespace: spec.namespace.clone(), name: name.clone() };
        let reply = transport.clone().unary(request).await?;
        let calendar = from_wire::calendar(reply.calendar)?;
        calendars.push((name.clone(), calendar));
    }

    let zones = transport.node.time_zones();
    let search = move || search_occurrences(&spec, calendars, &*zones, after, count);
    let explanation = run_blocking_with_result(&*transport.node, caller, search).await??;
    Ok(explanation)
}

/// The slow part of [`explain_schedule`]: compiles the calendars and the schedule, and searches for
/// the occurrences.
fn search_occurrences(
    spec: &TaskSpec,
    calendar_specs: Vec<(String, CalendarSpec)>,
    zones: &dyn Zones,
    after: Timestamp,
    count: u32,
) -> Result<ScheduleExplanation, Rejection> {
    let invalid_schedule = |error: ScheduleError| Rejection::invalid("schedule", error.to_string());

    let mut closed_times = Vec::with_capacity(calendar_specs.len());
    for (name, calendar) in calendar_specs {
        let closed = ClosedTimes::compile(&calendar, zones).map_err(invalid_schedule)?;
        closed_times.push((name, Arc::new(closed)));
    }
    // The generation tells when calendars are outdated, but these serve only one search.
    let unused_generation = 0;
    let calendars = Calendars::new(closed_times, unused_generation);

    let recurrence = compile_schedule(spec, zones)?;
    // If the search gives up early, the list is only shorter. The explanation does not say so.
    let (times, _) = next_occurrences(&Occurrences::new(&recurrence, &calendars), after, count);

    // The hash key determines the value of `H` in a cron expression.
    let hash_key = spec.name.clone().unwrap_or_else(|| spec.schedule.to_string());
    let meaning = explain(&spec.schedule, &hash_key, zones).map_err(invalid_schedule)?;
    Ok(ScheduleExplanation::new(&spec.schedule, &recurrence, after, meaning, times))
}
