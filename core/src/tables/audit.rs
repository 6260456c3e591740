//! The two parts of the audit log, and the range of line numbers that each part holds.

use serde::{Deserialize, Serialize};

/// The two parts of the audit log. Each part has its own size limit, so that a flood of task events
/// cannot push out important lines, such as the creation of a token. The variants' numbers are part
/// of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[repr(u8)]
pub enum AuditLogPart {
    /// The part of the audit log that records uses of one-time tokens, and changes that need the
    /// role `operator` or `admin`.
    Cluster = 0,
    /// Everything else: tasks, runs, calendars, workers that connect, and refused requests.
    Tasks = 1,
}

/// The range of line numbers in one part of the audit log, and its size.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AuditLogPosition {
    /// No line has a lower number.
    pub first: u64,
    /// Number of the next line.
    pub next: u64,
    /// Total size of the stored lines.
    pub bytes: u64,
}
