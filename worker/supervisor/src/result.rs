//! The file to which a command writes its result. The supervisor masks the secrets in this file.
//! Masking cannot be left to the worker, because a restarted worker that adopts the command no
//! longer knows the secrets.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{Mode, OFlags};

use crate::{ProcessSpec, SecretRedactor};

/// Environment variable that tells a command the path of its result file.
pub const RESULT_VARIABLE: &str = "SCHED_RESULT";

/// Maximum size of a result file in which secrets are masked. A larger file needs no masking,
/// because it exceeds the size limit for results and the worker rejects it.
const MASKED_BYTES_MAX: usize = 64 * 1024;

/// Opens a file that a command can replace, and reads at most `bytes_max + 1` bytes.
///
/// # Errors
/// Fails if the file cannot be opened, or is not a regular file. The file type is checked because
/// the run's command could have replaced the file with a link to another user's file, or with a
/// pipe that would block.
pub fn read_regular_file(
    path: &Path,
    is_writable: bool,
    bytes_max: usize,
) -> io::Result<(File, Vec<u8>)> {
    let access = if is_writable { OFlags::RDWR } else { OFlags::RDONLY };
    let flags = access | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }

    let mut bytes = Vec::new();
    (&file).take(bytes_max as u64 + 1).read_to_end(&mut bytes)?;
    Ok((file, bytes))
}

/// Masks a command's secrets in its result file.
pub(crate) fn mask_result(spec: &ProcessSpec) -> io::Result<()> {
    if spec.secrets.is_empty() {
        return Ok(());
    }
    let Some((_, path)) = spec.env.iter().rfind(|(name, _)| name == RESULT_VARIABLE) else {
        return Ok(());
    };

    let is_writable = true;
    let (file, bytes) = read_regular_file(Path::new(path), is_writable, MASKED_BYTES_MAX)?;
    let secrets = spec.secrets.iter().map(Vec::as_slice);
    let masked = SecretRedactor::new(secrets).redact_other(&bytes);

    if bytes.len() <= MASKED_BYTES_MAX && masked != bytes {
        file.write_all_at(&masked, 0)?;
        file.set_len(masked.len() as u64)?;
    }
    Ok(())
}
