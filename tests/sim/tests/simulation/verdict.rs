//! Checks whether the cluster is at rest, and whether everything that was acknowledged exists.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use sched_core::history::ledger::{LedgerLine, LedgerLineContent, SpoolFailure};
use sched_core::ids::{RunId, TaskId};
use sched_core::run::reason::NoRunReason;
use sched_core::run::{Run, RunState};
use sched_core::tables::{
    Key, Pair, ReadyPosition, SchedulerMetadata, Table, View, decode_record,
    decode_waiting_queue_key, keys, read_record, scan_waiting_queue,
};
use sched_core::task::{NextRun, Task, TaskState, TaskStatus};
use sched_core::{StorageFault, Timestamp};
use sched_sim::{Environment, Host};

use crate::actor::SimWorker;
use crate::client::{AcknowledgedTask, ClientHistory};
use crate::recorder::Recorder;

/// Time for the next step of something that is due.
const PROGRESS_TIMEOUT_MS: i64 = 2_500;
/// Maximum error of leader time. It is within half a second of a majority's clocks, which may
/// differ as much from true time.
const CLOCK_ERROR_MS_MAX: i64 = 1_000;
/// Greater than every key.
const KEY_UPPER_BOUND: [u8; 33] = [0xff; 33];
/// Far more than the records of a seed.
const RECORDS_MAX: usize = 1 << 20;

/// Returns why the cluster is not at rest, or `None` if it is.
pub(crate) fn find_pending_work(
    env: &Environment,
    hosts: &[Arc<Host>],
    recorder: &Recorder,
    actors: &[Arc<SimWorker>],
    answers: &ClientHistory,
) -> Option<String> {
    let busy = answers.busy.load(Ordering::SeqCst);
    if busy > 0 {
        return Some(format!("{busy} clients wait for an answer"));
    }
    let Some(leader) = hosts.iter().find(|host| host.is_leader()).and_then(|host| host.replica())
    else {
        return Some("there is no leader".into());
    };
    let voters = leader.members().iter().filter(|member| member.voter).count();
    if voters != hosts.len() {
        return Some(format!("{voters} of {} nodes vote", hosts.len()));
    }
    let applied = leader.metrics().applied_index;
    for host in hosts {
        let there = host.replica().map_or(0, |replica| replica.metrics().applied_index);
        if there + 3 < applied {
            return Some(format!("{} is at {there} of {applied}", host.name));
        }
    }
    let view = leader.view();
    let found = find_overdue_work(env, &view).and_then(|found| match found {
        Some(found) => Ok(Some(found)),
        None => find_orphaned_run(&view, recorder, actors, env),
    });
    found.unwrap_or_else(|fault| Some(fault.to_string()))
}

/// Finds a task that has been due for too long without a run, or a run without a worker.
fn find_overdue_work(env: &Environment, view: &impl View) -> Result<Option<String>, StorageFault> {
    let state: SchedulerMetadata = read_record(view, &Key::Meta)?.unwrap_or_default();
    if state.shutdown.is_some() {
        return Ok(Some("the scheduler is shut down".into()));
    }
    if state.spool_len() > 0 {
        return Ok(Some(format!("{} operations are in the spool", state.spool_len())));
    }
    let late = Timestamp::from_millis(env.now_ms() - PROGRESS_TIMEOUT_MS);
    let due = scan_waiting_queue(view, &[], &Key::waiting_range_until(late).1, 1)?;
    if let Some((due, what)) = due.first().and_then(|(key, _)| decode_waiting_queue_key(key)) {
        return Ok(Some(format!("{what:?} is due since {due}")));
    }
    for (key, _) in view.scan(Table::Ready, &[], &KEY_UPPER_BOUND, RECORDS_MAX)? {
        if let Some(ReadyPosition { due, run: id, .. }) = keys::Ready::decode(&key)
            && due < late
        {
            return Ok(Some(format!("{id} is ready since {due}")));
        }
    }
    Ok(None)
}

/// Finds a run that is in progress in the tables but not on any worker, or a job that has not
/// ended.
fn find_orphaned_run(
    view: &impl View,
    recorder: &Recorder,
    actors: &[Arc<SimWorker>],
    env: &Environment,
) -> Result<Option<String>, StorageFault> {
    for (key, value) in view.scan(Table::Runs, &[], &KEY_UPPER_BOUND, RECORDS_MAX)? {
        let run: Run = decode_record(Table::Runs, &key, &value)?;
        match run.state {
            state
                if (run.call.is_some() || run.application_queue().is_some())
                    && !state.is_terminal() =>
            {
                return Ok(Some(format!("the job {} is {state:?}", run.id)));
            }
            RunState::Running { token, .. } | RunState::Assigned { token, .. } => {
                let since =
                    run.attempts.last().map_or(0, |attempt| attempt.assigned_at.as_millis());
                if !recorder.is_executing(run.id, token)
                    && since + PROGRESS_TIMEOUT_MS < env.now_ms()
                {
                    return Ok(Some(format!(
                        "{} is {} and is not executed",
                        run.id,
                        run.state.as_str()
                    )));
                }
            }
            // If the run is in the journal, the worker will report it. Otherwise it stays LOST.
            RunState::Lost { token, .. }
                if actors.iter().any(|actor| actor.knows_outcome(token)) =>
            {
                return Ok(Some(format!("{} is LOST, and its worker knows of it", run.id)));
            }
            _ => {}
        }
    }
    Ok(None)
}

/// Compares what was acknowledged with the tables.
pub(crate) fn check_acknowledged_tasks(
    env: &Environment,
    view: &impl View,
    answers: &ClientHistory,
    recorder: &Recorder,
) -> Result<(), StorageFault> {
    let mut marks: BTreeMap<String, Vec<TaskId>> = BTreeMap::new();
    for (key, value) in view.scan(Table::Tasks, &[], &KEY_UPPER_BOUND, RECORDS_MAX)? {
        let task: Task = decode_record(Table::Tasks, &key, &value)?;
        if let Some(id) = keys::Task::decode(&key) {
            marks.entry(task.spec.description).or_default().push(id);
        }
    }
    for (mark, ids) in &marks {
        if ids.len() > 1 {
            env.record_finding(format!("{mark} was submitted once and is there as {ids:?}"));
        }
    }
    let cleared = answers.cleared.load(Ordering::SeqCst);
    for told in answers.lock_tasks().values() {
        let found = marks.get(&told.mark).and_then(|ids| ids.first().copied());
        match found {
            Some(id) => {
                if told.id.is_some_and(|said| said != id) {
                    env.record_finding(format!(
                        "{} was accepted as {:?} and is {id}",
                        told.mark, told.id
                    ));
                }
                check_task(env, view, told, id, cleared, recorder)?;
            }
            None if told.spooled && cleared => {}
            None => env
                .record_finding(format!("{} was accepted as {:?} and is lost", told.mark, told.id)),
        }
    }
    Ok(())
}

fn check_task(
    env: &Environment,
    view: &impl View,
    told: &AcknowledgedTask,
    id: TaskId,
    cleared: bool,
    recorder: &Recorder,
) -> Result<(), StorageFault> {
    let Some(status) = read_record::<TaskStatus>(view, &Key::Status(id))? else {
        return Err(StorageFault::Inconsistent(format!("task {id} has no status")));
    };
    let mark = &told.mark;
    if let Some(spooled) = told.dequeued
        && !(spooled && cleared)
        && matches!(status.state, TaskState::Spooled | TaskState::Queued)
    {
        env.record_finding(format!("{mark} ({id}) was dequeued and is {}", status.state.as_str()));
    }
    for triggered in &told.triggered {
        if read_record::<Run>(view, &Key::Run(*triggered))?.is_none() {
            env.record_finding(format!("{mark}: run {triggered} was acknowledged and is lost"));
        }
    }
    for (_, value) in read_ledger(view, id)? {
        let line: LedgerLine = decode_record(Table::Ledger, &[], &value)?;
        // A spooled trigger may fail because the previous run is still in progress.
        if let LedgerLineContent::DrainFailed(reason) = line.fact
            && !cleared
            && !(told.manual && matches!(reason, SpoolFailure::Run(NoRunReason::Overlap(_))))
        {
            env.record_finding(format!("{mark}: an operation in the spool failed: {reason}"));
        }
    }
    if let Some(every_ms) = told.every_ms
        && told.untouched
        && told.dequeued.is_none()
    {
        check_occurrences(env, view, told, id, &status, every_ms)?;
    }
    check_first_due_time(env, view, told, id, &status)?;
    check_one_shot_task(env, view, told, id, &status, recorder)
}

/// Checks that delays and intervals were counted from the right time.
fn check_first_due_time(
    env: &Environment,
    view: &impl View,
    told: &AcknowledgedTask,
    id: TaskId,
    status: &TaskStatus,
) -> Result<(), StorageFault> {
    let next = match status.next {
        NextRun::At(at) => Some(at.as_millis()),
        _ => None,
    };
    let runs = read_runs(view, id)?;
    let first = runs.iter().map(|run| run.scheduled_at.as_millis()).min().or(next);
    let Some(first) = first.filter(|_| told.untouched && !told.spooled && !told.manual) else {
        return Ok(());
    };
    let length = |ms: Option<u64>| i64::try_from(ms.unwrap_or(0)).unwrap_or(i64::MAX);
    let earliest = match (told.in_ms, told.every_ms) {
        (Some(_), _) => told.asked_ms + length(told.in_ms),
        (_, Some(_)) => told.asked_ms,
        _ => return Ok(()),
    };
    let latest = told.answered_ms + length(told.in_ms) + length(told.every_ms);
    // The oldest of many runs are deleted.
    let whole = status.runs_created == runs.len() as u64;
    if first < earliest - CLOCK_ERROR_MS_MAX || (whole && first > latest + CLOCK_ERROR_MS_MAX) {
        env.record_finding(format!(
            "{} ({id}) is due first at {first}, and not between {earliest} and {latest}",
            told.mark
        ));
    }
    Ok(())
}

fn read_ledger(view: &impl View, id: TaskId) -> Result<Vec<Pair>, StorageFault> {
    let (from, to) = keys::Ledger::with(id).all();
    view.scan(Table::Ledger, &from, &to, RECORDS_MAX)
}

fn read_runs(view: &impl View, id: TaskId) -> Result<Vec<Run>, StorageFault> {
    let [from, to] = [0, u64::MAX].map(|number| Key::Run(RunId::new(id, number)).encode());
    let pairs = view.scan(Table::Runs, &from, &to, RECORDS_MAX)?;
    pairs.iter().map(|(key, value)| decode_record(Table::Runs, key, value)).collect()
}

/// Checks that every occurrence of a recurring task has exactly one run.
fn check_occurrences(
    env: &Environment,
    view: &impl View,
    told: &AcknowledgedTask,
    id: TaskId,
    status: &TaskStatus,
    every_ms: u64,
) -> Result<(), StorageFault> {
    let mut times: Vec<i64> = read_runs(view, id)?
        .iter()
        .filter(|run| run.child.is_none())
        .map(|run| run.scheduled_at.as_millis())
        .collect();
    times.sort_unstable();
    let every = i64::try_from(every_ms).unwrap_or(1);
    for pair in times.windows(2) {
        if pair[1] - pair[0] != every {
            let gap = pair[1] - pair[0];
            env.record_finding(format!(
                "{} ({id}): two occurrences {gap} ms apart, and not {every}",
                told.mark
            ));
            return Ok(());
        }
    }
    if let (NextRun::At(next), Some(last)) = (status.next, times.last())
        && next.as_millis() - last != every
    {
        env.record_finding(format!(
            "{} ({id}): the last occurrence is {last}, the next {next}",
            told.mark
        ));
    }
    Ok(())
}

/// Checks that a task that was due once has exactly one run, which has started if it is finished.
fn check_one_shot_task(
    env: &Environment,
    view: &impl View,
    told: &AcknowledgedTask,
    id: TaskId,
    status: &TaskStatus,
    recorder: &Recorder,
) -> Result<(), StorageFault> {
    if told.every_ms.is_some() || told.manual || told.dequeued.is_some() {
        return Ok(());
    }
    let mark = &told.mark;
    match (status.next, status.newest_run) {
        (NextRun::At(at), 0) if at.as_millis() < env.now_ms() - PROGRESS_TIMEOUT_MS => {
            env.record_finding(format!("{mark} ({id}) was due at {at} and has no run"));
        }
        (_, 0) if status.state.is_ended() => {
            env.record_finding(format!("{mark} ({id}) has ended without a run"))
        }
        (_, 2..) => env.record_finding(format!(
            "{mark} ({id}) was due once and has {} runs",
            status.runs_created
        )),
        _ => {}
    }
    for run in read_runs(view, id)? {
        if run.state == RunState::Finished && !run.is_parent() && !recorder.has_started(run.id) {
            let run: RunId = run.id;
            env.record_finding(format!("{mark}: run {run} is finished and never started"));
        }
    }
    Ok(())
}
