//! Per-minute statistics: totals for past minutes, and the expected number of run starts for future
//! minutes.
//!
//! Each past minute has a small stored record. The *forecast* is computed from the schedules on
//! request, and cached for a minute. It must stay cheap in a cluster of any size, so it estimates
//! in three cases:
//!
//! * If there are too many tasks, it reads an even sample of them, and scales the counts up.
//! * If its time runs out, it stops reading, and also scales the counts up.
//! * If a task is due very often, it counts the first starts, and assumes the same rate for the
//!   rest of the range.
//!
//! The reply is marked as `estimated` in the first two cases.

use std::collections::BTreeMap;
use std::time::Duration;

use sched_core::api_method::ApiMethod;
use sched_core::history::minute::{MINUTE_MS, MinuteTotals, RETENTION_MS, start_of_minute};
use sched_core::ids::TaskId;
use sched_core::tables::{Key, Table, View, decode_record, keys};
use sched_core::task::{NextRun, TaskStatus};
use sched_core::{StorageFault, Timestamp};
use sched_proto::v1::{self, MinutesReply, MinutesRequest};
use tokio::sync::Mutex;
use tonic::Status;

use super::timeline::{parse_range, upcoming_occurrences};
use super::{ApiContext, CallerApi};
use crate::clock::Clock;
use crate::schedules::calendars::CalendarCache;
use crate::shared::{StopOnFault, offload};
use crate::state::{self, END_KEY};
use crate::zones::SystemZones;

/// Maximum number of stored records of past minutes.
const PAST_MINUTES_MAX: usize = (RETENTION_MS / MINUTE_MS) as usize + 2;

/// The forecast reads every task if the cluster has at most this many tasks.
const FULL_SCAN_TASKS_MAX: u64 = 10_000;

/// Number of tasks that the forecast samples if there are more than `FULL_SCAN_TASKS_MAX` tasks.
const SAMPLE_SIZE: u64 = 2000;

/// Tasks are read in this many interleaved passes, so that the sample stays evenly distributed if
/// time runs out.
const SAMPLE_PASSES: usize = 16;

/// Time limit for reading tasks for the forecast. For tasks that were not read in time, the number
/// of starts is estimated.
const FORECAST_TIME_MAX: Duration = Duration::from_millis(200);

/// In a small cluster, the forecast reads every task instead of a sample. It then ignores the time
/// limit `FORECAST_TIME_MAX` until it has counted this many run starts, so that the figures are
/// exact even on a busy machine.
const COUNTED_STARTS_MIN: usize = 200_000;

/// Maximum number of run starts that are counted individually for one task. Any further starts are
/// extrapolated at the same rate.
const COUNTED_STARTS_PER_TASK_MAX: usize = 1500;

/// How long the forecast is cached.
const FORECAST_TTL: Duration = Duration::from_secs(60);

/// Cache for the forecast of run starts.
#[derive(Default)]
pub(crate) struct Forecast(Mutex<Option<CachedForecast>>);

struct CachedForecast {
    /// When the forecast was computed, as a time since boot.
    at: Duration,
    /// The end of the time range that the forecast covers.
    until: Timestamp,
    ahead: ExpectedStarts,
}

/// Expected starts by minute.
#[derive(Clone, Default)]
struct ExpectedStarts {
    starts: BTreeMap<Timestamp, u64>,
    /// Whether only a part of the tasks was read, so that the counts are scaled up.
    estimated: bool,
}

/// Handles `Minutes`.
pub(crate) async fn list_minute_totals(
    api: &CallerApi,
    request: MinutesRequest,
) -> Result<MinutesReply, Status> {
    let (from, to) = parse_range(request.from_unix_ms, request.to_unix_ms)?;
    let (view, _) = api.read(ApiMethod::Minutes).await?;
    let past = read_past_minutes(&view, from, to).or_stop();

    let now = api.clock.now();
    if to <= now {
        return Ok(MinutesReply { past, ..MinutesReply::default() });
    }

    let forecast = cached_expected_starts(api, now, to).await?;
    let first_minute = start_of_minute(from.max(now));
    let ahead = forecast.starts.range(first_minute..to).map(|(begins, starts)| v1::Minute {
        begins_unix_ms: begins.as_millis(),
        expected: *starts,
        ..Default::default()
    });
    Ok(MinutesReply { past, ahead: ahead.collect(), estimated: forecast.estimated })
}

/// Returns the totals for each minute in the time range, up to and including the current minute.
fn read_past_minutes(
    view: &impl View,
    from: Timestamp,
    to: Timestamp,
) -> Result<Vec<v1::Minute>, StorageFault> {
    let (first, end) = Key::minutes_range(start_of_minute(from), to);
    let mut minutes = Vec::new();
    for (key, value) in view.scan(Table::Meta, &first, &end, PAST_MINUTES_MAX)? {
        let begins = keys::Minute::parts(&key)?;
        let totals: MinuteTotals = decode_record(Table::Meta, &key, &value)?;
        minutes.push(minute_to_wire(begins, &totals));
    }

    // The totals of the current minute are still in the metadata.
    let meta = state::read_counters_and_flags(view)?;
    if meta.minute_began >= start_of_minute(from) && meta.minute_began < to {
        minutes.push(minute_to_wire(meta.minute_began, &meta.minute));
    }
    Ok(minutes)
}

fn minute_to_wire(begins: Timestamp, minute: &MinuteTotals) -> v1::Minute {
    v1::Minute {
        expected: 0,
        begins_unix_ms: begins.as_millis(),
        started: minute.started,
        failed: minute.failed,
    }
}

/// Returns the forecast of run starts, which is cached for up to a minute. While one caller
/// computes the forecast, other callers wait for the result.
async fn cached_expected_starts(
    api: &ApiContext,
    now: Timestamp,
    to: Timestamp,
) -> Result<ExpectedStarts, Status> {
    let mut cache = api.forecast.0.lock().await;
    let uptime = api.clock.since_boot();
    if let Some(cached) = cache.as_ref()
        && cached.until >= to
        && uptime < cached.at + FORECAST_TTL
    {
        return Ok(cached.ahead.clone());
    }

    let view = api.replica.view();
    let zones = api.zones.clone();
    let clock = api.clock.clone();
    let compute = move || compute_expected_starts(&view, &zones, &clock, (now, to)).or_stop();
    let ahead = offload(compute).await?;

    *cache = Some(CachedForecast { at: uptime, until: to, ahead: ahead.clone() });
    Ok(ahead)
}

/// Counts the run starts in each minute from `now` to `to`. If only a part of the tasks is read,
/// the counts are scaled up to all tasks.
fn compute_expected_starts(
    view: &impl View,
    zones: &SystemZones,
    clock: &Clock,
    (now, to): (Timestamp, Timestamp),
) -> Result<ExpectedStarts, StorageFault> {
    let deadline = clock.since_boot() + FORECAST_TIME_MAX;
    let task_count = state::read_counters_and_flags(view)?.tasks;
    let sample = sample_tasks(view, task_count)?;

    let mut calendars = CalendarCache::default();
    let mut starts = BTreeMap::new();
    let mut tasks_read = 0u64;
    let mut starts_counted = 0;
    for pass in 0..SAMPLE_PASSES {
        for (id, status) in sample.iter().skip(pass).step_by(SAMPLE_PASSES) {
            let has_deadline =
                task_count > FULL_SCAN_TASKS_MAX || starts_counted >= COUNTED_STARTS_MIN;
            if has_deadline && clock.since_boot() > deadline {
                break;
            }
            tasks_read += 1;

            // Skip tasks that are not due within the time range. This avoids reading the
            // definitions of most tasks. A paused task is not skipped, because its pause may end
            // within the range.
            let is_due = matches!(status.next, NextRun::At(at) if at < to);
            if status.pause.is_none() && !is_due {
                continue;
            }
            let Some(task) = state::task(view, *id)? else { continue };

            let closed = calendars.for_task(view, zones, status)?;
            let limit = COUNTED_STARTS_PER_TASK_MAX;
            let (occurrences, has_more) =
                upcoming_occurrences(zones, &closed, &task, status, (now, to), limit);

            starts_counted += occurrences.len();
            for at in &occurrences {
                *starts.entry(start_of_minute(*at)).or_default() += 1;
            }
            if has_more && let Some(last) = occurrences.last() {
                extrapolate_starts(&mut starts, now, *last, to);
            }
        }
    }

    let scaled = |count: u64| (count * task_count).div_ceil(tasks_read.max(1));
    Ok(ExpectedStarts {
        starts: starts.into_iter().map(|(begins, count)| (begins, scaled(count))).collect(),
        estimated: tasks_read < task_count,
    })
}

/// Estimates the run starts of a frequent schedule between `last` and `to`, and adds them to
/// `starts`. It assumes the same rate as between `now` and `last`.
fn extrapolate_starts(
    starts: &mut BTreeMap<Timestamp, u64>,
    now: Timestamp,
    last: Timestamp,
    to: Timestamp,
) {
    let counted_ms = last.millis_since(now).max(1);
    let per_minute =
        (COUNTED_STARTS_PER_TASK_MAX as i64 * MINUTE_MS / counted_ms).max(1).unsigned_abs();

    let mut begins = start_of_minute(last).plus_millis(MINUTE_MS);
    while begins < to {
        *starts.entry(begins).or_default() += per_minute;
        begins = begins.plus_millis(MINUTE_MS);
    }
}

/// Returns all tasks. If there are too many, returns a sample that is spread evenly over the task
/// ids.
fn sample_tasks(
    view: &impl View,
    task_count: u64,
) -> Result<Vec<(TaskId, TaskStatus)>, StorageFault> {
    let decode = |(key, value): &(Vec<u8>, Vec<u8>)| -> Result<(TaskId, TaskStatus), StorageFault> {
        let id = keys::Task::parts(key)?;
        Ok((id, decode_record(Table::Status, key, value)?))
    };
    if task_count <= FULL_SCAN_TASKS_MAX {
        let pairs = view.scan(Table::Status, &[], &END_KEY, FULL_SCAN_TASKS_MAX as usize)?;
        return pairs.iter().map(decode).collect();
    }

    let meta = state::read_counters_and_flags(view)?;
    let used_ids = meta.last_task - meta.skipped_task_ids;
    let mut tasks: Vec<(TaskId, TaskStatus)> = Vec::new();
    // Deleted tasks leave holes in the ids. So take the first task at or after each of the evenly
    // spaced ids, but never the same task twice.
    for n in 0..SAMPLE_SIZE {
        let after = tasks.last().map_or(0, |(id, _)| id.0 + 1);
        // A restore leaves a gap in the task ids. Once sampling reaches the ids above the gap, add
        // the size of the gap to each sampled id.
        let skipped = if after > used_ids + 1 { meta.skipped_task_ids } else { 0 };

        // Task ids are far below 2^53, so `used_ids * n` cannot overflow.
        let first = TaskId((skipped + used_ids * n / SAMPLE_SIZE).max(after));
        let next = view.scan(Table::Status, &Key::Status(first).encode(), &END_KEY, 1)?;
        if let Some(pair) = next.first() {
            tasks.push(decode(pair)?);
        }
    }
    Ok(tasks)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use sched_core::command::Command;
    use sched_core::schedule::Schedule;
    use sched_core::tables::MemTables;
    use sched_core::task::{EncodedAction, TaskSpec};

    use super::*;
    use crate::api::lists::tests::{apply, submit};

    fn minute(n: i64) -> Timestamp {
        Timestamp::from_millis(n * MINUTE_MS)
    }

    #[test]
    fn minutes_without_a_leader_are_missing() {
        let mut tables = MemTables::new();
        for (index, second) in (1..).zip([60, 130, 300]) {
            apply(&mut tables, index, second, Command::Beat);
        }
        let begins = |from, to| -> Vec<i64> {
            let minutes = read_past_minutes(&tables, from, to).unwrap();
            minutes.iter().map(|minute| minute.begins_unix_ms / MINUTE_MS).collect()
        };
        assert_eq!(begins(minute(0), minute(9)), [0, 1, 2, 5]);
        assert_eq!(begins(minute(1).plus_millis(1), minute(5)), [1, 2]);
    }

    #[test]
    fn expected_starts_are_counted_by_minute_and_dense_schedules_extrapolated() {
        let mut tables = MemTables::new();
        let spec = |schedule| TaskSpec::new(schedule, EncodedAction::default());
        for (index, minutes) in (1..).zip([10, 10, 40]) {
            apply(&mut tables, index, 1, submit(spec(Schedule::At(minute(minutes)))));
        }

        let zones = SystemZones::open();
        // On this busy machine, a second passes between any two looks at the clock.
        let looks = AtomicU64::new(0);
        let clock = Clock::new(
            move || Duration::from_secs(looks.fetch_add(1, Ordering::Relaxed)),
            || minute(0),
        );
        let ahead =
            compute_expected_starts(&tables, &zones, &clock, (minute(0), minute(30))).unwrap();
        assert!(!ahead.estimated);
        assert_eq!(ahead.starts, BTreeMap::from([(minute(10), 2)]));

        let mut starts = BTreeMap::new();
        extrapolate_starts(&mut starts, minute(0), minute(25), minute(28));
        assert_eq!(starts, BTreeMap::from([(minute(26), 60), (minute(27), 60)]));
    }
}
