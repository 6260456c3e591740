//! The web side of a node: the HTTP API under `/v1`, and the dashboard under `/ui`.
//!
//! The API and the dashboard both parse an HTTP request, send gRPC requests to the node, and show
//! the replies. They have no rules of their own and no access to the tables: they see the node only
//! through the trait [`Backend`]. They therefore behave the same as the command line. The node
//! itself accepts connections, handles TLS and checks tokens.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

mod api;
mod backend;
mod dashboard;
mod error;
mod occurrences;

use std::sync::Arc;

pub use api::{PREFIX, handle_unknown_path};
use axum::Router;
pub use backend::{Backend, SignOn, SignOnGoal, Unencoded};
pub use dashboard::sign_on_url;

/// Returns all routes. Must be called within a tokio runtime: it spawns a task that watches the
/// node for changes.
pub fn routes(node: &Arc<dyn Backend>) -> Router {
    api::routes(node).merge(dashboard::routes(node))
}
