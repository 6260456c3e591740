//! A database of state tables.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::{
    BottommostLevelCompaction, ColumnFamily, CompactOptions, DB, WriteBatch, WriteOptions,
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
    _context: GroupContext,
}

impl StateDb {
    /// Opens existing tables.
    pub(crate) fn open(ctx: &GroupContext, folder: PathBuf, remedy: &'static str) -> Result<Self> {
        let db = ctx.shared.open_state(&folder, false, remedy)?;
        Ok(Self::new(db, folder, ctx))
    }

    /// Creates empty tables and makes them current.
    pub(crate) fn create(ctx: &GroupContext, current: &mut CurrentFolderPointer) -> Result<Self> {
        let (number, folder) = current.next_folder();
        let scratch = ScratchDir::new(folder.clone())?;
        let db = Self::new(ctx.shared.open_state(&folder, true, REMEDY_REBUILD)?, folder, ctx);
        db.write(Self::new_write_batch(0, &AppliedState::default()))?;
        // Flush the `applied` record before switching to these tables, because the tables in use
        // count as damaged if that record is missing.
        db.flush()?;
        scratch.keep();
        current.switch_to(number)?;
        Ok(db)
    }

    /// Creates tables from a verified snapshot and durably makes them current. If the snapshot
    /// cannot be used, the error includes `remedy` as advice.
    pub(crate) fn from_snapshot(
        ctx: &GroupContext,
        current: &mut CurrentFolderPointer,
        from: &StoredSnapshot,
        remedy: &'static str,
    ) -> Result<Self> {
        let (number, folder) = current.next_folder();
        let scratch = ScratchDir::new(folder.clone())?;
        from.copy_to(&folder)?;
        let db = Self::open(ctx, folder, remedy)?;
        let found = db.applied()?;
        let wanted = &from.manifest().applied;
        if found != *wanted {
            let problem = format!(
                "the tables end at {:?}, but the manifest says {:?}",
                found.last, wanted.last
            );
            return Err(StorageError::damaged(from.folder(), problem, remedy));
        }
        scratch.keep();
        current.switch_to(number)?;
        Ok(db)
    }

    fn new(db: DB, folder: PathBuf, ctx: &GroupContext) -> Self {
        Self {
            db: Some(db),
            folder,
            remove_when_closed: AtomicBool::new(false),
            _context: ctx.clone(),
        }
    }

    pub(super) fn db(&self) -> Result<&DB> {
        // The error should never occur, because only `drop` sets `db` to `None`.
        self.db.as_ref().ok_or_else(|| {
            StorageError::precondition_violated(&self.folder, "the tables are closed")
        })
    }

    fn cf(&self, name: &'static str) -> Result<&ColumnFamily> {
        let missing = || {
            StorageError::damaged(
                &self.folder,
                format!("table {name:?} is missing"),
                REMEDY_REBUILD,
            )
        };
        self.db()?.cf_handle(name).ok_or_else(missing)
    }

    pub(super) fn convert_error(&self, action: &'static str, e: &rocksdb::Error) -> StorageError {
        rocks::convert_error(&self.folder, action, e, REMEDY_REBUILD)
    }

    /// Returns a write batch that stores the log position `applied`. It reserves `bytes` for the
    /// changes, so that adding them needs no reallocation.
    pub(super) fn new_write_batch(bytes: usize, applied: &AppliedState) -> WriteBatch {
        let mut batch = WriteBatch::with_capacity_bytes(BATCH_OVERHEAD + bytes);
        batch.put(KEY_APPLIED, codec::encode(Kind::Applied, applied));
        batch
    }

    pub(super) fn write(&self, batch: WriteBatch) -> Result<()> {
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let written = self.db()?.write_opt(batch, &options);
        written.map_err(|e| self.convert_error("write the tables", &e))
    }

    pub(super) fn table_column_family(&self, table: Table) -> Result<&ColumnFamily> {
        self.cf(table.name())
    }

    pub(super) fn applied(&self) -> Result<AppliedState> {
        let bytes = self
            .db()?
            .get(KEY_APPLIED)
            .map_err(|e| self.convert_error("read the tables' log position", &e))?;
        decode_applied(&self.folder, bytes)
    }

    pub(super) fn flush(&self) -> Result<()> {
        let names =
            Table::ALL.iter().map(|t| t.name()).chain([rocksdb::DEFAULT_COLUMN_FAMILY_NAME]);
        let cfs = names.map(|name| self.cf(name)).collect::<Result<Vec<_>>>()?;
        let cfs: Vec<&&ColumnFamily> = cfs.iter().collect();
        let options = rocksdb::FlushOptions::default();
        self.db()?
            .flush_cfs_opt(&cfs, &options)
            .map_err(|e| self.convert_error("flush the tables", &e))
    }

    /// See [`StateStore::compact`](crate::StateStore::compact).
    pub(super) fn compact(&self, has_room: &dyn Fn() -> bool) -> Result<Vec<String>> {
        let db = self.db()?;
        let failed = |e| self.convert_error("compact the tables", &e);
        let mut all = db.live_files().map_err(failed)?;
        // Go file by file, and begin with the oldest files, whose key ranges are narrow. Each step
        // then needs little extra space.
        all.sort_by_key(|file| -file.level);
        for name in Table::ALL.map(Table::name) {
            let cf = self.cf(name)?;
            let files = || all.iter().filter(|file| file.column_family_name == name);
            let buffered = db
                .property_int_value_cf(cf, "rocksdb.num-deletes-active-mem-table")
                .map_err(failed)?;
            let deletions: u64 = files().map(|file| file.num_deletions).chain(buffered).sum();
            let is_worth_it = files().map(|file| file.size).sum::<usize>() >= COMPACTED_BYTES_MIN
                && files().map(|file| file.num_entries).sum::<u64>()
                    <= deletions * ENTRIES_PER_DELETION_MAX;
            for file in files().take_while(|_| is_worth_it && has_room()) {
                let mut options = CompactOptions::default();
                if file.level == LAST_LEVEL && file.num_deletions > 0 {
                    // A view still needed the deleted records when this file was written.
                    options
                        .set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
                }
                db.compact_range_cf_opt(
                    cf,
                    file.start_key.as_ref(),
                    file.end_key.as_ref(),
                    &options,
                );
            }
        }
        Ok(db.live_files().map_err(failed)?.iter().map(|file| file.name.replace('/', "")).collect())
    }

    /// Creates a checkpoint in a new folder and returns its log position.
    pub(crate) fn checkpoint(&self, ctx: &GroupContext, to: &Path) -> Result<AppliedState> {
        let checkpoint = Checkpoint::new(self.db()?)
            .map_err(|e| self.convert_error("prepare a checkpoint", &e))?;
        checkpoint
            .create_checkpoint(to)
            .map_err(|e| self.convert_error("create a checkpoint", &e))?;
        // Read the position from the checkpoint itself, so that it is right even if the tables were
        // written in the meantime.
        let db = ctx.shared.open_state_read_only(to, REMEDY_REBUILD)?;
        let bytes = db
            .get(KEY_APPLIED)
            .map_err(|e| self.convert_error("read the checkpoint's log position", &e))?;
        decode_applied(to, bytes)
    }

    /// Marks the folder for removal when the last reader is dropped.
    pub(crate) fn remove_when_closed(&self) {
        self.remove_when_closed.store(true, Ordering::Relaxed);
    }
}

impl Drop for StateDb {
    fn drop(&mut self) {
        let remove = self.remove_when_closed.load(Ordering::Relaxed);
        if let (true, Some(db)) = (remove, &self.db) {
            // The data is no longer needed, so do not wait for compactions.
            db.cancel_all_background_work(false);
        }
        drop(self.db.take());
        if remove && let Err(e) = files::remove_tree(&self.folder) {
            // A warning is enough, because the folder is removed when the node next starts.
            tracing::warn!(error = %e, "could not remove replaced tables");
        }
    }
}

fn decode_applied(folder: &Path, bytes: Option<Vec<u8>>) -> Result<AppliedState> {
    let missing = || {
        StorageError::damaged(
            folder,
            "the record of the tables' log position is missing",
            REMEDY_REBUILD,
        )
    };
    let bytes = bytes.ok_or_else(missing)?;
    let damaged = |e| {
        StorageError::damaged(
            folder,
            format!("the record of the tables' log position: {e}"),
            REMEDY_REBUILD,
        )
    };
    codec::decode(Kind::Applied, &bytes).map_err(damaged)
}
