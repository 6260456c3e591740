//! Decides whether commands and containers can keep running after this daemon exits.
//!
//! Usually they can, and the next worker process adopts them. They cannot if the daemon itself runs
//! in a container that stops when the daemon exits, or if the machine shuts down. In these cases
//! the worker drains the runs (waits for them to end) instead of leaving them running.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, getpid, getppid};
use tokio::process::Command;
use tokio::time::timeout;

/// Init programs that start a container's main process, and exit when that process exits.
const CONTAINER_INITS: [&str; 5] = ["tini", "docker-init", "dumb-init", "podman-init", "catatonit"];

/// Timeout for asking systemd whether the machine is shutting down. If systemd does not reply, the
/// worker assumes that the machine stays up, and lets its runs continue.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the reason why the processes of runs cannot outlive this daemon, or `None` if they can.
pub(crate) async fn reason_runs_cannot_survive() -> Option<&'static str> {
    let init = std::fs::read_to_string("/proc/1/comm").unwrap_or_default();
    if is_main_process(getpid(), getppid(), init.trim_end()) {
        return Some("this is the main process of a container");
    }
    if is_shutting_down().await {
        return Some("the machine shuts down");
    }
    None
}

/// Whether `this` is a container's main process, whose exit stops the container. A process without
/// a visible parent also counts as a main process. Such a process was started from outside its PID
/// namespace, as happens in a pod whose containers share a PID namespace.
fn is_main_process(this: Pid, parent: Option<Pid>, init: &str) -> bool {
    let Some(parent) = parent else { return true };

    let is_child_of_container_init = parent.is_init() && CONTAINER_INITS.contains(&init);
    this.is_init() || is_child_of_container_init
}

/// Whether the machine is shutting down. Runs should not be left running then, because systemd
/// would stop them last, when network and mounts are already gone.
pub(crate) async fn is_shutting_down() -> bool {
    if !sd_notify::booted().unwrap_or(false) {
        return false;
    }

    let mut command = Command::new("systemctl");
    command.arg("is-system-running").stdin(Stdio::null()).kill_on_drop(true);
    // Hide the notification socket. Newer versions of `systemctl` would use it to report their own
    // exit to systemd, as if they were this service.
    command.env_remove("NOTIFY_SOCKET");

    match timeout(RESPONSE_TIMEOUT, command.output()).await {
        Ok(Ok(output)) if !output.stdout.is_empty() => output.stdout.trim_ascii() == b"stopping",
        reply => {
            tracing::warn!(answer = ?reply, "systemd does not say whether the machine shuts down");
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
