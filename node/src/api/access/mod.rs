//! The gRPC service for access records: tokens, rules of namespaces, secrets, cluster keys and the audit log. Each call delegates to a function
//! in a module below.

mod audit;
mod namespaces;
mod providers;
pub(super) mod secrets;
mod tokens;
mod trust;

use super::service::{RpcResult, admit_long_call, serve};
use crate::api::ApiContext;
use crate::auth::split_request;
use crate::shares::Pool;
use crate::{reporter, status};
use sched_core::Rejection;
use sched_core::access::Principal;
use sched_proto::v1::access_server::Access;
use sched_proto::v1::*;
use std::sync::Arc;
use tonic::{Request, Response};

/// The access service, called after leader forwarding.
pub(super) struct AccessApi {
    api: Arc<ApiContext>,
    long: Arc<Pool>,
}

impl AccessApi {
    /// `long` limits the calls that last as long as the caller wants.
    pub(super) fn new(api: Arc<ApiContext>, long: Arc<Pool>) -> Self {
        Self { api, long }
    }
}

serve! {
    Access for AccessApi {
        create_token(CreateTokenRequest) -> CreateTokenReply = tokens::create;
        revoke_token(RevokeTokenRequest) -> RevokeTokenReply = tokens::revoke;
        list_tokens(ListTokensRequest) -> ListTokensReply = tokens::list;
        login(LoginRequest) -> LoginReply = tokens::login;
        logout(LogoutRequest) -> LogoutReply = tokens::logout;
        set_provider(SetProviderRequest) -> Provider = providers::set;
        delete_provider(DeleteProviderRequest) -> DeleteProviderReply = providers::delete;
        list_providers(ListProvidersRequest) -> ListProvidersReply = providers::list;
        sign_on(SignOnRequest) -> CreateTokenReply = providers::sign_on;
        set_namespace(SetNamespaceRequest) -> Namespace = namespaces::set;
        delete_namespace(DeleteNamespaceRequest) -> DeleteNamespaceReply = namespaces::delete;
        list_namespaces(ListNamespacesRequest) -> ListNamespacesReply = namespaces::list;
        set_secret(SetSecretRequest) -> SetSecretReply = secrets::set;
        delete_secret(DeleteSecretRequest) -> DeleteSecretReply = secrets::delete;
        list_secrets(ListSecretsRequest) -> ListSecretsReply = secrets::list;
        rotate_key(RotateKeyRequest) -> TrustReply = trust::rotate_cluster_key;
        get_trust(GetTrustRequest) -> TrustReply = trust::get_key_status;
    }

    async fn audit(&self, request: Request<AuditRequest>) -> RpcResult<AuditReply> {
        let _permit = admit_long_call(&self.api, &self.long)?;
        let (caller, call) = split_request(request)?;
        Ok(Response::new(audit::read(&self.api, &caller, call).await?))
    }

    async fn report(&self, request: Request<ReportRequest>) -> RpcResult<ReportReply> {
        let (caller, call) = split_request(request)?;
        // Users with a token could otherwise write what they want into the audit log.
        if !matches!(caller.principal, Principal::Key { .. }) {
            let problem = "only nodes report, which have the cluster key".to_owned();
            return Err(status::from_reject(&Rejection::Denied { problem }));
        }
        let recorded = reporter::record_node_report(&self.api, &call).await;
        recorded.map_err(|error| status::from_propose_error(&error))?;
        Ok(Response::new(ReportReply {}))
    }
}
