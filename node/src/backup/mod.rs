//! A backup is a single file with a consistent copy of the state. [`restore`](crate::restore)
//! creates a new cluster from this file.
//!
//! ```text
//! "sched backup 1\n"
//! u32 length, head       release, time, cluster, and the cluster key: plain, encrypted or omitted
//! u32 length, manifest   names, sizes and SHA-256 of the files
//! files                  in the order of the manifest: the tables, as in a snapshot
//! ```
//!
//! Everything before the files is the *preamble*. A backup travels as a stream of chunks, whose
//! last one has no data but an *end mark*, by which the receiver knows that nothing is missing.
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
use crate::keys::Keys;
use crate::shared::{SharedNodeState, offload};
use crate::status;

/// First bytes of a backup. The number is the version of the format.
pub(crate) const MAGIC: &[u8] = b"sched backup 1\n";

/// Size of the chunks in which a backup is read and sent. Chunks are small, because other
/// requests wait while a chunk is encrypted or passed on.
pub(crate) const CHUNK_BYTES: usize = 256 * 1024;
/// Maximum transfer rate of a backup, limited so that the backup does not delay other requests. At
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

/// The cluster keys in a backup, encoded as a JSON list of (epoch, PEM string) pairs. This type
/// does not implement `Debug`, so that the keys cannot be logged.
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

fn backup_error(error: impl std::fmt::Display) -> Status {
    let text = format!("the backup was not made: {error}");
    status::failure(FailureKind::Internal, text)
}

/// Starts a backup and returns its stream of chunks. The leader delegates the backup to a follower
/// if possible, unless the request was already forwarded. The node that makes the backup reports it
/// to the audit log before sending the first byte.
pub(crate) async fn open_backup_stream(
    shared: &Arc<SharedNodeState>,
    caller: Caller,
    request: Request<BackupRequest>,
    is_forwarded: bool,
) -> Result<ChunkStream, Status> {
    if shared.is_leading()
        && !is_forwarded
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
    request: &Request<BackupRequest>,
) -> Option<ChunkStream> {
    let this_node = shared.replica.node();
    let can_make_backup = |member: &Member| {
        let is_up_to_date = member.lag_entries.is_some_and(|lag| lag <= LAG_ENTRIES_MAX);
        member.node != this_node && member.reachable == Some(true) && is_up_to_date
    };

    for member in shared.replica.members().into_iter().filter(can_make_backup) {
        let Some(channel) = shared.channels.get(&member.client_address) else {
            continue;
        };

        let mut forwarded = Request::new(request.get_ref().clone());
        *forwarded.metadata_mut() = request.metadata().clone();

        let mut client = MaintenanceClient::new(channel);
        match timeout(BEGIN_TIMEOUT, client.backup(forwarded)).await {
            Ok(Ok(reply)) => return Some(Box::pin(reply.into_inner())),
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
    // Try to catch up, so that the copy contains everything acknowledged before the request. If
    // there is no quorum, copy this node's current state instead.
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

    let preamble = Bytes::from(encode_preamble(&head, reader.manifest()));
    let bytes = preamble.len() as u64 + reader.manifest().total_bytes();
    let end = BackupEnd { bytes, at_unix_ms: head.at.as_millis(), node: shared.replica.node().0 };
    Ok(stream_chunks(preamble, reader, end))
}

/// Returns the chunks of a backup: its preamble, the files of the copy, and the mark of its end.
fn stream_chunks(preamble: Bytes, reader: Arc<dyn SnapshotReader>, end: BackupEnd) -> ChunkStream {
    let first = BackupChunk { data: preamble, end: None };

    let files = FileChunks {
        reader,
        limiter: RateLimiter::new(BYTES_PER_SECOND),
        file_index: 0,
        offset: 0,
        end: Some(end),
    };
    let rest = stream::try_unfold(files, |mut files: FileChunks| async move {
        let chunk = files.next_chunk().await?;
        Ok::<_, Status>(chunk.map(|chunk| (chunk, files)))
    });

    Box::pin(stream::iter([Ok(first)]).chain(rest))
}

/// Reads the files of a snapshot as chunks, at a limited rate.
struct FileChunks {
    reader: Arc<dyn SnapshotReader>,
    limiter: RateLimiter,
    /// Position in the manifest of the file that is being read.
    file_index: usize,
    /// Offset in that file at which the next chunk begins.
    offset: u64,
    /// The mark that follows the last file. `None` once it has been returned.
    end: Option<BackupEnd>,
}

impl FileChunks {
    /// Returns the next chunk. After the last file, it returns the end mark once, and then `None`.
    async fn next_chunk(&mut self) -> Result<Option<BackupChunk>, Status> {
        let Some(file) = self.reader.manifest().files.get(self.file_index) else {
            let Some(end) = self.end.take() else { return Ok(None) };
            return Ok(Some(BackupChunk { data: Bytes::new(), end: Some(end) }));
        };

        let reader = self.reader.clone();
        let name = file.name.clone();
        let size = file.size;
        let offset = self.offset;
        let data = offload(move || reader.read(&name, offset, CHUNK_BYTES))
            .await?
            .map_err(backup_error)?;
        if data.is_empty() && offset < size {
            return Err(backup_error("a file of the copy ends early"));
        }

        self.offset += data.len() as u64;
        if self.offset == size {
            self.file_index += 1;
            self.offset = 0;
        }

        self.limiter.wait(data.len()).await;
        Ok(Some(BackupChunk { data, end: None }))
    }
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
    let stored = offload(move || encode_keys(&keys, &passphrase)).await?;
    stored.map_err(|message| status::failure(FailureKind::Invalid, message))
}

/// Encodes the cluster keys, and encrypts them unless the passphrase is empty.
fn encode_keys(keys: &Keys, passphrase: &[u8]) -> Result<StoredKeys, String> {
    let json = serde_json::to_vec(&keys.to_pem()).map_err(|error| error.to_string())?;
    if passphrase.is_empty() {
        return Ok(StoredKeys::Plain(json));
    }

    let locked = EncryptedValue::new(&json, passphrase).map_err(|error| error.to_string())?;
    Ok(StoredKeys::Locked(locked))
}
