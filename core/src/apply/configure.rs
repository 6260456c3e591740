//! Handles `Configure`, which changes individual cluster settings. If two commands change the same
//! setting, the later command wins.

use super::ctx::{ApplyContext, HandlerError};
use crate::apply::access::channel::require_channel;
use crate::command::Reply;
use crate::config::Config;
use crate::tables::Key;

/// Removes the settings that `unset` names, and then applies the settings in `set`.
pub(crate) fn configure(
    ctx: &mut ApplyContext<'_>,
    set: &Config,
    unset: &[String],
) -> Result<Reply, HandlerError> {
    for channel in set.default_channels() {
        require_channel(ctx, "config.notify", channel)?;
    }

    let mut config = Config::read(&ctx.staged)?;
    for key in unset {
        config.unset(key);
    }
    config.merge(set);

    ctx.put_or_delete(&Key::Config, &config);
    Ok(Reply::Config(Box::new(config)))
}
