//! Exchanges a one-time token for a personal one with the same name and rights.

use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;

pub(super) fn login(
    ctx: &mut ApplyContext<'_>,
    hash: [u8; 32],
    lifetime_ms: Option<u64>,
) -> Result<Reply, HandlerError> {
    let (token, exchange) = ctx.redeem_token()?;
    // The shorter one counts. `None` stands for a token that never expires.
    let lifetimes = [exchange.lifetime_ms, lifetime_ms];
    let lifetime_ms = lifetimes.into_iter().flatten().min();
    let personal = token.to_personal_token(lifetime_ms, hash, ctx.now());
    Ok(ctx.add_token(&personal)?)
}
