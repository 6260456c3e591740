//! An in-memory implementation of the tables. The simulation uses it as its store, and tests
//! compare the RocksDB store against it.

use std::collections::BTreeMap;
use std::collections::btree_map::Range;
use std::ops::Bound;
use std::sync::Arc;

use super::{Change, Changes, Pair, Table, View};
use crate::error::StorageFault;

/// All tables in memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemTables {
    /// The contents of each table. Cloning is cheap, because clones share a table until one of them
    /// changes it (copy-on-write).
    tables: BTreeMap<Table, Arc<Pairs>>,
}

type Pairs = BTreeMap<Vec<u8>, Vec<u8>>;

impl MemTables {
    /// Returns empty tables.
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies staged changes in order.
    pub fn write(&mut self, changes: Changes) {
        for change in changes {
            match change {
                Change::Put { table, key, value } => {
                    self.pairs(table).insert(key, value);
                }
                Change::Delete { table, key } => {
                    self.pairs(table).remove(&key);
                }
                Change::DeleteRange { table, from, to } => {
                    self.pairs(table).retain(|key, _| *key < from || *key >= to);
                }
            }
        }
    }

    /// Returns a table for writing. A table that a clone shares is copied first.
    fn pairs(&mut self, table: Table) -> &mut Pairs {
        Arc::make_mut(self.tables.entry(table).or_default())
    }

    /// Returns every pair of a table, in order.
    pub fn dump(&self, table: Table) -> Vec<Pair> {
        let Some(pairs) = self.tables.get(&table) else { return Vec::new() };
        pairs.iter().map(to_owned_pair).collect()
    }

    /// Returns the pairs with `from <= key < to`, or `None` if the range is empty or the table was
    /// never written.
    fn range<'a>(
        &'a self,
        table: Table,
        from: &'a [u8],
        to: &'a [u8],
    ) -> Option<Range<'a, Vec<u8>, Vec<u8>>> {
        if from >= to {
            return None;
        }
        let bounds = (Bound::Included(from), Bound::Excluded(to));
        self.tables.get(&table).map(|pairs| pairs.range::<[u8], _>(bounds))
    }
}

fn to_owned_pair((key, value): (&Vec<u8>, &Vec<u8>)) -> Pair {
    (key.clone(), value.clone())
}

impl View for MemTables {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
        Ok(self.tables.get(&table).and_then(|pairs| pairs.get(key)).cloned())
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        let pairs = self.range(table, from, to).unwrap_or_default();
        Ok(pairs.take(limit).map(to_owned_pair).collect())
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        let pairs = self.range(table, from, to).unwrap_or_default();
        Ok(pairs.rev().take(limit).map(to_owned_pair).collect())
    }
}
