//! The staged writes for one table. They are appended to a log, and a lookup index over the log is
//! built lazily, when the table is read.
//!
//! Most writes go to tables that `apply` rarely reads. With a lazy index, these writes are never
//! sorted or searched.
//!
//! A rollback must bring back the writes that later ones have replaced. So the log keeps a replaced
//! write until a savepoint has made its replacement final, and the index remembers which write
//! replaced which.

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;

use crate::tables::InlineKey;

/// A key and its new value. A value of `None` deletes the key.
pub(super) type Write = (Vec<u8>, Option<Vec<u8>>);

/// The staged writes for one table.
#[derive(Default)]
pub(super) struct Writes {
    /// The writes, oldest first. If a key is written twice, the older entry is set to `None`. This
    /// happens only once the newer write can no longer be rolled back.
    log: Vec<Option<Write>>,
    /// Length of `log` at the last [`savepoint`](Self::savepoint).
    savepoint_len: usize,
    index: RefCell<NewestWriteIndex>,
}

/// An index that maps each key to the position of its newest write in `Writes::log`.
#[derive(Default)]
struct NewestWriteIndex {
    /// Number of writes that the index covers.
    len: usize,
    newest: BTreeMap<InlineKey, usize>,
    /// Records which writes have replaced an older write to the same key. Each pair holds two
    /// positions in `Writes::log`: the newer write, then the older write. The pairs are sorted by
    /// the newer write.
    replacements: Vec<(usize, usize)>,
}

impl Writes {
    pub(super) fn len(&self) -> usize {
        self.log.len()
    }

    pub(super) fn push(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.log.push(Some((key, value)));
    }

    /// Returns the newest write of a key.
    pub(super) fn get(&self, key: &[u8]) -> Option<&Write> {
        let position = *self.updated_index().newest.get(&InlineKey::new(key))?;
        self.log[position].as_ref()
    }

    /// Returns the newest writes of the keys with `from <= key < to`, in order. The range must not
    /// be empty.
    pub(super) fn range(&self, from: &[u8], to: &[u8]) -> Vec<&Write> {
        let index = self.updated_index();
        let positions = index.newest.range(InlineKey::new(from)..InlineKey::new(to));
        positions.filter_map(|(_, position)| self.log[*position].as_ref()).collect()
    }

    /// Brings the index up to date with the log, and returns it.
    fn updated_index(&self) -> RefMut<'_, NewestWriteIndex> {
        let mut index = self.index.borrow_mut();

        let new_writes = self.log[index.len..].iter().flatten();
        for (position, (key, _)) in (index.len..).zip(new_writes) {
            let replaced = index.newest.insert(InlineKey::new(key), position);
            if let Some(older) = replaced {
                index.replacements.push((position, older));
            }
        }

        index.len = self.log.len();
        index
    }

    /// Marks all existing writes as final, so that a rollback keeps them. Also frees old writes if
    /// the index shows that newer writes have replaced them.
    ///
    /// At most two versions of a record remain in the log. This is because a record is read before
    /// it is rewritten, and each read brings the index up to date.
    pub(super) fn savepoint(&mut self) {
        self.savepoint_len = self.log.len();
        while let Some((_, older)) = self.index.get_mut().replacements.pop() {
            self.log[older] = None;
        }
    }

    /// Undoes the writes since the last [`savepoint`](Self::savepoint).
    pub(super) fn rollback(&mut self) {
        let index = self.index.get_mut();

        // Writes that the index does not cover yet can simply be dropped.
        self.log.truncate(index.len.max(self.savepoint_len));

        // Undo the others, newest first. The index then points to the write that each one replaced.
        while self.log.len() > self.savepoint_len {
            let Some((key, _)) = self.log.pop().flatten() else {
                continue;
            };
            let position = self.log.len();
            index.len = position;

            let replacement = index.replacements.pop_if(|(newer, _)| *newer == position);
            match replacement {
                Some((_, older)) => index.newest.insert(InlineKey::new(&key), older),
                None => index.newest.remove(&InlineKey::new(&key)),
            };
        }
    }

    /// Returns the writes in order. If a read has already built the lookup index, only the newest
    /// write for each key is returned.
    pub(super) fn finish(mut self) -> impl Iterator<Item = Write> {
        if self.index.get_mut().len > 0 {
            // Update the index, so that the savepoint frees all replaced writes.
            drop(self.updated_index());
            self.savepoint();
        }
        self.log.into_iter().flatten()
    }
}
