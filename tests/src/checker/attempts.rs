//! Checks the attempts of one run: double starts, unflagged overlaps, false successes, and restarts
//! after a loss.

use std::collections::BTreeMap;

use super::case::{ObservedRun, TaskCase};
use super::history::{Delivery, Process, StoredRun};
use super::report::{Report, ViolationClass};

pub(super) fn check(case: &TaskCase<'_>, report: &mut Report) {
    for seen in &case.seen {
        report.figures.further_attempts += seen.processes.len().saturating_sub(1) as u64;
        match case.task.delivery {
            Delivery::AtMostOnce => check_double_start(case, seen, report),
            Delivery::AtLeastOnce => check_overlap(case, seen, report),
        }
        check_restarts(case, seen, report);
    }
    let processes: BTreeMap<&str, &[&Process]> =
        case.seen.iter().map(|seen| (seen.run, seen.processes.as_slice())).collect();
    for found in case.runs() {
        report.figures.lost += u64::from(found.state == "LOST");
        if case.task.watched && found.state == "FINISHED" {
            let processes = processes.get(found.run.as_str()).copied().unwrap_or_default();
            check_success(case, found, processes, report);
        }
    }
}

fn succeeded(case: &TaskCase<'_>, process: &Process) -> bool {
    process.exit_code.is_some_and(|code| case.task.success_codes.contains(&code))
}

/// An at-most-once run may start again only after an attempt that is known to have failed, and only
/// if its policy allows more tries.
fn check_double_start(case: &TaskCase<'_>, seen: &ObservedRun<'_>, report: &mut Report) {
    for pair in seen.processes.windows(2) {
        let first = pair[0];
        let second = pair[1];
        let failed = first.exit_code.is_some() && !succeeded(case, first);
        let over = first.ended_at_ms.is_some_and(|ended| {
            ended <= second.started_at_ms.saturating_add(case.history.bounds.overlap_ms_max)
        });
        if !(case.task.tries_max > 1 && failed && over) {
            let detail = format!(
                "started at {} under {} and again at {} under {}; the first ended {:?} with {:?}",
                first.started_at_ms,
                first.token,
                second.started_at_ms,
                second.token,
                first.ended_at_ms,
                first.exit_code
            );
            report.add_violation(ViolationClass::Doubled, seen.run, detail);
        }
    }
}

/// Overlapping attempts must be flagged.
fn check_overlap(case: &TaskCase<'_>, seen: &ObservedRun<'_>, report: &mut Report) {
    let flagged = seen.found.is_some_and(|found| found.stale_reports > 0);
    let mut longest: Option<&Process> = None;
    for process in &seen.processes {
        if let Some(before) = longest
            && end_time_ms(before).saturating_sub(case.history.bounds.overlap_ms_max)
                > process.started_at_ms
        {
            if flagged {
                report.figures.flagged_overlaps += 1;
            } else {
                let detail = format!(
                    "{} from {} to {:?} and {} from {}",
                    before.token,
                    before.started_at_ms,
                    before.ended_at_ms,
                    process.token,
                    process.started_at_ms
                );
                report.add_violation(ViolationClass::UnflaggedOverlap, seen.run, detail);
            }
        }
        if longest.is_none_or(|before| end_time_ms(before) < end_time_ms(process)) {
            longest = Some(process);
        }
    }
}

fn end_time_ms(process: &Process) -> i64 {
    process.ended_at_ms.unwrap_or(i64::MAX)
}

/// A FINISHED run needs a successful process: the one with the run's success token, if the run has
/// one.
fn check_success(
    case: &TaskCase<'_>,
    found: &StoredRun,
    processes: &[&Process],
    report: &mut Report,
) {
    let succeeded_once = processes.iter().any(|process| {
        succeeded(case, process)
            && found.success_token.as_ref().is_none_or(|token| *token == process.token)
    });
    if !succeeded_once {
        let ended: Vec<String> = processes
            .iter()
            .map(|process| format!("{} with {:?}", process.token, process.exit_code))
            .collect();
        let by = found.success_token.as_deref().unwrap_or("unknown");
        let detail =
            format!("FINISHED by {by}, but its processes ended with: [{}]", ended.join(", "));
        report.add_violation(ViolationClass::FalseSuccess, &found.run, detail);
    }
}

/// If a process ends without completing its run, the next attempt must start in time.
fn check_restarts(case: &TaskCase<'_>, seen: &ObservedRun<'_>, report: &mut Report) {
    let by = |ended, unseen| {
        case.allow_for_unseen_attempts(seen.found, case.restart_deadline(ended), ended, unseen)
    };
    let mut over = i64::MIN;
    for pair in seen.processes.windows(2) {
        over = over.max(end_time_ms(pair[0]));
        let deadline = by(over, pair[1].attempt.saturating_sub(pair[0].attempt).saturating_sub(1));
        if pair[1].started_at_ms > deadline.at_ms {
            let detail = format!(
                "no attempt ran since {over}; the next was expected by {} and started at {}",
                deadline.at_ms, pair[1].started_at_ms
            );
            report.add_violation(ViolationClass::Stuck, seen.run, detail);
        }
    }
    over = seen.processes.iter().map(|process| end_time_ms(process)).max().unwrap_or(over);
    let Some(found) = seen.found else { return };
    let open = match found.state.as_str() {
        "PENDING" => !found.waits,
        "ASSIGNED" | "RUNNING" => true,
        _ => false,
    };
    let last_seen = seen.processes.last().map_or(0, |process| process.attempt);
    let deadline = by(over, found.attempts.saturating_sub(last_seen));
    if open && deadline.at_ms < case.read_at_ms {
        let detail = format!(
            "no attempt runs since {over}; it is {} at {}, expected to be running or terminal by \
             {}",
            found.state, case.read_at_ms, deadline.at_ms
        );
        report.add_violation(ViolationClass::Stuck, seen.run, detail);
    }
}

/// An attempt token is started only once, over all runs.
pub(super) fn check_unique_tokens(case: &TaskCase<'_>, report: &mut Report) {
    let mut processes: Vec<&Process> =
        case.seen.iter().flat_map(|seen| seen.processes.iter().copied()).collect();
    processes.sort_by(|a, b| a.token.cmp(&b.token));
    for pair in processes.windows(2) {
        if pair[0].token == pair[1].token {
            let detail = format!(
                "token {} started at {} and at {}",
                pair[0].token, pair[0].started_at_ms, pair[1].started_at_ms
            );
            report.add_violation(ViolationClass::Doubled, &pair[0].run, detail);
        }
    }
}
