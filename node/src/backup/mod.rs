//! A backup is a single file with a consistent copy of the state. [`restore`](crate::restore)
//! creates a new cluster from this file.
//!
//! ```text
//! "sched backup 1\n"
//! u32 length, head       release, time, cluster, and the cluster key: as it is, encrypted, or left out
//! u32 length, manifest   names, sizes and SHA-256 of the files
//! files                  in the order of the manifest: the tables, as in a snapshot
//! ```
//!
//! The copy is a snapshot, so making it only requires flushing the tables and hashing their files.
//! If a follower is up to date, that follower makes the copy and the leader only relays it. A node
//! makes one copy at a time, and sends it at a limited rate.

pub(crate) mod store;
pub(crate) mod task;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use sched_core::Timestamp;
use sched_core::tables::codec::{self, Kind};
use sched_proto::v1::maintenance_client::MaintenanceClient;
use sched_proto::v1::{BackupChunk, BackupEnd, BackupRequest, FailureKind};
use sched_raft::Member;
use sched_storage::{Manifest, RateLimiter, SnapshotReader};
use sched_trust::EncryptedValue;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::auth::{Caller, reporter};
use crate::shared::{SharedNodeState, offload};
use crate::status;

/// First bytes of a backup. The number is the version of the format.
pub(crate) const MAGIC: &[u8] = b"sched backup 1\n";
/// Size of the chunks in which a backup is read and sent. Chunks are small, because other calls
/// wait while a chunk is encrypted or passed on.
pub(crate) const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum transfer rate of a backup, limited so that the backup does not delay other calls. At
/// this rate, backing up a million tasks (about 330 MiB) takes 5 s.
const BYTES_PER_SECOND: u32 = 64 << 20;
/// The leader asks a follower to make a backup only if the follower is at most this many log
/// entries behind.
const LAG_ENTRIES_MAX: u64 = 1000;
/// How long the leader waits for a follower to start replying to a backup request.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The header of a backup file.
#[derive(Serialize, Deserialize)]
pub(crate) struct BackupHeader {
    /// Version of the release that wrote the backup.
    pub(crate) release: String,
    /// Feature level of the cluster. Releases that do not support this level cannot read the
    /// backup.
    pub(crate) level: u32,
    /// The state machine's time when the backup was made.
    pub(crate) at: Timestamp,
    /// Id of the cluster, in hexadecimal.
    pub(crate) cluster: String,
    /// The cluster keys.
    pub(crate) keys: StoredKeys,
}

/// The cluster keys in a backup, encoded as a JSON list of (epoch, PEM string) pairs. Without
/// `Debug`, they reach no log.
#[derive(Serialize, Deserialize)]
pub(crate) enum StoredKeys {
    /// The backup contains no keys.
    None,
    /// Unencrypted.
    Plain(Vec<u8>),
    /// Encrypted with a passphrase.
    Locked(EncryptedValue),
}

/// A stream of backup chunks. The last chunk marks the end of the backup.
pub(crate) type ChunkStream = stream::BoxStream<'static, Result<BackupChunk, Status>>;

fn backup_error(problem: impl std::fmt::Display) -> Status {
    let text = format!("the backup was not made: {problem}");
    status::failure(FailureKind::Internal, text)
}

/// Starts a backup and returns its stream of chunks. The leader delegates the backup to a follower
/// if possible, unless the call was already forwarded. The node that makes the backup reports it to
/// the audit log before sending the first byte.
pub(crate) async fn open_backup_stream(
    shared: &Arc<SharedNodeState>,
    caller: Caller,
    request: Request<BackupRequest>,
    passed_on: bool,
) -> Result<ChunkStream, Status> {
    if shared.is_leading()
        && !passed_on
        && let Some(chunks) = request_from_follower(shared, &request).await
    {
        return Ok(chunks);
    }
    let message = request.into_inner();
    let shared = shared.clone();
    // Copy the state only when the stream is first polled, so that the reply can start before the
    // copy is ready.
    let copy = stream::once(async move {
        reporter::report_backup(&shared, &caller, &message).await;
        copy_state(&shared, &message).await
    });
    Ok(Box::pin(copy.try_flatten()))
}

/// Asks each up-to-date follower in turn to make the backup, and returns the stream from the first
/// that accepts.
async fn request_from_follower(
    shared: &SharedNodeState,
    call: &Request<BackupRequest>,
) -> Option<ChunkStream> {
    let this = shared.replica.node();
    let is_fit = |member: &Member| {
        let is_near = member.lag_entries.is_some_and(|lag| lag <= LAG_ENTRIES_MAX);
        member.node != this && member.reachable == Some(true) && is_near
    };

    for member in shared.replica.members().into_iter().filter(is_fit) {
        let Some(channel) = shared.channels.get(&member.client_address) else {
            continue;
        };
        let mut request = Request::new(call.get_ref().clone());
        *request.metadata_mut() = call.metadata().clone();
        let mut client = MaintenanceClient::new(channel);
        match timeout(BEGIN_TIMEOUT, client.backup(request)).await {
            Ok(Ok(answer)) => return Some(Box::pin(answer.into_inner())),
            Ok(Err(status)) => {
                tracing::info!(node = %member.node, %status, "no backup from another node")
            }
            Err(_) => tracing::info!(node = %member.node, "no backup from another node in time"),
        }
    }
    None
}

/// Makes a consistent copy of this node's state, and returns its chunks.
async fn copy_state(
    shared: &SharedNodeState,
    request: &BackupRequest,
) -> Result<ChunkStream, Status> {
    // Try to catch up, so that the copy contains everything acknowledged before the call. If there
    // is no quorum, copy this node's current state instead.
    if let Err(error) = shared.replica.read_barrier().await {
        tracing::warn!(%error, "backup without a quorum: it can lack the newest changes");
    }
    let reader = shared.replica.snapshot_now().await.map_err(backup_error)?;
    let reader = reader.ok_or_else(|| backup_error("the node has no state yet"))?;
    let meta = shared.metadata();
    let cluster = shared.cluster_id();
    let head = BackupHeader {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        level: meta.level,
        at: meta.now,
        cluster,
        keys: export_keys(shared, request).await?,
    };
    let data = Bytes::from(encode_preamble(&head, reader.manifest()));
    let bytes = data.len() as u64 + reader.manifest().total_bytes();
    let end = BackupEnd { bytes, at_unix_ms: head.at.as_millis(), node: shared.replica.node().0 };
    Ok(stream_chunks(data, reader, end))
}

/// Returns the chunks of a backup: its preamble, the files of the copy, and the mark of its end.
fn stream_chunks(preamble: Bytes, reader: Arc<dyn SnapshotReader>, end: BackupEnd) -> ChunkStream {
    // The position is the number of a file and an offset in it, or `None` after the last chunk.
    let start = (reader, RateLimiter::new(BYTES_PER_SECOND), Some((0_usize, 0_u64)));
    let rest = stream::try_unfold(start, move |(reader, mut pace, position)| async move {
        let Some((number, offset)) = position else { return Ok(None) };
        let Some(file) = reader.manifest().files.get(number) else {
            return Ok(Some((
                BackupChunk { data: Bytes::new(), end: Some(end) },
                (reader, pace, None),
            )));
        };
        let owned = reader.clone();
        let name = file.name.clone();
        let size = file.size;
        let data =
            offload(move || owned.read(&name, offset, CHUNK_BYTES)).await?.map_err(backup_error)?;
        let offset = offset + data.len() as u64;
        if data.is_empty() && offset < size {
            return Err(backup_error("a file of the copy ends early"));
        }
        pace.wait(data.len()).await;
        let next = if offset == size { (number + 1, 0) } else { (number, offset) };
        Ok::<_, Status>(Some((BackupChunk { data, end: None }, (reader, pace, Some(next)))))
    });
    Box::pin(stream::iter([Ok(BackupChunk { data: preamble, end: None })]).chain(rest))
}

/// Encodes the start of a backup file: magic bytes, header and manifest.
pub(crate) fn encode_preamble(head: &BackupHeader, manifest: &Manifest) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    for part in [codec::encode(Kind::Backup, head), manifest.encode()] {
        // The length always fits, because the header and the manifest are far smaller than 4 GiB.
        let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(&part);
    }
    bytes
}

/// Returns the cluster keys in the requested form: omitted, unencrypted, or encrypted with a
/// passphrase.
async fn export_keys(
    shared: &SharedNodeState,
    request: &BackupRequest,
) -> Result<StoredKeys, Status> {
    if request.without_key {
        return Ok(StoredKeys::None);
    }
    let keys = shared.keys.clone();
    let passphrase = request.passphrase.clone();
    let stored = offload(move || {
        let texts = serde_json::to_vec(&keys.to_pem()).map_err(|e| e.to_string())?;
        if passphrase.is_empty() {
            return Ok(StoredKeys::Plain(texts));
        }
        let locked = EncryptedValue::new(&texts, &passphrase).map_err(|e| e.to_string())?;
        Ok::<_, String>(StoredKeys::Locked(locked))
    });
    stored.await?.map_err(|problem| status::failure(FailureKind::Invalid, problem))
}
