//! Resolves the references to secrets in actions.

use sched_proto::action::SecretRef;

use crate::wire::Secrets;

/// Resolves a reference to a secret. Returns the reference's prefix followed by the secret's value.
pub(super) fn resolve_secret_ref(secret: &SecretRef, values: &Secrets) -> Result<Vec<u8>, String> {
    let name = &secret.name;
    let value = values.get(name).ok_or_else(|| {
        format!(
            "secret {name:?} does not exist in the namespace of the task; create it with \
             `schedcli secret set`"
        )
    })?;
    Ok([secret.prefix.as_bytes(), value].concat())
}
