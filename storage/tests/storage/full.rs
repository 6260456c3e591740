//! A full disk: the log closes with an error and keeps all acknowledged entries.
//!
//! A file size limit simulates the full disk, because the write fails at the same place.

use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use sched_storage::{DataDir, StorageError, StorageOptions};

use crate::support::*;

const CHILD_ENV_VAR: &str = "SCHED_STORAGE_FULL_CHILD";

fn large_entry(i: u64) -> Vec<(u64, Bytes)> {
    vec![(i, Bytes::from(vec![i as u8; 10_000]))]
}

/// The child process. Does nothing unless started by the test below.
#[test]
fn child() {
    let Ok(path) = std::env::var(CHILD_ENV_VAR) else { return };
    // A large write buffer, so that a log file reaches the limit before the buffer is flushed.
    let options = StorageOptions { log_buffer_bytes: 64 << 20, ..small_options() };
    let dir = DataDir::open_with(Path::new(&path), options).unwrap();
    let log = dir.open_raft_group().unwrap().log;

    for i in 0..1000 {
        let Err(first) = append(&log, large_entry(i)).recv().unwrap() else {
            println!("ack {i}");
            continue;
        };

        println!("refused {first}");
        assert!(matches!(first, StorageError::Database { .. }), "{first}");
        for again in [
            append(&log, large_entry(i)).recv().unwrap(),
            block_on(log.save_vote(Bytes::from_static(b"v"))),
        ] {
            let closed = again.unwrap_err();
            assert!(matches!(closed, StorageError::Closed(_)), "{closed}");
        }
        assert!(log.save_committed(Some(position(1))).is_err());
        return;
    }
    panic!("the limit was never reached");
}

#[test]
fn a_full_disk_closes_the_log_without_losing_entries() {
    let tmp = temp_folder();

    let exe = std::env::current_exe().unwrap();
    let script = "trap '' XFSZ; ulimit -f 4000; exec \"$0\" --exact full::child --nocapture \
                  --test-threads=1";
    let out = Command::new("sh")
        .arg("-c")
        .arg(script)
        .arg(exe)
        .env(CHILD_ENV_VAR, tmp.path())
        .output()
        .unwrap();

    let said = String::from_utf8_lossy(&out.stdout);
    assert!(out.status.success(), "{said}\n{}", String::from_utf8_lossy(&out.stderr));
    let acknowledged: Vec<u64> =
        said.lines().filter_map(|l| l.split_once("ack ")?.1.parse().ok()).collect();
    assert!(acknowledged.len() > 20 && said.contains("refused"), "{said}");

    let (_dir, group) = open(tmp.path()).unwrap();
    let found = group.log.read(0, u64::MAX, usize::MAX).unwrap();
    let wanted: Vec<_> = acknowledged.iter().flat_map(|i| large_entry(*i)).collect();
    // Not `assert_eq`: the entries are long.
    assert!(found.starts_with(&wanted), "{} entries of {}", found.len(), wanted.len());

    // With free space, the node can continue.
    let next = found.len() as u64;
    append_and_wait(&group.log, large_entry(next));
}
