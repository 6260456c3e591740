//! The sync marker: a file beside the log that records the last synced write.
//!
//! RocksDB cannot tell a log truncated by damage from one truncated by a crash: both end in a
//! record with a wrong checksum. So every write to the log has a sequence number. After each sync,
//! the number overwrites the older of two slots in this file. The file is not synced, so after a
//! power failure its number may be lower than the log's, but never higher. If the log ends before
//! the sync marker's number, it has lost acknowledged writes, and the node must not vote or serve.
//!
//! The slots begin at the offsets 0 and 512. Each has this layout:
//!
//! ```text
//! bytes  0..8    magic
//! bytes  8..16   write number, u64 little-endian
//! bytes 16..20   crc32c of the 16 bytes before, u32 little-endian
//! ```

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::error::{IoContext, REMEDY_REJOIN, Result, StorageError};
use crate::files;

const MAGIC: [u8; 8] = *b"SYNCEDV1";
const SLOT_BYTES: usize = 20;
/// The slots are in different sectors, so a torn write damages only one of them.
const SLOT_OFFSETS: [u64; 2] = [0, 512];

pub(crate) struct SyncMarker {
    file: File,
    path: PathBuf,
    /// Index of the slot to write next, which is the slot with the older write number.
    next: usize,
}

impl SyncMarker {
    /// Opens the sync marker, if it exists. Also returns the sequence number of the last write that
    /// it recorded as synced.
    pub(crate) fn open(path: &Path) -> Result<Option<(Self, u64)>> {
        if files::read_optional(path)?.is_none() {
            return Ok(None);
        }

        let file = OpenOptions::new().read(true).write(true).open(path).context(path, "open")?;
        let slots = SLOT_OFFSETS.map(|offset| read_slot(&file, offset));

        // Take the highest intact number. The next write goes to the other slot.
        let (synced_number, next) = match slots {
            [Some(first), Some(second)] if first >= second => (first, 1),
            [_, Some(second)] => (second, 0),
            [Some(first), None] => (first, 1),
            [None, None] => {
                let message = "both records have a wrong checksum";
                return Err(StorageError::damaged(path, message, REMEDY_REJOIN));
            }
        };

        let marker = Self { file, path: path.to_owned(), next };
        Ok(Some((marker, synced_number)))
    }

    /// Durably creates the sync marker of an empty log.
    pub(crate) fn create(path: &Path) -> Result<Self> {
        let mut bytes = vec![0; SLOT_OFFSETS[1] as usize + SLOT_BYTES];
        for offset in SLOT_OFFSETS {
            bytes[offset as usize..][..SLOT_BYTES].copy_from_slice(&encode_slot(0));
        }
        files::replace_file_atomically(path, &bytes)?;

        let file = OpenOptions::new().read(true).write(true).open(path).context(path, "open")?;
        Ok(Self { file, path: path.to_owned(), next: 0 })
    }

    /// Records that all writes up to `number` are durable.
    pub(crate) fn record_synced(&mut self, number: u64) -> Result<()> {
        let offset = SLOT_OFFSETS[self.next];
        self.file.write_all_at(&encode_slot(number), offset).context(&self.path, "write")?;

        // Alternate between the two slots.
        self.next ^= 1;
        Ok(())
    }
}

fn encode_slot(number: u64) -> [u8; SLOT_BYTES] {
    let mut bytes = [0; SLOT_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..16].copy_from_slice(&number.to_le_bytes());

    let crc = crc32c::crc32c(&bytes[..16]);
    bytes[16..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the write number in a slot, or `None` if the slot is unreadable or damaged.
fn read_slot(file: &File, offset: u64) -> Option<u64> {
    let mut bytes = [0; SLOT_BYTES];
    file.read_exact_at(&mut bytes, offset).ok()?;

    // Encoding the number again checks both the magic and the checksum.
    let number = u64::from_le_bytes(bytes[8..16].try_into().ok()?);
    (bytes == encode_slot(number)).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_damaged_slot_loses_at_most_the_last_write_number() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("SYNCED");
        assert!(SyncMarker::open(&path).unwrap().is_none());
        let mut sync_marker = SyncMarker::create(&path).unwrap();
        for number in [1, 2, 7] {
            sync_marker.record_synced(number).unwrap();
        }
        assert_eq!(SyncMarker::open(&path).unwrap().unwrap().1, 7);

        let whole = std::fs::read(&path).unwrap();
        for i in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[i] ^= 4;
            std::fs::write(&path, &bytes).unwrap();
            let (mut sync_marker, seen) = SyncMarker::open(&path).unwrap().unwrap();
            assert!(seen == 7 || seen == 2, "byte {i}: {seen}");
            sync_marker.record_synced(8).unwrap();
            assert_eq!(SyncMarker::open(&path).unwrap().unwrap().1, 8, "byte {i}");
        }
    }

    #[test]
    fn sync_marker_without_intact_slot_is_reported_as_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("SYNCED");
        SyncMarker::create(&path).unwrap();
        for bytes in [vec![], vec![0; 600], vec![1; 19]] {
            std::fs::write(&path, bytes).unwrap();
            assert!(SyncMarker::open(&path).is_err_and(|e| e.is_damage()));
        }
    }
}
