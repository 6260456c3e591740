//! Reads a chunk of an attempt's output, from the files.

use super::{OutputId, marks};
use sched_proto::worker::OutputChunk;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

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

/// The files of an attempt, by the offset they begin at, ascending.
fn list_output_files(root: &Path, id: OutputId) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut files = vec![(0, id.head_path(root))];
    match std::fs::read_dir(id.rotated_files_dir(root)) {
        Ok(entries) => {
            for entry in entries {
                let entry = entry?;
                if let Some(start) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                    files.push((start, entry.path()));
                }
            }
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(e),
    }
    files.sort_unstable();
    Ok(files)
}

/// Reads up to `limit` bytes from `offset`, not past `len` (of an attempt under way) and not across a gap. `None` means that nothing
/// is left from there on.
///
/// A file that is rotated away meanwhile is skipped.
pub(super) fn read(
    root: &Path,
    id: OutputId,
    offset: u64,
    limit: usize,
    len: Option<u64>,
) -> io::Result<Option<OutputChunk>> {
    let mut files = list_output_files(root, id)?.into_iter().peekable();
    while let Some((start, path)) = files.next() {
        let mut file = match File::open(&path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            Err(e) => return Err(e),
        };
        let end = (start + file.metadata()?.len()).min(len.unwrap_or(u64::MAX));
        if offset >= end {
            continue;
        }
        let from = offset.max(start);
        let take = (end - from).min(limit as u64);
        file.seek(SeekFrom::Start(from - start))?;
        // The allocation is at most `limit`, which the caller keeps small.
        let mut data = Vec::with_capacity(usize::try_from(take).unwrap_or(0));
        // Output without its marks is still worth reading.
        let (line, times) =
            marks::locate(&id.marks_path(root, start), &file, start, from, from + take).unwrap_or_default();
        file.take(take).read_to_end(&mut data)?;
        let last = from + take == end && files.peek().is_none();
        let newest_end = files.next_back().and_then(|(start, path)| Some(start + path.metadata().ok()?.len()));
        let size = len.or(newest_end).unwrap_or(end);
        return Ok(Some(OutputChunk {
            offset: from,
            data: data.into(),
            end: last,
            size,
            line,
            times,
            ..OutputChunk::default()
        }));
    }
    Ok(None)
}

/// Deletes the files of an attempt, and the task's folder when it was the last in it.
pub(super) fn delete(root: &Path, id: OutputId) -> io::Result<()> {
    let absent_is_fine = |result: io::Result<()>| match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    // Delete the first file last: after a restart, the other files are found only through it.
    absent_is_fine(std::fs::remove_dir_all(id.rotated_files_dir(root)))?;
    absent_is_fine(std::fs::remove_dir_all(id.marks_dir(root)))?;
    absent_is_fine(std::fs::remove_file(id.head_path(root)))?;
    // This fails, as intended, while the folder has the output of other attempts.
    let _ = std::fs::remove_dir(id.task_dir(root));
    Ok(())
}
