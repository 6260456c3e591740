//! Writes the output of one attempt.
//!
//! Secrets are masked first. The bytes then go to the attempt's files, and into the *excerpt*: the
//! short part of the output that is sent to the leader with the attempt's result.
//!
//! A command or container can outlive the worker process. The worker then *detaches* its writer,
//! which leaves the output unfinished. The next worker process *replays* the output: it deletes the
//! stored files, and writes everything again from the attempt file or the container's log.

use std::collections::VecDeque;
use std::sync::Arc;

use sched_core::RunId;
use sched_core::limits::OUTPUT_TAIL_BYTES_MAX;
use tokio::fs::File;
use tokio::io::AsyncWriteExt;
use tokio::sync::watch;

use super::marks::{MARK_DISTANCE_BYTES, Mark, MarkWriter, count_line_ends};
use super::store::{OutputStore, Progress};
use super::{OutputId, SecretRedactor, create};

/// Maximum number of rotated files that an attempt keeps, besides its first file.
const ROTATED_FILES_MAX: usize = 2;

/// Writes the output of one attempt. Readers see it as it grows.
///
/// Writing never returns an error. If the disk fails, the writer logs one warning and stores no
/// more output in files. The excerpt that is sent with the attempt's result is still correct.
pub struct OutputWriter {
    id: OutputId,
    store: Arc<OutputStore>,
    progress: watch::Sender<Progress>,

    /// `None` before the first byte, after [`skip`](Self::skip), and after a failed write.
    file: Option<CurrentFile>,
    /// Offset of the next byte: the total number of bytes written or skipped.
    len: u64,
    /// Bytes that are still on disk.
    kept: u64,
    /// The rotated files that are still on disk, oldest first.
    rotated_files: VecDeque<RotatedFile>,

    /// Writes the line numbers and timestamps for the current output file.
    marks: MarkWriter,
    /// Total number of newlines written.
    lines: u64,
    /// Whether earlier output is being written again after a worker restart. Such output gets no
    /// timestamps, because the original times are unknown.
    is_replaying: bool,

    excerpt: ReportedOutput,
    /// Whether a write has failed. Later output is then not stored in files.
    failed: bool,
    /// Masks secrets in the output.
    mask: Option<SecretRedactor>,
    /// Whether the attempt keeps running without this process. If so, the next worker process will
    /// continue writing the attempt's output.
    is_detached: bool,
}

/// The output file that is being written.
struct CurrentFile {
    file: File,
    /// Offset in the output at which the file will be full.
    end: u64,
}

/// An output file after the first.
struct RotatedFile {
    /// Offset in the output at which the file begins.
    start: u64,
    size: u64,
}

impl OutputWriter {
    /// Creates the writer for an attempt. No file is created until the first byte is written.
    pub fn new(store: &Arc<OutputStore>, run: RunId, attempt: u32) -> Self {
        let id = OutputId { run, attempt };
        let progress = watch::Sender::new(Progress::default());
        store.on_attempt_started(id, progress.subscribe());

        Self {
            id,
            store: store.clone(),
            progress,
            file: None,
            len: 0,
            kept: 0,
            rotated_files: VecDeque::new(),
            excerpt: ReportedOutput::default(),
            marks: MarkWriter::default(),
            lines: 0,
            is_replaying: false,
            failed: false,
            mask: None,
            is_detached: false,
        }
    }

    /// Replaces secrets in everything that is written from now on.
    pub(crate) fn set_secret_mask(&mut self, secrets: SecretRedactor) {
        self.mask = Some(secrets);
    }

    /// Masks the attempt's secrets in bytes that are not part of the output stream.
    pub(crate) fn redact(&self, bytes: Vec<u8>) -> Vec<u8> {
        match &self.mask {
            Some(mask) => mask.redact_other(&bytes),
            None => bytes,
        }
    }

    /// Deletes the output that was stored for this attempt before the worker restarted, and
    /// begins the replay. The caller then writes the whole output again, and calls
    /// [`end_replay`](Self::end_replay).
    pub(crate) async fn delete_previous_output(&mut self) {
        self.is_replaying = true;

        let store = self.store.clone();
        let id = self.id;
        let deleted =
            tokio::task::spawn_blocking(move || super::read::delete(&store.root, id)).await;
        if let Ok(Err(error)) = deleted {
            tracing::warn!(
                run = %id.run,
                attempt = id.attempt,
                %error,
                "the earlier output of an attempt cannot be deleted"
            );
        }
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.is_replaying
    }

    /// Call this when an attempt's earlier output has been copied again after a worker restart. The
    /// copied lines get no timestamps, but lines written after this call do.
    pub(crate) fn end_replay(&mut self) {
        self.is_replaying = false;
    }

    /// Advances the offset past output that was lost, so that later output keeps its original
    /// offsets.
    pub(crate) fn skip(&mut self, bytes: u64) {
        if bytes > 0 {
            self.len += bytes;
            // A file holds consecutive offsets, so the output after the gap needs a new file.
            self.file = None;
        }
    }

    /// Returns whether nothing was written. Always returns `false` if the attempt has secrets,
    /// because the masking may still be buffering bytes.
    pub(crate) fn is_empty(&self) -> bool {
        self.excerpt.bytes.is_empty() && self.mask.is_none()
    }

    /// Drops the writer without marking the output as ended, because the next worker process will
    /// continue it.
    pub(crate) fn detach(mut self) {
        self.is_detached = true;
    }

    /// Selects the start of the output, instead of its end, as the excerpt that is reported with
    /// the attempt's result. For an HTTP response, the start is more useful.
    pub fn keep_head_for_report(&mut self) {
        self.excerpt.keeps_start = true;
    }

    /// Masks secrets in `bytes`, and appends the result to the output.
    pub async fn write(&mut self, bytes: &[u8]) {
        match &mut self.mask {
            Some(mask) => {
                let masked = mask.redact_chunk(bytes);
                self.write_masked(&masked).await;
            }
            None => self.write_masked(bytes).await,
        }
    }

    /// Appends bytes whose secrets are already masked, for example by [`redact`](Self::redact).
    pub(crate) async fn write_masked(&mut self, bytes: &[u8]) {
        self.excerpt.push(bytes);
        if self.failed {
            return;
        }

        if let Err(error) = self.append(bytes).await {
            self.failed = true;
            self.file = None;
            tracing::warn!(
                run = %self.id.run,
                attempt = self.id.attempt,
                %error,
                "output cannot be written; the rest is dropped"
            );
        }

        self.progress.send_modify(|progress| progress.len = self.len);
    }

    /// Ends the output. Returns the excerpt that is sent to the leader with the attempt's result.
    pub async fn finish(mut self) -> Vec<u8> {
        if let Some(mut mask) = self.mask.take() {
            self.write_masked(&mask.finish()).await;
        }
        std::mem::take(&mut self.excerpt).into_bytes()
    }

    /// Appends bytes to the output files. Begins a new file whenever the current one is full.
    async fn append(&mut self, mut bytes: &[u8]) -> std::io::Result<()> {
        while !bytes.is_empty() {
            let needs_new_file = self.file.as_ref().is_none_or(|current| current.end == self.len);
            if needs_new_file {
                let next = self.next_file().await?;
                self.file = Some(next);
                self.marks = MarkWriter::new(self.id.marks_path(&self.store.root, self.len));
            }
            let Some(CurrentFile { file, end }) = &mut self.file else {
                return Ok(());
            };

            // Write only as much as fits into the file, and at most the distance between two marks.
            let part_bytes_max = (*end - self.len).min(MARK_DISTANCE_BYTES);
            let part_bytes = usize::try_from(part_bytes_max).unwrap_or(usize::MAX).min(bytes.len());
            let (part, rest) = bytes.split_at(part_bytes);

            let unix_ms = if self.is_replaying {
                None
            } else {
                Some(self.store.clock.wall_clock_time().as_millis())
            };
            let mark = Mark { offset: self.len, lines_before: self.lines, unix_ms };
            self.marks.write_if_due(mark).await?;
            self.lines += count_line_ends(part);

            file.write_all(part).await?;
            // tokio buffers writes. Without a flush, a reader could find fewer bytes than `len`.
            file.flush().await?;

            let written = part.len() as u64;
            self.len += written;
            self.kept += written;
            if let Some(rotated) = self.rotated_files.back_mut() {
                rotated.size += written;
            }
            bytes = rest;
        }
        Ok(())
    }

    /// Creates the next output file. If there are two rotated files already, deletes the older one.
    async fn next_file(&mut self) -> std::io::Result<CurrentFile> {
        let root = &self.store.root;
        let limits = &self.store.limits;
        if self.len == 0 {
            let file = create(self.id.first_file_path(root)).await?;
            return Ok(CurrentFile { file, end: limits.first_file_bytes() });
        }

        if self.rotated_files.len() == ROTATED_FILES_MAX
            && let Some(oldest) = self.rotated_files.pop_front()
        {
            tokio::fs::remove_file(self.id.rotated_file_path(root, oldest.start)).await?;
            tokio::fs::remove_file(self.id.marks_path(root, oldest.start)).await?;
            self.kept -= oldest.size;
        }

        let file = create(self.id.rotated_file_path(root, self.len)).await?;
        self.rotated_files.push_back(RotatedFile { start: self.len, size: 0 });
        Ok(CurrentFile { file, end: self.len + limits.rotated_file_bytes() })
    }
}

impl Drop for OutputWriter {
    /// Marks the output as ended even if `finish` was not called, so that no reader waits for ever.
    fn drop(&mut self) {
        if self.is_detached {
            self.store.on_attempt_detached(self.progress.clone());
            return;
        }

        self.store.on_attempt_ended(self.id, self.kept);
        self.progress.send_modify(|progress| progress.ended = true);
    }
}

/// The excerpt of the output that is sent to the leader with the attempt's result.
#[derive(Default)]
struct ReportedOutput {
    bytes: VecDeque<u8>,
    /// Whether to keep the start of the output instead of the end.
    keeps_start: bool,
}

impl ReportedOutput {
    /// Adds output to the excerpt, and drops the bytes that exceed its size limit.
    fn push(&mut self, output: &[u8]) {
        if self.keeps_start {
            let bytes_left = OUTPUT_TAIL_BYTES_MAX - self.bytes.len();
            self.bytes.extend(&output[..bytes_left.min(output.len())]);
            return;
        }

        let output = &output[output.len().saturating_sub(OUTPUT_TAIL_BYTES_MAX)..];
        let excess = (self.bytes.len() + output.len()).saturating_sub(OUTPUT_TAIL_BYTES_MAX);
        self.bytes.drain(..excess);
        self.bytes.extend(output);
    }

    fn into_bytes(self) -> Vec<u8> {
        self.bytes.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_keeps_last_bytes_or_first_bytes_on_request() {
        let max = OUTPUT_TAIL_BYTES_MAX;
        let all: Vec<u8> = (0..max * 2 + 77).map(|i| (i % 251) as u8).collect();
        for step in [1, 7, 4096, max, max + 1, all.len()] {
            let mut end = ReportedOutput::default();
            let mut start = ReportedOutput { keeps_start: true, ..ReportedOutput::default() };
            for part in all.chunks(step) {
                end.push(part);
                start.push(part);
            }
            assert_eq!(end.into_bytes(), all[all.len() - max..], "by {step}");
            assert_eq!(start.into_bytes(), all[..max], "by {step}");
        }
    }
}
