//! Backups.

use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use sched_core::api_method::ApiMethod;
use sched_proto::convert::failure_from_status;
use sched_proto::v1;
use tokio::time::Instant;
use tonic::Status;

use super::Client;
use crate::call::describe_status;
use crate::endpoint::Connection;
use crate::error::{ClientError, NodeError};

impl Client {
    /// Makes a backup, and streams the backup file in chunks. The last chunk states the length of
    /// the file. If that chunk does not arrive, the file is incomplete.
    ///
    /// # Errors
    ///
    /// Fails if the caller is not an admin, a node is already making a backup, or no node responds.
    pub async fn backup(
        &self,
        request: v1::BackupRequest,
    ) -> Result<BoxStream<'static, Result<v1::BackupChunk, ClientError>>, ClientError> {
        let send = |node: &Connection| node.stub().stream(tonic::Request::new(request.clone()));
        let limits = self.limits(ApiMethod::Backup).for_long_request();
        let chunks = self.caller.call(limits, send).await?;

        let client = self.clone();
        let began = Instant::now();
        let chunks = chunks.map_err(move |status| client.broken_stream_error(&status, began));
        Ok(chunks.boxed())
    }

    /// Converts the status with which a stream broke off into an error. A transport error is
    /// attributed to the currently preferred node.
    fn broken_stream_error(&self, status: &Status, began: Instant) -> ClientError {
        if let Some(failure) = failure_from_status(status) {
            return ClientError::Refused(failure);
        }

        let targets = self.caller.targets.in_preferred_order();
        let node_error = targets.first().map(|target| NodeError {
            endpoint: target.address.clone(),
            what: describe_status(status),
        });
        ClientError::Unreachable {
            waited: began.elapsed(),
            said: node_error.into_iter().collect(),
            outcome_unknown: false,
        }
    }
}
