//! Exchanges and revokes access tokens, and records their use.

use crate::access::{AccessToken, Principal};
use crate::apply::access::{access_token, add_token, redeem_token, remove_token, store_token};
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::limits;
use crate::tables::{Key, Table, keys};
use crate::time::Timestamp;

const DAY_MS: i64 = 86_400_000;

/// Exchanges a one-time token for a personal token with the same name and rights.
pub(super) fn login(
    ctx: &mut ApplyContext<'_>,
    hash: [u8; 32],
    lifetime_ms: Option<u64>,
) -> Result<Reply, HandlerError> {
    let (token, exchange) = redeem_token(ctx)?;

    // Use the requested lifetime or the lifetime that the one-time token allows, whichever is
    // shorter. `None` means no expiry.
    let lifetimes = [exchange.lifetime_ms, lifetime_ms];
    let lifetime_ms = lifetimes.into_iter().flatten().min();

    let personal = token.to_personal_token(lifetime_ms, hash, ctx.now());
    Ok(add_token(ctx, &personal)?)
}

/// Revokes a token by deleting its record. Later commands sent with this token are rejected, and
/// workers that use it get no new runs.
pub(super) fn revoke(ctx: &mut ApplyContext<'_>, id: u64) -> Result<Reply, HandlerError> {
    let Some(token) = access_token(ctx, id)? else {
        return Err(Rejection::not_found(format!("token {id}")).into());
    };
    remove_token(ctx, id, &token);
    Ok(Reply::Done)
}

/// Revokes all tokens except the caller's token. It uses range deletions, so the cost does not
/// depend on the number of tokens.
pub(super) fn revoke_all_others(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    let caller_token = match ctx.caller.principal {
        Principal::Token(id) => access_token(ctx, id)?.map(|token| (id, token)),
        Principal::Leader | Principal::Key { .. } => None,
    };

    // Delete each of the three key ranges separately. That costs more than a single range deletion,
    // but this command is rare.
    let ranges = [keys::AccessToken::all(), keys::TokenExpiry::all(), keys::PersonToken::all()];
    for (from, to) in ranges {
        ctx.staged.delete_range(Table::Access, from, to);
    }
    ctx.meta.access_tokens = 0;

    if let Some((id, token)) = caller_token {
        store_token(ctx, id, &token);
    }
    Ok(())
}

/// Records the day of each token's most recent use, so that unused tokens can be found.
pub(super) fn record_token_use(
    ctx: &mut ApplyContext<'_>,
    ids: &[u64],
) -> Result<Reply, HandlerError> {
    let now = ctx.now().as_millis();
    let today = Some(Timestamp::from_millis(now - now.rem_euclid(DAY_MS)));

    for id in ids.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if let Some(token) = access_token(ctx, *id)?
            && token.last_used != today
        {
            let updated = AccessToken { last_used: today, ..token };
            ctx.put(&Key::AccessToken(*id), &updated);
        }
    }
    Ok(Reply::Done)
}
