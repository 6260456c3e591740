//! Sets up a process before its program starts.
//!
//! The steps run between fork and exec, where a process must not allocate or lock. So `PreExec`
//! prepares all values in advance.
#![allow(
    unsafe_code,
    reason = "`keyctl` has no safe wrapper: see the block for what makes it safe"
)]

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::fs::Mode;
use rustix::process::{
    DumpableBehavior, Pid, Resource, Rlimit, Signal, chdir, getpid, getppid, getrlimit,
    set_dumpable_behavior, set_parent_process_death_signal, setrlimit, setsid, umask,
};
use rustix::thread::{
    Gid, Uid, capabilities, clear_ambient_capability_set, set_capabilities, set_thread_gid,
    set_thread_groups, set_thread_res_uid,
};

use crate::{Limits, ProcessSpec, fork};

/// Seconds between the soft limit on processor time, which triggers SIGXCPU, and the hard limit,
/// which triggers SIGKILL.
const CPU_GRACE_S: u64 = 2;

/// Settings that are applied to a new process before its program starts. The process's children
/// inherit the resource limits, but usage is counted separately for each process.
pub(crate) struct PreExec {
    /// Candidates for the working directory. The process starts in the last candidate that it may
    /// enter.
    dirs: Vec<CString>,
    /// User and groups, if they differ from this process's.
    credentials: Option<UserIds>,
    /// File mode creation mask, if it differs from this process's.
    umask: Option<Mode>,
    limits: Limits,
    /// Parent process. The new process is killed when the parent dies.
    parent: Pid,
    /// Control file of the run's cgroup. The new process joins the cgroup by writing `0` to it.
    cgroup: Option<File>,
    /// Folder to enter before the change of user.
    entry: Option<CString>,
}

/// The user and the groups to which a new process switches.
struct UserIds {
    uid: Uid,
    gid: Gid,
    groups: Vec<Gid>,
}

impl PreExec {
    /// Returns the settings for starting a process in its own Unix session. The process must be
    /// started from the main thread, because the kernel kills it as soon as the starting thread
    /// ends.
    ///
    /// # Errors
    /// Fails if a folder's name contains a zero byte.
    pub(crate) fn new(
        spec: &ProcessSpec,
        umask: Option<u32>,
        cgroup: Option<File>,
    ) -> io::Result<Self> {
        let to_c_string = |dir: &PathBuf| CString::new(dir.as_os_str().as_bytes());
        let credentials = spec.user.as_ref().map(|user| UserIds {
            uid: Uid::from_raw(user.uid),
            gid: Gid::from_raw(user.gid),
            groups: user.groups.iter().copied().map(Gid::from_raw).collect(),
        });

        Ok(Self {
            dirs: spec.dirs.iter().map(to_c_string).collect::<Result<_, _>>()?,
            credentials,
            umask: umask.map(Mode::from_raw_mode),
            limits: spec.limits,
            parent: getpid(),
            cgroup,
            entry: spec.entry.as_ref().map(to_c_string).transpose()?,
        })
    }

    /// Applies the settings to this process, which must call `exec` next. This function allocates
    /// nothing and takes no lock.
    pub(crate) fn apply(&self) -> io::Result<()> {
        // Start a new session, which has no terminal. A program that prompts for a password on the
        // terminal then fails at once instead of waiting.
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
        if let Some(user) = &self.credentials {
            switch_user(user)?;
        }
        fork::unblock_signals()?;

        // Enter the working directory after switching user, so that the user's access rights apply.
        enter_working_dir(&self.dirs)?;

        // Set the parent-death signal only now, because switching user resets it.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // Check that the parent did not die before the parent-death signal was set.
        if getppid() != Some(self.parent) {
            return Err(rustix::io::Errno::SRCH.into());
        }

        apply_limits(self.limits)
    }
}

/// Switches this process to `user`, and drops its privileges. This function allocates nothing and
/// takes no lock.
fn switch_user(user: &UserIds) -> io::Result<()> {
    // After the switch, the user can signal this process. A core dump would expose the supervisor's
    // memory, so block the signals that cause one until dumps are disabled again below.
    fork::block_core_signals()?;
    leave_session_keyring();

    set_thread_groups(&user.groups)?;
    set_thread_gid(user.gid)?;
    // Keep root as the saved user id until `exec` replaces that id. The command's user then cannot
    // trace this process, regardless of `fs.suid_dumpable`. Tracing must be prevented, because this
    // process may share the supervisor's memory until `exec`.
    set_thread_res_uid(user.uid, user.uid, None)?;

    // Clear the ambient capabilities explicitly. The kernel would clear them only if the
    // saved user id had changed, but that id is still root.
    clear_ambient_capability_set()?;
    // Drop the permitted capabilities too. Otherwise a program would get its file
    // capabilities even under `NoNewPrivileges`.
    let mut capability_sets = capabilities(None)?;
    capability_sets.permitted = capability_sets.effective;
    set_capabilities(None, capability_sets)?;

    // Disable core dumps and tracing again, because switching user has reset the dumpable flag.
    // This process's memory is shared with the supervisor, and can hold secrets from earlier runs.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    Ok(())
}

/// Gives this process a session keyring of its own. Otherwise all commands would share the keyring
/// of the worker's service.
fn leave_session_keyring() {
    // SAFETY: the keyring name is a null pointer, so the call reads no memory. If keyrings are
    // disabled, for example in a container, the call fails harmlessly.
    unsafe {
        libc::syscall(libc::SYS_keyctl, libc::KEYCTL_JOIN_SESSION_KEYRING, std::ptr::null::<u8>())
    };
}

/// Tries `dirs` from last to first, and changes to the first folder that this process may enter.
fn enter_working_dir(dirs: &[CString]) -> io::Result<()> {
    let mut result = Ok(());
    for dir in dirs.iter().rev() {
        result = chdir(dir);
        if result.is_ok() {
            break;
        }
    }
    Ok(result?)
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

/// Sets a resource limit, capped at this process's own hard limit. The cap also applies to root,
/// although the kernel would let root raise the limit.
fn set_capped_rlimit(resource: Resource, soft: u64, hard: u64) -> io::Result<()> {
    let max = getrlimit(resource).maximum.unwrap_or(u64::MAX);
    let limit = Rlimit { current: Some(soft.min(max)), maximum: Some(hard.min(max)) };
    Ok(setrlimit(resource, limit)?)
}
