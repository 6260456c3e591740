//! The records in which secrets are stored. A value is encrypted before it enters the Raft log.
//! Only the leader decrypts it, in order to send it to the worker that runs the attempt.

use serde::{Deserialize, Serialize};

use super::AllowList;
use crate::time::Timestamp;

/// An encrypted value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncryptedValue {
    /// Epoch of the cluster key from which the encryption key is derived, see
    /// [`super::ClusterKeyRecord`].
    pub epoch: u32,
    /// Random salt for key derivation, so that no two values have the same encryption key.
    pub salt: [u8; 16],
    /// The value, encrypted with AES-256-GCM.
    #[serde(with = "serde_bytes")]
    pub ciphertext: Vec<u8>,
}

/// The record of a secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Secret {
    /// Version number, which grows by one with each new value. It is also an input for deriving the
    /// encryption key.
    pub version: u64,
    /// Value.
    pub value: EncryptedValue,
    /// Hosts to which HTTP tasks may send this secret.
    pub hosts: AllowList,
    /// Time of the last change.
    pub changed_at: Timestamp,
    /// Name of the caller that last changed this secret.
    pub by: String,
}
