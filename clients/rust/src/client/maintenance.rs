//! Backups and upgrades.

use super::Client;
use crate::call::what_happened;
use crate::error::{ClientError, Said};
use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use sched_proto::convert::failure_of;
use sched_proto::v1;
use tokio::time::Instant;
use tonic::{Status, Streaming};

impl Client {
    /// Makes a backup, and returns the pieces of its file in order. The last one has the length of the file; without it, the file is not
    /// complete.
    ///
    /// # Errors
    ///
    /// When the caller is not an admin, a node is already making a backup, or no node responds.
    pub async fn backup(
        &self,
        request: v1::BackupRequest,
    ) -> Result<BoxStream<'static, Result<v1::BackupChunk, ClientError>>, ClientError> {
        let limits = self.patient(self.read());
        let pieces: Streaming<v1::BackupChunk> = call!(self, limits, maintenance.backup, request)?;
        let (client, began) = (self.clone(), Instant::now());
        let pieces = pieces.map_err(move |status| client.broke_off(&status, began));
        Ok(pieces.boxed())
    }

    fn broke_off(&self, status: &Status, began: Instant) -> ClientError {
        if let Some(failure) = failure_of(status) {
            return ClientError::Refused(failure);
        }
        let asked = self.caller.targets.in_order();
        let said = asked.first().map(|target| Said {
            endpoint: target.address.to_string(),
            what: what_happened(status),
        });
        ClientError::Unreachable {
            waited: began.elapsed(),
            said: said.into_iter().collect(),
            outcome_unknown: false,
        }
    }

    /// Uses the features of a new release from now on. Returns the feature level of the cluster, and whether this call has raised it.
    ///
    /// # Errors
    ///
    /// When a member does not answer, the caller is not an admin, or no node responds.
    pub async fn upgrade(&self) -> Result<v1::UpgradeReply, ClientError> {
        let request = self.fresh();
        call!(self, self.change(), maintenance.upgrade, v1::UpgradeRequest { request })
    }
}
