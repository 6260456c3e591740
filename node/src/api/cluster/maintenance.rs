//! The gRPC service for backups and upgrades.

use futures::StreamExt;
use sched_core::Rejection;
use sched_core::api_method::ApiMethod;
use sched_core::command::Command;
use sched_core::tables::level::SUPPORTED_FEATURE_LEVEL_MAX;
use sched_proto::metadata::is_forwarded;
use sched_proto::v1::maintenance_server::Maintenance;
use sched_proto::v1::{BackupRequest, UpgradeReply, UpgradeRequest};
use sched_raft::ProposeError;
use tonic::{Request, Response};

use super::overview::forwarded_request;
use crate::api::CallerApi;
use crate::api::service::{Handlers, RpcFuture, RpcResult, serve};
use crate::auth::end_stream_on_revocation;
use crate::backup::{self, ChunkStream};
use crate::leader::cluster::upgrade::highest_common_feature_level;
use crate::status;
use crate::status::ApiError;

/// Retry delay for a backup that is requested while another one is running.
const BACKUP_RETRY_AFTER_MS: u64 = 5000;

serve! {
    Maintenance for Handlers {
        upgrade(UpgradeRequest) = raise_feature_level;
    }

    type BackupStream = ChunkStream;

    async fn backup(&self, request: Request<BackupRequest>) -> RpcResult<Self::BackupStream> {
        let permit = self.admit_long_request()?;
        let Ok(backup_permit) = self.backups.clone().try_acquire_owned() else {
            let message = "this node already makes a backup";
            return Err(status::overloaded(message, BACKUP_RETRY_AFTER_MS));
        };

        let (api, request) = self.split(request)?;
        let caller = &api.caller;
        caller.authorize(&api.replica.view(), ApiMethod::Backup)?;
        tracing::info!(by = caller.access.name, "backup");

        let request = forwarded_request(&api, request);
        let was_forwarded = is_forwarded(&api.headers);
        let chunks =
            backup::open_backup_stream(&api.shared, caller.clone(), request, was_forwarded).await?;

        let shared = api.shared.clone();
        let chunks = end_stream_on_revocation(shared, caller.principal, ApiMethod::Backup, chunks);
        let chunks = chunks.map(move |chunk| {
            // Move both permits into the closure, so that they are held until the last chunk is
            // sent.
            let _ = (&permit, &backup_permit);
            chunk
        });
        Ok(Response::new(Box::pin(chunks)))
    }
}

/// Raises the cluster's feature level to the highest level that all members support. Does nothing
/// if the cluster is already at that level.
async fn raise_feature_level(
    api: &CallerApi,
    mut request: UpgradeRequest,
) -> Result<UpgradeReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let Some(term) = api.leadership.term() else {
        return Err(ProposeError::NotLeader { leader: None }.into());
    };

    let current = api.metadata().level;
    let unchanged = UpgradeReply { level: current, raised: false };
    // Do not check the other members, because the cluster is already at the highest level that this
    // node supports.
    if current >= SUPPORTED_FEATURE_LEVEL_MAX {
        return Ok(unchanged);
    }

    let level = highest_common_feature_level(&term).map_err(|silent| {
        Rejection::wrong_state(
            "the cluster",
            format!("waiting for nodes that do not answer: {}", silent.join(", ")),
            "start them with the new release, or remove them",
        )
    })?;
    if level <= current {
        return Ok(unchanged);
    }

    context.propose(api, Command::Upgrade { level, now: true }).await?;
    Ok(UpgradeReply { level, raised: true })
}
