//! Private keys in PEM. All keys are P-256 keys in PKCS#8. Ed25519 is not used, because gRPC for
//! Python rejects it.

use pem::{EncodeConfig, LineEnding, Pem};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::PrivatePkcs8KeyDer;
use zeroize::Zeroizing;

use crate::error::{Result, TrustError};

pub(crate) const PRIVATE_KEY_PEM_LABEL: &str = "PRIVATE KEY";
pub(crate) const CERTIFICATE_PEM_LABEL: &str = "CERTIFICATE";

/// Hint for error messages that explains how to generate a usable key.
const KEY_FORMAT_HINT: &str = "expected a P-256 key in PKCS#8, as from `openssl genpkey \
                               -algorithm EC -pkeyopt ec_paramgen_curve:P-256`";

pub(crate) fn generate_private_key() -> Result<KeyPair> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
        .map_err(|error| TrustError::Key(format!("cannot generate a key: {error}")))
}

/// Writes a block in PEM.
pub(crate) fn encode_pem_block(tag: &str, der: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new(tag, der), config)
}

/// Splits a PEM file into its blocks. Text between the blocks is ignored.
pub(crate) fn parse_pem_blocks(text: &str) -> Result<Vec<Pem>> {
    let blocks = pem::parse_many(text)
        .map_err(|error| TrustError::Key(format!("is not a file in PEM format: {error}")))?;
    if blocks.is_empty() {
        return Err(TrustError::Key("contains no key in PEM format".to_owned()));
    }
    Ok(blocks)
}

/// Returns the private key from a file's PEM blocks. The blocks must contain exactly one private
/// key.
pub(crate) fn private_key(blocks: &[Pem]) -> Result<KeyPair> {
    let refuse = |message: &str| Err(TrustError::Key(message.to_owned()));

    let mut key_blocks = blocks.iter().filter(|block| block.tag().ends_with(PRIVATE_KEY_PEM_LABEL));
    let Some(block) = key_blocks.next() else {
        return refuse("contains no private key");
    };
    if key_blocks.next().is_some() {
        return refuse("contains several private keys; expected one");
    }

    match block.tag() {
        PRIVATE_KEY_PEM_LABEL => {}
        "EC PRIVATE KEY" => {
            return refuse(
                "the key is in the format SEC1; convert it with `openssl pkcs8 -topk8 -nocrypt`",
            );
        }
        "ENCRYPTED PRIVATE KEY" => {
            return refuse("the key is encrypted; decrypt it with `openssl pkcs8`");
        }
        other => return refuse(&format!("contains a block `{other:.40}`; {KEY_FORMAT_HINT}")),
    }

    let der = PrivatePkcs8KeyDer::from(block.contents());
    KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ECDSA_P256_SHA256)
        .map_err(|_| TrustError::Key(format!("the private key cannot be used; {KEY_FORMAT_HINT}")))
}

/// Returns the private key's raw scalar. Unlike the bytes of the key file, it does not depend on
/// how the key is encoded.
pub(crate) fn private_scalar(key: &KeyPair) -> Result<Zeroizing<[u8; 32]>> {
    /// Beginning of `ECPrivateKey` (RFC 5915): version 1, then an octet string of 32 bytes. This
    /// byte sequence does not occur earlier in the encoded key, so the first match is the right
    /// one.
    const SCALAR_PREFIX: [u8; 5] = [2, 1, 1, 4, 32];

    let der = key.serialized_der();
    let prefix_start = der.windows(SCALAR_PREFIX.len()).position(|bytes| bytes == SCALAR_PREFIX);
    if let Some(prefix_start) = prefix_start
        && let Some(after_prefix) = der.get(prefix_start + SCALAR_PREFIX.len()..)
        && let Some(scalar) = after_prefix.first_chunk::<32>()
    {
        return Ok(Zeroizing::new(*scalar));
    }

    Err(TrustError::Key(format!("the private key cannot be read; {KEY_FORMAT_HINT}")))
}
