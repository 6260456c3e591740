//! Processes in their own namespaces, and the Debian system that they can run in.
//!
//! Nothing of a sandbox remains, and its mounts, addresses and ports do not clash with those of
//! this machine.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use rustix::process::{Pid, Signal, kill_process};
use sched_tests::{binaries, eventually};
use tokio::process::{Child, Command};

use crate::support::{is_installed, run};

/// What [`Sandbox::start`] needs.
pub(crate) const PROGRAMS: [&str; 3] = ["setpriv", "unshare", "ip"];

const START_LIMIT: Duration = Duration::from_secs(10);
const DEBIAN_LIMIT: Duration = Duration::from_secs(600);

/// A process with its own pid, mount and network namespaces, in which only the loopback address
/// works. Needs root.
pub(crate) struct Sandbox {
    /// `unshare`, which ends with the process, and kills it if it is killed itself.
    guardian: Child,
    /// Pid of the first process. All processes of the sandbox end with it.
    pid: u32,
}

impl Sandbox {
    /// Runs a shell script, which ends with `exec` of the first process.
    pub(crate) async fn start(script: &str, arguments: &[&str], log: &Path) -> Result<Self> {
        let guardian = Command::new("setpriv")
            // Killed together with the thread that started it, so the sandbox also ends if the test
            // is killed.
            .args(["--pdeathsig", "KILL"])
            .args("unshare --kill-child --fork --pid --mount-proc --net --mount".split(' '))
            .args(["sh", "-ec", &format!("ip link set lo up\n{script}"), "sh"])
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(log)?)
            .kill_on_drop(true)
            .spawn()
            .context("setpriv")?;
        let guard = guardian.id().context("the sandbox ended at once")?;
        let children = format!("/proc/{guard}/task/{guard}/children");
        let pid = eventually("the sandbox starts", START_LIMIT, async || {
            let children = std::fs::read_to_string(&children)?;
            let first = children.split_whitespace().next().context("no process yet")?;
            Ok(first.parse::<u32>()?)
        })
        .await?;
        Ok(Self { guardian, pid })
    }

    /// Returns the pid of the first process, as this machine sees it.
    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Waits until `answers` is done. If the sandbox ends before, the error contains its log.
    pub(crate) async fn wait_until_ready(
        &mut self,
        answers: impl Future<Output = Result<()>>,
        log: &Path,
    ) -> Result<()> {
        let started = tokio::select! {
            answer = answers => answer,
            status = self.guardian.wait() => Err(anyhow!("the sandbox ended: {status:?}")),
        };
        started.with_context(|| std::fs::read_to_string(log).unwrap_or_default())
    }
}

impl Drop for Sandbox {
    /// Stops the first process, and so all others.
    fn drop(&mut self) {
        let pid = self.pid.to_string();
        for (signal, patience) in [(Signal::TERM, "20"), (Signal::KILL, "10")] {
            if let Some(first) = Pid::from_raw(self.pid.cast_signed()) {
                // An error means that it has already ended.
                let _ = kill_process(first, signal);
            }
            // `tail --pid` returns when the process has ended, `timeout` if it has not.
            let wait = "--foreground --kill-after=1".split(' ');
            let wait = wait.chain([patience, "tail", "--pid", &pid, "-f", "/dev/null"]);
            if std::process::Command::new("timeout")
                .args(wait)
                .status()
                .is_ok_and(|status| status.success())
            {
                break;
            }
        }
        if let Ok(None) = self.guardian.try_wait() {
            // It ends by itself, unless the first process did not.
            let _ = self.guardian.start_kill();
        }
    }
}

/// Returns whether [`debian`] works on this machine.
pub(crate) async fn is_debian_archive_available() -> Result<bool> {
    Ok(archive()?.exists()
        || rustix::process::getuid().is_root() && is_installed("debootstrap").await)
}

/// Returns an archive with a minimal Debian or Ubuntu, which is made once and kept in `.tools`.
pub(crate) async fn build_debian_archive() -> Result<PathBuf> {
    let archive = archive()?;
    let mut make = Command::new(binaries::repository().join("scripts/base-image.sh"));
    make.arg(&archive);
    run(make, DEBIAN_LIMIT).await?;
    Ok(archive)
}

fn archive() -> Result<PathBuf> {
    let release = std::fs::read_to_string("/etc/os-release").context("/etc/os-release")?;
    let codename = release
        .lines()
        .find_map(|line| line.strip_prefix("VERSION_CODENAME="))
        .unwrap_or("unknown");
    Ok(binaries::repository().join(format!(
        ".tools/base-{}-{}.tar",
        codename.trim_matches('"'),
        std::env::consts::ARCH
    )))
}
