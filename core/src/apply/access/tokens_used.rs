//! Records the day on which tokens were used last, so that unused ones can be found.

use crate::access::AccessToken;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::limits;
use crate::tables::Key;
use crate::time::Timestamp;

const DAY_MS: i64 = 86_400_000;

pub(super) fn record_token_use(ctx: &mut ApplyContext<'_>, ids: &[u64]) -> Result<Reply, HandlerError> {
    let now = ctx.now().as_millis();
    let today = Some(Timestamp::from_millis(now - now.rem_euclid(DAY_MS)));
    for id in ids.iter().take(limits::ITEMS_PER_COMMAND_MAX) {
        if let Some(token) = ctx.access_token(*id)?.filter(|token| token.last_used != today) {
            let used = AccessToken { last_used: today, ..token };
            ctx.put(&Key::AccessToken(*id), &used);
        }
    }
    Ok(Reply::Done)
}
