//! Debug output for messages that contain secrets. The output omits the secret values, so that they
//! never appear in a log.

use std::fmt;

use crate::{v1, worker};

impl fmt::Debug for worker::Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Run")
            .field("attempt", &self.attempt)
            .field("namespace", &self.namespace)
            .field("task_name", &self.task_name)
            .field("scheduled_at_ms", &self.scheduled_at_ms)
            .field("attempt_number", &self.attempt_number)
            .field("action", &self.action)
            .field("delivery", &self.delivery)
            .field("lease_ms", &self.lease_ms)
            .field("secrets", &self.secrets.keys())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for v1::SetProviderRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetProviderRequest")
            .field("provider", &self.provider)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for v1::SetSecretRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetSecretRequest")
            .field("namespace", &self.namespace)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for v1::SetChannelRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SetChannelRequest").field("name", &self.name).finish_non_exhaustive()
    }
}

impl fmt::Debug for v1::BackupRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupRequest")
            .field("without_key", &self.without_key)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_do_not_appear_in_debug_output() {
        let run = worker::Run {
            secrets: [("db-password".to_owned(), "canary".into())].into(),
            ..worker::Run::default()
        };
        let message = worker::ToWorker { runs: vec![run], ..worker::ToWorker::default() };
        let request = v1::SetSecretRequest {
            name: "db-password".to_owned(),
            value: "canary".into(),
            ..v1::SetSecretRequest::default()
        };
        for shown in [format!("{message:?}"), format!("{request:?}")] {
            assert!(shown.contains("db-password") && !shown.contains("canary"), "{shown}");
            // As a list of bytes.
            assert!(!shown.contains("99, 97, 110"), "{shown}");
        }
    }
}
