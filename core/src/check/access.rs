//! Invariants of access records and of the audit log.

use super::{RecordLocation, State, is_in_key_range};
use crate::access::{AccessToken, AuditLine, ClusterKeyRecord, Namespace, Provider, Secret};
use crate::codec::Kind;
use crate::error::StorageFault;
use crate::tables::{AuditLogPart, Key, SchedulerMetadata, Table, View, decode_record, keys, read_record};
use std::collections::{BTreeMap, BTreeSet};

/// Access records, as far as other records depend on them.
#[derive(Clone, PartialEq, Default)]
pub(super) struct AccessRecords {
    tokens: BTreeMap<u64, AccessToken>,
    /// By encoded key.
    task_counts: BTreeMap<Vec<u8>, u64>,
}

impl AccessRecords {
    /// Inserts or replaces a record. Decodes all of them, so that damaged ones are found.
    pub(super) fn put(&mut self, at: &RecordLocation<'_>, value: &[u8]) -> Result<(), StorageFault> {
        let (table, key) = (at.table, at.key);
        if is_in_key_range(key, keys::AccessToken::all()) {
            at.insert(&mut self.tokens, keys::AccessToken::decode, Kind::AccessToken, value)?;
        } else if is_in_key_range(key, keys::TaskCount::all()) {
            let count = decode_record(table, key, Kind::TaskCount, value)?;
            self.task_counts.insert(key.to_vec(), count);
        } else if is_in_key_range(key, keys::Namespace::all()) {
            let _: Namespace = decode_record(table, key, Kind::Namespace, value)?;
        } else if is_in_key_range(key, keys::Secret::all()) {
            let _: Secret = decode_record(table, key, Kind::Secret, value)?;
        } else if is_in_key_range(key, keys::Provider::all()) {
            let _: Provider = decode_record(table, key, Kind::Provider, value)?;
        } else if key == Key::Trust.encode() {
            let _: ClusterKeyRecord = decode_record(table, key, Kind::Trust, value)?;
        }
        Ok(())
    }

    pub(super) fn delete(&mut self, at: &RecordLocation<'_>) -> Result<(), StorageFault> {
        if is_in_key_range(at.key, keys::AccessToken::all()) {
            at.remove(&mut self.tokens, keys::AccessToken::decode)?;
        }
        self.task_counts.remove(at.key);
        Ok(())
    }
}

/// Access records are counted, and each token that expires is listed by its expiry.
pub(super) fn access_records_are_indexed(state: &State, findings: &mut Vec<String>) {
    let (meta, tokens) = (&state.meta, &state.access.tokens);
    let count = |(from, to): (Vec<u8>, Vec<u8>)| state.index(Table::Access).range(from..to).count() as u64;
    for (name, counted, actual) in [
        ("tokens", meta.access_tokens, tokens.len() as u64),
        ("namespaces", meta.namespaces, count(keys::Namespace::all())),
        ("secrets", meta.secrets, count(keys::Secret::all())),
    ] {
        if counted != actual {
            findings.push(format!("counter {name} is {counted}, expected {actual}"));
        }
    }
    if let Some((newest, _)) = tokens.last_key_value().filter(|(id, _)| **id > meta.last_access_token) {
        let last = meta.last_access_token;
        findings.push(format!("token {newest} is newer than the newest one, {last}"));
    }
    let expiry = |(id, token): (&u64, &AccessToken)| Some(Key::TokenExpiry(token.expires_at?, *id).encode());
    let expected: BTreeSet<Vec<u8>> = tokens.iter().filter_map(expiry).collect();
    let (from, to) = keys::TokenExpiry::all();
    let listed: BTreeSet<Vec<u8>> = state.index(Table::Access).range(from..to).cloned().collect();
    if listed != expected {
        findings.push("the index of expiries differs from the tokens".to_owned());
    }
    let people = tokens.iter().filter_map(|(id, token)| Some((*id, token.person.as_ref()?)));
    let expected: BTreeSet<_> =
        people.map(|(id, person)| Key::PersonToken(&person.provider, &person.subject, id).encode()).collect();
    let (from, to) = keys::PersonToken::all();
    if !state.index(Table::Access).range(from..to).eq(&expected) {
        findings.push("the index of people differs from the tokens".to_owned());
    }
}

/// Each namespace counts its tasks that use its quota.
pub(super) fn namespaces_count_their_tasks(state: &State, findings: &mut Vec<String>) {
    let mut expected: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for status in state.statuses.values().filter(|status| status.uses_task_quota()) {
        *expected.entry(Key::TaskCount(&status.namespace).encode()).or_default() += 1;
    }
    if expected != state.access.task_counts {
        let counted = &state.access.task_counts;
        findings.push(format!("namespaces count {counted:?} tasks, expected {expected:?}"));
    }
}

/// Returns a description of each gap or changed line in the audit log. It reads the log page by page, because it can be large.
///
/// # Errors
/// When the tables cannot be read or a line cannot be decoded.
pub fn check_audit(view: &impl View) -> Result<Vec<String>, StorageFault> {
    const PAGE_SIZE: usize = 1024;
    let meta: SchedulerMetadata = read_record(view, &Key::Meta, Kind::Meta)?.unwrap_or_default();
    let mut findings = Vec::new();
    for (log, head) in AuditLogPart::ALL.into_iter().zip(meta.audit) {
        let (mut number, mut previous) = (head.first, None);
        loop {
            let (from, to) = keys::Audit::with(log).starting_at(if number == head.first { 0 } else { number });
            let page = view.scan(Table::Audit, &from, &to, PAGE_SIZE)?;
            for (key, value) in &page {
                let line: AuditLine = decode_record(Table::Audit, key, Kind::AuditLine, value)?;
                if *key != Key::Audit(log, number).encode() {
                    findings.push(format!("audit log {log:?}: line {number} is missing"));
                }
                if previous.is_some_and(|previous| previous != line.previous) {
                    findings.push(format!("audit log {log:?}: line {number} does not follow the one before"));
                }
                previous = Some(line.hash());
                number += 1;
            }
            if page.len() < PAGE_SIZE || !findings.is_empty() {
                break;
            }
        }
        if number != head.next || previous.is_some_and(|previous| previous != head.hash) {
            findings.push(format!("audit log {log:?}: ends at line {number}, expected {}", head.next));
        }
    }
    Ok(findings)
}
