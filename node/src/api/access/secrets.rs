//! Secrets. Their values are encrypted before they are proposed, and no method returns them.

use bytes::Bytes;
use sched_core::access::{AllowList, EncryptedValue, Secret};
use sched_core::api_method::ApiMethod;
use sched_core::command::AccessChange;
use sched_core::ids::DEFAULT_NAMESPACE;
use sched_core::limits::SECRET_BYTES_MAX;
use sched_core::tables::{Key, View, keys, read_record};
use sched_core::task::validate;
use sched_core::text::is_valid_name;
use sched_core::{Rejection, hash};
use sched_proto::convert::access::{explicit_allow_list_from_wire, secret_to_wire};
use sched_proto::v1;
use sched_raft::ProposeError;
use sched_trust::ClusterKey;

use crate::api::idempotency::RequestContext;
use crate::api::{ApiContext, CallerApi};
use crate::keys::secrets::{SecretId, encrypt, key_for_epoch, newest_key};
use crate::shared::{StopOnFault, offload};
use crate::status::ApiError;
use crate::{state, status};

/// Maximum number of tries to set a secret while concurrent changes cause conflicts.
const TRIES_ON_CONFLICT_MAX: usize = 5;

/// Retry delay for a request that has used up these tries.
const CONFLICT_RETRY_AFTER_MS: u64 = 100;

/// Bytes that encryption adds to a value.
const ENCRYPTION_TAG_BYTES: usize = 16;

pub(in crate::api) fn namespace_or_default(name: String) -> String {
    if name.is_empty() { DEFAULT_NAMESPACE.to_owned() } else { name }
}

pub(super) async fn set(
    api: &CallerApi,
    mut request: v1::SetSecretRequest,
) -> Result<v1::SetSecretReply, ApiError> {
    // Remove the secret's value before the request is hashed. The hash is stored, so an attacker
    // could otherwise use it to check guesses of the value.
    let value = std::mem::take(&mut request.value);
    let context = api.take_request_key(&mut request)?;

    let hosts = explicit_allow_list_from_wire("hosts", request.hosts)?;
    for host in hosts.iter().filter_map(AllowList::names).flatten() {
        crate::keys::secrets::parse_host(host)?;
    }

    let new =
        NewSecret { namespace: namespace_or_default(request.namespace), name: request.name, value };
    api.caller.access.check_method(ApiMethod::SetSecret, Some(&new.namespace))?;

    // If the request does not specify allowed hosts, the secret keeps its current list. Storing the
    // secret may take several tries. Read the list again for each try, so that a concurrent change
    // is not lost.
    let old_hosts = || {
        let key = Key::Secret(&new.namespace, &new.name);
        let old: Option<Secret> = read_record(&api.replica.view(), &key).or_stop();
        old.map_or(AllowList::ANY, |old| old.hosts)
    };
    let change = |version, value| AccessChange::SetSecret {
        namespace: new.namespace.clone(),
        name: new.name.clone(),
        version,
        value,
        hosts: hosts.clone().unwrap_or_else(old_hosts),
    };
    let version = store(api, context, ApiMethod::SetSecret, &new, change).await?;
    Ok(v1::SetSecretReply { version })
}

/// Encrypts the next version of a secret, and proposes the command that `change` builds from the
/// version number and the encrypted value. Returns the version number. A repeated request proposes
/// nothing, and returns the secret's current version.
///
/// The version number is an input of the encryption, so it must be chosen here and not in `apply`.
/// If another request takes that number first, the command is rejected, and the value is encrypted
/// again for the next number.
pub(in crate::api) async fn store(
    api: &ApiContext,
    mut context: RequestContext,
    method: ApiMethod,
    new: &NewSecret,
    change: impl Fn(u64, EncryptedValue) -> AccessChange,
) -> Result<u64, ApiError> {
    new.check()?;
    context.content = new.content_hash(&api.keys.newest_cluster_key(), context.content);

    let namespace = new.namespace.as_str();
    let name = new.name.as_str();
    for _ in 0..TRIES_ON_CONFLICT_MAX {
        let (version, value) = {
            let view = api.replica.view();
            let old: Option<Secret> = read_record(&view, &Key::Secret(namespace, name)).or_stop();
            let stored_version = old.map_or(0, |old| old.version);
            if context.reply_for_repeated_request(&view, method)?.is_some() {
                return Ok(stored_version);
            }

            let version = stored_version + 1;
            let id = SecretId { namespace, name, version };
            (version, seal(api, &view, id, &new.value)?)
        };

        match context.propose(api, change(version, value).into()).await {
            Ok(_) => return Ok(version),
            // A concurrent change came first, so try again.
            Err(ProposeError::Reject(Rejection::Changed { .. })) => {}
            Err(error) => return Err(error.into()),
        }
    }

    Err(status::overloaded("the secret changes too often", CONFLICT_RETRY_AFTER_MS).into())
}

/// A secret to set.
pub(in crate::api) struct NewSecret {
    pub(in crate::api) namespace: String,
    pub(in crate::api) name: String,
    pub(in crate::api) value: Bytes,
}

impl NewSecret {
    /// Validates the name and the size of the value, so that the proposed command cannot be too
    /// large. `apply` does all other checks.
    fn check(&self) -> Result<(), Rejection> {
        validate::validate_name("name", &self.name)?;

        let size = self.value.len();
        let max = SECRET_BYTES_MAX - ENCRYPTION_TAG_BYTES;
        if size > max {
            return Err(Rejection::invalid("value", format!("has {size} bytes, at most {max}")));
        }
        Ok(())
    }

    /// Combines the request's hash with the secret's value. The value is first mixed with the
    /// cluster key, so that the hash cannot be used to check a guessed value without that key.
    fn content_hash(&self, key: &ClusterKey, request_hash: u64) -> u64 {
        // Pass version 0, so that the derived key is safe to hash. Real versions of a secret begin
        // at 1, so this key never encrypts a secret.
        let mixed = key.derive_secret_encryption_key(&self.value, &self.namespace, &self.name, 0);
        hash::stable_hash(&[&request_hash.to_be_bytes()[..], &mixed[..]].concat())
    }
}

pub(super) async fn delete(
    api: &CallerApi,
    mut request: v1::DeleteSecretRequest,
) -> Result<v1::DeleteSecretReply, ApiError> {
    let context = api.take_request_key(&mut request)?;
    let delete = AccessChange::DeleteSecret {
        namespace: namespace_or_default(request.namespace),
        name: request.name,
    };
    context.propose(api, delete.into()).await?;
    Ok(v1::DeleteSecretReply {})
}

/// Lists the secrets that the caller may see, without their values. A secret is locked if this node
/// lacks the key that encrypted it.
pub(super) async fn list(
    api: &CallerApi,
    request: v1::ListSecretsRequest,
) -> Result<v1::ListSecretsReply, ApiError> {
    let (view, access) = api.read(ApiMethod::ListSecrets).await?;
    let namespace = Some(request.namespace).filter(|namespace| !namespace.is_empty());
    if let Some(namespace) = &namespace {
        access.check_method(ApiMethod::ListSecrets, Some(namespace))?;
    }

    let trust = state::read_cluster_key_record(&view).or_stop();
    let node_keys = api.keys.clone();
    let secrets = offload(move || {
        let range = keys::Secret::matching(namespace.as_deref());
        let mut secrets = Vec::new();
        state::for_each_secret(&view, range, |key, secret| {
            let (namespace, name) = keys::Secret::parts(key)?;
            if is_valid_name(namespace) && access.can_access_namespace(namespace) {
                let is_locked = key_for_epoch(&node_keys, &trust, secret.value.epoch).is_none();
                secrets.push(secret_to_wire(namespace, name, &secret, is_locked));
            }
            Ok(())
        })
        .or_stop();
        secrets
    });
    Ok(v1::ListSecretsReply { secrets: secrets.await? })
}

/// Encrypts a value with the newest cluster key.
pub(super) fn seal(
    api: &ApiContext,
    view: &impl View,
    id: SecretId<'_>,
    value: &[u8],
) -> Result<EncryptedValue, ApiError> {
    let trust = state::read_cluster_key_record(view).or_stop();
    let (epoch, key) = newest_key(&api.keys, &trust)?;

    let encrypted = encrypt((epoch, &key), id, value);
    encrypted.ok_or_else(|| status::internal_error("a secret could not be encrypted").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_hash_does_not_help_to_guess_the_value() {
        let new = |value: &'static str| NewSecret {
            namespace: "shop".to_owned(),
            name: "db".to_owned(),
            value: Bytes::from_static(value.as_bytes()),
        };
        let key = ClusterKey::generate().unwrap();
        let other = ClusterKey::generate().unwrap();
        assert_eq!(new("a").content_hash(&key, 1), new("a").content_hash(&key, 1));
        assert_ne!(new("a").content_hash(&key, 1), new("b").content_hash(&key, 1));
        assert_ne!(new("a").content_hash(&key, 1), new("a").content_hash(&key, 2));
        assert_ne!(new("a").content_hash(&key, 1), new("a").content_hash(&other, 1));
    }
}
