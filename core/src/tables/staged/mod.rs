//! Buffers changes in memory on top of a view, the *base*. Reads see these *staged* changes
//! immediately. The base itself is never written.
//!
//! One staged view serves a batch of log entries, each of which has many commands:
//!
//! 1. `begin_entry` starts the hash and the count of an entry's changes. Replicas compare such
//!    hashes to detect that they have diverged, and `apply` limits its work by the count.
//! 2. Before a command, a *savepoint* makes the earlier changes final. If the command is rejected,
//!    `rollback` returns to that savepoint, so that the command changes nothing.
//! 3. `into_changes` returns all changes, for the store to write atomically.
//!
//! A read looks at the staged writes first, then at the deleted ranges, and last at the base.

mod writes;

use std::collections::BTreeMap;

use writes::Writes;

use super::{Pair, Table, View};
use crate::error::StorageFault;
use crate::hash::splitmix64_finalize;
use crate::limits::BYTES_PER_CHANGE;

/// The value that is hashed for a deletion. No real value is three bytes long, so a deletion hashes
/// differently from every write.
const DELETION_PLACEHOLDER: [u8; 3] = [0; 3];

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
        let (Self::Put { table, .. }
        | Self::Delete { table, .. }
        | Self::DeleteRange { table, .. }) = self;
        *table
    }
}

/// Changes for one atomic batch, in order.
pub type Changes = Vec<Change>;

/// A view with staged changes on top.
///
/// Deleting a range also deletes the staged keys inside it, so that all range deletions can be
/// written before all other changes.
pub struct StagedView<V: ?Sized> {
    /// The staged writes, by table.
    writes: [Writes; Table::ALL.len()],
    /// The staged range deletions, oldest first.
    ranges: Vec<DeletedRange>,
    /// Hash of the changes that the current log entry has made, in order. Changes are hashed per
    /// entry instead of per write batch, so that the hash does not depend on which entries share a
    /// batch.
    changes_hash: u64,
    /// The state at the last [`savepoint`](Self::savepoint()).
    savepoint: Savepoint,
    /// Number of changes that the current log entry has made, including changes that were rolled
    /// back. Writing a large record counts as several changes.
    change_count: usize,
    /// The underlying view. It must be the last field, so that `apply` can borrow any staged view
    /// as `StagedView<dyn View>`.
    base: V,
}

/// A staged deletion of every key with `from <= key < to`.
struct DeletedRange {
    table: Table,
    from: Vec<u8>,
    to: Vec<u8>,
}

/// The state to which a rollback returns, apart from the writes of each table.
#[derive(Default)]
struct Savepoint {
    /// The value of `StagedView::changes_hash`.
    changes_hash: u64,
    /// The length of `StagedView::ranges`.
    range_count: usize,
}

/// The order in which a scan returns keys.
#[derive(Clone, Copy)]
enum Direction {
    Ascending,
    Descending,
}

impl<V: View + ?Sized> StagedView<V> {
    /// Starts a new log entry. This resets [`changes_hash`](Self::changes_hash()) and
    /// [`change_count`](Self::change_count()), so that they cover only the new entry.
    pub(crate) fn begin_entry(&mut self) {
        self.changes_hash = 0;
        self.change_count = 0;
        self.savepoint();
    }

    /// Returns how many changes the current log entry has made. The number is the same on every
    /// replica.
    pub(crate) fn change_count(&self) -> usize {
        self.change_count
    }

    /// Returns a hash of the changes that the current log entry has made, or 0 if it has made no
    /// changes. Replicas with the same tables compute the same hash.
    pub(crate) fn changes_hash(&self) -> u64 {
        self.changes_hash
    }

    /// Counts a change and adds it to the hash. Instead of the whole value, only its length and its
    /// trailing checksum are hashed, because the checksum already covers the contents.
    fn count_and_hash_change(&mut self, table: Table, key: &[u8], value: &[u8]) {
        let checksum = value.last_chunk().map_or(0, |end| u32::from_le_bytes(*end));
        let key_and_checksum = (u64::from(crc32c::crc32c(key)) << 32) | u64::from(checksum);
        let length_and_table = ((value.len() as u64 + 1) << 8) | table as u64;

        self.changes_hash = splitmix64_finalize(self.changes_hash ^ key_and_checksum);
        self.changes_hash = splitmix64_finalize(self.changes_hash ^ length_and_table);
        self.change_count += 1 + value.len() / BYTES_PER_CHANGE;
    }

    /// Sets a key.
    pub fn put(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.count_and_hash_change(table, &key, &value);
        self.writes[table as usize].push(key, Some(value));
    }

    /// Removes a key.
    pub fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.count_and_hash_change(table, &key, &DELETION_PLACEHOLDER);
        self.writes[table as usize].push(key, None);
    }

    /// Removes every key with `from <= key < to`.
    ///
    /// Call this sparingly, because it is slow: after each range deletion, the next read makes
    /// RocksDB sort all range deletions in the table's write buffer.
    pub fn delete_range(&mut self, table: Table, from: Vec<u8>, to: Vec<u8>) {
        if from >= to {
            return;
        }

        // The range deletion is written before the staged writes, so it would not remove them.
        let writes = &mut self.writes[table as usize];
        let staged_keys: Vec<Vec<u8>> = writes
            .range(&from, &to)
            .into_iter()
            .filter(|(_, value)| value.is_some())
            .map(|(key, _)| key.clone())
            .collect();
        for key in staged_keys {
            writes.push(key, None);
        }

        self.count_and_hash_change(table, &from, &to);
        self.ranges.push(DeletedRange { table, from, to });
    }

    /// Marks the changes staged so far as final, so that `rollback` does not undo them. Called
    /// after a command was applied.
    pub fn savepoint(&mut self) {
        for writes in &mut self.writes {
            writes.savepoint();
        }
        self.savepoint =
            Savepoint { changes_hash: self.changes_hash, range_count: self.ranges.len() };
    }

    /// Undoes all changes since the last [`savepoint`](Self::savepoint()). This is used when a
    /// command is rejected.
    pub fn rollback(&mut self) {
        for writes in &mut self.writes {
            writes.rollback();
        }
        self.changes_hash = self.savepoint.changes_hash;
        self.ranges.truncate(self.savepoint.range_count);
    }

    fn in_deleted_range(&self, table: Table, key: &[u8]) -> bool {
        self.ranges.iter().any(|range| {
            range.table == table && key >= range.from.as_slice() && key < range.to.as_slice()
        })
    }

    /// Returns up to `limit` pairs with `from <= key < to`, from the underlying view and from the
    /// staged writes.
    fn scan_merged(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
        direction: Direction,
    ) -> Result<Vec<Pair>, StorageFault> {
        if from >= to || limit == 0 {
            return Ok(Vec::new());
        }

        let staged = self.writes[table as usize].range(from, to);
        if staged.is_empty() && self.ranges.iter().all(|range| range.table != table) {
            return self.scan_base(table, from, to, limit, direction);
        }

        let mut merged = self.scan_unchanged(table, from, to, limit, direction, staged.len())?;

        // Add the staged values, even if their keys lie beyond the last page that was read from the
        // base view. Such keys do no harm: if the base view has unread pairs, `merged` already
        // holds `limit` entries, and `take(limit)` below drops the extra keys.
        let staged_pairs = staged
            .into_iter()
            .filter_map(|(key, value)| value.clone().map(|value| (key.clone(), value)));
        match direction {
            Direction::Ascending => {
                merged.extend(staged_pairs.take(limit));
                Ok(merged.into_iter().take(limit).collect())
            }
            Direction::Descending => {
                merged.extend(staged_pairs.rev().take(limit));
                Ok(merged.into_iter().rev().take(limit).collect())
            }
        }
    }

    /// Reads the underlying view page by page, and leaves out the keys that staged changes have
    /// deleted or replaced. Stops when it has at least `limit` pairs, or at the end of the range.
    /// `staged_count` is the number of keys in the range that have a staged write.
    fn scan_unchanged(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
        direction: Direction,
        staged_count: usize,
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, StorageFault> {
        let writes = &self.writes[table as usize];
        let mut unchanged = BTreeMap::new();
        let mut unread_from = from.to_vec();
        let mut unread_to = to.to_vec();

        // The first page is short, because the staged writes often lie behind it.
        let mut page_size = limit;
        loop {
            let page = self.scan_base(table, &unread_from, &unread_to, page_size, direction)?;
            let is_full = page.len() == page_size;

            // The next page continues just beyond the last key of this one. The smallest key after
            // a given key is that key with a zero byte added.
            if is_full && let Some((last_key, _)) = page.last() {
                match direction {
                    Direction::Ascending => {
                        unread_from = last_key.clone();
                        unread_from.push(0);
                    }
                    Direction::Descending => unread_to = last_key.clone(),
                }
            }

            for (key, value) in page {
                let is_changed = self.in_deleted_range(table, &key) || writes.get(&key).is_some();
                if !is_changed {
                    unchanged.insert(key, value);
                }
            }

            if !is_full || unchanged.len() >= limit {
                return Ok(unchanged);
            }
            page_size = limit.saturating_add(staged_count);
        }
    }

    /// Scans the underlying view, without the staged changes.
    fn scan_base(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
        direction: Direction,
    ) -> Result<Vec<Pair>, StorageFault> {
        match direction {
            Direction::Ascending => self.base.scan(table, from, to, limit),
            Direction::Descending => self.base.scan_back(table, from, to, limit),
        }
    }
}

impl<V> StagedView<V> {
    /// Returns a view without staged changes.
    pub fn new(base: V) -> Self {
        Self {
            base,
            writes: Default::default(),
            ranges: Vec::new(),
            changes_hash: 0,
            savepoint: Savepoint::default(),
            change_count: 0,
        }
    }

    /// Returns the staged changes, range deletions first. If a key appears several times, its last
    /// change wins.
    pub fn into_changes(self) -> Changes {
        let write_count: usize = self.writes.iter().map(Writes::len).sum();
        let mut changes = Vec::with_capacity(self.ranges.len() + write_count);

        for DeletedRange { table, from, to } in self.ranges {
            changes.push(Change::DeleteRange { table, from, to });
        }

        for (table, writes) in Table::ALL.into_iter().zip(self.writes) {
            changes.extend(writes.finish().map(|(key, value)| match value {
                Some(value) => Change::Put { table, key, value },
                None => Change::Delete { table, key },
            }));
        }
        changes
    }
}

impl<V: View + ?Sized> View for StagedView<V> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
        if let Some((_, staged)) = self.writes[table as usize].get(key) {
            return Ok(staged.clone());
        }
        if self.in_deleted_range(table, key) {
            return Ok(None);
        }
        self.base.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.scan_merged(table, from, to, limit, Direction::Ascending)
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.scan_merged(table, from, to, limit, Direction::Descending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::{LogPosition, apply_entry};
    use crate::command::{Command, CommandWithOrigin, Entry};
    use crate::limits::COMPARE_INTERVAL_ENTRIES;
    use crate::tables::{Key, MemTables, SchedulerMetadata, read_record};
    use crate::time::Timestamp;

    fn entry(message: &str) -> Entry {
        let commands = [
            Command::Start,
            // The second one is rejected.
            Command::Shutdown { message: message.to_owned() },
            Command::Shutdown { message: "again".into() },
            Command::DrainWorker { worker: message.to_owned(), note: String::new() },
        ];
        Entry {
            term: 1,
            epoch: 0,
            now: Timestamp::from_millis(5000),
            items: commands.into_iter().map(CommandWithOrigin::from_leader).collect(),
        }
    }

    /// Applies the entries in batches of `batch`, and returns the counters.
    fn apply(entries: &[Entry], batch: usize) -> SchedulerMetadata {
        let mut tables = MemTables::new();
        let mut index = COMPARE_INTERVAL_ENTRIES - 2;
        for batch in entries.chunks(batch) {
            let mut staged = StagedView::new(&tables);
            for entry in batch {
                index += 1;
                apply_entry(&mut staged, LogPosition { index, term: 1 }, entry).unwrap();
            }
            let changes = staged.into_changes();
            tables.write(changes);
        }
        read_record(&tables, &Key::Meta).unwrap().unwrap()
    }

    #[test]
    fn history_hash_depends_on_changes_but_not_on_batching() {
        let entries = ["a", "b", "c"].map(entry);
        let one = apply(&entries, 1);
        assert_eq!(one, apply(&entries, 3));
        let points = one.compare.map(|point| point.index);
        assert_eq!(points, [0, 0, 0, COMPARE_INTERVAL_ENTRIES], "one point for each interval");
        let other = apply(&["a", "x", "c"].map(entry), 1);
        assert_ne!(one.compare, other.compare);
        assert_ne!(one.history, other.history);
    }
}
