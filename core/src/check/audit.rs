//! Checks the hash chains of the audit log. The log can be large, so this check is separate from
//! the other invariants.

use std::collections::BTreeMap;

use crate::access::{AuditChain, AuditLine};
use crate::error::StorageFault;
use crate::tables::{
    AuditLogPart, AuditLogPosition, Key, SchedulerMetadata, Table, View, decode_record, keys,
    read_record,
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

/// Checks that the lines of one part of the audit log form the chains that their records describe.
/// Reads no further page once there is a finding.
fn check_part(
    view: &impl View,
    log: AuditLogPart,
    head: &AuditLogPosition,
    findings: &mut Vec<String>,
) -> Result<(), StorageFault> {
    let mut chains: BTreeMap<String, AuditChain> = BTreeMap::new();
    let mut next = 0;
    loop {
        let (from, to) = keys::Audit::with(log).starting_at(next);
        let page = view.scan(Table::Audit, &from, &to, PAGE_SIZE)?;

        for (key, value) in &page {
            let (_, number) = keys::Audit::parts(key)?;
            let line: AuditLine = decode_record(Table::Audit, key, value)?;
            let is_in_range = (head.first..head.next).contains(&number);
            if !is_in_range || !has_key(view, &Key::ChainedLine(log, &line.chain, number))? {
                findings.push(format!("audit log {log:?}: line {number} is not listed"));
            }

            let chain = chains.entry(line.chain.clone()).or_default();
            if chain.bytes > 0 && chain.hash != line.previous {
                findings.push(format!(
                    "audit log {log:?}: line {number} does not follow the one before"
                ));
            }
            chain.hash = line.hash();
            chain.bytes += line.counted_bytes(value.len());
            next = number + 1;
        }

        if !findings.is_empty() {
            return Ok(());
        }
        if page.len() < PAGE_SIZE {
            break;
        }
    }

    for (name, found) in &chains {
        let stored: AuditChain =
            read_record(view, &Key::AuditChain(log, name))?.unwrap_or_default();
        let size_key = Key::ChainSize(log, found.size_class().unwrap_or(0), name);
        if (stored.hash, stored.bytes) != (found.hash, found.bytes) || !has_key(view, &size_key)? {
            findings.push(format!("audit log {log:?}: lines of {name:?} are missing or changed"));
        }
    }

    let bytes: u64 = chains.values().map(|chain| chain.bytes).sum();
    if bytes != head.bytes {
        findings.push(format!("audit log {log:?}: has {bytes} bytes, expected {}", head.bytes));
    }
    Ok(())
}

fn has_key(view: &impl View, key: &Key<'_>) -> Result<bool, StorageFault> {
    Ok(view.get(key.table(), &key.encode())?.is_some())
}
