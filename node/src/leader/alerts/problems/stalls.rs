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
use sched_core::run::{Run, RunState};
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

/// The lines (queues and groups) in which a run is waiting, keyed by line id.
#[derive(Default)]
pub(super) struct Lines(BTreeMap<u64, Line>);

struct Line {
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
    pub(super) fn update(
        &mut self,
        view: &impl View,
        page: &[Pair],
        known: &[Problem],
        advanced: &BTreeSet<u64>,
        now: Timestamp,
    ) -> Result<(), StorageFault> {
        let before = std::mem::take(&mut self.0);
        let open = known.iter().filter(|problem| problem.id.kind == ProblemKind::Waiting);
        let reported: BTreeSet<RunId> = open.filter_map(|problem| problem.report.run).collect();
        let mut runs = Vec::new();
        for id in reported.iter().chain(before.values().map(|line| &line.witness)) {
            runs.extend(state::read_run(view, *id)?);
        }
        runs.extend(state::first_waiting_runs(view)?);
        for (key, _) in page {
            runs.extend(state::read_run(view, state::decode_run_id(key)?)?);
        }
        for run in runs.iter().filter(|run| run.application_queue().is_some()) {
            let id = run
                .group_line()
                .filter(|_| run.state == RunState::Pending(Blocked))
                .or_else(|| run.queue_line());
            let Some(id) = id.filter(|id| !self.0.contains_key(id)) else {
                continue;
            };
            if self.0.len() < 2 * OBSERVED_PER_KIND_MAX && is_waiting(view, run)? {
                let since = match before.get(&id) {
                    Some(line) => line.since.min(now),
                    None if reported.contains(&run.id) => now.plus_millis(-WAIT_MS_MAX),
                    None => now,
                };
                let resumed_at = if before.is_empty() {
                    is_reported_as_recovering(view, run, known)?.then_some(now)
                } else {
                    before.get(&id).and_then(|line| line.resumed_at)
                };
                let mut line = Line { witness: run.id, since, resumed_at };
                if advanced.contains(&id) {
                    line.advance(now);
                }
                self.0.insert(id, line);
            }
        }
        Ok(())
    }

    /// Returns one report for each queue that is stalled or is recovering from a stall. A queue is
    /// skipped if its waiting run is ready but has no suitable worker, because the lack of a worker
    /// is reported as a separate problem.
    pub(super) fn report_stalls(
        &self,
        view: &impl View,
        known: &[Problem],
        now: Timestamp,
        has_worker: impl Fn(&Run) -> bool,
    ) -> Result<Vec<(ProblemId, Report)>, StorageFault> {
        let open = known.iter().filter(|problem| problem.id.kind == ProblemKind::Waiting);
        let open: BTreeMap<_, _> =
            open.filter_map(|problem| Some((problem.report.run?, problem))).collect();
        let mut stalled: Vec<_> = self
            .0
            .values()
            .filter(|line| line.is_stalled(now) || line.resumed_at.is_some())
            .collect();
        stalled.sort_by_key(|line| (!line.is_stalled(now), !open.contains_key(&line.witness)));
        let mut queues = BTreeSet::new();
        let mut reports = Vec::new();
        for line in stalled {
            let found = state::read_run(view, line.witness)?
                .zip(state::read_task_status(view, line.witness.task)?);
            let Some((run, status)) = found else { continue };
            let is_paused = run.call.is_some() && status.pause.is_some();
            if is_paused
                || !queues.insert(run.queue_line())
                || run.state.is_ready() && !has_worker(&run)
            {
                continue;
            }
            let id = ProblemId::for_task(ProblemKind::Waiting, run.id.task, &status);
            let report = match (line.is_stalled(now), open.get(&run.id)) {
                (true, Some(problem))
                    if matches!(problem.report.incident, Incident::Stalled(_)) =>
                {
                    Some(problem.report.clone())
                }
                (true, _) => Some(describe_stall(view, &run, line)?),
                (false, _) => known
                    .iter()
                    .any(|problem| problem.id == id)
                    .then_some(describe_recovery(view, &run)?),
            };
            reports.extend(report.map(|report| (id, report)));
        }
        Ok(reports)
    }
}

fn is_reported_as_recovering(
    view: &impl View,
    run: &Run,
    known: &[Problem],
) -> Result<bool, StorageFault> {
    let status = state::read_task_status(view, run.id.task)?;
    let id = status.map(|status| ProblemId::for_task(ProblemKind::Waiting, run.id.task, &status));
    Ok(known.iter().any(|problem| problem.report.run.is_none() && Some(&problem.id) == id.as_ref()))
}

/// Whether a run is due but makes no progress. Pauses, delays and the rate limit of a job do not
/// count, because those waits are intended.
fn is_waiting(view: &impl View, run: &Run) -> Result<bool, StorageFault> {
    Ok(match (run.state, &run.attempts[..]) {
        (RunState::Pending(Blocked), _) if run.releases.is_some() => {
            let Some(group) = &run.policy.group else { return Ok(false) };
            let capacity = read_record(view, &Key::Group(&run.namespace, &group.name))?;
            capacity.is_some_and(|capacity: GroupCapacity| capacity.taken >= u64::from(group.limit))
        }
        (RunState::Pending(Ready | Blocked | Successor) | RunState::Assigned { .. }, _) => true,
        (RunState::Running { session, .. }, [.., last]) if last.is_prefetched => {
            let slots = state::session(view, session)?.map_or(0, |session| session.slots as usize);
            let (from, to) = keys::Running::with(session).all();
            view.scan(Table::Running, &from, &to, slots + 1)?.len() > slots
        }
        _ => false,
    })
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
    let queue = witness.queue.clone().filter(|_| witness.releases.is_none());
    Ok(Report { queue, ..Report::for_task(view, witness.id.task, incident)? })
}

fn describe_stall(view: &impl View, witness: &Run, line: &Line) -> Result<Report, StorageFault> {
    let mut text =
        format!("stands still: run {} waits, and none has ended since {}.", witness.id, line.since);
    let (workers, mut holders) = find_slot_holders(view, witness)?;
    let mut held = "The slots of its workers are".to_owned();
    if let Some(group) =
        witness.policy.group.as_ref().filter(|_| witness.state == RunState::Pending(Blocked))
    {
        text += &format!(" It waits for the group {}", group.name);
        text.extend(witness.policy.rate.map(|rate| format!(", which has the rate {rate}")));
        text += ".";
        let is_in_group = |run: &Run| run.group_line() == witness.group_line();
        if holders.iter().any(is_in_group) {
            holders.retain(is_in_group);
            held = "The group is".to_owned();
        }
    }
    text += &match workers.first() {
        None => " No worker is connected.".to_owned(),
        Some(worker) if holders.is_empty() => {
            format!(" Its workers, such as {worker}, run nothing.")
        }
        Some(_) => format!(" {held} held by {}.", name_holders(view, &witness.namespace, holders)?),
    };
    let reason = shortened_to(&witness.reason.to_string(), REASON_CHARS_MAX);
    if !reason.is_empty() {
        text += &format!(" Its last attempt: {reason}.");
    }
    Ok(Report { run: Some(witness.id), ..report_line(view, witness, Incident::Stalled(text))? })
}

/// Returns the workers that could take the waiting run `witness`, and the other runs that occupy
/// these workers' slots.
fn find_slot_holders(
    view: &impl View,
    witness: &Run,
) -> Result<(Vec<String>, Vec<Run>), StorageFault> {
    let demands = WorkerRequirements::from_run(witness);
    let mut workers = Vec::new();
    let mut holders = Vec::new();
    for (id, session) in state::sessions(view)? {
        if demands.allows_session(&session) && holders.len() < HOLDERS_READ_MAX {
            workers.push(session.worker);
            for run in state::runs_held_by(view, id)?.into_iter().filter(|run| *run != witness.id) {
                holders.extend(state::read_run(view, run)?);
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
    let own = holders.iter().filter(|run| run.namespace == namespace);
    let mut names = Vec::new();
    for (id, attempt) in
        own.filter_map(|run| Some((run.id, run.attempts.last()?))).take(HOLDERS_NAMED_MAX)
    {
        let name = Report::for_task(view, id.task, Incident::default())?.subject();
        names
            .push(format!("{name} (run {id}) on {} since {}", attempt.worker, attempt.assigned_at));
    }
    match holders.len() - names.len() {
        0 => {}
        _ if names.is_empty() => names.push("runs of other namespaces".to_owned()),
        more => names.push(format!("and {more} more")),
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
