//! The audit log: who changed what, from where.
//!
//! `apply` writes the lines together with the changes, so every change is recorded. Changes that
//! one caller makes in the same Raft log entry share a line. A line contains no secrets and no
//! payloads.
//!
//! Each line contains the hash of the previous line. So an exported log shows whether lines were
//! changed or removed.

use core::net::IpAddr;
use std::fmt::Write;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{AuditObject, Principal, Role};
use crate::api_method::ApiMethod;
use crate::error::StorageFault;
use crate::tables::{AuditLogPart, AuditLogPosition, Key, View, read_record};
use crate::time::Timestamp;

impl AuditLogPart {
    /// Both parts of the audit log.
    pub const ALL: [AuditLogPart; 2] = [AuditLogPart::Cluster, AuditLogPart::Tasks];

    /// Returns the part of the audit log that records `method` if the request is accepted.
    pub(crate) fn for_method(method: ApiMethod) -> Self {
        let Some(needed) = method.permission() else {
            return Self::Tasks;
        };

        // Sign-ons and requests about a single namespace go into the `Tasks` part. They can be very
        // frequent. In the `Cluster` part, they would soon push out the lines that record changes
        // by admins.
        let manages_cluster = needed.everywhere
            && needed.role.includes(Role::Operator)
            && method != ApiMethod::SignOn;
        if manages_cluster || needed.role == Role::Node { Self::Cluster } else { Self::Tasks }
    }
}

/// Outcome of the requests that an audit line records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AuditOutcome {
    /// The requests were carried out.
    Done,
    /// The request was rejected. The value is the number of rejections within one minute.
    Refused(u64),
}

/// A line of the audit log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AuditLine {
    /// SHA-256 of the previous line, see [`hash`](Self::hash). For the first line of the log, all
    /// bytes are zero.
    pub previous: [u8; 32],
    /// The state machine's time when this line was written.
    pub at: Timestamp,
    /// Index of the Raft log entry that produced this line.
    pub index: u64,
    /// Caller; absent if the request was not authenticated.
    pub principal: Option<Principal>,
    /// Name that the caller had at the time of the request.
    pub name: String,
    /// Address of the caller, if it is known.
    pub address: Option<IpAddr>,
    /// The method of the request.
    pub method: ApiMethod,
    /// Whether the request was carried out or rejected.
    pub outcome: AuditOutcome,
    /// The objects that the request changed.
    pub objects: Vec<AuditObject>,
}

impl AuditLine {
    /// Returns the line's SHA-256 hash. The input is the previous hash, followed by the other
    /// fields as strings, in declaration order and separated by newlines. Times are in
    /// milliseconds. An object is its code and its ids, separated by tabs. This simple format lets
    /// external tools verify a log too.
    pub fn hash(&self) -> [u8; 32] {
        let mut text = String::with_capacity(128);
        let _ = write!(text, "{}\n{}\n", self.at.as_millis(), self.index);
        if let Some(principal) = self.principal {
            let _ = write!(text, "{principal}");
        }
        let _ = write!(text, "\n{}\n", self.name);
        if let Some(address) = self.address {
            let _ = write!(text, "{address}");
        }
        let _ = write!(text, "\n{}\n", self.method.name());
        let _ = match self.outcome {
            AuditOutcome::Done => text.write_str("done"),
            AuditOutcome::Refused(times) => write!(text, "refused {times}"),
        };

        for object in &self.objects {
            let _ = write!(text, "\n{}", object.code());
            for id in object.ids() {
                let _ = write!(text, "\t{id}");
            }
        }

        Sha256::new().chain_update(self.previous).chain_update(text).finalize().into()
    }
}

/// Returns the number of the first line written at or after `at`. If the clock was reset,
/// timestamps are out of order, and the search may skip lines written around the reset.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn first_line_since(
    view: &impl View,
    log: AuditLogPart,
    head: &AuditLogPosition,
    at: Timestamp,
) -> Result<u64, StorageFault> {
    let mut low = head.first;
    let mut high = head.next;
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
