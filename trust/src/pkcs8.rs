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
        .map_err(|e| TrustError::Key(format!("cannot generate a key: {e}")))
}

/// Writes a block in PEM.
pub(crate) fn encode_pem_block(tag: &str, der: &[u8]) -> String {
    pem::encode_config(&Pem::new(tag, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// Splits a PEM file into its blocks. Text between the blocks is ignored.
pub(crate) fn parse_pem_blocks(text: &str) -> Result<Vec<Pem>> {
    let blocks = pem::parse_many(text)
        .map_err(|e| TrustError::Key(format!("is not a file in PEM format: {e}")))?;
    if blocks.is_empty() {
        return Err(TrustError::Key("contains no key in PEM format".to_owned()));
    }
    Ok(blocks)
}

/// Returns the private key from a file's PEM blocks. The blocks must contain exactly one private
/// key.
pub(crate) fn private_key(blocks: &[Pem]) -> Result<KeyPair> {
    let refuse = |problem: &str| Err(TrustError::Key(problem.to_owned()));
    let mut keys = blocks.iter().filter(|block| block.tag().ends_with(PRIVATE_KEY_PEM_LABEL));
    let key = keys.next();
    let another = keys.next();
    let key = match (key, another) {
        (Some(key), None) => key,
        (None, _) => return refuse("contains no private key"),
        (Some(_), Some(_)) => return refuse("contains several private keys; expected one"),
    };
    match key.tag() {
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
    let key = PrivatePkcs8KeyDer::from(key.contents());
    KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ECDSA_P256_SHA256)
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
    let at = der.windows(SCALAR_PREFIX.len()).position(|bytes| bytes == SCALAR_PREFIX);
    let bytes = at.and_then(|at| der.get(at + SCALAR_PREFIX.len()..)?.first_chunk::<32>());
    let bytes = bytes.ok_or_else(|| {
        TrustError::Key(format!("the private key cannot be read; {KEY_FORMAT_HINT}"))
    })?;
    Ok(Zeroizing::new(*bytes))
}
