//! Access tokens. The caller generates a token's secret, and sends only the hash of that secret.

use sched_core::Rejection;
use sched_core::access::{AccessToken, Principal};
use sched_core::api_method::ApiMethod;
use sched_core::command::{AccessChange, Reply};
use sched_core::tables::{Table, View, decode_record, keys};
use sched_proto::convert::access::{new_token_from_wire, secret_hash_from_wire, token_to_wire};
use sched_proto::v1;

use crate::api::idempotency::RequestContext;
use crate::api::lists::page_size;
use crate::api::tasks::changes::key_reused_error;
use crate::api::{ApiContext, CallerApi};
use crate::shared::StopOnFault;
use crate::status::ApiError;
use crate::{state, status};

/// Proposes a change and returns the id of the token that it created.
pub(super) async fn propose_new_token(
    api: &ApiContext,
    context: &RequestContext,
    change: AccessChange,
) -> Result<u64, ApiError> {
    match context.propose(api, change.into()).await? {
        Reply::AccessToken { id } => Ok(id),
        _ => Err(key_reused_error()),
    }
}

pub(super) async fn create(
    api: &CallerApi,
    mut request: v1::CreateTokenRequest,
) -> Result<v1::CreateTokenReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let token = new_token_from_wire(request)?;
    let id = propose_new_token(api, &context, AccessChange::CreateToken(token)).await?;
    Ok(v1::CreateTokenReply { id })
}

pub(super) async fn revoke(
    api: &CallerApi,
    mut request: v1::RevokeTokenRequest,
) -> Result<v1::RevokeTokenReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    context.propose(api, AccessChange::RevokeToken { id: request.id }.into()).await?;
    Ok(v1::RevokeTokenReply {})
}

pub(super) async fn login(
    api: &CallerApi,
    mut request: v1::LoginRequest,
) -> Result<v1::LoginReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let hash = secret_hash_from_wire(&request.secret_sha256)?;
    let change = AccessChange::Login { hash, lifetime_ms: request.lifetime_ms };
    let id = propose_new_token(api, &context, change).await?;

    let token = state::access_token(&api.replica.view(), id).or_stop();
    let token = token.ok_or_else(|| status::not_found(format!("token {id}")))?;
    Ok(v1::LoginReply { token: Some(token_to_wire(id, &token)) })
}

/// Revokes the caller's own token. Fails if the caller authenticated with the cluster key, because
/// such a caller has no token to revoke.
pub(super) async fn logout(
    api: &CallerApi,
    mut request: v1::LogoutRequest,
) -> Result<v1::LogoutReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let Principal::Token(id) = api.caller.principal else {
        let rejection = Rejection::wrong_state(
            "the caller",
            "a holder of the cluster key",
            "only a token that the cluster has issued can be ended",
        );
        return Err(rejection.into());
    };

    context.propose(api, AccessChange::RevokeToken { id }.into()).await?;
    Ok(v1::LogoutReply {})
}

pub(super) async fn list(
    api: &CallerApi,
    request: v1::ListTokensRequest,
) -> Result<v1::ListTokensReply, ApiError> {
    let limit = page_size(request.limit)?;
    let (view, _) = api.read(ApiMethod::ListTokens).await?;

    let (from, to) = keys::AccessToken::starting_at(request.after.saturating_add(1));
    let mut pairs = view.scan(Table::Access, &from, &to, limit + 1).or_stop();
    let more = pairs.len() > limit;
    pairs.truncate(limit);

    let mut tokens = Vec::with_capacity(pairs.len());
    for (key, value) in &pairs {
        let token: AccessToken = decode_record(Table::Access, key, value).or_stop();
        let id = keys::AccessToken::parts(key).or_stop();
        tokens.push(token_to_wire(id, &token));
    }
    Ok(v1::ListTokensReply { tokens, more })
}
