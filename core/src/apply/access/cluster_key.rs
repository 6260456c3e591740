//! Adds cluster keys, and records which members have stored the newest key.

use crate::access::ClusterKeyRecord;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::Rejection;
use crate::ids::NodeId;
use crate::limits;
use crate::tables::Key;

/// Adds a cluster key. This happens when a cluster is created, when its key is rotated, and after
/// all copies of the key were lost.
pub(super) fn add(
    ctx: &mut ApplyContext<'_>,
    fingerprint: [u8; 16],
    alone: bool,
    revoke_tokens: bool,
) -> Result<Reply, HandlerError> {
    let old: ClusterKeyRecord = ctx.get(&Key::Trust)?.unwrap_or_default();
    let mut trust = old.clone();
    if trust.invalid.contains(&fingerprint) {
        return Err(Rejection::wrong_state(
            "this cluster key",
            "invalidated",
            "use the newest one",
        )
        .into());
    }
    if trust.keys.get(&trust.epoch()) != Some(&fingerprint) {
        let epoch = if trust.keys.is_empty() { 0 } else { trust.epoch() + 1 };
        trust.keys.insert(epoch, fingerprint);
        trust.stored_by.clear();
    }
    if alone {
        let newest = trust.epoch();
        let valid = trust.keys.split_off(&newest);
        let older = std::mem::replace(&mut trust.keys, valid);
        trust.invalid.extend(older.into_values().filter(|key| *key != fingerprint));
        let excess = trust.invalid.len().saturating_sub(limits::INVALID_KEYS_MAX);
        trust.invalid.drain(..excess);
    }
    if trust.keys.len() > limits::CLUSTER_KEYS_MAX {
        return Err(Rejection::wrong_state(
            "the cluster",
            format!("using {} keys, which is the maximum", limits::CLUSTER_KEYS_MAX),
            "invalidate the older ones first: schedcli cluster rotate-key --now",
        )
        .into());
    }
    if trust != old {
        ctx.put(&Key::Trust, &trust);
        if revoke_tokens {
            super::token::revoke_all_others(ctx)?;
        }
    }
    Ok(Reply::Done)
}

/// Records that a member has stored the newest cluster key. A confirmation for an older key is
/// ignored, so the leader will ask that member again.
pub(super) fn record_key_stored(
    ctx: &mut ApplyContext<'_>,
    node: NodeId,
    epoch: u32,
) -> Result<Reply, HandlerError> {
    let mut trust: ClusterKeyRecord = ctx.get(&Key::Trust)?.unwrap_or_default();
    let is_newest = epoch == trust.epoch() && !trust.keys.is_empty();
    if is_newest && trust.stored_by.len() < limits::KEY_HOLDERS_MAX && trust.stored_by.insert(node)
    {
        ctx.put(&Key::Trust, &trust);
    }
    Ok(Reply::Done)
}
