//! Starts a program without a copy of this process, like `vfork`.
//!
//! A fork copies the page tables, both processes then copy each page that they write, and the start of the program throws it all away. Here
//! the new process borrows the memory of this one, which waits until the program has started. `posix_spawn` does the same, but it cannot
//! change the user.
#![allow(
    unsafe_code,
    reason = "a process that shares memory has no safe wrapper: see each block for what makes it safe"
)]

use crate::pre_exec::PreExec;
use crate::spec::ProcessSpec;
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, WaitOptions, waitpid};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::{CString, OsString, c_char, c_int, c_void};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;
use std::{io, ptr};

/// Stack of the new process, without the copy of the arguments that `execvp` makes for a script. The longest path needs 4 KiB of it.
const STACK_BYTES: usize = 64 * 1024;
/// Longest time from the creation of a process to the start of its program. A home folder may have to be mounted first.
const START_TIMEOUT: Duration = Duration::from_secs(60);

unsafe extern "C" {
    /// The environment of this process. `execvp` takes `PATH` from it, and passes it on.
    static mut environ: *const *const c_char;
}

/// Everything that the new process needs, because it must not allocate.
struct SpawnContext<'a> {
    /// Program and arguments, and a null pointer.
    argv: &'a [*const c_char],
    input: BorrowedFd<'a>,
    output: BorrowedFd<'a>,
    birth: &'a PreExec,
    timeout: Duration,
    /// Set by the new process if its program has not started.
    error: Option<Errno>,
}

/// Starts the program of `spec` as a child of this process, which must have only one thread. `defaults` are variables that `spec` may
/// replace. After an error, no child is left.
pub(crate) fn spawn(
    spec: &ProcessSpec,
    defaults: &[(OsString, OsString)],
    input: BorrowedFd<'_>,
    output: BorrowedFd<'_>,
    birth: &PreExec,
) -> io::Result<Pid> {
    if spec.argv.is_empty() {
        return Err(Errno::INVAL.into());
    }
    let args = spec.argv.iter().map(|arg| CString::new(arg.as_bytes()));
    let args = args.collect::<Result<Vec<_>, _>>()?;
    let variables = build_env_strings(defaults.iter().chain(&spec.env))?;
    let (argv, env) = (null_terminated_pointers(&args), null_terminated_pointers(&variables));
    let mut start = SpawnContext {
        argv: &argv,
        input,
        output,
        birth,
        timeout: START_TIMEOUT.min(spec.time_limit.unwrap_or(START_TIMEOUT)),
        error: None,
    };
    // The type has the alignment of a stack.
    let mut stack = Vec::<u128>::with_capacity((STACK_BYTES + size_of_val(&argv[..])) / size_of::<u128>());
    let top = stack.spare_capacity_mut().as_mut_ptr_range().end;
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: the only thread waits in `clone` until the new process no longer uses this memory. So `start`, `stack` and `env` outlive
    // their use, and nothing else reads the environment while it is replaced. The new process has its own stack, files and signal actions.
    let pid = unsafe {
        let own = environ;
        environ = env.as_ptr();
        let pid = libc::clone(begin, top.cast(), flags, (&raw mut start).cast());
        environ = own;
        pid
    };
    let pid = Pid::from_raw(pid.max(0)).ok_or_else(io::Error::last_os_error)?;
    if let Some(error) = start.error {
        let _ = retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()));
        return Err(error.into());
    }
    Ok(pid)
}

/// Returns the environment as `name=value`. The last value of a name counts.
fn build_env_strings<'a>(variables: impl Iterator<Item = &'a (OsString, OsString)>) -> io::Result<Vec<CString>> {
    let by_name: BTreeMap<_, _> = variables.map(|(name, value)| (name, value)).collect();
    let texts = by_name.iter().map(|(name, value)| CString::new([name.as_bytes(), b"=", value.as_bytes()].concat()));
    Ok(texts.collect::<Result<_, _>>()?)
}

fn null_terminated_pointers(texts: &[CString]) -> Vec<*const c_char> {
    texts.iter().map(|text| text.as_ptr()).chain([ptr::null()]).collect()
}

/// Main function of the new process. It can be killed at any moment, so it must not allocate or lock: the supervisor continues with the
/// same memory.
extern "C" fn begin(start: *mut c_void) -> c_int {
    // SAFETY: `spawn` passes its `Start`, and does not run while this process uses it.
    let start = unsafe { &mut *start.cast::<SpawnContext<'_>>() };
    let Err(error) = start.execute();
    start.error = Some(Errno::from_io_error(&error).unwrap_or(Errno::IO));
    libc::EXIT_FAILURE
}

/// Kills this process after a time, unless it has started a program: `execve` deletes such timers. The supervisor cannot enforce deadlines
/// while it waits, and the user can stop the process or delay its access to files.
fn kill_unless_started_within(timeout: Duration) {
    // SAFETY: zeros are valid for both structs, and the pointers outlive the calls. These are plain system calls, because older C libraries
    // allocate in `timer_create`.
    unsafe {
        let (mut event, mut time): (libc::sigevent, libc::itimerspec) = std::mem::zeroed();
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;
        time.it_value.tv_sec = (timeout.as_secs() + 1).cast_signed();
        let mut timer: c_int = 0;
        if libc::syscall(libc::SYS_timer_create, libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) == 0 {
            libc::syscall(libc::SYS_timer_settime, timer, 0, &raw const time, ptr::null_mut::<c_void>());
        }
    }
}

impl SpawnContext<'_> {
    fn execute(&self) -> io::Result<Infallible> {
        for (file, number) in [(self.input, 0), (self.output, 1), (self.output, 2)] {
            // SAFETY: the table of files is a copy, and nothing in this process uses the standard files that are replaced.
            if unsafe { libc::dup2(file.as_raw_fd(), number) } < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        // SAFETY: the default action runs no code. Rust programs ignore this signal, and the new program would inherit that.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };
        kill_unless_started_within(self.timeout);
        self.birth.apply()?;
        // SAFETY: the arguments and the environment are texts that end with a zero byte, in lists that end with a null pointer. The first
        // argument exists. The C library searches `PATH` with buffers on the stack.
        unsafe { libc::execvp(self.argv[0], self.argv.as_ptr()) };
        Err(io::Error::last_os_error())
    }
}
