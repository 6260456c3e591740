//! Revokes a token. Its record is deleted, so no later command under it has an effect. Workers that use it get no new runs.

use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::Rejection;
use crate::tables::View;

pub(super) fn revoke<V: View>(ctx: &mut ApplyContext<'_, V>, id: u64) -> Result<Reply, HandlerError> {
    let Some(token) = ctx.access_token(id)? else {
        return Err(Rejection::not_found(format!("token {id}")).into());
    };
    ctx.remove_token(id, &token);
    Ok(Reply::Done)
}
