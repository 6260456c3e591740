//! Replaces the encryption of a secret after the cluster key has changed. The secret itself stays the same.

use super::secret::{check_size, secret_not_found};
use crate::access::{EncryptedValue, Secret};
use crate::apply::ctx::{ApplyContext, HandlerError, require_unchanged};
use crate::command::Reply;
use crate::tables::Key;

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
    ctx.put(&key, &Secret { value, ..old });
    Ok(Reply::Done)
}
