//! Sets and deletes secrets. A value is encrypted before it is proposed, so the log and these
//! handlers see only ciphertext.

use crate::access::{AllowList, EncryptedValue, Secret};
use crate::apply::ctx::{ApplyContext, HandlerError, require_unchanged};
use crate::command::Reply;
use crate::error::{Rejection, StorageFault, reject_if};
use crate::limits;
use crate::tables::{Key, keys};
use crate::task::validate;

pub(super) fn set(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
    version: u64,
    value: &EncryptedValue,
    hosts: &AllowList,
) -> Result<Reply, HandlerError> {
    validate::validate_name("namespace", namespace)?;
    validate::validate_name("name", name)?;
    hosts.check("hosts")?;
    store(ctx, namespace, name, version, value, hosts)
}

/// Stores a secret. Unlike `set`, this also accepts the cluster's internal namespaces.
pub(super) fn store(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
    version: u64,
    value: &EncryptedValue,
    hosts: &AllowList,
) -> Result<Reply, HandlerError> {
    check_size(value)?;

    let key = Key::Secret(namespace, name);
    let old: Option<Secret> = ctx.get(&key)?;
    let next_version = old.as_ref().map_or(0, |old| old.version) + 1;
    // The new version must be the stored version plus one. A wrong version cannot be corrected
    // here, because the value's encryption key was derived from the version number.
    require_unchanged("secret", name, Some(version), next_version)?;

    if old.is_none() {
        let secrets_max = limits::SECRETS_MAX;
        let in_namespace = keys::Secret::with(namespace).scan(&ctx.staged, secrets_max)?.len();
        reject_if(
            in_namespace >= secrets_max || ctx.meta.secrets >= limits::SECRETS_TOTAL_MAX,
            "name",
            "there are too many secrets; delete those that are no longer needed",
        )?;
        ctx.meta.secrets += 1;
    }

    let secret = Secret {
        version,
        value: value.clone(),
        hosts: hosts.clone(),
        changed_at: ctx.now(),
        by: ctx.by.clone(),
    };
    ctx.put_charged(namespace, &key, &secret)?;
    Ok(Reply::Done)
}

pub(super) fn delete(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
) -> Result<Reply, HandlerError> {
    validate::validate_name("namespace", namespace)?;
    let existed = remove_if_present(ctx, namespace, name)?;
    if existed { Ok(Reply::Done) } else { Err(secret_not_found(namespace, name)) }
}

/// Deletes a secret, and returns whether it existed.
pub(super) fn remove_if_present(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
) -> Result<bool, StorageFault> {
    let key = Key::Secret(namespace, name);
    let exists = ctx.get::<Secret>(&key)?.is_some();
    if exists {
        ctx.delete_charged(namespace, &key)?;
        ctx.meta.secrets -= 1;
    }
    Ok(exists)
}

pub(super) fn check_size(value: &EncryptedValue) -> Result<(), Rejection> {
    let size = value.ciphertext.len();
    let size_max = limits::SECRET_BYTES_MAX;
    reject_if(size > size_max, "value", format_args!("has {size} bytes, at most {size_max}"))
}

pub(super) fn secret_not_found(namespace: &str, name: &str) -> HandlerError {
    Rejection::not_found(format!("secret {name:?} in namespace {namespace:?}")).into()
}

/// Replaces a secret's ciphertext after the cluster key has changed. The plaintext stays the same.
pub(super) fn reencrypt_secret(
    ctx: &mut ApplyContext<'_>,
    namespace: &str,
    name: &str,
    version: u64,
    value: &EncryptedValue,
) -> Result<Reply, HandlerError> {
    check_size(value)?;

    let key = Key::Secret(namespace, name);
    let Some(old) = ctx.get::<Secret>(&key)? else {
        return Err(secret_not_found(namespace, name));
    };
    require_unchanged("secret", name, Some(version), old.version)?;

    let value = value.clone();
    ctx.put_charged(namespace, &key, &Secret { value, ..old })?;
    Ok(Reply::Done)
}
