//! The output of a container, from the log of its engine.
//!
//! Both engines sometimes drop the end of a log that is followed. So it is read again after the end of the container, and what is new is
//! appended. `attach` would not need that, but stops the container while its output is not read.

use crate::executors::written::{OUTPUT_STREAM_COUNT, WrittenOffsets};
use crate::output::OutputWriter;
use bollard::Docker;
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures::StreamExt;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::time::sleep;

/// Pause before a log that has ended too early is followed again.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// How much of a container's output is written: its standard output, and its errors.
#[derive(Default)]
pub(super) struct ContainerLogCopier {
    written: WrittenOffsets,
}

impl ContainerLogCopier {
    /// Writes the log as it grows, until `end`, and returns what that returns.
    pub(super) async fn follow<T>(
        &mut self,
        docker: &Docker,
        id: &str,
        output: &mut OutputWriter,
        end: impl Future<Output = T>,
    ) -> T {
        let (parts, new) = mpsc::channel(1);
        let reading = async move {
            tokio::select! {
                ended = end => ended,
                never = self.follow_forever(docker, id, &parts) => never,
            }
        };
        write_parts(output, new, reading).await
    }

    /// Writes what is new in the log.
    pub(super) async fn copy_remaining(&mut self, docker: &Docker, id: &str, output: &mut OutputWriter) {
        let (parts, new) = mpsc::channel(1);
        let reading = async move { self.read(docker, id, false, &parts).await };
        write_parts(output, new, reading).await;
    }

    async fn follow_forever<T>(&mut self, docker: &Docker, id: &str, parts: &Sender<Vec<u8>>) -> T {
        loop {
            self.read(docker, id, true, parts).await;
            sleep(RECONNECT_INTERVAL).await;
        }
    }

    async fn read(&mut self, docker: &Docker, id: &str, follow: bool, parts: &Sender<Vec<u8>>) {
        let options = LogsOptionsBuilder::default().follow(follow).stdout(true).stderr(true).build();
        let mut seen = [0; OUTPUT_STREAM_COUNT];
        let mut log = pin!(docker.logs(id, Some(options)));
        while let Some(Ok(part)) = log.next().await {
            // Before it counts as written: reading may be given up here.
            let Ok(place) = parts.reserve().await else { return };
            let stream = usize::from(matches!(part, LogOutput::StdErr { .. }));
            let new = self.written.skip_written(stream, &mut seen, part.as_ref());
            if !new.is_empty() {
                place.send(new.to_vec());
            }
        }
    }
}

/// Writes the parts that `reading` sends, until it has ended. Reading can be given up at any time, but not a write: it would be unknown how
/// much of the part is in the output.
pub(in crate::executors) async fn write_parts<T>(
    output: &mut OutputWriter,
    mut parts: Receiver<Vec<u8>>,
    reading: impl Future<Output = T>,
) -> T {
    let writing = async {
        while let Some(part) = parts.recv().await {
            output.write(&part).await;
        }
    };
    tokio::join!(reading, writing).0
}
