//! The gRPC API: one file of handlers for each resource, and leader forwarding.
//!
//! A handler that reads waits until this node is up to date, and then reads one view of the tables.
//! A handler that changes something runs on the leader: it validates, computes what depends on
//! clocks or time zones, and proposes a command. HTTP and the dashboard use the same methods,
//! so each rule exists once. Whether a command takes effect is not decided here, but in `apply`.
//!
//! Most handlers take a [`CallerApi`], and are built from these parts:
//!
//! * A *view* is the state of this node's tables that a handler reads. [`CallerApi::read`] returns
//!   one after a *read barrier*, the wait until this node has applied all acknowledged changes.
//! * A *request key* lets a client repeat a request without making its change twice.
//!   [`CallerApi::take_request_key`] returns the context that proposes a command under that key
//!   (see `idempotency.rs`).
//! * `or_stop` stops the process if the tables cannot be read, so a storage fault never becomes a
//!   reply.
//! * The *wire* form of a value is its Protobuf message.

mod access;
mod calendars;
mod change_runs;
pub(crate) mod cluster;
mod forwarding;
mod grpc;
mod idempotency;
mod jobs;
mod lists;
mod logs;
mod minutes;
mod queues;
mod reads;
mod redact;
mod service;
pub(crate) mod tasks;
mod timeline;
mod watch;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

pub(crate) use forwarding::has_one_message;
pub(crate) use grpc::{AuthMode, GrpcServices, Service};
use idempotency::RequestContext;
use sched_core::Rejection;
use sched_core::access::Access;
use sched_core::api_method::ApiMethod;
use sched_core::command::{CommandWithOrigin, Reply};
use sched_core::jobs::ReleaseId;
use sched_proto::metadata::UNCONFIRMED_READ;
use sched_proto::rpc::Rpc;
use sched_proto::v1::{ApplyAppReply, ApplyAppRequest};
use sched_raft::{CommandOrigin, ProposeError};
use sched_storage::StateView;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::auth::{Authenticator, Caller};
use crate::leader::Leadership;
use crate::leader::cluster::disk_guard;
use crate::shared::SharedNodeState;
use crate::status;

/// The state that handlers use. It dereferences to the node state that all layers share.
pub(crate) struct ApiContext {
    pub(crate) shared: Arc<SharedNodeState>,
    pub(crate) auth: Arc<Authenticator>,
    pub(crate) leadership: Arc<Leadership>,

    /// Cached forecast of run starts per minute, used for charts.
    forecast: minutes::Forecast,

    /// Lets the workers of a namespace publish their jobs one after the other. A hash of the
    /// namespace selects the lock.
    publishing: [tokio::sync::Mutex<()>; 32],
    /// Requests to publish jobs that wait for the workers of other releases to leave, by the
    /// release that sent them. A release is one version of an application's code (see
    /// `jobs/publish.rs`).
    held_back: parking_lot::Mutex<BTreeMap<ReleaseId, Arc<HeldBackPublication>>>,
    /// The latest publication of each release, if it had nothing to change.
    settled: parking_lot::Mutex<BTreeMap<ReleaseId, SettledPublication>>,
}

/// A worker's request to publish its jobs that has not taken full effect, because workers of
/// another release still define one of these jobs differently.
struct HeldBackPublication {
    caller: Caller,
    request: Arc<ApplyAppRequest>,
    /// The names of the workers that hold the request back.
    waiting_for: Vec<String>,
}

/// A publication that has changed nothing. Repeating it gives the same reply until the next log
/// entry is applied.
struct SettledPublication {
    applied_index: u64,
    request: Arc<ApplyAppRequest>,
    reply: ApplyAppReply,
}

impl ApiContext {
    pub(crate) fn new(leadership: Arc<Leadership>) -> Self {
        Self {
            shared: leadership.auth.shared.clone(),
            auth: leadership.auth.clone(),
            leadership,
            forecast: Default::default(),
            publishing: Default::default(),
            held_back: Default::default(),
            settled: Default::default(),
        }
    }

    /// Proposes the commands of a client, unless the disks have no room for them.
    pub(crate) async fn propose(
        &self,
        origin: CommandOrigin,
        mut items: Vec<CommandWithOrigin>,
    ) -> Vec<Result<Reply, ProposeError>> {
        if let Some(term) = self.leadership.term()
            && let Err(rejection) = disk_guard::guard_log(&term, &mut items)
        {
            return vec![Err(ProposeError::Reject(rejection)); items.len()];
        }
        self.shared.propose(origin, items).await
    }
}

impl Deref for ApiContext {
    type Target = SharedNodeState;

    fn deref(&self) -> &SharedNodeState {
        &self.shared
    }
}

/// The API context together with the authenticated caller of one request. It dereferences to the
/// [`ApiContext`].
#[derive(Clone)]
pub(crate) struct CallerApi {
    api: Arc<ApiContext>,
    caller: Caller,
    /// The gRPC metadata of the request.
    headers: Arc<MetadataMap>,
}

impl Deref for CallerApi {
    type Target = ApiContext;

    fn deref(&self) -> &ApiContext {
        &self.api
    }
}

impl CallerApi {
    /// Waits until this node has applied every change that was acknowledged before the request.
    /// Returns at once if the caller accepts stale data.
    async fn read_barrier(&self) -> Result<(), Status> {
        if self.headers.contains_key(UNCONFIRMED_READ) {
            return Ok(());
        }
        self.replica.read_barrier().await.map_err(|error| status::no_quorum(&error))
    }

    /// Begins a linearizable read. Returns up-to-date tables, and the caller's rights according to
    /// those tables.
    async fn read(&self, method: ApiMethod) -> Result<(StateView, Access), Status> {
        self.read_barrier().await?;
        let view = self.replica.view();
        let access = self.caller.authorize(&view, method)?;
        Ok((view, access))
    }

    /// Runs expensive work on another thread. Callers take turns, so the work may have to wait.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.auth.effort.run(self.caller.principal, work).await
    }

    /// Removes the request key from a message, and returns the context for proposing the requested
    /// change.
    fn take_request_key(&self, request: &mut impl Rpc) -> Result<RequestContext, Rejection> {
        RequestContext::from_request(&self.caller, request)
    }
}
