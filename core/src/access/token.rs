//! Records of access tokens.

use serde::{Deserialize, Serialize};

use super::{ADMIN_NAME, LEADER_NAME, Person, Rights, Role};
use crate::error::Rejection;
use crate::limits;
use crate::tables::Key;
use crate::task::validate;
use crate::time::Timestamp;

/// A token to create.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// Name of the token's user. Several tokens can have the same name.
    pub name: String,
    /// SHA-256 of the token's secret.
    pub hash: [u8; 32],
    /// Rights.
    pub rights: Rights,
    /// Set for a one-time token, which can only be exchanged for another token or for a node's
    /// membership in the cluster.
    pub exchange: Option<TokenExchangeTerms>,
    /// Lifetime in milliseconds, measured by the state machine's clock. If this is `None`, the
    /// token never expires.
    pub lifetime_ms: Option<u64>,
    /// Maximum number of requests per second that the leader accepts with this token.
    pub requests_per_second_max: Option<u32>,
}

/// Settings of a one-time token, whose only use is to be exchanged for something else. A user
/// exchanges it for a personal token (`Login`), and a node exchanges it for cluster membership
/// (`Enter`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TokenExchangeTerms {
    /// Number of times that the token can still be exchanged.
    pub uses_left: u32,
    /// Lifetime of the personal token that a user gets in exchange for the one-time token, in
    /// milliseconds. If this is `None`, the personal token never expires.
    pub lifetime_ms: Option<u64>,
}

/// The record of an access token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AccessToken {
    /// Name of the token's user. Several tokens can have the same name.
    pub name: String,
    /// SHA-256 of the token's secret. Compare this hash in constant time.
    pub hash: [u8; 32],
    /// Rights.
    pub rights: Rights,
    /// Terms for exchanging the token, if it is a one-time token. A one-time token can only be
    /// exchanged, either for another token or for a node's membership in the cluster.
    pub exchange: Option<TokenExchangeTerms>,
    /// Time at which the token expires, by the state machine's clock.
    pub expires_at: Option<Timestamp>,
    /// Maximum number of requests per second that the leader accepts with this token.
    pub requests_per_second_max: Option<u32>,
    /// Time of creation.
    pub created_at: Timestamp,
    /// Name of the caller that created the token.
    pub by: String,
    /// The day on which the token was last used. The value may lag by a day.
    pub last_used: Option<Timestamp>,
    /// The person who signed on, if the token was issued through single sign-on.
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
            None if role == Role::Node => {
                return invalid("uses", "a node uses its token once; expected 1".to_owned());
            }
            Some(_) if role.is_for_workers() => {
                return invalid(
                    "uses",
                    "a worker uses its token for every connection; leave this out".to_owned(),
                );
            }
            Some(TokenExchangeTerms { uses_left: 0, .. }) => {
                return invalid("uses", "is 0; expected at least 1".to_owned());
            }
            _ => {}
        }
        for lifetime in [self.lifetime_ms, self.exchange.and_then(|exchange| exchange.lifetime_ms)]
        {
            let most = limits::DURATION_MS_MAX;
            if lifetime.is_some_and(|ms| ms == 0 || ms > most) {
                return invalid("lifetime", format!("expected 1 to {most} ms, or none"));
            }
        }
        Ok(())
    }

    /// Builds the record to store for this new token.
    pub(crate) fn issue(&self, now: Timestamp, by: &str) -> AccessToken {
        AccessToken {
            name: self.name.clone(),
            hash: self.hash,
            rights: self.rights.clone(),
            exchange: self.exchange,
            expires_at: self.lifetime_ms.map(|ms| now.later_by(ms)),
            requests_per_second_max: self.requests_per_second_max,
            created_at: now,
            by: by.to_owned(),
            last_used: None,
            person: None,
        }
    }
}

impl AccessToken {
    /// Returns the token's entries in the indexes by expiry time and by person.
    pub(crate) fn index_keys(&self, id: u64) -> impl Iterator<Item = Key<'_>> {
        let person = self
            .person
            .as_ref()
            .map(|person| Key::PersonToken(&person.provider, &person.subject, id));
        self.expires_at.map(|at| Key::TokenExpiry(at, id)).into_iter().chain(person)
    }

    /// Whether the token has expired.
    pub fn is_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|at| at <= now)
    }

    /// Returns the personal token that a user gets in exchange for this one-time token.
    pub(crate) fn to_personal_token(
        &self,
        lifetime_ms: Option<u64>,
        hash: [u8; 32],
        now: Timestamp,
    ) -> AccessToken {
        AccessToken {
            hash,
            exchange: None,
            expires_at: lifetime_ms.map(|ms| now.later_by(ms)),
            created_at: now,
            last_used: None,
            ..self.clone()
        }
    }
}
