//! One RocksDB database of state tables, in its numbered folder (see `current.rs`).
//!
//! Each table is a column family. The default column family holds the *applied* record, the log
//! position that the tables have reached. Every write includes that record, so the data and the
//! position always match.
//!
//! New tables, whether empty or copied from a snapshot, are built in the next numbered folder. They
//! become current only when they are complete and durable, and an earlier error removes the folder.
//! Replaced tables stay on disk as long as a view still reads them.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, LiveFile, WriteBatch, WriteOptions,
};
use sched_core::tables::Table;
use sched_core::tables::codec::{self, Kind};

use super::current::CurrentFolderPointer;
use crate::context::GroupContext;
use crate::error::{REMEDY_REBUILD, Result, StorageError};
use crate::files::{self, ScratchDir};
use crate::interface::SnapshotReader;
use crate::record::AppliedState;
use crate::rocks;
use crate::snapshot::StoredSnapshot;
use crate::space;

/// Key under which the applied log position is stored. It is the only key in the default column
/// family.
const KEY_APPLIED: &[u8] = b"applied";
/// Bytes that a write batch needs for its header and the log position, in addition to its changes.
const BATCH_OVERHEAD: usize = 512;

/// A table is worth compacting if it has this size, and at least one deletion for every
/// `ENTRIES_PER_DELETION_MAX` entries.
const COMPACTED_BYTES_MIN: usize = 1 << 20;
const ENTRIES_PER_DELETION_MAX: u64 = 8;
/// The level in which RocksDB keeps the oldest files.
const LAST_LEVEL: i32 = 6;

/// An open database of state tables.
pub(crate) struct StateDb {
    /// The open database. It is `None` only during `drop`, which closes the database before
    /// removing the folder.
    db: Option<DB>,
    folder: PathBuf,
    remove_when_closed: AtomicBool,
    /// Whether the database starts compactions by itself.
    compacts: AtomicBool,
    /// Also keeps the data folder locked while the database is open.
    context: GroupContext,
}

impl StateDb {
    /// Opens existing tables.
    pub(crate) fn open(ctx: &GroupContext, folder: PathBuf, remedy: &'static str) -> Result<Self> {
        let create = false;
        let compacts = has_room_to_compact(ctx);
        let db = ctx.shared.open_state(&folder, create, compacts, remedy)?;
        Ok(Self::new(db, folder, compacts, ctx))
    }

    /// Creates empty tables and makes them current.
    pub(crate) fn create(ctx: &GroupContext, current: &mut CurrentFolderPointer) -> Result<Self> {
        let (number, folder) = current.next_folder();
        let scratch = ScratchDir::new(folder.clone())?;
        let create = true;
        let compacts = true;
        let rocks_db = ctx.shared.open_state(&folder, create, compacts, REMEDY_REBUILD)?;
        let db = Self::new(rocks_db, folder, compacts, ctx);

        // Flush the `applied` record before switching to these tables, because the tables in use
        // count as damaged if that record is missing.
        let change_bytes = 0;
        let batch = Self::new_write_batch(change_bytes, &AppliedState::default());
        db.write(batch)?;
        db.flush()?;

        // Keep the folder before the switch, because CURRENT may point to it even if that fails.
        scratch.keep();
        current.switch_to(number)?;
        Ok(db)
    }

    /// Creates tables from a verified snapshot and durably makes them current. If the snapshot
    /// cannot be used, the error includes `remedy` as advice.
    pub(crate) fn from_snapshot(
        ctx: &GroupContext,
        current: &mut CurrentFolderPointer,
        snapshot: &StoredSnapshot,
        remedy: &'static str,
    ) -> Result<Self> {
        let (number, folder) = current.next_folder();
        let scratch = ScratchDir::new(folder.clone())?;
        snapshot.copy_to(&folder)?;
        let db = Self::open(ctx, folder, remedy)?;

        let actual = db.applied()?;
        let expected = &snapshot.manifest().applied;
        if actual != *expected {
            let message = format!(
                "the tables end at {:?}, but the manifest says {:?}",
                actual.last, expected.last
            );
            return Err(StorageError::damaged(snapshot.folder(), message, remedy));
        }

        scratch.keep();
        current.switch_to(number)?;
        Ok(db)
    }

    fn new(db: DB, folder: PathBuf, compacts: bool, ctx: &GroupContext) -> Self {
        Self {
            db: Some(db),
            folder,
            remove_when_closed: AtomicBool::new(false),
            compacts: AtomicBool::new(compacts),
            context: ctx.clone(),
        }
    }

    /// Pauses the automatic compactions while the disk has no room for them, and resumes them
    /// later.
    pub(super) fn adapt_compactions(&self) -> Result<()> {
        let compacts = has_room_to_compact(&self.context);
        if self.compacts.swap(compacts, Ordering::Relaxed) == compacts {
            return Ok(());
        }

        tracing::warn!(compacts, "free disk space has paused or resumed the compactions");
        let option = [("disable_auto_compactions", if compacts { "false" } else { "true" })];
        for name in Table::ALL.map(Table::name) {
            // RocksDB changes the option first, and then writes it to a file that is never read. On
            // a full disk only that write fails.
            if let Err(error) = self.db()?.set_options_cf(self.cf(name)?, &option) {
                tracing::debug!(%error, table = name, "options file not written");
            }
        }
        Ok(())
    }

    pub(super) fn db(&self) -> Result<&DB> {
        // The error should never occur, because only `drop` sets `db` to `None`.
        self.db.as_ref().ok_or_else(|| {
            StorageError::precondition_violated(&self.folder, "the tables are closed")
        })
    }

    fn cf(&self, name: &'static str) -> Result<&ColumnFamily> {
        self.db()?.cf_handle(name).ok_or_else(|| {
            let message = format!("table {name:?} is missing");
            StorageError::damaged(&self.folder, message, REMEDY_REBUILD)
        })
    }

    pub(super) fn convert_error(
        &self,
        action: &'static str,
        error: &rocksdb::Error,
    ) -> StorageError {
        rocks::convert_error(&self.folder, action, error, REMEDY_REBUILD)
    }

    /// Returns a write batch that stores the log position `applied`. It reserves `bytes` for the
    /// changes, so that adding them needs no reallocation.
    pub(super) fn new_write_batch(bytes: usize, applied: &AppliedState) -> WriteBatch {
        let mut batch = WriteBatch::with_capacity_bytes(BATCH_OVERHEAD + bytes);
        batch.put(KEY_APPLIED, codec::encode(Kind::Applied, applied));
        batch
    }

    /// Writes a batch without RocksDB's write-ahead log, so it is durable only after a flush. If a
    /// crash loses it, its entries are applied again from the Raft log.
    pub(super) fn write(&self, batch: WriteBatch) -> Result<()> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db()?
            .write_opt(batch, &options)
            .map_err(|error| self.convert_error("write the tables", &error))
    }

    pub(super) fn table_column_family(&self, table: Table) -> Result<&ColumnFamily> {
        self.cf(table.name())
    }

    pub(super) fn applied(&self) -> Result<AppliedState> {
        let bytes = self
            .db()?
            .get(KEY_APPLIED)
            .map_err(|error| self.convert_error("read the tables' log position", &error))?;
        decode_applied(&self.folder, bytes)
    }

    /// Writes RocksDB's write buffers of all tables to files, which makes earlier writes durable.
    pub(super) fn flush(&self) -> Result<()> {
        let names = rocks::state_column_family_names();
        let families = names.map(|name| self.cf(name)).collect::<Result<Vec<_>>>()?;
        let family_refs: Vec<&&ColumnFamily> = families.iter().collect();

        let options = rocksdb::FlushOptions::default();
        self.db()?
            .flush_cfs_opt(&family_refs, &options)
            .map_err(|error| self.convert_error("flush the tables", &error))
    }

    /// See [`StateStore::compact`](crate::StateStore::compact).
    pub(super) fn compact(&self, has_room: &dyn Fn(u64) -> bool) -> Result<Vec<String>> {
        let db = self.db()?;
        let to_storage_error = |error| self.convert_error("compact the tables", &error);

        // Go file by file, and begin with the oldest files, whose key ranges are narrow. Each step
        // then needs little extra space.
        let mut all_files = db.live_files().map_err(to_storage_error)?;
        all_files.sort_by_key(|file| -file.level);

        for name in Table::ALL.map(Table::name) {
            let cf = self.cf(name)?;
            let table_files = all_files.iter().filter(|file| file.column_family_name == name);
            let buffered_deletions = db
                .property_int_value_cf(cf, "rocksdb.num-deletes-active-mem-table")
                .map_err(to_storage_error)?
                .unwrap_or(0);
            if !is_worth_compacting(table_files.clone(), buffered_deletions) {
                continue;
            }

            for file in table_files.clone() {
                let fits = has_room(u64::MAX)
                    || do_records_fit(
                        db,
                        cf,
                        overlapping_range(file, table_files.clone()),
                        has_room,
                    );
                if !fits {
                    break;
                }
                compact_file(db, cf, file);
            }
        }

        // RocksDB reports each name with a leading slash.
        let remaining_files = db.live_files().map_err(to_storage_error)?;
        Ok(remaining_files.iter().map(|file| file.name.replace('/', "")).collect())
    }

    /// Creates a checkpoint in a new folder and returns its log position.
    pub(crate) fn checkpoint(&self, ctx: &GroupContext, to: &Path) -> Result<AppliedState> {
        let checkpoint = Checkpoint::new(self.db()?)
            .map_err(|error| self.convert_error("prepare a checkpoint", &error))?;
        checkpoint
            .create_checkpoint(to)
            .map_err(|error| self.convert_error("create a checkpoint", &error))?;

        // Read the position from the checkpoint itself, so that it is right even if the tables were
        // written in the meantime.
        let db = ctx.shared.open_state_read_only(to, REMEDY_REBUILD)?;
        let bytes = db
            .get(KEY_APPLIED)
            .map_err(|error| self.convert_error("read the checkpoint's log position", &error))?;
        decode_applied(to, bytes)
    }

    /// Marks the folder for removal when the last reader is dropped.
    pub(crate) fn remove_when_closed(&self) {
        self.remove_when_closed.store(true, Ordering::Relaxed);
    }
}

impl Drop for StateDb {
    fn drop(&mut self) {
        let should_remove = self.remove_when_closed.load(Ordering::Relaxed);
        if should_remove && let Some(db) = &self.db {
            // The data is no longer needed, so do not wait for compactions.
            let wait = false;
            db.cancel_all_background_work(wait);
        }

        // Close the database before its folder is removed.
        drop(self.db.take());
        if should_remove && let Err(error) = files::remove_tree(&self.folder) {
            // A warning is enough, because the folder is removed when the node next starts.
            tracing::warn!(%error, "could not remove replaced tables");
        }
    }
}

/// Returns whether a table is large enough, and has enough deletions, to be worth compacting.
/// `buffered_deletions` counts the deletions that are not yet in any of its `table_files`.
fn is_worth_compacting<'a>(
    table_files: impl Iterator<Item = &'a LiveFile>,
    buffered_deletions: u64,
) -> bool {
    let mut bytes = 0;
    let mut entries = 0;
    let mut deletions = buffered_deletions;
    for file in table_files {
        bytes += file.size;
        entries += file.num_entries;
        deletions += file.num_deletions;
    }

    bytes >= COMPACTED_BYTES_MIN && entries <= deletions * ENTRIES_PER_DELETION_MAX
}

fn has_room_to_compact(ctx: &GroupContext) -> bool {
    space::has_room_to_compact(&ctx.dir, ctx.shared.options().disk_reserve_bytes)
}

/// Returns the first and last key of all files that a compaction of `file` may rewrite: those that
/// overlap it, those that overlap these, and so on.
fn overlapping_range<'a>(
    file: &'a LiveFile,
    table_files: impl Iterator<Item = &'a LiveFile> + Clone,
) -> (&'a [u8], &'a [u8]) {
    let range_of = |file: &'a LiveFile| {
        (file.start_key.as_deref().unwrap_or_default(), file.end_key.as_deref().unwrap_or_default())
    };

    let mut range = range_of(file);
    loop {
        let before = range;
        for (first, last) in table_files.clone().map(range_of) {
            if first <= range.1 && range.0 <= last {
                range = (range.0.min(first), range.1.max(last));
            }
        }
        if range == before {
            return range;
        }
    }
}

/// Whether there is room for a copy of the records in a key range that are not deleted. After a
/// mass deletion they are few, although their files are large.
fn do_records_fit(
    db: &DB,
    cf: &ColumnFamily,
    (first, last): (&[u8], &[u8]),
    has_room: &dyn Fn(u64) -> bool,
) -> bool {
    const CHECK_INTERVAL_BYTES: u64 = 1024 * 1024;

    let mut records = db.raw_iterator_cf(cf);
    records.seek(first);

    let mut bytes = 0;
    let mut checked_bytes = 0;
    while let Some((key, value)) = records.item()
        && key <= last
    {
        bytes += (key.len() + value.len()) as u64;
        if bytes >= checked_bytes + CHECK_INTERVAL_BYTES {
            if !has_room(bytes) {
                return false;
            }
            checked_bytes = bytes;
        }
        records.next();
    }
    records.status().is_ok() && has_room(bytes)
}

/// Compacts the key range of one file.
fn compact_file(db: &DB, cf: &ColumnFamily, file: &LiveFile) {
    let mut options = CompactOptions::default();
    if file.level == LAST_LEVEL && file.num_deletions > 0 {
        // Deletions normally vanish when they reach the last level. These remain, because a view
        // still needed the deleted records when the file was written. By default, RocksDB would not
        // rewrite a file of that level, so force it to.
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    }

    db.compact_range_cf_opt(cf, file.start_key.as_ref(), file.end_key.as_ref(), &options);
}

/// Decodes the record of the tables' log position. A missing record counts as damage.
fn decode_applied(folder: &Path, bytes: Option<Vec<u8>>) -> Result<AppliedState> {
    let Some(bytes) = bytes else {
        let message = "the record of the tables' log position is missing";
        return Err(StorageError::damaged(folder, message, REMEDY_REBUILD));
    };

    codec::decode(Kind::Applied, &bytes).map_err(|error| {
        let message = format!("the record of the tables' log position: {error}");
        StorageError::damaged(folder, message, REMEDY_REBUILD)
    })
}
