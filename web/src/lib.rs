//! The web side of a node: the HTTP API under `/v1`, and the dashboard under `/ui`.
//!
//! Both read input, make calls, and show the replies. They have no rules of their own and no access to the tables: all that they know of the
//! node is the trait [`Backend`].

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test that fails should say where"))]

mod api;
mod backend;
mod dashboard;
mod occurrences;
mod problem;

pub use api::{PREFIX, handle_unknown_path};
pub use backend::{Backend, SignOn, SignOnGoal};
pub use dashboard::sign_on_url;

use axum::Router;
use std::sync::Arc;

/// Returns all routes. Needs a tokio runtime, on which a task follows the node's changes until it stops.
pub fn routes(node: &Arc<dyn Backend>) -> Router {
    api::routes(node).merge(dashboard::routes(node))
}
