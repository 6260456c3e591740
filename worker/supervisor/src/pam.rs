//! Opens a PAM session for a run, as cron does for its jobs.
//!
//! The PAM modules check the account, and give this process the user's limits, nice value and login
//! id, which the command inherits. They also provide environment variables, for example from
//! `/etc/environment`. Not all of this can be undone, so the supervisor serves no other run
//! afterwards.
//!
//! The PAM library is loaded at run time, and only when a session is needed. So other supervisors
//! stay small, and the program also works on machines without PAM.
#![allow(
    unsafe_code,
    reason = "a library that is loaded at run time has no safe wrapper: see each block for what \
              makes it safe"
)]

use std::ffi::{CStr, CString, OsString, c_char, c_int, c_void};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicI32, Ordering};
use std::{io, ptr};

use rustix::io::Errno;
use rustix::process::{
    Resource, Rlimit, getpriority_process, getrlimit, setpriority_process, setrlimit,
};
use serde::{Deserialize, Serialize};

/// The `errno` for a command that was not started because its account has expired or is not allowed
/// to run jobs.
pub const ACCOUNT_REFUSED_ERRNO: Errno = Errno::KEYEXPIRED;

/// The `errno` for a command that could not start because the PAM library or a PAM module failed or
/// timed out.
pub const SESSION_FAILED_ERRNO: Errno = Errno::KEYREJECTED;

/// Timeout for the PAM modules, in seconds. The modules need enough time to query a directory
/// service, but other commands may be waiting to start meanwhile.
const TIMEOUT_S: u32 = 20;

/// The resource limits that the supervisor restores for itself after PAM has applied the user's
/// limits. If these limits stayed low, they could kill or block the supervisor.
const RESTORED_LIMITS: [Resource; 6] = [
    Resource::As,
    Resource::Cpu,
    Resource::Data,
    Resource::Fsize,
    Resource::Nofile,
    Resource::Stack,
];

// From `security/_pam_types.h`.
const PAM_SUCCESS: c_int = 0;
const PAM_CONV_ERR: c_int = 19;
const PAM_SILENT: c_int = 0x8000;
const PAM_ESTABLISH_CRED: c_int = 0x2;
const PAM_DELETE_CRED: c_int = 0x4;
const PAM_TTY: c_int = 3;

type Handle = *mut c_void;

// Function types from `security/pam_appl.h`.
type StartFn =
    unsafe extern "C" fn(*const c_char, *const c_char, &Conversation, &mut Handle) -> c_int;
type SetItemFn = unsafe extern "C" fn(Handle, c_int, *const c_char) -> c_int;
type GetEnvListFn = unsafe extern "C" fn(Handle) -> *const *const c_char;
type FlagsFn = unsafe extern "C" fn(Handle, c_int) -> c_int;

#[repr(C)]
struct Conversation {
    callback: extern "C" fn(c_int, *const c_void, *mut c_void, *mut c_void) -> c_int,
    data: *mut c_void,
}

/// Stands for the worker's socket when the worker expects no more messages.
const NO_SOCKET: c_int = -1;

/// The socket on which [`report_timeout`] writes, or [`NO_SOCKET`].
static WORKER_SOCKET: AtomicI32 = AtomicI32::new(NO_SOCKET);

/// Describes the PAM session in which a process runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Login {
    /// PAM service, for example `cron`.
    pub service: String,
    /// Name of the account.
    pub user: String,
}

/// An open session. Dropping it closes the session.
pub(crate) struct Session {
    library: *mut c_void,
    handle: Handle,
    is_open: bool,
    /// The supervisor's own limits and nice value.
    limits: [(Resource, Rlimit); 6],
    nice: i32,
}

impl Session {
    /// Checks the user's account, and opens a PAM session for this process. The process must have
    /// only one thread. If PAM takes too long, the process reports the failure to the worker and
    /// exits.
    pub(crate) fn open(login: &Login, worker: Option<&UnixStream>) -> io::Result<Self> {
        let service = CString::new(&*login.service)?;
        let user = CString::new(&*login.user)?;

        let _timeout = Timeout::start(worker.map_or(NO_SOCKET, AsRawFd::as_raw_fd));
        let mut session = Self {
            // SAFETY: the name ends with a zero byte. The library is never unloaded.
            library: unsafe {
                libc::dlopen(c"libpam.so.0".as_ptr(), libc::RTLD_NOW | libc::RTLD_GLOBAL)
            },
            handle: ptr::null_mut(),
            is_open: false,
            limits: RESTORED_LIMITS.map(|resource| (resource, getrlimit(resource))),
            nice: getpriority_process(None)?,
        };

        let conversation = Conversation { callback: refuse_questions, data: ptr::null_mut() };
        // SAFETY: the function types match `security/pam_appl.h`. The library copies the strings
        // and the conversation struct.
        unsafe {
            let start: StartFn = session.function(c"pam_start")?;
            let status = start(service.as_ptr(), user.as_ptr(), &conversation, &mut session.handle);
            if status != PAM_SUCCESS {
                session.handle = ptr::null_mut();
                return Err(SESSION_FAILED_ERRNO.into());
            }

            // Set the terminal name to `cron`, so that `pam_access` rules for cron jobs apply to
            // this run too.
            let set_item: SetItemFn = session.function(c"pam_set_item")?;
            set_item(session.handle, PAM_TTY, c"cron".as_ptr());
        }

        session.call(c"pam_acct_mgmt", PAM_SILENT).map_err(|_| ACCOUNT_REFUSED_ERRNO)?;
        // Ignore a failure of `pam_setcred`, as cron does.
        let _ = session.call(c"pam_setcred", PAM_SILENT | PAM_ESTABLISH_CRED);
        session.call(c"pam_open_session", PAM_SILENT)?;
        session.is_open = true;
        Ok(session)
    }

    /// Returns the environment variables that the PAM modules have set.
    pub(crate) fn environment(&self) -> io::Result<Vec<(OsString, OsString)>> {
        let mut variables = Vec::new();
        // SAFETY: the function type matches `security/pam_appl.h`. The result is null, or a
        // null-terminated array of C strings. The array is not freed, because this process ends
        // with the run.
        unsafe {
            let get_env_list: GetEnvListFn = self.function(c"pam_getenvlist")?;
            let mut list = get_env_list(self.handle);

            while !list.is_null() && !(*list).is_null() {
                let assignment = CStr::from_ptr(*list).to_bytes();
                let mut parts = assignment
                    .splitn(2, |byte| *byte == b'=')
                    .map(|part| OsString::from_vec(part.to_vec()));
                if let Some(name) = parts.next()
                    && let Some(value) = parts.next()
                {
                    variables.push((name, value));
                }
                list = list.add(1);
            }
        }
        Ok(variables)
    }

    /// Restores the supervisor's own limits and nice value, after the command has inherited the
    /// user's values. If this fails, the supervisor keeps the user's values, as cron's own process
    /// does.
    pub(crate) fn restore_own_limits(&self) {
        for (resource, limit) in self.limits {
            let _ = setrlimit(resource, limit);
        }
        let _ = setpriority_process(None, self.nice);
    }

    /// Calls the PAM function `name` with the session's handle and `flags`.
    fn call(&self, name: &CStr, flags: c_int) -> Result<(), Errno> {
        // SAFETY: every PAM function that is called through this method has this signature. The
        // handle is valid until `pam_end`, which is called last.
        let status = unsafe {
            let function: FlagsFn = self.function(name)?;
            function(self.handle, flags)
        };

        if status == PAM_SUCCESS { Ok(()) } else { Err(SESSION_FAILED_ERRNO) }
    }

    /// Looks up the function `name` in the PAM library.
    ///
    /// # Safety
    /// `F` must be a function pointer type that matches the signature of that PAM function.
    unsafe fn function<F>(&self, name: &CStr) -> Result<F, Errno> {
        if self.library.is_null() {
            return Err(SESSION_FAILED_ERRNO);
        }

        // SAFETY: the library is loaded and the name ends with a zero byte.
        let address = unsafe { libc::dlsym(self.library, name.as_ptr()) };
        if address.is_null() {
            return Err(SESSION_FAILED_ERRNO);
        }

        // SAFETY: the caller guarantees that `F` is the correct function pointer type.
        Ok(unsafe { std::mem::transmute_copy(&address) })
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.is_open {
            let _timeout = Timeout::start(NO_SOCKET);
            let _ = self.call(c"pam_close_session", PAM_SILENT);
            let _ = self.call(c"pam_setcred", PAM_SILENT | PAM_DELETE_CRED);
        }

        if !self.handle.is_null() {
            let _ = self.call(c"pam_end", PAM_SUCCESS);
        }
    }
}

/// The PAM conversation callback. It rejects every prompt, because a command has no terminal on
/// which a user could answer.
extern "C" fn refuse_questions(
    _: c_int,
    _: *const c_void,
    _: *mut c_void,
    _: *mut c_void,
) -> c_int {
    PAM_CONV_ERR
}

/// A guard that makes this process exit after [`TIMEOUT_S`], unless the guard is dropped first.
struct Timeout;

impl Timeout {
    fn start(worker: c_int) -> Self {
        WORKER_SOCKET.store(worker, Ordering::Relaxed);

        let handler = report_timeout as extern "C" fn(c_int) as libc::sighandler_t;
        // SAFETY: the handler calls only functions that are safe in a signal handler. Commands do
        // not inherit the handler, because `exec` resets it.
        unsafe {
            libc::signal(libc::SIGALRM, handler);
            libc::alarm(TIMEOUT_S);
        }
        Self
    }
}

impl Drop for Timeout {
    fn drop(&mut self) {
        // SAFETY: the call takes only a number.
        unsafe { libc::alarm(0) };
    }
}

/// The handler of SIGALRM. It tells the worker that the session has failed, and exits.
extern "C" fn report_timeout(_: c_int) {
    // A signal handler must not allocate, so this is a fixed copy of the message that
    // `report_start_failure` would send for `SESSION_FAILED_ERRNO`.
    const _: () = assert!(SESSION_FAILED_ERRNO.raw_os_error() == 129);
    let message = b"failed 129\n";
    let worker = WORKER_SOCKET.load(Ordering::Relaxed);

    // SAFETY: both calls are safe in a signal handler, and a write to -1 does nothing.
    unsafe {
        libc::write(worker, message.as_ptr().cast(), message.len());
        libc::_exit(libc::EXIT_FAILURE);
    }
}
