//! Handles the `Access` command, which changes tokens, namespace rules, secrets, channels and
//! cluster keys.
//!
//! This file dispatches the command, and has the functions that store and remove tokens. A token's
//! record holds its rights, and only a hash of its secret.
//!
//! A *one-time token* cannot be used for ordinary requests. Its holder *redeems* it, a limited
//! number of times: for a personal token (`Login`), or to let a node join the cluster (`Enter`).

pub(crate) mod channel;
mod cluster_key;
pub(crate) mod namespace;
mod provider;
mod refused_requests;
mod secret;
mod token;

use super::ctx::{ApplyContext, HandlerError};
use crate::access::{
    AccessToken, AuditObject, Principal, TokenExchangeTerms, unauthenticated_error,
};
use crate::api_method::ApiMethod;
use crate::command::{AccessChange, LeaderHint, Reply};
use crate::error::{Rejection, StorageFault};
use crate::limits;
use crate::tables::{Key, Table, View, keys};

/// Applies a change to the access records. If the change can affect existing rights, tells the
/// leader.
pub(crate) fn apply_change(
    ctx: &mut ApplyContext<'_>,
    change: &AccessChange,
) -> Result<Reply, HandlerError> {
    let reply = dispatch(ctx, change)?;

    // Clear the cached rights, so that later commands in this log entry see the change.
    ctx.callers.clear();

    let affects_rights = matches!(
        change,
        AccessChange::RevokeToken { .. }
            | AccessChange::SetProvider { .. }
            | AccessChange::DeleteProvider { .. }
            | AccessChange::SetNamespace { .. }
            | AccessChange::DeleteNamespace { .. }
            | AccessChange::AddKey { .. }
    );
    if affects_rights {
        ctx.emit_effect(LeaderHint::AccessChanged);
    }
    Ok(reply)
}

/// Calls the handler of a change.
fn dispatch(ctx: &mut ApplyContext<'_>, change: &AccessChange) -> Result<Reply, HandlerError> {
    match change {
        AccessChange::CreateToken(new_token) => {
            new_token.check()?;
            let token = new_token.issue(ctx.now(), &ctx.by);
            Ok(add_token(ctx, &token)?)
        }
        AccessChange::RevokeToken { id } => token::revoke(ctx, *id),
        AccessChange::Login { hash, lifetime_ms } => token::login(ctx, *hash, *lifetime_ms),
        // This command only redeems the join token. The joining node gets the cluster key from the
        // leader, and later uses that key to become a member. The cluster key is never written to
        // the log.
        AccessChange::Enter { .. } => {
            redeem_token(ctx)?;
            Ok(Reply::Done)
        }
        AccessChange::SetNamespace { namespace, rules, generation } => {
            namespace::set(ctx, namespace, rules, *generation)
        }
        AccessChange::DeleteNamespace { namespace } => namespace::delete(ctx, namespace),
        AccessChange::SetSecret { namespace, name, version, value, hosts } => {
            secret::set(ctx, namespace, name, *version, value, hosts)
        }
        AccessChange::DeleteSecret { namespace, name } => secret::delete(ctx, namespace, name),
        AccessChange::SetChannel { name, format, destination, version, address } => {
            channel::set(ctx, name, *format, destination, *version, address)
        }
        AccessChange::DeleteChannel { name } => channel::delete(ctx, name),
        AccessChange::AddKey { fingerprint, alone, revoke_tokens } => {
            cluster_key::add(ctx, *fingerprint, *alone, *revoke_tokens)
        }
        AccessChange::KeyStored { node, epoch } => {
            cluster_key::record_key_stored(ctx, *node, *epoch)
        }
        AccessChange::SealAgain { namespace, name, version, value } => {
            secret::reencrypt_secret(ctx, namespace, name, *version, value)
        }
        AccessChange::SetProvider { name, provider, secret } => {
            provider::set(ctx, name, provider, secret.as_ref())
        }
        AccessChange::DeleteProvider { name } => provider::delete(ctx, name),
        AccessChange::SignOn { person, name, generation, hash, is_one_time } => {
            provider::sign_on(ctx, person, name, *generation, *hash, *is_one_time)
        }
        AccessChange::TokensUsed { ids } => token::record_token_use(ctx, ids),
        AccessChange::RequestsRefused(refusals) => refused_requests::record_refusals(ctx, refusals),
        AccessChange::BackupMade { principal, name, address, content } => {
            let object = AuditObject::Backup(*content);
            let chain = || name.clone();
            ctx.lines.add_done(ApiMethod::Backup, *principal, name, chain, *address, object);
            Ok(Reply::Done)
        }
    }
}

fn access_token(ctx: &ApplyContext<'_>, id: u64) -> Result<Option<AccessToken>, StorageFault> {
    ctx.get(&Key::AccessToken(id))
}

/// Stores a new token and returns its id.
fn add_token(ctx: &mut ApplyContext<'_>, token: &AccessToken) -> Result<Reply, Rejection> {
    let tokens_max = limits::ACCESS_TOKENS_MAX;
    if ctx.meta.access_tokens >= tokens_max {
        return Err(Rejection::wrong_state(
            "the cluster",
            format!("using {tokens_max} tokens, which is the maximum"),
            "revoke those that are no longer needed",
        ));
    }

    let id = ctx.meta.last_access_token + 1;
    ctx.meta.last_access_token = id;
    store_token(ctx, id, token);
    Ok(Reply::AccessToken { id })
}

/// Writes and counts a token that has no record yet, with its index entries. The caller must have
/// checked the limit on the number of tokens.
fn store_token(ctx: &mut ApplyContext<'_>, id: u64, token: &AccessToken) {
    ctx.meta.access_tokens += 1;
    ctx.put(&Key::AccessToken(id), token);
    for key in token.index_keys(id) {
        ctx.put_key(&key);
    }
}

fn remove_token(ctx: &mut ApplyContext<'_>, id: u64, token: &AccessToken) {
    ctx.delete(&Key::AccessToken(id));
    for key in token.index_keys(id) {
        ctx.delete(&key);
    }
    ctx.meta.access_tokens -= 1;
}

/// Consumes one use of the caller's one-time token. If several requests compete for the remaining
/// uses, the requests that come first in the log succeed.
fn redeem_token(
    ctx: &mut ApplyContext<'_>,
) -> Result<(AccessToken, TokenExchangeTerms), HandlerError> {
    let not_exchangeable =
        || Rejection::wrong_state("the token", "not a one-time token", "it can be used as it is");
    let Principal::Token(id) = ctx.caller.principal else {
        return Err(not_exchangeable().into());
    };
    let Some(token) = access_token(ctx, id)? else {
        let message = format!("token {id} of the caller has no record");
        return Err(StorageFault::Inconsistent(message).into());
    };

    let exchange = token.exchange.ok_or_else(not_exchangeable)?;
    let Some(uses_left) = exchange.uses_left.checked_sub(1) else {
        let message =
            format!("token {id} ({}) was already used; ask an admin for a new one", token.name);
        return Err(unauthenticated_error(message).into());
    };
    let exchange = TokenExchangeTerms { uses_left, ..exchange };

    // Keep the record until the token expires, so that a retry of this request can still
    // authenticate and get the original reply.
    let redeemed = AccessToken { exchange: Some(exchange), ..token };
    ctx.put(&Key::AccessToken(id), &redeemed);
    Ok((redeemed, exchange))
}

/// Deletes a limited batch of tokens that expired long ago. Returns how many tokens it deleted.
pub(crate) fn prune_expired_tokens(ctx: &mut ApplyContext<'_>) -> Result<u64, StorageFault> {
    let until = ctx.now().plus_millis(-limits::EXPIRED_TOKEN_RETENTION_MS);
    let (from, to) = keys::TokenExpiry::until(until);
    let expired = ctx.staged.scan(Table::Access, &from, &to, limits::ITEMS_PER_COMMAND_MAX)?;

    for (key, _) in &expired {
        let (_, id) = keys::TokenExpiry::parts(key)?;
        let Some(token) = access_token(ctx, id)? else {
            return Err(StorageFault::Inconsistent(format!("expired token {id} has no record")));
        };
        remove_token(ctx, id, &token);
    }
    Ok(expired.len() as u64)
}
