//! The journal's file format. Records are written in blocks.
//!
//! ```text
//! file  = block*
//! block = "SJN2" | length u32 le | !length u32 le | envelope of `Block` (kind, version, body, crc)
//! ```
//!
//! A file begins with one `Head` block, followed by the `Carried` blocks that its header announces,
//! and then by any number of `Records` blocks: see [`Block`].
//!
//! Each block is synced before the next block is written. So only the last block of a file can be
//! *torn*: partly written because of a crash. Such a block can be dropped, because the worker never
//! learned that it was on disk. An invalid block anywhere else is *damage*, and the file is then
//! refused, because it may have lost the record of an attempt that has run.

use std::path::Path;

use sched_core::AttemptToken;
use sched_core::tables::codec::{self, Kind};
use sched_core::workers::session::JournalPosition;
use sched_engine::Record;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::journal::JournalError;

const MAGIC: [u8; 4] = *b"SJN2";
/// Size of what precedes each block's envelope: [`MAGIC`], the length, and the inverted length.
const HEADER_BYTES: usize = 12;

/// Target size of a block. For comparison, one result record holds up to 16 KiB of output.
pub(super) const BLOCK_BYTES: usize = 1024 * 1024;

/// Upper limit of a block's size. A block exceeds [`BLOCK_BYTES`] by at most one record.
const BLOCK_BYTES_MAX: usize = 2 * BLOCK_BYTES;

/// Estimated size of the fields of a record that have a fixed size.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// Estimated size of an attempt's result, apart from its output and its value.
const RESULT_OVERHEAD_BYTES: usize = 1024;

/// Returns the approximate size of a record in bytes.
pub(super) fn estimate_record_bytes(record: &Record) -> usize {
    let variable_bytes = match record {
        Record::Ended { result, .. } => {
            result.output_tail.len() + result.result.len() + RESULT_OVERHEAD_BYTES
        }
        Record::Refused { reason, .. } => reason.len(),
        _ => 0,
    };
    RECORD_OVERHEAD_BYTES + variable_bytes
}

/// A block in a journal file. The journal appends one block at a time, and syncs the file after
/// each block.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Block {
    /// The first block of a file.
    Head(FileHeader),
    /// Records that compaction has copied from the previous file. They do not advance the journal's
    /// position.
    Carried(Vec<Record>),
    /// New records. `length` and `head` are the length and hash of the journal's hash chain before
    /// these records were added.
    Records { length: u64, head: [u8; 16], records: Vec<Record> },
}

/// The header at the start of a journal file.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct FileHeader {
    /// The journal's id.
    pub(super) journal: u128,
    /// Inode number of the file when it was created. A mismatch shows that the file is a copy.
    pub(super) inode: u64,
    /// Number of records in the journal's hash chain when this file was created. `head` is the
    /// chain's hash at that point.
    pub(super) length: u64,
    pub(super) head: [u8; 16],
    /// The highest attempt token that the journal has dropped. A token is dropped only after the
    /// leader has recorded the attempt's end.
    pub(super) forgotten: Option<AttemptToken>,
    /// Number of [`Block::Carried`] blocks that follow the header.
    pub(super) carried: u32,
}

impl Block {
    /// Returns the bytes of the block.
    pub(super) fn encode(&self) -> Vec<u8> {
        let envelope = codec::encode(Kind::JournalBlock, self);
        // The length always fits into a `u32`, because a block exceeds its target size by at most
        // one record.
        let length = u32::try_from(envelope.len()).unwrap_or(u32::MAX);
        [&MAGIC[..], &length.to_le_bytes(), &(!length).to_le_bytes(), &envelope].concat()
    }

    /// Decodes the block at the start of `bytes`. Returns the block and its encoded length.
    fn decode(bytes: &[u8]) -> Result<(Self, usize), String> {
        let header = bytes.get(..HEADER_BYTES).ok_or("is cut short")?;
        let u32_at = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        let stated_length = u32_at(4);
        let inverted_length = u32_at(8);
        if header[..4] != MAGIC || stated_length != !inverted_length {
            return Err("does not begin as one".to_owned());
        }

        let length = usize::try_from(stated_length).unwrap_or(usize::MAX);
        if length > BLOCK_BYTES_MAX {
            return Err(format!(
                "says that it has {length} bytes, and at most {BLOCK_BYTES_MAX} are written"
            ));
        }

        let envelope = bytes.get(HEADER_BYTES..HEADER_BYTES + length).ok_or("is cut short")?;
        let block =
            codec::decode(Kind::JournalBlock, envelope).map_err(|error| error.to_string())?;
        Ok((block, HEADER_BYTES + length))
    }
}

/// Returns the new hash of the record chain after `record` is appended. `head` is the previous
/// hash.
fn chain_hash(head: [u8; 16], record: &Record) -> [u8; 16] {
    let encoded = codec::encode(Kind::JournalBlock, record);
    let hash = Sha256::new().chain_update(head).chain_update(encoded).finalize();

    let mut new_head = [0; 16];
    new_head.copy_from_slice(&hash[..16]);
    new_head
}

/// Returns the journal's position (record count and hash) after `records` are appended at
/// `position`.
pub fn extend_chain(mut position: JournalPosition, records: &[Record]) -> JournalPosition {
    for record in records {
        position = JournalPosition {
            length: position.length.saturating_add(1),
            head: chain_hash(position.head, record),
        };
    }
    position
}

/// The parsed contents of a journal file.
pub(super) struct Contents {
    pub(super) header: FileHeader,
    /// The records that compaction has copied from the previous file.
    pub(super) carried: Vec<Record>,
    /// The records that were appended since this file was created.
    pub(super) records: Vec<Record>,
    /// The journal's position after the last of `records`.
    pub(super) position: JournalPosition,
    /// Offset of the end of the last valid block. Any later bytes belong to a partly written block,
    /// which was never acknowledged.
    pub(super) end: u64,
}

/// Parses a journal file. Ignores a last block that was only partly written. Any other damage is an
/// error.
pub(super) fn read(path: &Path, bytes: &[u8]) -> Result<Contents, JournalError> {
    // Treat any error in the header or the `Carried` blocks as damage. These blocks cannot be
    // partly written, because they were synced before the file was renamed into place.
    let (header, header_end) = match Block::decode(bytes) {
        Ok((Block::Head(header), size)) => (header, size),
        Ok(_) => return Err(damaged(path, 0, "the first block is not the head of a file")),
        Err(error) => return Err(damaged(path, 0, format!("the first block {error}"))),
    };
    let (carried, mut offset) = read_carried(path, bytes, header_end, header.carried)?;

    // Each of the remaining blocks must continue the hash chain.
    let mut position = JournalPosition { length: header.length, head: header.head };
    let mut all_records = Vec::new();
    while offset < bytes.len() {
        let rest = &bytes[offset..];
        match Block::decode(rest) {
            Ok((Block::Records { length, head, records }, size)) => {
                let block_start = JournalPosition { length, head };
                if block_start != position {
                    return Err(damaged(path, offset, "a block does not follow the one before it"));
                }

                position = extend_chain(position, &records);
                all_records.extend(records);
                offset += size;
            }
            Ok(_) => {
                let message = "a block of another kind where records are expected";
                return Err(damaged(path, offset, message));
            }
            // Only the last block can be torn, because each block is synced before the next is
            // written.
            Err(_) if is_torn(rest) => break,
            Err(error) => {
                let message = format!("a block {error}, and others follow it");
                return Err(damaged(path, offset, message));
            }
        }
    }

    Ok(Contents { header, carried, records: all_records, position, end: offset as u64 })
}

/// Reads the [`Block::Carried`] blocks that begin at `offset`. Returns their records, and the
/// offset of the next block.
fn read_carried(
    path: &Path,
    bytes: &[u8],
    mut offset: usize,
    block_count: u32,
) -> Result<(Vec<Record>, usize), JournalError> {
    let mut carried = Vec::new();
    for _ in 0..block_count {
        match Block::decode(&bytes[offset..]) {
            Ok((Block::Carried(records), size)) => {
                carried.extend(records);
                offset += size;
            }
            Ok(_) => {
                let message = "a block of another kind where carried records are expected";
                return Err(damaged(path, offset, message));
            }
            Err(error) => return Err(damaged(path, offset, format!("a block {error}"))),
        }
    }

    Ok((carried, offset))
}

fn damaged(path: &Path, offset: usize, message: impl Into<String>) -> JournalError {
    JournalError::Damaged { path: path.to_owned(), offset: offset as u64, problem: message.into() }
}

/// Whether the undecodable bytes in `rest` could be a partly written last block. Returns true if
/// `rest` is at most one block long and contains no valid block.
fn is_torn(rest: &[u8]) -> bool {
    if rest.len() > HEADER_BYTES + BLOCK_BYTES_MAX {
        return false;
    }

    let has_later_block = rest
        .windows(MAGIC.len())
        .enumerate()
        .skip(1)
        .any(|(at, window)| window == MAGIC && Block::decode(&rest[at..]).is_ok());
    !has_later_block
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sched_core::run::{RunResult, Verdict};
    use sched_core::{RunId, TaskId, Timestamp};

    use super::*;

    /// These bytes are in the journals of released workers. If they differ, add a new variant
    /// instead of changing one.
    #[test]
    fn encoding_is_stable() {
        let hex = |block: Block| {
            block.encode().iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        };
        let token = |index| AttemptToken { index, position: 0 };

        let head = FileHeader {
            journal: 7,
            inode: 9,
            length: 5,
            head: [1; 16],
            forgotten: Some(token(3)),
            carried: 1,
        };
        let golden =
            "534a4e321e000000e1ffffff3004000709050101010101010101010101010101010101030001afe6ba59";
        assert_eq!(hex(Block::Head(head)), golden);

        let run = RunId::new(TaskId(42), 3);
        let token = token(7);
        let at = Timestamp::from_millis;
        let result = Arc::new(RunResult {
            exit_code: Some(0),
            output_tail: b"out".to_vec(),
            usage: Some(sched_core::run::ResourceUsage { cpu_ms: 5, memory_peak_bytes: 6 }),
            ..RunResult::new(Verdict::Success, at(1000), at(2000))
        });
        let reason = "no".to_owned();
        let records = vec![
            Record::Opening { number: 1 },
            Record::Opened { number: 1 },
            Record::Started { run, token },
            Record::Ended { run, token, result },
            Record::Refused { run, token, reason },
            Record::Recorded { token },
        ];

        let golden = "534a4e3244000000bbffffff300402050101010101010101010101010101010106040105010\
                      02a030700012a030700000100fbd007fba00f036f75740001050600022a030700026e6f0307\
                      005d58b059";
        let block = Block::Records { length: 5, head: [1; 16], records };
        assert_eq!(hex(block), golden);
    }
}
