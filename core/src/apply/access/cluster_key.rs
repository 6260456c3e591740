//! Adds cluster keys, and records which members have stored the newest key.

use crate::access::ClusterKeyRecord;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::Rejection;
use crate::ids::NodeId;
use crate::limits;
use crate::tables::Key;

/// Adds a cluster key. This happens when a cluster is created, when its key is rotated, and after
/// all copies of the key were lost. If `alone` is set, all other keys become invalid.
pub(super) fn add(
    ctx: &mut ApplyContext<'_>,
    fingerprint: [u8; 16],
    alone: bool,
    revoke_tokens: bool,
) -> Result<Reply, HandlerError> {
    let old: ClusterKeyRecord = ctx.get(&Key::Trust)?.unwrap_or_default();
    if old.invalid.contains(&fingerprint) {
        let advice = "use the newest one";
        return Err(Rejection::wrong_state("this cluster key", "invalidated", advice).into());
    }

    let mut trust = old.clone();
    let is_newest = trust.keys.get(&trust.epoch()) == Some(&fingerprint);
    if !is_newest {
        let epoch = if trust.keys.is_empty() { 0 } else { trust.epoch() + 1 };
        trust.keys.insert(epoch, fingerprint);
        trust.stored_by.clear();
    }
    if alone {
        invalidate_older_keys(&mut trust, fingerprint);
    }

    if trust.keys.len() > limits::CLUSTER_KEYS_MAX {
        let state = format!("using {} keys, which is the maximum", limits::CLUSTER_KEYS_MAX);
        let advice = "invalidate the older ones first: schedcli cluster rotate-key --now";
        return Err(Rejection::wrong_state("the cluster", state, advice).into());
    }

    if trust != old {
        ctx.put(&Key::Trust, &trust);
        if revoke_tokens {
            super::token::revoke_all_others(ctx)?;
        }
    }
    Ok(Reply::Done)
}

/// Moves all keys except the newest to the list of invalid keys. If that list becomes too long, its
/// oldest entries are dropped.
fn invalidate_older_keys(trust: &mut ClusterKeyRecord, newest_fingerprint: [u8; 16]) {
    let newest_epoch = trust.epoch();
    let valid_keys = trust.keys.split_off(&newest_epoch);
    let older_keys = std::mem::replace(&mut trust.keys, valid_keys);
    trust.invalid.extend(older_keys.into_values().filter(|key| *key != newest_fingerprint));

    let excess = trust.invalid.len().saturating_sub(limits::INVALID_KEYS_MAX);
    trust.invalid.drain(..excess);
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
    if !is_newest || trust.stored_by.len() >= limits::KEY_HOLDERS_MAX {
        return Ok(Reply::Done);
    }

    let is_new_holder = trust.stored_by.insert(node);
    if is_new_holder {
        ctx.put(&Key::Trust, &trust);
    }
    Ok(Reply::Done)
}
