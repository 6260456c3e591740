//! Scheduled backups are tasks in the queue `sched.node`. The nodes' built-in workers execute them.
//!
//! ```sh
//! schedcli enqueue --name backup --cron '0 3 * * *' --queue sched.node \
//!     --payload '{"backup": "s3://bucket/sched", "keep": 7}'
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
            let Some(shared) = self.0.upgrade() else {
                return Outcome::failure("the node is stopping");
            };
            let payload = match parse_payload(&assignment.action) {
                Ok(payload) => payload,
                Err(message) => return Outcome::failure(message),
            };

            output.keep_head_for_report();
            tokio::select! {
                result = back_up(&shared, &payload) => match result {
                    Ok(text) => {
                        output.write(text.as_bytes()).await;
                        Outcome::success()
                    }
                    Err(error) => Outcome::failure(error.to_string()),
                },
                () = stop.requested() => Outcome::stopped(),
            }
        })
    }
}

/// Checks that an action comes from the node queue, and returns its payload.
fn parse_payload(action: &Action) -> Result<BackupPayload, String> {
    // A backup contains the cluster key, so accept assignments only from the node queue, to which
    // only admins can submit.
    let work = match action {
        Action::Worker(work) if work.queue == NODE_QUEUE => work,
        _ => return Err(format!("a node serves only the queue {NODE_QUEUE}")),
    };

    serde_json::from_slice(&work.payload).map_err(|error| {
        let example = r#"expected for example {"backup": "/var/backups/sched", "keep": 7}"#;
        format!("payload: {error}; {example}")
    })
}

/// Makes a backup, then deletes old backups. Returns a summary for the run's output.
async fn back_up(
    shared: &Arc<SharedNodeState>,
    payload: &BackupPayload,
) -> Result<String, BoxError> {
    let passphrase = read_passphrase(payload.passphrase_file.as_deref()).await?;
    let request = BackupRequest { without_key: payload.without_key, passphrase: passphrase.into() };

    // Open the store on another thread, because opening blocks if the folder is on an unresponsive
    // file server.
    let location = payload.backup.clone();
    let cluster = shared.cluster_id();
    let opened = offload(move || Store::open(&location, &cluster)).await;
    let store = opened.map_err(status_message)??;

    // Use the cluster's time in the backup's name, because pruning relies on the time in the name
    // and this node's clock may be wrong. If there is no quorum, the read barrier fails and the
    // time may be slightly behind.
    let _ = shared.replica.read_barrier().await;
    let now = shared.metadata().now;
    let name = store.backup_name(now.as_millis());

    let caller = internal_caller(shared)?;
    let request = internal_request(shared, request);
    let is_forwarded = false;
    let chunks =
        open_backup_stream(shared, caller, request, is_forwarded).await.map_err(status_message)?;
    let end = upload_backup(&store, &name, chunks).await?;

    // Even `"keep": 0` must not delete the backup that was just made.
    let keep = payload.keep.unwrap_or(KEEP_DEFAULT).max(1);
    let deleted = store.prune(&name, keep).await?;

    let folder = payload.backup.trim_end_matches('/');
    let mut summary = format!("{folder}/{name}: {} bytes\n", end.bytes);
    for deleted_name in deleted {
        summary += &format!("deleted {deleted_name}\n");
    }
    Ok(summary)
}

fn status_message(status: tonic::Status) -> String {
    status.message().to_owned()
}

/// Reads the passphrase from `file`. Returns an empty passphrase if `file` is `None`.
async fn read_passphrase(file: Option<&Path>) -> Result<Vec<u8>, String> {
    let Some(file) = file else { return Ok(Vec::new()) };
    let content =
        tokio::fs::read(file).await.map_err(|error| format!("{}: {error}", file.display()))?;

    match content.trim_ascii_end() {
        // Reject an empty file, because an empty passphrase would leave the cluster key
        // unencrypted.
        [] => Err(format!("{} is empty; expected a passphrase", file.display())),
        passphrase => Ok(passphrase.to_vec()),
    }
}

/// Writes the chunks to the store. The backup becomes visible only if the end mark arrives.
async fn upload_backup(
    store: &Store,
    name: &str,
    mut chunks: ChunkStream,
) -> Result<BackupEnd, BoxError> {
    let mut upload = store.begin_upload(name).await?;

    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(status_message)?;
        if let Some(end) = chunk.end {
            upload.finish().await?;
            return Ok(end);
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
