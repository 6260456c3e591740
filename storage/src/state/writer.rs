//! Adds batches to the open buffer, and writes full buffers to the database in the background, one at a time.

use super::base::BaseLayer;
use super::buffer::Buffer;
use super::db::StateDb;
use super::view::{Layers, SharedBuffer};
use crate::error::Result;
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

/// The write of a sealed buffer to the database.
pub(super) struct WriteBack {
    layers: Arc<Layers>,
    written: OnceLock<Result<Arc<BaseLayer>>>,
}

impl WriteBack {
    /// Returns the database with the sealed buffer. The first caller writes it, and the others wait.
    pub(super) fn finish(&self) -> Result<Arc<BaseLayer>> {
        let write = || {
            let sealed = self.layers.sealed.read();
            match sealed.batches() {
                0 => Ok(self.layers.base.clone()),
                _ => self.layers.base.write(&sealed).map(Arc::new),
            }
        };
        self.written.get_or_init(write).clone()
    }
}

/// The writing side of one database.
pub(super) struct Writer {
    write_back: Arc<WriteBack>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    pub(super) fn new(db: StateDb) -> Result<Self> {
        let applied = db.applied()?;
        let layers = Layers {
            open: SharedBuffer::new(Buffer::new(applied.clone())),
            sealed: SharedBuffer::new(Buffer::new(applied)),
            base: Arc::new(BaseLayer::new(Arc::new(db))?),
        };
        let write_back = WriteBack {
            written: OnceLock::from(Ok(layers.base.clone())),
            layers: Arc::new(layers),
        };
        Ok(Self {
            write_back: Arc::new(write_back),
            thread: None,
        })
    }

    pub(super) fn layers(&self) -> &Arc<Layers> {
        &self.write_back.layers
    }

    /// Returns the write of the sealed buffer.
    pub(super) fn write_back(&self) -> Arc<WriteBack> {
        self.write_back.clone()
    }

    /// Whether [`seal`](Self::seal) would have to wait.
    pub(super) fn is_busy(&self) -> bool {
        self.write_back.written.get().is_none()
    }

    /// Waits until the sealed buffer is written, then seals the open one and begins to write it.
    ///
    /// # Errors
    /// The sealed buffer could not be written. Nothing changes, and all later calls fail too.
    pub(super) fn seal(&mut self) -> Result<()> {
        let base = self.write_back.finish()?;
        self.join();
        base.inherit_gaps(&self.layers().base, &self.layers().sealed.read());
        let sealed = self.layers().open.clone();
        let open = SharedBuffer::new(sealed.read().successor());
        let next = Arc::new(WriteBack {
            layers: Arc::new(Layers { open, sealed, base }),
            written: OnceLock::new(),
        });
        let before = std::mem::replace(&mut self.write_back, next.clone());
        let write = move || {
            // On this thread, because to free a buffer takes a millisecond.
            drop(before);
            // The next call of `finish` gets the result.
            let _ = next.finish();
        };
        // Without a thread, the next call of `finish` does the work.
        self.thread = thread::Builder::new().name("write-back".to_owned()).spawn(write).ok();
        Ok(())
    }

    fn join(&mut self) {
        // After a panic, the next call of `finish` repeats the work.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Drop for Writer {
    /// Waits for the thread, which keeps the database open.
    fn drop(&mut self) {
        self.join();
    }
}
