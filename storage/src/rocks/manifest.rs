//! Checks RocksDB's MANIFEST, which records the files that make up a database, before RocksDB reads
//! it.
//!
//! RocksDB can hang when it opens a database with a damaged MANIFEST: version 11.8.1 was seen
//! reading one record in an endless loop. The node would hang at startup without an error.
//!
//! The MANIFEST has the same format as RocksDB's write-ahead logs: blocks of 32 KiB that contain
//! records of checksum, length, type and data.

use std::fs;
use std::path::Path;

use crate::error::{Result, StorageError};

const BLOCK_BYTES: usize = 32 << 10;
/// Size of a record header: 4 bytes for the checksum, 2 for the length and 1 for the type.
const HEADER_BYTES: usize = 7;
/// Offset of the type in a record. The checksum covers the type and the data that follows it.
const TYPE_OFFSET: usize = 6;

/// Checks the MANIFEST of a database. Ignores missing files, because RocksDB reports them.
///
/// # Errors
/// [`StorageError::Damaged`] if a record's checksum does not match.
pub(super) fn check(folder: &Path, remedy: &'static str) -> Result<()> {
    let Ok(current) = fs::read_to_string(folder.join("CURRENT")) else {
        return Ok(());
    };
    let name = current.trim_end();
    if !name.starts_with("MANIFEST-") {
        return Ok(());
    }

    let path = folder.join(name);
    let Ok(bytes) = fs::read(&path) else {
        return Ok(());
    };

    match find_damaged_record(&bytes) {
        Some(offset) => {
            let message = format!("checksum mismatch in the record at byte {offset}");
            Err(StorageError::damaged(&path, message, remedy))
        }
        None => Ok(()),
    }
}

/// Returns the offset of the first damaged record. An incomplete record at the end of the file is
/// ignored, because that is normal after a crash.
fn find_damaged_record(file: &[u8]) -> Option<usize> {
    for (number, block) in file.chunks(BLOCK_BYTES).enumerate() {
        let block_start = number * BLOCK_BYTES;
        let is_last_block = block_start + BLOCK_BYTES >= file.len();

        let mut at = 0;
        while let Some(&[a, b, c, d, low, high, kind]) = block.get(at..at + HEADER_BYTES) {
            let stored_checksum = u32::from_le_bytes([a, b, c, d]);
            let length = usize::from(u16::from_le_bytes([low, high]));
            if kind == 0 && length == 0 {
                // The rest of the block is preallocated space that holds no records.
                break;
            }

            let end = at + HEADER_BYTES + length;
            let Some(type_and_data) = block.get(at + TYPE_OFFSET..end) else {
                // The record is incomplete, which is normal only at the end of the file.
                return if is_last_block { None } else { Some(block_start + at) };
            };
            if mask_checksum(crc32c::crc32c(type_and_data)) != stored_checksum {
                return Some(block_start + at);
            }

            at = end;
        }
    }
    None
}

/// Applies RocksDB's checksum mask, which avoids problems with checksums over data that contains
/// checksums.
fn mask_checksum(crc: u32) -> u32 {
    crc.rotate_right(15).wrapping_add(0xa282_ead8)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(data: &[u8]) -> Vec<u8> {
        let checked: Vec<u8> = [&[1], data].concat();
        let length = u16::try_from(data.len()).expect("a short record");
        let header =
            [&mask_checksum(crc32c::crc32c(&checked)).to_le_bytes()[..], &length.to_le_bytes()];
        [header.concat(), checked].concat()
    }

    #[test]
    fn damage_is_found_and_a_torn_end_is_ignored() {
        let fill = BLOCK_BYTES - 2 * HEADER_BYTES - b"first".len();
        let file =
            [record(b"first"), record(&vec![7; fill]), record(b"in the second block")].concat();
        assert_eq!(find_damaged_record(&file), None);
        for (at, start) in [(9, 0), (100, 12), (BLOCK_BYTES + 10, BLOCK_BYTES)] {
            let mut damaged = file.clone();
            damaged[at] ^= 4;
            assert_eq!(find_damaged_record(&damaged), Some(start), "byte {at}");
        }
        assert_eq!(find_damaged_record(&file[..file.len() - 3]), None);
        assert_eq!(find_damaged_record(&[file, vec![0; 100]].concat()), None);
    }
}
