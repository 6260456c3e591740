//! Explains why a program could not be started. The system's own errors often mislead: "not found"
//! can mean a missing interpreter.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use rustix::io::Errno;
use sched_supervisor::{ACCOUNT_REFUSED_ERRNO, SESSION_FAILED_ERRNO};

use super::Outcome;

/// How long a run is postponed if this machine has run out of processes, memory, file handles or
/// disk space.
const NO_RESOURCES_DELAY_MS: u64 = 5_000;

/// How long a run is postponed if the supervisor never tried to start the run's program. This
/// happens if the lease was too old, or if all start requests were lost.
const NOT_TRIED_RETRY_DELAY_MS: u64 = 1_000;

/// Maximum length of a script's `#!` line, as in the kernel.
const FIRST_LINE_BYTES_MAX: u64 = 255;

/// Errors that usually go away by themselves, so that a later start may succeed.
const TEMPORARY_ERRORS: [Errno; 7] = [
    Errno::AGAIN,
    Errno::NOMEM,
    Errno::MFILE,
    Errno::NFILE,
    Errno::TXTBSY,
    Errno::NOSPC,
    Errno::DQUOT,
];

/// The working directory and `PATH` with which the worker tried to start a program.
#[derive(Clone, Copy)]
pub(super) struct StartPlace<'a> {
    pub(super) dir: &'a Path,
    /// `PATH`.
    pub(super) path: &'a OsStr,
}

/// Returns the outcome of a run whose program was not started.
pub(super) fn outcome_from_start_error(program: &str, error: &io::Error) -> Outcome {
    match Errno::from_io_error(error) {
        // The supervisor reports this error if it did not start the program because the lease was
        // last renewed too long ago. The program is not at fault.
        Some(Errno::TIME) => {
            let reason = format!(
                "{program:?} was not started: the last heartbeat was acknowledged too long before"
            );
            Outcome::snooze(NOT_TRIED_RETRY_DELAY_MS, reason)
        }
        Some(Errno::CONNRESET | Errno::PIPE) => {
            let reason =
                format!("{program:?} was not started: the process that starts commands was killed");
            Outcome::snooze(NOT_TRIED_RETRY_DELAY_MS, reason)
        }
        Some(ACCOUNT_REFUSED_ERRNO) => Outcome::failure(
            "PAM refuses the account of the task's user, as it would for cron: the account or \
             its password may have expired",
        ),
        Some(SESSION_FAILED_ERRNO) => Outcome::failure(
            "PAM has not opened a session for the task's user, or not in time; the system's log \
             has the reason",
        ),
        Some(errno) if TEMPORARY_ERRORS.contains(&errno) => {
            let reason = format!("{program:?} cannot be started: {error}");
            Outcome::snooze(NO_RESOURCES_DELAY_MS, reason)
        }
        _ => Outcome::failure(format!("{program:?} cannot be started: {error}")),
    }
}

/// Inspects the program's file to explain why starting it failed with `errno`. Does blocking I/O.
pub(super) fn explain_start_error(
    program: &str,
    StartPlace { dir, path }: StartPlace<'_>,
    errno: Errno,
) -> Option<String> {
    let file = find_program(program, dir, path);

    // Treat "permission denied" as "not found" if the program does not exist. If the user cannot
    // enter one of the folders in `PATH`, the system reports "permission denied" for every missing
    // program.
    let errno = match (errno, &file) {
        (Errno::ACCESS, None) if !program.contains('/') => Errno::NOENT,
        _ => errno,
    };

    match (errno, file) {
        (Errno::NOENT, None) if program.contains(char::is_whitespace) => Some(format!(
            "there is no program {program:?}; give the program and each argument as a word of \
             its own, or a shell line as /bin/sh -c '…'"
        )),
        (Errno::NOENT, None) => Some(format!("there is no program {program:?} on this worker")),
        (Errno::NOENT, Some(file)) => Some(describe_missing_interpreter(program, &file)),
        (Errno::ACCESS, Some(file)) if file.is_dir() => {
            Some(format!("{program:?} cannot be started: it is a folder"))
        }
        (Errno::ACCESS, Some(file)) if !is_executable(&file) => {
            Some(format!("{program:?} cannot be started: chmod +x makes a file a program"))
        }
        (Errno::ACCESS, Some(_)) => Some(format!(
            "{program:?} cannot be started: the task's user may not run it, or not enter its \
             folder or the working directory {}",
            dir.display()
        )),
        _ => None,
    }
}

fn is_executable(file: &Path) -> bool {
    file.metadata().is_ok_and(|meta| meta.permissions().mode() & 0o111 != 0)
}

/// Returns the first line of a script, without `#!`.
fn read_shebang(file: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    let file = open_regular(file).ok()?;
    file.take(FIRST_LINE_BYTES_MAX).read_to_end(&mut bytes).ok()?;

    let first_line = bytes.split(|byte| *byte == b'\n').next()?;
    let shebang = first_line.strip_prefix(b"#!")?;
    Some(String::from_utf8_lossy(shebang).into_owned())
}

/// Opens a task's file, and fails if it is not a regular file. A script could replace itself with a
/// named pipe, and opening a pipe would block forever.
fn open_regular(path: &Path) -> io::Result<File> {
    let open = |flags: OFlags, path: &Path| {
        let flags = flags.bits().cast_signed();
        File::options().read(true).custom_flags(flags).open(path)
    };

    let handle = open(OFlags::PATH, path)?;
    if !handle.metadata()?.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    // Reopen the file through its descriptor, because `path` may point to a different file by now.
    // With `NONBLOCK`, the call does not wait if another process holds a Linux file lease on the
    // file.
    let descriptor_path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    open(OFlags::NONBLOCK, Path::new(&descriptor_path))
}

/// Returns a hint if a script's `#!` line ends with CRLF. For example, if the line is
/// `#!/usr/bin/env bash`, the program `env` starts but fails to find `bash\r`.
pub(super) fn crlf_shebang_hint(program: &str, place: StartPlace<'_>) -> Option<String> {
    let file = find_program(program, place.dir, place.path)?;
    let shebang = read_shebang(&file)?;
    let line = shebang.strip_suffix('\r')?;
    Some(format!(
        "the first line of {program:?}, #!{line}, ends as on Windows; sed -i 's/\\r$//' removes \
         such ends"
    ))
}

/// Returns the error message for a program that exists, but failed to start with "not found". This
/// happens if the program's interpreter or loader is missing.
fn describe_missing_interpreter(program: &str, file: &Path) -> String {
    let Some(shebang) = read_shebang(file) else {
        return format!(
            "{program:?} cannot be started: the loader or a library that it needs is missing on \
             this worker"
        );
    };

    let interpreter = shebang.split_whitespace().next().unwrap_or_default();
    if shebang.ends_with('\r') {
        format!(
            "{program:?} cannot be started: its first line, #!{interpreter}, ends as on Windows, \
             and that is taken for a part of the name; sed -i 's/\\r$//' removes such ends"
        )
    } else {
        format!(
            "{program:?} cannot be started: {interpreter:?}, named in its first line, is missing \
             on this worker"
        )
    }
}

/// Finds a program's file as the system does: searches `PATH`, unless the name contains a slash.
/// Resolves all symbolic links, because a link through `/proc/self` could reach the worker's open
/// files, even in folders that the task's user cannot enter.
fn find_program(program: &str, dir: &Path, path: &OsStr) -> Option<PathBuf> {
    if program.contains('/') {
        return dir.join(program).canonicalize().ok();
    }

    std::env::split_paths(path)
        .filter_map(|folder| dir.join(folder).join(program).canonicalize().ok())
        .find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn reading_shebang_of_named_pipe_does_not_block() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("script"), "#!/bin/sh\r\nexit 2\r\n").unwrap();
        mknodat(CWD, dir.path().join("pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
        let line = |program| {
            crlf_shebang_hint(program, StartPlace { dir: dir.path(), path: OsStr::new("") })
        };
        assert!(line("./script").is_some());
        assert_eq!(line("./pipe"), None);
    }
}
