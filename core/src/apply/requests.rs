//! Exactly-once requests: a repeated request gets the stored reply.

use super::ctx::{ApplyContext, HandlerError};
use crate::access::Principal;
use crate::api_method::ApiMethod;
use crate::command::{CommandWithOrigin, Reply, StoredReply};
use crate::config::Config;
use crate::error::Rejection;
use crate::ids::RequestKey;
use crate::limits;
use crate::schedule::format_duration;
use crate::tables::Key;
use crate::time::Timestamp;

/// Delay after which a client may retry a request that has hit a limit on stored replies.
const RETRY_AFTER_MS: u64 = 5000;

type Handler<'a> = fn(&mut ApplyContext<'a>, &CommandWithOrigin) -> Result<Reply, HandlerError>;

/// Applies a command. If a reply is already stored for the command's request key, returns that
/// reply instead. Rejections are not stored.
pub(crate) fn apply_once<'a>(
    ctx: &mut ApplyContext<'a>,
    item: &CommandWithOrigin,
    handler: Handler<'a>,
) -> Result<Reply, HandlerError> {
    let Some(request) = &item.request else {
        return handler(ctx, item);
    };
    if let RequestKey::Client { expires_at, .. } = request {
        check_request_expiry(ctx, *expires_at)?;
    }

    // Request keys are scoped to the caller, so the same key from a different caller counts as a
    // different request.
    let owner = item.principal.request_key_owner_id(request);
    let is_shared_key = owner == 0 && matches!(item.principal, Principal::Token(_));
    if is_shared_key && let RequestKey::Caller { namespace, .. } = request {
        // A shared key needs the right to enqueue in its namespace. Otherwise a stranger could take
        // it, or read its reply.
        ctx.caller.check_method(ApiMethod::Enqueue, Some(namespace))?;
    }

    let method = item.command.method();
    let content = item.content;
    let reply_key = Key::request(request, owner);
    if let Some(stored) = ctx.get::<StoredReply>(&reply_key)? {
        return Ok(stored.into_matching_reply(method, content)?);
    }

    ctx.require_entry_capacity()?;
    register_request_key(ctx, request, owner)?;

    let reply = handler(ctx, item)?;
    let stored = StoredReply { method, content, reply };
    ctx.put(&reply_key, &stored);
    Ok(stored.reply)
}

/// Rejects a request whose key has expired, or expires too far in the future.
fn check_request_expiry(ctx: &ApplyContext<'_>, expires_at: Timestamp) -> Result<(), Rejection> {
    let now = ctx.now();
    if expires_at <= now {
        return Err(Rejection::RequestExpired { expired_at: expires_at, now });
    }

    // Skip the upper limit while the clock is unconfirmed, because `now` may then be far behind.
    let ahead_ms_max = 2 * limits::REQUEST_TTL_MS;
    if !ctx.time_unconfirmed && expires_at.millis_since(now) > ahead_ms_max {
        let limit = format_duration(ahead_ms_max.unsigned_abs());
        let message = format!(
            "{expires_at} is more than {limit} ahead of {now}; set the clock of the client"
        );
        return Err(Rejection::invalid("request.expires_at", message));
    }
    Ok(())
}

/// Counts a new request key against its limit. A key that the caller has chosen also gets an entry
/// in the expiry index.
fn register_request_key(
    ctx: &mut ApplyContext<'_>,
    request: &RequestKey,
    owner: u64,
) -> Result<(), HandlerError> {
    match request {
        RequestKey::Client { .. } => {
            if ctx.meta.requests >= limits::STORED_REPLIES_MAX {
                let message = format!(
                    "{} replies to recent requests are stored, which is the maximum",
                    limits::STORED_REPLIES_MAX
                );
                return Err(Rejection::overloaded(message, RETRY_AFTER_MS).into());
            }
            ctx.meta.requests += 1;
        }
        RequestKey::Caller { namespace, key } => {
            let charged_namespace = count_request_key_against_quota(ctx, namespace)?;
            let expires_at = ctx.now().plus_millis(limits::CALLER_KEY_TTL_MS);
            let expiry_key = Key::CallerKeyExpiry(expires_at, namespace, key, owner);
            ctx.put(&expiry_key, &charged_namespace);
        }
    }
    Ok(())
}

/// Counts a request key against the quota of `namespace`. If the caller has no access to
/// `namespace`, the key counts against the first namespace that the caller's rights list. Returns
/// the namespace whose quota was used.
fn count_request_key_against_quota(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
) -> Result<String, HandlerError> {
    let rights = &ctx.caller.rights;
    let first_namespace = rights.namespaces.names().and_then(|names| names.first());
    let charged_namespace = match first_namespace {
        Some(first) if !rights.reaches(namespace) => first.clone(),
        _ => namespace.to_owned(),
    };

    let keys_max = Config::read(&ctx.staged)?.request_keys_max();
    let key_count = ctx.add_to_count(&Key::KeyCount(&charged_namespace), 1)?;
    if key_count > keys_max {
        let period = format_duration(limits::CALLER_KEY_TTL_MS.unsigned_abs());
        let message = format!(
            "namespace {charged_namespace:?} has used {keys_max} request keys within {period}, \
             which is the maximum (setting request_keys_max)"
        );
        return Err(Rejection::overloaded(message, RETRY_AFTER_MS).into());
    }
    Ok(charged_namespace)
}
