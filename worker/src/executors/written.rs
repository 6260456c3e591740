//! Copies the log of a container or pod to an attempt's output. After a reconnect, the log is read again from its start, so the bytes that
//! were already copied are skipped.

use crate::output::OutputWriter;
use tokio::sync::mpsc::{self, Sender};

/// Number of output streams: stdout and stderr.
pub(super) const OUTPUT_STREAM_COUNT: usize = 2;

/// Number of bytes already copied to the attempt's output, for stdout and for stderr.
#[derive(Default)]
pub(super) struct WrittenOffsets([u64; OUTPUT_STREAM_COUNT]);

impl WrittenOffsets {
    /// Returns the bytes in `part` that have not been copied to the output yet. `seen` counts, for each stream, the bytes read so far in
    /// the current pass over the log. If the start of the log was deleted since the previous pass, some new bytes are wrongly skipped.
    pub(super) fn skip_written<'a>(
        &mut self,
        stream: usize,
        seen: &mut [u64; OUTPUT_STREAM_COUNT],
        part: &'a [u8],
    ) -> &'a [u8] {
        let known = self.0[stream].saturating_sub(seen[stream]);
        let known = usize::try_from(known).unwrap_or(usize::MAX).min(part.len());
        let new = &part[known..];
        seen[stream] += part.len() as u64;
        self.0[stream] += new.len() as u64;
        new
    }
}

/// Receives chunks from `read` and writes them to `output`, until `read` completes. Reading and writing are separate futures, so that the
/// read can be cancelled without cancelling a write. After a cancelled write, it would be unknown how much of the chunk had reached the
/// output. An empty chunk [ends a replay](OutputWriter::end_replay).
pub(super) async fn copy_log<F: Future>(
    output: &mut OutputWriter,
    read: impl FnOnce(Sender<Vec<u8>>) -> F,
) -> F::Output {
    let (sender, mut parts) = mpsc::channel(1);
    let reading = read(sender);
    let writing = async {
        while let Some(part) = parts.recv().await {
            if part.is_empty() {
                output.end_replay();
            }
            output.write(&part).await;
        }
    };
    tokio::join!(reading, writing).0
}

/// Like [`copy_log`], for a reader that never ends. Cancels the reader when `end` completes, and returns the result of `end`.
pub(super) async fn copy_log_until<T, F: Future<Output = T>>(
    output: &mut OutputWriter,
    end: impl Future<Output = T>,
    follow: impl FnOnce(Sender<Vec<u8>>) -> F,
) -> T {
    copy_log(output, |parts| async move {
        tokio::select! {
            ended = end => ended,
            never = follow(parts) => never,
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_of_each_stream_is_written_once() {
        let mut written = WrittenOffsets::default();
        let mut read = |parts: &[(usize, &str)]| {
            let mut seen = [0; OUTPUT_STREAM_COUNT];
            let new =
                parts.iter().map(|(stream, part)| written.skip_written(*stream, &mut seen, part.as_bytes()).to_vec());
            String::from_utf8(new.flatten().collect()).unwrap()
        };
        assert_eq!(read(&[(0, "one\n"), (1, "bad\n"), (0, "tw")]), "one\nbad\ntw");
        assert_eq!(read(&[(0, "one\ntwo\n"), (1, "bad\n"), (1, "end\n")]), "o\nend\n");
        assert_eq!(read(&[(0, "two\n")]), "", "its beginning was deleted");
    }
}
