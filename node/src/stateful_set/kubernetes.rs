//! The Kubernetes API requests that a StatefulSet pod needs: reading the number of pods, and
//! accessing the Secret that holds the cluster key.
//!
//! This module reuses the worker's Kubernetes client, and tries each request only once.
//! `stateful_set` retries and acts on the results.

use std::time::Duration;

use data_encoding::BASE64;
use http::Method;
use sched_trust::ClusterKey;
use sched_worker::executors::{KubernetesApi, KubernetesError};
use serde_json::{Value, json};
use tokio::time::timeout;

/// Name of the entry that holds the cluster key in the Kubernetes Secret.
const SECRET_ENTRY_NAME: &str = "cluster.key";

/// Timeout for one API request. It is short enough for a terminating pod to make several requests.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Client for the Kubernetes API, limited to this pod's namespace. Its methods return errors as
/// strings for the log.
pub(crate) struct Api(KubernetesApi);

impl Api {
    /// Creates a client that uses this pod's service account. The client connects on its first
    /// request.
    pub(crate) fn in_cluster() -> Result<Self, String> {
        KubernetesApi::in_cluster().map(Self)
    }

    /// Returns the desired number of pods of a StatefulSet.
    pub(crate) async fn replicas(&self, set: &str) -> Result<u64, String> {
        let path =
            format!("/apis/apps/v1/namespaces/{}/statefulsets/{set}/scale", self.0.namespace());
        let scale = self
            .request(Method::GET, path, String::new())
            .await
            .map_err(KubernetesError::describe)?;
        // Kubernetes omits the field if its value is zero.
        Ok(scale["spec"]["replicas"].as_u64().unwrap_or(0))
    }

    /// Returns the cluster key in a Secret, or `None` if the Secret does not exist.
    pub(crate) async fn read_key(&self, secret: &str) -> Result<Option<ClusterKey>, String> {
        let path = format!("/api/v1/namespaces/{}/secrets/{secret}", self.0.namespace());
        let object = match self.request(Method::GET, path, String::new()).await {
            Ok(object) => object,
            Err(KubernetesError::Missing) => return Ok(None),
            Err(error) => return Err(error.describe()),
        };

        let encoded = object["data"][SECRET_ENTRY_NAME].as_str().unwrap_or_default();
        let pem = BASE64.decode(encoded.as_bytes()).unwrap_or_default();
        let key = ClusterKey::from_pem(&String::from_utf8_lossy(&pem)).map_err(|error| {
            format!("entry {SECRET_ENTRY_NAME} of the Secret {secret}: {error}")
        })?;
        Ok(Some(key))
    }

    /// Creates a Secret with a cluster key. A Secret that exists stays as it is.
    pub(crate) async fn create_key(&self, secret: &str, key: &ClusterKey) -> Result<(), String> {
        let path = format!("/api/v1/namespaces/{}/secrets", self.0.namespace());
        let body = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": secret, "labels": { "app.kubernetes.io/name": "sched" } },
            "stringData": { SECRET_ENTRY_NAME: key.to_pem().as_str() },
        });

        match self.request(Method::POST, path, body.to_string()).await {
            Ok(_) | Err(KubernetesError::Exists) => Ok(()),
            Err(error) => Err(error.describe()),
        }
    }

    /// Sends one request, with a timeout.
    async fn request(
        &self,
        method: Method,
        path: String,
        body: String,
    ) -> Result<Value, KubernetesError> {
        timeout(TIMEOUT, self.0.call(method, path, body))
            .await
            .map_err(|elapsed| KubernetesError::Silent(elapsed.to_string()))?
    }
}
