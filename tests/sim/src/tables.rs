//! The state tables, in memory. Like those of RocksDB, writes are not synced.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sched_core::StorageFault;
use sched_core::check::Checker;
use sched_core::tables::{Change, Changes, MemTables, Pair, Table, View};
use sched_storage::{AppliedState, LogPosition, StateStore, StateView, Storage, StorageError};

use crate::dir::{DataDir, Result};
use crate::environment::env;

/// Of a thousand batches, this many reach the disk without a checkpoint.
const FLUSHED_PERMILLE: u64 = 30;

/// The tables at one log index.
#[derive(Clone, Default)]
pub(crate) struct Image {
    tables: MemTables,
    pub(crate) applied: AppliedState,
    hash: u64,
    /// Size of all keys and values.
    pub(crate) bytes: u64,
}

fn hash_pair(table: Table, key: &[u8], value: &[u8]) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    let mut add = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    };
    add(table.name().as_bytes());
    add(&(key.len() as u64).to_be_bytes());
    add(key);
    add(value);
    // Mix the bits, because the hashes of all pairs are added up.
    hash ^= hash >> 32;
    hash.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Image {
    pub(crate) fn tables(&self) -> &MemTables {
        &self.tables
    }

    /// Returns a hash of all pairs.
    pub(crate) fn hash(&self) -> u64 {
        self.hash
    }

    fn remove_from_sums(
        &mut self,
        table: Table,
        key: &[u8],
    ) -> std::result::Result<(), StorageFault> {
        if let Some(old) = self.tables.get(table, key)? {
            self.hash = self.hash.wrapping_sub(hash_pair(table, key, &old));
            self.bytes -= (key.len() + old.len()) as u64;
        }
        Ok(())
    }

    fn write(
        &mut self,
        changes: Changes,
        checker: &mut Checker,
    ) -> std::result::Result<(), StorageFault> {
        for change in changes {
            checker.apply_change(&self.tables, &change)?;
            match &change {
                Change::Put { table, key, value } => {
                    self.remove_from_sums(*table, key)?;
                    self.hash = self.hash.wrapping_add(hash_pair(*table, key, value));
                    self.bytes += (key.len() + value.len()) as u64;
                }
                Change::Delete { table, key } => self.remove_from_sums(*table, key)?,
                Change::DeleteRange { table, from, to } => {
                    for (key, _) in self.tables.scan(*table, from, to, usize::MAX)? {
                        self.remove_from_sums(*table, &key)?;
                    }
                }
            }
            self.tables.write(vec![change]);
        }
        Ok(())
    }

    /// Returns every pair, with lengths before keys and values.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut put = |part: &[u8]| {
            bytes.extend_from_slice(&u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
            bytes.extend_from_slice(part);
        };
        for (number, table) in Table::ALL.iter().enumerate() {
            for (key, value) in self.tables.dump(*table) {
                put(&[u8::try_from(number).unwrap_or(u8::MAX)]);
                put(&key);
                put(&value);
            }
        }
        bytes
    }

    /// Decodes the tables written by [`encode`](Self::encode).
    pub(crate) fn decode(
        bytes: &[u8],
        applied: AppliedState,
    ) -> std::result::Result<Self, StorageFault> {
        let mut image = Self { applied, ..Self::default() };
        let mut rest = bytes;
        let mut next = || {
            let (length, tail) = rest.split_first_chunk::<4>()?;
            let (part, tail) = tail.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            rest = tail;
            Some(part.to_vec())
        };
        let mut changes = Vec::new();
        while let Some(number) = next() {
            let pair = number
                .first()
                .and_then(|number| Table::ALL.get(usize::from(*number)))
                .zip(next())
                .zip(next());
            let Some(((table, key), value)) = pair else {
                return Err(StorageFault::Inconsistent("a snapshot ends early".into()));
            };
            changes.push(Change::Put { table: *table, key, value });
        }
        image.write(changes, &mut Checker::default())?;
        Ok(image)
    }
}

/// The tables of one process.
pub(crate) struct Tables {
    dir: DataDir,
    now: Mutex<TablesState>,
}

struct TablesState {
    image: Arc<Image>,
    /// Checks the invariants change by change.
    checker: Checker,
}

impl TablesState {
    fn new(dir: &DataDir, image: Arc<Image>) -> Result<Self> {
        match Checker::read(image.tables()) {
            Ok(checker) => Ok(Self { image, checker }),
            Err(fault) => Err(damaged_error(dir, fault.to_string())),
        }
    }
}

fn damaged_error(dir: &DataDir, problem: impl Into<String>) -> StorageError {
    StorageError::damaged(dir.path(), problem, "this is a bug")
}

impl Tables {
    pub(crate) fn open(dir: &DataDir, purged: Option<LogPosition>) -> Result<Self> {
        let (mut image, newest) = {
            let kept = dir.disk.durable_data();
            (kept.tables.clone(), kept.snapshots.last().cloned())
        };
        let behind = |applied: &AppliedState| applied.index() < purged.map(|purged| purged.index);
        if behind(&image.applied) {
            let Some(stored) = newest.filter(|stored| !behind(stored.applied())) else {
                return Err(damaged_error(
                    dir,
                    "the tables end before the log begins, and no snapshot closes the gap",
                ));
            };
            image = Arc::new(stored.image(dir)?);
            dir.disk.durable_data().tables = image.clone();
        }
        Ok(Self { dir: dir.clone(), now: Mutex::new(TablesState::new(dir, image)?) })
    }

    fn lock_state(&self) -> MutexGuard<'_, TablesState> {
        self.now.lock()
    }

    pub(crate) fn image(&self) -> Arc<Image> {
        self.lock_state().image.clone()
    }

    /// Durably replaces the tables.
    pub(crate) fn replace(&self, image: Image) -> Result<()> {
        let now = TablesState::new(&self.dir, Arc::new(image))?;
        env().check_applied_state(self.dir.disk.node, &now.image, &now.checker);
        self.dir.disk.durable_data().tables = now.image.clone();
        *self.lock_state() = now;
        Ok(())
    }
}

impl StateStore for Tables {
    fn write(&self, changes: Changes, applied: &AppliedState) -> Result<()> {
        self.dir.check_alive()?;
        let env = env();
        env.notify_watcher(applied.index().unwrap_or(0), &changes);
        let image = {
            let mut now = self.lock_state();
            let TablesState { image, checker } = &mut *now;
            let tables = Arc::make_mut(image);
            tables.write(changes, checker).map_err(|e| damaged_error(&self.dir, e.to_string()))?;
            tables.applied.clone_from(applied);
            env.check_applied_state(self.dir.disk.node, image, checker);
            image.clone()
        };
        if env.with_rng(|chance| chance.chance_permille(FLUSHED_PERMILLE)) {
            self.dir.disk.durable_data().tables = image;
        }
        Ok(())
    }

    fn applied_state(&self) -> Result<AppliedState> {
        Ok(self.image().applied.clone())
    }

    fn view(&self) -> StateView {
        Box::new(ImageView(self.image()))
    }

    fn nonblocking_view(&self) -> Option<StateView> {
        Some(self.view())
    }
}

/// The tables at one moment.
struct ImageView(Arc<Image>);

type ReadResult<T> = std::result::Result<T, StorageFault>;

impl View for ImageView {
    fn get(&self, table: Table, key: &[u8]) -> ReadResult<Option<Vec<u8>>> {
        self.0.tables.get(table, key)
    }

    fn scan(&self, table: Table, from: &[u8], to: &[u8], limit: usize) -> ReadResult<Vec<Pair>> {
        self.0.tables.scan(table, from, to, limit)
    }

    fn scan_back(
        &self,
        table: Table,
        from: &[u8],
        to: &[u8],
        limit: usize,
    ) -> ReadResult<Vec<Pair>> {
        self.0.tables.scan_back(table, from, to, limit)
    }
}
