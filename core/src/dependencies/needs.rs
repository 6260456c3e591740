//! Runs that wait for runs of other tasks (the policy `needs`).
//!
//! A run that is scheduled for time T waits for one run of each upstream task: the run for that
//! task's latest occurrence at or before T. Finding these occurrences is called pairing, and the
//! leader does it ([`plan_release`]). `apply` stores the pairs, and releases the waiting run once
//! the upstream runs have finished.
//!
//! Jitter shifts the time of an occurrence. Pairing compares the times before jitter, so that the
//! shift cannot change which occurrences belong together.
//!
//! The policy `needs` is independent of the overlap policy. A run that is deferred behind another
//! run is paired and released as usual, and keeps its place among the deferred runs. A run enters
//! the state [`Needing`] only when its upstream runs are the next thing that it must wait for.
//! Upstream tasks are referenced by name, so if a task is enqueued again under the same name, the
//! dependency applies to the new task.

use crate::command::{Command, NeededOccurrence};
use crate::error::StorageFault;
use crate::history::ledger::backfill_command;
use crate::history::outcomes::{SPAN_RECORDS, find_record, outcome_at};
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

/// Stands in for an upstream task whose name no task has. Task ids start at 1, so every lookup of
/// this id finds nothing, and the run that needs it fails.
pub(crate) const MISSING_UPSTREAM: TaskId = TaskId(0);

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
    let occurrence = needed.latest_by_time_before_jitter(at);
    if needed.hit_step_limit() {
        return None;
    }
    occurrence
}

/// The time of an occurrence, with and without jitter.
#[derive(Clone, Copy)]
struct OccurrenceTimes {
    scheduled_at: Timestamp,
    before_jitter: Timestamp,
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
    /// Describes the upstream occurrences that a run of `task` would depend on, if the run were
    /// scheduled for `at`.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn describe_pairs(
        &mut self,
        view: &impl View,
        (task, status): (&Task, &TaskStatus),
        at: Timestamp,
    ) -> Result<Option<String>, StorageFault> {
        let time_before_jitter = self.time_before_jitter(task, status, at)?;

        let mut pairs = Vec::new();
        for name in &status.policy.needs {
            let named_task = read_record::<TaskId>(view, &Key::Name(&status.namespace, name))?;
            let upstream_id = named_task.unwrap_or(MISSING_UPSTREAM);
            let occurrence = self.find_occurrence(view, None, time_before_jitter, upstream_id)?;

            pairs.push(match (occurrence.at, named_task) {
                (Some(at), _) => format!("{name} at {at}"),
                (None, None) => format!("{name} (no such task, so the run will fail)"),
                (None, Some(_)) => format!("{name} (no such occurrence, so the run will fail)"),
            });
        }

        if pairs.is_empty() {
            return Ok(None);
        }
        Ok(Some(pairs.join(" and ")))
    }

    /// Returns the time that the task's occurrence `at` had before jitter was added, or `None` if
    /// the search for that time fails.
    fn time_before_jitter(
        &mut self,
        task: &Task,
        status: &TaskStatus,
        at: Timestamp,
    ) -> Result<Option<Timestamp>, StorageFault> {
        let calendars = (self.calendars)(status)?;

        let search = || {
            let recurrence = compile_schedule(&task.spec, self.zones).ok()?;
            let occurrences = Occurrences::new(&recurrence, &calendars);
            let time = occurrences.time_before_jitter(at);
            if occurrences.hit_step_limit() { None } else { Some(time) }
        };
        Ok(catch_panic(search).flatten())
    }

    /// Returns a task's newest occurrence at or before `at`, or `None` if there is none or the
    /// search fails.
    fn find_latest(
        &mut self,
        task: &Task,
        status: &TaskStatus,
        at: Timestamp,
    ) -> Result<Option<OccurrenceTimes>, StorageFault> {
        let calendars = (self.calendars)(status)?;

        let search = || {
            let recurrence = compile_schedule(&task.spec, self.zones).ok()?;
            let mut occurrences = Occurrences::new(&recurrence, &calendars);

            // A task that has used up its `count` has no occurrences after the last scheduled one.
            if status.next == NextRun::Never && status.bounds.count.is_some() {
                occurrences.set_end(status.last_scheduled?);
            }

            let scheduled_at = pair(at, &occurrences)?;
            let before_jitter = occurrences.time_before_jitter(scheduled_at);
            Some(OccurrenceTimes { scheduled_at, before_jitter })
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
        let records = read_task(view, task)?;
        let generation = records.as_ref().map_or(0, |(_, status)| status.generation);
        let no_match = NeededOccurrence { task, generation, at: None, is_partial: false };
        let Some((upstream, status)) = records else { return Ok(no_match) };
        let Some(mut until) = at else { return Ok(no_match) };

        // Walk backwards through the occurrences, until one is found that the run must wait for.
        let schedule_set_at = upstream.last_change().schedule_set_at;
        let mut newest_finished = None;
        let mut candidate = self.find_latest(&upstream, &status, until)?;
        for _ in 0..=OCCURRENCES_MAX {
            let Some(occurrence) = candidate else {
                return Ok(NeededOccurrence { at: newest_finished, ..no_match });
            };
            let mut time = occurrence.scheduled_at;

            // `from` lies halfway back to the previous occurrence.
            let just_before = occurrence.before_jitter.plus_millis(-1);
            let previous = self.find_latest(&upstream, &status, just_before)?;
            let from = match previous {
                Some(previous) => time.plus_millis(previous.scheduled_at.millis_since(time) / 2),
                None => time,
            };

            // If an earlier schedule was in force at `time`, an occurrence that really took place
            // stands in for that time. The search goes back only half a period, so that yesterday's
            // run never counts as today's.
            let predates_schedule = time.max(upstream.created_at) < schedule_set_at;
            if predates_schedule && has_finished(view, task, time)?.is_none() {
                time = last_recorded_occurrence(view, task, &status, from, until)?.unwrap_or(time);
            }

            let needs_all = since.is_some();
            if !needs_all || has_finished(view, task, time)? != Some(true) {
                return Ok(NeededOccurrence { at: Some(time), is_partial: needs_all, ..no_match });
            }

            newest_finished = newest_finished.or(Some(time));
            candidate = previous.filter(|previous| Some(previous.before_jitter) > since);
            until = from.plus_millis(-1);
        }
        Ok(no_match)
    }
}

/// Returns whether the task's occurrence at `at` has finished successfully, or `None` if it has
/// neither a run nor an outcome.
fn has_finished(
    view: &impl View,
    task: TaskId,
    at: Timestamp,
) -> Result<Option<bool>, StorageFault> {
    let need = Need { task, at: Some(at), met_by: None };
    if let Some(run) = find_run(view, &need)? {
        return Ok(Some(run.state == RunState::Finished));
    }

    let outcome = outcome_at(view, task, at)?;
    Ok(outcome.map(|outcome| outcome == OccurrenceOutcome::Finished))
}

/// Returns the task's last occurrence in `from..=until` according to its history, instead of its
/// present schedule.
fn last_recorded_occurrence(
    view: &impl View,
    task: TaskId,
    status: &TaskStatus,
    from: Timestamp,
    until: Timestamp,
) -> Result<Option<Timestamp>, StorageFault> {
    let (_, outcomes) = find_record(view, task, SPAN_RECORDS, from)?.unwrap_or_default();
    let last_ended = outcomes
        .into_spans()
        .filter_map(|span| span.within(from, until))
        .map(|span| span.last)
        .max();

    let last_scheduled = status.last_scheduled.filter(|at| (from..=until).contains(at));
    Ok(last_ended.max(last_scheduled))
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
    let task_records = read_task(view, id.task)?;
    let Some(run) = run else { return Ok(None) };
    let Some((task, status)) = task_records else { return Ok(None) };
    if !run.has_unmet_needs() || run.state.is_terminal() {
        return Ok(None);
    }

    let time_before_jitter = match run.time_before_jitter {
        Some(time) => Some(time),
        None => inputs.time_before_jitter(&task, &status, run.scheduled_at)?,
    };

    // With `needs_all`, the run needs all upstream occurrences since the previous occurrence of its
    // own task.
    let since = match time_before_jitter {
        Some(at) if status.policy.needs_all => {
            let previous = inputs.find_latest(&task, &status, at.plus_millis(-1))?;
            previous.map(|previous| previous.before_jitter)
        }
        _ => None,
    };

    let mut needed = Vec::new();
    let mut has_new_pair = false;
    for need in &run.needs {
        let occurrence = inputs.find_occurrence(view, since, time_before_jitter, need.task)?;
        if occurrence.at.is_none() || occurrence.at != need.at {
            has_new_pair = true;
        }
        needed.push(occurrence);
    }

    // Without a new pair, the command has an effect only if it can fail or release the run.
    let states = read_need_states(view, &run, &status)?;
    let is_upstream_gone = states.iter().any(|state| state.status.is_none());
    let is_decided = is_upstream_gone || states.iter().all(NeedState::is_met);
    if !has_new_pair && !is_decided {
        return Ok(None);
    }

    let generation = status.generation;
    Ok(Some(Command::Release { run: id, generation, time_before_jitter, needed }))
}

/// Reads a task and its status. Returns `None` if either record is missing.
pub(crate) fn read_task(
    view: &impl View,
    id: TaskId,
) -> Result<Option<(Task, TaskStatus)>, StorageFault> {
    let task = read_record::<Task>(view, &Key::Task(id))?;
    let status = read_record::<TaskStatus>(view, &Key::Status(id))?;
    Ok(task.zip(status))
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
    let mut ids = Vec::new();
    for need in &run.needs {
        match need.met_by {
            // The run that satisfied the dependency had already been deleted.
            Some(0) => {}
            Some(number) => ids.push(RunId::new(need.task, number)),
            None => {
                if let Some(upstream_run) = find_run(view, need)? {
                    ids.push(upstream_run.id);
                }
            }
        }
    }
    Ok(ids)
}

/// Returns the newest run for the upstream occurrence that `need` refers to.
fn find_run(view: &impl View, need: &Need) -> Result<Option<Run>, StorageFault> {
    let Some(at) = need.at else { return Ok(None) };
    find_occurrence_run(view, need.task, at)
}

/// Returns the newest stored run for the occurrence of `task` at `at`.
pub(crate) fn find_occurrence_run(
    view: &impl View,
    task: TaskId,
    at: Timestamp,
) -> Result<Option<Run>, StorageFault> {
    // Collect the unfinished and the ended runs that are scheduled for this time.
    let mut ids = Vec::new();
    for (first, last) in Key::runs_at_bounds(task, at) {
        let entries =
            view.scan_back(first.table(), &first.encode(), &last.encode(), RUNS_PER_INSTANT_MAX)?;
        for (key, _) in entries {
            let ended_id = keys::Ended::decode(&key).map(|(_, _, id, _)| id);
            if let Some(id) = ended_id.or(decode_run(&key)) {
                ids.push(id);
            }
        }
    }
    ids.sort_unstable();

    for id in ids.into_iter().rev() {
        if let Some(run) = read_record::<Run>(view, &Key::Run(id))?
            && run.has_occurrence()
        {
            return Ok(Some(run));
        }
    }
    Ok(None)
}

/// Whether the occurrence at `at` has a run, or had one that is deleted. Its outcome outlasts the
/// run's record.
pub(crate) fn has_had_run(
    view: &impl View,
    id: TaskId,
    at: Timestamp,
) -> Result<bool, StorageFault> {
    use OccurrenceOutcome::{Cancelled, Failed, Finished};

    if matches!(outcome_at(view, id, at)?, Some(Finished | Failed | Cancelled)) {
        return Ok(true);
    }
    Ok(find_occurrence_run(view, id, at)?.is_some())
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
    let named_needs = status.policy.needs.iter().zip(&run.needs);
    named_needs.map(|(name, need)| read_need_state(view, name, *need)).collect()
}

/// Reads the state of the dependency on the upstream task `name`.
fn read_need_state<'a>(
    view: &impl View,
    name: &'a str,
    need: Need,
) -> Result<NeedState<'a>, StorageFault> {
    let status = read_record::<TaskStatus>(view, &Key::Status(need.task))?.filter(|status| {
        status.kind == ScheduleKind::Periodic && status.state != TaskState::Terminated
    });

    // The outcome of an occurrence can still be stored after its run has been deleted.
    let run = find_run(view, &need)?;
    let outcome = match (&run, need.at) {
        (None, Some(at)) => outcome_at(view, need.task, at)?,
        _ => None,
    };
    let is_forgotten = outcome == Some(OccurrenceOutcome::Finished);

    Ok(NeedState { name, need, status, run, is_forgotten })
}

impl NeedState<'_> {
    /// Whether the upstream occurrence has finished successfully.
    pub(crate) fn is_met(&self) -> bool {
        self.is_forgotten || self.run.as_ref().is_some_and(|run| run.state == RunState::Finished)
    }

    /// Returns the upstream task's name and the progress of its occurrence.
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
        if self.is_met() {
            return None;
        }
        let status = self.status.as_ref()?;
        let at = self.need.at?;
        let task = self.task_argument(status);
        let is_paused = status.pause.is_some();

        // Whether the upstream task's schedule has yet to reach the occurrence.
        let has_passed = status.last_scheduled >= Some(at)
            || matches!(status.next, NextRun::At(next) if next > at);
        let is_upcoming = status.next != NextRun::Never && !has_passed;

        let run_command = match self.run.as_ref().map(|run| (run.state, run.id.number)) {
            Some((RunState::Failed | RunState::Terminated, number)) => {
                Some(format!("schedcli retry {task}:{number}"))
            }
            Some((RunState::Lost { .. }, number)) => {
                Some(format!("schedcli resolve {task}:{number} --as retry"))
            }
            None if !is_upcoming || is_paused => Some(backfill_command(&task, at, at)),
            _ => None,
        };
        if !is_paused {
            return run_command;
        }

        // A paused task must be resumed first.
        Some(match run_command {
            Some(command) => format!("schedcli resume {task} && {command}"),
            None => format!("schedcli resume {task}"),
        })
    }

    /// Returns how a command line refers to the upstream task, whose status is `status`. This is
    /// its name, or its id if the name would need shell quotes or a namespace option.
    fn task_argument(&self, status: &TaskStatus) -> String {
        let is_plain_name = self.name.starts_with(char::is_alphanumeric)
            && self.name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
        if is_plain_name && status.namespace == DEFAULT_NAMESPACE {
            self.name.to_owned()
        } else {
            self.need.task.to_string()
        }
    }
}

/// If `run` waits for upstream runs, appends an explanation to `lines`: what the run waits for,
/// when it gives up, and which commands would unblock it.
pub(crate) fn explain_wait(
    view: &impl View,
    run: &Run,
    lines: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let Some(status) = read_record::<TaskStatus>(view, &Key::Status(run.id.task))? else {
        return Ok(());
    };
    if !run.has_unmet_needs() || run.state.is_terminal() {
        return Ok(());
    }

    let states = read_need_states(view, run, &status)?;
    for state in &states {
        lines.push(format!("It needs {}.", state.summary()));
    }

    if let RunState::Pending(Needing { until }) = run.state {
        let until = match status.next {
            NextRun::At(next) if run.waits_until_next_occurrence() && status.pause.is_none() => {
                until.min(next)
            }
            _ => until,
        };
        lines.push(format!("It fails at {until}, unless all that it needs has finished by then."));
    }

    for commands in states.iter().filter_map(NeedState::repair) {
        lines.push(format!("To repair that: {commands}"));
    }
    Ok(())
}
