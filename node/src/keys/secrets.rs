//! Encrypts and decrypts secrets with AES-256-GCM, using a separate key for each value.
//!
//! A value's key is derived from the cluster key, a random salt, and the secret's namespace, name
//! and version. As a result, no key is used for two values, and a ciphertext can be decrypted only
//! under its original id. The leader sends a secret to a worker only for an attempt that is
//! assigned to that worker.

use std::sync::Arc;

use reqwest::Url;
use sched_core::Rejection;
use sched_core::access::{AllowList, ClusterKeyRecord, EncryptedValue, Provider};
use sched_trust::{ClusterKey, SingleUseKey};
use zeroize::Zeroizing;

use crate::keys::Keys;

/// Identifies one version of a secret. A value can be decrypted only under the id that it was
/// encrypted for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SecretId<'a> {
    pub(crate) namespace: &'a str,
    pub(crate) name: &'a str,
    pub(crate) version: u64,
}

impl<'a> SecretId<'a> {
    /// Returns the id of an identity provider's client secret.
    pub(crate) fn of_provider(name: &'a str, version: u64) -> Self {
        Self { namespace: Provider::SECRET_NAMESPACE, name, version }
    }

    fn derive_key(self, cluster: &ClusterKey, salt: &[u8]) -> Option<SingleUseKey> {
        let key =
            cluster.derive_secret_encryption_key(salt, self.namespace, self.name, self.version);
        SingleUseKey::new(&key[..])
    }
}

/// Encrypts a value with a cluster key, and records the key's epoch in the result. Returns `None`
/// only if the value is too large for the cipher.
pub(crate) fn encrypt(
    (epoch, cluster): (u32, &ClusterKey),
    id: SecretId<'_>,
    value: &[u8],
) -> Option<EncryptedValue> {
    let salt: [u8; 16] = rand::random();
    let ciphertext = id.derive_key(cluster, &salt)?.encrypt(value)?;
    Some(EncryptedValue { epoch, salt, ciphertext })
}

/// Decrypts a secret's value. Returns `None` if the value was encrypted with a different cluster
/// key, or for a different `SecretId`.
pub(crate) fn decrypt(
    cluster: &ClusterKey,
    id: SecretId<'_>,
    sealed: &EncryptedValue,
) -> Option<Zeroizing<Vec<u8>>> {
    id.derive_key(cluster, &sealed.salt)?.decrypt(&sealed.ciphertext)
}

/// Returns the cluster key for an epoch, if this node has that key. The replicated `record` decides
/// which key belongs to the epoch, because this node's own numbering of its keys may briefly differ
/// from the cluster's.
pub(crate) fn key_for_epoch(
    keys: &Keys,
    record: &ClusterKeyRecord,
    epoch: u32,
) -> Option<Arc<ClusterKey>> {
    let fingerprint = record.keys.get(&epoch)?;
    keys.all_cluster_keys()
        .into_iter()
        .map(|(_, key)| key)
        .find(|key| key.fingerprint().0 == *fingerprint)
}

/// Returns the newest cluster key and its epoch, for encrypting new values.
///
/// # Errors
/// Fails if this node has not received that key yet.
pub(crate) fn newest_key(
    keys: &Keys,
    record: &ClusterKeyRecord,
) -> Result<(u32, Arc<ClusterKey>), Rejection> {
    let epoch = record.epoch();
    let Some(key) = key_for_epoch(keys, record, epoch) else {
        let reason = "the leader does not have the newest cluster key yet; if a node was lost with \
                      it, run `schedcli cluster rotate-key`";
        let retry_after_ms = 1000;
        return Err(Rejection::overloaded(reason, retry_after_ms));
    };
    Ok((epoch, key))
}

/// Parses one entry in the list of hosts that a secret may be sent to. `HOST` and `HOST:PORT` mean
/// HTTPS. For plain HTTP, the entry must start with `http://`.
pub(crate) fn parse_host(entry: &str) -> Result<Url, Rejection> {
    let scheme = if entry.contains("://") { "" } else { "https://" };
    if let Ok(url) = Url::parse(&format!("{scheme}{entry}"))
        && is_http_origin(&url)
        && !entry.contains('*')
    {
        return Ok(url);
    }

    let expected =
        "expected for example api.example.org, api.example.org:8443 or http://10.0.0.7:8080";
    Err(Rejection::invalid("hosts", format!("{entry:?} is not a host; {expected}")))
}

/// Whether `url` has an HTTP scheme, and nothing but a host and a port after it.
fn is_http_origin(url: &Url) -> bool {
    url.scheme().starts_with("http") && url.as_str() == url.origin().ascii_serialization() + "/"
}

/// Whether a secret that is restricted to `hosts` may be sent to the URL `address`. The scheme must
/// match, because an eavesdropper can read plain HTTP. The port must also match, because any user
/// of an allowed host could run a server on another port.
pub(crate) fn may_send_to(hosts: &AllowList, address: &str) -> bool {
    let Some(entries) = hosts.names() else { return true };
    let Ok(url) = Url::parse(address) else { return false };

    let mut allowed = entries.iter().filter_map(|entry| parse_host(entry).ok());
    allowed.any(|host| host.origin() == url.origin())
}

#[cfg(test)]
mod tests {
    use sched_core::NodeId;

    use super::*;

    #[test]
    fn only_recorded_keys_are_used() {
        let [old, new] = [(); 2].map(|()| ClusterKey::generate().unwrap());
        let old_is = old.fingerprint();
        let new_is = new.fingerprint();
        let keys = Keys::in_memory(old, NodeId(1)).unwrap();
        let mut trust = ClusterKeyRecord::default();
        assert!(newest_key(&keys, &trust).is_err(), "the first key is not recorded yet");
        trust.keys.extend([(4, old_is.0), (5, new_is.0)]);
        assert_eq!(key_for_epoch(&keys, &trust, 4).unwrap().fingerprint(), old_is);
        assert!(newest_key(&keys, &trust).is_err());
        keys.add(5, new).unwrap();
        let (epoch, newest) = newest_key(&keys, &trust).unwrap();
        assert_eq!((epoch, newest.fingerprint()), (5, new_is));
    }

    #[test]
    fn secret_decrypts_only_with_its_key_namespace_name_and_version() {
        let cluster = ClusterKey::generate().unwrap();
        let other = ClusterKey::generate().unwrap();
        let id = SecretId { namespace: "shop", name: "db", version: 1 };
        let sealed = encrypt((3, &cluster), id, b"canary").unwrap();
        assert_eq!(sealed.epoch, 3);
        assert_eq!(sealed.ciphertext.len(), b"canary".len() + 16);
        assert_eq!(decrypt(&cluster, id, &sealed).unwrap().as_slice(), b"canary");

        assert!(decrypt(&other, id, &sealed).is_none());
        for moved in [
            SecretId { namespace: "office", ..id },
            SecretId { name: "api", ..id },
            SecretId { version: 2, ..id },
        ] {
            assert!(decrypt(&cluster, moved, &sealed).is_none(), "{moved:?}");
        }

        let mut damaged = sealed.clone();
        damaged.ciphertext[0] ^= 1;
        assert!(decrypt(&cluster, id, &damaged).is_none());
        damaged.ciphertext.clear();
        assert!(decrypt(&cluster, id, &damaged).is_none());

        let again = encrypt((3, &cluster), id, b"canary").unwrap();
        assert_ne!(again.ciphertext, sealed.ciphertext, "each value has its own key");
    }
}
