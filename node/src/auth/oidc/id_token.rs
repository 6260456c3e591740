//! Verifies ID tokens. The crate `jsonwebtoken` parses tokens and keys, and checks the issuer and
//! the audience. We supply `ring` as its cryptography backend, because its built-in backends would
//! add the crate `rsa` or a second C library. This module checks the token's timestamps itself,
//! against the node's clock.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::{Error, ErrorKind};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, signature};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey,
};
use sched_core::Timestamp;
use sched_core::access::Provider;
use serde::Deserialize;
use serde_json::Value;

/// Tolerated difference between the clocks of node and provider.
const CLOCK_SKEW_MS_MAX: i64 = 60_000;
/// Maximum number of signing keys to try if the token has no key id.
const KEYS_TRIED_MAX: usize = 16;

/// A provider's public keys. They are kept as raw JSON, so that a key of an unknown type does not
/// make the whole set unreadable.
#[derive(Deserialize)]
pub(super) struct KeySet {
    keys: Vec<Value>,
}

/// Verifies an ID token and returns its claims. Error messages are phrased to follow the words "the
/// ID token", for example "has no expiry".
pub(super) fn verify(
    token: &str,
    keys: &KeySet,
    provider: &Provider,
    nonce: &str,
    now: Timestamp,
) -> Result<Value, String> {
    let claims = decode(token, keys, provider)?;

    if claims["nonce"] != nonce {
        return Err("has the nonce of another sign-on".to_owned());
    }
    // `azp` is the "authorized party": the client to which the token was issued.
    if claims.get("azp").is_some_and(|party| *party != *provider.client_id) {
        return Err(format!("was issued to another party than {:?}", provider.client_id));
    }

    let expiry = time_claim(&claims, "exp").ok_or("has no expiry")?;
    if now.millis_since(expiry) > CLOCK_SKEW_MS_MAX {
        return Err(format!("expired at {expiry}, and this node's clock says {now}"));
    }

    // The token is valid from the later of "not before" and "issued at".
    let valid_from = time_claim(&claims, "nbf").max(time_claim(&claims, "iat"));
    if let Some(start) = valid_from
        && start.millis_since(now) > CLOCK_SKEW_MS_MAX
    {
        return Err(format!("is valid from {start}, and this node's clock says {now}"));
    }

    Ok(claims)
}

/// Reads a claim that holds a time in seconds since the Unix epoch.
fn time_claim(claims: &Value, name: &str) -> Option<Timestamp> {
    let seconds = claims[name].as_f64()?;
    let time = Timestamp::from_millis((seconds * 1000.0) as i64);
    Some(time.clamp(Timestamp::MIN, Timestamp::MAX))
}

/// Checks signature, issuer and audience.
fn decode(token: &str, keys: &KeySet, provider: &Provider) -> Result<Value, String> {
    // Ignore the error, which only means that the cryptography provider is already installed.
    let _ = RING.install_default();

    let header =
        jsonwebtoken::decode_header(token).map_err(|error| format!("cannot be read: {error}"))?;
    let key_type = match header.alg {
        Algorithm::RS256 => "RSA",
        Algorithm::ES256 => "EC",
        other => return Err(format!("is signed with {other:?}; expected RS256 or ES256")),
    };

    let mut validation = Validation::new(header.alg);
    // `verify` checks the expiry, against the node's clock.
    validation.validate_exp = false;
    validation.set_required_spec_claims(&["iss", "aud", "sub"]);
    validation.set_issuer(&[&provider.issuer]);
    validation.set_audience(&[&provider.client_id]);

    // Try each key that could have made the signature.
    let is_candidate = |key: &&Value| {
        key["kty"] == key_type
            && key["use"] != "enc"
            && header.kid.as_ref().is_none_or(|id| key["kid"] == **id)
    };
    let candidates = keys.keys.iter().filter(is_candidate).take(KEYS_TRIED_MAX);
    for key in candidates.filter_map(parse_key) {
        match jsonwebtoken::decode(token, &key, &validation) {
            Ok(decoded) => return Ok(decoded.claims),
            Err(error) if matches!(error.kind(), ErrorKind::InvalidSignature) => {}
            Err(error) => return Err(describe_error(&error, provider)),
        }
    }

    Err("is not signed with a key of the provider".to_owned())
}

fn parse_key(json: &Value) -> Option<DecodingKey> {
    let jwk = Jwk::deserialize(json).ok()?;
    DecodingKey::from_jwk(&jwk).ok()
}

fn describe_error(error: &Error, provider: &Provider) -> String {
    match error.kind() {
        ErrorKind::InvalidIssuer => format!("has another issuer than {:?}", provider.issuer),
        ErrorKind::InvalidAudience => format!("has another audience than {:?}", provider.client_id),
        _ => format!("is invalid: {error}"),
    }
}

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| {
        let verifier = RingVerifier { algorithm: *algorithm, key: key.clone() };
        Ok(Box::new(verifier))
    },
    // These utilities are needed only to write keys, which this module never does.
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl signature::Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let verified = match (self.algorithm, self.key.kind()) {
            (Algorithm::RS256, DecodingKeyKind::RsaModulusExponent { n, e }) => {
                // Strip a leading zero from the modulus. Some libraries add it as a sign byte (RFC
                // 7518, 6.3.1.1), and `ring` rejects it.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                let key = RsaPublicKeyComponents { n, e: e.as_slice() };
                key.verify(&RSA_PKCS1_2048_8192_SHA256, message, signature)
            }
            (Algorithm::ES256, DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(message, signature)
            }
            _ => Err(ring::error::Unspecified),
        };
        verified.map_err(|_| signature::Error::new())
    }
}
