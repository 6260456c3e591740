//! Compares a stored task with a task document. If the document relies on the cluster's default for
//! a policy, that policy never counts as a difference, even if the default has changed.

use sched_core::Timestamp;
use sched_core::schedule::{Bounds, Schedule};
use sched_core::task::TaskSpec;

/// A schedule such as "in 1h" is stored as an instant. The leader computes that instant a little
/// before it accepts the task, so adding the delay to the time of acceptance gives a slightly
/// different one. Within this tolerance, the two count as the same.
const RELATIVE_START_TOLERANCE_MS: i64 = 60_000;

/// Returns the names of the parts in which `stored` differs from `wanted`. For
/// `starts_when_accepted`, see [`crate::Task`]. `accepted_at` is the time at which the stored
/// schedule was set.
pub fn differences(
    wanted: &TaskSpec,
    starts_when_accepted: bool,
    stored: &TaskSpec,
    accepted_at: Timestamp,
) -> Vec<&'static str> {
    // Name every field, so that a new one cannot be forgotten. A task never changes its namespace.
    let TaskSpec {
        namespace: _,
        name,
        labels,
        owner,
        description,
        schedule,
        action,
        policy,
        bounds,
        zone,
        params,
    } = stored;

    let parts = [
        ("name", wanted.name == *name),
        ("labels", wanted.labels == *labels),
        ("owner", wanted.owner == *owner),
        ("description", wanted.description == *description),
        ("schedule", is_same_schedule(wanted, starts_when_accepted, schedule, accepted_at)),
        ("action", wanted.action == *action),
        ("policy", wanted.policy == *policy),
        ("bounds", is_same_bounds(&wanted.bounds, bounds)),
        ("time zone", wanted.zone == *zone),
        ("params", wanted.params == *params),
    ];
    parts.iter().filter(|(_, is_same)| !is_same).map(|(part, _)| *part).collect()
}

/// Whether the bounds are equal, ignoring the seed of the jitter, which the cluster chooses.
fn is_same_bounds(wanted: &Bounds, stored: &Bounds) -> bool {
    without_jitter_seed(wanted) == without_jitter_seed(stored)
}

fn without_jitter_seed(bounds: &Bounds) -> Bounds {
    let mut bounds = bounds.clone();
    if let Some(jitter) = &mut bounds.jitter {
        jitter.seed = 0;
    }
    bounds
}

/// Whether the stored schedule matches the requested schedule. A delay or a default start in the
/// request is compared as if it had been submitted at `accepted_at`.
fn is_same_schedule(
    wanted: &TaskSpec,
    starts_when_accepted: bool,
    stored: &Schedule,
    accepted_at: Timestamp,
) -> bool {
    match (&wanted.schedule, stored) {
        (Schedule::In { .. }, Schedule::At(at)) => {
            match wanted.schedule.clone().resolve_delay(accepted_at) {
                Schedule::At(expected) => {
                    at.millis_since(expected).abs() <= RELATIVE_START_TOLERANCE_MS
                }
                _ => false,
            }
        }
        // The document gives no `dtstart`, so any stored one matches. Compare only the rest.
        (Schedule::Rrule { .. }, Schedule::Rrule { dtstart, .. }) if starts_when_accepted => {
            let mut expected = wanted.schedule.clone();
            if let Schedule::Rrule { dtstart: placeholder, .. } = &mut expected {
                *placeholder = *dtstart;
            }
            expected == *stored
        }
        (wanted, stored) => wanted == stored,
    }
}
