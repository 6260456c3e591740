//! The staged writes of one table: a log, with an index that a read brings up to date.
//!
//! Most writes are index entries, and `apply` rarely reads their tables. They are never sorted or searched.

use crate::tables::InlineKey;
use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;

/// A key and its new value; `None` deletes it.
pub(super) type Write = (Vec<u8>, Option<Vec<u8>>);

#[derive(Default)]
pub(super) struct Writes {
    /// In order. `None` stands for a write that a later one has replaced for good.
    log: Vec<Option<Write>>,
    /// Length of the log at the last [`savepoint`](Self::savepoint).
    kept: usize,
    index: RefCell<NewestWriteIndex>,
}

/// Finds the position of each key's newest write in the log.
#[derive(Default)]
struct NewestWriteIndex {
    /// Number of writes that the index covers.
    len: usize,
    newest: BTreeMap<InlineKey, usize>,
    /// Pairs of positions in the log: a write, and the older write of the same key that it replaces. Sorted by the newer write.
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
        let place = *self.index().newest.get(&InlineKey::new(key))?;
        self.log[place].as_ref()
    }

    /// Returns the newest writes of the keys with `from <= key < to`, in order. The range must not be empty.
    pub(super) fn range(&self, from: &[u8], to: &[u8]) -> Vec<&Write> {
        let index = self.index();
        let places = index.newest.range(InlineKey::new(from)..InlineKey::new(to));
        places.filter_map(|(_, place)| self.log[*place].as_ref()).collect()
    }

    fn index(&self) -> RefMut<'_, NewestWriteIndex> {
        let mut index = self.index.borrow_mut();
        for (place, (key, _)) in (index.len..).zip(self.log[index.len..].iter().flatten()) {
            let older = index.newest.insert(InlineKey::new(key), place);
            index.replacements.extend(older.map(|older| (place, older)));
        }
        index.len = self.log.len();
        index
    }

    /// Keeps the writes so far. A record is read before it is written again, so the log holds at most two versions of it afterwards.
    pub(super) fn savepoint(&mut self) {
        self.kept = self.log.len();
        while let Some((_, older)) = self.index.get_mut().replacements.pop() {
            self.log[older] = None;
        }
    }

    /// Undoes the writes since the last [`savepoint`](Self::savepoint).
    pub(super) fn rollback(&mut self) {
        let index = self.index.get_mut();
        self.log.truncate(index.len.max(self.kept));
        while self.log.len() > self.kept {
            let Some((key, _)) = self.log.pop().flatten() else {
                continue;
            };
            index.len = self.log.len();
            match index.replacements.pop_if(|(newer, _)| *newer == index.len) {
                Some((_, older)) => index.newest.insert(InlineKey::new(&key), older),
                None => index.newest.remove(&InlineKey::new(&key)),
            };
        }
    }

    /// Returns the writes in order. If there is an index, it returns only the newest one of each key.
    pub(super) fn finish(mut self) -> impl Iterator<Item = Write> {
        if self.index.get_mut().len > 0 {
            drop(self.index());
            self.savepoint();
        }
        self.log.into_iter().flatten()
    }
}
