//! A PAM session around a run, as cron opens one.
//!
//! The modules check the account, and give this process the user's limits, nice value and login id, which the command inherits. They also
//! provide variables, such as those of `/etc/environment`. Not all of this can be undone, so the supervisor serves no other run afterwards.
//!
//! The library is loaded only here. Other supervisors stay small, and machines without PAM need none.
#![allow(
    unsafe_code,
    reason = "a library that is loaded at run time has no safe wrapper: see each block for what makes it safe"
)]

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getpriority_process, getrlimit, setpriority_process, setrlimit};
use std::ffi::{CStr, CString, OsString, c_char, c_int, c_void};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicI32, Ordering};
use std::{io, ptr};

/// The error of a start for which the account has expired, or may not run jobs.
pub const ACCOUNT_REFUSED_ERRNO: Errno = Errno::KEYEXPIRED;
/// The error of a start for which the library or a module has failed, or has taken too long.
pub const SESSION_FAILED_ERRNO: Errno = Errno::KEYREJECTED;

/// Time for the modules, which may ask a directory service. Other starts can wait behind this one.
const TIMEOUT_S: u32 = 20;
/// The limits of a user that could end or block a supervisor.
const RESTORED_LIMITS: [Resource; 6] =
    [Resource::As, Resource::Cpu, Resource::Data, Resource::Fsize, Resource::Nofile, Resource::Stack];

// From `security/_pam_types.h`.
const PAM_SUCCESS: c_int = 0;
const PAM_CONV_ERR: c_int = 19;
const PAM_SILENT: c_int = 0x8000;
const PAM_ESTABLISH_CRED: c_int = 0x2;
const PAM_DELETE_CRED: c_int = 0x4;
const PAM_TTY: c_int = 3;

type Handle = *mut c_void;

#[repr(C)]
struct Conversation {
    answer: extern "C" fn(c_int, *const c_void, *mut c_void, *mut c_void) -> c_int,
    data: *mut c_void,
}

/// The socket on which [`report_timeout`] writes, or -1 when the worker expects no more messages.
static WORKER_SOCKET: AtomicI32 = AtomicI32::new(-1);

/// The session that a process runs in.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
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
    /// Checks the account, and opens a session for this process, which must have only one thread. If that takes too long, the process
    /// reports the failure to the worker and exits.
    pub(crate) fn open(login: &Login, worker: &UnixStream) -> io::Result<Self> {
        let (service, user) = (CString::new(&*login.service)?, CString::new(&*login.user)?);
        let _timeout = Timeout::start(worker.as_raw_fd());
        let mut this = Self {
            // SAFETY: the name ends with a zero byte. The library is never unloaded.
            library: unsafe { libc::dlopen(c"libpam.so.0".as_ptr(), libc::RTLD_NOW | libc::RTLD_GLOBAL) },
            handle: ptr::null_mut(),
            is_open: false,
            limits: RESTORED_LIMITS.map(|resource| (resource, getrlimit(resource))),
            nice: getpriority_process(None)?,
        };
        let conversation = Conversation { answer: refuse_questions, data: ptr::null_mut() };
        // SAFETY: the types are those of `security/pam_appl.h`. The library copies the texts and the conversation.
        unsafe {
            type Start = unsafe extern "C" fn(*const c_char, *const c_char, &Conversation, &mut Handle) -> c_int;
            type SetItem = unsafe extern "C" fn(Handle, c_int, *const c_char) -> c_int;
            let start: Start = this.function(c"pam_start")?;
            if start(service.as_ptr(), user.as_ptr(), &conversation, &mut this.handle) != PAM_SUCCESS {
                this.handle = ptr::null_mut();
                return Err(SESSION_FAILED_ERRNO.into());
            }
            // The origin by which rules of `pam_access` name jobs of cron.
            this.function::<SetItem>(c"pam_set_item")?(this.handle, PAM_TTY, c"cron".as_ptr());
        }
        this.call(c"pam_acct_mgmt", PAM_SILENT).map_err(|_| ACCOUNT_REFUSED_ERRNO)?;
        // Cron ignores this result, too.
        let _ = this.call(c"pam_setcred", PAM_SILENT | PAM_ESTABLISH_CRED);
        this.call(c"pam_open_session", PAM_SILENT)?;
        this.is_open = true;
        Ok(this)
    }

    /// Returns the variables that the modules have set.
    pub(crate) fn environment(&self) -> io::Result<Vec<(OsString, OsString)>> {
        let mut variables = Vec::new();
        // SAFETY: the type is that of `security/pam_appl.h`. The result is null, or a list of texts that ends with a null pointer. It is
        // not freed, because this process ends with the run.
        unsafe {
            type List = unsafe extern "C" fn(Handle) -> *const *const c_char;
            let mut list = self.function::<List>(c"pam_getenvlist")?(self.handle);
            while !list.is_null() && !(*list).is_null() {
                let assignment = crate::assignment::split_assignment(CStr::from_ptr(*list).to_bytes());
                variables.extend(assignment.map(|(name, value)| (name.to_owned(), value.to_owned())));
                list = list.add(1);
            }
        }
        Ok(variables)
    }

    /// Takes back the supervisor's limits and nice value, after the command has inherited the user's. Failures leave it as cron's own
    /// process is.
    pub(crate) fn restore_own_limits(&self) {
        for (resource, limit) in self.limits {
            let _ = setrlimit(resource, limit);
        }
        let _ = setpriority_process(None, self.nice);
    }

    /// Calls a function that takes the handle and a number.
    fn call(&self, name: &CStr, flags: c_int) -> Result<(), Errno> {
        // SAFETY: all functions that this file passes have this type, and the handle is valid until `pam_end`, which is called last.
        let status =
            unsafe { self.function::<unsafe extern "C" fn(Handle, c_int) -> c_int>(name)?(self.handle, flags) };
        (status == PAM_SUCCESS).then_some(()).ok_or(SESSION_FAILED_ERRNO)
    }

    /// Returns a function of the library.
    ///
    /// # Safety
    /// `F` must be the type of a pointer to this function.
    unsafe fn function<F>(&self, name: &CStr) -> Result<F, Errno> {
        // SAFETY: the library is loaded and the name ends with a zero byte.
        let address = (!self.library.is_null()).then(|| unsafe { libc::dlsym(self.library, name.as_ptr()) });
        let address = address.filter(|address| !address.is_null());
        // SAFETY: the caller names the type.
        Ok(unsafe { std::mem::transmute_copy(&address.ok_or(SESSION_FAILED_ERRNO)?) })
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.is_open {
            let _timeout = Timeout::start(-1);
            let _ = self.call(c"pam_close_session", PAM_SILENT);
            let _ = self.call(c"pam_setcred", PAM_SILENT | PAM_DELETE_CRED);
        }
        if !self.handle.is_null() {
            let _ = self.call(c"pam_end", PAM_SUCCESS);
        }
    }
}

/// A job has no terminal on which a user could answer.
extern "C" fn refuse_questions(_: c_int, _: *const c_void, _: *mut c_void, _: *mut c_void) -> c_int {
    PAM_CONV_ERR
}

/// Ends this process after [`TIMEOUT_S`], unless it is dropped.
struct Timeout;

impl Timeout {
    fn start(worker: c_int) -> Self {
        WORKER_SOCKET.store(worker, Ordering::Relaxed);
        // SAFETY: the handler calls only functions that are safe in a signal handler. A new program gets the default action.
        unsafe {
            libc::signal(libc::SIGALRM, report_timeout as extern "C" fn(c_int) as libc::sighandler_t);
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

extern "C" fn report_timeout(_: c_int) {
    const _: () = assert!(SESSION_FAILED_ERRNO.raw_os_error() == 129);
    let message = b"failed 129\n";
    // SAFETY: both calls are safe in a signal handler, and a write to -1 does nothing.
    unsafe {
        libc::write(WORKER_SOCKET.load(Ordering::Relaxed), message.as_ptr().cast(), message.len());
        libc::_exit(libc::EXIT_FAILURE);
    }
}
