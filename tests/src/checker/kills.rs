//! Checks that a process is killed only by the death of its machine, a cancel, or the end of its
//! lease.

use super::case::TaskCase;
use super::history::{Delivery, Process};
use super::report::{Report, ViolationClass};

/// The last contact is at most this much older than the fault that ended it: a heartbeat, and its
/// way back.
const LAST_CONTACT_AGE_MS_MAX: i64 = 3_000;
/// Longest delay with which the recorder sees that a process died with its machine.
const DEATH_DETECTION_MS_MAX: i64 = 1_000;

pub(super) fn check(case: &TaskCase<'_>, report: &mut Report) {
    for process in case.seen.iter().flat_map(|seen| &seen.processes) {
        let Some(ended) = process.ended_at_ms else { continue };
        if process.exit_code.is_some() {
            let lived = process.started_at_ms..ended;
            let survived =
                case.history.faults.iter().any(|fault| lived.contains(&fault.applied_at_ms));
            report.figures.survivors += u64::from(survived);
            continue;
        }
        let is_cancelled = case.task.dequeued.as_ref().is_some_and(|call| call.at_ms <= ended);
        if !is_cancelled
            && !died_with_its_machine(case, process, ended)
            && !may_have_expired(case, ended)
        {
            let detail = format!(
                "{} ran from {} and was killed at {ended}, but its machine lived, and its lease \
                 of {} ms had not run out",
                process.token, process.started_at_ms, case.task.lease_ms
            );
            report.add_violation(ViolationClass::NeedlessKill, &process.run, detail);
        }
    }
}

fn died_with_its_machine(case: &TaskCase<'_>, process: &Process, ended: i64) -> bool {
    case.history.deaths.iter().any(|death| {
        let is_its_machine = process.worker.is_empty() || process.worker == death.worker;
        is_its_machine
            && (death.from_ms..=death.to_ms.saturating_add(DEATH_DETECTION_MS_MAX)).contains(&ended)
    })
}

/// Whether a fault can have kept the worker from contact for so long that it had to end the
/// attempt.
fn may_have_expired(case: &TaskCase<'_>, ended: i64) -> bool {
    let lease = case.task.lease_ms;
    let silence = lease - 2 * (lease / 5).min(10_000);
    let outage = case.timeline.longest_outage(ended);
    case.task.delivery == Delivery::AtLeastOnce
        && outage.is_some_and(|outage| outage.saturating_add(LAST_CONTACT_AGE_MS_MAX) >= silence)
}
