//! Starts a program without copying this process's memory, like `vfork`.
//!
//! A normal fork copies the page tables, and then each page that either process writes. `exec`
//! discards all these copies. Here, the child shares the parent's memory, and the parent waits
//! until the program has started. `posix_spawn` does the same, but it cannot change the user.
#![allow(
    unsafe_code,
    reason = "a process that shares memory has no safe wrapper: see each block for what makes it \
              safe"
)]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ffi::{CString, OsString, c_char, c_int, c_void};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;
use std::{io, ptr};

use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, WaitOptions, waitpid};

use crate::pre_exec::PreExec;
use crate::spec::ProcessSpec;

/// Base stack size for the new process. It includes 4 KiB for the longest possible file path. The
/// size of the argument list is added to this base, because `execvp` copies that list when it runs
/// a script.
const STACK_BYTES: usize = 64 * 1024;

/// How long a new process may take to start its program. The timeout is long, because a home folder
/// may have to be mounted first.
const START_TIMEOUT: Duration = Duration::from_secs(60);

unsafe extern "C" {
    /// The environment of this process. `execvp` reads `PATH` from it, and passes the whole
    /// environment to the new program.
    static mut environ: *const *const c_char;
}

/// The data that the new process uses before `exec`. It is prepared in advance, because that
/// process must not allocate.
struct SpawnContext<'a> {
    /// The program and its arguments, followed by a null pointer.
    argv: &'a [*const c_char],
    input: BorrowedFd<'a>,
    output: BorrowedFd<'a>,
    pre_exec: &'a PreExec,
    timeout: Duration,
    /// The new process stores the error here if it fails to start its program.
    error: Option<Errno>,
}

/// Starts the program of `spec` as a child of this process, which must have only one thread.
/// `defaults` are environment variables that `spec` may override. After an error, no child is left.
pub(crate) fn spawn(
    spec: &ProcessSpec,
    defaults: &[(OsString, OsString)],
    input: BorrowedFd<'_>,
    output: BorrowedFd<'_>,
    pre_exec: &PreExec,
) -> io::Result<Pid> {
    if spec.argv.is_empty() {
        return Err(Errno::INVAL.into());
    }

    let args =
        spec.argv.iter().map(|arg| CString::new(arg.as_bytes())).collect::<Result<Vec<_>, _>>()?;
    let variables = build_env_strings(defaults.iter().chain(&spec.env))?;
    let argv = null_terminated_pointers(&args);
    let env = null_terminated_pointers(&variables);
    let timeout = spec.time_limit.unwrap_or(START_TIMEOUT).min(START_TIMEOUT);
    let mut context = SpawnContext { argv: &argv, input, output, pre_exec, timeout, error: None };

    // Use `u128` elements to get the 16-byte alignment that a stack needs.
    let stack_bytes = STACK_BYTES + size_of_val(&argv[..]);
    let mut stack = Vec::<u128>::with_capacity(stack_bytes / size_of::<u128>());
    let stack_top = stack.spare_capacity_mut().as_mut_ptr_range().end;

    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: this process has only one thread, which waits in `clone` until the new process no
    // longer uses this memory. So `context`, `stack` and `env` outlive their use, and nothing else
    // reads the environment while it is replaced. The new process has its own stack, files and
    // signal actions.
    let pid = unsafe {
        let original_env = environ;
        environ = env.as_ptr();
        let pid = libc::clone(child_main, stack_top.cast(), flags, (&raw mut context).cast());
        environ = original_env;
        pid
    };
    // `clone` returns -1 if it fails, and `from_raw` turns 0 into `None`.
    let pid = Pid::from_raw(pid.max(0)).ok_or_else(io::Error::last_os_error)?;

    // Reap the new process if it has failed to start its program.
    if let Some(error) = context.error {
        let _ = retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()));
        return Err(error.into());
    }

    Ok(pid)
}

/// Returns the environment as `name=value` strings. If a name occurs more than once, its last value
/// wins.
fn build_env_strings<'a>(
    variables: impl Iterator<Item = &'a (OsString, OsString)>,
) -> io::Result<Vec<CString>> {
    let by_name: BTreeMap<_, _> = variables.map(|(name, value)| (name, value)).collect();

    let strings = by_name.iter().map(|(name, value)| {
        let assignment = [name.as_bytes(), b"=", value.as_bytes()].concat();
        CString::new(assignment)
    });
    Ok(strings.collect::<Result<_, _>>()?)
}

fn null_terminated_pointers(texts: &[CString]) -> Vec<*const c_char> {
    texts.iter().map(|text| text.as_ptr()).chain([ptr::null()]).collect()
}

/// Entry point of the new process. It must not allocate or take locks. The process shares the
/// supervisor's memory and can be killed at any moment, which would leave that memory inconsistent.
extern "C" fn child_main(context: *mut c_void) -> c_int {
    // SAFETY: `spawn` passes a pointer to its `SpawnContext`, and is suspended while this process
    // uses it.
    let context = unsafe { &mut *context.cast::<SpawnContext<'_>>() };

    let Err(error) = context.execute();
    context.error = Some(Errno::from_io_error(&error).unwrap_or(Errno::IO));
    libc::EXIT_FAILURE
}

/// Sets a timer that kills this process after `timeout`. A successful `execve` deletes the timer.
/// The timer is needed because the supervisor is suspended until `execve` succeeds, and so cannot
/// enforce deadlines. Without the timer, the task's user could block the supervisor by suspending
/// this process or stalling its file access.
fn kill_unless_started_within(timeout: Duration) {
    // SAFETY: zeros are valid for both structs, and the pointers outlive the calls. The code makes
    // raw system calls, because older C libraries allocate memory in `timer_create`.
    unsafe {
        let mut event: libc::sigevent = std::mem::zeroed();
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;

        let mut time: libc::itimerspec = std::mem::zeroed();
        // Add a second, so that the time is never zero, which would turn the timer off.
        time.it_value.tv_sec = (timeout.as_secs() + 1).cast_signed();

        let mut timer: c_int = 0;
        let status = libc::syscall(
            libc::SYS_timer_create,
            libc::CLOCK_MONOTONIC,
            &raw mut event,
            &raw mut timer,
        );
        if status == 0 {
            libc::syscall(
                libc::SYS_timer_settime,
                timer,
                0,
                &raw const time,
                ptr::null_mut::<c_void>(),
            );
        }
    }
}

impl SpawnContext<'_> {
    /// Sets up the new process, and replaces it with the program. Returns only after an error.
    fn execute(&self) -> io::Result<Infallible> {
        for (file, target) in [(self.input, 0), (self.output, 1), (self.output, 2)] {
            // SAFETY: this process has its own copy of the file descriptor table. The call replaces
            // one of the descriptors 0 to 2, which nothing in this process uses.
            let status = unsafe { libc::dup2(file.as_raw_fd(), target) };
            if status < 0 {
                return Err(io::Error::last_os_error());
            }
        }

        // SAFETY: the default action runs no handler code. Rust programs ignore SIGPIPE, so without
        // this reset the new program would ignore it too.
        unsafe { libc::signal(libc::SIGPIPE, libc::SIG_DFL) };

        kill_unless_started_within(self.timeout);
        self.pre_exec.apply()?;

        // SAFETY: the arguments and the environment are null-terminated arrays of C strings, and
        // `argv[0]` exists. `execvp` does not allocate, because it searches `PATH` with buffers on
        // the stack.
        unsafe { libc::execvp(self.argv[0], self.argv.as_ptr()) };
        Err(io::Error::last_os_error())
    }
}
