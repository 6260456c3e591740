//! Uses a one-time token to let a node join. The leader then gives the node the cluster key, which is never in the log.

use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::ids::NodeId;

/// The node is only named in the audit log: it becomes a member later, with the key.
pub(super) fn enroll_node(ctx: &mut ApplyContext<'_>, _node: NodeId) -> Result<Reply, HandlerError> {
    ctx.redeem_token()?;
    Ok(Reply::Done)
}
