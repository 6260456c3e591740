//! The gRPC API: one file of handlers for each resource, and leader forwarding.

mod access;
mod apply;
mod asked;
mod calendars;
mod changes;
mod check;
mod definitions;
mod forwarding;
mod groups;
mod grpc;
mod hidden;
mod lists;
mod logs;
mod maintenance;
mod members;
pub(crate) mod minutes;
mod overview;
mod problems;
mod reads;
mod service;
mod submit;
mod task_lists;
mod timeline;
mod watch;
mod workers;

pub(crate) use forwarding::has_one_message;
pub(crate) use grpc::{Callers, Grpc, Service};

use crate::shared::Shared;
use std::sync::Arc;
use tonic::service::Routes;

/// Returns the gRPC services for callers within this process, who are admins.
pub(crate) fn grpc(shared: &Arc<Shared>) -> Routes {
    Routes::from(Grpc::new(shared, Callers::WithinProcess).into_router())
}
