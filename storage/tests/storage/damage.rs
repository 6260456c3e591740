//! Damage to any file is either reported with the file's name or repaired without loss. It never
//! causes a panic or silent loss.

use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sched_storage::StorageError;

use crate::support::*;

const LOG_END_INDEX: u64 = 1500;
const SNAPSHOT_INDEX: u64 = 600;
const PURGED_INDEX: u64 = 400;

/// Creates a folder with every kind of file: log files, tables of log and state, a snapshot.
fn populate_folder(path: &Path) {
    let (dir, group) = open(path).unwrap();
    dir.set_cluster([3; 16]).unwrap();
    dir.save_bootstrap_agreement(b"members").unwrap();
    block_on(group.log.save_vote(Bytes::from_static(b"vote"))).unwrap();
    for from in (0..LOG_END_INDEX).step_by(50) {
        append_and_wait(&group.log, long_entries(from..from + 50));
        apply(&group.state, from.max(1)..=from + 49);
        if from + 49 == SNAPSHOT_INDEX - 1 {
            apply(&group.state, SNAPSHOT_INDEX..=SNAPSHOT_INDEX);
            group.snapshots.build().unwrap();
            block_on(group.log.purge(position(PURGED_INDEX))).unwrap();
        }
    }
    group.log.save_committed(Some(position(LOG_END_INDEX - 1))).unwrap();
    block_on(group.log.save_vote(Bytes::from_static(b"last vote"))).unwrap();
}

fn long_entries(range: std::ops::Range<u64>) -> Vec<(u64, Bytes)> {
    range.map(|i| (i, Bytes::from(format!("{i:06}").repeat(60)))).collect()
}

/// Opens a folder and reads everything in it.
fn open_and_verify(path: &Path) -> Result<(), StorageError> {
    let (dir, group) = open(path)?;
    assert_eq!(dir.identity().cluster, Some([3; 16]));
    if let Some(formation) = dir.read_bootstrap_agreement()? {
        assert_eq!(formation, b"members");
    }

    assert_eq!(group.log.vote(), Some(Bytes::from_static(b"last vote")));
    assert_eq!(group.log.last_purged_position(), Some(position(PURGED_INDEX)));
    let found = group.log.read(0, u64::MAX, usize::MAX)?;
    assert!(found == long_entries(PURGED_INDEX + 1..LOG_END_INDEX), "{} entries", found.len());

    let view = group.state.view();
    let applied = group.state.applied_state()?.index().unwrap_or(0);
    assert!(
        (PURGED_INDEX..LOG_END_INDEX).contains(&applied),
        "the log still has the entries missing from the tables: {applied}"
    );

    let tables = catch_unwind(AssertUnwindSafe(|| dump(&view)));
    match tables {
        Ok(tables) => assert!(tables == expected_tables(applied), "tables up to {applied}"),
        // `dump` unwraps faults of the view, which the state machine would pass on.
        Err(panic) => {
            let said = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            assert!(said.contains("damaged"), "{said}");
            return group.state.write(Vec::new(), &applied_at(applied)).and(Err(view_error(said)));
        }
    }

    if let Some(reader) = group.snapshots.newest() {
        for file in reader.manifest().files.clone() {
            reader.read(&file.name, 0, usize::MAX)?;
        }
    }

    // The node must also be able to continue.
    append_and_wait(&group.log, long_entries(LOG_END_INDEX..LOG_END_INDEX + 1));
    group.state.write(Vec::new(), &applied_at(applied))?;
    Ok(())
}

fn view_error(said: String) -> StorageError {
    StorageError::Database { path: PathBuf::from("view"), action: "read the tables", problem: said }
}

fn all_files(path: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(path).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            files.extend(all_files(&entry.path()));
        } else {
            files.push(entry.path());
        }
    }
    files.sort();
    files
}

/// Returns damaged versions of a file: a description, and the new contents or `None` if it is
/// deleted.
fn damaged_variants(bytes: &[u8], rng: &mut StdRng) -> Vec<(String, Option<Vec<u8>>)> {
    let mut all = vec![("deleted".to_owned(), None)];
    if bytes.is_empty() {
        return all;
    }
    let mut places = vec![0, bytes.len() / 2, bytes.len() - 1];
    places.extend((0..5).map(|_| rng.random_range(0..bytes.len())));
    for at in places {
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1 << rng.random_range(0..8);
        all.push((format!("bit flipped in byte {at}"), Some(flipped)));
    }
    for len in [0, bytes.len() / 3, bytes.len() - 1] {
        all.push((format!("cut to {len} bytes"), Some(bytes[..len].to_vec())));
    }
    let mut zeroed = bytes.to_vec();
    let from = rng.random_range(0..bytes.len());
    let to = (from + 4096).min(bytes.len());
    zeroed[from..to].fill(0);
    all.push((format!("bytes {from}..{to} zeroed"), Some(zeroed)));
    all
}

/// Returns the kind of a file, given by its folder and the end of its name.
fn file_kind(relative: &Path) -> String {
    let end = relative.extension().or(relative.file_name());
    relative.with_file_name(end.unwrap()).display().to_string()
}

fn sample_files_by_kind(whole: &Path, rng: &mut StdRng) -> Vec<PathBuf> {
    let mut kinds = BTreeMap::<String, Vec<PathBuf>>::new();
    for file in all_files(whole) {
        let kind = file_kind(file.strip_prefix(whole).unwrap());
        kinds.entry(kind).or_default().push(file);
    }

    let files_of_a_kind = if std::env::var_os("PROVE").is_some() { 4 } else { 1 };
    for files in kinds.values_mut() {
        while files.len() > files_of_a_kind {
            files.remove(rng.random_range(0..files.len()));
        }
    }
    kinds.into_values().flatten().collect()
}

// Tier: ci.
#[test]
fn damage_is_reported_or_repaired() {
    let seed = choose_seed();
    let mut rng = StdRng::seed_from_u64(seed);
    let tmp = temp_folder();
    let whole = tmp.path().join("whole");
    let copy = tmp.path().join("copy");
    populate_folder(&whole);
    copy_tree(&whole, &copy);
    open_and_verify(&copy).unwrap();

    let mut kinds = BTreeMap::<String, (u32, u32)>::new();
    for file in sample_files_by_kind(&whole, &mut rng) {
        let relative = file.strip_prefix(&whole).unwrap().to_owned();
        for (what, bytes) in damaged_variants(&fs::read(&file).unwrap(), &mut rng) {
            fs::remove_dir_all(&copy).unwrap();
            copy_tree(&whole, &copy);
            let target = copy.join(&relative);
            match bytes {
                Some(bytes) => fs::write(&target, bytes).unwrap(),
                None => fs::remove_file(&target).unwrap(),
            }

            let case = format!("{} {what}", relative.display());
            let outcome = catch_unwind(AssertUnwindSafe(|| open_and_verify(&copy)));
            let Ok(outcome) = outcome else { panic!("{case}: silent loss or panic") };
            let kind = file_kind(&relative);
            let count = kinds.entry(kind).or_default();
            match outcome {
                Ok(()) => count.0 += 1,
                Err(e) => {
                    count.1 += 1;
                    let said = e.to_string();
                    assert!(e.is_damage() || said.contains("damaged"), "{case}: {said}");
                    assert!(
                        said.contains(copy.to_str().unwrap()),
                        "{case}: the error names no file: {said}"
                    );
                }
            }
        }
    }

    for (kind, (good, named)) in kinds {
        println!("{kind}: {good} repaired, {named} reported");
    }
}

/// RocksDB can hang on a damaged MANIFEST, so the message must be that of our own check.
#[test]
fn a_damaged_manifest_is_found_before_rocksdb_reads_it() {
    let tmp = temp_folder();
    populate_folder(tmp.path());
    let log = tmp.path().join("groups/0/log");
    let manifest = log.join(fs::read_to_string(log.join("CURRENT")).unwrap().trim_end());

    // The first byte belongs to the checksum of the first record.
    let mut bytes = fs::read(&manifest).unwrap();
    bytes[0] ^= 1;
    fs::write(&manifest, bytes).unwrap();

    let error = open(tmp.path()).err().unwrap();
    assert!(error.to_string().contains("checksum mismatch in the record at byte 0"), "{error}");
}

#[test]
fn a_lost_log_is_not_recreated() {
    let tmp = temp_folder();
    populate_folder(tmp.path());
    fs::remove_dir_all(tmp.path().join("groups/0/log")).unwrap();
    let e = open(tmp.path()).err().unwrap();
    assert!(e.is_damage(), "{e}");
    fs::remove_file(tmp.path().join("groups/0/SYNCED")).unwrap();
    let e = open(tmp.path()).err().unwrap();
    assert!(e.is_damage() && e.to_string().contains("vote"), "{e}");
}

#[test]
fn a_lost_log_and_marker_are_reported_at_every_start() {
    let tmp = temp_folder();
    populate_folder(tmp.path());
    fs::remove_dir_all(tmp.path().join("groups/0/log")).unwrap();
    fs::remove_file(tmp.path().join("groups/0/SYNCED")).unwrap();
    for start in 0..2 {
        assert!(open(tmp.path()).is_err_and(|e| e.to_string().contains("vote")), "start {start}");
        assert!(!tmp.path().join("groups/0/log").exists(), "start {start}");
    }
}
