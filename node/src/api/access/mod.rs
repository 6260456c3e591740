//! The gRPC service for access records: tokens, rules of namespaces, secrets, cluster keys and the
//! audit log. Each method delegates to a function in a submodule.

mod audit;
mod namespaces;
mod providers;
pub(crate) mod secrets;
mod tokens;
mod trust;

use sched_core::Rejection;
use sched_core::access::Principal;
use sched_proto::v1::access_server::Access;
use sched_proto::v1::*;
use tonic::{Request, Response};

use super::CallerApi;
use super::service::{Handlers, RpcFuture, RpcResult, serve};
use crate::auth::reporter;
use crate::status::ApiError;

serve! {
    Access for Handlers {
        create_token(CreateTokenRequest) = tokens::create;
        revoke_token(RevokeTokenRequest) = tokens::revoke;
        list_tokens(ListTokensRequest) = tokens::list;
        login(LoginRequest) = tokens::login;
        logout(LogoutRequest) = tokens::logout;
        set_provider(SetProviderRequest) = providers::set;
        delete_provider(DeleteProviderRequest) = providers::delete;
        list_providers(ListProvidersRequest) = providers::list;
        sign_on(SignOnRequest) = providers::sign_on;
        set_namespace(SetNamespaceRequest) = namespaces::set;
        delete_namespace(DeleteNamespaceRequest) = namespaces::delete;
        list_namespaces(ListNamespacesRequest) = namespaces::list;
        set_secret(SetSecretRequest) = secrets::set;
        delete_secret(DeleteSecretRequest) = secrets::delete;
        list_secrets(ListSecretsRequest) = secrets::list;
        rotate_key(RotateKeyRequest) = trust::rotate_cluster_key;
        get_trust(GetTrustRequest) = trust::get_key_status;
        report(ReportRequest) = record_report;
    }

    async fn audit(&self, request: Request<AuditRequest>) -> RpcResult<AuditReply> {
        let _permit = self.admit_long_request()?;
        let (api, request) = self.split(request)?;
        Ok(Response::new(audit::read(&api, request).await?))
    }
}

async fn record_report(api: &CallerApi, request: ReportRequest) -> Result<ReportReply, ApiError> {
    // Only nodes may call `Report`. Without this check, any user with a token could forge lines of
    // the audit log.
    if !matches!(api.caller.principal, Principal::Key { .. }) {
        let message = "only nodes report, which have the cluster key";
        return Err(Rejection::Denied { problem: message.to_owned() }.into());
    }

    reporter::record_node_report(api, &request).await?;
    Ok(ReportReply {})
}
