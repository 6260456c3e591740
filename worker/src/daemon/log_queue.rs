//! Writes the log in a thread of its own, so that a daemon goes on if its log output hangs.
//!
//! Standard error may be a file on a frozen disk, or a pipe that nothing reads. A thread that
//! logged there would stop at its next line, and soon the whole daemon with it. Lines that find the
//! queue full are dropped, and a later line says how many.
//!
//! A warning or an error may be the last line before the process exits. So its thread waits a
//! moment for it to be written, unless the output is known to hang.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Maximum size of the lines that wait.
const QUEUE_BYTES_MAX: usize = 1024 * 1024;

/// How long a thread waits for its warning or error to be written. It may be the thread of
/// consensus.
const IMPORTANT_LINE_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a daemon that exits waits for its last lines.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The lines on their way to the log's output. Clones share the queue.
#[derive(Clone, Default)]
pub(super) struct LogQueue(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when a line is queued, and when lines are written.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: Vec<u8>,
    /// Numbers of the lines that were ever queued and written.
    queued_lines: u64,
    written_lines: u64,
    /// Number of lines that were dropped since the last write.
    dropped_lines: u64,
    /// Whether a thread has waited in vain since the last write.
    hangs: bool,
}

impl LogQueue {
    /// Starts the thread that writes to `output`. It runs until the process exits.
    pub(super) fn start(output: impl Write + Send + 'static) -> Self {
        let queue = Self::default();
        let shared = queue.0.clone();
        // A process that cannot start its second thread fails at its next one, with an error.
        let _ = std::thread::Builder::new()
            .name("log".into())
            .spawn(move || shared.write_all_to(output));
        queue
    }
}

impl Shared {
    fn write_all_to(&self, mut output: impl Write) {
        let mut state = self.state.lock();
        loop {
            self.changed.wait_while(&mut state, |state| state.waiting.is_empty());
            let lines = std::mem::take(&mut state.waiting);
            let queued_lines = state.queued_lines;
            let dropped_lines = std::mem::take(&mut state.dropped_lines);

            MutexGuard::unlocked(&mut state, || {
                // A failure cannot be reported, because the report would go to the same output.
                let _ = output.write_all(&lines);
                if dropped_lines > 0 {
                    tracing::info!(dropped_lines, "the log's output has hung");
                }
            });

            state.written_lines = queued_lines;
            state.hangs = false;
            self.changed.notify_all();
        }
    }

    fn push(&self, line: &[u8]) {
        let mut state = self.state.lock();
        if state.waiting.len() >= QUEUE_BYTES_MAX {
            state.dropped_lines += 1;
            return;
        }

        state.waiting.extend_from_slice(line);
        state.queued_lines += 1;
        self.changed.notify_all();
    }

    /// Waits until all lines so far are written, or the time is over.
    fn wait_for_output(&self, state: &mut MutexGuard<'_, State>, timeout: Duration) {
        let lines = state.queued_lines;
        let wait = self.changed.wait_while_for(state, |state| state.written_lines < lines, timeout);
        state.hangs |= wait.timed_out();
    }
}

/// Takes one line of the log.
pub(super) struct LineWriter<'a> {
    shared: &'a Shared,
    is_important: bool,
}

impl Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.shared.push(line);

        let mut state = self.shared.state.lock();
        if self.is_important && !state.hangs {
            self.shared.wait_for_output(&mut state, IMPORTANT_LINE_TIMEOUT);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> Self::Writer {
        LineWriter { shared: &self.0, is_important: false }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        LineWriter { shared: &self.0, is_important: *event.level() <= Level::WARN }
    }
}

/// Waits for the last lines of the log when it is dropped.
#[must_use]
pub struct LogFlusher(pub(super) LogQueue);

impl Drop for LogFlusher {
    fn drop(&mut self) {
        let shared = &self.0.0;
        shared.wait_for_output(&mut shared.state.lock(), EXIT_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn lines_beyond_the_limit_are_dropped_while_the_output_hangs() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer);

        let line = format!("{}\n", "x".repeat(1023));
        for _ in 0..4 * QUEUE_BYTES_MAX / line.len() {
            LineWriter { shared: &queue.0, is_important: true }.write_all(line.as_bytes()).unwrap();
        }
        let state = queue.0.state.lock();
        assert_eq!(state.waiting.len(), QUEUE_BYTES_MAX);
        assert!(state.dropped_lines > 0);

        // All that were queued arrive once the output moves again.
        let queued_lines = state.queued_lines as usize;
        drop(state);
        let lines = BufReader::new(reader).lines().take(queued_lines);
        assert!(lines.map(Result::unwrap).all(|read| read == line.trim_end()));
    }
}
