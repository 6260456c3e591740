//! The API of Kubernetes, as far as a pod of a StatefulSet needs it: the number of pods, and the Secret with the cluster key.

use data_encoding::BASE64;
use reqwest::{Certificate, Client, Method, StatusCode};
use sched_core::text::format_error_chain;
use sched_trust::ClusterKey;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

/// Where Kubernetes puts the credentials of a pod's service account.
pub(crate) const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Name of the key's entry in the Secret.
const SECRET_ENTRY_NAME: &str = "cluster.key";
/// Timeout of a request. A pod that stops has time for several.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The namespace of this pod. Errors are messages for the log.
pub(crate) struct Api {
    client: Client,
    url: String,
    namespace: String,
}

fn read_service_account_file(name: &str) -> Result<String, String> {
    let path = Path::new(SERVICE_ACCOUNT_DIR).join(name);
    let text = fs::read_to_string(&path).map_err(|e| format!("{}: {e}", path.display()))?;
    Ok(text.trim().to_owned())
}

impl Api {
    /// Connects with the service account of this pod, at the first request.
    pub(crate) fn in_cluster() -> Result<Self, String> {
        let variable = |name| env::var(name).map_err(|_| format!("{name} is not set"));
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let authorities = Certificate::from_pem_bundle(read_service_account_file("ca.crt")?.as_bytes());
        let client = Client::builder().tls_certs_only(authorities.map_err(|e| format_error_chain(&e))?);
        Ok(Self {
            client: client.no_proxy().timeout(TIMEOUT).build().map_err(|e| format_error_chain(&e))?,
            url: format!("https://{host}:{port}"),
            namespace: read_service_account_file("namespace")?,
        })
    }

    /// Returns how many pods a StatefulSet is to have.
    pub(crate) async fn replicas(&self, set: &str) -> Result<u64, String> {
        let path = format!("/apis/apps/v1/namespaces/{}/statefulsets/{set}/scale", self.namespace);
        let (_, scale) = self.call(Method::GET, &path, String::new(), None).await?;
        // Kubernetes leaves out a zero.
        Ok(scale["spec"]["replicas"].as_u64().unwrap_or(0))
    }

    /// Returns the cluster key in a Secret, or `None` if the Secret does not exist.
    pub(crate) async fn read_key(&self, secret: &str) -> Result<Option<ClusterKey>, String> {
        let path = format!("/api/v1/namespaces/{}/secrets/{secret}", self.namespace);
        let missing = StatusCode::NOT_FOUND;
        let (status, answer) = self.call(Method::GET, &path, String::new(), Some(missing)).await?;
        if status == missing {
            return Ok(None);
        }
        let encoded = answer["data"][SECRET_ENTRY_NAME].as_str().unwrap_or_default();
        let text = BASE64.decode(encoded.as_bytes()).unwrap_or_default();
        let key = ClusterKey::from_pem(&String::from_utf8_lossy(&text));
        key.map(Some).map_err(|e| format!("entry {SECRET_ENTRY_NAME} of the Secret {secret}: {e}"))
    }

    /// Creates a Secret with a cluster key. A Secret that exists stays as it is.
    pub(crate) async fn create_key(&self, secret: &str, key: &ClusterKey) -> Result<(), String> {
        let path = format!("/api/v1/namespaces/{}/secrets", self.namespace);
        let body = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": secret, "labels": { "app.kubernetes.io/name": "sched" } },
            "stringData": { SECRET_ENTRY_NAME: key.to_pem().as_str() },
        });
        let created = self.call(Method::POST, &path, body.to_string(), Some(StatusCode::CONFLICT));
        created.await.map(drop)
    }

    /// Sends a request. Any failure other than `expected` is an error.
    async fn call(
        &self,
        method: Method,
        path: &str,
        body: String,
        expected: Option<StatusCode>,
    ) -> Result<(StatusCode, Value), String> {
        // The kubelet replaces the token before it expires.
        let request = self.client.request(method, format!("{}{path}", self.url));
        let request = request.bearer_auth(read_service_account_file("token")?);
        let request = request.header("content-type", "application/json").body(body);
        let response = request.send().await.map_err(|e| format_error_chain(&e))?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(|e| format_error_chain(&e))?;
        let answer: Value = serde_json::from_slice(&bytes).map_err(|e| format!("{status}: {e}"))?;
        match status.is_success() || Some(status) == expected {
            true => Ok((status, answer)),
            false => Err(format!("{status}: {}", answer["message"].as_str().unwrap_or(path))),
        }
    }
}

/// Returns the number of a pod of a set, or `None` for any other name.
pub(crate) fn ordinal(set: &str, name: &str) -> Option<u64> {
    let digits = name.strip_prefix(set)?.strip_prefix('-')?;
    digits.parse().ok().filter(|number: &u64| number.to_string() == digits)
}
