//! Views of the tables: two write-back buffers on top of the database.
//!
//! A read goes through the three [`Layers`] from newest to oldest, and the first layer that has
//! written or deleted a key decides its value.
//!
//! A view must not change, although it shares the layers with the writer. Only the open buffer
//! still gets new batches, and it keeps every version of a key. So a view remembers the number of
//! the newest batch at its creation, and ignores later ones.

use std::sync::Arc;

use parking_lot::RwLock;
use sched_core::StorageFault;
use sched_core::tables::{Pair, Table, View};

use super::base::{DatabaseSnapshotLayer, ReadScope};
use super::buffer::{BatchNumber, Buffer, IsKeyOverriddenFn, ScanQuery};
use crate::error::Result;

type ReadResult<T> = Result<T, StorageFault>;

/// A buffer that views can read while new batches are being added to it. A view never holds the
/// buffer's lock while it reads from disk.
pub(super) type SharedBuffer = Arc<RwLock<Buffer>>;

/// The layers that together hold the tables' data, from newest to oldest.
pub(super) struct Layers {
    /// The buffer that gets new batches.
    pub(super) open: SharedBuffer,
    /// The previous buffer, which takes no more batches. It is written to the database in the
    /// background, and afterwards serves as a cache.
    pub(super) sealed: SharedBuffer,
    /// A snapshot of the database that does not include the changes in either buffer.
    pub(super) base: Arc<DatabaseSnapshotLayer>,
}

/// A consistent, owned view of the tables, which is cheap to create. As long as the view exists, it
/// keeps the buffers that it reads in memory. It also keeps the tables on disk, even if newer
/// tables have replaced them.
pub(super) struct LayeredView {
    layers: Arc<Layers>,
    /// Number of the newest batch that this view can see in the open buffer.
    batch: BatchNumber,
    /// Whether a read may wait for the disk.
    scope: ReadScope,
}

/// A buffer, and the number of the newest batch in it that the view may see.
type Layer<'a> = (&'a SharedBuffer, BatchNumber);

/// The batch number that lets a view see everything in a buffer.
const ALL_BATCHES: BatchNumber = BatchNumber::MAX;

impl LayeredView {
    pub(super) fn new(layers: Arc<Layers>, scope: ReadScope) -> Self {
        let batch = layers.open.read().newest_batch_number();
        Self { layers, batch, scope }
    }

    /// Returns the two buffers, newest first.
    fn buffers(&self) -> [Layer<'_>; 2] {
        [(&self.layers.open, self.batch), (&self.layers.sealed, ALL_BATCHES)]
    }

    fn scan_pairs(&self, query: ScanQuery<'_>) -> ReadResult<Vec<Pair>> {
        if query.from >= query.to || query.limit == 0 {
            return Ok(Vec::new());
        }

        let nothing_is_hidden = |_: &[u8]| false;
        self.merge_layers(&self.buffers(), query, &nothing_is_hidden)
            .map_err(|error| StorageFault::Storage(error.to_string()))
    }

    /// Scans the first buffer in `buffers`, and merges the result with the key-value pairs from the
    /// older buffers and the database. A change in a newer layer hides the key in all older layers.
    ///
    /// The function calls itself for the older buffers, and scans the database when no buffer is
    /// left. `is_hidden` says whether a buffer above `buffers` has written or deleted a key. Each
    /// layer leaves out such keys, so no key is found twice.
    fn merge_layers(
        &self,
        buffers: &[Layer<'_>],
        query: ScanQuery<'_>,
        is_hidden: IsKeyOverriddenFn<'_>,
    ) -> Result<Vec<Pair>> {
        let Some((&(buffer, batch), older_buffers)) = buffers.split_first() else {
            return self.layers.base.scan(query, is_hidden, self.scope);
        };
        let mut pairs = buffer.read().scan(query, batch, is_hidden);

        // If the buffer already supplies `limit` pairs, the scan of the lower layers can stop at
        // the key of the last pair.
        let mut lower_query = query;
        if let Some((last_key, _)) = pairs.get(query.limit - 1) {
            if query.is_descending {
                lower_query.from = last_key.as_slice();
            } else {
                lower_query.to = last_key.as_slice();
            }
        }

        // Scan the lower layers, except for the ranges and keys that this buffer overrides. All
        // their pairs may sort before those of this buffer, so they get the full limit.
        let ranges = buffer.read().undeleted_ranges(lower_query, batch);
        let is_hidden_below =
            |key: &[u8]| is_hidden(key) || buffer.read().get(query.table, key, batch).is_some();
        let mut pairs_left = query.limit;
        for range in &ranges {
            let from = range.start.as_slice();
            let to = range.end.as_slice();
            let range_query = ScanQuery { from, to, limit: pairs_left, ..query };
            let lower_pairs = self.merge_layers(older_buffers, range_query, &is_hidden_below)?;

            pairs_left -= lower_pairs.len();
            pairs.extend(lower_pairs);
            if pairs_left == 0 {
                break;
            }
        }

        // `pairs` consists of two lists that are each sorted already, so the stable sort only has
        // to merge them in one pass.
        pairs.sort_by(|(a, _), (b, _)| if query.is_descending { b.cmp(a) } else { a.cmp(b) });
        pairs.truncate(query.limit);
        Ok(pairs)
    }
}

impl View for LayeredView {
    fn get(&self, table: Table, key: &[u8]) -> ReadResult<Option<Vec<u8>>> {
        for (buffer, batch) in self.buffers() {
            // `value` is `None` if this buffer has deleted the key. That ends the search too.
            if let Some(value) = buffer.read().get(table, key, batch) {
                return Ok(value.map(<[u8]>::to_vec));
            }
        }

        let value = self.layers.base.get(table, key, self.scope);
        value.map_err(|error| StorageFault::Storage(error.to_string()))
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> ReadResult<Vec<Pair>> {
        self.scan_pairs(ScanQuery { table, from, to, limit, is_descending: false })
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> ReadResult<Vec<Pair>> {
        self.scan_pairs(ScanQuery { table, from, to, limit, is_descending: true })
    }
}
