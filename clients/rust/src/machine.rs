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
    let contents = std::fs::read_to_string(path).map_err(|error| format!("{path}: {error}"))?;
    Ok(contents.trim().to_owned())
}

/// Runs `systemctl`, and returns its output, with times in UTC.
///
/// # Errors
/// Fails if `systemctl` fails. The message contains the command and the first line of its stderr.
pub fn systemctl(arguments: &[&str]) -> Result<String, String> {
    let mut command = Command::new("systemctl");
    command.args(arguments).env("TZ", "UTC").env_remove("NOTIFY_SOCKET");

    let reason = match command.output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(output) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            stderr.lines().next().unwrap_or_default().to_owned()
        }
        Err(error) => error.to_string(),
    };

    Err(format!("systemctl {}: {}", arguments.join(" "), reason.trim_end_matches('.')))
}
