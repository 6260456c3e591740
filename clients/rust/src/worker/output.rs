//! A bounded buffer for an attempt's output. It keeps the newest bytes, and tracks their offset in
//! the whole output.

use bytes::Bytes;
use sched_proto::worker::OutputChunk;

/// Maximum number of output bytes that are kept for a running attempt.
const KEPT_BYTES_MAX: usize = 64 * 1024;

/// Maximum length of a line. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 4 * 1024;

/// The newest output of one attempt.
#[derive(Debug, Default)]
pub(super) struct OutputBuffer {
    /// Number of output bytes that were written but have since been dropped.
    dropped: u64,
    kept: Vec<u8>,
    ended: bool,
}

impl OutputBuffer {
    /// Appends a line and a newline.
    pub(super) fn push_line(&mut self, line: &str) {
        let end = line.floor_char_boundary(LINE_BYTES_MAX);
        self.kept.extend_from_slice(line[..end].trim_end().as_bytes());
        self.kept.push(b'\n');

        // Drop half of the buffer at once, so that the remaining bytes rarely have to be moved.
        if self.kept.len() > KEPT_BYTES_MAX {
            let excess = self.kept.len() - KEPT_BYTES_MAX / 2;
            self.kept.drain(..excess);
            self.dropped += excess as u64;
        }
    }

    /// Marks the end of the output.
    pub(super) fn end(&mut self) {
        self.ended = true;
    }

    /// Returns the end of the output, at most `bytes` long.
    pub(super) fn tail(&self, bytes: usize) -> &[u8] {
        &self.kept[self.kept.len().saturating_sub(bytes)..]
    }

    /// Returns up to `limit` bytes of output, starting at `offset`. If the bytes at `offset` were
    /// already dropped, the result starts at the oldest byte that is still kept.
    pub(super) fn read(&self, offset: u64, limit: usize) -> OutputChunk {
        let written = self.dropped + self.kept.len() as u64;
        let offset = offset.clamp(self.dropped, written);

        // The offset lies within the buffer, so the cast cannot overflow.
        let from = (offset - self.dropped) as usize;
        let to = self.kept.len().min(from.saturating_add(limit));

        OutputChunk {
            offset,
            data: Bytes::copy_from_slice(&self.kept[from..to]),
            next_offset: self.dropped + to as u64,
            end: self.ended && to == self.kept.len(),
            ..OutputChunk::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_output_is_read_by_offset() {
        let mut output = OutputBuffer::default();
        output.push_line("one");
        output.push_line("two\n");
        let all = output.read(0, 100);
        assert_eq!((&all.data[..], all.next_offset, all.end), (&b"one\ntwo\n"[..], 8, false));
        assert_eq!(&output.read(4, 2).data[..], b"tw");
        output.end();
        assert!(
            output.read(8, 100).end && output.read(99, 100).end,
            "an offset beyond the end is its end"
        );
        assert!(!output.read(0, 3).end);
        assert_eq!(output.tail(4), b"two\n");
    }

    #[test]
    fn full_buffer_drops_old_output_and_advances_offset() {
        let mut output = OutputBuffer::default();
        let line = "x".repeat(2 * LINE_BYTES_MAX);
        for _ in 0..100 {
            output.push_line(&line);
        }
        assert!(output.kept.len() <= KEPT_BYTES_MAX);
        let piece = output.read(0, usize::MAX);
        assert!(piece.offset > 0, "what was dropped is jumped over");
        assert_eq!(piece.next_offset, 100 * (LINE_BYTES_MAX as u64 + 1));
    }
}
