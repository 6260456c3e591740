//! Stores line numbers and timestamps for an output file in a separate file of *marks*, so that a
//! reader can start at any offset.
//!
//! A mark says how many lines precede an offset, and when the bytes from there to the next mark
//! were written. Most attempts write only a little output, all within one second. Such an output
//! file needs no marks: it begins with line 1, and its modification time serves as the time of
//! every line.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use sched_proto::v1::OutputTime;
use tokio::io::AsyncWriteExt;

use super::create;
use super::index::modified_at;

/// A new mark is written after this many bytes of output. To find a line number, a reader counts
/// the lines since the preceding mark.
pub(super) const MARK_DISTANCE_BYTES: u64 = 64 * 1024;

/// Precision of the timestamps. Output gets a new mark if this much time has passed since the last
/// mark.
const MARK_DISTANCE_MS: u64 = 1000;

/// Maximum number of marks with a timestamp in one file. That many marks take 1.5 MiB, and cover 18
/// hours at one line per second. Later lines get no timestamp.
const TIMED_MARKS_MAX: u32 = 65_536;

/// Maximum number of timestamps in one output chunk, so that they add less than 100 KiB to a
/// message.
const CHUNK_TIMES_MAX: usize = 4096;

/// Size of a stored mark: three little-endian numbers of 64 bits.
const MARK_BYTES: u64 = 24;

/// The line count and the time at one offset of an attempt's output.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    pub(super) offset: u64,
    pub(super) lines_before: u64,
    /// Time of the write, if it is known. An unknown time is stored as 0.
    pub(super) unix_ms: Option<i64>,
}

impl Mark {
    /// Whether this mark is so close to `previous`, in both offset and time, that it is not needed.
    fn is_near(self, previous: Self) -> bool {
        let distance_bytes = self.offset - previous.offset;
        let distance_ms = self.unix_ms.unwrap_or(0).abs_diff(previous.unix_ms.unwrap_or(0));
        distance_bytes < MARK_DISTANCE_BYTES && distance_ms < MARK_DISTANCE_MS
    }

    fn encode(self) -> impl Iterator<Item = u8> {
        let numbers = [self.offset, self.lines_before, self.unix_ms.unwrap_or(0).cast_unsigned()];
        numbers.into_iter().flat_map(u64::to_le_bytes)
    }

    fn read(file: &File, index: u64) -> io::Result<Self> {
        let mut numbers = [[0; 8]; 3];
        file.read_exact_at(numbers.as_flattened_mut(), index * MARK_BYTES)?;
        let [offset, lines_before, unix_ms] = numbers.map(u64::from_le_bytes);
        let unix_ms = (unix_ms > 0).then_some(unix_ms.cast_signed());
        Ok(Self { offset, lines_before, unix_ms })
    }
}

/// Writes the marks of one output file. A mark records the line count and the time at a byte
/// offset.
#[derive(Default)]
pub(super) struct MarkWriter {
    path: PathBuf,
    file: Option<tokio::fs::File>,
    last: Option<Mark>,
    count: u32,
}

impl MarkWriter {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, ..Self::default() }
    }

    /// Records `mark` if enough bytes or enough time have passed since the previous mark. The mark
    /// at offset 0 normally stays in memory, and is written only if a second mark follows.
    pub(super) async fn write_if_due(&mut self, mut mark: Mark) -> io::Result<()> {
        if self.count >= TIMED_MARKS_MAX {
            mark.unix_ms = None;
        }
        if self.last.is_some_and(|last| mark.is_near(last)) {
            return Ok(());
        }

        let previous = self.last.replace(mark);
        self.count += 1;

        // Hold back the first mark of an output, because most outputs need no marks file.
        if mark.offset == 0 && mark.unix_ms.is_some() {
            return Ok(());
        }

        // A new marks file begins with the mark that was held back, if there is one.
        let unwritten = if self.file.is_none() { previous } else { None };
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(create(self.path.clone()).await?),
        };
        let bytes: Vec<u8> = unwritten.into_iter().chain([mark]).flat_map(Mark::encode).collect();
        file.write_all(&bytes).await?;
        file.flush().await
    }
}

pub(super) fn count_line_ends(bytes: &[u8]) -> u64 {
    memchr::memchr_iter(b'\n', bytes).count() as u64
}

/// Returns the first line number and the timestamps for the byte range `from..to` of an attempt's
/// output. The file `output` holds the part that begins at offset `start`.
///
/// # Errors
/// Fails if the marks are missing or damaged.
pub(super) fn locate(
    marks_path: &Path,
    output: &File,
    start: u64,
    from: u64,
    to: u64,
) -> io::Result<(u64, Vec<OutputTime>)> {
    let marks = match File::open(marks_path) {
        Ok(file) if file.metadata()?.len() > 0 => read_range(&file, from, to)?,
        // Without marks, the output begins with line 1, and has its file's modification time.
        _ => {
            let modified = modified_at(&output.metadata()?);
            vec![Mark { offset: 0, lines_before: 0, unix_ms: Some(modified.as_millis()) }]
        }
    };

    // The first mark must lie in this output file, shortly before `from`. The writer leaves no
    // larger distance between marks, so anything else means that marks are missing or damaged.
    let earliest = start.max(from.saturating_sub(2 * MARK_DISTANCE_BYTES));
    let first = marks
        .first()
        .filter(|mark| (earliest..=from).contains(&mark.offset))
        .ok_or(io::ErrorKind::InvalidData)?;

    // Count the lines between that mark and `from`.
    let mut between = vec![0; (from - first.offset) as usize];
    output.read_exact_at(&mut between, first.offset - start)?;
    let line = first.lines_before.saturating_add(count_line_ends(&between) + 1);

    let times = marks.iter().map(|mark| OutputTime { offset: mark.offset, unix_ms: mark.unix_ms });
    Ok((line, times.collect()))
}

/// Reads the marks that cover the offsets `from..to`, starting with the last mark at or before
/// `from`.
fn read_range(file: &File, from: u64, to: u64) -> io::Result<Vec<Mark>> {
    let count = file.metadata()?.len() / MARK_BYTES;

    // Find the last mark at or before `from`, by binary search.
    let mut first = 0;
    let mut above = count;
    while first + 1 < above {
        let middle = first.midpoint(above);
        if Mark::read(file, middle)?.offset <= from {
            first = middle;
        } else {
            above = middle;
        }
    }

    let mut marks = Vec::new();
    for index in first..count {
        let mark = Mark::read(file, index)?;
        if mark.offset >= to {
            break;
        }
        // At the limit, a last mark without a time covers the rest of the range.
        if marks.len() == CHUNK_TIMES_MAX {
            marks.push(Mark { unix_ms: None, ..mark });
            break;
        }
        marks.push(mark);
    }
    Ok(marks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_offset_has_the_time_of_its_write_and_damaged_marks_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let marks = dir.path().join("marks");
        let output = dir.path().join("output");
        std::fs::write(&output, "a\nb\nc\nd\n").unwrap();

        let mut writer = MarkWriter::new(marks.clone());
        for (lines_before, unix_ms) in (0..).zip([Some(5000), Some(5999), Some(9000), None]) {
            assert_eq!(marks.exists(), lines_before > 2, "the first second needs no file");
            let mark = Mark { offset: 2 * lines_before, lines_before, unix_ms };
            writer.write_if_due(mark).await.unwrap();
        }

        let output = File::open(output).unwrap();
        let at = |from| {
            locate(&marks, &output, 0, from, 8).ok().map(|(line, times)| (line, times[0].unix_ms))
        };
        let expected = [(1, Some(5000)), (2, Some(5000)), (3, Some(9000)), (4, None)];
        assert_eq!([0, 3, 4, 7].map(at), expected.map(Some));

        std::fs::write(&marks, [0xff; 50]).unwrap();
        assert_eq!(at(3), None);
    }
}
