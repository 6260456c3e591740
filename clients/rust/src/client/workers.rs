//! Calls about workers.

use super::Client;
use crate::error::ClientError;
use sched_core::task::validate;
use sched_proto::v1;

impl Client {
    /// Stops assigning runs to a worker, even after it reconnects; its current runs continue. If the worker is already drained, its
    /// existing note is kept and `note` is ignored.
    pub async fn drain_worker(&self, worker: &str, note: &str) -> Result<(), ClientError> {
        validate::validate_name("worker", worker)?;
        validate::validate_text("note", note)?;
        let request = v1::DrainWorkerRequest { request: None, worker: worker.to_owned(), note: note.to_owned() };
        self.call(request).await?;
        Ok(())
    }

    /// Lets a drained worker receive runs again.
    ///
    /// # Errors
    ///
    /// Fails if the worker has no session and is not drained, or if no node responds.
    pub async fn undrain_worker(&self, worker: &str) -> Result<(), ClientError> {
        validate::validate_name("worker", worker)?;
        let worker = worker.to_owned();
        self.call(v1::UndrainWorkerRequest { request: None, worker }).await?;
        Ok(())
    }
}
