//! Records of access tokens.

use super::{ADMIN_NAME, LEADER_NAME, Person, Rights, Role};
use crate::error::Rejection;
use crate::limits;
use crate::task::validate;
use crate::time::Timestamp;
use serde::{Deserialize, Serialize};

/// A token to create.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// Name of its user. Several tokens can have the same name.
    pub name: String,
    /// SHA-256 of its secret.
    pub hash: [u8; 32],
    /// Rights.
    pub rights: Rights,
    /// Set for a one-time token, which can only be exchanged for another token or for membership.
    pub exchange: Option<TokenExchangeTerms>,
    /// Lifetime in milliseconds by the time of the state; without it, the token never expires.
    pub lifetime_ms: Option<u64>,
    /// Calls per second that the leader accepts.
    pub calls_per_second_max: Option<u32>,
}

/// Terms of a token that only serves to get something else: another token (`Login`), or membership (`Enter`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenExchangeTerms {
    /// How often it can still be used.
    pub uses_left: u32,
    /// Lifetime of the token that a user gets, in milliseconds; without it, that token never expires.
    pub lifetime_ms: Option<u64>,
}

/// The record of an access token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    /// Name of its user. Several tokens can have the same name.
    pub name: String,
    /// SHA-256 of its secret. Compare it in constant time.
    pub hash: [u8; 32],
    /// Rights.
    pub rights: Rights,
    /// Set for a one-time token, which can only be exchanged for another token or for membership.
    pub exchange: Option<TokenExchangeTerms>,
    /// Expiry, by the time of the state.
    pub expires_at: Option<Timestamp>,
    /// Calls per second that the leader accepts.
    pub calls_per_second_max: Option<u32>,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Name of the caller that created it.
    pub by: String,
    /// Day of its last use; may be a day behind.
    pub last_used: Option<Timestamp>,
    /// The person who got it by a sign-on.
    pub person: Option<Person>,
}

impl NewToken {
    /// Checks the token.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        let invalid = |field: &str, problem: String| Err(Rejection::invalid(field, problem));
        validate::validate_name("name", &self.name)?;
        if [ADMIN_NAME, LEADER_NAME].contains(&self.name.as_str()) {
            return invalid("name", format!("{:?} is reserved; choose another name", self.name));
        }
        self.rights.check()?;
        let role = self.rights.role;
        match self.exchange {
            None if role == Role::Node => return invalid("uses", "a node uses its token once; expected 1".to_owned()),
            Some(_) if role.is_for_workers() => {
                return invalid("uses", "a worker uses its token for every connection; leave this out".to_owned());
            }
            Some(TokenExchangeTerms { uses_left: 0, .. }) => {
                return invalid("uses", "is 0; expected at least 1".to_owned());
            }
            _ => {}
        }
        for lifetime in [self.lifetime_ms, self.exchange.and_then(|exchange| exchange.lifetime_ms)] {
            let most = limits::DURATION_MS_MAX;
            if lifetime.is_some_and(|ms| ms == 0 || ms > most) {
                return invalid("lifetime", format!("expected 1 to {most} ms, or none"));
            }
        }
        Ok(())
    }

    /// Returns the record of the token.
    pub(crate) fn issue(&self, now: Timestamp, by: &str) -> AccessToken {
        AccessToken {
            name: self.name.clone(),
            hash: self.hash,
            rights: self.rights.clone(),
            exchange: self.exchange,
            expires_at: expiry_time(now, self.lifetime_ms),
            calls_per_second_max: self.calls_per_second_max,
            created_at: now,
            by: by.to_owned(),
            last_used: None,
            person: None,
        }
    }
}

impl AccessToken {
    /// Whether the token has expired.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// Returns the token that its user gets for this one.
    pub(crate) fn to_personal_token(&self, lifetime_ms: Option<u64>, hash: [u8; 32], now: Timestamp) -> AccessToken {
        AccessToken {
            hash,
            exchange: None,
            expires_at: expiry_time(now, lifetime_ms),
            created_at: now,
            last_used: None,
            ..self.clone()
        }
    }
}

fn expiry_time(now: Timestamp, lifetime_ms: Option<u64>) -> Option<Timestamp> {
    lifetime_ms.map(|ms| now.plus_millis(i64::try_from(ms).unwrap_or(i64::MAX)))
}
