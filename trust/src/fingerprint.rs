//! The hashes that identify clusters and nodes, and the text form of keys and secrets.
//!
//! A fingerprint is short enough to be part of every token, so a client needs no certificate file
//! to recognize its cluster.

use std::fmt;
use std::str::FromStr;

use data_encoding::BASE32_NOPAD_NOCASE;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// Maximum number of characters of an invalid fingerprint that its error repeats.
const QUOTED_CHARACTERS_MAX: usize = 100;

/// Identifies a cluster: the first 128 bits of the SHA-256 of its certificate, written as 26
/// characters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 16]);

impl Fingerprint {
    /// Returns the fingerprint of a certificate in DER.
    pub fn from_certificate(certificate: &[u8]) -> Self {
        let mut prefix = [0; 16];
        prefix.copy_from_slice(&sha256(certificate)[..16]);
        Self(prefix)
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode_base32(&self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Error for text that is not a fingerprint.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0:?} is not a fingerprint; expected 26 characters from a to z and 2 to 7")]
pub struct ParseFingerprintError(pub String);

impl FromStr for Fingerprint {
    type Err = ParseFingerprintError;

    fn from_str(text: &str) -> Result<Self, ParseFingerprintError> {
        let Some(bytes) = decode_base32(text.trim()) else {
            let quoted_text = text.chars().take(QUOTED_CHARACTERS_MAX).collect();
            return Err(ParseFingerprintError(quoted_text));
        };
        Ok(Self(bytes))
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

/// Encodes bytes as lower-case base32. Such a string can be selected with a double click, and is
/// easy to read aloud.
pub(crate) fn encode_base32(bytes: &[u8]) -> String {
    BASE32_NOPAD_NOCASE.encode(bytes).to_ascii_lowercase()
}

/// Decodes a base32 string into exactly `N` bytes. Accepts only the canonical encoding, in upper or
/// lower case.
pub(crate) fn decode_base32<const N: usize>(text: &str) -> Option<[u8; N]> {
    // Check the length before decoding, so that a long input cannot cause a large allocation.
    if text.len() != BASE32_NOPAD_NOCASE.encode_len(N) {
        return None;
    }

    let bytes = BASE32_NOPAD_NOCASE.decode(text.as_bytes()).ok()?;
    bytes.try_into().ok()
}

/// Identifies a node's key: the SHA-256 of the public key (`SubjectPublicKeyInfo`). The default
/// value, all zeros, matches no real key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct KeyHash(pub [u8; 32]);

impl KeyHash {
    pub(crate) fn from_public_key(public_key: &[u8]) -> Self {
        Self(sha256(public_key))
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&encode_base32(&self.0))
    }
}

impl fmt::Debug for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fingerprints_are_26_characters() {
        // `printf abc | sha256sum` begins with ba7816bf8f01cfea414140de5dae2223.
        let fingerprint = Fingerprint::from_certificate(b"abc");
        assert_eq!(fingerprint.to_string(), "xj4bnp4pahh6uqkbidpf3lrcem");
        for text in ["xj4bnp4pahh6uqkbidpf3lrcem", " XJ4BNP4PAHH6UQKBIDPF3LRCEM\n"] {
            assert_eq!(text.parse(), Ok(fingerprint));
        }
    }

    #[test]
    fn malformed_fingerprints_are_refused() {
        for text in [
            "",
            "xj4bnp4pahh6uqkbidpf3lrce",
            "xj4bnp4pahh6uqkbidpf3lrcemm",
            "xj4bnp4pahh6uqkbidpf3lrce1",
            // The last character has two unused bits, which must be 0.
            "xj4bnp4pahh6uqkbidpf3lrcen",
            "xj4bnp4pahh6uqkbidpf3lrcé",
        ] {
            let error = text.parse::<Fingerprint>().unwrap_err();
            assert!(error.to_string().contains("26 characters"), "{text}");
        }
    }
}
