//! Revokes a token. Its record is deleted, so no later command under it has an effect. Workers that use it get no new runs.

use crate::access::Principal;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::{Rejection, StorageFault};
use crate::tables::{Table, keys};

pub(super) fn revoke(ctx: &mut ApplyContext<'_>, id: u64) -> Result<Reply, HandlerError> {
    let Some(token) = ctx.access_token(id)? else {
        return Err(Rejection::not_found(format!("token {id}")).into());
    };
    ctx.remove_token(id, &token);
    Ok(Reply::Done)
}

/// Revokes all tokens except the caller's own. The work does not grow with their number.
pub(super) fn revoke_all_others(ctx: &mut ApplyContext<'_>) -> Result<(), StorageFault> {
    let own = match ctx.caller.principal {
        Principal::Token(id) => ctx.access_token(id)?.map(|token| (id, token)),
        Principal::Leader | Principal::Key { .. } => None,
    };
    // Several range deletions cost more than one, but this command is rare.
    for (from, to) in [keys::AccessToken::all(), keys::TokenExpiry::all(), keys::PersonToken::all()] {
        ctx.staged.delete_range(Table::Access, from, to);
    }
    ctx.meta.access_tokens = 0;
    if let Some((id, token)) = own {
        ctx.store_token(id, &token);
    }
    Ok(())
}
