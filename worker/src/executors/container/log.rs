//! Copies a container's output from the log that the container engine keeps.
//!
//! Docker and Podman sometimes drop the last part of a log that is streamed with `follow`. So the
//! log is read again after the container has exited, and any missing part is appended. The `attach`
//! API does not have this problem, but it blocks the container whenever its output is not read.

use std::pin::pin;
use std::time::Duration;

use bollard::Docker;
use bollard::container::LogOutput;
use bollard::query_parameters::LogsOptionsBuilder;
use futures::StreamExt;
use tokio::time::sleep;

use crate::executors::log_copy::{FIRST_STREAM, LogCopier, SECOND_STREAM};

/// Delay before reconnecting if the log stream ends while the container is still running.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps copying new output from a container's log. Never returns.
pub(super) async fn follow<T>(
    docker: &Docker,
    id: &str,
    is_replaying: bool,
    copier: &mut LogCopier,
) -> T {
    // A followed log does not show where the output from before the adoption ends.
    if is_replaying {
        copy_remaining(docker, id, copier).await;
        copier.end_replay().await;
    }

    let follow = true;
    loop {
        read(docker, id, follow, copier).await;
        sleep(RECONNECT_INTERVAL).await;
    }
}

/// Copies the part of the log that has not been copied yet, without waiting for more.
pub(super) async fn copy_remaining(docker: &Docker, id: &str, copier: &mut LogCopier) {
    let follow = false;
    read(docker, id, follow, copier).await;
}

/// Passes the log to `copier`, from its start. With `follow`, also waits for new output.
async fn read(docker: &Docker, id: &str, follow: bool, copier: &mut LogCopier) {
    let options = LogsOptionsBuilder::default().follow(follow).stdout(true).stderr(true).build();
    let mut log = pin!(docker.logs(id, Some(options)));

    copier.rewind();
    while let Some(Ok(part)) = log.next().await {
        let is_stderr = matches!(part, LogOutput::StdErr { .. });
        let stream = if is_stderr { SECOND_STREAM } else { FIRST_STREAM };
        copier.push(stream, part.as_ref()).await;
    }
}
