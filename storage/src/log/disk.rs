//! The log's database.

use std::collections::VecDeque;
use std::path::PathBuf;

use bytes::Bytes;
use rocksdb::{ColumnFamily, DB, Direction, IteratorMode, ReadOptions, WriteBatch};
use sched_core::tables::codec::{self, Kind};
use serde::de::DeserializeOwned;

use super::LogState;
use super::inventory::{LogSummary, LogSummaryTracker, hash_entry};
use super::reader::RangeRead;
use super::tail::Tail;
use crate::error::{REMEDY_REJOIN, Result, StorageError};
use crate::record::LogPosition;
use crate::rocks::{self, LOG_ENTRIES_COLUMN_FAMILY, LOG_META_COLUMN_FAMILY};

const KEY_SUMMARY: &[u8] = b"standing";
const KEY_COMMITTED: &[u8] = b"committed";

/// Read-ahead size for the scan that reads every log entry at startup.
const READ_AHEAD_BYTES: usize = 1 << 20;

/// The log's database and its folder.
pub(super) struct LogDb {
    pub(super) db: DB,
    pub(super) folder: PathBuf,
}

pub(super) fn encode_entry_key(index: u64) -> [u8; 8] {
    index.to_be_bytes()
}

impl LogDb {
    pub(super) fn cf(&self, name: &'static str) -> Result<&ColumnFamily> {
        self.db
            .cf_handle(name)
            .ok_or_else(|| self.damaged_error(format!("column family {name:?} is missing")))
    }

    pub(super) fn convert_error(
        &self,
        action: &'static str,
        error: &rocksdb::Error,
    ) -> StorageError {
        rocks::convert_error(&self.folder, action, error, REMEDY_REJOIN)
    }

    pub(super) fn damaged_error(&self, problem: String) -> StorageError {
        StorageError::damaged(&self.folder, problem, REMEDY_REJOIN)
    }

    /// Reads a record of the `meta` column family. A missing record yields the default value.
    fn read_meta<T: DeserializeOwned + Default>(
        &self,
        key: &'static [u8],
        kind: Kind,
    ) -> Result<T> {
        let cf = self.cf(LOG_META_COLUMN_FAMILY)?;
        let bytes = self
            .db
            .get_cf(cf, key)
            .map_err(|error| self.convert_error("read the log's markers", &error))?;
        let Some(bytes) = bytes else {
            return Ok(T::default());
        };

        codec::decode(kind, &bytes).map_err(|error| {
            let name = String::from_utf8_lossy(key);
            self.damaged_error(format!("marker {name:?}: {error}"))
        })
    }

    /// Adds `summary` to `batch`. The summary must describe the log as it will be once the batch is
    /// written.
    pub(super) fn put_summary(&self, batch: &mut WriteBatch, summary: &LogSummary) -> Result<()> {
        let cf = self.cf(LOG_META_COLUMN_FAMILY)?;
        batch.put_cf(cf, KEY_SUMMARY, codec::encode(Kind::LogStanding, summary));
        Ok(())
    }

    /// Adds the last known committed position to `batch`.
    pub(super) fn put_committed(
        &self,
        batch: &mut WriteBatch,
        committed: Option<LogPosition>,
    ) -> Result<()> {
        let cf = self.cf(LOG_META_COLUMN_FAMILY)?;
        batch.put_cf(cf, KEY_COMMITTED, codec::encode(Kind::LogPosition, &committed));
        Ok(())
    }

    pub(super) fn flush(&self) -> Result<()> {
        let families = [&self.cf(LOG_ENTRIES_COLUMN_FAMILY)?, &self.cf(LOG_META_COLUMN_FAMILY)?];
        self.db
            .flush_cfs_opt(&families, &Default::default())
            .map_err(|error| self.convert_error("flush the log", &error))
    }

    /// Reads the log summary stored by the last write.
    pub(super) fn read_summary(&self) -> Result<LogSummary> {
        self.read_meta(KEY_SUMMARY, Kind::LogStanding)
    }

    /// Reads every log entry, and checks that the entries match the stored `summary`.
    pub(super) fn load(&self, summary: &LogSummary, cache_bytes: usize) -> Result<LogState> {
        let mut inventory = LogSummaryTracker::empty_at(summary);
        let mut tail = Tail::new(summary.first, cache_bytes);

        let mut options = ReadOptions::default();
        // An explicit lower bound avoids iterating over purged entries.
        options.set_iterate_lower_bound(encode_entry_key(summary.first).to_vec());
        options.set_readahead_size(READ_AHEAD_BYTES);
        options.fill_cache(false);

        let cf = self.cf(LOG_ENTRIES_COLUMN_FAMILY)?;
        for item in self.db.iterator_cf_opt(cf, options, IteratorMode::Start) {
            let (key, bytes) = item.map_err(|error| self.convert_error("read the log", &error))?;
            let next = inventory.summary().next;
            if *key != encode_entry_key(next) {
                return Err(self.damaged_error(format!("log entry {next} is missing")));
            }

            inventory.append(hash_entry(next, &bytes));
            let entry = Bytes::from(Vec::from(bytes));
            // Entries from disk are durable, so the tail may evict them to stay within its limit.
            tail.push(entry, summary.number);
            tail.evict(summary.number);
        }

        let actual = inventory.summary();
        if actual != summary {
            let message = format!(
                "acknowledged entries {}..{} with sum {:016x}, but found {}..{} with sum {:016x}",
                summary.first, summary.next, summary.sum, actual.first, actual.next, actual.sum
            );
            return Err(self.damaged_error(message));
        }

        Ok(LogState {
            inventory,
            tail,
            committed: self.read_meta(KEY_COMMITTED, Kind::LogPosition)?,
            committed_changed: false,
            queue: VecDeque::new(),
            removals: 0,
            failure: None,
            closing: false,
        })
    }

    /// Reads entries from disk, and stops before it reaches the index `before`. If an entry is
    /// missing, returns the index of the first missing entry.
    pub(super) fn read(&self, read: &mut RangeRead, before: u64) -> Result<Option<u64>> {
        let from = encode_entry_key(read.at);
        let to = encode_entry_key(before);
        let mut options = ReadOptions::default();
        options.set_iterate_range(from.to_vec()..to.to_vec());
        let mode = IteratorMode::From(&from, Direction::Forward);

        let cf = self.cf(LOG_ENTRIES_COLUMN_FAMILY)?;
        for item in self.db.iterator_cf_opt(cf, options, mode) {
            let (key, bytes) = item.map_err(|error| self.convert_error("read the log", &error))?;
            if *key != encode_entry_key(read.at) {
                return Ok(Some(read.at));
            }

            let entry = Bytes::from(Vec::from(bytes));
            if !read.try_push(entry) {
                return Ok(None);
            }
        }

        // If the stored entries ended before `before`, the next one is missing.
        Ok((read.at < before).then_some(read.at))
    }
}
