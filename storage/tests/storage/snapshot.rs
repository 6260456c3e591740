//! Snapshots: building, sending, receiving, installing, pruning, and rebuilding tables from them.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use sched_core::tables::{Table, View};
use sched_storage::{
    Manifest, ManifestFile, RaftGroupStorage, ReceivedSnapshot, SnapshotReader, StorageError,
};

use crate::support::*;

fn build(group: &RaftGroupStorage) -> Manifest {
    group.snapshots.build().unwrap().manifest().clone()
}

fn newest(group: &RaftGroupStorage) -> Option<Manifest> {
    group.snapshots.newest().map(|reader| reader.manifest().clone())
}

/// Returns the newest snapshot, which must have this id.
fn snapshot_reader(group: &RaftGroupStorage, id: &str) -> Arc<dyn SnapshotReader> {
    let reader = group.snapshots.newest().unwrap();
    assert_eq!(reader.manifest().id, id);
    reader
}

fn send(
    from: &RaftGroupStorage,
    to: &RaftGroupStorage,
    info: &Manifest,
) -> Result<Box<dyn ReceivedSnapshot>, StorageError> {
    transfer(&*snapshot_reader(from, &info.id), to)
}

/// Sends a snapshot in chunks, out of order and with duplicates.
fn transfer(
    reader: &dyn SnapshotReader,
    to: &RaftGroupStorage,
) -> Result<Box<dyn ReceivedSnapshot>, StorageError> {
    const CHUNK: u64 = 7001;
    let manifest = Manifest::decode(&reader.manifest().encode()).unwrap();
    let mut writer = to.snapshots.begin_receive(manifest.clone())?;
    for file in &manifest.files {
        let mut offsets: Vec<u64> = (0..file.size).step_by(CHUNK as usize).collect();
        offsets.reverse();
        offsets.extend(offsets.first().copied());
        for offset in offsets {
            let chunk = reader.read(&file.name, offset, CHUNK as usize)?;
            writer.write_chunk(&file.name, offset, &chunk)?;
        }
    }
    writer.finish()
}

/// Returns the first table file.
fn table_file(manifest: &Manifest) -> &ManifestFile {
    manifest.files.iter().find(|f| f.name.ends_with(".sst")).unwrap()
}

fn list_names(path: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(path)
        .unwrap()
        .map(|e| e.unwrap().file_name().to_string_lossy().into_owned())
        .collect();
    names.sort();
    names
}

#[test]
fn an_installed_snapshot_replaces_the_tables_without_affecting_readers() {
    let a = temp_folder();
    let b = temp_folder();
    let (_dir_a, from) = open(a.path()).unwrap();
    apply(&from.state, 1..=2000);
    let info = build(&from);
    assert_eq!((info.applied.clone(), newest(&from)), (applied_at(2000), Some(info.clone())));
    apply(&from.state, 2001..=2100);

    let state = b.path().join("groups/0/state");
    {
        let (_dir_b, to) = open(b.path()).unwrap();
        apply(&to.state, 1..=30);
        let before = to.state.view();

        let received = send(&from, &to, &info).unwrap();
        assert_eq!(dump(&to.state.view()), expected_tables(30), "received, but not installed");
        assert_eq!(received.install().unwrap(), info);
        assert_eq!(newest(&to), Some(info.clone()));
        assert_applied_up_to(&to, 2000);

        assert_eq!(dump(&before), expected_tables(30), "an existing reader sees the old tables");
        assert_eq!(list_names(&state), ["1", "2", "CURRENT"]);
        drop(before);
        assert_eq!(list_names(&state), ["2", "CURRENT"], "removed with the last reader");
        apply(&to.state, 2001..=2050);

        // A received snapshot can be sent on.
        let c = temp_folder();
        let (_dir_c, third) = open(c.path()).unwrap();
        send(&to, &third, &info).unwrap().install().unwrap();
        assert_eq!(dump(&third.state.view()), expected_tables(2000));

        // Installing it again is harmless.
        send(&from, &to, &info).unwrap().install().unwrap();
        assert_eq!(to.state.applied_state().unwrap(), applied_at(2000));
    }

    let (dir, again) = open(b.path()).unwrap();
    assert_eq!(newest(&again), Some(info));
    assert_applied_up_to(&again, 2000);
    assert_eq!(list_names(&dir.tmp_dir()), [""; 0], "no temporary files remain");
}

#[test]
fn a_snapshot_of_empty_tables_can_be_installed() {
    let a = temp_folder();
    let b = temp_folder();
    let (_da, from) = open(a.path()).unwrap();
    let (_db, to) = open(b.path()).unwrap();
    let info = build(&from);
    apply(&to.state, 1..=5);
    send(&from, &to, &info).unwrap().install().unwrap();
    assert_eq!(
        (to.state.applied_state().unwrap().index(), dump(&to.state.view())),
        (None, expected_tables(0))
    );
}

#[test]
fn a_snapshot_taken_during_writes_matches_its_log_position() {
    let a = temp_folder();
    let b = temp_folder();
    let (_da, from) = open(a.path()).unwrap();
    let (_db, to) = open(b.path()).unwrap();

    let readers = std::thread::scope(|scope| {
        let build = |_| {
            let before = from.state.applied_state().unwrap();
            let reader = from.snapshots.build().unwrap();
            assert!(reader.manifest().applied.index() >= before.index());
            reader
        };
        let builder = scope.spawn(move || (0..10).map(build).collect::<Vec<_>>());
        let mut last = 0;
        while !builder.is_finished() {
            apply(&from.state, last + 1..=last + 20);
            last += 20;
        }
        builder.join().unwrap()
    });

    for reader in readers {
        let applied = &reader.manifest().applied;
        transfer(&*reader, &to).unwrap().install().unwrap();
        assert_eq!(to.state.applied_state().unwrap(), *applied);
        assert_eq!(dump(&to.state.view()), expected_tables(applied.index().unwrap_or(0)));
    }
}

/// A follower installs the leader's snapshots while it builds its own, which is outdated as soon as
/// it is stored.
#[test]
fn snapshot_outdated_on_creation_is_still_readable() {
    let a = temp_folder();
    let b = temp_folder();
    let (_da, leader) = open(a.path()).unwrap();
    let (_db, follower) = open(b.path()).unwrap();
    for last in [100, 200] {
        apply(&leader.state, last - 99..=last);
        send(&leader, &follower, &build(&leader)).unwrap().install().unwrap();
    }
    // The position that its checkpoint had before the installations.
    follower.state.write(Vec::new(), &applied_at(10)).unwrap();
    let own = follower.snapshots.build().unwrap();
    assert_eq!(newest(&follower).unwrap().applied, applied_at(200));
    let file = table_file(own.manifest());
    assert_eq!(own.read(&file.name, 0, usize::MAX).unwrap().len() as u64, file.size);
}

#[test]
fn old_snapshots_are_removed_after_their_last_reader() {
    let tmp = temp_folder();
    let (_dir, group) = open(tmp.path()).unwrap();
    let snap = tmp.path().join("groups/0/snap");
    apply(&group.state, 1..=10);
    let first = build(&group);
    let reader = snapshot_reader(&group, &first.id);
    for last in [20, 30, 40] {
        apply(&group.state, last - 9..=last);
        build(&group);
    }
    assert_eq!(list_names(&snap).len(), 3, "two, and the one with a reader");
    let file = table_file(reader.manifest());
    assert_eq!(reader.read(&file.name, 0, usize::MAX).unwrap().len() as u64, file.size);
    drop(reader);
    assert_eq!(list_names(&snap).len(), 2);
    assert_eq!(newest(&group).unwrap().applied, applied_at(40));
}

#[test]
fn dropped_transfers_are_removed() {
    let tmp = temp_folder();
    let (dir, group) = open(tmp.path()).unwrap();
    apply(&group.state, 1..=10);
    let info = build(&group);
    let manifest = snapshot_reader(&group, &info.id).manifest().clone();
    let mut writer = group.snapshots.begin_receive(manifest.clone()).unwrap();
    writer.write_chunk(&table_file(&manifest).name, 0, b"x").unwrap();
    assert_eq!(list_names(&dir.tmp_dir()).len(), 1);
    drop(writer);
    assert_eq!(list_names(&dir.tmp_dir()), [""; 0]);
}

#[test]
fn invalid_data_from_a_peer_is_refused() {
    let a = temp_folder();
    let b = temp_folder();
    let (_da, from) = open(a.path()).unwrap();
    let (_db, to) = open(b.path()).unwrap();
    apply(&from.state, 1..=100);
    let info = build(&from);
    let reader = snapshot_reader(&from, &info.id);
    let manifest = reader.manifest().clone();
    let applied_index = || to.state.applied_state().unwrap().index();
    let whole = |name: &str| reader.read(name, 0, usize::MAX).unwrap();

    let mut outside = manifest.clone();
    outside.files[0].name = "../../IDENTITY".to_owned();
    assert!(to.snapshots.begin_receive(outside).is_err());
    let mut outside = manifest.clone();
    outside.id = "../x".to_owned();
    assert!(to.snapshots.begin_receive(outside).is_err());

    let mut writer = to.snapshots.begin_receive(manifest.clone()).unwrap();
    let file = table_file(&manifest);
    for (name, offset) in
        [("../IDENTITY", 0), ("no-such-file", 0), (&file.name, file.size), (&file.name, u64::MAX)]
    {
        assert!(writer.write_chunk(name, offset, b"x").is_err(), "{name} at {offset}");
    }
    for file in &manifest.files {
        writer.write_chunk(&file.name, 0, &whole(&file.name)).unwrap();
    }
    let last = manifest.files.iter().rfind(|f| f.size > 0).unwrap();
    let mut altered = whole(&last.name).to_vec();
    altered[0] ^= 1;
    writer.write_chunk(&last.name, 0, &altered).unwrap();
    let e = writer.finish().err().unwrap();
    assert!(e.is_damage() && e.to_string().contains(&last.name), "{e}");

    let mut writer = to.snapshots.begin_receive(manifest.clone()).unwrap();
    for file in manifest.files.iter().filter(|f| f.name != file.name) {
        writer.write_chunk(&file.name, 0, &whole(&file.name)).unwrap();
    }
    let e = writer.finish().err().unwrap();
    assert!(e.to_string().contains("bytes, expected"), "{e}");
    assert_eq!(applied_index(), None, "the tables are unchanged");

    // Intact files, but the manifest claims a later log position.
    let mut boastful = manifest.clone();
    boastful.applied = applied_at(5000);
    let mut writer = to.snapshots.begin_receive(boastful).unwrap();
    for file in &manifest.files {
        writer.write_chunk(&file.name, 0, &whole(&file.name)).unwrap();
    }
    let e = writer.finish().unwrap().install().err().unwrap();
    assert!(e.is_damage() && e.to_string().contains("manifest says"), "{e}");
    assert_eq!(applied_index(), None, "the tables are unchanged");
    apply(&to.state, 1..=3);
    assert_eq!(dump(&to.state.view()), expected_tables(3));
}

#[test]
fn a_damaged_snapshot_is_not_sent() {
    let tmp = temp_folder();
    let (_dir, group) = open(tmp.path()).unwrap();
    apply(&group.state, 1..=100);
    let info = build(&group);
    let name = table_file(snapshot_reader(&group, &info.id).manifest()).name.clone();
    drop(group);
    drop(_dir);
    let path = tmp.path().join("groups/0/snap").join(&info.id).join(&name);
    let mut bytes = fs::read(&path).unwrap();
    bytes[0] ^= 1;
    // Write a new file, because the tables may share the old one through a hard link.
    fs::remove_file(&path).unwrap();
    fs::write(&path, bytes).unwrap();
    let (_dir, group) = open(tmp.path()).unwrap();
    let e = snapshot_reader(&group, &info.id).read(&name, 0, 10).unwrap_err();
    assert!(e.is_damage() && e.to_string().contains(&name), "{e}");
}

/// A snapshot keeps the hashes of files that it shares with the previous one, so it does not
/// declare damaged files correct.
#[test]
fn a_file_that_was_damaged_since_the_last_snapshot_is_not_sent() {
    let tmp = temp_folder();
    let (_dir, group) = open(tmp.path()).unwrap();
    apply(&group.state, 1..=100);
    let first = build(&group);
    let reader = snapshot_reader(&group, &first.id);
    let name = table_file(reader.manifest()).name.clone();
    let byte = reader.read(&name, 0, 1).unwrap()[0];
    // In place, because the tables and both snapshots are links to one file.
    let path = tmp.path().join("groups/0/snap").join(&first.id).join(&name);
    let file = fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[byte ^ 1], 0).unwrap();
    apply(&group.state, 101..=110);
    let second = build(&group);
    let reader = snapshot_reader(&group, &second.id);
    let e = reader.read(&name, 0, 10).unwrap_err();
    assert!(e.is_damage() && e.to_string().contains(&name), "{e}");
    let new = reader.manifest().files.iter().rfind(|f| f.name.ends_with(".sst")).unwrap();
    assert_eq!(reader.read(&new.name, 0, usize::MAX).unwrap().len() as u64, new.size);
}

/// Tables and snapshot are links to one file, so the advice must not be to replace one of them by
/// the other.
#[test]
fn error_for_damaged_file_shared_by_tables_and_snapshot_advises_rejoining() {
    const ADVICE: &str = "with an empty data folder and add it to the cluster as a new member";
    let tmp = temp_folder();
    let (id, name) = {
        let (_dir, group) = open(tmp.path()).unwrap();
        append_and_wait(&group.log, entries(0..200));
        apply(&group.state, 1..=120);
        let info = build(&group);
        block_on(group.log.purge(position(120))).unwrap();
        let reader = snapshot_reader(&group, &info.id);
        let files = reader.manifest().files.iter().filter(|f| f.name.ends_with(".sst"));
        // The largest one has records of tasks, which opening the tables does not read.
        (info.id, files.max_by_key(|f| f.size).unwrap().name.clone())
    };

    let path = tmp.path().join("groups/0/snap").join(&id).join(&name);
    let mut bytes = fs::read(&path).unwrap();
    bytes[0] ^= 1;
    // This keeps the file and its links.
    fs::write(&path, bytes).unwrap();

    {
        let (_dir, group) = open(tmp.path()).unwrap();
        let reader = snapshot_reader(&group, &id);
        let sent = reader.read(&name, 0, 10).unwrap_err().to_string();
        assert!(sent.contains(&name) && sent.contains(ADVICE), "{sent}");

        let view = group.state.view();
        let read = Table::ALL
            .iter()
            .find_map(|table| view.scan(*table, b"", KEY_UPPER_BOUND, 1000).err())
            .unwrap()
            .to_string();
        assert!(read.contains(&name) && read.contains(ADVICE), "{read}");
    }

    // Without the tables, the snapshot has the only link.
    fs::remove_dir_all(tmp.path().join("groups/0/state")).unwrap();
    let rebuilt = open(tmp.path()).err().unwrap().to_string();
    assert!(rebuilt.contains(&name) && rebuilt.contains(ADVICE), "{rebuilt}");
}

#[test]
fn lost_tables_are_rebuilt_from_the_snapshot_and_the_purged_log() {
    let tmp = temp_folder();
    let state = tmp.path().join("groups/0/state");
    {
        let (_dir, group) = open(tmp.path()).unwrap();
        append_and_wait(&group.log, entries(0..200));
        apply(&group.state, 1..=120);
        build(&group);
        apply(&group.state, 121..=199);
        block_on(group.log.purge(position(120))).unwrap();
    }

    fs::remove_dir_all(&state).unwrap();
    {
        let (_dir, group) = open(tmp.path()).unwrap();
        assert_eq!(group.state.applied_state().unwrap(), applied_at(120));
        apply(&group.state, 121..=199);
        assert_eq!(dump(&group.state.view()), expected_tables(199));
    }

    fs::remove_dir_all(&state).unwrap();
    fs::remove_dir_all(tmp.path().join("groups/0/snap")).unwrap();
    let e = open(tmp.path()).err().unwrap();
    let said = e.to_string();
    assert!(
        e.is_damage()
            && said.contains("purged up to entry 120")
            && said.contains("add it to the cluster"),
        "{said}"
    );
}

#[test]
fn an_interrupted_install_leaves_the_old_or_the_new_tables() {
    let a = temp_folder();
    let b = temp_folder();
    let snap = b.path().join("groups/0/snap");
    let state = b.path().join("groups/0/state");
    let info = {
        let (_da, from) = open(a.path()).unwrap();
        let (_db, to) = open(b.path()).unwrap();
        apply(&from.state, 1..=300);
        apply(&to.state, 1..=10);
        build(&from)
    };
    let holds = |last: u64| {
        let (_dir, to) = open(b.path()).unwrap();
        assert_applied_up_to(&to, last);
        newest(&to).map(|s| s.id)
    };

    // 1: interrupted during the transfer.
    fs::create_dir_all(b.path().join("tmp/receive-x")).unwrap();
    fs::write(b.path().join("tmp/receive-x/CURRENT"), b"half").unwrap();
    assert_eq!(holds(10), None);

    // 2: the snapshot is stored, but the tables are not replaced yet.
    copy_tree(&a.path().join("groups/0/snap"), &snap);
    assert_eq!(holds(10), Some(info.id.clone()));

    // 3: the new tables are incomplete.
    fs::create_dir(state.join("2")).unwrap();
    fs::copy(snap.join(&info.id).join("CURRENT"), state.join("2/CURRENT")).unwrap();
    assert_eq!(holds(10), Some(info.id.clone()));
    assert!(!state.join("2").exists());

    // 4: CURRENT.new was written, but not renamed.
    fs::write(state.join("CURRENT.new"), b"2 ").unwrap();
    assert_eq!(holds(10), Some(info.id.clone()));

    // 5: CURRENT is replaced, but the old tables still exist.
    let old = state.join("1");
    let kept = temp_folder();
    copy_tree(&old, &kept.path().join("1"));
    {
        let (_da, from) = open(a.path()).unwrap();
        let (_db, to) = open(b.path()).unwrap();
        send(&from, &to, &info).unwrap().install().unwrap();
    }
    copy_tree(&kept.path().join("1"), &old);
    assert_eq!(holds(300), Some(info.id));
    assert!(!old.exists());
}

#[test]
fn views_can_outlive_the_store() {
    let tmp = temp_folder();
    let (dir, group) = open(tmp.path()).unwrap();
    apply(&group.state, 1..=10);
    let view = group.state.view();
    drop((dir, group));
    assert_eq!(dump(&view), expected_tables(10));
    let key = 9u64.to_be_bytes();
    assert!(view.get(Table::Tasks, &key).unwrap().is_some());
}
