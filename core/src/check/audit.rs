//! Checks the hash chain of the audit log. The log can be large, so this check is separate from the
//! other invariants.

use crate::access::AuditLine;
use crate::error::StorageFault;
use crate::tables::{AuditLogPart, Key, SchedulerMetadata, Table, View, decode_record, keys};

/// Returns a description of each gap or changed line in the audit log. The log can be large, so
/// this function reads it page by page.
///
/// # Errors
/// Fails if the tables cannot be read or a line cannot be decoded.
pub fn check_audit(view: &impl View) -> Result<Vec<String>, StorageFault> {
    const PAGE_SIZE: usize = 1024;
    let meta = SchedulerMetadata::read(view)?;
    let mut findings = Vec::new();
    for (log, head) in AuditLogPart::ALL.into_iter().zip(meta.audit) {
        let mut number = head.first;
        let mut previous = None;
        loop {
            let (from, to) =
                keys::Audit::with(log).starting_at(if number == head.first { 0 } else { number });
            let page = view.scan(Table::Audit, &from, &to, PAGE_SIZE)?;
            for (key, value) in &page {
                let line: AuditLine = decode_record(Table::Audit, key, value)?;
                if *key != Key::Audit(log, number).encode() {
                    findings.push(format!("audit log {log:?}: line {number} is missing"));
                }
                if previous.is_some_and(|previous| previous != line.previous) {
                    findings.push(format!(
                        "audit log {log:?}: line {number} does not follow the one before"
                    ));
                }
                previous = Some(line.hash());
                number += 1;
            }
            if page.len() < PAGE_SIZE || !findings.is_empty() {
                break;
            }
        }
        if number != head.next || previous.is_some_and(|previous| previous != head.hash) {
            findings
                .push(format!("audit log {log:?}: ends at line {number}, expected {}", head.next));
        }
    }
    Ok(findings)
}
