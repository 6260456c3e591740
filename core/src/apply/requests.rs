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
    let now = ctx.now();
    if let RequestKey::Client { expires_at, .. } = request {
        if *expires_at <= now {
            return Err(Rejection::RequestExpired { expired_at: *expires_at, now }.into());
        }
        // Reject an expiry time that is too far in the future. Skip this check while the clock is
        // unconfirmed, because `now` may then be far behind.
        if !ctx.time_unconfirmed && expires_at.millis_since(now) > 2 * limits::REQUEST_TTL_MS {
            let problem = format!(
                "{expires_at} is more than {} ahead of {now}; set the clock of the client",
                format_duration(2 * limits::REQUEST_TTL_MS.unsigned_abs())
            );
            return Err(Rejection::invalid("request.expires_at", problem).into());
        }
    }
    let method = item.command.method();
    let content = item.content;
    // Request keys are scoped to the caller, so the same key from a different caller counts as a
    // different request.
    let owner = item.principal.request_key_owner_id(request);
    if let (0, Principal::Token(_), RequestKey::Caller { namespace, .. }) =
        (owner, item.principal, request)
    {
        // A shared key needs the right to enqueue in its namespace. Otherwise a stranger could take
        // it, or read its reply.
        ctx.caller.check_method(ApiMethod::Enqueue, Some(namespace))?;
    }
    let stored = Key::request(request, owner);
    if let Some(known) = ctx.get::<StoredReply>(&stored)? {
        return Ok(known.into_matching_reply(method, content)?);
    }
    ctx.require_entry_capacity()?;
    match request {
        RequestKey::Client { .. } if ctx.meta.requests >= limits::STORED_REPLIES_MAX => {
            let what = format!(
                "{} replies to recent requests are stored, which is the maximum",
                limits::STORED_REPLIES_MAX
            );
            return Err(Rejection::overloaded(what, 5000).into());
        }
        RequestKey::Client { .. } => ctx.meta.requests += 1,
        RequestKey::Caller { namespace, key } => {
            let charged = count_request_key_against_quota(ctx, namespace)?;
            let expiry = Key::CallerKeyExpiry(
                now.plus_millis(limits::CALLER_KEY_TTL_MS),
                namespace,
                key,
                owner,
            );
            ctx.put(&expiry, &charged);
        }
    }
    let reply = handler(ctx, item)?;
    let known = StoredReply { method, content, reply };
    ctx.put(&stored, &known);
    Ok(known.reply)
}

/// Counts a request key against the quota of `namespace`. If the caller has no access to
/// `namespace`, the key counts against the first namespace that the caller's rights list. Returns
/// the namespace whose quota was used.
fn count_request_key_against_quota(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
) -> Result<String, HandlerError> {
    let own = ctx.caller.rights.namespaces.names().and_then(|names| names.first());
    let charged = own
        .filter(|_| !ctx.caller.rights.reaches(namespace))
        .map_or(namespace, String::as_str)
        .to_owned();
    let most = Config::read(&ctx.staged)?.request_keys_max();
    if ctx.add_to_count(&Key::KeyCount(&charged), 1)? > most {
        let what = format!(
            "namespace {charged:?} has used {most} request keys within {}, which is the maximum \
             (setting request_keys_max)",
            format_duration(limits::CALLER_KEY_TTL_MS.unsigned_abs())
        );
        return Err(Rejection::overloaded(what, 5000).into());
    }
    Ok(charged)
}
