//! Reads records from the tables: a single one by its key, or all whose keys share a prefix.

use std::cell::RefCell;
use std::rc::Rc;

use serde::de::DeserializeOwned;

use super::{Key, KeyPart, KeyPrefix, Pair, SchedulerMetadata, Table, View, record_kind};
use crate::error::StorageFault;
use crate::tables::codec::decode;
use crate::text::hex;

/// Reads and decodes a record.
///
/// # Errors
/// Fails if the table cannot be read or the record cannot be decoded. The fault names table and
/// key.
pub fn read_record<T: DeserializeOwned>(
    view: &impl View,
    key: &Key<'_>,
) -> Result<Option<T>, StorageFault> {
    let table = key.table();
    let encoded_key = key.encode();
    let Some(value) = view.get(table, &encoded_key)? else { return Ok(None) };
    decode_record(table, &encoded_key, &value).map(Some)
}

/// Decodes the value of a record.
///
/// # Errors
/// Fails if the value cannot be decoded. The fault names table and key.
pub fn decode_record<T: DeserializeOwned>(
    table: Table,
    key: &[u8],
    value: &[u8],
) -> Result<T, StorageFault> {
    let kind = record_kind(table, key).ok_or_else(|| table.invalid_key())?;
    decode(kind, value).map_err(|error| StorageFault::Damaged {
        table: table.name(),
        key: hex(key),
        problem: error.to_string(),
    })
}

impl SchedulerMetadata {
    /// Reads the record that holds the scheduler-wide counters and flags.
    ///
    /// # Errors
    /// Fails if the table cannot be read, or is damaged.
    pub fn read(view: &impl View) -> Result<Self, StorageFault> {
        Ok(read_record(view, &Key::Meta)?.unwrap_or_default())
    }
}

impl<Rest> KeyPrefix<Rest> {
    /// Returns the first `limit` keys with this prefix and their values, both still encoded.
    ///
    /// # Errors
    /// Fails if the table cannot be read, or is damaged.
    pub fn scan(self, view: &impl View, limit: usize) -> Result<Vec<Pair>, StorageFault> {
        let table = self.table;
        let (from, to) = self.all();
        view.scan(table, &from, &to, limit)
    }

    /// Returns the first `limit` records with this prefix, each with its encoded key.
    ///
    /// # Errors
    /// Fails if the table cannot be read, or is damaged.
    pub fn records<T: DeserializeOwned>(
        self,
        view: &impl View,
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, T)>, StorageFault> {
        let table = self.table;
        let decode =
            |(key, value): Pair| decode_record(table, &key, &value).map(|record| (key, record));
        self.scan(view, limit)?.into_iter().map(decode).collect()
    }

    /// Returns the first `limit` records with this prefix, without their keys.
    ///
    /// # Errors
    /// Fails if the table cannot be read, or is damaged.
    pub fn values<T: DeserializeOwned>(
        self,
        view: &impl View,
        limit: usize,
    ) -> Result<Vec<T>, StorageFault> {
        let records = self.records(view, limit)?;
        Ok(records.into_iter().map(|(_, record)| record).collect())
    }
}

impl<Last: for<'a> KeyPart<'a>> KeyPrefix<(Last, ())> {
    /// Reads the first `limit` index keys that have this prefix, and returns the id at the end of
    /// each key.
    ///
    /// # Errors
    /// Fails if the table cannot be read, or is damaged.
    pub fn ids(self, view: &impl View, limit: usize) -> Result<Vec<Last>, StorageFault> {
        let table = self.table;
        let prefix_len = self.bytes.len();
        let decode = |(key, _): Pair| {
            let mut last_part = &key[prefix_len..];
            Last::read(&mut last_part).ok_or_else(|| table.invalid_key())
        };
        self.scan(view, limit)?.into_iter().map(decode).collect()
    }
}

/// Remembers the record that was read last. The calls of a backlog share their job and their
/// worker, whose records are costly to decode. The owner must replace this value when the record
/// may have changed.
pub struct LastRead<T>(RefCell<Option<(Key<'static>, Rc<T>)>>);

impl<T> Default for LastRead<T> {
    fn default() -> Self {
        Self(RefCell::new(None))
    }
}

impl<T: DeserializeOwned> LastRead<T> {
    /// Returns the remembered record if it has this key, and otherwise reads the record.
    ///
    /// # Errors
    /// Returns the same errors as [`read_record`].
    pub fn read(&self, view: &impl View, key: Key<'static>) -> Result<Option<Rc<T>>, StorageFault> {
        let mut last = self.0.borrow_mut();
        let is_remembered = last.as_ref().is_some_and(|(last_key, _)| *last_key == key);
        if !is_remembered {
            *last = read_record(view, &key)?.map(|record| (key, Rc::new(record)));
        }
        Ok(last.as_ref().map(|(_, record)| record.clone()))
    }
}
