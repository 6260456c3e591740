//! Reads input from files, standard input or the terminal. Sensitive input must come this way,
//! because other users can see command line arguments.
//!
//! Files and standard input are read with a size limit, so that a wrong path cannot exhaust memory.

use std::io::{IsTerminal as _, Read};
use std::path::Path;

use crate::error::CliError;

/// Reads a file, and fails if it has more than `bytes_max` bytes.
pub(crate) fn read_file(path: &Path, bytes_max: usize) -> Result<Vec<u8>, String> {
    let file = std::fs::File::open(path).map_err(|error| error.to_string())?;
    read_limited(file, bytes_max)
}

/// Reads a file, or standard input if `file` is `-`. Returns the name of the source, for use in
/// messages, and the bytes. It reads up to `bytes_max + 1` bytes, so that the caller can detect
/// input that is too large.
pub(crate) fn read_file_or_stdin(
    file: &Path,
    bytes_max: usize,
) -> Result<(String, Vec<u8>), CliError> {
    let is_stdin = file.as_os_str() == "-";
    let name = if is_stdin { "standard input".to_owned() } else { file.display().to_string() };

    let limit = bytes_max as u64;
    let bytes = if is_stdin {
        read_past_limit(std::io::stdin(), limit)
    } else {
        std::fs::File::open(file).and_then(|file| read_past_limit(file, limit))
    };
    let bytes = bytes.map_err(CliError::usage_of(&name))?;

    Ok((name, bytes))
}

/// Reads a secret from the terminal, without echo, or from standard input. A trailing newline is
/// removed.
pub(crate) fn read_secret(question: &str, bytes_max: usize) -> Result<Vec<u8>, CliError> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        let secret =
            rpassword::prompt_password(question).map_err(CliError::usage_of("the terminal"))?;
        return Ok(secret.into_bytes());
    }

    let secret =
        read_limited(stdin.lock(), bytes_max).map_err(CliError::usage_of("standard input"))?;
    Ok(strip_trailing_newline(secret))
}

/// Reads all of `source`, and fails if it has more than `bytes_max` bytes.
fn read_limited(source: impl Read, bytes_max: usize) -> Result<Vec<u8>, String> {
    let bytes = read_past_limit(source, bytes_max as u64).map_err(|error| error.to_string())?;
    if bytes.len() > bytes_max {
        return Err(format!("has more than {bytes_max} bytes, which is the maximum"));
    }
    Ok(bytes)
}

/// Removes the trailing newline that editors and `echo` add to text. Input that is not UTF-8 is
/// returned unchanged.
pub(crate) fn strip_trailing_newline(mut bytes: Vec<u8>) -> Vec<u8> {
    if std::str::from_utf8(&bytes).is_ok() && bytes.last() == Some(&b'\n') {
        bytes.pop();
        if bytes.last() == Some(&b'\r') {
            bytes.pop();
        }
    }
    bytes
}

/// Reads up to `limit + 1` bytes. The extra byte lets the caller detect a source that exceeds the
/// limit.
pub(crate) fn read_past_limit(source: impl Read, limit: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trailing_newline_of_text_is_stripped() {
        for (bytes, expected) in [
            (&b"secret\n"[..], &b"secret"[..]),
            (b"secret\r\n", b"secret"),
            (b"two\nlines\n\n", b"two\nlines\n"),
            (b"secret ", b"secret "),
            (b"\n", b""),
            (b"", b""),
            (b"\xff\x00\n", b"\xff\x00\n"),
        ] {
            assert_eq!(strip_trailing_newline(bytes.to_vec()), expected);
        }
    }

    #[test]
    fn input_over_size_limit_is_refused() {
        assert_eq!(read_limited(&b"1234"[..], 4).as_deref(), Ok(&b"1234"[..]));
        assert!(
            read_limited(&b"12345"[..], 4)
                .is_err_and(|message| message.contains("more than 4 bytes"))
        );
    }
}
