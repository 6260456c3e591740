//! The state tables. Their content is derived entirely from the log. They are stored so that a
//! restart does not have to replay the whole log.
//!
//! Table writes are not synced and have no write-ahead log, because the Raft log already serves as
//! one: after a crash, its entries are applied again. Each batch records its log position, and all
//! column families are flushed together (`atomic_flush`). So after a crash the tables are in a
//! consistent earlier state with a known position. The log is purged only up to a durable snapshot,
//! and taking a snapshot flushes the tables. So the log still has every entry that the tables lack,
//! unless a file is lost. A write-ahead log would write every change twice, only to avoid replaying
//! what was in the write buffers.
//!
//! A *batch*, the changes of some applied entries, goes to a write-back buffer in memory first
//! (`buffer.rs`). A view reads three *layers*, and the newest one that knows a key wins
//! (`view.rs`):
//!
//! 1. The *open* buffer takes the new batches.
//! 2. The *sealed* buffer is the previous open one. It is written to RocksDB in the background,
//!    which is its *flush* (`writer.rs`).
//! 3. The *base* is the database as it was before both buffers (`base.rs`).
//!
//! When the open buffer is full, a *rotation* moves each layer down by one: the database with the
//! flushed buffer becomes the base, the open buffer is sealed, and an empty one is opened. Existing
//! views keep their layers.

mod base;
mod buffer;
mod current;
mod db;
mod gaps;
mod view;
mod writer;

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use base::ReadScope;
use current::CurrentFolderPointer;
use db::StateDb;
use parking_lot::Mutex;
use sched_core::tables::Changes;
use view::{LayeredView, Layers};
use writer::Writer;

use crate::context::GroupContext;
use crate::error::{REMEDY_DROP_SNAPSHOT, REMEDY_REBUILD, REMEDY_REJOIN, Result, StorageError};
use crate::files;
use crate::interface::{SnapshotReader, StateStore, StateView};
use crate::record::{AppliedState, LogPosition};
use crate::snapshot::{StoredSnapshot, StoredSnapshots};

/// Name of the subfolder that holds the tables, inside the Raft group's folder.
const FOLDER: &str = "state";

/// A handle to the tables.
#[derive(Clone)]
pub(crate) struct RocksState {
    inner: Arc<Inner>,
}

struct Inner {
    /// The writer's current buffers and database snapshot, published here so that readers need no
    /// lock.
    layers: ArcSwap<Layers>,
    /// The lock is held while the tables are written or replaced, so that no batch goes to tables
    /// that have already been replaced.
    writing: Mutex<WriteSide>,
    context: GroupContext,
}

/// The writer, and the pointer to the tables' current folder.
struct WriteSide {
    writer: Writer,
    current: CurrentFolderPointer,
}

impl Inner {
    fn rotate_write_buffer(&self, writer: &mut Writer) -> Result<()> {
        writer.rotate_write_buffer()?;
        self.layers.store(writer.layers().clone());
        Ok(())
    }

    /// Writes all buffered batches to the database, and returns the database. New batches can be
    /// added meanwhile.
    fn write_buffers_to_database(&self) -> Result<Arc<StateDb>> {
        // Write the sealed buffer, without holding the lock.
        let earlier_flush = self.writing.lock().writer.pending_buffer_flush();
        earlier_flush.finish()?;

        let last_flush = {
            let writer = &mut self.writing.lock().writer;
            // Rotate the write buffer only if the pending flush is still `earlier_flush`. A
            // different pending flush means that another thread has already rotated the buffer or
            // replaced the tables.
            if Arc::ptr_eq(&writer.pending_buffer_flush(), &earlier_flush) {
                self.rotate_write_buffer(writer)?;
            }
            writer.pending_buffer_flush()
        };

        let base = last_flush.finish()?;
        Ok(base.db().clone())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let Err(error) = self.write_buffers_to_database() {
            tracing::warn!(
                %error,
                "could not write the newest changes of the tables; the next start applies them \
                 again"
            );
        }
    }
}

impl RocksState {
    pub(crate) fn exists(ctx: &GroupContext) -> bool {
        ctx.dir.join(FOLDER).exists()
    }

    /// Opens or creates the tables. If they end before `purged`, the last entry purged from the
    /// log, they are rebuilt from the newest snapshot.
    pub(crate) fn open(
        ctx: &GroupContext,
        purged: Option<LogPosition>,
        snapshots: &StoredSnapshots,
    ) -> Result<Self> {
        let folder = ctx.dir.join(FOLDER);
        files::make_dir(&folder)?;
        let mut current = CurrentFolderPointer::read(&folder)?;
        let mut db = match current.number() {
            Some(_) => StateDb::open(ctx, current.folder(), REMEDY_REBUILD)?,
            None => StateDb::create(ctx, &mut current)?,
        };

        let applied = db.applied()?;
        let purged_index = purged.map(|position| position.index);
        if applied.index() < purged_index {
            let snapshot = find_covering_snapshot(&folder, &applied, purged_index, snapshots)?;
            tracing::warn!(
                snapshot = %snapshot.manifest().id,
                "rebuilding tables from snapshot and log"
            );

            // If this snapshot is damaged, the node must rejoin the cluster, because it has no
            // other copy of the data from the purged log entries.
            snapshot.verify(REMEDY_REJOIN)?;
            db = StateDb::from_snapshot(ctx, &mut current, &snapshot, REMEDY_REJOIN)?;
        }
        current.remove_other_folders()?;

        let writer = Writer::new(db)?;
        let inner = Inner {
            layers: ArcSwap::new(writer.layers().clone()),
            writing: Mutex::new(WriteSide { writer, current }),
            context: ctx.clone(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Creates a RocksDB checkpoint in the new folder `to`, and returns the checkpoint's log
    /// position. It includes at least all batches written before the call.
    pub(crate) fn checkpoint(&self, to: &Path) -> Result<AppliedState> {
        let db = self.inner.write_buffers_to_database()?;
        db.checkpoint(self.context(), to)
    }

    pub(crate) fn context(&self) -> &GroupContext {
        &self.inner.context
    }

    fn is_write_buffer_full(&self, writer: &Writer) -> bool {
        let bytes_max = self.context().shared.options().write_back_bytes;
        writer.layers().open.read().is_full(bytes_max)
    }

    /// Atomically replaces the tables with the contents of a stored, verified snapshot. The change
    /// is durable when this returns.
    pub(crate) fn replace(&self, snapshot: &StoredSnapshot) -> Result<()> {
        let WriteSide { writer, current } = &mut *self.inner.writing.lock();
        let db =
            StateDb::from_snapshot(&self.inner.context, current, snapshot, REMEDY_DROP_SNAPSHOT)?;
        let new_writer = Writer::new(db)?;

        let old_writer = std::mem::replace(writer, new_writer);
        old_writer.layers().base.db().remove_when_closed();
        self.inner.layers.store(writer.layers().clone());
        Ok(())
    }
}

impl StateStore for RocksState {
    fn write(&self, changes: Changes, applied: &AppliedState) -> Result<()> {
        let writer = &mut self.inner.writing.lock().writer;
        if self.is_write_buffer_full(writer) {
            self.inner.rotate_write_buffer(writer)?;
        }

        writer.layers().open.write().add_batch(changes, applied);
        Ok(())
    }

    fn applied_state(&self) -> Result<AppliedState> {
        Ok(self.inner.layers.load().open.read().applied().clone())
    }

    fn view(&self) -> StateView {
        let layers = self.inner.layers.load_full();
        Box::new(LayeredView::new(layers, ReadScope::Disk))
    }

    fn compact(&self, has_room: &dyn Fn(u64) -> bool) -> Result<Vec<String>> {
        // Rotate twice. After one rotation, the base still shows the database from before the last
        // flush, so compaction would have to keep the records that this flush has deleted.
        self.inner.write_buffers_to_database()?;
        self.inner.write_buffers_to_database()?.compact(has_room)
    }

    fn release_memory(&self) -> Result<()> {
        // Rotate twice, because one rotation leaves the data in memory as the sealed buffer.
        self.inner.write_buffers_to_database()?;
        self.inner.write_buffers_to_database()?.flush()?;
        self.inner.context.shared.empty_cache();
        Ok(())
    }

    fn nonblocking_view(&self) -> Option<StateView> {
        let writer = &self.inner.writing.lock().writer;
        let must_wait = writer.is_flush_in_progress() && self.is_write_buffer_full(writer);
        if must_wait {
            return None;
        }

        let view = LayeredView::new(writer.layers().clone(), ReadScope::Memory);
        Some(Box::new(view))
    }
}

/// Returns the newest snapshot, from which the tables can recover the entries that were purged from
/// the log. Fails if there is no snapshot that includes all purged entries.
fn find_covering_snapshot(
    folder: &Path,
    applied: &AppliedState,
    purged_index: Option<u64>,
    snapshots: &StoredSnapshots,
) -> Result<Arc<StoredSnapshot>> {
    let newest = snapshots.newest();
    let snapshot_index = newest.as_ref().and_then(|snapshot| snapshot.manifest().applied.index());
    if let Some(snapshot) = newest
        && snapshot_index >= purged_index
    {
        return Ok(snapshot);
    }

    let describe = |index: Option<u64>| match index {
        Some(index) => format!("entry {index}"),
        None => "nothing".to_owned(),
    };
    let message = format!(
        "the tables end at {} and the newest snapshot at {}, but the log was purged up to {}",
        describe(applied.index()),
        describe(snapshot_index),
        describe(purged_index)
    );
    Err(StorageError::damaged(folder, message, REMEDY_REJOIN))
}
