//! Adds a cluster key: the first one of a cluster, the next one of a rotation, or a new one after all copies were lost.

use crate::access::ClusterKeyRecord;
use crate::apply::ctx::{ApplyContext, HandlerError};
use crate::command::Reply;
use crate::error::Rejection;
use crate::limits;
use crate::tables::Key;

pub(super) fn add(
    ctx: &mut ApplyContext<'_>,
    fingerprint: [u8; 16],
    alone: bool,
    revoke_tokens: bool,
) -> Result<Reply, HandlerError> {
    let old: ClusterKeyRecord = ctx.get(&Key::Trust)?.unwrap_or_default();
    let mut trust = old.clone();
    if trust.invalid.contains(&fingerprint) {
        return Err(Rejection::wrong_state("this cluster key", "invalidated", "use the newest one").into());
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
            super::revoke_token::revoke_all_others(ctx)?;
        }
    }
    Ok(Reply::Done)
}
