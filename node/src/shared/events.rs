//! Buffers recent changes to tasks and runs as events for watchers.
//!
//! An *event* names a task or run that has changed, but not its new state. Events are made from
//! *effects* ([`LeaderHint`]), the notes that `apply` leaves on every node of what it has changed.
//!
//! An event is identified by its position in the log, which is the same on every node. A watcher
//! can therefore switch to another node and resume where it stopped. Each node keeps the newest
//! events in memory. The buffer is empty after a restart, and after the node has received a
//! snapshot. It never has a gap, so a watcher either gets all events after its position, or learns
//! that some are gone.

use std::collections::VecDeque;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;

use parking_lot::Mutex;
use sched_core::LeaderHint;
use sched_core::ids::{RunId, TaskId};
use tokio::sync::watch;

/// Maximum number of buffered events, which take a few megabytes in total. A watcher that falls
/// further behind must list the current state again.
const EVENTS_MAX: usize = 100_000;
/// The event number that stands for the position after all events of a log entry.
const END_OF_ENTRY: u32 = u32::MAX;

/// The position of an event: the index of its log entry, and its number within the entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct EventId {
    index: u64,
    number: u32,
}

impl EventId {
    /// Returns the position just after the last event of a log entry.
    fn after_log_entry(index: u64) -> Self {
        Self { index, number: END_OF_ENTRY }
    }
}

/// Formats event 3 of log entry 17 as `17.3`, and the position at the end of that entry as `17`.
impl fmt::Display for EventId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            END_OF_ENTRY => write!(f, "{}", self.index),
            number => write!(f, "{}.{number}", self.index),
        }
    }
}

impl FromStr for EventId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (index, number) = match text.split_once('.') {
            Some((index, number)) => (index, number.parse()?),
            None => (text, END_OF_ENTRY),
        };
        let index = index.parse()?;
        Ok(Self { index, number })
    }
}

/// The subject of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Task(TaskId),
    Run(RunId),
    /// No run was created for some of a task's scheduled occurrences. `line` identifies the line
    /// that records them in the task's ledger, which lists what became of every occurrence.
    Missed {
        task: TaskId,
        line: u64,
    },
}

impl Change {
    fn from_effect(effect: &LeaderHint) -> Option<Self> {
        match effect {
            LeaderHint::TaskChanged { task } => Some(Self::Task(*task)),
            LeaderHint::RunChanged { run } => Some(Self::Run(*run)),
            LeaderHint::OccurrencesMissed { task, line } => {
                Some(Self::Missed { task: *task, line: *line })
            }
            _ => None,
        }
    }

    pub(crate) fn task(self) -> TaskId {
        match self {
            Self::Task(task) | Self::Missed { task, .. } => task,
            Self::Run(run) => run.task,
        }
    }
}

/// The events from a range of consecutive log entries, in log order.
struct EventBuffer {
    events: VecDeque<(EventId, Change)>,
    /// The buffer contains every event after this position.
    complete_after: EventId,
    /// Index of the newest log entry that was added.
    last_index: u64,
}

/// The newest events of this node.
pub(crate) struct Events {
    buffer: Mutex<EventBuffer>,
    /// Publishes the index of the newest log entry that was added.
    newest: watch::Sender<u64>,
}

impl Events {
    /// Creates an empty buffer that collects events from the log entries after index `applied`.
    pub(crate) fn new(applied: u64) -> Self {
        let buffer = EventBuffer {
            events: VecDeque::new(),
            complete_after: EventId::after_log_entry(applied),
            last_index: applied,
        };
        Self { buffer: Mutex::new(buffer), newest: watch::Sender::new(applied) }
    }

    /// Adds the events from `batch`, which must contain the effects of whole log entries. If
    /// entries were skipped, the gap is detected when the next entry is added.
    pub(crate) fn add(&self, batch: &[LeaderHint]) {
        let mut buffer = self.buffer.lock();
        let mut changes: Vec<Change> = Vec::new();
        for effect in batch {
            // `Applied` follows the other effects of its log entry.
            if let LeaderHint::Applied { index } = effect {
                buffer.add(*index, &mut changes);
                continue;
            }

            // Skip consecutive duplicates, because one command can change a record several times.
            if let Some(change) = Change::from_effect(effect)
                && changes.last() != Some(&change)
            {
                changes.push(change);
            }
        }

        let last_index = buffer.last_index;
        drop(buffer);
        self.newest.send_replace(last_index);
    }

    /// Returns up to `limit` events after `position`, and the position from which to continue
    /// reading. Returns `None` if the buffer no longer has all events after `position`.
    pub(crate) fn read_after(
        &self,
        position: EventId,
        limit: usize,
    ) -> Option<(Vec<(EventId, Change)>, EventId)> {
        let buffer = self.buffer.lock();
        if position < buffer.complete_after {
            return None;
        }

        let start = buffer.events.partition_point(|(id, _)| *id <= position);
        let events: Vec<_> = buffer.events.range(start..).take(limit).copied().collect();

        let has_more = start + events.len() < buffer.events.len();
        let resume_after = match events.last() {
            Some((last_id, _)) if has_more => *last_id,
            _ => position.max(EventId::after_log_entry(buffer.last_index)),
        };
        Some((events, resume_after))
    }

    /// Returns the position after all events.
    pub(crate) fn newest_id(&self) -> EventId {
        EventId::after_log_entry(self.buffer.lock().last_index)
    }

    /// Returns a receiver that is notified after each log entry.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    /// Waits until this node has applied the log entry that contains `position`.
    pub(crate) async fn wait_until_applied(&self, position: EventId) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.subscribe().wait_for(|newest| *newest >= position.index).await;
    }
}

impl EventBuffer {
    /// Adds the changes of the log entry at `index` as events, and leaves `changes` empty.
    fn add(&mut self, index: u64, changes: &mut Vec<Change>) {
        let changes = changes.drain(..);
        if index <= self.last_index {
            // Ignore this entry, because it was applied before this node began to collect events.
            return;
        }

        if index != self.last_index + 1 {
            // Some log entries were skipped, so discard the buffered events and start over. Either
            // a snapshot replaced those entries, or this node read their effects too slowly.
            self.events.clear();
            self.complete_after = EventId::after_log_entry(index - 1);
        }

        self.last_index = index;
        let numbered = (0..END_OF_ENTRY).zip(changes);
        self.events.extend(numbered.map(|(number, change)| (EventId { index, number }, change)));

        while self.events.len() > EVENTS_MAX
            && let Some((oldest_id, _)) = self.events.pop_front()
        {
            self.complete_after = oldest_id;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, tasks: &[u64]) -> Vec<LeaderHint> {
        let changed = tasks.iter().map(|task| LeaderHint::TaskChanged { task: TaskId(*task) });
        changed.chain([LeaderHint::Applied { index }]).collect()
    }

    /// Returns the tasks after a position, and where they end.
    fn after(events: &Events, position: &str, limit: usize) -> Option<(Vec<u64>, String)> {
        let (found, upto) = events.read_after(position.parse().unwrap(), limit)?;
        let tasks = found.iter().map(|(_, change)| change.task().0).collect();
        Some((tasks, upto.to_string()))
    }

    #[test]
    fn watcher_can_resume_after_any_event_id() {
        let events = Events::new(10);
        events.add(&[entry(11, &[1, 2]), entry(12, &[]), entry(13, &[3])].concat());
        let expect = |tasks: &[u64], upto: &str| Some((tasks.to_vec(), upto.to_owned()));
        assert_eq!(after(&events, "10", 9), expect(&[1, 2, 3], "13"));
        assert_eq!(after(&events, "10", 1), expect(&[1], "11.0"));
        assert_eq!(after(&events, "11.0", 9), expect(&[2, 3], "13"));
        assert_eq!(after(&events, "11", 9), expect(&[3], "13"));
        assert_eq!(after(&events, "13", 9), expect(&[], "13"));
        assert_eq!(after(&events, "9", 9), None, "before this node collected events");
        assert_eq!(events.newest_id().to_string(), "13");
    }

    #[test]
    fn after_a_gap_watchers_must_list_again() {
        let events = Events::new(10);
        events.add(&entry(9, &[7]));
        assert_eq!(after(&events, "10", 9), Some((vec![], "10".to_owned())));
        events.add(&entry(11, &[1]));
        events.add(&entry(20, &[2]));
        assert_eq!(after(&events, "11", 9), None);
        assert_eq!(after(&events, "19", 9), Some((vec![2], "20".to_owned())));
    }

    #[test]
    fn old_events_are_forgotten() {
        let events = Events::new(0);
        let tasks: Vec<u64> = (0..1000).collect();
        for index in 1..=101 {
            events.add(&entry(index, &tasks));
        }
        assert_eq!(events.buffer.lock().events.len(), EVENTS_MAX);
        assert_eq!(after(&events, "1.998", 1), None);
        assert_eq!(after(&events, "1.999", 1), Some((vec![0], "2.0".to_owned())));
        assert_eq!(after(&events, "1", 1), Some((vec![0], "2.0".to_owned())));
    }

    #[test]
    fn event_ids_round_trip_as_text_and_invalid_ones_are_rejected() {
        for text in ["17", "17.3", "0.0"] {
            assert_eq!(text.parse::<EventId>().unwrap().to_string(), text);
        }
        for text in ["", "x", "1.", ".1", "1.2.3", "-1", "18446744073709551616"] {
            assert!(text.parse::<EventId>().is_err(), "{text}");
        }
    }
}
