//! Sends each worker its [local tasks](TaskStatus::is_local) with their due times, so that it can
//! start them without the cluster.
//!
//! A worker names the version of its copy in each heartbeat. The version is a hash of all that the
//! copy depends on, so a new leader sends nothing to a worker that is up to date, and a lost
//! message is repeated.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use sched_core::access::NamespaceRules;
use sched_core::hash::stable_hash;
use sched_core::plan::WorkerRequirements;
use sched_core::schedule::Occurrences;
use sched_core::tables::{View, keys};
use sched_core::task::{
    NextRun, OverlapPolicy, TaskSpec, TaskStatus, catch_panic, compile_schedule,
};
use sched_core::workers::fleet::known_workers;
use sched_core::workers::session::Session;
use sched_core::{StorageFault, TaskId};
use sched_proto::action::{Action, secret_names};
use sched_proto::convert::access::rules_to_wire;
use sched_proto::worker as pb;
use tokio::time::{Instant, sleep, timeout};

use super::starts::fill_in_params;
use crate::leader::LeaderTerm;
use crate::schedules::calendars::CalendarCache;
use crate::shared::{StopOnFault, offload};
use crate::state;

/// How far ahead a worker knows its due times. A worker that never hears from the cluster again
/// stops after this time.
const HORIZON_MS: i64 = 7 * 24 * 3_600_000;

/// Each copy is replaced at this interval, so that it keeps reaching to the horizon.
const RENEWAL_INTERVAL_MS: i64 = 3_600_000;

/// Renewals avoid the full minute. A new copy lacks the occurrences that have just fired, and most
/// are due then.
const RENEWAL_OFFSET_MS: i64 = 30_000;

/// Maximum number of due times of one task. They cover the horizon for a task of every minute.
const TIMES_PER_TASK_MAX: usize = 10_080;

/// Maximum number of due times in a worker's copy, which take 6 bytes each. Its tasks get equal
/// shares.
const TIMES_PER_COPY_MAX: usize = 100 * TIMES_PER_TASK_MAX;

/// Maximum size of a worker's copy, below the limit for a message.
const COPY_BYTES_MAX: usize = 12 * 1024 * 1024;

/// Maximum number of local tasks in the cluster.
const TASKS_MAX: usize = 100_000;

/// Longest and shortest pause between two rounds. Changes of tasks, rules and workers end the
/// longest pause early.
const ROUND_PAUSE_MAX: Duration = Duration::from_secs(10);
const ROUND_PAUSE_MIN: Duration = Duration::from_millis(200);

/// Keeps the copies of all connected workers up to date, until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    loop {
        let _ = timeout(ROUND_PAUSE_MAX, term.local_tasks.notified()).await;
        let leader = term.clone();
        let began = Instant::now();
        // `offload` logs a panic, and the next round tries again.
        let _ = offload(move || send_copies(&leader).or_stop()).await;
        // In a large cluster, this duty takes at most a fifth of a processor.
        sleep(ROUND_PAUSE_MIN.max(4 * began.elapsed())).await;
    }
}

/// Returns the workers that start a recurring command without the cluster, or else the reason why
/// none does.
fn find_workers<'a>(
    spec: &TaskSpec,
    status: &TaskStatus,
    known: &'a [Session],
) -> Result<Vec<&'a str>, &'static str> {
    let wanted = WorkerRequirements::for_task(status);
    let workers: Vec<_> = known.iter().filter(|session| wanted.allows_session(session)).collect();
    if !status.is_tied_to_machine() || workers.len() > 1 && !status.policy.run.each_worker {
        Err("--require host=NAME does not tie it to one worker")
    } else if !status.is_local() {
        Err("it has needs, a group, a rate or a limit of parallel runs")
    } else if !Action::decode(&spec.action.bytes)
        .is_ok_and(|action| secret_names(&action).is_empty())
    {
        Err("workers store no secrets")
    } else {
        let lasting = workers.into_iter().filter(|session| session.is_remembered());
        let names: Vec<_> = lasting.map(|session| session.worker.as_str()).collect();
        if names.is_empty() { Err("no permanent worker matches it") } else { Ok(names) }
    }
}

/// For a recurring command, returns a sentence that says whether it starts without the cluster.
pub(crate) fn explain(view: &impl View, spec: &TaskSpec, status: &TaskStatus) -> Option<String> {
    (status.is_recurring_command() && !status.state.is_ended()).then(|| {
        match find_workers(spec, status, &known_workers(view).or_stop()) {
            Ok(_) => "It is local: its worker also starts it without the cluster.".to_owned(),
            Err(why) => format!("It is not local, so it starts only with the cluster: {why}."),
        }
    })
}

/// Returns a warning if a change of the task cannot reach all workers that have a copy of it.
/// `view` must be from before the change.
pub(crate) fn warn_of_absent_workers(
    term: &LeaderTerm,
    view: &impl View,
    id: TaskId,
) -> Option<String> {
    let status = state::read_task_status(view, id).or_stop().filter(TaskStatus::is_local)?;
    let task = state::task(view, id).or_stop()?;
    let known = known_workers(view).or_stop();
    let mut absent = find_workers(&task.spec, &status, &known).ok()?;
    let links = term.registry.links_by_name();
    absent.retain(|worker| !links.contains_key(*worker));
    let names = absent.join(", ");
    (!absent.is_empty()).then(|| {
        format!("no contact with {names}: there the task may start as before, for up to 7 days")
    })
}

fn send_copies(term: &LeaderTerm) -> Result<(), StorageFault> {
    let view = term.replica.view();
    let meta = state::read_counters_and_flags(&view)?;
    let drained = state::drained_worker_names(&view)?;
    let index = if meta.shutdown.is_some() {
        Vec::new()
    } else {
        keys::LocalTask::prefix().scan(&view, TASKS_MAX)?
    };
    let known = if index.is_empty() { Vec::new() } else { known_workers(&view)? };
    let common = (
        (term.clock.now().as_millis() + RENEWAL_OFFSET_MS) / RENEWAL_INTERVAL_MS,
        meta.calendar_generation,
        &meta.zone_data,
    );
    let mut copies = BTreeMap::<&str, (u64, Vec<TaskId>)>::new();
    for (key, _) in index {
        let (id, generation) = keys::LocalTask::parts(&key)?;
        let Some((task, status)) = state::task(&view, id)?.zip(state::read_task_status(&view, id)?)
        else {
            continue;
        };
        let rules = NamespaceRules::read(&view, &status.namespace)?;
        let hash = stable_hash(format!("{id} {generation} {common:?} {rules:?}").as_bytes());
        for worker in find_workers(&task.spec, &status, &known).unwrap_or_default() {
            let (version, ids) = copies.entry(worker).or_default();
            *version = version.wrapping_add(hash);
            ids.push(id);
        }
    }
    let mut calendars = CalendarCache::default();
    for (worker, link) in term.registry.links_by_name() {
        let (version, ids) = copies
            .remove(worker.as_str())
            .filter(|_| !drained.contains(&worker))
            .unwrap_or_default();
        if link.machine.lock().as_ref().is_none_or(|machine| machine.local_version == version) {
            continue;
        }
        let mut tasks = Vec::new();
        let mut bytes = 0;
        let times_max = TIMES_PER_TASK_MAX.min(TIMES_PER_COPY_MAX / ids.len().max(1));
        for task in ids
            .into_iter()
            .filter_map(|id| copy_task(term, &view, id, &worker, times_max, &mut calendars))
        {
            bytes += task.encoded_len();
            if bytes > COPY_BYTES_MAX {
                tracing::warn!(
                    worker,
                    task = task.task,
                    "too many local tasks: this and newer ones need the cluster"
                );
                break;
            }
            tasks.push(task);
        }
        link.send(pb::ToWorker {
            local_tasks: Some(pb::LocalTasks { version, tasks }),
            ..Default::default()
        });
    }
    Ok(())
}

/// Builds a worker's copy of a task. Returns `None` if the leader could not start the task either.
fn copy_task(
    term: &LeaderTerm,
    view: &impl View,
    id: TaskId,
    worker: &str,
    times_max: usize,
    calendars: &mut CalendarCache,
) -> Option<pb::LocalTask> {
    let spec = state::task(view, id).or_stop()?.spec;
    let status = state::read_task_status(view, id).or_stop()?;
    let NextRun::At(next) = status.next else { return None };
    let now = term.clock.now();
    let policy = &status.policy;
    let recurrence = compile_schedule(&spec, &*term.zones).ok()?;
    let calendars = calendars.for_task(view, &*term.zones, &status).or_stop();
    // Each search gets a new budget of steps.
    let after = |at| Occurrences::new(&recurrence, &calendars).next_allowed_by_calendars(at).at();
    let end = status.bounds.expires.into_iter().fold(now.plus_millis(HORIZON_MS), Ord::min);
    let left = status
        .bounds
        .count
        .map_or(usize::MAX, |count| count.saturating_sub(status.occurrences) as usize);
    let due_ms = catch_panic(|| {
        let times = std::iter::successors(after(next.max(now).plus_millis(-1)), |at| after(*at));
        times
            .take_while(|at| *at <= end)
            .take(left.min(times_max))
            .map(|at| at.as_millis())
            .collect()
    })?;
    let (action, params) = fill_in_params(&spec, &[]).ok()?;
    let run = pb::Run {
        rules: Some(rules_to_wire(&NamespaceRules::read(view, &spec.namespace).or_stop())),
        namespace: spec.namespace,
        task_name: spec.name.unwrap_or_default(),
        attempt_number: 1,
        try_number: 1,
        action: action.into(),
        params,
        time_limit_ms: policy.time_limit_ms,
        // No lease can end an offline attempt.
        delivery: pb::Delivery::AtMostOnce.into(),
        worker: if policy.run.each_worker { worker.to_owned() } else { String::new() },
        ..Default::default()
    };
    let may_overlap = policy.overlap == OverlapPolicy::Allow;
    let may_queue = policy.overlap != OverlapPolicy::Skip;
    Some(pb::LocalTask { task: id.0, run: Some(run), due_ms, may_overlap, may_queue })
}
