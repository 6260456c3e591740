//! Exactly-once requests: a repeated request gets the stored reply.

use super::ctx::{Ctx, Stop};
use crate::codec::Kind;
use crate::command::{Item, Reject, Remembered, Reply};
use crate::ids::RequestKey;
use crate::limits;
use crate::schedule::format_duration;
use crate::tables::{Key, View};

type Handler<'a, V> = fn(&mut Ctx<'a, V>, &Item) -> Result<Reply, Stop>;

/// Applies a command unless its request has a stored reply. Rejects are not stored.
pub(super) fn once<'a, V: View>(ctx: &mut Ctx<'a, V>, item: &Item, handler: Handler<'a, V>) -> Result<Reply, Stop> {
    let Some(request) = &item.request else {
        return handler(ctx, item);
    };
    let now = ctx.now();
    if let RequestKey::Client { expires_at, .. } = request {
        if *expires_at <= now {
            return Err(Reject::RequestExpired {
                expired_at: *expires_at,
                now,
            }
            .into());
        }
        // While the time of the state stands still, it cannot show that an expiry is too far ahead.
        if !ctx.time_unconfirmed && expires_at.millis_since(now) > 2 * limits::REQUEST_TTL_MS {
            let problem = format!(
                "{expires_at} is more than {} ahead of {now}; set the clock of the client",
                format_duration(2 * limits::REQUEST_TTL_MS.unsigned_abs())
            );
            return Err(Reject::invalid("request.expires_at", problem).into());
        }
    }
    let (call, content) = (item.command.call(), item.content);
    // A request key belongs to its caller: the same key from another caller is another request.
    let owner = item.principal.request_owner();
    let stored = Key::Request(request, owner);
    if let Some(known) = ctx.get::<Remembered>(&stored, Kind::Reply)? {
        return Ok(known.for_request(call, content)?);
    }
    ctx.refuse_in_full_entry()?;
    let (remembered, bound, what) = match request {
        RequestKey::Client { .. } => (ctx.meta.requests, limits::REQUESTS_MAX, "replies to recent requests"),
        RequestKey::Caller { .. } => (
            ctx.meta.caller_keys,
            limits::CALLER_KEYS_MAX,
            "request keys given by callers",
        ),
    };
    if remembered >= bound {
        let what = format!("{bound} {what} are stored, which is the maximum");
        return Err(Reject::overloaded(what, 5000).into());
    }
    let reply = handler(ctx, item)?;
    let known = Remembered { call, content, reply };
    ctx.put(&stored, Kind::Reply, &known);
    match request {
        RequestKey::Client { .. } => ctx.meta.requests += 1,
        RequestKey::Caller { namespace, key } => {
            ctx.put_key(&Key::CallerKeyExpiry(
                now.plus_millis(limits::CALLER_KEY_TTL_MS),
                namespace,
                key,
                owner,
            ));
            ctx.meta.caller_keys += 1;
        }
    }
    Ok(known.reply)
}
