//! Calls about workers.

use super::Client;
use crate::error::ClientError;
use crate::request::Page;
use sched_core::validate;
use sched_proto::v1;

impl Client {
    /// Reads workers by ascending name: workers with a session, and drained workers.
    ///
    /// # Errors
    ///
    /// When no node responds.
    pub async fn workers(&self, page: &Page) -> Result<v1::WorkersReply, ClientError> {
        let (limit, cursor) = (page.limit, page.cursor.clone());
        call!(self, self.read(), workers, v1::WorkersRequest { limit, cursor })
    }

    /// Stops assigning runs to a worker, even after it reconnects; its current runs continue. A worker that is already drained keeps its
    /// first note.
    ///
    /// # Errors
    ///
    /// When there is no such worker, or no node responds.
    pub async fn drain_worker(&self, worker: &str, note: &str) -> Result<(), ClientError> {
        validate::name("worker", worker)?;
        validate::text("note", note)?;
        let request = v1::DrainWorkerRequest {
            request: self.fresh(),
            worker: worker.to_owned(),
            note: note.to_owned(),
        };
        call!(self, self.change(), drain_worker, request)?;
        Ok(())
    }

    /// Assigns runs to a worker again.
    ///
    /// # Errors
    ///
    /// When it has no session and is not drained, or no node responds.
    pub async fn undrain_worker(&self, worker: &str) -> Result<(), ClientError> {
        validate::name("worker", worker)?;
        let (request, worker) = (self.fresh(), worker.to_owned());
        call!(
            self,
            self.change(),
            undrain_worker,
            v1::UndrainWorkerRequest { request, worker }
        )?;
        Ok(())
    }
}
