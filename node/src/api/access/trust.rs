//! Lists the valid cluster keys, and rotates them.
//!
//! The *cluster key* proves that a node belongs to the cluster, and encrypts the secrets. A
//! *rotation* adds a new key, and each key has a sequence number, its *epoch*. A node *stores* a
//! key in its own files. The replicated [`ClusterKeyRecord`] only *records* the fingerprints of the
//! valid keys, and which members have stored the newest.
//!
//! A rotation has these steps, and a repeated request continues where the previous one stopped:
//!
//! 1. The leader makes and stores a new key, then records its fingerprint. From now on it is the
//!    newest key.
//! 2. The other members see the record, get the key from the leader over connections that their own
//!    keys protect, and report that they have stored it.
//! 3. The leader encrypts all secrets again.
//!
//! Normally the old key signs the new key, so the fingerprints that clients know stay valid. With
//! the option `now`, the new key is not signed, and the older keys are invalidated after the steps
//! above. The invalidation waits until a majority has stored the new key. Otherwise, losing the
//! leader could lose the only copy of that key.
//!
//! With `revoke_tokens`, the rotation's first command revokes tokens, so that no token can be used
//! to fetch the new key. Its last command revokes tokens again, because anyone who has the old key
//! could have created new tokens during the rotation.

use std::time::Duration;

use sched_core::access::ClusterKeyRecord;
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::limits::CLUSTER_KEYS_MAX;
use sched_core::tables::{View, keys};
use sched_core::{NodeId, Rejection, StorageFault};
use sched_proto::v1::{ClusterKeyInfo, GetTrustRequest, RotateKeyRequest, TrustReply};
use sched_trust::{ClusterKey, Fingerprint};
use tokio::time::{Instant, sleep};
use tower::BoxError;

use crate::api::idempotency::RequestContext;
use crate::api::{ApiContext, CallerApi};
use crate::leader::reencrypt_secrets;
use crate::shared::{StopOnFault, offload};
use crate::status::ApiError;
use crate::{state, status};

/// How long a request waits for a majority to store the new key. After this timeout the request
/// fails, and the client retries it.
const KEY_REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to check which members have stored the new key.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Retry delay for a rotation that cannot continue yet.
const RETRY_AFTER_MS: u64 = 1000;

pub(super) async fn get_key_status(
    api: &CallerApi,
    _: GetTrustRequest,
) -> Result<TrustReply, ApiError> {
    api.read(ApiMethod::GetTrust).await?;
    current_trust_reply(api).await
}

async fn current_trust_reply(api: &ApiContext) -> Result<TrustReply, ApiError> {
    let members: Vec<_> = api.replica.members().into_iter().map(|member| member.node).collect();
    let view = api.replica.view();
    Ok(offload(move || build_trust_reply(&view, &members).or_stop()).await?)
}

/// Lists the valid keys, the members that have not stored the newest key yet, and the number of
/// secrets that an older key still encrypts.
fn build_trust_reply(view: &impl View, members: &[NodeId]) -> Result<TrustReply, StorageFault> {
    let trust = state::read_cluster_key_record(view)?;

    let mut secrets_left = 0;
    state::for_each_secret(view, keys::Secret::all(), |_, secret| {
        if secret.value.epoch != trust.epoch() {
            secrets_left += 1;
        }
        Ok(())
    })?;

    let key_to_wire = |(epoch, fingerprint): (&u32, &[u8; 16])| ClusterKeyInfo {
        epoch: *epoch,
        fingerprint: Fingerprint(*fingerprint).to_string(),
    };
    let waiting = members.iter().filter(|node| !trust.stored_by.contains(node));
    Ok(TrustReply {
        keys: trust.keys.iter().map(key_to_wire).collect(),
        waiting_for: waiting.map(|node| node.0).collect(),
        secrets_left,
        valid_tokens: Vec::new(),
    })
}

/// Rotates the cluster key, in the steps that the module's documentation lists.
pub(super) async fn rotate_cluster_key(
    api: &CallerApi,
    mut request: RotateKeyRequest,
) -> Result<TrustReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let revoke_tokens = request.revoke_tokens;

    let is_repeated =
        context.reply_for_repeated_request(&api.replica.view(), ApiMethod::RotateKey)?.is_some();
    if !is_repeated {
        // An interrupted rotation may have stored a key without recording it. Continue with that
        // key, if there is one.
        let fingerprint = match unrecorded_key_fingerprint(api) {
            // With `now`, the new key must not be signed by an older key, so a signed one cannot be
            // reused. The leader records it within seconds, and a retry then makes a new key.
            Some(_) if request.now && api.keys.newest_cluster_key().has_issuer() => {
                let message = "an earlier key rotation is not recorded yet";
                return Err(status::overloaded(message, RETRY_AFTER_MS).into());
            }
            Some(fingerprint) => fingerprint,
            None => create_cluster_key(api, request.now).await?,
        };

        tracing::warn!(%fingerprint, by = api.caller.access.name, "the cluster gets a new key");
        let change =
            AccessChange::AddKey { fingerprint: fingerprint.0, alone: false, revoke_tokens };
        context.propose(api, change.into()).await?;
    }

    if request.now {
        invalidate_older_keys(api, context, revoke_tokens).await?;
    }

    // Do not authorize again: the caller's key may have just become invalid, and the caller still
    // needs the new fingerprint.
    let mut reply = current_trust_reply(api).await?;
    if request.now {
        reply.valid_tokens = state::describe_valid_tokens(&api.replica.view()).or_stop();
    }
    Ok(reply)
}

/// Makes the newest key the only valid key, after a majority has stored it and all secrets are
/// encrypted with it.
async fn invalidate_older_keys(
    api: &CallerApi,
    mut context: RequestContext,
    revoke_tokens: bool,
) -> Result<(), ApiError> {
    wait_for_majority_to_store_key(api).await?;
    reencrypt_secrets(api).await?;

    // The rotation's first command has used the request key, so this one must not carry it.
    context.key = None;

    // Adding the newest key again with `alone` invalidates all the others.
    let Fingerprint(fingerprint) = api.keys.fingerprint();
    let change = AccessChange::AddKey { fingerprint, alone: true, revoke_tokens };
    context.propose(api, change.into()).await?;
    tracing::warn!(by = api.caller.access.name, "the older cluster keys were invalidated");

    // The caller's next connection trusts only the new key, so this node must switch to that key
    // before it replies. An error is ignored, because the caller needs the new fingerprint in any
    // case. The background task `maintain_keys` then logs the error and tries again.
    let keys = api.keys.clone();
    let trust = api.key_record();
    let _ = offload(move || keys.sync_with_valid_keys_record(&trust)).await;
    Ok(())
}

/// Returns the fingerprint of a new key that the leader has stored locally, but has not yet
/// recorded in the replicated state.
fn unrecorded_key_fingerprint(api: &ApiContext) -> Option<Fingerprint> {
    let trust = api.key_record();
    let newest = api.keys.fingerprint();
    let is_new = trust.find_epoch(&newest.0).is_none() && !trust.invalid.contains(&newest.0);
    (is_new && !trust.keys.is_empty()).then_some(newest)
}

/// Generates and stores a new cluster key, and returns its fingerprint. The old key signs the new
/// key unless `alone` is set, which means that the older keys are about to be invalidated.
async fn create_cluster_key(api: &ApiContext, alone: bool) -> Result<Fingerprint, ApiError> {
    let trust = api.key_record();
    let keys = api.keys.clone();
    let (stored, members) = count_members_with_key(api);
    let majority_has_key = stored > members / 2;
    check_can_add_key(&trust, keys.fingerprint(), majority_has_key, alone)?;

    let creation = offload(move || {
        let old = keys.newest_cluster_key();
        let new = if alone { ClusterKey::generate() } else { old.generate_successor() }?;

        let fingerprint = new.fingerprint();
        keys.add(trust.epoch() + 1, new)?;
        Ok::<_, BoxError>(fingerprint)
    });

    let fingerprint = creation.await?.map_err(|error| {
        Rejection::wrong_state(
            "the cluster key",
            format!("still the old one: {error}"),
            "see the leader's log, or invalidate the older keys: schedcli cluster rotate-key --now",
        )
    })?;
    Ok(fingerprint)
}

/// Checks that a cluster key can be added. Normally the leader must hold the newest existing key.
/// If no majority of nodes has stored that key, it may be lost for good, so the leader is not
/// required to hold it.
fn check_can_add_key(
    trust: &ClusterKeyRecord,
    leader_key: Fingerprint,
    majority_has_key: bool,
    alone: bool,
) -> Result<(), Rejection> {
    let newest = trust.keys.get(&trust.epoch());
    let leader_has_newest = newest == Some(&leader_key.0);
    let may_be_lost = newest.is_some() && !majority_has_key;
    if !leader_has_newest && !may_be_lost {
        let message = "the leader does not have the newest cluster key yet";
        return Err(Rejection::overloaded(message, RETRY_AFTER_MS));
    }

    // The last place is kept for `--now`, which adds its key before it invalidates the others.
    let reserved_places = if alone { 0 } else { 1 };
    if trust.keys.len() + reserved_places >= CLUSTER_KEYS_MAX {
        return Err(Rejection::wrong_state(
            "the cluster",
            format!("using {} keys, which is the maximum", trust.keys.len()),
            "invalidate the older ones first: schedcli cluster rotate-key --now",
        ));
    }
    Ok(())
}

/// Returns the number of members that have stored the newest key, and the total number of members.
fn count_members_with_key(api: &ApiContext) -> (usize, usize) {
    let stored_by = api.key_record().stored_by;
    let members = api.replica.members();
    let stored = members.iter().filter(|member| stored_by.contains(&member.node)).count();
    (stored, members.len())
}

/// Waits until a majority of the members has stored the newest key.
async fn wait_for_majority_to_store_key(api: &ApiContext) -> Result<(), ApiError> {
    let until = Instant::now() + KEY_REPLICATION_TIMEOUT;
    loop {
        let (stored, members) = count_members_with_key(api);
        if stored > members / 2 {
            return Ok(());
        }

        if Instant::now() >= until {
            let text = format!(
                "{stored} of {members} members have stored the new cluster key; the older ones \
                 stay valid until a majority has it"
            );
            return Err(status::overloaded(&text, RETRY_AFTER_MS).into());
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::testing::tables_with_secrets;

    #[test]
    fn trust_reply_lists_members_and_secrets_pending_rotation() {
        let trust = ClusterKeyRecord {
            keys: BTreeMap::from([(0, [0; 16]), (1, [1; 16])]),
            stored_by: BTreeSet::from([NodeId(7)]),
            ..ClusterKeyRecord::default()
        };
        let tables = tables_with_secrets(&trust, 0..=1);
        let reply = build_trust_reply(&tables, &[NodeId(7), NodeId(8)]).unwrap();
        assert_eq!(reply.keys.iter().map(|key| key.epoch).collect::<Vec<_>>(), [0, 1]);
        assert_eq!((reply.waiting_for, reply.secrets_left), (vec![8], 1));
    }

    #[test]
    fn ordinary_rotations_leave_room_for_the_one_that_invalidates_older_keys() {
        let keys = (1..CLUSTER_KEYS_MAX as u32).map(|epoch| (epoch, [epoch as u8; 16])).collect();
        let trust = ClusterKeyRecord { keys, ..ClusterKeyRecord::default() };
        let own = Fingerprint([CLUSTER_KEYS_MAX as u8 - 1; 16]);
        assert!(check_can_add_key(&trust, own, true, false).is_err());
        assert_eq!(check_can_add_key(&trust, own, true, true), Ok(()));
    }

    #[test]
    fn only_the_owner_of_the_newest_key_can_add_another() {
        let mut trust = ClusterKeyRecord {
            keys: BTreeMap::from([(0, [0; 16]), (1, [1; 16])]),
            ..ClusterKeyRecord::default()
        };
        assert_eq!(check_can_add_key(&trust, Fingerprint([1; 16]), true, false), Ok(()));
        assert!(check_can_add_key(&trust, Fingerprint([0; 16]), true, false).is_err());
        assert_eq!(
            check_can_add_key(&trust, Fingerprint([0; 16]), false, false),
            Ok(()),
            "the newest is lost"
        );
        assert!(
            check_can_add_key(&ClusterKeyRecord::default(), Fingerprint([0; 16]), false, false)
                .is_err()
        );

        trust.keys = (0..CLUSTER_KEYS_MAX as u32).map(|epoch| (epoch, [epoch as u8; 16])).collect();
        let newest = Fingerprint([CLUSTER_KEYS_MAX as u8 - 1; 16]);
        assert!(
            check_can_add_key(&trust, newest, true, false)
                .unwrap_err()
                .to_string()
                .contains("which is the maximum")
        );
    }
}
