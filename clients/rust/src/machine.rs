//! Questions to the local machine that the command line and the daemons both ask.
//!
//! They are here because this is the lowest crate with I/O that all of these programs use. A client of the cluster does not need them.

use std::process::Command;

/// Returns the name of this host, as the kernel has it.
///
/// # Errors
/// `/proc` cannot be read.
pub fn host_name() -> Result<String, String> {
    let path = "/proc/sys/kernel/hostname";
    Ok(std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?.trim().to_owned())
}

/// Runs `systemctl`, and returns its output, with times in UTC.
///
/// # Errors
/// It fails. The message has the command and the first line of its complaint.
pub fn systemctl(arguments: &[&str]) -> Result<String, String> {
    let problem = match Command::new("systemctl").args(arguments).env("TZ", "UTC").output() {
        Ok(output) if output.status.success() => return Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(format!("systemctl {}: {}", arguments.join(" "), problem.trim_end_matches('.')))
}
