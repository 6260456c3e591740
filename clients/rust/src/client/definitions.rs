//! Methods that change a task's definition or the cluster's settings.

use sched_core::task::{Policy, validate};
use sched_proto::convert::to_wire;
use sched_proto::v1;

use super::Client;
use crate::error::ClientError;
use crate::request::{Update, caller_request_key};

impl Client {
    /// Replaces a task's definition. `key` is an optional request id that the caller chooses; it is
    /// scoped to the task's namespace.
    ///
    /// # Errors
    ///
    /// Fails if the client or the cluster rejects the definition as invalid. Also fails if the task
    /// does not exist, has ended or has a different generation, or if no node responds.
    pub async fn update(
        &self,
        update: Update,
        key: Option<&str>,
    ) -> Result<v1::TaskReply, ClientError> {
        let key = caller_request_key(&update.spec.namespace, key)?;
        validate::validate_task_spec(&update.spec, &Policy::default())?;

        let spec = to_wire::task_spec_for_submit(&update.spec, update.starts_when_accepted);
        let request = v1::UpdateRequest {
            request: Some(key),
            task: Some(to_wire::task_ref(&update.task)),
            generation: update.generation,
            spec: Some(spec),
            late_ok: update.late_ok,
        };
        self.call(request).await
    }

    /// Changes settings of the cluster, and returns all settings. The settings named in `unset` are
    /// reset to their built-in values.
    ///
    /// # Errors
    ///
    /// Fails if the client or the cluster rejects an unknown key or an invalid value, or if no node
    /// responds.
    pub async fn set_config(
        &self,
        set: &[(String, String)],
        unset: &[String],
    ) -> Result<Vec<v1::Setting>, ClientError> {
        let set = to_wire::trigger_params(set);

        // The conversion only validates the change, so its result is not needed.
        sched_proto::convert::from_wire::config_change(&set, unset)?;

        let request = v1::SetConfigRequest { request: None, set, unset: unset.to_vec() };
        let reply = self.call(request).await?;
        Ok(reply.settings)
    }
}
