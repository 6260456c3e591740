//! Staged changes on top of a view: readable at once, written in one batch, rolled back when a command is rejected.

use super::inline_key::InlineKey;
use super::{Pair, Table, View};
use crate::command::Fault;
use crate::hash::Fnv;
use std::collections::BTreeMap;

/// A change to a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Sets a key.
    Put {
        /// The table.
        table: Table,
        /// The key.
        key: Vec<u8>,
        /// The value.
        value: Vec<u8>,
    },
    /// Removes a key.
    Delete {
        /// The table.
        table: Table,
        /// The key.
        key: Vec<u8>,
    },
    /// Removes every key with `from <= key < to`.
    DeleteRange {
        /// The table.
        table: Table,
        /// First key.
        from: Vec<u8>,
        /// First key after the range.
        to: Vec<u8>,
    },
}

impl Change {
    /// Returns the table that is changed.
    pub fn table(&self) -> Table {
        let (Self::Put { table, .. } | Self::Delete { table, .. } | Self::DeleteRange { table, .. }) = self;
        *table
    }
}

/// Changes for one atomic batch, in order.
pub type Changes = Vec<Change>;

type Overlay = BTreeMap<InlineKey, Option<Vec<u8>>>;

/// A view with staged changes on top.
///
/// Deleting a range also drops the staged changes inside it, so that all range deletions can be written before all other changes.
pub struct Staged<V> {
    base: V,
    overlay: [Overlay; Table::ALL.len()],
    ranges: Vec<(Table, Vec<u8>, Vec<u8>)>,
    undo: Vec<Undo>,
    /// Hash of the changes of the current entry, in order. Unlike the changes in a batch, they do not depend on which entries share it.
    written: Fnv,
    /// The same at the last [`mark`](Self::mark).
    kept: Fnv,
    /// Number of changes of the current entry, including those that were undone.
    changes: usize,
}

enum Undo {
    Key(Table, InlineKey, Option<Option<Vec<u8>>>),
    Range,
}

impl<V: View> Staged<V> {
    /// Returns a view without staged changes.
    pub fn new(base: V) -> Self {
        Self {
            base,
            overlay: Table::ALL.map(|_| Overlay::new()),
            ranges: Vec::new(),
            undo: Vec::new(),
            written: Fnv::default(),
            kept: Fnv::default(),
            changes: 0,
        }
    }

    /// Begins an entry: [`written`](Self::written) and [`changes`](Self::changes) cover the changes from here on.
    pub(crate) fn begin_entry(&mut self) {
        (self.written, self.kept) = (Fnv::default(), Fnv::default());
        self.changes = 0;
    }

    /// Returns the number of changes of the current entry. Like their hash, it is the same on every replica.
    pub(crate) fn changes(&self) -> usize {
        self.changes
    }

    /// Returns a hash of the changes of the current entry. Every replica that has the same tables has the same hash.
    pub(crate) fn written(&self) -> u64 {
        self.written.finish()
    }

    /// Counts a change and adds it to the hash. Of a record, its length and the checksum at its end are enough.
    fn note(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.written.add(&[table as u8]);
        self.written.add(key);
        self.written.add(&(value.len() as u64).to_be_bytes());
        self.written.add(&value[value.len().saturating_sub(4)..]);
        self.changes += 1;
    }

    /// Sets a key.
    pub fn put(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.set(table, key, Some(value));
    }

    /// Removes a key.
    pub fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.set(table, key, None);
    }

    fn set(&mut self, table: Table, key: Vec<u8>, value: Option<Vec<u8>>) {
        match &value {
            Some(value) => self.note(table, &key, value),
            // No value has this length.
            None => self.note(table, &key, &[0xff; 3]),
        }
        let key = InlineKey::new(&key);
        let before = self.overlay[table as usize].insert(key.clone(), value);
        self.undo.push(Undo::Key(table, key, before));
    }

    /// Removes every key with `from <= key < to`.
    ///
    /// Use it at most once in a command. After each range deletion, the next read makes RocksDB sort all those in the table's write buffer.
    pub fn delete_range(&mut self, table: Table, from: Vec<u8>, to: Vec<u8>) {
        if from >= to {
            return;
        }
        let overlay = &mut self.overlay[table as usize];
        let bounds = InlineKey::new(&from)..InlineKey::new(&to);
        let inside: Vec<InlineKey> = overlay.range(bounds).map(|(key, _)| key.clone()).collect();
        for key in inside {
            let before = overlay.remove(&key);
            self.undo.push(Undo::Key(table, key, before));
        }
        self.note(table, &from, &to);
        self.ranges.push((table, from, to));
        self.undo.push(Undo::Range);
    }

    /// Keeps what is staged so far: the command was applied.
    pub fn mark(&mut self) {
        self.undo.clear();
        self.kept = self.written;
    }

    /// Undoes everything since the last [`mark`](Self::mark): the command was rejected.
    pub fn rollback(&mut self) {
        self.written = self.kept;
        while let Some(step) = self.undo.pop() {
            match step {
                Undo::Key(table, key, Some(before)) => {
                    self.overlay[table as usize].insert(key, before);
                }
                Undo::Key(table, key, None) => {
                    self.overlay[table as usize].remove(&key);
                }
                Undo::Range => {
                    self.ranges.pop();
                }
            }
        }
    }

    /// Whether nothing is staged.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.overlay.iter().all(BTreeMap::is_empty)
    }

    /// Returns the staged changes, range deletions first.
    pub fn into_changes(self) -> Changes {
        let mut changes = Vec::with_capacity(self.ranges.len() + self.overlay.iter().map(Overlay::len).sum::<usize>());
        for (table, from, to) in self.ranges {
            changes.push(Change::DeleteRange { table, from, to });
        }
        for (table, overlay) in Table::ALL.into_iter().zip(self.overlay) {
            for (key, value) in overlay {
                let key = key.to_vec();
                changes.push(match value {
                    Some(value) => Change::Put { table, key, value },
                    None => Change::Delete { table, key },
                });
            }
        }
        changes
    }

    fn in_deleted_range(&self, table: Table, key: &[u8]) -> bool {
        self.ranges
            .iter()
            .any(|(t, from, to)| *t == table && key >= from.as_slice() && key < to.as_slice())
    }

    fn merged(&self, table: Table, from: &[u8], to: &[u8], limit: usize, back: bool) -> Result<Vec<Pair>, Fault> {
        if from >= to || limit == 0 {
            return Ok(Vec::new());
        }
        let overlay = &self.overlay[table as usize];
        let over: Vec<_> = overlay.range(InlineKey::new(from)..InlineKey::new(to)).collect();
        if over.is_empty() && self.ranges.iter().all(|(t, ..)| *t != table) {
            return if back {
                self.base.scan_back(table, from, to, limit)
            } else {
                self.base.scan(table, from, to, limit)
            };
        }
        // Reads the base page by page, leaves out deleted and replaced keys, and adds the staged values.
        let mut merged: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
        let (mut low, mut high) = (from.to_vec(), to.to_vec());
        loop {
            let want = limit.saturating_add(over.len());
            let page = if back {
                self.base.scan_back(table, &low, &high, want)?
            } else {
                self.base.scan(table, &low, &high, want)?
            };
            let full = page.len() == want;
            if let (true, Some((last, _))) = (full, page.last()) {
                if back {
                    high = last.clone();
                } else {
                    low = last.clone();
                    low.push(0);
                }
            }
            for (key, value) in page {
                let hidden = self.in_deleted_range(table, &key) || overlay.contains_key(&InlineKey::new(&key));
                if !hidden {
                    merged.insert(key, value);
                }
            }
            if !full || merged.len() >= limit {
                break;
            }
        }
        // Staged keys beyond the last page are cut off below, unless the base has no more pairs.
        for (key, value) in over {
            if let Some(value) = value {
                merged.insert(key.to_vec(), value.clone());
            }
        }
        Ok(if back {
            merged.into_iter().rev().take(limit).collect()
        } else {
            merged.into_iter().take(limit).collect()
        })
    }
}

impl<V: View> View for Staged<V> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        if let Some(staged) = self.overlay[table as usize].get(&InlineKey::new(key)) {
            return Ok(staged.clone());
        }
        if self.in_deleted_range(table, key) {
            return Ok(None);
        }
        self.base.get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, Fault> {
        self.merged(table, from, to, limit, false)
    }

    fn scan_back(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, Fault> {
        self.merged(table, from, to, limit, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::{Position, apply_entry, read_record};
    use crate::codec::Kind;
    use crate::command::{Command, Entry, Item};
    use crate::limits::COMPARE_ENTRIES;
    use crate::tables::{Key, MemTables, Meta};
    use crate::time::Timestamp;

    fn entry(message: &str) -> Entry {
        let commands = [
            Command::Start,
            // The second one is rejected.
            Command::Shutdown {
                message: message.to_owned(),
            },
            Command::Shutdown {
                message: "again".into(),
            },
            Command::DrainWorker {
                worker: message.to_owned(),
                note: String::new(),
            },
        ];
        Entry {
            term: 1,
            now: Timestamp::from_millis(5000),
            items: commands.into_iter().map(Item::internal).collect(),
        }
    }

    /// Applies entries, with so many in a batch, and returns the counters.
    fn apply(entries: &[Entry], batch: usize) -> Meta {
        let mut tables = MemTables::new();
        let mut index = COMPARE_ENTRIES - 2;
        for batch in entries.chunks(batch) {
            let mut staged = Staged::new(&tables);
            for entry in batch {
                index += 1;
                apply_entry(&mut staged, Position { index, term: 1 }, entry).unwrap();
            }
            let changes = staged.into_changes();
            tables.write(changes);
        }
        read_record(&tables, &Key::Meta, Kind::Meta).unwrap().unwrap()
    }

    #[test]
    fn the_history_depends_on_the_changes_and_not_on_the_batches() {
        let entries = ["a", "b", "c"].map(entry);
        let one = apply(&entries, 1);
        assert_eq!(one, apply(&entries, 3));
        let points = one.compare.map(|point| point.index);
        assert_eq!(points, [0, 0, 0, COMPARE_ENTRIES], "one point for each interval");
        let other = apply(&["a", "x", "c"].map(entry), 1);
        assert_ne!(one.compare, other.compare);
        assert_ne!(one.history, other.history);
    }
}
