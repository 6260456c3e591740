//! Moves table changes from the write-back buffers into the database.
//!
//! New batches go to the *open* buffer. When it is full, a *rotation* seals it and opens an empty
//! one. A background thread then writes the *sealed* buffer to the database, which is its *flush*.
//! The flush yields the next *base*, the view of the database that lies below both buffers:
//!
//! ```text
//!                    open    sealed   base
//! before rotation    B       A        the database without A
//! after rotation     empty   B        the database with A, without B
//! ```
//!
//! A rotation drops the buffer `A` from the layers, so it first waits for the flush of `A`. At most
//! one flush is therefore under way, and the writer slows down if the database cannot keep up.

use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

use parking_lot::RwLock;

use super::base::DatabaseSnapshotLayer;
use super::buffer::Buffer;
use super::db::StateDb;
use super::view::Layers;
use crate::error::Result;

/// The write of a sealed buffer to the database. A buffer is sealed once it takes no more batches.
pub(super) struct BufferFlush {
    /// The layers whose sealed buffer is written.
    layers: Arc<Layers>,
    /// The next base, or the error of the write. Unset until the write has ended.
    written: OnceLock<Result<Arc<DatabaseSnapshotLayer>>>,
}

impl BufferFlush {
    /// Writes the sealed buffer to the database, and returns a snapshot that includes its changes.
    /// Only the first caller does the write. Other callers wait for its result.
    pub(super) fn finish(&self) -> Result<Arc<DatabaseSnapshotLayer>> {
        self.written.get_or_init(|| self.write_sealed_buffer()).clone()
    }

    fn write_sealed_buffer(&self) -> Result<Arc<DatabaseSnapshotLayer>> {
        let sealed = self.layers.sealed.read();
        let is_empty = sealed.newest_batch_number() == 0;
        if is_empty {
            return Ok(self.layers.base.clone());
        }

        self.layers.base.write(&sealed).map(Arc::new)
    }
}

/// The writing side of one database.
pub(super) struct Writer {
    /// The newest flush, which may have finished. It also holds the current layers.
    flush: Arc<BufferFlush>,
    /// The background thread that was started for `flush`, if any.
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    pub(super) fn new(db: StateDb) -> Result<Self> {
        let applied = db.applied()?;
        let open = Buffer::new(applied.clone());
        let sealed = Buffer::new(applied);
        let base = DatabaseSnapshotLayer::new(Arc::new(db))?;
        let layers = Layers {
            open: Arc::new(RwLock::new(open)),
            sealed: Arc::new(RwLock::new(sealed)),
            base: Arc::new(base),
        };

        // The sealed buffer is empty, so its flush counts as finished.
        let flush = BufferFlush {
            written: OnceLock::from(Ok(layers.base.clone())),
            layers: Arc::new(layers),
        };
        Ok(Self { flush: Arc::new(flush), thread: None })
    }

    pub(super) fn layers(&self) -> &Arc<Layers> {
        &self.flush.layers
    }

    /// Returns the flush that writes the sealed buffer to the database. It may already be finished.
    pub(super) fn pending_buffer_flush(&self) -> Arc<BufferFlush> {
        self.flush.clone()
    }

    /// Whether [`rotate_write_buffer`](Self::rotate_write_buffer) would have to wait.
    pub(super) fn is_flush_in_progress(&self) -> bool {
        self.flush.written.get().is_none()
    }

    /// Waits until the previous (sealed) buffer is in the database. Then seals the open buffer, and
    /// starts writing it in the background.
    ///
    /// # Errors
    /// Fails if the previous buffer could not be written. Nothing changes then, and all later calls
    /// fail too.
    pub(super) fn rotate_write_buffer(&mut self) -> Result<()> {
        let base = self.flush.finish()?;
        self.join_flush_thread();

        // The new base differs from the old one only by the flushed buffer. So the gaps that scans
        // found in the old base still hold, except at the keys of that buffer (see `gaps.rs`).
        base.inherit_empty_ranges(&self.layers().base, &self.layers().sealed.read());

        // Seal the open buffer, and put an empty one in its place.
        let sealed = self.layers().open.clone();
        let empty_buffer = sealed.read().new_next_buffer();
        let open = Arc::new(RwLock::new(empty_buffer));
        let next_flush = Arc::new(BufferFlush {
            layers: Arc::new(Layers { open, sealed, base }),
            written: OnceLock::new(),
        });
        let previous_flush = std::mem::replace(&mut self.flush, next_flush.clone());

        let write = move || {
            // Free the old buffer on this background thread, because freeing it takes a
            // millisecond.
            drop(previous_flush);
            // The result can be ignored here, because it is stored and the next call to `finish`
            // returns it.
            let _ = next_flush.finish();
        };
        // Ignore a failure to start the thread, because the next call to `finish` then writes the
        // buffer itself.
        self.thread = thread::Builder::new().name("write-back".to_owned()).spawn(write).ok();
        Ok(())
    }

    fn join_flush_thread(&mut self) {
        // Ignore a panic in the thread, because the next call to `finish` then writes the buffer
        // again.
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Drop for Writer {
    /// Waits for the flush thread, because the database stays open until that thread ends.
    fn drop(&mut self) {
        self.join_flush_thread();
    }
}
