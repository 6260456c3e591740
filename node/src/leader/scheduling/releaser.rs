//! The releaser matches each waiting run with the upstream occurrences that it depends on (its
//! needs), and proposes `Release` for the run ([`sched_core::dependencies::needs`]).
//!
//! The releaser does not poll. Instead, the effects of applied commands tell it which ranges to
//! read in the index of unmet needs. A new leader reads the whole index once.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use sched_core::command::Command;
use sched_core::dependencies::needs::{PairingInputs, plan_release};
use sched_core::schedule::Zones;
use sched_core::tables::{Key, KeyRange, Table, View};
use sched_core::task::TaskStatus;
use sched_core::{StorageFault, TaskId, Timestamp};
use tokio::sync::Notify;

use crate::leader::{LeaderTerm, RETRY_DELAY};
use crate::schedules::calendars::CalendarCache;
use crate::state;

/// Maximum number of index ranges read per round, and of entries read per range. Both limits are
/// low, because each run can be expensive: finding its upstream occurrences can take a few hundred
/// schedule searches, and releasing it copies up to 64 KiB.
const RANGES_PER_ROUND_MAX: usize = 16;
const ENTRIES_PER_RANGE_MAX: usize = 32;

/// Wakes the releaser, and tells it which ranges to read in the index of unmet dependencies.
#[derive(Default)]
pub(crate) struct ReleaserWaker {
    notify: Notify,
    ranges: Mutex<BTreeSet<KeyRange>>,
}

impl ReleaserWaker {
    /// Makes the releaser check the runs that wait for the occurrence `at` of the upstream `task`.
    /// If `at` is `None`, any occurrence of that task matches. If `task` is `None`, all waiting
    /// runs are checked.
    pub(crate) fn request_scan(&self, task: Option<TaskId>, at: Option<Timestamp>) {
        self.add_ranges(vec![Key::needs_range(task, at)]);
    }

    /// Makes the releaser check all waiting runs.
    pub(crate) fn request_full_scan(&self) {
        self.request_scan(None, None);
    }

    fn add_ranges(&self, ranges: Vec<KeyRange>) {
        self.ranges.lock().extend(ranges);
        self.notify.notify_one();
    }
}

/// Releases runs that wait for upstream tasks, until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let waker = &term.releaser;
    waker.request_full_scan();
    loop {
        waker.notify.notified().await;

        // Take the pending scan ranges before opening a view of the tables, so that the view
        // includes the changes that triggered these scans. Ranges that are added later are handled
        // in the next pass.
        let pending = std::mem::take(&mut *waker.ranges.lock());
        let pending: Vec<KeyRange> = pending.into_iter().collect();

        for ranges in pending.chunks(RANGES_PER_ROUND_MAX) {
            match release_first_pages(&term, ranges.to_vec()).await {
                Some(unread) => waker.add_ranges(unread),
                None => {
                    waker.add_ranges(ranges.to_vec());
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Plans and proposes one round. Returns the unread remainder of the ranges, or `None` if the round
/// must be repeated.
async fn release_first_pages(term: &LeaderTerm, ranges: Vec<KeyRange>) -> Option<Vec<KeyRange>> {
    let (commands, unread) =
        term.plan(move |view, node| plan_round(view, &*node.zones, ranges)).await?;
    if commands.is_empty() {
        return Some(unread);
    }

    let is_applied = term.try_propose(commands, "release not applied, retrying").await;
    is_applied.then_some(unread)
}

/// Plans the `Release` commands for the first page of each index range. Also returns the unread
/// remainder of each range.
fn plan_round(
    view: &impl View,
    zones: &dyn Zones,
    ranges: Vec<KeyRange>,
) -> Result<(Vec<Command>, Vec<KeyRange>), StorageFault> {
    let mut runs = BTreeSet::new();
    let mut unread = Vec::new();
    for (from, to) in ranges {
        // Read one entry more than a page. It marks the beginning of the remainder.
        let mut page = view.scan(Table::Groups, &from, &to, ENTRIES_PER_RANGE_MAX + 1)?;
        if page.len() > ENTRIES_PER_RANGE_MAX
            && let Some((next_key, _)) = page.pop()
        {
            unread.push((next_key, to));
        }

        for (key, _) in page {
            runs.insert(state::decode_run_id(&key)?);
        }
    }

    let mut cache = CalendarCache::default();
    let mut calendars = |task: &TaskStatus| cache.for_task(view, zones, task);
    let mut inputs = PairingInputs { zones, calendars: &mut calendars };
    let mut commands = Vec::new();
    for run in runs {
        commands.extend(plan_release(view, &mut inputs, run)?);
    }

    Ok((commands, unread))
}
