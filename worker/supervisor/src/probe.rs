//! Tries whether a process can be confined, without starting a program.

use crate::{Files, ForkServer, ProcessSpec, Ruleset};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

/// The error with which a trial ends when everything but the start of the program has worked.
pub const PROBE_SUCCESS_ERRNO: Errno = Errno::CANCELED;
/// A trial takes milliseconds.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Has a supervisor set up the process of `spec`, which must be a trial. Blocks for some milliseconds.
///
/// # Errors
/// A step has failed.
pub fn probe_confinement(program: &Path, spec: &ProcessSpec, rules: Option<&Ruleset>) -> io::Result<()> {
    let server = ForkServer::start(program, Path::new("/"))?;
    let nothing = File::options().write(true).open("/dev/null")?;
    let files = Files {
        attempt: nothing.as_fd(),
        output: nothing.as_fd(),
        input: None,
        rules: rules.map(AsFd::as_fd),
    };
    // The description is far smaller than the socket's buffer.
    let (mut supervisor, _) = server.supervise(&spec.encode()?, &files, Ok)?;
    supervisor.set_nonblocking(false)?;
    supervisor.set_read_timeout(Some(TIMEOUT))?;
    let mut messages = String::new();
    supervisor.read_to_string(&mut messages)?;
    let error = messages
        .lines()
        .find_map(|line| line.strip_prefix("failed ")?.parse().ok());
    match error.map(io::Error::from_raw_os_error) {
        Some(error) if Errno::from_io_error(&error) == Some(PROBE_SUCCESS_ERRNO) => Ok(()),
        Some(error) => Err(error),
        None => Err(io::Error::other("the supervisor has ended without an answer")),
    }
}
