//! Copies a container's output from the log that the container engine keeps.
//!
//! Docker and Podman sometimes drop the last part of a log that is streamed with `follow`. So the log is read again after the container has
//! exited, and any missing part is appended. The `attach` API does not have this problem, but it blocks the container whenever nobody reads
//! its output.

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

/// Delay before reconnecting if the log stream ends while the container is still running.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Copies the log of a container to the attempt's output, and remembers how much it has copied.
#[derive(Default)]
pub(super) struct ContainerLogCopier {
    written: WrittenOffsets,
}

impl ContainerLogCopier {
    /// Keeps copying new log data to `output` until the future `end` completes. Returns that future's result.
    pub(super) async fn follow<T>(
        &mut self,
        docker: &Docker,
        id: &str,
        output: &mut OutputWriter,
        end: impl Future<Output = T>,
    ) -> T {
        let is_replaying = output.is_replaying();
        copy_log_until(output, end, |parts| async move {
            // A followed log does not show where the output from before the adoption ends.
            if is_replaying {
                self.read(docker, id, false, &parts).await;
                let _ = parts.send(Vec::new()).await;
            }
            loop {
                self.read(docker, id, true, &parts).await;
                sleep(RECONNECT_INTERVAL).await;
            }
        })
        .await
    }

    /// Copies the part of the log that has not been copied yet.
    pub(super) async fn copy_remaining(&mut self, docker: &Docker, id: &str, output: &mut OutputWriter) {
        copy_log(output, |parts| async move { self.read(docker, id, false, &parts).await }).await;
    }

    async fn read(&mut self, docker: &Docker, id: &str, follow: bool, parts: &Sender<Vec<u8>>) {
        let options = LogsOptionsBuilder::default().follow(follow).stdout(true).stderr(true).build();
        let mut seen = [0; OUTPUT_STREAM_COUNT];
        let mut log = pin!(docker.logs(id, Some(options)));
        while let Some(Ok(part)) = log.next().await {
            // Reserve a slot in the channel before counting the chunk as written. Otherwise the chunk would be lost if this future were
            // cancelled while it waits for the slot.
            let Ok(place) = parts.reserve().await else { return };
            let stream = usize::from(matches!(part, LogOutput::StdErr { .. }));
            let new = self.written.skip_written(stream, &mut seen, part.as_ref());
            if !new.is_empty() {
                place.send(new.to_vec());
            }
        }
    }
}
