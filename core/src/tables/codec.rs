//! Record encoding: an envelope of kind, version, bincode body and checksum.
//!
//! ```text
//! kind u8 | version u8 | body | checksum u32
//! ```
//!
//! The body is bincode 2 in its standard configuration, with a size limit. The checksum is the
//! CRC-32C of all bytes before it, in little-endian order.
//!
//! The body identifies fields only by their position. So never change a struct once it has been
//! released under a given kind and version. Add a new version instead.

use std::borrow::Cow;
use std::cell::Cell;

use serde::de::DeserializeOwned;
use serde::{Deserializer, Serialize};

use crate::limits::RECORD_BYTES_MAX;
use crate::time::Timestamp;

/// Record kinds. The numbers are on disk and on the wire and never change meaning.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Kind {
    /// [`crate::command::Entry`].
    Entry = 1,
    /// [`crate::task::Task`].
    Task = 2,
    /// [`crate::task::TaskStatus`].
    TaskStatus = 3,
    /// [`crate::run::Run`].
    Run = 4,
    /// [`crate::command::SpoolOp`].
    SpoolOp = 5,
    /// [`crate::workers::session::Session`].
    Session = 6,
    /// [`crate::command::StoredReply`], under a request key.
    Reply = 7,
    /// [`crate::tables::SchedulerMetadata`].
    Meta = 8,
    /// [`crate::history::ledger::LedgerLine`].
    LedgerLine = 9,
    /// A task id in the name index.
    NameEntry = 10,
    /// An entry in the index that maps a worker's name to its session id.
    WorkerEntry = 11,
    /// An entry in the expiry index of request keys. A caller-supplied key counts against a
    /// namespace's limit, so the entry names that namespace.
    RequestExpiry = 12,
    /// [`crate::tables::GroupCapacity`].
    GroupCapacity = 13,
    /// [`crate::config::Config`].
    Config = 14,
    /// [`crate::calendar::Calendar`].
    Calendar = 15,
    /// Number of calendars in a namespace.
    CalendarCount = 16,
    /// [`crate::workers::session::DrainedWorker`].
    Drained = 17,
    /// A session id in the index by worker journal.
    JournalEntry = 18,
    /// [`crate::access::AccessToken`].
    AccessToken = 19,
    /// [`crate::access::Namespace`].
    Namespace = 20,
    /// Number of tasks that count against a namespace's quota.
    TaskCount = 21,
    /// [`crate::access::Secret`].
    Secret = 22,
    /// [`crate::access::ClusterKeyRecord`].
    Trust = 23,
    /// [`crate::access::AuditLine`].
    AuditLine = 24,
    /// [`crate::history::minute::MinuteTotals`].
    Minute = 25,
    /// [`crate::alerts::notice::Notification`].
    Notice = 26,
    /// [`crate::alerts::problem::Problem`].
    Problem = 27,
    /// [`crate::calendar::SourceStatus`].
    SourceStatus = 28,
    /// Number of caller-supplied request keys in a namespace.
    KeyCount = 29,
    /// [`crate::workers::session::AbsentWorker`].
    Absent = 30,
    /// [`crate::history::outcomes::OutcomeRecord`].
    Outcomes = 31,
    /// Consensus: a vote.
    Vote = 32,
    /// Consensus: a log entry's header and payload.
    LogEntry = 33,
    /// Consensus: a log position.
    LogPosition = 34,
    /// Consensus: how far the log has been applied to the state tables.
    Applied = 35,
    /// Storage: a snapshot's manifest.
    Manifest = 36,
    /// Storage: the identity of a data folder.
    Identity = 37,
    /// Storage: the state of the log after a write.
    LogStanding = 38,
    /// Storage: the member list on which the nodes agreed while forming a new cluster.
    Formation = 39,
    /// Backup: the head of a backup file.
    Backup = 40,
    /// [`crate::alerts::channel::Channel`].
    Channel = 41,
    /// [`crate::dependencies::follow::FollowedRun`].
    FollowedRun = 44,
    /// Worker: a block of journal records.
    JournalBlock = 48,
    /// [`crate::access::Provider`].
    Provider = 53,
    /// [`crate::run::rate::StartLog`].
    StartLog = 54,
    /// [`crate::run::queue::QueueCounts`].
    QueueCounts = 56,
    /// [`crate::jobs::lanes::Lane`].
    Lane = 57,
    /// [`crate::jobs::Refresh`].
    Refresh = 58,
    /// [`crate::jobs::calls::FailureCause`].
    FailureCause = 59,
    /// [`crate::jobs::JobMinute`].
    JobMinute = 60,
    /// The [`crate::task::PolicySpec`] that an application's code gives a job.
    Published = 61,
    /// Run numbers of the calls that share a key.
    CallKey = 62,
    /// The arguments or the result of a call.
    Payload = 64,
    /// A step of a run.
    Step = 65,
    /// The outcome of a subtask.
    Subtask = 66,
    /// [`crate::run::answers::Answer`].
    Answer = 67,
    /// A list of [`crate::run::answers::HeldAnswer`].
    HeldAnswers = 68,
    /// [`crate::access::account::Account`].
    Account = 70,
    /// Size of the stored replies of one token.
    ReplyBytes = 71,
    /// [`crate::access::AuditChain`].
    AuditChain = 72,
    /// [`crate::history::lineage::Lineage`].
    Lineage = 80,
    /// [`crate::history::lineage::LostHistory`].
    LostHistory = 81,
    /// [`crate::jobs::lanes::Rotation`].
    Rotation = 82,
    /// [`crate::jobs::group_keys::GroupKeySettings`].
    GroupKeySettings = 83,
}

/// Decoding error.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum DecodeError {
    /// The input is too short to contain a header and a checksum.
    #[error("{0} bytes are too few for an envelope")]
    TooShort(usize),
    /// The record exceeds the size limit.
    #[error("{0} bytes exceed the limit of {RECORD_BYTES_MAX}")]
    TooLong(usize),
    /// Damaged record.
    #[error("checksum is {actual:08x}, expected {expected:08x}")]
    Checksum {
        /// Stored checksum.
        expected: u32,
        /// Computed checksum.
        actual: u32,
    },
    /// Unexpected record kind.
    #[error("kind is {actual}, expected {expected}")]
    Kind {
        /// Requested kind.
        expected: u8,
        /// Stored kind.
        actual: u8,
    },
    /// The record was written by a release that uses a different format version.
    #[error("version {0} is not known to this release")]
    Version(u8),
    /// Invalid body.
    #[error("body: {0}")]
    Body(String),
    /// Unexpected extra bytes lie between the body and the checksum.
    #[error("{0} bytes follow the body")]
    Trailing(usize),
}

impl Kind {
    /// Returns the format version for this record kind. This release reads and writes no other
    /// version.
    fn version(self) -> u8 {
        if self == Kind::JournalBlock { JOURNAL_VERSION } else { VERSION }
    }
}

/// Format version of the records that nodes store.
pub const VERSION: u8 = 21;

/// Format version of a worker's journal. It is separate from `VERSION`, so that workers can still
/// read their journals after the nodes' format changes.
const JOURNAL_VERSION: u8 = 4;

/// Size of a record's header, which holds the kind and the version.
const HEADER_BYTES: usize = 2;

/// Size of the checksum at the end of a record.
pub(super) const CHECKSUM_BYTES: usize = 4;

/// Maximum size of a record after which a thread keeps its encoding buffer. A larger record takes
/// the buffer with it.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

thread_local! {
    /// Reusable buffer for encoding. A record's size is not known in advance, so a fresh buffer
    /// would be reallocated several times as it grows.
    static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Calls `write` to fill the thread's reusable buffer, and returns the bytes without spare
/// capacity.
fn encode_with_buffer(write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut buffer = BUFFER.take();
    buffer.clear();
    write(&mut buffer);

    if buffer.len() > BUFFER_BYTES_MAX {
        buffer.shrink_to_fit();
        return buffer;
    }

    let bytes = buffer.as_slice().to_vec();
    BUFFER.set(buffer);
    bytes
}

/// Encodes `value` as a complete record, with header and checksum.
pub fn encode<T: Serialize>(kind: Kind, value: &T) -> Vec<u8> {
    encode_with_buffer(|bytes| {
        write_header(kind, bytes);
        append_value(value, bytes);
        append_checksum(bytes);
    })
}

fn write_header(kind: Kind, bytes: &mut Vec<u8>) {
    bytes.push(kind as u8);
    bytes.push(kind.version());
}

/// Lets bincode append to a vector.
struct Appender<'a>(&'a mut Vec<u8>);

impl bincode::enc::write::Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        if bytes.len() > BUFFER_BYTES_MAX {
            // Leave room for the fields that follow, so that they do not cause a copy of this one.
            self.0.reserve(bytes.len() + BUFFER_BYTES_MAX);
        }
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

fn append_value<T: Serialize + ?Sized>(value: &T, bytes: &mut Vec<u8>) {
    // Encoding cannot fail. bincode fails only on I/O errors and on sequences of unknown length,
    // and neither occurs here.
    let written =
        bincode::serde::encode_into_writer(value, Appender(bytes), bincode::config::standard());
    debug_assert!(written.is_ok(), "plain data encodes");
}

/// Returns the number of bytes that `value` takes in the body of a record.
pub(crate) fn encoded_len<T: Serialize + ?Sized>(value: &T) -> usize {
    let mut writer = bincode::enc::write::SizeWriter::default();
    let written =
        bincode::serde::encode_into_writer(value, &mut writer, bincode::config::standard());
    debug_assert!(written.is_ok(), "plain data encodes");
    writer.bytes_written
}

fn append_checksum(bytes: &mut Vec<u8>) {
    let crc = crc32c::crc32c(bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
}

/// Returns a checksum (CRC-32 of IEEE 802.3) for bytes that contain whole records.
///
/// CRC-32C cannot tell two records of the same length apart: each record ends with its own CRC-32C,
/// which cancels out its contents.
pub fn checksum_of_records(bytes: &[u8]) -> u32 {
    crc32fast::hash(bytes)
}

/// A command as it is encoded inside an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncodedItem(Vec<u8>);

impl EncodedItem {
    /// Encodes a command, for [`CommandWithOrigin::encoded`](crate::CommandWithOrigin::encoded).
    pub(crate) fn new(item: &impl Serialize) -> Self {
        Self(encode_with_buffer(|bytes| append_value(item, bytes)))
    }

    /// Returns the size of the encoded command in bytes.
    #[expect(clippy::len_without_is_empty, reason = "no command is empty")]
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

/// Builds an encoded [`Entry`](crate::command::Entry) from commands that are already encoded. The
/// result is the same as calling [`encode`] on the whole entry.
pub fn encode_entry(term: u64, epoch: u64, now: Timestamp, items: &[EncodedItem]) -> Vec<u8> {
    /// Maximum size of the fields before the items: up to nine bytes each for the term, the epoch,
    /// the time and the number of items.
    const FIELDS_BYTES_MAX: usize = 4 * 9;

    let items_bytes: usize = items.iter().map(EncodedItem::len).sum();
    let capacity = HEADER_BYTES + FIELDS_BYTES_MAX + items_bytes + CHECKSUM_BYTES;
    let mut bytes = Vec::with_capacity(capacity);

    write_header(Kind::Entry, &mut bytes);
    append_value(&(term, epoch, now, items.len() as u64), &mut bytes);
    for item in items {
        bytes.extend_from_slice(&item.0);
    }
    append_checksum(&mut bytes);
    bytes
}

/// Deserializes bytes that may be large, by copying them from the input. For owned bytes, bincode
/// 2.0 would first allocate zeroed memory. jemalloc zeroes a large block by giving its pages back
/// to the kernel, so each page would then cost a page fault.
pub(crate) fn copy_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    serde_bytes::deserialize(deserializer).map(Cow::<[u8]>::into_owned)
}

/// Decodes a record that `encode` has produced.
///
/// # Errors
/// Fails if the length, checksum, kind, version or body is invalid.
pub fn decode<T: DeserializeOwned>(kind: Kind, bytes: &[u8]) -> Result<T, DecodeError> {
    if bytes.len() < HEADER_BYTES + CHECKSUM_BYTES {
        return Err(DecodeError::TooShort(bytes.len()));
    }
    if bytes.len() > RECORD_BYTES_MAX {
        return Err(DecodeError::TooLong(bytes.len()));
    }

    let (content, crc) = bytes.split_at(bytes.len() - CHECKSUM_BYTES);
    let expected = u32::from_le_bytes([crc[0], crc[1], crc[2], crc[3]]);
    let actual = crc32c::crc32c(content);
    if expected != actual {
        return Err(DecodeError::Checksum { expected, actual });
    }

    if content[0] != kind as u8 {
        return Err(DecodeError::Kind { expected: kind as u8, actual: content[0] });
    }
    if content[1] != kind.version() {
        return Err(DecodeError::Version(content[1]));
    }

    // Set a size limit, so that a malicious length field cannot make the decoder allocate a huge
    // amount of memory.
    let config = bincode::config::standard().with_limit::<RECORD_BYTES_MAX>();
    let body = &content[HEADER_BYTES..];
    let (value, used_bytes) = bincode::serde::decode_from_slice(body, config)
        .map_err(|error| DecodeError::Body(error.to_string()))?;
    if used_bytes != body.len() {
        return Err(DecodeError::Trailing(body.len() - used_bytes));
    }
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_damaged_byte_is_detected() {
        let bytes = encode(Kind::NameEntry, &(7u64, "abc".to_owned()));
        let decode_pair = |bytes: &[u8]| decode::<(u64, String)>(Kind::NameEntry, bytes);
        assert_eq!(decode_pair(&bytes), Ok((7, "abc".to_owned())));
        for i in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[i] ^= 0x10;
            assert!(decode_pair(&bad).is_err(), "byte {i}");
        }
        for len in 0..bytes.len() {
            assert!(decode_pair(&bytes[..len]).is_err(), "length {len}");
        }
    }

    #[test]
    fn records_take_no_more_memory_than_their_size() {
        for size in [0, 1, 200, 2 * BUFFER_BYTES_MAX, 3] {
            let text = "x".repeat(size);
            let bytes = encode(Kind::NameEntry, &text);
            assert_eq!(bytes.capacity(), bytes.len(), "{size}");
            assert_eq!(decode::<String>(Kind::NameEntry, &bytes), Ok(text));
        }
        assert!(BUFFER.take().capacity() <= BUFFER_BYTES_MAX);
    }

    #[test]
    fn bodies_of_the_wrong_length_are_rejected() {
        let bytes = encode(Kind::NameEntry, &(7u64, 8u64));
        assert!(matches!(decode::<u64>(Kind::NameEntry, &bytes), Err(DecodeError::Trailing(1))));
        assert!(matches!(
            decode::<(u64, u64, u64)>(Kind::NameEntry, &bytes),
            Err(DecodeError::Body(_))
        ));
        assert!(matches!(decode::<(u64, u64)>(Kind::Task, &bytes), Err(DecodeError::Kind { .. })));
    }

    #[test]
    fn huge_length_prefix_is_rejected_without_allocating() {
        let mut bytes =
            vec![Kind::NameEntry as u8, VERSION, 253, 255, 255, 255, 255, 255, 255, 255, 127];
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        assert!(decode::<Vec<u8>>(Kind::NameEntry, &bytes).is_err());
        assert!(decode::<String>(Kind::NameEntry, &bytes).is_err());
    }
}
