//! Keeps one namespace's backlog from starving other namespaces.
//!
//! The waiting queue is ordered by priority and time. A namespace with more due tasks than the
//! leader can fire would therefore block all other namespaces forever. To prevent that, some
//! batches during a backlog skip the namespace at the front of the queue. Such a batch is called a
//! *turn*.
//!
//! The queue's keys do not contain the namespace, so a turn scans a limited number of due entries,
//! and the next turn continues from there. The scan goes backwards in time. A fired task moves to a
//! later due time, which the scan has already passed, so such tasks cannot keep the scan from
//! finishing.

use std::collections::BTreeMap;
use std::time::Duration;

use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::tables::{Table, View, WaitingEntry, keys};
use sched_core::{StorageFault, Timestamp};

use super::{EarliestDueByPriority, decode_entry, read_waiting_status};

/// Interval between turns. A turn is a batch reserved for the namespaces that are waiting behind
/// another namespace's backlog. The first turn comes one interval after the backlog begins.
pub(super) const TURN_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of due entries that are scanned in one turn. The scan looks for tasks that wait
/// behind another namespace's backlog. Each scanned entry costs a read, even if only one namespace
/// exists.
const SEARCHED_ENTRIES_MAX: usize = 4 * ITEMS_PER_COMMAND_MAX;

/// State of the scan for due entries that wait behind another namespace's backlog.
#[derive(Default)]
pub(super) struct Turns {
    /// Priority and key at which the previous scan stopped.
    position: Option<(i8, Vec<u8>)>,
}

impl Turns {
    /// Returns the next due entries in the waiting queue, except those that have the same namespace
    /// as the queue's first entry. The result alternates between namespaces, so that it is fair
    /// even if only its first part fits into the batch.
    pub(super) fn next_entries(
        &mut self,
        view: &impl View,
        heads: &EarliestDueByPriority,
        now: Timestamp,
    ) -> Result<Vec<WaitingEntry>, StorageFault> {
        let position = self.position.take();
        let mut front = None;
        let mut scanned = Vec::new();
        for (&priority, &head) in heads.iter().rev() {
            let (from, _) = keys::Waiting::with(priority).starting_at(head);
            let (mut to, _) = keys::Waiting::with(priority).starting_at(now.plus_millis(1));
            if front.is_none() {
                front = view.scan(Table::Waiting, &from, &to, 1)?.pop();
            }

            // Skip the keys that earlier turns have scanned.
            if let Some((stopped_priority, stopped_key)) = &position {
                if priority > *stopped_priority {
                    continue;
                }
                if priority == *stopped_priority {
                    to = stopped_key.max(&from).min(&to).clone();
                }
            }

            let limit = SEARCHED_ENTRIES_MAX - scanned.len();
            let page = view.scan_back(Table::Waiting, &from, &to, limit)?;
            scanned.extend(page.into_iter().map(|(key, _)| (priority, key)));
            if scanned.len() == SEARCHED_ENTRIES_MAX {
                self.position = scanned.last().cloned();
                break;
            }
        }

        let Some((front_key, _)) = front else { return Ok(Vec::new()) };
        let (_, front_namespace) = read_entry(view, &front_key)?;
        alternate_namespaces(view, scanned, &front_namespace)
    }
}

/// Returns the entries for these priorities and keys: the first entry of each namespace, then the
/// second of each, and so on. The entries of `skipped_namespace` are left out.
fn alternate_namespaces(
    view: &impl View,
    mut scanned: Vec<(i8, Vec<u8>)>,
    skipped_namespace: &str,
) -> Result<Vec<WaitingEntry>, StorageFault> {
    // Restore the order of the waiting queue, because the scan went backwards in time.
    scanned.sort_by(|(priority, key), (other_priority, other_key)| {
        other_priority.cmp(priority).then_with(|| key.cmp(other_key))
    });

    // An entry's rank is its position within its namespace.
    let mut counts = BTreeMap::<String, usize>::new();
    let mut ranked = Vec::new();
    for (_, key) in scanned {
        let (entry, namespace) = read_entry(view, &key)?;
        if namespace != skipped_namespace {
            let count = counts.entry(namespace).or_default();
            *count += 1;
            ranked.push((*count, entry));
        }
    }

    ranked.sort_by_key(|(rank, _)| *rank);
    Ok(ranked.into_iter().map(|(_, entry)| entry).collect())
}

/// Returns the entry with this key, and its namespace.
fn read_entry(view: &impl View, key: &[u8]) -> Result<(WaitingEntry, String), StorageFault> {
    let (_, entry) = decode_entry(key)?;
    let task = match entry {
        WaitingEntry::Run(run) => run.task,
        WaitingEntry::Task(task) => task,
    };
    Ok((entry, read_waiting_status(view, task)?.namespace))
}
