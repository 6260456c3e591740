//! Writes to the system's log in cron's words, so that filters and habits such as `grep CRON` keep
//! working.

use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use crate::Paths;

/// The facility `cron` with the level `info`.
const PRIORITY: u8 = 9 << 3 | 6;

/// How long a message waits for a busy log, before it is dropped.
const TIMEOUT: Duration = Duration::from_millis(200);

/// Logs `(subject) event (detail)`.
pub(crate) fn log(paths: &Paths, subject: &str, event: &str, detail: &str) {
    let Ok(socket) = UnixDatagram::unbound() else { return };
    let _ = socket.set_write_timeout(Some(TIMEOUT));

    let pid = std::process::id();
    let message = format!("<{PRIORITY}>CRON[{pid}]: ({subject}) {event} ({detail})");
    let line = message.replace(char::is_control, " ");
    let _ = socket.send_to(line.as_bytes(), paths.resolve("/dev/log"));
}

/// Logs a failure of the stand-in itself.
pub(crate) fn log_error(paths: &Paths, detail: impl std::fmt::Display) {
    log(paths, "CRON", "error", &detail.to_string());
}
