//! The parts of the audit log, and where each begins and ends.

use serde::{Deserialize, Serialize};

/// The two parts of the audit log. Each is limited by itself, so that a flood of tasks cannot push out the record of a token's creation.
/// The numbers are part of the disk format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[repr(u8)]
pub enum AuditLogPart {
    /// Changes that need the role `operator` or `admin`, and the use of tokens that work only once.
    Cluster = 0,
    /// Everything else: tasks, runs, calendars, workers that connect, and refused calls.
    Tasks = 1,
}

/// Position of one part of the audit log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AuditLogPosition {
    /// Number of the oldest line.
    pub first: u64,
    /// Number of the next line.
    pub next: u64,
    /// Hash of the newest line.
    pub hash: [u8; 32],
}
