//! Strings of the form `name=value`. A supervisor receives its settings and a process's environment variables in this form.
//!
//! A value is an `OsStr`, because paths and variables need not be UTF-8. Nothing is escaped: the first `=` ends the name.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;

/// Returns `name=value`.
pub(crate) fn assignment(name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> OsString {
    [name.as_ref(), value.as_ref()].join(OsStr::new("="))
}

/// Splits a text of the form `name=value`.
pub(crate) fn split_assignment(text: &[u8]) -> Option<(&OsStr, &OsStr)> {
    let at = text.iter().position(|byte| *byte == b'=')?;
    Some((OsStr::from_bytes(&text[..at]), OsStr::from_bytes(&text[at + 1..])))
}
