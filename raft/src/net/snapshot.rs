//! Snapshot transfer: the manifest, then the files in order and in chunks. Sizes and hashes are
//! checked before installation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::errors::{NetworkError, RPCError};
use sched_proto::peer::snapshot_part::Part;
use sched_proto::peer::{Route, SnapshotChunk, SnapshotHead, SnapshotPart};
use sched_storage::{
    Manifest, RateLimiter, ReceivedSnapshot, SnapshotReader, Snapshots, StorageError, offload,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::peers::Client;
use super::wire::{self, RpcError, status_to_rpc_error};
use crate::types::Vote;

/// Maximum chunk size.
pub(crate) const CHUNK_BYTES: usize = 512 * 1024;

/// Maximum rate of a snapshot transfer. An unlimited transfer would delay log writes on both nodes.
/// With a much lower limit, the snapshot could be outdated before it is installed.
const BYTES_PER_SECOND: u32 = 128 << 20;

/// Number of chunks that may be read from disk before the network is ready to send them.
const READ_AHEAD_CHUNKS: usize = 4;

/// If no chunk is transferred for this long, the other end of the transfer is treated as gone.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the receiver may take to hash, sync and install the snapshot after the last chunk. This
/// is ample, because these steps run at disk speed and the tables are at most a few GiB in size.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

/// Sends a stored snapshot and returns the receiver's vote.
pub(crate) async fn send(
    mut client: Client,
    route: Route,
    vote: &Vote,
    reader: Arc<dyn SnapshotReader>,
    timeout: impl Fn(Duration) -> RpcError,
) -> Result<Vote, RpcError> {
    let head = SnapshotHead {
        route: Some(route),
        ballot: Some(wire::encode_ballot(vote)),
        manifest: reader.manifest().encode().into(),
    };

    // `feed` reads the snapshot into a channel, from which `request` sends it.
    let (parts, outbound) = mpsc::channel(READ_AHEAD_CHUNKS);
    let feed = send_parts(parts, head, reader);
    let request = client.snapshot(ReceiverStream::new(outbound));
    tokio::pin!(feed, request);

    let mut has_feed_ended = false;
    loop {
        tokio::select! {
            response = &mut request => {
                let reply = response.map_err(|status| status_to_rpc_error(&status))?.into_inner();
                let receiver_vote = wire::decode_ballot(reply.ballot.as_ref());
                return receiver_vote.map_err(|status| status_to_rpc_error(&status));
            }
            result = &mut feed, if !has_feed_ended => match result {
                Ok(()) => has_feed_ended = true,
                Err(SendPartsError::Stalled) => return Err(timeout(STALL_TIMEOUT)),
                // The receiver has stopped reading the snapshot. Keep waiting for `request`, whose
                // result gives the reason.
                Err(SendPartsError::Closed) => has_feed_ended = true,
                Err(SendPartsError::Read(reason)) => {
                    return Err(RPCError::Network(NetworkError::from_string(reason)));
                }
            },
            () = tokio::time::sleep(INSTALL_TIMEOUT), if has_feed_ended => {
                return Err(timeout(INSTALL_TIMEOUT));
            }
        }
    }
}

enum SendPartsError {
    Stalled,
    Closed,
    Read(String),
}

/// Sends the head and then each file in chunks, at a limited rate.
async fn send_parts(
    parts: mpsc::Sender<SnapshotPart>,
    head: SnapshotHead,
    reader: Arc<dyn SnapshotReader>,
) -> Result<(), SendPartsError> {
    send_part(&parts, Part::Head(head)).await?;

    let files = reader.manifest().files.clone();
    let mut limiter = RateLimiter::new(BYTES_PER_SECOND);
    for (number, file) in (0u32..).zip(files) {
        let mut offset = 0;
        while offset < file.size {
            let data = read_chunk(reader.clone(), file.name.clone(), offset).await?;
            if data.is_empty() {
                let reason = format!("{} ends at {offset} instead of {}", file.name, file.size);
                return Err(SendPartsError::Read(reason));
            }

            let bytes = data.len();
            let chunk = SnapshotChunk { file: number, offset, data };
            limiter.wait(bytes).await;
            send_part(&parts, Part::Chunk(chunk)).await?;
            offset += bytes as u64;
        }
    }
    Ok(())
}

/// Sends one part. Fails if the channel stays full for [`STALL_TIMEOUT`], or is closed.
async fn send_part(parts: &mpsc::Sender<SnapshotPart>, part: Part) -> Result<(), SendPartsError> {
    let message = SnapshotPart { part: Some(part) };
    match parts.send_timeout(message, STALL_TIMEOUT).await {
        Ok(()) => Ok(()),
        Err(mpsc::error::SendTimeoutError::Timeout(_)) => Err(SendPartsError::Stalled),
        Err(mpsc::error::SendTimeoutError::Closed(_)) => Err(SendPartsError::Closed),
    }
}

/// Reads one chunk of a snapshot's file, on a blocking thread.
async fn read_chunk(
    reader: Arc<dyn SnapshotReader>,
    name: String,
    offset: u64,
) -> Result<Bytes, SendPartsError> {
    match offload(move || reader.read(&name, offset, CHUNK_BYTES)).await {
        Ok(Ok(data)) => Ok(data),
        Ok(Err(error)) => Err(SendPartsError::Read(error.to_string())),
        Err(error) => Err(SendPartsError::Read(error.to_string())),
    }
}

/// Decodes the manifest in a snapshot head. Decoding checks the names, sizes and number of its
/// files.
pub(crate) fn decode_manifest(head: &SnapshotHead) -> Result<Manifest, Status> {
    Manifest::decode(&head.manifest)
        .map_err(|error| Status::invalid_argument(format!("manifest: {error}")))
}

/// Returns the next part of a snapshot. Fails if the sender has stalled.
pub(crate) async fn next_part(
    inbound: &mut Streaming<SnapshotPart>,
) -> Result<Option<Part>, Status> {
    let Ok(message) = tokio::time::timeout(STALL_TIMEOUT, inbound.message()).await else {
        return Err(Status::deadline_exceeded("the snapshot sender stalled"));
    };

    match message? {
        None => Ok(None),
        Some(SnapshotPart { part: Some(part) }) => Ok(Some(part)),
        Some(SnapshotPart { part: None }) => Err(Status::invalid_argument("the part is missing")),
    }
}

/// Receives and checks all chunks of a snapshot. The caller has already read the stream's first
/// message, the head.
pub(crate) async fn receive(
    snapshots: &Arc<dyn Snapshots>,
    manifest: Manifest,
    inbound: &mut Streaming<SnapshotPart>,
) -> Result<Box<dyn ReceivedSnapshot>, Status> {
    let snapshots = snapshots.clone();
    let files = manifest.files.clone();
    let mut writer = run_blocking(move || snapshots.begin_receive(manifest)).await?;

    while let Some(part) = next_part(inbound).await? {
        let Part::Chunk(chunk) = part else {
            return Err(Status::invalid_argument("unexpected second head"));
        };
        let Some(file) = files.get(chunk.file as usize) else {
            return Err(Status::invalid_argument(format!("there is no file {}", chunk.file)));
        };

        // The writer moves to the blocking thread and back.
        let name = file.name.clone();
        writer = run_blocking(move || {
            writer.write_chunk(&name, chunk.offset, &chunk.data)?;
            Ok(writer)
        })
        .await?;
    }

    run_blocking(move || writer.finish()).await
}

/// Runs blocking work on its own thread. An error aborts the snapshot transfer but does not stop
/// the node, because the node's data has not been changed yet.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Status> {
    let result = offload(work).await.map_err(|error| Status::internal(error.to_string()))?;
    result.map_err(|error| Status::aborted(error.to_string()))
}
