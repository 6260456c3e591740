//! Keeps the cause of a failure that lies before the end of a long output.
//!
//! The cluster stores only the tail of an output, and the rest is gone with its worker. Standard
//! output and standard error share one pipe, which keeps their order, so errors are recognized by
//! their words.

use std::sync::Arc;
use std::time::Duration;

use sched_core::RunId;
use sched_core::limits::OUTPUT_TAIL_BYTES_MAX;

use super::store::OutputStore;

/// A line with one of these texts, in any case, counts as an error.
const ERROR_WORDS: [&str; 12] = [
    "error",
    "fatal",
    "fail",
    "panic",
    "exception",
    "denied",
    "refused",
    "cannot",
    "unable to",
    "not found",
    "no such",
    "no space",
];

/// The error lines replace at most this much of the tail.
const LINES_BYTES_MAX: usize = OUTPUT_TAIL_BYTES_MAX / 4;

/// Longer lines are cut, so that one of them leaves room for others.
const LINE_BYTES_MAX: usize = 400;

/// Size of the pieces in which the output is read.
const READ_BYTES: usize = 256 * 1024;

const HEADING: &[u8] = b"[errors earlier in the output]\n";
const SEPARATOR: &[u8] = b"[the end of the output]\n";

/// Overwrites the beginning of a full `tail` with the first error lines that come before it.
pub(crate) async fn add_to_tail(
    store: &Arc<OutputStore>,
    run: RunId,
    attempt: u32,
    tail: &mut [u8],
) {
    if tail.len() < OUTPUT_TAIL_BYTES_MAX {
        return;
    }

    let mut search = Search::default();
    let mut offset = 0;
    while let Ok(chunk) = store.read(run, attempt, offset, READ_BYTES, Duration::ZERO).await {
        // The part of the tail that stays in any case need not be searched.
        let kept_bytes = (OUTPUT_TAIL_BYTES_MAX - LINES_BYTES_MAX) as u64;
        let bytes_left = chunk.size.saturating_sub(kept_bytes).saturating_sub(chunk.offset);
        let length = chunk.data.len().min(usize::try_from(bytes_left).unwrap_or(usize::MAX));
        if length == 0 || search.is_full {
            break;
        }

        search.read(&chunk.data[..length]);
        offset = chunk.next_offset;
    }

    if !search.found.is_empty() {
        let block = [HEADING, &search.found, SEPARATOR].concat();
        tail[..block.len()].copy_from_slice(&block);
    }
}

#[derive(Default)]
struct Search {
    /// The error lines, each with its line break.
    found: Vec<u8>,
    is_full: bool,
    /// The beginning of the line that is being read.
    line: Vec<u8>,
}

impl Search {
    fn read(&mut self, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let room = LINE_BYTES_MAX - self.line.len();
            self.line.extend(piece.iter().take(room).filter(|byte| **byte != b'\n'));
            if piece.ends_with(b"\n") {
                self.end_line();
            }
        }
    }

    fn end_line(&mut self) {
        let text = String::from_utf8_lossy(&self.line).to_ascii_lowercase();
        if ERROR_WORDS.iter().any(|word| text.contains(word)) {
            let block_bytes = HEADING.len() + self.found.len() + SEPARATOR.len();
            self.is_full |= block_bytes + self.line.len() >= LINES_BYTES_MAX;
            if !self.is_full {
                self.found.extend(&self.line);
                self.found.push(b'\n');
            }
        }
        self.line.clear();
    }
}
