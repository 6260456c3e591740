//! Reads the figures that are shown with a job. The number of records read does not depend on the
//! number of its calls.
//!
//! A [job](sched_core::jobs) is a task that stands for a function of an application, and its runs
//! are *calls*. Due calls wait in the job's *backlog*, which is divided into *lanes*, for example
//! by priority. The figures come from these sources:
//!
//! * The numbers of calls are counters in the job's status.
//! * The *rates* at which calls arrive and end are averaged over the job's [`JobMinute`] records of
//!   this minute and the one before.
//! * The time until the backlog is empty is the number of waiting calls, divided by how many more
//!   calls end than arrive. A group key with a rate limit can need longer for its own calls.
//! * The oldest waiting call is searched only at the fronts of a few lanes.

use std::collections::{BTreeMap, BTreeSet};

use sched_core::access::Access;
use sched_core::history::minute::{MINUTE_MS, start_of_minute};
use sched_core::ids::{RunId, TaskId};
use sched_core::jobs::calls::{ALL_POSITIONS, FailureCause, Order, scan_calls};
use sched_core::jobs::group_keys::{GroupKeyLimits, GroupKeySettings, read_counts, read_settings};
use sched_core::jobs::histogram::Histogram;
use sched_core::jobs::lanes::{Lane, LaneId};
use sched_core::jobs::{CallStage, JobMinute, ReleaseId};
use sched_core::plan::WorkerRequirements;
use sched_core::run::Run;
use sched_core::tables::{Key, View, keys, read_record};
use sched_core::task::{PolicySpec, Task, TaskStatus};
use sched_core::workers::session::Session;
use sched_core::{StorageFault, Timestamp};
use sched_proto::convert::to_wire;
use sched_proto::v1;

use crate::api::redact::redact_spec;
use crate::state;

/// Maximum number of lanes that are searched for a job's oldest waiting call.
const SEARCHED_LANES_MAX: usize = 16;

/// Maximum number of group keys with a pause or a rate of their own whose backlogs are read for the
/// time until a job's backlog is empty. A job with more such keys has no estimate.
const SLOW_GROUP_KEYS_MAX: usize = 256;

/// Time over which the percentiles of waits and durations are taken.
const PERCENTILE_WINDOW_MS: i64 = 60 * MINUTE_MS;

/// Shortest time over which a rate is averaged, so that a single call does not look like a flood.
const RATE_WINDOW_MS_MIN: i64 = 5000;

/// Caps the rate of arrivals when estimating how fast a backlog shrinks. After a burst of calls,
/// the average stays high for up to two minutes, although nothing arrives any more. The *quiet
/// time* is the time since the newest call, and the estimate assumes at most this many arrivals per
/// quiet time. For example, after 30 quiet seconds it assumes at most 10 calls per minute.
const ARRIVALS_PER_QUIET_TIME_MAX: u64 = 5;

/// Caps that rate too, for a job whose other calls keep arriving after a burst. The estimate
/// assumes at most twice the rate at which this many newest calls have arrived.
const RECENT_ARRIVALS: u64 = 20;

/// The calls per minute that arrive at a job, and that end.
struct CallRates {
    arrivals: u64,
    ends: u64,
}

/// Reads the jobs of one reply.
pub(crate) struct JobReader {
    now: Timestamp,
    /// The available workers, or `None` until the first job is read. All jobs share this list.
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
        let waiting = job.count(&CallStage::WAITING);
        let running = job.count(&[CallStage::Running]);

        // Find the workers that can run the job, and their releases.
        if self.workers.is_none() {
            self.workers = Some(available_workers(view)?);
        }
        let requirements = WorkerRequirements::for_task(status);
        let workers =
            || self.workers.iter().flatten().filter(|worker| requirements.allows_session(worker));
        let releases: BTreeSet<_> =
            workers().map(|worker| ReleaseId::of_worker(&worker.labels)).collect();

        // The average rate of ends is still too high just after the job was paused or got a lower
        // rate limit, so cap it at what is possible now.
        let mut rates = self.rates(view, id, task)?;
        if status.pause.is_some() && running == 0 {
            rates.ends = 0;
        } else if let Some(limit) = status.policy.run.rate
            && waiting > 0
        {
            rates.ends = rates.ends.min(per_minute(limit.starts.into(), limit.window_ms));
        }

        let settings = read_settings(view, id, status, None)?;
        let paused_keys = settings.values().filter(|settings| settings.paused_since.is_some());
        let oldest = if waiting > 0 { oldest_waiting_call(view, id)? } else { None };

        let mut drained_in_ms = None;
        if let Some(oldest) = &oldest
            && status.pause.is_none()
        {
            // There is no estimate if the backlog does not shrink, which makes `decrease` 0.
            let decrease = self.backlog_decrease_per_minute(view, id, status, &rates)?;
            let job_ms = (waiting * MINUTE_MS.unsigned_abs()).checked_div(decrease);
            let key_ms = slowest_group_key_ms(view, status, &settings, oldest)?;
            drained_in_ms = job_ms.zip(key_ms).map(|(job_ms, key_ms)| job_ms.max(key_ms));
        }

        let published: PolicySpec = read_record(view, &Key::Published(id))?.unwrap_or_default();

        Ok(Some(v1::Job {
            scheduled: job.count(&[CallStage::Scheduled]),
            waiting,
            running,
            failed: job.count(&[CallStage::Failed]),
            finished: job.count(&[CallStage::Finished]),
            oldest_unix_ms: oldest.map(|call| call.due_since().as_millis()),
            workers: workers().count() as u32,
            versions: releases.len() as u32,
            arrivals_per_minute: rates.arrivals,
            ends_per_minute: rates.ends,
            drained_in_ms,
            sweeps: job.sweeps.iter().map(to_wire::sweep).collect(),
            overrides: overrides(access, task, &published),
            configured_group_keys: job.configured_group_keys,
            paused_group_keys: paused_keys.count() as u32,
            ..v1::Job::default()
        }))
    }

    /// Returns the calls per minute that have arrived and that have ended, over this minute and the
    /// one before. The time before the job was created does not count, nor does the minute before
    /// if it was idle.
    fn rates(&self, view: &impl View, id: TaskId, task: &Task) -> Result<CallRates, StorageFault> {
        let mut since = self.now;
        let mut arrived = 0;
        let mut ended = 0;
        for begins in [self.now, self.now.plus_millis(-MINUTE_MS)].map(start_of_minute) {
            if let Some(minute) = JobMinute::read(view, id, begins)? {
                since = begins.max(task.created_at);
                arrived += minute.arrived;
                ended += minute.finished + minute.failed;
            }
        }

        let window_ms = self.now.millis_since(since).max(RATE_WINDOW_MS_MIN);
        Ok(CallRates {
            arrivals: per_minute(arrived, window_ms),
            ends: per_minute(ended, window_ms),
        })
    }

    /// Estimates how many more calls end than arrive in a minute. Returns 0 if the job's backlog
    /// does not shrink.
    fn backlog_decrease_per_minute(
        &self,
        view: &impl View,
        id: TaskId,
        status: &TaskStatus,
        rates: &CallRates,
    ) -> Result<u64, StorageFault> {
        let caps = [(0, ARRIVALS_PER_QUIET_TIME_MAX), (RECENT_ARRIVALS, 2 * RECENT_ARRIVALS)];

        let mut arrivals = rates.arrivals;
        for (later_calls, count_max) in caps {
            let number = status.newest_run.saturating_sub(later_calls);
            if let Some(call) = state::read_run(view, RunId::new(id, number))? {
                let age_ms = self.now.millis_since(call.scheduled_at);
                arrivals = arrivals.min(per_minute(count_max, age_ms.max(1)));
            }
        }
        Ok(rates.ends.saturating_sub(arrivals))
    }

    /// Adds what lists leave out: the causes of failures, percentiles, and the minutes of a day.
    pub(crate) fn add_history(
        &self,
        view: &impl View,
        id: TaskId,
        job: &mut v1::Job,
    ) -> Result<(), StorageFault> {
        let causes = FailureCause::read_all(view, id)?;
        job.causes.extend(causes.iter().map(|cause| v1::FailureCause {
            id: to_wire::cause_id(cause.id),
            title: cause.title(),
            count: cause.count,
            newest: Some(v1::RunId { task: id.0, number: cause.newest }),
            reason: cause.reason.to_string(),
            at_unix_ms: cause.at.as_millis(),
        }));

        let minutes =
            keys::JobMinute::with(id).values::<JobMinute>(view, JobMinute::KEPT as usize)?;
        let mut waits = Histogram::default();
        let mut durations = Histogram::default();
        for minute in minutes {
            let JobMinute { begins, arrived, finished, failed, ran_ms, .. } = minute;
            let age_ms = self.now.millis_since(begins);
            if age_ms < PERCENTILE_WINDOW_MS {
                waits.merge(&minute.waits);
                durations.merge(&minute.durations);
            }

            if age_ms < MINUTE_MS * i64::from(JobMinute::KEPT) {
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
        job.waits = percentiles(&waits);
        job.durations = percentiles(&durations);

        Ok(())
    }
}

/// Returns the longest time that a group key needs at its rate to start its waiting calls. Returns
/// `None` if a paused key has waiting calls, or if too many keys would have to be examined.
///
/// Beside the keys with settings, this examines the key of the job's `oldest` waiting call. That is
/// the key that a rate for each key has held back for longest.
fn slowest_group_key_ms(
    view: &impl View,
    status: &TaskStatus,
    settings: &BTreeMap<String, GroupKeySettings>,
    oldest: &Run,
) -> Result<Option<u64>, StorageFault> {
    let slow_keys: Vec<&str> = settings
        .iter()
        .filter(|(_, settings)| settings.paused_since.is_some() || settings.rate.is_some())
        .map(|(group_key, _)| group_key.as_str())
        .collect();
    if slow_keys.len() > SLOW_GROUP_KEYS_MAX {
        return Ok(None);
    }

    let mut slowest_ms = 0;
    for group_key in slow_keys.into_iter().chain([oldest.group_key()]) {
        let own = settings.get(group_key).copied().unwrap_or_default();
        let limits = GroupKeyLimits::new(status, group_key, own);
        if !limits.is_paused && limits.rate.is_none() {
            continue;
        }

        let waiting = read_counts(view, oldest.id.task, group_key)?.waiting();
        if limits.is_paused && waiting > 0 {
            return Ok(None);
        }
        if let Some(rate) = limits.rate {
            let windows = waiting / u64::from(rate.starts);
            slowest_ms = slowest_ms.max(windows.saturating_mul(rate.window_ms.unsigned_abs()));
        }
    }
    Ok(Some(slowest_ms))
}

fn percentiles(histogram: &Histogram) -> Option<v1::Percentiles> {
    Some(v1::Percentiles {
        p50_ms: histogram.percentile(50)?,
        p95_ms: histogram.percentile(95)?,
        p99_ms: histogram.percentile(99)?,
    })
}

fn per_minute(count: u64, within_ms: i64) -> u64 {
    (count * MINUTE_MS.unsigned_abs()).div_ceil(within_ms.unsigned_abs())
}

/// Returns the policies that differ from those in the application's code, as the caller may see
/// them.
fn overrides(access: &Access, task: &Task, published: &PolicySpec) -> Vec<v1::PolicyOverride> {
    let overridden = redact_policy(access, task, &task.spec.policy.overrides_of(published));
    let published = redact_policy(access, task, published);

    let mut overrides = Vec::with_capacity(overridden.len());
    for v1::Param { key, value } in overridden {
        let in_code = published
            .iter()
            .filter(|param| param.key == key)
            .map(|param| param.value.clone())
            .reduce(|all, next| format!("{all}, {next}"));
        overrides.push(v1::PolicyOverride { name: key, value, in_code });
    }
    overrides
}

/// Converts policies of a task to wire form, and redacts what the caller may not see.
fn redact_policy(access: &Access, task: &Task, policy: &PolicySpec) -> Vec<v1::Param> {
    let policy = policy.pairs().map(|(name, text)| v1::Param::new(name, text)).collect();
    let spec =
        v1::TaskSpec { namespace: task.spec.namespace.clone(), policy, ..Default::default() };
    redact_spec(access, spec).policy
}

/// Returns a job's oldest waiting call. Only the waiting call that was created first and the fronts
/// of a few lanes are compared, so an older call can exist if that first call had a delay.
pub(crate) fn oldest_waiting_call(
    view: &impl View,
    id: TaskId,
) -> Result<Option<Run>, StorageFault> {
    let mut candidates =
        scan_calls(view, id, &CallStage::WAITING, ALL_POSITIONS, Order::OldestFirst, 1)?;
    for (key, lane) in keys::Lane::with(id).records::<Lane>(view, SEARCHED_LANES_MAX)? {
        let (task, group_key, lane_id) = keys::Lane::parts(&key)?;
        candidates.extend(lane.scan_backlog(view, LaneId { task, group_key, lane: lane_id }, 1)?);
    }

    let mut calls = Vec::with_capacity(candidates.len());
    for (_, number) in candidates {
        calls.extend(state::read_run(view, RunId::new(id, number))?);
    }
    Ok(calls.into_iter().min_by_key(Run::due_since))
}

/// Returns the sessions of the workers that accept runs.
pub(crate) fn available_workers(view: &impl View) -> Result<Vec<Session>, StorageFault> {
    let drained = state::drained_worker_names(view)?;
    let is_available = |session: &Session| {
        !session.closing && session.silence.is_none() && !drained.contains(&session.worker)
    };

    let sessions = state::sessions(view)?;
    Ok(sessions.into_iter().map(|(_, session)| session).filter(is_available).collect())
}

#[cfg(test)]
mod tests {
    use sched_core::Command;
    use sched_core::access::AllowList;
    use sched_core::ids::TaskRef;
    use sched_core::jobs::group_keys::GroupKeyChange;
    use sched_core::jobs::{CallOptions, NewCall};
    use sched_core::run::rate::Rate;
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, TaskSpec};

    use super::*;
    use crate::api::lists::tests::{access, apply, submit};

    const JOB: TaskId = TaskId(1);
    const HOUR_MS: u64 = 3_600_000;

    /// A job that has got a burst of calls in second 1. Of these, 100 of `ann` and then 10 of `bob`
    /// wait, and 65 others have ended.
    struct Job {
        tables: MemTables,
        log_index: u64,
    }

    impl Job {
        fn new(policies: &[(&str, &str)]) -> Self {
            let queue = Some("q".into());
            let action = EncodedAction { queue, is_job: true, ..Default::default() };
            let spec = TaskSpec {
                name: Some("sync".into()),
                policy: PolicySpec::parse(policies.iter().copied()).unwrap(),
                ..TaskSpec::new(Schedule::Manual, action)
            };

            let mut job = Self { tables: MemTables::new(), log_index: 0 };
            job.apply(1, submit(spec));
            for (group_key, count) in [("eve", 65), ("ann", 100), ("bob", 10)] {
                job.enqueue(1, group_key, count);
            }

            let runs = (1..=65).map(|number| RunId::new(JOB, number)).collect();
            job.apply(2, Command::Due { runs });
            job
        }

        fn apply(&mut self, second: i64, command: Command) {
            self.log_index += 1;
            apply(&mut self.tables, self.log_index, second, command);
        }

        /// The calls of `eve` expire before second 2.
        fn enqueue(&mut self, second: i64, group_key: &str, count: usize) {
            let options = CallOptions {
                group_key: Some(group_key.into()),
                expires: (group_key == "eve").then_some(Timestamp::from_millis(1500)),
                ..CallOptions::default()
            };
            let calls = vec![NewCall { job: "sync".into(), options, ..Default::default() }; count];
            let namespace = "default".into();
            self.apply(second, Command::Enqueue { namespace, calls, new_jobs: Vec::new() });
        }

        /// Returns the figures at second 61.
        fn read_figures(&self) -> v1::Job {
            let tables = &self.tables;
            let task = read_record(tables, &Key::Task(JOB)).unwrap().unwrap();
            let status = read_record(tables, &Key::Status(JOB)).unwrap().unwrap();

            let mut reader = JobReader::new(Timestamp::from_millis(61_000));
            reader.read(tables, &access(AllowList::ANY), JOB, &task, &status).unwrap().unwrap()
        }
    }

    #[test]
    fn backlog_is_not_gone_before_its_slowest_group_key_is() {
        let nothing = GroupKeyChange::default();
        let hourly = GroupKeyChange { rate: Some(Rate::parse("1/h")), ..nothing };
        let pause = GroupKeyChange { is_paused: Some(true), ..nothing };

        for (policies, group_key, change, expected) in [
            (&[][..], "bob", nothing, (Some(110_000), 0)),
            (&[], "bob", hourly, (Some(10 * HOUR_MS), 0)),
            (&[("group_key_rate", "2/h")], "bob", nothing, (Some(50 * HOUR_MS), 0)),
            (&[], "bob", pause, (None, 1)),
            (&[], "idle", pause, (Some(110_000), 1)),
        ] {
            let mut job = Job::new(policies);
            let task = TaskRef::Id(JOB);
            job.apply(3, Command::UpdateGroupKey { task, group_key: group_key.into(), change });

            let v1::Job { drained_in_ms, paused_group_keys, .. } = job.read_figures();
            assert_eq!((drained_in_ms, paused_group_keys), expected, "{policies:?} {change:?}");
        }
    }

    #[test]
    fn backlog_has_no_estimate_if_not_all_slow_group_keys_are_examined() {
        let mut job = Job::new(&[]);
        let change = GroupKeyChange { is_paused: Some(true), ..GroupKeyChange::default() };

        // Only `bob` has calls, and its name comes last.
        let idle_keys = (0..SLOW_GROUP_KEYS_MAX).map(|number| number.to_string());
        for group_key in idle_keys.chain(["bob".to_owned()]) {
            job.apply(3, Command::UpdateGroupKey { task: TaskRef::Id(JOB), group_key, change });
        }

        assert_eq!(job.read_figures().drained_in_ms, None);
    }

    #[test]
    fn backlog_of_a_burst_shrinks_although_other_calls_keep_arriving() {
        let mut job = Job::new(&[]);
        for second in (3..=60).step_by(3) {
            job.enqueue(second, "bob", 1);
        }

        // 130 calls wait. In a minute 65 end, and at most 40 are thought to arrive.
        assert_eq!(job.read_figures().drained_in_ms, Some(130 * 60_000 / 25));
    }
}
