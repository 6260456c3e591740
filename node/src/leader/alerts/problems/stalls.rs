//! Detects stalled application queues. A queue is stalled if due runs have been waiting for five
//! minutes and no run has ended in that time. Each job counts as a queue of its own.
//!
//! A stall has too many possible causes to test for each of them. For example, a worker can be
//! connected and still get nothing done. A run waits in a [line](Run::queue_line), which is its
//! queue or its group. For each line, one waiting run is remembered as the *witness*, so that a
//! check need not read the whole backlog.
//!
//! The problem stays open until no run is waiting, or until runs have kept ending for five minutes.
//! Otherwise a backlog of long or rate-limited runs would open and close the problem for every run.
//!
//! A new leader restarts the five-minute timer, but keeps the open problems.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::alerts::problem::{Problem, ProblemId, ProblemKind};
use sched_core::alerts::report::{Incident, Report};
use sched_core::ids::RunId;
use sched_core::plan::WorkerRequirements;
use sched_core::run::WaitReason::{Blocked, Ready, Successor};
use sched_core::run::{Attempt, Run, RunState};
use sched_core::tables::{GroupCapacity, Key, Pair, Table, View, keys, read_record};
use sched_core::text::shortened_to;
use sched_core::{StorageFault, Timestamp};

use super::{OBSERVED_PER_KIND_MAX, WAIT_MS_MAX};
use crate::state;

/// Limits for a stall report: how many runs in progress are read, and how many of them are listed
/// by name.
const HOLDERS_READ_MAX: usize = 2000;
const HOLDERS_NAMED_MAX: usize = 3;

/// A stall report says why the waiting run's last attempt ended. That reason is truncated to this
/// many characters.
const REASON_CHARS_MAX: usize = 200;

/// Maximum number of lines that are watched at the same time.
const LINES_MAX: usize = 2 * OBSERVED_PER_KIND_MAX;

/// The lines (queues and groups) in which a run is waiting, keyed by line id.
#[derive(Default)]
pub(super) struct Lines {
    by_id: BTreeMap<u64, Line>,
}

struct Line {
    /// One of the runs that wait in this line.
    witness: RunId,
    /// Start of the current period without progress. Since this time, the queue or group has had
    /// waiting runs, but none of its runs has ended.
    since: Timestamp,
    /// The time at which the last stall ended. It is cleared once the queue or group has made
    /// progress for five minutes.
    resumed_at: Option<Timestamp>,
}

impl Line {
    fn is_stalled(&self, now: Timestamp) -> bool {
        now.millis_since(self.since) >= WAIT_MS_MAX
    }

    /// Records that a run has ended.
    fn advance(&mut self, now: Timestamp) {
        self.resumed_at = if self.is_stalled(now) {
            Some(now)
        } else {
            self.resumed_at.filter(|at| now.millis_since(*at).abs() < WAIT_MS_MAX)
        };
        self.since = now;
    }
}

impl Lines {
    /// Rebuilds the set of lines in which a run is waiting. A line is a queue or a group. This
    /// method looks for waiting runs in three places: the runs remembered from the last round, the
    /// first ready and blocked runs, and the unfinished runs in `page`.
    ///
    /// `problems` are the open problems. `advanced_lines` are the lines in which a run has ended
    /// since the last round.
    pub(super) fn update(
        &mut self,
        view: &impl View,
        page: &[Pair],
        problems: &[Problem],
        advanced_lines: &BTreeSet<u64>,
        now: Timestamp,
    ) -> Result<(), StorageFault> {
        let old_lines = std::mem::take(&mut self.by_id);
        let reported_runs: BTreeSet<RunId> = problems
            .iter()
            .filter(|problem| problem.id.kind == ProblemKind::Waiting)
            .filter_map(|problem| problem.report.run)
            .collect();

        let old_witnesses = old_lines.values().map(|line| &line.witness);
        let candidates = read_candidates(view, reported_runs.iter().chain(old_witnesses), page)?;

        // The first candidate that waits in a line becomes the witness of that line.
        for run in candidates.iter().filter(|run| run.application_queue().is_some()) {
            let Some(id) = line_id(run) else { continue };
            let can_add = !self.by_id.contains_key(&id) && self.by_id.len() < LINES_MAX;
            if !can_add || !is_waiting(view, run)? {
                continue;
            }

            // Carry over the line's timers. If they are unknown, as after a leader change, derive
            // them from the open problems.
            let old_line = old_lines.get(&id);
            let since = match old_line {
                Some(line) => line.since.min(now),
                None if reported_runs.contains(&run.id) => now.plus_millis(-WAIT_MS_MAX),
                None => now,
            };
            let resumed_at =
                if old_lines.is_empty() && is_reported_as_recovering(view, run, problems)? {
                    Some(now)
                } else {
                    old_line.and_then(|line| line.resumed_at)
                };

            let mut line = Line { witness: run.id, since, resumed_at };
            if advanced_lines.contains(&id) {
                line.advance(now);
            }
            self.by_id.insert(id, line);
        }
        Ok(())
    }

    /// Returns one report for each queue that is stalled or is recovering from a stall. A queue is
    /// skipped if its waiting run is ready but has no suitable worker, because the lack of a worker
    /// is reported as a separate problem.
    pub(super) fn report_stalls(
        &self,
        view: &impl View,
        problems: &[Problem],
        now: Timestamp,
        has_worker: impl Fn(&Run) -> bool,
    ) -> Result<Vec<(ProblemId, Report)>, StorageFault> {
        let reports_by_run: BTreeMap<_, _> = problems
            .iter()
            .filter(|problem| problem.id.kind == ProblemKind::Waiting)
            .filter_map(|problem| Some((problem.report.run?, &problem.report)))
            .collect();

        // Only the first line of each queue is reported. Prefer a stalled line to a recovering one,
        // and then a line that is already reported.
        let mut lines: Vec<_> = self
            .by_id
            .values()
            .filter(|line| line.is_stalled(now) || line.resumed_at.is_some())
            .collect();
        lines.sort_by_key(|line| {
            (!line.is_stalled(now), !reports_by_run.contains_key(&line.witness))
        });

        let mut seen_queues = BTreeSet::new();
        let mut reports = Vec::new();
        for line in lines {
            let run = state::read_run(view, line.witness)?;
            let status = state::read_task_status(view, line.witness.task)?;
            let Some((run, status)) = run.zip(status) else { continue };

            let is_paused = run.call.is_some() && status.pause.is_some();
            if is_paused {
                continue;
            }
            let is_first_of_queue = seen_queues.insert(run.queue_line());
            if !is_first_of_queue || (run.state.is_ready() && !has_worker(&run)) {
                continue;
            }

            let id = ProblemId::for_task(ProblemKind::Waiting, run.id.task, &status);
            if line.is_stalled(now) {
                let report = match reports_by_run.get(&run.id) {
                    Some(&old) if matches!(old.incident, Incident::Stalled(_)) => old.clone(),
                    _ => describe_stall(view, &run, line)?,
                };
                reports.push((id, report));
            } else {
                // A recovery keeps a problem open, but never opens one.
                let report = describe_recovery(view, &run)?;
                if problems.iter().any(|problem| problem.id == id) {
                    reports.push((id, report));
                }
            }
        }
        Ok(reports)
    }
}

/// Reads the runs that may become witnesses, in order of preference: the remembered runs, the first
/// ready and blocked runs, and the unfinished runs in `page`.
fn read_candidates<'a>(
    view: &impl View,
    remembered_runs: impl Iterator<Item = &'a RunId>,
    page: &[Pair],
) -> Result<Vec<Run>, StorageFault> {
    let mut runs = Vec::new();
    for id in remembered_runs {
        runs.extend(state::read_run(view, *id)?);
    }
    runs.extend(state::first_waiting_runs(view)?);
    for (key, _) in page {
        let id = state::decode_run_id(key)?;
        runs.extend(state::read_run(view, id)?);
    }
    Ok(runs)
}

/// Returns the id of a run's line, which is its group if the run is blocked, and otherwise its
/// queue.
fn line_id(run: &Run) -> Option<u64> {
    if run.state == RunState::Pending(Blocked) {
        run.group_line().or_else(|| run.queue_line())
    } else {
        run.queue_line()
    }
}

/// Whether the open problem of a run's queue reports a recovery. Such a report names no run.
fn is_reported_as_recovering(
    view: &impl View,
    run: &Run,
    problems: &[Problem],
) -> Result<bool, StorageFault> {
    let Some(status) = state::read_task_status(view, run.id.task)? else {
        return Ok(false);
    };
    let id = ProblemId::for_task(ProblemKind::Waiting, run.id.task, &status);
    Ok(problems.iter().any(|problem| problem.report.run.is_none() && problem.id == id))
}

/// Whether a run is due but makes no progress. Pauses, delays and the rate limit of a job do not
/// count, because those waits are intended.
fn is_waiting(view: &impl View, run: &Run) -> Result<bool, StorageFault> {
    match (run.state, run.attempts.last()) {
        // A blocked run of a job counts only if its group is full.
        (RunState::Pending(Blocked), _) if run.releases.is_some() => {
            let Some(group) = &run.policy.group else { return Ok(false) };
            let key = Key::Group(&run.namespace, &group.name);
            let capacity: Option<GroupCapacity> = read_record(view, &key)?;
            Ok(capacity.is_some_and(|capacity| capacity.taken >= u64::from(group.limit)))
        }
        (RunState::Pending(Ready | Blocked | Successor) | RunState::Assigned { .. }, _) => Ok(true),
        // A prefetched attempt counts if its worker holds more runs than it has slots.
        (RunState::Running { session, .. }, Some(attempt)) if attempt.is_prefetched => {
            let slots = state::session(view, session)?.map_or(0, |session| session.slots as usize);
            let (from, to) = keys::Running::with(session).all();
            let held_runs = view.scan(Table::Running, &from, &to, slots + 1)?;
            Ok(held_runs.len() > slots)
        }
        _ => Ok(false),
    }
}

/// Returns the report for a queue that is making progress again after a stall. The report names no
/// run, so it need not be rewritten when the waiting runs change.
fn describe_recovery(view: &impl View, witness: &Run) -> Result<Report, StorageFault> {
    let message = "has stood still, and moves again. This is over when no run waits, or after \
                   five minutes of progress.";
    report_line(view, witness, Report::observed(message, "").incident)
}

/// Returns a report about the job of `witness`, or else about its queue.
fn report_line(
    view: &impl View,
    witness: &Run,
    incident: Incident,
) -> Result<Report, StorageFault> {
    let is_job = witness.releases.is_some();
    let queue = if is_job { None } else { witness.queue.clone() };
    Ok(Report { queue, ..Report::for_task(view, witness.id.task, incident)? })
}

/// Returns the report for a stalled line. It says what the waiting run waits for, and which runs
/// are in its way.
fn describe_stall(view: &impl View, witness: &Run, line: &Line) -> Result<Report, StorageFault> {
    let mut text =
        format!("stands still: run {} waits, and none has ended since {}.", witness.id, line.since);
    let (workers, mut holders) = find_slot_holders(view, witness)?;
    let mut subject = "The slots of its workers are";

    if witness.state == RunState::Pending(Blocked)
        && let Some(group) = &witness.policy.group
    {
        text += &format!(" It waits for the group {}", group.name);
        if let Some(rate) = witness.policy.rate {
            text += &format!(", which has the rate {rate}");
        }
        text += ".";

        // If runs of the same group are in progress, name only these.
        let is_in_group = |run: &Run| run.group_line() == witness.group_line();
        if holders.iter().any(is_in_group) {
            holders.retain(is_in_group);
            subject = "The group is";
        }
    }

    match workers.first() {
        None => text += " No worker is connected.",
        Some(worker) if holders.is_empty() => {
            text += &format!(" Its workers, such as {worker}, run nothing.");
        }
        Some(_) => {
            let names = name_holders(view, &witness.namespace, holders)?;
            text += &format!(" {subject} held by {names}.");
        }
    }

    let reason = shortened_to(&witness.reason.to_string(), REASON_CHARS_MAX);
    if !reason.is_empty() {
        text += &format!(" Its last attempt: {reason}.");
    }

    let report = report_line(view, witness, Incident::Stalled(text))?;
    Ok(Report { run: Some(witness.id), ..report })
}

/// Returns the workers that could take the waiting run `witness`, and the other runs that occupy
/// these workers' slots.
fn find_slot_holders(
    view: &impl View,
    witness: &Run,
) -> Result<(Vec<String>, Vec<Run>), StorageFault> {
    let requirements = WorkerRequirements::from_run(witness);
    let mut workers = Vec::new();
    let mut holders = Vec::new();

    for (session_id, session) in state::sessions(view)? {
        if !requirements.allows_session(&session) || holders.len() >= HOLDERS_READ_MAX {
            continue;
        }

        workers.push(session.worker);
        for id in state::runs_held_by(view, session_id)? {
            if id != witness.id {
                holders.extend(state::read_run(view, id)?);
            }
        }
    }

    Ok((workers, holders))
}

/// Lists the oldest runs in `holders` by name, for a stall report. Runs from other namespaces are
/// only counted, because the report's recipient is not allowed to see them.
fn name_holders(
    view: &impl View,
    namespace: &str,
    mut holders: Vec<Run>,
) -> Result<String, StorageFault> {
    holders.sort_by_key(|run| run.attempts.last().map(|attempt| attempt.token));
    let named_holders = holders
        .iter()
        .filter(|run| run.namespace == namespace)
        .filter_map(|run| Some((run.id, run.attempts.last()?)))
        .take(HOLDERS_NAMED_MAX);

    let mut names = Vec::new();
    for (id, Attempt { worker, assigned_at, .. }) in named_holders {
        let name = Report::for_task(view, id.task, Incident::default())?.subject();
        names.push(format!("{name} (run {id}) on {worker} since {assigned_at}"));
    }

    let unnamed_count = holders.len() - names.len();
    if unnamed_count > 0 {
        if names.is_empty() {
            names.push("runs of other namespaces".to_owned());
        } else {
            names.push(format!("and {unnamed_count} more"));
        }
    }
    Ok(names.join(", "))
}

#[cfg(test)]
mod tests {
    use sched_core::ids::TaskId;

    use super::*;

    #[test]
    fn line_recovers_only_when_runs_keep_ending_for_five_minutes() {
        for (end_minutes, is_recovering) in [
            (&[4, 8][..], false),
            (&[10], true),
            (&[10, 11, 14], true),
            (&[10, 11, 20, 21], true),
            (&[10, 13, 15], false),
        ] {
            let mut line = Line {
                witness: RunId::new(TaskId(1), 1),
                since: Timestamp::from_millis(0),
                resumed_at: None,
            };
            for minute in end_minutes {
                line.advance(Timestamp::from_millis(minute * 60_000));
            }
            assert_eq!(line.resumed_at.is_some(), is_recovering, "{end_minutes:?}");
        }
    }
}
