//! Copies the log of a container or pod to an attempt's output, each byte once.
//!
//! After a reconnect, the log is read again from its start. Each such reading is a *pass*. The
//! copier counts the bytes of each stream, and skips those that an earlier pass has copied.
//!
//! A restarted worker that adopts a container copies the whole log again. The part that the
//! container has printed before is the *replay*. Its lines get no timestamps.

use tokio::sync::mpsc::{self, Sender};

use crate::output::OutputWriter;

/// Index of the stream with a container's stdout, or with the log of a pod's main container.
pub(super) const FIRST_STREAM: usize = 0;

/// Index of the stream with a container's stderr, or with the log of another container in the pod.
pub(super) const SECOND_STREAM: usize = 1;

/// Takes the chunks of a log, and passes their new bytes to [`copy_log`], which writes them.
pub(super) struct LogCopier {
    /// Number of bytes already copied to the attempt's output, for each stream.
    written: [usize; 2],
    /// Number of bytes read in the current pass over the log, for each stream.
    seen: [usize; 2],
    /// The chunks to write. `None` ends the replay.
    parts: Sender<Option<Vec<u8>>>,
}

impl LogCopier {
    /// Begins another pass over the log. If the start of the log was deleted since the previous
    /// pass, some new bytes are wrongly skipped.
    pub(super) fn rewind(&mut self) {
        self.seen = [0; 2];
    }

    /// Copies the bytes in `part` that have not been copied yet. Cancel-safe.
    pub(super) async fn push(&mut self, stream: usize, part: &[u8]) {
        let already_copied = self.written[stream] - self.seen[stream];
        let new_bytes = part.get(already_copied..).unwrap_or_default();
        if !new_bytes.is_empty() {
            let _ = self.parts.send(Some(new_bytes.to_vec())).await;
        }

        self.seen[stream] += part.len();
        self.written[stream] += new_bytes.len();
    }

    /// Calls [`OutputWriter::end_replay`] once the earlier chunks are written.
    pub(super) async fn end_replay(&self) {
        let _ = self.parts.send(None).await;
    }
}

/// Receives chunks from `read` and writes them to `output`, until `read` completes. Reading and
/// writing are separate futures, so that the read can be cancelled without cancelling a write.
/// After a cancelled write, it would be unknown how much of the chunk had reached the output.
pub(super) async fn copy_log<F: Future>(
    output: &mut OutputWriter,
    read: impl FnOnce(LogCopier) -> F,
) -> F::Output {
    let (sender, mut parts) = mpsc::channel(1);
    let reading = read(LogCopier { written: [0; 2], seen: [0; 2], parts: sender });
    let writing = async {
        while let Some(part) = parts.recv().await {
            match part {
                Some(part) => output.write(&part).await,
                None => output.end_replay(),
            }
        }
    };

    let (result, ()) = tokio::join!(reading, writing);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_byte_of_each_stream_is_written_once() {
        let (parts, mut copied) = mpsc::channel(8);
        let mut copier = LogCopier { written: [0; 2], seen: [0; 2], parts };
        for (pass, expected) in [
            (vec![(0, "one\n"), (1, "bad\n"), (0, "tw")], "one\nbad\ntw"),
            (vec![(0, "one\ntwo\n"), (1, "bad\n"), (1, "end\n")], "o\nend\n"),
            // The beginning of the log was deleted.
            (vec![(0, "two\n")], ""),
        ] {
            copier.rewind();
            for (stream, part) in pass {
                copier.push(stream, part.as_bytes()).await;
            }
            let new: Vec<u8> =
                std::iter::from_fn(|| copied.try_recv().ok().flatten()).flatten().collect();
            assert_eq!(new, expected.as_bytes());
        }
    }
}
