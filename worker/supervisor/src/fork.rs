//! What the fork server needs of the kernel: a copy of this process, signals, and priorities.
//!
//! Most of these calls have no safe wrapper, so they are collected here. They rely on the fork server having a single thread.
#![allow(
    unsafe_code,
    reason = "forking, signals and standard input have no safe wrapper: see each block for what makes it safe"
)]

use rustix::process::{getpriority_process, setpriority_process};
use std::ffi::c_int;
use std::fs::{self, File};
use std::io;
use std::mem::{ManuallyDrop, MaybeUninit};
use std::os::fd::{FromRawFd, OwnedFd};

const OOM_SCORE_ADJ_PATH: &str = "/proc/self/oom_score_adj";
/// From `ioprio_set(2)`. Larger priorities are lower.
const IOPRIO_WHO_PROCESS: c_int = 1;
const IOPRIO_LOWEST_BEST_EFFORT: c_int = 2 << 13 | 7;

/// Forks this process, which must have only one thread. Returns `true` in the child. The parent ignores SIGCHLD, so it collects no zombies;
/// the child restores the default, so it can wait for its own children.
pub(crate) fn fork() -> io::Result<bool> {
    // SAFETY: there is no other thread that could hold a lock, so the new process may do everything that this one may. Neither action of a
    // signal runs any code.
    unsafe {
        libc::signal(libc::SIGCHLD, libc::SIG_IGN);
        match libc::fork() {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                libc::signal(libc::SIGCHLD, libc::SIG_DFL);
                Ok(true)
            }
            _ => Ok(false),
        }
    }
}

/// Blocks the signal of ended children, and the signals that stop a daemon. Those also reach supervisors when they are sent to a whole
/// service or by name, and the death of a supervisor would kill its process without warning.
pub(crate) fn block_signals() -> io::Result<()> {
    set_blocked_signals(&[libc::SIGCHLD, libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGQUIT])
}

/// Gives all signals but SIGPIPE their default action, because commands would inherit those that are ignored. `nohup` ignores one, and
/// `posix_spawn` of glibc 2.36 leaves the library's own two ignored (32 and 33), which only the system call can undo.
pub(crate) fn reset_signal_actions() {
    // The kernel's `struct sigaction`, whose zeros mean the default action.
    let action = [0_u64; 4];
    for signal in (1..=libc::SIGRTMAX()).filter(|signal| *signal != libc::SIGPIPE) {
        // SAFETY: the call only reads the action, and the default one runs no code. It fails for signals that cannot be changed.
        unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, action.as_ptr(), 0_usize, size_of::<u64>()) };
    }
}

/// Undoes [`block_signals`], which a new program would inherit. Allocates nothing and takes no lock.
pub(crate) fn unblock_signals() -> io::Result<()> {
    set_blocked_signals(&[])
}

/// Blocks only the signals that cause a core dump.
pub(crate) fn block_core_signals() -> io::Result<()> {
    use libc::{SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGQUIT, SIGSEGV, SIGSYS, SIGTRAP, SIGXCPU, SIGXFSZ};
    set_blocked_signals(&[SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGQUIT, SIGSEGV, SIGSYS, SIGTRAP, SIGXCPU, SIGXFSZ])
}

fn set_blocked_signals(signals: &[c_int]) -> io::Result<()> {
    let set = signal_set(signals);
    // SAFETY: the call only reads the set.
    if unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Returns a signalfd that is readable while SIGCHLD is pending. In a forked process, it reports the children of that process.
pub(crate) fn watch_children() -> io::Result<OwnedFd> {
    let signal = signal_set(&[libc::SIGCHLD]);
    // SAFETY: the call only reads the set.
    let file = unsafe { libc::signalfd(-1, &raw const signal, libc::SFD_CLOEXEC) };
    if file < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just created it, and nothing else uses it.
    Ok(unsafe { OwnedFd::from_raw_fd(file) })
}

fn signal_set(signals: &[c_int]) -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: the first call initializes the set. Neither can fail for an existing signal.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in signals {
            libc::sigaddset(set.as_mut_ptr(), *signal);
        }
        set.assume_init()
    }
}

/// Resets the daemon's raised priorities, so that commands do not inherit them: nice value and OOM score become 0, as under cron, and the
/// I/O priority the lowest. Priorities that are lower already stay. Failures are harmless.
pub(crate) fn lower_priorities() {
    if getpriority_process(None).is_ok_and(|nice| nice < 0) {
        let _ = setpriority_process(None, 0);
    }
    if fs::read_to_string(OOM_SCORE_ADJ_PATH).is_ok_and(|score| score.starts_with('-')) {
        let _ = fs::write(OOM_SCORE_ADJ_PATH, "0");
    }
    // SAFETY: both calls take only numbers.
    unsafe {
        if libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, 0) < IOPRIO_LOWEST_BEST_EFFORT.into() {
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_LOWEST_BEST_EFFORT);
        }
    }
}

/// Closes all files but the standard ones. The program that started the worker may have left some open, which no command must see. Must be
/// called before this process opens any.
pub(crate) fn close_inherited_files() {
    // SAFETY: nothing in this process owns a file yet, except for the standard ones. Before kernel 5.9 the call has no effect.
    unsafe {
        libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, 0_u32);
    }
}

/// Redirects standard input of this process to `/dev/null`, so that forked processes do not have it.
pub(crate) fn redirect_stdin_to_null() -> io::Result<()> {
    let nothing = File::open("/dev/null")?;
    // SAFETY: the standard library ensures that standard input is open before `main`. No other value owns it, and `ManuallyDrop` keeps
    // this one from closing it. `dup2` replaces it atomically.
    let mut input = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(0) });
    Ok(rustix::io::dup2(&nothing, &mut input)?)
}
