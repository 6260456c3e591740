//! Reads the figures that are shown with a job. The number of records read does not depend on the
//! number of its calls.

use std::collections::BTreeSet;

use sched_core::access::Access;
use sched_core::history::minute::{MINUTE_MS, start_of_minute};
use sched_core::ids::{RunId, TaskId};
use sched_core::jobs::calls::{ALL_POSITIONS, FailureCause, Order, scan_calls};
use sched_core::jobs::{CallStage, JobMinute, Lane, ReleaseId};
use sched_core::plan::WorkerRequirements;
use sched_core::tables::{Key, Table, View, keys, read_record};
use sched_core::task::{PolicySpec, Task, TaskStatus};
use sched_core::workers::session::Session;
use sched_core::{StorageFault, Timestamp};
use sched_proto::convert::to_wire;
use sched_proto::v1;

use crate::api::redact::redact_spec;
use crate::state;

/// Maximum number of lanes that are searched for a job's oldest waiting call.
const SEARCHED_LANES_MAX: usize = 16;
/// Shortest time over which a rate is averaged, so that a single call does not look like a flood.
const RATE_WINDOW_MS_MIN: i64 = 5000;

/// Reads the jobs of one reply.
pub(crate) struct JobReader {
    now: Timestamp,
    /// The available workers. They are read with the first job.
    workers: Option<Vec<Session>>,
}

impl JobReader {
    pub(crate) fn new(now: Timestamp) -> Self {
        Self { now, workers: None }
    }

    /// Returns the figures for a row of a list, or `None` if the task is not a job.
    pub(crate) fn read(
        &mut self,
        view: &impl View,
        access: &Access,
        id: TaskId,
        task: &Task,
        status: &TaskStatus,
    ) -> Result<Option<v1::Job>, StorageFault> {
        let Some(job) = &status.job else { return Ok(None) };
        if self.workers.is_none() {
            self.workers = Some(available_workers(view)?);
        }
        let wanted = WorkerRequirements::for_task(status);
        let waiting = job.count(&CallStage::WAITING);
        let [scheduled, _, _, running, failed, finished, _] = job.counts;
        let workers =
            || self.workers.iter().flatten().filter(|worker| wanted.allows_session(worker));
        let [arrivals, mut ends] = self.rates(view, id, task)?;
        // The average lags behind a pause or a new rate. Calls outside lane 0 may have a rate for
        // each group key.
        let (from, to) = keys::Lane::with(id).starting_at(1);
        if status.pause.is_some() && running == 0 {
            ends = 0;
        } else if let Some(rate) = status.policy.run.rate
            && waiting > 0
            && view.scan(Table::Jobs, &from, &to, 1)?.is_empty()
        {
            ends = ends.min(per_minute(rate.starts.into(), rate.window_ms));
        }
        // A burst stays in the rate of arrivals for up to two minutes. So the estimate assumes that
        // at most five calls arrive in as much time as has passed since the newest one.
        let newest = state::read_run(view, RunId::new(id, status.newest_run))?;
        let quiet_ms = newest.map_or(0, |run| self.now.millis_since(run.scheduled_at));
        let decrease = ends.saturating_sub(arrivals.min(per_minute(5, quiet_ms.max(1))));
        Ok(Some(v1::Job {
            scheduled,
            waiting,
            running,
            failed,
            finished,
            oldest_unix_ms: if waiting > 0 { oldest_waiting_call(view, id)? } else { None },
            workers: workers().count() as u32,
            versions: workers()
                .map(|worker| ReleaseId::of_worker(&worker.labels))
                .collect::<BTreeSet<_>>()
                .len() as u32,
            arrivals_per_minute: arrivals,
            ends_per_minute: ends,
            drained_in_ms: (waiting * MINUTE_MS.unsigned_abs())
                .checked_div(decrease)
                .filter(|_| waiting > 0 && status.pause.is_none()),
            sweeps: job.sweeps.iter().map(to_wire::sweep).collect(),
            overrides: overrides(
                access,
                task,
                &read_record(view, &Key::Published(id))?.unwrap_or_default(),
            ),
            ..v1::Job::default()
        }))
    }

    /// Returns the calls per minute that have arrived and that have ended, over this minute and the
    /// one before. The time before the job was created does not count, nor does the minute before
    /// if it was idle.
    fn rates(&self, view: &impl View, id: TaskId, task: &Task) -> Result<[u64; 2], StorageFault> {
        let mut since = self.now;
        let mut arrived = 0;
        let mut ended = 0;
        for begins in [self.now, self.now.plus_millis(-MINUTE_MS)].map(start_of_minute) {
            let minute: Option<JobMinute> =
                read_record(view, &Key::JobMinute(id, JobMinute::slot(begins)))?;
            if let Some(minute) = minute.filter(|minute| minute.begins == begins) {
                since = begins.max(task.created_at);
                arrived += minute.arrived;
                ended += minute.finished + minute.failed;
            }
        }
        Ok([arrived, ended]
            .map(|count| per_minute(count, self.now.millis_since(since).max(RATE_WINDOW_MS_MIN))))
    }

    /// Adds what lists leave out: the causes of failures, and the minutes of the last day.
    pub(crate) fn add_history(
        &self,
        view: &impl View,
        id: TaskId,
        job: &mut v1::Job,
    ) -> Result<(), StorageFault> {
        job.causes.extend(FailureCause::read_all(view, id)?.iter().map(|cause| v1::FailureCause {
            id: to_wire::cause_id(cause.id),
            title: cause.title(),
            count: cause.count,
            newest: Some(v1::RunId { task: id.0, number: cause.newest }),
            reason: cause.reason.to_string(),
            at_unix_ms: cause.at.as_millis(),
        }));
        for JobMinute { begins, arrived, finished, failed, ran_ms } in
            keys::JobMinute::with(id).values::<JobMinute>(view, JobMinute::KEPT as usize)?
        {
            if self.now.millis_since(begins) < MINUTE_MS * i64::from(JobMinute::KEPT) {
                job.minutes.push(v1::JobMinute {
                    begins_unix_ms: begins.as_millis(),
                    arrived,
                    finished,
                    failed,
                    ran_ms,
                });
            }
        }
        job.minutes.sort_by_key(|minute| minute.begins_unix_ms);
        Ok(())
    }
}

fn per_minute(count: u64, within_ms: i64) -> u64 {
    (count * MINUTE_MS.unsigned_abs()).div_ceil(within_ms.unsigned_abs())
}

/// Returns the policies that differ from those in the application's code, as the caller may see
/// them.
fn overrides(access: &Access, task: &Task, published: &PolicySpec) -> Vec<v1::PolicyOverride> {
    let [own, published] = [&task.spec.policy.overrides_of(published), published].map(|policy| {
        let policy = policy.pairs().map(|(name, text)| v1::Param::new(name, text)).collect();
        redact_spec(
            access,
            v1::TaskSpec { namespace: task.spec.namespace.clone(), policy, ..Default::default() },
        )
        .policy
    });
    let with_code = |v1::Param { key, value }| {
        let values =
            published.iter().filter(|param| param.key == key).map(|param| param.value.clone());
        let in_code = values.reduce(|all, next| format!("{all}, {next}"));
        v1::PolicyOverride { name: key, value, in_code }
    };
    own.into_iter().map(with_code).collect()
}

/// Returns the due time of a job's oldest waiting call, in Unix milliseconds. Only the waiting call
/// that was created first and the fronts of a few lanes are compared, so the time can be too late
/// if that first call had a delay.
pub(crate) fn oldest_waiting_call(
    view: &impl View,
    id: TaskId,
) -> Result<Option<i64>, StorageFault> {
    let mut due = Vec::new();
    for (_, number) in
        scan_calls(view, id, &CallStage::WAITING, ALL_POSITIONS, Order::OldestFirst, 1)?
    {
        due.extend(state::read_run(view, RunId::new(id, number))?.map(|run| run.due_since()));
    }
    for (key, lane) in keys::Lane::with(id).records::<Lane>(view, SEARCHED_LANES_MAX)? {
        let (from, to) = lane.backlog_range(id, keys::Lane::parts(&key)?.1);
        for (front, _) in view.scan(Table::Backlog, &from, &to, usize::from(lane.backlog > 0))? {
            due.extend(
                state::read_run(view, RunId::new(id, keys::Backlog::parts(&front)?.3))?
                    .map(|run| run.due_since()),
            );
        }
    }
    Ok(due.into_iter().min().map(Timestamp::as_millis))
}

/// Returns the sessions of the workers that accept runs.
pub(crate) fn available_workers(view: &impl View) -> Result<Vec<Session>, StorageFault> {
    let drained = state::drained_worker_names(view)?;
    let is_available = |session: &Session| {
        !session.closing && session.silence.is_none() && !drained.contains(&session.worker)
    };
    Ok(state::sessions(view)?
        .into_iter()
        .map(|(_, session)| session)
        .filter(is_available)
        .collect())
}
