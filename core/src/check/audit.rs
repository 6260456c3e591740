//! Checks the hash chain of the audit log. The log can be large, so this check is separate from the
//! other invariants.

use crate::access::AuditLine;
use crate::error::StorageFault;
use crate::tables::{
    AuditLogPart, AuditLogPosition, Key, SchedulerMetadata, Table, View, decode_record, keys,
};

/// Number of lines that are read at a time.
const PAGE_SIZE: usize = 1024;

/// Returns a description of each gap or changed line in the audit log. The log can be large, so
/// this function reads it page by page.
///
/// # Errors
/// Fails if the tables cannot be read or a line cannot be decoded.
pub fn check_audit(view: &impl View) -> Result<Vec<String>, StorageFault> {
    let meta = SchedulerMetadata::read(view)?;
    let mut findings = Vec::new();
    for (log, head) in AuditLogPart::ALL.into_iter().zip(meta.audit) {
        check_part(view, log, &head, &mut findings)?;
    }
    Ok(findings)
}

/// Checks that one part of the audit log is an unbroken chain of the lines that `head` describes.
/// Reads no further page once there is a finding.
fn check_part(
    view: &impl View,
    log: AuditLogPart,
    head: &AuditLogPosition,
    findings: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let mut number = head.first;
    let mut previous_hash = None;
    loop {
        // The first page starts at 0, so that it includes stray lines before the oldest line.
        let start = if number == head.first { 0 } else { number };
        let (from, to) = keys::Audit::with(log).starting_at(start);
        let page = view.scan(Table::Audit, &from, &to, PAGE_SIZE)?;

        for (key, value) in &page {
            let line: AuditLine = decode_record(Table::Audit, key, value)?;
            if *key != Key::Audit(log, number).encode() {
                findings.push(format!("audit log {log:?}: line {number} is missing"));
            }
            if previous_hash.is_some_and(|hash| hash != line.previous) {
                findings.push(format!(
                    "audit log {log:?}: line {number} does not follow the one before"
                ));
            }
            previous_hash = Some(line.hash());
            number += 1;
        }

        if page.len() < PAGE_SIZE || !findings.is_empty() {
            break;
        }
    }

    if number != head.next || previous_hash.is_some_and(|hash| hash != head.hash) {
        findings.push(format!("audit log {log:?}: ends at line {number}, expected {}", head.next));
    }
    Ok(())
}
