//! Sends each worker its [local tasks](TaskStatus::is_local) with their due times, so that it can
//! start them without the cluster.
//!
//! A *local task* is a recurring command that is tied to a worker's machine. A worker's *copy* is
//! the list of all its local tasks, each with its action and its due times up to the *horizon*
//! ([`HORIZON_MS`]). A copy is always replaced as a whole.
//!
//! The copy of a machine's own worker also has the machine's
//! [watched tasks](sched_core::task::watched). Those stay in it through a drain and a shutdown,
//! because the machine goes on starting them.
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
use sched_core::tables::{SchedulerMetadata, View};
use sched_core::task::watched::SOURCE_LABEL;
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
use crate::leader::machines::Survey;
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
    let demands = WorkerRequirements::for_task(status);
    let matching: Vec<_> = known.iter().filter(|session| demands.allows_session(session)).collect();
    let is_ambiguous = matching.len() > 1 && !status.policy.run.each_worker;
    if !status.is_tied_to_machine() || is_ambiguous {
        return Err("--require host=NAME does not tie it to one worker");
    }
    if !status.is_local() {
        return Err("it has needs, a group, a rate or a limit of parallel runs");
    }

    let needs_no_secrets =
        Action::decode(&spec.action.bytes).is_ok_and(|action| secret_names(&action).is_empty());
    if !needs_no_secrets {
        return Err("workers store no secrets");
    }

    let names: Vec<_> = matching
        .into_iter()
        .filter(|session| session.is_remembered())
        .map(|session| session.worker.as_str())
        .collect();
    if names.is_empty() {
        return Err("no permanent worker matches it");
    }
    Ok(names)
}

/// For a recurring command, returns a sentence that says whether it starts without the cluster.
pub(crate) fn explain(view: &impl View, spec: &TaskSpec, status: &TaskStatus) -> Option<String> {
    if !status.is_recurring_command() || status.state.is_ended() {
        return None;
    }

    let known = known_workers(view).or_stop();
    let sentence = match find_workers(spec, status, &known) {
        Ok(_) => "It is local: its worker also starts it without the cluster.".to_owned(),
        Err(reason) => format!("It is not local, so it starts only with the cluster: {reason}."),
    };
    Some(sentence)
}

/// Returns a warning if a change of the task cannot reach all workers that have a copy of it.
/// `view` must be from before the change.
pub(crate) fn warn_of_absent_workers(
    term: &LeaderTerm,
    view: &impl View,
    id: TaskId,
) -> Option<String> {
    let status = state::read_task_status(view, id).or_stop()?;
    if let Some(machine) = status.watched_machine() {
        let is_connected = term.registry.links_by_name().contains_key(machine);
        let warning =
            format!("no contact with {machine}: it obeys this change only when it returns");
        return (!is_connected).then_some(warning);
    }
    if !status.is_local() {
        return None;
    }
    let task = state::task(view, id).or_stop()?;

    let known = known_workers(view).or_stop();
    let mut absent = find_workers(&task.spec, &status, &known).ok()?;
    let links = term.registry.links_by_name();
    absent.retain(|worker| !links.contains_key(*worker));
    if absent.is_empty() {
        return None;
    }

    let names = absent.join(", ");
    Some(format!("no contact with {names}: there the task may start as before, for up to 7 days"))
}

/// Tasks that belong in a worker's copy, and their share of that copy's version.
#[derive(Default)]
struct CopyPlan {
    version: u64,
    tasks: Vec<TaskId>,
}

impl CopyPlan {
    fn add(&mut self, id: TaskId, inputs: &str) {
        self.version = self.version.wrapping_add(stable_hash(inputs.as_bytes()));
        self.tasks.push(id);
    }
}

/// The plans of all copies, by worker name.
#[derive(Default)]
struct Plans {
    local: BTreeMap<String, CopyPlan>,
    watched: BTreeMap<String, CopyPlan>,
}

/// Sends a new copy to each connected worker whose copy is out of date. The copy has no local tasks
/// if the worker is drained or the scheduler is shut down.
fn send_copies(term: &LeaderTerm) -> Result<(), StorageFault> {
    let view = term.replica.view();
    let meta = state::read_counters_and_flags(&view)?;
    let drained = state::drained_worker_names(&view)?;
    let mut plans = plan_copies(term, &view, &meta)?;

    let mut calendars = CalendarCache::default();
    for (worker, link) in term.registry.links_by_name() {
        let may_start = meta.shutdown.is_none() && !drained.contains(&worker);
        let local = match plans.local.remove(&worker) {
            Some(local) if may_start => local,
            _ => Default::default(),
        };

        // The version 0 of its jobs makes a machine send them, also to a new leader.
        let jobs_version = link.published_jobs.lock().as_ref().map(|published| published.version);
        let mut watched = plans.watched.remove(&worker).unwrap_or_default();
        if link.machine.get().is_some() {
            watched.version = watched.version.wrapping_add(jobs_version.unwrap_or(1));
        } else {
            watched = CopyPlan::default();
        }

        let version = local.version.wrapping_add(watched.version);
        if link.local_version.lock().is_none_or(|known| known == version) {
            continue;
        }

        let watched = link.machine.get().map(|_| pb::WatchedTasks {
            jobs_version: jobs_version.unwrap_or(0),
            tasks: watched.tasks.iter().filter_map(|id| copy_watched_task(&view, *id)).collect(),
        });
        let tasks = copy_tasks(term, &view, &local.tasks, &worker, &mut calendars);
        let local_tasks = Some(pb::LocalTasks { version, tasks, watched });
        link.send(pb::ToWorker { local_tasks, ..Default::default() });
    }
    Ok(())
}

/// Distributes the local and the watched tasks among the workers. Also tells the health checks
/// which machines have jobs, and which of those would run twice.
fn plan_copies(
    term: &LeaderTerm,
    view: &impl View,
    meta: &SchedulerMetadata,
) -> Result<Plans, StorageFault> {
    let ids = state::tasks_of_machines(view)?;
    let known = if ids.is_empty() { Vec::new() } else { known_workers(view)? };

    // A change of any of these inputs gives every local task a new version.
    let renewal_period = (term.clock.now().as_millis() + RENEWAL_OFFSET_MS) / RENEWAL_INTERVAL_MS;
    let common_inputs = (renewal_period, meta.calendar_generation, &meta.zone_data);

    let mut plans = Plans::default();
    let mut survey = Survey::default();
    for id in ids {
        let task = state::task(view, id)?;
        let status = state::read_task_status(view, id)?;
        let Some((task, status)) = task.zip(status) else { continue };
        let generation = status.generation;

        if let Some(machine) = status.watched_machine() {
            // A name proves nothing about a worker that may not serve the task's namespace.
            let requirements = WorkerRequirements::for_task(&status);
            let is_impostor = |session: &Session| {
                session.worker == machine
                    && !session.closing
                    && !requirements.allows_session(session)
            };
            if !known.iter().any(is_impostor) {
                let plan = plans.watched.entry(machine.to_owned()).or_default();
                plan.add(id, &format!("{id} {generation}"));
            }
        } else {
            let rules = NamespaceRules::read(view, &status.namespace)?;
            let inputs = format!("{id} {generation} {common_inputs:?} {rules:?}");
            for worker in find_workers(&task.spec, &status, &known).unwrap_or_default() {
                plans.local.entry(worker.to_owned()).or_default().add(id, &inputs);
            }
        }
        survey.add(id, &task.spec, status);
    }

    survey.report(&known, &term.machines);
    Ok(plans)
}

/// Builds a machine's copy of a watched task.
fn copy_watched_task(view: &impl View, id: TaskId) -> Option<pb::WatchedTask> {
    let spec = state::task(view, id).or_stop()?.spec;
    let status = state::read_task_status(view, id).or_stop()?;

    let is_gone = !spec.labels.contains_key(SOURCE_LABEL);
    let run = pb::Run {
        namespace: spec.namespace,
        task_name: spec.name.unwrap_or_default(),
        attempt_number: 1,
        try_number: 1,
        action: spec.action.bytes.into(),
        time_limit_ms: status.policy.time_limit_ms,
        delivery: pb::Delivery::AtMostOnce.into(),
        ..Default::default()
    };

    let pause_end = status.pause.map(|pause| pause.until.map_or(i64::MAX, |at| at.as_millis()));
    Some(pb::WatchedTask {
        task: id.0,
        run: Some(run),
        paused_until_ms: pause_end,
        skips_overlap: status.policy.overlap == OverlapPolicy::Skip,
        is_gone,
    })
}

/// Builds a worker's copies of these tasks, as many as fit into [`COPY_BYTES_MAX`].
fn copy_tasks(
    term: &LeaderTerm,
    view: &impl View,
    ids: &[TaskId],
    worker: &str,
    calendars: &mut CalendarCache,
) -> Vec<pb::LocalTask> {
    let times_max = TIMES_PER_TASK_MAX.min(TIMES_PER_COPY_MAX / ids.len().max(1));

    let mut tasks = Vec::new();
    let mut bytes = 0;
    for &id in ids {
        let Some(task) = copy_task(term, view, id, worker, times_max, calendars) else { continue };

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
    tasks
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
    let recurrence = compile_schedule(&spec, &*term.zones).ok()?;
    let calendars = calendars.for_task(view, &*term.zones, &status).or_stop();
    // Each search gets a new budget of steps.
    let time_after =
        |at| Occurrences::new(&recurrence, &calendars).next_allowed_by_calendars(at).at();

    // The due times end at the horizon, or earlier if the task's bounds require it.
    let horizon = now.plus_millis(HORIZON_MS);
    let end = status.bounds.expires.map_or(horizon, |expires| expires.min(horizon));
    let occurrences_left = match status.bounds.count {
        Some(count) => count.saturating_sub(status.occurrences) as usize,
        None => usize::MAX,
    };
    let due_ms = catch_panic(|| {
        // `time_after` excludes its argument, so step back to include an occurrence at that time.
        let first = time_after(next.max(now).plus_millis(-1));
        std::iter::successors(first, |at| time_after(*at))
            .take_while(|at| *at <= end)
            .take(occurrences_left.min(times_max))
            .map(|at| at.as_millis())
            .collect()
    })?;

    let (action, params) = fill_in_params(&spec, &[]).ok()?;
    let rules = NamespaceRules::read(view, &spec.namespace).or_stop();
    let policy = &status.policy;
    let run = pb::Run {
        rules: Some(rules_to_wire(&rules)),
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
