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
    match fs::read(&path).ok().as_deref().and_then(find_damaged_record) {
        Some(at) => {
            let problem = format!("checksum mismatch in the record at byte {at}");
            Err(StorageError::damaged(&path, problem, remedy))
        }
        None => Ok(()),
    }
}

/// Returns the offset of the first damaged record. An incomplete record at the end of the file is
/// ignored, because that is normal after a crash.
fn find_damaged_record(file: &[u8]) -> Option<usize> {
    for (number, block) in file.chunks(BLOCK_BYTES).enumerate() {
        let mut at = 0;
        while let Some(&[a, b, c, d, low, high, kind]) = block.get(at..at + HEADER_BYTES) {
            let length = usize::from(u16::from_le_bytes([low, high]));
            if kind == 0 && length == 0 {
                // The rest of the block is preallocated space that holds no records.
                break;
            }
            let end = at + HEADER_BYTES + length;
            let Some(checked) = block.get(at + HEADER_BYTES - 1..end) else {
                let is_last = (number + 1) * BLOCK_BYTES >= file.len();
                return (!is_last).then_some(number * BLOCK_BYTES + at);
            };
            if mask_checksum(crc32c::crc32c(checked)) != u32::from_le_bytes([a, b, c, d]) {
                return Some(number * BLOCK_BYTES + at);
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
