//! Encrypts values with a passphrase. This protects the cluster key in a backup.
//!
//! An attacker with a copy of a backup can guess passphrases offline, so the encryption key is
//! derived slowly on purpose.

use std::num::NonZeroU32;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::pbkdf2::{PBKDF2_HMAC_SHA256, derive};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::error::TrustError;
use crate::token::fill_random;

/// Number of PBKDF2 iterations. Deriving a key takes a few tenths of a second, which an attacker
/// must spend on every guess.
const PBKDF2_ROUNDS: u32 = 600_000;

/// Maximum number of PBKDF2 iterations that a file may specify, so that a malicious file cannot
/// keep a processor busy.
const PBKDF2_ROUNDS_MAX: u32 = 10_000_000;

/// Minimum length of a passphrase. A shorter passphrase could be guessed, however slow the key
/// derivation is.
const PASSPHRASE_BYTES_MIN: usize = 8;

/// A value that is encrypted with a passphrase: AES-256-GCM, with a key derived by PBKDF2.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EncryptedValue {
    rounds: u32,
    salt: [u8; 16],
    ciphertext: Vec<u8>,
}

impl EncryptedValue {
    /// Encrypts a value.
    ///
    /// # Errors
    /// Fails if the passphrase is too short, or the system's random number generator is
    /// unavailable.
    pub fn new(value: &[u8], passphrase: &[u8]) -> Result<Self, TrustError> {
        if passphrase.len() < PASSPHRASE_BYTES_MIN {
            let message = format!("the passphrase is shorter than {PASSPHRASE_BYTES_MIN} bytes");
            return Err(TrustError::Key(message));
        }

        let mut salt = [0; 16];
        fill_random(&mut salt)?;

        let ciphertext = derive_key(PBKDF2_ROUNDS, &salt, passphrase)
            .and_then(|key| key.encrypt(value))
            .ok_or_else(|| TrustError::Key("the value cannot be encrypted".to_owned()))?;
        Ok(Self { rounds: PBKDF2_ROUNDS, salt, ciphertext })
    }

    /// Decrypts the value. Returns `None` if the passphrase is wrong, or the value is damaged.
    pub fn decrypt(&self, passphrase: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let key = derive_key(self.rounds, &self.salt, passphrase)?;
        key.decrypt(&self.ciphertext)
    }
}

/// An AES-256-GCM key for one value. Derive it from a new random salt for each value, because the
/// nonce is constant.
#[derive(Debug)]
pub struct SingleUseKey(LessSafeKey);

impl SingleUseKey {
    /// Returns `None` unless `key` has 32 bytes.
    pub fn new(key: &[u8]) -> Option<Self> {
        let unbound_key = UnboundKey::new(&AES_256_GCM, key).ok()?;
        Some(Self(LessSafeKey::new(unbound_key)))
    }

    /// Encrypts a value. Returns `None` if it is too large for the cipher.
    pub fn encrypt(self, value: &[u8]) -> Option<Vec<u8>> {
        // Reserve room for the authentication tag, so that no reallocation leaves a copy of the
        // value in memory.
        let mut ciphertext = Vec::with_capacity(value.len() + AES_256_GCM.tag_len());
        ciphertext.extend_from_slice(value);

        self.0.seal_in_place_append_tag(nonce(), Aad::empty(), &mut ciphertext).ok()?;
        Some(ciphertext)
    }

    /// Decrypts a value. Returns `None` if it was encrypted with another key, or is damaged.
    pub fn decrypt(self, ciphertext: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let mut value = Zeroizing::new(ciphertext.to_vec());
        let plaintext = self.0.open_in_place(nonce(), Aad::empty(), &mut value).ok()?;

        // Cut off the authentication tag, which follows the plaintext.
        let length = plaintext.len();
        value.truncate(length);
        Some(value)
    }
}

/// Returns a constant nonce. This is safe, because each derived key encrypts only one value.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

/// Derives the key for a passphrase. Returns `None` if `rounds` is 0 or above the maximum.
fn derive_key(rounds: u32, salt: &[u8], passphrase: &[u8]) -> Option<SingleUseKey> {
    if rounds > PBKDF2_ROUNDS_MAX {
        return None;
    }
    let rounds = NonZeroU32::new(rounds)?;

    let mut key = Zeroizing::new([0u8; 32]);
    derive(PBKDF2_HMAC_SHA256, rounds, salt, passphrase, &mut key[..]);
    SingleUseKey::new(&key[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    // Tier: ci.
    #[test]
    fn decryption_requires_correct_passphrase_and_intact_value() {
        let locked = EncryptedValue::new(b"canary", b"correct horse").unwrap();
        assert_eq!(locked.decrypt(b"correct horse").unwrap().as_slice(), b"canary");
        assert!(locked.decrypt(b"correct horsf").is_none());
        for (rounds, ciphertext) in [
            (0, locked.ciphertext.clone()),
            (PBKDF2_ROUNDS_MAX + 1, locked.ciphertext.clone()),
            (1, Vec::new()),
        ] {
            let hostile = EncryptedValue { rounds, ciphertext, ..locked.clone() };
            assert!(hostile.decrypt(b"correct horse").is_none(), "{rounds} rounds");
        }
        assert!(EncryptedValue::new(b"canary", b"short").is_err());
    }
}
