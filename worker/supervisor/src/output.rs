//! Copies a run's output from its processes to the attempt file and to the worker.
//!
//! ```text
//! processes -- pipe -->  supervisor -- without secrets -->  attempt file, for a later worker
//!                                   -- pipe ------------->  the worker, while it lives
//! ```
//!
//! If the worker reads slowly, the processes have to wait, as with any pipe. If the worker has
//! died, they do not wait for it.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Write};
use std::os::fd::OwnedFd;

use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, ioctl_fionbio, read, write};

use crate::attempt::{Appender, AttemptFile, CHUNK_BYTES};
use crate::mask::SecretRedactor;

/// Maximum number of reads from the output pipe after a run has ended. This is enough to empty the
/// largest pipe that an unprivileged process can create. The limit is needed because leftover
/// processes may keep writing.
const FINAL_READS_MAX: usize = 32;

/// Copies the output of a run to the attempt file and to the worker.
pub(crate) struct Output<'a> {
    file: &'a AttemptFile,
    appender: Appender,
    redactor: Option<SecretRedactor>,
    /// The pipe from the run's processes. It is `None` once they have all closed it.
    source: Option<PipeReader>,
    /// The pipe to the worker, or `None` once the worker has closed its end.
    worker: Option<OwnedFd>,
    /// Bytes that the worker has not taken yet.
    pending: Vec<u8>,
}

impl<'a> Output<'a> {
    /// Creates the output copier. Also returns the pipe end to which the run's process writes.
    pub(crate) fn new(
        file: &'a AttemptFile,
        worker: Option<OwnedFd>,
        secrets: &[Vec<u8>],
    ) -> io::Result<(Self, PipeWriter)> {
        let (source, sink) = io::pipe()?;
        // Make the pipe non-blocking. A run's process could also open the pipe for reading, and
        // empty it just after `poll` has reported data. A blocking read in the supervisor would
        // then hang.
        ioctl_fionbio(&source, true)?;
        if let Some(worker) = &worker {
            ioctl_fionbio(worker, true)?;
        }

        let redactor = if secrets.is_empty() {
            None
        } else {
            Some(SecretRedactor::new(secrets.iter().map(Vec::as_slice)))
        };
        let output = Self {
            file,
            appender: Appender::default(),
            redactor,
            source: Some(source),
            worker,
            pending: Vec::new(),
        };
        Ok((output, sink))
    }

    /// Whether all processes have closed the output.
    pub(crate) fn is_closed(&self) -> bool {
        self.source.is_none()
    }

    /// Returns the file descriptor and event to poll for before calling
    /// [`transfer_next_chunk`](Self::transfer_next_chunk).
    pub(crate) fn poll_fd(&self) -> Option<PollFd<'_>> {
        match &self.worker {
            Some(worker) if !self.pending.is_empty() => Some(PollFd::new(worker, PollFlags::OUT)),
            _ => self.source.as_ref().map(|source| PollFd::new(source, PollFlags::IN)),
        }
    }

    /// Copies one chunk of output. Call this only after the event from `poll_fd` has occurred.
    pub(crate) fn transfer_next_chunk(&mut self) {
        if self.pending.is_empty() {
            self.read_and_store_chunk();
        }

        if let Some(worker) = &self.worker
            && !self.pending.is_empty()
        {
            match write(worker, &self.pending) {
                Ok(count) => {
                    self.pending.drain(..count);
                }
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(_) => self.worker = None,
            }
        }

        if self.worker.is_none() {
            self.pending.clear();
        }
    }

    /// Reads one chunk from the run's processes, and stores it in the attempt file and `pending`.
    fn read_and_store_chunk(&mut self) {
        let Some(source) = &self.source else { return };

        let mut chunk = Vec::with_capacity(CHUNK_BYTES);
        match read(source, spare_capacity(&mut chunk)) {
            Err(Errno::AGAIN | Errno::INTR) => {}
            Ok(0) | Err(_) => self.source = None,
            Ok(_) => self.store_and_queue(&chunk),
        }
    }

    /// Appends `bytes` to the attempt file with secrets masked, and to `pending` unchanged. The
    /// worker that has started the run masks its secrets itself, but a later worker would not know
    /// them.
    fn store_and_queue(&mut self, bytes: &[u8]) {
        match &mut self.redactor {
            Some(redactor) => self.appender.append(self.file, &redactor.redact_chunk(bytes)),
            None => self.appender.append(self.file, bytes),
        }
        self.pending.extend_from_slice(bytes);
    }

    /// Copies the output that is left in the pipe to the attempt file, and then appends the
    /// supervisor's `note`.
    pub(crate) fn copy_remaining(&mut self, note: &str) {
        for _ in 0..FINAL_READS_MAX {
            if !self.is_source_ready() {
                break;
            }
            self.read_and_store_chunk();
        }

        self.store_and_queue(note.as_bytes());
        if let Some(mut redactor) = self.redactor.take() {
            self.appender.append(self.file, &redactor.finish());
        }
    }

    /// Whether the pipe from the run's processes has data or has just been closed. Does not wait.
    fn is_source_ready(&self) -> bool {
        let Some(source) = &self.source else { return false };

        let mut pipe = [PollFd::new(source, PollFlags::IN)];
        let no_wait = Timespec::default();
        poll(&mut pipe, Some(&no_wait)) == Ok(1)
    }

    /// Returns the pipe from the run's processes, unless they have all closed it.
    pub(crate) fn take_source(&mut self) -> Option<PipeReader> {
        self.source.take()
    }

    /// Writes the pending output to the worker, and closes the pipe. Blocks until the write
    /// completes or the worker has died.
    pub(crate) fn close(self) {
        let Some(worker) = self.worker else { return };
        if self.pending.is_empty() {
            return;
        }

        let is_blocking = ioctl_fionbio(&worker, false).is_ok();
        if is_blocking {
            let _ = File::from(worker).write_all(&self.pending);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pipe_that_a_process_has_emptied_does_not_block_the_supervisor() {
        let file = AttemptFile::from(tempfile::tempfile().unwrap());
        let (_reader, worker) = io::pipe().unwrap();
        let (mut output, _sink) = Output::new(&file, Some(worker.into()), &[]).unwrap();
        output.transfer_next_chunk();
        assert!(!output.is_closed());
    }
}
