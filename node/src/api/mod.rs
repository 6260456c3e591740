//! The gRPC API: one file of handlers for each resource, and leader forwarding.

mod access;
mod apply;
mod apps;
mod calendars;
mod change_runs;
mod changes;
mod channels;
mod check;
mod definitions;
mod forwarding;
mod groups;
mod grpc;
mod idempotency;
mod lists;
mod logs;
mod maintenance;
mod members;
mod minutes;
mod overview;
mod problems;
mod queues;
mod reads;
mod redact;
mod service;
mod submit;
mod task_lists;
mod timeline;
mod warnings;
mod watch;
mod workers;

pub(crate) use forwarding::has_one_message;
pub(crate) use grpc::{AuthMode, GrpcServices, Service};

use crate::auth::Authenticator;
use crate::leader::Leadership;
use crate::shared::SharedNodeState;
use std::ops::Deref;
use std::sync::Arc;
use tonic::service::Routes;

/// What the handlers of calls work with. It dereferences to the state that all layers share.
pub(crate) struct ApiContext {
    pub(crate) shared: Arc<SharedNodeState>,
    pub(crate) auth: Arc<Authenticator>,
    pub(crate) leadership: Arc<Leadership>,
    /// Expected starts, for charts.
    forecast: minutes::Forecast,
}

impl ApiContext {
    pub(crate) fn new(leadership: Arc<Leadership>) -> Self {
        Self {
            shared: leadership.auth.shared.clone(),
            auth: leadership.auth.clone(),
            leadership,
            forecast: Default::default(),
        }
    }
}

impl Deref for ApiContext {
    type Target = SharedNodeState;

    fn deref(&self) -> &SharedNodeState {
        &self.shared
    }
}

/// Returns the gRPC services for callers within this process, who are admins.
pub(crate) fn in_process_grpc_services(api: &Arc<ApiContext>) -> Routes {
    Routes::from(GrpcServices::new(api, AuthMode::WithinProcess).into_router())
}
