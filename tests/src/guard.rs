//! Cleans up the processes and files of a test, even if the test is killed.

use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};

use anyhow::{Context, Result};

/// Reads lines `+ GROUP`, `- GROUP` and `keep`. When the pipe closes, which happens however the
/// test ends, it kills those process groups, then every process that works in the cluster's folder
/// (tasks have their own process groups), then removes the folder.
const SCRIPT: &str = r#"
groups=' '
keep=
while read -r op group; do
    case $op in
        +) groups="$groups$group " ;;
        -) groups="${groups%% $group *} ${groups#* $group }" ;;
        keep) keep=1 ;;
    esac
done
for group in $groups; do kill -KILL -- "-$group"; done
find /proc/[0-9]*/cwd -maxdepth 0 -printf '%h %l/\n' | while read -r process folder; do
    case $folder in "$1"/*) kill -KILL "${process#/proc/}" ;; esac
done
[ -n "$keep" ] || rm -rf -- "$1"
"#;

/// A shell that cleans up after a cluster when it is dropped.
#[derive(Debug)]
pub struct CleanupGuard {
    shell: Child,
    /// Closed on drop.
    pipe: Option<ChildStdin>,
}

impl CleanupGuard {
    /// Starts the shell for a folder.
    ///
    /// # Errors
    /// The shell cannot be started.
    pub fn new(folder: &Path) -> Result<Self> {
        let mut shell = Command::new("/bin/sh")
            .args(["-c", SCRIPT, "guard"])
            .arg(folder)
            // A separate process group, so that an interrupt from the terminal ends the test but
            // not the cleanup.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("starting /bin/sh")?;
        let pipe = shell.stdin.take();
        Ok(Self { shell, pipe })
    }

    /// Adds a process group.
    ///
    /// # Errors
    /// The shell has ended.
    pub fn add(&mut self, group: u32) -> Result<()> {
        self.send(&format!("+ {group}\n"))
    }

    /// Removes a process group that has ended, since its id may be reused.
    ///
    /// # Errors
    /// The shell has ended.
    pub fn remove(&mut self, group: u32) -> Result<()> {
        self.send(&format!("- {group}\n"))
    }

    /// Keeps the folder after the test.
    ///
    /// # Errors
    /// The shell has ended.
    pub fn keep(&mut self) -> Result<()> {
        self.send("keep\n")
    }

    fn send(&mut self, line: &str) -> Result<()> {
        let pipe = self.pipe.as_mut().context("the guard is closed")?;
        pipe.write_all(line.as_bytes()).context("the cleanup shell of the test was killed")
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        drop(self.pipe.take());
        // Ignore errors: a panic here would hide that of the test.
        let _ = self.shell.wait();
    }
}
