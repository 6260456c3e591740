//! The attempt file holds everything that a restarted worker needs to continue an attempt. It is
//! also the worker's only way to communicate with a supervisor that was started before the restart.
//!
//! ```text
//! 0        "sched-attempt-1\n"
//! 16       header fields of 16 bytes: a number and its complement
//! 256      the record: the worker's description of the attempt, which only the worker understands
//! 16 MiB   the first 8 MiB of the output, then a ring buffer with its newest part
//! ```
//!
//! If the output outgrows the ring buffer, its middle is overwritten. An *offset* in the output
//! still counts these bytes, so a reader can tell how much is missing.
//!
//! The supervisor holds a lock on the file for as long as it serves the attempt. So a worker can
//! detect a live supervisor without knowing its process id, and a restart of the machine needs no
//! special case. Each header field also stores the complement of its value, so that a reader can
//! detect a concurrent write.
//!
//! **This layout is a released format.** After an upgrade, the worker adopts supervisors from the
//! previous release. A new field needs no new version, because an unset field reads as absent.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::Pid;

use crate::order::{StopReason, SupervisorCommand};

const MAGIC: &[u8; HEADER_FIELD_BYTES] = b"sched-attempt-1\n";
const HEADER_FIELD_BYTES: usize = 16;

/// Offset of the attempt's record. The header fields before it all fit into the first disk sector,
/// so a power failure cannot leave them partly written.
const RECORD_OFFSET: usize = 256;

/// Offset at which the output begins. It leaves room for the largest record. The gap takes no disk
/// space, because the file is sparse.
const OUTPUT_OFFSET: u64 = 16 * 1024 * 1024;

/// Number of bytes that are kept from the start of the output. The worker's output store keeps the
/// same amount.
const OUTPUT_HEAD_BYTES: u64 = 8 * 1024 * 1024;

/// Largest single write or read of output.
pub(crate) const CHUNK_BYTES: usize = 64 * 1024;

/// Size of the ring buffer that holds the last part of the output. The buffer keeps as much as the
/// worker's output store does, plus one spare chunk. The spare chunk is needed because the oldest
/// chunk may be partly overwritten.
const OUTPUT_RING_BUFFER_BYTES: u64 = 8 * 1024 * 1024 + CHUNK_BYTES as u64;

/// Maximum number of tries to read a header field while concurrent writes make it inconsistent. If
/// all tries fail, the field counts as absent.
const HEADER_FIELD_READ_TRIES_MAX: usize = 8;

/// Positions of the header fields. The worker writes `Contact` and `Order`. The supervisor writes
/// `Output` and all fields after it.
#[derive(Clone, Copy)]
enum HeaderField {
    /// Length of the record in the upper 32 bits, and its checksum in the lower ones.
    Record = 1,
    /// The worker's last contact with the leader, in milliseconds since boot. It renews the lease.
    Contact = 2,
    /// The code of the worker's latest [`SupervisorCommand`].
    Order = 3,
    /// Bytes of output so far.
    Output = 4,
    /// Bytes of output that could not be written.
    Dropped = 5,
    StopReason = 6,
    /// When the process ended, in milliseconds since boot. It is written together with `End`,
    /// which must therefore be the next field.
    EndedAt = 7,
    /// The encoded [`ProcessEnd`].
    End = 8,
    /// The command's process id, which is also its process group id and session id.
    Process = 9,
    /// Processor time. It is written together with `MemoryPeakBytes`, which must therefore be the
    /// next field.
    CpuMs = 10,
    MemoryPeakBytes = 11,
    /// Flags of a program that [supervises alone](crate::alone), for the worker.
    Findings = 12,
}

/// Set in the header field `End` if the process was not started. The lower 32 bits are then an
/// `errno` instead of a `wait` status.
const NOT_STARTED_FLAG: u64 = 1 << 32;

/// How a process has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProcessEnd {
    /// The process exited with this raw `wait` status.
    Exited(i32),
    /// The process could not be started. The value is the `errno`.
    NotStarted(i32),
}

/// The file through which a restarted worker continues an attempt that began before the restart.
/// All methods do blocking I/O.
#[derive(Debug)]
pub struct AttemptFile(File);

impl From<File> for AttemptFile {
    fn from(file: File) -> Self {
        Self(file)
    }
}

impl From<OwnedFd> for AttemptFile {
    fn from(file: OwnedFd) -> Self {
        Self(file.into())
    }
}

impl AsFd for AttemptFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AttemptFile {
    /// Writes the record of a new attempt, and clears the other header fields.
    ///
    /// # Errors
    /// Fails if the record is too long, or cannot be written.
    pub fn initialize_with_record(&self, record: &[u8]) -> io::Result<()> {
        if (RECORD_OFFSET + record.len()) as u64 > OUTPUT_OFFSET {
            return Err(ErrorKind::FileTooLarge.into());
        }

        let length = record.len() as u64;
        let checksum = crc32c::crc32c(record);
        let description = (length << 32) | u64::from(checksum);

        let mut bytes = [*MAGIC, encode_header_field(description)].concat();
        bytes.resize(RECORD_OFFSET, 0);
        bytes.extend_from_slice(record);
        self.0.write_all_at(&bytes, 0)
    }

    /// Returns the record that identifies the attempt, or `None` if the file is incomplete or has a
    /// different format version.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn record(&self) -> io::Result<Option<Vec<u8>>> {
        let mut magic = [0; HEADER_FIELD_BYTES];
        let magic_length = self.0.read_at(&mut magic, 0)?;
        if magic_length < HEADER_FIELD_BYTES || magic != *MAGIC {
            return Ok(None);
        }

        let Some(description) = self.read_header_field(HeaderField::Record) else {
            return Ok(None);
        };
        let length = description >> 32;
        let checksum = description as u32;
        if length >= OUTPUT_OFFSET {
            return Ok(None);
        }

        let mut record = vec![0; length as usize];
        match self.0.read_exact_at(&mut record, RECORD_OFFSET as u64) {
            Ok(()) if crc32c::crc32c(&record) == checksum => Ok(Some(record)),
            Ok(()) => Ok(None),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits until the contents are on disk.
    ///
    /// # Errors
    /// Fails if the file cannot be synced.
    pub fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    /// Whether a supervisor holds the lock on this file. A lock that is held through this same file
    /// handle is not detected. Returns `true` on an error, because the attempt may still be
    /// running.
    pub fn is_supervised(&self) -> bool {
        match self.0.try_lock() {
            Ok(()) => self.0.unlock().is_err(),
            Err(TryLockError::WouldBlock | TryLockError::Error(_)) => true,
        }
    }

    /// Whether the attempt file was deleted. If so, no worker will continue the attempt.
    pub(crate) fn is_deleted(&self) -> bool {
        self.0.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// Renews the lease: `since` is the worker's last contact with the leader, as time since boot.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_last_leader_contact(&self, since: Duration) -> io::Result<()> {
        self.write_header_field(HeaderField::Contact, millis(since))
    }

    pub(crate) fn last_contact(&self) -> Option<Duration> {
        self.read_header_field(HeaderField::Contact).map(Duration::from_millis)
    }

    /// Stores a command for the supervisor, which replaces any previous command.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_order(&self, order: SupervisorCommand) -> io::Result<()> {
        self.write_header_field(HeaderField::Order, order.code())
    }

    pub(crate) fn order(&self) -> Option<SupervisorCommand> {
        let code = self.read_header_field(HeaderField::Order)?;
        SupervisorCommand::from_code(code)
    }

    /// Records why the attempt is about to be stopped. Usually the supervisor calls this. The
    /// worker calls it only when it stops a container itself.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_stop_reason(&self, reason: StopReason) -> io::Result<()> {
        self.write_header_field(HeaderField::StopReason, reason as u64)
    }

    /// Returns why the supervisor has ended the attempt, if it has.
    pub fn stop_reason(&self) -> Option<StopReason> {
        let code = self.read_header_field(HeaderField::StopReason)?;
        StopReason::from_code(code)
    }

    pub(crate) fn set_process_id(&self, process: Pid) -> io::Result<()> {
        let pid = process.as_raw_pid().cast_unsigned();
        self.write_header_field(HeaderField::Process, pid.into())
    }

    /// Returns the command's process id, which is also its process group id. Use it only while a
    /// supervisor holds the file's lock or immediately afterwards, because the system may later
    /// reuse the id.
    pub fn process_id(&self) -> Option<Pid> {
        let pid = self.read_header_field(HeaderField::Process)?;
        Pid::from_raw(pid.try_into().ok()?)
    }

    pub(crate) fn set_usage(&self, cpu_ms: u64, memory_peak_bytes: u64) -> io::Result<()> {
        let fields = [cpu_ms, memory_peak_bytes].map(encode_header_field);
        self.0.write_all_at(fields.as_flattened(), header_field_offset(HeaderField::CpuMs))
    }

    /// Returns the processor time in milliseconds and the peak memory in bytes, once the process
    /// has ended.
    pub fn usage(&self) -> Option<(u64, u64)> {
        let cpu_ms = self.read_header_field(HeaderField::CpuMs);
        let memory_peak_bytes = self.read_header_field(HeaderField::MemoryPeakBytes);
        cpu_ms.zip(memory_peak_bytes)
    }

    /// Stores what a program that [supervises alone](crate::alone) has found out about the run.
    /// Only that program and the worker know what the flags mean.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_findings(&self, flags: u64) -> io::Result<()> {
        self.write_header_field(HeaderField::Findings, flags)
    }

    /// Returns the flags of [`set_findings`](Self::set_findings), or 0.
    pub fn findings(&self) -> u64 {
        self.read_header_field(HeaderField::Findings).unwrap_or(0)
    }

    /// Returns the number of bytes of output so far, including those that were overwritten.
    pub fn output_bytes(&self) -> u64 {
        self.read_header_field(HeaderField::Output).unwrap_or(0)
    }

    /// Appends to the output of a run that has ended. Bytes that cannot be written are dropped and
    /// counted.
    pub fn append_output(&self, bytes: &[u8]) {
        let mut appender = Appender { length: self.output_bytes(), dropped: self.dropped_bytes() };
        appender.append(self, bytes);
    }

    /// Records how and when the process ended. `at` is the time since boot.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn set_process_end(&self, end: ProcessEnd, at: Duration) -> io::Result<()> {
        let encoded_end = match end {
            ProcessEnd::Exited(status) => u64::from(status.cast_unsigned()),
            ProcessEnd::NotStarted(errno) => NOT_STARTED_FLAG | u64::from(errno.cast_unsigned()),
        };

        let fields = [encode_header_field(millis(at)), encode_header_field(encoded_end)];
        self.0.write_all_at(fields.as_flattened(), header_field_offset(HeaderField::EndedAt))
    }

    /// Records that the process could not be started. `at` is the time since boot. If the file
    /// cannot be written, the attempt's outcome stays unknown.
    pub fn set_start_failure(&self, error: &io::Error, at: Duration) {
        let errno = error.raw_os_error().unwrap_or(Errno::IO.raw_os_error());
        let _ = self.set_process_end(ProcessEnd::NotStarted(errno), at);
    }

    /// Returns how and when the process ended. The time is measured since boot.
    pub fn process_end(&self) -> Option<(ProcessEnd, Duration)> {
        // The upper half says whether the process started. The lower half is its status or `errno`.
        let encoded_end = self.read_header_field(HeaderField::End)?;
        let number = (encoded_end as u32).cast_signed();
        let end = match encoded_end >> 32 {
            0 => ProcessEnd::Exited(number),
            _ => ProcessEnd::NotStarted(number),
        };

        let ended_at_ms = self.read_header_field(HeaderField::EndedAt)?;
        Some((end, Duration::from_millis(ended_at_ms)))
    }

    /// Returns the output chunk at `from` with its offset, or `None` if there is no more output
    /// yet. If the ring buffer has already overwritten the bytes at `from`, the chunk starts at a
    /// later offset.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub fn read_output_chunk(&self, mut from: u64) -> io::Result<Option<(u64, Vec<u8>)>> {
        loop {
            let length = self.output_bytes();
            from = first_kept_offset(from, length);
            if from >= length {
                return Ok(None);
            }

            let (position, bytes_max) = locate_output(from);
            let chunk_bytes = (length - from).min(bytes_max);
            let mut chunk = vec![0; chunk_bytes as usize];
            self.0.read_exact_at(&mut chunk, position)?;

            // The supervisor does not wait for readers, so check that the chunk is still among the
            // kept bytes.
            let new_length = self.read_header_field(HeaderField::Output);
            let is_intact =
                new_length.is_some_and(|length| first_kept_offset(from, length) == from);
            if is_intact {
                return Ok(Some((from, chunk)));
            }

            // The supervisor overwrote this part of the ring buffer during the read. Skip ahead by
            // one chunk, so that the next read stays clear of the writes.
            if from >= OUTPUT_HEAD_BYTES {
                from += CHUNK_BYTES as u64;
            }
        }
    }

    /// Returns how many bytes of output were lost because they could not be written to disk.
    pub fn dropped_bytes(&self) -> u64 {
        self.read_header_field(HeaderField::Dropped).unwrap_or(0)
    }

    fn write_header_field(&self, field: HeaderField, value: u64) -> io::Result<()> {
        self.0.write_all_at(&encode_header_field(value), header_field_offset(field))
    }

    /// Returns the value of a header field, or `None` if the field is unset or cannot be read.
    /// Reads again if the value does not match its complement.
    fn read_header_field(&self, field: HeaderField) -> Option<u64> {
        for _ in 0..HEADER_FIELD_READ_TRIES_MAX {
            let mut halves = [[0; 8]; 2];
            self.0.read_exact_at(halves.as_flattened_mut(), header_field_offset(field)).ok()?;

            match halves.map(u64::from_le_bytes) {
                [0, 0] => return None,
                [value, complement] if value == !complement => return Some(value),
                _ => std::thread::yield_now(),
            }
        }
        None
    }
}

/// Appends output to an attempt file.
#[derive(Default)]
pub(crate) struct Appender {
    length: u64,
    dropped: u64,
}

impl Appender {
    /// Appends output to the file. Bytes that cannot be written are dropped and counted.
    pub(crate) fn append(&mut self, file: &AttemptFile, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let (position, bytes_max) = locate_output(self.length);
            let chunk_bytes = bytes.len().min(bytes_max as usize);
            let (chunk, rest) = bytes.split_at(chunk_bytes);
            bytes = rest;

            let is_written = file.0.write_all_at(chunk, position).is_ok();

            // The header fields `Output` and `Dropped` lie in a disk block that is already
            // allocated, so they can be written even if the disk is full.
            if is_written {
                self.length += chunk.len() as u64;
                let _ = file.write_header_field(HeaderField::Output, self.length);
            } else {
                self.dropped += chunk.len() as u64;
                let _ = file.write_header_field(HeaderField::Dropped, self.dropped);
            }
        }
    }
}

/// Returns the first offset at or after `from` that is still safe to read, once `length` bytes of
/// output have been written.
fn first_kept_offset(from: u64, length: u64) -> u64 {
    if from < OUTPUT_HEAD_BYTES {
        return from;
    }

    let oldest_in_ring = (length + CHUNK_BYTES as u64).saturating_sub(OUTPUT_RING_BUFFER_BYTES);
    from.max(oldest_in_ring)
}

/// Maps an offset in the output to a position in the attempt file. Returns that position, and the
/// maximum number of bytes to read or write there in one call.
fn locate_output(offset: u64) -> (u64, u64) {
    let (position, section_end) = if offset < OUTPUT_HEAD_BYTES {
        (offset, OUTPUT_HEAD_BYTES)
    } else {
        let ring_offset = (offset - OUTPUT_HEAD_BYTES) % OUTPUT_RING_BUFFER_BYTES;
        (OUTPUT_HEAD_BYTES + ring_offset, OUTPUT_HEAD_BYTES + OUTPUT_RING_BUFFER_BYTES)
    };

    let bytes_max = (section_end - position).min(CHUNK_BYTES as u64);
    (OUTPUT_OFFSET + position, bytes_max)
}

fn header_field_offset(field: HeaderField) -> u64 {
    field as u64 * HEADER_FIELD_BYTES as u64
}

/// Returns the bytes of a header field: the value, followed by its complement.
fn encode_header_field(value: u64) -> [u8; HEADER_FIELD_BYTES] {
    ((u128::from(!value) << 64) | u128::from(value)).to_le_bytes()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> AttemptFile {
        let file = AttemptFile::from(tempfile::tempfile().unwrap());
        file.initialize_with_record(b"record").unwrap();
        file
    }

    fn all_output(file: &AttemptFile) -> Vec<(u64, Vec<u8>)> {
        let mut runs: Vec<(u64, Vec<u8>)> = Vec::new();
        let mut next = 0;
        while let Some((from, part)) = file.read_output_chunk(next).unwrap() {
            match runs.last_mut() {
                Some((_, bytes)) if from == next => bytes.extend(&part),
                _ => runs.push((from, part.clone())),
            }
            next = from + part.len() as u64;
        }
        runs
    }

    /// Supervisors of this release outlive its worker. If this test fails, the next release cannot
    /// adopt them.
    #[test]
    fn attempt_file_layout_matches_version_1() {
        let file = file();
        file.set_last_leader_contact(Duration::from_millis(2)).unwrap();
        file.set_order(SupervisorCommand::Kill(StopReason::Leaving)).unwrap();
        Appender::default().append(&file, b"four");
        file.set_stop_reason(StopReason::Limit).unwrap();
        file.set_process_end(ProcessEnd::NotStarted(8), Duration::from_millis(7)).unwrap();
        file.set_process_id(Pid::from_raw(9).unwrap()).unwrap();
        file.set_usage(10, 11).unwrap();

        let mut bytes = vec![0; (16 << 20) + 4];
        file.0.read_exact_at(&mut bytes, 0).unwrap();
        let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
        let record = 6 << 32 | u64::from(crc32c::crc32c(b"record"));

        assert_eq!(&bytes[..16], b"sched-attempt-1\n");
        assert_eq!(
            [16, 32, 40, 48, 64, 80, 96, 112, 128, 144, 160, 176].map(number),
            [record, 2, !2, 0x202, 4, 0, 4, 7, 1 << 32 | 8, 9, 10, 11]
        );
        assert_eq!((&bytes[256..262], &bytes[16 << 20..]), (&b"record"[..], &b"four"[..]));
    }

    #[test]
    fn reused_attempt_file_has_no_state_of_previous_attempt() {
        let file = file();
        file.set_process_end(ProcessEnd::Exited(-3), Duration::from_secs(1)).unwrap();
        file.set_stop_reason(StopReason::Contact).unwrap();
        assert_eq!(file.process_end(), Some((ProcessEnd::Exited(-3), Duration::from_secs(1))));
        file.initialize_with_record(b"new").unwrap();
        assert_eq!(file.record().unwrap().unwrap(), b"new");
        assert_eq!((file.process_end(), file.stop_reason(), file.order()), (None, None, None));
    }

    #[test]
    fn a_damaged_file_has_no_record() {
        for (at, byte) in [(14, b'2'), (17, 0xff), (31, 0), (RECORD_OFFSET as u64 + 5, b'x')] {
            let file = file();
            file.0.write_all_at(&[byte], at).unwrap();
            assert_eq!(file.record().unwrap(), None, "at {at}");
        }
        for length in [0, 10, 20, RECORD_OFFSET as u64 + 5] {
            let file = file();
            file.0.set_len(length).unwrap();
            assert_eq!(file.record().unwrap(), None, "{length} bytes");
        }
    }

    #[test]
    fn long_output_keeps_its_beginning_and_its_end() {
        const MIB: usize = 1 << 20;
        let text: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(30 * MIB / 251);
        let file = file();
        let mut appender = Appender::default();
        let (early, late) = text.split_at(16 * MIB);

        early.chunks(100_003).for_each(|part| appender.append(&file, part));
        assert!(all_output(&file) == [(0, early.to_vec())]);

        late.chunks(100_003).for_each(|part| appender.append(&file, part));
        let end = text.len() - 8 * MIB;
        assert!(
            all_output(&file)
                == [(0, text[..8 * MIB].to_vec()), (end as u64, text[end..].to_vec())]
        );
        assert_eq!(
            file.0.metadata().unwrap().len(),
            OUTPUT_OFFSET + OUTPUT_HEAD_BYTES + OUTPUT_RING_BUFFER_BYTES
        );
    }

    #[test]
    fn attempt_file_locked_by_other_handle_counts_as_supervised() {
        let named = tempfile::NamedTempFile::new().unwrap();
        let worker = AttemptFile::from(named.reopen().unwrap());
        let supervisor = named.reopen().unwrap();
        assert!(!worker.is_supervised() && !worker.is_deleted());
        supervisor.try_lock().unwrap();
        assert!(worker.is_supervised());
        drop((supervisor, named));
        assert!(!worker.is_supervised() && worker.is_deleted());
    }
}
