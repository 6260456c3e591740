//! The output of a container, from the log of its engine.
//!
//! Both engines sometimes drop the end of a log that is followed. So it is read again after the end of the container, and what is new is
//! appended. `attach` would not need that, but stops the container while its output is not read.

use crate::executors::written::{OUTPUT_STREAM_COUNT, WrittenOffsets, copy_log, copy_log_until};
use crate::output::OutputWriter;
use bollard::Docker;
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures::StreamExt;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::sleep;

/// Pause before a log that has ended too early is followed again.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Copies the log of a container to the attempt's output, and remembers how much it has copied.
#[derive(Default)]
pub(super) struct ContainerLogCopier {
    written: WrittenOffsets,
}

impl ContainerLogCopier {
    /// Copies the log as it grows until `end` completes, and returns the result of `end`.
    pub(super) async fn follow<T>(
        &mut self,
        docker: &Docker,
        id: &str,
        output: &mut OutputWriter,
        end: impl Future<Output = T>,
    ) -> T {
        copy_log_until(output, end, |parts| async move {
            loop {
                self.read(docker, id, true, &parts).await;
                sleep(RECONNECT_INTERVAL).await;
            }
        })
        .await
    }

    /// Writes what is new in the log.
    pub(super) async fn copy_remaining(&mut self, docker: &Docker, id: &str, output: &mut OutputWriter) {
        copy_log(output, |parts| async move { self.read(docker, id, false, &parts).await }).await;
    }

    async fn read(&mut self, docker: &Docker, id: &str, follow: bool, parts: &Sender<Vec<u8>>) {
        let options = LogsOptionsBuilder::default().follow(follow).stdout(true).stderr(true).build();
        let mut seen = [0; OUTPUT_STREAM_COUNT];
        let mut log = pin!(docker.logs(id, Some(options)));
        while let Some(Ok(part)) = log.next().await {
            // Reserve space before the part is counted as written, because this future may be cancelled while it waits.
            let Ok(place) = parts.reserve().await else { return };
            let stream = usize::from(matches!(part, LogOutput::StdErr { .. }));
            let new = self.written.skip_written(stream, &mut seen, part.as_ref());
            if !new.is_empty() {
                place.send(new.to_vec());
            }
        }
    }
}
