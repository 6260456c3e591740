//! Creates a token. The caller has generated the secret, and sends only the hash.

use crate::access::NewToken;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::tables::View;

pub(super) fn create<V: View>(ctx: &mut ApplyContext<'_, V>, token: &NewToken) -> Result<Reply, HandlerError> {
    token.check()?;
    let token = token.issue(ctx.now(), &ctx.by);
    Ok(ctx.add_token(&token)?)
}
