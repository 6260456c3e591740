//! A client for the parts of the Kubernetes API that running a Job needs. Objects are kept as
//! untyped JSON, so that fields from newer Kubernetes releases are preserved.

use std::time::Duration;

use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use kube::client::Body;
use kube::{Client, Config};
use sched_core::text::format_error_chain;
use serde_json::Value;
use tokio::time::timeout;

/// Timeout of a request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of a response. Real objects are smaller: etcd stores at most 1.5 MiB.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Why a request to the Kubernetes API failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ApiError {
    /// There is no such object.
    Missing,
    /// An object with this name already exists.
    Exists,
    /// The API rejected the request, with this message.
    Refused(String),
    /// The API did not respond, or is unavailable. The request may or may not have taken effect.
    Silent(String),
}

impl ApiError {
    /// Returns a message for the log or for a run.
    pub fn describe(self) -> String {
        match self {
            ApiError::Missing => "Kubernetes does not know the object".to_owned(),
            ApiError::Exists => "Kubernetes has an object with this name".to_owned(),
            ApiError::Refused(reason) => format!("Kubernetes refuses: {reason}"),
            ApiError::Silent(reason) => format!("Kubernetes does not answer: {reason}"),
        }
    }
}

/// Connects with the kubeconfig of this process's user, or with the service account of its pod.
pub(super) async fn connect() -> Result<Client, String> {
    let describe = |reason: String| {
        format!(
            "this worker cannot connect to Kubernetes: {reason}; it needs a kubeconfig, or a pod \
             with a service account"
        )
    };

    let config = Config::infer().await.map_err(|error| describe(format_error_chain(&error)))?;
    Client::try_from(config).map_err(|error| describe(format_error_chain(&error)))
}

/// An API client for one Kubernetes namespace.
#[derive(Clone)]
pub struct Api {
    pub(super) client: Client,
    pub(super) namespace: String,
}

impl Api {
    /// Returns a client for the namespace of the pod in which this process runs. The client uses
    /// the pod's service account.
    ///
    /// # Errors
    /// Fails if this process has no service account.
    pub fn in_cluster() -> Result<Self, String> {
        let config = Config::incluster().map_err(|error| format_error_chain(&error))?;
        let namespace = config.default_namespace.clone();
        let client = Client::try_from(config).map_err(|error| format_error_chain(&error))?;
        Ok(Self { client, namespace })
    }

    /// Returns the name of the namespace.
    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    fn jobs_path(&self) -> String {
        format!("/apis/batch/v1/namespaces/{}/jobs", self.namespace)
    }

    fn pods_path(&self) -> String {
        format!("/api/v1/namespaces/{}/pods", self.namespace)
    }

    /// Creates a Job, and returns it as Kubernetes has stored it. Requests strict validation,
    /// because Kubernetes would otherwise drop a misspelt field.
    pub(super) async fn create(&self, job: &Value) -> Result<Value, ApiError> {
        let path = format!("{}?fieldValidation=Strict", self.jobs_path());
        match self.call(Method::POST, path, job.to_string()).await {
            Err(ApiError::Missing) => {
                Err(ApiError::Refused(format!("there is no namespace {}", self.namespace)))
            }
            result => result,
        }
    }

    /// Returns a Job.
    pub(super) async fn job(&self, name: &str) -> Result<Value, ApiError> {
        let path = format!("{}/{name}", self.jobs_path());
        self.call(Method::GET, path, String::new()).await
    }

    /// Requests the deletion of a Job. Kubernetes removes the Job only after its pods are gone.
    pub(super) async fn delete(&self, name: &str) -> Result<(), ApiError> {
        let options =
            r#"{"apiVersion":"v1","kind":"DeleteOptions","propagationPolicy":"Foreground"}"#;
        let path = format!("{}/{name}", self.jobs_path());
        self.call(Method::DELETE, path, options.to_owned()).await?;
        Ok(())
    }

    /// Returns the newest pod of a Job, if there is one.
    pub(super) async fn pod(&self, job: &str) -> Result<Option<Value>, ApiError> {
        let path = format!("{}?labelSelector=job-name%3D{job}", self.pods_path());
        let mut list = self.call(Method::GET, path, String::new()).await?;
        let pods = list["items"].as_array_mut().map(std::mem::take).unwrap_or_default();

        // These timestamps sort correctly as strings.
        let creation_time = |pod: &Value| {
            pod["metadata"]["creationTimestamp"].as_str().unwrap_or_default().to_owned()
        };
        Ok(pods.into_iter().max_by_key(creation_time))
    }

    /// Returns the newest Kubernetes event about `object`, or JSON null if there is none.
    pub(super) async fn last_event(&self, object: &Value) -> Result<Value, ApiError> {
        let namespace = &self.namespace;
        let uid = object["metadata"]["uid"].as_str().unwrap_or_default();
        let path = format!(
            "/api/v1/namespaces/{namespace}/events?fieldSelector=involvedObject.uid%3D{uid}"
        );
        let list = self.call(Method::GET, path, String::new()).await?;

        let events = list["items"].as_array().into_iter().flatten();
        let newest = events.max_by_key(|event| event["lastTimestamp"].as_str());
        Ok(newest.cloned().unwrap_or_default())
    }

    /// Begins to read the log of a container. With `follow`, the body goes on with new lines as
    /// they are written. Every error status is returned as [`ApiError::Silent`].
    pub(super) async fn log(
        &self,
        pod: &str,
        container: &str,
        follow: bool,
    ) -> Result<Body, ApiError> {
        let path = format!("{}/{pod}/log?container={container}&follow={follow}", self.pods_path());
        let response = self.send(Method::GET, path, String::new()).await?;
        if response.status().is_success() {
            Ok(response.into_body())
        } else {
            Err(ApiError::Silent(response.status().to_string()))
        }
    }

    /// Sends a request, and returns the object in the response.
    ///
    /// # Errors
    /// Fails if Kubernetes rejects the request, or does not respond.
    pub async fn call(
        &self,
        method: Method,
        path: String,
        body: String,
    ) -> Result<Value, ApiError> {
        let response = self.send(method, path, body).await?;
        let status = response.status();

        let reading = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
        let bytes = match timeout(RESPONSE_TIMEOUT, reading).await {
            Ok(Ok(body)) => body.to_bytes(),
            Ok(Err(error)) => return Err(ApiError::Silent(error.to_string())),
            Err(_) => return Err(ApiError::Silent("its answer has no end".to_owned())),
        };
        let object: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if status.is_success() && object.is_object() {
            return Ok(object);
        }

        let message =
            || object["message"].as_str().map_or_else(|| status.to_string(), str::to_owned);
        let error = match status {
            StatusCode::NOT_FOUND => ApiError::Missing,
            StatusCode::CONFLICT => ApiError::Exists,
            StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT => {
                ApiError::Silent(message())
            }
            _ if status.is_client_error() => ApiError::Refused(message()),
            _ => ApiError::Silent(message()),
        };
        Err(error)
    }

    /// Sends a request, and returns the response as soon as its headers have arrived.
    async fn send(
        &self,
        method: Method,
        path: String,
        body: String,
    ) -> Result<Response<Body>, ApiError> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json")
            .body(Body::from(body.into_bytes()))
            .map_err(|error| ApiError::Refused(error.to_string()))?;

        match timeout(RESPONSE_TIMEOUT, self.client.send(request)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(ApiError::Silent(format_error_chain(&error))),
            Err(_) => {
                let reason = format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs());
                Err(ApiError::Silent(reason))
            }
        }
    }
}
