//! Network, mount and process namespaces for one scenario. Everything in them ends with it.

use std::path::Path;
use std::process::{Command, ExitStatus};

use anyhow::{Context, Result, bail};

/// Environment variable that is set inside the sandbox.
const SANDBOX_VARIABLE: &str = "CHAOS_SANDBOX";
/// Tools for fault injection, with their Debian packages.
const TOOLS: [(&str, &str); 8] = [
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
    ("ip", "iproute2"),
    ("iptables-restore", "iptables"),
    ("mount", "mount"),
    ("mkfs.xfs", "xfsprogs"),
    ("xfs_io", "xfsprogs"),
    ("cc", "build-essential"),
];

/// Returns whether this program runs in a sandbox.
pub fn is_inside() -> bool {
    std::env::var_os(SANDBOX_VARIABLE).is_some()
}

/// Checks that this machine supports fault injection.
///
/// # Errors
/// Names the first missing requirement and how to get it.
pub fn check_requirements() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("fault injection needs root, for namespaces, firewall rules and loop devices");
    }
    for (tool, package) in TOOLS {
        let found = std::env::var_os("PATH").is_some_and(|path| {
            std::env::split_paths(&path)
                .chain(["/usr/sbin".into(), "/sbin".into()])
                .any(|folder| folder.join(tool).exists())
        });
        if !found {
            bail!("{tool} is missing: install {package} (`scripts/setup.sh prove` does)");
        }
    }
    if !Path::new("/dev/loop-control").exists() {
        bail!("there are no loop devices (/dev/loop-control)");
    }
    Ok(())
}

/// Runs this program in a new sandbox with these arguments, and returns its exit status.
///
/// # Errors
/// The program cannot be started.
pub fn enter(arguments: &[String]) -> Result<ExitStatus> {
    let program = std::env::current_exe().context("the path of the running program")?;
    // A shell is the first process of the namespace, because it reaps orphaned processes. It mounts
    // a private /run for the names of network namespaces and the mounts of disks.
    let script = r#"mount -t tmpfs -o mode=755 chaos /run && mkdir -p /run/netns && "$@"; exit $?"#;
    let mut command = Command::new("unshare");
    command
        .args([
            "--net",
            "--mount",
            "--pid",
            "--fork",
            "--mount-proc",
            "--kill-child",
            "--propagation",
            "private",
        ])
        .args(["--", "/bin/sh", "-c", script, "sandbox"])
        .arg(program)
        .args(arguments)
        .env(SANDBOX_VARIABLE, "1");
    command.status().context("starting unshare")
}
