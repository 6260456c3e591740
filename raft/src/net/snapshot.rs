//! Snapshot transfer: the manifest, then the files in order and in chunks. Sizes and hashes are
//! checked before installation.

use std::sync::Arc;
use std::time::Duration;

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
    let (parts, outbound) = mpsc::channel(READ_AHEAD_CHUNKS);
    let feed = send_parts(parts, head, reader);
    let call = client.snapshot(ReceiverStream::new(outbound));
    tokio::pin!(feed, call);
    let mut fed = false;
    loop {
        tokio::select! {
            reply = &mut call => {
                let reply = reply.map_err(|e| status_to_rpc_error(&e))?.into_inner();
                return wire::decode_ballot(reply.ballot.as_ref()).map_err(|e| status_to_rpc_error(&e));
            }
            result = &mut feed, if !fed => match result {
                Ok(()) => fed = true,
                Err(SendPartsError::Stalled) => return Err(timeout(STALL_TIMEOUT)),
                // The receiver has stopped reading the snapshot. Keep waiting for `call`, whose
                // result gives the reason.
                Err(SendPartsError::Closed) => fed = true,
                Err(SendPartsError::Read(why)) => return Err(RPCError::Network(NetworkError::from_string(why))),
            },
            () = tokio::time::sleep(INSTALL_TIMEOUT), if fed => return Err(timeout(INSTALL_TIMEOUT)),
        }
    }
}

enum SendPartsError {
    Stalled,
    Closed,
    Read(String),
}

async fn send_parts(
    parts: mpsc::Sender<SnapshotPart>,
    head: SnapshotHead,
    reader: Arc<dyn SnapshotReader>,
) -> Result<(), SendPartsError> {
    let put = async |part: Part| {
        let part = SnapshotPart { part: Some(part) };
        match parts.send_timeout(part, STALL_TIMEOUT).await {
            Ok(()) => Ok(()),
            Err(mpsc::error::SendTimeoutError::Timeout(_)) => Err(SendPartsError::Stalled),
            Err(mpsc::error::SendTimeoutError::Closed(_)) => Err(SendPartsError::Closed),
        }
    };
    put(Part::Head(head)).await?;
    let files = reader.manifest().files.clone();
    let mut pace = RateLimiter::new(BYTES_PER_SECOND);
    for (number, file) in (0u32..).zip(files) {
        let mut offset = 0;
        while offset < file.size {
            let reader = reader.clone();
            let name = file.name.clone();
            let read = offload(move || reader.read(&name, offset, CHUNK_BYTES)).await;
            let data = read
                .map_err(|e| SendPartsError::Read(e.to_string()))?
                .map_err(|e| SendPartsError::Read(e.to_string()))?;
            if data.is_empty() {
                return Err(SendPartsError::Read(format!(
                    "{} ends at {offset} instead of {}",
                    file.name, file.size
                )));
            }
            let chunk = SnapshotChunk { file: number, offset, data: data.clone() };
            offset += data.len() as u64;
            pace.wait(data.len()).await;
            put(Part::Chunk(chunk)).await?;
        }
    }
    Ok(())
}

/// Decodes the manifest in a snapshot head. Decoding checks the names, sizes and number of its
/// files.
pub(crate) fn decode_manifest(head: &SnapshotHead) -> Result<Manifest, Status> {
    Manifest::decode(&head.manifest).map_err(|e| Status::invalid_argument(format!("manifest: {e}")))
}

/// Returns the next part of a snapshot. Fails if the sender has stalled.
pub(crate) async fn next_part(
    inbound: &mut Streaming<SnapshotPart>,
) -> Result<Option<Part>, Status> {
    let message = tokio::time::timeout(STALL_TIMEOUT, inbound.message()).await;
    match message.map_err(|_| Status::deadline_exceeded("the snapshot sender stalled"))?? {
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
        let name = files.get(chunk.file as usize).map(|file| file.name.clone());
        let name = name
            .ok_or_else(|| Status::invalid_argument(format!("there is no file {}", chunk.file)))?;
        writer = run_blocking(move || {
            writer.write_chunk(&name, chunk.offset, &chunk.data).map(|()| writer)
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
    let done = offload(work).await.map_err(|e| Status::internal(e.to_string()))?;
    done.map_err(|e| Status::aborted(e.to_string()))
}
