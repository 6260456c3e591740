//! Implements `Backend`, the trait through which the HTTP API and the dashboard access this node.

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt};
use http::request::Parts;
use http::{Request, Response};
use sched_core::Timestamp;
use sched_core::access::{Access, Principal};
use sched_core::api_method::ApiMethod;
use sched_core::schedule::Zones;
use sched_trust::Fingerprint;
use sched_web::{Backend, SignOn};
use tokio::sync::OwnedSemaphorePermit;
use tokio_stream::wrappers::{BroadcastStream, WatchStream};
use tonic::Status;
use tonic::body::Body;

use super::sign_on::SignOnService;
use crate::api::{ApiContext, GrpcServices};
use crate::auth;

pub(super) struct WebBackend {
    pub(super) api: Arc<ApiContext>,
    pub(super) grpc: Arc<GrpcServices>,
    pub(super) sign_on: SignOnService,
}

#[tonic::async_trait]
impl Backend for WebBackend {
    async fn call(&self, request: Request<Body>) -> Response<Body> {
        self.grpc.route(request).await
    }

    fn takes_unencoded(&self, method: ApiMethod) -> bool {
        let is_frequent = matches!(
            method,
            ApiMethod::Poll | ApiMethod::Enqueue | ApiMethod::WriteStep | ApiMethod::FinishSteps
        );
        is_frequent && self.api.is_leading()
    }

    async fn authenticate(
        &self,
        request: &Parts,
        api_methods: &[ApiMethod],
    ) -> Result<Access, Status> {
        auth::authenticate_http(&self.api.auth, request, api_methods).await
    }

    async fn wait_for_token_end(&self, caller: Principal) {
        auth::wait_for_revocation(&self.api, caller, ApiMethod::Status).await;
    }

    async fn wait_for_shutdown(&self) {
        self.api.stopping.cancelled().await;
    }

    async fn sync_with_quorum(&self) -> bool {
        self.api.replica.read_barrier().await.is_ok()
    }

    fn subscribe_to_changes(&self) -> BoxStream<'static, ()> {
        let effects = BroadcastStream::new(self.api.replica.subscribe_to_effects()).map(drop);
        let roles = WatchStream::from_changes(self.api.replica.watch_role()).map(drop);
        stream::select(effects, roles).boxed()
    }

    async fn run_blocking(
        &self,
        caller: Principal,
        work: Box<dyn FnOnce() + Send>,
    ) -> Result<(), Status> {
        self.api.auth.effort.run(caller, work).await
    }

    fn reserve_memory(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        self.api.auth.effort.reserve_memory(bytes)
    }

    fn leader_address(&self) -> Option<String> {
        self.api.leader_address()
    }

    fn now(&self) -> Timestamp {
        self.api.clock.now()
    }

    fn time_zones(&self) -> Arc<dyn Zones + Send + Sync> {
        self.api.zones.clone()
    }

    fn fingerprint(&self) -> Fingerprint {
        self.api.keys.fingerprint()
    }

    fn sign_on(&self) -> &dyn SignOn {
        &self.sign_on
    }

    fn public_url(&self) -> &str {
        &self.api.config.web_url
    }
}
