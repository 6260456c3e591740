//! Checker for test runs under faults: pure functions from a [`History`] to a [`Report`].
//!
//! A harness records four things: its calls to the cluster, the processes seen by the recorder, the
//! injected faults with evidence, and the tables of every replica after the last heal. [`check`]
//! compares them. It does not depend on how a history was made, so it serves real clusters,
//! simulations and the generated histories that test it.
//!
//! An occurrence that must run is a *target* with a due time and a deadline. Faults move deadlines:
//! for what is due during a fault, the deadline counts from its heal. One sweep matches targets
//! with runs, earliest deadline first. It uses what the recorder saw, not what the cluster reports.
//!
//! A history without violations is no proof by itself. It is rejected if a fault has no evidence or
//! was never healed, or if the tables were read too soon. Callers must treat a rejection as a
//! failed run.

mod attempts;
mod case;
mod history;
mod kills;
mod linear;
mod replicas;
mod report;
mod starts;
mod sweep;
mod targets;
mod timeline;
mod validity;

pub use history::{
    Answer, ApiRequest, Bounds, Death, Delivery, Evidence, EvidenceKind, FORMAT_VERSION, Fault,
    FaultKind, History, Operation, Plan, Process, RecordedCall, Replica, Reply, StoredRun,
    StoredTask, SubmittedTask, last_heal_ms,
};
pub use report::{Figures, Report, Verdict, Violation, ViolationClass};
use timeline::Timeline;

/// Checks a history.
pub fn check(history: &History) -> Report {
    let mut report = Report::default();
    let timeline = Timeline::new(history.bounds, &history.faults);
    validity::check(history, &timeline, &mut report);
    for fault in &history.faults {
        *report.figures.faults.entry(format!("{:?}", fault.kind)).or_default() += 1;
    }
    report.figures.processes = history.processes.len() as u64;
    for task in &history.tasks {
        match task.answer {
            Answer::Accepted { .. } => report.figures.acknowledged += 1,
            Answer::Unknown => report.figures.unknown += 1,
            Answer::Refused { .. } => {}
        }
    }
    let (cases, orphans) = case::cases(history, &timeline);
    for case in &cases {
        starts::check(case, &mut report);
        attempts::check(case, &mut report);
        attempts::check_unique_tokens(case, &mut report);
        kills::check(case, &mut report);
    }
    for process in orphans {
        let detail = format!(
            "started at {} for {:?}, which was never submitted",
            process.started_at_ms, process.key
        );
        report.add_violation(ViolationClass::Orphan, &process.run, detail);
    }
    replicas::check(history, &mut report);
    linear::check(history, &mut report);
    report
}

/// Returns the task's id and the time of the reply, if it was accepted.
fn accepted_id_and_time(answer: &Answer) -> Option<(u64, i64)> {
    match answer {
        Answer::Accepted { task, at_ms } => Some((*task, *at_ms)),
        Answer::Refused { .. } | Answer::Unknown => None,
    }
}
