//! The leader's duty for cluster keys. It records the current key's fingerprint in the replicated
//! state, and re-encrypts secrets after a key rotation.
//!
//! It also completes these steps if an earlier leader left them unfinished. The keys themselves are
//! never in the log. Members fetch a new key from the leader. If a node becomes leader before it
//! has the newest key, it fetches that key from the other members.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use sched_core::StorageFault;
use sched_core::access::{EncryptedValue, Secret};
use sched_core::command::{AccessChange, CommandWithOrigin};
use sched_core::tables::{Table, View, decode_record, keys};
use sched_raft::{ProposeError, enroll};
use sched_trust::{ClusterKey, TrustAnchor};
use tokio::time::timeout;

use crate::keys::Keys;
use crate::keys::secrets::{SecretId, decrypt, encrypt, key_for_epoch, newest_key};
use crate::leader::{LeaderTerm, key_after, propose_one};
use crate::shared::{SharedNodeState, StopOnFault, offload};
use crate::state;

/// How often to check the replicated record of valid cluster keys. A change to that record triggers
/// a check at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Number of secrets re-encrypted per batch. A secret can be up to 32 KiB.
const SECRETS_PER_REENCRYPTION_BATCH: usize = 50;

/// Pause between re-encryption batches, to leave capacity for client requests.
const DELAY_BETWEEN_REENCRYPTION_BATCHES: Duration = Duration::from_millis(20);

/// Records new cluster keys and re-encrypts secrets with the newest key, until the term ends.
pub(crate) async fn run(term: Arc<LeaderTerm>) {
    let mut changes = term.watchers.access_changes();
    let mut reencrypted_epoch = None;
    loop {
        changes.borrow_and_update();
        fetch_newest_key(&term).await;
        record_key(&term).await;

        let epoch = term.key_record().epoch();
        if reencrypted_epoch != Some(epoch) {
            match reencrypt_secrets(&term).await {
                Ok(()) => reencrypted_epoch = Some(epoch),
                Err(error) => {
                    tracing::info!(
                        %error,
                        term = term.number,
                        "secrets not encrypted with the newest key, retrying"
                    );
                }
            }
        }

        // The channel's sender lives as long as this node, so `changed` cannot fail.
        let _ = timeout(CHECK_INTERVAL, changes.changed()).await;
    }
}

/// Gets the newest cluster key from the other members, if this node does not have it.
async fn fetch_newest_key(shared: &SharedNodeState) {
    let trust = shared.key_record();
    let Some((&epoch, &fingerprint)) = trust.keys.last_key_value() else {
        return;
    };
    if key_for_epoch(&shared.keys, &trust, epoch).is_some() {
        return;
    }

    let certificate = shared.keys.certificate();
    for (address, key) in shared.replica.peers() {
        // Try each member in turn, because a member may be down or may also lack the key.
        let Ok(keys) = enroll(&address, TrustAnchor::Node(key), &certificate, "").await else {
            continue;
        };

        let own_keys = shared.keys.clone();
        match offload(move || add_newest_key(&own_keys, &keys, epoch, fingerprint)).await {
            Ok(Ok(true)) => return,
            Ok(Err(error)) => tracing::error!(%error, "the newest cluster key was not stored"),
            // `offload` has logged any panic.
            Ok(Ok(false)) | Err(_) => {}
        }
    }
}

/// Looks for the key with this fingerprint among the keys received from a member, and adds it to
/// `own_keys`. Returns whether the key was found.
fn add_newest_key(
    own_keys: &Keys,
    received_keys: &[(u32, String)],
    epoch: u32,
    fingerprint: [u8; 16],
) -> io::Result<bool> {
    let matching_key = received_keys
        .iter()
        .filter_map(|(_, pem)| ClusterKey::from_pem(pem).ok())
        .find(|key| key.fingerprint().0 == fingerprint);
    let Some(key) = matching_key else {
        return Ok(false);
    };

    own_keys.add(epoch, key)?;
    Ok(true)
}

/// Records the leader's cluster key in the replicated state if it is not there yet. This happens
/// for a cluster's first key, and for a replacement key after all copies of the old key were lost.
async fn record_key(term: &LeaderTerm) {
    let trust = term.key_record();
    let fingerprint = term.keys.fingerprint();
    // Never record an invalidated key again. A node that was down during a rotation still has such
    // a key until it fetches the newest key.
    if trust.find_epoch(&fingerprint.0).is_some() || trust.invalid.contains(&fingerprint.0) {
        return;
    }

    let change =
        AccessChange::AddKey { fingerprint: fingerprint.0, alone: false, revoke_tokens: false };
    match propose_one(term, change.into()).await {
        Ok(_) => tracing::info!(%fingerprint, term = term.number, "cluster key recorded"),
        Err(error) => {
            tracing::info!(%error, term = term.number, "cluster key not recorded, retrying")
        }
    }
}

/// Re-encrypts with the newest cluster key every secret that still uses an older key. A secret is
/// left unchanged if its old key is lost.
///
/// # Errors
/// Fails if the leader does not have the newest key yet, or if a change was not committed.
pub(crate) async fn reencrypt_secrets(shared: &SharedNodeState) -> Result<(), ProposeError> {
    let (mut from, _) = keys::Secret::all();
    loop {
        let (items, next) = {
            let view = shared.replica.view();
            let trust = state::read_cluster_key_record(&view).or_stop();
            let (epoch, new_key) =
                newest_key(&shared.keys, &trust).map_err(ProposeError::Reject)?;

            let reencrypt = |id: SecretId<'_>, secret: &Secret| {
                let old_key = key_for_epoch(&shared.keys, &trust, secret.value.epoch)?;
                let plaintext = decrypt(&old_key, id, &secret.value)?;
                encrypt((epoch, &*new_key), id, &plaintext)
            };
            reencrypt_page(&view, &from, reencrypt).or_stop()
        };

        for reply in shared.replica.propose_internal(items).await {
            match reply {
                // Ignore rejections, which mean that the secret was changed or deleted meanwhile.
                Ok(_) | Err(ProposeError::Reject(_)) => {}
                Err(error) => return Err(error),
            }
        }

        let Some(next) = next else { return Ok(()) };
        from = next;
        tokio::time::sleep(DELAY_BETWEEN_REENCRYPTION_BATCHES).await;
    }
}

/// Returns the commands that re-encrypt one page of secrets, and the start key of the next page.
/// `reencrypt` returns a secret's re-encrypted value.
fn reencrypt_page(
    view: &impl View,
    from: &[u8],
    reencrypt: impl Fn(SecretId<'_>, &Secret) -> Option<EncryptedValue>,
) -> Result<(Vec<CommandWithOrigin>, Option<Vec<u8>>), StorageFault> {
    let newest_epoch = state::read_cluster_key_record(view)?.epoch();
    let (_, to) = keys::Secret::all();
    let pairs = view.scan(Table::Access, from, &to, SECRETS_PER_REENCRYPTION_BATCH)?;

    let mut items = Vec::new();
    for (key, value) in &pairs {
        let secret: Secret = decode_record(Table::Access, key, value)?;
        let (namespace, name) = keys::Secret::parts(key)?;
        if secret.value.epoch == newest_epoch {
            continue;
        }

        let version = secret.version;
        if let Some(value) = reencrypt(SecretId { namespace, name, version }, &secret) {
            let change = AccessChange::SealAgain {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                version,
                value,
            };
            items.push(CommandWithOrigin::from_leader(change.into()));
        }
    }

    // Only a full page is followed by another, which starts just behind its last key.
    let next = match pairs.last() {
        Some((key, _)) if pairs.len() == SECRETS_PER_REENCRYPTION_BATCH => Some(key_after(key)),
        _ => None,
    };
    Ok((items, next))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use sched_core::access::ClusterKeyRecord;
    use sched_core::command::Command;

    use super::*;
    use crate::testing::{sealed_value, tables_with_secrets};

    #[test]
    fn only_secrets_of_older_keys_are_encrypted_again() {
        let trust = ClusterKeyRecord {
            keys: BTreeMap::from([(0, [0; 16]), (1, [1; 16])]),
            ..ClusterKeyRecord::default()
        };
        let count = SECRETS_PER_REENCRYPTION_BATCH + 10;
        let tables = tables_with_secrets(&trust, (0..count).map(|n| u32::from(n % 2 == 0)));

        let (mut from, _) = keys::Secret::all();
        let mut names = Vec::new();
        loop {
            let (items, next) =
                reencrypt_page(&tables, &from, |_, _| Some(sealed_value(1))).unwrap();
            names.extend(items.into_iter().map(|item| match item.command {
                Command::Access(change) => match *change {
                    AccessChange::SealAgain { name, version: 3, .. } => name,
                    other => panic!("{other:?}"),
                },
                other => panic!("{other:?}"),
            }));
            let Some(next) = next else { break };
            from = next;
        }

        let odd = (0..count).filter(|n| n % 2 == 1).map(|n| format!("{n:03}"));
        assert_eq!(names, odd.collect::<Vec<_>>());
    }
}
