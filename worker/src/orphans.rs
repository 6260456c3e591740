//! Reaps orphaned processes if this process is init, as in a container that has no other init.
//!
//! A process that a run leaves behind becomes a child of init, and stays a zombie until init reaps
//! it. This module must not reap every child, because attempts need the exit status of their own
//! processes. An attempt reaps its process within seconds. So a zombie counts as an orphan only if
//! two consecutive scans find it.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, WaitOptions, getpid, waitpid};
use sched_supervisor::{ProcessStat, processes};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

/// Interval between scans for zombie processes. It is much longer than an attempt needs to reap its
/// own process.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// Reaps orphans until the returned `JoinSet` is dropped. Does nothing unless this process is init.
/// Must be called within a runtime.
pub(crate) fn start_reaper() -> JoinSet<()> {
    let mut reaper = JoinSet::new();
    if !getpid().is_init() {
        return reaper;
    }

    match signal(SignalKind::child()) {
        Ok(child_ended) => {
            reaper.spawn(reap_orphans(child_ended));
        }
        Err(error) => {
            tracing::warn!(%error, "orphans are not collected; run an init above this process");
        }
    }
    reaper
}

/// After each `SIGCHLD`, scans for zombies until none is left, and reaps the orphans among them.
async fn reap_orphans(mut child_ended: Signal) {
    while child_ended.recv().await.is_some() {
        let mut earlier_zombies = BTreeSet::new();
        loop {
            // Wait a while after `SIGCHLD` before scanning, because children often exit in bursts
            // and one scan then covers them all.
            sleep(SCAN_INTERVAL).await;
            let Some(zombies) = scan_for_zombies().await else { return };

            let orphans = zombies.intersection(&earlier_zombies).copied();
            for orphan in orphans.filter_map(Pid::from_raw) {
                // An error means that the process was already reaped.
                let _ = waitpid(Some(orphan), WaitOptions::NOHANG);
            }

            if zombies.is_empty() {
                break;
            }
            earlier_zombies = zombies;
        }
    }
}

/// Returns the zombie children of this process, or `None` if the reaper has to give up.
async fn scan_for_zombies() -> Option<BTreeSet<i32>> {
    let scan = spawn_blocking(|| zombie_children(Path::new("/proc"), getpid()));
    match scan.await {
        Ok(Ok(zombies)) => Some(zombies),
        Ok(Err(error)) => {
            tracing::warn!(%error, "the process table cannot be read; orphans are not collected");
            None
        }
        // The runtime is shutting down.
        Err(_) => None,
    }
}

/// Returns the children of `parent` that have exited but have not been reaped.
fn zombie_children(proc: &Path, parent: Pid) -> io::Result<BTreeSet<i32>> {
    let is_zombie_child = |stat: &ProcessStat| stat.ended && stat.parent == parent.as_raw_pid();
    Ok(processes(proc)?.filter(is_zombie_child).map(|stat| stat.pid).collect())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn scan_finds_only_own_zombie_children() {
        let dir = tempfile::tempdir().unwrap();
        let table = [
            ("10", "10 (sh) Z 7 10 10 0"),
            ("11", "11 (a) b) Z 1 (x) Z 7 11"),
            ("12", "12 (sh) S 7 12 12 0"),
            ("13", "13 (sh) Z 8 13 13 0"),
            ("14", "nonsense"),
            ("self", "15 (sh) Z 7 15"),
        ];
        for (name, stat) in table {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("stat"), stat).unwrap();
        }
        fs::create_dir(dir.path().join("16")).unwrap();
        let ended = zombie_children(dir.path(), Pid::from_raw(7).unwrap()).unwrap();
        assert_eq!(ended.into_iter().collect::<Vec<_>>(), [10, 11]);
    }
}
