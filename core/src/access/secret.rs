//! Records of secrets. Their values are encrypted before they are proposed; only the leader can decrypt them, for the worker that has the
//! attempt.

use super::AllowList;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// An encrypted value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncryptedValue {
    /// Epoch of the cluster key from which the encryption key is derived, see [`super::ClusterKeyRecord`].
    pub epoch: u32,
    /// Random, so that no two values have the same encryption key.
    pub salt: [u8; 16],
    /// AES-256-GCM.
    #[serde(with = "serde_bytes")]
    pub ciphertext: Vec<u8>,
}

/// The record of a secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Secret {
    /// Grows by one with each new value. It is part of the encryption key.
    pub version: u64,
    /// Value.
    pub value: EncryptedValue,
    /// Hosts to which http tasks may send it.
    pub hosts: AllowList,
    /// Time of the last change.
    pub changed_at: Timestamp,
    /// Name of the caller that changed it last.
    pub by: String,
}
