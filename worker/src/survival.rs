//! Whether commands and containers can survive the end of this daemon.
//!
//! Usually they can, and the next worker adopts them. They cannot if the daemon's container ends with it, or if the machine shuts down.
//! Then the worker drains them instead of detaching them.

use rustix::process::{Pid, getpid, getppid};
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

/// Programs that start a container's main process, and end with it.
const CONTAINER_INITS: [&str; 5] = ["tini", "docker-init", "dumb-init", "podman-init", "catatonit"];
/// Time for systemd to say whether the machine shuts down. Without a reply, the runs continue.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns why the processes of runs end soon after this one, if they do.
pub(crate) async fn reason_runs_cannot_survive() -> Option<&'static str> {
    let init = std::fs::read_to_string("/proc/1/comm").unwrap_or_default();
    if is_main_process(getpid(), getppid(), init.trim_end()) {
        return Some("this is the main process of a container");
    }
    is_shutting_down().await.then_some("the machine shuts down")
}

/// Whether the container of a process ends with it. A process without a parent was started from outside of its namespace, as in a pod whose
/// containers share one.
fn is_main_process(this: Pid, parent: Option<Pid>, init: &str) -> bool {
    this.is_init() || parent.is_none_or(|parent| parent.is_init() && CONTAINER_INITS.contains(&init))
}

/// Whether the machine is shutting down. Detached processes would then be signalled last, when network and mounts are already gone.
async fn is_shutting_down() -> bool {
    if !sd_notify::booted().unwrap_or(false) {
        return false;
    }
    let mut command = Command::new("systemctl");
    command.arg("is-system-running").stdin(Stdio::null()).kill_on_drop(true);
    // Newer versions would report their exit to systemd, as if they were this service.
    command.env_remove("NOTIFY_SOCKET");
    match timeout(RESPONSE_TIMEOUT, command.output()).await {
        Ok(Ok(answer)) if !answer.stdout.is_empty() => answer.stdout.trim_ascii() == b"stopping",
        answer => {
            tracing::warn!(?answer, "systemd does not say whether the machine shuts down");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_main_process_of_a_container_is_recognized() {
        for (this, parent, init, expected) in [
            (1, 0, "schednode", true),
            (7, 1, "docker-init", true),
            (7, 0, "pause", true),
            (700, 1, "systemd", false),
            (700, 1, "runsvdir", false),
            (700, 7, "tini", false),
        ] {
            let found = is_main_process(Pid::from_raw(this).unwrap(), Pid::from_raw(parent), init);
            assert_eq!(found, expected, "{this} below {parent}, {init}");
        }
    }
}
