//! Records that a member has stored the newest cluster key.

use crate::access::ClusterKeyRecord;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::ids::NodeId;
use crate::limits;
use crate::tables::Key;

/// A report about an older key changes nothing: the member is asked again.
pub(super) fn record_key_stored(ctx: &mut ApplyContext<'_>, node: NodeId, epoch: u32) -> Result<Reply, HandlerError> {
    let mut trust: ClusterKeyRecord = ctx.get(&Key::Trust)?.unwrap_or_default();
    let is_newest = epoch == trust.epoch() && !trust.keys.is_empty();
    if is_newest && trust.stored_by.len() < limits::KEY_HOLDERS_MAX && trust.stored_by.insert(node) {
        ctx.put(&Key::Trust, &trust);
    }
    Ok(Reply::Done)
}
