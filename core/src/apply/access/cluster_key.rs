//! Adds cluster keys, and records which members have stored the newest key.
//!
//! The *cluster key* certifies the nodes, and the admin token and the keys that encrypt secrets are
//! derived from it. The key itself is never in the log: [`ClusterKeyRecord`] has only fingerprints.
//!
//! A *rotation* adds a key with the next *epoch*, which is the key's sequence number. The older
//! keys stay valid until they are *invalidated*. Their fingerprints are then remembered, so that a
//! node that was offline cannot add such a key again.

use crate::access::ClusterKeyRecord;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::Rejection;
use crate::ids::NodeId;
use crate::limits;
use crate::tables::Key;

/// Adds a cluster key. This happens when a cluster is created, when its key is rotated, and after
/// all copies of the key were lost. If `alone` is set, all other keys become invalid.
///
/// `revoke_tokens` also revokes all tokens except the caller's, but only if the keys have changed.
/// So a repeated command does not revoke the tokens that were created since the first one.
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

    let mut record = old.clone();
    let is_newest = record.keys.get(&record.epoch()) == Some(&fingerprint);
    if !is_newest {
        let epoch = if record.keys.is_empty() { 0 } else { record.epoch() + 1 };
        record.keys.insert(epoch, fingerprint);
        record.stored_by.clear();
    }
    if alone {
        invalidate_older_keys(&mut record, fingerprint);
    }

    if record.keys.len() > limits::CLUSTER_KEYS_MAX {
        let state = format!("using {} keys, which is the maximum", limits::CLUSTER_KEYS_MAX);
        let advice = "invalidate the older ones first: schedcli cluster rotate-key --now";
        return Err(Rejection::wrong_state("the cluster", state, advice).into());
    }

    if record != old {
        ctx.put(&Key::Trust, &record);
        if revoke_tokens {
            super::token::revoke_all_others(ctx)?;
        }
    }
    Ok(Reply::Done)
}

/// Moves all keys except the newest to the list of invalid keys. If that list becomes too long, its
/// oldest entries are dropped.
fn invalidate_older_keys(record: &mut ClusterKeyRecord, newest_fingerprint: [u8; 16]) {
    let newest_epoch = record.epoch();
    let valid_keys = record.keys.split_off(&newest_epoch);
    let older_keys = std::mem::replace(&mut record.keys, valid_keys);
    record.invalid.extend(older_keys.into_values().filter(|key| *key != newest_fingerprint));

    let excess = record.invalid.len().saturating_sub(limits::INVALID_KEYS_MAX);
    record.invalid.drain(..excess);
}

/// Records that a member has stored the newest cluster key. A confirmation for an older key is
/// ignored, so the leader will ask that member again.
pub(super) fn record_key_stored(
    ctx: &mut ApplyContext<'_>,
    node: NodeId,
    epoch: u32,
) -> Result<Reply, HandlerError> {
    let mut record: ClusterKeyRecord = ctx.get(&Key::Trust)?.unwrap_or_default();
    let is_newest = epoch == record.epoch() && !record.keys.is_empty();
    if !is_newest || record.stored_by.len() >= limits::KEY_HOLDERS_MAX {
        return Ok(Reply::Done);
    }

    let is_new_holder = record.stored_by.insert(node);
    if is_new_holder {
        ctx.put(&Key::Trust, &record);
    }
    Ok(Reply::Done)
}
