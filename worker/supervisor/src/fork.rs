//! System calls that the fork server needs, for forking, signal handling and process priorities.
//!
//! Most of these calls have no safe wrapper, so they are collected here. They rely on the fork
//! server having a single thread.
#![allow(
    unsafe_code,
    reason = "forking, signals and standard input have no safe wrapper: see each block for what \
              makes it safe"
)]

use std::ffi::c_int;
use std::fs::{self, File};
use std::io;
use std::mem::{ManuallyDrop, MaybeUninit};
use std::os::fd::{FromRawFd, OwnedFd};

use rustix::process::{getpriority_process, setpriority_process};

const OOM_SCORE_ADJ_PATH: &str = "/proc/self/oom_score_adj";

/// Constants from `ioprio_set(2)`. A larger number means a lower I/O priority.
const IOPRIO_WHO_PROCESS: c_int = 1;
const IOPRIO_LOWEST_BEST_EFFORT: c_int = (2 << 13) | 7;

/// The process in which [`fork`] has returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForkSide {
    /// The original process.
    Parent,
    /// The new process.
    Child,
}

/// Forks this process, which must have only one thread. The parent ignores SIGCHLD, so that its
/// ended children do not become zombies. The child restores the default handling of SIGCHLD, so
/// that it can wait for its own children.
///
/// # Errors
/// Fails if the system has no room for another process.
pub fn fork() -> io::Result<ForkSide> {
    // SAFETY: the process has no other thread that could hold a lock, so the child may safely do
    // anything that the parent may. `SIG_IGN` and `SIG_DFL` install no handler code.
    unsafe {
        libc::signal(libc::SIGCHLD, libc::SIG_IGN);
        match libc::fork() {
            -1 => Err(io::Error::last_os_error()),
            0 => {
                libc::signal(libc::SIGCHLD, libc::SIG_DFL);
                Ok(ForkSide::Child)
            }
            _ => Ok(ForkSide::Parent),
        }
    }
}

/// Blocks SIGCHLD and the signals that normally stop a daemon. A supervisor receives such a signal
/// when someone signals the whole systemd service, or all processes with a given name. The
/// supervisor must survive the signal, because its death would kill its command without warning.
pub(crate) fn block_signals() -> io::Result<()> {
    set_blocked_signals(&[libc::SIGCHLD, libc::SIGTERM, libc::SIGINT, libc::SIGHUP, libc::SIGQUIT])
}

/// Blocks only SIGHUP, which makes other daemons reopen their logs.
///
/// # Errors
/// Fails only if the system refuses the call.
pub fn block_hangups() -> io::Result<()> {
    set_blocked_signals(&[libc::SIGHUP])
}

/// Resets all signals except SIGPIPE to their default action, because commands would otherwise
/// inherit ignored signals. For example, `nohup` ignores SIGHUP. In glibc 2.36, `posix_spawn` also
/// leaves glibc's internal signals 32 and 33 ignored, and only the raw system call can reset these
/// two.
pub(crate) fn reset_signal_actions() {
    // This array stands for the kernel's `struct sigaction`. All zeros select the default action.
    let action = [0_u64; 4];
    let signal_set_bytes = size_of::<u64>();

    for signal in (1..=libc::SIGRTMAX()).filter(|signal| *signal != libc::SIGPIPE) {
        // SAFETY: the call only reads `action`, and the default action runs no handler code. For
        // signals that cannot be changed, the call just fails.
        unsafe {
            libc::syscall(
                libc::SYS_rt_sigaction,
                signal,
                action.as_ptr(),
                0_usize,
                signal_set_bytes,
            )
        };
    }
}

/// Undoes [`block_signals`], because a new program would inherit the blocked signals. Allocates
/// nothing and takes no lock.
pub(crate) fn unblock_signals() -> io::Result<()> {
    set_blocked_signals(&[])
}

/// Blocks only the signals that cause a core dump.
pub(crate) fn block_core_signals() -> io::Result<()> {
    use libc::{
        SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGQUIT, SIGSEGV, SIGSYS, SIGTRAP, SIGXCPU, SIGXFSZ,
    };
    set_blocked_signals(&[
        SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGQUIT, SIGSEGV, SIGSYS, SIGTRAP, SIGXCPU, SIGXFSZ,
    ])
}

fn set_blocked_signals(signals: &[c_int]) -> io::Result<()> {
    let set = signal_set(signals);
    // SAFETY: `sigprocmask` only reads the signal set.
    let status =
        unsafe { libc::sigprocmask(libc::SIG_SETMASK, &raw const set, std::ptr::null_mut()) };
    if status < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Returns a signalfd that is readable while SIGCHLD is pending. A forked process can use the
/// inherited signalfd to watch its own children.
pub(crate) fn watch_children() -> io::Result<OwnedFd> {
    let signal = signal_set(&[libc::SIGCHLD]);
    // SAFETY: `signalfd` only reads the signal set.
    let file = unsafe { libc::signalfd(-1, &raw const signal, libc::SFD_CLOEXEC) };
    if file < 0 {
        return Err(io::Error::last_os_error());
    }

    // SAFETY: the kernel has just created this file descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(file) })
}

fn signal_set(signals: &[c_int]) -> libc::sigset_t {
    let mut set = MaybeUninit::uninit();
    // SAFETY: `sigemptyset` initializes the set. Neither call can fail for valid signal numbers.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in signals {
            libc::sigaddset(set.as_mut_ptr(), *signal);
        }
        set.assume_init()
    }
}

/// Drops any raised priorities that this process has from the daemon, so that commands do not
/// inherit them. The nice value and the OOM score become 0, as under cron. The I/O priority becomes
/// the lowest best-effort level. A priority that is already lower is not changed. Failures are
/// harmless.
pub fn lower_priorities() {
    if getpriority_process(None).is_ok_and(|nice| nice < 0) {
        let _ = setpriority_process(None, 0);
    }

    if fs::read_to_string(OOM_SCORE_ADJ_PATH).is_ok_and(|score| score.starts_with('-')) {
        let _ = fs::write(OOM_SCORE_ADJ_PATH, "0");
    }

    // SAFETY: both calls take only numbers.
    unsafe {
        let io_priority = libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, 0);
        if io_priority < IOPRIO_LOWEST_BEST_EFFORT.into() {
            libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_LOWEST_BEST_EFFORT);
        }
    }
}

/// Closes all file descriptors except stdin, stdout and stderr. The program that started the worker
/// may have leaked descriptors, and commands must not inherit them. Must be called before this
/// process opens any file.
pub(crate) fn close_inherited_files() {
    // SAFETY: no value in this process owns a file descriptor above 2 yet. Before Linux 5.9, the
    // call has no effect.
    unsafe {
        libc::syscall(libc::SYS_close_range, 3_u32, u32::MAX, 0_u32);
    }
}

/// Redirects this process's standard input to `/dev/null`, so that forked processes do not inherit
/// the original input.
pub(crate) fn redirect_stdin_to_null() -> io::Result<()> {
    let null_device = File::open("/dev/null")?;
    // SAFETY: the standard library ensures that standard input is open before `main`. No other
    // value owns descriptor 0, and `ManuallyDrop` keeps this `OwnedFd` from closing it. `dup2`
    // replaces the descriptor atomically.
    let mut input = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(0) });
    Ok(rustix::io::dup2(&null_device, &mut input)?)
}
