//! Reads records from the tables.

use super::{Key, Table, View};
use crate::codec::{Kind, decode};
use crate::error::StorageFault;
use crate::text::hex;
use serde::de::DeserializeOwned;

/// Reads and decodes a record.
///
/// # Errors
/// When the table cannot be read or the record cannot be decoded. The fault names table and key.
pub fn read_record<T: DeserializeOwned>(
    view: &impl View,
    key: &Key<'_>,
    kind: Kind,
) -> Result<Option<T>, StorageFault> {
    let (table, bytes) = (key.table(), key.encode());
    match view.get(table, &bytes)? {
        Some(value) => decode_record(table, &bytes, kind, &value).map(Some),
        None => Ok(None),
    }
}

/// Decodes the value of a record.
///
/// # Errors
/// When the value cannot be decoded. The fault names table and key.
pub fn decode_record<T: DeserializeOwned>(
    table: Table,
    key: &[u8],
    kind: Kind,
    value: &[u8],
) -> Result<T, StorageFault> {
    decode(kind, value).map_err(|e| damaged_record_fault(table, key, e.to_string()))
}

fn damaged_record_fault(table: Table, key: &[u8], problem: String) -> StorageFault {
    StorageFault::Damaged { table: table.name(), key: hex(key), problem }
}
