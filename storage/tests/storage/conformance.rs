//! Conformance tests for table stores, run on the tables in memory and on RocksDB.
//!
//! Each rule for stores is a case here. A failed case panics with a message; faults of the store
//! are returned.

use sched_core::StorageFault;
use sched_core::tables::{Change, Changes, MemTables, Pair, StagedView, Table, View};

/// A store under test.
pub(crate) trait Store {
    /// A view is a snapshot: later writes do not change it.
    type View: View;

    /// Writes changes in order, in one atomic batch.
    ///
    /// # Errors
    /// A fault of the store.
    fn write(&mut self, changes: Changes) -> Result<(), StorageFault>;

    /// Returns a view of the current state.
    ///
    /// # Errors
    /// A fault of the store.
    fn view(&self) -> Result<Self::View, StorageFault>;
}

impl Store for MemTables {
    type View = MemTables;

    fn write(&mut self, changes: Changes) -> Result<(), StorageFault> {
        MemTables::write(self, changes);
        Ok(())
    }

    fn view(&self) -> Result<MemTables, StorageFault> {
        Ok(self.clone())
    }
}

/// Runs every case, each on an empty store from `make`.
///
/// # Errors
/// A fault of the store.
///
/// # Panics
/// When the store violates a rule.
pub(crate) fn run<S: Store>(mut make: impl FnMut() -> S) -> Result<(), StorageFault> {
    empty_tables_return_nothing(make())?;
    keys_are_set_replaced_and_removed(make())?;
    tables_are_independent(make())?;
    scans_keep_order_bounds_and_limit(make())?;
    any_bytes_may_be_key_or_value(make())?;
    changes_of_a_batch_apply_in_order(make())?;
    range_deletions_exclude_their_end(make())?;
    views_are_snapshots(make())?;
    for seed in 0..8 {
        random_batches_match_the_model(make(), seed)?;
        staged_reads_match_the_written_state(make(), seed)?;
    }
    Ok(())
}

const TABLE: Table = Table::Runs;
/// Sorts after every key in these tests.
const END_KEY: &[u8] = &[0xff; 40];

fn put(key: &[u8], value: &[u8]) -> Change {
    Change::Put { table: TABLE, key: key.to_vec(), value: value.to_vec() }
}

fn delete(key: &[u8]) -> Change {
    Change::Delete { table: TABLE, key: key.to_vec() }
}

fn delete_range(from: &[u8], to: &[u8]) -> Change {
    Change::DeleteRange { table: TABLE, from: from.to_vec(), to: to.to_vec() }
}

fn pairs(of: &[(&str, &str)]) -> Vec<Pair> {
    of.iter().map(|(k, v)| (k.as_bytes().to_vec(), v.as_bytes().to_vec())).collect()
}

fn dump(view: &impl View, table: Table) -> Result<Vec<Pair>, StorageFault> {
    view.scan(table, b"", END_KEY, 1_000_000)
}

#[track_caller]
fn assert_pairs(
    view: &impl View,
    expected: &[(&str, &str)],
    case: &str,
) -> Result<(), StorageFault> {
    assert_eq!(dump(view, TABLE)?, pairs(expected), "{case}");
    Ok(())
}

fn empty_tables_return_nothing(store: impl Store) -> Result<(), StorageFault> {
    let view = store.view()?;
    for table in Table::ALL {
        assert_eq!(view.get(table, b"a")?, None, "empty {table:?}");
        assert_eq!(view.scan(table, b"", END_KEY, 10)?, [], "empty {table:?}");
        assert_eq!(view.scan_back(table, b"", END_KEY, 10)?, [], "empty {table:?}");
    }
    Ok(())
}

fn keys_are_set_replaced_and_removed(mut store: impl Store) -> Result<(), StorageFault> {
    store.write(vec![put(b"a", b"1"), put(b"b", b"2")])?;
    store.write(vec![put(b"a", b"3"), delete(b"b"), delete(b"never there")])?;
    let view = store.view()?;
    assert_eq!(view.get(TABLE, b"a")?, Some(b"3".to_vec()), "replaced");
    assert_eq!(view.get(TABLE, b"b")?, None, "removed");
    assert_pairs(&view, &[("a", "3")], "remaining keys")?;
    store.write(Changes::new())?;
    assert_pairs(&store.view()?, &[("a", "3")], "an empty batch changes nothing")?;
    Ok(())
}

fn tables_are_independent(mut store: impl Store) -> Result<(), StorageFault> {
    let one = |table: Table| Change::Put {
        table,
        key: b"k".to_vec(),
        value: table.name().as_bytes().to_vec(),
    };
    store.write(Table::ALL.map(one).to_vec())?;
    store.write(vec![Change::DeleteRange {
        table: Table::Spool,
        from: Vec::new(),
        to: END_KEY.to_vec(),
    }])?;
    let view = store.view()?;
    for table in Table::ALL {
        let wanted = (table != Table::Spool).then(|| table.name().as_bytes().to_vec());
        assert_eq!(view.get(table, b"k")?, wanted, "{table:?} has its own keys");
    }
    Ok(())
}

fn scans_keep_order_bounds_and_limit(mut store: impl Store) -> Result<(), StorageFault> {
    store.write(["c", "a", "e", "b", "d"].map(|k| put(k.as_bytes(), b"v")).to_vec())?;
    let view = store.view()?;
    let keys = |found: Vec<Pair>| {
        String::from_utf8_lossy(&found.into_iter().flat_map(|(k, _)| k).collect::<Vec<_>>())
            .into_owned()
    };

    for (from, to, limit, up, down) in [
        ("", "z", 9, "abcde", "edcba"),
        ("b", "d", 9, "bc", "cb"),
        ("b", "d\0", 9, "bcd", "dcb"),
        ("a\0", "e", 9, "bcd", "dcb"),
        ("", "z", 2, "ab", "ed"),
        ("b", "e", 1, "b", "d"),
        ("b", "e", 0, "", ""),
        ("c", "c", 9, "", ""),
        ("d", "b", 9, "", ""),
        ("f", "z", 9, "", ""),
    ] {
        let from = from.as_bytes();
        let to = to.as_bytes();
        let case = format!("{from:?}..{to:?}, {limit}");
        assert_eq!(keys(view.scan(TABLE, from, to, limit)?), up, "scan {case}");
        assert_eq!(keys(view.scan_back(TABLE, from, to, limit)?), down, "scan back {case}");
    }
    Ok(())
}

fn any_bytes_may_be_key_or_value(mut store: impl Store) -> Result<(), StorageFault> {
    let keys: [&[u8]; 6] = [b"\0", b"\0\0", b"\0\x01", b"\x7f\xff", b"\x80", b"\xff\xff"];
    let long = vec![0xa5; 300 * 1024];
    store.write(keys.iter().map(|k| put(k, &[])).collect())?;
    store.write(vec![put(b"long", &long)])?;
    let view = store.view()?;
    for key in keys {
        assert_eq!(view.get(TABLE, key)?, Some(Vec::new()), "empty value of {key:?}");
    }
    assert_eq!(view.get(TABLE, b"long")?, Some(long), "a long value");
    let found: Vec<_> =
        dump(&view, TABLE)?.into_iter().map(|(k, _)| k).filter(|k| k != b"long").collect();
    assert_eq!(found, keys, "bytes sort as unsigned");
    Ok(())
}

fn changes_of_a_batch_apply_in_order(mut store: impl Store) -> Result<(), StorageFault> {
    store.write(vec![put(b"a", b"1"), delete(b"a"), put(b"b", b"1"), put(b"b", b"2")])?;
    store.write(vec![
        put(b"c", b"1"),
        delete_range(b"c", b"d"),
        put(b"d", b"1"),
        delete(b"x"),
        put(b"x", b"2"),
    ])?;
    assert_pairs(&store.view()?, &[("b", "2"), ("d", "1"), ("x", "2")], "in order")?;
    store.write(vec![delete_range(b"", END_KEY), put(b"c", b"9")])?;
    assert_pairs(&store.view()?, &[("c", "9")], "set after its range was removed")?;
    Ok(())
}

fn range_deletions_exclude_their_end(mut store: impl Store) -> Result<(), StorageFault> {
    store.write(["a", "b", "b\0", "c", "d"].map(|k| put(k.as_bytes(), b"v")).to_vec())?;
    store.write(vec![delete_range(b"b", b"c")])?;
    let left = [("a", "v"), ("c", "v"), ("d", "v")];
    assert_pairs(&store.view()?, &left, "start removed, end kept")?;
    store.write(vec![delete_range(b"d", b"a"), delete_range(b"c", b"c")])?;
    assert_pairs(&store.view()?, &left, "empty and inverted ranges remove nothing")?;
    Ok(())
}

fn views_are_snapshots(mut store: impl Store) -> Result<(), StorageFault> {
    store.write(vec![put(b"a", b"1"), put(b"b", b"1")])?;
    let before = store.view()?;
    store.write(vec![put(b"a", b"2"), delete(b"b"), put(b"c", b"2")])?;
    let between = store.view()?;
    store.write(vec![delete_range(b"", END_KEY)])?;
    assert_pairs(&before, &[("a", "1"), ("b", "1")], "the older view")?;
    assert_eq!(before.get(TABLE, b"c")?, None, "the older view");
    assert_pairs(&between, &[("a", "2"), ("c", "2")], "the newer view")?;
    assert_eq!(dump(&store.view()?, TABLE)?, [], "now");
    Ok(())
}

/// A linear congruential generator, so that failures can be reproduced.
struct TestRng(u64);

impl TestRng {
    fn random_below(&mut self, sides: u64) -> u64 {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % sides
    }

    fn key(&mut self) -> Vec<u8> {
        // Few keys, so that changes collide.
        self.random_below(60).to_be_bytes()[6..].to_vec()
    }

    fn table(&mut self) -> Table {
        [Table::Waiting, Table::Ready, Table::Runs][self.random_below(3) as usize]
    }

    fn change(&mut self) -> Change {
        let table = self.table();
        match self.random_below(10) {
            0 => Change::DeleteRange { table, from: self.key(), to: self.key() },
            1..=3 => Change::Delete { table, key: self.key() },
            _ => Change::Put {
                table,
                key: self.key(),
                value: self.random_below(1000).to_be_bytes().to_vec(),
            },
        }
    }
}

/// Compares all tables, and some random scans.
fn assert_same(
    view: &impl View,
    model: &MemTables,
    dice: &mut TestRng,
    case: &str,
) -> Result<(), StorageFault> {
    for table in Table::ALL {
        assert_eq!(dump(view, table)?, model.dump(table), "{case}: {table:?}");
    }

    for _ in 0..6 {
        let table = dice.table();
        let from = dice.key();
        let to = dice.key();
        let limit = dice.random_below(20) as usize;

        assert_eq!(
            view.scan(table, &from, &to, limit)?,
            model.scan(table, &from, &to, limit)?,
            "{case}: scan"
        );
        assert_eq!(
            view.scan_back(table, &from, &to, limit)?,
            model.scan_back(table, &from, &to, limit)?,
            "{case}: back"
        );
        assert_eq!(view.get(table, &from)?, model.get(table, &from)?, "{case}: get");
    }
    Ok(())
}

fn random_batches_match_the_model(mut store: impl Store, seed: u64) -> Result<(), StorageFault> {
    let mut model = MemTables::new();
    let mut dice = TestRng(seed);
    for _ in 0..40 {
        let size = dice.random_below(25);
        let batch: Changes = (0..size).map(|_| dice.change()).collect();
        model.write(batch.clone());
        store.write(batch)?;
        assert_same(&store.view()?, &model, &mut dice, "batches")?;
    }
    Ok(())
}

fn staged_reads_match_the_written_state(
    mut store: impl Store,
    seed: u64,
) -> Result<(), StorageFault> {
    let mut model = MemTables::new();
    let mut dice = TestRng(seed);

    for _ in 0..20 {
        let mut staged = StagedView::new(store.view()?);
        for _ in 0..dice.random_below(6) {
            // The changes of one command: kept or rolled back together.
            let changes: Changes = (0..dice.random_below(8)).map(|_| dice.change()).collect();
            for change in changes.clone() {
                match change {
                    Change::Put { table, key, value } => staged.put(table, key, value),
                    Change::Delete { table, key } => staged.delete(table, key),
                    Change::DeleteRange { table, from, to } => staged.delete_range(table, from, to),
                }
            }

            if dice.random_below(3) == 0 {
                staged.rollback();
            } else {
                staged.savepoint();
                model.write(changes);
            }
            assert_same(&staged, &model, &mut dice, "staged")?;
        }

        store.write(staged.into_changes())?;
        assert_same(&store.view()?, &model, &mut dice, "written")?;
    }
    Ok(())
}

#[test]
fn in_memory_tables_pass_conformance_suite() -> Result<(), StorageFault> {
    run(MemTables::new)
}
