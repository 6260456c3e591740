//! Checks that every occurrence started once and in time, and that nothing else ran.

use std::collections::{BTreeMap, BTreeSet};

use super::case::{ObservedRun, TaskCase};
use super::history::{Answer, Delivery, StoredRun};
use super::report::{Report, ViolationClass};
use super::sweep::{Fit, SweepResult, sweep};
use super::targets::{self, Target};
use super::timeline::Deadline;

pub(super) fn check(case: &TaskCase<'_>, report: &mut Report) {
    let ledger = case.found.map_or(&[][..], |found| &found.ledger);
    let targets = targets::task_targets(case.task, case.history, case.timeline, ledger);
    let musts = targets.iter().filter(|target| target.must).count() as u64;
    report.figures.occurrences += musts;
    if case.task.delivery == Delivery::AtMostOnce {
        report.figures.at_most_once += musts;
    }
    if !case.task.may_skip {
        for (first, last) in ledger {
            if targets.iter().any(|target| {
                !target.manual && target.must && (*first..=*last).contains(&target.due_ms)
            }) {
                let detail = format!(
                    "the ledger reports {first} to {last} as not run, which the task does not \
                     allow"
                );
                report.add_violation(ViolationClass::Missed, &case.task.key, detail);
            }
        }
    }
    if case.task.watched || matches!(case.task.answer, Answer::Refused { .. }) {
        check_by_processes(case, targets, report);
    } else {
        check_by_stored_runs(case, targets, report);
    }
}

fn check_by_processes(case: &TaskCase<'_>, targets: Vec<Target>, report: &mut Report) {
    let early = case.history.bounds.early_ms_max;
    let mut twice = BTreeSet::new();
    let mut due_times = BTreeSet::new();
    let mut runs: Vec<&ObservedRun<'_>> = Vec::new();
    for seen in &case.seen {
        let first = seen.processes[0];
        if first.started_at_ms < first.scheduled_at_ms.saturating_sub(early) {
            let detail =
                format!("started at {} for {}", first.started_at_ms, first.scheduled_at_ms);
            report.add_violation(ViolationClass::Early, seen.run, detail);
        }
        let manual = seen.found.is_some_and(|found| found.manual);
        // Two runs of one occurrence. The recorder cannot confuse them, since each process was
        // passed the name of its run.
        if !manual && !due_times.insert(first.scheduled_at_ms) && twice.insert(seen.run) {
            let class = match case.task.delivery {
                Delivery::AtMostOnce => ViolationClass::Doubled,
                Delivery::AtLeastOnce => ViolationClass::Orphan,
            };
            report.add_violation(
                class,
                seen.run,
                format!("a second run for the occurrence of {}", first.scheduled_at_ms),
            );
            continue;
        }
        runs.push(seen);
    }
    let mut occurrences = Occurrences::new(targets);
    runs.retain(|seen| {
        let manual = seen.found.is_some_and(|found| found.manual);
        let named = occurrences.take(seen.processes[0].scheduled_at_ms, manual);
        if let Some(target) = named {
            report_fit(case, seen, classify_start(target, seen.started_at_ms(), early), report);
        }
        named.is_none()
    });
    let mut targets = occurrences.into_remaining();
    check_unstarted_runs(case, &mut targets, report);
    // Triggered and scheduled runs do not stand in for each other.
    let (by_hand, by_time): (Vec<Target>, Vec<Target>) =
        targets.into_iter().partition(|target| target.manual);
    let (manual, scheduled): (Vec<_>, Vec<_>) =
        runs.into_iter().partition(|seen| seen.found.is_some_and(|found| found.manual));
    let mut unserved = match_runs_by_time(case, &manual, by_hand, &mut Vec::new(), report);
    unserved.extend(match_runs_by_time(case, &scheduled, by_time, &mut unserved.clone(), report));
    for target in unserved.iter().filter(|target| target.must) {
        let detail = format!("{}: no process and no run", format_due_time(target));
        report.add_violation(ViolationClass::Missed, &case.task.key, detail);
    }
}

/// Matches runs with targets by time and returns the unserved targets. A run that is in no replica
/// may belong to a trigger in `spare`.
fn match_runs_by_time(
    case: &TaskCase<'_>,
    runs: &[&ObservedRun<'_>],
    targets: Vec<Target>,
    spare: &mut Vec<Target>,
    report: &mut Report,
) -> Vec<Target> {
    let early = case.history.bounds.early_ms_max;
    let starts: Vec<i64> = runs.iter().map(|seen| seen.started_at_ms()).collect();
    let SweepResult { fits, unserved } = sweep(targets, &starts, early);
    for (seen, found) in runs.iter().zip(fits) {
        let start = seen.started_at_ms();
        let place = spare
            .iter()
            .position(|target| classify_start(*target, start, early) == Fit::InTime(*target));
        match (found, place) {
            (Fit::Orphan, Some(place)) if seen.found.is_none() => {
                spare.remove(place);
            }
            _ => report_fit(case, seen, found, report),
        }
    }
    unserved
}

fn format_due_time(target: &Target) -> String {
    format!(
        "due at {}, to start by {}{}",
        target.due_ms,
        target.deadline.at_ms,
        format_heal_suffix(target.deadline.healed_at_ms)
    )
}

/// Targets by due time.
///
/// When matching by start time alone, each run could serve the next occurrence if they are closer
/// than their deadlines. The missing one would then seem to be the last, whose deadline has not
/// passed. A wrong due time is still detected: two runs have it, and another occurrence has none.
struct Occurrences {
    targets: Vec<Option<Target>>,
    by_due: BTreeMap<i64, usize>,
}

impl Occurrences {
    fn new(targets: Vec<Target>) -> Self {
        let named = |target: &Target| !target.manual && target.due_ms == target.release_ms;
        let numbered = targets.iter().enumerate().filter(|(_, target)| named(target));
        Self {
            by_due: numbered.map(|(number, target)| (target.due_ms, number)).collect(),
            targets: targets.into_iter().map(Some).collect(),
        }
    }

    /// Removes and returns the target with the due time that the run was passed.
    fn take(&mut self, scheduled_at_ms: i64, manual: bool) -> Option<Target> {
        let number = (!manual).then(|| self.by_due.remove(&scheduled_at_ms)).flatten()?;
        self.targets[number].take()
    }

    fn into_remaining(self) -> Vec<Target> {
        self.targets.into_iter().flatten().collect()
    }
}

fn classify_start(target: Target, start: i64, early_ms_max: i64) -> Fit {
    if start < target.release_ms.saturating_sub(early_ms_max) {
        Fit::Early(target)
    } else if start > target.deadline.at_ms {
        Fit::Late(target)
    } else {
        Fit::InTime(target)
    }
}

fn report_fit(case: &TaskCase<'_>, seen: &ObservedRun<'_>, fit: Fit, report: &mut Report) {
    let start = seen.started_at_ms();
    match fit {
        Fit::InTime(target) => {
            let figures = &mut report.figures;
            match target.deadline.healed_at_ms {
                None if target.must => {
                    figures.late_ms_max = figures.late_ms_max.max(start - target.release_ms)
                }
                Some(healed) if target.must => {
                    figures.after_heal_ms_max =
                        figures.after_heal_ms_max.max(start.saturating_sub(healed));
                }
                _ => {}
            }
        }
        Fit::Late(target) => {
            let unseen = seen.processes[0].attempt.saturating_sub(1);
            let Deadline { at_ms, healed_at_ms } = case.allow_for_unseen_attempts(
                seen.found,
                target.deadline,
                target.release_ms,
                unseen,
            );
            if start <= at_ms {
                return;
            }
            let detail = format!(
                "due at {}, to start by {at_ms}, started at {start}{}",
                target.due_ms,
                format_heal_suffix(healed_at_ms)
            );
            report.add_violation(late_start_class(target.deadline), seen.run, detail);
        }
        Fit::Early(target) => {
            let due = seen.processes[0].scheduled_at_ms;
            // Already reported if the start is early by the due time that the process was passed.
            if start >= due.saturating_sub(case.history.bounds.early_ms_max) {
                report.add_violation(
                    ViolationClass::Early,
                    seen.run,
                    format!("started at {start}, the next occurrence is due at {}", target.due_ms),
                );
            }
        }
        Fit::Orphan => {
            let detail =
                format!("started at {start}; {:?} has no unserved occurrence", case.task.key);
            report.add_violation(ViolationClass::Orphan, seen.run, detail);
        }
    }
}

/// Returns the violation for a late start: stuck if a fault delayed it, else missed.
fn late_start_class(deadline: Deadline) -> ViolationClass {
    if deadline.healed_at_ms.is_some() { ViolationClass::Stuck } else { ViolationClass::Missed }
}

fn format_heal_suffix(healed_at_ms: Option<i64>) -> String {
    healed_at_ms.map_or_else(String::new, |healed| format!(", after the heal at {healed}"))
}

/// Checks runs without a process. The cluster reports their occurrence and that they have not
/// started. Their targets are removed before the sweep, in which another start would serve them.
fn check_unstarted_runs(case: &TaskCase<'_>, targets: &mut Vec<Target>, report: &mut Report) {
    let started: BTreeSet<&str> = case.seen.iter().map(|seen| seen.run).collect();
    for found in case.runs().iter().filter(|found| !started.contains(found.run.as_str())) {
        let of_found = |target: &Target| {
            target.manual == found.manual && target.due_ms == found.scheduled_at_ms
        };
        // The leader sets the due time of triggered runs and of tasks that were due when submitted.
        let at_once = |target: &Target| {
            target.manual == found.manual
                && (target.manual || target.due_ms <= case.task.asked_at_ms)
                && target.release_ms
                    <= found.scheduled_at_ms.saturating_add(case.history.bounds.early_ms_max)
        };
        let fits = |target: &Target| of_found(target) || at_once(target);
        // Of several candidates, prefer the last one that must run, not an optional one.
        let candidates = targets.iter().enumerate().filter(|(_, target)| fits(target));
        let place =
            candidates.max_by_key(|(_, target)| (of_found(target), target.must, target.release_ms));
        let Some((place, _)) = place else { continue };
        let target = targets.swap_remove(place);
        if target.must {
            report_unstarted_run(case, &target, found, report);
        }
    }
}

fn report_unstarted_run(
    case: &TaskCase<'_>,
    target: &Target,
    found: &StoredRun,
    report: &mut Report,
) {
    let due = format_due_time(target);
    let deadline = case.allow_for_unseen_attempts(
        Some(found),
        target.deadline,
        target.release_ms,
        found.attempts,
    );
    let awaits_lease = deadline != target.deadline && case.read_at_ms <= deadline.at_ms;
    match found.state.as_str() {
        // The worker died between grant and process start, and the cluster reports the outcome as
        // unknown.
        "LOST" if case.task.delivery == Delivery::AtMostOnce => {}
        "PENDING" if found.waits => {}
        "PENDING" | "ASSIGNED" | "RUNNING" if awaits_lease => {}
        "PENDING" | "ASSIGNED" | "RUNNING" => {
            report.add_violation(
                ViolationClass::Stuck,
                &found.run,
                format!("{due}: no process, state {}", found.state),
            );
        }
        // Reported as a false success.
        "FINISHED" => {}
        state => report.add_violation(
            ViolationClass::Missed,
            &found.run,
            format!("{due}: no process, state {state}"),
        ),
    }
}

/// Checks a task whose processes do not report to the recorder, by the runs in the replica.
fn check_by_stored_runs(case: &TaskCase<'_>, targets: Vec<Target>, report: &mut Report) {
    let mut runs: Vec<&StoredRun> = case.runs().iter().collect();
    runs.sort_by_key(|found| found.scheduled_at_ms);
    let mut occurrences = Occurrences::new(targets);
    runs.retain(|found| {
        let named = occurrences.take(found.scheduled_at_ms, found.manual);
        if let Some(target) = named {
            check_run_not_stuck(case, found, &target, report);
        }
        named.is_none()
    });
    let starts: Vec<i64> = runs.iter().map(|found| found.scheduled_at_ms).collect();
    let SweepResult { fits, unserved } =
        sweep(occurrences.into_remaining(), &starts, case.history.bounds.early_ms_max);
    for (found, fit) in runs.iter().zip(fits) {
        match fit {
            Fit::InTime(target) => check_run_not_stuck(case, found, &target, report),
            Fit::Late(_) | Fit::Early(_) | Fit::Orphan => {
                let detail = format!(
                    "{} is not an unserved occurrence of {:?}",
                    found.scheduled_at_ms, case.task.key
                );
                report.add_violation(ViolationClass::Orphan, &found.run, detail);
            }
        }
    }
    for target in unserved.iter().filter(|target| target.must) {
        report.add_violation(
            ViolationClass::Missed,
            &case.task.key,
            format!("due at {}: no run", target.due_ms),
        );
    }
}

fn check_run_not_stuck(
    case: &TaskCase<'_>,
    found: &StoredRun,
    target: &Target,
    report: &mut Report,
) {
    let open = matches!(found.state.as_str(), "PENDING" | "ASSIGNED") && !found.waits;
    if open && target.must && target.deadline.at_ms < case.read_at_ms {
        let detail = format!("due at {}, state {}", target.due_ms, found.state);
        report.add_violation(ViolationClass::Stuck, &found.run, detail);
    }
}
