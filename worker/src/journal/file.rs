//! Creates, reads, appends to and compacts the journal's file.
//!
//! The file grows with each record, although most records soon stop mattering. To compact it,
//! [`JournalFile::rewrite`] replaces it with a file that holds only the records from which the
//! current [`JournalState`] can be restored. These are the *carried* records. The journal keeps its
//! id and its position, so the leader sees no difference.
//!
//! A new file is synced under a temporary name, and then renamed. So a crash leaves either the old
//! file or the complete new one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sched_core::workers::session::JournalPosition;
use sched_engine::{AwaitedRecord, JournalInfo, Record};

use super::record::{BLOCK_BYTES, Block, FileHeader, estimate_record_bytes, extend_chain, read};
use super::state::JournalState;
use super::{JournalError, SyncFn};

/// The journal file is compacted when it exceeds this size and has also doubled since it was opened
/// or last compacted.
const REWRITE_THRESHOLD_BYTES: u64 = 8 * 1024 * 1024;

const FILE_NAME: &str = "journal";
const TEMP_FILE_NAME: &str = "journal.new";

/// The open journal file, and the state that its records describe.
pub(super) struct JournalFile {
    dir: PathBuf,
    sync: SyncFn,
    file: File,
    /// Size of the file.
    bytes: u64,
    /// File size above which the file is rewritten.
    rewrite_at: u64,

    /// The journal's random id, which stays the same when the file is rewritten.
    pub(super) id: u128,
    pub(super) position: JournalPosition,
    pub(super) state: JournalState,
}

impl JournalFile {
    /// Opens the journal in `dir`, and restores its state from its records. Creates a new journal
    /// if the file does not exist, or if it was copied from elsewhere. Cuts off a last block that a
    /// crash has left partly written.
    pub(super) fn open(dir: &Path, sync: SyncFn) -> Result<Self, JournalError> {
        let path = dir.join(FILE_NAME);
        let io_error = |source| JournalError::Io { path: path.clone(), source };

        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Self::create(dir, sync).map_err(io_error);
            }
            Err(error) => return Err(io_error(error)),
        };
        let contents = read(&path, &bytes)?;
        let file = OpenOptions::new().append(true).open(&path).map_err(io_error)?;

        let inode = file.metadata().map_err(io_error)?.ino();
        if contents.header.inode != inode {
            tracing::error!(
                path = %path.display(),
                "the worker's journal was copied or restored: what it holds belongs to another \
                 worker; this one joins as a new one"
            );
            archive_refused_journal(dir).map_err(io_error)?;
            return Self::create(dir, sync).map_err(io_error);
        }

        if contents.end < bytes.len() as u64 {
            let end = contents.end;
            let torn = bytes.len() as u64 - contents.end;
            tracing::warn!(
                path = %path.display(),
                end,
                torn,
                "the journal's last block was not written to its end, and is cut off"
            );
            file.set_len(end).map_err(io_error)?;
            sync(&file).map_err(io_error)?;
        }

        let mut state =
            JournalState { forgotten: contents.header.forgotten, ..JournalState::default() };
        for record in contents.carried.iter().chain(&contents.records) {
            state.apply(record);
        }

        Ok(Self {
            dir: dir.to_owned(),
            sync,
            file,
            bytes: contents.end,
            rewrite_at: REWRITE_THRESHOLD_BYTES.max(2 * contents.end),
            id: contents.header.journal,
            position: contents.position,
            state,
        })
    }

    /// Creates an empty journal with a random id.
    fn create(dir: &Path, sync: SyncFn) -> io::Result<Self> {
        let id: u128 = rand::random();
        let position = JournalPosition { length: 0, head: [0; 16] };
        let state = JournalState::default();
        let (file, bytes) = write_new(dir, &sync, id, position, &state)?;

        Ok(Self {
            dir: dir.to_owned(),
            sync,
            file,
            bytes,
            rewrite_at: REWRITE_THRESHOLD_BYTES,
            id,
            position,
            state,
        })
    }

    /// Returns the journal's id, position and session-opening nonces, which the worker sends to the
    /// leader.
    pub(super) fn info(&self) -> JournalInfo {
        JournalInfo {
            id: self.id,
            position: Some(self.position),
            openings: self.state.openings.clone(),
        }
    }

    /// Archives this journal and starts an empty one with a new id, so that the worker joins as a
    /// new worker.
    pub(super) fn replace_with_new_journal(&mut self) -> io::Result<()> {
        archive_refused_journal(&self.dir)?;
        *self = Self::create(&self.dir, self.sync.clone())?;
        Ok(())
    }

    /// Appends records in blocks, and syncs the file after each block. Returns an `AwaitedRecord`
    /// for each of these records that the engine is waiting for. Also compacts the file if it has
    /// grown too large.
    pub(super) fn append(&mut self, records: Vec<Record>) -> io::Result<Vec<AwaitedRecord>> {
        let awaited = records.iter().filter_map(Record::awaited_record).collect();

        for block_records in split_into_blocks(records.into_iter()) {
            self.append_block(block_records)?;
        }

        if self.bytes > self.rewrite_at {
            self.rewrite()?;
        }
        Ok(awaited)
    }

    /// Appends one block, and syncs the file. The position advances only once the block is on disk.
    fn append_block(&mut self, records: Vec<Record>) -> io::Result<()> {
        let new_position = extend_chain(self.position, &records);
        for record in &records {
            self.state.apply(record);
        }

        let block =
            Block::Records { length: self.position.length, head: self.position.head, records };
        let bytes = block.encode();
        self.file.write_all(&bytes)?;
        (self.sync)(&self.file)?;

        self.bytes += bytes.len() as u64;
        self.position = new_position;
        Ok(())
    }

    /// Compacts the file. Drops an attempt's records if the leader has already stored that
    /// attempt's result. The journal's position stays the same.
    pub(super) fn rewrite(&mut self) -> io::Result<()> {
        let (file, bytes) = write_new(&self.dir, &self.sync, self.id, self.position, &self.state)?;
        self.file = file;
        self.bytes = bytes;
        self.rewrite_at = REWRITE_THRESHOLD_BYTES.max(2 * bytes);
        Ok(())
    }
}

/// Deletes the journal in `dir`, if there is one. No worker may have it open.
pub(crate) fn discard(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Writes a complete journal file under a temporary name, syncs it, and then renames it into place.
/// Returns the open file and its size.
fn write_new(
    dir: &Path,
    sync: &SyncFn,
    journal: u128,
    position: JournalPosition,
    state: &JournalState,
) -> io::Result<(File, u64)> {
    let temp_path = dir.join(TEMP_FILE_NAME);
    if let Err(error) = fs::remove_file(&temp_path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let mut file = OpenOptions::new().append(true).create_new(true).open(&temp_path)?;

    let carried: Vec<Vec<u8>> = split_into_blocks(state.records_to_carry_over())
        .map(|records| Block::Carried(records).encode())
        .collect();
    let head = Block::Head(FileHeader {
        journal,
        inode: file.metadata()?.ino(),
        length: position.length,
        head: position.head,
        forgotten: state.forgotten,
        // The number of blocks fits into a `u32`, because the number of attempts is bounded, and
        // each block holds many attempts.
        carried: u32::try_from(carried.len()).unwrap_or(u32::MAX),
    });

    let mut bytes = 0;
    for block in std::iter::once(head.encode()).chain(carried) {
        file.write_all(&block)?;
        bytes += block.len() as u64;
    }
    sync(&file)?;

    fs::rename(&temp_path, dir.join(FILE_NAME))?;
    sync(&File::open(dir)?)?;
    Ok((file, bytes))
}

/// Archives a journal that is no longer used, by renaming its file, so that an operator can inspect
/// it. Any previously archived journal is overwritten.
fn archive_refused_journal(dir: &Path) -> io::Result<()> {
    fs::rename(dir.join(FILE_NAME), dir.join("journal.refused"))
}

/// Cuts records into blocks. A block ends with the record that brings it to [`BLOCK_BYTES`].
fn split_into_blocks(records: impl Iterator<Item = Record>) -> impl Iterator<Item = Vec<Record>> {
    let mut records = records.peekable();
    std::iter::from_fn(move || {
        records.peek()?;

        let mut block = Vec::new();
        let mut bytes = 0;
        while bytes < BLOCK_BYTES
            && let Some(record) = records.next()
        {
            bytes += estimate_record_bytes(&record);
            block.push(record);
        }
        Some(block)
    })
}
