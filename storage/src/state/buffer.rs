//! The write-back buffer: the newest changes of the tables, before RocksDB gets them.
//!
//! Most changes are short-lived. A run is written when it is created, assigned and completed, and
//! enters and leaves three indexes on the way. Without the buffer, RocksDB would store, flush and
//! compact every version, and a tombstone for each index entry. With the buffer, RocksDB gets only
//! the last version of each key. It never sees a key that was created and then deleted within the
//! buffer.
//!
//! The buffer itself keeps all versions, numbered by their batch, so that a view stays consistent
//! while later batches are added.

use std::collections::BTreeMap;
use std::ops::Range;

use sched_core::tables::{Change, Changes, InlineKey, Pair, Table};

use crate::record::AppliedState;
use crate::rocks::CALL_INDEXES;

/// Estimated memory for one key in a B-tree. It is twice the key's size, because the tree's nodes
/// are about half full.
const MEMORY_BYTES_PER_KEY: usize = 2 * size_of::<InlineKey>();

/// The buffer counts as full once it holds this many deletions for one table. Deletions are limited
/// because a scan has to step over each deleted key. The tables in [`CALL_INDEXES`] are
/// exempt. Each call of a job causes four deletions there, which would soon fill the buffer, and
/// their frequent scans begin at a stored position instead of at the deleted keys.
const DELETIONS_MAX: usize = 4096;

/// Number of range deletions at which the buffer counts as full. They are limited because a read
/// has to check every deleted range.
const RANGE_DELETIONS_MAX: usize = 16;

/// A larger value keeps its allocation, because copying it would cost more than freeing it.
const COPIED_BYTES_MAX: usize = 16 * 1024;

/// Number of a batch in its buffer, from 1.
pub(super) type BatchNumber = usize;

/// The changes of consecutive batches.
#[derive(Default)]
pub(super) struct Buffer {
    /// For each table, maps a key to the index of its newest version in `versions`.
    keys: [BTreeMap<InlineKey, usize>; Table::ALL.len()],
    versions: Vec<KeyVersion>,
    /// The bytes of the small values, concatenated. Freeing one allocation is much faster than
    /// freeing an allocation per value.
    values: Vec<u8>,
    /// Deleted key ranges. Reads ignore any keys in these ranges that older buffers or the database
    /// still contain.
    ranges: Vec<DeletedRange>,

    /// For each table, the number of deletions that count towards [`DELETIONS_MAX`].
    deletions: [usize; Table::ALL.len()],
    /// Size of the keys and values.
    bytes: usize,
    batches: BatchNumber,
    applied: AppliedState,
}

struct KeyVersion {
    batch: BatchNumber,
    /// `None` for a deletion.
    value: Option<Value>,
    /// Index of the key's previous version in `Buffer::versions`.
    older: Option<usize>,
}

enum Value {
    /// A range of `Buffer::values`.
    Small(Range<usize>),
    /// A value above [`COPIED_BYTES_MAX`].
    Large(Vec<u8>),
}

/// A deletion of `from <= key < to`.
pub(super) struct DeletedRange {
    batch: BatchNumber,
    pub(super) table: Table,
    pub(super) from: Vec<u8>,
    pub(super) to: Vec<u8>,
}

/// The combined effect that all batches in a buffer have on one key.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum NetChange<'a> {
    Put(&'a [u8]),
    Deleted,
    /// This buffer's first change to the key was a write, and its last change was a deletion. The
    /// key most likely does not exist in the database either.
    Transient,
}

/// Parameters of a scan: up to `limit` pairs with `from <= key < to`.
#[derive(Clone, Copy)]
pub(super) struct ScanQuery<'a> {
    pub(super) table: Table,
    pub(super) from: &'a [u8],
    pub(super) to: &'a [u8],
    pub(super) limit: usize,
    pub(super) is_descending: bool,
}

/// Says whether a newer buffer has replaced or deleted a key.
pub(super) type IsKeyOverriddenFn<'a> = &'a dyn Fn(&[u8]) -> bool;

impl Buffer {
    /// Returns an empty buffer for the batches that follow the log position `applied`.
    pub(super) fn new(applied: AppliedState) -> Self {
        Self { applied, ..Self::default() }
    }

    /// Returns the empty buffer that takes over from `self`. The new buffer reserves a little more
    /// space than `self` uses, so it will probably need no reallocation.
    pub(super) fn new_next_buffer(&self) -> Self {
        Self {
            versions: Vec::with_capacity(self.versions.len() + self.versions.len() / 8),
            values: Vec::with_capacity(self.values.len() + self.values.len() / 8),
            ..Self::new(self.applied.clone())
        }
    }

    /// Returns the number of the newest batch, or 0 if the buffer is empty.
    pub(super) fn newest_batch_number(&self) -> BatchNumber {
        self.batches
    }

    /// Returns the log position after the newest batch.
    pub(super) fn applied(&self) -> &AppliedState {
        &self.applied
    }

    /// Whether this buffer is full. If it is, the next batch must go into a new buffer.
    pub(super) fn is_full(&self, bytes_max: usize) -> bool {
        let used_bytes = self.bytes + size_of_val(self.versions.as_slice());
        used_bytes >= bytes_max
            || self.ranges.len() >= RANGE_DELETIONS_MAX
            || self.deletions.iter().any(|count| *count >= DELETIONS_MAX)
    }

    /// Adds a batch.
    pub(super) fn add_batch(&mut self, changes: Changes, applied: &AppliedState) {
        self.batches += 1;
        self.applied.clone_from(applied);

        for change in changes {
            match change {
                Change::Put { table, key, value } => self.set(table, &key, Some(value)),
                Change::Delete { table, key } => self.set(table, &key, None),
                Change::DeleteRange { table, from, to } => self.delete_range(table, from, to),
            }
        }
    }

    /// Deletes the keys in `from..to` that this buffer holds, and records the range for the older
    /// layers.
    fn delete_range(&mut self, table: Table, from: Vec<u8>, to: Vec<u8>) {
        if from >= to {
            return;
        }

        let keys: Vec<Vec<u8>> = self.keys[table as usize]
            .range(InlineKey::new(&from)..InlineKey::new(&to))
            .map(|(key, _)| key.to_vec())
            .collect();
        for key in &keys {
            self.set(table, key, None);
        }

        self.ranges.push(DeletedRange { batch: self.batches, table, from, to });
    }

    /// Adds a version of a key to the newest batch. A `value` of `None` deletes the key.
    fn set(&mut self, table: Table, key: &[u8], value: Option<Vec<u8>>) {
        let version_index = self.versions.len();
        let older = self.keys[table as usize].insert(InlineKey::new(key), version_index);

        if older.is_none() {
            self.bytes += MEMORY_BYTES_PER_KEY.max(key.len());
        }
        if value.is_none() && !CALL_INDEXES.contains(&table) {
            self.deletions[table as usize] += 1;
        }

        let value = value.map(|bytes| self.store_value(bytes));
        self.versions.push(KeyVersion { batch: self.batches, value, older });
    }

    /// Counts a value towards the buffer's size, and copies it into `values` if it is small.
    fn store_value(&mut self, bytes: Vec<u8>) -> Value {
        self.bytes += bytes.len();
        if bytes.len() > COPIED_BYTES_MAX {
            return Value::Large(bytes);
        }

        let start = self.values.len();
        self.values.extend_from_slice(&bytes);
        Value::Small(start..self.values.len())
    }

    /// Returns the versions of a key, the newest first.
    fn key_versions(&self, newest: usize) -> impl Iterator<Item = &KeyVersion> {
        let newest_version = self.versions.get(newest);
        std::iter::successors(newest_version, |version| self.versions.get(version.older?))
    }

    /// Returns a key's value as of `batch`. Returns `Some(None)` if the key is deleted, and `None`
    /// if all its versions in this buffer come from later batches.
    fn value_at_batch(&self, newest: usize, batch: BatchNumber) -> Option<Option<&[u8]>> {
        let version = self.key_versions(newest).find(|version| version.batch <= batch)?;
        let value = match &version.value {
            Some(Value::Small(range)) => Some(&self.values[range.clone()]),
            Some(Value::Large(bytes)) => Some(bytes.as_slice()),
            None => None,
        };
        Some(value)
    }

    fn deleted_ranges_at_batch(
        &self,
        table: Table,
        batch: BatchNumber,
    ) -> impl Iterator<Item = &DeletedRange> {
        self.ranges.iter().filter(move |range| range.table == table && range.batch <= batch)
    }

    /// Returns the value of a key as of `batch`. Returns `Some(None)` if the key is deleted, and
    /// `None` if this buffer has not changed the key up to that batch.
    pub(super) fn get(
        &self,
        table: Table,
        key: &[u8],
        batch: BatchNumber,
    ) -> Option<Option<&[u8]>> {
        let newest = self.keys[table as usize].get(&InlineKey::new(key));
        if let Some(&newest) = newest
            && let Some(value) = self.value_at_batch(newest, batch)
        {
            return Some(value);
        }

        let is_in_deleted_range = self
            .deleted_ranges_at_batch(table, batch)
            .any(|range| range.from.as_slice() <= key && key < range.to.as_slice());
        if is_in_deleted_range { Some(None) } else { None }
    }

    /// Returns the key-value pairs in this buffer that match `query`, as of `batch`. The query's
    /// key range must not be empty.
    pub(super) fn scan(
        &self,
        query: ScanQuery<'_>,
        batch: BatchNumber,
        is_hidden: IsKeyOverriddenFn<'_>,
    ) -> Vec<Pair> {
        let keys = self.keys[query.table as usize]
            .range(InlineKey::new(query.from)..InlineKey::new(query.to));
        let visible_pair = |(key, newest): (&InlineKey, &usize)| {
            let value = self.value_at_batch(*newest, batch).flatten()?;
            let key = key.to_vec();
            if is_hidden(&key) { None } else { Some((key, value.to_vec())) }
        };

        if query.is_descending {
            keys.rev().filter_map(visible_pair).take(query.limit).collect()
        } else {
            keys.filter_map(visible_pair).take(query.limit).collect()
        }
    }

    /// Returns the parts of the query's key range that no range deletion covers as of `batch`. The
    /// parts are in scan order.
    pub(super) fn undeleted_ranges(
        &self,
        query: ScanQuery<'_>,
        batch: BatchNumber,
    ) -> Vec<Range<Vec<u8>>> {
        let mut deleted: Vec<&DeletedRange> =
            self.deleted_ranges_at_batch(query.table, batch).collect();
        deleted.sort_by_key(|range| &range.from);

        // Collect the part before each deleted range, and the part after the last one.
        let mut parts = Vec::new();
        let mut from = query.from;
        for range in deleted {
            let to = query.to.min(range.from.as_slice());
            parts.push(from.to_vec()..to.to_vec());
            from = from.max(&range.to);
        }
        parts.push(from.to_vec()..query.to.to_vec());

        parts.retain(|part| !part.is_empty());
        if query.is_descending {
            parts.reverse();
        }
        parts
    }

    /// Returns, in order, the keys in `from..to` that still have a value after this buffer's newest
    /// batch. The range must not be empty.
    pub(super) fn live_keys(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = Vec<u8>> + use<'_> {
        self.keys[table as usize]
            .range(InlineKey::new(from)..InlineKey::new(to))
            .filter(|(_, newest)| self.value_at_batch(**newest, self.batches).flatten().is_some())
            .map(|(key, _)| key.to_vec())
    }

    /// Returns the range deletions. They take effect before the [`net_changes`](Self::net_changes).
    pub(super) fn deleted_ranges(&self) -> &[DeletedRange] {
        &self.ranges
    }

    /// Returns the changed keys of a table, in order.
    pub(super) fn net_changes(
        &self,
        table: Table,
    ) -> impl Iterator<Item = (&InlineKey, NetChange<'_>)> {
        self.keys[table as usize].iter().map(|(key, newest)| (key, self.net_change(*newest)))
    }

    /// Returns the net change of the key whose newest version has the index `newest`.
    fn net_change(&self, newest: usize) -> NetChange<'_> {
        if let Some(value) = self.value_at_batch(newest, self.batches).flatten() {
            return NetChange::Put(value);
        }

        let oldest_version = self.key_versions(newest).last();
        let began_with_put = oldest_version.is_some_and(|version| version.value.is_some());
        if began_with_put { NetChange::Transient } else { NetChange::Deleted }
    }

    /// Returns an upper bound for the size of a RocksDB write batch that holds this buffer's
    /// changes. Range deletions are not counted.
    pub(super) fn batch_bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: Table = Table::Ready;

    fn change(key: u8, value: Option<u8>) -> Change {
        let table = TABLE;
        let key = vec![key];
        match value {
            Some(value) => Change::Put { table, key, value: vec![value] },
            None => Change::Delete { table, key },
        }
    }

    #[test]
    fn buffer_reduces_versions_of_a_key_to_one_net_change() {
        let table = [
            (&[Some(1), Some(2)][..], NetChange::Put(&[2])),
            (&[None, Some(3)], NetChange::Put(&[3])),
            (&[Some(1), None], NetChange::Transient),
            (&[None], NetChange::Deleted),
            (&[None, Some(1), None], NetChange::Deleted),
        ];
        for (values, expected) in table {
            let mut buffer = Buffer::new(AppliedState::default());
            for value in values {
                buffer.add_batch(vec![change(7, *value)], &AppliedState::default());
            }
            let outcomes: Vec<_> = buffer.net_changes(TABLE).map(|(_, outcome)| outcome).collect();
            assert_eq!(outcomes, [expected], "{values:?}");
        }
    }

    #[test]
    fn buffer_is_full_at_byte_deletion_or_range_limit() {
        let range = Change::DeleteRange { table: TABLE, from: vec![1], to: vec![2] };
        for (change, bytes_max, expected) in [
            (change(7, Some(1)), MEMORY_BYTES_PER_KEY + 10 * (1 + size_of::<KeyVersion>()), 10),
            (change(7, None), usize::MAX, DELETIONS_MAX),
            (range, usize::MAX, RANGE_DELETIONS_MAX),
        ] {
            let mut buffer = Buffer::new(AppliedState::default());
            while !buffer.is_full(bytes_max) && buffer.newest_batch_number() <= expected {
                buffer.add_batch(vec![change.clone()], &AppliedState::default());
            }
            assert_eq!(buffer.newest_batch_number(), expected, "{change:?}");
        }
    }
}
