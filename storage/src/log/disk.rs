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

    pub(super) fn convert_error(&self, action: &'static str, e: &rocksdb::Error) -> StorageError {
        rocks::convert_error(&self.folder, action, e, REMEDY_REJOIN)
    }

    pub(super) fn damaged_error(&self, problem: String) -> StorageError {
        StorageError::damaged(&self.folder, problem, REMEDY_REJOIN)
    }

    fn read_meta<T: DeserializeOwned + Default>(
        &self,
        key: &'static [u8],
        kind: Kind,
    ) -> Result<T> {
        let bytes = self.db.get_cf(self.cf(LOG_META_COLUMN_FAMILY)?, key);
        let Some(bytes) = bytes.map_err(|e| self.convert_error("read the log's markers", &e))?
        else {
            return Ok(T::default());
        };
        let damaged =
            |e| self.damaged_error(format!("marker {:?}: {e}", String::from_utf8_lossy(key)));
        codec::decode(kind, &bytes).map_err(damaged)
    }

    /// Adds the log summary `standing` to `batch`. The summary must describe the log as it will be
    /// once the batch is written.
    pub(super) fn put_summary(&self, batch: &mut WriteBatch, standing: &LogSummary) -> Result<()> {
        batch.put_cf(
            self.cf(LOG_META_COLUMN_FAMILY)?,
            KEY_SUMMARY,
            codec::encode(Kind::LogStanding, standing),
        );
        Ok(())
    }

    /// Adds the last known committed position to `batch`.
    pub(super) fn put_committed(
        &self,
        batch: &mut WriteBatch,
        committed: Option<LogPosition>,
    ) -> Result<()> {
        batch.put_cf(
            self.cf(LOG_META_COLUMN_FAMILY)?,
            KEY_COMMITTED,
            codec::encode(Kind::LogPosition, &committed),
        );
        Ok(())
    }

    pub(super) fn flush(&self) -> Result<()> {
        let families = [&self.cf(LOG_ENTRIES_COLUMN_FAMILY)?, &self.cf(LOG_META_COLUMN_FAMILY)?];
        self.db
            .flush_cfs_opt(&families, &Default::default())
            .map_err(|e| self.convert_error("flush the log", &e))
    }

    /// Reads the log summary stored by the last write.
    pub(super) fn read_summary(&self) -> Result<LogSummary> {
        self.read_meta(KEY_SUMMARY, Kind::LogStanding)
    }

    /// Reads every log entry, and checks that the entries match the stored summary `standing`.
    pub(super) fn load(&self, standing: &LogSummary, cache_bytes: usize) -> Result<LogState> {
        let mut inventory = LogSummaryTracker::empty_at(standing);
        let mut tail = Tail::new(standing.first, cache_bytes);
        let mut options = ReadOptions::default();
        // An explicit lower bound avoids iterating over purged entries.
        options.set_iterate_lower_bound(encode_entry_key(standing.first).to_vec());
        options.set_readahead_size(READ_AHEAD_BYTES);
        options.fill_cache(false);
        for item in self.db.iterator_cf_opt(
            self.cf(LOG_ENTRIES_COLUMN_FAMILY)?,
            options,
            IteratorMode::Start,
        ) {
            let (found, bytes) = item.map_err(|e| self.convert_error("read the log", &e))?;
            let next = inventory.summary().next;
            if *found != encode_entry_key(next) {
                return Err(self.damaged_error(format!("log entry {next} is missing")));
            }
            inventory.append(hash_entry(next, &bytes));
            tail.push(Bytes::from(Vec::from(bytes)), standing.number);
            tail.evict(standing.number);
        }
        if inventory.summary() != standing {
            let found = inventory.summary();
            return Err(self.damaged_error(format!(
                "acknowledged entries {}..{} with sum {:016x}, but found {}..{} with sum {:016x}",
                standing.first, standing.next, standing.sum, found.first, found.next, found.sum
            )));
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
        let mut options = ReadOptions::default();
        options.set_iterate_range(from.to_vec()..encode_entry_key(before).to_vec());
        let mode = IteratorMode::From(&from, Direction::Forward);
        for item in self.db.iterator_cf_opt(self.cf(LOG_ENTRIES_COLUMN_FAMILY)?, options, mode) {
            let (found, bytes) = item.map_err(|e| self.convert_error("read the log", &e))?;
            if *found != encode_entry_key(read.at) {
                return Ok(Some(read.at));
            }
            if !read.try_push(Bytes::from(Vec::from(bytes))) {
                return Ok(None);
            }
        }
        Ok((read.at < before).then_some(read.at))
    }
}
