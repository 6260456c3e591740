//! The data folder: identity, lock, layout.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use sched_storage::{DataDir, StorageError, StorageOptions};

use crate::support::*;

#[test]
fn the_node_id_is_stable_and_the_cluster_is_set_once() {
    let tmp = temp_folder();
    let path = tmp.path().join("a/b/data");
    let first = DataDir::open(&path).unwrap();
    let identity = first.identity();
    assert!(identity.node.0 > 0 && identity.node.0 < 1 << 63 && identity.cluster.is_none());
    assert!(first.worker_dir().is_dir() && first.tmp_dir().is_dir());
    first.set_cluster([7; 16]).unwrap();
    first.set_cluster([7; 16]).unwrap();
    let other = first.set_cluster([8; 16]).unwrap_err();
    assert!(matches!(other, StorageError::OtherCluster { .. }), "{other}");
    assert!(other.to_string().contains(&"07".repeat(16)), "{other}");
    drop(first);
    let again = DataDir::open(&path).unwrap().identity();
    assert_eq!((again.node, again.cluster), (identity.node, Some([7; 16])));
    let elsewhere = DataDir::open(&tmp.path().join("other")).unwrap().identity();
    assert_ne!(elsewhere.node, identity.node);
}

#[test]
fn the_folder_stays_locked_while_anything_is_open() {
    let tmp = temp_folder();
    let (dir, group) = open(tmp.path()).unwrap();
    assert!(matches!(DataDir::open(tmp.path()), Err(StorageError::InUse { .. })));
    assert!(
        matches!(dir.open_raft_group(), Err(StorageError::InUse { .. })),
        "a group can be opened only once"
    );
    drop(dir);
    assert!(matches!(DataDir::open(tmp.path()), Err(StorageError::InUse { .. })));
    let view = group.state.view();
    drop(group);
    assert!(
        matches!(DataDir::open(tmp.path()), Err(StorageError::InUse { .. })),
        "a view keeps the folder locked"
    );
    drop(view);
    open(tmp.path()).unwrap();
}

#[test]
fn last_saved_bootstrap_agreement_survives_reopening() {
    let tmp = temp_folder();
    let dir = DataDir::open(tmp.path()).unwrap();
    assert_eq!(dir.read_bootstrap_agreement().unwrap(), None);
    dir.save_bootstrap_agreement(b"one").unwrap();
    dir.save_bootstrap_agreement(b"two").unwrap();
    drop(dir);
    let dir = DataDir::open(tmp.path()).unwrap();
    assert_eq!(dir.read_bootstrap_agreement().unwrap(), Some(b"two".to_vec()));
}

#[test]
fn temporary_files_are_removed_and_worker_files_are_kept() {
    let tmp = temp_folder();
    let dir = DataDir::open(tmp.path()).unwrap();
    fs::create_dir(dir.tmp_dir().join("half")).unwrap();
    fs::write(dir.tmp_dir().join("half/file"), b"x").unwrap();
    fs::write(dir.worker_dir().join("journal"), b"x").unwrap();
    drop(dir);
    let dir = DataDir::open(tmp.path()).unwrap();
    assert_eq!(fs::read_dir(dir.tmp_dir()).unwrap().count(), 0);
    assert!(dir.worker_dir().join("journal").is_file());
}

#[test]
fn a_folder_with_other_files_is_refused() {
    let tmp = temp_folder();
    fs::write(tmp.path().join("thesis.tex"), b"x").unwrap();
    let e = DataDir::open(tmp.path()).err().unwrap();
    assert!(e.to_string().contains("thesis.tex"), "{e}");
    for accepted in ["lost+found", "keys"] {
        let tmp = temp_folder();
        fs::create_dir(tmp.path().join(accepted)).unwrap();
        DataDir::open(tmp.path()).unwrap();
    }
}

#[test]
fn a_folder_with_other_files_is_left_unchanged() {
    let tmp = temp_folder();
    let file = tmp.path().join("index.html");
    fs::write(&file, b"x").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    assert!(DataDir::open(tmp.path()).is_err());
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o644);
    assert_eq!(fs::read_dir(tmp.path()).unwrap().count(), 1);
}

#[test]
fn folder_of_the_unpublished_format_is_rejected_with_advice_and_left_alone() {
    let tmp = temp_folder();
    drop(open(tmp.path()).unwrap());
    let identity = [&b"\x25\x03\x03\x09\x01"[..], &[7; 16], b"\x72\x6e\xff\xf8"].concat();
    // A start would empty the folder of temporary files first.
    let files = ["IDENTITY", "tmp/kept"].map(|name| tmp.path().join(name));
    for file in &files {
        fs::write(file, &identity).unwrap();
    }
    let error = DataDir::open(tmp.path()).err().unwrap().to_string();
    assert!(error.contains("format 3") && error.contains("schedcli export"), "{error}");
    for file in &files {
        assert_eq!(fs::read(file).unwrap(), identity);
    }
}

#[test]
fn an_unknown_format_or_damaged_identity_stops_the_node() {
    let tmp = temp_folder();
    drop(open(tmp.path()).unwrap());
    let path = tmp.path().join("IDENTITY");
    let whole = fs::read(&path).unwrap();

    // The second byte is the record's version. The checksum is updated to match.
    let mut newer = whole[..whole.len() - 4].to_vec();
    newer[1] = 200;
    let crc = crc32c::crc32c(&newer);
    newer.extend_from_slice(&crc.to_le_bytes());
    fs::write(&path, &newer).unwrap();
    let e = DataDir::open(tmp.path()).err().unwrap();
    assert!(matches!(e, StorageError::Format { found: 200, .. }), "{e}");

    for i in 0..whole.len() {
        let mut bad = whole.clone();
        bad[i] ^= 0x20;
        fs::write(&path, &bad).unwrap();
        let e = DataDir::open(tmp.path()).err().unwrap();
        assert!(e.is_damage() && e.to_string().contains("IDENTITY"), "byte {i}: {e}");
        fs::write(&path, &whole[..i]).unwrap();
        assert!(DataDir::open(tmp.path()).err().unwrap().is_damage(), "length {i}");
    }

    fs::remove_file(&path).unwrap();
    let e = DataDir::open(tmp.path()).err().unwrap();
    assert!(e.is_damage() && e.to_string().contains("missing"), "{e}");
}

#[test]
fn cache_and_buffer_sizes_add_up_to_memory_budget() {
    for mib in [32, 160, 1 << 10, 1 << 20] {
        let options = StorageOptions::for_memory(mib << 20);
        let buffers = 3 * options.log_buffer_bytes
            + 2 * options.state_buffer_bytes
            + 3 * options.write_back_bytes;
        let all = 2 * options.log_cache_bytes + options.block_cache_bytes + buffers;
        assert_eq!(all as u64, mib << 20);
        assert!(
            options.state_buffer_bytes >= 4 << 20 && options.block_cache_bytes >= 4 << 20,
            "{options:?}"
        );
        // What is in them must be applied again after a crash.
        assert!(options.state_buffer_bytes <= 128 << 20, "{options:?}");
    }
}
