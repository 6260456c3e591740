//! The tables on disk: the conformance suite shared with the in-memory tables, and reopening.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sched_core::StorageFault;
use sched_core::tables::{Change, Changes, Table, View};
use sched_storage::{AppliedState, DataDir, StateView};

use crate::conformance;
use crate::support::*;

struct DiskStore {
    state: Arc<dyn sched_storage::StateStore>,
    _tmp: tempfile::TempDir,
}

impl conformance::Store for DiskStore {
    type View = StateView;

    fn write(&mut self, changes: Changes) -> Result<(), StorageFault> {
        self.state
            .write(changes, &AppliedState::default())
            .map_err(|e| StorageFault::Storage(e.to_string()))
    }

    fn view(&self) -> Result<StateView, StorageFault> {
        Ok(self.state.view())
    }
}

#[test]
fn tables_on_disk_pass_conformance_suite() {
    let make = || {
        let tmp = temp_folder();
        let (_, group) = open(tmp.path()).unwrap();
        DiskStore { state: group.state, _tmp: tmp }
    };
    conformance::run(make).unwrap();
}

#[test]
fn closing_keeps_all_changes_without_syncs() {
    let tmp = temp_folder();
    for last in [10, 500, 3000] {
        let (_dir, group) = open(tmp.path()).unwrap();
        let from = group.state.applied_state().unwrap().index().unwrap_or(0);
        assert_eq!(dump(&group.state.view()), expected_tables(from));
        apply(&group.state, from + 1..=last);
    }
    let (_dir, group) = open(tmp.path()).unwrap();
    assert_applied_up_to(&group, 3000);
}

#[test]
fn nonblocking_view_reads_only_memory() {
    let tmp = temp_folder();
    apply(&open(tmp.path()).unwrap().1.state, 1..=10);
    let (_dir, group) = open(tmp.path()).unwrap();
    let get = |view: StateView, index: u64| view.get(Table::Tasks, &index.to_be_bytes());
    let quick = || group.state.nonblocking_view().unwrap();
    assert!(get(quick(), 5).is_err(), "the block is on disk only");
    assert!(quick().scan(Table::Tasks, b"", KEY_UPPER_BOUND, 1).is_err());
    let stored = get(group.state.view(), 5).unwrap();
    assert!(stored.is_some());
    assert_eq!(get(quick(), 5), Ok(stored), "now it is cached");
    apply(&group.state, 11..=11);
    assert!(get(quick(), 11).unwrap().is_some());
}

#[test]
fn a_view_is_consistent_during_writes() {
    let tmp = temp_folder();
    let (_dir, group) = open(tmp.path()).unwrap();
    let done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut seen = 0;
            while !done.load(Ordering::Relaxed) {
                let view = group.state.view();
                let newest = |table| {
                    let last = view.scan_back(table, b"", KEY_UPPER_BOUND, 1).unwrap();
                    last.first().map_or(0, |(k, _)| u64::from_be_bytes(k[..].try_into().unwrap()))
                };
                // Each batch writes to both.
                assert_eq!(newest(Table::Waiting), newest(Table::Tasks));
                seen += 1;
            }
            seen
        });

        apply(&group.state, 1..=3000);
        done.store(true, Ordering::Relaxed);
        assert!(reader.join().unwrap() > 0);
    });
}

#[test]
fn missing_tables_are_rebuilt_from_an_unpurged_log() {
    let tmp = temp_folder();
    {
        let (_dir, group) = open(tmp.path()).unwrap();
        append_and_wait(&group.log, entries(0..10));
        apply(&group.state, 1..=9);
    }
    std::fs::remove_dir_all(tmp.path().join("groups/0/state")).unwrap();
    let (_dir, group) = open(tmp.path()).unwrap();
    assert_eq!(
        group.state.applied_state().unwrap(),
        AppliedState::default(),
        "all entries are to be applied again"
    );
    assert_eq!(group.log.read(0, 10, usize::MAX).unwrap(), entries(0..10));
}

#[test]
fn leftover_table_folders_are_removed() {
    let tmp = temp_folder();
    drop(open(tmp.path()).unwrap());
    let state = tmp.path().join("groups/0/state");
    std::fs::create_dir(state.join("99")).unwrap();
    std::fs::write(state.join("99/half"), b"x").unwrap();
    let dir = DataDir::open_with(tmp.path(), small_options()).unwrap();
    let _group = dir.open_raft_group().unwrap();
    assert!(!state.join("99").exists());
}

#[test]
fn compaction_frees_the_space_of_a_few_large_records_if_the_disk_has_room() {
    let tmp = temp_folder();
    let (_dir, group) = open(tmp.path()).unwrap();
    let table = Table::Payloads;
    let value: Vec<_> = (0..1 << 14).flat_map(|_| rand::random::<u128>().to_be_bytes()).collect();
    let puts = (0..8).map(|key| Change::Put { table, key: vec![key], value: value.clone() });
    group.state.write(puts.collect(), &applied_at(1)).unwrap();
    let full = group.snapshots.build().unwrap().manifest().total_bytes();
    let files = group.state.compact(&|_| true).unwrap();
    group
        .state
        .write((1..8).map(|key| Change::Delete { table, key: vec![key] }).collect(), &applied_at(2))
        .unwrap();

    // Only the record that stays needs room.
    let record_bytes = value.len() as u64;
    assert_eq!(group.state.compact(&|bytes| bytes < record_bytes).unwrap(), files);
    group.state.compact(&|bytes| bytes < 2 * record_bytes).unwrap();
    assert!(
        group.snapshots.build().unwrap().manifest().total_bytes() < full - 6 * value.len() as u64
    );
    assert_eq!(group.state.view().get(table, &[0]).unwrap(), Some(value));
}

#[test]
fn key_that_is_written_and_deleted_in_one_buffer_also_leaves_the_database() {
    let tmp = temp_folder();
    let write = |changes: &dyn Fn(Table) -> Changes| {
        let (_dir, group) = open(tmp.path()).unwrap();
        group.state.write(Table::ALL.map(changes).concat(), &AppliedState::default()).unwrap();
    };
    let put = |table, key| Change::Put { table, key: vec![key], value: Vec::new() };
    write(&|table| [2, 3, 5, 7].map(|key| put(table, key)).into());
    write(&|table| {
        [1, 2, 3, 4, 7, 8]
            .map(|key| [put(table, key), Change::Delete { table, key: vec![key] }])
            .concat()
    });
    let (_dir, group) = open(tmp.path()).unwrap();
    for table in Table::ALL {
        assert_eq!(
            group.state.view().scan(table, b"", KEY_UPPER_BOUND, 9).unwrap(),
            [(vec![5], vec![])],
            "{table:?}"
        );
    }
}
