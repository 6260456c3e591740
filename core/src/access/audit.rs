//! The audit log: who changed what, from where.
//!
//! `apply` writes the lines together with the changes, so no change is without its line. Changes of one caller in one log entry share a
//! line. A line contains no secrets and no payloads.
//!
//! Each line contains the hash of the previous one. So an exported log shows whether lines were changed or removed.

use super::{Principal, Role};
use crate::call::Call;
use crate::error::StorageFault;
use crate::tables::{AuditLogPart, AuditLogPosition, Key, View, read_record};
use crate::time::Timestamp;
use core::net::IpAddr;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt::Write;

impl AuditLogPart {
    /// Both parts.
    pub const ALL: [AuditLogPart; 2] = [AuditLogPart::Cluster, AuditLogPart::Tasks];

    /// Returns the part for the accepted calls of a kind.
    pub(crate) fn for_call(call: Call) -> Self {
        // Sign-ons and calls within a namespace have no limit, and must not push the changes of admins out of the log.
        match call.permission() {
            Some(needed) if needed.everywhere && needed.role.includes(Role::Operator) && call != Call::SignOn => {
                Self::Cluster
            }
            Some(needed) if needed.role == Role::Node => Self::Cluster,
            _ => Self::Tasks,
        }
    }
}

/// Outcome of the calls of a line.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AuditOutcome {
    /// They were carried out.
    Done,
    /// They were refused, this many times within a minute.
    Refused(u64),
}

/// A line of the audit log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AuditLine {
    /// SHA-256 of the previous line, see [`hash`](Self::hash). Zeros in the first line.
    pub previous: [u8; 32],
    /// Time of the state.
    pub at: Timestamp,
    /// Index of the log entry.
    pub index: u64,
    /// Caller; absent if the call was not authenticated.
    pub principal: Option<Principal>,
    /// Name of the caller at that time.
    pub name: String,
    /// Address of the caller, if it is known.
    pub address: Option<IpAddr>,
    /// Call.
    pub call: Call,
    /// Outcome.
    pub outcome: AuditOutcome,
    /// What was changed, for example `task 42`.
    pub objects: Vec<String>,
}

impl AuditLine {
    /// Returns the line's hash: the SHA-256 of the previous hash, followed by the other fields as text, in their order, one per line. Times
    /// are in milliseconds. So others can check a log, too.
    pub fn hash(&self) -> [u8; 32] {
        let mut text = String::with_capacity(128);
        let _ = write!(text, "{}\n{}\n", self.at.as_millis(), self.index);
        let _ = self.principal.map_or(Ok(()), |principal| write!(text, "{principal}"));
        let _ = write!(text, "\n{}\n", self.name);
        let _ = self.address.map_or(Ok(()), |address| write!(text, "{address}"));
        let _ = write!(text, "\n{}\n", self.call.name());
        let _ = match self.outcome {
            AuditOutcome::Done => text.write_str("done"),
            AuditOutcome::Refused(times) => write!(text, "refused {times}"),
        };
        for object in &self.objects {
            let _ = write!(text, "\n{object}");
        }
        Sha256::new().chain_update(self.previous).chain_update(text).finalize().into()
    }
}

/// Checks that lines follow each other unchanged and without gaps. `previous` is the hash before the first one: zeros, or the result of the
/// last check. Returns the hash of the last line, which the cluster confirms: it is in the next line, or in [`AuditLogPosition`].
///
/// # Errors
/// The position of the first line that does not fit.
pub fn verify_hash_chain(previous: [u8; 32], lines: &[AuditLine]) -> Result<[u8; 32], usize> {
    let mut hash = previous;
    for (position, line) in lines.iter().enumerate() {
        if line.previous != hash {
            return Err(position);
        }
        hash = line.hash();
    }
    Ok(hash)
}

/// Returns the number of the first line that is not older than `at`. After a reset of the clock, lines around it may be missing.
///
/// # Errors
/// When the tables cannot be read.
pub fn first_line_since(
    view: &impl View,
    log: AuditLogPart,
    head: &AuditLogPosition,
    at: Timestamp,
) -> Result<u64, StorageFault> {
    let (mut low, mut high) = (head.first, head.next);
    while low < high {
        let middle = low + (high - low) / 2;
        let line: Option<AuditLine> = read_record(view, &Key::Audit(log, middle))?;
        if line.is_none_or(|line| line.at < at) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
