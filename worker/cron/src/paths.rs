//! The files of cron and of the stand-in.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Environment variable with a folder that replaces `/`, for rehearsals and tests.
const ROOT_VARIABLE: &str = "SCHED_CRON_ROOT";

/// Maximum size of the inventory and the overrides, which is ample for 50,000 lines.
const STATE_FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The places of all files that concern cron on a machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Paths {
    root: PathBuf,
}

/// Which program starts the lines of a machine's crontabs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CronState {
    /// The stand-in is not switched on, and does not run.
    Off,
    /// The stand-in runs.
    StandIn,
    /// The stand-in is switched on, but the real cron runs.
    RealCron,
    /// The stand-in is switched on, but neither runs.
    Stopped,
}

impl Paths {
    /// Returns the paths of this machine, or those below `$SCHED_CRON_ROOT`.
    pub fn of_machine() -> Self {
        Self::below(std::env::var_os(ROOT_VARIABLE).unwrap_or("/".into()))
    }

    /// Returns the paths of a machine whose top folder is `root`.
    pub fn below(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// Returns the environment variable that gives another process these paths.
    pub fn root_variable(&self) -> (&'static str, &Path) {
        (ROOT_VARIABLE, &self.root)
    }

    /// Returns the real place of a path such as `/etc/crontab`.
    pub fn resolve(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// The stand-in's program.
    pub fn program(&self) -> PathBuf {
        self.resolve("/usr/lib/sched/sched-cron")
    }

    /// The settings that make `cron.service` start the stand-in.
    pub fn drop_in(&self) -> PathBuf {
        self.resolve("/usr/lib/sched/cron.conf")
    }

    /// The link to [`drop_in`](Self::drop_in) that switches the stand-in on.
    pub fn drop_in_link(&self) -> PathBuf {
        self.resolve("/etc/systemd/system/cron.service.d/sched.conf")
    }

    /// The folder that the stand-in shares with the worker. Only root can enter it.
    pub fn state_folder(&self) -> PathBuf {
        self.resolve("/var/lib/sched-cron")
    }

    pub(crate) fn inventory(&self) -> PathBuf {
        self.state_folder().join("inventory.json")
    }

    pub(crate) fn overrides(&self) -> PathBuf {
        self.state_folder().join("overrides.json")
    }

    pub(crate) fn pauses_folder(&self) -> PathBuf {
        self.state_folder().join("pauses")
    }

    pub(crate) fn task_names(&self) -> PathBuf {
        self.state_folder().join("tasks.json")
    }

    /// The folder of the attempt files.
    pub fn attempts_folder(&self) -> PathBuf {
        self.state_folder().join("attempts")
    }

    /// The folder that outlasts a restart of `cron.service`, but not its stop.
    pub(crate) fn runtime_folder(&self) -> PathBuf {
        self.resolve("/run/sched-cron")
    }

    /// The file that keeps a second cron from running. It holds the id of the first one's process.
    pub(crate) fn pid_file(&self) -> PathBuf {
        self.resolve("/run/crond.pid")
    }

    /// Whether the stand-in is switched on, even if its files are gone.
    pub fn is_switched_on(&self) -> bool {
        self.drop_in_link().symlink_metadata().is_ok()
    }

    /// Finds out which program starts the lines.
    pub fn cron_state(&self) -> CronState {
        // Trying the lock would be more exact, but would end a cron that starts in that moment.
        let pid = fs::read_to_string(self.pid_file()).unwrap_or_default();
        let status = fs::read_to_string(format!("/proc/{}/status", pid.trim())).unwrap_or_default();
        let is_zombie = status.contains("State:\tZ");

        match status.lines().next() {
            Some("Name:\tsched-cron") if !is_zombie => CronState::StandIn,
            _ if !self.is_switched_on() => CronState::Off,
            Some("Name:\tcron") if !is_zombie => CronState::RealCron,
            _ => CronState::Stopped,
        }
    }
}

/// Creates a folder that only its owner can enter, and the folders above it.
pub(crate) fn create_private_folder(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Reads a file of JSON. A missing file gives the default.
///
/// # Errors
/// Fails if the file cannot be read, or is damaged.
pub fn read_json<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(T::default()),
        file => file?,
    };

    let mut bytes = Vec::new();
    file.take(STATE_FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

/// Replaces a file of JSON in one step, and returns when it is on disk.
///
/// # Errors
/// Fails if the file cannot be written. The old one then stays.
pub fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    let folder = path.parent().ok_or(ErrorKind::InvalidInput)?;
    create_private_folder(folder)?;

    let new_path = path.with_extension("new");
    let mut file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&new_path)?;
    file.write_all(&serde_json::to_vec(value)?)?;
    file.sync_all()?;

    fs::rename(new_path, path)?;
    File::open(folder)?.sync_all()
}
