//! The audit log: who changed what, from where.
//!
//! `apply` writes the lines together with the changes, so every change is recorded. Changes that
//! one caller makes in the same Raft log entry share a line. A line contains no secrets and no
//! payloads.
//!
//! Calls are too frequent for that, and get one line for each token and minute.
//!
//! The lines of one caller form a *chain*, in which each line contains the hash of the line before.
//! So an exported log shows whether lines were changed or removed. If a part of the log is full,
//! the largest chain loses its oldest lines, so a flood pushes out only its own lines.

use core::net::IpAddr;
use std::collections::BTreeSet;
use std::fmt::Write;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{Access, AuditObject, Principal, Role};
use crate::api_method::ApiMethod;
use crate::error::StorageFault;
use crate::tables::{AuditLogPart, AuditLogPosition, Table, View, decode_record, keys};
use crate::time::Timestamp;

/// What the two keys of a line take, without the name of its chain.
const LINE_KEY_BYTES: usize = 24;

/// Chains whose sizes differ by less count as equal, so that most lines leave the index as it is.
const SIZE_CLASS_BYTES: u64 = 8 * 1024;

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
    /// Name of the line's chain.
    pub chain: String,
    /// SHA-256 of the previous line in the chain, see [`hash`](Self::hash). For the first line, all
    /// bytes are zero.
    pub previous: [u8; 32],
    /// The state machine's time when this line was written.
    pub at: Timestamp,
    /// Index of the Raft log entry that made the change, or the last of the counted calls.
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

/// The record of a chain of audit lines. It exists while the chain has lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AuditChain {
    /// Hash of the newest line.
    pub hash: [u8; 32],
    /// Total size of the lines.
    pub bytes: u64,
    /// No line of the chain has a lower number. Scans begin here, behind the deleted lines.
    pub first: u64,
}

impl AuditChain {
    /// Returns the rounded size by which chains are indexed, or `None` if the chain is empty.
    pub fn size_class(&self) -> Option<u64> {
        (self.bytes > 0).then_some(self.bytes / SIZE_CLASS_BYTES)
    }
}

impl Access {
    /// Returns the name of the chain that gets this caller's audit lines. It follows the caller's
    /// name and not its token, because a person can get any number of tokens. Callers of different
    /// namespaces may have the same name.
    pub(crate) fn audit_chain(&self) -> String {
        match self.rights.namespaces.names().and_then(BTreeSet::first) {
            Some(namespace) => format!("{}@{namespace}", self.name),
            None => self.name.clone(),
        }
    }
}

impl AuditLine {
    /// Returns the size that a line counts against the limit, if its record has `record_bytes`.
    pub(crate) fn counted_bytes(&self, record_bytes: usize) -> u64 {
        (record_bytes + self.chain.len() + LINE_KEY_BYTES) as u64
    }

    /// Returns the line's SHA-256 hash. The input is the previous hash, followed by the later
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

/// Returns the number from which the lines were written at or after `at`. If the clock was reset,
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

        // The line `middle` may be deleted, so the next stored line decides.
        let (from, to) = keys::Audit::with(log).starting_at(middle);
        let line: Option<AuditLine> = match view.scan(Table::Audit, &from, &to, 1)?.first() {
            Some((key, value)) => Some(decode_record(Table::Audit, key, value)?),
            None => None,
        };
        if line.is_some_and(|line| line.at < at) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    Ok(low)
}
