//! Bearer tokens.
//!
//! A token contains its cluster's fingerprint, so a client can verify the server before it sends
//! the secret. The cluster stores only a hash of the secret. Roles and expiry are not part of the
//! token: they are in its record in the cluster.

use std::fmt;
use std::str::FromStr;

use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;
use tonic::metadata::{Ascii, MetadataValue};
use zeroize::Zeroizing;

use crate::TrustError;
use crate::fingerprint::{Fingerprint, decode_base32, encode_base32, sha256};

/// Prefix of every token, so that people and secret scanners can recognize tokens.
const PREFIX: &str = "sched_";
/// Number of characters of a secret.
const SECRET_CHARACTERS: usize = 52;
/// Id of the admin token, which is derived from the cluster key. Ids of stored tokens start at 1.
pub(crate) const ADMIN_TOKEN_ID: u64 = 0;

pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<(), TrustError> {
    SystemRandom::new()
        .fill(bytes)
        .map_err(|_| TrustError::Key("the system has no random numbers".to_owned()))
}

/// The secret part of a token: 256 random bits.
///
/// The creator of a token also creates its secret, and sends only the hash to the cluster. So no
/// other program sees the secret when the token is created. The request can also be retried safely,
/// because the creator still has the secret if the reply is lost.
#[derive(Clone)]
pub struct Secret(Zeroizing<[u8; 32]>);

impl Secret {
    /// Returns a new secret.
    ///
    /// # Errors
    /// Fails if the system's random number generator is unavailable.
    pub fn generate() -> Result<Self, TrustError> {
        let mut bytes = Zeroizing::new([0; 32]);
        fill_random(bytes.as_mut())?;
        Ok(Self(bytes))
    }

    pub(crate) fn from_bytes(bytes: Zeroizing<[u8; 32]>) -> Self {
        Self(bytes)
    }

    /// Returns the hash that the cluster stores. A slow hash is unnecessary, because the secret
    /// cannot be guessed.
    pub fn hash(&self) -> SecretHash {
        SecretHash(sha256(self.0.as_ref()))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(…)")
    }
}

/// The SHA-256 of a token's secret. The type does not implement `==`, because it must only be
/// compared in constant time.
#[derive(Clone, Copy, Debug)]
pub struct SecretHash(pub [u8; 32]);

impl SecretHash {
    /// Whether this hash equals the hash of the secret in `token`. Compares in constant time.
    pub fn matches(&self, token: &Token) -> bool {
        self.0.ct_eq(&token.secret.hash().0).into()
    }
}

/// A bearer token: `sched_FINGERPRINT_ID_SECRET`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Token {
    /// The cluster to which the token may be sent.
    pub cluster: Fingerprint,
    /// Number of the token's record in the cluster; 0 for the admin token.
    pub id: u64,
    secret: Secret,
}

impl Token {
    /// Builds a token from a cluster fingerprint, an id and a secret.
    pub fn new(cluster: Fingerprint, id: u64, secret: Secret) -> Self {
        Self { cluster, id, secret }
    }

    /// Whether this is an admin token, which every holder of the cluster key can compute.
    pub fn is_admin(&self) -> bool {
        self.id == ADMIN_TOKEN_ID
    }

    /// Returns the whole token as text, with its secret. There is no `Display`, so that no log
    /// shows it by accident.
    pub fn to_text(&self) -> Zeroizing<String> {
        let secret = Zeroizing::new(encode_base32(self.secret.0.as_ref()));
        Zeroizing::new(format!("{PREFIX}{}_{}_{}", self.cluster, self.id, *secret))
    }

    /// Returns the token as a value for the `authorization` header in gRPC metadata.
    #[allow(clippy::expect_used, reason = "a token consists of letters, digits and underscores")]
    pub fn to_authorization(&self) -> MetadataValue<Ascii> {
        let text = Zeroizing::new(format!("Bearer {}", *self.to_text()));
        let mut value: MetadataValue<Ascii> = text.parse().expect("ASCII");
        value.set_sensitive(true);
        value
    }

    /// Parses a token from the value of an `authorization` header.
    ///
    /// # Errors
    /// Fails if the value is not `Bearer` followed by a token.
    pub fn from_authorization(value: &str) -> Result<Self, TokenError> {
        match value.trim().split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.parse(),
            _ => Err(TokenError::NoBearer),
        }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}_{}_…", self.cluster, self.id)
    }
}

impl From<Token> for String {
    fn from(token: Token) -> Self {
        token.to_text().to_string()
    }
}

impl TryFrom<String> for Token {
    type Error = TokenError;

    fn try_from(text: String) -> Result<Self, TokenError> {
        Zeroizing::new(text).parse()
    }
}

/// Why a string is not a token. The messages never contain the secret.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TokenError {
    /// The string is empty.
    #[error("the token is empty")]
    Empty,
    /// The string does not begin with the token prefix.
    #[error("this is not a token; a token begins with `{PREFIX}`")]
    NoPrefix,
    /// The `authorization` header does not use the `Bearer` scheme.
    #[error("the authorization is not a token; expected `Bearer {PREFIX}…`")]
    NoBearer,
    /// The prefix is not followed by three parts.
    #[error("the token has {0} of 3 parts after `{PREFIX}`; was it copied completely?")]
    Parts(usize),
    /// The fingerprint is damaged.
    #[error("the token's first part is not a fingerprint; copy the token again")]
    Fingerprint,
    /// The id is not a number.
    #[error("the token's second part is not a number; copy the token again")]
    Id,
    /// The secret has the wrong length.
    #[error(
        "the token's secret has {0} characters, expected {SECRET_CHARACTERS}; was it copied \
         completely?"
    )]
    Length(usize),
    /// The secret has invalid characters.
    #[error("the token's secret is damaged; copy the token again")]
    Secret,
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        if text.is_empty() {
            return Err(TokenError::Empty);
        }

        let rest = text.strip_prefix(PREFIX).ok_or(TokenError::NoPrefix)?;
        let Some([cluster_text, id_text, secret_text]) = split_into_three_parts(rest) else {
            let part_count = rest.split('_').filter(|part| !part.is_empty()).count();
            return Err(TokenError::Parts(part_count));
        };

        let cluster =
            decode_base32(cluster_text).map(Fingerprint).ok_or(TokenError::Fingerprint)?;

        // Accept only the canonical form of the number. `parse` alone would also accept `+7` and
        // `007`.
        let id: u64 = id_text.parse().map_err(|_| TokenError::Id)?;
        if id.to_string() != id_text {
            return Err(TokenError::Id);
        }

        let secret_length = secret_text.chars().count();
        if secret_length != SECRET_CHARACTERS {
            return Err(TokenError::Length(secret_length));
        }
        let secret_bytes = decode_base32(secret_text).ok_or(TokenError::Secret)?;
        let secret = Secret(Zeroizing::new(secret_bytes));

        Ok(Self::new(cluster, id, secret))
    }
}

/// Splits `text` at its underscores. Returns `None` unless there are exactly three parts.
fn split_into_three_parts(text: &str) -> Option<[&str; 3]> {
    let mut parts = text.split('_');
    let first_three = [parts.next()?, parts.next()?, parts.next()?];
    if parts.next().is_some() {
        return None;
    }
    Some(first_three)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "xj4bnp4pahh6uqkbidpf3lrcem";

    fn token() -> Token {
        Token::new(CLUSTER.parse().unwrap(), 7, Secret(Zeroizing::new([0xab; 32])))
    }

    #[test]
    fn token_round_trips_through_text() {
        let text = token().to_text();
        let secret = "vov2xk5lvov2xk5lvov2xk5lvov2xk5lvov2xk5lvov2xk5lvovq";
        assert_eq!(*text, format!("sched_{CLUSTER}_7_{secret}"));
        let read: Token = format!(" {}\n", *text).parse().unwrap();
        assert_eq!((read.cluster, read.id), (token().cluster, 7));
        assert!(token().secret.hash().matches(&read));
        let other = Token::new(read.cluster, 7, Secret::generate().unwrap());
        assert!(!token().secret.hash().matches(&other));
    }

    #[test]
    fn malformed_tokens_yield_specific_errors() {
        let secret = "a".repeat(52);
        for (text, expected) in [
            ("", TokenError::Empty),
            (" \n", TokenError::Empty),
            (CLUSTER, TokenError::NoPrefix),
            ("Bearer sched_x", TokenError::NoPrefix),
            ("sched_", TokenError::Parts(0)),
            (&format!("sched_{CLUSTER}"), TokenError::Parts(1)),
            (&format!("sched_{CLUSTER}_7"), TokenError::Parts(2)),
            (&format!("sched_{CLUSTER}_7_{secret}_x"), TokenError::Parts(4)),
            (&format!("sched_x{CLUSTER}_7_{secret}"), TokenError::Fingerprint),
            (&format!("sched_{CLUSTER}__{secret}"), TokenError::Id),
            (&format!("sched_{CLUSTER}_+7_{secret}"), TokenError::Id),
            (&format!("sched_{CLUSTER}_07_{secret}"), TokenError::Id),
            (&format!("sched_{CLUSTER}_99999999999999999999_{secret}"), TokenError::Id),
            (&format!("sched_{CLUSTER}_7_{}", &secret[1..]), TokenError::Length(51)),
            (&format!("sched_{CLUSTER}_7_"), TokenError::Length(0)),
            (&format!("sched_{CLUSTER}_7_{}é", &secret[1..]), TokenError::Secret),
            (&format!("sched_{CLUSTER}_7_{}1", &secret[1..]), TokenError::Secret),
            // Four unused bits, which must be 0.
            (&format!("sched_{CLUSTER}_7_{}b", &secret[1..]), TokenError::Secret),
        ] {
            assert_eq!(text.parse::<Token>().unwrap_err(), expected, "{text}");
        }
    }

    #[test]
    fn the_authorization_is_a_bearer_token() {
        let value = token().to_authorization();
        assert!(value.is_sensitive());
        let text = value.to_str().unwrap();
        assert!(text.starts_with("Bearer sched_"));
        for accepted in [text, &text.replace("Bearer", "bearer"), &text.replace(' ', "  ")] {
            assert_eq!(Token::from_authorization(accepted).unwrap().id, 7);
        }

        for (refused, expected) in [
            ("", TokenError::NoBearer),
            ("Bearer", TokenError::NoBearer),
            (&token().to_text(), TokenError::NoBearer),
            ("Basic eDp5", TokenError::NoBearer),
            ("Bearer x", TokenError::NoPrefix),
        ] {
            assert_eq!(Token::from_authorization(refused).unwrap_err(), expected, "{refused}");
        }
    }

    #[test]
    fn secrets_do_not_appear_in_debug_output() {
        let shown = format!("{:?} {:?} {:?}", token(), token().secret, token().to_authorization());
        assert!(!shown.contains("vov2") && !shown.contains("171"), "{shown}");
    }

    // Tier: ci.
    #[test]
    fn fuzz_token() {
        let seed = token().to_text().as_bytes().to_vec();
        sched_fuzz::run("token", &[seed], &["sched_", CLUSTER, "Bearer "], |input| {
            let text = String::from_utf8_lossy(input);
            let _ = Token::from_authorization(&text);
            match text.parse::<Token>() {
                Ok(token) => {
                    let again = token.to_text();
                    assert!(again.eq_ignore_ascii_case(text.trim()), "a token has one form");
                    "token".to_owned()
                }
                Err(error) => error.to_string(),
            }
        });
    }
}
