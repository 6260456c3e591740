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

use std::cmp::Reverse;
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
        let mut keys = Vec::new();
        for (&priority, &head) in heads.iter().rev() {
            let [from, mut to] = [head, now.plus_millis(1)]
                .map(|at| keys::Waiting::with(priority).starting_at(at).0);
            if front.is_none() {
                front = view.scan(Table::Waiting, &from, &to, 1)?.pop();
            }
            match &position {
                Some((stopped, _)) if priority > *stopped => continue,
                Some((stopped, key)) if priority == *stopped => {
                    to = key.max(&from).min(&to).clone()
                }
                _ => {}
            }
            let page =
                view.scan_back(Table::Waiting, &from, &to, SEARCHED_ENTRIES_MAX - keys.len())?;
            keys.extend(page.into_iter().map(|(key, _)| (priority, key)));
            if keys.len() == SEARCHED_ENTRIES_MAX {
                self.position = keys.last().cloned();
                break;
            }
        }
        let Some((front, _)) = front else { return Ok(Vec::new()) };
        let (_, left_out) = read_entry(view, &front)?;

        keys.sort_by(|one, other| (Reverse(one.0), &one.1).cmp(&(Reverse(other.0), &other.1)));
        let (mut counts, mut ranked) = (BTreeMap::<String, usize>::new(), Vec::new());
        for (_, key) in keys {
            let (entry, namespace) = read_entry(view, &key)?;
            if namespace != left_out {
                let count = counts.entry(namespace).or_default();
                *count += 1;
                ranked.push((*count, entry));
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        Ok(ranked.into_iter().map(|(_, entry)| entry).collect())
    }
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
