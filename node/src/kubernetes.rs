//! The cluster key in a Kubernetes Secret, for `schednode key --kubernetes-secret`.
//!
//! The pods of a new cluster start at the same time. Kubernetes lets only one of them create the Secret, and the others read it. Only the
//! init container that runs this command has the right to do so: nodes and tasks have no access to the API.

use data_encoding::BASE64;
use reqwest::{Certificate, Client, RequestBuilder, StatusCode};
use sched_trust::{ClusterKey, TrustError};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, io};

/// Where Kubernetes puts the credentials of a pod's service account.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Name of the key's entry in the Secret.
const ENTRY: &str = "cluster.key";
/// Timeout of a request. Kubernetes starts a failed init container again.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Why the key cannot be read or stored.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// The pod has no credentials.
    #[error("{}: {source}; this works only in a pod with the token of a service account", path.display())]
    Account {
        /// Missing file.
        path: PathBuf,
        /// Error of the system.
        source: io::Error,
    },
    /// A variable that Kubernetes sets is missing.
    #[error("{0} is not set; this works only in a pod")]
    Variable(&'static str),
    /// The API does not answer.
    #[error("the API of Kubernetes does not answer: {0}")]
    Unreachable(#[from] reqwest::Error),
    /// The API refuses a request.
    #[error(
        "Kubernetes refuses to {action} the Secret {secret:?}: {status}; the service account needs a role that allows it"
    )]
    Refused {
        /// `read` or `create`.
        action: &'static str,
        /// Name.
        secret: String,
        /// Answer of the API.
        status: StatusCode,
    },
    /// The Secret has no usable key.
    #[error("the Secret {0:?} has no entry {ENTRY:?} with a cluster key; delete it, or add the key")]
    Empty(String),
    /// The key itself is damaged, or could not be created.
    #[error(transparent)]
    Key(#[from] TrustError),
}

/// Returns the cluster key in a Secret of this pod's namespace. Creates the Secret with a new key if it does not exist.
///
/// # Errors
/// This is not a pod, its service account may not do so, or the Secret contains no key.
pub async fn cluster_key(secret: &str) -> Result<ClusterKey, KubernetesError> {
    Secrets::of_pod()?.key(secret).await
}

/// The Secrets of a namespace.
struct Secrets {
    client: Client,
    url: String,
    token: String,
}

impl Secrets {
    fn of_pod() -> Result<Self, KubernetesError> {
        let read = |name: &str| {
            let path = Path::new(ACCOUNT).join(name);
            fs::read_to_string(&path).map_err(|source| KubernetesError::Account { path, source })
        };
        let variable = |name: &'static str| env::var(name).map_err(|_| KubernetesError::Variable(name));
        let (host, port) = (
            variable("KUBERNETES_SERVICE_HOST")?,
            variable("KUBERNETES_SERVICE_PORT")?,
        );
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let authorities = Certificate::from_pem_bundle(read("ca.crt")?.as_bytes())?;
        let client = Client::builder()
            .tls_certs_only(authorities)
            .no_proxy()
            .timeout(TIMEOUT);
        Ok(Self {
            client: client.build()?,
            url: format!(
                "https://{host}:{port}/api/v1/namespaces/{}/secrets",
                read("namespace")?.trim()
            ),
            token: read("token")?.trim().to_owned(),
        })
    }

    async fn key(&self, secret: &str) -> Result<ClusterKey, KubernetesError> {
        if let Some(key) = self.read(secret).await? {
            return Ok(key);
        }
        let key = ClusterKey::generate()?;
        if self.create(secret, &key).await? {
            return Ok(key);
        }
        // Another pod was faster.
        let key = self.read(secret).await?;
        key.ok_or_else(|| KubernetesError::Empty(secret.to_owned()))
    }

    async fn read(&self, secret: &str) -> Result<Option<ClusterKey>, KubernetesError> {
        let request = self.client.get(format!("{}/{secret}", self.url));
        let (status, answer) = self.send(request).await?;
        if status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        check(status, "read", secret)?;
        let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
        let encoded = answer["data"][ENTRY].as_str().unwrap_or_default();
        let text = BASE64.decode(encoded.as_bytes()).ok();
        let text = text
            .and_then(|text| String::from_utf8(text).ok())
            .filter(|text| !text.is_empty());
        let text = text.ok_or_else(|| KubernetesError::Empty(secret.to_owned()))?;
        Ok(Some(ClusterKey::from_pem(&text)?))
    }

    /// Returns `false` if the Secret exists already.
    async fn create(&self, secret: &str, key: &ClusterKey) -> Result<bool, KubernetesError> {
        let body = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": { "name": secret, "labels": { "app.kubernetes.io/name": "sched" } },
            "stringData": { ENTRY: key.to_pem().as_str() },
        });
        let request = self.client.post(&self.url).header("content-type", "application/json");
        let (status, _) = self.send(request.body(body.to_string())).await?;
        if status == StatusCode::CONFLICT {
            return Ok(false);
        }
        check(status, "create", secret).map(|()| true)
    }

    async fn send(&self, request: RequestBuilder) -> Result<(StatusCode, Vec<u8>), KubernetesError> {
        let response = request.bearer_auth(&self.token).send().await?;
        Ok((response.status(), response.bytes().await?.into()))
    }
}

fn check(status: StatusCode, action: &'static str, secret: &str) -> Result<(), KubernetesError> {
    if status.is_success() {
        return Ok(());
    }
    let secret = secret.to_owned();
    Err(KubernetesError::Refused { action, secret, status })
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::extract::State;
    use axum::response::IntoResponse;
    use axum::routing::{get, post};
    use std::sync::{Arc, Mutex};
    use tokio::net::TcpListener;

    /// The content of the Secret `sched-key`.
    type Stored = Arc<Mutex<Option<Value>>>;

    async fn read(State(stored): State<Stored>) -> impl IntoResponse {
        match &*stored.lock().unwrap() {
            Some(secret) => (StatusCode::OK, secret.to_string()),
            None => (StatusCode::NOT_FOUND, String::new()),
        }
    }

    async fn create(State(stored): State<Stored>, body: String) -> StatusCode {
        let mut stored = stored.lock().unwrap();
        if stored.is_some() {
            return StatusCode::CONFLICT;
        }
        let given: Value = serde_json::from_str(&body).unwrap();
        let text = given["stringData"][ENTRY].as_str().unwrap();
        *stored = Some(json!({ "data": { ENTRY: BASE64.encode(text.as_bytes()) } }));
        StatusCode::CREATED
    }

    /// Serves the API for one Secret, and returns a client.
    async fn secrets(stored: Stored) -> Secrets {
        // Another test may have installed it.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let routes = Router::new()
            .route("/secrets", post(create))
            .route("/secrets/sched-key", get(read))
            .with_state(stored);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/secrets", listener.local_addr().unwrap());
        tokio::spawn(async move { axum::serve(listener, routes).await });
        Secrets {
            client: Client::new(),
            url,
            token: "token".to_owned(),
        }
    }

    #[tokio::test]
    async fn pods_that_start_together_get_the_same_key() {
        let secrets = secrets(Stored::default()).await;
        let keys = futures::future::join_all((0..3).map(|_| secrets.key("sched-key"))).await;
        let fingerprints: Vec<_> = keys.into_iter().map(|key| key.unwrap().fingerprint()).collect();
        assert!(
            fingerprints.iter().all(|found| *found == fingerprints[0]),
            "{fingerprints:?}"
        );
        assert_eq!(secrets.key("sched-key").await.unwrap().fingerprint(), fingerprints[0]);
    }

    #[tokio::test]
    async fn a_secret_without_a_key_is_not_replaced() {
        for content in [
            json!({}),
            json!({ "data": { "other": "" } }),
            json!({ "data": { ENTRY: "?" } }),
        ] {
            let stored = Stored::new(Mutex::new(Some(content.clone())));
            let error = secrets(stored.clone()).await.key("sched-key").await.unwrap_err();
            assert!(error.to_string().contains("has no entry \"cluster.key\""), "{error}");
            assert_eq!(*stored.lock().unwrap(), Some(content));
        }
    }
}
