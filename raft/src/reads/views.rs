//! The tables and their shared view. All requests use the same view until the next batch of log
//! entries is applied.
//!
//! Each request needs a few small records: the token of its caller, the settings, the rules of a
//! namespace. These records do not change between two batches, so the shared view reads each record
//! once and caches it. A request then needs no database read, and need not lock the database to
//! create its own view.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use sched_core::StorageFault;
use sched_core::tables::{Pair, Table, View};
use sched_storage::{StateStore, StateView};

/// Maximum number of records that the shared view caches per table. It exceeds the number of
/// callers expected between two applied batches.
const CACHED_RECORDS_MAX: usize = 1024;

/// The tables, and a caching view of them that all requests share.
pub(crate) struct TablesWithSharedView {
    state: Arc<dyn StateStore>,
    shared: Mutex<Option<Arc<ViewCache>>>,
}

impl TablesWithSharedView {
    pub(crate) fn new(state: Arc<dyn StateStore>) -> Arc<Self> {
        Arc::new(Self { state, shared: Mutex::default() })
    }

    /// Returns the tables. Change them only through [`modify_tables`](Self::modify_tables).
    pub(crate) fn state_store(&self) -> &dyn StateStore {
        &*self.state
    }

    /// Returns the shared view. It shows all changes that were complete before the call.
    pub(crate) fn shared_view(&self) -> StateView {
        let mut shared = self.shared.lock();
        let view = shared.get_or_insert_with(|| Arc::new(ViewCache::new(self.state.view())));
        Box::new(SharedView(view.clone()))
    }

    /// Runs `change`, which modifies the tables. The caller must not notify readers before this
    /// function returns, because until then readers can still get the old shared view.
    pub(crate) fn modify_tables<T>(&self, change: impl FnOnce() -> T) -> T {
        // Drop the shared view before the change as well as after it. Otherwise the tables would
        // have to preserve their old state for that view.
        self.invalidate_shared_view();
        let result = change();
        self.invalidate_shared_view();
        result
    }

    /// Discards the shared view, so that the next caller gets a new view. Callers that hold the old
    /// view can keep using it.
    fn invalidate_shared_view(&self) {
        let old = self.shared.lock().take();
        // Drop the view after releasing the mutex, because dropping a view takes a lock in the
        // database.
        drop(old);
    }
}

/// Values by key; `None` for records that do not exist.
type Records = HashMap<Vec<u8>, Option<Vec<u8>>>;

struct ViewCache {
    view: StateView,
    /// Cache of the records read so far. It covers only the tables that many requests read.
    records: Mutex<BTreeMap<Table, Records>>,
}

impl ViewCache {
    fn new(view: StateView) -> Self {
        Self { view, records: Mutex::default() }
    }

    fn get_cached(&self, table: Table, key: &[u8]) -> Option<Option<Vec<u8>>> {
        self.records.lock().get(&table)?.get(key).cloned()
    }

    fn insert_cached(&self, table: Table, key: &[u8], value: Option<Vec<u8>>) {
        let mut tables = self.records.lock();
        let records = tables.entry(table).or_default();
        if records.len() < CACHED_RECORDS_MAX {
            records.insert(key.to_vec(), value);
        }
    }
}

struct SharedView(Arc<ViewCache>);

impl View for SharedView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
        let shared = &*self.0;
        if !matches!(table, Table::Meta | Table::Access) {
            return shared.view.get(table, key);
        }

        if let Some(value) = shared.get_cached(table, key) {
            return Ok(value);
        }

        let value = shared.view.get(table, key)?;
        shared.insert_cached(table, key, value.clone());
        Ok(value)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.0.view.scan(table, from, to, limit)
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.0.view.scan_back(table, from, to, limit)
    }
}

/// Runs `read` on a view that allows reading at most `records` records in total. Returns `None` if
/// the limit was exceeded or the view returned an error, even if `read` ignored that error.
pub(crate) fn with_read_limit<T>(
    view: StateView,
    records: usize,
    read: impl FnOnce(StateView) -> T,
) -> Option<T> {
    let left = Arc::new(Mutex::new(Some(records)));
    let limited_view = ReadLimitedView { view, left: left.clone() };
    let result = read(Box::new(limited_view));

    let is_within_limit = left.lock().is_some();
    if is_within_limit { Some(result) } else { None }
}

struct ReadLimitedView {
    view: StateView,
    /// Number of records that may still be read. `None` once a read has failed or exceeded the
    /// limit.
    left: Arc<Mutex<Option<usize>>>,
}

impl ReadLimitedView {
    /// Calls `read` with the number of records that may still be read, and then reduces that
    /// allowance. The call itself costs 1, and each record in the result costs 1 more. The function
    /// `count_records` counts the records in the result.
    fn read_within_limit<T>(
        &self,
        read: impl FnOnce(usize) -> Result<T, StorageFault>,
        count_records: impl FnOnce(&T) -> usize,
    ) -> Result<T, StorageFault> {
        let exceeded = || StorageFault::Storage("too many reads".to_owned());
        let mut left = self.left.lock();

        // Take the allowance out, so that every failure below leaves `None` behind.
        let allowance = left.take().and_then(|left| left.checked_sub(1)).ok_or_else(exceeded)?;
        let result = read(allowance)?;
        let remainder = allowance.checked_sub(count_records(&result)).ok_or_else(exceeded)?;

        *left = Some(remainder);
        Ok(result)
    }
}

impl View for ReadLimitedView {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
        self.read_within_limit(|_| self.view.get(table, key), |_| 0)
    }

    fn scan(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        // Ask for one record more than the read limit still allows, to detect whether the full scan
        // would exceed the limit.
        self.read_within_limit(
            |left| self.view.scan(table, from, to, limit.min(left + 1)),
            Vec::len,
        )
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> Result<Vec<Pair>, StorageFault> {
        self.read_within_limit(
            |left| self.view.scan_back(table, from, to, limit.min(left + 1)),
            Vec::len,
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use sched_core::tables::{Change, Changes, MemTables};
    use sched_storage::{AppliedState, StorageError};

    use super::*;

    /// Tables in memory that count what is read.
    #[derive(Default)]
    struct Store {
        tables: Mutex<MemTables>,
        reads: Arc<AtomicUsize>,
    }

    struct CountingView(MemTables, Arc<AtomicUsize>);

    impl View for CountingView {
        fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StorageFault> {
            self.1.fetch_add(1, Ordering::Relaxed);
            self.0.get(table, key)
        }

        fn scan(
            &self,
            table: Table,
            from: &[u8],
            to: &[u8],
            limit: usize,
        ) -> Result<Vec<Pair>, StorageFault> {
            self.0.scan(table, from, to, limit)
        }

        fn scan_back(
            &self,
            table: Table,
            from: &[u8],
            to: &[u8],
            limit: usize,
        ) -> Result<Vec<Pair>, StorageFault> {
            self.0.scan_back(table, from, to, limit)
        }
    }

    impl StateStore for Store {
        fn write(&self, changes: Changes, _: &AppliedState) -> Result<(), StorageError> {
            self.tables.lock().write(changes);
            Ok(())
        }

        fn applied_state(&self) -> Result<AppliedState, StorageError> {
            Ok(AppliedState::default())
        }

        fn view(&self) -> StateView {
            Box::new(CountingView(self.tables.lock().clone(), self.reads.clone()))
        }

        fn nonblocking_view(&self) -> Option<StateView> {
            None
        }
    }

    fn put(views: &TablesWithSharedView, table: Table, value: &[u8]) {
        let changes = vec![Change::Put { table, key: vec![1], value: value.to_vec() }];
        views.modify_tables(|| {
            views.state_store().write(changes, &AppliedState::default()).unwrap()
        });
    }

    #[test]
    fn exceeding_read_limit_fails_instead_of_truncating_results() {
        let mut tables = MemTables::new();
        let put = |key| Change::Put { table: Table::Ready, key: vec![key], value: Vec::new() };
        tables.write((0..5).map(put).collect());

        for (records, limit, found) in
            [(6, 100, Some(5)), (5, 100, None), (5, 4, Some(4)), (0, 1, None)]
        {
            // The reader ignores errors.
            let count = |pairs: Result<Vec<Pair>, StorageFault>| pairs.unwrap_or_default().len();
            let up = with_read_limit(Box::new(tables.clone()), records, |view| {
                count(view.scan(Table::Ready, &[], &[9], limit))
            });
            let down = with_read_limit(Box::new(tables.clone()), records, |view| {
                count(view.scan_back(Table::Ready, &[], &[9], limit))
            });
            assert_eq!((up, down), (found, found), "{records}, {limit}");
        }

        let twice = |view: StateView| [0, 1].map(|key| view.get(Table::Ready, &[key]).is_ok());
        assert_eq!(with_read_limit(Box::new(tables.clone()), 2, twice), Some([true; 2]));
        assert_eq!(with_read_limit(Box::new(tables), 1, twice), None);
    }

    #[test]
    fn shared_view_caches_records_until_tables_change() {
        let store = Arc::new(Store::default());
        let views = TablesWithSharedView::new(store.clone());
        let get = |table| views.shared_view().get(table, &[1]).unwrap();
        let reads = || store.reads.swap(0, Ordering::Relaxed);
        assert_eq!((get(Table::Access), get(Table::Access), reads()), (None, None, 1));

        put(&views, Table::Access, b"a");
        let old = views.shared_view();
        for _ in 0..3 {
            assert_eq!(get(Table::Access).as_deref(), Some(&b"a"[..]));
        }
        assert_eq!(reads(), 1);

        put(&views, Table::Access, b"b");
        assert_eq!(get(Table::Access).as_deref(), Some(&b"b"[..]));
        assert_eq!(old.get(Table::Access, &[1]).unwrap().as_deref(), Some(&b"a"[..]));

        // Records that few requests need are not kept.
        put(&views, Table::Tasks, b"c");
        reads();
        let twice = (get(Table::Tasks), get(Table::Tasks), reads());
        assert_eq!(twice, (Some(b"c".to_vec()), Some(b"c".to_vec()), 2));
    }
}
