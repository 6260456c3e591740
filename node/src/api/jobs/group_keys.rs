//! Handlers that list and change the [group keys](sched_core::jobs::group_keys) of a job.
//!
//! No index orders the keys by size, because each change of a call would have to move its entry. A
//! list reads the job's lanes instead, up to a limit.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use sched_core::api_method::ApiMethod;
use sched_core::ids::{RunId, TaskId};
use sched_core::jobs::calls::{ALL_POSITIONS, Order, scan_calls_of_group_key};
use sched_core::jobs::group_keys::{
    GroupKeyChange, GroupKeyLimits, GroupKeySettings, read_settings,
};
use sched_core::jobs::lanes::{Lane, LaneColumn, LaneCounts};
use sched_core::jobs::{CallStage, not_a_job};
use sched_core::run::rate::Rate;
use sched_core::tables::{KeyRange, Table, View, decode_record, keys};
use sched_core::task::TaskStatus;
use sched_core::task::validate::validate_name;
use sched_core::{Command, Rejection, StorageFault};
use sched_proto::convert::from_wire;
use sched_proto::v1;

use crate::api::CallerApi;
use crate::api::lists::page_size;
use crate::api::reads::resolve_task;
use crate::shared::{StopOnFault, offload};
use crate::state;
use crate::status::ApiError;

/// Maximum number of lanes that one list reads, which takes about a tenth of a second.
const LISTED_LANES_MAX: usize = 200_000;

/// Number of lanes that are read at once.
const LANES_PER_READ: usize = 4096;

/// A group key before it is converted for a reply.
#[derive(Default)]
struct Entry {
    counts: LaneCounts,
    settings: Option<GroupKeySettings>,
}

impl Entry {
    fn is_paused(&self) -> bool {
        self.settings.is_some_and(|settings| settings.paused_since.is_some())
    }
}

/// Lists the paused keys, and then those with the most waiting and running calls.
pub(crate) async fn list(
    api: &CallerApi,
    request: v1::ListGroupKeysRequest,
) -> Result<v1::ListGroupKeysReply, ApiError> {
    let limit = page_size(request.limit)?;
    let task = from_wire::task_ref(request.task)?;
    if let Some(group_key) = &request.group_key {
        validate_name("group_key", group_key)?;
    }

    let (view, access) = api.read(ApiMethod::ListGroupKeys).await?;
    let id = resolve_task(&view, &access, &task)?;
    let status = state::read_task_status(&view, id).or_stop();
    let status = status.filter(|status| status.job.is_some()).ok_or_else(|| not_a_job(&task))?;

    let read = move || read_list(&view, id, &status, request.group_key.as_deref(), limit).or_stop();
    Ok(offload(read).await?)
}

/// Changes the settings of a key, and returns the key.
pub(crate) async fn update(
    api: &CallerApi,
    mut request: v1::UpdateGroupKeyRequest,
) -> Result<v1::GroupKey, ApiError> {
    let context = api.take_request_key(&mut request)?;
    validate_name("group_key", &request.group_key)?;
    let change = read_change(&request)?;
    let task = from_wire::task_ref(request.task.clone())?;

    let group_key = request.group_key;
    let command = Command::UpdateGroupKey { task, group_key: group_key.clone(), change };
    context.propose(api, command).await?;

    let one_key =
        v1::ListGroupKeysRequest { task: request.task, group_key: Some(group_key), limit: 1 };
    Ok(list(api, one_key).await?.group_keys.pop().unwrap_or_default())
}

fn read_change(request: &v1::UpdateGroupKeyRequest) -> Result<GroupKeyChange, Rejection> {
    let parse_rate = |text: &str| {
        let message = "expected starts per time, such as 10/s or 5/10m, in at most 31d";
        Rate::parse(text).ok_or_else(|| Rejection::invalid("rate", message))
    };
    let mut change = GroupKeyChange {
        weight: request.weight.map(Some),
        concurrency: request.concurrency.map(Some),
        rate: request.rate.as_deref().map(parse_rate).transpose()?.map(Some),
        is_paused: request.paused,
    };

    for name in &request.unset {
        let was_set = match name.as_str() {
            "weight" => change.weight.replace(None).flatten().is_some(),
            "concurrency" => change.concurrency.replace(None).flatten().is_some(),
            "rate" => change.rate.replace(None).flatten().is_some(),
            _ => return Err(Rejection::invalid("unset", "expected weight, concurrency or rate")),
        };
        if was_set {
            return Err(Rejection::invalid("unset", format!("{name} is also set; expected one")));
        }
    }

    change.validate()?;
    Ok(change)
}

fn read_list(
    view: &impl View,
    task: TaskId,
    status: &TaskStatus,
    only: Option<&str>,
    limit: usize,
) -> Result<v1::ListGroupKeysReply, StorageFault> {
    let mut entries = BTreeMap::<String, Entry>::new();
    // A key that was asked for is shown even without calls, with the limits that it would have.
    if let Some(group_key) = only {
        entries.insert(group_key.to_owned(), Entry::default());
    }

    for (group_key, settings) in read_settings(view, task, status, only)? {
        entries.entry(group_key).or_default().settings = Some(settings);
    }
    let is_complete = count_calls(view, keys::Lane::with(task).matching(only), &mut entries)?;

    // The calls without a key are no key, and are listed only to be compared with those of keys.
    let total = entries.keys().filter(|group_key| !group_key.is_empty()).count();
    let mut entries: Vec<_> = if total == 0 { Vec::new() } else { entries.into_iter().collect() };
    entries.sort_by_key(|(_, entry)| {
        let due_count = entry.counts.waiting() + entry.counts[LaneColumn::Running];
        let failed_count = entry.counts[LaneColumn::Failed];
        Reverse((due_count, failed_count, entry.is_paused(), entry.settings.is_some()))
    });

    // A paused key waits for an operator, however small it is. The other half of the list is for
    // the largest keys.
    let paused_keys: Vec<_> =
        entries.extract_if(.., |(_, entry)| entry.is_paused()).take(limit / 2).collect();

    let group_keys = paused_keys
        .iter()
        .chain(&entries)
        .take(limit)
        .map(|(group_key, entry)| to_wire(view, task, status, group_key, entry))
        .collect::<Result<_, _>>()?;
    Ok(v1::ListGroupKeysReply { group_keys, total: total as u64, partial: !is_complete })
}

/// Adds the counts of the lanes in a range to `entries`. Returns whether it has read them all.
fn count_calls(
    view: &impl View,
    (mut from, to): KeyRange,
    entries: &mut BTreeMap<String, Entry>,
) -> Result<bool, StorageFault> {
    for _ in 0..LISTED_LANES_MAX.div_ceil(LANES_PER_READ) {
        let mut page = view.scan(Table::Jobs, &from, &to, LANES_PER_READ + 1)?;
        let next_page = if page.len() > LANES_PER_READ { page.pop() } else { None };

        for (key, value) in &page {
            let (_, group_key, _) = keys::Lane::parts(key)?;
            let lane: Lane = decode_record(Table::Jobs, key, value)?;
            entries.entry(group_key.to_owned()).or_default().counts += lane.counts;
        }

        let Some((next_key, _)) = next_page else { return Ok(true) };
        from = next_key;
    }
    Ok(false)
}

fn to_wire(
    view: &impl View,
    task: TaskId,
    status: &TaskStatus,
    group_key: &str,
    Entry { counts, settings }: &Entry,
) -> Result<v1::GroupKey, StorageFault> {
    let settings = settings.unwrap_or_default();
    let limits = GroupKeyLimits::new(status, group_key, settings);
    let own_settings = [
        ("weight", settings.weight.is_some()),
        ("concurrency", settings.concurrency.is_some()),
        ("rate", settings.rate.is_some()),
    ];
    let overrides = own_settings.iter().filter(|(_, is_set)| *is_set);

    let has_age = counts.waiting() > 0 && !group_key.is_empty();
    Ok(v1::GroupKey {
        group_key: group_key.to_owned(),
        scheduled: counts.scheduled(),
        waiting: counts.waiting(),
        running: counts[LaneColumn::Running],
        failed: counts[LaneColumn::Failed],
        oldest_unix_ms: if has_age { first_due_time(view, task, group_key)? } else { None },
        weight: limits.weight,
        concurrency: limits.concurrency,
        rate: limits.rate.map(|rate| rate.to_string()),
        paused_since_unix_ms: settings.paused_since.map(|since| since.as_millis()),
        overrides: overrides.map(|(name, _)| (*name).to_owned()).collect(),
    })
}

/// Returns the due time of the waiting call of a key that was created first, in Unix milliseconds.
fn first_due_time(
    view: &impl View,
    task: TaskId,
    group_key: &str,
) -> Result<Option<i64>, StorageFault> {
    let scope = (task, Some(group_key));
    let stages = &CallStage::WAITING;
    let first = scan_calls_of_group_key(view, scope, stages, ALL_POSITIONS, Order::OldestFirst, 1)?;
    let Some((_, number)) = first.first() else { return Ok(None) };

    let call = state::read_run(view, RunId::new(task, *number))?;
    Ok(call.map(|call| call.due_since().as_millis()))
}
