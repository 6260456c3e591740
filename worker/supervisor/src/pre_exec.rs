//! Sets up a process before its program starts.
//!
//! The steps run between fork and exec, where a process must not allocate or lock. So [`PreExec`] prepares all values in advance.
#![allow(unsafe_code, reason = "`pre_exec` is unsafe: see the block for what makes it safe")]

use crate::fork;
use rustix::fs::Mode;
use rustix::process::{
    DumpableBehavior, Pid, Resource, Rlimit, Signal, chdir, getpid, getppid, getrlimit, set_dumpable_behavior,
    set_parent_process_death_signal, setrlimit, setsid, umask,
};
use rustix::thread::{
    Gid, Uid, capabilities, clear_ambient_capability_set, set_capabilities, set_thread_gid, set_thread_groups,
    set_thread_res_uid,
};
use std::ffi::CString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Time between SIGXCPU at the soft limit of processor time and SIGKILL at the hard limit, in seconds.
const CPU_GRACE_S: u64 = 2;

/// User and group ids of a process.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Credentials {
    /// User id.
    pub uid: u32,
    /// Primary group id.
    pub gid: u32,
    /// All group ids, including the primary one.
    pub groups: Vec<u32>,
}

/// Resource limits of a process, enforced by the system. Absent limits are those of the worker itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Limits {
    /// Processor time in seconds, after which the process is ended.
    pub cpu_s: Option<u64>,
    /// Address space in bytes; beyond it, allocations fail.
    pub memory_bytes: Option<u64>,
    /// Open files.
    pub files: Option<u32>,
}

/// Process settings applied before its program starts. Child processes inherit the limits, each with its own count.
pub struct PreExec {
    /// Working directory: the last of these that the process may enter.
    dirs: Vec<CString>,
    /// User and groups, if they differ from this process's.
    credentials: Option<(Uid, Gid, Vec<Gid>)>,
    /// File mode creation mask, if it differs from this process's.
    umask: Option<Mode>,
    limits: Limits,
    /// Parent process. The new process is killed when the parent dies.
    parent: Option<Pid>,
    /// The file of a cgroup that moves a process into it when the process writes `0`.
    cgroup: Option<OwnedFd>,
    /// Folder to enter before the change of user.
    entry: Option<CString>,
}

impl PreExec {
    /// Returns settings for a process in a new session.
    ///
    /// # Errors
    /// The name of a folder contains a zero byte.
    pub fn new(
        entry: Option<&Path>,
        dirs: &[PathBuf],
        credentials: Option<&Credentials>,
        umask: Option<u32>,
        limits: Limits,
    ) -> io::Result<Self> {
        let dirs = dirs.iter().map(|dir| CString::new(dir.as_os_str().as_bytes()));
        let credentials = credentials.map(|user| {
            let groups = user.groups.iter().copied().map(Gid::from_raw).collect();
            (Uid::from_raw(user.uid), Gid::from_raw(user.gid), groups)
        });
        Ok(Self {
            dirs: dirs.collect::<Result<_, _>>()?,
            credentials,
            umask: umask.map(Mode::from_raw_mode),
            limits,
            parent: None,
            cgroup: None,
            entry: entry.map(|dir| CString::new(dir.as_os_str().as_bytes())).transpose()?,
        })
    }

    /// Ties the new process to this one. This process must start it from its main thread, because the kernel kills it when the thread that
    /// started it ends.
    #[must_use]
    pub fn with_supervisor(self, cgroup: Option<OwnedFd>) -> Self {
        Self { parent: Some(getpid()), cgroup, ..self }
    }

    /// Applies the settings to this process, which must start its program next. Allocates nothing and takes no lock.
    pub(crate) fn apply(&self) -> io::Result<()> {
        // A new session has no terminal, so programs that ask for a password there fail at once instead of waiting.
        setsid()?;
        if let Some(mask) = self.umask {
            umask(mask);
        }
        if let Some(file) = &self.cgroup {
            // If this fails, the supervisor still controls the process tree without a cgroup.
            let _ = rustix::io::write(file, b"0");
        }
        if let Some(folder) = &self.entry {
            chdir(folder)?;
        }
        if let Some((uid, gid, groups)) = &self.credentials {
            fork::block_core_signals()?;
            leave_session_keyring();
            set_thread_groups(groups)?;
            set_thread_gid(*gid)?;
            // The saved id stays root until the start of the program replaces it. Until then this process can share the supervisor's
            // memory, so the user must not be able to trace it, whatever `fs.suid_dumpable` says.
            set_thread_res_uid(*uid, *uid, None)?;
            // The kernel does this by itself only when the saved id changes, too.
            clear_ambient_capability_set()?;
            // Drop the permitted capabilities too. Otherwise a program would get its file capabilities even under `NoNewPrivileges`.
            let mut sets = capabilities(None)?;
            sets.permitted = sets.effective;
            set_capabilities(None, sets)?;
            // The change of user has reset this for the shared memory, which can hold the secrets of earlier runs.
            set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
        }
        fork::unblock_signals()?;
        // After the change of user, so that the user's access rights apply.
        enter_working_dir(&self.dirs)?;
        // Set the parent-death signal after the change of user, which would reset it.
        if let Some(parent) = self.parent {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // The parent may have died before the call.
            if getppid() != Some(parent) {
                return Err(rustix::io::Errno::SRCH.into());
            }
        }
        apply_limits(self.limits)
    }
}

/// Gives this process a session keyring of its own. Otherwise all commands would share the keyring of the worker's service.
fn leave_session_keyring() {
    // SAFETY: the call reads no memory without a name. It fails where keyrings are disabled, as in containers.
    unsafe { libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, std::ptr::null::<u8>()) };
}

/// Changes to the last of the folders that this process may enter.
fn enter_working_dir(dirs: &[CString]) -> io::Result<()> {
    let mut entered = Ok(());
    for dir in dirs.iter().rev() {
        entered = chdir(dir);
        if entered.is_ok() {
            break;
        }
    }
    Ok(entered?)
}

/// Applies the settings to the process that `command` starts.
pub fn set_pre_exec(command: &mut Command, birth: PreExec) {
    // SAFETY: between fork and exec, only async-signal-safe functions are allowed, because other threads may have held locks. `apply` makes
    // system calls on numbers and text that the closure owns. It takes no lock and allocates nothing, even if it fails.
    unsafe {
        command.pre_exec(move || birth.apply());
    }
}

fn apply_limits(limits: Limits) -> io::Result<()> {
    if let Some(seconds) = limits.cpu_s {
        set_capped_rlimit(Resource::Cpu, seconds, seconds.saturating_add(CPU_GRACE_S))?;
    }
    if let Some(bytes) = limits.memory_bytes {
        set_capped_rlimit(Resource::As, bytes, bytes)?;
    }
    if let Some(files) = limits.files {
        set_capped_rlimit(Resource::Nofile, files.into(), files.into())?;
    }
    Ok(())
}

/// Sets a resource limit, capped at this process's own hard limit. Only root could exceed that, and should not.
fn set_capped_rlimit(resource: Resource, soft: u64, hard: u64) -> io::Result<()> {
    let max = getrlimit(resource).maximum.unwrap_or(u64::MAX);
    let limit = Rlimit { current: Some(soft.min(max)), maximum: Some(hard.min(max)) };
    Ok(setrlimit(resource, limit)?)
}
