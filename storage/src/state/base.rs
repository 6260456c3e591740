//! The bottom layer of every view: the tables as RocksDB holds them at one moment. The write-back
//! buffers are layered on top of it.
//!
//! RocksDB stores a deletion as a *tombstone*, which scans must step over until a compaction drops
//! it. This layer never changes, so it can remember where there are no keys, in two ways:
//!
//! - A [gap](super::gaps) is an empty range in which a scan has met many tombstones. Later scans
//!   jump over it. A table can have several gaps, and the next base layer inherits them.
//! - The *vacant* range of a table surrounds the first key that a lookup did not find. Later
//!   lookups within it need no database read. It is not inherited.
//!
//! A *snapshot* in this file is RocksDB's consistent read view, not a Raft snapshot.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rocksdb::perf::PerfContext;
use rocksdb::{DBRawIterator, PerfMetric, ReadOptions, ReadTier, Snapshot};
use sched_core::tables::{Pair, Table};

use super::buffer::{Buffer, IsKeyOverriddenFn, NetChange, ScanQuery};
use super::db::StateDb;
use super::gaps::{EmptyKeyRanges, FoundEmptyRange, GAP_TOMBSTONES_MIN, successor_key};
use crate::error::Result;

self_cell::self_cell!(
    /// A RocksDB snapshot together with its database, in one owned value.
    struct OwnedSnapshot {
        owner: Arc<StateDb>,
        #[not_covariant]
        dependent: Snapshot,
    }
);

/// A key that sorts after all keys in the tables. Lookups for this key or a greater key bypass the
/// vacant range.
const KEY_UPPER_BOUND: [u8; 40] = [0xff; 40];

/// Maximum number of consecutive tombstones (deletion markers) that a quick, memory-only read may
/// skip. Skipping this many takes about 0.1 ms.
const TOMBSTONE_SKIPS_MAX: u64 = 1000;

type EmptyRangesByTable = [Arc<EmptyKeyRanges>; Table::ALL.len()];

/// Whether a read may access the disk or only memory.
#[derive(Clone, Copy)]
pub(super) enum ReadScope {
    Disk,
    /// Reads only from the write buffers and the block cache. The read fails if it needs the disk,
    /// or has to skip too many tombstones.
    Memory,
}

/// An immutable snapshot of the database. If the tables are replaced, the old tables stay on disk
/// until this value is dropped.
pub(super) struct DatabaseSnapshotLayer {
    /// Options for single-key reads, indexed by [`ReadScope`]. They refer to `snapshot` and must be
    /// dropped first, so this field is declared before `snapshot`.
    options: [ReadOptions; 2],
    snapshot: OwnedSnapshot,
    gaps: Mutex<EmptyRangesByTable>,
    /// For each table, a key range that is known to be empty. The range is recorded the first time
    /// that a lookup finds nothing, and surrounds the missing key. Nearly all later lookups for
    /// missing keys fall into this range, because new keys, such as request keys, are mostly
    /// ordered by time. Those lookups need no database read.
    vacant: [OnceLock<Range<Vec<u8>>>; Table::ALL.len()],
}

impl DatabaseSnapshotLayer {
    /// Takes a snapshot of the database's current contents.
    pub(super) fn new(db: Arc<StateDb>) -> Result<Self> {
        let snapshot = OwnedSnapshot::try_new(db, |db| db.db().map(|db| db.snapshot()))?;
        let options = [ReadScope::Disk, ReadScope::Memory]
            .map(|scope| snapshot_read_options(&snapshot, scope));
        Ok(Self { options, snapshot, gaps: Mutex::default(), vacant: Default::default() })
    }

    pub(super) fn db(&self) -> &Arc<StateDb> {
        self.snapshot.borrow_owner()
    }

    /// Writes a buffer to the database in one batch, and returns a snapshot of the result. The
    /// database must not have changed since `self` was taken.
    pub(super) fn write(&self, buffer: &Buffer) -> Result<Self> {
        let db = self.db();
        db.adapt_compactions()?;

        let mut batch = StateDb::new_write_batch(buffer.batch_bytes(), buffer.applied());

        // Range deletions take effect before the changes of single keys.
        for range in buffer.deleted_ranges() {
            let cf = db.table_column_family(range.table)?;
            batch.delete_range_cf(cf, &range.from, &range.to);
        }

        let mut key = Vec::new();
        for table in Table::ALL {
            let cf = db.table_column_family(table)?;
            let mut next_stored = Vec::new();

            for (inline_key, change) in buffer.net_changes(table) {
                inline_key.copy_to(&mut key);
                match change {
                    NetChange::Put(value) => batch.put_cf(cf, &key, value),
                    NetChange::Deleted => batch.delete_cf(cf, &key),
                    NetChange::Transient => {
                        // Skip the deletion if the key is not in the database, because this lookup
                        // costs less than writing a tombstone.
                        let is_stored = self.contains(table, &key, &mut next_stored)?;
                        if is_stored {
                            batch.delete_cf(cf, &key);
                        }
                    }
                }
            }
        }

        db.write(batch)?;
        Self::new(db.clone())
    }

    /// Whether a table has `key`. Successive calls must pass ascending keys, and the same
    /// `next_stored`, which is empty at first.
    ///
    /// Some tables are queues that runs enter and soon leave, so many keys that never reached the
    /// database lie side by side. For these tables, one search finds the next stored key, which
    /// `next_stored` remembers. All keys before it are then known to be absent without a read.
    fn contains(&self, table: Table, key: &[u8], next_stored: &mut Vec<u8>) -> Result<bool> {
        let is_queue =
            matches!(table, Table::Calls | Table::Backlog | Table::Ready | Table::Running);
        if !is_queue || key >= KEY_UPPER_BOUND.as_slice() {
            let value = self.get(table, key, ReadScope::Disk)?;
            return Ok(value.is_some());
        }

        if next_stored.as_slice() < key {
            let query = ScanQuery {
                table,
                from: key,
                to: &KEY_UPPER_BOUND,
                limit: 1,
                is_descending: false,
            };
            let next_pair = self.scan(query, &hides_no_key, ReadScope::Disk)?.pop();
            *next_stored = match next_pair {
                Some((next_key, _)) => next_key,
                None => KEY_UPPER_BOUND.to_vec(),
            };
        }

        Ok(next_stored == key)
    }

    /// Copies the key ranges that scans found to be empty in the `previous` snapshot. If the buffer
    /// `written` has since added a key inside such a range, the range is split at that key.
    pub(super) fn inherit_empty_ranges(&self, previous: &Self, written: &Buffer) {
        let previous_gaps = previous.gaps.lock().clone();
        let remaining_gaps = Table::ALL.map(|table| {
            let gaps = &previous_gaps[table as usize];
            gaps.split_at_keys(|from, to| written.live_keys(table, from, to))
        });
        *self.gaps.lock() = remaining_gaps.map(Arc::new);
    }

    /// Returns the value of a key. The first lookup of a missing key in a table also caches the
    /// empty range around that key.
    pub(super) fn get(
        &self,
        table: Table,
        key: &[u8],
        scope: ReadScope,
    ) -> Result<Option<Vec<u8>>> {
        let vacant = &self.vacant[table as usize];
        if let Some(range) = vacant.get()
            && range.start.as_slice() <= key
            && key < range.end.as_slice()
        {
            return Ok(None);
        }

        let db = self.db();
        let options = &self.options[scope as usize];
        let value = db
            .db()?
            .get_cf_opt(db.table_column_family(table)?, key, options)
            .map_err(|error| db.convert_error("read the tables", &error))?;

        let is_first_miss = value.is_none() && vacant.get().is_none();
        if is_first_miss && key < KEY_UPPER_BOUND.as_slice() {
            let range = match (self.empty_range_around(table, key, scope), scope) {
                (Ok(range), _) => range,
                (Err(error), ReadScope::Memory) => return Err(error),
                // Ignore the error, and assume that any key may exist. The search for an empty
                // range probably failed because it met too many tombstones. If the cause was a
                // damaged file, a later read of that file will report the damage.
                (Err(_), ReadScope::Disk) => Range::default(),
            };
            // Ignore the error, which only means that another thread has cached a range meanwhile.
            let _ = vacant.set(range);
        }

        Ok(value)
    }

    /// Given a `key` that does not exist, returns the empty range between the stored keys before
    /// and after it.
    fn empty_range_around(
        &self,
        table: Table,
        key: &[u8],
        scope: ReadScope,
    ) -> Result<Range<Vec<u8>>> {
        let backward = ScanQuery { table, from: &[], to: key, limit: 1, is_descending: true };
        let start = match self.nearest_key(backward, scope)? {
            Some(previous_key) => successor_key(&previous_key),
            None => Vec::new(),
        };

        let forward =
            ScanQuery { table, from: key, to: &KEY_UPPER_BOUND, limit: 1, is_descending: false };
        let end = match self.nearest_key(forward, scope)? {
            Some(next_key) => next_key,
            None => KEY_UPPER_BOUND.to_vec(),
        };

        Ok(start..end)
    }

    /// Returns the key that a `query` for one pair finds. Fails if the scan would have to skip too
    /// many tombstones.
    fn nearest_key(&self, query: ScanQuery<'_>, scope: ReadScope) -> Result<Option<Vec<u8>>> {
        let mut options = snapshot_read_options(&self.snapshot, scope);
        options.set_max_skippable_internal_keys(TOMBSTONE_SKIPS_MAX);

        let mut pairs = self.scan_with(options, query, &hides_no_key)?;
        Ok(pairs.pop().map(|(key, _)| key))
    }

    /// Returns the key-value pairs that match `query`, except for keys that a newer layer overrides
    /// (`is_hidden`). Caches the empty key ranges that the scan finds.
    pub(super) fn scan(
        &self,
        query: ScanQuery<'_>,
        is_hidden: IsKeyOverriddenFn<'_>,
        scope: ReadScope,
    ) -> Result<Vec<Pair>> {
        let options = snapshot_read_options(&self.snapshot, scope);
        self.scan_with(options, query, is_hidden)
    }

    /// Like [`scan`](Self::scan), but with the given read options.
    fn scan_with(
        &self,
        mut options: ReadOptions,
        query: ScanQuery<'_>,
        is_hidden: IsKeyOverriddenFn<'_>,
    ) -> Result<Vec<Pair>> {
        let db = self.db();
        options.set_iterate_range(query.from.to_vec()..query.to.to_vec());
        let known_gaps = self.gaps.lock()[query.table as usize].clone();

        let iterator = db.db()?.raw_iterator_cf_opt(db.table_column_family(query.table)?, options);
        let mut scan = Scan {
            iterator,
            query,
            is_hidden,
            found_gaps: Vec::new(),
            counters: PerfContext::default(),
        };
        let pairs = if query.is_descending {
            scan.backward(&known_gaps)
        } else {
            scan.forward(&known_gaps)
        };

        // Check the status, because the iterator stops both at the end of the range and when a read
        // fails.
        scan.iterator.status().map_err(|error| db.convert_error("scan the tables", &error))?;

        if !scan.found_gaps.is_empty() {
            let mut gaps_by_table = self.gaps.lock();
            let gaps = Arc::make_mut(&mut gaps_by_table[query.table as usize]);
            gaps.insert_all(scan.found_gaps);
        }
        Ok(pairs)
    }
}

/// The filter for a scan of this layer alone, in which no buffer overrides a key.
fn hides_no_key(_key: &[u8]) -> bool {
    false
}

fn snapshot_read_options(snapshot: &OwnedSnapshot, scope: ReadScope) -> ReadOptions {
    let mut options = ReadOptions::default();
    if let ReadScope::Memory = scope {
        options.set_read_tier(ReadTier::BlockCache);
        options.set_max_skippable_internal_keys(TOMBSTONE_SKIPS_MAX);
    }
    snapshot.with_dependent(|_, snapshot| options.set_snapshot(snapshot));
    options
}

/// A scan in progress.
struct Scan<'a> {
    iterator: DBRawIterator<'a>,
    query: ScanQuery<'a>,
    is_hidden: IsKeyOverriddenFn<'a>,
    found_gaps: Vec<FoundEmptyRange>,
    /// RocksDB's performance counters for this thread. They are enabled by default.
    counters: PerfContext,
}

impl Scan<'_> {
    /// Scans in ascending order. Jumps over `known_gaps`, and collects new gaps in `found_gaps`.
    fn forward(&mut self, known_gaps: &EmptyKeyRanges) -> Vec<Pair> {
        let mut pairs = Vec::new();
        // The smallest key that the scan has not yet covered.
        let mut from = self.query.from.to_vec();

        while pairs.len() < self.query.limit {
            let gap_end = known_gaps.gap_end(&from);
            if gap_end.is_some_and(|end| end >= self.query.to) {
                break;
            }

            // Move to the next stored key.
            let skipped = count_skipped_tombstones(&self.counters, || match gap_end {
                Some(end) => self.iterator.seek(end),
                None if self.iterator.valid() => self.iterator.next(),
                None => self.iterator.seek(&from),
            });
            let key = self.iterator.key();

            let has_jumped = gap_end.is_some();
            if should_cache_empty_range(skipped, has_jumped) {
                let to = key.unwrap_or(self.query.to).to_vec();
                self.found_gaps.push(FoundEmptyRange { from, to, skipped });
            }

            let Some(key) = key else { break };
            from = successor_key(key);
            if let Some(pair) = self.current_visible_pair() {
                pairs.push(pair);
            }
        }

        pairs
    }

    /// Scans in descending order. Jumps over `known_gaps`, and collects new gaps in `found_gaps`.
    fn backward(&mut self, known_gaps: &EmptyKeyRanges) -> Vec<Pair> {
        let mut pairs = Vec::new();
        // The exclusive end of the keys that the scan has not yet covered.
        let mut to = self.query.to.to_vec();

        while pairs.len() < self.query.limit {
            let gap_start = known_gaps.gap_start(&to);
            if gap_start.is_some_and(|start| start <= self.query.from) {
                break;
            }

            // Move to the previous stored key.
            let skipped = count_skipped_tombstones(&self.counters, || match gap_start {
                // `start` lies in the empty range, so this seek finds the last key before that
                // range.
                Some(start) => self.iterator.seek_for_prev(start),
                None if self.iterator.valid() => self.iterator.prev(),
                None => self.iterator.seek_to_last(),
            });
            let key = self.iterator.key();

            let has_jumped = gap_start.is_some();
            if should_cache_empty_range(skipped, has_jumped) {
                let from = key.map_or_else(|| self.query.from.to_vec(), successor_key);
                self.found_gaps.push(FoundEmptyRange { from, to, skipped });
            }

            let Some(key) = key else { break };
            to = key.to_vec();
            if let Some(pair) = self.current_visible_pair() {
                pairs.push(pair);
            }
        }

        pairs
    }

    /// Returns the key-value pair at the iterator's position, unless a newer layer overrides the
    /// key.
    fn current_visible_pair(&self) -> Option<Pair> {
        let (key, value) = self.iterator.item()?;
        if (self.is_hidden)(key) {
            return None;
        }
        Some((key.to_vec(), value.to_vec()))
    }
}

/// Whether an empty key range is worth caching: either the scan skipped many tombstones in it, or
/// it extends a range that is already cached.
fn should_cache_empty_range(skipped: u64, has_jumped: bool) -> bool {
    skipped >= GAP_TOMBSTONES_MIN || (has_jumped && skipped > 0)
}

/// Calls `step`, and returns the number of tombstones that RocksDB skipped during that call.
fn count_skipped_tombstones(counters: &PerfContext, step: impl FnOnce()) -> u64 {
    let before = counters.metric(PerfMetric::InternalDeleteSkippedCount);
    step();
    counters.metric(PerfMetric::InternalDeleteSkippedCount) - before
}
