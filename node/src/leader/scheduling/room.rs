//! Two duties for namespaces that lack [room](sched_core::access::account).
//!
//! [`wake_runs`] ends the wait of runs for which there is room again. [`delete_history`] deletes
//! history before its time, but only if a majority of the voters is short of space and that history
//! is what fills their disks. One node's disk may be full for reasons that no deletion can help.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sched_core::access::account::{Account, Usage};
use sched_core::command::{Command, Reply};
use sched_core::ids::{RunId, TaskId};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::run::{Run, RunOutcome};
use sched_core::tables::{KeyRange, Table, View, keys};
use sched_core::{StorageFault, Timestamp};
use tokio::time::{Instant, sleep};

use crate::health::DeletedHistory;
use crate::leader::{LeaderTerm, key_after, propose_one};
use crate::shared::disk::QUOTA_DIVISOR;
use crate::state;

/// Interval between two looks at the accounts.
const INTERVAL: Duration = Duration::from_secs(1);

/// Pause between two deletions. It gives priority to client requests.
const DELETION_PAUSE: Duration = Duration::from_millis(20);

/// History that has ended within this time is spared, so that callers can still read their results.
const HISTORY_KEPT_MS_MIN: i64 = 30_000;

/// All history together may take this part of the usable disk, even if no single namespace exceeds
/// its share.
const TOTAL_HISTORY_DIVISOR: u64 = 4;

/// Number of index entries that one step of the search for history reads.
const ENTRIES_PER_PAGE: usize = ITEMS_PER_COMMAND_MAX;

/// A search that finds nothing is followed by a pause of this many times its duration, because it
/// may have read the history of all namespaces.
const IDLE_FACTOR: u32 = 10;

/// Wakes the runs that wait for room, until the term ends.
pub(crate) async fn wake_runs(term: Arc<LeaderTerm>) {
    loop {
        term.clock.tick(INTERVAL).await;
        if term.lacks_disk_space() {
            continue;
        }

        let namespaces = term.plan(|view, _| namespaces_to_wake(view)).await.unwrap_or_default();
        if !namespaces.is_empty() {
            let commands =
                namespaces.into_iter().map(|namespace| Command::WakeForRoom { namespace });
            term.try_propose(commands.collect(), "runs that wait for room not woken").await;
        }
    }
}

/// Returns the namespaces in which `WakeForRoom` would change something.
fn namespaces_to_wake(view: &impl View) -> Result<Vec<String>, StorageFault> {
    let disks = state::read_counters_and_flags(view)?.disks;

    let mut namespaces = Vec::new();
    for (key, account) in keys::Account::prefix().records::<Account>(view, usize::MAX)? {
        if account.waiting_runs == 0 && account.finisher.is_none() {
            continue;
        }

        let namespace = keys::Account::parts(&key)?;
        let wakes = Usage::read(view, namespace, disks)?.plan_wakes(view, namespace)?;
        if !wakes.runs.is_empty() || wakes.finisher != account.finisher {
            namespaces.push(namespace.to_owned());
        }
    }
    Ok(namespaces)
}

/// Deletes history while the disks are short of space, until the term ends.
pub(crate) async fn delete_history(term: Arc<LeaderTerm>) {
    loop {
        term.clock.tick(INTERVAL).await;
        if !term.is_majority_short.load(Ordering::Relaxed) {
            continue;
        }

        let began = Instant::now();
        let mut deleted = BTreeMap::new();
        for index in
            [Index::Runs(RunOutcome::Finished), Index::Runs(RunOutcome::Failed), Index::Tasks]
        {
            delete_from_index(&term, index, &mut deleted).await;
        }

        if deleted.is_empty() {
            sleep(IDLE_FACTOR * began.elapsed()).await;
        }
        for (namespace, history) in deleted {
            report_deletion(&term, namespace, history);
        }
    }
}

/// Logs a deletion, and adds it to what the alarm of its namespace says.
fn report_deletion(term: &LeaderTerm, namespace: String, history: DeletedHistory) {
    tracing::warn!(
        namespace,
        count = history.count,
        ended_until = %history.ended_until,
        "disks are short of space: history deleted before its time"
    );
    term.deleted_history.lock().entry(namespace).or_default().add(history);
}

/// An index that lists history, roughly from the oldest on.
#[derive(Clone, Copy)]
enum Index {
    Runs(RunOutcome),
    Tasks,
}

/// The history of one namespace in a page of an index.
#[derive(Default)]
struct Batch {
    runs: Vec<RunId>,
    tasks: Vec<TaskId>,
    /// The latest end among them.
    ended_until: Timestamp,
}

/// The history to delete in a page of an index.
struct Page {
    batches: BTreeMap<String, Batch>,
    /// The rest of the index, if the search goes on.
    rest: Option<KeyRange>,
}

/// Walks through an index, and deletes the history of namespaces for as long as they have too much.
async fn delete_from_index(
    term: &LeaderTerm,
    index: Index,
    deleted: &mut BTreeMap<String, DeletedHistory>,
) {
    let mut rest = Some(match index {
        Index::Runs(outcome) => keys::Ended::with(outcome).all(),
        Index::Tasks => keys::EndedTask::all(),
    });

    while let Some(range) = rest
        && term.is_majority_short.load(Ordering::Relaxed)
    {
        let now = term.clock.now();
        let Some(page) = term.plan(move |view, _| plan_page(view, index, range, now)).await else {
            return;
        };
        rest = page.rest;

        for (namespace, Batch { runs, tasks, ended_until }) in page.batches {
            let reply = propose_one(term, Command::DeleteEarly { runs, tasks }).await;
            if let Ok(Reply::Count { count: count @ 1.., .. }) = reply {
                let history = DeletedHistory { count, ended_until, deleted_at: now };
                deleted.entry(namespace).or_default().add(history);
            }
            sleep(DELETION_PAUSE).await;
        }
    }
}

/// Returns the history to delete among the first entries in `range`.
fn plan_page(
    view: &impl View,
    index: Index,
    (from, to): KeyRange,
    now: Timestamp,
) -> Result<Page, StorageFault> {
    let mut page = Page { batches: BTreeMap::new(), rest: None };
    let disks = state::read_counters_and_flags(view)?.disks;
    let mut excess = excess_history(&Usage::read_all(view, disks)?);
    if excess.is_empty() {
        return Ok(page);
    }

    let entries = view.scan(Table::Ended, &from, &to, ENTRIES_PER_PAGE)?;
    page.rest = entries.last().map(|(key, _)| (key_after(key), to));

    let mut foreign_tasks = BTreeSet::new();
    for (key, _) in entries {
        let (task, run, ended_at) = match index {
            Index::Runs(_) => {
                let (_, _, run, ended_at) = keys::Ended::parts(&key)?;
                (run.task, Some(run), ended_at)
            }
            Index::Tasks => {
                let (ended_at, task) = keys::EndedTask::parts(&key)?;
                (task, None, ended_at)
            }
        };
        if now.millis_since(ended_at) < HISTORY_KEPT_MS_MIN || foreign_tasks.contains(&task) {
            continue;
        }

        let Some(status) = state::read_task_status(view, task)? else { continue };
        let Some(excess_bytes @ 1..) = excess.get_mut(&status.namespace) else {
            foreign_tasks.insert(task);
            continue;
        };

        let run = run.map(|id| state::read_run(view, id)).transpose()?.flatten();
        let run = run.filter(Run::is_history);
        let ends_task = status.may_be_deleted_early() && status.ended_at <= Some(ended_at);
        if run.is_none() && !ends_task {
            continue;
        }

        // A task that has ended with this run goes as a whole.
        let batch = page.batches.entry(status.namespace.clone()).or_default();
        batch.ended_until = batch.ended_until.max(ended_at);
        if let Some(run) = run {
            *excess_bytes = excess_bytes.saturating_sub(run.charge().1);
            batch.runs.push(run.id);
        }
        if ends_task {
            *excess_bytes = excess_bytes.saturating_sub(status.charge().1);
            batch.tasks.push(task);
        }
    }
    Ok(page)
}

/// Returns the bytes of history that each namespace must give up. A namespace gives up what exceeds
/// its share. If none does, but all together have too much, the largest one gives way.
fn excess_history(usages: &[(String, Usage)]) -> BTreeMap<String, u64> {
    let mut excess = BTreeMap::new();
    for (namespace, usage) in usages {
        if usage.excess_history_bytes() > 0 {
            excess.insert(namespace.clone(), usage.excess_history_bytes());
        }
    }

    let history_bytes = |(_, usage): &(String, Usage)| usage.account.history_bytes;
    if excess.is_empty()
        && let Some((namespace, usage)) = usages.iter().max_by_key(|usage| history_bytes(usage))
        && let Some(default_quota) = usage.disks.default_quota
    {
        let total_max = default_quota.saturating_mul(QUOTA_DIVISOR) / TOTAL_HISTORY_DIVISOR;
        let total: u64 = usages.iter().map(history_bytes).sum();
        if total > total_max {
            excess.insert(namespace.clone(), total - total_max);
        }
    }
    excess
}

#[cfg(test)]
mod tests {
    use sched_core::tables::{DiskLevel, DiskState};

    use super::*;

    #[test]
    fn history_gives_way_above_its_share_or_if_all_together_have_too_much() {
        // A share is 50 bytes, and all history together may take 150.
        let disks = DiskState { default_quota: Some(100), level: DiskLevel::Tight };
        for (histories, expected) in [
            (&[50, 50, 50][..], &[][..]),
            (&[80, 10, 60], &[("0", 30), ("2", 10)]),
            (&[40, 50, 40, 40], &[("1", 20)]),
        ] {
            let usage = |(number, history_bytes): (usize, &u64)| {
                let account = Account { history_bytes: *history_bytes, ..Account::default() };
                (number.to_string(), Usage { account, own_quota: Some(1), disks })
            };
            let usages: Vec<_> = histories.iter().enumerate().map(usage).collect();

            let excess = excess_history(&usages);
            let excess: Vec<_> = excess.iter().map(|(name, bytes)| (&**name, *bytes)).collect();
            assert_eq!(excess, expected, "{histories:?}");
        }
    }
}
