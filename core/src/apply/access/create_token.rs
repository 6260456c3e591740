//! Creates a token. The caller has generated the secret, and sends only the hash.

use crate::access::NewToken;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;

pub(super) fn create(ctx: &mut ApplyContext<'_>, token: &NewToken) -> Result<Reply, HandlerError> {
    token.check()?;
    let token = token.issue(ctx.now(), &ctx.by);
    Ok(ctx.add_token(&token)?)
}
