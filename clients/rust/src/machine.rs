//! Queries about the local machine, shared by the command line and the daemons.
//!
//! A client of the cluster does not need these functions. The functions are here because the
//! command line and the daemons all depend on this crate. The lower-level crates that these
//! programs share do no I/O.

use std::process::Command;

/// Returns the host name that the kernel reports.
///
/// # Errors
/// Fails if `/proc` cannot be read.
pub fn host_name() -> Result<String, String> {
    let path = "/proc/sys/kernel/hostname";
    Ok(std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?.trim().to_owned())
}

/// Runs `systemctl`, and returns its output, with times in UTC.
///
/// # Errors
/// Fails if `systemctl` fails. The message contains the command and the first line of its stderr.
pub fn systemctl(arguments: &[&str]) -> Result<String, String> {
    let problem = match Command::new("systemctl")
        .args(arguments)
        .env("TZ", "UTC")
        .env_remove("NOTIFY_SOCKET")
        .output()
    {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(output) => {
            String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default().to_owned()
        }
        Err(error) => error.to_string(),
    };
    Err(format!("systemctl {}: {}", arguments.join(" "), problem.trim_end_matches('.')))
}
