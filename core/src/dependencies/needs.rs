//! Runs that wait for runs of other tasks (the policy `needs`).
//!
//! A run that is scheduled for time T waits for one run of each upstream task: the run for that
//! task's latest occurrence at or before T. Finding these occurrences is called pairing, and the
//! leader does it ([`plan_release`]). `apply` stores the pairs, and releases the waiting run once
//! the upstream runs have finished.
//!
//! The policy `needs` is independent of the overlap policy. A run that is deferred behind another
//! run is paired and released as usual, and keeps its place among the deferred runs. A run enters
//! the state [`Needing`] only when its upstream runs are the next thing that it must wait for.
//! Upstream tasks are referenced by name, so if a task is enqueued again under the same name, the
//! dependency applies to the new task.

use crate::command::{Command, NeededOccurrence};
use crate::error::StorageFault;
use crate::history::ledger::backfill_command;
use crate::history::outcomes::{find_record, outcome_at};
use crate::ids::{DEFAULT_NAMESPACE, RunId, TaskId};
use crate::limits;
use crate::run::WaitReason::Needing;
use crate::run::reason::{NeedProgress, NeedSummary};
use crate::run::{Need, Run, RunState};
use crate::schedule::{Calendars, Occurrences, Zones};
use crate::tables::{Key, View, decode_run, keys, read_record};
use crate::task::{
    NextRun, OccurrenceOutcome, ScheduleKind, Task, TaskState, TaskStatus, catch_panic,
    compile_schedule,
};
use crate::time::Timestamp;

/// Maximum number of runs to read from each index when looking up the run for an occurrence. A
/// small limit is enough, because the search only has to skip manual runs that are scheduled for
/// the same millisecond.
const RUNS_PER_INSTANT_MAX: usize = 16;
/// Maximum number of occurrences of one task that a run can need. Each costs the leader a search. A
/// week has half as many minutes.
const OCCURRENCES_MAX: usize = 20_000;

impl Run {
    /// Whether the run still waits for at least one upstream run.
    pub fn has_unmet_needs(&self) -> bool {
        self.needs.iter().any(|need| need.met_by.is_none())
    }

    /// Whether the run waits for its upstream runs only until the next occurrence of its own task
    /// is due.
    pub(crate) fn waits_until_next_occurrence(&self) -> bool {
        self.origin.is_scheduled()
            && (self.policy.finish_within_ms.is_none() || self.tries.before_retry.is_some())
    }
}

/// Returns the scheduled time of the upstream occurrence that a run depends on. `at` is the
/// downstream run's scheduled time before jitter was added.
pub fn pair(at: Timestamp, needed: &Occurrences<'_>) -> Option<Timestamp> {
    let found = needed.latest_by_time_before_jitter(at);
    found.filter(|_| !needed.hit_step_limit())
}

/// Data that the leader needs, in addition to the tables, to match runs with their upstream
/// occurrences.
pub struct PairingInputs<'a> {
    /// Time zone data.
    pub zones: &'a dyn Zones,
    /// Returns the compiled calendars of a task.
    pub calendars: &'a mut dyn FnMut(&TaskStatus) -> Result<Calendars, StorageFault>,
}

impl PairingInputs<'_> {
    /// Describes the upstream occurrences that a run of the task `own` would depend on, if the run
    /// were scheduled for `at`.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn describe_pairs(
        &mut self,
        view: &impl View,
        own: (&Task, &TaskStatus),
        at: Timestamp,
    ) -> Result<Option<String>, StorageFault> {
        let mut pairs = Vec::new();
        let at = self.time_before_jitter(own, at)?;
        for name in &own.1.policy.needs {
            let task = read_record(view, &Key::Name(&own.1.namespace, name))?;
            pairs.push(match self.find_occurrence(view, None, at, task.unwrap_or(TaskId(0)))?.at {
                Some(at) => format!("{name} at {at}"),
                None if task.is_none() => format!("{name} (no such task, so the run will fail)"),
                None => format!("{name} (no such occurrence, so the run will fail)"),
            });
        }
        Ok((!pairs.is_empty()).then(|| pairs.join(" and ")))
    }

    /// Returns the time that the task's occurrence `at` had before jitter was added, or `None` if
    /// the search for that time fails.
    fn time_before_jitter(
        &mut self,
        (task, status): (&Task, &TaskStatus),
        at: Timestamp,
    ) -> Result<Option<Timestamp>, StorageFault> {
        let calendars = (self.calendars)(status)?;
        let search = || {
            let recurrence = compile_schedule(&task.spec, self.zones).ok()?;
            let own = Occurrences::new(&recurrence, &calendars);
            Some(own.time_before_jitter(at)).filter(|_| !own.hit_step_limit())
        };
        Ok(catch_panic(search).flatten())
    }

    /// Returns a task's newest occurrence at or before `at`: its scheduled time, and its time
    /// before jitter.
    fn find_latest(
        &mut self,
        task: &Task,
        status: &TaskStatus,
        at: Timestamp,
    ) -> Result<Option<(Timestamp, Timestamp)>, StorageFault> {
        let calendars = (self.calendars)(status)?;
        let search = || {
            let mut occurrences =
                Occurrences::new(&compile_schedule(&task.spec, self.zones).ok()?, &calendars);
            if status.next == NextRun::Never && status.bounds.count.is_some() {
                occurrences.set_end(status.last_scheduled?);
            }
            pair(at, &occurrences).map(|time| (time, occurrences.time_before_jitter(time)))
        };
        Ok(catch_panic(search).flatten())
    }

    /// Returns the occurrence of the upstream `task` that a run depends on. `at` is the downstream
    /// run's scheduled time before jitter was added. With `since`, the run also needs all
    /// occurrences after that time, and waits for one unfinished occurrence after the other, newest
    /// first.
    fn find_occurrence(
        &mut self,
        view: &impl View,
        since: Option<Timestamp>,
        at: Option<Timestamp>,
        task: TaskId,
    ) -> Result<NeededOccurrence, StorageFault> {
        let upstream = read_task(view, task)?;
        let generation = upstream.as_ref().map_or(0, |(_, status)| status.generation);
        let item = |at, is_partial| Ok(NeededOccurrence { task, generation, at, is_partial });
        let Some(((needed, status), mut until)) = upstream.zip(at) else {
            return item(None, false);
        };
        let moved_at = needed.last_change().schedule_set_at;
        // Returns `None` for an occurrence that has neither a run nor an outcome.
        let has_finished = |at| match find_run(view, &Need { task, at: Some(at), met_by: None })? {
            Some(run) => Ok(Some(run.state == RunState::Finished)),
            None => outcome_at(view, task, at)
                .map(|found| found.map(|end| end == OccurrenceOutcome::Finished)),
        };
        let mut newest = None;
        let mut next = self.find_latest(&needed, &status, until)?;
        for _ in 0..=OCCURRENCES_MAX {
            let Some((mut time, plain)) = next else { return item(newest, false) };
            next = self.find_latest(&needed, &status, plain.plus_millis(-1))?;
            let from =
                next.map_or(time, |(before, _)| time.plus_millis(before.millis_since(time) / 2));
            // The present schedule names a time at which an earlier schedule was in force, so a
            // real occurrence stands in for that time. The search goes back only half a period, so
            // that yesterday's run never counts as today's.
            if time.max(needed.created_at) < moved_at && has_finished(time)?.is_none() {
                let spans =
                    find_record(view, task, false, from)?.unwrap_or_default().1.into_spans();
                let ended = spans.filter_map(|span| Some(span.within(from, until)?.last));
                time = ended
                    .chain(status.last_scheduled.filter(|at| (from..=until).contains(at)))
                    .max()
                    .unwrap_or(time);
            }
            if since.is_none() || has_finished(time)? != Some(true) {
                return item(Some(time), since.is_some());
            }
            newest = newest.or(Some(time));
            next = next.filter(|(_, plain)| Some(*plain) > since);
            until = from.plus_millis(-1);
        }
        item(None, false)
    }
}

/// Builds the `Release` command for a run that waits for upstream runs. The command can record
/// which upstream occurrences the run needs, let the run proceed, or fail the run. Returns `None`
/// if the command would change nothing.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn plan_release(
    view: &impl View,
    inputs: &mut PairingInputs<'_>,
    id: RunId,
) -> Result<Option<Command>, StorageFault> {
    let run = read_record::<Run>(view, &Key::Run(id))?;
    let run = run.filter(|run| run.has_unmet_needs() && !run.state.is_terminal());
    let Some((run, (task, status))) = run.zip(read_task(view, id.task)?) else {
        return Ok(None);
    };
    let mut needed = Vec::new();
    let mut is_new = false;
    let time_before_jitter = match run.time_before_jitter {
        None => inputs.time_before_jitter((&task, &status), run.scheduled_at)?,
        known => known,
    };
    let since = match time_before_jitter.filter(|_| status.policy.needs_all) {
        Some(at) => inputs.find_latest(&task, &status, at.plus_millis(-1))?.map(|(_, plain)| plain),
        None => None,
    };
    for need in &run.needs {
        let found = inputs.find_occurrence(view, since, time_before_jitter, need.task)?;
        is_new |= found.at.is_none() || found.at != need.at;
        needed.push(found);
    }
    let states = read_need_states(view, &run, &status)?;
    let is_decided =
        states.iter().any(|state| state.status.is_none()) || states.iter().all(NeedState::is_met);
    let generation = status.generation;
    Ok((is_new || is_decided).then_some(Command::Release {
        run: id,
        generation,
        time_before_jitter,
        needed,
    }))
}

pub(crate) fn read_task(
    view: &impl View,
    id: TaskId,
) -> Result<Option<(Task, TaskStatus)>, StorageFault> {
    let task = read_record(view, &Key::Task(id))?;
    Ok(task.zip(read_record(view, &Key::Status(id))?))
}

/// Returns the tasks whose `needs` policy lists the upstream task `name`. This works even if the
/// upstream task has been dequeued.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn needing_tasks(
    view: &impl View,
    namespace: &str,
    name: &str,
) -> Result<Vec<TaskId>, StorageFault> {
    keys::NeededBy::with(namespace).with(name).ids(view, limits::DEPENDENTS_MAX as usize)
}

/// Returns the upstream runs that `run` depends on. If `run` no longer waits, these are the runs
/// that satisfied its dependencies. If it still waits, they are the runs that exist so far for the
/// required upstream occurrences.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn needed_runs(view: &impl View, run: &Run) -> Result<Vec<RunId>, StorageFault> {
    let find = |need: &Need| match need.met_by {
        Some(number) => Ok((number > 0).then(|| RunId::new(need.task, number))),
        None => Ok(find_run(view, need)?.map(|run| run.id)),
    };
    run.needs.iter().map(find).filter_map(Result::transpose).collect()
}

/// Returns the newest run for the upstream occurrence that `need` refers to.
fn find_run(view: &impl View, need: &Need) -> Result<Option<Run>, StorageFault> {
    let Some(at) = need.at else { return Ok(None) };
    let mut ids = Vec::new();
    for (first, last) in Key::runs_at_bounds(need.task, at) {
        for (key, _) in
            view.scan_back(first.table(), &first.encode(), &last.encode(), RUNS_PER_INSTANT_MAX)?
        {
            ids.extend(keys::Ended::decode(&key).map(|(_, _, id, _)| id).or(decode_run(&key)));
        }
    }
    ids.sort_unstable();
    for id in ids.into_iter().rev() {
        let run = read_record::<Run>(view, &Key::Run(id))?;
        if let Some(run) = run.filter(Run::has_occurrence) {
            return Ok(Some(run));
        }
    }
    Ok(None)
}

/// Current state of a run's dependency on one upstream task.
pub(crate) struct NeedState<'a> {
    pub(crate) name: &'a str,
    pub(crate) need: Need,
    /// Status of the upstream task. `None` if that task does not exist, is not recurring, or was
    /// dequeued.
    pub(crate) status: Option<TaskStatus>,
    pub(crate) run: Option<Run>,
    /// Whether the upstream occurrence has finished, but its run has since been deleted.
    is_forgotten: bool,
}

/// Reads the state of each upstream dependency of a waiting run. `status` belongs to the waiting
/// run's own task.
pub(crate) fn read_need_states<'a>(
    view: &impl View,
    run: &Run,
    status: &'a TaskStatus,
) -> Result<Vec<NeedState<'a>>, StorageFault> {
    let read = |(name, need): (&'a String, &Need)| {
        let status = read_record::<TaskStatus>(view, &Key::Status(need.task))?;
        let status = status.filter(|status| {
            status.kind == ScheduleKind::Periodic && status.state != TaskState::Terminated
        });
        let (need, run) = (*need, find_run(view, need)?);
        let outcome = match need.at.filter(|_| run.is_none()) {
            Some(at) => outcome_at(view, need.task, at)?,
            None => None,
        };
        Ok(NeedState {
            is_forgotten: outcome == Some(OccurrenceOutcome::Finished),
            name,
            need,
            status,
            run,
        })
    };
    status.policy.needs.iter().zip(&run.needs).map(read).collect()
}

impl NeedState<'_> {
    pub(crate) fn is_met(&self) -> bool {
        self.is_forgotten || self.run.as_ref().is_some_and(|run| run.state == RunState::Finished)
    }

    pub(crate) fn summary(&self) -> NeedSummary {
        let progress = match (&self.status, &self.run, self.need.at) {
            (None, ..) => NeedProgress::Dequeued,
            (_, Some(run), _) => NeedProgress::Run {
                number: run.id.number,
                state: run.state,
                ended_at: run.times.ended_at,
            },
            (_, None, Some(at)) if self.is_forgotten => NeedProgress::Finished(at),
            (_, None, Some(at)) => NeedProgress::NoRun(at),
            (_, None, None) => NeedProgress::NoOccurrence,
        };
        NeedSummary(self.name.to_owned(), progress)
    }

    /// Returns the `schedcli` commands that a user can run to satisfy this dependency, if waiting
    /// alone will not satisfy it.
    fn repair(&self) -> Option<String> {
        let status = self.status.as_ref().filter(|_| !self.is_met())?;
        let at = self.need.at?;
        // Refer to the task by id if its name would need shell quotes or a namespace option.
        let is_plain = self.name.starts_with(char::is_alphanumeric)
            && self.name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
        let task = if is_plain && status.namespace == DEFAULT_NAMESPACE {
            self.name.to_owned()
        } else {
            self.need.task.to_string()
        };
        let is_ahead = status.next != NextRun::Never
            && status.last_scheduled < Some(at)
            && !matches!(status.next, NextRun::At(next) if next > at);
        let command = match self.run.as_ref().map(|run| (run.state, run.id.number)) {
            Some((RunState::Failed | RunState::Terminated, number)) => {
                Some(format!("schedcli retry {task}:{number}"))
            }
            Some((RunState::Lost { .. }, number)) => {
                Some(format!("schedcli resolve {task}:{number} --as retry"))
            }
            None if !is_ahead || status.pause.is_some() => Some(backfill_command(&task, at, at)),
            _ => None,
        };
        let resume = status.pause.as_ref().map(|_| format!("schedcli resume {task}"));
        resume.into_iter().chain(command).reduce(|first, second| format!("{first} && {second}"))
    }
}

/// If `run` waits for upstream runs, appends an explanation to `lines`: what the run waits for,
/// when it gives up, and which commands would unblock it.
pub(crate) fn explain_wait(
    view: &impl View,
    run: &Run,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let status = read_record::<TaskStatus>(view, &Key::Status(run.id.task))?;
    let Some(status) = status.filter(|_| run.has_unmet_needs() && !run.state.is_terminal()) else {
        return Ok(());
    };
    let states = read_need_states(view, run, &status)?;
    lines.extend(states.iter().map(|state| format!("It needs {}.", state.summary())));
    if let RunState::Pending(Needing { until }) = run.state {
        let until = match status.next {
            NextRun::At(next) if run.waits_until_next_occurrence() && status.pause.is_none() => {
                until.min(next)
            }
            _ => until,
        };
        lines.push(format!("It fails at {until}, unless all that it needs has finished by then."));
    }
    lines.extend(
        states.iter().filter_map(|state| Some(format!("To repair that: {}", state.repair()?))),
    );
    Ok(())
}
