//! The base of the views: the tables in RocksDB at one moment, below the write-back buffers.

use super::buffer::{Buffer, IsKeyOverriddenFn, NetChange, ScanQuery};
use super::db::StateDb;
use super::gaps::{EmptyKeyRanges, FoundEmptyRange, GAP_TOMBSTONES_MIN, successor_key};
use crate::error::Result;
use parking_lot::Mutex;
use rocksdb::perf::PerfContext;
use rocksdb::{DBRawIterator, PerfMetric, ReadOptions, ReadTier, Snapshot};
use sched_core::tables::{Pair, Table};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

self_cell::self_cell!(
    /// A RocksDB snapshot together with its database, in one owned value.
    struct OwnedSnapshot {
        owner: Arc<StateDb>,
        #[not_covariant]
        dependent: Snapshot,
    }
);

/// A key above all that the tables have. A key from here on is always looked up.
const KEY_UPPER_BOUND: [u8; 40] = [0xff; 40];

/// Tombstones in a row that a read may skip if it must be quick. They take about 0.1 ms.
const TOMBSTONE_SKIPS_MAX: u64 = 1000;

type EmptyRangesByTable = [Arc<EmptyKeyRanges>; Table::ALL.len()];

/// Where a read may look.
#[derive(Clone, Copy)]
pub(super) enum ReadScope {
    Disk,
    /// Write buffers and the block cache. A read that needs more fails, as does one that meets very many tombstones.
    Memory,
}

/// An unchanging state of the database. It keeps replaced tables on disk until it is dropped.
pub(super) struct DatabaseSnapshotLayer {
    /// Options of all reads of single keys, by [`ReadScope`]. They refer to the snapshot, so they are dropped first.
    options: [ReadOptions; 2],
    snapshot: OwnedSnapshot,
    gaps: Mutex<EmptyRangesByTable>,
    /// For each table, the empty range around the first key that was not found. New keys are mostly ordered by time, as are those of
    /// requests, so nearly all later reads of missing keys end here.
    vacant: [OnceLock<Range<Vec<u8>>>; Table::ALL.len()],
}

impl DatabaseSnapshotLayer {
    /// Returns the current state of a database.
    pub(super) fn new(db: Arc<StateDb>) -> Result<Self> {
        let snapshot = OwnedSnapshot::try_new(db, |db| db.db().map(|db| db.snapshot()))?;
        Ok(Self {
            options: [ReadScope::Disk, ReadScope::Memory].map(|reach| snapshot_read_options(&snapshot, reach)),
            snapshot,
            gaps: Mutex::default(),
            vacant: Default::default(),
        })
    }

    pub(super) fn db(&self) -> &Arc<StateDb> {
        self.snapshot.borrow_owner()
    }

    /// Writes a buffer to the database in one batch, and returns the new state. The database must be in this state.
    pub(super) fn write(&self, buffer: &Buffer) -> Result<Self> {
        let db = self.db();
        let mut batch = StateDb::new_write_batch(buffer.batch_bytes(), buffer.applied());
        for range in buffer.deleted_ranges() {
            batch.delete_range_cf(db.table_column_family(range.table)?, &range.from, &range.to);
        }
        let mut key = Vec::new();
        for table in Table::ALL {
            let cf = db.table_column_family(table)?;
            for (inline, outcome) in buffer.net_changes(table) {
                inline.copy_to(&mut key);
                match outcome {
                    NetChange::Put(value) => batch.put_cf(cf, &key, value),
                    // A read that finds nothing costs less than a tombstone.
                    NetChange::Transient if self.get(table, &key, ReadScope::Disk)?.is_none() => {}
                    NetChange::Transient | NetChange::Deleted => batch.delete_cf(cf, &key),
                }
            }
        }
        db.write(batch)?;
        Self::new(db.clone())
    }

    /// Takes over the gaps that scans have found in the state before a buffer was written.
    pub(super) fn inherit_empty_ranges(&self, before: &Self, written: &Buffer) {
        let known = before.gaps.lock().clone();
        let rest = |table: Table| known[table as usize].split_at_keys(|from, to| written.live_keys(table, from, to));
        *self.gaps.lock() = Table::ALL.map(rest).map(Arc::new);
    }

    pub(super) fn get(&self, table: Table, key: &[u8], reach: ReadScope) -> Result<Option<Vec<u8>>> {
        let vacant = &self.vacant[table as usize];
        if vacant.get().is_some_and(|range| range.start.as_slice() <= key && key < range.end.as_slice()) {
            return Ok(None);
        }
        let db = self.db();
        let value = db.db()?.get_cf_opt(db.table_column_family(table)?, key, &self.options[reach as usize]);
        let value = value.map_err(|e| db.convert_error("read the tables", &e))?;
        if value.is_none() && vacant.get().is_none() && key < KEY_UPPER_BOUND.as_slice() {
            let range = match (self.empty_range_around(table, key, reach), reach) {
                // Too many tombstones are in the way. A damaged file shows when it is really needed.
                (Err(_), ReadScope::Disk) => Range::default(),
                (range, _) => range?,
            };
            // Another thread may have set its own range meanwhile.
            let _ = vacant.set(range);
        }
        Ok(value)
    }

    /// Returns the range between the neighbours of a key that does not exist.
    fn empty_range_around(&self, table: Table, key: &[u8], reach: ReadScope) -> Result<Range<Vec<u8>>> {
        let nearest = |from, to, is_descending| {
            let query = ScanQuery { table, from, to, limit: 1, is_descending };
            let mut options = snapshot_read_options(&self.snapshot, reach);
            options.set_max_skippable_internal_keys(TOMBSTONE_SKIPS_MAX);
            Ok(self.scan_with(options, query, &|_| false)?.pop().map(|(key, _)| key))
        };
        let (before, next) = (nearest(&[], key, true)?, nearest(key, &KEY_UPPER_BOUND, false)?);
        Ok(before.map_or_else(Vec::new, |before| successor_key(&before))
            ..next.unwrap_or_else(|| KEY_UPPER_BOUND.to_vec()))
    }

    /// Returns the pairs of a query that are not hidden, and remembers the gaps on the way.
    pub(super) fn scan(
        &self,
        query: ScanQuery<'_>,
        is_hidden: IsKeyOverriddenFn<'_>,
        reach: ReadScope,
    ) -> Result<Vec<Pair>> {
        self.scan_with(snapshot_read_options(&self.snapshot, reach), query, is_hidden)
    }

    fn scan_with(
        &self,
        mut options: ReadOptions,
        query: ScanQuery<'_>,
        is_hidden: IsKeyOverriddenFn<'_>,
    ) -> Result<Vec<Pair>> {
        let db = self.db();
        options.set_iterate_range(query.from.to_vec()..query.to.to_vec());
        let known = self.gaps.lock()[query.table as usize].clone();
        let mut scan = Scan {
            iterator: db.db()?.raw_iterator_cf_opt(db.table_column_family(query.table)?, options),
            query,
            is_hidden,
            found: Vec::new(),
            counters: PerfContext::default(),
        };
        let pairs = if query.is_descending { scan.backward(&known) } else { scan.forward(&known) };
        // The iterator stops at the end of the range or when a read fails.
        let status = scan.iterator.status();
        status.map_err(|e| db.convert_error("scan the tables", &e))?;
        if !scan.found.is_empty() {
            Arc::make_mut(&mut self.gaps.lock()[query.table as usize]).insert_all(scan.found);
        }
        Ok(pairs)
    }
}

fn snapshot_read_options(snapshot: &OwnedSnapshot, reach: ReadScope) -> ReadOptions {
    let mut options = ReadOptions::default();
    if let ReadScope::Memory = reach {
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
    found: Vec<FoundEmptyRange>,
    /// RocksDB's counters of this thread. It counts by default.
    counters: PerfContext,
}

impl Scan<'_> {
    fn forward(&mut self, known: &EmptyKeyRanges) -> Vec<Pair> {
        let mut pairs = Vec::new();
        let mut at = self.query.from.to_vec();
        while pairs.len() < self.query.limit {
            let jump = known.gap_end(&at);
            if jump.is_some_and(|end| end >= self.query.to) {
                break;
            }
            let skipped = count_skipped_tombstones(&self.counters, || match jump {
                Some(end) => self.iterator.seek(end),
                None if self.iterator.valid() => self.iterator.next(),
                None => self.iterator.seek(&at),
            });
            let key = self.iterator.key();
            if should_cache_empty_range(skipped, jump.is_some()) {
                let (from, to) = (at, key.unwrap_or(self.query.to).to_vec());
                self.found.push(FoundEmptyRange { from, to, skipped });
            }
            let Some(key) = key else { break };
            at = successor_key(key);
            pairs.extend(self.current_visible_pair());
        }
        pairs
    }

    fn backward(&mut self, known: &EmptyKeyRanges) -> Vec<Pair> {
        let mut pairs = Vec::new();
        let mut before = self.query.to.to_vec();
        while pairs.len() < self.query.limit {
            let jump = known.gap_start(&before);
            if jump.is_some_and(|start| start <= self.query.from) {
                break;
            }
            let skipped = count_skipped_tombstones(&self.counters, || match jump {
                // The gap's first key does not exist, so this finds the last key before it.
                Some(start) => self.iterator.seek_for_prev(start),
                None if self.iterator.valid() => self.iterator.prev(),
                None => self.iterator.seek_to_last(),
            });
            let key = self.iterator.key();
            if should_cache_empty_range(skipped, jump.is_some()) {
                let (from, to) = (key.map_or_else(|| self.query.from.to_vec(), successor_key), before);
                self.found.push(FoundEmptyRange { from, to, skipped });
            }
            let Some(key) = key else { break };
            before = key.to_vec();
            pairs.extend(self.current_visible_pair());
        }
        pairs
    }

    /// Returns the current pair, unless it is hidden.
    fn current_visible_pair(&self) -> Option<Pair> {
        let (key, value) = self.iterator.item()?;
        (!(self.is_hidden)(key)).then(|| (key.to_vec(), value.to_vec()))
    }
}

/// Whether a gap was expensive to cross, or extends a known one.
fn should_cache_empty_range(skipped: u64, has_jumped: bool) -> bool {
    skipped >= GAP_TOMBSTONES_MIN || (has_jumped && skipped > 0)
}

/// Returns the number of tombstones that a step skipped.
fn count_skipped_tombstones(counters: &PerfContext, step: impl FnOnce()) -> u64 {
    let before = counters.metric(PerfMetric::InternalDeleteSkippedCount);
    step();
    counters.metric(PerfMetric::InternalDeleteSkippedCount) - before
}
