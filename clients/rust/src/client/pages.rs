//! Forwards browser requests to a node, on behalf of a proxy that runs on this machine.

use std::error::Error as _;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, Uri, Version};
use http_body_util::Full;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tower::ServiceExt as _;

use super::Client;
use crate::error::{ClientError, NodeError};

/// Timeout for dashboard actions. It leaves enough time to act on a thousand runs, even if a leader
/// election interrupts the action.
const ACTION_TIMEOUT: Duration = Duration::from_secs(60);

impl Client {
    /// Sends an HTTP request to a node, with the caller's token, and returns the response
    /// unchanged. Only the path and query of the request's URL are used.
    ///
    /// If a node does not respond, the request goes to the next node, so the cluster may receive it
    /// twice. The request must therefore be idempotent, as the dashboard's forms are.
    ///
    /// # Errors
    ///
    /// Fails if no node responds. Any response counts as a success, whatever its HTTP status.
    pub async fn forward(&self, request: &Request<Bytes>) -> Result<Response<Body>, ClientError> {
        let began = Instant::now();
        let options = self.caller.options;
        let attempt_timeout = match *request.method() {
            Method::GET => options.deadline,
            _ => ACTION_TIMEOUT.max(options.deadline),
        };
        let mut node_errors: Vec<NodeError> = Vec::new();

        loop {
            for target in self.caller.targets.in_preferred_order() {
                let service = target.connection()?.service();
                let pending_response = service.oneshot(to_node_request(request));
                let reason = match timeout(attempt_timeout, pending_response).await {
                    Ok(Ok(response)) => return Ok(response.map(Body::new)),
                    // Prefer the error's source, because the error itself only says that the
                    // connection failed.
                    Ok(Err(error)) => match error.source() {
                        Some(source) => source.to_string(),
                        None => error.to_string(),
                    },
                    Err(_) => "no answer".to_owned(),
                };
                target.mark_unreachable();

                // Keep only the latest error of each node.
                let endpoint = target.address.clone();
                node_errors.retain(|error| error.endpoint != endpoint);
                node_errors.push(NodeError { endpoint, what: reason });
            }

            let waited = began.elapsed();
            if waited >= options.deadline {
                let outcome_unknown = request.method() != Method::GET;
                return Err(ClientError::Unreachable {
                    waited,
                    said: node_errors,
                    outcome_unknown,
                });
            }

            let pause = options.backoff_max.max(Duration::from_millis(1));
            tokio::time::sleep(pause).await;
        }
    }
}

/// Copies a browser's request into an HTTP/2 request for a node.
fn to_node_request(request: &Request<Bytes>) -> Request<Body> {
    let body = Full::new(request.body().clone());
    let mut copy = Request::new(Body::new(body));
    *copy.version_mut() = Version::HTTP_2;
    *copy.method_mut() = request.method().clone();
    *copy.headers_mut() = request.headers().clone();

    // Send only path and query; the connection adds scheme and host.
    let path_and_query = request.uri().path_and_query().cloned();
    *copy.uri_mut() = path_and_query.map(Uri::from).unwrap_or_default();

    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarded_request_keeps_only_path_and_query() {
        let mut request = Request::new(Bytes::from_static(b"a=b"));
        *request.uri_mut() = "http://127.0.0.1:5000/ui/tasks?q=x".parse().expect("an address");
        let copy = to_node_request(&request);
        assert_eq!(copy.uri().to_string(), "/ui/tasks?q=x");
    }
}
