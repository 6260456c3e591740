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

serve! {
    Maintenance for Handlers {
        upgrade(UpgradeRequest) = raise_feature_level;
    }

    type BackupStream = ChunkStream;

    async fn backup(&self, request: Request<BackupRequest>) -> RpcResult<Self::BackupStream> {
        let permit = self.admit_long_request()?;
        let only = self.backups.clone().try_acquire_owned();
        let only = only.map_err(|_| status::overloaded("this node already makes a backup", 5000))?;
        let (api, call) = self.split(request)?;
        let caller = &api.caller;
        caller.authorize(&api.replica.view(), ApiMethod::Backup)?;
        tracing::info!(by = caller.access.name, "backup");
        let call = forwarded_request(&api, call);
        let chunks = backup::open_backup_stream(&api.shared, caller.clone(), call, is_forwarded(&api.headers)).await?;
        let chunks = end_stream_on_revocation(api.shared.clone(), caller.principal, ApiMethod::Backup, chunks);
        Ok(Response::new(Box::pin(chunks.map(move |chunk| {
            // Move both permits into the closure, so that they are held until the last chunk is
            // sent.
            let _ = (&permit, &only);
            chunk
        }))))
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
    let already = UpgradeReply { level: current, raised: false };
    // Do not check the other members, because the cluster is already at the highest level that this
    // node supports.
    if current >= SUPPORTED_FEATURE_LEVEL_MAX {
        return Ok(already);
    }
    let level = highest_common_feature_level(&term).map_err(|silent| {
        Rejection::wrong_state(
            "the cluster",
            format!("waiting for nodes that do not answer: {}", silent.join(", ")),
            "start them with the new release, or remove them",
        )
    })?;
    if level <= current {
        return Ok(already);
    }
    context.propose(api, Command::Upgrade { level, now: true }).await?;
    Ok(UpgradeReply { level, raised: true })
}
