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
        let chunks =
            self.caller.call(self.limits(ApiMethod::Backup).for_long_request(), send).await?;
        let client = self.clone();
        let began = Instant::now();
        let chunks = chunks.map_err(move |status| client.broken_stream_error(&status, began));
        Ok(chunks.boxed())
    }

    fn broken_stream_error(&self, status: &Status, began: Instant) -> ClientError {
        if let Some(failure) = failure_from_status(status) {
            return ClientError::Refused(failure);
        }
        let asked = self.caller.targets.in_preferred_order();
        let said = asked.first().map(|target| NodeError {
            endpoint: target.address.clone(),
            what: describe_status(status),
        });
        ClientError::Unreachable {
            waited: began.elapsed(),
            said: said.into_iter().collect(),
            outcome_unknown: false,
        }
    }
}
