//! Turns for the namespaces that wait behind the backlog of another one.
//!
//! The waiting queue is ordered by priority and time, so one namespace with more due tasks than the leader can fire would keep all others
//! waiting for ever. While a backlog lasts, some rounds therefore leave out the namespace at its front.
//!
//! Keys have no namespace, so such a round searches a part of the due entries, and the next one continues there. The search goes backwards
//! in time: a task that is fired moves forwards, so it cannot keep the search from ending.

use super::{EarliestDueByPriority, decode_entry, read_waiting_status};
use sched_core::limits::ITEMS_PER_COMMAND_MAX;
use sched_core::tables::{Table, View, WaitingEntry, keys};
use sched_core::{StorageFault, Timestamp};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// Duration of a backlog before the first turn, and between two turns.
pub(super) const TURN_INTERVAL: Duration = Duration::from_millis(250);
/// Entries that one turn searches. Each costs a read, also when only one namespace exists.
const SEARCHED_ENTRIES_MAX: usize = 4 * ITEMS_PER_COMMAND_MAX;

/// The search for the entries of other namespaces.
#[derive(Default)]
pub(super) struct Turns {
    /// Priority and key at which the last turn has stopped.
    position: Option<(i8, Vec<u8>)>,
}

impl Turns {
    /// Returns the due entries of the next turn. Their namespaces alternate, because a round may take only the first entries.
    pub(super) fn next_entries(
        &mut self,
        view: &impl View,
        heads: &EarliestDueByPriority,
        now: Timestamp,
    ) -> Result<Vec<WaitingEntry>, StorageFault> {
        let (position, mut front, mut keys) = (self.position.take(), None, Vec::new());
        for (&priority, &head) in heads.iter().rev() {
            let [from, mut to] = [head, now.plus_millis(1)].map(|at| keys::Waiting::with(priority).starting_at(at).0);
            if front.is_none() {
                front = view.scan(Table::Waiting, &from, &to, 1)?.pop();
            }
            match &position {
                Some((stopped, _)) if priority > *stopped => continue,
                Some((stopped, key)) if priority == *stopped => to = key.max(&from).min(&to).clone(),
                _ => {}
            }
            let page = view.scan_back(Table::Waiting, &from, &to, SEARCHED_ENTRIES_MAX - keys.len())?;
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
