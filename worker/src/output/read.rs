//! Reads chunks from the files of an attempt's output, and deletes these files.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use sched_proto::worker::OutputChunk;

use super::{OutputId, marks};

/// Why output could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The attempt did not run here or wrote nothing, or its output was pruned.
    #[error("this worker has no such output")]
    NotFound,
    /// The files cannot be read.
    #[error("the output cannot be read: {0}")]
    Failed(#[from] io::Error),
}

/// Returns an attempt's output files with their start offsets, sorted by offset.
fn list_output_files(root: &Path, id: OutputId) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = vec![(0, id.first_file_path(root))];
    let rotated_files = match std::fs::read_dir(id.rotated_files_dir(root)) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
        Err(error) => return Err(error),
    };

    for entry in rotated_files {
        let entry = entry?;
        if let Some(start) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
            files.push((start, entry.path()));
        }
    }

    files.sort_unstable();
    Ok(files)
}

/// Reads up to `limit` bytes of output, starting at `offset`. A chunk never spans a gap where
/// output was dropped: if `offset` lies in a gap, the chunk begins after it. For a running attempt,
/// `running_len` is the length written so far, and reading stops there. Returns `None` if there is
/// no data at or after `offset`.
///
/// Skips any file that rotation deletes during the read.
pub(super) fn read(
    root: &Path,
    id: OutputId,
    offset: u64,
    limit: usize,
    running_len: Option<u64>,
) -> io::Result<Option<OutputChunk>> {
    let mut files = list_output_files(root, id)?.into_iter().peekable();
    while let Some((start, path)) = files.next() {
        // Find the first file that has data at or after `offset`.
        let mut file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error),
        };
        let end = (start + file.metadata()?.len()).min(running_len.unwrap_or(u64::MAX));
        if offset >= end {
            continue;
        }

        let from = offset.max(start);
        let length = (end - from).min(limit as u64);
        let to = from + length;
        file.seek(SeekFrom::Start(from - start))?;

        // The marks file supplies line numbers and timestamps. If it cannot be read, return the
        // output without them.
        let marks_path = id.marks_path(root, start);
        let (line, times) = marks::locate(&marks_path, &file, start, from, to).unwrap_or_default();

        // The allocation is at most `limit`, which the caller keeps small.
        let mut data = Vec::with_capacity(usize::try_from(length).unwrap_or(0));
        file.take(length).read_to_end(&mut data)?;

        let is_last_chunk = to == end && files.peek().is_none();

        // The output of an ended attempt reaches to the end of its newest file.
        let newest_end = files.next_back().and_then(|(start, path)| {
            let meta = path.metadata().ok()?;
            Some(start + meta.len())
        });
        let size = running_len.or(newest_end).unwrap_or(end);

        return Ok(Some(OutputChunk {
            offset: from,
            data: data.into(),
            end: is_last_chunk,
            size,
            line,
            times,
            ..OutputChunk::default()
        }));
    }
    Ok(None)
}

/// Deletes an attempt's output files. Also deletes the task's output folder if it is then empty.
pub(super) fn delete(root: &Path, id: OutputId) -> io::Result<()> {
    let ignore_missing = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };

    // Delete the attempt's first output file last, because a restarted worker needs that file to
    // find the other files.
    ignore_missing(std::fs::remove_dir_all(id.rotated_files_dir(root)))?;
    ignore_missing(std::fs::remove_dir_all(id.marks_dir(root)))?;
    ignore_missing(std::fs::remove_file(id.first_file_path(root)))?;

    // The removal fails if the folder still holds output from other attempts. That is intended.
    let _ = std::fs::remove_dir(id.task_dir(root));
    Ok(())
}
