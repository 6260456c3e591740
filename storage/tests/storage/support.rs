//! Shared test helpers: folders, entries, changes and waiting for the log.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use bytes::Bytes;
use sched_core::tables::{Change, Changes, Pair, Table, View};
// Its methods are used in every file.
pub(crate) use sched_storage::Storage;
use sched_storage::{
    AppliedState, DataDir, LogPosition, LogStore, RaftGroupStorage, StateStore, StorageError,
    StorageOptions,
};

pub(crate) const KEY_UPPER_BOUND: &[u8] = &[0xff; 40];

/// Limits so low that memory, files and snapshots all reach them.
pub(crate) fn small_options() -> StorageOptions {
    StorageOptions {
        log_cache_bytes: 4 << 10,
        log_buffer_bytes: 256 << 10,
        // Each table allocates a part of it at once. With less, every write would cause a flush.
        state_buffer_bytes: 4 << 20,
        write_back_bytes: 16 << 10,
        block_cache_bytes: 1 << 20,
        snapshots_kept: 2,
        disk_reserve_bytes: 0,
    }
}

/// Creates a test folder, in memory if possible: there, syncs cost nothing and SIGKILL loses
/// nothing. These tests do not cover power failures.
pub(crate) fn temp_folder() -> tempfile::TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

pub(crate) fn open(path: &Path) -> Result<(DataDir, RaftGroupStorage), StorageError> {
    let dir = DataDir::open_with(path, small_options())?;
    let group = dir.open_raft_group()?;
    Ok((dir, group))
}

/// Returns the seed in `SEED` or a random one, and prints it.
pub(crate) fn choose_seed() -> u64 {
    let given = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = given.unwrap_or_else(rand::random);
    println!("SEED={seed}");
    seed
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Runs a future on this thread, without an async runtime.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(value) => return value,
            Poll::Pending => thread::park(),
        }
    }
}

pub(crate) fn entry(index: u64) -> Bytes {
    Bytes::from(format!("entry {index} {}", "x".repeat(index as usize % 50)))
}

pub(crate) fn entries(range: std::ops::Range<u64>) -> Vec<(u64, Bytes)> {
    range.map(|i| (i, entry(i))).collect()
}

/// Appends without waiting. The receiver gets the result.
pub(crate) fn append(
    log: &Arc<dyn LogStore>,
    entries: Vec<(u64, Bytes)>,
) -> Receiver<Result<(), StorageError>> {
    let (tell, told) = channel();
    log.append(entries, Box::new(move |result| drop(tell.send(result))));
    told
}

/// Appends and waits until the entries are durable.
pub(crate) fn append_and_wait(log: &Arc<dyn LogStore>, entries: Vec<(u64, Bytes)>) {
    append(log, entries).recv().unwrap().unwrap();
}

pub(crate) fn position(index: u64) -> LogPosition {
    LogPosition { term: 1, node: 7, index }
}

pub(crate) fn applied_at(index: u64) -> AppliedState {
    AppliedState { last: Some(position(index)), membership: b"members".to_vec() }
}

/// Returns the changes of entry `index`: a function of the index, over several tables, including
/// deletions.
pub(crate) fn changes(index: u64) -> Changes {
    let key = |i: u64| i.to_be_bytes().to_vec();
    let put = |table, i: u64| Change::Put {
        table,
        key: key(i),
        value: format!("{index}").repeat(20).into_bytes(),
    };
    let mut changes =
        vec![put(Table::Tasks, index), put(Table::Waiting, index), put(Table::Meta, 0)];
    if index >= 3 {
        changes.push(Change::Delete { table: Table::Waiting, key: key(index - 3) });
    }
    if index.is_multiple_of(50) {
        changes.push(Change::DeleteRange {
            table: Table::Tasks,
            from: key(index.saturating_sub(40)),
            to: key(index.saturating_sub(20)),
        });
    }
    changes
}

/// Applies entries to the tables, as the state machine does.
pub(crate) fn apply(state: &Arc<dyn StateStore>, range: std::ops::RangeInclusive<u64>) {
    for index in range {
        state.write(changes(index), &applied_at(index)).unwrap();
    }
}

/// Returns the contents of all tables of a view.
pub(crate) fn dump(view: &impl View) -> Vec<Vec<Pair>> {
    Table::ALL
        .iter()
        .map(|table| view.scan(*table, b"", KEY_UPPER_BOUND, 1_000_000).unwrap())
        .collect()
}

/// Returns the expected contents of all tables after applying the entries up to `last`.
pub(crate) fn expected_tables(last: u64) -> Vec<Vec<Pair>> {
    let mut model = sched_core::tables::MemTables::new();
    (1..=last).for_each(|index| model.write(changes(index)));
    dump(&model)
}

/// Checks the log position and the contents of the tables.
#[track_caller]
pub(crate) fn assert_applied_up_to(group: &RaftGroupStorage, last: u64) {
    assert_eq!(group.state.applied_state().unwrap(), applied_at(last));
    assert_eq!(dump(&group.state.view()), expected_tables(last));
}

/// Copies a folder recursively.
pub(crate) fn copy_tree(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), &target).unwrap();
        }
    }
}
