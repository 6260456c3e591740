//! The HTTP API: the methods of the gRPC services as JSON, under `/v1`.
//!
//! [`table`] lists all routes. The router, the checks of parameters and the OpenAPI document are
//! derived from that list, so they cannot disagree. Most routes are declarative entries that
//! [`mod@plain`] serves. The other routes have their own handler function. Replies are serialized
//! as they are, to the same JSON that the command line prints. Permissions and all other rules are
//! left to the node.

mod access;
mod alerts;
mod cluster;
mod jobs;
mod key;
mod openapi;
mod output;
mod plain;
mod poll;
mod queues;
mod raw_json;
mod response;
mod route;
mod runs;
mod schema;
mod steps;
mod table;
mod tasks;
mod wait;
mod watch;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use sched_core::text::truncate_for_message;
use sched_proto::v1::FailureKind;

use crate::backend::Backend;
use crate::error::HttpError;

/// Prefix of all paths.
pub const PREFIX: &str = "/v1";

/// Returns the routes under `/v1`.
pub(crate) fn routes(node: &Arc<dyn Backend>) -> Router {
    let mut router = Router::new();
    for route in table::routes() {
        // The conversion fails only for non-standard methods, which no route uses.
        let Ok(method) = MethodFilter::try_from(route.method.clone()) else {
            continue;
        };

        let node = node.clone();
        let handler = move |request: Request| route.handle_request(node.clone(), request);
        let path = format!("{PREFIX}{}", route.path);
        router = router.route(&path, on(method, handler));
    }

    router.method_not_allowed_fallback(handle_wrong_method)
}

/// Rejects a method that the path does not support. The router adds the header `Allow`.
async fn handle_wrong_method(request: Request) -> HttpError {
    let path = request.uri().path().strip_prefix(PREFIX).unwrap_or_default();

    // As in the router, a fixed path such as `/runs/retry` takes precedence over a pattern such as
    // `/runs/{run}`.
    let is_fixed_path = table::routes().iter().any(|route| route.path == path);
    let methods: Vec<&str> = table::routes()
        .iter()
        .filter(|route| if is_fixed_path { route.path == path } else { route.matches_path(path) })
        .map(|route| route.method.as_str())
        .collect();

    let expected = methods.join(", ");
    let detail = format!("{} is not accepted here; expected {expected}", request.method());
    HttpError::new(FailureKind::Unsupported, detail).with_status(StatusCode::METHOD_NOT_ALLOWED)
}

/// Responds to a request for a path that does not exist.
pub fn handle_unknown_path(request: &Request) -> Response {
    let path = request.uri().path();
    let detail = format!(
        "{:?} is not a path of this API; GET {PREFIX}/openapi.json describes all of them",
        truncate_for_message(path)
    );
    HttpError::new(FailureKind::NotFound, detail).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_match_paths_by_segment() {
        let matching =
            |path: &str| table::routes().iter().filter(|route| route.matches_path(path)).count();
        assert_eq!(matching("/tasks/42"), 4);
        assert_eq!(matching("/tasks/42/pause"), 1);
        assert_eq!(matching("/tasks//pause"), 0);
        assert_eq!(matching("/tasks/42/pause/x"), 0);
    }
}
