//! Scheduled backups are tasks in the queue `sched.node`. The nodes' built-in workers execute them.
//!
//! ```sh
//! schedcli enqueue --name backup --cron '0 3 * * *' --queue sched.node --payload '{"backup": "s3://bucket/sched", "keep": 7}'
//! ```
//!
//! Like any other task, a backup task has a schedule, retries, notifications and a history.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use futures::StreamExt;
use futures::future::BoxFuture;
use sched_client::worker::stop::StopSignal;
use sched_core::run::queue::NODE_QUEUE;
use sched_proto::action::Action;
use sched_proto::convert::worker::Assignment;
use sched_proto::v1::{BackupEnd, BackupRequest};
use sched_worker::executors::{Executor, Outcome};
use sched_worker::output::OutputWriter;
use serde::Deserialize;
use tower::BoxError;

use super::store::Store;
use super::{ChunkStream, open_backup_stream};
use crate::auth::{internal_caller, internal_request};
use crate::shared::{SharedNodeState, offload};

/// Number of backups to keep if the task's payload does not set `keep`.
const KEEP_DEFAULT: usize = 7;

/// The payload of a backup task.
#[derive(Deserialize, Debug)]
#[serde(deny_unknown_fields)]
struct BackupPayload {
    /// Absolute folder, or `s3://BUCKET/FOLDER`.
    backup: String,
    /// Number of backups to keep.
    keep: Option<usize>,
    /// Leaves out the cluster key.
    #[serde(default)]
    without_key: bool,
    /// Path of a file that contains the passphrase for encrypting the cluster key. The file must
    /// exist on every node.
    passphrase_file: Option<PathBuf>,
}

/// Executes the cluster's own tasks, that is, scheduled backups. The reference is weak to avoid a
/// cycle, because the node's services own the worker.
pub(crate) struct ClusterTaskExecutor(pub(crate) Weak<SharedNodeState>);

impl Executor for ClusterTaskExecutor {
    fn execute<'a>(
        &'a self,
        assignment: &'a Assignment,
        stop: &'a mut StopSignal,
        output: &'a mut OutputWriter,
    ) -> BoxFuture<'a, Outcome> {
        Box::pin(async move {
            let (Some(shared), Action::Worker(work)) = (self.0.upgrade(), &assignment.action)
            else {
                return Outcome::failure("the node is stopping");
            };
            // A backup contains the cluster key, so accept jobs only from the node queue, to which
            // only admins can submit.
            if work.queue != NODE_QUEUE {
                return Outcome::failure(format!("a node serves only the queue {NODE_QUEUE}"));
            }
            let order = match serde_json::from_slice::<BackupPayload>(&work.payload) {
                Ok(order) => order,
                Err(error) => {
                    let example =
                        r#"expected for example {"backup": "/var/backups/sched", "keep": 7}"#;
                    return Outcome::failure(format!("payload: {error}; {example}"));
                }
            };
            output.keep_head_for_report();
            tokio::select! {
                done = back_up(&shared, &order) => match done {
                    Ok(text) => {
                        output.write(text.as_bytes()).await;
                        Outcome::success()
                    }
                    Err(problem) => Outcome::failure(problem.to_string()),
                },
                () = stop.requested() => Outcome::stopped(),
            }
        })
    }
}

/// Makes a backup, then deletes old backups. Returns a summary for the run's output.
async fn back_up(shared: &Arc<SharedNodeState>, order: &BackupPayload) -> Result<String, BoxError> {
    let request = BackupRequest {
        without_key: order.without_key,
        passphrase: read_passphrase(order.passphrase_file.as_deref()).await?.into(),
    };
    let to = order.backup.clone();
    let cluster = shared.cluster_id();
    // Open the store on another thread, because the call blocks if the folder is on an unresponsive
    // file server.
    let store = offload(move || Store::open(&to, &cluster)).await;
    let store = store.map_err(message)??;
    // Use the cluster's time in the backup's name, because pruning relies on the time in the name
    // and this node's clock may be wrong. If there is no quorum, the read barrier fails and the
    // time may be slightly behind.
    let _ = shared.replica.read_barrier().await;
    let now = shared.metadata().now;
    let name = store.backup_name(now.as_millis());
    let caller = internal_caller(shared)?;
    let chunks = open_backup_stream(shared, caller, internal_request(shared, request), false)
        .await
        .map_err(message)?;
    let end = upload_backup(&store, &name, chunks).await?;
    let gone = store.prune(&name, order.keep.unwrap_or(KEEP_DEFAULT).max(1)).await?;
    let mut text = format!("{}/{name}: {} bytes\n", order.backup.trim_end_matches('/'), end.bytes);
    for name in gone {
        text += &format!("deleted {name}\n");
    }
    Ok(text)
}

fn message(status: tonic::Status) -> String {
    status.message().to_owned()
}

/// Reads the passphrase from `file`. Returns an empty passphrase if `file` is `None`.
async fn read_passphrase(file: Option<&Path>) -> Result<Vec<u8>, String> {
    let Some(file) = file else { return Ok(Vec::new()) };
    let read = tokio::fs::read(file).await;
    let read = read.map_err(|e| format!("{}: {e}", file.display()))?;
    match read.trim_ascii_end() {
        // Reject an empty file, because an empty passphrase would leave the cluster key
        // unencrypted.
        [] => Err(format!("{} is empty; expected a passphrase", file.display())),
        passphrase => Ok(passphrase.to_vec()),
    }
}

async fn upload_backup(
    store: &Store,
    name: &str,
    mut chunks: ChunkStream,
) -> Result<BackupEnd, BoxError> {
    let mut upload = store.begin_upload(name).await?;

    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(message)?;
        if let Some(end) = chunk.end {
            return upload.finish().await.map(|()| end);
        }
        upload.write(chunk.data).await?;
    }
    Err("the copy of the state ended early".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_empty_passphrase_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        assert_eq!(read_passphrase(None).await, Ok(Vec::new()));
        for (text, expected) in
            [("", None), (" \n", None), ("correct horse\n", Some("correct horse"))]
        {
            std::fs::write(file.path(), text).unwrap();
            let read = read_passphrase(Some(file.path())).await;
            assert_eq!(read.ok(), expected.map(|text| text.as_bytes().to_vec()), "{text:?}");
        }
    }
}
